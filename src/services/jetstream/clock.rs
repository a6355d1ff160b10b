//! The time that the shards use: the wall clock, or the cluster's time if the wall clock is wrong.

use cluster::shard::ServerShard;
use jetstream_util::clock::{ClockCorrection, WallClock};
use jetstream_util::time::Timestamp;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Returns the time of the wall clock, without a correction.
pub(super) fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::from_nanos(i64::try_from(since.as_nanos()).unwrap_or(i64::MAX))
}

/// The clock of one shard. Clones share the correction.
#[derive(Clone)]
pub(super) struct Clock {
    started: Instant,
    correction: Arc<ClockCorrection>,
    steps: WallClock,
}

impl Clock {
    pub(super) fn start() -> Clock {
        let steps = WallClock::new(now(), Duration::ZERO);
        Clock { started: Instant::now(), correction: Arc::default(), steps }
    }

    /// Returns the current time, without telling the engine of a step.
    pub(super) fn peek(&self) -> Timestamp {
        self.correction.apply(now(), self.started.elapsed())
    }

    /// Returns the current time. If the time has stepped, tells the engine first.
    pub(super) fn notify(&mut self, engine: &mut ServerShard) -> Timestamp {
        let steady = self.started.elapsed();
        let time = self.correction.apply(now(), steady);
        if let Some(step) = self.steps.look(time, steady) {
            engine.clock_stepped(step);
        }
        engine.share_time(&self.correction, time, steady);
        time
    }
}
