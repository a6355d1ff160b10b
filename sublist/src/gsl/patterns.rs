//! Estimates the worst-case cost of matching a subject against many filters.
//!
//! The *pattern* of a filter specifies which of its tokens are `*`. Among the nodes of a subject
//! list whose paths have the same pattern, a subject reaches at most one node. The size of the trie
//! of the patterns therefore bounds the matching work, regardless of how many filters share these
//! patterns.

use super::PARTIAL;
use crate::subject::{subject_has_wildcard, tokens};

/// The size of the trie of some filters' patterns. Literal filters are left out: together they add
/// one path, which is no longer than the subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Patterns {
    /// The number of different patterns.
    pub count: usize,
    /// The maximum number of nodes that matching one subject visits.
    pub steps: usize,
}

#[derive(Default)]
struct Node {
    /// The child nodes for a literal token and for `*`. Node 0 is the root, so 0 here means that
    /// there is no child.
    children: [usize; 2],
    is_end: bool,
}

impl Patterns {
    /// Measures filters, which need not be valid.
    pub fn of<'a>(filters: impl IntoIterator<Item = &'a [u8]>) -> Patterns {
        let mut nodes = vec![Node::default()];
        for filter in filters.into_iter().filter(|filter| subject_has_wildcard(filter)) {
            let mut at = 0;
            for token in tokens(filter) {
                let side = usize::from(token == PARTIAL);
                if nodes[at].children[side] == 0 {
                    let child = nodes.len();
                    nodes.push(Node::default());
                    nodes[at].children[side] = child;
                }
                at = nodes[at].children[side];
            }
            nodes[at].is_end = true;
        }
        Patterns { count: nodes.iter().filter(|node| node.is_end).count(), steps: nodes.len() - 1 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_with_wildcards_in_the_same_positions_count_as_one_pattern() {
        for (filters, count, steps) in [
            ("a.b c.d.e", 0, 0),
            ("a.*.b c.*.d e.*.>", 1, 3),
            ("a.* a.*.b", 2, 3),
            ("a.*.z *.a.z *.*.z", 3, 8),
        ] {
            let patterns = Patterns::of(filters.split(' ').map(str::as_bytes));
            assert_eq!(patterns, Patterns { count, steps }, "{filters}");
        }
    }
}
