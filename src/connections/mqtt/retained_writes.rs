//! The retained messages that an account's devices have published on this server, and that
//! JetStream has not confirmed yet.
//!
//! A request for a retained message can overtake its write. A new subscription would then get
//! neither the live message nor the retained message, so a subscription waits for the writes that
//! began before it.

use ahash::RandomState;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The maximum wait for a write's reply, because the reply may be lost.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// Beyond this many unconfirmed writes, the oldest write is forgotten. Subscriptions still wait for
/// the later writes, which are queued behind it.
const MAX_WRITES: usize = 16_384;

/// The position of a write in the order of an account's writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WriteId(u64);

/// The unconfirmed writes of one account, each known by its reply subject.
#[derive(Default)]
pub(crate) struct RetainedWrites(Mutex<UnconfirmedWrites>);

/// Both maps hold the same writes.
#[derive(Default)]
struct UnconfirmedWrites {
    last: WriteId,
    in_order: BTreeMap<WriteId, (Instant, Arc<[u8]>)>,
    by_reply: HashMap<Arc<[u8]>, WriteId, RandomState>,
}

impl RetainedWrites {
    /// Records a write that JetStream confirms on `reply`, which no other write uses.
    pub(super) fn begin(&self, reply: &[u8], now: Instant) {
        let reply = Arc::<[u8]>::from(reply);
        let writes = &mut *self.0.lock();
        writes.last.0 += 1;
        writes.by_reply.insert(reply.clone(), writes.last);
        writes.in_order.insert(writes.last, (now, reply));
        writes.forget_old(now);
    }

    /// Ends the write whose reply has arrived on `reply`, if there is one.
    pub(super) fn confirm(&self, reply: &[u8]) {
        let mut writes = self.0.lock();
        if let Some(id) = writes.by_reply.remove(reply) {
            writes.in_order.remove(&id);
        }
    }

    /// The write that began last.
    pub(super) fn last(&self) -> WriteId {
        self.0.lock().last
    }

    /// Whether `id` and all earlier writes are confirmed or abandoned.
    pub(super) fn have_ended(&self, id: WriteId, now: Instant) -> bool {
        let mut writes = self.0.lock();
        writes.forget_old(now);
        writes.in_order.first_key_value().is_none_or(|(oldest, _)| *oldest > id)
    }
}

impl UnconfirmedWrites {
    fn forget_old(&mut self, now: Instant) {
        while let Some((_, (began, reply))) = self.in_order.first_key_value()
            && (self.in_order.len() > MAX_WRITES || now.duration_since(*began) >= MAX_WAIT)
        {
            self.by_reply.remove(reply);
            self.in_order.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subscription_waits_for_earlier_retained_writes_but_not_for_later_ones() {
        let writes = RetainedWrites::default();
        let now = Instant::now();
        writes.begin(b"first", now);
        writes.begin(b"second", now);
        let awaited = writes.last();
        writes.begin(b"later", now);

        writes.confirm(b"second");
        assert!(!writes.have_ended(awaited, now));
        writes.confirm(b"first");
        assert!(writes.have_ended(awaited, now));
    }

    #[test]
    fn unconfirmed_retained_writes_are_limited_in_number_and_time_out() {
        let writes = RetainedWrites::default();
        let now = Instant::now();
        for number in 0..=MAX_WRITES {
            writes.begin(&number.to_le_bytes(), now);
        }
        assert_eq!(writes.0.lock().by_reply.len(), MAX_WRITES);

        assert!(!writes.have_ended(writes.last(), now));
        assert!(writes.have_ended(writes.last(), now + MAX_WAIT));
        assert!(writes.0.lock().by_reply.is_empty());
    }
}
