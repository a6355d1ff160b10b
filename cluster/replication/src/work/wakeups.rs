//! Decides the order in which groups are woken and hold elections, when a server has failed or many
//! servers start together.
//!
//! Tens of thousands of simultaneous elections would keep each other from finishing, so each
//! election needs one of a limited number of *places*. Groups that have clients do not wait for the
//! other groups. A group's `Suspicion` is checked only when the group reaches the front of its
//! queue, so after a short outage the groups that were not reached yet stay quiescent. While the
//! disk has a backlog, groups without clients get only a sixteenth of their places, because an
//! election that times out leaves its writes in the disk's queue.
//!
//! Invariant: a group is queued at most once, and gets its turn before any other group in its queue
//! gets a second turn. A group holds its place until it has a leader or [`MAX_ELECTION`] is over.

use crate::groups::MAX_ELECTION;
use crate::groups::partners::Suspicion;
use jetstream::shard::GroupId;
use jetstream_util::time::Time;
use std::collections::BTreeMap;

/// The maximum number of simultaneous elections on a shard for groups that have clients.
const MAX_URGENT: usize = 1_024;

/// The minimum time for which a woken group counts against the limit on simultaneous elections,
/// even if it has a leader. A woken group sends heartbeats for seconds.
const MIN_ELECTION: Time = Time::from_secs(1);

/// Groups that are waiting for an election. At most `places` elections run at a time.
#[derive(Default)]
struct Queue {
    places: usize,
    waiting: BTreeMap<GroupId, Suspicion>,
    /// The id at which the next turn starts. Turns rotate in the order of the ids.
    next: GroupId,
    /// The groups that count against the limit on elections, each with the start of its turn.
    electing: Vec<(GroupId, Time)>,
    has_backlog: bool,
}

impl Queue {
    fn has_work(&self) -> bool {
        let places = if self.has_backlog { self.places.div_ceil(16) } else { self.places };
        !self.waiting.is_empty() && self.electing.len() < places
    }

    fn step(&mut self, now: Time, wake: impl FnOnce(GroupId, Suspicion) -> bool) {
        let first = self.waiting.range(self.next..).chain(&self.waiting).next();
        let Some((&id, &why)) = first else { return };
        self.waiting.remove(&id);
        self.next = id.next();
        if wake(id, why) {
            self.electing.push((id, now));
        }
    }
}

/// The groups of one shard that are waiting to be woken or to hold an election.
pub(crate) struct Wakeups {
    /// The suspected groups that are not in a queue yet.
    new: BTreeMap<GroupId, Suspicion>,
    urgent: Queue,
    ordinary: Queue,
}

impl Wakeups {
    /// `ordinary_places` is the limit on the simultaneous elections of groups without clients.
    pub(super) fn new(ordinary_places: usize) -> Wakeups {
        Wakeups {
            new: BTreeMap::new(),
            urgent: Queue { places: MAX_URGENT, ..Queue::default() },
            ordinary: Queue { places: ordinary_places, ..Queue::default() },
        }
    }

    pub(crate) fn extend(&mut self, suspects: Vec<(GroupId, Suspicion)>) {
        for (id, why) in suspects {
            let queued = self.urgent.waiting.remove(&id).or(self.ordinary.waiting.remove(&id));
            let earlier = queued.or(self.new.get(&id).copied());
            self.new.insert(id, earlier.map_or(why, |earlier| earlier.max(why)));
        }
    }

    /// Stops counting the groups that have a leader, or whose turn is over, against the limit on
    /// elections.
    pub(crate) fn end_elections(&mut self, now: Time, is_electing: impl Fn(GroupId) -> bool) {
        for electing in [&mut self.urgent.electing, &mut self.ordinary.electing] {
            electing.retain(|(id, since)| {
                now < *since + MIN_ELECTION || (now < *since + MAX_ELECTION && is_electing(*id))
            });
        }
    }

    /// Records whether many logs wait for the disk.
    pub(crate) fn set_backlog(&mut self, has_backlog: bool) {
        self.ordinary.has_backlog = has_backlog;
    }

    /// Returns whether [`Wakeups::step`] would do something.
    pub(crate) fn has_work(&self) -> bool {
        !self.new.is_empty() || self.urgent.has_work() || self.ordinary.has_work()
    }

    /// Queues one new group, or gives one queued group its turn. `wake` returns whether the group
    /// needs its place for an election.
    pub(crate) fn step(
        &mut self,
        now: Time,
        has_clients: impl FnOnce(GroupId) -> bool,
        wake: impl FnOnce(GroupId, Suspicion) -> bool,
    ) {
        if self.urgent.has_work() {
            self.urgent.step(now, wake);
        } else if let Some((id, why)) = self.new.pop_first() {
            let is_urgent = has_clients(id);
            let queue =
                if is_urgent { &mut self.urgent.waiting } else { &mut self.ordinary.waiting };
            queue.insert(id, why);
        } else if self.ordinary.has_work() {
            self.ordinary.step(now, wake);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn suspect(wakeups: &mut Wakeups, ids: impl IntoIterator<Item = u64>) {
        wakeups.extend(ids.into_iter().map(|id| (GroupId::new(id), Suspicion::Orphaned)).collect());
    }

    /// Returns the ids of the groups that are woken. Groups with an id of 998 or higher have
    /// clients.
    fn woken(wakeups: &mut Wakeups) -> Vec<u64> {
        let mut woken = Vec::new();
        while wakeups.has_work() {
            let wake = |id: GroupId, _| {
                woken.push(id.get());
                true
            };
            wakeups.step(Time::ZERO, |id| id.get() >= 998, wake);
        }
        woken
    }

    #[test]
    fn groups_with_clients_wake_first_and_the_rest_wake_as_elections_finish() {
        let mut wakeups = Wakeups::new(4);
        suspect(&mut wakeups, (0..2_000).map(|id| id % 1_000));
        let first = woken(&mut wakeups);
        assert_eq!(first, [998, 999, 0, 1, 2, 3]);
        wakeups.end_elections(Time::ZERO, |_| false);
        assert_eq!(woken(&mut wakeups), [0; 0]);
        wakeups.end_elections(MIN_ELECTION, |id| id.get() != 0);
        assert_eq!(woken(&mut wakeups), [4]);
        suspect(&mut wakeups, [1_000]);
        assert_eq!(woken(&mut wakeups), [1_000]);
    }

    #[test]
    fn a_backlog_slows_only_the_wake_up_of_groups_that_have_no_clients() {
        let mut wakeups = Wakeups::new(4);
        wakeups.set_backlog(true);
        suspect(&mut wakeups, 990..1_000);
        assert_eq!(woken(&mut wakeups), [998, 999, 990]);
        wakeups.set_backlog(false);
        assert_eq!(woken(&mut wakeups), [991, 992, 993]);
    }

    #[test]
    fn groups_without_a_quorum_do_not_delay_the_waking_of_other_groups() {
        let mut wakeups = Wakeups::new(4);
        suspect(&mut wakeups, 0..6);
        let first = woken(&mut wakeups);
        wakeups.end_elections(MAX_ELECTION, |_| true);
        suspect(&mut wakeups, first);
        assert_eq!(woken(&mut wakeups), [4, 5, 0, 1]);
    }
}
