//! The last round trip to a leafnode, when the JetStream of a single hub has stopped.
//!
//! A pull request that is in transit when the connection closes is lost without either side knowing.
//! So the hub withdraws JetStream's subjects, sends a PING, and reads on until the PONG. It ends the
//! pulls before that, and the later ones find no responder. The leafnode parks both kinds
//! (`core/account/hub_pulls.rs`).

use super::Leaf;
use eventloop::Io;
use std::sync::mpsc::Sender;

/// How far a connection's drain has come.
pub(super) struct Drain {
    /// The shutdown waits until this is dropped.
    done: Option<Sender<()>>,
    has_pinged: bool,
}

impl Leaf {
    /// Begins the drain of an accepted connection, which keeps a clone of `done` until its end.
    pub fn begin_drain(&mut self, io: &mut Io<'_>, done: &Sender<()>) {
        if self.established.is_none() || self.dialed.is_some() || self.link_state.reason.is_some() {
            return;
        }
        self.drain = Some(Drain { done: Some(done.clone()), has_pinged: false });
        self.apply_account(io);
        self.notify(io);
    }

    /// Takes the next step of a drain, after interest was sent or a PONG has come.
    pub(super) fn advance_drain(&mut self, io: &mut Io<'_>) {
        let (Some(drain), Some(established)) = (&mut self.drain, &self.established) else { return };
        if !drain.has_pinged && established.interest_sender.has_sent_all() {
            drain.has_pinged = true;
            self.link_state.ping(io);
        } else if drain.has_pinged && !self.link_state.awaits_pong() {
            drop(drain.done.take());
        }
    }
}
