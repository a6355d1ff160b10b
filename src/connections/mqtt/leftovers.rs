//! Removes the staged QoS 2 messages that earlier connections of a session have left.
//!
//! The stream of staged messages refuses a second message with one packet id. The first message may
//! be an earlier attempt of the same PUBLISH. It may also be another message: a late write from a
//! connection behind a stalled link, or a message of a client that has lost its own state.
//!
//! Invariant: a PUBREC confirms only a copy that this connection has staged.
//!
//! * A PUBLISH with the DUP flag waits until the copy under its packet id is removed. The client
//!   has received no PUBREC, so no PUBREL will release that copy.
//! * Any other PUBLISH is staged at once. If its packet id is taken, the copy is removed and the
//!   connection closes, so that the client sends the message again.
//!
//! A copy is removed by its sequence, so a late request cannot remove a newer copy.

use super::api::{self, ApiResponse, Failure, code};
use super::connection::{Connection, ReactorContext};
use super::names::STAGED as STAGED_STREAM;
use super::receiver::{LEFTOVER_FOUND, LEFTOVER_REMOVED};
use eventloop::Io;
use parser::mqtt::{Frame, Packet, PacketId, QoS, decode, publish_flags};

/// The removals in progress. The connection handles no packets meanwhile.
#[derive(Default)]
pub(super) struct Removals {
    pending: u32,
    /// The stream has refused a message, which the client must send again.
    must_close: bool,
}

impl Removals {
    pub(super) const NONE: Removals = Removals { pending: 0, must_close: false };

    pub(super) fn are_pending(&self) -> bool {
        self.pending > 0
    }
}

impl Connection {
    /// Starts a removal if the packet repeats a PUBLISH of an earlier connection. Returns whether
    /// the packet must wait.
    pub(super) fn makes_room_for(
        &mut self,
        context: &mut ReactorContext<'_>,
        io: &mut Io<'_>,
        frame: Frame<'_>,
    ) -> bool {
        if frame.first & publish_flags::DUP == 0 {
            return false;
        }
        let packet = decode(frame, self.version(), self.service.reject_qos2_publish);
        let Ok(Packet::Publish(publish)) = packet else { return false };
        if publish.qos != QoS::ExactlyOnce {
            return false;
        }
        let Some(id) = publish.packet_id else { return false };

        let is_new = self.staged.own_ids.insert(id);
        if is_new {
            self.find_leftover(context, io, id);
        }
        is_new
    }

    /// Handles the stream's refusal of a message whose packet id is taken by a leftover message.
    pub(super) fn leftover_refused(
        &mut self,
        context: &mut ReactorContext<'_>,
        io: &mut Io<'_>,
        id: PacketId,
    ) {
        self.staged.removals.must_close = true;
        self.find_leftover(context, io, id);
    }

    fn find_leftover(&mut self, context: &mut ReactorContext<'_>, io: &mut Io<'_>, id: PacketId) {
        self.staged.removals.pending += 1;
        let request = api::load_last(STAGED_STREAM, &self.staging_subject(id));
        self.ask(context, io, LEFTOVER_FOUND, id, &request);
    }

    /// Handles the response to a request of the kind [`LEFTOVER_FOUND`] or [`LEFTOVER_REMOVED`].
    pub(super) fn leftover_replied(
        &mut self,
        context: &mut ReactorContext<'_>,
        io: &mut Io<'_>,
        id: PacketId,
        response: Result<ApiResponse, Failure>,
    ) {
        match response {
            Ok(ApiResponse { message: Some(message), .. }) => {
                let request = api::delete_message(STAGED_STREAM, message.seq);
                return self.ask(context, io, LEFTOVER_REMOVED, id, &request);
            }
            Err(failure) if !failure.is(code::NO_MESSAGE) && !failure.is_gone() => {
                return self.cannot_store(io, &failure.to_string());
            }
            Ok(_) | Err(_) => {}
        }

        let removals = &mut self.staged.removals;
        removals.pending = removals.pending.saturating_sub(1);
        if removals.must_close && !removals.are_pending() {
            self.cannot_store(io, "an earlier connection has left a message with its packet id");
        } else if !self.is_waiting() {
            io.resume();
        }
    }
}
