//! The problems of the whole cluster, merged from the lists of its servers.
//!
//! Go servers keep no list of problems, and servers of this implementation report an outage only
//! after a short delay. The page therefore adds the problems that its own rows show, and marks the
//! rows that have problems.
//!
//! Invariants: a problem is listed once, however many servers report it, and the outages that an
//! offline server causes are part of that server's problem.

use super::Condition;
use super::assets::{AssetRow, ConsumerRow, StreamRow};
use super::gather::{GatheredData, ServerReport};
use super::links::LinkRow;
use super::servers::ServerRow;
use crate::monitor::problems::{Affected, Problem, ProblemList};
use jetstream_api::problem::{Finding, Kind, Severity};
use jetstream_util::time::Timestamp;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};

/// The maximum number of streams and consumers that the problem of an offline server lists.
const MAX_AFFECTED: usize = 20;

/// The problems of one snapshot.
pub(super) struct ClusterProblems<'a> {
    gathered: &'a GatheredData,
    /// The name of this server.
    own: &'a str,
    /// The start time of each problem of the previous snapshot, by id.
    began: HashMap<&'a str, Timestamp>,
    by_id: BTreeMap<String, Problem>,
}

fn list_of(report: &ServerReport) -> Option<&ProblemList> {
    report.varz.as_ref()?.status_page.problems.as_ref()
}

impl<'a> ClusterProblems<'a> {
    /// Merges the servers' lists. If several servers report a problem, the oldest report is used.
    pub(super) fn new(gathered: &'a GatheredData, own: &'a str, previous: &'a [Problem]) -> Self {
        let mut by_id = BTreeMap::<String, Problem>::new();
        for problem in gathered.servers.values().filter_map(list_of).flat_map(|it| &it.problems) {
            if by_id.get(&problem.id).is_none_or(|known| problem.since < known.since) {
                by_id.insert(problem.id.clone(), problem.clone());
            }
        }
        let began = previous.iter().map(|problem| (problem.id.as_str(), problem.since)).collect();
        ClusterProblems { gathered, own, began, by_id }
    }

    /// Adds a finding on behalf of `server`, unless it is already listed.
    pub(super) fn add(&mut self, server: &str, finding: Finding) {
        let mut problem = Problem::new(finding, server, self.gathered.clock);
        if let Some(since) = self.began.get(problem.id.as_str()) {
            problem.since = *since;
        }
        self.by_id.entry(problem.id.clone()).or_insert(problem);
    }

    pub(super) fn add_servers(&mut self, rows: &[ServerRow]) {
        for ServerRow { name, state, reason, .. } in rows {
            let finding = |kind, what: &str| Finding::new(kind, format!("It {what}."));
            match state {
                Condition::Ok => {}
                Condition::Degraded => self.add(name, finding(Kind::ServerUnhealthy, reason)),
                Condition::Unavailable => {
                    self.add(self.own, finding(Kind::ServerOffline, reason).with_item(name));
                }
                _ => self.add(self.own, finding(Kind::FiguresMissing, reason).with_item(name)),
            }
            if let Some(gap) = self.gathered.servers.get(name).and_then(gap_in) {
                self.add(self.own, finding(Kind::FiguresMissing, gap).with_item(name));
            }
        }
    }

    pub(super) fn add_assets(&mut self, streams: &[StreamRow], consumers: &[ConsumerRow]) {
        let finding = |kind, reason: &str| Finding::new(kind, format!("Its state: {reason}."));
        let mut unavailable = HashSet::new();
        for row in streams {
            let kind = match row.state {
                Condition::Unavailable => {
                    unavailable.insert((&row.account, &row.stream));
                    Kind::StreamUnavailable
                }
                Condition::Degraded => Kind::StreamDegraded,
                _ => continue,
            };
            self.add_asset(row, finding(kind, &row.reason).of([&row.account, &row.stream, ""]));
        }

        for row in consumers.iter().filter(|row| row.state == Condition::Unavailable) {
            if !unavailable.contains(&(&row.account, &row.stream)) {
                let finding = finding(Kind::ConsumerUnavailable, &row.reason);
                self.add_asset(row, finding.of([&row.account, &row.stream, &row.name]));
            }
        }

        let states = streams.iter().map(|it| it.state).chain(consumers.iter().map(|it| it.state));
        let unknown = states.filter(|state| *state == Condition::Unknown).count();
        if unknown > 0 {
            let cause =
                format!("Streams and consumers whose leaders have not reported: {unknown}.");
            self.add(self.own, Finding::new(Kind::FiguresMissing, cause));
        }
    }

