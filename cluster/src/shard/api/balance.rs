//! Serves the `META.BALANCE`, `META.BALANCE.INFO` and `META.BALANCE.CANCEL` requests
//! (docs/cluster.md).
//!
//! Assignments do not record the size of a stream, so the meta leader asks the stream leaders for
//! the sizes before it makes a plan.
//!
//! Invariant: a plan is made only while no move is queued, so two plans never overlap.

use super::admin::response_type;
use super::lists::Lists;
use crate::meta::assignment::StreamAssignment;
use crate::meta::balance::{self, Sizes};
use crate::meta::convergence::asset;
use crate::meta::group::PacedMove;
use crate::shard::meta::context::LeaderContext;
use crate::shard::meta::evacuation_room::size_in;
use crate::shard::meta::move_queue;
use crate::shard::meta::reconcile::{Reconciler, supported_streams};
use cluster_raft::types::PeerId;
use cluster_replication::context::LocalContext;
use cluster_replication::request::PendingRequest;
use cluster_replication::request::Request;
use jetstream::shard::Level;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::responses::EmptyBody;
use jetstream_util::time::Time;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) const RESPONSE: &str = "meta_balance_response";
/// How long the streams of a batch have to report their sizes.
const TIMEOUT: Time = Time::from_secs(2);
/// The maximum total size of the stream infos that are requested in one batch.
const MAX_BATCH_BYTES: usize = 2 << 20;
/// The approximate size of a stream info without its configuration.
const INFO_BYTES: usize = 1 << 10;
/// The maximum number of moves that a response lists.
const MAX_LISTED: usize = 1_000;

/// The body of a `META.BALANCE` request. Unknown fields are rejected even without `strict`, because
/// a misspelt `dry_run` must not move anything.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Options {
    dry_run: bool,
    /// The maximum number of moves to plan; 0 for no limit.
    limit: usize,
}

/// Serves the `META.BALANCE` requests on the meta leader.
#[derive(Default)]
pub(crate) struct BalanceApi {
    survey: Option<Survey>,
}

/// A request for a balancing plan, which waits while the stream sizes are collected.
struct Survey {
    request: PendingRequest,
    options: Options,
    unasked: Vec<Arc<StreamAssignment>>,
    /// The group names of the streams that have not replied yet, by reply subject.
    awaited: BTreeMap<String, String>,
    until: Time,
    sizes: Sizes,
}

/// A move and its stream.
type StreamMove = (Arc<StreamAssignment>, PacedMove);

impl BalanceApi {
    /// Accepts a request for a plan. [`BalanceApi::tick`] sends the reply later.
    pub(super) fn begin(
        &mut self,
        request: &Request<'_>,
        cx: &LeaderContext<'_>,
    ) -> Result<(), ApiError> {
        let options = match request.message.payload.trim_ascii() {
            b"" => Options::default(),
            json => serde_json::from_slice(json)
                .map_err(|error| ErrorKind::BadRequest.because(error))?,
        };
        if self.survey.is_some() {
            return Err(ErrorKind::StreamMoveInProgress.because("another plan is being made"));
        }
        check_ready(cx)?;

        self.survey = Some(Survey {
            request: PendingRequest::new(request),
            options,
            unasked: supported_streams(cx),
            awaited: BTreeMap::new(),
            until: cx.time,
            sizes: Sizes::new(),
        });
        Ok(())
    }

    /// Cancels all queued moves, and any plan that is being made. Moves in progress continue.
    pub(super) fn cancel(
        &mut self,
        request: &Request<'_>,
        reconciler: &mut Reconciler,
        cx: &mut LeaderContext<'_>,
    ) {
        if let Some(survey) = self.survey.take() {
            survey.refuse(
                ErrorKind::StreamGeneral.with("the balancing was cancelled"),
                &mut cx.local(),
            );
        }
        cx.out.log(Level::Info, "Requested to cancel all queued moves");

        // Check every stream, because an earlier task may still queue a move.
        reconciler.add_stream_tasks(supported_streams(cx), |_, old, cx| {
            move_queue::set_queue(old, Vec::new(), cx);
        });
        let request = PendingRequest::new(request);
        reconciler.after_commit(move |_, cx| request.resume(|it| show_progress(&it, cx)));
    }

