//! Restoring a stream from a backup in a cluster.
//!
//! The meta leader assigns the stream with `restore_state`. The preferred peer unpacks the archive
//! as a single server would, answers the client, and then joins the stream's group; the other peers
//! do not campaign before they have heard from it, and fetch the messages by catch-up. It then
//! proposes the archive's consumers, with itself as their first leader. Until the catch-up is over,
//! the restored messages are on that one server.
//!
//! Invariant: a restore is kept until its archive has ended and each of its consumers has an
//! assignment.

use super::changes::Origin;
use super::failures::Failures;
use super::replies::Reply;
use crate::meta::Change;
use crate::meta::assignment::{ConsumerAssignment, StreamAssignment};
use crate::meta::group::Group;
use crate::meta::op::Op;
use crate::raft::Time;
use crate::shard::ClusterContext;
use crate::shard::control::asset;
use jetstream::api::error::ErrorKind;
use jetstream::api::responses::{Response, RestoreStarted};
use jetstream::api::subjects::{Call, StreamCall};
use jetstream::shard::{Level, RestoreId};
use std::sync::Arc;

/// How often restored consumers that have no assignment yet are proposed again.
const PROPOSE_AGAIN: Time = Time::from_secs(1);

/// A stream that this server restores.
struct Restore {
    assignment: StreamAssignment,
    /// The restore in the engine, until it has ended.
    unpacking: Option<RestoreId>,
    /// The archive's consumers that have no assignment yet.
    consumers: Vec<ConsumerAssignment>,
    due: Time,
}

/// The streams that this shard restores.
#[derive(Default)]
pub(crate) struct Restores {
    running: Vec<Restore>,
}

impl Restores {
    /// Follows the assignment of a stream that is to be restored. The preferred peer starts
    /// receiving the archive and returns `None`; any other peer returns an assignment that makes it
    /// wait for the preferred peer.
    pub(crate) fn begin(
        &mut self,
        new: &StreamAssignment,
        cx: &mut ClusterContext<'_>,
    ) -> Option<StreamAssignment> {
        if new.group.preferred.or(new.group.peers.first().copied()) != Some(cx.own) {
            let group = Group { scale_up: true, ..new.group.clone() };
            return Some(new.with_group(group));
        }
        let client = serde_json::from_slice(&new.client.encode_whole()).unwrap_or_default();
        let (config, created) = (new.running_config(), Some(new.created));
        let (id, body): (RestoreId, RestoreStarted) =
            cx.engine.start_restore(new.account(), config, created, client, cx.now, cx.out);
        let kind = Call::Stream { stream: "", call: StreamCall::Restore }.response_type();
        let json = Response { kind, error: None, body }.to_json();
        cx.send_response(new.reply.as_bytes(), &json);
        let (assignment, unpacking) = (new.clone(), Some(id));
        self.running.push(Restore { assignment, unpacking, consumers: Vec::new(), due: cx.time });
        None
    }

    /// Completes the restores whose archives have ended.
    pub(crate) fn follow(&mut self, failures: &mut Failures, cx: &mut ClusterContext<'_>) {
        for mut restore in std::mem::take(&mut self.running) {
            if restore.unpacking.take_if(|id| !cx.engine.is_restoring(*id)).is_some() {
                restore.consumers = end_restore(&restore.assignment, failures, cx);
            }
            let (account, stream) = (restore.assignment.account(), restore.assignment.name());
            let assignments = cx.meta.assignments();
            restore.consumers.retain(|consumer| {
                assignments.stream(account, stream).is_some()
                    && assignments.consumer(account, stream, &consumer.name).is_none()
            });
            if restore.due <= cx.time && !restore.consumers.is_empty() {
                restore.due = cx.time + PROPOSE_AGAIN;
                for consumer in restore.consumers.clone() {
                    cx.forward_proposal(Op::AssignConsumer(consumer));
                }
            }
            if restore.unpacking.is_some() || !restore.consumers.is_empty() {
                self.running.push(restore);
            }
        }
    }
}

