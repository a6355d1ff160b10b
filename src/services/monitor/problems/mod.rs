//! The single list of this server's problems, which the status page, the system account, the
//! metrics and the log all show (docs/runbook.md).
//!
//! The thread `problems` runs a [`survey`] every few seconds, and its [`tracker`] turns persistent
//! findings into problems. Readers get the latest list, so requests cause no work for the shards.

pub(crate) mod certificates;
mod survey;
mod tracker;

use crate::server::ServerServices;
use jetstream::shard::TopConsumers;
use jetstream_api::problem::{Finding, Kind, Location, Owner, Severity};
use jetstream_util::time::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use survey::Survey;
use tracker::Tracker;

/// The pause between two surveys grows with the streams and consumers, between these bounds.
const PAUSE_PER_ASSET: Duration = Duration::from_millis(1);
const MIN_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// In a cluster the readiness probe costs more than the rest of a survey. While the probe succeeds,
/// it therefore runs less often.
const PROBE_PAUSE_PER_ASSET: Duration = Duration::from_millis(10);
const MAX_PROBE_PAUSE: Duration = Duration::from_secs(5 * 60);
/// The maximum number of problems in one reply.
const MAX_LISTED: usize = 200;

/// A problem as it appears in documents. It carries its own texts, so that a server can show a kind
/// of problem that only a newer server knows.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Problem {
    /// The problem's id, which is the same in the reports of all servers that see the problem.
    pub id: String,
    pub kind: String,
    pub severity: Severity,
    pub owner: Owner,
    /// The server that reports the problem.
    pub server: String,
    #[serde(flatten)]
    pub place: Location,
    pub title: String,
    pub cause: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    detail: String,
    pub since: Timestamp,
    action: String,
    runbook: String,
    /// Only on the status page: the first streams and consumers that an offline server affects.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub affected: Vec<Affected>,
}

/// A stream or consumer with a replica on an offline server.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Affected {
    #[serde(flatten)]
    pub place: Location,
    /// `false` if the other replicas still serve the stream or consumer.
    pub unavailable: bool,
}

impl Problem {
    pub(crate) fn new(finding: Finding, server: &str, since: Timestamp) -> Problem {
        let Finding { kind, place, cause, detail } = finding;
        let description = kind.description();
        let Location { account, stream, consumer, item } = &place;
        let is_shared = match kind {
            Kind::NoMetaLeader
            | Kind::ServerOffline
            | Kind::AuditIncomplete
            | Kind::SenderUnverified
            | Kind::PoliciesDiffer => true,
            Kind::ReplicaDiffers | Kind::StoreFailed | Kind::RemoteStorageFailing => false,
            // All remaining servers report their missing route to the same dead server, and these
            // reports are one problem.
            Kind::LinkDown if item.starts_with("route ") => true,
            _ => !account.is_empty(),
        };
        let reporter = if is_shared { "" } else { server };

        Problem {
            id: format!("{}>{reporter}>{account}>{stream}>{consumer}>{item}", description.name),
            kind: description.name.to_owned(),
            severity: description.severity,
            owner: description.owner,
            server: server.to_owned(),
            place,
            title: description.title.to_owned(),
            cause,
            detail,
            since,
            action: description.action.to_owned(),
            runbook: format!("docs/runbook.md#{}", description.name),
            affected: Vec::new(),
        }
    }

    pub(crate) fn is(&self, kind: Kind) -> bool {
        self.kind == kind.description().name
    }
}

/// The reply to a request for problems.
#[derive(Deserialize, Serialize)]
pub(crate) struct ProblemList {
    /// The number of problems, including those that are not listed.
    pub total: usize,
    /// The listed problems, the worst first.
    pub problems: Vec<Problem>,
}

/// The result of one survey.
#[derive(Default)]
pub(crate) struct Report {
    /// In the order of [`Tracker::problems`].
    pub problems: Vec<Problem>,
    /// The consumers with the most pending, unacknowledged and redelivered messages.
    pub top: [TopConsumers; 3],
    /// Whether a shard of JetStream has not answered.
    pub has_silent_shard: bool,
}

