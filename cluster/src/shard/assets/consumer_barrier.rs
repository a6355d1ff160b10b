//! The reply to the creation or update of a consumer on an interest stream.
//!
//! The stream's leader acknowledges and drops a message that no consumer wants. Its server may learn of the consumer
//! later than the quorum that has created it. So the consumer's leader replies only when the stream's leader has
//! confirmed that it knows the consumer's filters. A Go server cannot be asked, and has this gap.
//!
//! ```text
//! $JSC.KNOWS.<peer id>.ask    {account, stream, consumer, fingerprint}, answered only by a shard that knows it
//! $JSC.KNOWS.<peer id>.<key>  the reply
//! ```

use super::Reply;
use crate::meta::convergence::Asset;
use crate::raft::Time;
use crate::raft::types::PeerId;
use crate::shard::{ClusterContext, ClusterState};
use jetstream::config::RetentionPolicy;
use jetstream::shard::{AssetId, ClientId, ConsumerId, GroupId, Incoming, Outgoing, Shard};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;
use xxhash_rust::xxh64::xxh64;

/// The prefix of the subjects of questions and answers.
pub(crate) const PREFIX: &str = "$JSC.KNOWS.";
const ASK: &str = "ask";
/// The longest that a reply waits. Clients give up after five seconds.
const TIMEOUT: Time = Time::from_secs(3);
/// The maximum number of replies that wait; further ones are sent at once.
const MAX_WAITING: usize = 1_024;

/// The replies that wait, by a random key.
#[derive(Default)]
pub(crate) struct Confirmations(BTreeMap<u64, Waiting>);

struct Waiting {
    consumer: Asset,
    /// Its id in the engine.
    local: AssetId,
    reply: Reply,
    until: Time,
}

#[derive(Deserialize, Serialize)]
struct BarrierRequest {
    account: String,
    stream: String,
    consumer: String,
    fingerprint: u64,
}

/// The subjects on which a server gets questions and answers.
pub(crate) fn subjects(own: PeerId) -> String {
    format!("{PREFIX}{own}.*")
}

impl Confirmations {
    pub fn waits(&self) -> bool {
        !self.0.is_empty()
    }
}

impl ClusterState {
    /// Holds a reply back if it needs a confirmation. Returns whether it did.
    pub(crate) fn awaits_confirmation(
        &mut self,
        asset: &Asset,
        local: AssetId,
        reply: &Reply,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        if reply.is_confirmed
            || asset.consumer.is_none()
            || self.control.confirmations.0.len() >= MAX_WAITING
        {
            return false;
        }
        let key = self.random.next();
        let waits = self.query_stream_leader(asset, key, cx).is_some();
        if waits {
            let waiting = Waiting {
                consumer: asset.clone(),
                local,
                reply: reply.clone(),
                until: cx.time + TIMEOUT,
            };
            self.control.confirmations.0.insert(key, waiting);
        }
        waits
    }

    /// Requests the confirmations for a new replicated consumer, whose start is not committed yet.
    pub(super) fn confirm_before_start(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        let Some(group) = self.control.assets.groups.get_mut(&id) else { return };
        let (asset, local) = (group.asset.clone(), group.local);
        let mut replies = std::mem::take(&mut group.replies);
        replies.retain(|reply| !self.awaits_confirmation(&asset, local, reply, cx));
        self.control.assets.groups.entry(id).and_modify(|group| group.replies = replies);
    }

    /// Whether a new consumer's leader must not propose its start yet. Followers take the commit for
    /// the sign that the client has its reply.
    pub(crate) fn delays_start(&self, consumer: ConsumerId, engine: &Shard) -> bool {
        let mut waiting = self.control.confirmations.0.values();
        engine.consumer(consumer).is_some_and(|entry| {
            !entry.has_start()
                && (entry.is_counting() || waiting.any(|it| it.local == consumer.into()))
        })
    }

    fn end_confirmation(&mut self, waiting: Waiting, cx: &mut ClusterContext<'_>) {
        let Waiting { consumer, local, reply, .. } = waiting;
        if local.consumer().and_then(|id| cx.engine.consumer(id)).is_some_and(|it| it.has_start()) {
            self.announce(&consumer, local, &reply, cx);
        } else {
            self.assignment_hosted(
                consumer,
                local,
                Some(Reply { is_confirmed: true, ..reply }),
                cx,
            );
        }
    }

    /// Asks again, and sends the replies that cannot be confirmed any more.
    pub(crate) fn retry_confirmations(&mut self, cx: &mut ClusterContext<'_>) {
        for (key, waiting) in std::mem::take(&mut self.control.confirmations.0) {
            if cx.time < waiting.until
                && self.query_stream_leader(&waiting.consumer, key, cx).is_some()
            {
                self.control.confirmations.0.insert(key, waiting);
            } else {
                self.end_confirmation(waiting, cx);
            }
        }
    }

    /// Handles a question or a reply.
    pub(crate) fn confirmation_message(
        &mut self,
        subject: &str,
        message: &Incoming,
        cx: &mut ClusterContext<'_>,
    ) {
        let last = subject.rsplit('.').next().unwrap_or_default();
        if last == ASK {
            if let Ok(requested) = serde_json::from_slice::<BarrierRequest>(&message.payload)
                && self.fingerprint(&requested.account, &requested.stream, &requested.consumer)
                    == Some(requested.fingerprint)
            {
                self.send_response(&message.reply, b"", cx);
            }
        } else if let Some(waiting) =
            last.parse().ok().and_then(|key| self.control.confirmations.0.remove(&key))
        {
            self.end_confirmation(waiting, cx);
        }
    }

    /// Sends the question. `None` if there is no need, or nobody who could answer.
    fn query_stream_leader(
        &self,
        asset: &Asset,
        key: u64,
        cx: &mut ClusterContext<'_>,
    ) -> Option<()> {
        let local = cx.engine.hosted(&asset.account, &asset.stream)?;
        cx.engine
            .stream(local)
            .filter(|stream| stream.config().retention == RetentionPolicy::Interest)?;
        let leader = self
            .groups
            .raft(*self.groups_of.get(&local.into())?)?
            .leader()
            .filter(|leader| *leader != self.own)?;
        let (account, stream, consumer) =
            (asset.account.clone(), asset.stream.clone(), asset.consumer.clone()?);
        let fingerprint = self.fingerprint(&account, &stream, &consumer)?;
        let question = json!(BarrierRequest { account, stream, consumer, fingerprint }).to_string();
        let (subject, reply) =
            (format!("{PREFIX}{leader}.{ASK}"), format!("{PREFIX}{}.{key}", self.own));
        let message = Outgoing {
            reply: reply.as_bytes(),
            ..Outgoing::plain(subject.as_bytes(), question.as_bytes())
        };
        let system = &self.settings.system_account;
        (!self.is_old(leader) && cx.out.send(system, ClientId::API, message)).then_some(())
    }

    /// A hash of what decides which messages an assigned consumer wants.
    fn fingerprint(&self, account: &str, stream: &str, name: &str) -> Option<u64> {
        let assigned = self.meta.assignments().consumer(account, stream, name)?;
        let config = &assigned.consumer.config;
        let facts = json!([assigned.created, config.filter_subject, *config.filter_subjects]);
        Some(xxh64(facts.to_string().as_bytes(), 0))
    }
}
