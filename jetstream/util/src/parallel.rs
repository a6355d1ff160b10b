//! Runs independent work in parallel on the driver's threads, because this crate has no threads.

use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A parallel for loop: calls the function with each index below the count, on any threads, and
/// returns when all calls are done. Calls may nest.
pub type ParallelFor = Arc<dyn Fn(usize, &(dyn Fn(usize) + Sync)) + Send + Sync>;

/// A [`ParallelFor`] that makes the calls in order on the caller's thread.
pub fn in_turn() -> ParallelFor {
    Arc::new(|count, call| (0..count).for_each(call))
}

/// Runs calls on at most half of the processors, so that the others are free for clients.
pub fn on_half(parallel_for: &ParallelFor) -> ParallelFor {
    let parallel_for = parallel_for.clone();
    Arc::new(move |count, call| {
        let next = AtomicUsize::new(0);
        parallel_for(processors().div_ceil(2).min(count), &|_| {
            while let at = next.fetch_add(1, Ordering::Relaxed)
                && at < count
            {
                call(at);
            }
        });
    })
}

/// Returns the number of processors. The query takes a dozen system calls.
fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Maps `items` in parallel, keeping their order.
pub fn all_of<T: Sync, R: Send>(
    parallel_for: &ParallelFor,
    items: &[T],
    make: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    let made: Vec<Mutex<Option<R>>> = items.iter().map(|_| Mutex::new(None)).collect();
    parallel_for(items.len(), &|at| {
        let result = make(&items[at]);
        *made[at].lock() = Some(result);
    });
    made.into_iter().map(|made| made.into_inner().expect("all calls were made")).collect()
}

/// Like `all_of`, for CPU-bound work: uses at most one thread per processor, since more would only
/// evict each other's caches.
pub fn all_computed<T: Sync, R: Send>(
    parallel_for: &ParallelFor,
    items: &[T],
    make: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    if items.is_empty() {
        return Vec::new();
    }
    let next = AtomicUsize::new(0);
    let lanes: Vec<()> = vec![(); processors().min(items.len())];
    let made = all_of(parallel_for, &lanes, |()| {
        let mut made = Vec::new();
        while let at = next.fetch_add(1, Ordering::Relaxed)
            && let Some(item) = items.get(at)
        {
            made.push((at, make(item)));
        }
        made
    });
    let mut made: Vec<(usize, R)> = made.into_iter().flatten().collect();
    made.sort_unstable_by_key(|(at, _)| *at);
    made.into_iter().map(|(_, made)| made).collect()
}
