//! The read loop of routes, gateways and leafnodes. It is generic, so that a message costs no
//! virtual call.

use super::remote::RemoteInterest;
use super::state::{AccountTraffic, LinkState};
use cluster_links::gateways::replies::routed_reply;
use eventloop::{Input, Io, Taken};
use nats_core::account::TrafficBatch;
use nats_core::delivery::{self, Fanout};
use parser::link::{Message, Op};

/// The command handlers of each kind of link.
pub(super) trait LinkInput {
    /// Returns the state that the read loop updates.
    fn parts(&mut self) -> (&mut LinkState, &mut RemoteInterest, &mut AccountTraffic);

    /// Delivers a message that is located in `input`.
    fn message(
        &mut self,
        fanout: &mut Fanout,
        io: &mut Io<'_>,
        input: &mut Input<'_>,
        message: &Message<'_>,
    );

    /// Handles a command other than a message or a PING.
    fn operation(&mut self, io: &mut Io<'_>, op: Op<'_>);

    /// Returns whether the rest of the input has to wait, for example for a login.
    fn waits(&self, io: &Io<'_>) -> bool;
}

/// Parses and handles the commands in the received bytes. Also returns the traffic counts of the
/// messages.
#[inline]
pub(super) fn read(
    link: &mut impl LinkInput,
    fanout: &mut Fanout,
    io: &mut Io<'_>,
    input: &mut Input<'_>,
) -> (Taken, TrafficBatch) {
    let bytes = input.bytes();
    let mut received = TrafficBatch::default();
    let (state, ..) = link.parts();
    if state.reason.is_some() {
        return (Taken { used: bytes.len(), wanted: 1, more: false, secure: false }, received);
    }

    state.on_message();
    let mut pos = 0;
    let mut more = false;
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
                state.answer_ping(io);
            }
            Ok(Some(op)) => {
                link.operation(io, op);
                if !io.is_closing() && !link.waits(io) && !io.within_budget_after_control() {
                    more = true;
                    break;
                }
            }
            Ok(None) => break,
            Err(error) => state.parse_failed(io, &error),
        }
        if io.is_closing() || link.waits(io) {
            break;
        }
    }

    let (state, interest, traffic) = link.parts();
    interest.flush();
    state.parsed_bytes += pos as u64;
    state.count(&received, interest.count());
    traffic.settle(fanout, state);
    (Taken { used: pos, wanted: state.parser.wanted(), more, secure: false }, received)
}

/// Prepares a message that is located in `input` for delivery. `split_reply` returns the reply
/// subject that subscribers see, and the reply subject for other servers if the two differ.
#[inline(always)]
pub(super) fn for_delivery<'a>(
    input: &'a [u8],
    message: &Message<'a>,
    has_queues: bool,
    split_reply: impl FnOnce(&'a [u8]) -> (&'a [u8], Option<&'a [u8]>),
) -> delivery::Message<'a> {
    // A JetStream delivery is routed by its deliver subject, but subscribers see the message's
    // original subject, which is appended to the reply subject.
    let (reply, shown) = match shown_subject(message.reply) {
        None => (message.reply, None),
        Some((reply, subject)) => (reply, Some(delivery::ShownSubject(subject))),
    };
    let (reply, far_reply) = split_reply(reply);
    let plain = !has_queues && reply.len() == message.reply.len();
    delivery::Message {
        routed: delivery::RoutedSubject(message.subject),
        shown,
        reply,
        far_reply,
        header_len: message.header_len as usize,
        digits: Some(message.into()),
        payload_crlf: message.payload_crlf,
        tail: if plain { tail_of(input, message) } else { None },
    }
}

/// Splits a `$JS.ACK.…@subject` reply into the reply proper and the subject shown to subscribers.
pub(super) fn shown_subject(reply: &[u8]) -> Option<(&[u8], &[u8])> {
    // Across a gateway, the reply subject of a new consumer has a routing prefix.
    let ack = routed_reply(reply).map_or(reply, |far| far.subject);
    if !ack.starts_with(b"$JS.ACK.") {
        return None;
    }
    // Search for the `@` only after the eighth dot, because the names of the stream and the
    // consumer may contain `@` too.
    let eighth_dot = memchr::memchr_iter(b'.', ack).nth(7)?;
    let at = eighth_dot + memchr::memchr(b'@', ack.get(eighth_dot..)?)?;
    let at = reply.len() - ack.len() + at;
    let (before, shown) = (reply.get(..at)?, reply.get(at + 1..)?);
    (!shown.is_empty()).then_some((before, shown))
}

/// Returns reply, sizes and payload as one slice, if the input contains them in exactly the form
/// that is sent to clients.
fn tail_of<'a>(input: &'a [u8], message: &Message<'_>) -> Option<&'a [u8]> {
    let start = message.payload_start;
    parser::line::tail(
        input,
        message.reply,
        if message.header_len > 0 { message.header_digits } else { &[] },
        message.size_digits,
        start..start + message.payload_crlf.len(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_original_subject_is_extracted_only_from_ack_reply_subjects() {
        let ack = "$JS.ACK.S.C.1.2.3.4.5";
        let shown = |reply: &str| {
            shown_subject(reply.as_bytes()).map(|(reply, subject)| (reply.len(), subject.to_vec()))
        };
        assert_eq!(shown(&format!("{ack}@a@b")), Some((ack.len(), b"a@b".to_vec())));
        assert_eq!(shown("$JS.ACK.S@x.C.1.2.3.4.5@foo"), Some((ack.len() + 2, b"foo".to_vec())));
        let far = format!("_GR_.aaaaaa.bbbbbb.{ack}");
        assert_eq!(shown(&format!("{far}@foo")), Some((far.len(), b"foo".to_vec())));
        for plain in [ack, "$JS.ACK.S@x.C.1.2.3.4.5", "inbox.a.b.c.d.e.f.g.h@foo", ""] {
            assert_eq!(shown(plain), None, "{plain}");
        }
    }
}
