//! The delivery context of a thread that is not a reactor.

use super::client::Client;
use super::link_shares::{LinkShares, OutputLevel, SHARE_BYTES};
use crate::account::imported_pulls::Withdrawal;
use crate::account::{Account, TrafficBatch};
use crate::auth::asker::Asker;
use crate::delivery::{
    Fanout, Kind, Message, Origin, SHARE_ABOVE_BYTES, ShownSubject, audit_reply, may_enter,
};
use crate::peers::link::Link;
use crate::server::ServerCore;
use bytes::Bytes;
use eventloop::{Egress, HOLD_ABOVE_BYTES, HandOver, Stager};
use jetstream_api::admission::Cause;
use jetstream_api::intervention::Intervention;
use jetstream_api::reserved::Sender;
use parser::line::has_no_separator;
use std::cell::RefCell;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

/// The largest payload that is written to the reusable buffer.
const KEPT_BYTES: usize = SHARE_ABOVE_BYTES * 16;

/// A message that an internal client publishes.
#[derive(Clone, Copy, Debug, Default)]
pub struct OutgoingMessage<'a> {
    /// Subject.
    pub subject: &'a [u8],
    /// Reply subject, or empty.
    pub reply: &'a [u8],
    /// The header block, including its version line and terminator, or empty.
    pub header: &'a [u8],
    /// The payload after the header.
    pub body: &'a [u8],
}

/// Stages the messages of one thread, and hands them over.
///
/// Traffic is counted as in the Go server: messages from internal clients do not count as received,
/// but their deliveries count for the account and the server.
pub struct Publisher {
    server: Arc<ServerCore>,
    fanout: Fanout,
    stager: Stager,
    /// The part of the current message's `MSG` that follows the subscription id.
    tail: Vec<u8>,
    traffic: Vec<(Arc<Account>, TrafficBatch)>,
    elsewhere: TrafficBatch,
    heavy: Vec<Arc<Egress>>,
    link_shares: RefCell<LinkShares>,
}

impl Publisher {
    /// A context for the calling thread.
    pub fn new(server: Arc<ServerCore>) -> Publisher {
        let seed = server.random_below(u64::MAX);
        // Internal messages are never dropped for a slow consumer.
        let mut fanout = Fanout::new(seed, false);
        fanout.server = Some(server.clone());
        Publisher {
            server,
            fanout,
            stager: Stager::new(None),
            tail: Vec::new(),
            traffic: Vec::new(),
            elsewhere: TrafficBatch::default(),
            heavy: Vec::new(),
            link_shares: RefCell::default(),
        }
    }

    /// The server.
    pub fn server(&self) -> &Arc<ServerCore> {
        &self.server
    }

    /// Returns a random number that is not cryptographically secure.
    pub fn random_bits(&mut self) -> u32 {
        self.fanout.random_bits()
    }

    /// Publishes in the client's account. Returns whether any subscriber received the message.
    pub fn publish(&mut self, from: &Client, cause: Cause, message: &OutgoingMessage<'_>) -> bool {
        self.send(from.account(), &from.origin(cause), from.sender(), None, message, None)
    }

    /// Publishes in the client's account to the subscribers of `route`, who see the message's own
    /// subject. Returns whether any subscriber received it.
    pub fn publish_by(
        &mut self,
        from: &Client,
        cause: Cause,
        route: &[u8],
        message: &OutgoingMessage<'_>,
    ) -> bool {
        self.send(from.account(), &from.origin(cause), from.sender(), Some(route), message, None)
    }

    /// Publishes a message that only `asker` may get. See [`Publisher::publish_by`] for `route`.
    pub fn publish_for(
        &mut self,
        from: &Client,
        cause: Cause,
        asker: &Asker,
        route: Option<&[u8]>,
        message: &OutgoingMessage<'_>,
    ) -> bool {
        let origin = Origin { only_for: Some(&asker.0), ..from.origin(cause) };
        self.send(from.account(), &origin, from.sender(), route, message, None)
    }

    /// Publishes a RAFT message, whose body the receivers share instead of copying it.
    /// `body_crlf` must end in CR LF, which is not part of the message.
    pub fn publish_shared(
        &mut self,
        from: &Client,
        subject: &[u8],
        reply: &[u8],
        body_crlf: &Bytes,
    ) -> bool {
        let Some(body) = body_crlf.strip_suffix(b"\r\n") else { return false };
        let message = OutgoingMessage { subject, reply, header: b"", body };
        self.send(
            from.account(),
            &from.origin(Cause::Peer),
            from.sender(),
            None,
            &message,
            Some(body_crlf),
        )
    }

