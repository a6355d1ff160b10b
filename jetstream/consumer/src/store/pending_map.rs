//! A consumer's pending messages, whose times can all be shifted at once when the clock is set.

use super::paged_map::PagedMap;
use super::state::PendingDelivery;
use jetstream_api::types::StreamSequence;
use jetstream_util::time::Timestamp;
use std::fmt;
use std::ops::RangeBounds;

/// The delivery time that marks a message as held back for order per key. The value is the Unix
/// epoch, which the rounding to seconds in files does not change. This time is never shifted.
pub(crate) const NEVER_DELIVERED: Timestamp = Timestamp::from_nanos(0);

/// Returns a delivery time shifted by `nanos`.
pub(crate) fn moved(time: Timestamp, nanos: i64) -> Timestamp {
    match time.nanos().saturating_add(nanos) {
        _ if time == NEVER_DELIVERED => time,
        0 => Timestamp::from_nanos(1),
        moved => Timestamp::from_nanos(moved),
    }
}

/// Pending messages by stream sequence. Copying and splitting cost the same as for a [`PagedMap`].
#[derive(Clone, Default)]
pub struct PendingMap {
    entries: PagedMap<StreamSequence, PendingDelivery>,
    /// Nanoseconds to add to the times in `entries`.
    shift: i64,
}

impl PendingMap {
    fn read(&self, entry: &PendingDelivery) -> PendingDelivery {
        PendingDelivery { timestamp: moved(entry.timestamp, self.shift), ..*entry }
    }

    /// Moves all times by `nanos`, in constant time.
    pub fn shift(&mut self, nanos: i64) {
        self.shift = self.shift.saturating_add(nanos);
    }

    /// The number of messages.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there are no messages.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Removes all messages.
    pub fn clear(&mut self) {
        self.entries.clear();
    }

    /// The delivery of a message.
    pub fn get(&self, stream: &StreamSequence) -> Option<PendingDelivery> {
        self.entries.get(stream).map(|entry| self.read(entry))
    }

    /// Whether a message is pending.
    pub fn contains_key(&self, stream: &StreamSequence) -> bool {
        self.entries.contains_key(stream)
    }

    /// Sets the delivery of a message.
    pub fn insert(&mut self, stream: StreamSequence, delivery: PendingDelivery) {
        let timestamp = moved(delivery.timestamp, self.shift.saturating_neg());
        self.entries.insert(stream, PendingDelivery { timestamp, ..delivery });
    }

    /// Sets the time of a message if it is pending, and returns its delivery.
    pub fn set_time(&mut self, stream: StreamSequence, time: Timestamp) -> Option<PendingDelivery> {
        let entry = self.entries.get_mut(&stream)?;
        entry.timestamp = moved(time, self.shift.saturating_neg());
        Some(PendingDelivery { timestamp: time, ..*entry })
    }

    /// Removes a message, and returns its delivery.
    pub fn remove(&mut self, stream: &StreamSequence) -> Option<PendingDelivery> {
        self.entries.remove(stream).map(|entry| self.read(&entry))
    }

    /// Removes the messages below `stream`, and returns them.
    pub fn take_below(&mut self, stream: &StreamSequence) -> PendingMap {
        PendingMap { entries: self.entries.take_below(stream), shift: self.shift }
    }

    /// The message with the lowest sequence.
    pub fn first_key_value(&self) -> Option<(&StreamSequence, PendingDelivery)> {
        self.entries.first_key_value().map(|(stream, entry)| (stream, self.read(entry)))
    }

    /// The message with the highest sequence.
    pub fn last_key_value(&self) -> Option<(&StreamSequence, PendingDelivery)> {
        self.entries.last_key_value().map(|(stream, entry)| (stream, self.read(entry)))
    }

    /// The messages, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&StreamSequence, PendingDelivery)> {
        self.entries.iter().map(|(stream, entry)| (stream, self.read(entry)))
    }

    /// The messages in `range`, in order.
    pub fn range(
        &self,
        range: impl RangeBounds<StreamSequence>,
    ) -> impl Iterator<Item = (&StreamSequence, PendingDelivery)> {
        self.entries.range(range).map(|(stream, entry)| (stream, self.read(entry)))
    }

    /// The sequences, in order.
    pub fn keys(&self) -> impl Iterator<Item = &StreamSequence> {
        self.entries.keys()
    }

    /// The deliveries, in the order of their messages.
    pub fn values(&self) -> impl Iterator<Item = PendingDelivery> {
        self.entries.values().map(|entry| self.read(entry))
    }

    /// Panics if an invariant of its [`PagedMap`] is broken.
    pub(crate) fn check_invariants(&self) {
        self.entries.check_invariants();
    }
}

impl PartialEq for PendingMap {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for PendingMap {}

impl fmt::Debug for PendingMap {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_map().entries(self.iter()).finish()
    }
}

impl FromIterator<(StreamSequence, PendingDelivery)> for PendingMap {
    fn from_iter<I: IntoIterator<Item = (StreamSequence, PendingDelivery)>>(entries: I) -> Self {
        PendingMap { entries: entries.into_iter().collect(), shift: 0 }
    }
}

impl<const N: usize> From<[(StreamSequence, PendingDelivery); N]> for PendingMap {
    fn from(entries: [(StreamSequence, PendingDelivery); N]) -> Self {
        entries.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(nanos: i64) -> PendingDelivery {
        PendingDelivery { sequence: 1.into(), timestamp: Timestamp::from_nanos(nanos) }
    }

    #[test]
    fn shifting_the_clock_adjusts_existing_entries_but_not_later_inserts_or_clones() {
        let mut map = PendingMap::from([(1.into(), at(100)), (2.into(), at(200))]);
        let copy = map.clone();
        map.shift(50);
        map.insert(3.into(), at(300));
        assert_eq!(map.set_time(2.into(), Timestamp::from_nanos(210)), Some(at(210)));
        map.shift(-20);
        assert!(map.values().eq([at(130), at(190), at(280)]));
        assert!(map.take_below(&2.into()).values().eq([at(130)]));
        assert_eq!(map.remove(&3.into()), Some(at(280)));
        assert!(copy.values().eq([at(100), at(200)]));
    }

    #[test]
    fn shifting_the_clock_does_not_turn_a_held_message_into_a_delivered_one_or_vice_versa() {
        let mut map = PendingMap::from([(1.into(), at(0)), (2.into(), at(70))]);
        map.shift(-70);
        map.insert(3.into(), at(-70));
        let is_held = map.values().map(|delivery| delivery.timestamp == NEVER_DELIVERED);
        assert!(is_held.eq([true, false, false]));
    }
}
