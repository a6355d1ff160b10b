//! How a connection resumes, stores and releases the [held ids](super::held_ids) of its session.
//!
//! Every write expects the sequence of the one before it. Of two connections that both believe to
//! have the session, only one can therefore give out ids; the other one fails. A refused write is
//! repeated once, expecting no ids at all: they may have been purged.
//!
//! A kill leaves ids in the stream whose messages are complete. Nothing tells them from ids that
//! the client holds of messages that are gone, so both stay in use until a PUBREL is answered.

use super::api::{self, ApiResponse, Failure, code};
use super::connection::{Connection, ReactorContext, TIMER_UNCLAIMED};
use super::deliveries::Deliveries;
use super::held_ids::{AckFloors, StoredIds};
use super::publish::send;
use super::receiver::IDS_STORED;
use super::sessions::{Restored, Work};
use super::subscribe::hash;
use eventloop::Io;
use parser::mqtt::packet_type;
use std::collections::BTreeSet;

/// So many unclaimed ids are not worth a request. A kill leaves one to each idle session, and
/// thousands of those resume at once.
const TOLERATED_UNCLAIMED: usize = 32;
/// The time for redeliveries and stored PUBRELs to claim their ids.
const FIRST_CHECK_MS: u64 = 2_000;
/// The interval of further checks, while too many ids are unclaimed.
const NEXT_CHECK_MS: u64 = 30_000;

impl Connection {
    /// Reserves the ids of earlier connections. Call it before the session has subscriptions.
    pub(super) fn resume_ids(&mut self, io: &mut Io<'_>, stored: StoredIds, restored: &[Restored]) {
        let StoredIds { ids, sequence } = stored;
        self.ids_sequence = Some(sequence);
        let Some(session) = self.session.as_ref().filter(|_| !ids.is_empty()) else { return };

        let consumers = restored.iter().flat_map(|it| &it.consumers);
        let consumers: BTreeSet<u64> = consumers.map(|it| hash(&it.name)).collect();
        let may_have_ended = ids.iter().any(|(message, _)| !consumers.contains(&message.consumer));
        if may_have_ended || ids.iter().count() > TOLERATED_UNCLAIMED {
            io.arm(TIMER_UNCLAIMED, FIRST_CHECK_MS);
        }
        session.deliveries().resume(ids);
    }

    /// Begins the write that deferred packets wait for.
    pub(super) fn store_ids(&mut self, context: &mut ReactorContext<'_>, io: &mut Io<'_>) {
        self.write_ids(context, io, Deliveries::begin_write);
    }

    fn write_ids(
        &mut self,
        context: &mut ReactorContext<'_>,
        io: &mut Io<'_>,
        encode: fn(&mut Deliveries) -> Vec<u8>,
    ) {
        let (Some(session), Some(sequence)) = (self.session.clone(), self.ids_sequence) else {
            return;
        };
        let body = encode(&mut session.deliveries());
        let subject = self.mapped(context, session.hash.held_ids_subject(self.domain()));
        let reply = self.reply(io, IDS_STORED, 0);
        self.request(context, io, &subject, &reply, &api::expect_last(sequence), &body);
    }

    /// Handles the response to [`Connection::store_ids`].
    pub(super) fn ids_stored(
        &mut self,
        context: &mut ReactorContext<'_>,
        io: &mut Io<'_>,
        response: Result<ApiResponse, Failure>,
    ) {
        let has_expected_ids = self.ids_sequence.is_some_and(|sequence| sequence > 0);
        let sequence = match response.map(|response| response.seq) {
            Ok(Some(sequence)) => sequence,
            Ok(None) => return self.cannot_store(io, "packet ids: invalid pub ack response"),
            Err(failure) if has_expected_ids && failure.is(code::WRONG_LAST_SEQUENCE) => {
                self.ids_sequence = Some(0);
                return self.write_ids(context, io, |deliveries| deliveries.repeat_write());
            }
            Err(failure) => return self.cannot_store(io, &format!("packet ids: {failure}")),
        };
        if let (Some(session), Some(expected)) = (&self.session, &mut self.ids_sequence) {
            *expected = sequence;
            session.deliveries().confirm_write();
        }
        self.catch_up(io);
    }

    /// Spares the next connection the ids that have become free. This write may be lost.
    pub(super) fn store_last_ids(&self, context: &mut ReactorContext<'_>, io: &mut Io<'_>) {
        let (Some(session), Some(sequence)) = (&self.session, self.ids_sequence) else { return };
        let Some(body) = session.deliveries().last_write() else { return };
        let subject = self.mapped(context, session.hash.held_ids_subject(self.domain()));
        send(context, io, self.client.account(), &subject, b"", &api::expect_last(sequence), &body);
    }

    /// Asks whether the messages of unclaimed ids can still come.
    pub(super) fn check_unclaimed(&self) {
        let Some(session) = &self.session else { return };
        let unclaimed = session.deliveries().unclaimed();
        if !unclaimed.is_empty() {
            let consumers = unclaimed.iter().map(|(message, _)| message.consumer).collect();
            self.command(Work::AckFloors(consumers));
        }
    }

    /// Sends a PUBREL for each unclaimed id whose message cannot come any more.
    pub(super) fn release_unclaimed(&self, io: &mut Io<'_>, floors: &AckFloors) {
        let Some(session) = &self.session else { return };
        let released = session.deliveries().release_unclaimed(floors);
        for id in released {
            self.acknowledge(io, packet_type::PUBREL, id, 0);
        }
        if session.deliveries().unclaimed().len() > TOLERATED_UNCLAIMED {
            io.arm(TIMER_UNCLAIMED, NEXT_CHECK_MS);
        }
    }
}
