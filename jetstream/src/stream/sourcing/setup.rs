//! Requesting a consumer from an origin, and handling the response (spec 07a §A11.1, §A11.2).

use super::link::{ANSWER_TIMEOUT, Level, Phase, RESET_TIMEOUT};
use super::names;
use super::request::{self, CreateResponse, Kind};
use crate::api_error::{ApiError, ErrorKind};
use crate::config::{AckPolicy, ConsumerConfig, DeliverPolicy};
use crate::headers;
use crate::store::PurgeRequest;
use crate::stream::Stream;
use crate::stream::message::{Inbound, Outbound, StreamEffect};
use crate::time::Timestamp;
use crate::types::StreamSequence;
use bytes::Bytes;

/// The prefix of subjects for answers.
const ANSWER_PREFIX: &str = "$JSC.R";

impl Stream {
    /// Sends the request a link is due for.
    pub(super) fn ask(&mut self, number: usize, now: Timestamp) {
        if self.write_error.is_some() {
            // Nothing could be stored.
            self.disconnect(number);
            return;
        }
        let last = self.last_sequence.get();
        self.disconnect(number);
        let Some(link) = self.sourcing.link_mut(number) else { return };
        link.asks(now);
        if link.kind == Kind::Mirror {
            link.origin_sequence = last;
        }
        let is_provided = link.source.consumer.is_some();
        let level = match link.kind {
            Kind::Source => Level::Identity,
            Kind::Mirror if is_provided => Level::Any,
            Kind::Mirror => Level::Sourcing,
        };
        let requested = (!is_provided).then(|| Box::new(self.consumer_for(number)));
        self.send_request(number, requested, level, now);
    }

    /// Asks for a consumer, or for the one that was provided to start where it was acknowledged.
    fn send_request(
        &mut self,
        number: usize,
        requested: Option<Box<ConsumerConfig>>,
        level: Level,
        now: Timestamp,
    ) {
        let Some(link) = self.sourcing.link(number) else { return };
        let (subject, payload, wait) = match (&requested, &link.source.consumer) {
            (Some(config), _) => {
                let body = request::create_body(&link.source.name, config);
                (request::create_subject(&link.source, config), body, ANSWER_TIMEOUT)
            }
            (None, Some(consumer)) => {
                let subject = request::reset_subject(&link.source, &consumer.name);
                (subject, Bytes::new(), RESET_TIMEOUT)
            }
            (None, None) => return,
        };
        let mut header = Vec::new();
        match level {
            Level::Identity => {
                headers::append(&mut header, headers::REQUIRED_API_LEVEL, "5");
                headers::append(&mut header, headers::STREAM_IDENTITY, &link.identity);
            }
            Level::Sourcing => headers::append(&mut header, headers::REQUIRED_API_LEVEL, "4"),
            Level::Any => {}
        }
        // Each attempt has a subject of its own, so that a late answer to the one before is not taken
        // for the answer to this one.
        let reply = Bytes::from(self.random.inbox(ANSWER_PREFIX));
        let answers = self.sourcing.subscription();
        self.outbox.push(StreamEffect::Subscribe { id: answers, subject: reply.clone() });
        self.send_now(Outbound { subject, reply, header: header.into(), payload });
        if let Some(link) = self.sourcing.link_mut(number) {
            let until = now.saturating_add(wait);
            link.phase = Phase::Asking { answers, until, requested, level };
        }
    }

