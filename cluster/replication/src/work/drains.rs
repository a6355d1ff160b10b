//! Lets stream leaders step down without leaving a publish unanswered.
//!
//! A publish that reaches a former leader gets no reply, and its client waits for seconds. The
//! leader therefore first asks its successor to [stand by](super::standby), and accepts the
//! publishes that were sent before the successor subscribed. Then the leader unsubscribes, answers
//! its queued publishes, and steps down. The successor sends the replies for the proposals that are
//! still uncommitted.
//!
//! A Go server does not stand by. In that case, the leader retracts its subjects from the other
//! servers. A later publish then fails with "no responders", so its client sees the failure
//! immediately.
//!
//! How long a publish is in transit depends on the distance and the load of its client's server.
//! The leader therefore sends a probe to each server, and waits for replies on these subjects:
//!
//! ```text
//! $JSC.DRAIN.<own peer id>.<shard>.<peer id of the server>.<number of the probe>
//! $JSC.DRAIN.<own peer id>.<shard>.standby.<number of the group>     the successor's answer
//! ```
//!
//! Invariant: a stream that has retracted its subjects either stops leading or subscribes again.

use super::standby;
use crate::context::LocalContext;
use crate::facts::ClusterFacts;
use crate::interest_barrier;
use cluster_meta::group::peer_of;
use cluster_raft::types::{Index, PeerId};
use jetstream::shard::GroupId;
use jetstream_util::time::Time;
use std::collections::BTreeMap;

/// The subject prefix of the replies to probes.
pub const PREFIX: &str = "$JSC.DRAIN.";

/// The token in the subject of a successor's answer.
pub(crate) const STANDBY_TOKEN: &str = "standby";

/// How long a leader waits for the replies to a probe.
const MAX_PROBE_WAIT: Time = Time::from_millis(250);

/// How long after the replies to a probe a publish may still arrive, because publishes use another
/// connection.
const TRANSIT: Time = Time::from_millis(25);

pub(crate) struct Drain {
    pub(crate) successor: Option<PeerId>,
    pub(crate) since: Time,
    pub(crate) phase: Phase,
}

impl Drain {
    /// Moves to the next phase when the current phase is over. All probes numbered below
    /// `unanswered` have been answered. Returns whether the wait for messages in transit has just
    /// ended.
    pub(crate) fn advance(&mut self, unanswered: u64, now: Time) -> bool {
        match self.phase {
            Phase::Probing(number) if number < unanswered || self.since + MAX_PROBE_WAIT <= now => {
                self.phase = Phase::Listening(now + TRANSIT);
                false
            }
            Phase::Listening(until) if until <= now => {
                self.phase = Phase::Unsubscribed;
                true
            }
            _ => false,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The leader has not asked its successor to stand by yet.
    Unasked,
    /// The leader waits for the successor's answer.
    Asking,
    /// The successor has answered.
    Answered { stands_by: bool },
    /// The leader waits for the replies to the probe with this number, or to a later probe.
    Probing(u64),
    /// The leader accepts the last publishes until this time.
    Listening(Time),
    /// The leader has unsubscribed, and proposes its queued publishes.
    Unsubscribed,
    /// The leader applies its log up to this entry, and thereby answers its last publishes itself.
    /// No other server can acknowledge a publish that has come through a stream import.
    Applying(Index),
}

/// The streams of a shard whose leaders are about to step down.
#[derive(Default)]
pub(crate) struct StreamDrains {
    pub(crate) by_group: BTreeMap<GroupId, Drain>,
    pub(crate) due: Time,
    /// The number of the next probe. Streams that begin to drain within the same step share a
    /// probe.
    pub(crate) next_probe: u64,
    /// For each server that was sent the last probe, the number of the first probe that the server
    /// has not answered.
    pub(crate) unanswered_from: BTreeMap<PeerId, u64>,
}

impl StreamDrains {
    /// Returns when the next step is due, or `None` if no stream is draining.
    pub(crate) fn deadline(&self) -> Option<Time> {
        (!self.by_group.is_empty()).then_some(self.due)
    }

    /// Forgets a stream that has stopped leading.
    pub(crate) fn forget(&mut self, id: GroupId) {
        self.by_group.remove(&id);
    }

    /// Begins the leadership transfer of a stream, unless a transfer is in progress.
    pub(crate) fn begin(&mut self, id: GroupId, successor: Option<PeerId>, now: Time) {
        self.by_group.entry(id).or_insert(Drain { successor, since: now, phase: Phase::Unasked });
    }

    /// Sends the next probe to the other servers, except servers that are known to be in trouble.
    pub(crate) fn probe(&mut self, cx: &mut LocalContext<'_>) {
        let before = std::mem::take(&mut self.unanswered_from);
        let number = self.next_probe;
        self.next_probe += 1;

        let others = cx
            .facts
            .nodes
            .iter()
            .filter(|(peer, _)| *peer != cx.facts.own && cx.facts.nodes.takes_work(*peer));
        let others: Vec<_> = others.map(|(peer, node)| (peer, node.server_id.clone())).collect();
        for (peer, server_id) in others {
            let reply = format!("{}.{peer}.{number}", inbox(cx.facts));
            // Probe a Go server, or a server without JetStream, with an `IDZ` request, because such a
            // server does not answer interest queries.
            let is_sent = if cx.facts.has_extensions(peer) {
                let question = interest_barrier::EMPTY_QUESTION;
                cx.send_request(&interest_barrier::subject(peer), &reply, question)
            } else {
                cx.send_request(&format!("$SYS.REQ.SERVER.{server_id}.IDZ"), &reply, b"")
            };
            if is_sent {
                let from = before.get(&peer).copied().unwrap_or(number);
                self.unanswered_from.insert(peer, from);
            }
        }
    }

    /// Handles a server's reply to a probe, or a successor's answer.
    pub(crate) fn peer_replied(&mut self, subject: &str, payload: &[u8]) {
        let mut tokens = subject.rsplit('.');
        let (Some(Ok(number)), Some(sender)) =
            (tokens.next().map(str::parse::<u64>), tokens.next())
        else {
            return;
        };

        if sender == STANDBY_TOKEN {
            let drain = self.by_group.get_mut(&GroupId::new(number));
            if let Some(drain) = drain.filter(|drain| drain.phase == Phase::Asking) {
                drain.phase = Phase::Answered { stands_by: payload == standby::ACCEPTED };
            }
        } else if let Some(from) = peer_of(sender).and_then(|it| self.unanswered_from.get_mut(&it))
            && (*from..self.next_probe).contains(&number)
        {
            *from = number + 1;
        }
    }
}

pub(crate) fn inbox(facts: &ClusterFacts) -> String {
    format!("{PREFIX}{}.{}", facts.own, facts.shard.index)
}

/// Returns the wildcard subject on which this shard receives the replies to its probes.
pub fn subjects(facts: &ClusterFacts) -> String {
    format!("{}.*.*", inbox(facts))
}
