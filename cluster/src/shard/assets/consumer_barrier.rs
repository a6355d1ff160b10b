//! The reply to the creation or update of a consumer on an interest stream.
//!
//! The stream's leader acknowledges and drops a message that no consumer wants. Its server may
//! learn of the consumer later than the quorum that has created it. So the consumer's leader
//! replies only when the stream's leader has confirmed that it knows the consumer's filters. A Go
//! server cannot be asked, and has this gap.
//!
//! The update of a stream with strong reads waits in the same way for one follower after the other:
//! one that does not know the setting yet would answer gets without asking its leader.
//!
//! ```text
//! $JSC.KNOWS.<peer id>.ask    {account, stream, consumer, fingerprint}, answered only by a shard that knows it
//! $JSC.KNOWS.<peer id>.<key>  the reply
//! ```
//!
//! Invariant: no reply waits longer than the timeout.

use super::replies::Reply;
use crate::meta::convergence::Asset;
use crate::raft::Time;
use crate::raft::types::PeerId;
use crate::shard::ClusterContext;
use crate::shard::replica::Replicas;
use crate::shard::replica::reads::is_strong;
use jetstream::config::RetentionPolicy;
use jetstream::guarantees::READ_CONSISTENCY;
use jetstream::shard::{Announcement, AssetId, ConsumerId, Incoming, Shard};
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

/// A random number that the reply to a question carries in its subject.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key(u64);

/// The replies that wait.
#[derive(Default)]
pub(crate) struct Confirmations(BTreeMap<Key, Waiting>);

/// A client's reply that waits for the confirmation.
pub(crate) struct Waiting {
    pub asset: Asset,
    /// The asset's id in the engine.
    pub local: AssetId,
    pub reply: Reply,
    until: Time,
    /// The peer whose answer is due.
    asked: PeerId,
    /// The last peer that has answered.
    confirmed: Option<PeerId>,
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
    pub(crate) fn waits(&self) -> bool {
        !self.0.is_empty()
    }

    pub(crate) fn keys(&self) -> Vec<Key> {
        self.0.keys().copied().collect()
    }

    /// Asks again. Returns the client's reply if it cannot be confirmed any more.
    pub(crate) fn retry(
        &mut self,
        key: Key,
        replicas: &Replicas,
        cx: &mut ClusterContext<'_>,
    ) -> Option<Waiting> {
        let waiting = self.0.get_mut(&key)?;
        if cx.time < waiting.until
            && let Some(peer) = query_next(&waiting.asset, key, waiting.confirmed, replicas, cx)
        {
            waiting.asked = peer;
            return None;
        }
        self.0.remove(&key)
    }

    /// Holds a reply back if it needs a confirmation. Returns whether it did.
    pub(crate) fn hold(
        &mut self,
        asset: &Asset,
        local: AssetId,
        reply: &Reply,
        replicas: &Replicas,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        let has_strong_reads = local.stream().is_some_and(|id| is_strong(id, cx.engine));
        let may_wait = asset.consumer.is_some()
            || (has_strong_reads && reply.announcement == Announcement::Updated);
        if !may_wait || self.0.len() >= MAX_WAITING {
            return false;
        }

        let key = Key(cx.random.next());
        let Some(asked) = query_next(asset, key, None, replicas, cx) else { return false };
        let waiting = Waiting {
            asset: asset.clone(),
            asked,
            confirmed: None,
            local,
            reply: reply.clone(),
            until: cx.time + TIMEOUT,
        };
        self.0.insert(key, waiting);
        true
    }

    /// Whether a new consumer's leader must not propose its start yet. Followers take the commit
    /// for the sign that the client has its reply.
    pub(crate) fn delays_start(&self, consumer: ConsumerId, engine: &Shard) -> bool {
        let mut waiting = self.0.values();
        engine.consumer(consumer).is_some_and(|entry| {
            !entry.has_start()
                && (entry.is_counting() || waiting.any(|it| it.local == consumer.into()))
        })
    }

    /// Handles a question or a reply. Returns the client's reply that is confirmed now.
    pub(crate) fn on_message(
        &mut self,
        subject: &str,
        message: &Incoming,
        replicas: &Replicas,
        cx: &mut ClusterContext<'_>,
    ) -> Option<Waiting> {
        let last = subject.rsplit('.').next().unwrap_or_default();
        if last != ASK {
            let number: u64 = last.parse().ok()?;
            let waiting = self.0.remove(&Key(number))?;
            // With a new key, a repeated answer does not count for the next peer.
            let key = Key(number.wrapping_add(1));
            self.0.insert(key, Waiting { confirmed: Some(waiting.asked), ..waiting });
            return self.retry(key, replicas, cx);
        }

        if let Ok(requested) = serde_json::from_slice::<BarrierRequest>(&message.payload)
            && fingerprint(&requested.account, &requested.stream, &requested.consumer, cx)
                == Some(requested.fingerprint)
        {
            cx.send_response(&message.reply, b"");
        }
        None
    }
}

