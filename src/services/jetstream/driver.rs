//! The [`Host`] of a shard: the server's accounts, reached through the worker's publisher.

use super::interests::{Interests, ShardInterests};
use super::match_budget::{MatchBudget, send_now};
use super::routing::ApiRouter;
use super::timed_disk::DiskTimes;
use super::warnings::Warnings;
use ::sublist::{Matches, steps};
use ahash::RandomState;
use bytes::Bytes;
use jetstream::shard::{
    AssetId, ClientId, ConsumerId, Delivery, GroupId, Host, Level, RestoreId, SnapshotId, StreamId,
    Target, Watcher,
};
use jetstream_api::admission::Cause;
use jetstream_api::config::StreamConfig;
use jetstream_api::intervention::Intervention;
use jetstream_api::message::Outgoing;
use jetstream_api::rate_limit::RateLimit;
use jetstream_api::subjects::is_served_by_asset;
use jetstream_api::working_memory::WorkingMemory;
use nats_base::logging::{LineContext, line};
use nats_base::nkey::{self, KeyType};
use nats_core::account::{Account, TrafficBatch};
use nats_core::auth::asker::Asker;
use nats_core::delivery::Kind;
use nats_core::internal::{
    Client, Inbox, Interest, OutgoingMessage as Message, Publisher, SubscribeOptions, Watch,
};
use nats_core::server::ServerCore;
use nats_core::subscription::{Destination, Subscription};

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;
use sublist::Subscription as _;

type Map<K, V> = HashMap<K, V, RandomState>;

/// The lowest bits of a tag give the kind of target that its number identifies. They are zero if
/// the target has to be looked up.
const KIND_BITS: u32 = 4;

/// The maximum number of subscriptions removed in one turn.
const MAX_ENDED_PER_TURN: usize = 500;

/// The subscriptions, watches and internal clients that a shard's engine has requested.
pub(super) struct Subscriptions {
    inbox: Arc<Inbox>,
    router: Arc<ApiRouter>,
    /// This shard holds the subscriptions to the API for all shards.
    holds_api: bool,
    accounts: Map<String, Arc<Account>>,
    clients: Map<(String, ClientId), Arc<Client>>,
    system: Option<Arc<Client>>,
    /// The last tag allocated to a target whose tag cannot be computed. Tags are never reused.
    last_tag: u64,
    tags: Map<Target, u64>,
    targets: Map<u64, Target>,
    pub held: Arc<ShardInterests>,
    /// Subscriptions that remain to be removed, from deleted streams that had very many.
    ending: Vec<Interest>,
    /// This shard's subscription for [`Target::Fallback`], by the name of the account.
    fallbacks: Map<String, Fallback>,
    /// The watches of consumers, with their accounts.
    watches: Map<u64, (Arc<Account>, Arc<Watch>)>,
    /// Caches the last sender, because most messages come from the same client.
    last_sender: Option<(String, ClientId, Arc<Client>)>,
    /// Other servers have JetStream too.
    clustered: bool,
    disk_times: Arc<DiskTimes>,
    pub warnings: Warnings,
    pub budget: MatchBudget,
}

/// A shard's subscription in [`Account::fallbacks`]. Dropping this value unsubscribes.
struct Fallback {
    account: Arc<Account>,
    subscription: Arc<Subscription>,
    client: Arc<Client>,
    /// See [`Host::announce_to_leafnodes`]; by subject.
    announced: Map<Box<str>, Arc<Subscription>>,
}

impl Drop for Fallback {
    fn drop(&mut self) {
        self.account.fallbacks.remove(&self.subscription);
        self.announced.values().for_each(|it| self.account.set_announced(it, false));
    }
}

/// Computes the tag of a target that one number identifies. There are many consumers with several
/// tags each, so their tags are not stored.
fn tag_of(target: Target) -> Option<u64> {
    let (kind, id) = match target {
        Target::Cluster | Target::Forwarded | Target::Fallback | Target::Source(..) => return None,
        // All shards use the same tag for the API.
        Target::Api => (14, 0),
        Target::Publish(id) => (1, id.get()),
        Target::DirectGet(id) => (2, id.get()),
        Target::DirectGetLast(id) => (3, id.get()),
        Target::Ack(id) => (4, id.get()),
        Target::FlowControl(id) => (5, id.get()),
        Target::Next(id) => (6, id.get()),
        Target::StreamAck(id) => (7, id.get()),
        Target::SnapshotAck(id) => (8, id.get()),
        Target::Restore(id) => (9, id.get()),
        Target::Group(id) => (10, id.get()),
        Target::DeadLetter(id) => (15, id.get()),
    };
    Some(id << KIND_BITS | kind)
}

