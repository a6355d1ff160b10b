//! Detects import cycles. Accounts are identified by number here, so that the same search works for
//! configured and running accounts.

use std::collections::{HashSet, VecDeque};

/// The maximum length of a chain of imports that the search follows.
const MAX_DEPTH: usize = 1024;

/// An account with its number.
pub type NumberedAccount<A> = (usize, A);

/// The reason why an import fails the search for cycles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CycleError {
    /// The imports lead back to the importing account.
    #[error("import forms a cycle")]
    Cycle,
    /// The chain of imports is too long to follow.
    #[error("search cycle depth exhausted")]
    TooDeep,
}

/// Follows a subject from its exporting account through each account's imports. `imports` returns
/// the exporters of an account's imports that overlap the subject, each with the subject to follow
/// there.
///
/// # Errors
/// The imports form a cycle, or their chain is too long.
pub fn check<A>(
    importer: usize,
    exporter: NumberedAccount<A>,
    subject: &[u8],
    imports: impl Fn(&A, &[u8]) -> Vec<(NumberedAccount<A>, Vec<u8>)>,
) -> Result<(), CycleError> {
    // Many paths may lead to one account, so follow each subject from there only once.
    let mut seen = HashSet::new();
    let mut ahead = VecDeque::from([(exporter.1, subject.to_vec(), 1)]);
    while let Some((account, subject, depth)) = ahead.pop_front() {
        if depth >= MAX_DEPTH {
            return Err(CycleError::TooDeep);
        }
        for ((number, next), subject) in imports(&account, &subject) {
            if number == importer {
                return Err(CycleError::Cycle);
            }
            if seen.insert((number, subject.clone())) {
                ahead.push_back((next, subject, depth + 1));
            }
        }
    }
    Ok(())
}
