//! On a slow disk, lets the writes of concurrent clients share one sync.
//!
//! A job takes only the writes that have arrived when it begins. Without a pause, the first client
//! to return after a sync would begin the next one alone, and each of the others would wait for two
//! syncs, or for three behind the job of another stream. So small writes are held back while a sync
//! runs, and then for as long as further writes keep arriving, up to a quarter of a sync.
//!
//! Only the writes of a [`Crowd`] are held back. Any other write is served soonest if it joins the
//! journal's next frame at once, because no later write would have to wait for its job.
//!
//! Invariant: nothing is held back on a fast disk, or for a client that writes alone.

use jetstream_util::time::Instant;
use std::time::Duration;

/// A pause that is a fraction of a faster sync would end before any client has returned.
const SLOW_SYNC: Duration = Duration::from_millis(2);
/// A longer sync counts as this long, so that a disk that has hung causes no long pause.
const LONGEST_SYNC: Duration = Duration::from_millis(100);
/// The pause ends when no write has arrived for the time of a sync divided by this value.
const QUIET_SHARES: u32 = 10;
/// The pause takes at most the time of a sync divided by this value.
const PAUSE_SHARES: u32 = 4;
/// A sync that takes this many times as long as usual holds back nothing any more, because only
/// its own file may be slow.
const OVERDUE_FACTOR: u32 = 2;

/// Tracks whether the writes of one stream or log usually meet each other.
#[derive(Default, Debug)]
pub struct Crowd {
    /// Rises with each sync that has had company, and falls with each other sync.
    level: u8,
    has_several: bool,
}

impl Crowd {
    const CROWDED: u8 = 3;
    const HIGHEST: u8 = 2 * Crowd::CROWDED;

    /// Returns whether [`Gathering`] applies.
    pub fn is_crowded(&self) -> bool {
        self.level >= Crowd::CROWDED
    }

    /// Records that a sync of so many writes has begun.
    pub fn began(&mut self, writes: u64) {
        self.has_several = writes > 1;
    }

    /// Records the end of that sync, and whether a write has arrived meanwhile.
    pub fn ended(&mut self, is_behind: bool) {
        self.level = if self.has_several || is_behind {
            Crowd::HIGHEST.min(self.level + 1)
        } else {
            self.level.saturating_sub(1)
        };
    }
}

/// Decides when the next sync of small writes begins.
#[derive(Default, Debug)]
pub struct Gathering {
    /// The usual time of a sync. It falls at once, and rises slowly.
    sync_time: Duration,
    /// When the latest sync began, until it has ended.
    running_since: Option<Instant>,
    ended_at: Instant,
    /// Whether a write has arrived since the last call of [`Gathering::holds`].
    has_news: bool,
    /// When the first and the last of the writes that are held back arrived.
    arrivals: Option<(Instant, Instant)>,
    /// Whether a write for the next sync has arrived during a sync, or after another write.
    has_company: bool,
    /// The same for the writes of the last sync, whose clients are about to return.
    had_company: bool,
    holds_until: Option<Instant>,
}

impl Gathering {
    /// Returns whether syncs take so long that writes may be held back.
    pub fn is_slow(&self) -> bool {
        self.sync_time >= SLOW_SYNC
    }

    /// Records that a write of a crowd needs a sync.
    pub fn arrived(&mut self) {
        self.has_news = true;
    }

    /// Returns whether the writes that have arrived must wait. If so, ask again at the
    /// [`Gathering::deadline`] and after a sync has ended.
    pub fn holds(&mut self, now: Instant) -> bool {
        if std::mem::take(&mut self.has_news) && self.is_slow() {
            self.has_company |= self.running_since.is_some() || self.arrivals.is_some();
            self.arrivals = Some((self.arrivals.map_or(now, |(first, _)| first), now));
        }

        self.holds_until = self.end_of_pause().filter(|end| now < *end);
        if self.holds_until.is_none() && self.arrivals.take().is_some() {
            self.had_company = std::mem::take(&mut self.has_company);
        }
        self.holds_until.is_some()
    }

