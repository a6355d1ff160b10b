//! Decides which requests are measured: a random sample, and those whose tracing headers request
//! sampling.

use crate::message_trace::trigger::is_sampled;
use std::collections::BTreeMap;

/// Headers by name, as measurements show them.
pub(crate) type HeaderMap = BTreeMap<String, Vec<String>>;

const UBER: &str = "Uber-Trace-Id";
/// The prefix of the baggage headers that accompany [`UBER`].
const UBER_CONTEXT: &str = "Uberctx-";
const B3_SAMPLED: &str = "X-B3-Sampled";
const B3_TRACE: &str = "X-B3-Traceid";
const B3_PARENT: &str = "X-B3-Parentspanid";
const B3_SPAN: &str = "X-B3-Spanid";
const B3: &str = "B3";
const TRACE_PARENT: &str = "Traceparent";
const TRACE_STATE: &str = "Tracestate";

/// The maximum [bytes](header_bytes) of headers that a measurement keeps. This is twice the W3C
/// limit for baggage.
const MAX_HEADER_BYTES: usize = 16 * 1024;
/// The memory overhead of a header value, in addition to its text.
const VALUE_BYTES: usize = 128;

/// The memory that headers take.
pub(crate) fn header_bytes(header: &HeaderMap) -> usize {
    let names: usize = header.keys().map(String::len).sum();
    names + header.values().flatten().map(|value| VALUE_BYTES + value.len()).sum::<usize>()
}

/// Decides whether a request is measured, and returns the headers that triggered it. `percent` is 0
/// if only headers decide; `random` is below 100. As in the Go server, the actual sampling rate is
/// one percentage point higher than configured.
pub(crate) fn sample(percent: u8, random: u64, header: &[u8]) -> Option<HeaderMap> {
    if percent >= 100 || (percent > 0 && random <= u64::from(percent)) {
        return Some(HeaderMap::new());
    }
    let shown = asked_for(&canonical(header)?)?;
    Some(if header_bytes(&shown) <= MAX_HEADER_BYTES { shown } else { HeaderMap::new() })
}

/// Returns the tracing headers that request a measurement, if any.
fn asked_for(all: &HeaderMap) -> Option<HeaderMap> {
    let first = |name: &str| all.get(name)?.first().map(String::as_str);
    let copy = |names: &[&str]| -> Option<HeaderMap> {
        let of = |name: &&str| Some(((*name).to_owned(), all.get(*name)?.clone()));
        Some(names.iter().filter_map(of).collect())
    };

    if let Some(id) = first(UBER) {
        if !is_uber_sampled(id) {
            return None;
        }
        let goes_along = |name: &str| name == UBER || name.starts_with(UBER_CONTEXT);
        let kept = all.iter().filter(|(name, _)| goes_along(name));
        return Some(kept.map(|(name, values)| (name.clone(), values.clone())).collect());
    }

    let b3 = [B3_SAMPLED, B3_TRACE, B3_PARENT, B3_SPAN];
    match first(B3_SAMPLED) {
        Some("1") => return copy(&b3),
        Some("0") => return None,
        _ => {}
    }
    if all.contains_key(B3_TRACE) {
        return copy(&b3);
    }
    if let Some(value) = first(B3) {
        let parts: Vec<&str> = value.split('-').collect();
        let denied = matches!(parts[..], ["0"] | [_, _, "0", ..]);
        return if denied { None } else { copy(&[B3]) };
    }

    let parent = first(TRACE_PARENT)?;
    if is_sampled(parent.as_bytes()) { copy(&[TRACE_PARENT, TRACE_STATE]) } else { None }
}

/// Whether a Jaeger trace id has the sampled flag. The id has four parts; the last holds the flags
/// in one or two hexadecimal digits.
fn is_uber_sampled(id: &str) -> bool {
    let parts: Vec<&str> = id.split(':').collect();
    let [_, _, _, flags] = parts[..] else { return false };
    let is_hex = flags.bytes().all(|b| b.is_ascii_hexdigit());
    (1..=2).contains(&flags.len())
        && is_hex
        && u8::from_str_radix(flags, 16).is_ok_and(|flags| flags & 1 == 1)
}

