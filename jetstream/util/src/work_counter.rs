//! Counts the work of a turn, so that tests can bound it without looking at a clock.
//!
//! A step is one round of a loop whose length a client decides: a comparison of two subjects, a
//! byte of a header, a record of a block, a call of the disk. Every such loop must report its
//! iterations here. Release builds count nothing.

thread_local! {
    static TAKEN: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Records that this thread has taken `steps` steps.
#[inline(always)]
pub fn count(steps: usize) {
    if cfg!(debug_assertions) {
        TAKEN.set(TAKEN.get().saturating_add(steps as u64));
    }
}

/// Runs `work`, and returns the number of steps that this thread took, with the result of `work`.
///
/// # Panics
/// If the build has no debug assertions. Such a build counts nothing, so every bound would hold.
pub fn of<T>(work: impl FnOnce() -> T) -> (u64, T) {
    if !cfg!(debug_assertions) {
        panic!("release builds count no steps; use `--profile sweep`");
    }
    let before = TAKEN.get();
    let done = work();
    (TAKEN.get() - before, done)
}
