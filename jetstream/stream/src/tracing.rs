//! Publishing a traced message. It is stored or only checked, and the outcome is reported with the
//! trace's error texts, which differ from the API's.

use super::Stream;
use super::batch::FastReply;
use super::check::{Proposal, Refusal};
use super::message::{Inbound, Published};
use super::rules;
use super::{BatchMember, StorePosition, batch_id};
use bytes::Bytes;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::headers;
use jetstream_api::message::TraceOutcome;
use jetstream_api::stream::publish_headers::{PublishHeaders, given};
use jetstream_util::time::Timestamp;
use parser::compat::quote::quote;

/// The trace's error text for an oversized message.
const TOO_LARGE: &str = "maximum payload exceeded";

/// The progress of a traced message.
#[derive(Debug)]
pub(super) enum Tracing {
    /// The message waits for a lookup, and is checked in the next part.
    Suspended {
        only: bool,
    },
    /// The message is published like any other message, on this subject.
    Publishing(Bytes),
    Done(TraceOutcome),
}

impl Stream {
    /// Like [`start_publish`](Stream::start_publish); [`take_traced`](Stream::take_traced) then has
    /// the outcome for the trace. With `only`, nothing is stored and only errors are sent to the
    /// publisher.
    pub fn start_traced(&mut self, mut message: Inbound, only: bool, now: Timestamp) {
        if let Some(header) = headers::without_status(&message.header) {
            message.header = header.into();
        }
        let in_batch = FastReply::of(&message.reply, &message.header).is_some()
            || batch_id(&message.header).is_some();
        if (in_batch || self.is_replicated()) && !only {
            let subject = self.transformed(message.subject.clone());
            self.tracing = Some(Box::new(Tracing::Publishing(subject)));
            let published = self.start_publish(message, now);
            return self.record_traced(Some(&published));
        }

        let lookup = self.needed_lookup(&PublishHeaders::parse(&message.header));
        if let Some(lookup) = lookup {
            self.tracing = Some(Box::new(Tracing::Suspended { only }));
            self.suspend(message, lookup);
        } else {
            self.end_traced(message, only, now);
        }
        self.settle(now);
    }

    /// The outcome of [`start_traced`](Stream::start_traced), once it is known. It is empty if the
    /// stream has dropped the message.
    pub fn take_traced(&mut self) -> Option<TraceOutcome> {
        let is_over = !self.is_publishing();
        match *self.tracing.take_if(|tracing| is_over || matches!(**tracing, Tracing::Done(_)))? {
            Tracing::Done(traced) => Some(traced),
            _ => Some(TraceOutcome::default()),
        }
    }

    /// Whether a message waits for a later part.
    fn is_publishing(&self) -> bool {
        self.has_suspended() || self.atomic.is_committing() || self.awaited().is_some()
    }

    /// Takes the result of a part as the outcome of a traced message, unless more parts follow.
    pub(super) fn record_traced(&mut self, published: Option<&Published>) {
        if let Some(Tracing::Publishing(subject)) = self.tracing.as_deref()
            && let Some(published) = published
            && !self.is_publishing()
        {
            let traced = outcome(subject.clone(), published.clone());
            self.tracing = Some(Box::new(Tracing::Done(traced)));
        }
    }

    /// Checks a traced message that is not part of a batch, and stores it unless `only`.
    pub(super) fn end_traced(&mut self, message: Inbound, only: bool, now: Timestamp) {
        let traced = self.trace_single(message, only, now);
        self.tracing = Some(Box::new(Tracing::Done(traced)));
    }

