//! The processor time and the memory that this process uses.

use nix::time::{ClockId, clock_gettime};
use std::sync::OnceLock;
use std::time::Duration;

/// Clock ticks per second in `/proc`: fixed by the kernel's interface.
pub const TICKS_PER_SECOND: u64 = 100;

/// The figures of one reading.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessStat {
    /// Processor time used so far, user and system, in ticks.
    pub cpu_ticks: u64,
    /// When the process started, in ticks since boot.
    pub start_ticks: u64,
    /// Size of the address space in bytes.
    pub virtual_bytes: u64,
    /// Resident memory in bytes.
    pub resident_bytes: u64,
}

impl ProcessStat {
    /// Processor time used so far, user and system.
    pub fn cpu_time(&self) -> Duration {
        Duration::from_millis(self.cpu_ticks.saturating_mul(1000 / TICKS_PER_SECOND))
    }

    /// Reads the figures of this process. Returns `None` if the system does not report them.
    pub fn read() -> Option<Self> {
        crate::process_stat()
    }

    /// Reads the figures on any system. The time of the first reading stands in for the start of
    /// the process, and a size that is unknown is 0.
    pub(crate) fn from_clocks(uptime: Duration) -> Option<Self> {
        static FIRST_READING: OnceLock<Duration> = OnceLock::new();
        let ticks = |time: Duration| {
            u64::try_from(time.as_millis()).ok().map(|millis| millis / (1000 / TICKS_PER_SECOND))
        };
        let memory = memory_stats::memory_stats();
        Some(ProcessStat {
            cpu_ticks: ticks(clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID).ok()?.into())?,
            start_ticks: ticks(*FIRST_READING.get_or_init(|| uptime))?,
            virtual_bytes: memory.map_or(0, |memory| memory.virtual_mem as u64),
            resident_bytes: memory.map_or(0, |memory| memory.physical_mem as u64),
        })
    }
}