/// Asks the next peer after `confirmed` that must know of the asset, and returns it. `None` if
/// there is no need, or nobody who could answer.
fn query_next(
    asset: &Asset,
    key: Key,
    confirmed: Option<PeerId>,
    replicas: &Replicas,
    cx: &mut ClusterContext<'_>,
) -> Option<PeerId> {
    let local = cx.engine.hosted(&asset.account, &asset.stream)?;
    let raft = cx.groups.raft(replicas.group_id(local)?)?;
    let is_interest = cx.engine.stream(local)?.config().retention == RetentionPolicy::Interest;
    let mut peers = match asset.consumer {
        None if is_strong(local, cx.engine) => raft.members().peers.clone(),
        Some(_) if is_interest && confirmed.is_none() => vec![raft.leader()?],
        _ => return None,
    };
    peers.retain(|peer| Some(*peer) > confirmed && *peer != cx.own && !cx.nodes.is_old(*peer));
    peers.sort_unstable();

    let (account, stream) = (asset.account.clone(), asset.stream.clone());
    let consumer = asset.consumer.clone().unwrap_or_default();
    let fingerprint = fingerprint(&account, &stream, &consumer, cx)?;
    let question = json!(BarrierRequest { account, stream, consumer, fingerprint }).to_string();
    let reply = format!("{PREFIX}{}.{}", cx.own, key.0);
    peers
        .into_iter()
        .find(|peer| cx.send_request(&format!("{PREFIX}{peer}.{ASK}"), &reply, question.as_bytes()))
}

/// A hash of what decides which messages an assigned consumer wants. Without a `name`: of the
/// consistency that the running stream asks for.
fn fingerprint(account: &str, stream: &str, name: &str, cx: &ClusterContext<'_>) -> Option<u64> {
    if name.is_empty() {
        let config = cx.engine.stream(cx.engine.hosted(account, stream)?)?.config();
        return Some(xxh64(
            config.metadata.get(READ_CONSISTENCY).unwrap_or_default().as_bytes(),
            0,
        ));
    }
    let assigned = cx.meta.assignments().consumer(account, stream, name)?;
    let config = &assigned.consumer.config;
    let facts = json!([assigned.created, config.filter_subject, *config.filter_subjects]);
    Some(xxh64(facts.to_string().as_bytes(), 0))
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::script::error_code;
    use crate::shard::tests::test_cluster::TestCluster;

    use serde_json::json;
    use std::time::Duration;

    #[test]
    fn a_creation_gets_its_reply_when_the_leader_fails_while_it_awaits_the_streams_leader() {
        let mut cluster = TestCluster::with_stream(json!({ "retention": "interest" }));
        let server = cluster.leading("");
        cluster.hand_over("S", server);
        cluster.drop_messages("$JSC.KNOWS.", None);
        let inbox = cluster.subscribe(server, "created");
        // A consumer that the stream's leader leads too needs no confirmation.
        let held = (0..20).find(|n| {
            let config = json!({ "durable_name": format!("c{n}"), "ack_policy": "explicit" });
            let request = json!({ "stream_name": "S", "config": config }).to_string();
            cluster.publish(
                server,
                &format!("$JS.API.CONSUMER.CREATE.S.c{n}"),
                "created",
                "",
                &request,
            );
            cluster.seconds(2);
            cluster.take(inbox).is_empty()
        });
        let leader = cluster.elected(&format!("S.c{}", held.expect("a held reply")));
        cluster.kill(leader.expect("a leader"), false);
        cluster.drop_nothing();
        cluster.seconds(4);
        assert_eq!(cluster.take_json(inbox).iter().map(error_code).collect::<Vec<_>>(), [0]);
    }

    #[test]
    fn an_interest_stream_keeps_the_first_message_for_a_consumer_that_its_leader_hears_of_late() {
        let mut cluster = TestCluster::with_stream(json!({ "retention": "interest" }));
        let late = (cluster.leading("") + 1) % 3;
        cluster.make_leader("S", late);
        cluster.seconds(2);
        cluster.drop_messages("_meta_", Some(late));
        let inbox = cluster.subscribe(0, "created");
        let request = json!({ "stream_name": "S", "config": { "durable_name": "c", "ack_policy": "explicit" } });
        cluster.publish(0, "$JS.API.CONSUMER.CREATE.S.c", "created", "", &request.to_string());
        for tenths in 0.. {
            cluster.run_for(Duration::from_millis(100));
            if !cluster.take(inbox).is_empty() {
                break;
            }
            assert!(tenths < 100, "no answer\n{}", cluster.log());
            if tenths == 10 {
                cluster.drop_nothing();
            }
        }
        assert_eq!(cluster.send("s.a", "", "first")["seq"], 1);
        cluster.drop_nothing();
        assert_eq!(cluster.content("S"), ["first"]);
    }
}
