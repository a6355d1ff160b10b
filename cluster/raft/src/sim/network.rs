//! The simulated network: loses, delays and duplicates messages, and models partitions.

use std::time::Duration;

use super::faults::{Fault, Faults};
use jetstream_util::random::Random;
use jetstream_util::time::Time;

pub(super) struct Network {
    members: usize,
    /// By sender and receiver.
    links: Vec<Link>,
}

#[derive(Clone, Copy, Default)]
struct Link {
    /// Nothing passes until then.
    blocked_until: Time,
    /// When the last message arrives. Later messages do not overtake it, unless connections change.
    busy_until: Time,
}

impl Network {
    pub(super) fn new(members: usize) -> Network {
        Network { members, links: vec![Link::default(); members * members] }
    }

    /// Returns the arrival times of a message that is sent now. The message may be lost, arrive
    /// once, or arrive twice.
    pub(super) fn arrivals(
        &mut self,
        from: usize,
        to: usize,
        now: Time,
        faults: &Faults,
        random: &mut Random,
    ) -> impl Iterator<Item = Time> + use<> {
        let link = &mut self.links[from * self.members + to];
        let lost = link.blocked_until > now || faults.happens(Fault::Loss, 20, random);
        let mut at = now + Duration::from_micros(100 + random.below(900));
        if faults.happens(Fault::Reordering, 10, random) {
            at += Duration::from_micros(random.below(20_000));
            if random.below(10) == 0 {
                at += Duration::from_millis(random.below(1000));
            }
        } else {
            at = at.max(link.busy_until);
            link.busy_until = at;
        }
        let again = faults
            .happens(Fault::Doubles, 20, random)
            .then(|| at + Duration::from_micros(random.below(50_000)));
        Some(at).into_iter().chain(again).filter(move |_| !lost)
    }

    /// Stops everything from one member to another for a while.
    pub(super) fn block(&mut self, from: usize, to: usize, until: Time) {
        let link = &mut self.links[from * self.members + to];
        link.blocked_until = link.blocked_until.max(until);
    }

    pub(super) fn heal(&mut self) {
        self.links.iter_mut().for_each(|link| link.blocked_until = Time::ZERO);
    }
}