/// Makes a restored stream a replica, or has its assignment removed. Returns the assignments for
/// its consumers.
fn end_restore(
    stream: &StreamAssignment,
    failures: &mut Failures,
    cx: &mut ClusterContext<'_>,
) -> Vec<ConsumerAssignment> {
    let (account, name) = (stream.account(), stream.name());
    let assigned = cx.meta.assignments().stream(account, name);
    let is_assigned = assigned.is_some_and(|found| found.assignment.created == stream.created);
    let Some(id) = cx.engine.hosted(account, name) else {
        // The client already received the error at the end of its archive.
        let error = ErrorKind::StreamRestore.with("the archive was not restored");
        let reply = Reply::of_stream(stream, None).filter(|_| is_assigned);
        failures.report(&asset(account, name, None), error, reply, cx);
        return Vec::new();
    };
    if !is_assigned {
        if cx
            .engine
            .stream(id)
            .is_some_and(|found| found.created() == stream.created.to_timestamp())
        {
            // It was deleted meanwhile.
            cx.engine.remove_hosted_stream(Some(id), None, cx.now, cx.out);
        }
        return Vec::new();
    }
    let mut changes = assigned.map(|found| found.as_changes()).unwrap_or_default();
    if let Some(Change::Stream(first, _)) = changes.first_mut() {
        let first = Arc::make_mut(first);
        // The other peers wait for this one, so it campaigns at once.
        first.group.preferred = Some(cx.own);
        first.restore_state = None;
    }
    // The group is new. After a recovery, its empty log would count as lost.
    cx.changes.extend(changes, Origin::Log);
    let mut consumers = Vec::new();
    let running = cx.engine.entry(id).into_iter().flat_map(|entry| entry.consumers().public());
    let running = running.map(|it| (it.name().to_owned(), it.created(), it.config().clone()));
    for (consumer, created, config) in running.collect::<Vec<_>>() {
        let mut group = match cx.plan(|planner, _| planner.consumer_group(stream, &config)) {
            Ok(group) => group,
            Err(error) => {
                let text = format!(
                    "Restored consumer '{account} > {name} > {consumer}' has no place: {error}"
                );
                cx.out.log(Level::Warn, &text);
                continue;
            }
        };
        // Only this server has its state.
        if let Some(first) = group.peers.first().copied().filter(|_| !group.has(cx.own)) {
            group.peers.retain(|peer| *peer != first);
            group.peers.push(cx.own);
        }
        (group.preferred, group.scale_up) = (Some(cx.own), group.peers.len() > 1);
        consumers.push(ConsumerAssignment::new(
            stream.client.clone(),
            created,
            name,
            &consumer,
            config,
            group,
        ));
    }
    consumers
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::features::{back_up, restore};
    use crate::shard::tests::inspection::figures;
    use crate::shard::tests::script::{error_code, numbers};
    use crate::shard::tests::test_cluster::TestCluster;
    use crate::shard::tests::volume::flood;
    use serde_json::json;
    use std::time::Duration;

    #[test]
    fn a_backup_is_restored_to_all_replicas_with_its_consumers() {
        for (storage, replicas) in [("file", 3), ("memory", 3), ("file", 1)] {
            let mut cluster =
                TestCluster::with_stream(json!({ "storage": storage, "num_replicas": replicas }));
            cluster.add_consumer(json!({}));
            cluster.fill(0..10);
            assert_eq!(cluster.consume("c", 4), numbers(0..4));
            let (backup, chunks) = back_up(&mut cluster);
            let request = json!({ "config": backup["config"] }).to_string();
            assert_eq!(
                error_code(
                    &cluster.ask(0, "$JS.API.STREAM.RESTORE.S", &request).expect("an answer")
                ),
                10130
            );
            cluster.api(0, "STREAM.DELETE.S", "");

            assert_ne!(
                error_code(&restore(&mut cluster, &backup["config"], &["no archive".into()])),
                0
            );
            cluster.seconds(2);
            assert_eq!(
                cluster.api(0, "STREAM.NAMES", "")["total"],
                0,
                "a failed restore leaves nothing"
            );

            let restored = restore(&mut cluster, &backup["config"], &chunks);
            assert_eq!(restored["state"]["messages"], 10, "{restored}\n{}", cluster.log());
            cluster.seconds(3);
            assert_eq!(cluster.content("S"), numbers(0..10));
            if replicas > 1 {
                cluster.step_down("S");
                cluster.step_down("S.c");
            }
            assert_eq!(cluster.consume("c", 3), numbers(4..7), "{}", cluster.log());
            if storage == "file" {
                cluster.restart_all(true);
            }
            cluster.fill(10..11);
            assert_eq!(cluster.consume("c", 10), numbers(7..11));
            assert_eq!(cluster.content("S"), numbers(0..11));
        }
    }

    /// The server started one job at a time, and always had a log or a stream to sync: the archive
    /// waited for a minute.
    #[test]
    fn a_restore_goes_on_while_its_server_is_short_of_processor_time() {
        let mut cluster = TestCluster::with_stream(json!({}));
        let server = cluster.leader_of("S");
        let single = |name: &str| json!({ "name": name, "num_replicas": 1, "placement": { "tags": [format!("s{server}")] } });
        cluster.add_stream(single("ONE"));
        let request = json!({ "config": single("NEW"), "state": {} });
        let started = cluster.api(server, "STREAM.RESTORE.NEW", &request.to_string());
        let taken = cluster.subscribe(server, "taken");
        cluster.saturated = Some(server);
        for cx in 0..100 {
            cluster.publish(server, "s.a", "ack", "", "replicated");
            cluster.publish(server, "ONE", "ack", "", "single");
            if cx == 0 {
                cluster.publish(
                    server,
                    started["deliver_subject"].as_str().expect("a subject"),
                    "taken",
                    "",
                    "chunk",
                );
            }
            cluster.run_for(Duration::from_millis(5));
            cluster.run_one_job(server);
        }
        assert_eq!(cluster.take(taken).len(), 1);
    }

    #[test]
    fn a_restored_stream_has_the_state_of_its_backup_and_its_servers_are_healthy() {
        for (storage, retention) in
            [("file", "workqueue"), ("memory", "interest"), ("file", "limits")]
        {
            let mut cluster =
                TestCluster::with_stream(json!({ "storage": storage, "retention": retention }));
            (0..3).for_each(|n| {
                cluster.add_durable(&format!("c{n}"), json!({ "filter_subject": format!("s.{n}") }))
            });
            flood(&mut cluster, 30, |n| format!("s.{}", n % 3));
            (0..3).for_each(|n| {
                assert_eq!(cluster.consume(&format!("c{n}"), 2 * n + 1).len(), 2 * n + 1)
            });
            cluster.content("S");
            let facts = |cluster: &mut TestCluster| {
                let info = cluster.info_of("S");
                let state = figures(
                    &info["state"],
                    "messages bytes first_seq last_seq num_subjects num_deleted consumer_count",
                );
                (
                    info["config"].clone(),
                    state,
                    ["S.c0", "S.c1", "S.c2"].map(|name| cluster.progress(name)),
                    cluster.content("S"),
                )
            };
            let (before, (backup, chunks)) = (facts(&mut cluster), back_up(&mut cluster));
            cluster.api(0, "STREAM.DELETE.S", "");
            assert_eq!(error_code(&restore(&mut cluster, &backup["config"], &chunks)), 0);
            cluster.converge();
            assert_eq!(facts(&mut cluster), before, "{retention}");
            cluster.step_down("S");
            cluster.converge();
            assert_eq!(facts(&mut cluster), before, "{retention}");
        }
    }

    /// A member with a damaged log waits for an answer from all peers, which Go servers do not
    /// give.
    #[test]
    fn a_restored_stream_needs_only_a_majority_for_its_first_leader() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.fill(0..1);
        let (backup, chunks) = back_up(&mut cluster);
        cluster.api(0, "STREAM.DELETE.S", "");
        cluster.take_down(2);
        restore(&mut cluster, &backup["config"], &chunks);
        cluster.seconds(2);
        assert_eq!(cluster.send("s.a", "", "1")["seq"], 2);
    }
}
