//! Lets a long computation offer its processor to other threads.
//!
//! Linux does not let a thread that has just had its share interrupt another one, whatever their
//! time slices. If all processors compute, it waits for the next timer tick, up to 4 ms. Long loops
//! therefore call [`offer_processor`]. That changes no result, and does nothing unless the driver
//! runs them in [`paced`].

use std::cell::Cell;
use std::time::{Duration, Instant};

/// How long a thread computes between two offers. One that nobody takes costs less than a
/// microsecond.
const INTERVAL: Duration = Duration::from_micros(50);

thread_local! {
    /// When this thread makes its next offer, while it is paced.
    static NEXT_OFFER: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Runs `work`, whose long loops give way to threads that wait for the processor. The caller must
/// not hold a shard.
pub fn paced<T>(work: impl FnOnce() -> T) -> T {
    let before = NEXT_OFFER.replace(Some(Instant::now()));
    let result = work();
    NEXT_OFFER.set(before);
    result
}

/// [`offer_processor`] for a loop whose rounds are too short to read the clock in each.
#[inline]
pub fn offer_in_round(round: u64) {
    if round.is_multiple_of(32) {
        offer_processor();
    }
}

/// Gives way if this thread is paced, and has not done so lately. Call it every few microseconds.
pub fn offer_processor() {
    let Some(due) = NEXT_OFFER.get() else { return };
    let began = Instant::now();
    if began >= due {
        std::thread::yield_now();
        NEXT_OFFER.set(Some(next_offer(began, Instant::now())));
    }
}

/// On a busy server an offer can cost a whole time slice. So the thread makes none for as long as
/// the last one took, and keeps at least half of its share.
fn next_offer(began: Instant, ended: Instant) -> Instant {
    ended + INTERVAL.max(ended - began)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_paced_thread_makes_offers() {
        paced(|| {
            let first = NEXT_OFFER.get().expect("paced");
            offer_processor();
            assert!(NEXT_OFFER.get() >= Some(first + INTERVAL));
        });
        offer_processor();
        assert_eq!(NEXT_OFFER.get(), None);
    }

    #[test]
    fn an_offer_that_took_long_delays_the_next_one_as_long() {
        let (began, long) = (Instant::now(), Duration::from_millis(20));
        assert_eq!(next_offer(began, began), began + INTERVAL);
        assert_eq!(next_offer(began, began + long), began + 2 * long);
    }
}
