//! The bounded queue between the threads that deliver and the thread that owns it.

use super::batch::Batch;
use crate::core::account::Account;
use ::sublist::{InterestListener, SublistError};
use eventloop::{Intake, Parcel, Waiter};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

/// Connections that filled an inbox with more than this are not read any more ...
pub const INBOX_HOLD_BYTES: usize = 8 * 1024 * 1024;
/// ... until it holds no more than this.
const INBOX_RESUME_BYTES: usize = 4 * 1024 * 1024;
/// What threads of the server publish is refused by an inbox that holds more than this: they cannot
/// wait, and are bound to stop at some point.
pub const INBOX_REFUSE_BYTES: usize = 256 * 1024 * 1024;
/// Empty batches an inbox keeps for the threads that deliver to it.
const FREE_KEPT: usize = 16;

#[derive(Default)]
struct State {
    batches: VecDeque<Box<Batch>>,
    /// What is queued or taken and not settled yet.
    pending_bytes: usize,
    waiters: Vec<Waiter>,
    /// Watches whose interest changed; each is here at most once.
    changed: Vec<Arc<Watch>>,
    woken: bool,
    closed: bool,
    /// One of several owners is at work and looks again before it leaves: nobody is to be woken.
    attended: bool,
    /// Owners who take turns and sleep, the last one to fall asleep at the end: it is woken first, as
    /// its stack and what it worked with are still in the caches.
    asleep: Vec<Arc<Condvar>>,
    /// One of them was woken and is on its way: it counts as attending, so that no other is woken.
    called: bool,
    /// When the owner who looks after the time is to be woken.
    deadline: Option<Instant>,
}

/// Why a wait for messages ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wake {
    /// There are messages.
    Messages,
    /// Somebody called [`Inbox::wake`], or watched interest changed.
    Woken,
    /// The deadline has passed.
    Deadline,
    /// The inbox is closed, and everything in it was taken.
    Closed,
}

/// A queue of messages for one thread.
#[derive(Default)]
pub struct Inbox {
    state: Mutex<State>,
    arrived: Condvar,
    clock: Condvar,
    /// Empty batches.
    free: Mutex<Vec<Parcel>>,
    closed: AtomicBool,
    /// The same as in `state`, for a look without the lock.
    pending_bytes: AtomicUsize,
    refused: AtomicU64,
}

impl Inbox {
    /// An empty inbox.
    pub fn new() -> Arc<Inbox> {
        Arc::default()
    }

    /// Whether it takes messages of a connection, or of a thread of this server. A connection can be
    /// held back, so only the end refuses its messages.
    #[inline]
    pub(crate) fn takes(&self, from_connection: bool) -> bool {
        if self.closed.load(Ordering::Relaxed) {
            return false;
        }
        if !from_connection && self.pending_bytes.load(Ordering::Relaxed) > INBOX_REFUSE_BYTES {
            self.refused.fetch_add(1, Ordering::Relaxed);
            return false;
        }
        true
    }

    /// Bytes queued or being worked on.
    pub fn pending_bytes(&self) -> usize {
        self.pending_bytes.load(Ordering::Relaxed)
    }

    /// Messages that were not taken yet.
    pub fn waiting(&self) -> usize {
        self.state.lock().batches.iter().map(|batch| batch.len()).sum()
    }

    /// Messages of this server's own threads that were refused because it was full.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Waits for messages, until the deadline; `into` is empty and gets them all.
    pub fn receive(&self, into: &mut VecDeque<Box<Batch>>, deadline: Option<Instant>) -> Wake {
        debug_assert!(into.is_empty());
        let mut state = self.state.lock();
        loop {
            if !state.batches.is_empty() {
                std::mem::swap(&mut state.batches, into);
                drop(state);
                into.iter_mut().for_each(|batch| batch.seal());
                return Wake::Messages;
            }
            if std::mem::take(&mut state.woken) {
                return Wake::Woken;
            }
            if state.closed {
                return Wake::Closed;
            }
            match deadline {
                None => self.arrived.wait(&mut state),
                Some(deadline) => {
                    if Instant::now() >= deadline
                        || self.arrived.wait_until(&mut state, deadline).timed_out()
                    {
                        if !state.batches.is_empty() || state.woken || state.closed {
                            continue;
                        }
                        return Wake::Deadline;
                    }
                }
            }
        }
    }

