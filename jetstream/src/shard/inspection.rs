//! The search for problems among the streams and consumers of a server's shards.
//!
//! Invariant: the steps on a shard together visit each asset that exists throughout the search, and
//! one step visits a bounded number of assets. No step reads a store or wakes a RAFT group.

use super::{ConsumerId, Shard, StreamId};
use jetstream_api::problem::{Finding, Kind};
use jetstream_util::time::Now;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

/// The most streams and consumers that one step visits.
const MAX_VISITED_PER_STEP: usize = 256;
/// The maximum number of findings of one kind in one account. An account may have 100,000 idle
/// consumers.
const MAX_OF_KIND: usize = 1000;
/// How many consumers a [`TopConsumers`] holds.
const TOP_CONSUMERS: usize = 20;

/// The consumers with the highest values of one figure.
#[derive(Clone, Debug, Default)]
pub struct TopConsumers(Vec<(u64, [String; 3])>);

impl TopConsumers {
    /// Returns each value with the names of account, stream and consumer, the highest first.
    pub fn entries(&self) -> &[(u64, [String; 3])] {
        &self.0
    }

    fn offer(&mut self, value: u64, names: [&str; 3]) {
        let rank = self.0.partition_point(|(other, _)| *other >= value);
        if rank < TOP_CONSUMERS {
            self.0.insert(rank, (value, names.map(str::to_owned)));
            self.0.truncate(TOP_CONSUMERS);
        }
    }
}

/// One search for problems. The driver visits the shards in turn, and calls [`Inspection::step`]
/// with each shard until [`Inspection::is_between_shards`].
#[derive(Default)]
pub struct Inspection {
    /// What is still to be visited on the current shard.
    streams: Vec<StreamId>,
    consumers: Vec<ConsumerId>,
    visited: usize,
    has_visited_accounts: bool,
    findings: Vec<Finding>,
    /// The number of findings by kind and account.
    counts: BTreeMap<(Kind, String), usize>,
    top: [TopConsumers; 3],
}

impl Inspection {
    /// Whether the inspection is between two shards, meaning that no shard is only partly visited.
    pub fn is_between_shards(&self) -> bool {
        self.streams.is_empty() && self.consumers.is_empty()
    }

    /// Visits the next assets of a shard. Returns the streams among them.
    pub fn step(&mut self, shard: &mut Shard, now: Now) -> Vec<StreamId> {
        if self.is_between_shards() {
            self.begin(shard);
            self.visit_accounts(shard, now);
        }

        let mut streams = Vec::new();
        for _ in 0..MAX_VISITED_PER_STEP {
            if let Some(id) = self.consumers.pop() {
                self.visit_consumer(shard, id, now);
            } else if let Some(id) = self.streams.pop() {
                self.visit_stream(shard, id, now);
                streams.push(id);
            } else {
                break;
            }
            self.visited += 1;
        }
        streams
    }

    /// Adds a finding, unless its account has too many of that kind.
    pub fn add(&mut self, finding: Finding) {
        let count = self.counts.entry((finding.kind, finding.place.account.clone())).or_default();
        if *count < MAX_OF_KIND {
            *count += 1;
            self.findings.push(finding);
        }
    }

    /// How many streams and consumers were visited.
    pub fn visited(&self) -> usize {
        self.visited
    }

    /// Returns the findings, and the consumers with the most pending, unacknowledged and
    /// redelivered messages.
    pub fn finish(self) -> (Vec<Finding>, [TopConsumers; 3]) {
        (self.findings, self.top)
    }

    fn begin(&mut self, shard: &Shard) {
        self.streams = shard.accounts.stream_ids();
        if shard.usage().is_disk_full.load(Ordering::Relaxed) {
            self.add(Finding::new(Kind::DiskFull, "Only the reserve for RAFT logs is left."));
        }

        for key in shard.offline.keys() {
            let Some(offline) = shard.offline.get(&key.account, &key.name) else { continue };
            let finding = if offline.has_failed {
                unopened()
            } else {
                Finding::new(Kind::StreamUnavailable, "It needs a newer server.")
            };
            self.add(finding.of([&key.account, &key.name, ""]).with_detail(&offline.reason));
        }
        for (account, _) in shard.accounts.iter() {
            if let Some(reason) = shard.offline.unlisted(account) {
                self.add(unopened().of([account, "", ""]).with_detail(reason));
            }
        }
    }

    /// Checks the counters of the accounts, which all shards share, on the first shard.
    fn visit_accounts(&mut self, shard: &Shard, now: Now) {
        if std::mem::replace(&mut self.has_visited_accounts, true) {
            return;
        }
        for (name, account) in shard.accounts.iter() {
            let findings = account.counters.failures.lock().check(now.steady);
            for finding in findings {
                self.add(finding.of([name, "", ""]));
            }
        }
    }

