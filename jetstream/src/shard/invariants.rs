//! The invariants of a shard between any two calls from its driver.

use super::Shard;

/// Streams and consumers up to which debug builds check in every turn: a check visits all of them.
const CHECKED_IN_EVERY_TURN: usize = 32;

impl Shard {
    /// Checks that accounts, streams, consumers, counters and assignments agree with each other.
    ///
    /// # Panics
    /// When they do not: that is a defect of the engine.
    pub fn check_invariants(&self) {
        for (account, state) in &self.accounts {
            for (name, id) in &state.streams {
                let entry = self.streams.get(id);
                let is_it = entry.is_some_and(|e| e.account == *account && e.name == *name);
                assert!(is_it, "'{account} > {name}' is listed and does not run");
            }
            for name in state.streams.keys().chain(state.offline.keys()) {
                assert!(
                    self.shard.holds(account, name),
                    "'{account} > {name}' is on the wrong shard"
                );
                let is_assigned = self.catalog.is_assigned(account, name);
                assert!(is_assigned, "'{account} > {name}' has no assignment");
            }
        }
        for (id, entry) in self.streams.iter() {
            for (name, consumer) in &entry.consumer_ids {
                let parent = self.streams.consumer(*consumer).map(|found| found.stream);
                assert_eq!(parent, Some(*id), "consumer '{name}' of {}", entry.label());
            }
            assert_eq!(entry.consumers.len(), entry.consumer_ids.len(), "names of consumers");
            entry.consumers.values().for_each(|found| found.consumer.check_invariants());
            // A stream in the middle of long work checks itself when that has ended.
            if entry.store_queue.is_none() {
                entry.stream.check_invariants();
            }
        }
        let streams = || self.streams.values();
        let consumers: usize = streams().map(|entry| entry.consumers.len()).sum();
        assert_eq!(
            self.streams.consumer_count(),
            consumers,
            "every consumer belongs to one stream"
        );
        let busy = streams().filter(|entry| entry.store_queue.is_some()).count();
        assert_eq!(self.backlog.queue_count(), busy as u64, "streams whose messages have to wait");
        assert_eq!(
            self.replies.publish_acks(),
            streams().map(|entry| entry.held).sum::<usize>(),
            "pending acknowledgements"
        );
    }

    /// Checks the invariants in debug builds. The driver calls this after every call of the engine; the entries for
    /// messages, jobs and time also begin with it. A shard with `n` assets, if those are many, is checked every `n`th time.
    #[inline]
    pub fn debug_check(&self) {
        self.debug_check_with(|| ());
    }

    /// Like [`Shard::debug_check`], and runs `check` whenever that checks.
    #[inline]
    pub fn debug_check_with(&self, check: impl FnOnce()) {
        if !cfg!(debug_assertions) {
            return;
        }
        let assets = self.accounts.len() + self.streams.len() + self.streams.consumer_count();
        self.unchecked.set(self.unchecked.get() + 1);
        if assets <= CHECKED_IN_EVERY_TURN || self.unchecked.get() >= assets {
            self.unchecked.set(0);
            self.check_invariants();
            check();
        }
    }
}
