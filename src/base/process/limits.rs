//! Limits of the process and the size of the machine.

use std::io;
use std::os::fd::RawFd;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// The open-files limit after [`raise_open_files`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenFiles {
    /// How many descriptors the process may hold.
    pub soft: u64,
    /// The value up to which an unprivileged process may raise the soft limit.
    pub hard: u64,
}

/// Raises the soft limit on open files as far as the system allows.
///
/// # Errors
/// The limit cannot be read or set, as in some sandboxes. The server then continues with its
/// current limit.
pub fn raise_open_files() -> io::Result<OpenFiles> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let highest = platform::max_open_files().map_or(hard, |max| max.min(hard));
    if soft < highest {
        setrlimit(Resource::RLIMIT_NOFILE, highest, hard)?;
    }
    Ok(OpenFiles { soft: soft.max(highest), hard })
}

/// Returns the number of open descriptors and their limit, or `None` if the system does not report
/// them.
pub fn open_files() -> Option<(u64, u64)> {
    let open = platform::open_descriptors()?;
    let (soft, _) = getrlimit(Resource::RLIMIT_NOFILE).ok()?;
    Some((open, soft))
}

/// The descriptors that clients may not use. They are reserved for stream files, which are opened
/// on demand, logs, configuration files and monitoring responses.
const KEPT_FROM_CLIENTS: u64 = 48;
/// The descriptors that monitoring connections may not use.
const KEPT_FROM_MONITORING: u64 = 32;

/// Returns the lowest descriptor number denied to clients, and the lowest denied to monitoring
/// connections.
pub fn kept_descriptors() -> (RawFd, RawFd) {
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft);
    let first = |kept: u64| RawFd::try_from(limit - kept.min(limit / 2)).unwrap_or(RawFd::MAX);
    (first(KEPT_FROM_CLIENTS), first(KEPT_FROM_MONITORING))
}

/// The machine's memory in bytes; 0 when unknown.
pub(crate) fn total_memory_bytes() -> u64 {
    platform::memory_bytes().unwrap_or(0)
}

/// Returns the memory that the process may use, in bytes: the machine's memory, or the limit of the
/// process's container or service. Returns 0 if the size is unknown.
pub fn usable_memory_bytes() -> u64 {
    let limit = platform::memory_limit_bytes();
    let total = total_memory_bytes();
    match limit {
        Some(limit) if total == 0 || limit < total => limit,
        _ => total,
    }
}

/// A value of `GOMEMLIMIT` that is not a size.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a size such as 512MiB")]
pub struct MemoryLimitError(String);

/// Parses the value of `GOMEMLIMIT`: bytes with an optional unit from `B` to `TiB`, or `off`, for
/// which it returns `None`.
///
/// # Errors
/// The value has another form.
pub fn parse_go_memory_limit(value: &str) -> Result<Option<u64>, MemoryLimitError> {
    if value.is_empty() || value == "off" {
        return Ok(None);
    }
    let digits = value.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let units = [("", 0), ("B", 0), ("KiB", 10), ("MiB", 20), ("GiB", 30), ("TiB", 40)];
    let unit = units.into_iter().find(|(unit, _)| value.strip_prefix(digits) == Some(unit));
    let bytes = unit.and_then(|(_, shift)| digits.parse::<u64>().ok()?.checked_mul(1 << shift));
    bytes.map(Some).ok_or_else(|| MemoryLimitError(value.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_files_are_raised_to_the_hard_limit() {
        let limit = raise_open_files().expect("raising to the hard limit is always allowed");
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("read");
        assert_eq!((soft, hard), (limit.soft, limit.hard));
        assert!(soft >= hard.min(platform::max_open_files().unwrap_or(u64::MAX)));
    }

    #[test]
    fn gomemlimit_accepts_only_bytes_and_binary_units() {
        let valid = [("1024", 1 << 10), ("5B", 5), ("256MiB", 256 << 20), ("2TiB", 2 << 40)];
        for (value, bytes) in valid {
            assert_eq!(parse_go_memory_limit(value), Ok(Some(bytes)), "{value}");
        }
        assert_eq!(parse_go_memory_limit("off"), Ok(None));
        for value in ["1GB", "1.5GiB", "MiB", "-1", "1 GiB", "99999999999TiB"] {
            assert!(parse_go_memory_limit(value).is_err(), "{value}");
        }
    }

    #[test]
    fn open_files_are_counted() {
        let _one_more = tempfile::tempfile().expect("a file");
        let (open, max) = open_files().expect("known");
        assert!(open >= 1 && open < max);
    }

    #[test]
    fn the_machine_has_memory() {
        assert!(usable_memory_bytes() <= total_memory_bytes());
        assert!(total_memory_bytes() > 1 << 20);
    }
}
