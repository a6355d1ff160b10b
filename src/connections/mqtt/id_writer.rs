//! The writes of one connection's [held ids](super::held_ids), as an engine without sockets.
//!
//! Every write expects the sequence of the previous write. If two connections both believe that
//! they own the session, only one of them can therefore assign ids, and the other fails. The
//! expected sequence also makes it safe to retry a request that may have been lost in a leader
//! change. After a wrong-sequence error the stored ids are loaded, because they may come from an
//! attempt whose response was lost, or may have been purged.
//!
//! Invariants: a write never replaces ids that this connection does not know. Only an
//! acknowledgement completes a write, because a message that can be loaded is not necessarily
//! durable.

use super::api::{ApiResponse, Failure, code};
use super::publish::RETRY_MS;

/// A request is retried if it has had no response for this long.
const REPEAT_MS: u64 = 1_000;
/// The minimum timeout of a write: long enough to detect a failed leader and elect another one.
const MIN_TIMEOUT_MS: u64 = 15_000;

/// Stores the held ids. After [`IdWriter::begin`] and each [`WriteStep::Send`], the driver sends
/// [`IdWriter::request`] and calls [`IdWriter::sent`].
pub(super) struct IdWriter {
    /// The stream sequence of the stored ids, or 0.
    sequence: u64,
    /// The number of the current request, which its retries share.
    number: u16,
    write: Option<Box<Write>>,
}

/// The write in flight.
struct Write {
    ids: Vec<u8>,
    is_loading: bool,
    repeat_at: u64,
    deadline: u64,
}

/// A request to the stream of sessions.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum IdRequest<'a> {
    /// Store these ids, provided that the currently stored ids have the `expected` sequence.
    Store { expected: u64, ids: &'a [u8] },
    /// Load the stored ids.
    Load,
}

/// What the driver must do next.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum WriteStep {
    Nothing,
    Send,
    /// Call [`IdWriter::tick`] after this many milliseconds.
    Wait(u64),
    Stored,
    Failed(String),
}

impl IdWriter {
    pub(super) fn after(sequence: u64) -> IdWriter {
        IdWriter { sequence, number: 0, write: None }
    }

    /// The sequence that the next write must expect.
    pub(super) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// The number that the response to [`IdWriter::request`] must come with.
    pub(super) fn number(&self) -> u16 {
        self.number
    }

    pub(super) fn begin(&mut self, ids: Vec<u8>, now: u64, timeout_ms: u64) {
        let deadline = now.saturating_add(timeout_ms.max(MIN_TIMEOUT_MS));
        self.write = Some(Box::new(Write { ids, is_loading: false, repeat_at: now, deadline }));
    }