    /// Records a stream's size if the message is the info that the stream's leader was asked for.
    pub(super) fn on_reply(&mut self, subject: &str, payload: &[u8]) {
        if let Some(survey) = self.survey.as_mut().filter(|it| it.awaited.contains_key(subject))
            && let Some(bytes) = size_in(payload)
            && let Some(group) = survey.awaited.remove(subject)
        {
            survey.sizes.insert(group, bytes);
        }
    }

    /// Asks the next batch of streams for their sizes, or makes the plan after all streams have
    /// been asked.
    pub(super) fn tick(
        &mut self,
        lists: &mut Lists,
        reconciler: &mut Reconciler,
        cx: &mut LeaderContext<'_>,
    ) {
        let is_due = |survey: &mut Survey| survey.awaited.is_empty() || survey.until <= cx.time;
        let Some(mut survey) = self.survey.take_if(is_due) else { return };
        if let Err(error) = check_ready(cx) {
            return survey.refuse(error, &mut cx.local());
        }

        // Wait for the reconciler's tasks, because one of them may be about to queue moves.
        if survey.unasked.is_empty() && !reconciler.has_tasks() {
            return survey.finish(reconciler, cx);
        }
        survey.ask_batch(lists, &mut cx.local());
        self.survey = Some(survey);
    }
}

fn check_ready(cx: &LeaderContext<'_>) -> Result<(), ApiError> {
    if !cx.meta.leads() {
        return Err(ErrorKind::ClusterNotAvail.into());
    }
    if move_queue::has_queued(cx) {
        let reason = "a balancing or an evacuation has moves queued";
        return Err(ErrorKind::StreamMoveInProgress.because(reason));
    }
    match move_queue::obstacle(cx) {
        Some(reason) => Err(ErrorKind::ClusterNoPeers.with(format!("cannot balance: {reason}"))),
        None => Ok(()),
    }
}

impl Survey {
    fn refuse(self, error: ApiError, cx: &mut LocalContext<'_>) {
        self.request
            .resume(|it| it.respond(response_type(RESPONSE), Some(error), EmptyBody {}, cx));
    }

    fn ask_batch(&mut self, lists: &mut Lists, cx: &mut LocalContext<'_>) {
        self.awaited.clear();
        self.until = cx.time + TIMEOUT;

        let mut bytes = 0;
        while bytes < MAX_BATCH_BYTES
            && let Some(stream) = self.unasked.pop()
        {
            bytes += stream.stream.bytes() + INFO_BYTES;
            let reply = lists.new_inbox();
            cx.send_request(
                &format!("$JSC.SI.{}.{}", stream.account(), stream.name()),
                &reply,
                b"",
            );
            self.awaited.insert(reply, stream.group.name.clone());
        }
    }

    fn plan(&self, cx: &mut LeaderContext<'_>) -> Vec<StreamMove> {
        let limit = if self.options.limit == 0 { usize::MAX } else { self.options.limit };
        cx.plan(|planner, assignments| {
            let moves = balance::plan(&planner.choice, assignments, &self.sizes, limit);
            let total = moves.len();
            let paced = moves.into_iter().map(|balance::Move { stream, from, to, bytes }| {
                let paced = PacedMove { from, to: Some(to), is_evacuation: false, bytes, total };
                (stream.assignment.clone(), paced)
            });
            paced.collect()
        })
    }

    /// Makes the plan, queues its moves unless this is a dry run, and replies.
    fn finish(self, reconciler: &mut Reconciler, cx: &mut LeaderContext<'_>) {
        let plan = self.plan(cx);
        let streams = cx.planned().all();
        let silent = streams.filter(|it| !self.sizes.contains_key(&it.assignment.group.name));
        let skipped = Some(silent.count()).filter(|count| *count > 0);
        let request = self.request;
        if self.options.dry_run {
            return request.resume(|it| {
                Report { skipped, ..Report::new(&plan, cx) }.send(&it, &mut cx.local())
            });
        }

        cx.out.log(Level::Info, &format!("Requested balancing: moving {} replicas", plan.len()));
        let mut queues: BTreeMap<_, (_, Vec<PacedMove>)> = BTreeMap::new();
        for (stream, next) in plan {
            let key = asset(stream.account(), stream.name(), None);
            let (_, queue) = queues.entry(key).or_insert((stream, Vec::new()));
            queue.push(next);
        }
        for (stream, queue) in queues.into_values() {
            reconciler.add_stream_task(stream, |_, old, cx| move_queue::set_queue(old, queue, cx));
        }
        reconciler.after_commit(move |_, cx| {
            request
                .resume(|it| Report { skipped, ..Report::new(&[], cx) }.send(&it, &mut cx.local()));
        });
    }
}

