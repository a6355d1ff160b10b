//! The meta leader's handling of reports that a server could not carry out an assignment.
//!
//! The server reports the failure to the meta leader. The meta leader replies to the client, and
//! removes the asset if it was only just created, so that a failed request leaves nothing behind. A
//! new stream that failed for lack of space is first retried in the clusters farther from its
//! client.
//!
//! Invariant: a report removes an asset only if the asset is being restored, or is new and has
//! failed on so many peers that no quorum is left. If a quorum is left, that quorum may already
//! have acknowledged messages.

use crate::meta::assignment::StreamAssignment;
use crate::meta::group::Group;
use crate::meta::op::Op;
use crate::shard::meta::context::LeaderContext;
use jetstream::shard::Level;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_util::time::DateTime;
use jetstream_util::time::Time;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// An asset that fails within this time after its creation is removed.
const NEW_FOR: Time = Time::from_secs(5);

/// A server's report that it could not carry out an assignment.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    account: String,
    stream: String,
    consumer: String,
    #[serde(alias = "create_response", alias = "restore_response")]
    response: Option<Value>,
    is_update: bool,
    /// The group of the stream that failed. The Go server does not send this field.
    group: String,
    /// The server that failed. The Go server does not send this field.
    peer: Option<[u8; 8]>,
}

/// The failures reported for new groups, by group name. Each entry expires after [`NEW_FOR`].
#[derive(Default)]
pub(crate) struct FailedCreations(BTreeMap<String, FailedPeers>);

struct FailedPeers {
    since: Time,
    peers: Vec<Option<[u8; 8]>>,
}

impl FailedCreations {
    /// Records the failure of a peer, and returns whether the remaining peers still form a quorum.
    /// Each report without a sender counts as coming from a different peer.
    fn leaves_quorum(&mut self, group: &Group, peer: Option<[u8; 8]>, now: Time) -> bool {
        self.0.retain(|_, it| now < it.since + NEW_FOR);
        let first = FailedPeers { since: now, peers: Vec::new() };
        let failed = &mut self.0.entry(group.name.clone()).or_insert(first).peers;
        if peer.is_none() || !failed.contains(&peer) {
            failed.push(peer);
        }
        2 * failed.len() < group.peers.len()
    }
}

impl Report {
    fn lacks_room(&self) -> bool {
        let code = self.response.as_ref().and_then(|response| response.pointer("/error/err_code"));
        [
            ErrorKind::InsufficientResources,
            ErrorKind::MemoryResourcesExceeded,
            ErrorKind::StorageResourcesExceeded,
        ]
        .into_iter()
        .any(|kind| code == json!(ApiError::from(kind)).get("err_code"))
    }

    /// Returns whether the report is about the restore of `stream`, and not about a later request.
    /// With Go servers in the cluster, `restore_state` can stay in the assignment after the restore
    /// has ended.
    fn is_about_restore(&self, stream: &StreamAssignment) -> bool {
        // A report from a Go server names no group, so it may be about a later, repeated request to
        // create the stream.
        let may_be_later =
            self.group.is_empty() && !stream.subject.starts_with("$JS.API.STREAM.RESTORE.");
        stream.restore_state.is_some() && !self.is_update && !may_be_later
    }

    /// Handles a failure report on the meta leader.
    pub(crate) fn handle(self, creations: &mut FailedCreations, cx: &mut LeaderContext<'_>) {
        let Some(stream) = cx.planned().stream(&self.account, &self.stream) else {
            return;
        };

        let now = cx.now;
        let is_new = |created: DateTime| {
            !self.is_update && now.wall.saturating_since(created.to_timestamp()) < NEW_FOR
        };
        let (reply, removal) = if self.consumer.is_empty() {
            let failed = &stream.assignment.clone();
            // Ignore a report about an earlier group of the stream. Each failed peer sends a
            // report, even if the stream has been placed elsewhere in the meantime.
            let committed = cx.facts.assignments.stream(&self.account, &self.stream);
            let group = match committed {
                Some(committed) if self.group.is_empty() => &committed.assignment.group.name,
                _ => &self.group,
            };
            if !self.is_update && !group.is_empty() && *group != failed.group.name {
                return;
            }
            // A recent creation time alone does not indicate a creation. A stream that has started
            // over also has a new creation time, but no client is waiting for that stream.
            let is_creation = is_new(failed.created) && !failed.reply.is_empty();
            // If a quorum is left, do nothing: the group's leader replies to the client, and the
            // failed peer retries.
            if is_creation
                && !self.is_about_restore(failed)
                && creations.leaves_quorum(&failed.group, self.peer, cx.time)
            {
                return;
            }
            if is_creation && self.lacks_room() && place_farther(failed, cx) {
                return;
            }

            // Remove a stream whose restore has failed regardless of its age, because a restore can
            // take arbitrarily long, and clients cannot use the stream before the restore ends.
            let removes = is_creation || self.is_about_restore(failed);
            let removal = StreamAssignment { reply: String::new(), ..(**failed).clone() };
            (failed.reply.clone(), removes.then_some(Op::RemoveStream(removal)))
        } else {
            let Some(failed) = stream.consumers.get(&self.consumer) else { return };
            if is_new(failed.created) && creations.leaves_quorum(&failed.group, self.peer, cx.time)
            {
                return;
            }
            let mut removal = (**failed).clone();
            let reply = std::mem::take(&mut removal.reply);
            (reply, is_new(failed.created).then_some(Op::RemoveConsumer(removal)))
        };

        if let Some(response) = self.response {
            cx.local().send_response(reply.as_bytes(), response.to_string().as_bytes());
        }
        cx.propose_ops(removal.into_iter().collect());
    }
}

