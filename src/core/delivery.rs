//! The delivery path: from a message and its matches to bytes staged for every destination.
//!
//! Each delivering thread has one [`Fanout`]. The fanout finds the matches through its own cache
//! (valid while the account's sublist is unchanged), picks members of queue groups, and stages the
//! output, without taking a lock per message. It accepts messages of any origin, and decides which
//! messages go to which kind of connection.
//!
//! The tests need the connection types, and are therefore one layer up, in `connections/tests.rs`.

mod acknowledgements;
mod admission;
mod audited;
mod conversions;
mod encoding;
mod fallback;
mod imported_requests;
mod imports;
mod links;
mod overflow;
mod own_requests;
mod owned;
mod pulls;
mod queues;
mod replies;
mod routed_replies;
pub mod sender;
mod shares;
mod subjects;

pub use acknowledgements::reaches_consumer_leader;
pub(crate) use admission::{is_admitted, may_enter};
pub(crate) use audited::audit_reply;
pub use owned::OwnedMessage;
pub use shares::LiveShares;
pub use subjects::{RoutedSubject, ShownSubject};

use crate::account::{Account, TrafficBatch};
use crate::auth::asker::{Asker, AskerId};
use crate::internal::{Endpoint, InboxRefusal};
use crate::latency::Requests;
use crate::message_trace::{DeliveryFailure, Tracer};
use crate::peers::mqtt::MqttReceiver;
use crate::peers::{ClientShared, Link, Traits};
use crate::server::ServerCore;
use crate::subscription::{Destination, Subscription};
use ::sublist::{Matches, SubjectHash, Subscription as _, steps};
use bytes::Bytes;
use cluster_links::forwarding::{Detours, QueueReceiver, Side, Source, serve_group, takes};
use conversions::Conversions;
use encoding::stage_message;
use eventloop::Stager;
use jetstream_api::admission::{Cause, Via};
use jetstream_api::consumer::subjects::is_pull_with_any_prefix;
use jetstream_api::intervention::Intervention;
use links::{ForwardedTraffic, LinkTargets, add_expected_link, add_link, target};
use parser::encode::decimal;
use queues::{QueueLookups, device_with_room, preferred_member};
use std::borrow::Borrow;
use std::sync::Arc;
use subjects::Listener;

/// Payloads above this are staged as slices of the read block instead of being copied. Up to this
/// size, one contiguous chunk results in fewer and larger writes than slices would.
pub const SHARE_ABOVE_BYTES: usize = 8 * 1024;
/// Entries of a reactor's match cache; a power of two.
const CACHE_ENTRIES: usize = 4096;
/// A thread clears its match caches after adding this many bytes to them, because one result can
/// contain all subscriptions of an account.
const CACHE_BYTES: usize = 64 * 1024 * 1024;
/// Longer subjects are not stored in the sublist's cache, because every change of a wildcard
/// subscription scans that whole cache.
const MAX_SHARED_SUBJECT_BYTES: usize = 256;
/// The number of slots that are searched for further stale entries whenever a lookup finds a stale
/// entry. Must be a power of two.
const SWEPT_SLOTS: usize = 32;
/// How often a thread empties its match caches.
const CACHE_LIFETIME_MS: u64 = 60_000;
/// This many matching subscriptions count as one unit of [work](Stager::charge).
const SLOTS_PER_WORK: usize = 4;
/// Serving a receiver counts as this many [`steps`].
const STEPS_PER_RECEIVER: usize = 4;

/// The kind of connection or internal client that a message comes from or goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// An application.
    Client,
    /// The system account's internal client.
    System,
    /// JetStream.
    JetStream,
    /// An account's internal client.
    Account,
    /// A route.
    Router,
    /// A gateway.
    Gateway,
    /// A leafnode.
    Leaf,
}

impl Kind {
    /// Returns whether this kind is a network connection, whose reads can be paused.
    pub(crate) fn is_connection(self) -> bool {
        match self {
            Kind::Client | Kind::Router | Kind::Gateway | Kind::Leaf => true,
            Kind::System | Kind::JetStream | Kind::Account => false,
        }
    }
}

