//! `/stacksz` and `/debug/vars`: diagnostics of the process.

use nats_base::config::cli::redact_arguments;
use nats_base::process::allocator::Heap;
use nats_base::process::usage::ProcessStat;
use parser::compat::json_write;
use platform::{Thread, threads};
use serde::Serialize;
use std::fmt::Write;

/// Lists the threads of the process in place of the Go server's goroutines. Each thread gets a
/// paragraph with its id, state, name and, if available, the kernel function in which it waits.
pub(crate) fn stacks() -> Vec<u8> {
    let mut out = String::new();
    for Thread { id, name, state, wait } in threads() {
        let wait = if wait.is_empty() { wait } else { format!("\n\t{wait}") };
        let written = writeln!(out, "thread {id} [{state}]:\n{name}{wait}\n");
        debug_assert!(written.is_ok(), "a string accepts every write");
    }
    if out.is_empty() {
        out.push_str("threads are not visible: the server needs the /proc of Linux\n");
    }
    out.into_bytes()
}

/// The number of size classes in which the Go runtime counts allocations.
const SIZE_CLASSES: usize = 61;
/// How many pauses of the garbage collector the Go runtime remembers.
const PAUSES: usize = 256;

/// Memory statistics under the Go runtime's names, which scrapers expect. The values come from the
/// allocator, or else from the operating system. Garbage collector values are zero.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct MemoryStatistics {
    alloc: u64,
    total_alloc: u64,
    sys: u64,
    lookups: u64,
    mallocs: u64,
    frees: u64,
    heap_alloc: u64,
    heap_sys: u64,
    heap_idle: u64,
    heap_inuse: u64,
    heap_released: u64,
    heap_objects: u64,
    stack_inuse: u64,
    stack_sys: u64,
    #[serde(rename = "MSpanInuse")]
    span_inuse: u64,
    #[serde(rename = "MSpanSys")]
    span_sys: u64,
    #[serde(rename = "MCacheInuse")]
    cache_inuse: u64,
    #[serde(rename = "MCacheSys")]
    cache_sys: u64,
    buck_hash_sys: u64,
    #[serde(rename = "GCSys")]
    gc_sys: u64,
    other_sys: u64,
    #[serde(rename = "NextGC")]
    next_gc: u64,
    #[serde(rename = "LastGC")]
    last_gc: u64,
    pause_total_ns: u64,
    pause_ns: Vec<u64>,
    pause_end: Vec<u64>,
    #[serde(rename = "NumGC")]
    num_gc: u32,
    #[serde(rename = "NumForcedGC")]
    num_forced_gc: u32,
    #[serde(rename = "GCCPUFraction")]
    gc_cpu_fraction: f64,
    #[serde(rename = "EnableGC")]
    enable_gc: bool,
    #[serde(rename = "DebugGC")]
    debug_gc: bool,
    by_size: Vec<SizeClass>,
}

/// Allocations of one size.
#[derive(Clone, Copy, Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct SizeClass {
    size: u32,
    mallocs: u64,
    frees: u64,
}

/// The command line, without secrets.
pub(crate) fn arguments() -> Vec<String> {
    let mut arguments: Vec<String> =
        std::env::args_os().map(|a| a.to_string_lossy().into_owned()).collect();
    redact_arguments(&mut arguments);
    arguments
}

fn memory() -> MemoryStatistics {
    let resident = ProcessStat::read().map_or(0, |stat| stat.resident_bytes);
    let heap = Heap::read();
    let in_use = heap.map_or(resident, |heap| heap.in_use);
    let obtained = heap.map_or(resident, |heap| heap.obtained);
    MemoryStatistics {
        alloc: in_use,
        sys: resident,
        heap_alloc: in_use,
        heap_sys: obtained,
        heap_idle: heap.map_or(0, |heap| heap.free()),
        heap_inuse: in_use,
        pause_ns: vec![0; PAUSES],
        pause_end: vec![0; PAUSES],
        by_size: vec![SizeClass::default(); SIZE_CLASSES],
        ..MemoryStatistics::default()
    }
}

/// The variables as the system account's service shows them.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Expvarz {
    memstats: MemoryStatistics,
    cmdline: Vec<String>,
}

/// Takes the snapshot.
pub(crate) fn expvarz() -> Expvarz {
    Expvarz { memstats: memory(), cmdline: arguments() }
}

/// The document at `/debug/vars`, in its own layout: one line per variable.
pub(crate) fn vars() -> Vec<u8> {
    let arguments = arguments();
    let memory = memory();
    // Plain structures in memory always serialise.
    let value = |json: serde_json::Result<Vec<u8>>| json.unwrap_or_default();
    let mut out = b"{\n\"cmdline\": ".to_vec();
    out.extend(value(json_write::to_vec(&arguments)));
    out.extend_from_slice(b",\n\"memstats\": ");
    out.extend(value(json_write::to_vec(&memory)));
    out.extend_from_slice(b"\n}\n");
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_calling_thread_is_listed() {
        let text = String::from_utf8(stacks()).expect("text");
        let expected = if platform::is_portable() { "not visible" } else { "[running]:" };
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn variables_are_json_with_command_line_and_memory() {
        let vars: serde_json::Value = serde_json::from_slice(&vars()).expect("JSON");
        assert!(vars["cmdline"][0].is_string());
        assert!(vars["memstats"]["HeapAlloc"].as_u64().is_some_and(|n| n > 0));
    }
}
