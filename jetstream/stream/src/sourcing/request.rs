//! Asking an origin for a consumer.

use crate::StreamContext;
use bytes::Bytes;
use jetstream_api::config::{
    AckPolicy, ConsumerConfig, DeliverPolicy, ExternalStream, StreamConfig, StreamSource,
};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::gojson;
use jetstream_api::stream::config::MAX_NAME_LEN;
use jetstream_api::stream::source_names;
use jetstream_api::types::MAX_SEQUENCE;
use jetstream_util::base62::{digit, short_hash};
use jetstream_util::random::Random;
use jetstream_util::text::shortened;
use jetstream_util::time::DateTime;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use sublist::subject::{MAX_SUBJECT_BYTES, is_valid_publish_subject};

/// The heartbeat interval of the origin's consumer, in nanoseconds.
pub(super) const HEARTBEAT: i64 = 1_000_000_000;
/// How long the origin keeps a consumer after the mirror or source has unsubscribed, in
/// nanoseconds.
pub(super) const INACTIVE_THRESHOLD: i64 = 10_000_000_000;
const ACK_WAIT: i64 = 22 * 3_600_000_000_000;
const API_PREFIX: &str = "$JS.API";
/// The maximum length that is kept of a text that an origin can influence. A stream's info shows
/// such a text for each of up to a thousand sources.
pub(super) const MAX_TEXT_BYTES: usize = 400;

/// Whether a link serves a mirror or a source.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Mirror,
    Source,
}

impl Kind {
    /// The error of a link that cannot follow its origin.
    pub(super) fn setup_error(self) -> ErrorKind {
        match self {
            Kind::Mirror => ErrorKind::MirrorConsumerSetupFailed,
            Kind::Source => ErrorKind::SourceConsumerSetupFailed,
        }
    }

    /// The prefix of the consumer's name.
    fn name_prefix(self) -> &'static str {
        match self {
            Kind::Mirror => "JS_MIRROR_",
            Kind::Source => "JS_SRC_",
        }
    }

    /// The token of deliver subjects.
    fn token(self) -> &'static str {
        match self {
            Kind::Mirror => "M",
            Kind::Source => "S",
        }
    }

    fn metadata_prefix(self) -> &'static str {
        match self {
            Kind::Mirror => "_nats.mirror",
            Kind::Source => "_nats.src",
        }
    }
}

/// The first message that a consumer must deliver.
#[derive(Clone, Copy, Debug)]
pub(super) enum Start {
    First,
    Sequence(u64),
    Time(DateTime),
}

impl Start {
    /// Returns the start of a mirror or source that has copied nothing.
    pub(super) fn configured(source: &StreamSource) -> Start {
        if source.opt_start_seq > 0 {
            return Start::Sequence(source.opt_start_seq);
        }
        source.opt_start_time.map_or(Start::First, Start::Time)
    }

    pub(super) fn apply_to(self, config: &mut ConsumerConfig) {
        match self {
            Start::First => {}
            Start::Sequence(sequence) => {
                config.deliver_policy = DeliverPolicy::ByStartSequence;
                config.opt_start_seq = sequence;
            }
            Start::Time(time) => {
                config.deliver_policy = DeliverPolicy::ByStartTime;
                config.opt_start_time = Some(time);
            }
        }
    }
}

/// Returns the mirror or the sources of a stream, in the order of the configuration.
pub(super) fn origins(config: &StreamConfig) -> impl Iterator<Item = (Kind, &StreamSource)> {
    let mirror = config.mirror.iter().map(|source| (Kind::Mirror, source));
    mirror.chain(config.sources.iter().map(|source| (Kind::Source, source)))
}

/// Returns the name of the consumer that a stream with `config` creates at the origin of `source`.
pub(super) fn consumer_name(
    kind: Kind,
    source: &StreamSource,
    config: &StreamConfig,
    context: &StreamContext,
) -> String {
    let (stream, account) = (&config.name, &context.account);
    let domain = context.domain.as_deref();
    let hash = match kind {
        Kind::Mirror => source_names::mirror_hash(stream, account, domain),
        Kind::Source => source_names::source_hash(stream, account, domain, source, &config.sources),
    };
    format!("{}{hash}", kind.name_prefix())
}

/// Applies the API prefix of another account or domain to a subject.
fn behind(external: Option<&ExternalStream>, subject: String) -> String {
    match external {
        Some(external) => subject.replacen(API_PREFIX, &external.api_prefix, 1).replace("..", "."),
        None => subject,
    }
}

/// A subject for the deliveries of a new consumer.
pub(super) fn deliver_subject(kind: Kind, source: &StreamSource, random: &mut Random) -> String {
    let prefix = source.external.as_ref().map_or("", |external| external.deliver_prefix.as_str());
    let token = kind.token();
    if prefix.is_empty() {
        random.inbox(&format!("$JS.{token}"))
    } else {
        random.inbox(&format!("{prefix}.{token}")).replace("..", ".")
    }
}

/// Returns the prefix of the reply subject of a request about a consumer: `$JSC.R`, or in
/// version 2 `$JSC.R.<origin's domain or _>.<account hash>.<origin>.<consumer>`.
pub(super) fn reply_prefix(
    source: &StreamSource,
    consumer: &str,
    context: &StreamContext,
) -> String {
    if !context.api_reply_v2 {
        return "$JSC.R".to_owned();
    }
    let domain = source.external.as_ref().and_then(|it| it.api_prefix.split('.').nth(1));
    let domain = domain.filter(|domain| !domain.is_empty()).unwrap_or("_");
    format!("$JSC.R.{domain}.{}.{}.{consumer}", short_hash(&context.account), source.name)
}

