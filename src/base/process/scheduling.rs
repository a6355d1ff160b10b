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
    if imp::set_slice(LONG_SLICE_NANOS) {
        // The new slice begins when the thread next wakes. Until then others would wait for a tick,
        // up to 4 ms.
        std::thread::sleep(Duration::from_nanos(1));
    }
    let result = work();
    imp::set_slice(DEFAULT_SLICE);
    result
}

#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "these two system calls have no safe interface")]
mod imp {
    use std::sync::LazyLock;

    /// A filter of system calls may kill the process for `sched_setattr`, as those of hardened
    /// systemd units do.
    static IS_ALLOWED: LazyLock<bool> = LazyLock::new(|| {
        std::fs::read_to_string("/proc/self/status").is_ok_and(|status| is_unfiltered(&status))
    });

    fn is_unfiltered(status: &str) -> bool {
        status
            .lines()
            .filter_map(|line| line.strip_prefix("Seccomp:"))
            .all(|mode| mode.trim() == "0")
    }

    /// The scheduling attributes of the calling thread.
    fn attributes() -> Option<libc::sched_attr> {
        // SAFETY: the struct has only integers, and the kernel writes no more than the size that it
        // is told.
        unsafe {
            let mut found: libc::sched_attr = std::mem::zeroed();
            let size = size_of::<libc::sched_attr>();
            (libc::syscall(libc::SYS_sched_getattr, 0, &raw mut found, size, 0) == 0)
                .then_some(found)
        }
    }

    /// Keeps the thread's policy and niceness. Returns whether the kernel has taken the request; a
    /// refusal costs only latency.
    pub(super) fn set_slice(nanos: u64) -> bool {
        // Kernels that ignore the request report no slice.
        let has_slice = |found: &libc::sched_attr| {
            found.sched_policy == libc::SCHED_OTHER as u32 && found.sched_runtime > 0
        };
        if !*IS_ALLOWED {
            return false;
        }
        let Some(mut wanted) = attributes().filter(has_slice) else {
            return false;
        };
        wanted.sched_runtime = nanos;
        // SAFETY: the kernel only reads the struct, whose size it has filled in itself.
        unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const wanted, 0) == 0 }
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn only_a_process_without_a_filter_asks() {
            assert!(is_unfiltered("Name:\tx\nSeccomp:\t0\nSeccomp_filters:\t0\n"));
            assert!(!is_unfiltered("Name:\tx\nSeccomp:\t2\nSeccomp_filters:\t1\n"));
        }

        #[test]
        fn the_slice_is_long_only_meanwhile_and_niceness_stays() {
            let look = || attributes().map(|found| (found.sched_runtime, found.sched_nice));
            if !*IS_ALLOWED {
                return;
            }
            let (slice, nice) = look().expect("attributes");
            // Kernels before 6.12 always report 0.
            let long = if slice == 0 { 0 } else { 20_000_000 };
            assert_eq!(super::super::in_background(look), Some((long, nice)));
            assert_eq!(look(), Some((slice, nice)));
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod imp {
    pub fn set_slice(_: u64) -> bool {
        false
    }
}