/// Where a message comes from.
#[derive(Clone, Copy, Debug)]
pub struct Origin<'a> {
    /// The kind of connection.
    pub kind: Kind,
    /// The id of the connection.
    pub id: u64,
    /// The reason why the message was sent.
    pub cause: Cause,
    /// How the message has entered the account in which it is being delivered.
    pub via: Via,
    /// Whether the publisher receives its own messages.
    pub echo: bool,
    /// For a leafnode: this server is the spoke on that link.
    pub spoke: bool,
    /// The leaf cluster that the message comes from, or empty.
    pub cluster: &'a [u8],
    /// The queue groups that the sending server has chosen. Used only for messages from links.
    pub queues: &'a [&'a [u8]],
    /// The sending server does not know [shares](crate::shares), so a name in `queues` stands for
    /// all shares of that name too.
    pub has_plain_names: bool,
    /// How many times the message was forwarded only to reach a member of `queues`. Only a route or
    /// a hub that this server dialed may set this count, because a tenant's leafnode could use it
    /// to hide its messages from streams and plain subscribers.
    pub detours: Detours,
    /// The message is a routed reply whose prefix this server has stripped. All queue groups are
    /// eligible, regardless of which groups the sender chose, and the message may cross one more
    /// route or gateway.
    pub redirected: bool,
    /// A mapping has changed the subject, so the sender could not know which queue groups match.
    pub mapped: bool,
    /// For a delivery: the sender may not publish on the shown subject, because a leafnode's
    /// permissions or an import along the path do not cover that subject.
    pub shows_forbidden: bool,
    /// The header that names the [sender] is settled for the current account.
    pub is_stamped: bool,
    /// For a request from another server: its [`Asker`], if it has one.
    pub asked_by: Option<&'a AskerId>,
    /// For the response to a user's own request: the only connection that may get it.
    pub only_for: Option<&'a AskerId>,
    /// The client that sent the message, if any. Services in other accounts receive this client's
    /// details.
    pub client: Option<&'a Arc<ClientShared>>,
}

impl Origin<'_> {
    /// The origin in the form that the forwarding rules take.
    pub(crate) fn source(&self) -> Source<'_> {
        let side = match self.kind {
            Kind::Client | Kind::System | Kind::JetStream | Kind::Account => Side::Local,
            Kind::Router => Side::Route,
            Kind::Gateway => Side::Gateway,
            Kind::Leaf => Side::Leaf { id: self.id, hub: !self.spoke },
        };
        Source { side, cluster: self.cluster, any_route: self.redirected }
    }

    /// The origin of a message that a part of this server sends. The internal client `id` does not
    /// get the message back.
    #[inline]
    pub fn internal(kind: Kind, id: u64, cause: Cause) -> Origin<'static> {
        Origin { kind, cause, ..Origin::client(id, false) }
    }

    /// The origin of a client's message.
    #[inline]
    pub fn client(id: u64, echo: bool) -> Origin<'static> {
        Origin {
            kind: Kind::Client,
            id,
            cause: Cause::Publish,
            via: Via::Own,
            echo,
            spoke: false,
            cluster: b"",
            queues: &[],
            has_plain_names: false,
            detours: Detours::default(),
            redirected: false,
            mapped: false,
            shows_forbidden: false,
            is_stamped: false,
            asked_by: None,
            only_for: None,
            client: None,
        }
    }
}

/// A message being delivered.
pub struct Message<'a> {
    /// The subject that is matched against subscriptions.
    pub routed: RoutedSubject<'a>,
    /// For a JetStream delivery: the subject of the stored message, if that differs.
    pub shown: Option<ShownSubject<'a>>,
    /// Reply subject, or empty.
    pub reply: &'a [u8],
    /// The reply subject with its gateway routing prefix, which other servers of the cluster get
    /// instead of `reply`. Those servers remember which gateway it leads to, so this subject must
    /// not follow the message into another account.
    pub far_reply: Option<&'a [u8]>,
    /// Bytes of headers at the start of the payload.
    pub header_len: usize,
    /// The size fields as the publisher wrote them, which are sent to clients unchanged. If they
    /// are absent, the sizes are formatted from `header_len` and the payload.
    pub digits: Option<SizeDigits<'a>>,
    /// Headers, body, CR LF.
    pub payload_crlf: &'a [u8],
    /// `[reply ][header digits ]digits CRLF payload CRLF` as one slice, if these parts are
    /// contiguous in the input.
    pub tail: Option<&'a [u8]>,
}

/// The size fields of a parsed control line.
#[derive(Clone, Copy, Debug)]
pub struct SizeDigits<'a> {
    header: &'a [u8],
    total: &'a [u8],
}

impl<'a> From<&parser::client::Pub<'a>> for SizeDigits<'a> {
    fn from(parsed: &parser::client::Pub<'a>) -> Self {
        SizeDigits { header: parsed.hdr_digits, total: parsed.size_digits }
    }
}

impl<'a> From<&parser::link::Message<'a>> for SizeDigits<'a> {
    fn from(parsed: &parser::link::Message<'a>) -> Self {
        SizeDigits { header: parsed.header_digits, total: parsed.size_digits }
    }
}

impl<'a> Message<'a> {
    /// Appends the two size fields of `HMSG` or, if `with_headers` is false, the size field of
    /// `MSG`.
    #[inline]
    pub(crate) fn write_sizes(&self, out: &mut Vec<u8>, with_headers: bool) {
        match (self.digits, with_headers) {
            (Some(SizeDigits { header, total }), true) => {
                out.extend_from_slice(header);
                out.push(b' ');
                out.extend_from_slice(total);
            }
            (None, true) => {
                decimal(out, self.header_len as u64);
                out.push(b' ');
                decimal(out, self.len() as u64);
            }
            (Some(digits), false) if self.header_len == 0 => out.extend_from_slice(digits.total),
            (_, false) => decimal(out, (self.len() - self.header_len) as u64),
        }
    }

