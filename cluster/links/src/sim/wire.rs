//! A simulated connection: bytes arrive in order, later, or not at all.

use crate::ConnectionId;
use jetstream_util::time::Time;
use parser::link::{LinkKind, Op, Parser, Rules};
use std::time::Duration;

/// Simulates compression. Both ends must begin scrambling at the same byte.
pub(super) fn scramble(bytes: &mut [u8]) {
    bytes.iter_mut().for_each(|byte| *byte ^= 0x80);
}

/// The simulated network between the two ends of a connection.
pub(super) struct Wire {
    pub(super) ends: [(usize, ConnectionId); 2],
    /// For each end, whether bytes have stopped arriving there.
    pub(super) silent: [bool; 2],
    last: [Time; 2],
}

impl Wire {
    pub(super) fn new(from: usize, to: usize) -> Wire {
        let none = ConnectionId(0);
        Wire { ends: [(from, none), (to, none)], silent: [false; 2], last: [Time::ZERO; 2] }
    }

    /// Returns when bytes that are sent now arrive, or `None` if they never do.
    pub(super) fn arrival(&mut self, side: usize, at: Time) -> Option<Time> {
        if self.silent[side] {
            return None;
        }
        let at = at.max(self.last[side] + Duration::from_nanos(1));
        self.last[side] = at;
        Some(at)
    }
}

/// The bytes that have arrived at one end.
pub(super) struct InboundBytes {
    parser: Parser,
    pub(super) rules: Rules,
    carry: Vec<u8>,
    scrambled: bool,
}

impl InboundBytes {
    pub(super) fn new(accepts: bool) -> InboundBytes {
        let rules = Rules { connect_pending: accepts, ..Rules::new(LinkKind::Route, 65_536) };
        InboundBytes { parser: Parser::new(), rules, carry: Vec::new(), scrambled: false }
    }

    /// Treats all further input as compressed.
    pub(super) fn scramble(&mut self) {
        assert!(
            self.carry.is_empty(),
            "nothing may follow the INFO behind which compression begins"
        );
        self.scrambled = true;
    }

    pub(super) fn add(&mut self, mut bytes: Vec<u8>) {
        if self.scrambled {
            scramble(&mut bytes);
        }
        self.carry.extend(bytes);
    }

    /// The next command.
    pub(super) fn next<T>(&mut self, take: impl FnOnce(Op<'_>) -> T) -> Option<T> {
        let mut pos = 0;
        let taken = self.parser.next(&self.carry, &mut pos, &self.rules);
        let taken = taken.expect("servers speak the protocol").map(take);
        self.carry.drain(..pos);
        taken
    }
}