    fn trace_single(&mut self, message: Inbound, only: bool, now: Timestamp) -> TraceOutcome {
        let header = message.header.clone();
        let reply = message.reply.clone();
        let subject = message.subject.clone();
        match self.check(message, now) {
            Ok(proposal) => {
                let subject = proposal.subject.clone();
                let published = if let Err(error) = self.check_disk_space() {
                    self.refuse(&reply, error)
                } else if only {
                    match self.try_out(&proposal) {
                        Ok(no_interest) => {
                            return TraceOutcome {
                                subject,
                                no_interest,
                                ..TraceOutcome::default()
                            };
                        }
                        Err(error) => self.refuse(&reply, error),
                    }
                } else {
                    self.apply_as(&proposal, StorePosition::Next, BatchMember::No, now)
                };
                outcome(subject, published)
            }
            Err(refusal) => {
                let error = match &refusal {
                    Refusal::Duplicate(_) => "msgid is duplicate".to_owned(),
                    Refusal::Error(error) => self.broken_rule(error, &header, subject),
                };
                self.reply_with_refusal(&reply, refusal);
                TraceOutcome { error, ..TraceOutcome::default() }
            }
        }
    }

    /// Runs the checks that normally happen while storing. Returns whether no consumer wants the
    /// message.
    fn try_out(&self, proposal: &Proposal) -> Result<bool, ApiError> {
        if self.context.resources.server_exhausted(self.config.storage)
            && !self.is_within_allowance(proposal, 0)
        {
            return Err(ErrorKind::InsufficientResources.into());
        }
        Ok(self.lacks_interest(&proposal.subject))
    }

    /// The trace's text for a failed check. Mismatches show both the expected and the actual value.
    fn broken_rule(&mut self, error: &ApiError, header: &[u8], subject: Bytes) -> String {
        let fields = PublishHeaders::parse(header);
        let found = || error.description.rsplit(' ').next().unwrap_or_default();
        match error.kind() {
            Some(ErrorKind::StreamWrongLastSequence) => {
                let subject = self.transformed(subject);
                let of_subject = rules::expected_last_of_subject(&fields, &subject).ok().flatten();
                if let Some((expected, filter)) = of_subject
                    && self.check_last_of_subject(expected, filter).is_err()
                {
                    let found = found();
                    return format!("last sequence by subject mismatch: {expected} vs {found}");
                }
                let expected = given(fields.expected_last_sequence).unwrap_or_default();
                let expected = String::from_utf8_lossy(expected);
                format!("last sequence mismatch: {expected} vs {}", found())
            }
            Some(ErrorKind::StreamWrongLastMsgId) => {
                let expected = given(fields.expected_last_message_id).unwrap_or_default();
                let expected = quote(&String::from_utf8_lossy(expected));
                let last = quote(&String::from_utf8_lossy(&self.last_message_id));
                format!("last msgid mismatch: {expected} vs {last}")
            }
            Some(ErrorKind::MessageTtlDisabled) => "message TTL disabled".to_owned(),
            _ => text(error),
        }
    }
}

/// The trace's text for an error, without the error code where the Go server omits it.
fn text(error: &ApiError) -> String {
    match error.kind() {
        Some(
            ErrorKind::StreamNotMatch
            | ErrorKind::StreamRollupFailed
            | ErrorKind::StreamStoreFailed,
        ) => error.description.to_string(),
        Some(ErrorKind::StreamMessageExceedsMaximum | ErrorKind::StreamHeaderExceedsMaximum) => {
            TOO_LARGE.to_owned()
        }
        _ => error.to_string(),
    }
}

fn outcome(subject: Bytes, published: Published) -> TraceOutcome {
    let told =
        |error: String| TraceOutcome { subject: subject.clone(), error, ..TraceOutcome::default() };
    match published {
        Published::NoInterest(_) => {
            TraceOutcome { subject, no_interest: true, ..TraceOutcome::default() }
        }
        Published::Stored(_) | Published::Staged | Published::Handled => told(String::new()),
        Published::Duplicate(_) => {
            TraceOutcome { subject: Bytes::new(), ..told("msgid is duplicate".to_owned()) }
        }
        // This check fails before the stream has determined the message's subject, so the trace
        // shows none.
        Published::Refused(error) if error.is(ErrorKind::InsufficientResources) => {
            TraceOutcome { error: text(&error), ..TraceOutcome::default() }
        }
        Published::Refused(error) => told(text(&error)),
        Published::OutOfSequence => told("last sequence mismatch".to_owned()),
        Published::Failed(error) => told(error.to_string()),
    }
}