    /// The consumer to ask for.
    fn consumer_for(&mut self, number: usize) -> ConsumerConfig {
        let state = self.store.fast_state();
        let Some(link) = self.sourcing.link(number) else { return ConsumerConfig::default() };
        let source = &link.source;
        let (stream, account) = (&self.config.name, &self.context.account);
        let domain = self.context.domain.as_deref();
        let hash = match link.kind {
            Kind::Mirror => names::mirror_hash(stream, account, domain),
            Kind::Source => {
                names::source_hash(stream, account, domain, source, &self.config.sources)
            }
        };
        let deliver_subject = request::deliver_subject(link.kind, source, &mut self.random);
        let mut config =
            request::consumer_config(link.kind, &hash, deliver_subject, stream, account, domain);
        request::set_filters(&mut config, source);
        let (mut start_sequence, mut start_time) = (0, None);
        match link.kind {
            // An existing mirror resumes; a configured start applies only to a new one.
            Kind::Mirror if state.messages > 0 || !state.first_seq.is_zero() => {
                start_sequence = state.last_seq.next().get();
            }
            Kind::Mirror if source.opt_start_seq > 0 => start_sequence = source.opt_start_seq,
            Kind::Mirror => start_time = source.opt_start_time,
            Kind::Source if link.next_sequence > 1 => start_sequence = link.next_sequence,
            Kind::Source if source.opt_start_seq > 0 => start_sequence = source.opt_start_seq,
            Kind::Source => {
                // Without knowing what was sourced, nothing older than the last message is asked
                // for again.
                let is_known = !state.last_time.is_zero() && !link.is_recreated;
                let last = is_known.then(|| state.last_time.to_date_time());
                start_time = match (source.opt_start_time, last) {
                    (Some(start), Some(last)) if start.to_timestamp() < last.to_timestamp() => {
                        Some(last)
                    }
                    (Some(start), _) => Some(start),
                    (None, last) if state.first_seq.get() > 1 => last,
                    (None, _) => None,
                };
            }
        }
        if start_sequence > 0 {
            config.deliver_policy = DeliverPolicy::ByStartSequence;
            config.opt_start_seq = start_sequence;
        } else if start_time.is_some() {
            config.deliver_policy = DeliverPolicy::ByStartTime;
            config.opt_start_time = start_time;
        }
        config
    }

    /// Takes in the answer to a request.
    pub(super) fn answered(&mut self, number: usize, message: &Inbound, now: Timestamp) {
        let Some(link) = self.sourcing.link_mut(number) else { return };
        let Phase::Asking { answers, requested, level, .. } = &mut link.phase else { return };
        let Some(response) = CreateResponse::decode(&message.payload) else {
            // Another answer may come; the request times out if it does not.
            if link.kind == Kind::Mirror {
                link.error = Some(ErrorKind::InvalidJson.into());
            }
            let kind = match link.kind {
                Kind::Mirror => "mirror",
                Kind::Source => "source",
            };
            let text = String::from_utf8_lossy(&message.payload);
            let text = crate::quote::quote(&text);
            self.warn(format!("JetStream bad {kind} consumer create response: {text}"));
            return;
        };
        let (answers, requested, level) = (*answers, requested.take(), *level);
        link.phase = Phase::Idle;
        self.outbox.push(StreamEffect::Unsubscribe { id: answers });
        match (response.error, response.config) {
            (None, Some(config)) => {
                let identity = headers::value(&message.header, headers::STREAM_IDENTITY);
                self.note_identity(number, identity.unwrap_or_default());
                self.connect(number, &config, &response.name, response.delivered.stream_seq, now);
            }
            (error, _) => self.refused(number, requested, level, error, now),
        }
    }

    /// Records the origin's identity. A recreated origin is sourced from its start.
    fn note_identity(&mut self, number: usize, identity: &[u8]) {
        let Some(link) = self.sourcing.link_mut(number) else { return };
        let was_known = !identity.is_empty() && !link.identity.is_empty();
        if link.is_recreated || (was_known && link.identity.as_bytes() != identity) {
            link.start_anew();
            let text = format!(
                "JetStream source stream {} for stream '{} > {}' was recreated, resetting source state",
                crate::quote::quote(&link.source.name),
                self.context.account,
                self.config.name
            );
            self.warn(text);
        }
        if let Some(link) = self.sourcing.link_mut(number) {
            link.identity = String::from_utf8_lossy(identity).into_owned();
            link.is_recreated = false;
        }
    }

