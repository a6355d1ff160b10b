//! Requesting a consumer from an origin, and handling the response.

use super::link::{Level, Phase, REPEAT_INTERVAL, REPLY_TIMEOUT, RESET_TIMEOUT};
use super::request::{self, CreateResponse, Kind, MAX_TEXT_BYTES};
use crate::Stream;
use crate::epochs::OriginHistory;
use crate::message::{Inbound, Outbound, StreamEffect};
use bytes::Bytes;
use jetstream_api::config::{AckPolicy, ConsumerConfig, DeliverPolicy};
use jetstream_api::consumer::config::request::set_earlier_start;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::headers;
use jetstream_api::types::{StreamSequence, StreamState};
use jetstream_store::PurgeRequest;
use jetstream_store::epochs::EpochId;
use jetstream_store::source_positions::usable_identity;
use jetstream_util::text::shortened;
use jetstream_util::time::{DateTime, Timestamp};

/// Returns the start time for a source whose position a Go server has not passed on. The stream
/// holds no message of the source, so any copied messages have been removed. The source resumes
/// after the removed messages.
fn start_without_position(configured: Option<DateTime>, state: &StreamState) -> Option<DateTime> {
    let has_gaps = state.num_deleted > 0;
    let has_removed = state.first_seq.get() > 1 || (has_gaps && configured.is_some());
    let end = if has_gaps || state.messages == 0 { state.last_time } else { state.first_time };
    let is_later = !end.is_zero() && configured.is_none_or(|start| start.to_timestamp() < end);
    if has_removed && is_later { Some(end.to_date_time()) } else { configured }
}