impl Report {
    /// Returns the list for the operator, restricted to one account unless the name is empty.
    pub(crate) fn for_operator(&self, account: &str) -> ProblemList {
        self.list(|place| account.is_empty() || place.account == account)
    }

    /// Returns the list for the users of an account, which has only that account's problems,
    /// without their details.
    pub(crate) fn for_tenant(&self, account: &str) -> ProblemList {
        let mut list = self.list(|place| !account.is_empty() && place.account == account);
        for problem in &mut list.problems {
            problem.detail.clear();
        }
        list
    }

    fn list(&self, is_wanted: impl Fn(&Location) -> bool) -> ProblemList {
        let mut wanted = self.problems.iter().filter(|problem| is_wanted(&problem.place));
        let mut problems: Vec<Problem> = wanted.by_ref().take(MAX_LISTED).cloned().collect();
        problems.sort_by_key(|problem| Reverse(problem.severity));
        ProblemList { total: problems.len() + wanted.count(), problems }
    }
}

/// Hands the latest report to other threads.
#[derive(Default)]
pub struct Problems {
    latest: Mutex<Arc<Report>>,
    has_reload_failed: AtomicBool,
}

impl Problems {
    pub(crate) fn latest(&self) -> Arc<Report> {
        self.latest.lock().clone()
    }

    /// Records the outcome of a reload, for the next survey.
    pub fn set_reload_failed(&self, has_failed: bool) {
        self.has_reload_failed.store(has_failed, Ordering::Relaxed);
    }
}

/// Runs the thread `problems` until the server stops.
pub fn watch(server: &ServerServices) {
    let core = server.core();
    let mut tracker = Tracker::new(core.info().server_name.clone());
    let mut pause = MIN_PAUSE;
    let mut next_probe = Instant::now();
    while !core.lifetime.sleep_unless_stopped(pause) {
        let with_probe = Instant::now() >= next_probe;
        let Survey { findings, top, assets, is_complete, has_passed_probe } =
            Survey::of(server, with_probe);
        if core.lifetime.is_shutting_down() {
            // Discard the survey: it has seen components that the shutdown stopped.
            return;
        }

        core.log.lines(tracker.update(findings, is_complete, Instant::now(), wall_clock()));
        let report =
            Arc::new(Report { problems: tracker.problems(), top, has_silent_shard: !is_complete });
        // The previous report may be large, and is freed after the lock is released.
        let _previous = std::mem::replace(&mut *server.monitor.problems.latest.lock(), report);

        let assets = u32::try_from(assets).unwrap_or(u32::MAX);
        pause = PAUSE_PER_ASSET.saturating_mul(assets).clamp(MIN_PAUSE, MAX_PAUSE);
        if has_passed_probe {
            let probe_pause = PROBE_PAUSE_PER_ASSET.saturating_mul(assets).min(MAX_PROBE_PAUSE);
            next_probe = Instant::now() + probe_pause;
        }
    }
}

/// The current time, in whole seconds.
fn wall_clock() -> Timestamp {
    Timestamp::from_seconds(jiff::Timestamp::now().as_second())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_sees_only_its_own_problems_and_no_details() {
        let failed = |account| {
            let finding = Finding::new(Kind::StoreFailed, "").of([account, "", ""]);
            Problem::new(finding.with_detail("/secret"), "n1", Timestamp::ZERO)
        };
        let report = Report { problems: ["", "A", "B"].map(failed).into(), ..Report::default() };
        let shown = |list: ProblemList| {
            (list.total, serde_json::to_string(&list).unwrap().contains("/secret"))
        };
        assert_eq!(shown(report.for_operator("")), (3, true));
        assert_eq!(shown(report.for_operator("A")), (1, true));
        assert_eq!(shown(report.for_tenant("A")), (1, false));
        assert_eq!(shown(report.for_tenant("")), (0, false));
    }
}
