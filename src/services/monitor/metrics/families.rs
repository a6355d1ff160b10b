//! Encodes metric families as text. Each family has one buffer, to which its samples are appended.

use super::help;
use nats_base::histogram::Snapshot;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::fmt::{Display, Write};

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// The Prometheus text format, which every scraper supports.
    Prometheus,
    /// OpenMetrics, used if the scraper requests it.
    OpenMetrics,
}

impl Format {
    /// Returns the format that the `Accept` header prefers.
    pub(crate) fn preferred(accept: &str) -> Format {
        let mut best = (0.0, Format::Prometheus);
        for kind in accept.split(',') {
            let mut parts = kind.split(';').map(str::trim);
            let format = match parts.next().map(str::to_ascii_lowercase).as_deref() {
                Some("application/openmetrics-text") => Format::OpenMetrics,
                Some("text/plain") => Format::Prometheus,
                _ => continue,
            };

            let mut quality = 1.0;
            let mut known = true;
            for (key, value) in parts.filter_map(|part| part.split_once('=')) {
                match key.trim() {
                    "q" => quality = value.trim().parse().unwrap_or(0.0),
                    "version" => known = ["0.0.1", "0.0.4", "1.0.0"].contains(&value.trim()),
                    _ => {}
                }
            }

            if known && quality > best.0 {
                best = (quality, format);
            }
        }
        best.1
    }

