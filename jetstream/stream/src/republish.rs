//! Stored messages published again under another subject.

use super::Stream;
use super::check::Proposal;
use super::message::Outbound;
use bytes::Bytes;
use jetstream_api::admission::Cause;
use jetstream_api::config::{RePublish, StreamConfig};
use jetstream_api::destination::{Destination, DestinationError, Purpose};
use jetstream_api::headers;
use jetstream_api::intervention::Intervention;
use jetstream_api::types::StreamSequence;
use jetstream_store::StoreReceipt;
use jetstream_store::error::StoreResult;
use jetstream_store::filter::SubjectFilter;
use parser::compat::quote::quote;
use std::io::Write;
use sublist::transform::{SubjectTransform, TransformError};

/// A republish setting, resolved.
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
}

impl Stream {
    /// The republish subject for a message, and the previous last sequence of its original subject.
    ///
    /// # Errors
    /// The previous sequence cannot be read; the error is logged. If the message is stored anyway,
    /// it is not republished, and subscribers see the gap in the next message's header.
    pub(super) fn republish_destination(
        &mut self,
        subject: &[u8],
    ) -> StoreResult<Option<(Bytes, StreamSequence)>> {
        let Some(destination) = self.republish_subject(subject) else { return Ok(None) };
        let last =
            self.store.with(|store| super::last_sequence_of(store, &SubjectFilter::new(subject)));
        if let Err(error) = &last {
            let (account, name) = (&self.context.account, &self.config.name);
            self.warn(format!("Stream '{account} > {name}' cannot republish: {error}"));
        }
        Ok(Some((destination, last?)))
    }

    fn republish_subject(&mut self, subject: &[u8]) -> Option<Bytes> {
        let republish = self.republish.as_ref()?;
        let random = &mut self.random;
        let destination = match republish.transform.match_subject(subject, || random.bits()) {
            Err(error @ TransformError::ResultTooLong) => {
                let (account, name) = (&self.context.account, &self.config.name);
                self.warn(format!("Stream '{account} > {name}' suppressing republish: {error}"));
                return None;
            }
            other => other.ok()?,
        };
        let destination = Bytes::from(destination);
        match Destination::new(Purpose::Republish, &destination) {
            Ok(_) => return Some(destination),
            Err(DestinationError::Reserved) => {
                self.intervene(Intervention::ReservedSubject, destination);
            }
            Err(DestinationError::Wildcard | DestinationError::Invalid) => self.warn(format!(
                "Stream '{} > {}' suppressing republish with invalid subject {}",
                self.context.account,
                self.config.name,
                quote(&String::from_utf8_lossy(&destination))
            )),
        }
        None
    }

    /// The message to publish.
    pub(super) fn republished(
        &self,
        destination: Bytes,
        last: StreamSequence,
        proposal: &Proposal,
        stored_header: &Bytes,
        stored: &StoreReceipt,
    ) -> Outbound {
        let mut header = open_block(&headers::without_conditions(stored_header), 128);
        put(&mut header, headers::STREAM, &self.config.name);
        put_bytes(&mut header, headers::SUBJECT, &proposal.subject);
        put(&mut header, headers::SEQUENCE, stored.sequence);
        put(&mut header, headers::TIME_STAMP, stored.timestamp);
        put(&mut header, headers::LAST_SEQUENCE, last);
        let payload = if self.republish.as_ref().is_some_and(|republish| republish.headers_only) {
            put(&mut header, headers::MESSAGE_SIZE, proposal.payload.len());
            Bytes::new()
        } else {
            proposal.payload.clone()
        };
        header.extend_from_slice(b"\r\n");
        let (reply, header) = (Bytes::new(), header.into());
        Outbound { cause: Cause::Copy, subject: destination, reply, header, payload }
    }
}

/// A header block without its last line, so that fields can be added.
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
