//! Information about this process from `/proc/self`.

use crate::{ProcessStat, Thread};
use nix::unistd::{SysconfVar, sysconf};
use std::fs;
use std::ops::Range;

/// Reads `/proc/self/stat`, which stays readable for hardened services. Without that file, only
/// the processor time is known.
pub fn process_stat() -> Option<ProcessStat> {
    match fs::read_to_string("/proc/self/stat") {
        Ok(stat) => parse_stat(&stat, page_bytes()),
        Err(_) => ProcessStat::from_clocks(super::uptime()?),
    }
}

fn parse_stat(stat: &str, page_bytes: u64) -> Option<ProcessStat> {
    // The second field is the command in parentheses and may itself hold spaces.
    let (_, rest) = stat.rsplit_once(')')?;
    let fields: Vec<&str> = rest.split_ascii_whitespace().collect();
    let field = |at: usize| fields.get(at)?.parse::<u64>().ok();
    Some(ProcessStat {
        cpu_ticks: field(11)?.saturating_add(field(12)?),
        start_ticks: field(19)?,
        virtual_bytes: field(20)?,
        resident_bytes: field(21)?.saturating_mul(page_bytes),
    })
}

fn page_bytes() -> u64 {
    let size = sysconf(SysconfVar::PAGE_SIZE).ok().flatten();
    size.and_then(|size| u64::try_from(size).ok()).unwrap_or(4096)
}

/// The threads of the process by number; none where `/proc` is not mounted.
pub fn threads() -> Vec<Thread> {
    let mut ids: Vec<u64> = fs::read_dir("/proc/self/task")
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .collect();
    ids.sort_unstable();

    let look_at = |id: u64| {
        // A thread may exit while it is being inspected.
        let read = |file: &str| {
            let text = fs::read_to_string(format!("/proc/self/task/{id}/{file}"));
            text.map(|t| t.trim().to_owned()).unwrap_or_default()
        };
        let state = read("stat")
            .rsplit_once(')')
            .and_then(|(_, rest)| rest.trim_start().chars().next())
            .map_or("unknown", state_name);
        let wait = Some(read("wchan")).filter(|wait| wait != "0").unwrap_or_default();
        Thread { id, name: read("comm"), state, wait }
    };
    ids.into_iter().map(look_at).collect()
}

fn state_name(letter: char) -> &'static str {
    match letter {
        'R' => "running",
        'S' => "sleeping",
        'D' => "waiting for disk",
        'T' | 't' => "stopped",
        _ => "unknown",
    }
}

/// The name of a thread of this process; `None` if the thread has ended.
pub fn thread_name(id: i32) -> Option<String> {
    let name = fs::read_to_string(format!("/proc/self/task/{id}/comm")).ok()?;
    Some(name.trim_end().to_owned())
}

/// The addresses of the code of the loaded libraries whose file names begin with one of `prefixes`.
pub fn library_code(prefixes: &[&str]) -> Vec<Range<usize>> {
    let maps = fs::read_to_string("/proc/self/maps").unwrap_or_default();
    let code = maps.lines().filter_map(|line| {
        let mut words = line.split_ascii_whitespace();
        let (start, end) = words.next()?.split_once('-')?;
        let is_code = words.next()?.contains('x');
        let name = words.nth(3)?.rsplit('/').next()?;
        let number = |text| usize::from_str_radix(text, 16).ok();
        let is_wanted = is_code && prefixes.iter().any(|library| name.starts_with(library));
        is_wanted.then_some(number(start)?..number(end)?)
    });
    code.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAT: &str = "42 (nats (x) server) S 1 42 42 0 -1 4194560 100 0 0 0 250 50 0 0 20 0 8 0 \
                        1000 123456789 2048 18446744073709551615 1 1 0 0 0 0 0 0 0 0 0 0 17 1 0 0";

    #[test]
    fn stat_is_read_past_a_command_with_spaces_and_parentheses() {
        let expected = ProcessStat {
            cpu_ticks: 300,
            start_ticks: 1000,
            virtual_bytes: 123_456_789,
            resident_bytes: 2048 * 4096,
        };
        assert_eq!(parse_stat(STAT, 4096), Some(expected));
        assert_eq!(parse_stat("42 (x) S 1 2", 4096), None);
        assert_eq!(parse_stat("", 4096), None);
    }

    #[test]
    fn the_linux_and_portable_process_stats_both_match_vm_rss() {
        let status = fs::read_to_string("/proc/self/status").expect("proc is mounted");
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).expect("a line");
        let kib = line.split_whitespace().next().and_then(|kib| kib.parse::<u64>().ok());
        for stat in [process_stat(), crate::portable::process_stat()] {
            let resident = stat.expect("proc is mounted").resident_bytes;
            // Other tests of this process allocate meanwhile.
            assert!(resident.abs_diff(kib.expect("a number") * 1024) < 64 << 20);
        }
    }

    #[test]
    fn the_portable_fallback_reports_the_same_cpu_time_as_proc() {
        let read = || process_stat().expect("proc is mounted").cpu_ticks;
        while read() < 10 {}
        let before = read();
        let found = crate::portable::process_stat().expect("clocks");
        let after = read();
        // `/proc` rounds user and system time down separately.
        assert!((before - 2..=after + 2).contains(&found.cpu_ticks), "{before} {found:?} {after}");
    }
}
