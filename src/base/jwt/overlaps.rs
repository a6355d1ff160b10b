//! Finds the subjects in a list that are contained in other subjects.
//!
//! Claims may have thousands of exports and imports. Each subject is therefore looked up once in a
//! tree of all subjects, instead of being compared with every other subject.

use std::collections::BTreeMap;

/// The maximum number of nodes visited for one list. Typical subjects need a few each; claims that
/// nest wildcards in every combination are rejected as too complex.
const MAX_STEPS: usize = 1_000_000;
/// The maximum number of pairs returned. One pair is enough to reject the claims.
const MAX_PAIRS: usize = 1000;

/// The subjects overlap in too many ways to check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TooManyPatterns;

#[derive(Default)]
struct Node<'a> {
    next: BTreeMap<&'a str, usize>,
    /// The subjects that end here, by their indexes in the list.
    subjects: Vec<usize>,
}

#[derive(Default)]
struct Tree<'a> {
    nodes: Vec<Node<'a>>,
    steps: usize,
}

impl<'a> Tree<'a> {
    fn of(subjects: &[&'a str]) -> Tree<'a> {
        let mut tree = Tree { nodes: vec![Node::default()], steps: 0 };
        for (index, subject) in subjects.iter().enumerate() {
            let mut at = 0;
            for token in subject.split('.') {
                let new = tree.nodes.len();
                let Some(node) = tree.nodes.get_mut(at) else { break };
                at = *node.next.entry(token).or_insert(new);
                if at == new {
                    tree.nodes.push(Node::default());
                }
            }
            if let Some(node) = tree.nodes.get_mut(at) {
                node.subjects.push(index);
            }
        }
        tree
    }

    /// Returns the indexes of the subjects that contain `subject`, including its own index.
    /// Wildcards in `subject` are treated as ordinary tokens.
    fn around(&mut self, subject: &str) -> Result<Vec<usize>, TooManyPatterns> {
        let mut found = Vec::new();
        let mut active = vec![0];
        for token in subject.split('.') {
            let mut next = Vec::new();
            for node in active.iter().filter_map(|at| self.nodes.get(*at)) {
                let child = |token: &str| node.next.get(token).copied();
                // `>` ends a subject, and covers the rest of any other subject.
                let rest = child(">").and_then(|at| self.nodes.get(at));
                found.extend(rest.into_iter().flat_map(|node| &node.subjects));
                next.extend(child("*"));
                if token != "*" {
                    next.extend(child(token));
                }
            }

            self.steps += next.len() + 1;
            if self.steps > MAX_STEPS {
                return Err(TooManyPatterns);
            }
            active = next;
        }

        for node in active.iter().filter_map(|at| self.nodes.get(*at)) {
            found.extend(&node.subjects);
        }
        found.sort_unstable();
        found.dedup();
        Ok(found)
    }
}

/// Returns pairs of list indexes, in list order. In each pair, the first subject is contained in
/// the second subject or equals it.
pub(super) fn overlaps(subjects: &[&str]) -> Result<Vec<(usize, usize)>, TooManyPatterns> {
    let mut tree = Tree::of(subjects);
    let mut pairs = Vec::new();
    for (index, subject) in subjects.iter().enumerate() {
        let around = tree.around(subject)?;
        pairs.extend(around.into_iter().filter(|other| *other != index).map(|o| (index, o)));
        if pairs.len() > MAX_PAIRS {
            pairs.truncate(MAX_PAIRS);
            break;
        }
    }
    Ok(pairs)
}

#[cfg(test)]
mod tests {
    use super::super::check::is_contained_in;
    use super::*;

    /// Every subject of up to three tokens, compared with all others one by one.
    #[test]
    fn the_tree_agrees_with_pairwise_comparison() {
        let tokens = ["a", "b", "*", ">"];
        let mut all: Vec<String> = tokens.iter().map(|&t| t.to_owned()).collect();
        for length in 1..3 {
            let longest: Vec<String> =
                all.iter().filter(|s| s.split('.').count() == length).cloned().collect();
            for subject in longest {
                all.extend(tokens.iter().map(|token| format!("{subject}.{token}")));
            }
        }
        let all: Vec<&str> = all.iter().map(String::as_str).collect();
        for chunk in [&all[..20], &all[20..40], &all[30..60], &all[60..], &["a.b", "a.b", "a.>"]] {
            let mut compared = Vec::new();
            for (i, inner) in chunk.iter().enumerate() {
                for (j, outer) in chunk.iter().enumerate() {
                    if i != j && is_contained_in(inner, outer) {
                        compared.push((i, j));
                    }
                }
            }
            assert_eq!(overlaps(chunk), Ok(compared), "{chunk:?}");
        }
    }

    /// Regression test: claims with 8,000 exports blocked all other work for seconds.
    #[test]
    fn the_overlap_check_takes_linear_time_in_the_number_of_subjects() {
        let subjects: Vec<String> =
            (0..8000).map(|n| format!("service.{}.*.{n}.>", n % 10)).collect();
        let subjects: Vec<&str> = subjects.iter().map(String::as_str).collect();
        let mut tree = Tree::of(&subjects);
        for (index, subject) in subjects.iter().enumerate() {
            assert_eq!(tree.around(subject), Ok(vec![index]));
        }
        assert!(tree.steps <= 20 * subjects.len(), "{}", tree.steps);
        assert_eq!(overlaps(&vec!["same"; 8000]).map(|pairs| pairs.len()), Ok(MAX_PAIRS));
    }

    #[test]
    #[ignore = "long"]
    fn the_overlap_check_gives_up_on_thousands_of_distinct_wildcard_patterns() {
        let nested = |n: usize| {
            let token = |bit: usize| if n >> bit & 1 == 0 { "a" } else { "*" };
            let tokens: Vec<&str> = (0..13).map(token).collect();
            format!("{}.{n}", tokens.join("."))
        };
        let subjects: Vec<String> = (0..8000).map(nested).collect();
        let subjects: Vec<&str> = subjects.iter().map(String::as_str).collect();
        assert_eq!(overlaps(&subjects), Err(TooManyPatterns));
    }
}
