//! Stored messages published again under another subject.

use super::Stream;
use super::check::Proposal;
use super::context::Label;
use super::message::OutboundMessage;
use super::outbox::Outbox;
use bytes::Bytes;
use jetstream_api::admission::Cause;
use jetstream_api::config::{RePublish, StreamConfig};
use jetstream_api::destination::{Destination, DestinationError, Purpose};
use jetstream_api::headers;
use jetstream_api::intervention::Intervention;
use jetstream_api::types::StreamSequence;
use jetstream_store::StoreReceipt;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::filter::SubjectFilter;
use jetstream_util::random::Random;
use parser::compat::quote::quote;
use std::io::Write;
use sublist::transform::{SubjectTransform, TransformError};

/// The `republish` setting of a stream, with its parsed transform.
#[derive(Clone, Debug)]
pub(super) struct Republish {
    transform: SubjectTransform,
    headers_only: bool,
}

impl Republish {
    /// Builds the republish setting of a valid configuration, if it has one.
    pub(super) fn of(config: &StreamConfig) -> Option<Self> {
        let RePublish { source, destination, headers_only } = config.republish.as_ref()?;
        let transform = SubjectTransform::new(source.as_bytes(), destination.as_bytes());
        Some(Republish { transform: transform.ok()??, headers_only: *headers_only })
    }

    /// Returns the subject on which a message with this `subject` is republished, if any.
    fn destination(
        &self,
        subject: &[u8],
        random: &mut Random,
        label: Label<'_>,
        outbox: &mut Outbox,
    ) -> Option<Bytes> {
        let destination = match self.transform.match_subject(subject, || random.bits()) {
            Err(error @ TransformError::ResultTooLong) => {
                outbox.warn(format!("Stream {label} suppressing republish: {error}"));
                return None;
            }
            other => other.ok()?,
        };
        let destination = Bytes::from(destination);
        match Destination::new(Purpose::Republish, &destination) {
            Ok(_) => return Some(destination),
            Err(DestinationError::Reserved) => {
                outbox.intervene(Intervention::ReservedSubject, destination);
            }
            Err(DestinationError::Wildcard | DestinationError::Invalid) => outbox.warn(format!(
                "Stream {label} suppressing republish with invalid subject {}",
                quote(&String::from_utf8_lossy(&destination))
            )),
        }
        None
    }
}

/// The part of a republished message that must be determined before the original is stored.
pub(super) struct PendingCopy {
    destination: Bytes,
    /// The previous last sequence of the original subject.
    last: StreamSequence,
    headers_only: bool,
}

impl PendingCopy {
    /// Builds the message to publish, once `stream` has stored the original.
    pub(super) fn into_message(
        self,
        stream: &str,
        proposal: &Proposal,
        stored_header: &Bytes,
        stored: &StoreReceipt,
    ) -> OutboundMessage {
        let mut header = open_block(&headers::without_conditions(stored_header), 128);
        put(&mut header, headers::STREAM, stream);
        put_bytes(&mut header, headers::SUBJECT, &proposal.subject);
        put(&mut header, headers::SEQUENCE, stored.sequence);
        put(&mut header, headers::TIME_STAMP, stored.timestamp);
        put(&mut header, headers::LAST_SEQUENCE, self.last);
        let payload = if self.headers_only {
            put(&mut header, headers::MESSAGE_SIZE, proposal.payload.len());
            Bytes::new()
        } else {
            proposal.payload.clone()
        };
        header.extend_from_slice(b"\r\n");
        let (reply, header) = (Bytes::new(), header.into());
        OutboundMessage { cause: Cause::Copy, subject: self.destination, reply, header, payload }
    }
}

impl Stream {
    /// Prepares to republish a message on `subject`, if the stream republishes that subject.
    ///
    /// # Errors
    /// The previous sequence cannot be read; the error is logged. If the message is stored anyway,
    /// it is not republished, and subscribers see the gap in the next message's header.
    pub(super) fn republish_destination(
        &mut self,
        subject: &[u8],
    ) -> StoreResult<Option<PendingCopy>> {
        let Some(republish) = &self.republish else { return Ok(None) };
        let label = self.context.label(&self.config);
        let Some(destination) =
            republish.destination(subject, &mut self.random, label, &mut self.outbox)
        else {
            return Ok(None);
        };
        // A lost predecessor must not block the message that replaces it.
        let last =
            self.store.with(|store| match store.last_sequence(&SubjectFilter::new(subject)) {
                Err(StoreError::CorruptMessage { .. }) if store.lost().is_none() => {
                    Ok(Default::default())
                }
                last => last.map(Option::unwrap_or_default),
            });
        if let Err(error) = &last {
            self.outbox.warn(format!("Stream {label} cannot republish: {error}"));
        }
        Ok(Some(PendingCopy { destination, last: last?, headers_only: republish.headers_only }))
    }
}

/// Copies a header block without its final empty line, so that fields can be added.
pub(super) fn open_block(header: &[u8], room: usize) -> Vec<u8> {
    let mut block = Vec::with_capacity(header.len() + parser::headers::EMPTY.len() + room);
    block.extend_from_slice(header);
    parser::headers::reopen(&mut block);
    block
}

/// Adds a field to an open block.
pub(super) fn put(block: &mut Vec<u8>, name: &str, value: impl std::fmt::Display) {
    // Writing to a vector cannot fail.
    let _ = write!(block, "{name}: {value}\r\n");
}

/// Adds a field whose value may not be valid UTF-8.
pub(super) fn put_bytes(block: &mut Vec<u8>, name: &str, value: &[u8]) {
    block.extend_from_slice(name.as_bytes());
    block.extend_from_slice(b": ");
    block.extend_from_slice(value);
    block.extend_from_slice(b"\r\n");
}