    pub(super) fn request(&self) -> Option<IdRequest<'_>> {
        let write = self.write.as_ref()?;
        let store = IdRequest::Store { expected: self.sequence, ids: &write.ids };
        Some(if write.is_loading { IdRequest::Load } else { store })
    }

    /// Records that the request is sent. Returns the milliseconds until [`IdWriter::tick`].
    pub(super) fn sent(&mut self, now: u64, has_responder: bool) -> u64 {
        let wait = if has_responder { REPEAT_MS } else { RETRY_MS };
        if let Some(write) = &mut self.write {
            write.repeat_at = now + wait;
        }
        wait
    }

    /// Handles the timer, which may have been armed for an earlier request.
    pub(super) fn tick(&self, now: u64) -> WriteStep {
        match &self.write {
            None => WriteStep::Nothing,
            Some(write) if now < write.repeat_at => WriteStep::Wait(write.repeat_at - now),
            Some(write) if now < write.deadline => WriteStep::Send,
            Some(_) => WriteStep::Failed("timeout".to_owned()),
        }
    }

    /// Handles a response to the request with this number.
    pub(super) fn replied(
        &mut self,
        number: u16,
        response: Result<ApiResponse, Failure>,
    ) -> WriteStep {
        let Some(write) = &mut self.write else { return WriteStep::Nothing };
        if number != self.number || response.as_ref().is_err_and(Failure::is_transient) {
            return WriteStep::Nothing;
        }

        self.number = number.wrapping_add(1);
        let found = match (write.is_loading, response) {
            (false, Ok(ApiResponse { seq: Some(sequence), .. })) => {
                self.sequence = sequence;
                self.write = None;
                return WriteStep::Stored;
            }
            (false, Err(failure)) if failure.is(code::WRONG_LAST_SEQUENCE) => {
                write.is_loading = true;
                return WriteStep::Send;
            }
            (true, Ok(ApiResponse { message: Some(message), .. })) => {
                (message.payload() == write.ids).then_some(message.seq)
            }
            (true, Err(failure)) if failure.is(code::NO_MESSAGE) => Some(0),
            (_, Ok(_)) => return WriteStep::Failed("invalid response".to_owned()),
            (_, Err(failure)) => return WriteStep::Failed(failure.to_string()),
        };

        // The stream has refused the very sequence that the load has returned. Fail, because a
        // retry with the same expected sequence would be refused forever.
        if found == Some(self.sequence) {
            return WriteStep::Failed("wrong last sequence".to_owned());
        }
        let Some(sequence) = found else {
            return WriteStep::Failed("another connection has stored its own".to_owned());
        };
        self.sequence = sequence;
        write.is_loading = false;
        WriteStep::Send
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use data_encoding::BASE64;
    use serde_json::{Value, json};

    /// The sequence and the ids that the stream has.
    type StoredIds = (u64, Vec<u8>);

    fn refusal(code: u16) -> Value {
        json!({"error": {"err_code": code}})
    }

    fn serve(stored: &mut StoredIds, writer: &IdWriter) -> Value {
        match writer.request().unwrap() {
            IdRequest::Store { expected, ids } if expected == stored.0 => {
                *stored = (expected + 1, ids.to_vec());
                json!({"seq": stored.0})
            }
            IdRequest::Store { .. } => refusal(code::WRONG_LAST_SEQUENCE),
            IdRequest::Load if stored.0 == 0 => refusal(code::NO_MESSAGE),
            IdRequest::Load => {
                json!({"message": {"seq": stored.0, "data": BASE64.encode(&stored.1)}})
            }
        }
    }

    fn reply(writer: &mut IdWriter, number: u16, response: &Value) -> WriteStep {
        writer.replied(number, ApiResponse::read(response.to_string().as_bytes()))
    }

    /// Runs one write to its end. Each digit of `faults` in base 4 selects the fault of one
    /// request.
    fn run(writer: &mut IdWriter, stored: &mut StoredIds, mut faults: u64) -> WriteStep {
        let mut now = 0;
        let mut step = WriteStep::Send;
        writer.begin(b"new".to_vec(), now, 0);
        while step == WriteStep::Send {
            let wait = writer.sent(now, true);
            let response = match faults % 4 {
                0 => Some(serve(stored, writer)),
                1 => Some(refusal(code::UNAVAILABLE)),
                2 => {
                    serve(stored, writer);
                    None
                }
                _ => None,
            };
            faults /= 4;

            let number = writer.number();
            step = response.map_or(WriteStep::Nothing, |it| reply(writer, number, &it));
            if step == WriteStep::Nothing {
                now += wait;
                step = writer.tick(now);
            }
        }
        step
    }

    #[test]
    fn saving_packet_ids_survives_lost_messages_and_never_overwrites_another_connections_ids() {
        // The cases: the first write, a later write, a write after a purge, and two writes after
        // another connection has written.
        let cases = [(0, 0, true), (5, 5, true), (5, 0, true), (5, 6, false), (0, 6, false)];
        for (known, actual, succeeds) in cases {
            for faults in 0..4_u64.pow(5) {
                let mut writer = IdWriter::after(known);
                let mut stored: StoredIds = (actual, b"old".to_vec());
                let step = run(&mut writer, &mut stored, faults);
                assert_eq!(step == WriteStep::Stored, succeeds, "{known} {actual} {faults}");
                assert_eq!(stored.1 == b"new", succeeds);
                assert_eq!(writer.sequence() == stored.0, succeeds);
            }
        }
    }

    #[test]
    fn a_write_ignores_responses_and_timers_of_the_previous_write_and_times_out() {
        let mut writer = IdWriter::after(0);
        let first = writer.number();
        assert_eq!(run(&mut writer, &mut (0, Vec::new()), 0), WriteStep::Stored);

        writer.begin(Vec::new(), 10, 0);
        writer.sent(10, true);
        for late in [json!({"seq": 1}), refusal(code::WRONG_LAST_SEQUENCE)] {
            assert_eq!(reply(&mut writer, first, &late), WriteStep::Nothing);
        }
        assert_eq!(writer.tick(REPEAT_MS), WriteStep::Wait(10));
        assert!(matches!(writer.tick(10 + MIN_TIMEOUT_MS), WriteStep::Failed(_)));
    }
}