    /// Attaches a finding about a stream or consumer to the problems of the asset's offline
    /// servers. If there are none, the finding becomes a problem of its own.
    fn add_asset<F>(&mut self, row: &AssetRow<F>, finding: Finding) {
        let id_of = |finding| Problem::new(finding, "", Timestamp::ZERO).id;
        let unavailable = row.state == Condition::Unavailable;
        let mut explained = 0;
        for server in row.offline_servers() {
            let id = id_of(Finding::new(Kind::ServerOffline, "").with_item(server));
            if let Some(problem) = self.by_id.get_mut(&id) {
                problem.affected.push(Affected { place: finding.place.clone(), unavailable });
                explained += 1;
            }
        }

        if explained == 0 {
            self.add(self.own, finding);
        } else if unavailable && 2 * explained >= row.replicas.len() {
            // The offline servers explain why the asset has no quorum, so drop the servers' own
            // report of the same problem. If a quorum were online, that report would have a
            // different cause, and would be kept.
            self.by_id.remove(&id_of(finding));
        }
    }

    /// Adds the missing links of servers that keep no problem list. The other servers report their
    /// own links more precisely.
    pub(super) fn add_links(&mut self, rows: &[LinkRow]) {
        for row in rows.iter().filter(|row| row.state == Condition::Unavailable) {
            if self.gathered.servers.get(&row.server).and_then(list_of).is_none() {
                let finding = Finding::new(Kind::LinkDown, "It is not connected.");
                self.add(&row.server, finding.with_item(format!("{} {}", row.kind, row.name)));
            }
        }
    }

    /// Returns the problems, most severe first. Within a severity, server problems come first,
    /// because they cause other problems.
    pub(super) fn finish(self) -> Vec<Problem> {
        let mut problems: Vec<Problem> = self.by_id.into_values().collect();
        problems.iter_mut().for_each(summarize_affected);
        problems.sort_by_key(|it| (Reverse(it.severity), !it.place.account.is_empty()));
        problems
    }
}

/// Counts the assets that an offline server affects, and keeps the names of the worst affected. An
/// unavailable asset makes the problem critical.
fn summarize_affected(problem: &mut Problem) {
    if problem.affected.is_empty() {
        return;
    }
    let unavailable = problem.affected.iter().filter(|it| it.unavailable).count();
    let degraded = problem.affected.len() - unavailable;
    problem.cause = format!(
        "It cannot be reached. Unavailable streams and consumers: {unavailable}. Streams that work \
         without its replica: {degraded}."
    );
    if unavailable > 0 {
        problem.severity = Severity::Critical;
    }
    problem.affected.sort_by_key(|it| !it.unavailable);
    problem.affected.truncate(MAX_AFFECTED);
}

/// Returns a description of what is missing from the report of a responding server.
fn gap_in(report: &ServerReport) -> Option<&'static str> {
    report.varz.as_ref()?;
    let has_streams = report.totals.as_ref().is_none_or(|totals| totals.streams > 0);
    if report.is_cut {
        Some("has more streams, consumers or leafnodes than this page gathers")
    } else if has_streams && report.details.is_none() {
        Some("has not reported its streams")
    } else {
        let is_cut = list_of(report).is_some_and(|list| list.total > list.problems.len());
        is_cut.then_some("has more problems than this page gathers; its metrics count all")
    }
}

/// Shows the worst problem of each server, stream and consumer in its row. `problems` must be
/// sorted with the most severe problem first.
pub(super) fn mark_rows(
    problems: &[Problem],
    servers: &mut [ServerRow],
    streams: &mut [StreamRow],
    consumers: &mut [ConsumerRow],
) {
    // Problems of these kinds do not mark rows, because the rows already have more recent data on
    // the same conditions.
    const OF_ROWS: [Kind; 8] = [
        Kind::NoMetaLeader,
        Kind::ServerOffline,
        Kind::ServerUnhealthy,
        Kind::FiguresMissing,
        Kind::StreamUnavailable,
        Kind::StreamDegraded,
        Kind::ConsumerUnavailable,
        Kind::ConsumerBacklog,
    ];
    let mut of_assets = HashMap::new();
    for problem in problems.iter().filter(|it| !OF_ROWS.iter().any(|kind| it.is(*kind))) {
        let place = &problem.place;
        if !place.account.is_empty() {
            let names = [&place.account, &place.stream, &place.consumer].map(String::as_str);
            of_assets.entry(names).or_insert(problem);
        } else if let Some(row) = servers.iter_mut().find(|row| row.name == problem.server)
            && row.state < state_of(problem)
        {
            row.state = state_of(problem);
            row.reason.clone_from(&problem.title);
        }
    }

    for row in streams.iter_mut() {
        let problem = of_assets.get(&[row.account.as_str(), row.stream.as_str(), ""]).copied();
        mark_asset(row, problem);
    }
    streams.sort_by_key(|row| Reverse(row.state));
    for row in consumers {
        let names = [&row.account, &row.stream, &row.name].map(String::as_str);
        let problem = of_assets.get(&names).copied();
        mark_asset(row, problem);
    }
}

fn mark_asset<F>(row: &mut AssetRow<F>, problem: Option<&Problem>) {
    if row.state == Condition::Unavailable {
        return;
    }
    let Some(problem) = problem else { return };
    if !row.is_behind() {
        row.state = state_of(problem);
    }
    row.reason.clone_from(&problem.title);
}

fn state_of(problem: &Problem) -> Condition {
    match problem.severity {
        Severity::Warning => Condition::Degraded,
        Severity::Critical => Condition::Failing,
    }
}