/// The inverse of [`tag_of`].
pub(super) fn target_of(tag: u64) -> Option<Target> {
    let id = tag >> KIND_BITS;
    Some(match tag & ((1 << KIND_BITS) - 1) {
        1 => Target::Publish(StreamId::new(id)),
        2 => Target::DirectGet(StreamId::new(id)),
        3 => Target::DirectGetLast(StreamId::new(id)),
        4 => Target::Ack(ConsumerId::new(id)),
        5 => Target::FlowControl(ConsumerId::new(id)),
        6 => Target::Next(ConsumerId::new(id)),
        7 => Target::StreamAck(StreamId::new(id)),
        8 => Target::SnapshotAck(SnapshotId::new(id)),
        9 => Target::Restore(RestoreId::new(id)),
        10 => Target::Group(GroupId::new(id)),
        14 => Target::Api,
        15 => Target::DeadLetter(ConsumerId::new(id)),
        _ => return None,
    })
}

/// The tag of a watch.
fn watch_tag(watcher: Watcher) -> u64 {
    match watcher {
        Watcher::Consumer(id) => id.get() << 1,
        Watcher::Snapshot(id) => id.get() << 1 | 1,
    }
}

/// The inverse of [`watch_tag`].
pub(super) fn watcher_of(tag: u64) -> Watcher {
    match tag & 1 {
        0 => Watcher::Consumer(ConsumerId::new(tag >> 1)),
        _ => Watcher::Snapshot(SnapshotId::new(tag >> 1)),
    }
}

impl Subscriptions {
    /// Creates an empty set for the shard with that inbox. `system` is JetStream's client in the
    /// system account.
    pub fn new(
        server: &ServerCore,
        router: &Arc<ApiRouter>,
        inbox: &Arc<Inbox>,
        system: Option<Arc<Client>>,
        clustered: bool,
        disk_times: Arc<DiskTimes>,
    ) -> Subscriptions {
        Subscriptions {
            inbox: inbox.clone(),
            router: router.clone(),
            holds_api: router.inboxes().first().is_some_and(|first| Arc::ptr_eq(first, inbox)),
            accounts: server.accounts().into_iter().map(|a| (a.name.clone(), a)).collect(),
            clients: Map::default(),
            system,
            last_tag: 0,
            tags: Map::default(),
            targets: Map::default(),
            held: Arc::default(),
            ending: Vec::new(),
            fallbacks: Map::default(),
            watches: Map::default(),
            last_sender: None,
            clustered,
            disk_times,
            warnings: Warnings::default(),
            budget: MatchBudget::new(server),
        }
    }

    /// Returns the target of messages with that tag.
    pub fn target(&self, tag: u64) -> Option<Target> {
        target_of(tag).or_else(|| self.targets.get(&tag).copied())
    }

    fn known_tag(&self, target: Target) -> Option<u64> {
        tag_of(target).or_else(|| self.tags.get(&target).copied())
    }

    fn tag(&mut self, target: Target) -> u64 {
        if let Some(tag) = self.known_tag(target) {
            return tag;
        }
        self.last_tag += 1 << KIND_BITS;
        self.tags.insert(target, self.last_tag);
        self.targets.insert(self.last_tag, target);
        self.last_tag
    }

    fn client(&mut self, server: &ServerCore, account: &str, id: ClientId) -> Option<&Arc<Client>> {
        if self.last_sender.as_ref().is_none_or(|(name, last, _)| *last != id || name != account) {
            let client = self.find_client(server, account, id)?;
            self.last_sender = Some((account.to_owned(), id, client));
        }
        self.last_sender.as_ref().map(|(.., client)| client)
    }

