//! The time that the shards use: the wall clock, or the cluster's time if the wall clock is wrong,
//! and a monotonic clock.

use cluster::shard::ServerShard;
use jetstream_util::clock::{ClockCorrection, WallClock};
use jetstream_util::time::{Instant, Now, Timestamp};
use std::sync::{Arc, LazyLock};
use std::time::{self, SystemTime, UNIX_EPOCH};

/// The origin of all instants, so that threads can hand over values that contain timers.
static ORIGIN: LazyLock<time::Instant> = LazyLock::new(time::Instant::now);

/// Returns the time of the monotonic clock.
pub(crate) fn steady() -> Instant {
    Instant::from_nanos(0).saturating_add(ORIGIN.elapsed())
}

/// Returns the time of both clocks, without a correction.
pub(super) fn now() -> Now {
    let steady = steady();
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Now { wall: Timestamp::from_nanos(0).saturating_add(since), steady }
}

/// The clock of one shard. Clones share the correction.
#[derive(Clone)]
pub(super) struct Clock {
    correction: Arc<ClockCorrection>,
    steps: WallClock,
}

impl Clock {
    pub(super) fn start() -> Clock {
        Clock { correction: Arc::default(), steps: WallClock::new(now()) }
    }

    /// Returns the current time. If the wall clock has stepped, tells the engine first.
    pub(super) fn notify(&mut self, engine: &mut ServerShard) -> Now {
        let now = self.correction.apply(now());
        if let Some(step) = self.steps.look(now) {
            engine.engine_mut().clock_stepped(step);
        }
        engine.share_time(&self.correction, now);
        now
    }
}
