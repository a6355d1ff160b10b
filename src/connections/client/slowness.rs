//! Counts and logs slow consumers, stalled producers and slow reads.

use super::Client;
use eventloop::{DeadlineAction, Recovery, Stall};
use nats_core::delivery::Kind;
use parser::compat::duration::GoDuration;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A stall is logged if the connection was stalled for this long in total during one read.
const STALL_REPORTED: Duration = Duration::from_millis(5);

impl Client {
    /// Logs a slow consumer whose write deadline passed, and decides whether to retry or close.
    pub fn write_deadline(
        &mut self,
        bytes: usize,
        chunks: usize,
        progress: bool,
    ) -> DeadlineAction {
        let server = self.shared.server.clone();
        let settings = server.settings();
        if self.limits.auth_pending {
            return DeadlineAction::Close;
        }

        let state = if self.slow_consumer { "State" } else { "Detected" };
        log_notice!(
            self.shared,
            "Slow Consumer {state}: WriteDeadline of {} exceeded with {chunks} chunks of {bytes} total bytes.",
            GoDuration(Duration::from_millis(settings.write_deadline_ms))
        );
        server.stats.slow_consumers.count(Kind::Client);
        self.account.slow_consumers.fetch_add(1, Ordering::Relaxed);

        if settings.retry_writes && progress {
            self.slow_consumer = true;
            DeadlineAction::Retry
        } else {
            DeadlineAction::Close
        }
    }

    /// Counts a stall: this client's messages have nearly filled a destination's queue.
    pub fn stalled(&self) {
        self.shared.server.stats.stalled.fetch_add(1, Ordering::Relaxed);
    }

    /// Logs a stall after it has ended.
    pub(crate) fn unstalled(&self, stall: Stall) {
        if let Some(limit) = stall.timed_out {
            let limit = GoDuration(limit);
            log_debug!(self.shared, "Timed out of fast producer stall ({limit})");
        }
        if stall.lasted >= STALL_REPORTED {
            let lasted = GoDuration(to_millis(stall.lasted));
            self.shared.limited_warn(
                "Producer was stalled for a total of %v",
                format_args!("Producer was stalled for a total of {lasted}"),
            );
        }
    }

    /// Logs that a slow consumer has caught up.
    pub fn recovered(&mut self, recovery: Recovery) {
        self.slow_consumer = false;
        let Recovery { took_ms, chunks, bytes } = recovery;
        log_notice!(
            self.shared,
            "Slow Consumer Recovered: Flush took {}.{:03}s with {chunks} chunks of {bytes} total bytes.",
            took_ms / 1000,
            took_ms % 1000
        );
    }

    /// Logs that processing one read took too long.
    pub fn slow_read(&self, took: Duration) {
        log_warn!(self.shared, "Readloop processing time: {}", GoDuration(took));
    }
}

/// Rounds a duration to the nearest millisecond.
fn to_millis(time: Duration) -> Duration {
    let millis = (time + Duration::from_micros(500)).as_millis();
    Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX))
}