    /// Waits, as one of several owners who take turns, until there is something to look at that
    /// nobody attends to; the caller attends from then on. False when the inbox is closed and
    /// everything in it was taken.
    pub fn wait_for_turn(&self) -> bool {
        let bell = Arc::new(Condvar::new());
        let mut state = self.state.lock();
        loop {
            let has_some = !state.batches.is_empty() || state.woken;
            if std::mem::take(&mut state.called) || (has_some && !state.attended) {
                state.attended = true;
                return true;
            }
            if state.closed && !has_some {
                return false;
            }
            state.asleep.push(bell.clone());
            bell.wait(&mut state);
            state.asleep.retain(|other| !Arc::ptr_eq(other, &bell));
        }
    }

    /// How many owners who take turns sleep.
    #[cfg(test)]
    pub(super) fn asleep(&self) -> usize {
        self.state.lock().asleep.len()
    }

    /// Takes what there is, as the owner whose turn it is; it attends from now on.
    pub fn take(&self, into: &mut VecDeque<Box<Batch>>) {
        let mut state = self.state.lock();
        state.attended = true;
        state.woken = false;
        into.append(&mut state.batches);
        drop(state);
        into.iter_mut().for_each(|batch| batch.seal());
    }

    /// Ends a turn, unless something has come meanwhile: then it goes on, and this is false.
    pub fn leave(&self) -> bool {
        let mut state = self.state.lock();
        let is_done = state.batches.is_empty() && !state.woken;
        state.attended = !is_done;
        if is_done && state.closed {
            Self::wake_all(state);
        }
        is_done
    }

    /// Ends a turn in any case: another owner is woken if something has come meanwhile, or if there
    /// is `more` to do.
    pub fn pass_on(&self, more: bool) {
        let mut state = self.state.lock();
        state.attended = false;
        state.woken |= more;
        if state.closed {
            // Who sleeps only because somebody attended may have nothing to wait for any more.
            Self::wake_all(state);
        } else if state.woken || !state.batches.is_empty() {
            self.notify(state);
        }
    }

    /// Has [`Inbox::wait_for_deadline`] return at that time, if not earlier.
    pub fn set_deadline(&self, deadline: Instant) {
        let mut state = self.state.lock();
        if state.deadline.is_none_or(|known| deadline < known) {
            state.deadline = Some(deadline);
            drop(state);
            self.clock.notify_one();
        }
    }

    /// Waits, as the one of several owners who looks after the time, until the deadline that was set
    /// has passed; there is none from then on. False when the inbox is closed.
    pub fn wait_for_deadline(&self) -> bool {
        let mut state = self.state.lock();
        loop {
            if state.closed {
                return false;
            }
            match state.deadline {
                None => self.clock.wait(&mut state),
                Some(deadline) if Instant::now() >= deadline => {
                    state.deadline = None;
                    return true;
                }
                Some(deadline) => {
                    self.clock.wait_until(&mut state, deadline);
                }
            }
        }
    }

    /// The messages of a batch are done with: it counts no more, and those who wait for room go on.
    pub fn settle(&self, mut batch: Box<Batch>) {
        let bytes = batch.bytes();
        let waiters = {
            let mut state = self.state.lock();
            state.pending_bytes = state.pending_bytes.saturating_sub(bytes);
            self.pending_bytes.store(state.pending_bytes, Ordering::Relaxed);
            if state.pending_bytes <= INBOX_RESUME_BYTES {
                std::mem::take(&mut state.waiters)
            } else {
                Vec::new()
            }
        };
        waiters.into_iter().for_each(Waiter::resume);
        if batch.clear() {
            let mut free = self.free.lock();
            if free.len() < FREE_KEPT {
                free.push(batch);
            }
        }
    }

    /// Ends the owner's wait: it has something else to look at.
    pub fn wake(&self) {
        let mut state = self.state.lock();
        state.woken = true;
        self.notify(state);
    }

    /// Wakes an owner that waits, unless one attends.
    fn notify(&self, mut state: MutexGuard<'_, State>) {
        if state.attended {
            return;
        }
        let last = state.asleep.pop();
        state.called = last.is_some();
        state.attended = last.is_some();
        drop(state);
        match last {
            Some(bell) => bell.notify_one(),
            None => self.arrived.notify_one(),
        };
    }

    /// Wakes all owners who take turns.
    fn wake_all(mut state: MutexGuard<'_, State>) {
        let asleep = std::mem::take(&mut state.asleep);
        drop(state);
        asleep.iter().for_each(|bell| {
            bell.notify_one();
        });
    }

