//! The queue groups of one account, as a peer that does not know [shares](nats_core::shares) must
//! see them: all groups with one plain name are one group.

use ::sublist::tally::Counts;
use cluster_links::interest::InterestKey;
use nats_core::shares::plain_name;
use std::collections::HashMap;

/// A change of interest, in the form in which one peer is told of it.
pub(crate) struct Announcement<'a> {
    pub what: InterestKey<'a>,
    pub counts: Counts,
    /// Whether the peer knows of this interest.
    pub known: bool,
}

#[derive(Default)]
struct PlainGroup {
    /// The members of each group, by the extension of its name.
    parts: HashMap<Box<[u8]>, Counts>,
    sum: Counts,
    known: bool,
}

/// The groups by subject, plain name and origin.
#[derive(Default)]
pub(super) struct PlainGroups(HashMap<Box<[u8]>, PlainGroup>);

fn replace(sum: Counts, old: Counts, new: Counts) -> Counts {
    let part = |of: fn(Counts) -> u32| of(sum).saturating_sub(of(old)).saturating_add(of(new));
    Counts {
        own: part(|it| it.own),
        leafs: part(|it| it.leafs),
        routed: part(|it| it.routed),
        above: part(|it| it.above),
    }
}

impl PlainGroups {
    /// Passes a change to `encode`, which returns whether the peer now knows of the interest.
    /// Returns whether the end of the interest must be passed to this function too.
    pub(super) fn announce(
        &mut self,
        change: Announcement<'_>,
        encode: impl FnOnce(Announcement<'_>) -> bool,
    ) -> bool {
        let Announcement { what, counts, .. } = change;
        let Some(queue) = what.queue else { return encode(change) };
        let name = plain_name(queue);
        let extension = queue.get(name.len()..).unwrap_or_default();
        let key: Box<[u8]> = [what.subject, name, what.origin].join(&b' ').into();

        let mut group = self.0.remove(&key).unwrap_or_default();
        let old = if counts.total() == 0 {
            group.parts.remove(extension)
        } else {
            group.parts.insert(extension.into(), counts)
        };
        group.sum = replace(group.sum, old.unwrap_or_default(), counts);

        let what = InterestKey { queue: Some(name), ..what };
        if group.parts.is_empty() {
            encode(Announcement { what, counts: Counts::default(), known: group.known });
        } else {
            group.known = encode(Announcement { what, counts: group.sum, known: group.known });
            self.0.insert(key, group);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_group_has_the_members_of_all_its_shares_and_ends_with_the_last() {
        let mut groups = PlainGroups::default();
        for (queue, own, expected) in [
            ("app", 1, (1, false)),
            ("app/$share/0123456789abcdef0", 2, (3, true)),
            ("app/$share/0123456789abcdef1", 4, (7, true)),
            ("app", 0, (6, true)),
            ("app/$share/0123456789abcdef0", 0, (4, true)),
            ("app/$share/0123456789abcdef1", 0, (0, true)),
        ] {
            let what = InterestKey { subject: b"jobs", queue: Some(queue.as_bytes()), origin: b"" };
            let counts = Counts { own, ..Counts::default() };
            groups.announce(Announcement { what, counts, known: false }, |told| {
                assert_eq!(told.what.queue, Some(&b"app"[..]));
                assert_eq!((told.counts.own, told.known), expected, "{queue}");
                told.counts.own > 0
            });
        }
        assert!(groups.0.is_empty());
    }
}