    /// Publishes in any account.
    pub fn publish_in(
        &mut self,
        account: &Arc<Account>,
        origin: &Origin<'_>,
        message: &OutgoingMessage<'_>,
    ) -> bool {
        self.send(account, origin, Sender::OnBehalf, None, message, None)
    }

    /// Publishes the withdrawals of pull requests, and hands them over.
    pub fn withdraw(&mut self, withdrawals: &[Withdrawal]) {
        let origin = Origin::internal(Kind::JetStream, 0, Cause::Publish);
        for Withdrawal { account, subject, header } in withdrawals {
            let message = OutgoingMessage { subject, header, ..OutgoingMessage::default() };
            self.publish_in(account, &origin, &message);
        }
        self.hand_over();
    }

    fn send(
        &mut self,
        account: &Arc<Account>,
        origin: &Origin<'_>,
        sender: Sender,
        route: Option<&[u8]>,
        message: &OutgoingMessage<'_>,
        given: Option<&Bytes>,
    ) -> bool {
        let OutgoingMessage { subject, reply, header, body } = *message;
        // Validate the subjects: they come from requests, files and other servers' replies, not
        // from a parsed control line, and a subscriber may be in another account.
        let routed = route.unwrap_or(subject);
        if ![subject, reply, route.unwrap_or_default()].into_iter().all(has_no_separator) {
            account.intervene(Intervention::LinkLimit, routed);
            return false;
        }
        if !sender.may_publish(routed) && !self.server.is_system_account(account) {
            account.intervene(Intervention::ReservedSubject, routed);
            return false;
        }

        let size = header.len() + body.len();
        self.link_shares.get_mut().charge(account.id, subject.len() + reply.len() + size);

        // Write the digits in place, because moving freshly written bytes stalls the processor.
        let mut of_size = itoa::Buffer::new();
        let mut of_header = itoa::Buffer::new();
        let size_digits = of_size.format(size);
        let header_digits = if header.is_empty() { "0" } else { of_header.format(header.len()) };
        let large = (given.is_none() && size > KEPT_BYTES)
            .then(|| Bytes::from([header, body, b"\r\n"].concat()));
        let given = given.or(large.as_ref());
        let (tail, payload_crlf) = if let Some(given) = given {
            (None, &given[..])
        } else {
            let tail = &mut self.tail;
            tail.clear();
            tail.reserve(reply.len() + size + 48);
            if !reply.is_empty() {
                tail.extend_from_slice(reply);
                tail.push(b' ');
            }
            if !header.is_empty() {
                tail.extend_from_slice(header_digits.as_bytes());
                tail.push(b' ');
            }
            tail.extend_from_slice(size_digits.as_bytes());
            tail.extend_from_slice(b"\r\n");
            let payload_start = tail.len();
            tail.extend_from_slice(header);
            tail.extend_from_slice(body);
            tail.extend_from_slice(b"\r\n");
            (Some(&tail[..]), tail.get(payload_start..).unwrap_or_default())
        };

        let header_len = header.len();
        let shown = route.map(|_| ShownSubject(subject));
        let message =
            Message { shown, reply, header_len, tail, ..Message::plain(routed, payload_crlf) };
        if !may_enter(account, origin, &message) {
            return false;
        }

        audit_reply(account, origin, &message);

        let mut shared = given.cloned();
        let mut share =
            || shared.get_or_insert_with(|| Bytes::copy_from_slice(payload_crlf)).clone();

        self.fanout.trace = self.server.log.trace_enabled();
        let stager = &mut self.stager;
        let delivered = self.fanout.deliver_reply(stager, account, origin, &message, &mut share);
        self.finish_message(account);
        delivered.any
    }

    /// Counts the deliveries of a message, and hands over if a lot of output is staged.
    #[inline]
    fn finish_message(&mut self, account: &Arc<Account>) {
        let (batch, elsewhere) = self.fanout.take_traffic();
        self.elsewhere.add(&elsewhere);
        match self.traffic.iter_mut().find(|(known, _)| Arc::ptr_eq(known, account)) {
            Some((_, sum)) => sum.add(&batch),
            None => self.traffic.push((account.clone(), batch)),
        }

        if self.stager.staged_bytes() >= eventloop::STAGING_BUDGET_BYTES {
            self.hand_over();
        }
    }