    /// The header block, or empty.
    pub fn header(&self) -> &'a [u8] {
        self.payload_crlf.get(..self.header_len).unwrap_or_default()
    }

    /// A message without headers and reply subject. `payload_crlf` is its body with the line end.
    #[inline]
    pub fn plain(subject: &'a [u8], payload_crlf: &'a [u8]) -> Message<'a> {
        Message {
            routed: RoutedSubject(subject),
            shown: None,
            reply: b"",
            far_reply: None,
            header_len: 0,
            digits: None,
            payload_crlf,
            tail: None,
        }
    }

    /// Bytes of headers and body.
    pub fn len(&self) -> usize {
        self.payload_crlf.len() - 2
    }

    /// Whether there are neither headers nor body.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Gives a refcounted slice of a message's payload and line end, so that it need not be copied.
pub type Share<'a> = &'a mut dyn FnMut() -> Bytes;

/// The result of a delivery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeliveryOutcome {
    /// Whether any receiver got the message.
    pub any: bool,
}

/// The tags of one slot of the match cache. They are checked before the entry, so a miss, the usual
/// case for scattered subjects, touches little memory. A tag is part of the subject's hash; zero
/// means none.
#[derive(Clone, Copy, Default)]
struct SlotTags {
    cached: u32,
    /// The tag of the last subject that found the slot occupied. A subject evicts the cached
    /// subject only on its second lookup, so that no time is spent on storing results for subjects
    /// that rarely repeat.
    candidate: u32,
}

/// An entry of one thread's match cache: a subject and its matches.
///
/// Users of the cache clone the entry's own `Arc`, which only this thread touches. They avoid the
/// inner `Arc`, which comes from the sublist's cache: all threads that publish to the subject would
/// contend on its reference count.
pub struct CachedMatch {
    account: u32,
    generation: u64,
    subject: Vec<u8>,
    matches: Arc<Matches<Arc<Subscription>>>,
    /// Whether the subject is the subject of a pull request. Caching this saves a search of the
    /// subject for every other request.
    pub is_pull: bool,
}

impl CachedMatch {
    /// Returns whether this entry is the result for `subject`, and the account's subscriptions have
    /// not changed since it was cached.
    #[inline]
    pub fn is_for(&self, account: &Account, subject: &[u8]) -> bool {
        self.generation == account.sublist().generation()
            && self.account == account.id
            && self.subject == subject
    }

    /// Returns whether this entry belongs to the account, and the account's subscriptions have
    /// changed since it was cached.
    fn is_stale_in(&self, account: &Account) -> bool {
        self.account == account.id && self.generation != account.sublist().generation()
    }

    /// The subscriptions that match.
    #[inline]
    pub fn matches(&self) -> &Matches<Arc<Subscription>> {
        &self.matches
    }
}

/// The slot of a hash in a thread's caches.
#[inline]
fn slot_of(hash: SubjectHash) -> usize {
    hash.bits() as usize & (CACHE_ENTRIES - 1)
}

/// A thread's delivery context.
pub struct Fanout {
    slot_tags: Vec<SlotTags>,
    cache: Vec<Option<Arc<CachedMatch>>>,
    inboxes: replies::InboxCache,
    /// The slot at which [`Fanout::sweep`] continues.
    next_swept: usize,
    /// When the caches are next emptied, in the server's ticks.
    caches_expire: u64,
    /// The bytes added to the caches since they were last cleared, including replaced entries.
    cached_bytes: usize,
    random: u64,
    scratch: Matches<Arc<Subscription>>,
    /// The services of other accounts that the message has come through.
    hops: Vec<imports::Hop>,
    /// The number of further account crossings after the message's first service import.
    crossings: u32,
    /// Drop messages for destinations that are nearly full, instead of applying backpressure to the
    /// publisher.
    pub drop_when_gated: bool,
    /// Write a protocol trace of each delivery. Set for each read batch.
    pub trace: bool,
    /// The trace of the message being delivered, if it is traced.
    pub tracer: Option<Box<Tracer>>,
    /// The bytes of the current message that were converted for each MQTT connection.
    pub conversions: Conversions,
    /// The shares that have got the live copy of the current message.
    pub live_shares: LiveShares,
    /// Deliveries by this thread in the publishers' accounts, since the last `take_traffic`.
    traffic: TrafficBatch,
    /// Deliveries in other accounts through service imports, which those accounts have already
    /// counted.
    elsewhere: TrafficBatch,
    forwarded: ForwardedTraffic,
    /// A full inbox has refused a message from a route or gateway since this flag was last reset.
    dropped_from_links: bool,
    /// Set on a thread that is not a reactor, whose messages have no client that names the server.
    pub(crate) server: Option<Arc<ServerCore>>,
    /// Routes that replace the account's own routes to the same servers.
    pub(crate) preferred_routes: Vec<Arc<Link>>,
}

