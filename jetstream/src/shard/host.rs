//! What the engine needs from its driver: messages, subscriptions, logging.

use super::{AssetId, ConsumerId, GroupId, RestoreId, SnapshotId, StreamId, Watcher};
use bytes::Bytes;
use jetstream_api::admission::Receiver;
use jetstream_api::config::StreamConfig;
use jetstream_api::intervention::Intervention;
use jetstream_api::message::Outgoing;
use jetstream_api::route::Route;
use jetstream_api::working_memory::WorkingMemory;
use jetstream_stream::SubscriptionId;
use std::sync::Arc;

/// The internal client that sends a message in an account: a stream, or the API.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct ClientId(pub u64);

impl ClientId {
    /// The API and the advisories of an account.
    pub const API: ClientId = ClientId(0);
    /// Set in the ids of RAFT groups.
    pub(super) const GROUP_BIT: u64 = 1 << 63;

    /// Whether this is the client of a RAFT group. Only such clients may publish RAFT messages.
    pub fn is_group(self) -> bool {
        self.0 & ClientId::GROUP_BIT != 0
    }
}

/// What a subscription is for. The driver passes it with each message to
/// [`Shard::received`](super::Shard::received).
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub enum Target {
    /// Requests to the API. Every shard subscribes to them, and the driver hands each request to
    /// one shard.
    Api,
    /// Messages for a stream.
    Publish(StreamId),
    /// Requests for messages of a stream.
    DirectGet(StreamId),
    /// Direct gets for the last message on the subject that ends the request's subject.
    DirectGetLast(StreamId),
    /// Messages and answers for a stream's source: the stream's id and the source's number.
    Source(StreamId, SubscriptionId),
    /// Acknowledgements for a consumer.
    Ack(ConsumerId),
    /// Acknowledgements for any consumer of a stream. The subject of each acknowledgement names the
    /// consumer.
    StreamAck(StreamId),
    /// Replies to a consumer's flow control.
    FlowControl(ConsumerId),
    /// Pull requests.
    Next(ConsumerId),
    /// Replies of the stream that stores a consumer's dead letters.
    DeadLetter(ConsumerId),
    /// Acknowledgements for the chunks of a snapshot.
    SnapshotAck(SnapshotId),
    /// Chunks of an archive to be restored.
    Restore(RestoreId),
    /// Messages of a RAFT group.
    Group(GroupId),
    /// JetStream messages between the servers of a cluster.
    Cluster,
    /// Requests to the API that one shard of a clustered server passes to another.
    Forwarded,
    /// Pull requests and acknowledgements that found no leader; see [`Host::set_fallback`].
    Fallback,
}

impl Target {
    /// The row of the admission table that applies to the target's messages.
    pub fn receiver(self) -> Receiver {
        use Target::*;
        match self {
            Api => Receiver::Api,
            Publish(_) => Receiver::Stream,
            DirectGet(_) | DirectGetLast(_) | Ack(_) | StreamAck(_) | FlowControl(_) | Next(_)
            | SnapshotAck(_) | Restore(_) | Fallback => Receiver::Command,
            Source(..) => Receiver::Source,
            DeadLetter(_) => Receiver::DeadLetter,
            Group(_) | Cluster => Receiver::Peer,
            Forwarded => Receiver::Shard,
        }
    }

    /// Returns the stream or consumer that receives the target's messages.
    pub(super) fn asset(self) -> Option<AssetId> {
        use Target::*;
        match self {
            Publish(id) | DirectGet(id) | DirectGetLast(id) | Source(id, _) | StreamAck(id) => {
                Some(id.into())
            }
            Ack(id) | FlowControl(id) | Next(id) | DeadLetter(id) => Some(id.into()),
            Api | SnapshotAck(_) | Restore(_) | Group(_) | Cluster | Forwarded | Fallback => None,
        }
    }
}

/// Where a push consumer delivers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Delivery<'a> {
    /// The deliver subject, which is literal.
    pub subject: &'a str,
    /// The queue group to deliver to, if any.
    pub queue: Option<&'a str>,
}

/// The severity of a log line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Level {
    /// Detail for debugging.
    Debug,
    /// Normal operation.
    Info,
    /// Needs an operator's attention.
    Warn,
    /// Needs repair.
    Error,
}

