//! The time slice of a thread, which Linux lets a thread choose since 6.12.

#![expect(unsafe_code, reason = "these two system calls have no safe interface")]

use std::sync::LazyLock;

/// Whether `sched_setattr` may be called. A system call filter, as in hardened systemd units, may
/// kill the process for that call.
static IS_ALLOWED: LazyLock<bool> = LazyLock::new(|| {
    std::fs::read_to_string("/proc/self/status").is_ok_and(|status| is_unfiltered(&status))
});

fn is_unfiltered(status: &str) -> bool {
    status.lines().filter_map(|line| line.strip_prefix("Seccomp:")).all(|mode| mode.trim() == "0")
}

/// The scheduling attributes of the calling thread.
fn attributes() -> Option<libc::sched_attr> {
    // SAFETY: the struct has only integers, and the kernel writes no more than the size that it
    // is told.
    unsafe {
        let mut found: libc::sched_attr = std::mem::zeroed();
        let size = size_of::<libc::sched_attr>();
        (libc::syscall(libc::SYS_sched_getattr, 0, &raw mut found, size, 0) == 0).then_some(found)
    }
}

/// Sets the time slice of the calling thread, where 0 is the default, and keeps the thread's policy
/// and niceness. Returns whether the kernel has accepted the request; a refusal costs only latency.
pub fn set_time_slice(nanos: u64) -> bool {
    // A kernel that does not support custom time slices reports a slice of 0.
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
    fn a_seccomp_filter_is_detected_in_the_process_status() {
        assert!(is_unfiltered("Name:\tx\nSeccomp:\t0\nSeccomp_filters:\t0\n"));
        assert!(!is_unfiltered("Name:\tx\nSeccomp:\t2\nSeccomp_filters:\t1\n"));
    }

    #[test]
    fn setting_and_resetting_the_time_slice_keeps_the_nice_value() {
        let look = || attributes().map(|found| (found.sched_runtime, found.sched_nice));
        if !*IS_ALLOWED {
            return;
        }
        let (slice, nice) = look().expect("attributes");
        // Kernels before 6.12 always report 0.
        let long = if slice == 0 { 0 } else { 20_000_000 };
        set_time_slice(20_000_000);
        assert_eq!(look(), Some((long, nice)));
        set_time_slice(0);
        assert_eq!(look(), Some((slice, nice)));
    }
}