impl Fanout {
    /// Creates a context; `seed` seeds its choice of queue members.
    pub fn new(seed: u64, drop_when_gated: bool) -> Fanout {
        Fanout {
            slot_tags: vec![SlotTags::default(); CACHE_ENTRIES],
            cache: vec![None; CACHE_ENTRIES],
            inboxes: replies::InboxCache::default(),
            next_swept: 0,
            caches_expire: CACHE_LIFETIME_MS,
            cached_bytes: 0,
            random: seed | 1,
            scratch: Matches::new(),
            hops: Vec::new(),
            crossings: 0,
            drop_when_gated,
            trace: false,
            tracer: None,
            conversions: Conversions::default(),
            live_shares: LiveShares::default(),
            traffic: TrafficBatch::default(),
            elsewhere: TrafficBatch::default(),
            forwarded: ForwardedTraffic::default(),
            dropped_from_links: false,
            server: None,
            preferred_routes: Vec::new(),
        }
    }

    /// Returns a random number that is not cryptographically secure.
    fn random_number(&mut self) -> u64 {
        // xorshift64*
        self.random ^= self.random >> 12;
        self.random ^= self.random << 25;
        self.random ^= self.random >> 27;
        self.random.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    /// Returns 32 random bits that are not cryptographically secure.
    pub fn random_bits(&mut self) -> u32 {
        (self.random_number() >> 32) as u32
    }

    /// A number below `n`, evenly distributed.
    fn pick(&mut self, n: usize) -> usize {
        // Multiply instead of dividing, which is faster.
        ((u64::from(self.random_bits()) * n as u64) >> 32) as usize
    }

    /// Returns the cached matches of a subject, or the subject's hash if the subject is not worth
    /// caching yet.
    #[inline]
    pub fn matches(
        &mut self,
        account: &Account,
        subject: &[u8],
    ) -> Result<Arc<CachedMatch>, SubjectHash> {
        // Each sublist has its own hash keys, so a subject has a different slot in every account.
        let hash = account.sublist().subject_hash(subject);
        let at = slot_of(hash);
        let tag = (hash.bits() >> 32) as u32 | 1;
        let tags = &mut self.slot_tags[at];
        if tags.cached != tag && tags.cached != 0 && tags.candidate != tag {
            tags.candidate = tag;
            return Err(hash);
        }
        Ok(self.matches_at(at, tag, account, hash, subject))
    }

    fn matches_at(
        &mut self,
        at: usize,
        tag: u32,
        account: &Account,
        hash: SubjectHash,
        subject: &[u8],
    ) -> Arc<CachedMatch> {
        match &self.cache[at] {
            Some(cached) if cached.is_for(account, subject) => return cached.clone(),
            Some(cached) if cached.is_stale_in(account) => self.sweep(account),
            _ => {}
        }

        // Read the generation before matching, so that a later change makes the entry stale, never
        // wrong.
        let generation = account.sublist().generation();
        let matches = if subject.len() <= MAX_SHARED_SUBJECT_BYTES {
            account.sublist().match_hashed(hash, subject)
        } else {
            let mut matches = Matches::new();
            account.sublist().match_hashed_into(hash, subject, &mut matches);
            Arc::new(matches)
        };
        self.make_room_for(subject, &matches);
        self.slot_tags[at] = SlotTags { cached: tag, candidate: tag };

        let is_pull = is_pull_with_any_prefix(subject);

        // Reuse the memory of the old entry, unless a connection still holds it.
        let slot = &mut self.cache[at];
        if let Some(cached) = slot
            && let Some(old) = Arc::get_mut(cached)
        {
            old.account = account.id;
            old.generation = generation;
            old.matches = matches;
            old.is_pull = is_pull;
            subject.clone_into(&mut old.subject);
            return cached.clone();
        }
        let subject = subject.to_vec();
        slot.insert(Arc::new(CachedMatch {
            account: account.id,
            generation,
            subject,
            matches,
            is_pull,
        }))
        .clone()
    }

    /// Counts a result that is about to be cached, and empties the caches first if they are full.
    fn make_room_for(&mut self, subject: &[u8], matches: &Matches<Arc<Subscription>>) {
        let bytes = subject.len() + matches.bytes();
        if self.cached_bytes + bytes > CACHE_BYTES {
            self.clear_caches();
        }
        self.cached_bytes += bytes;
    }

    /// Drops the account's stale entries from the next slots of both caches. A subject that is
    /// never used again, such as an inbox, would otherwise keep its subscriptions and their closed
    /// connections in memory.
    fn sweep(&mut self, account: &Account) {
        let slots = self.next_swept..self.next_swept + SWEPT_SLOTS;
        self.next_swept = slots.end % CACHE_ENTRIES;

        for slot in &mut self.cache[slots.clone()] {
            slot.take_if(|cached| cached.is_stale_in(account));
        }
        self.inboxes.drop_stale(slots, account);
    }

    /// Empties the match caches if that is due at `now`, in the server's ticks. Lookups drop stale
    /// entries only in their own account, and only if subjects repeat.
    #[inline]
    pub fn expire_caches(&mut self, now: u64) {
        if now >= self.caches_expire {
            self.caches_expire = now.saturating_add(CACHE_LIFETIME_MS);
            self.clear_caches();
        }
    }

    /// Empties the match caches, which frees the ended subscriptions and closed connections in them.
    #[cold]
    pub fn clear_caches(&mut self) {
        self.count_replies();
        self.inboxes.clear();
        self.cache.fill(None);
        self.cached_bytes = 0;
    }

    /// Delivers the message to all matching subscriptions in the account.
    pub fn deliver(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
    ) -> DeliveryOutcome {
        stager.charge(message.routed_by().len());
        audit_reply(account, origin, message);
        match self.matches(account, message.routed_by()) {
            Ok(cached) => {
                self.deliver_to(stager, account, cached.matches(), origin, message, share)
            }
            Err(hash) => self.deliver_uncached(stager, account, hash, origin, message, share),
        }
    }

    /// Delivers the message to all matching subscriptions in the account, bypassing the caches.
    /// Used for a subject that [`Fanout::matches`] did not find worth caching.
    pub fn deliver_uncached(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        hash: SubjectHash,
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
    ) -> DeliveryOutcome {
        let mut scratch = std::mem::take(&mut self.scratch);
        account.sublist().match_hashed_into(hash, message.routed_by(), &mut scratch);
        let delivered = self.deliver_to(stager, account, &scratch, origin, message, share);
        // Clearing also releases the references to subscriptions, which may end before the next
        // use.
        scratch.clear();
        self.scratch = scratch;
        delivered
    }

    /// Delivers to the given matches.
    #[inline]
    pub fn deliver_to(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        matched: &Matches<Arc<Subscription>>,
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
    ) -> DeliveryOutcome {
        // Fast path for a single local client. Preparing for links and imports would add a tenth to
        // the cost of this delivery.
        if let ([sub], []) = (matched.plain(), matched.queues())
            && let Destination::Client(client) = &sub.to
            && !account.gateway_replies.any()
            && !origin.detours.is_groups_only()
            && origin.only_for.is_none()
            && !account.sender_subjects.is_on()
        {
            let any = self.serve_client(stager, account, sub, client, origin, message, share);
            return DeliveryOutcome { any };
        }
        self.deliver_to_any(stager, account, matched, origin, message, share)
    }

    #[inline(never)]
    fn deliver_to_any(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        matched: &Matches<Arc<Subscription>>,
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
    ) -> DeliveryOutcome {
        if account.sender_subjects.is_on() && origin.is_unstamped() {
            return self.with_sender(
                stager,
                account,
                origin,
                message,
                share,
                |own, stager, origin, message, share| {
                    own.deliver_to_any(stager, account, matched, origin, message, share).any
                },
            );
        }

        // Count the work here, because staging does not cover all of it: receivers that refuse the
        // message still cost time, and forwarding to a gateway matches the reply subject.
        stager.charge(matched.slots() / SLOTS_PER_WORK + message.reply.len());
        steps::add(matched.fan_out() * STEPS_PER_RECEIVER);
        if self.hops.is_empty() {
            self.conversions.reset();
        }

        if let Some(&id) = origin.only_for {
            let asker = &Asker(id);
            return self.deliver_to_asker(stager, account, matched, asker, origin, message, share);
        }

        if message.routed_by().starts_with(b"$") {
            self.audit_request(account, matched, origin, message);
        }

        let way_back = routed_replies::way_back(account, origin, message);
        if let Some(way) = &way_back
            && self.takes_only_route(account, way, matched, origin)
            && self.send_back(stager, account, way, origin, message, &mut *share)
        {
            return DeliveryOutcome { any: true };
        }

        let mut any = false;
        let mut crosses = false;
        let mut links = LinkTargets::new();
        let is_for_all = !origin.detours.is_groups_only();
        let plain = if is_for_all { matched.plain() } else { &[] };
        for sub in plain {
            match &sub.to {
                Destination::Client(client) => {
                    any |= self.serve_client(
                        stager,
                        account,
                        sub,
                        client,
                        origin,
                        message,
                        &mut *share,
                    );
                }
                Destination::Internal(endpoint) => {
                    any |= self.serve_internal(stager, endpoint, sub, origin, message, &mut *share);
                }
                Destination::Mqtt(receiver) => {
                    any |= self.serve_mqtt(
                        stager,
                        account,
                        sub,
                        &**receiver,
                        origin,
                        message,
                        &mut *share,
                    );
                }
                Destination::Link(_) => {
                    let is_response = message.routed_by().starts_with(b"_R_.");
                    if is_response
                        && let Some(client) = origin.client
                        && Requests::is_measured(message.routed_by())
                    {
                        account.results().responses(account, message.routed_by(), client);
                    }
                    if takes(&origin.source(), &target(sub), is_response) {
                        add_link(&mut links, sub, None, origin);
                    }
                }
                Destination::Shadow(shadow) if shadow.link().is_some() => {
                    // A message that came through a service import is not exported again.
                    if self.hops.is_empty() && takes(&origin.source(), &target(sub), false) {
                        add_link(&mut links, sub, None, origin);
                    }
                }
                Destination::Shadow(_) | Destination::Service(_) | Destination::Responses(_) => {
                    // Reset the count here, so that the reset costs nothing for messages that stay
                    // in the account.
                    if !crosses && self.hops.is_empty() {
                        self.crossings = 0;
                    }
                    crosses = true;
                    any |= self.serve_import(stager, account, sub, origin, message, &mut *share);
                }
            }
        }

        if !matched.queues().is_empty() {
            let lookups = QueueLookups::new(origin.queues, matched.plain());
            any |= self.serve_queue_groups(
                stager,
                account,
                &lookups,
                matched.queues(),
                origin,
                message,
                &mut *share,
                &mut links,
            );
        }

        if let Some(way) = way_back.as_ref()
            && !matched.is_empty()
        {
            add_expected_link(&mut links, &way.link, origin);
        }
        // Links come last, so that each link gets one copy that lists all the queue groups chosen
        // for that link.
        if !links.is_empty() {
            any |= self.forward(stager, account, origin, message, &mut links, &mut *share);
        }
        if message.routed_by().starts_with(b"$JS.") && is_for_all {
            any |= self.serve_fallback(stager, account, (matched, any), origin, message, share);
        }
        DeliveryOutcome { any }
    }

    /// Returns whether all matching queue groups get the message. A message from a link goes only
    /// to the groups that the sending server chose. That choice does not apply after a service
    /// import, or after this server has stripped a routing prefix, because it was made for the
    /// original account and subject.
    #[inline]
    fn takes_all_groups(&self, origin: &Origin<'_>) -> bool {
        !matches!(origin.kind, Kind::Router | Kind::Gateway | Kind::Leaf)
            || origin.redirected
            || !self.hops.is_empty()
            || (origin.mapped && origin.queues.is_empty())
    }

    /// Delivers the message to one member of each queue group. Returns whether any member takes it.
    #[allow(clippy::too_many_arguments)] // One hot function: a struct would only be destructured.
    #[inline]
    fn serve_queue_groups<'m>(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        lookups: &QueueLookups<'_>,
        groups: &'m [::sublist::QueueGroup<Arc<Subscription>>],
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
        links: &mut LinkTargets<'m>,
    ) -> bool {
        let takes_all = self.takes_all_groups(origin);
        if (takes_all || origin.has_plain_names) && shares::has_shares(groups) {
            return self
                .serve_shares(stager, account, lookups, groups, origin, message, share, links);
        }

        let mut any = false;
        for group in groups.iter().filter(|group| takes_all || lookups.is_chosen(group.name())) {
            let members = group.members();
            let served =
                self.serve_member(stager, account, lookups, members, origin, message, &mut *share);
            if let Some(member) = served {
                add_link(links, member, Some(group.name()), origin);
                any = true;
            }
        }
        any
    }

