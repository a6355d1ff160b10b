//! The mailbox through which other threads reach a reactor: a list of notes and messages, with a
//! single wake-up for all of them.
//!
//! Bounds: a connection has at most one outstanding note of each kind (the egress queue ensures
//! that), so the notes are bounded by the connections. Application messages are bounded by their
//! senders (accepted sockets, control commands).
//!
//! The mailbox also returns buffers: buffers that other threads staged and the reactor has written
//! go back to those threads ([`Mailbox::take_spare`]). Otherwise a thread that stages for another
//! reactor's connections would allocate for every batch.

use crate::Token;
use mio::Waker;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The number of spare buffers kept for other threads, and the largest size worth keeping.
const SPARES_KEPT: usize = 8;
const SPARE_BYTES: usize = 256 * 1024;

/// A notification from an egress queue to the reactor that owns the queue's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Note {
    /// Bytes were queued that only the owner may write.
    Flush(Token),
    /// The destination that held this connection's reads back has drained (or is gone).
    Resume(Token),
    /// An application queue that held this connection's reads back has room (or is gone).
    Room(Token),
    /// A write would block: the write deadline has to be watched.
    Blocked(Token),
    /// A batch that had missed its write deadline has now been written.
    Recovered(Token),
    /// Another thread has closed the connection's egress; the owner must close the connection.
    Close(Token),
}

/// The receiving side of a reactor, shared by all threads.
pub struct Mailbox {
    notes: Mutex<Vec<Note>>,
    waker: Waker,
    /// Set while a wake-up is on its way, so that a burst costs one system call.
    woken: AtomicBool,
    spares: Mutex<Vec<Vec<u8>>>,
    /// The number of spare buffers, readable without the lock.
    spare_count: AtomicUsize,
}

impl Mailbox {
    pub(crate) fn new(waker: Waker) -> Mailbox {
        Mailbox {
            notes: Mutex::new(Vec::new()),
            waker,
            woken: AtomicBool::new(false),
            spares: Mutex::new(Vec::new()),
            spare_count: AtomicUsize::new(0),
        }
    }

    /// Returns whether mail has arrived since the owner last checked.
    pub(crate) fn is_woken(&self) -> bool {
        self.woken.load(Ordering::Acquire)
    }

    /// Keeps a written buffer for the threads that stage for this reactor. Returns the buffer if
    /// there are enough spares.
    pub(crate) fn keep_spare(&self, buffer: Vec<u8>) -> Option<Vec<u8>> {
        if self.spare_count.load(Ordering::Relaxed) >= SPARES_KEPT
            || buffer.capacity() > SPARE_BYTES
        {
            return Some(buffer);
        }
        let mut spares = self.spares.lock();
        spares.push(buffer);
        self.spare_count.store(spares.len(), Ordering::Relaxed);
        None
    }

    /// Takes a buffer that the reactor has written, in exchange for a buffer that was handed over
    /// to the reactor.
    pub(crate) fn take_spare(&self) -> Option<Vec<u8>> {
        if self.spare_count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let mut spares = self.spares.lock();
        let buffer = spares.pop();
        self.spare_count.store(spares.len(), Ordering::Relaxed);
        buffer
    }

    /// Frees the spare buffers: called when the reactor has been idle for a while.
    pub(crate) fn trim(&self) {
        let mut spares = self.spares.lock();
        *spares = Vec::new();
        self.spare_count.store(0, Ordering::Relaxed);
    }

    /// Leaves a note and wakes the reactor.
    pub fn record(&self, note: Note) {
        self.notes.lock().push(note);
        self.wake();
    }

    /// Wakes the reactor.
    pub fn wake(&self) {
        if !self.woken.swap(true, Ordering::AcqRel) {
            // Waking can only fail for lack of kernel memory; the reactor then checks its mail at
            // its next event or timer.
            if self.waker.wake().is_err() {
                self.woken.store(false, Ordering::Release);
            }
        }
    }

    /// Called by the reactor before it takes its mail, so that later mail wakes the reactor again.
    pub(crate) fn open(&self) {
        self.woken.store(false, Ordering::Release);
    }

    pub(crate) fn take_notes(&self, into: &mut Vec<Note>) {
        debug_assert!(into.is_empty());
        std::mem::swap(&mut *self.notes.lock(), into);
    }
}

/// Sends application messages to a reactor from any thread.
pub struct Sender<M> {
    queue: Arc<Mutex<Vec<M>>>,
    mailbox: Arc<Mailbox>,
}

impl<M> Clone for Sender<M> {
    fn clone(&self) -> Self {
        Sender { queue: self.queue.clone(), mailbox: self.mailbox.clone() }
    }
}

impl<M> Sender<M> {
    pub(crate) fn new(queue: Arc<Mutex<Vec<M>>>, mailbox: Arc<Mailbox>) -> Sender<M> {
        Sender { queue, mailbox }
    }

    /// Queues a message and wakes the reactor.
    pub fn send(&self, message: M) {
        self.queue.lock().push(message);
        self.mailbox.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_buffers_are_kept_as_spares_up_to_a_limit() {
        let poll = mio::Poll::new().unwrap();
        let mailbox = Mailbox::new(Waker::new(poll.registry(), mio::Token(0)).unwrap());
        assert!(mailbox.take_spare().is_none());
        for _ in 0..SPARES_KEPT {
            assert!(mailbox.keep_spare(Vec::with_capacity(100)).is_none());
        }
        assert!(mailbox.keep_spare(Vec::with_capacity(100)).is_some(), "there are enough");
        assert!(mailbox.take_spare().is_some_and(|b| b.capacity() >= 100));
        assert!(mailbox.keep_spare(Vec::with_capacity(SPARE_BYTES + 1)).is_some(), "too large");
        mailbox.trim();
        assert!(mailbox.take_spare().is_none());
    }
}