/// Places a new stream again, in a cluster farther from its client. Returns whether such a cluster
/// was found.
fn place_farther(failed: &StreamAssignment, cx: &mut LeaderContext<'_>) -> bool {
    let config = &failed.stream.config;
    let full = &failed.group.cluster;
    if config.placement.as_ref().is_some_and(|placement| !placement.cluster.is_empty()) {
        return false;
    }

    let nearest = cx.facts.settings.nearest_clusters(&failed.client).into_iter();
    let farther: Vec<String> =
        nearest.skip_while(|other| other != full).filter(|other| other != full).collect();
    let Ok(group) = cx.plan(|planner, _| planner.stream_group(config, &farther)) else {
        return false;
    };

    let text = format!(
        "Retrying cluster placement for stream '{} > {}' due to insufficient resources in cluster {full:?}",
        failed.account(),
        failed.name(),
    );
    cx.out.log(Level::Warn, &text);

    let removal = StreamAssignment { reply: String::new(), ..failed.clone() };
    let retry = StreamAssignment { group, created: cx.now.wall.to_date_time(), ..failed.clone() };
    cx.propose_ops(vec![Op::RemoveStream(removal), Op::AssignStream(retry)]);
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::fixtures;
    use crate::shard::tests::test_cluster::TestCluster;

    #[test]
    #[ignore = "long"]
    fn new_asset_is_removed_only_after_a_majority_of_its_peers_report_a_failure() {
        for (kind, consumer) in [("STREAM", ""), ("CONSUMER", "c")] {
            let mut cluster = TestCluster::new(3);
            cluster.try_stream(json!({ "name": "S", "num_replicas": 3 }));
            cluster.add_consumer(json!({}));
            let subject = format!("$SYS.JSC.{kind}.ASSIGNMENT.RESULT");
            for (peer, stays) in [([1_u8; 8], true), ([1; 8], true), ([2; 8], false)] {
                let report =
                    json!({ "account": "A", "stream": "S", "consumer": consumer, "peer": peer });
                cluster.publish_as_system(0, &subject, "", report.to_string().as_bytes());
                cluster.run_for(std::time::Duration::from_millis(500));
                assert_eq!(
                    cluster.assignments().consumer("A", "S", "c").is_some(),
                    stays,
                    "{kind}"
                );
            }
        }
    }

    #[test]
    fn only_resource_errors_move_a_new_stream_to_another_cluster() {
        for (kind, lacks_room) in
            [(ErrorKind::StorageResourcesExceeded, true), (ErrorKind::StreamNotFound, false)]
        {
            let report = json!({ "create_response": { "error": ApiError::from(kind) } });
            let report: Report = serde_json::from_value(report).expect("a report");
            assert_eq!(report.lacks_room(), lacks_room);
        }
    }

    #[test]
    fn a_failure_report_removes_a_restored_stream_only_if_it_concerns_the_restore_itself() {
        for (last_call, is_update, group, removes) in [
            ("RESTORE", false, "G", true),
            ("RESTORE", false, "", true),
            ("UPDATE", false, "G", true),
            ("UPDATE", true, "G", false),
            ("UPDATE", true, "", false),
            ("CREATE", false, "", false),
        ] {
            let mut stream = fixtures::stream("S");
            stream.subject = format!("$JS.API.STREAM.{last_call}.S");
            stream.restore_state = Some(b"{}".as_slice().into());
            let report = Report { is_update, group: group.to_owned(), ..Report::default() };
            assert_eq!(
                report.is_about_restore(&stream),
                removes,
                "{last_call} {is_update} {group}"
            );
        }
    }
}