/// The driver, as the engine sees it. Nothing here may call the engine back.
pub trait Host {
    /// Sends a message in an account. Returns false if it had no receiver. If matching
    /// subscriptions is expensive in an account, the driver may defer that account's messages,
    /// keeping their order, and returns `true` for a deferred message.
    fn send(&mut self, account: &str, from: ClientId, message: Outgoing<'_>) -> bool;

    /// Like [`Host::send`], but if an `importer` is named, the message reaches only that account.
    /// A driver without imports need not override this method.
    fn send_for(
        &mut self,
        account: &str,
        from: ClientId,
        _importer: Option<&str>,
        message: Outgoing<'_>,
    ) -> bool {
        self.send(account, from, message)
    }

    /// Sends an API reply in the account `replies_in` so that it does not overtake the earlier
    /// deliveries to `deliver_subject` in `account`. A driver without routes need not override this
    /// method.
    fn send_after_deliveries(
        &mut self,
        _account: &str,
        _deliver_subject: &str,
        replies_in: &str,
        message: Outgoing<'_>,
    ) -> bool {
        self.send(replies_in, ClientId::API, message)
    }

    /// Like [`Host::send`] for a large RAFT message, which the server need not copy.
    /// `payload_crlf` must end in CR LF, which is not part of the message.
    fn send_shared(
        &mut self,
        account: &str,
        from: ClientId,
        subject: &[u8],
        reply: &[u8],
        payload_crlf: &Bytes,
    ) -> bool {
        payload_crlf.strip_suffix(b"\r\n").is_some_and(|payload| {
            self.send(account, from, Outgoing { reply, ..Outgoing::to_peer(subject, payload) })
        })
    }

    /// Sends a message in the system account, if there is one.
    fn send_system(&mut self, subject: &str, payload: &[u8]);

    /// Whether the subject has interest in the account. Once an account's costly lookups have used
    /// up the turn, the driver reports every subject as having interest and as [backed
    /// up](Host::is_backed_up). Callers therefore only need to bound the number of their calls.
    fn has_interest(&self, account: &str, subject: &[u8]) -> bool;

    /// Like [`Host::has_interest`], but `None` once the account's lookups have used up the turn.
    fn look_up_interest(&self, account: &str, subject: &[u8]) -> Option<bool> {
        Some(self.has_interest(account, subject))
    }

    /// Like [`Host::has_interest`], but ignores subscriptions behind a suspect link. Messages for
    /// clients are still sent on a suspect link, because it may recover. Any wildcard subscriber
    /// counts, so the result does not show that a particular server is reachable.
    fn reaches(&self, account: &str, subject: &[u8]) -> bool {
        self.has_interest(account, subject)
    }

    /// Returns the account's meter of working memory, which the account's connections also charge.
    /// A driver without connections returns `None`.
    fn working_memory(&self, _account: &str) -> Option<Arc<WorkingMemory>> {
        None
    }

    /// Whether one account is known to import any service of another.
    fn imports_service_of(&self, _importer: &str, _exporter: &str) -> bool {
        false
    }

    /// Whether somebody subscribes to exactly this subject, as the leader of a consumer does for
    /// its pull requests. Subscriptions behind a suspect link do not count.
    fn has_literal_interest(&self, account: &str, subject: &[u8]) -> bool {
        self.has_interest(account, subject)
    }

    /// Sets whether clients' messages for a consumer's
    /// [address](jetstream_api::consumer::subjects::address) go to [`Target::Fallback`] while no
    /// leader subscribes to them. [`ANY_ADDRESS`](jetstream_api::consumer::subjects::ANY_ADDRESS)
    /// catches the messages for other addresses that reach no subscriber at all. A driver without
    /// clients ignores this call.
    fn set_fallback(&mut self, _account: &str, _address: &str, _is_wanted: bool) {}

    /// Sets whether leafnodes are told of interest in a subject even while nobody subscribes to it,
    /// so that the leafnodes' messages reach a [fallback](Host::set_fallback). The fallback must be
    /// set first.
    fn announce_to_leafnodes(&mut self, _account: &str, _subject: &str, _is_wanted: bool) {}

    /// Tells the other servers that a target's subscriptions have ended. On this server, the
    /// subscriptions stay active until they are unsubscribed, so that messages in transit are still
    /// received. A driver without links ignores this call.
    fn retract(&mut self, _target: Target) {}

    /// Records whether other servers have replicas of an asset, which can serve its clients while
    /// this shard hangs. A driver without threads ignores it.
    fn set_replicated(&mut self, _asset: AssetId, _is_replicated: bool) {}

    /// Whether a write or a sync has hung for seconds. A driver without a clock always returns
    /// `false`.
    fn has_stalled_disk(&self) -> bool {
        false
    }

    /// The servers that this one has routes to. A driver without links has none.
    fn routes(&self, _system_account: &str) -> Vec<Route> {
        Vec::new()
    }

    /// Reports that a routed server belongs to another cluster of the same name, so that it is not
    /// redialed when its route is lost. The report is repeated while the condition lasts.
    fn report_foreign_server(&mut self, _server_id: &str) {}

    /// Whether the driver has queued so much for a subscriber of `subject` that consumers must not
    /// deliver to it now. A driver without queues always returns `false`.
    fn is_backed_up(&self, _account: &str, _subject: &[u8]) -> bool {
        false
    }

    /// Subscribes in an account. The same target may have several subjects.
    fn subscribe(
        &mut self,
        account: &str,
        from: ClientId,
        subject: &str,
        queue: Option<&str>,
        target: Target,
    );

    /// Ends a subscription.
    fn unsubscribe(&mut self, account: &str, subject: &str, target: Target);

    /// Sets whether a target's subscriptions for direct gets take all requests that this server
    /// routes, instead of sharing them with their queue group. A driver without other servers
    /// ignores this call.
    fn set_preferred(&mut self, _target: Target, _is_preferred: bool) {}

    /// Ends all subscriptions for a target.
    fn unsubscribe_all(&mut self, target: Target);

    /// Watches the interest in the deliver subject of a consumer or a snapshot, replacing any
    /// earlier watch for `id`; `None` ends the watch. Returns whether there is interest now.
    /// Changes go to [`Shard::interest_changed`](super::Shard::interest_changed).
    fn watch(&mut self, account: &str, delivery: Option<Delivery<'_>>, id: Watcher) -> bool;

    /// Requests the claims of an account that is not loaded. Returns whether the claims can be
    /// expected to arrive.
    fn load_account(&mut self, _account: &str) -> bool {
        false
    }

    /// The clusters that this server has a gateway connection to, ordered by round-trip time,
    /// shortest first.
    fn nearest_clusters(&self) -> Vec<String> {
        Vec::new()
    }

    /// Reports a stream's new configuration, or its removal, so that the driver can apply the
    /// configuration to local publishers, for example its
    /// [`RateLimit`](jetstream_api::rate_limit::RateLimit). A driver without publishers ignores the report.
    fn stream_changed(&mut self, _account: &str, _stream: &str, _config: Option<&StreamConfig>) {}

    /// Lets local publishers send `bytes` more of [large
    /// payloads](jetstream_api::rate_limit::MIN_CREDITED_BYTES) to a stream. A driver without
    /// publishers ignores this call.
    fn grant_credit(&mut self, _account: &str, _stream: &StreamConfig, _bytes: u64) {}

    /// The bytes of an account's messages that the driver has not dispatched to this shard yet.
    fn unread_bytes(&self, _account: &str) -> u64 {
        0
    }

    /// Adds what a stream has replicated through the system account to the statistics of the
    /// stream's account.
    fn count_replicated(&mut self, _account: &str, _messages: usize, _bytes: usize) {}

    /// Whether the shard has worked for long enough in this turn. A driver without a clock always
    /// returns `false`.
    fn is_turn_over(&self) -> bool {
        false
    }

    /// Returns whether a loop that has processed `served` entries or groups must leave the rest for
    /// the next turn. The clock is read only at intervals, so the loop always makes some progress,
    /// even if the turn is already over.
    fn is_turn_over_after(&self, served: usize) -> bool {
        const SERVED_PER_CLOCK_READ: usize = 64;
        served > 0 && served.is_multiple_of(SERVED_PER_CLOCK_READ) && self.is_turn_over()
    }

    /// Reports that a message on `subject` was dropped or rewritten, for the driver to count and log.
    fn intervene(&mut self, account: &str, reason: Intervention, subject: &[u8]) {
        let subject = String::from_utf8_lossy(subject);
        self.warn_rate_limited(&format!("{}: {account} {subject}", reason.effect()));
    }

    /// Logs a warning that any message can cause, unless the same warning was logged recently.
    fn warn_rate_limited(&mut self, text: &str) {
        self.log(Level::Warn, text);
    }

    /// Writes a line to the log.
    fn log(&mut self, level: Level, text: &str);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::World;

    #[test]
    fn shared_payload_must_end_with_crlf_and_is_sent_without_it() {
        let mut world = World::default();
        assert!(!world.send_shared("A", ClientId::API, b"to", b"", &"cut".into()));
        assert!(world.send_shared("A", ClientId::API, b"to", b"", &"whole\r\n".into()));
        assert!(matches!(&world.sent[..], [(.., payload)] if payload == b"whole"));
    }
}
