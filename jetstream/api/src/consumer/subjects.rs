//! The subjects on which clients reach a consumer: acknowledgements, flow control, requests.
//!
//! ```text
//! v1: $JS.ACK.<stream>.<consumer>.<deliveries>.<stream seq>.<consumer seq>.<time>.<pending>
//! v2: $JS.ACK.<domain or _>.<account hash>.<stream>.<consumer>.<the same>[.<more>]
//! ```
//! Both forms are accepted, whichever is configured.

use crate::config::ConsumerConfig;
use crate::working_memory::WorkingMemory;
use bytes::BytesMut;
use jetstream_util::base62::short_hash;
use std::borrow::Cow;
use std::sync::Arc;

const ACK_PREFIX: &str = "$JS.ACK.";
/// The subject of a pull request, up to the names of its stream and consumer.
pub const NEXT_PREFIX: &str = "$JS.API.CONSUMER.MSG.NEXT.";
const FLOW_CONTROL_PREFIX: &str = "$JS.FC.";
/// The number of tokens in an acknowledgement subject.
const V1_TOKENS: usize = 9;
const V2_TOKENS: usize = 11;
/// The placeholder for the domain if there is no domain.
const NO_DOMAIN: &str = "_";

/// The settings that all consumers of an account share.
#[derive(Clone, Debug)]
pub struct ConsumerContext {
    /// The account's name.
    pub account: String,
    /// The server's domain, if it has one.
    pub domain: Option<String>,
    /// Which form of subjects is written.
    pub ack_format: AckFormat,
    /// The account's maximum message size, or 0 for no limit. This is also the burst that a rate
    /// limit allows, unless the stream has its own size limit.
    pub max_payload: u64,
    /// The account's working memory, to which its consumers charge the memory that they use.
    pub memory: Arc<WorkingMemory>,
}

/// The form of acknowledgement and flow control subjects.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum AckFormat {
    /// Without domain and account.
    #[default]
    V1,
    /// With domain and account, by the feature flag `js_ack_fc_v2`.
    V2,
}

impl ConsumerContext {
    /// Returns the tokens between `$JS.ACK.` and the stream's name in version 2.
    fn scope(&self) -> String {
        let domain = self.domain.as_deref().filter(|domain| !domain.is_empty());
        format!("{}.{}.", domain.unwrap_or(NO_DOMAIN), short_hash(&self.account))
    }

    fn written_scope(&self) -> String {
        match self.ack_format {
            AckFormat::V1 => String::new(),
            AckFormat::V2 => self.scope(),
        }
    }

    /// Returns the prefix of a consumer's acknowledgement subjects, up to the numbers.
    pub(super) fn ack_prefix(&self, stream: &str, consumer: &str) -> String {
        format!("{ACK_PREFIX}{}{stream}.{consumer}.", self.written_scope())
    }

    /// Returns the names of a consumer and its stream, stored within the prefix of the consumer's
    /// ack subjects.
    pub fn names(&self, stream: &str, consumer: &str) -> Names {
        let ack_prefix = self.ack_prefix(stream, consumer).into_boxed_str();
        let consumer_at = ack_prefix.len() - 1 - consumer.len();
        let stream_at = consumer_at - 1 - stream.len();
        // The offsets fit in a `u32`, because names are at most 255 bytes long.
        Names { stream_at: stream_at as u32, consumer_at: consumer_at as u32, ack_prefix }
    }

    /// Returns the prefix of a consumer's flow control subjects.
    pub fn flow_control_prefix(&self, stream: &str, consumer: &str) -> String {
        format!("{FLOW_CONTROL_PREFIX}{}{stream}.{consumer}.", self.written_scope())
    }

    /// The subject on which all consumers of a stream get acknowledgements of version 2.
    pub fn ack_subscription_v2(&self, stream: &str) -> String {
        format!("{ACK_PREFIX}{}{stream}.*.*.*.*.*.>", self.scope())
    }

    /// The subjects on which a consumer gets replies to flow control.
    pub fn flow_control_subscriptions(&self, stream: &str, consumer: &str) -> [String; 2] {
        let scope = self.scope();
        [
            format!("{FLOW_CONTROL_PREFIX}{stream}.{consumer}.*"),
            format!("{FLOW_CONTROL_PREFIX}{scope}{stream}.{consumer}.*"),
        ]
    }
}

/// The names of a consumer and its stream, in one allocation because there may be very many
/// consumers.
pub struct Names {
    ack_prefix: Box<str>,
    stream_at: u32,
    consumer_at: u32,
}

impl Names {
    /// Returns the prefix of the reply subjects of the consumer's messages.
    pub fn ack_prefix(&self) -> &str {
        &self.ack_prefix
    }

