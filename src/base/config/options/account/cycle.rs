//! Detects import cycles. Accounts are identified by number here, so that the same search works for
//! configured and running accounts.

use std::collections::{HashSet, VecDeque};

/// The maximum length of a chain of imports that the search follows.
const MAX_DEPTH: usize = 1024;

/// An account with its number.
pub type Numbered<A> = (usize, A);

/// Follows a subject from its exporting account through each account's imports. `imports` returns
/// the exporters of an account's imports that overlap the subject, each with the subject to follow
/// there.
///
/// # Errors
/// The text for the operator.
pub fn check<A>(
    importer: usize,
    exporter: Numbered<A>,
    subject: &[u8],
    imports: impl Fn(&A, &[u8]) -> Vec<(Numbered<A>, Vec<u8>)>,
) -> Result<(), String> {
    // Many paths may lead to one account, so follow each subject from there only once.
    let mut seen = HashSet::new();
    let mut ahead = VecDeque::from([(exporter.1, subject.to_vec(), 1)]);
    while let Some((account, subject, depth)) = ahead.pop_front() {
        if depth >= MAX_DEPTH {
            return Err("search cycle depth exhausted".to_owned());
        }
        for ((number, next), subject) in imports(&account, &subject) {
            if number == importer {
                return Err("import forms a cycle".to_owned());
            }
            if seen.insert((number, subject.clone())) {
                ahead.push_back((next, subject, depth + 1));
            }
        }
    }
    Ok(())
}
