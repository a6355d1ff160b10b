//! The reactors as other threads see them: their mailboxes, their load, the length of their passes.

use super::worker::Message;
use crate::base::histogram::{FIRST_NANOS, Histogram, Snapshot};
use crate::core::server::{Notice, Notices};
use eventloop::{Sender, Token};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

/// See the module.
pub struct Reactors {
    senders: OnceLock<Vec<Sender<Message>>>,
    /// How long passes of each reactor took, in nanoseconds.
    passes: Vec<Histogram>,
    /// Connections of each reactor.
    loads: Vec<AtomicUsize>,
}

impl Reactors {
    /// One reactor for each processor; none runs yet.
    pub(super) fn new() -> Reactors {
        let count = std::thread::available_parallelism().map_or(1, usize::from);
        Reactors {
            senders: OnceLock::new(),
            passes: (0..count).map(|_| Histogram::new(FIRST_NANOS)).collect(),
            loads: (0..count).map(|_| AtomicUsize::new(0)).collect(),
        }
    }

    /// The reactors exist now, with these mailboxes.
    pub(crate) fn set_senders(&self, senders: Vec<Sender<Message>>) {
        let _ = self.senders.set(senders);
    }

    /// Reactors of this server.
    pub fn count(&self) -> usize {
        self.loads.len()
    }

    /// Which reactor a new connection goes to: the one with the fewest.
    pub fn choose(&self) -> usize {
        let least = self.loads.iter().enumerate().min_by_key(|(_, l)| l.load(Ordering::Relaxed));
        let index = least.map_or(0, |(index, _)| index);
        self.loads[index].fetch_add(1, Ordering::Relaxed);
        index
    }

    /// The connection chosen for that reactor did not come to be, or has ended.
    pub fn release(&self, index: usize) {
        self.loads[index].fetch_sub(1, Ordering::Relaxed);
    }

    /// For sending to a reactor.
    pub fn get(&self, index: usize) -> Option<&Sender<Message>> {
        self.senders.get()?.get(index)
    }

    /// Sends a message to every reactor.
    pub(crate) fn tell_all(&self, message: impl Fn() -> Message) {
        for sender in self.senders.get().into_iter().flatten() {
            sender.send(message());
        }
    }

    /// A pass of that reactor over what it had to do is over.
    pub fn note_pass(&self, index: usize, nanos: u64) {
        if let Some(passes) = self.passes.get(index) {
            passes.note(nanos);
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
        if let Some(reactor) = self.get(reactor) {
            reactor.send(Message::Notice(token, notice));
        }
    }
}
