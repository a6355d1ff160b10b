//! The queue of assignment changes that this shard has not carried out yet.
//!
//! Invariant: the changes of a stream leave the queue in their original order. A stream that must
//! wait does not block other streams.

use crate::facts::ClusterFacts;
use cluster_meta::Change;
use cluster_meta::convergence::Asset;
use cluster_meta::convergence::asset;
use jetstream::shard::StreamId;
use jetstream_util::time::Time;
use std::collections::{BTreeMap, VecDeque};

/// Where a change comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// Committed while this server was running.
    Log,
    /// Committed earlier, and confirmed by a meta leader.
    Recovery,
    /// Read from this server's last snapshot, and possibly stale. Such a change may only open
    /// assets that are already stored on this server.
    Unconfirmed,
}

/// The waiting changes of one stream. The first change cannot be carried out yet, and blocks the
/// rest.
struct BlockedChanges {
    since: Time,
    changes: VecDeque<(Change, Origin)>,
}

/// The assignment changes that this shard has not carried out yet, in order for each stream.
#[derive(Default)]
pub struct ChangeQueue {
    queued: VecDeque<(Change, Origin)>,
    /// The unreplicated streams that have been opened, each with the consumers that must be opened
    /// before the stream starts.
    reopening: VecDeque<(StreamId, VecDeque<Change>)>,
    /// The changes that wait, by stream.
    blocked: BTreeMap<Asset, BlockedChanges>,
    /// The changes of each consumer that is waiting for its stream's replica, by stream and
    /// consumer name. A deferred change blocks no other change, because a later change may restore
    /// the stream's quorum.
    deferred: BTreeMap<Asset, BTreeMap<String, Vec<(Change, Origin)>>>,
}

impl ChangeQueue {
    /// Appends changes to the queue.
    pub fn extend(&mut self, changes: Vec<Change>, origin: Origin) {
        self.queued.extend(changes.into_iter().map(|change| (change, origin)));
    }

    /// Queues the current assignments of a stream and its consumers to be carried out again.
    /// Without a `name`, does so for all streams of the account on this shard.
    pub fn requeue(&mut self, account: &str, name: Option<&str>, facts: &ClusterFacts) {
        let assignments = &facts.assignments;
        let origin =
            if assignments.is_recovering() { Origin::Unconfirmed } else { Origin::Recovery };
        let streams = assignments.streams(account);
        let streams = streams.filter(|found| facts.shard.holds(account, found.assignment.name()));
        let streams =
            streams.filter(|found| name.is_none_or(|name| found.assignment.name() == name));
        let changes = streams.flat_map(|stream| stream.as_changes()).collect();
        self.extend(changes, origin);
    }

    /// Returns whether a change can be carried out now.
    pub fn has_queued(&self) -> bool {
        !self.queued.is_empty() || !self.reopening.is_empty()
    }

    /// Takes the next change.
    pub fn pop(&mut self) -> Option<(Change, Origin)> {
        self.queued.pop_front()
    }

    /// Returns whether the changes of any stream must wait.
    pub fn has_blocked(&self) -> bool {
        !self.blocked.is_empty()
    }

    /// Returns whether any change to a stream or its consumers is blocked.
    pub fn is_blocked(&self, account: &str, stream: &str) -> bool {
        self.has_blocked() && self.blocked.contains_key(&asset(account, stream, None))
    }

    /// Blocks a change, behind the changes of its stream that are already blocked.
    pub fn block(&mut self, stream: Asset, change: Change, origin: Origin, now: Time) {
        let new = || BlockedChanges { since: now, changes: VecDeque::new() };
        self.blocked.entry(stream).or_insert_with(new).changes.push_back((change, origin));
    }

    /// Returns the streams that have blocked changes.
    pub fn blocked_streams(&self) -> Vec<Asset> {
        self.blocked.keys().cloned().collect()
    }

    /// Returns the first blocked change of a stream, and the time at which it was blocked.
    pub fn first_blocked(&self, stream: &Asset) -> Option<(Change, Time)> {
        let blocked = self.blocked.get(stream)?;
        Some((blocked.changes.front()?.0.clone(), blocked.since))
    }

    /// Moves the blocked changes of a stream back to the front of the queue.
    pub fn unblock(&mut self, stream: &Asset) {
        let changes = self.blocked.remove(stream).into_iter().flat_map(|blocked| blocked.changes);
        changes.rev().for_each(|change| self.queued.push_front(change));
    }

    /// Defers a consumer's changes until the replica of the consumer's stream can be read.
    pub fn defer(&mut self, stream: Asset, consumer: &str, changes: Vec<(Change, Origin)>) {
        self.deferred.entry(stream).or_default().insert(consumer.to_owned(), changes);
    }

