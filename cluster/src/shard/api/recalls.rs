//! The meta leader's part in the recall of a stream's remote blocks (docs/remote.md). The leader
//! asks the replicas whether a recall fits, and removes the mark from the assignment when all of them
//! have finished.
//!
//! ```text
//! $JSC.RECALL.<peer>:  JSON {account, stream, applied}
//! reply:               JSON {peer, has_room, is_recalled}
//! ```
//!
//! Invariant: a mark is removed only after every peer has reported `is_recalled` for the assignment
//! that is still the stream's latest. A silent peer keeps the mark.

use super::lists::Lists;
use crate::meta::assignment::{ProposedConfig, StreamAssignment};
use crate::meta::group::peer_of;
use crate::meta::op::Op;
use crate::shard::meta::context::LeaderContext;
use cluster_raft::types::PeerId;
use cluster_replication::context::ReplicationContext;
use jetstream::shard::Level;
use jetstream_api::config::StreamConfig;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::message::Incoming;
use jetstream_api::remote;
use jetstream_util::time::Time;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::Poll;

pub(crate) const PREFIX: &str = "$JSC.RECALL.";
/// How long replicas have to reply. A request [waits](super::waiting::REQUEST_WAIT) twice as long.
const TIMEOUT: Time = Time::from_secs(1);
/// The most streams whose progress is asked for in one [`TIMEOUT`]. If there are more, they take
/// turns.
const MAX_POLLED: usize = if cfg!(test) { 2 } else { 128 };

#[derive(Serialize, Deserialize)]
struct Question {
    account: String,
    stream: String,
    /// The last entry of the meta log that the meta leader had applied.
    applied: u64,
}

#[derive(Serialize, Deserialize)]
struct Report {
    peer: String,
    /// The replica's remote blocks fit its disk and all limits.
    has_room: bool,
    /// The replica has no remote block and no mark in its files, and will upload nothing.
    is_recalled: bool,
}

/// The questions to the replicas of one stream.
struct Inquiry {
    stream: Arc<StreamAssignment>,
    reply: String,
    /// The peers that have not given the wanted report.
    awaited: BTreeSet<PeerId>,
    /// Whether a replica has reported that it lacks room.
    lacks_room: bool,
    until: Time,
}

/// The meta leader's open questions about recalls.
#[derive(Default)]
pub(super) struct Recalls {
    /// The inquiries for waiting requests, by the name of the stream's group. Each is dropped soon
    /// after its [`TIMEOUT`].
    requested: BTreeMap<String, Inquiry>,
    /// The inquiries about running recalls.
    polled: Vec<Inquiry>,
    poll_due: Time,
    /// How many running recalls the next poll skips.
    skipped: usize,
}

impl Recalls {
    /// Polls for whether the blocks of `stream` fit all of its replicas that reply in time.
    pub(super) fn poll_room(
        &mut self,
        stream: &Arc<StreamAssignment>,
        lists: &mut Lists,
        cx: &mut LeaderContext<'_>,
    ) -> Poll<Result<(), ApiError>> {
        let inquiry = self.requested.entry(stream.group.name.clone()).or_insert_with(|| {
            let mut inquiry = Inquiry::begin(stream.clone(), lists, cx);
            inquiry.awaited.retain(|peer| cx.facts.nodes.is_online(*peer));
            inquiry
        });
        if inquiry.lacks_room {
            Poll::Ready(Err(ErrorKind::StorageResourcesExceeded.into()))
        } else if inquiry.has_ended(cx.time) {
            Poll::Ready(Ok(()))
        } else {
            Poll::Pending
        }
    }

    /// Whether [`Recalls::poll_room`] still waits for the replicas of `group`.
    pub(super) fn is_asking(&self, group: &str, now: Time) -> bool {
        self.requested.get(group).is_some_and(|inquiry| !inquiry.has_ended(now))
    }

    /// Forgets the results that the waiting requests have seen, so that a later request asks again.
    pub(super) fn forget_results(&mut self, now: Time) {
        self.requested.retain(|_, inquiry| !inquiry.has_ended(now));
    }

    /// Handles a replica's report.
    pub(super) fn on_reply(&mut self, subject: &str, payload: &[u8]) {
        let report = || {
            let report: Report = serde_json::from_slice(payload).ok()?;
            Some((peer_of(&report.peer)?, report))
        };
        if let Some(inquiry) = self.requested.values_mut().find(|it| it.reply == subject)
            && let Some((peer, report)) = report()
        {
            inquiry.awaited.remove(&peer);
            inquiry.lacks_room |= !report.has_room;
        } else if let Some(inquiry) = self.polled.iter_mut().find(|it| it.reply == subject)
            && let Some((peer, Report { is_recalled: true, .. })) = report()
        {
            inquiry.awaited.remove(&peer);
        }
    }

