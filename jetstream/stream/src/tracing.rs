//! Publishes a traced message. The message is stored or only checked, and the outcome is reported
//! with the trace's error texts, which differ from the API's.

mod trace;

use super::Stream;
use super::batch::FastReply;
use super::check::Refusal;
use super::message::{InboundMessage, PublishOutcome};
use super::{BatchMember, StorePosition, batch_id};
use jetstream_api::error::ErrorKind;
use jetstream_api::headers;
use jetstream_api::message::TraceOutcome;
use jetstream_api::stream::publish_headers::PublishHeaders;
use jetstream_util::time::Now;
pub(super) use trace::Trace;
use trace::outcome;

impl Stream {
    /// Like [`start_publish`](Stream::start_publish), for a traced message. Call
    /// [`take_traced`](Stream::take_traced) for the outcome. If `only` is set, the message is
    /// traced but not stored, and the publisher gets a reply only for an error.
    pub fn start_traced(&mut self, mut message: InboundMessage, only: bool, now: Now) {
        if let Some(header) = headers::without_status(&message.header) {
            message.header = header.into();
        }
        let in_batch = FastReply::of(&message.reply, &message.header).is_some()
            || batch_id(&message.header).is_some();
        if (in_batch || self.is_replicated()) && !only {
            let subject = self.transform.apply(message.subject.clone(), &mut self.random);
            self.trace.start_publishing(subject);
            let published = self.start_publish(message, now);
            return self.record_traced(Some(&published));
        }

        if self.lookup.start(&PublishHeaders::parse(&message.header), &self.store) {
            self.trace.suspend(only);
            self.lookup.suspend(message);
        } else {
            let traced = self.trace_single(message, only, now);
            self.trace.finish(traced);
        }
        self.settle(now);
    }

    /// The outcome of [`start_traced`](Stream::start_traced), once it is known. The outcome is
    /// empty if the stream has dropped the message.
    pub fn take_traced(&mut self) -> Option<TraceOutcome> {
        self.trace.take(!self.is_publishing())
    }

    /// Whether a published message waits for a later step.
    fn is_publishing(&self) -> bool {
        self.lookup.has_suspended() || self.atomic.is_committing() || self.awaited().is_some()
    }

    /// Records the result of a step as the outcome of the traced message, unless the publish needs
    /// more steps.
    pub(super) fn record_traced(&mut self, published: Option<&PublishOutcome>) {
        if self.trace.is_publishing()
            && let Some(published) = published
            && !self.is_publishing()
        {
            self.trace.end_publishing(published);
        }
    }

    /// Checks a traced message that is not part of a batch, and stores it unless `only` is set.
    pub(super) fn trace_single(
        &mut self,
        message: InboundMessage,
        only: bool,
        now: Now,
    ) -> TraceOutcome {
        let header = message.header.clone();
        let reply = message.reply.clone();
        let subject = message.subject.clone();
        match self.check(message, now) {
            Ok(proposal) => {
                let subject = proposal.subject.clone();
                let published = if let Err(error) = self.storage_limits().check_disk_space() {
                    self.refuse(&reply, error)
                } else if only {
                    // Run the checks that normally happen while the message is stored.
                    if self.storage_limits().server_admits(&proposal, 0) {
                        let no_interest = self.lacks_interest(&proposal.subject);
                        return TraceOutcome { subject, no_interest, ..TraceOutcome::default() };
                    }
                    self.refuse(&reply, ErrorKind::InsufficientResources.into())
                } else {
                    self.apply_as(&proposal, StorePosition::Next, BatchMember::No, now)
                };
                outcome(subject, published)
            }
            Err(refusal) => {
                let error = match &refusal {
                    Refusal::Duplicate(_) => "msgid is duplicate".to_owned(),
                    Refusal::Error(error) => self.checker().broken_rule(error, &header, subject),
                };
                self.responder().reply_with_refusal(&reply, refusal);
                TraceOutcome { error, ..TraceOutcome::default() }
            }
        }
    }
}
