//! Counters: messages that add to a number held per subject.

use super::decimal::Decimal;
use super::rules::MAX_HEADER_LEN;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::gojson;
use jetstream_api::headers;
use jetstream_store::source_positions::source_fields;
use serde::Deserialize;
use std::collections::BTreeMap;

/// The value that each subject of each origin contributes to a counter. A `null` origin is
/// preserved until a message from it arrives.
pub(super) type CounterSources = BTreeMap<String, Option<BTreeMap<String, String>>>;

#[derive(Deserialize, Default)]
#[serde(default)]
struct CounterValue {
    val: Option<String>,
}

/// The state of one counter.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Counter {
    pub(super) total: Decimal,
    sources: CounterSources,
}

/// Parses a number. A missing or malformed number counts as 0.
fn parse_or_zero(text: &str) -> Decimal {
    Decimal::parse(text.as_bytes()).unwrap_or_default()
}

/// Parses the value of the increment header. Returns `Ok(None)` if there is no increment.
///
/// # Errors
/// `10171` if the value is not a number.
pub(super) fn increment(value: Option<&[u8]>) -> Result<Option<Decimal>, ApiError> {
    match value {
        None | Some([]) => Ok(None),
        // Such a header would be refused anyway, so do not parse it.
        Some(text) if text.len() > MAX_HEADER_LEN => Err(ErrorKind::MessageIncrInvalid.into()),
        Some(text) => match Decimal::parse(text) {
            Some(increment) => Ok(Some(increment)),
            None => Err(ErrorKind::MessageIncrInvalid.into()),
        },
    }
}

/// Returns the value in a counter's payload, or an empty string if the payload has no value.
pub(super) fn value_of(payload: &[u8]) -> String {
    read_value(payload).unwrap_or_default()
}

fn read_value(payload: &[u8]) -> Result<String, ApiError> {
    serde_json::from_slice::<Option<CounterValue>>(payload)
        .map(|value| value.unwrap_or_default().val.unwrap_or_default())
        .map_err(|_| ErrorKind::MessageCounterBroken.into())
}

impl Counter {
    /// Reads the state of a counter from its last message.
    ///
    /// # Errors
    /// `10172` if the message is not a counter.
    pub(super) fn of_message(header: &[u8], payload: &[u8]) -> Result<Counter, ApiError> {
        let total = parse_or_zero(&read_value(payload)?);
        let sources = match headers::value(header, headers::COUNTER_SOURCES) {
            None | Some([]) => CounterSources::new(),
            Some(json) => serde_json::from_slice::<Option<CounterSources>>(json)
                .map_err(|_| ApiError::from(ErrorKind::MessageCounterBroken))?
                .unwrap_or_default(),
        };
        Ok(Counter { total, sources })
    }

    /// Adds `increment`, or for a sourced message the difference from its source's previous value.
    /// Returns the header and payload to store.
    ///
    /// # Errors
    /// `10172` if a sourced message is not a counter.
    pub(super) fn add(
        &mut self,
        increment: Decimal,
        stream_source: Option<&[u8]>,
        subject: &[u8],
        header: &[u8],
        payload: &[u8],
    ) -> Result<(Vec<u8>, Vec<u8>), ApiError> {
        let mut header = header.to_vec();
        let increment = match stream_source {
            None | Some([]) => increment,
            Some(source) => {
                let value = parse_or_zero(&read_value(payload)?);
                let difference = value.minus(&self.replace_share(source, subject, &value));
                headers::set(&mut header, headers::INCREMENT, &difference.to_string());
                difference
            }
        };

        self.total = self.total.plus(&increment);
        if !self.sources.is_empty() {
            let json = gojson::to_vec(&self.sources)
                .map_err(|_| ApiError::from(ErrorKind::MessageCounterBroken))?;
            let json = String::from_utf8_lossy(&json);
            headers::set(&mut header, headers::COUNTER_SOURCES, &json);
        }
        Ok((header, format!("{{\"val\":\"{}\"}}", self.total).into_bytes()))
    }