    /// Returns whether `asset` is a consumer whose start is deferred.
    pub fn is_deferred(&self, asset: &Asset) -> bool {
        let stream = Asset { consumer: None, ..asset.clone() };
        let waiting = self.deferred.get(&stream).zip(asset.consumer.as_deref());
        waiting.is_some_and(|(consumers, name)| consumers.contains_key(name))
    }

    /// Takes a consumer's deferred changes.
    pub fn take_deferred(&mut self, stream: &Asset, consumer: &str) -> Vec<(Change, Origin)> {
        self.deferred.get_mut(stream).and_then(|it| it.remove(consumer)).unwrap_or_default()
    }

    /// Queues the deferred changes of a stream's consumers ahead of all later changes.
    pub(crate) fn resume_deferred(&mut self, account: &str, stream: &str) {
        let stream = asset(account, stream, None);
        let Some(deferred) = self.deferred.remove(&stream) else { return };
        let blocked = self.blocked.get_mut(&stream).map(|blocked| &mut blocked.changes);
        let queue = blocked.unwrap_or(&mut self.queued);
        deferred
            .into_values()
            .flat_map(|it| it.into_iter().rev())
            .for_each(|change| queue.push_front(change));
    }

    /// Queues the consumers that an unreplicated stream must open before it starts.
    pub fn push_reopening(&mut self, stream: StreamId, consumers: VecDeque<Change>) {
        self.reopening.push_back((stream, consumers));
    }

    /// Takes the next stream of [`ChangeQueue::push_reopening`].
    pub fn pop_reopening(&mut self) -> Option<(StreamId, VecDeque<Change>)> {
        self.reopening.pop_front()
    }

    /// Panics if the state is inconsistent.
    pub fn check_invariants(&self) {
        for (stream, blocked) in &self.blocked {
            assert!(!blocked.changes.is_empty(), "{stream} is blocked by nothing");
            let (first, _) = &blocked.changes[0];
            assert_eq!(
                first.stream(),
                (&*stream.account, &*stream.stream),
                "a change blocks its own stream"
            );
        }
        for (name, changes) in self.deferred.values().flatten() {
            assert!(
                changes
                    .iter()
                    .all(|it| matches!(&it.0, Change::Consumer(it, _) if it.name == *name)),
                "only the start of {name} is deferred"
            );
        }
        assert!(
            self.reopening.iter().all(|(_, consumers)| !consumers.is_empty()),
            "a stream waits for no consumer"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{ms, stream};

    /// A change that carries `mark` as its reply subject.
    fn change(name: &str, mark: &str) -> Change {
        Change::NoStream(stream(name).into(), mark.to_owned())
    }

    fn drain(queue: &mut ChangeQueue) -> String {
        let mark = |(change, _)| match change {
            Change::NoStream(_, mark) => mark,
            _ => unreachable!(),
        };
        std::iter::from_fn(|| queue.pop()).map(mark).collect()
    }

    #[test]
    fn unblocked_changes_keep_their_order_and_precede_later_changes() {
        let (mut queue, s) = (ChangeQueue::default(), asset("A", "S", None));
        queue.block(s.clone(), change("S", "a"), Origin::Log, ms(1));
        queue.block(s.clone(), change("S", "b"), Origin::Log, ms(2));
        assert!(queue.is_blocked("A", "S") && !queue.is_blocked("A", "T") && !queue.has_queued());
        assert_eq!(queue.first_blocked(&s), Some((change("S", "a"), ms(1))));
        queue.extend(vec![change("S", "c")], Origin::Log);
        queue.unblock(&s);
        assert_eq!((drain(&mut queue).as_str(), queue.has_blocked()), ("abc", false));
    }

    #[test]
    fn deferred_changes_resume_in_order_once_the_stream_is_unblocked() {
        let (mut queue, s) = (ChangeQueue::default(), asset("A", "S", None));
        queue.defer(s.clone(), "c", ["a", "b"].map(|it| (change("S", it), Origin::Log)).into());
        queue.defer(s.clone(), "d", vec![(change("S", "x"), Origin::Log)]);
        assert_eq!([(); 2].map(|()| queue.take_deferred(&s, "d").len()), [1, 0]);
        queue.block(s.clone(), change("S", "c"), Origin::Log, ms(0));
        queue.resume_deferred("A", "S");
        assert!(!queue.has_queued());
        queue.unblock(&s);
        assert_eq!(drain(&mut queue), "abc");
    }
}
