//! Counts the matching work that each thread has done.
//!
//! A tenant chooses both the subscriptions and the subject, so one match takes anything from
//! nanoseconds to milliseconds. A *step* is about the time to visit a node of the trie, or to copy
//! a subscription into a result. The count belongs to the thread, so it includes every match that a
//! call causes, even in the sublists of other accounts.

use std::cell::Cell;

thread_local! {
    static STEPS: Cell<usize> = const { Cell::new(0) };
}

/// Adds steps to this thread's count. A sublist counts its own steps, and callers add the work that
/// they do on the sublist's results.
#[inline]
pub fn add(steps: usize) {
    STEPS.set(STEPS.get().wrapping_add(steps));
}

/// Runs `call`, and returns the number of steps that it took together with its result.
#[inline]
pub fn of<R>(call: impl FnOnce() -> R) -> (usize, R) {
    let before = STEPS.get();
    let result = call();
    (STEPS.get().wrapping_sub(before), result)
}