impl Stream {
    /// Sends a link's next request.
    pub(super) fn ask(&mut self, number: usize, now: Timestamp) {
        if self.write_error().is_some() {
            // The stream could not store any delivery.
            self.disconnect(number);
            self.drop_silent(number);
            return;
        }

        let last = self.last_sequence.get();
        self.disconnect(number);
        let Some(link) = self.sourcing.link_mut(number) else { return };
        link.record_request(now);
        if link.kind == Kind::Mirror {
            link.origin_sequence = last;
        } else if link.taken > 0 || !link.is_position_lost {
            // The sequences that the last consumer has skipped may now hold other messages.
            link.origin_sequence = link.taken;
            // The successor of a renamed durable must redeliver the durable's pending messages, or
            // a work queue would keep those jobs. The link skips and acknowledges them.
            let floor = link.ack_floor.filter(|_| !link.has_consumer);
            link.next_sequence = link.taken.min(floor.unwrap_or(u64::MAX)).saturating_add(1);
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

    /// Requests a consumer, or resets the provided consumer to its ack floor.
    fn send_request(
        &mut self,
        number: usize,
        requested: Option<Box<ConsumerConfig>>,
        level: Level,
        now: Timestamp,
    ) {
        let responses = self.sourcing.subscription();
        let Some(link) = self.sourcing.link_mut(number) else { return };
        let prefix = request::reply_prefix(&link.source, requested.as_deref(), &self.context);
        // Each attempt has its own reply subject, so that a late reply to the previous attempt is
        // not mistaken for the reply to this attempt.
        let reply = Bytes::from(self.random.inbox(&prefix));
        self.outbox.push(StreamEffect::Subscribe { id: responses, subject: reply.clone() });
        let wait = if requested.is_some() { REPLY_TIMEOUT } else { RESET_TIMEOUT };
        let until = now.saturating_add(wait);
        let interval = REPEAT_INTERVAL;
        link.phase = Phase::Asking {
            responses,
            reply,
            until,
            interval,
            requested,
            replaced: Vec::new(),
            level,
        };
        self.publish_request(number);
    }

    /// Sends the request for a consumer again. The reply subject stays, so that the reply of a slow
    /// origin still counts. The deliver subject changes, because each request may create a
    /// consumer.
    pub(super) fn repeat_request(&mut self, number: usize, now: Timestamp) {
        let Some(link) = self.sourcing.link_mut(number) else { return };
        link.record_request(now);
        if let Phase::Asking { requested: Some(config), replaced, .. } = &mut link.phase {
            replaced.push(std::mem::take(&mut config.deliver_subject));
            config.deliver_subject =
                request::deliver_subject(link.kind, &link.source, &mut self.random);
        }
        self.publish_request(number);
    }

    fn publish_request(&mut self, number: usize) {
        let Some(link) = self.sourcing.link(number) else { return };
        let Phase::Asking { reply, requested, level, .. } = &link.phase else { return };
        let (subject, payload) = match (requested, &link.source.consumer) {
            (Some(config), _) => {
                let body = request::create_body(&link.source.name, config);
                (request::create_subject(&link.source, config), body)
            }
            (None, Some(consumer)) => {
                (request::reset_subject(&link.source, &consumer.name), Bytes::new())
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
            // The reply to a reset describes the origin only if the request has this field.
            Level::Any if requested.is_none() && link.kind == Kind::Mirror => {
                headers::append(&mut header, headers::STREAM_IDENTITY, "");
            }
            Level::Any => {}
        }
        let empty = Outbound::request(subject);
        self.send_now(Outbound { reply: reply.clone(), header: header.into(), payload, ..empty });
    }

    /// The consumer to ask for.
    fn consumer_for(&mut self, number: usize) -> ConsumerConfig {
        let state = self.store.fast_state();
        let Some(link) = self.sourcing.link(number) else { return ConsumerConfig::default() };
        let source = &link.source;
        let (stream, account) = (&self.config.name, &self.context.account);
        let domain = self.context.domain.as_deref();
        let name = self.consumer_name(&self.config, link.kind, source);
        let deliver_subject = request::deliver_subject(link.kind, source, &mut self.random);
        let mut config =
            request::consumer_config(link.kind, name, deliver_subject, stream, account, domain);
        request::set_filters(&mut config, source);

        // The ack floor of a durable counts the messages that this stream has lost.
        let refills = link.began_empty && self.sourcing.is_emptied;
        let mut start_sequence = 0;
        let mut start_time = None;
        match link.kind {
            // An existing mirror resumes; a configured start applies only to a new one.
            Kind::Mirror if state.messages > 0 || !state.first_seq.is_zero() => {
                // An interest stream must keep what a mirror cannot store.
                start_sequence = link.conflict.unwrap_or(state.last_seq.next().get());
            }
            Kind::Mirror if source.opt_start_seq > 0 => start_sequence = source.opt_start_seq,
            Kind::Mirror => start_time = source.opt_start_time,
            Kind::Source if link.next_sequence > 1 => start_sequence = link.next_sequence,
            Kind::Source if source.opt_start_seq > 0 => start_sequence = source.opt_start_seq,
            Kind::Source if link.is_position_lost => {
                start_time = start_without_position(source.opt_start_time, &state);
                if let Some(time) = start_time.filter(|_| start_time != source.opt_start_time) {
                    self.warn(format!(
                        "JetStream stream '{account} > {stream}' has no record of its position in \
                         source {}, and resumes it at {}",
                        parser::compat::quote::quote(&source.name),
                        time.to_timestamp()
                    ));
                }
            }
            Kind::Source => start_time = source.opt_start_time,
        }

        if start_sequence > 0 {
            config.deliver_policy = DeliverPolicy::ByStartSequence;
            config.opt_start_seq = start_sequence;
        } else if start_time.is_some() {
            config.deliver_policy = DeliverPolicy::ByStartTime;
            config.opt_start_time = start_time;
        }
        if refills {
            set_earlier_start(&mut config);
        }
        config
    }

    /// Handles the reply to a request.
    pub(super) fn replied(&mut self, number: usize, message: &Inbound, now: Timestamp) {
        let Some(link) = self.sourcing.link_mut(number) else { return };
        let Phase::Asking { responses, requested, replaced, level, interval, .. } = &mut link.phase
        else {
            return;
        };
        let Some(mut response) = CreateResponse::decode(&message.payload) else {
            // Another reply may come; the request times out if it does not.
            if link.kind == Kind::Mirror {
                link.error = Some(ErrorKind::InvalidJson.into());
            }
            let kind = match link.kind {
                Kind::Mirror => "mirror",
                Kind::Source => "source",
            };
            let text = shortened(&String::from_utf8_lossy(&message.payload), MAX_TEXT_BYTES);
            let text = parser::compat::quote::quote(&text);
            self.warn(format!("JetStream bad {kind} consumer create response: {text}"));
            return;
        };

        if let Some((config, latest)) = response.config.as_ref().zip(requested.as_ref())
            && config.is_durable()
            && config.deliver_subject != latest.deliver_subject
        {
            // The origin is slow, and a repeated request is about to change this consumer's deliver
            // subject.
            *interval = interval.saturating_mul(2);
            return;
        }

        // The origin may be in another account, and must not choose the subjects that this account
        // subscribes to.
        if let Some((config, latest)) = response.config.as_mut().zip(requested.as_ref())
            && !replaced.contains(&config.deliver_subject)
        {
            config.deliver_subject.clone_from(&latest.deliver_subject);
        }

        let responses = *responses;
        let requested = requested.take();
        let level = *level;
        link.phase = Phase::Idle;
        self.outbox.push(StreamEffect::Unsubscribe { id: responses });
        self.drop_silent(number);

        match (response.error, response.config) {
            (None, Some(config)) => {
                if self.recognize_origin(number, &message.header, now) {
                    self.connect(number, &config, &response.name, response.delivered.start(), now);
                }
            }
            (error, _) => self.refused(number, requested, level, error, now),
        }
    }

    /// Handles the information about the origin in the header of a reply. A recreated origin is
    /// sourced from its beginning. Returns `false` if the link must repeat its request.
    fn recognize_origin(&mut self, number: usize, header: &[u8], now: Timestamp) -> bool {
        let Some(link) = self.sourcing.link_mut(number) else { return false };
        let identity = usable_identity(headers::value(header, headers::STREAM_IDENTITY));
        let was_known = !identity.is_empty() && !link.identity.is_empty();
        if link.kind == Kind::Source && was_known && link.identity.as_bytes() != identity {
            link.start_anew();
        }
        link.identity = String::from_utf8_lossy(identity).into_owned();

        let origin = OriginHistory::of_header(header);
        link.knows_history =
            origin.as_ref().is_some_and(|it| it.epochs.newest() != EpochId::UNKNOWN);
        let asks_again = match link.kind {
            Kind::Source => self.check_source(number, origin.as_ref()),
            Kind::Mirror => self.check_mirror(number, origin.as_ref(), now),
        };
        if asks_again {
            self.retry(number, now);
        } else {
            self.count_gap_at_start(number, origin.as_ref());
        }
        !asks_again
    }

    /// Handles a refused request: restarts from the beginning if the origin was recreated, lowers
    /// the API level for an older server, and otherwise retries later.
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
        let kind = link.kind;
        let origin = link.source.name.clone();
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

    /// Subscribes to the deliveries of a consumer that starts after `start`. If the first delivery
    /// is lost, the next delivery or a heartbeat reveals the loss, and the link repeats its
    /// request.
    fn connect(
        &mut self,
        number: usize,
        config: &ConsumerConfig,
        name: &str,
        start: u64,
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
            && let Err(error) = self.start_mirror_at(start, now)
        {
            return self.fail(number, ErrorKind::MirrorConsumerSetupFailed.with(error), now);
        }

        let deliveries = self.sourcing.subscription();
        self.sourcing.postponed.push((deliveries, Bytes::from(deliver_subject)));
        let Some(link) = self.sourcing.link_mut(number) else { return };
        link.connected(deliveries, name, config.is_durable(), now);
        link.consumer_start = start;
        link.origin_sequence = match kind {
            Kind::Mirror => start.max(last),
            Kind::Source => start.max(link.origin_sequence),
        };
        self.subscribe_when_saved();
        self.consumer_confirmed(number, config.is_durable().then_some(start), now);
    }

    /// Advances a mirror to where its consumer starts, skipping the sequences that the origin no
    /// longer has or that lie before the configured start.
    fn start_mirror_at(
        &mut self,
        delivered: u64,
        now: Timestamp,
    ) -> jetstream_store::error::StoreResult<()> {
        let state = self.store.fast_state();
        let last = state.last_seq.get();
        if delivered <= last {
            return Ok(());
        }
        if state.messages == 0 && !self.is_replicated() {
            self.purge_store(PurgeRequest {
                filter: jetstream_store::filter::SubjectFilter::All,
                below: StreamSequence::new(delivered).next(),
                keep: 0,
            })?;
            return Ok(());
        }
        self.skip_to(StreamSequence::new(delivered), now)
    }
}
