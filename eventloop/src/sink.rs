//! In-process queues as destinations. The messages that one thread stages for another part of the
//! application are handed over in batches, like the bytes for a connection.
//!
//! A [`Stager`](crate::Stager) collects one batch for each [`BatchSink`] during a read batch, and
//! hands the batch over together with all other staged output, at the cost of one lock and at most
//! one wake-up. When a sink is full, the connections whose input filled it are not read until the
//! sink has room again. Unlike for an egress queue, this wait has no time limit: the owner is a
//! thread of this process, not a peer that may stay slow forever. Connections that many producers
//! share are exempt, unless the sink asks to pause them too.

use crate::Token;
use crate::mailbox::{Mailbox, Note};
use std::any::Any;
use std::sync::Arc;

/// The batch that a sink receives in one hand-over. The sink chooses its concrete type.
pub type SinkBatch = Box<dyn Any + Send>;

/// A queue of the application that messages are staged for.
pub trait BatchSink: Send + Sync + 'static {
    /// An empty batch, to be filled by the staging thread.
    fn batch(&self) -> SinkBatch;

    /// Takes a filled batch. Returns whether the queue is now full, so that the producers should
    /// wait.
    fn hand_over(&self, batch: SinkBatch) -> bool;

    /// Stores `waiter`, to call [`Waiter::resume`] once there is room. Returns `false` if there is
    /// room already or the queue is closed.
    fn wait_for_room(&self, waiter: Waiter) -> bool;

    /// Whether a [shared](crate::Service::is_shared) connection waits for room too. If not, the
    /// application must itself limit the messages that it stages for the queue from such
    /// connections.
    fn pauses_shared_connections(&self) -> bool {
        true
    }
}

/// Identifies a sink without keeping it alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SinkId(usize);

impl SinkId {
    #[inline]
    pub(crate) fn of<I: BatchSink + ?Sized>(sink: &Arc<I>) -> SinkId {
        SinkId(Arc::as_ptr(sink).cast::<()>().addr())
    }
}

/// A connection that is not read until a sink has room.
pub struct Waiter {
    mailbox: Arc<Mailbox>,
    token: Token,
}

impl Waiter {
    pub(crate) fn new(mailbox: Arc<Mailbox>, token: Token) -> Waiter {
        Waiter { mailbox, token }
    }

    /// Resumes reading the connection.
    pub fn resume(self) {
        self.mailbox.record(Note::Room(self.token));
    }
}
