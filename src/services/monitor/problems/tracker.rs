//! Turns the findings of successive surveys into problems that begin and end.
//!
//! Invariant: a finding becomes a problem once every survey has reported it for its kind's grace
//! period. The start and end of each problem are logged or counted in a summary.

use super::Problem;
use jetstream_api::problem::{Finding, Kind, Location};
use jetstream_util::time::Timestamp;
use nats_base::logging::Level;
use std::collections::BTreeMap;
use std::time::Instant;

/// The maximum number of problem starts and ends of one kind that a survey logs. An outage can
/// affect thousands of streams.
const MAX_LOGGED: usize = 5;

/// The findings of the latest survey, with their history.
pub(super) struct Tracker {
    server: String,
    tracked: BTreeMap<(Kind, Location), TrackedProblem>,
}

struct TrackedProblem {
    problem: Problem,
    first_found: Instant,
    has_begun: bool,
}

impl Tracker {
    pub(super) fn new(server: String) -> Tracker {
        Tracker { server, tracked: BTreeMap::new() }
    }

    /// Takes the findings of a survey, and returns the lines for the log. If several findings have
    /// the same kind and place, only the first is used. An incomplete survey does not end any
    /// problem.
    pub(super) fn update(
        &mut self,
        findings: Vec<Finding>,
        is_complete: bool,
        now: Instant,
        clock: Timestamp,
    ) -> Vec<(Level, String)> {
        let mut previous = std::mem::take(&mut self.tracked);
        let mut log = ChangeLog::default();
        for finding in findings {
            let kind = finding.kind;
            self.tracked.entry((kind, finding.place.clone())).or_insert_with_key(|key| {
                let (first_found, since, had_begun) = match previous.remove(key) {
                    Some(old) => (old.first_found, old.problem.since, old.has_begun),
                    None => (now, clock, false),
                };
                let problem = Problem::new(finding, &self.server, since);
                let has_begun = now >= first_found + kind.description().grace;
                if has_begun && !had_begun {
                    log.add(kind, || (Level::Warn, beginning(&problem)));
                }
                TrackedProblem { problem, first_found, has_begun }
            });
        }

        if !is_complete {
            self.tracked.append(&mut previous);
        }
        for ((kind, place), old) in previous.into_iter().filter(|(_, old)| old.has_begun) {
            let name = old.problem.kind;
            log.add(kind, || (Level::Notice, format!("Problem {name} of {place} has ended")));
        }
        log.finish()
    }

    /// Returns the problems in an order that can be truncated anywhere: round-robin over kinds and
    /// accounts, starting with the server's own problems. No account can therefore hide the
    /// problems of another account.
    pub(super) fn problems(&self) -> Vec<Problem> {
        let mut counts = BTreeMap::<(Kind, &str), usize>::new();
        let mut ranked = Vec::new();
        for ((kind, place), tracked) in self.tracked.iter().filter(|(_, it)| it.has_begun) {
            let count = counts.entry((*kind, place.account.as_str())).or_default();
            *count += 1;
            ranked.push(((*count, !place.account.is_empty()), &tracked.problem));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, problem)| problem.clone()).collect()
    }
}

fn beginning(problem: &Problem) -> String {
    let Problem { kind, place, cause, detail, action, runbook, .. } = problem;
    let detail = if detail.is_empty() { String::new() } else { format!(" ({detail})") };
    format!("Problem {kind} of {place}: {cause}{detail} {action} See {runbook}")
}

/// The log lines of one survey.
#[derive(Default)]
struct ChangeLog {
    lines: Vec<(Level, String)>,
    counts: BTreeMap<Kind, usize>,
}

impl ChangeLog {
    fn add(&mut self, kind: Kind, line: impl FnOnce() -> (Level, String)) {
        let count = self.counts.entry(kind).or_default();
        *count += 1;
        if *count <= MAX_LOGGED {
            self.lines.push(line());
        }
    }

    fn finish(mut self) -> Vec<(Level, String)> {
        for (kind, count) in self.counts.into_iter().filter(|(_, count)| *count > MAX_LOGGED) {
            let name = kind.description().name;
            let more = count - MAX_LOGGED;
            let text = format!("Problem {name} has begun or ended in {more} more places");
            self.lines.push((Level::Warn, text));
        }
        self.lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_finding_that_persists_is_logged_once_and_cleared_only_by_a_complete_check() {
        let (mut tracker, start) = (Tracker::new("n1".to_owned()), Instant::now());
        for (second, found, is_complete, lines, since) in [
            (1_u32, 1, true, 0, None),
            (3, 0, true, 0, None),
            (5, 1, true, 0, None),
            (9, 2, true, 1, Some(5)),
            (11, 1, true, 0, Some(5)),
            (13, 0, false, 0, Some(5)),
            (15, 0, true, 1, None),
        ] {
            let findings = vec![Finding::new(Kind::NoMetaLeader, ""); found];
            let now = start + Duration::from_secs(second.into());
            let clock = Timestamp::from_seconds(second.into());
            let logged = tracker.update(findings, is_complete, now, clock);
            let listed = tracker.problems().first().map(|problem| problem.since.seconds());
            assert_eq!((logged.len(), listed), (lines, since), "at {second} s");
        }
    }

    #[test]
    fn many_problems_of_one_account_neither_flood_the_log_nor_hide_other_accounts() {
        let full = |n: u32| Finding::new(Kind::StreamLimit, "").of(["A", &n.to_string(), ""]);
        let mut findings: Vec<Finding> = (0..500).map(full).collect();
        findings.push(Finding::new(Kind::DeadLettersStuck, "").of(["B", "S", "C"]));
        findings.push(Finding::new(Kind::CertificateExpiring, ""));

        let mut tracker = Tracker::new("n1".to_owned());
        let logged = tracker.update(findings, true, Instant::now(), Timestamp::ZERO);
        assert_eq!(logged.len(), MAX_LOGGED + 3);
        let head = tracker.problems().into_iter().take(3).map(|problem| problem.place.account);
        assert_eq!(head.collect::<Vec<_>>(), ["", "A", "B"]);
    }
}
