//! Whether an import would lead back to the account that has it. Accounts are known by
//! a number here, so that configured and running ones can be searched alike.

use std::collections::{HashSet, VecDeque};

/// Imports followed one behind the other before the search gives up.
const MAX_DEPTH: usize = 1024;

/// An account with its number.
pub type Numbered<A> = (usize, A);

/// Follows a subject from the account that exports it through what each account imports. `imports`
/// gives the exporters of an account's imports that have to do with the subject, and the subject
/// that goes on to them.
///
/// # Errors
/// The text for the operator.
pub fn check<A>(
    importer: usize,
    exporter: Numbered<A>,
    subject: &[u8],
    imports: impl Fn(&A, &[u8]) -> Vec<(Numbered<A>, Vec<u8>)>,
) -> Result<(), String> {
    // Many ways may lead to one account: each subject is followed from there once.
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