    /// Records `value` for the origin and subject in a `Nats-Stream-Source` header, and returns
    /// their previous contribution. `subject` is used if the header has no subject.
    fn replace_share(&mut self, source: &[u8], subject: &[u8], value: &Decimal) -> Decimal {
        const SUBJECT_FIELD: usize = 4;

        let text = |field: &[u8]| String::from_utf8_lossy(field).into_owned();
        let origin = text(source_fields(source).next().unwrap_or_default());
        let subject = text(source_fields(source).nth(SUBJECT_FIELD).unwrap_or(subject));
        let shares = self.sources.entry(origin).or_default().get_or_insert_default();

        // If the transform's destination contained spaces, earlier versions mistook a part of it
        // for the subject.
        let old_key = source.split(|byte| *byte == b' ').nth(SUBJECT_FIELD).map(text);
        let misfiled = old_key.filter(|key| *key != subject).and_then(|key| shares.remove(&key));
        let previous = shares.insert(subject, value.to_string());
        let replaced = previous.iter().chain(&misfiled);
        replaced.fold(Decimal::default(), |sum, share| sum.plus(&parse_or_zero(share)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn number(text: &str) -> Decimal {
        Decimal::parse(text.as_bytes()).expect(text)
    }

    fn text(bytes: &[u8]) -> &str {
        std::str::from_utf8(bytes).expect("text")
    }

    #[test]
    fn increments_have_an_optional_sign_and_any_size() {
        let large = "9".repeat(60);
        for (given, expected) in [
            ("1", Some("1")),
            ("+1", Some("1")),
            ("-12", Some("-12")),
            ("007", Some("7")),
            (large.as_str(), Some(large.as_str())),
            ("1.5", None),
            ("1_000", None),
            ("+", None),
            ("+-1", None),
            (" 1", None),
            ("x", None),
        ] {
            let parsed = increment(Some(given.as_bytes()));
            match expected {
                Some(number) => {
                    assert_eq!(parsed.expect("valid").expect("there").to_string(), number);
                }
                None => assert_eq!(parsed.expect_err("invalid").err_code, 10171, "{given}"),
            }
        }
        assert_eq!(increment(None), Ok(None));
        assert_eq!(increment(Some(b"")), Ok(None));
    }

    #[test]
    fn increments_are_added_to_the_stored_total() {
        let mut counter = Counter::default();
        let header = b"NATS/1.0\r\nNats-Incr: 5\r\n\r\n";
        let (stored, payload) = counter.add(number("5"), None, b"a", header, b"").expect("added");
        assert_eq!((stored.as_slice(), text(&payload)), (&header[..], r#"{"val":"5"}"#));
        let mut counter = Counter::of_message(&stored, &payload).expect("a counter");
        let (_, payload) = counter.add(number("-7"), None, b"a", header, b"").expect("added");
        assert_eq!(text(&payload), r#"{"val":"-2"}"#);
        assert_eq!(value_of(&payload), "-2");
    }

    #[test]
    fn a_sourced_counter_adds_only_the_difference_from_the_sources_previous_total() {
        let sourced = |counter: &mut Counter, value: &str| {
            let source = b"O 3 > > a.b";
            let header = b"NATS/1.0\r\nNats-Incr: 1\r\nNats-Stream-Source: O 3 > > a.b\r\n\r\n";
            let payload = format!(r#"{{"val":"{value}"}}"#);
            counter.add(number("1"), Some(source), b"x", header, payload.as_bytes()).expect("added")
        };
        let mut counter = Counter { total: number("100"), ..Counter::default() };
        let (_, payload) = sourced(&mut counter, "10");
        assert_eq!(text(&payload), r#"{"val":"110"}"#);
        let (header, payload) = sourced(&mut counter, "25");
        assert_eq!(text(&payload), r#"{"val":"125"}"#);
        assert_eq!(
            text(&header),
            "NATS/1.0\r\nNats-Incr: 15\r\nNats-Stream-Source: O 3 > > a.b\r\n\
             Nats-Counter-Sources: {\"O\":{\"a.b\":\"25\"}}\r\n\r\n"
        );
        assert_eq!(Counter::of_message(&header, &payload), Ok(counter));
    }

    #[test]
    fn null_source_entry_is_replaced_when_that_source_sends_its_first_message() {
        let header = b"NATS/1.0\r\nNats-Counter-Sources: {\"O\":null}\r\n\r\n";
        let mut counter = Counter::of_message(header, br#"{"val":"1"}"#).expect("a counter");
        let (kept, _) = counter.add(number("1"), None, b"a", header, b"").expect("added");
        assert_eq!(kept, header);
        let payload = br#"{"val":"5"}"#;
        let (header, payload) =
            counter.add(number("5"), Some(b"O 1 > > a.b"), b"a", b"", payload).expect("added");
        assert_eq!(text(&payload), r#"{"val":"7"}"#);
        assert!(text(&header).contains(r#"Nats-Counter-Sources: {"O":{"a.b":"5"}}"#));
        let null = b"NATS/1.0\r\nNats-Counter-Sources: null\r\n\r\n";
        assert!(Counter::of_message(null, br#"{"val":"1"}"#).is_ok());
    }

    #[test]
    fn malformed_counters_are_reported_as_errors() {
        assert_eq!(Counter::of_message(b"", b"x").expect_err("damaged").err_code, 10172);
        assert_eq!(Counter::of_message(b"", b"{}").expect("empty").total, Decimal::default());
        let header = b"NATS/1.0\r\nNats-Counter-Sources: x\r\n\r\n";
        let error = Counter::of_message(header, br#"{"val":"1"}"#).expect_err("damaged");
        assert_eq!(error.err_code, 10172);
        let broken = Counter::default().add(number("1"), Some(b"O 1"), b"a", b"", b"?");
        assert_eq!(broken.expect_err("damaged").err_code, 10172);
    }

    #[test]
    fn sourced_subjects_are_counted_separately_when_the_transform_contains_a_space() {
        let header = b"NATS/1.0\r\nNats-Counter-Sources: {\"O\":{\"1)}}\":\"4\"}}\r\n\r\n";
        let misfiled = Counter::of_message(header, br#"{"val":"4"}"#).expect("a counter");
        for mut counter in [Counter::default(), misfiled] {
            for (source, value, total) in [
                ("O 1 a.* p.{{partition(1, 1)}} a.1 id", 5, "5"),
                ("O 2 a.* p.{{partition(1, 1)}} a.2 id", 7, "12"),
                ("O 3 a.* p.{{partition(1, a.1 id", 6, "13"),
            ] {
                let payload = format!(r#"{{"val":"{value}"}}"#);
                let source = Some(source.as_bytes());
                counter.add(number("1"), source, b"p.0", b"", payload.as_bytes()).expect("added");
                assert_eq!(counter.total, number(total));
            }
        }
    }
}
