//! Simulates a full disk without privileges, by limiting the size of a running process's files.
//!
//! A write then fails with `EFBIG`, not `ENOSPC`. The server treats that error as a disk failure,
//! and asks for a restart.
#![expect(unsafe_code, reason = "nix has no prlimit, and no safe way to ignore a signal")]

/// Lets the servers that start from now on survive the signal that comes with a refused write.
pub fn survive_limits() {
    // SAFETY: ignoring a signal installs no handler.
    let before = unsafe { libc::signal(libc::SIGXFSZ, libc::SIG_IGN) };
    assert_ne!(before, libc::SIG_ERR);
}

/// Makes every write of a process to a file fail, or allows writes again.
#[cfg(target_os = "linux")]
pub fn forbid_writes(pid: u32, is_forbidden: bool) {
    use nix::sys::resource::{Resource, getrlimit};
    let (usual, rlim_max) =
        getrlimit(Resource::RLIMIT_FSIZE).expect("the limit that was inherited");
    let limit = libc::rlimit { rlim_cur: if is_forbidden { 0 } else { usual }, rlim_max };
    let pid = pid.try_into().expect("a process id");
    // SAFETY: `limit` outlives the call, and the pointer for the old limit may be null.
    let result = unsafe { libc::prlimit(pid, libc::RLIMIT_FSIZE, &limit, std::ptr::null_mut()) };
    assert_eq!(result, 0, "{}", std::io::Error::last_os_error());
}

/// Only Linux can change the limits of another process.
#[cfg(not(target_os = "linux"))]
pub fn forbid_writes(_pid: u32, _is_forbidden: bool) {
    println!("this system cannot fill a disk: the fault is skipped");
}