    /// Removes the marks of the finished recalls, and asks for the progress of the others.
    pub(super) fn tick(&mut self, lists: &mut Lists, cx: &mut LeaderContext<'_>) {
        self.requested.retain(|_, inquiry| cx.time < inquiry.until + TIMEOUT);
        if !cx.meta.leads() {
            return self.polled.clear();
        }
        for finished in self.polled.extract_if(.., |inquiry| inquiry.awaited.is_empty()) {
            remove_mark(&finished.stream, cx);
        }
        if cx.time < self.poll_due {
            return;
        }
        self.poll_due = cx.time + TIMEOUT;

        // Only committed assignments count, because the replicas compare their own progress.
        let all = cx.facts.assignments.all().map(|stream| &stream.assignment);
        let running = all.filter(|it| is_recalling(&it.stream.config)).skip(self.skipped);
        let next = Vec::from_iter(running.take(MAX_POLLED).cloned());
        self.skipped = if next.len() == MAX_POLLED { self.skipped + MAX_POLLED } else { 0 };
        self.polled = next.into_iter().map(|stream| Inquiry::begin(stream, lists, cx)).collect();
    }
}

impl Inquiry {
    fn begin(
        stream: Arc<StreamAssignment>,
        lists: &mut Lists,
        cx: &mut LeaderContext<'_>,
    ) -> Inquiry {
        let (account, name) = (stream.account().to_owned(), stream.name().to_owned());
        let applied = cx.facts.progress.completed.index.0;
        let question = json!(Question { account, stream: name, applied }).to_string();
        let reply = lists.new_inbox();

        let peers = stream.group.peers.iter().chain(stream.target_peers());
        let awaited = BTreeSet::from_iter(peers.copied());
        for peer in &awaited {
            cx.local().send_request(&subject(*peer), &reply, question.as_bytes());
        }
        Inquiry { stream, reply, awaited, lacks_room: false, until: cx.time + TIMEOUT }
    }

    fn has_ended(&self, now: Time) -> bool {
        self.lacks_room || self.awaited.is_empty() || self.until <= now
    }
}

/// The subject on which the stream shards of a server take questions.
pub(crate) fn subject(peer: PeerId) -> String {
    format!("{PREFIX}{peer}")
}

/// Answers the meta leader's question, if this shard runs the stream.
pub(crate) fn answer(message: &Incoming, cx: &mut ReplicationContext<'_>) {
    let Ok(question) = serde_json::from_slice::<Question>(&message.payload) else { return };
    let Question { account, stream, applied } = question;
    let Some(id) = cx.engine.hosted(&account, &stream) else { return };

    // A replica that is behind may still have to carry out an earlier `remote_after` with an age.
    let is_current = cx.facts.progress.completed.index.0 >= applied
        && !cx.changes().has_queued()
        && !cx.changes().is_blocked(&account, &stream);
    let peer = cx.facts.own.to_string();
    let report = cx.with_stream(id, |entry, cx| {
        let stream = entry.stream();
        let is_recalled = is_current
            && remote::age(stream.config()).is_none()
            && stream.remote().is_none_or(|remote| !remote.is_marked && remote.blocks == 0);
        Report { peer, has_room: entry.check_recall(cx).is_ok(), is_recalled }
    });
    if let Some(report) = report {
        cx.local().send_response(&message.reply, json!(report).to_string().as_bytes());
    }
}

fn is_recalling(config: &StreamConfig) -> bool {
    remote::is_marked(config) && !remote::is_requested(config)
}

/// Proposes the assignment `asked` without its mark, unless the stream has changed since.
fn remove_mark(asked: &Arc<StreamAssignment>, cx: &mut LeaderContext<'_>) {
    let (account, name) = (asked.account(), asked.name());
    let committed = cx.facts.assignments.stream(account, name);
    if !committed.is_some_and(|it| Arc::ptr_eq(&it.assignment, asked)) {
        return;
    }
    // Each request has its own reply subject, so another subject shows an update in flight.
    let Ok(latest) = cx.planned_stream(account, name) else { return };
    if latest.reply != asked.reply || !is_recalling(&latest.stream.config) {
        return;
    }

    let mut config = latest.stream.config.clone();
    remote::set_mark(&mut config, false);
    let text = format!("All replicas of stream '{account} > {name}' have recalled their blocks");
    cx.out.log(Level::Info, &text);
    let unchanged = latest.with_group(latest.group.clone());
    cx.propose(Op::UpdateStream(StreamAssignment {
        stream: ProposedConfig::new(config),
        ..unchanged
    }));
}
