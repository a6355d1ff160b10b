//! The view that other threads have of the reactors: their mailboxes, their load, and the duration
//! of their event loop passes.

use super::worker::ReactorMessage;
use eventloop::{Sender, Token};
use nats_base::histogram::{FIRST_NANOS, Histogram, Snapshot};
use nats_base::progress::Progress;
use nats_core::server::{Notice, Notices};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

/// The handles and statistics of all reactors.
pub struct Reactors {
    senders: OnceLock<Vec<Sender<ReactorMessage>>>,
    /// How long passes of each reactor took, in nanoseconds.
    passes: Vec<Histogram>,
    /// The start time of each reactor's current pass.
    progress: Vec<Progress>,
    /// The number of connections on each reactor.
    loads: Vec<AtomicUsize>,
}

impl Reactors {
    /// Creates the state for one reactor per processor; the reactors are not started yet.
    pub(super) fn new() -> Reactors {
        let count = std::thread::available_parallelism().map_or(1, usize::from);
        Reactors {
            senders: OnceLock::new(),
            passes: (0..count).map(|_| Histogram::new(FIRST_NANOS)).collect(),
            progress: (0..count).map(|_| Progress::new(Instant::now())).collect(),
            loads: (0..count).map(|_| AtomicUsize::new(0)).collect(),
        }
    }

    /// Stores the mailboxes of the reactors once they exist.
    pub fn set_senders(&self, senders: Vec<Sender<ReactorMessage>>) {
        let _ = self.senders.set(senders);
    }

    /// The number of reactors.
    pub fn count(&self) -> usize {
        self.loads.len()
    }

    /// Picks the reactor with the fewest connections for a new connection, and increments that
    /// reactor's count.
    pub fn choose(&self) -> usize {
        let least = self.loads.iter().enumerate().min_by_key(|(_, l)| l.load(Ordering::Relaxed));
        let index = least.map_or(0, |(index, _)| index);
        self.loads[index].fetch_add(1, Ordering::Relaxed);
        index
    }

    /// Decrements a reactor's count for a connection that has closed or was never established.
    pub fn release(&self, index: usize) {
        self.loads[index].fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns the mailbox of a reactor.
    pub fn get(&self, index: usize) -> Option<&Sender<ReactorMessage>> {
        self.senders.get()?.get(index)
    }

    /// Sends a message to one reactor, if the reactors run.
    pub(crate) fn send_to(&self, index: usize, message: ReactorMessage) {
        if let Some(reactor) = self.get(index) {
            reactor.send(message);
        }
    }

    /// Sends a message to every reactor.
    pub fn notify_all(&self, message: impl Fn() -> ReactorMessage) {
        for sender in self.senders.get().into_iter().flatten() {
            sender.send(message());
        }
    }

    /// Records the start of a pass of a reactor's event loop.
    pub fn begin_pass(&self, index: usize, now: Instant) {
        if let Some(progress) = self.progress.get(index) {
            progress.begin(now);
        }
    }

    /// Returns the index of a reactor that is stuck in a pass, if any.
    pub fn stuck(&self, now: Instant) -> Option<usize> {
        self.progress.iter().position(|progress| progress.is_stuck(now))
    }

    /// Records the end and the duration of one pass of a reactor's event loop.
    pub fn record_pass(&self, index: usize, nanos: u64) {
        if let Some(progress) = self.progress.get(index) {
            progress.idle();
        }
        if let Some(passes) = self.passes.get(index) {
            passes.record(nanos);
        }
    }

    /// How long passes of the reactors took, in nanoseconds.
    pub fn pass_durations(&self) -> Snapshot {
        let mut all = Histogram::new(FIRST_NANOS).snapshot();
        self.passes.iter().for_each(|passes| all.add(&passes.snapshot()));
        all
    }
}

impl Notices for Reactors {
    fn send(&self, reactor: usize, token: Token, notice: Notice) {
        self.send_to(reactor, ReactorMessage::Notice(token, notice));
    }
}