    /// Makes the next messages, of any account, take the routes that carry `subject` in `account`,
    /// so that they arrive after the messages for that subject. A route cannot be used if it is
    /// dedicated to the account, or leads to a Go server.
    pub fn use_routes_of(&mut self, account: &Account, subject: &[u8]) {
        let routes = RefCell::new(Vec::new());
        let is_shared = |link: &&Arc<Link>| {
            link.kind == Kind::Router && link.has_extensions && !link.one_account
        };
        self.fanout.any_receiver(account, subject, |receiver| {
            routes.borrow_mut().extend(receiver.link().filter(is_shared).cloned());
            false
        });
        self.fanout.preferred_routes = routes.into_inner();
    }

    /// Ends [`Publisher::use_routes_of`].
    pub fn use_own_routes(&mut self) {
        self.fanout.preferred_routes.clear();
    }

    /// See [`Fanout::knows_listener`].
    pub fn knows_listener(&self, account: &Account, subject: &[u8]) -> bool {
        self.fanout.knows_listener(account, subject)
    }

    /// Whether deliveries to `subject` must wait, because too much is queued for a receiver or on
    /// the link to that receiver.
    pub fn is_backed_up(&self, account: &Account, subject: &[u8]) -> bool {
        self.fanout.any_receiver(account, subject, |receiver| {
            receiver.is_backed_up()
                || receiver.link().is_some_and(|link| self.has_used_share(account, link))
        })
    }

    /// Returns whether sending another `bytes` bytes to `subject` would put a link at risk of being
    /// closed as a slow consumer. If so, this function records a drop, and the caller must drop the
    /// message.
    pub fn would_overrun_link(&self, account: &Account, subject: &[u8], bytes: usize) -> bool {
        let is_full = |link: &Link| {
            link.egress.pending_bytes() + bytes > link.egress.max_pending_bytes() / 8 * 7
        };
        let overruns = self
            .fanout
            .any_receiver(account, subject, |it| it.link().is_some_and(|link| is_full(link)));
        if overruns {
            account.intervene(Intervention::Overload, subject);
        }
        overruns
    }

    fn has_used_share(&self, account: &Account, link: &Link) -> bool {
        let mut shares = self.link_shares.borrow_mut();
        let pending = link.egress.pending_bytes();
        // A leafnode connection needs no shares, because it carries only one account.
        if pending <= SHARE_BYTES || link.kind == Kind::Leaf {
            shares.release(account.id, link.id);
            return false;
        }

        let written = link.egress.written_bytes();
        shares.is_used_up(account.id, link.id, OutputLevel { pending, written })
    }

    /// Hands over everything that was published.
    pub fn hand_over(&mut self) {
        let now = self.server.ticks();
        self.fanout.count_replies();
        self.fanout.expire_caches(now);
        self.server.stats.link_traffic.add(&self.fanout.take_forwarded());
        if self.stager.is_empty() {
            return;
        }

        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.stager.wall_nanos = u64::try_from(since_epoch.as_nanos()).unwrap_or(u64::MAX);
        let heavy = &mut self.heavy;
        self.stager.hand_over(now, None, |egress, outcome| {
            if let HandOver::Pending(bytes) | HandOver::Owner(bytes) = outcome
                && bytes > HOLD_ABOVE_BYTES
                && !heavy.iter().any(|known| Arc::ptr_eq(known, egress))
            {
                // Drop closed connections here. Only JetStream shards ever take this list, so on
                // other threads it would keep growing.
                heavy.retain(|known| !known.is_closed());
                heavy.push(egress.clone());
            }
        });
        // This thread cannot be paused for a full inbox, so discard the list.
        self.stager.take_full_sinks();

        self.server.stats.client_traffic.add(&std::mem::take(&mut self.elsewhere));
        for (account, batch) in self.traffic.drain(..) {
            account.traffic.add(&batch);
            self.server.stats.client_traffic.add(&batch);
        }
    }

    /// Takes the connections that had a lot of output pending after a hand-over. A sender of bulk
    /// data should let them drain.
    pub fn take_heavy(&mut self) -> Vec<Arc<Egress>> {
        std::mem::take(&mut self.heavy)
    }
}
