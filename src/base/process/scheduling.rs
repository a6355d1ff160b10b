//! Runs long work so that client-serving threads can preempt it.
//!
//! Linux lets a running thread finish its time slice, a millisecond or more, before one that has
//! just woken up gets its processor. Since 6.12 a thread may ask for a longer slice: it keeps its
//! share of the processor, but threads with shorter slices interrupt it at once. Older kernels
//! ignore the request.

use std::time::Duration;

/// Runs `work` on this thread, and lets other threads interrupt it sooner. Threads that it starts
/// inherit that. The work begins some 0.1 ms later, or 1 ms when all processors are busy.
pub fn in_background<T>(work: impl FnOnce() -> T) -> T {
    /// Any slice above the default of a few milliseconds would do.
    const LONG_SLICE_NANOS: u64 = 20_000_000;
    const DEFAULT_SLICE: u64 = 0;
    if platform::set_time_slice(LONG_SLICE_NANOS) {
        // The new slice begins when the thread next wakes. Until then others would wait for a tick,
        // up to 4 ms.
        std::thread::sleep(Duration::from_nanos(1));
    }
    let result = work();
    platform::set_time_slice(DEFAULT_SLICE);
    result
}
