//! Interest propagation over leafnode connections.
//!
//! `LS+` carries no origin, so subscriptions that differ only in origin are [`MergedInterest`]. Interest
//! that is not a subscription, such as the sources of the account's mappings, is sent the same way
//! ([`LeafInterestEncoder::also`]).

use super::LOOP_MARK;
use super::rules::Subjects;
use crate::interest::{InterestKey, InterestUpdate, MergedInterest};
use parser::link::encode::InterestLine;
use std::collections::BTreeSet;
use sublist::tally::Counts;

/// Encodes interest updates for one leafnode connection.
#[derive(Default)]
pub struct LeafInterestEncoder {
    /// This server is the hub on the connection.
    hub: bool,
    /// The interest of other leafnodes is not sent.
    isolated: bool,
    /// The leaf cluster at the other end, or empty.
    cluster: Box<[u8]>,
    rules: Subjects,
    told: MergedInterest,
    also: BTreeSet<Vec<u8>>,
}

fn line<'a>(what: &InterestKey<'a>) -> InterestLine<'a> {
    InterestLine { origin: b"", account: b"", subject: what.subject, queue: what.queue }
}

impl LeafInterestEncoder {
    /// Creates the state for a new connection.
    #[must_use]
    pub fn new(hub: bool, isolated: bool, cluster: &[u8], rules: Subjects) -> LeafInterestEncoder {
        LeafInterestEncoder {
            hub,
            isolated,
            cluster: cluster.into(),
            rules,
            ..LeafInterestEncoder::default()
        }
    }

    /// Replaces the rules. The caller must then go through all interest again.
    pub fn set_rules(&mut self, rules: Subjects) {
        self.rules = rules;
    }

    /// Returns the number of subscriptions to announce. `own` is the number of the peer's own
    /// subscriptions, which are not announced.
    fn count(&self, what: &InterestKey<'_>, counts: Counts, own: u32) -> u32 {
        let same = !what.origin.is_empty() && *what.origin == *self.cluster;
        if same && what.subject.starts_with(LOOP_MARK) && !self.isolated {
            // Send the peer cluster's own loop detection subject back to it if the subject arrived
            // in the other role. This exposes a cluster that is both hub and spoke of this server,
            // which would get every message twice.
            return if self.hub { counts.above } else { counts.leafs };
        }
        if same || !self.rules.allow_interest(what.subject, what.queue) {
            return 0;
        }

        let leafs = if self.hub { counts.leafs.saturating_sub(own) } else { counts.leafs };
        let above = if self.hub { counts.above } else { counts.above.saturating_sub(own) };
        let mut all = counts.own;
        if !self.isolated {
            all = all.saturating_add(leafs);
        }
        // Loop detection subjects travel in both directions.
        if self.hub || (what.subject.starts_with(LOOP_MARK) && !self.isolated) {
            all = all.saturating_add(above);
            // Routes name the origin of subscriptions that come from the leafnodes of other
            // servers.
            if !self.isolated || what.origin.is_empty() {
                all = all.saturating_add(counts.routed);
            }
        }
        all
    }

    /// Appends the interest update, if any, for the new `counts` of `what`. Returns whether the
    /// peer now knows of this interest.
    pub fn notify(
        &mut self,
        out: &mut Vec<u8>,
        what: &InterestKey<'_>,
        counts: Counts,
        own: u32,
        known: bool,
    ) -> bool {
        let count = self.count(what, counts, own);
        self.change(out, what, count, known);
        count > 0
    }

    fn change(&mut self, out: &mut Vec<u8>, what: &InterestKey<'_>, count: u32, known: bool) {
        match self.told.change(what, count, known) {
            InterestUpdate::None => {}
            InterestUpdate::Begins(weight) | InterestUpdate::Weighs(weight) => {
                line(what).subscribe(out, true, weight)
            }
            InterestUpdate::Ends => line(what).unsubscribe(out, true),
        }
    }

    /// Replaces the set of subjects announced in addition to subscriptions, and appends the
    /// updates.
    pub fn also(&mut self, out: &mut Vec<u8>, subjects: BTreeSet<Vec<u8>>) {
        let before = std::mem::take(&mut self.also);
        let one = |subject| InterestKey { subject, queue: None, origin: b"" };
        let is_notified = |subject: &&Vec<u8>| self.rules.allow_interest(subject, None);
        let subjects: BTreeSet<Vec<u8>> = subjects.iter().filter(is_notified).cloned().collect();
        for subject in subjects.difference(&before) {
            self.change(out, &one(subject), 1, false);
        }
        for subject in before.difference(&subjects) {
            self.change(out, &one(subject), 0, true);
        }
        self.also = subjects;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sub(subject: &'static str, origin: &'static str) -> InterestKey<'static> {
        InterestKey { subject: subject.as_bytes(), queue: None, origin: origin.as_bytes() }
    }