    /// Handles a refused request: restarts from the beginning if the origin was recreated, lowers the API level for
    /// an older server, and otherwise retries later.
    fn refused(
        &mut self,
        number: usize,
        requested: Option<Box<ConsumerConfig>>,
        level: Level,
        error: Option<ApiError>,
        now: Timestamp,
    ) {
        let is = |kind| error.as_ref().is_some_and(|error| error.is(kind));
        if is(ErrorKind::ConsumerStreamIdentityMismatch) && level == Level::Identity {
            if let Some(link) = self.sourcing.link_mut(number) {
                link.start_anew();
            }
            return self.retry(number, now);
        }
        if is(ErrorKind::RequiredApiLevel) || is(ErrorKind::InvalidJson) {
            match (level, requested) {
                (Level::Identity, Some(requested)) => {
                    return self.send_request(number, Some(requested), Level::Sourcing, now);
                }
                (Level::Identity, None) => {
                    return self.send_request(number, None, Level::Any, now);
                }
                (Level::Sourcing, Some(mut requested)) => {
                    requested.sourcing = false;
                    // Such a server cannot recreate a consumer under the same name.
                    requested.name.push('_');
                    requested.name.push_str(&request::unique_suffix(&mut self.random));
                    return self.send_request(number, Some(requested), Level::Any, now);
                }
                _ => {}
            }
        }
        let Some(link) = self.sourcing.link_mut(number) else { return };
        let (kind, origin) = (link.kind, link.source.name.clone());
        let error = error.unwrap_or_else(|| {
            let kind = match kind {
                Kind::Mirror => ErrorKind::MirrorConsumerSetupFailed,
                Kind::Source => ErrorKind::SourceConsumerSetupFailed,
            };
            kind.with("invalid consumer create response")
        });
        self.warn(match kind {
            Kind::Mirror => {
                format!("JetStream error response for create mirror consumer: {error}")
            }
            Kind::Source => format!(
                "JetStream error response for stream {} create source consumer {origin}: {error}",
                self.config.name
            ),
        });
        self.fail(number, error, now);
    }

    fn fail(&mut self, number: usize, error: ApiError, now: Timestamp) {
        if let Some(link) = self.sourcing.link_mut(number) {
            link.failed(Some(error));
        }
        self.retry(number, now);
    }

    /// A consumer is there: its deliveries are taken from now on.
    fn connect(
        &mut self,
        number: usize,
        config: &ConsumerConfig,
        name: &str,
        delivered: u64,
        now: Timestamp,
    ) {
        let Some(link) = self.sourcing.link(number) else { return };
        let kind = link.kind;
        let deliver_subject = match &link.source.consumer {
            Some(_) if config.ack_policy != AckPolicy::FlowControl => {
                let kind = match kind {
                    Kind::Mirror => ErrorKind::MirrorConsumerRequiresAckFlowControl,
                    Kind::Source => ErrorKind::SourceConsumerRequiresAckFlowControl,
                };
                return self.fail(number, kind.into(), now);
            }
            Some(consumer) => consumer.deliver_subject.clone(),
            None => config.deliver_subject.clone(),
        };
        let last = self.last_sequence.get();
        if kind == Kind::Mirror
            && let Err(error) = self.start_mirror_at(delivered, now)
        {
            return self.fail(number, ErrorKind::MirrorConsumerSetupFailed.with(error), now);
        }
        let deliveries = self.sourcing.subscription();
        let subject = Bytes::from(deliver_subject);
        self.outbox.push(StreamEffect::Subscribe { id: deliveries, subject });
        let Some(link) = self.sourcing.link_mut(number) else { return };
        link.connected(deliveries, name, now);
        link.origin_sequence = match kind {
            Kind::Mirror => delivered.max(last),
            Kind::Source => delivered.max(link.origin_sequence),
        };
    }

    /// Advances a mirror to where its consumer starts, skipping the sequences that the origin has already delivered
    /// or no longer has.
    fn start_mirror_at(&mut self, delivered: u64, now: Timestamp) -> crate::error::StoreResult<()> {
        let state = self.store.fast_state();
        let last = state.last_seq.get();
        if delivered <= last {
            return Ok(());
        }
        if state.messages == 0 && !self.is_replicated() {
            self.purge_store(PurgeRequest {
                filter: crate::filter::SubjectFilter::All,
                below: StreamSequence::new(delivered).next(),
                keep: 0,
            })?;
            return Ok(());
        }
        self.skip_to(StreamSequence::new(delivered), now)
    }
}
