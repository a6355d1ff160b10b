//! Counts the work of a turn, so that tests can bound it without looking at a clock.
//!
//! A step is one round of a loop whose length a client decides: a comparison of two subjects, a
//! byte of a header, a record of a block, a call of the disk. Every such loop must report its
//! iterations here. Release builds count nothing.

#[cfg(any(test, debug_assertions))]
thread_local! {
    static TAKEN: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Records that this thread took so many steps.
#[inline(always)]
pub(crate) fn count(steps: usize) {
    #[cfg(any(test, debug_assertions))]
    TAKEN.set(TAKEN.get().saturating_add(steps as u64));
    #[cfg(not(any(test, debug_assertions)))]
    let _ = steps;
}

/// The steps that this thread took in `work`.
#[cfg(test)]
pub(crate) fn of<T>(work: impl FnOnce() -> T) -> (u64, T) {
    let before = TAKEN.get();
    let done = work();
    (TAKEN.get() - before, done)
}
