//! The process's processor and memory usage, as `/varz` and the server statistics show it.
//!
//! The driver calls [`CpuMeter::sample`] about once a second; readers take the last figure.

pub use platform::{ProcessStat, uptime};

use platform::TICKS_PER_SECOND;
use std::time::Duration;

/// Computes the CPU load from successive readings. The first result covers the whole life of the
/// process, and each later result covers the time since the previous reading.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuMeter {
    last_ticks: u64,
    last_seconds: u64,
    permille: u64,
}

impl CpuMeter {
    /// Takes a reading made `uptime` after boot. Readings within the same second leave the figure
    /// as it was.
    pub fn sample(&mut self, stat: &ProcessStat, uptime: Duration) {
        let seconds = uptime.as_secs().saturating_sub(stat.start_ticks / TICKS_PER_SECOND);
        let elapsed = seconds.saturating_sub(self.last_seconds);
        let used = stat.cpu_ticks.saturating_sub(self.last_ticks);
        self.last_ticks = stat.cpu_ticks;
        self.last_seconds = seconds;
        if let Some(permille) = (used.saturating_mul(1000) / TICKS_PER_SECOND).checked_div(elapsed)
        {
            self.permille = permille;
        }
    }

    /// Load in percent of one processor, with one decimal.
    pub fn percent(&self) -> f64 {
        let permille = u32::try_from(self.permille).unwrap_or(u32::MAX);
        f64::from(permille) / 10.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_usage_is_measured_since_the_previous_sample() {
        let mut meter = CpuMeter::default();
        let stat = |cpu_ticks| ProcessStat { cpu_ticks, start_ticks: 1000, ..Default::default() };
        // Started 10 s after boot; 3 s of processor time in the first 10 s.
        meter.sample(&stat(300), Duration::from_secs(20));
        assert_eq!(meter.percent(), 30.0);
        meter.sample(&stat(450), Duration::from_secs(21));
        assert_eq!(meter.percent(), 150.0);
        meter.sample(&stat(450), Duration::from_secs(21));
        assert_eq!(meter.percent(), 150.0, "no time has passed");
        meter.sample(&stat(450), Duration::from_secs(22));
        assert_eq!(meter.percent(), 0.0);
    }
}