/// Replies with the moves that are queued or in progress.
pub(super) fn show_progress(request: &Request<'_>, cx: &mut LeaderContext<'_>) {
    Report::new(&[], cx).send(request, &mut cx.local());
}

/// The response to `META.BALANCE`, `META.BALANCE.INFO` and `META.BALANCE.CANCEL`.
#[derive(Serialize)]
struct Report {
    total: usize,
    remaining: usize,
    /// The number of streams that the plan leaves in place because no leader reported their size.
    #[serde(skip_serializing_if = "Option::is_none")]
    skipped: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    waiting_for: Option<String>,
    servers: Vec<ServerReport>,
    moves: Vec<MoveReport>,
}

#[derive(Serialize)]
struct ServerReport {
    name: String,
    cluster: String,
    online: bool,
    replicas: usize,
    target: usize,
}

#[derive(Serialize)]
struct MoveReport {
    account: String,
    stream: String,
    from: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    to: Option<String>,
    reason: &'static str,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Moving,
    Queued,
    Planned,
}

impl Report {
    /// Builds a report of the moves in the assignments and of the `planned` moves of a dry run.
    fn new(planned: &[StreamMove], cx: &LeaderContext<'_>) -> Report {
        let mut moves: Vec<(State, &StreamAssignment, &PacedMove)> =
            planned.iter().map(|(stream, it)| (State::Planned, &**stream, it)).collect();
        for stream in cx.planned().all().map(|it| &*it.assignment) {
            moves.extend(stream.group.paced_move().map(|it| (State::Moving, stream, it)));
            let queued = stream.group.queued_moves.iter();
            let needed = queued.filter(|it| !it.is_evacuation || stream.group.has(it.from));
            moves.extend(needed.map(|it| (State::Queued, stream, it)));
        }
        moves.sort_by_key(|(state, ..)| *state);

        let leaderless = || {
            let (_, stream, _) =
                moves.iter().find(|(_, it, _)| move_queue::is_leaderless(it, cx))?;
            Some(format!("{} has no leader", asset(stream.account(), stream.name(), None)))
        };
        let waiting_for = match moves.first() {
            Some((State::Moving, ..)) => move_queue::obstacle(cx).or_else(leaderless),
            Some((State::Queued, ..)) => {
                move_queue::obstacle(cx).or_else(leaderless).or_else(|| other_change(cx))
            }
            _ => None,
        };
        let to_come = moves.iter().filter(|(state, ..)| *state != State::Moving);
        let listed = moves.iter().take(MAX_LISTED).map(|(state, stream, it)| MoveReport {
            account: stream.account().to_owned(),
            stream: stream.name().to_owned(),
            from: cx.facts.nodes.name(it.from),
            to: it.to.map(|peer| cx.facts.nodes.name(peer)),
            reason: if it.is_evacuation { "evacuation" } else { "balance" },
            state: *state,
        });
        Report {
            total: moves.iter().map(|(.., it)| it.total).fold(moves.len(), usize::max),
            remaining: moves.len(),
            skipped: None,
            waiting_for,
            servers: server_reports(to_come.map(|(.., it)| **it), cx),
            moves: listed.collect(),
        }
    }

    fn send(self, request: &Request<'_>, cx: &mut LocalContext<'_>) {
        request.respond(response_type(RESPONSE), None, self, cx);
    }
}

/// Describes a peer change in progress that may keep queued moves from starting, if there is such a
/// change.
fn other_change(cx: &LeaderContext<'_>) -> Option<String> {
    let stream = &cx.planned().all().find(|it| it.assignment.is_changing())?.assignment;
    Some(format!("{} is changing its peers", asset(stream.account(), stream.name(), None)))
}

