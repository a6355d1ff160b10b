//! Runs long work so that client-serving threads can preempt it.
//!
//! Linux lets a running thread finish its time slice, a millisecond or more, before a thread that
//! has just woken up gets the processor. Since Linux 6.12, a thread may request a longer slice.
//! Such a thread keeps its share of the processor, but threads with shorter slices preempt it
//! immediately. Older kernels ignore the request.

use std::time::Duration;

/// Runs `work` on this thread, and lets other threads preempt it sooner. Threads that `work` starts
/// inherit this setting. The work begins about 0.1 ms later, or 1 ms later if all processors are
/// busy.
pub fn in_background<T>(work: impl FnOnce() -> T) -> T {
    /// Any slice above the default of a few milliseconds would do.
    const LONG_SLICE_NANOS: u64 = 20_000_000;
    const DEFAULT_SLICE: u64 = 0;
    if platform::set_time_slice(LONG_SLICE_NANOS) {
        // The new slice takes effect when the thread next wakes up. Until then, other threads would
        // wait up to 4 ms for a scheduler tick.
        std::thread::sleep(Duration::from_nanos(1));
    }
    let result = work();
    platform::set_time_slice(DEFAULT_SLICE);
    result
}