    /// The name of the stream.
    pub fn stream(&self) -> &str {
        &self.ack_prefix[self.stream_at as usize..self.consumer_at as usize - 1]
    }

    /// The name of the consumer.
    pub fn consumer(&self) -> &str {
        &self.ack_prefix[self.consumer_at as usize..self.ack_prefix.len() - 1]
    }
}

/// The subject on which a consumer gets acknowledgements of version 1.
pub fn ack_subscription(stream: &str, consumer: &str) -> String {
    format!("{ACK_PREFIX}{stream}.{consumer}.*.*.*.*.*")
}

/// The consumer that an acknowledgement of version 2 is for.
pub fn acked_consumer_v2(subject: &[u8]) -> Option<&str> {
    let name = subject.split(|byte| *byte == b'.').nth(5)?;
    std::str::from_utf8(name).ok()
}

/// The subject on which a consumer gets pull requests.
pub fn next_subscription(stream: &str, consumer: &str) -> String {
    format!("{NEXT_PREFIX}{stream}.{consumer}")
}

/// Whether this is the subject of a pull request, with or without a domain.
pub fn is_pull(subject: &[u8]) -> bool {
    const CALL: &[u8] = b"API.CONSUMER.MSG.NEXT.";
    let Some(rest) = subject.strip_prefix(b"$JS.") else { return false };
    rest.starts_with(CALL)
        || rest.splitn(2, |byte| *byte == b'.').nth(1).is_some_and(|it| it.starts_with(CALL))
}

/// Whether this is the subject of a pull request under any prefix, such as that of an import.
#[inline]
pub fn is_pull_with_any_prefix(subject: &[u8]) -> bool {
    const CALL: &[u8] = b".CONSUMER.MSG.NEXT";
    subject.len() > CALL.len()
        && memchr::memrchr_iter(b'.', subject)
            .nth(1)
            .is_some_and(|at| subject[..at].ends_with(CALL))
}

/// Whether a message is the acknowledgement `+NXT`, which is also a pull request.
#[inline]
pub fn is_pull_by_ack(subject: &[u8], body: &[u8]) -> bool {
    body.starts_with(b"+NXT") && subject.starts_with(b"$JS.ACK.")
}

/// If a message is a pull request or `+NXT`, returns the subject of the consumer's pull requests and
/// the body of the request.
pub fn pull_subject<'a>(subject: &'a [u8], body: &'a [u8]) -> Option<(Cow<'a, [u8]>, &'a [u8])> {
    if !is_pull_by_ack(subject, body) {
        return is_pull_with_any_prefix(subject).then_some((subject.into(), body));
    }
    let (stream, consumer) = acked_names(subject)?;
    let subject = [NEXT_PREFIX.as_bytes(), stream, b".", consumer].concat();
    Some((subject.into(), body.strip_prefix(b"+NXT")?.trim_ascii()))
}

/// A subscription that shows other servers that a consumer has a leader.
pub fn leader_subscription(stream: &str, consumer: &str, config: &ConsumerConfig) -> String {
    if config.answers_pulls() {
        next_subscription(stream, consumer)
    } else {
        ack_subscription(stream, consumer)
    }
}

/// The [`address`] of a consumer's acknowledgements.
pub fn ack_address(stream: &str, consumer: &str) -> String {
    format!("{ACK_PREFIX}{stream}.{consumer}.")
}

/// The [`ack_address`] of the consumer that an acknowledgement of version 2 is for.
pub fn ack_address_of_v2(subject: &[u8]) -> Option<String> {
    let stream = subject.split(|byte| *byte == b'.').nth(4)?;
    Some(ack_address(std::str::from_utf8(stream).ok()?, acked_consumer_v2(subject)?))
}

/// The wildcard for the [`address`] of every consumer that a server does not know.
pub const ANY_ADDRESS: &str = ">";

/// Returns the prefix of a subject that names a consumer. For a pull request, that is the whole
/// subject. For an acknowledgement of version 1, it is the part before the numbers. The consumer's
/// subscription has the same prefix.
#[inline]
pub fn address(subject: &[u8]) -> Option<&[u8]> {
    if !subject.starts_with(ACK_PREFIX.as_bytes()) {
        return subject.starts_with(NEXT_PREFIX.as_bytes()).then_some(subject);
    }
    let mut dots = subject.iter().enumerate().filter(|(_, byte)| **byte == b'.');
    subject.get(..=dots.nth(3)?.0)
}

