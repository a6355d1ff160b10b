//! The client traffic of the last few minutes, which is recorded so that the status page can show
//! it as soon as the page is opened.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The sampling interval of the counters.
pub const INTERVAL: Duration = Duration::from_secs(2);
/// The number of samples kept: ten minutes.
const KEPT: usize = 300;

/// Messages and bytes received, messages and bytes delivered.
pub(crate) type Counters = [i64; 4];

/// Returns a counter's growth per second, to one decimal.
pub(crate) fn per_second(before: i64, after: i64, passed: Duration) -> f64 {
    // A counter that was reset has not grown.
    #[expect(clippy::cast_precision_loss, reason = "rates are shown with three digits")]
    let grown = after.saturating_sub(before).max(0) as f64;
    (grown * 10.0 / passed.as_secs_f64().max(0.001)).round() / 10.0
}

/// Returns the growth per second of all four counters.
pub(crate) fn rates(before: &Counters, after: &Counters, passed: Duration) -> [f64; 4] {
    std::array::from_fn(|i| per_second(before[i], after[i], passed))
}

/// Rates by the second, oldest first.
#[derive(Default)]
pub struct History(Mutex<PastSamples>);

#[derive(Default)]
struct PastSamples {
    last: Option<(Instant, Counters)>,
    rates: VecDeque<[f64; 4]>,
}

impl History {
    /// Records a sample of the counters.
    pub fn record(&self, now: Instant, counters: Counters) {
        let mut past = self.0.lock();
        if let Some((at, before)) = past.last {
            if past.rates.len() == KEPT {
                past.rates.pop_front();
            }
            past.rates.push_back(rates(&before, &counters, now.saturating_duration_since(at)));
        }
        past.last = Some((now, counters));
    }

    /// The recorded rates per second: messages in, bytes in, messages out and bytes out.
    pub fn rates(&self) -> Vec<[f64; 4]> {
        self.0.lock().rates.iter().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_history_keeps_a_fixed_number_of_rate_samples() {
        let history = History::default();
        let start = Instant::now();
        for n in 0..=2 {
            let counters = [10 * n, 100 * n, 0, 1];
            history.record(start + INTERVAL * u32::try_from(n).unwrap(), counters);
        }
        assert_eq!(history.rates(), [[5.0, 50.0, 0.0, 0.0]; 2]);
        for n in 3..1000 {
            history.record(start + INTERVAL * n, [20, 200, 0, 1]);
        }
        assert_eq!(history.rates(), [[0.0; 4]; KEPT]);
    }

    #[test]
    fn a_decreased_counter_gives_a_rate_of_zero() {
        assert_eq!(per_second(5, 3, INTERVAL), 0.0);
        assert_eq!(per_second(0, 3, Duration::ZERO), 3000.0);
    }
}