/// Counts the replicas on each server, both now and after the changes in progress and the moves in
/// `to_come`.
fn server_reports(
    to_come: impl Iterator<Item = PacedMove>,
    cx: &LeaderContext<'_>,
) -> Vec<ServerReport> {
    let empty = |peer: PeerId| ServerReport {
        name: cx.facts.nodes.name(peer),
        cluster: cx.facts.nodes.get(peer).map(|node| node.cluster.clone()).unwrap_or_default(),
        online: cx.facts.nodes.is_online(peer),
        replicas: 0,
        target: 0,
    };
    let mut servers: BTreeMap<PeerId, ServerReport> =
        cx.meta_members().iter().map(|peer| (*peer, empty(*peer))).collect();

    for stream in cx.planned().all().map(|it| &it.assignment) {
        for peer in &stream.group.peers {
            servers.entry(*peer).and_modify(|it| it.replicas += 1);
        }
        for peer in stream.target_peers() {
            servers.entry(*peer).and_modify(|it| it.target += 1);
        }
    }
    for PacedMove { from, to, .. } in to_come {
        servers.entry(from).and_modify(|it| it.target = it.target.saturating_sub(1));
        if let Some(to) = to {
            servers.entry(to).and_modify(|it| it.target += 1);
        }
    }

    let mut servers: Vec<ServerReport> = servers.into_values().collect();
    servers.sort_by(|a, b| a.name.cmp(&b.name));
    servers
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::balancing::{column, finish, grown};
    use crate::shard::tests::operator::{assert_has, assert_refused};
    use crate::shard::tests::test_cluster::{Profile, TestCluster};
    use cluster_replication::settings::Settings;
    use serde_json::{Value, json};

    #[test]
    #[ignore = "long"]
    fn balancing_supports_dry_run_limit_and_cancellation() {
        let mut cluster = grown(10, 2);
        let before = cluster.assignments().clone();
        let plan = cluster.call_as_system("META.BALANCE", json!({ "dry_run": true }));
        assert_eq!(column(&plan, "target"), [6; 5]);
        assert_has!(plan["moves"][11], { "account": "A", "state": "planned" });
        assert_refused(
            &cluster.call_as_system("META.BALANCE", json!({ "dryrun": true })),
            10003,
            "dryrun",
        );
        assert_eq!(cluster.ask(0, "$JS.API.META.BALANCE", ""), None, "a tenant was served");
        cluster.seconds(5);
        assert!(*cluster.assignments() == before);

        cluster.call_as_system("META.BALANCE", json!({ "limit": 2 }));
        assert_eq!(finish(&mut cluster)[3..], [1, 1]);

        assert_has!(cluster.call_as_system("META.BALANCE", Value::Null), { "remaining": 10 });
        assert_refused(&cluster.call_as_system("META.BALANCE", Value::Null), 10124, "queued");
        cluster
            .wait_until("a move", |it| it.assignments().all().any(|it| it.assignment.is_moving()));
        let cancelled = cluster.call_as_system("META.BALANCE.CANCEL", Value::Null);
        let begun = cancelled["moves"].as_array().expect("moves");
        assert!(!begun.is_empty() && begun.iter().all(|it| it["state"] == "moving"), "{cancelled}");
        let replicas = finish(&mut cluster);
        assert_eq!(replicas, column(&cancelled, "target"));
        assert_eq!(replicas[3] + replicas[4], 2 + begun.len() as u64);

        cluster.call_as_system("META.BALANCE", Value::Null);
        assert_eq!(finish(&mut cluster), [6; 5]);
        assert_has!(cluster.call_as_system("META.BALANCE", Value::Null), { "total": 0 });
    }

    #[test]
    #[ignore = "long"]
    fn balancing_skips_unresponsive_streams_and_is_refused_while_a_server_is_offline() {
        let mut cluster = grown(4, 1);
        cluster.mute(&["$JSC.SI."]);
        assert_has!(cluster.call_as_system("META.BALANCE", Value::Null), { "total": 0, "skipped": 4 });
        cluster.take_down(1);
        assert_refused(
            &cluster.call_as_system("META.BALANCE", Value::Null),
            10005,
            "s1 is offline",
        );
    }

    #[test]
    fn a_cluster_with_a_go_server_is_not_balanced() {
        let mut profiles = vec![Profile::default(); 3];
        profiles[2].is_like_go = true;
        let mut cluster = TestCluster::of(profiles, Settings::default(), 0);
        cluster.make_meta_leader(0);
        assert_refused(
            &cluster.call_as_system("META.BALANCE", Value::Null),
            10005,
            "s2 is a Go server",
        );
    }
}