    /// The media type of the format.
    pub(crate) fn content_type(self) -> &'static str {
        match self {
            Format::Prometheus => "text/plain; version=0.0.4; charset=utf-8",
            Format::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// The families, by name.
#[derive(Default)]
pub(super) struct Families {
    by_name: BTreeMap<String, Family>,
    prefix: Option<String>,
}

struct Family {
    kind: &'static str,
    help: Option<&'static str>,
    samples: String,
}

/// Labels of a sample, in order.
pub(super) type Labels<'a> = [(&'a str, &'a str)];

/// Formats labels for a sample, so that many samples can share the result.
pub(super) fn labelled(labels: &Labels<'_>) -> String {
    let mut out = String::with_capacity(256);
    for (key, value) in labels {
        if !out.is_empty() {
            out.push(',');
        }
        out.push_str(key);
        out.push_str("=\"");
        let mut rest = *value;
        while let Some(at) = memchr::memchr3(b'\\', b'"', b'\n', rest.as_bytes()) {
            let (plain, special) = rest.split_at(at);
            out.push_str(plain);
            out.push_str(match special.as_bytes() {
                [b'\n', ..] => "\\n",
                [b'"', ..] => "\\\"",
                _ => "\\\\",
            });
            rest = special.get(1..).unwrap_or_default();
        }
        out.push_str(rest);
        out.push('"');
    }
    out
}

/// Replaces the characters that are invalid in a metric name.
pub(super) fn name_part(text: &str) -> String {
    let good = |c: char| if c.is_ascii_alphanumeric() { c } else { '_' };
    text.trim_matches('/').chars().map(good).collect()
}

/// Writes a sample. Writing to a `String` cannot fail.
fn write_sample(out: &mut String, name: &str, labels: &str, value: impl Display) {
    for part in [name, "{", labels, "} "] {
        out.push_str(part);
    }
    let _ = writeln!(out, "{value}");
}

impl Families {
    /// Creates an empty set of families. Unless `prefix` is empty, it replaces the first part of
    /// the family names.
    pub(super) fn new(prefix: &str) -> Families {
        let mut prefix = name_part(prefix);
        // A metric name cannot begin with a digit.
        if prefix.starts_with(|first: char| first.is_ascii_digit()) {
            prefix.insert(0, '_');
        }
        let prefix = Some(prefix).filter(|prefix| !prefix.is_empty());
        Families { prefix, ..Families::default() }
    }

    /// Returns the full name of a family and the buffer of its samples, creating it if needed.
    fn family(&mut self, prefix: &str, rest: &str, kind: &'static str) -> (String, &mut String) {
        let name = [self.prefix.as_deref().unwrap_or(prefix), "_", rest].concat();
        let family = self.by_name.entry(name.clone());
        let new = || Family { kind, help: help::of(prefix, rest), samples: String::new() };
        (name, &mut family.or_insert_with(new).samples)
    }

    /// Adds a gauge whose labels were formatted by [`labelled`].
    pub(super) fn gauge(&mut self, prefix: &str, rest: &str, labels: &str, value: impl Display) {
        let (name, samples) = self.family(prefix, rest, "gauge");
        write_sample(samples, &name, labels, value);
    }

    /// Adds a gauge with one sample for each item, each with its own labels.
    pub(super) fn gauges<T, V: Display>(
        &mut self,
        prefix: &str,
        rest: &str,
        things: &[(String, T)],
        value: impl Fn(&T) -> V,
    ) {
        if things.is_empty() {
            return;
        }
        let (name, samples) = self.family(prefix, rest, "gauge");
        // Reserve enough for values of typical length.
        samples.reserve(things.iter().map(|(labels, _)| name.len() + labels.len() + 16).sum());
        for (labels, thing) in things {
            write_sample(samples, &name, labels, value(thing));
        }
    }

    /// A counter.
    pub(super) fn counter(&mut self, prefix: &str, rest: &str, labels: &str, value: impl Display) {
        let (name, samples) = self.family(prefix, rest, "counter");
        write_sample(samples, &format!("{name}_total"), labels, value);
    }

    /// Adds a histogram. Its values are divided by `unit` for display.
    pub(super) fn histogram(
        &mut self,
        prefix: &str,
        rest: &str,
        labels: &str,
        snapshot: &Snapshot,
        unit: f64,
    ) {
        let (name, samples) = self.family(prefix, rest, "histogram");
        #[expect(clippy::cast_precision_loss, reason = "figures for people")]
        let shown = |value: u64| value as f64 / unit;
        let bucket = format!("{name}_bucket");
        for (end, count) in &snapshot.classes {
            write_sample(samples, &bucket, &format!("{labels},le=\"{}\"", shown(*end)), count);
        }
        write_sample(samples, &bucket, &format!("{labels},le=\"+Inf\""), snapshot.count);
        write_sample(samples, &format!("{name}_sum"), labels, shown(snapshot.sum));
        write_sample(samples, &format!("{name}_count"), labels, snapshot.count);
    }

    /// Adds every number in a document, named after its field as in the exporter.
    pub(super) fn numbers(
        &mut self,
        prefix: &str,
        endpoint: &str,
        labels: &str,
        fields: &Map<String, Value>,
    ) {
        for (key, value) in fields {
            let part = name_part(key);
            let name =
                if part.is_empty() { endpoint.to_owned() } else { format!("{endpoint}_{part}") };
            match value {
                Value::Number(number) => self.gauge(prefix, &name, labels, number),
                Value::Object(fields) => self.numbers(prefix, &name, labels, fields),
                _ => {}
            }
        }
    }

    /// Encodes all families as text.
    pub(super) fn encode(self, format: Format) -> Vec<u8> {
        let length =
            self.by_name.iter().map(|(name, f)| 2 * name.len() + f.samples.len() + 160).sum();
        let mut out = String::with_capacity(length);
        for (name, family) in self.by_name {
            // A counter's family name includes `_total` in the Prometheus format, but not in
            // OpenMetrics.
            let ending = match (format, family.kind) {
                (Format::Prometheus, "counter") => "_total",
                _ => "",
            };
            if let Some(help) = family.help {
                let _ = writeln!(out, "# HELP {name}{ending} {help}");
            }
            let _ = writeln!(out, "# TYPE {name}{ending} {}", family.kind);
            out.push_str(&family.samples);
        }
        if format == Format::OpenMetrics {
            out.push_str("# EOF\n");
        }
        out.into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_sanitised_and_labels_are_escaped() {
        assert_eq!(name_part("/varz"), "varz");
        assert_eq!(name_part("debug/vars"), "debug_vars");
        assert_eq!(labelled(&[("a", "b\"\\\nc"), ("d", "")]), "a=\"b\\\"\\\\\\nc\",d=\"\"");
    }

    #[test]
    fn samples_of_a_family_are_grouped_regardless_of_insertion_order() {
        let families = || {
            let mut families = Families::new("nats");
            families.gauge("gnatsd", "b", "x=\"1\"", 5);
            families.counter("gnatsd", "a", "", 7);
            families.gauges("gnatsd", "b", &[("x=\"2\"".to_owned(), 6)], |n| *n);
            families.gauges("gnatsd", "c", &[], |n: &u32| *n);
            families
        };
        let text = |format| String::from_utf8(families().encode(format)).unwrap();
        let gauge = "# TYPE nats_b gauge\nnats_b{x=\"1\"} 5\nnats_b{x=\"2\"} 6\n";
        assert_eq!(
            text(Format::OpenMetrics),
            format!("# TYPE nats_a counter\nnats_a_total{{}} 7\n{gauge}# EOF\n")
        );
        assert_eq!(
            text(Format::Prometheus),
            format!("# TYPE nats_a_total counter\nnats_a_total{{}} 7\n{gauge}")
        );
    }

    #[test]
    fn no_name_begins_with_a_digit() {
        let mut families = Families::new("1x");
        families.gauge("gnatsd", "a", "", 1);
        let text = String::from_utf8(families.encode(Format::Prometheus)).unwrap();
        assert_eq!(text, "# TYPE _1x_a gauge\n_1x_a{} 1\n");
    }

    #[test]
    fn a_family_keeps_its_help_text_under_another_prefix() {
        let mut families = Families::new("nats");
        families.counter("process", "cpu_seconds", "", 1);
        let text = String::from_utf8(families.encode(Format::Prometheus)).unwrap();
        assert!(text.starts_with("# HELP nats_cpu_seconds_total Processor time "), "{text}");
    }

    #[test]
    fn numeric_json_fields_become_gauges_named_after_their_path() {
        let mut families = Families::default();
        let document = serde_json::json!({"a": 1, "b": {"/": 4, "/c": 2.5, "d": "text"}, "e": [3]});
        families.numbers("gnatsd", "varz", "x=\"s\"", document.as_object().unwrap());
        let text = String::from_utf8(families.encode(Format::Prometheus)).unwrap();
        assert_eq!(
            text,
            "# TYPE gnatsd_varz_a gauge\ngnatsd_varz_a{x=\"s\"} 1\n\
             # TYPE gnatsd_varz_b gauge\ngnatsd_varz_b{x=\"s\"} 4\n\
             # TYPE gnatsd_varz_b_c gauge\ngnatsd_varz_b_c{x=\"s\"} 2.5\n"
        );
    }

    #[test]
    fn histogram_bucket_bounds_are_short_numbers() {
        let mut families = Families::default();
        let snapshot = Snapshot { classes: vec![(1_000, 1), (4_000, 2)], count: 3, sum: 9_000 };
        families.histogram("a", "b", "x=\"1\"", &snapshot, 1e9);
        let text = String::from_utf8(families.encode(Format::Prometheus)).unwrap();
        assert_eq!(
            text,
            "# TYPE a_b histogram\na_b_bucket{x=\"1\",le=\"0.000001\"} 1\n\
             a_b_bucket{x=\"1\",le=\"0.000004\"} 2\na_b_bucket{x=\"1\",le=\"+Inf\"} 3\n\
             a_b_sum{x=\"1\"} 0.000009\na_b_count{x=\"1\"} 3\n"
        );
    }

    #[test]
    fn the_accept_header_selects_the_format() {
        let scraper = "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.5,\
                       application/openmetrics-text;version=0.0.1;q=0.4,\
                       text/plain;version=0.0.4;q=0.2,*/*;q=0.1";
        for (accept, format) in [
            ("", Format::Prometheus),
            ("*/*", Format::Prometheus),
            ("text/html, application/json", Format::Prometheus),
            ("application/openmetrics-text", Format::OpenMetrics),
            ("Application/OpenMetrics-Text; version=0.0.1", Format::OpenMetrics),
            ("application/openmetrics-text; version=2.0.0", Format::Prometheus),
            ("application/openmetrics-text;q=0", Format::Prometheus),
            ("application/openmetrics-text;q=0.2,text/plain;q=0.5", Format::Prometheus),
            (scraper, Format::OpenMetrics),
        ] {
            assert_eq!(Format::preferred(accept), format, "{accept}");
        }
    }
}