    fn end_of_pause(&self) -> Option<Instant> {
        let (first, last) = self.arrivals.filter(|_| self.is_slow())?;
        if let Some(began) = self.running_since {
            return Some(began.saturating_add(self.sync_time * OVERDUE_FACTOR));
        }
        let after =
            |at: Instant, shares| at.max(self.ended_at).saturating_add(self.sync_time / shares);
        (self.has_company || self.had_company)
            .then(|| after(last, QUIET_SHARES).min(after(first, PAUSE_SHARES)))
    }

    /// Returns until when the last call of [`Gathering::holds`] has held writes back.
    pub fn deadline(&self) -> Option<Instant> {
        self.holds_until
    }

    /// Records that a sync with small writes of a crowd has begun.
    pub fn began(&mut self, now: Instant) {
        self.running_since = Some(now);
    }

    /// Records the end of any small sync, which began at `began`. Writes that have shared a sync may each
    /// report it.
    pub fn ended(&mut self, began: Instant, now: Instant) {
        self.running_since.take_if(|latest| *latest == began);
        if std::mem::replace(&mut self.ended_at, now) != now {
            let took = now.saturating_since(began).min(LONGEST_SYNC);
            self.sync_time = took.min(self.sync_time + took.saturating_sub(self.sync_time) / 8);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(micros: i64) -> Instant {
        Instant::from_nanos(micros * 1_000)
    }

    /// Returns the state after syncs of `micros` each, of which the last has ended at time zero.
    fn after_syncs_of(micros: i64) -> Gathering {
        let mut gathering = Gathering { sync_time: Duration::MAX / 8, ..Gathering::default() };
        gathering.ended_at = at(-micros);
        gathering.ended(at(-micros), at(0));
        gathering
    }

    fn arrive(gathering: &mut Gathering, micros: i64) -> Option<Instant> {
        gathering.arrived();
        gathering.holds(at(micros));
        gathering.deadline()
    }

    #[test]
    fn a_lone_client_never_waits() {
        let mut gathering = after_syncs_of(10_000);
        for start in [100, 10_200, 20_300] {
            assert_eq!(arrive(&mut gathering, start), None);
            gathering.began(at(start));
            gathering.ended(at(start), at(start + 10_000));
        }
    }

    #[test]
    fn nothing_waits_on_a_fast_disk_even_after_one_slow_sync() {
        let mut gathering = after_syncs_of(100);
        gathering.ended(at(0), at(10_000));
        gathering.began(at(10_000));
        assert_eq!(arrive(&mut gathering, 10_010), None);
    }

    #[test]
    fn a_write_waits_for_the_running_sync_and_then_for_the_clients_that_return() {
        let mut gathering = after_syncs_of(10_000);
        gathering.began(at(0));
        assert_eq!(arrive(&mut gathering, 500), Some(at(20_000)));
        gathering.ended(at(0), at(10_000));
        assert!(gathering.holds(at(10_999)));
        assert_eq!(arrive(&mut gathering, 10_999), Some(at(11_999)));
        assert_eq!(arrive(&mut gathering, 11_900), Some(at(12_500)), "the pause is bounded");
        assert!(!gathering.holds(at(12_500)));
    }

    #[test]
    fn a_client_that_is_left_alone_waits_only_once_more() {
        let mut gathering = Gathering { had_company: true, ..after_syncs_of(10_000) };
        assert_eq!(arrive(&mut gathering, 100), Some(at(1_100)));
        assert!(!gathering.holds(at(1_100)));
        gathering.began(at(1_100));
        gathering.ended(at(1_100), at(11_100));
        assert_eq!(arrive(&mut gathering, 11_200), None);
    }

    #[test]
    fn the_pause_after_a_sync_of_an_hour_is_short() {
        const HOUR: i64 = 3_600_000_000;
        let mut gathering = Gathering { had_company: true, ..after_syncs_of(100) };
        gathering.ended(at(0), at(HOUR));
        assert!(arrive(&mut gathering, HOUR) < Some(at(HOUR + 2_000)));
    }

    #[test]
    fn a_sync_that_hangs_holds_back_no_other_write() {
        let mut gathering = after_syncs_of(10_000);
        gathering.began(at(0));
        assert_eq!(arrive(&mut gathering, 20_000), None);
    }
}