/// Returns the configuration that all consumers of this kind share. The caller sets the start
/// position and the filters.
pub(super) fn consumer_config(
    kind: Kind,
    name: String,
    deliver_subject: String,
    stream: &str,
    account: &str,
    domain: Option<&str>,
) -> ConsumerConfig {
    let prefix = kind.metadata_prefix();
    let mut metadata = BTreeMap::from([
        (format!("{prefix}.stream"), stream.to_owned()),
        (format!("{prefix}.acc"), account.to_owned()),
    ]);
    if let Some(domain) = domain {
        metadata.insert(format!("{prefix}.domain"), domain.to_owned());
    }

    ConsumerConfig {
        name,
        deliver_subject,
        ack_policy: AckPolicy::None,
        ack_wait: ACK_WAIT,
        max_deliver: 1,
        idle_heartbeat: HEARTBEAT,
        flow_control: true,
        direct: true,
        sourcing: true,
        inactive_threshold: INACTIVE_THRESHOLD,
        metadata: metadata.into(),
        ..ConsumerConfig::default()
    }
}

/// Sets the consumer's filters. A single filter is sent as `filter_subject`, so that the subject of
/// the request can include it.
pub(super) fn set_filters(config: &mut ConsumerConfig, source: &StreamSource) {
    config.filter_subject.clone_from(&source.filter_subject);
    let mut filters: Vec<String> =
        source.subject_transforms.iter().map(|transform| transform.source.clone()).collect();
    if config.filter_subject.is_empty() && filters.len() == 1 {
        config.filter_subject = filters.remove(0);
    }
    config.filter_subjects = filters.into();
}

/// The subject to which a request for this consumer goes.
pub(super) fn create_subject(source: &StreamSource, config: &ConsumerConfig) -> Bytes {
    let (origin, filter) = (&source.name, &config.filter_subject);
    let subject = if filter.is_empty() {
        format!("$JS.API.CONSUMER.CREATE.{origin}")
    } else {
        format!("$JS.API.CONSUMER.CREATE.{origin}.{}.{filter}", config.name)
    };
    behind(source.external.as_ref(), subject).into()
}

/// Returns the subject of the request that resets an existing consumer to its ack floor.
pub(super) fn reset_subject(source: &StreamSource, consumer: &str) -> Bytes {
    let subject = format!("$JS.API.CONSUMER.RESET.{}.{consumer}", source.name);
    behind(source.external.as_ref(), subject).into()
}

/// Returns the subject of the request that deletes a consumer.
pub(super) fn delete_subject(source: &StreamSource, consumer: &str) -> Bytes {
    let subject = format!("$JS.API.CONSUMER.DELETE.{}.{consumer}", source.name);
    behind(source.external.as_ref(), subject).into()
}

/// The body of a request for a consumer.
pub(super) fn create_body(origin: &str, config: &ConsumerConfig) -> Bytes {
    #[derive(Serialize)]
    struct CreateRequest<'a> {
        stream_name: &'a str,
        config: &'a ConsumerConfig,
        action: &'static str,
    }
    let request = CreateRequest { stream_name: origin, config, action: "" };
    gojson::to_vec(&request).unwrap_or_default().into()
}

/// A random suffix for the consumer's name, for old servers that cannot recreate a consumer under
/// the same name.
pub(super) fn unique_suffix(random: &mut Random) -> String {
    (0..8).map(|_| char::from(digit(random.next() >> 7))).collect()
}

/// The reply to a request for a consumer.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct CreateResponse {
    pub(super) error: Option<ApiError>,
    pub(super) name: String,
    pub(super) config: Option<ConsumerConfig>,
    pub(super) delivered: DeliveredSequences,
}

impl CreateResponse {
    /// Decodes the reply of an origin, which may be any subscriber of an external API prefix.
    /// Returns `None` if the reply is not JSON, or has a name, deliver subject or sequence that
    /// this server cannot use.
    pub(super) fn decode(json: &[u8]) -> Option<CreateResponse> {
        let mut response: CreateResponse = serde_json::from_slice(json).ok()?;
        if let Some(error) = &mut response.error {
            error.description = shortened(&error.description, MAX_TEXT_BYTES).into();
        }

        let subject = response.config.as_ref().map_or(&b""[..], |it| it.deliver_subject.as_bytes());
        let is_valid = (subject.is_empty() || is_valid_publish_subject(subject))
            && subject.len() <= MAX_SUBJECT_BYTES
            && response.name.len() <= MAX_NAME_LEN
            && response.delivered.stream_seq <= MAX_SEQUENCE;
        is_valid.then_some(response)
    }
}

/// The sequences of a consumer's last delivery.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct DeliveredSequences {
    consumer_seq: u64,
    stream_seq: u64,
}

impl DeliveredSequences {
    /// The sequence after which the consumer starts, so that a copy may skip to it. 0 if the
    /// consumer was not reset: it has then delivered messages that the copy may never have stored.
    pub(super) fn start(self) -> u64 {
        if self.consumer_seq == 0 { self.stream_seq } else { 0 }
    }
}
