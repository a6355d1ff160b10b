//! How a stream handles the incoming messages of atomic and fast batches.

use super::FastReply;
use super::atomic::End;
use crate::apply::{BatchMember, StorePosition};
use crate::check::{BatchSummary, Proposal, Refusal};
use crate::message::{InboundMessage, OutboundMessage, PublishOutcome};
use crate::{Stream, rules};
use bytes::Bytes;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::stream::publish_headers::PublishHeaders;
use jetstream_api::{headers, level};
use jetstream_util::time::Now;

impl Stream {
    /// Handles a message of an atomic batch.
    pub(crate) fn publish_atomic(
        &mut self,
        message: InboundMessage,
        id: Bytes,
        now: Now,
    ) -> PublishOutcome {
        let (atomic, mut cx) = self.atomic_and_context();
        atomic.expire(&mut cx, now);
        if let Err(error) = self.check_batch_message(&message) {
            return self.refuse(&message.reply, error);
        }

        let (atomic, mut cx) = self.atomic_and_context();
        match atomic.stage(&message, &id, &mut cx, now) {
            Ok(End::None) => {
                let mut responder = self.responder();
                if responder.should_reply(&message.reply) {
                    responder.send_held(OutboundMessage::answer(message.reply, ""));
                }
                PublishOutcome::Staged
            }
            Ok(end) => {
                self.atomic.start_commit(message, id, end);
                if self.atomic.awaited().is_some() {
                    return PublishOutcome::Staged;
                }
                self.commit_step(now).unwrap_or(PublishOutcome::Staged)
            }
            Err(error) => self.refuse(&message.reply, error),
        }
    }

    /// Handles a message of a fast batch; `fast` is `None` if its reply subject is malformed.
    pub(crate) fn publish_fast(
        &mut self,
        mut message: InboundMessage,
        fast: Option<FastReply>,
        now: Now,
    ) -> PublishOutcome {
        self.fast.expire(now.steady);
        let subject = message.subject.clone();
        message.subject = match self.transform.try_apply(message.subject, &mut self.random) {
            Ok(subject) => subject,
            Err(error) => return self.refuse(&message.reply, error),
        };

        if let Err(error) = self.check_batch_message(&message) {
            return self.refuse(&message.reply, error);
        }
        let fast = match self.fast.admit(fast, &self.config, &self.context, now) {
            Ok(fast) => fast,
            Err(error) => return self.refuse(&message.reply, error),
        };
        if let Err(error) = strip_api_level(&mut message) {
            self.fast.remove(&fast.id);
            return self.refuse(&message.reply, error);
        }

        let deadline = now.steady.saturating_add(self.context.batches.timeout);
        let (batches, mut responder) = self.fast_and_responder();
        if !batches.receive(&message.reply, &fast, deadline, &mut responder) {
            return PublishOutcome::Handled;
        }
        self.store_fast(message, subject, &fast, now)
    }

    /// Stores or proposes a message; `original` is its subject before the stream's transform.
    fn store_fast(
        &mut self,
        message: InboundMessage,
        original: Bytes,
        fast: &FastReply,
        now: Now,
    ) -> PublishOutcome {
        let InboundMessage { subject, reply, header, payload, .. } = message;
        let proposal = Proposal { subject, reply, header, payload, trusted: false };
        let fields_header = proposal.header.clone();
        let reply = proposal.reply.clone();
        let mut checker = self.checker();
        let checked = checker
            .check_last_message_id(&PublishHeaders::parse(&fields_header), now.wall)
            .map_err(Refusal::Error)
            .and_then(|()| checker.check_staged(&mut BatchSummary::default(), proposal, now.wall));
        let proposal = match checked {
            Ok(proposal) => proposal,
            Err(refusal) => {
                let (batches, mut responder) = self.fast_and_responder();
                return batches.refuse(&reply, fast, refusal, &mut responder);
            }
        };

        self.fast.add_pending(&fast.id);
        let published = self.store_or_propose(
            proposal,
            original,
            StorePosition::Next,
            BatchMember::Fast(fast),
            now,
        );

        if published.sequence().is_none() && published != PublishOutcome::Staged {
            self.fast.cancel_pending(&fast.id);
        }
        published
    }

    /// The checks common to all messages of atomic and fast batches.
    fn check_batch_message(&mut self, message: &InboundMessage) -> Result<(), ApiError> {
        let storage = self.config.storage;
        if self.config.sealed {
            return Err(ErrorKind::StreamSealed.into());
        }
        if self.storage_limits().is_server_exhausted() {
            self.outbox.warn(format!("JetStream {storage} resource limits exceeded for server"));
            return Err(ErrorKind::InsufficientResources.into());
        }
        self.storage_limits().check_disk_space()?;

        let (header, payload) = (message.header.len(), message.payload.len());
        let size = rules::stored_size(storage, message.subject.len(), header, payload);
        if let Err(error) = self.storage_limits().check_quota(size, 0, 0) {
            self.outbox.warn(format!(
                "JetStream account limits exceeded for '{}': {error}",
                self.context.account
            ));
            return Err(error);
        }
        if rules::exceeds_max_msg_size(&self.config, header, payload) {
            return Err(ErrorKind::StreamMessageExceedsMaximum.into());
        }
        Ok(())
    }
}

/// Checks the required API level and removes that header.
fn strip_api_level(message: &mut InboundMessage) -> Result<(), ApiError> {
    if !headers::has_value(&message.header, headers::REQUIRED_API_LEVEL) {
        return Ok(());
    }
    if level::exceeds_level(&message.header) {
        return Err(ErrorKind::RequiredApiLevel.into());
    }
    let mut header = message.header.to_vec();
    headers::remove(&mut header, headers::REQUIRED_API_LEVEL);
    message.header = header.into();
    Ok(())
}