    fn group(origin: &'static str) -> InterestKey<'static> {
        InterestKey { queue: Some(b"q"), ..sub("a", origin) }
    }

    fn told(
        encoder: &mut LeafInterestEncoder,
        what: InterestKey<'_>,
        counts: Counts,
        own: u32,
        known: bool,
    ) -> (String, bool) {
        let mut out = Vec::new();
        let knows = encoder.notify(&mut out, &what, counts, own, known);
        (String::from_utf8(out).expect("text").replace("\r\n", ";"), knows)
    }

    fn encoder(hub: bool, isolated: bool) -> LeafInterestEncoder {
        LeafInterestEncoder::new(hub, isolated, b"edge", Subjects::default())
    }

    #[test]
    fn hub_announces_all_interest_but_spoke_announces_only_local_and_leafnode_interest() {
        let only = |edit: fn(&mut Counts)| {
            let mut counts = Counts::default();
            edit(&mut counts);
            counts
        };
        let table = [
            (only(|c| c.own = 1), true, true, true),
            (only(|c| c.leafs = 1), true, true, false),
            (only(|c| c.routed = 1), true, false, true),
            (only(|c| c.above = 1), true, false, true),
        ];
        for (counts, from_hub, from_spoke, isolated) in table {
            let tells =
                |hub, isolated| told(&mut encoder(hub, isolated), sub("a", ""), counts, 0, false).1;
            let seen = (tells(true, false), tells(false, false), tells(true, true));
            assert_eq!(seen, (from_hub, from_spoke, isolated), "{counts:?}");
        }
        let above = Counts { above: 1, ..Counts::default() };
        assert!(
            told(&mut encoder(false, false), sub("$LDS.x", ""), above, 0, false).1,
            "marks pass"
        );
    }

    /// A leafnode that repeats another leafnode's loop detection subject would make that leafnode
    /// disconnect.
    #[test]
    fn isolated_leafnode_gets_no_loop_detection_subjects_of_other_leafnodes() {
        let counts = Counts { leafs: 1, routed: 1, ..Counts::default() };
        for hub in [true, false] {
            for origin in ["edge", "other"] {
                assert!(!told(&mut encoder(hub, true), sub("$LDS.x", origin), counts, 0, false).1);
            }
        }
    }

    #[test]
    fn a_peer_is_not_sent_its_own_subscriptions() {
        let mut hub = encoder(true, false);
        let leafs = |count| Counts { leafs: count, ..Counts::default() };
        assert_eq!(told(&mut hub, sub("a", ""), leafs(1), 1, false), (String::new(), false));
        assert_eq!(told(&mut hub, sub("a", ""), leafs(2), 1, false), ("LS+ a;".to_owned(), true));
        assert_eq!(told(&mut hub, sub("a", "edge"), leafs(2), 0, false), (String::new(), false));
    }

    #[test]
    fn subscriptions_that_differ_only_in_origin_are_merged_for_leafnodes() {
        let mut hub = encoder(true, false);
        let some = |count| Counts { routed: count, ..Counts::default() };
        let (line, none) = ("LS+ a;".to_owned(), String::new());
        assert_eq!(told(&mut hub, sub("a", ""), some(1), 0, false), (line, true));
        assert_eq!(told(&mut hub, sub("a", "x"), some(1), 0, false), (none.clone(), true));
        assert_eq!(told(&mut hub, sub("a", ""), some(0), 0, true), (none, false));
        assert_eq!(told(&mut hub, sub("a", "x"), some(0), 0, true), ("LS- a;".to_owned(), false));
        assert_eq!(told(&mut hub, group(""), some(2), 0, false), ("LS+ a q 2;".to_owned(), true));
        assert_eq!(told(&mut hub, group("x"), some(3), 0, false), ("LS+ a q 5;".to_owned(), true));
        assert_eq!(told(&mut hub, group(""), some(1), 0, true), ("LS+ a q 4;".to_owned(), true));
        assert_eq!(told(&mut hub, group("x"), some(0), 0, true), ("LS+ a q 1;".to_owned(), false));
        assert_eq!(told(&mut hub, group(""), some(0), 0, true), ("LS- a q;".to_owned(), false));
        assert!(hub.told.is_empty());
    }

    #[test]
    fn additional_subjects_are_announced_like_subscriptions() {
        let mut encoder = encoder(true, false);
        let mut out = Vec::new();
        let set = |subjects: &[&str]| subjects.iter().map(|s| s.as_bytes().to_vec()).collect();
        encoder.also(&mut out, set(&["a", "b"]));
        let own = Counts { own: 1, ..Counts::default() };
        encoder.notify(&mut out, &sub("a", ""), own, 0, false);
        encoder.also(&mut out, set(&["b", "c"]));
        encoder.notify(&mut out, &sub("a", ""), Counts::default(), 0, true);
        assert_eq!(out, b"LS+ a\r\nLS+ b\r\nLS+ c\r\nLS- a\r\n");
    }
}