    fn visit_stream(&mut self, shard: &mut Shard, id: StreamId, now: Now) {
        let Some(entry) = shard.entry_mut(id) else { return };
        for finding in entry.stream.findings(now) {
            self.add(finding);
        }
        if let Some(error) = entry.stream.remote().and_then(|remote| remote.error) {
            // The stream's info shows the same text, so the account's users may read it.
            let cause = format!("Its blocks cannot be moved or read: {error}.");
            let finding = Finding::new(Kind::RemoteStorageFailing, cause);
            self.add(finding.of([&entry.account, &entry.name, ""]));
        }
        self.consumers.extend(entry.consumers.ids());
        for (consumer, reason) in entry.consumers.offline() {
            self.add(unopened().of([&entry.account, &entry.name, consumer]).with_detail(reason));
        }
    }

    fn visit_consumer(&mut self, shard: &mut Shard, id: ConsumerId, now: Now) {
        let Some(entry) = shard.consumer_mut(id) else { return };
        let findings = entry.consumer.findings(now);

        let Some((stream, entry)) = shard.entry(id).zip(shard.consumer(id)) else { return };
        let Some(backlog) = entry.consumer.backlog() else { return };
        let names: [&str; 3] = [&stream.account, &stream.name, entry.name()];
        let missed = entry.consumer.missed_finding(stream.stream.config(), now);
        for finding in findings.into_iter().chain(missed) {
            self.add(finding.of(names));
        }
        for (top, value) in self.top.iter_mut().zip(backlog) {
            top.offer(value, names);
        }
    }
}

fn unopened() -> Finding {
    Finding::new(Kind::StoreFailed, "Its files cannot be opened.")
}

#[cfg(test)]
mod tests {
    use super::{Finding, Inspection, Kind, MAX_OF_KIND, MAX_VISITED_PER_STEP, TOP_CONSUMERS};
    use crate::shard::tests::*;

    fn kinds(bench: &mut Bench) -> Vec<Kind> {
        let mut inspection = Inspection::default();
        inspection.step(&mut bench.engine, bench.now);
        inspection.finish().0.iter().map(|finding| finding.kind).collect()
    }

    #[test]
    fn the_stream_limit_finding_clears_after_the_stream_is_purged() {
        let mut bench = Bench::on(Arc::new(SimDisk::new(1)));
        bench.create("S", r#","max_msgs":1,"discard":"new""#);
        assert!(bench.stores("S", "x"));
        assert!(!bench.stores("S", "x"));
        for _ in 0..2 {
            assert_eq!(kinds(&mut bench), [Kind::StreamLimit]);
        }

        bench.api("STREAM.PURGE.S", "");
        bench.after(30);
        assert_eq!(kinds(&mut bench), []);
    }

    #[test]
    fn discarded_messages_are_reported_only_for_a_work_queue() {
        for (retention, found) in [("workqueue", &[Kind::JobsDiscarded][..]), ("limits", &[][..])] {
            let mut bench = Bench::on(Arc::new(SimDisk::new(1)));
            bench.create("S", &format!(r#","max_msgs":1,"retention":"{retention}""#));
            assert!(bench.stores("S", "x"));
            assert_eq!(kinds(&mut bench), []);
            assert!(bench.stores("S", "x"));
            assert_eq!(kinds(&mut bench), found);
            bench.after(600);
            assert_eq!(kinds(&mut bench), []);
        }
    }

    #[test]
    fn full_disk_is_reported_until_a_message_is_stored() {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = Bench::on(disk.clone());
        bench.create("S", "");
        assert!(bench.stores("S", "x"));
        disk.fill_up();
        assert!(!bench.stores("S", "x"));
        assert_eq!(kinds(&mut bench), [Kind::DiskFull]);

        disk.set_capacity(None);
        bench.after(2);
        assert_eq!(kinds(&mut bench), [Kind::DiskFull]);
        assert!(bench.stores("S", "x"));
        assert_eq!(kinds(&mut bench), []);
    }

    #[test]
    fn findings_are_limited_per_account() {
        let mut inspection = Inspection::default();
        for account in std::iter::repeat_n("A", 2 * MAX_OF_KIND).chain(["B"]) {
            inspection.add(Finding::new(Kind::ConsumerBacklog, "").of([account, "S", "C"]));
        }
        assert_eq!(inspection.finish().0.len(), MAX_OF_KIND + 1);
    }

    #[test]
    fn an_inspection_visits_consumers_in_bounded_steps_and_reports_the_largest_backlog() {
        let mut bench = Bench::on(Arc::new(SimDisk::new(1)));
        for stream in ["S", "T"] {
            bench.create(stream, r#","storage":"memory""#);
        }
        bench.consumer("S", "late", "");
        bench.request("S", "hello");
        for number in 0..MAX_VISITED_PER_STEP {
            bench.consumer("T", &format!("c{number}"), "");
        }

        let mut inspection = Inspection::default();
        for is_last in [false, true] {
            inspection.step(&mut bench.engine, bench.now);
            assert_eq!(inspection.is_between_shards(), is_last);
        }
        assert_eq!(inspection.visited(), MAX_VISITED_PER_STEP + 3);
        let (findings, [pending, ..]) = inspection.finish();
        assert_eq!((findings.len(), pending.entries().len()), (0, TOP_CONSUMERS));
        assert_eq!(pending.entries()[0], (1, ["$G", "S", "late"].map(str::to_owned)));
    }
}
