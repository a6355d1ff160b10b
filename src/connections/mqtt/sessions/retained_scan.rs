//! Reads the listed retained messages of a wildcard filter in batches, in the order of the stream.
//!
//! Invariant: a scan takes each listed subject at most once. The subjects that it has not found are
//! left to be loaded one by one, so a scan may end at any point.

use crate::mqtt::api::{self, ApiResponse, Request, StoredMessage, StreamState};
use crate::mqtt::names::RETAINED;
use std::collections::BTreeSet;

/// Fewer subjects are loaded one by one, in a single round trip.
const MIN_SUBJECTS: usize = 64;
/// A scan reads past the messages of other filters, so it needs at least one match in this many.
const MAX_MESSAGES_PER_MATCH: u64 = 16;
/// The number of further messages that one request asks for.
const FOLLOWING: usize = 255;

pub(super) struct Scan {
    /// The subjects that are still to be found.
    wanted: BTreeSet<String>,
    next: u64,
    /// The last sequence at the time of the list.
    last: u64,
}

impl Scan {
    /// Takes the subjects out of `state` if a scan is the cheaper way to load them. `total` counts
    /// the subjects of all pages.
    pub(super) fn take_from(state: &mut StreamState, total: u64) -> Option<Scan> {
        let subjects = state.subjects.take_if(|subjects| {
            subjects.len() >= MIN_SUBJECTS
                && subjects.len() as u64 == total
                && total * MAX_MESSAGES_PER_MATCH >= state.messages
                // A scan would find the oldest of a subject's messages.
                && subjects.values().all(|count| *count == 1)
        })?;
        Some(Scan { wanted: subjects.into_keys().collect(), next: 1, last: state.last_seq })
    }

    pub(super) fn request(&self, filter: &str) -> Request {
        api::load_following(RETAINED, filter, self.next, FOLLOWING)
    }

    /// Returns the wanted messages of a response, and whether the scan goes on. A Go server sends
    /// one message at a time, which is slower than concurrent requests.
    pub(super) fn found(&mut self, response: ApiResponse) -> (Vec<StoredMessage>, bool) {
        let messages = response.message.into_iter().chain(response.following);
        let messages = messages.filter(|it| self.wanted.remove(&it.subject)).collect();
        let has_more = (self.next..self.last).contains(&response.through);
        self.next = response.through.saturating_add(1);
        (messages, has_more && !self.wanted.is_empty())
    }

    /// Returns the subjects that were not found.
    pub(super) fn into_rest(self) -> impl Iterator<Item = String> {
        self.wanted.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn scan(subjects: u64, each: u64, total: u64, messages: u64) -> Option<Scan> {
        let subjects = Some((1..=subjects).map(|n| (format!("t.{n}"), each)).collect());
        Scan::take_from(&mut StreamState { subjects, messages, last_seq: messages }, total)
    }

    fn found(scan: &mut Scan, response: Value) -> (Vec<u64>, bool) {
        let (messages, goes_on) = scan.found(serde_json::from_value(response).expect("valid"));
        (messages.iter().map(|it| it.seq).collect(), goes_on)
    }

    fn message(topic: u64, seq: u64) -> Value {
        json!({"subject": format!("t.{topic}"), "seq": seq})
    }

    #[test]
    fn only_a_whole_list_with_a_large_share_of_the_stream_is_scanned() {
        assert!(scan(100, 1, 100, 1_600).is_some());
        assert!(scan(100, 1, 100, 1_601).is_none());
        assert!(scan(63, 1, 63, 63).is_none());
        assert!(scan(100, 1, 101, 101).is_none());
        assert!(scan(100, 2, 100, 200).is_none());
    }

    #[test]
    fn a_replaced_message_is_taken_once_and_missing_ones_are_left() {
        let mut scan = scan(100, 1, 100, 100).expect("a scan");
        let first = json!({"message": message(1, 1), "following": [message(2, 2)], "through": 50});
        assert_eq!(found(&mut scan, first), (vec![1, 2], true));
        let following = [message(1, 101), message(200, 102)];
        let second = json!({"message": message(60, 60), "following": following, "through": 102});
        assert_eq!(found(&mut scan, second), (vec![60], false));
        assert_eq!(scan.into_rest().count(), 97);
    }

    #[test]
    fn a_response_without_a_batch_ends_the_scan() {
        let mut scan = scan(100, 1, 100, 100).expect("a scan");
        assert_eq!(found(&mut scan, json!({"message": message(1, 1)})), (vec![1], false));
        assert_eq!(scan.into_rest().count(), 99);
    }
}
