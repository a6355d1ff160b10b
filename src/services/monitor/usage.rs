//! Processor and memory use as monitoring shows them, measured on demand.

use nats_base::process::usage::{CpuMeter, ProcessStat, uptime};
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// The CPU load is not recomputed if the last reading is more recent than this.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// A sample of the process's resource usage.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct UsageSample {
    /// Percent of one processor, to one decimal, since the previous sample or the start.
    pub cpu_percent: f64,
    /// The resident memory, or 0 if the operating system does not report it.
    pub resident_bytes: u64,
}

/// The meter behind `cpu` and `mem`.
///
/// The Go server samples every second in the background. This server takes a sample only on
/// request, at most once a second, so that an idle server stays asleep.
#[derive(Default)]
pub struct Usage(Mutex<Meter>);

#[derive(Default)]
struct Meter {
    cpu: CpuMeter,
    sampled: Option<Instant>,
}

impl Usage {
    /// Returns the process's current resource usage.
    pub fn look(&self, now: Instant) -> UsageSample {
        let Some(stat) = ProcessStat::read() else { return UsageSample::default() };
        let mut meter = self.0.lock();
        let due = meter.sampled.is_none_or(|at| now.duration_since(at) >= SAMPLE_INTERVAL);
        if due && let Some(uptime) = uptime() {
            meter.cpu.sample(&stat, uptime);
            meter.sampled = Some(now);
        }
        UsageSample { cpu_percent: meter.cpu.percent(), resident_bytes: stat.resident_bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_usage_is_cached_for_one_second() {
        let usage = Usage::default();
        let now = Instant::now();
        let first = usage.look(now);
        assert!(first.resident_bytes > 0);
        let second = usage.look(now + Duration::from_millis(999));
        assert_eq!(first.cpu_percent, second.cpu_percent);
    }
}