/// The names of the stream and the consumer in a subject that has an [`address`].
pub fn addressed_consumer(subject: &[u8]) -> Option<(&str, &str)> {
    let address = std::str::from_utf8(address(subject)?).ok()?;
    let names = address.strip_prefix(ACK_PREFIX).or(address.strip_prefix(NEXT_PREFIX))?;
    names.trim_end_matches('.').split_once('.')
}

/// The stream and consumer names in a reset subject.
pub fn reset_consumer(subject: &[u8]) -> Option<(&str, &str)> {
    let names = subject.strip_prefix(b"$JS.API.CONSUMER.RESET.")?;
    std::str::from_utf8(names).ok()?.split_once('.')
}

/// The delivery details in an ack subject.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AckInfo {
    /// How often the message was delivered.
    pub deliveries: u64,
    /// The message's sequence in the stream.
    pub stream: u64,
    /// The number of the delivery.
    pub consumer: u64,
    /// When the message was stored, in nanoseconds.
    pub timestamp: u64,
    /// The number of pending messages at the time of the delivery.
    pub pending: u64,
}

impl AckInfo {
    /// Appends the numbers of a subject.
    #[inline]
    pub fn write(&self, out: &mut BytesMut) {
        let numbers = [self.deliveries, self.stream, self.consumer, self.timestamp, self.pending];
        for (at, number) in numbers.into_iter().enumerate() {
            if at > 0 {
                out.extend_from_slice(b".");
            }
            put_number(number, out);
        }
    }

    /// Parses an ack subject of either version. A token that is not a number is read as `u64::MAX`,
    /// which no sequence has.
    ///
    /// Returns `None` for a subject with the wrong number of tokens.
    pub fn parse(subject: &[u8]) -> Option<AckInfo> {
        let mut numbers = ack_numbers(subject)?;
        Some(AckInfo {
            deliveries: numbers.next()?,
            stream: numbers.next()?,
            consumer: numbers.next()?,
            timestamp: numbers.next()?,
            pending: numbers.next()?,
        })
    }
}

/// The names of the stream and the consumer in an ack subject of either version.
pub fn acked_names(subject: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut tokens = ack_tokens(subject, 0)?;
    Some((tokens.next()?, tokens.next()?))
}

/// The numbers of an ack subject, in the order of [`AckInfo`]. The numbers are parsed lazily.
pub fn ack_numbers(subject: &[u8]) -> Option<impl Iterator<Item = u64>> {
    Some(ack_tokens(subject, 2)?.map(number))
}

/// The tokens of an ack subject from the name of the stream on, without the first `skipped`.
#[inline]
fn ack_tokens(subject: &[u8], skipped: usize) -> Option<impl Iterator<Item = &[u8]>> {
    let count = memchr::memchr_iter(b'.', subject).count() + 1;
    let names = subject.strip_prefix(ACK_PREFIX.as_bytes())?;
    // Version 2 begins with domain and account.
    let before_stream = match count {
        V1_TOKENS => 0,
        V2_TOKENS.. => 2,
        _ => return None,
    };
    Some(names.split(|byte| *byte == b'.').skip(before_stream + skipped))
}

/// Appends a number. Every delivery has five numbers, so for speed this function writes eight
/// digits at a time.
#[inline]
fn put_number(number: u64, out: &mut BytesMut) {
    const EIGHT: u64 = 100_000_000;
    const ZEROS: u64 = u64::from_le_bytes([b'0'; 8]);
    let (first, rest): (u64, &[u64]) = match number {
        ..EIGHT => (number, &[]),
        _ if number < EIGHT * EIGHT => (number / EIGHT, &[number % EIGHT]),
        _ => (number / (EIGHT * EIGHT), &[number / EIGHT % EIGHT, number % EIGHT]),
    };
    let digits = eight_digits(first);
    let leading = (digits.trailing_zeros() / 8).min(7);
    out.extend_from_slice(&((digits >> (8 * leading)) | ZEROS).to_le_bytes());
    out.truncate(out.len() - leading as usize);
    for group in rest {
        out.extend_from_slice(&(eight_digits(*group) | ZEROS).to_le_bytes());
    }
}

/// Returns the digits of a number below 10^8, one per byte, with the first digit in the lowest
/// byte. Each step splits all parts at once, and uses multiplication instead of division.
#[inline]
fn eight_digits(number: u64) -> u64 {
    let fours = (number / 10_000) | ((number % 10_000) << 32);
    let hundreds = ((fours * 10_486) >> 20) & 0x0000_007f_0000_007f;
    let twos = hundreds | ((fours - 100 * hundreds) << 16);
    let tens = ((twos * 103) >> 10) & 0x000f_000f_000f_000f;
    tens | ((twos - 10 * tens) << 8)
}