    fn find_client(
        &mut self,
        server: &ServerCore,
        account: &str,
        id: ClientId,
    ) -> Option<Arc<Client>> {
        let key = (account.to_owned(), id);
        let client = match self.clients.get(&key) {
            Some(client) => client.clone(),
            None => {
                let found = match self.accounts.get(account) {
                    Some(found) => found.clone(),
                    // The account was added after the shard started.
                    None => {
                        let found = server.account(account)?;
                        self.accounts.insert(account.to_owned(), found.clone());
                        found
                    }
                };
                let client = match id {
                    ClientId::API => self.router.client(server, &found, &self.inbox),
                    _ if id.is_group() => Client::of_group(server, &found, &self.inbox),
                    _ => Client::new(server, Kind::JetStream, &found, &self.inbox),
                };
                self.clients.insert(key, client.clone());
                client
            }
        };
        Some(client)
    }

    /// Removes a bounded number of obsolete subscriptions. Returns whether more are left.
    pub(crate) fn end_some(&mut self) -> bool {
        let rest = self.ending.len().saturating_sub(MAX_ENDED_PER_TURN);
        self.ending.drain(rest..).for_each(Interest::end);
        if rest == 0 {
            self.ending = Vec::new();
        }
        rest > 0
    }

    fn forget(&mut self, target: Target) {
        if let Some(tag) = self.tags.remove(&target) {
            self.targets.remove(&tag);
        }
        if let Target::Publish(stream) = target {
            // The stream is gone, and so is its internal client.
            self.clients.retain(|(_, id), _| *id != stream.client());
            self.last_sender = None;
        }
    }
}

/// The [`Host`] for one call of the engine.
pub(super) struct Driver<'a> {
    pub subscriptions: &'a mut Subscriptions,
    pub publisher: &'a mut Publisher,
    /// When the current part of a pass is to end.
    pub turn_ends: Option<Instant>,
}

impl<'a> Driver<'a> {
    /// Creates a driver without a time limit.
    pub fn new(subscriptions: &'a mut Subscriptions, publisher: &'a mut Publisher) -> Driver<'a> {
        Driver { subscriptions, publisher, turn_ends: None }
    }

    /// Returns whether `subject` matches at least one subscription that passes `counts`, and all
    /// such subscriptions are behind suspect links.
    fn is_behind_suspect_links(
        &self,
        account: &str,
        subject: &[u8],
        counts: impl Fn(&Subscription) -> bool,
    ) -> bool {
        let server = self.publisher.server();
        if !server.links.has_suspects() {
            return false;
        }
        let Some(account) = server.account(account) else { return false };

        let lookup = || {
            let mut matches: Matches<Arc<Subscription>> = Matches::new();
            account.sublist().match_into(subject, &mut matches);
            let members = matches.queues().iter().flat_map(|group| group.members());
            let mut counted =
                matches.plain().iter().chain(members).filter(|it| counts(it)).peekable();
            counted.peek().is_some()
                && counted.all(|it| it.link().is_some_and(|link| link.health.is_suspect()))
        };
        self.subscriptions.budget.look_up(&account, lookup) == Some(true)
    }
}

/// Returns whether a message on `subject` would have a receiver. The API's `$JS.API.>` also matches
/// pull requests and direct gets, but does not serve them.
fn has_interest(account: &Account, subject: &[u8]) -> bool {
    if !jetstream_api::subjects::is_served_by_asset(subject) {
        // Also count expected interest, because a request from another cluster can arrive before
        // the subscription to its reply subject.
        return account.has_interest(subject) || account.gateway_replies.expects_interest(subject);
    }
    let mut matches = Matches::new();
    account.sublist().match_into(subject, &mut matches);
    matches.plain().iter().any(|found| found.subject() != b"$JS.API.>")
        || !matches.queues().is_empty()
}

