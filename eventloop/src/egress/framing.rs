//! Direct writes to a connection whose only layer adds frame headers without keeping state.
//!
//! Normally, only the owning reactor writes to a connection with layers. For a message from another
//! thread, this costs a wake-up and moves the bytes to another processor's cache, which together is
//! a third of the CPU time of a 1 KiB message over WebSocket. While the layer has no output
//! pending, the owner therefore allows other threads to frame and write their own chunks.
//!
//! Invariants:
//! - the owner writes only between [`Egress::stop_direct_writes`] and
//!   [`Egress::allow_direct_writes`];
//! - the queue holds unframed chunks only; the rest of a frame that did not fit in the socket is
//!   kept apart, and the owner writes it first.

use super::{Chunk, Egress, HandOver, Queue, Staged, WriteResult, recycle_all, write_chunks};
use crate::mailbox::Note;
use parking_lot::MutexGuard;
use std::sync::atomic::Ordering;

/// Turns chunks into whole frames, in place. Buffers that are no longer needed are passed to the
/// second argument.
pub type Framer = fn(&mut Staged, &mut dyn FnMut(Vec<u8>));

/// Frames that a direct write has left for the owner.
#[derive(Default)]
pub(crate) struct Unwritten {
    pub chunks: Vec<Chunk>,
    /// Bytes of `chunks` that the socket has taken.
    pub written_bytes: usize,
}

/// The state of direct writes to one connection.
#[derive(Default)]
pub(super) struct DirectWrites {
    /// Set while direct writes are allowed.
    framer: Option<Framer>,
    unwritten: Unwritten,
}

impl Queue {
    /// The framer, if direct writes are allowed.
    #[inline]
    pub(super) fn framer(&self) -> Option<Framer> {
        self.direct_writes.as_ref()?.framer
    }
}

impl Egress {
    /// Lets any thread frame and write its chunks while the queue is empty. The owner calls this
    /// when its layer has written everything.
    pub(crate) fn allow_direct_writes(&self, framer: Framer) {
        self.queue.lock().direct_writes.get_or_insert_default().framer = Some(framer);
    }

    /// Makes the owner the only writer, and returns the frames that it must write first. Returns
    /// `None` while another thread is writing; that thread sends the owner a [`Note::Flush`] when
    /// it is done.
    pub(crate) fn stop_direct_writes(&self) -> Option<Unwritten> {
        let q = &mut *self.queue.lock();
        let Some(direct_writes) = &mut q.direct_writes else { return Some(Unwritten::default()) };
        direct_writes.framer = None;
        if q.writing {
            q.flush_recorded = false;
            q.writable_hint = true;
            return None;
        }
        Some(std::mem::take(&mut direct_writes.unwritten))
    }

    /// Frames the `bytes` bytes of `staged` and writes them, without the lock. The queue must be
    /// idle.
    pub(super) fn write_framed(
        &self,
        mut q: MutexGuard<'_, Queue>,
        framer: Framer,
        staged: &mut Staged,
        bytes: usize,
        recycle: &mut dyn FnMut(Vec<u8>),
    ) -> HandOver {
        let Some(socket) = q.socket.clone() else {
            recycle_all(staged, recycle);
            return HandOver::Closed;
        };

        q.writing = true;
        self.pending.fetch_add(bytes, Ordering::Relaxed);
        drop(q);

        framer(staged, recycle);
        self.recount(bytes, staged.iter().map(Chunk::len).sum());
        let (written_bytes, result) = write_chunks(&socket, staged, 0);

        let chunks = match result {
            WriteResult::Done => {
                recycle_all(staged, recycle);
                Vec::new()
            }
            WriteResult::Full => staged.drain(..).collect(),
            WriteResult::Broken(error) => {
                recycle_all(staged, recycle);
                self.mark_broken(error);
                Vec::new()
            }
        };
        self.end_framed_write(Unwritten { chunks, written_bytes })
    }

    /// Ends a direct write, and leaves the remaining output to the owner.
    fn end_framed_write(&self, rest: Unwritten) -> HandOver {
        let mut q = self.queue.lock();
        q.writing = false;
        if q.closed {
            self.drop_queue(&mut q);
            return HandOver::Closed;
        }

        let written = rest.written_bytes;
        q.written = q.written.wrapping_add(written);
        let pending = self.pending.fetch_sub(written, Ordering::Relaxed) - written;
        if !rest.chunks.is_empty() {
            **q.direct_writes.get_or_insert_default() =
                DirectWrites { framer: None, unwritten: rest };
        }
        self.wake_waiters(&mut q, pending);

        let is_owner_waiting = std::mem::take(&mut q.writable_hint);
        if (pending > 0 || is_owner_waiting) && !q.flush_recorded {
            q.flush_recorded = true;
            self.owner.record(Note::Flush(self.token));
        }
        if pending == 0 { HandOver::Written } else { self.check_limit(&mut q, pending) }
    }
}

#[cfg(test)]
mod tests;