/// Returns the headers of a message under their canonical names, with capital letters at the start
/// and after hyphens. Returns `None` if a header is malformed.
fn canonical(header: &[u8]) -> Option<HeaderMap> {
    let mut joined: Vec<Vec<u8>> = Vec::new();
    let mut ended = false;
    for line in parser::headers::lines(header).map(|line| line.text) {
        if line.is_empty() {
            ended = true;
            break;
        }
        let text = line.trim_ascii();
        if matches!(line.first(), Some(b' ' | b'\t')) {
            // A continuation of the previous line.
            let before = joined.last_mut()?;
            before.push(b' ');
            before.extend_from_slice(text);
        } else {
            joined.push(text.to_vec());
        }
    }
    if !ended {
        return None;
    }

    let mut map = HeaderMap::new();
    for line in joined {
        let colon = memchr::memchr(b':', &line)?;
        let (name, value) = (line.get(..colon)?, line.get(colon + 1..)?);
        let text = value.trim_ascii_start();
        if text.iter().any(|b| b.is_ascii_control() && *b != b'\t') {
            return None;
        }
        let value = String::from_utf8_lossy(text).into_owned();
        map.entry(canonical_name(name)?).or_default().push(value);
    }
    Some(map)
}

fn canonical_name(name: &[u8]) -> Option<String> {
    let is_token = |b: &u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(b);
    if name.is_empty() || !name.iter().all(|b| is_token(b) || *b == b' ') {
        return None;
    }
    if name.contains(&b' ') {
        // Leave a name with a space unchanged. It cannot name a tracing header in any letter case.
        return Some(String::from_utf8_lossy(name).into_owned());
    }
    let mut capital = true;
    let letter = |b: &u8| {
        let b = if capital { b.to_ascii_uppercase() } else { b.to_ascii_lowercase() };
        capital = b == b'-';
        char::from(b)
    };
    Some(name.iter().map(letter).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn by_header(lines: &str) -> Option<Vec<String>> {
        let header = format!("NATS/1.0\r\n{lines}\r\n");
        let map = sample(0, 0, header.as_bytes())?;
        let line = |(name, values): (String, Vec<String>)| format!("{name}: {}", values.join(","));
        Some(map.into_iter().map(line).collect())
    }

    #[test]
    fn random_sampling_measures_one_percent_more_than_configured() {
        let measured = |percent, random| sample(percent, random, b"").is_some();
        assert!(measured(100, 99) && measured(1, 1) && measured(1, 0) && !measured(1, 2));
        assert!(measured(50, 50) && !measured(50, 51));
        assert!(!measured(0, 0), "only headers decide");
        // A request that is not sampled randomly can still request sampling with a header.
        assert!(sample(1, 99, b"NATS/1.0\r\nX-B3-Sampled: 1\r\n\r\n").is_some());
        let picked = sample(100, 0, b"NATS/1.0\r\nX-B3-Sampled: 1\r\n\r\n").unwrap();
        assert!(picked.is_empty(), "headers that did not decide are not shown");
    }

    #[test]
    fn the_headers_of_each_tracing_system_trigger_sampling() {
        let trace = "b86821f508806d4:37cd90373af7fcfb:b86821f508806d4";
        let parent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7";
        let yes = [
            format!("Uber-Trace-Id: {trace}:1"),
            format!("uber-trace-id: {trace}:ff"),
            "Uber-Trace-Id: 7a:3c:0:1".to_owned(),
            "Uber-Trace-Id: 7a:3c:0:01".to_owned(),
            "Uber-Trace-Id: 7a:3c:0:3".to_owned(),
            "X-B3-Sampled: 1".to_owned(),
            "x-b3-traceid: 80f198ee56343ba864fe8b2a57d3eff7".to_owned(),
            "B3: 80f198ee56343ba864fe8b2a57d3eff7-e457b5a2e4d86bd1-1-05e3ac9a4f6e3b90".to_owned(),
            "B3: 80f198ee56343ba864fe8b2a57d3eff7-e457b5a2e4d86bd1".to_owned(),
            "b3: 1".to_owned(),
            "B3: 7a-3c-1-0".to_owned(),
            "B3: 7a-3c-1".to_owned(),
            "B3: 7a-3c-d".to_owned(),
            "X-B3-Sampled: 1\r\nX-B3-TraceId: 80f198ee56343ba8".to_owned(),
            format!("Traceparent: {parent}-03"),
            format!("Traceparent: {parent}-01"),
        ];
        for line in yes {
            assert!(by_header(&format!("{line}\r\n")).is_some(), "{line}");
        }
        let no = [
            "A: b".to_owned(),
            format!("Uber-Trace-Id: {trace}:0"),
            format!("Uber-Trace-Id: {trace}:2"),
            format!("Uber-Trace-Id: {trace}:001"),
            format!("Uber-Trace-Id: {trace}:"),
            format!("Uber-Trace-Id: {trace}:+1"),
            format!("Uber-Trace-Id: {trace}"),
            "X-B3-Sampled: 0\r\nX-B3-TraceId: 80f198ee56343ba8".to_owned(),
            "Uber-Trace-Id: 7a:3c:0:0".to_owned(),
            "Uber-Trace-Id: 7a:3c:0:00".to_owned(),
            "X-B3-Sampled: 0".to_owned(),
            "B3: 0".to_owned(),
            "B3: 7a-3c-0-0".to_owned(),
            "B3: 7a-3c-0".to_owned(),
            format!("Traceparent: {parent}-02"),
            "B3: 80f198ee56343ba864fe8b2a57d3eff7-e457b5a2e4d86bd1-0-05e3ac9a4f6e3b90".to_owned(),
            format!("Traceparent: {parent}-00"),
            format!("Traceparent: {parent}-81"),
            format!("Traceparent: {parent}-1"),
            // The first tracing header that is present decides.
            format!("Uber-Trace-Id: {trace}:0\r\nX-B3-Sampled: 1"),
        ];
        for line in no {
            assert_eq!(by_header(&format!("{line}\r\n")), None, "{line}");
        }
    }

    #[test]
    fn only_the_headers_of_the_triggering_tracing_system_are_reported_with_canonical_names() {
        let all = "uberctx-one: 1\r\nUber-Trace-Id: a:b:c:1\r\nOther: x\r\nX-B3-Sampled: 1\r\n";
        assert_eq!(by_header(all).unwrap(), ["Uber-Trace-Id: a:b:c:1", "Uberctx-One: 1"]);
        let b3 = "X-B3-TraceId: t\r\nX-B3-ParentSpanId: p\r\nX-B3-SpanId: s\r\nX-B3-Sampled: 1\r\n\
                  B3: 1\r\n";
        assert_eq!(
            by_header(b3).unwrap(),
            ["X-B3-Parentspanid: p", "X-B3-Sampled: 1", "X-B3-Spanid: s", "X-B3-Traceid: t"]
        );
        let context = "traceparent: 0-1-2-01\r\ntracestate: a=b\r\ntracestate: c=d\r\n";
        assert_eq!(by_header(context).unwrap(), ["Traceparent: 0-1-2-01", "Tracestate: a=b,c=d"]);
    }

    #[test]
    fn malformed_headers_do_not_trigger_sampling() {
        for lines in [
            "X-B3-Sampled: 1\r\nnonsense\r\n",
            "X-B3-Sampled: 1\r\n: empty\r\n",
            "X-B3-Sampled: 1\r\na(b: c\r\n",
            "X-B3-Sampled: 1\r\na: b\u{1}\r\n",
            " X-B3-Sampled: 1\r\n",
            "X-B3-Sampled : 1\r\n",
        ] {
            assert_eq!(by_header(lines), None, "{lines:?}");
        }
        assert!(sample(0, 0, b"NATS/1.0\r\nX-B3-Sampled: 1\r\n").is_none(), "without an end");
        assert!(sample(0, 0, b"").is_none() && sample(0, 0, b"NATS/1.0").is_none());
        let continued = by_header("Tracestate: a\r\n\tb \r\nTraceparent: 0-1-2-01\r\n").unwrap();
        assert_eq!(continued, ["Traceparent: 0-1-2-01", "Tracestate: a b"]);
    }

    #[test]
    fn a_request_with_very_long_headers_is_measured_without_them() {
        let lines = format!("B3: {}\r\n", "1".repeat(MAX_HEADER_BYTES));
        assert_eq!(by_header(&lines), Some(Vec::new()));
    }
}