impl Host for Driver<'_> {
    fn send(&mut self, account: &str, from: ClientId, message: Outgoing<'_>) -> bool {
        self.send_for(account, from, None, message)
    }

    #[inline]
    fn send_for(
        &mut self,
        account: &str,
        from: ClientId,
        importer: Option<&str>,
        message: Outgoing<'_>,
    ) -> bool {
        // Do not clone the server's `Arc` here: all shards would write its reference count for
        // every message.
        if self.subscriptions.client(self.publisher.server(), account, from).is_none() {
            return false;
        }
        let Subscriptions { last_sender, budget, .. } = &mut *self.subscriptions;
        let Some((.., client)) = last_sender.as_ref() else { return false };

        // Never defer RAFT messages. A group that replicates in a tenant's account would lose its
        // leader if its messages queued behind that account's deferred messages.
        if from.is_group() {
            return send_now(self.publisher, client, None, message);
        }
        budget.send(self.publisher, client, importer.map(Asker::importer).as_ref(), message)
    }

    fn send_after_deliveries(
        &mut self,
        account: &str,
        deliver_subject: &str,
        replies_in: &str,
        message: Outgoing<'_>,
    ) -> bool {
        if let Some(found) = self.subscriptions.accounts.get(account) {
            let publisher = &mut *self.publisher;
            self.subscriptions.budget.look_up(found, || {
                publisher.use_routes_of(found, deliver_subject.as_bytes());
                true
            });
        }
        let is_received = self.send(replies_in, ClientId::API, message);
        self.publisher.use_own_routes();
        is_received
    }

    fn send_shared(
        &mut self,
        account: &str,
        from: ClientId,
        subject: &[u8],
        reply: &[u8],
        payload_crlf: &Bytes,
    ) -> bool {
        let client = self.subscriptions.client(self.publisher.server(), account, from);
        client.is_some_and(|client| {
            self.publisher.publish_shared(client, subject, reply, payload_crlf)
        })
    }

    fn send_system(&mut self, subject: &str, payload: &[u8]) {
        let Some(client) = &self.subscriptions.system else { return };
        let message = Message { subject: subject.as_bytes(), body: payload, ..Message::default() };
        self.publisher.publish(client, Cause::Event, &message);
    }

    fn has_interest(&self, account: &str, subject: &[u8]) -> bool {
        self.look_up_interest(account, subject).unwrap_or(true)
    }

    fn look_up_interest(&self, account: &str, subject: &[u8]) -> Option<bool> {
        let look_up = |found: &Account| {
            // A pull consumer makes this call for every message that it delivers. The API's own
            // subscription matches a direct get, but does not answer it.
            let lookup = || {
                (!is_served_by_asset(subject) && self.publisher.knows_listener(found, subject))
                    || has_interest(found, subject)
            };
            self.subscriptions.budget.look_up(found, lookup)
        };
        match self.subscriptions.accounts.get(account) {
            Some(found) => look_up(found),
            None => {
                let found = self.publisher.server().account(account);
                found.map_or(Some(false), |found| look_up(&found))
            }
        }
    }

    fn reaches(&self, account: &str, subject: &[u8]) -> bool {
        self.has_interest(account, subject)
            && !self.is_behind_suspect_links(account, subject, |_| true)
    }

    fn working_memory(&self, account: &str) -> Option<Arc<WorkingMemory>> {
        Some(self.publisher.server().account(account)?.working_memory.clone())
    }

    fn imports_service_of(&self, importer: &str, exporter: &str) -> bool {
        let Some(importer) = self.publisher.server().account(importer) else { return false };
        let is_of_exporter = |import: &Arc<Subscription>| {
            steps::add(1);
            matches!(&import.to, Destination::Service(it) if it.exporter.name == exporter)
        };
        let lookup = || importer.service_imports().iter().any(is_of_exporter);
        self.subscriptions.budget.look_up(&importer, lookup) == Some(true)
    }

    fn has_literal_interest(&self, account: &str, subject: &[u8]) -> bool {
        let found = self.subscriptions.accounts.get(account);
        found.is_some_and(|found| found.sublist().has_plain_subscription(subject))
            && !self.is_behind_suspect_links(account, subject, |it| it.subject() == subject)
    }

    fn set_fallback(&mut self, account: &str, address: &str, is_wanted: bool) {
        let subscriptions = &mut *self.subscriptions;
        let tag = subscriptions.tag(Target::Fallback);
        let client = subscriptions.client(self.publisher.server(), account, ClientId::API);
        let Some(client) = client.cloned() else { return };
        let create = || Fallback {
            account: client.account().clone(),
            subscription: client.fallback(tag),
            client: client.clone(),
            announced: Map::default(),
        };
        let fallback = subscriptions.fallbacks.entry(account.to_owned()).or_insert_with(create);
        let subscription = is_wanted.then(|| fallback.subscription.clone());
        fallback.account.fallbacks.set(address.as_bytes(), subscription);
    }

    fn announce_to_leafnodes(&mut self, account: &str, subject: &str, is_wanted: bool) {
        let Some(fallback) = self.subscriptions.fallbacks.get_mut(account) else { return };
        match (fallback.announced.entry(subject.into()), is_wanted) {
            (Entry::Vacant(entry), true) => {
                let interest = fallback.client.leafnode_interest(subject.as_bytes());
                fallback.account.set_announced(entry.insert(interest), true);
            }
            (Entry::Occupied(entry), false) => {
                fallback.account.set_announced(&entry.remove(), false)
            }
            (Entry::Vacant(_), false) | (Entry::Occupied(_), true) => {}
        }
    }

    fn subscribe(
        &mut self,
        account: &str,
        from: ClientId,
        subject: &str,
        queue: Option<&str>,
        target: Target,
    ) {
        let server = self.publisher.server().clone();
        let subscriptions = &mut *self.subscriptions;
        let Some(client) = subscriptions.client(&server, account, from).cloned() else { return };
        if target == Target::Api && !subscriptions.holds_api {
            return;
        }

        let tag = subscriptions.tag(target);
        // `$JS.API.>` also matches pull requests and direct gets. The API refuses them, so that
        // they get "no responders" if their stream or consumer does not exist.
        let is_service = target == Target::Api;
        let is_system = subscriptions.system.as_ref().is_some_and(|c| c.account().name == account);
        let refuses = (is_service && !is_system).then_some(is_served_by_asset as fn(&[u8]) -> bool);
        let is_everywhere = is_service && !is_system && subscriptions.clustered;
        let options = SubscribeOptions { receiver: target.receiver(), refuses, is_everywhere };

        let queue = queue.map(str::as_bytes);
        match client.subscribe_as(subject.as_bytes(), queue, tag, options) {
            Ok(interest) => {
                subscriptions.held.lock().entry(tag >> KIND_BITS).or_default().push(interest)
            }
            Err(error) => {
                log_error!(server.log, "JetStream could not subscribe to {subject:?}: {error}")
            }
        }
    }

    fn unsubscribe(&mut self, account: &str, subject: &str, target: Target) {
        let tag = self.subscriptions.known_tag(target);
        let Some(tag) = tag else { return };
        let is_match = |interest: &Interest| {
            interest.tag() == tag
                && interest.subscription().subject() == subject.as_bytes()
                && interest.account().name == account
        };
        // Search from the end: when there are very many subscriptions, the newest are removed
        // first.
        if let Some(held) = self.subscriptions.held.lock().get_mut(&(tag >> KIND_BITS))
            && let Some(at) = held.iter().rposition(is_match)
        {
            held.swap_remove(at).end();
        }

        if target == Target::Api {
            // The account is gone. A later account with the same name must not inherit the internal
            // clients.
            self.subscriptions.accounts.remove(account);
            self.subscriptions.fallbacks.remove(account);
            self.subscriptions.clients.retain(|(name, _), _| name != account);
            self.subscriptions.last_sender = None;
        }
    }

    fn set_preferred(&mut self, target: Target, is_preferred: bool) {
        let Some(tag) = self.subscriptions.known_tag(target) else { return };
        let all = self.subscriptions.held.lock();
        let held = all.get(&(tag >> KIND_BITS)).into_iter().flatten();
        for interest in held.filter(|it| it.tag() == tag) {
            interest.subscription().set_preferred(is_preferred);
        }
    }

    fn retract(&mut self, target: Target) {
        let Some(tag) = self.subscriptions.known_tag(target) else { return };
        let all = self.subscriptions.held.lock();
        let held = all.get(&(tag >> KIND_BITS)).into_iter().flatten();
        for interest in held.filter(|it| it.tag() == tag).take(MAX_ENDED_PER_TURN) {
            interest.account().retract(interest.subscription());
        }
    }

    fn unsubscribe_all(&mut self, target: Target) {
        let tag = self.subscriptions.known_tag(target);
        if let Some(tag) = tag
            && let Entry::Occupied(mut entry) =
                self.subscriptions.held.lock().entry(tag >> KIND_BITS)
        {
            let held = entry.get_mut();
            let (gone, rest): (Interests, Interests) =
                std::mem::take(held).into_iter().partition(|interest| interest.tag() == tag);
            *held = rest;

            if let (Target::Group(id), Some(interest)) = (target, gone.first()) {
                // The group is gone, or has left that account.
                self.subscriptions.clients.remove(&(interest.account().name.clone(), id.client()));
                self.subscriptions.last_sender = None;
            }

            if gone.len() > MAX_ENDED_PER_TURN {
                self.subscriptions.ending.extend(gone);
            } else {
                gone.into_iter().for_each(Interest::end);
            }
            if held.is_empty() {
                entry.remove();
            }
        }

        if target == Target::Api {
            self.subscriptions.fallbacks.clear();
        }
        self.subscriptions.forget(target);
    }

    fn watch(&mut self, account: &str, delivery: Option<Delivery<'_>>, watcher: Watcher) -> bool {
        let tag = watch_tag(watcher);
        let subscriptions = &mut *self.subscriptions;
        if let Some((account, watch)) = subscriptions.watches.remove(&tag) {
            subscriptions.inbox.unwatch(&account, &watch);
        }

        let Some(Delivery { subject, queue }) = delivery else { return false };
        let Some(account) = subscriptions.accounts.get(account) else { return false };
        let (subject, queue) = (subject.as_bytes(), queue.map(str::as_bytes));
        // A deliver subject has already been validated as literal.
        let Ok(watch) = subscriptions.inbox.watch(account, subject, queue, tag) else {
            return false;
        };
        let has_interest = watch.has_interest();
        subscriptions.watches.insert(tag, (account.clone(), watch));
        has_interest
    }

    fn load_account(&mut self, account: &str) -> bool {
        let server = self.publisher.server();
        // An account that is still opening counts as not loaded: its first claims are in effect,
        // but the engine has not learned of them yet.
        let is_awaited = |found: Arc<Account>| {
            found.trust().is_none() || found.is_opening.load(Ordering::Relaxed)
        };
        // The callback has nothing to do: the account loader passes the claims' limits to the
        // engine, and logs if there are no claims.
        nkey::is_public(KeyType::Account, account)
            && server.account(account).is_none_or(is_awaited)
            && server.fetch_account_then(account.to_owned(), Box::new(|_| {}))
    }

    fn nearest_clusters(&self) -> Vec<String> {
        self.publisher.server().links.nearest_clusters()
    }

    fn stream_changed(&mut self, account: &str, stream: &str, config: Option<&StreamConfig>) {
        let Some(account) = self.publisher.server().account(account) else { return };
        account.stream_facts.update(stream, config);

        let (subjects, limit) = config
            .map(|config| (config.subjects.clone(), RateLimit::of_stream(config).0))
            .unwrap_or_default();
        account.rate_limits.set_stream_limit(stream, &subjects, limit);
    }

    fn grant_credit(&mut self, account: &str, stream: &StreamConfig, bytes: u64) {
        if let Some(account) = self.publisher.server().account(account) {
            account.rate_limits.grant_credit(&stream.name, &stream.subjects, bytes, Instant::now());
        }
    }

    fn is_backed_up(&self, account: &str, subject: &[u8]) -> bool {
        let Subscriptions { accounts, budget, .. } = &*self.subscriptions;
        let Some(account) = accounts.get(account) else { return false };
        let lookup = || {
            let window = account.rate_limits.window_of(subject);
            window.is_some_and(|window| window.is_full(Instant::now()))
                || self.publisher.is_backed_up(account, subject)
        };
        budget.is_backed_up(account) || budget.look_up(account, lookup).unwrap_or(true)
    }

    fn unread_bytes(&self, account: &str) -> u64 {
        let Subscriptions { accounts, inbox, .. } = &*self.subscriptions;
        accounts.get(account).map_or(0, |account| inbox.pending_bytes_of(account) as u64)
    }

    fn count_replicated(&mut self, account: &str, messages: usize, bytes: usize) {
        let Some(account) = self.subscriptions.accounts.get(account) else { return };
        let sent = TrafficBatch {
            out_messages: i64::try_from(messages).unwrap_or(0),
            out_bytes: i64::try_from(bytes).unwrap_or(0),
            ..TrafficBatch::default()
        };
        account.link_traffic.routes.add(&sent);
    }

    fn set_replicated(&mut self, asset: AssetId, is_replicated: bool) {
        self.subscriptions.held.set_replicated(asset, is_replicated);
    }

    fn has_stalled_disk(&self) -> bool {
        self.subscriptions.disk_times.is_stalled(Instant::now())
    }

    fn routes(&self, system_account: &str) -> Vec<jetstream_api::route::Route> {
        self.publisher.server().links.routes(system_account)
    }

    fn report_foreign_server(&mut self, server_id: &str) {
        self.publisher.server().links.record_foreign_server(server_id);
    }

    fn is_turn_over(&self) -> bool {
        self.turn_ends.is_some_and(|end| Instant::now() >= end)
    }

    fn intervene(&mut self, account: &str, reason: Intervention, subject: &[u8]) {
        if let Some(account) = self.publisher.server().account(account) {
            account.intervene(reason, subject);
        }
    }

    fn warn_rate_limited(&mut self, text: &str) {
        if self.publisher.server().log.allow(text, Instant::now()) {
            self.log(Level::Warn, text);
        }
    }

    fn log(&mut self, level: Level, text: &str) {
        let is_summed_up = matches!(level, Level::Warn | Level::Error)
            && !self.subscriptions.warnings.admit(text, Instant::now());
        let level = match level {
            _ if is_summed_up => line::Level::Debug,
            Level::Debug => line::Level::Debug,
            Level::Info => line::Level::Notice,
            Level::Warn => line::Level::Warn,
            Level::Error => line::Level::Error,
        };
        self.publisher.server().log.about(level, &stream_in(text), format_args!("{text}"));
    }
}