    /// Chooses one of the members of a queue group, and returns it. A local member has got the
    /// message by then. For a member behind a link, the caller must add the link to the targets.
    #[allow(clippy::too_many_arguments)] // One hot function: a struct would only be destructured.
    fn serve_member<'m, M: Borrow<Arc<Subscription>>>(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        lookups: &QueueLookups<'_>,
        members: &'m [M],
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
    ) -> Option<&'m M> {
        let exports = self.hops.is_empty();
        let start = preferred_member(members).unwrap_or_else(|| self.pick(members.len()));
        // If the chosen member is a local client, use it without comparing the members.
        let mut refused = None;
        if let Some(member) = members.get(start)
            && let first = member.borrow()
            && let Destination::Client(client) = &first.to
        {
            if self.serve_client(stager, account, first, client, origin, message, &mut *share) {
                return Some(member);
            }
            refused = Some(first);
        }

        let seed = self.random;
        let mut has_searched = false;
        let mut deliver = |sub: &'m Arc<Subscription>| match &sub.to {
            _ if refused.is_some_and(|refused| Arc::ptr_eq(refused, sub)) => false,
            Destination::Client(client) => {
                self.serve_client(stager, account, sub, client, origin, message, &mut *share)
            }
            Destination::Internal(endpoint) => {
                self.serve_internal(stager, endpoint, sub, origin, message, &mut *share)
            }
            Destination::Mqtt(receiver) => {
                if receiver.is_full()
                    && !std::mem::replace(&mut has_searched, true)
                    && let Some((other, device)) = device_with_room(members, start)
                    && self.serve_mqtt(stager, account, other, device, origin, message, &mut *share)
                {
                    return true;
                }
                self.serve_mqtt(stager, account, sub, &**receiver, origin, message, &mut *share)
            }
            Destination::Shadow(_) | Destination::Service(_) | Destination::Responses(_) => {
                self.serve_import(stager, account, sub, origin, message, &mut *share)
            }
            Destination::Link(_) => false,
        };

        let source = origin.source();
        let detours = origin.detours;
        let mut last_tried = None;
        match serve_group(
            &source,
            members,
            start,
            seed,
            |sub| {
                steps::add(1);
                let sub = sub.borrow();
                let mut member = lookups.member(sub, message, exports);
                member.denied |= detours.is_groups_only() && lookups.bars_detour(sub, detours);
                member
            },
            |sub| {
                last_tried = Some(sub);
                deliver(sub.borrow())
            },
            |sub| lookups.bars_detour(sub.borrow(), detours),
        ) {
            QueueReceiver::Here => last_tried,
            QueueReceiver::Nobody => None,
            // The link is served later; assume that it accepts the message, since its subscription
            // is in the sublist.
            QueueReceiver::There(sub) => Some(sub),
        }
    }

    /// Stages the message as an MQTT packet for an MQTT client.
    #[expect(clippy::too_many_arguments)] // The same arguments as for other clients.
    #[inline]
    fn serve_mqtt(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        sub: &Arc<Subscription>,
        receiver: &dyn MqttReceiver,
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
    ) -> bool {
        let concealed = message.concealed_from(Listener::Filter(sub.subject()), account, origin);
        let message = concealed.as_ref().unwrap_or(message);

        let Some(mut tracer) = self.tracer.take() else {
            return receiver.serve(self, stager, account, sub, origin, message, share);
        };
        let sent =
            tracer.only || receiver.serve(self, stager, account, sub, origin, message, share);
        if let Some(client) = receiver.client() {
            let undelivered = (!sent).then_some(DeliveryFailure::Denied);
            tracer.reached(client, account, sub, undelivered);
        }
        self.tracer = Some(tracer);
        sent
    }

    /// Whether the message being delivered was published in another account, and is not stored in
    /// the current account.
    #[inline]
    pub fn comes_from_another_account(&self, origin: &Origin<'_>) -> bool {
        origin.via == Via::StreamImport || self.hops.last().is_some_and(|hop| !hop.is_stored)
    }

    /// Counts a message that was staged for a client.
    #[inline]
    pub fn count_delivered(&mut self, bytes: usize) {
        self.traffic.out_messages += 1;
        self.traffic.out_bytes += bytes as i64;
    }

    /// Stages the message for an internal client.
    #[inline]
    fn serve_internal(
        &mut self,
        stager: &mut Stager,
        endpoint: &Endpoint,
        sub: &Arc<Subscription>,
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
    ) -> bool {
        let account = endpoint.client.account();
        let stores_delivery = endpoint.stores() && message.is_delivery();
        if stores_delivery
            && origin.via == Via::Own
            && account.definition().lets_importers_deliver_to(message.routed_by())
        {
            account.intervene(Intervention::UnstoredDelivery, message.routed_by());
            return false;
        }

        let owned = if stores_delivery && message.header_len > 0 {
            imports::without_reach(account, message)
        } else {
            None
        };
        let (confined, mut confined_share);
        let (message, share): (&Message<'_>, Share<'_>) = match &owned {
            None => (message, share),
            Some(owned) => {
                confined = owned.instead_of(message);
                confined_share = || owned.payload();
                (&confined, &mut confined_share)
            }
        };

        let concealed = message.concealed_from_endpoint(endpoint, account, origin);
        let message = concealed.as_ref().unwrap_or(message);

        let result = match &mut self.tracer {
            None => endpoint.serve(stager, sub, origin, message, share),
            Some(tracer) => endpoint.serve_traced(stager, sub, origin, message, share, tracer),
        };
        if result == Err(InboxRefusal::InboxFull) && origin.kind.is_connection() {
            self.report_full_inbox(stager, endpoint, message.reply);
        }
        result.is_ok()
    }

    /// Stages the message for a client, unless the subscription rejects the message.
    #[allow(clippy::too_many_arguments)] // One hot function: a struct would only be destructured.
    #[inline]
    fn serve_client(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        sub: &Arc<Subscription>,
        client: &Arc<ClientShared>,
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
    ) -> bool {
        self.serve_client_as::<true>(stager, account, sub, client, origin, message, share)
    }

    /// Stages the message for a client. Without `COUNTS`, the caller counts the delivery on the
    /// subscription, which must have no limit.
    #[allow(clippy::too_many_arguments)] // The same arguments as `serve_client`.
    #[inline]
    fn serve_client_as<const COUNTS: bool>(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        sub: &Arc<Subscription>,
        client: &Arc<ClientShared>,
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
    ) -> bool {
        // One branch for both rare cases, so that a plain message is never copied or replaced.
        if self.tracer.is_some() | origin.shows_forbidden {
            return self.serve_client_specially::<COUNTS>(
                stager, account, sub, client, origin, message, share,
            );
        }

        if sub.is_closed() || (!origin.echo && client.cid == origin.id) {
            return false;
        }
        if self.drop_when_gated && client.egress.is_gated() {
            return false;
        }
        let traits = client.traits();
        if traits.holds_denied()
            && !client.passes_filter(message.shown_as(), sub.queue().unwrap_or_default())
        {
            return false;
        }

        if traits.owns_pulls() {
            return self
                .serve_pull_owner::<COUNTS>(stager, account, sub, client, origin, message, share);
        }
        self.stage_for_client::<COUNTS>(
            stager,
            account,
            sub,
            (client, traits),
            origin,
            message,
            share,
        )
    }

    /// The part of [`Fanout::serve_client_as`] that follows the decision to deliver.
    #[allow(clippy::too_many_arguments)] // The same arguments as `serve_client`.
    #[inline(always)]
    fn stage_for_client<const COUNTS: bool>(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        sub: &Arc<Subscription>,
        (client, traits): (&Arc<ClientShared>, Traits),
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
    ) -> bool {
        let (count, max) = if COUNTS { (sub.count(), sub.max()) } else { (0, 0) };
        let last = max > 0 && count >= max;
        if last {
            client.reached_max(sub, count > max);
            if count > max {
                self.end_subscription(account, sub, client);
                return false;
            }
        }

        let size = stage_message(stager, sub, client, traits, message, share);
        self.traffic.out_messages += 1;
        self.traffic.out_bytes += size as i64;

        if origin.client.is_none() && Requests::is_measured(message.reply) {
            account.results().requests.delivered(message.reply);
        }
        if traits.tracks_replies() && !message.reply.is_empty() {
            client.delivered_reply(origin, message.reply);
        }
        if self.trace {
            client.trace_delivery(sub, message);
        }
        if last {
            self.end_subscription(account, sub, client);
        }
        true
    }

    /// Like `serve_client_as` for a message that is traced or [shows a forbidden
    /// subject](Origin::shows_forbidden).
    #[allow(clippy::too_many_arguments)] // The same arguments as the function that it replaces.
    #[cold]
    fn serve_client_specially<const COUNTS: bool>(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        sub: &Arc<Subscription>,
        client: &Arc<ClientShared>,
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
    ) -> bool {
        if self.tracer.is_some() {
            return self.serve_client_traced(stager, account, sub, client, origin, message, share);
        }
        let concealed = message.concealed_from(Listener::Filter(sub.subject()), account, origin);
        let message = concealed.as_ref().unwrap_or(message);
        let decided = Origin { shows_forbidden: false, ..*origin };
        self.serve_client_as::<COUNTS>(stager, account, sub, client, &decided, message, share)
    }

    /// Like `serve_client` for a traced message: records the outcome, and stages nothing if the
    /// message is trace-only.
    #[allow(clippy::too_many_arguments)] // The same arguments as the function that it replaces.
    #[cold]
    fn serve_client_traced(
        &mut self,
        stager: &mut Stager,
        account: &Account,
        sub: &Arc<Subscription>,
        client: &Arc<ClientShared>,
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
    ) -> bool {
        let Some(mut tracer) = self.tracer.take() else { return false };
        let queue = sub.queue().unwrap_or_default();
        let undelivered = if !origin.echo && client.cid == origin.id {
            Some(DeliveryFailure::NoEcho)
        } else if client.traits().holds_denied() && !client.passes_filter(message.shown_as(), queue)
        {
            Some(DeliveryFailure::Denied)
        } else if sub.is_closed() {
            Some(DeliveryFailure::Closed)
        } else if tracer.only {
            None
        } else if self.serve_client(stager, account, sub, client, origin, message, share) {
            client.egress.is_closed().then_some(DeliveryFailure::ClientClosed)
        } else if self.drop_when_gated && client.egress.is_gated() {
            Some(DeliveryFailure::Slow)
        } else {
            Some(DeliveryFailure::AutoUnsubscribe)
        };

        tracer.reached(client, account, sub, undelivered);
        self.tracer = Some(tracer);
        undelivered.is_none()
    }

    /// Removes a subscription that has reached its message limit.
    #[cold]
    fn end_subscription(&self, account: &Account, sub: &Arc<Subscription>, client: &ClientShared) {
        if sub.close() {
            if self.trace {
                client.trace_removal(sub);
            }
            client.forget(sub);
            account.unsubscribe(sub);
        }
    }

    /// Returns and resets the delivery counts: first the deliveries in the publisher's account,
    /// then the deliveries in other accounts. The other accounts have already counted their
    /// deliveries.
    pub fn take_traffic(&mut self) -> (TrafficBatch, TrafficBatch) {
        (std::mem::take(&mut self.traffic), std::mem::take(&mut self.elsewhere))
    }
}
