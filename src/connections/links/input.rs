//! The read loop of routes, gateways and leafnodes. It is generic, so that a message costs no
//! virtual call.

use super::remote::RemoteInterest;
use super::state::{AccountTraffic, LinkState};
use crate::core::account::TrafficBatch;
use crate::core::delivery::Fanout;
use eventloop::{Input, Io, Taken};
use parser::link::{Message, Op};

/// What each kind of link does with the commands of its peer.
pub(super) trait LinkInput {
    /// The state that the loop keeps up to date.
    fn parts(&mut self) -> (&mut LinkState, &mut RemoteInterest, &mut AccountTraffic);

    /// Delivers a message, which lies in `input`.
    fn message(
        &mut self,
        fanout: &mut Fanout,
        io: &mut Io<'_>,
        input: &mut Input<'_>,
        message: &Message<'_>,
    );

    /// Handles a command other than a message or a PING.
    fn operation(&mut self, io: &mut Io<'_>, op: Op<'_>);

    /// Whether the rest of the input has to wait, as for a login.
    fn waits(&self, io: &Io<'_>) -> bool;
}

/// Parses and handles the commands in the received bytes. Also returns the messages among them.
#[inline]
pub(super) fn read(
    link: &mut impl LinkInput,
    fanout: &mut Fanout,
    io: &mut Io<'_>,
    input: &mut Input<'_>,
) -> (Taken, TrafficBatch) {
    let (bytes, mut received) = (input.bytes(), TrafficBatch::default());
    let (state, ..) = link.parts();
    if state.reason.is_some() {
        return (Taken { used: bytes.len(), wanted: 1, more: false, secure: false }, received);
    }
    state.on_message();
    let (mut pos, mut more) = (0, false);
    let traces = state.log.traces();
    fanout.trace = traces;
    loop {
        let (state, ..) = link.parts();
        let parsed = state.parser.next(bytes, &mut pos, &state.rules);
        if traces && let Ok(Some(op)) = &parsed {
            state.log.received(op);
        }
        match parsed {
            Ok(Some(Op::Message(message))) => {
                received.in_messages += 1;
                received.in_bytes += message.payload.len() as i64;
                link.message(fanout, io, input, &message);
                if !io.within_budget() {
                    more = true;
                    break;
                }
            }
            Ok(Some(Op::Ping)) => {
                io.hand_over_others();
                state.send(io, parser::encode::PONG);
            }
            Ok(Some(op)) => link.operation(io, op),
            Ok(None) => break,
            Err(error) => state.parse_failed(io, &error),
        }
        if io.is_closing() || link.waits(io) {
            break;
        }
    }
    let (state, interest, traffic) = link.parts();
    interest.flush();
    state.count(&received, interest.count());
    traffic.settle(fanout, state);
    (Taken { used: pos, wanted: state.parser.wanted(), more, secure: false }, received)
}