/// Returns the stream named in a log line of the engine, as `'ACCOUNT > STREAM'` or
/// `'ACCOUNT > STREAM > …'`.
fn stream_in(text: &str) -> LineContext<'_> {
    let named = text.split('\'').skip(1).step_by(2).find_map(|quoted| quoted.split_once(" > "));
    let Some((account, rest)) = named else { return LineContext::default() };
    let stream = rest.split(" > ").next().unwrap_or_default();
    LineContext { account, stream, ..LineContext::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stream_is_extracted_from_log_lines() {
        for (text, account, stream) in [
            ("Starting restore for stream '$G > S'", "$G", "S"),
            ("Error creating consumer 'A > S > c': it's 'x > y'", "A", "S"),
            ("Could not purge: 'x'", "", ""),
            ("", "", ""),
        ] {
            assert_eq!(
                stream_in(text),
                LineContext { account, stream, ..LineContext::default() },
                "{text}"
            );
        }
    }

    #[test]
    fn delivery_targets_round_trip_through_subscription_tags() {
        let targets = |number| {
            let (stream, consumer) = (StreamId::new(number), ConsumerId::new(number));
            [
                Target::Publish(stream),
                Target::DirectGet(stream),
                Target::DirectGetLast(stream),
                Target::Ack(consumer),
                Target::FlowControl(consumer),
                Target::Next(consumer),
                Target::StreamAck(stream),
                Target::SnapshotAck(SnapshotId::new(number)),
                Target::Restore(RestoreId::new(number)),
                Target::Group(GroupId::new(number)),
                Target::DeadLetter(consumer),
            ]
        };
        for watcher in
            [Watcher::Consumer(ConsumerId::new(3)), Watcher::Snapshot(SnapshotId::new(3))]
        {
            assert_eq!(watcher_of(watch_tag(watcher)), watcher);
        }
        for target in [1, 1 << 40].into_iter().flat_map(targets) {
            assert_eq!(tag_of(target).and_then(target_of), Some(target));
        }
        assert_eq!(tag_of(Target::Api).and_then(target_of), Some(Target::Api));
        assert_eq!(tag_of(Target::Cluster), None);
        assert_eq!(target_of(3 << KIND_BITS), None, "it is looked up");
    }
}