    /// Takes nothing any more; the owner gets what is queued, and then [`Wake::Closed`].
    pub fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
        let waiters = {
            let mut state = self.state.lock();
            state.closed = true;
            let waiters = std::mem::take(&mut state.waiters);
            Self::wake_all(state);
            waiters
        };
        self.arrived.notify_all();
        self.clock.notify_all();
        waiters.into_iter().for_each(Waiter::resume);
    }

    /// Whether it was closed.
    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Relaxed)
    }

    /// Watches the interest in a literal subject of an account: plain subscriptions, or those of
    /// one queue group. The current state is the first change; changes arrive by
    /// [`Inbox::take_changed`], the latest one alone when there are several.
    ///
    /// # Errors
    /// When the subject has wildcards.
    pub fn watch(
        self: &Arc<Inbox>,
        account: &Account,
        subject: &[u8],
        queue: Option<&[u8]>,
        tag: u64,
    ) -> Result<Arc<Watch>, SublistError> {
        let watch = Arc::new_cyclic(|me| Watch {
            me: me.clone(),
            inbox: Arc::downgrade(self),
            subject: subject.into(),
            queue: queue.map(Box::from),
            tag,
            has_interest: AtomicBool::new(false),
            queued: AtomicBool::new(false),
        });
        match queue {
            Some(queue) => {
                account.sublist().register_queue_notification(subject, queue, watch.clone())?;
            }
            None => account.sublist().register_notification(subject, watch.clone())?,
        }
        Ok(watch)
    }

    /// Ends a watch.
    pub fn unwatch(&self, account: &Account, watch: &Arc<Watch>) {
        let listener: Arc<dyn InterestListener> = watch.clone();
        match &watch.queue {
            Some(queue) => {
                account.sublist().clear_queue_notification(&watch.subject, queue, &listener)
            }
            None => account.sublist().clear_notification(&watch.subject, &listener),
        };
    }

    /// Appends the tags of watches that changed, with whether there is interest now.
    pub fn take_changed(&self, into: &mut Vec<(u64, bool)>) {
        let changed = std::mem::take(&mut self.state.lock().changed);
        for watch in changed {
            // Before the state is read: a change that comes after is queued again.
            watch.queued.store(false, Ordering::SeqCst);
            into.push((watch.tag, watch.has_interest.load(Ordering::SeqCst)));
        }
    }
}

impl Intake for Inbox {
    fn parcel(&self) -> Parcel {
        self.free.lock().pop().unwrap_or_else(|| Box::<Batch>::default())
    }

    fn hand_over(&self, parcel: Parcel) -> bool {
        let Ok(batch) = parcel.downcast::<Batch>() else { return false };
        if batch.is_empty() {
            return false;
        }
        let bytes = batch.bytes();
        let mut state = self.state.lock();
        if state.closed {
            return false;
        }
        state.batches.push_back(batch);
        state.pending_bytes += bytes;
        self.pending_bytes.store(state.pending_bytes, Ordering::Relaxed);
        let full = state.pending_bytes > INBOX_HOLD_BYTES;
        self.notify(state);
        full
    }

    fn wait_for_room(&self, waiter: Waiter) -> bool {
        let mut state = self.state.lock();
        if state.closed || state.pending_bytes <= INBOX_RESUME_BYTES {
            return false;
        }
        state.waiters.push(waiter);
        true
    }
}

/// A watched subject.
pub struct Watch {
    me: Weak<Watch>,
    inbox: Weak<Inbox>,
    subject: Box<[u8]>,
    queue: Option<Box<[u8]>>,
    tag: u64,
    has_interest: AtomicBool,
    /// It is among the changed ones of its inbox.
    queued: AtomicBool,
}

impl Watch {
    /// Whether there was interest when it was last looked at.
    pub fn has_interest(&self) -> bool {
        self.has_interest.load(Ordering::SeqCst)
    }
}

impl InterestListener for Watch {
    fn interest_changed(&self, has_interest: bool) {
        self.has_interest.store(has_interest, Ordering::SeqCst);
        if self.queued.swap(true, Ordering::SeqCst) {
            return;
        }
        if let (Some(me), Some(inbox)) = (self.me.upgrade(), self.inbox.upgrade()) {
            let mut state = inbox.state.lock();
            state.changed.push(me);
            state.woken = true;
            inbox.notify(state);
        }
    }
}
