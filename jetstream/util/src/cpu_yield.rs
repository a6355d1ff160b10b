//! Lets a long computation offer its processor to other threads.
//!
//! On Linux, a thread that wakes up after it has recently used its share of the processor cannot
//! preempt a running thread, regardless of their time slices. If all processors are busy, the woken
//! thread waits for the next timer tick, which takes up to 4 ms. Long loops therefore call
//! [`offer_processor`]. The call changes no result, and does nothing unless the driver runs the
//! loop in [`paced`].

use std::cell::Cell;
use std::time::{Duration, Instant};

/// How long a thread computes between two offers. An offer that no other thread accepts costs less
/// than a microsecond.
const INTERVAL: Duration = Duration::from_micros(50);

thread_local! {
    /// When this thread makes its next offer, while it is paced.
    static NEXT_OFFER: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Runs `work`, and makes its long loops yield to threads that wait for the processor. The caller
/// must not hold a shard.
pub fn paced<T>(work: impl FnOnce() -> T) -> T {
    let before = NEXT_OFFER.replace(Some(Instant::now()));
    let result = work();
    NEXT_OFFER.set(before);
    result
}

/// Like [`offer_processor`], for a loop whose iterations are too short to read the clock in each.
#[inline]
pub fn offer_in_round(round: u64) {
    if round.is_multiple_of(32) {
        offer_processor();
    }
}

/// Yields the processor if this thread is paced and has not yielded recently. Call this every few
/// microseconds.
pub fn offer_processor() {
    let Some(due) = NEXT_OFFER.get() else { return };
    let began = Instant::now();
    if began >= due {
        std::thread::yield_now();
        NEXT_OFFER.set(Some(next_offer(began, Instant::now())));
    }
}

/// Returns the time of the next offer. On a busy server, an offer can cost a whole time slice.
/// After an offer, the thread therefore computes for at least as long as the offer took. The thread
/// thus keeps at least half of its share of the processor.
fn next_offer(began: Instant, ended: Instant) -> Instant {
    ended + INTERVAL.max(ended - began)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_paced_thread_yields_the_processor() {
        paced(|| {
            let first = NEXT_OFFER.get().expect("paced");
            offer_processor();
            assert!(NEXT_OFFER.get() >= Some(first + INTERVAL));
        });
        offer_processor();
        assert_eq!(NEXT_OFFER.get(), None);
    }

    #[test]
    fn slow_yield_delays_the_next_yield_by_its_own_duration() {
        let (began, long) = (Instant::now(), Duration::from_millis(20));
        assert_eq!(next_offer(began, began), began + INTERVAL);
        assert_eq!(next_offer(began, began + long), began + 2 * long);
    }
}