fn number(token: &[u8]) -> u64 {
    if token.is_empty() {
        return u64::MAX;
    }
    let value = token.iter().try_fold(0_u64, |value, digit| {
        let digit = digit.checked_sub(b'0').filter(|digit| *digit <= 9)?;
        value.checked_mul(10)?.checked_add(u64::from(digit))
    });
    value.unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const INFO: AckInfo =
        AckInfo { deliveries: 1, stream: 22, consumer: 333, timestamp: 4_444, pending: 0 };

    fn context(ack_format: AckFormat) -> ConsumerContext {
        ConsumerContext {
            account: "$G".to_owned(),
            domain: None,
            ack_format,
            max_payload: 1 << 20,
            memory: Arc::default(),
        }
    }

    fn written(ack_format: AckFormat) -> String {
        let prefix = context(ack_format).ack_prefix("OR%DERS", "c%d");
        let mut out = BytesMut::from(prefix.as_bytes());
        INFO.write(&mut out);
        String::from_utf8(out.to_vec()).expect("ASCII")
    }

    #[test]
    fn v1_and_v2_ack_subjects_round_trip() {
        let v1 = written(AckFormat::V1);
        assert_eq!(v1, "$JS.ACK.OR%DERS.c%d.1.22.333.4444.0");
        let v2 = written(AckFormat::V2);
        let hash = short_hash("$G");
        assert_eq!(v2, format!("$JS.ACK._.{hash}.OR%DERS.c%d.1.22.333.4444.0"));
        for subject in [v1, v2.clone(), format!("{v2}.more.tokens")] {
            assert_eq!(AckInfo::parse(subject.as_bytes()), Some(INFO), "{subject}");
        }
    }

    #[test]
    fn every_group_of_four_digits_is_formatted_correctly_at_every_position() {
        let mut out = BytesMut::new();
        for place in [1, 10_u64.pow(4), 10_u64.pow(8), 10_u64.pow(12), 10_u64.pow(15)] {
            for number in (0..10_000).flat_map(|group| [group * place, group * place + place - 1]) {
                put_number(number, &mut out);
                assert_eq!(out.split(), number.to_string());
            }
        }
    }

    #[test]
    fn ack_subject_numbers_are_formatted_as_decimals_up_to_u64_max() {
        let mut out = BytesMut::new();
        for numbers in
            [[0, 9, 10, 1_234_567_890, u64::MAX], [99, 100, 101, 1_000, 10_005], [u64::MAX; 5]]
        {
            let [deliveries, stream, consumer, timestamp, pending] = numbers;
            AckInfo { deliveries, stream, consumer, timestamp, pending }.write(&mut out);
            assert_eq!(out.split(), numbers.map(|number| number.to_string()).join("."));
        }
    }

    #[test]
    fn v2_subjects_contain_the_domain_and_the_account_hash() {
        let context = ConsumerContext { domain: Some("HUB".to_owned()), ..context(AckFormat::V2) };
        let hash = short_hash("$G");
        assert_eq!(hash.len(), 8);
        let names = context.names("S", "C");
        assert_eq!(names.ack_prefix(), format!("$JS.ACK.HUB.{hash}.S.C."));
        assert_eq!((names.stream(), names.consumer()), ("S", "C"));
        assert_eq!(context.flow_control_prefix("S", "C"), format!("$JS.FC.HUB.{hash}.S.C."));
        assert_eq!(ack_subscription("S", "C"), "$JS.ACK.S.C.*.*.*.*.*");
        let of_stream = context.ack_subscription_v2("S");
        assert_eq!(of_stream, format!("$JS.ACK.HUB.{hash}.S.*.*.*.*.*.>"));
        let subject = format!("$JS.ACK.HUB.{hash}.S.C.1.22.333.4444.0");
        assert_eq!(acked_consumer_v2(subject.as_bytes()), Some("C"));
    }

    #[test]
    fn malformed_ack_subjects_are_refused_and_invalid_numbers_read_as_the_maximum() {
        for subject in
            ["", "$JS.ACK.S.C.1.2.3.4", "$JS.ACK.S.C.1.2.3.4.5.6", "$JS.NAK.S.C.1.2.3.4.5"]
        {
            assert_eq!(AckInfo::parse(subject.as_bytes()), None, "{subject}");
        }
        let info = AckInfo::parse(b"$JS.ACK.S.C.x.-1..99999999999999999999.5").expect("9 tokens");
        assert_eq!(
            [info.deliveries, info.stream, info.consumer, info.timestamp, info.pending],
            [u64::MAX, u64::MAX, u64::MAX, u64::MAX, 5]
        );
    }
}
