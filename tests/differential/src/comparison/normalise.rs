//! Replaces what differs between two runs of the *same* server: times, random ids, and which server
//! leads. A replaced value still shows whether it was there, and whether it was zero.
//!
//! What differs between the sides does not belong here, but in `deliberate/`.

use crate::execution::Message;
use crate::mode::Mode;
use crate::programs::Fields;
use data_encoding::BASE64;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The years of zero times, and of the times that programs spell out.
const FIXED_YEARS: [&str; 4] = ["0001", "1970", "2001", "2100"];

/// Normalises the observations of one program on one side.
pub struct Normaliser {
    mode: Mode,
    /// Whether the run has immediate reads, which can fail or succeed by chance.
    immediate: bool,
    /// What the names of the program's accounts and users end with.
    suffix: String,
    /// The servers' time at the start of each step.
    starts: Vec<String>,
}

impl Normaliser {
    /// Begins a program in the accounts with the number `tenant`.
    pub fn new(mode: Mode, immediate: bool, tenant: usize) -> Normaliser {
        Normaliser { mode, immediate, suffix: format!("_{tenant}"), starts: Vec::new() }
    }

    /// Notes the time at which the next step begins.
    pub fn begin_step(&mut self, now: &str) {
        self.starts.push(now.into());
    }

    /// Returns the start time of the step `back` steps before the current one, or else of the first
    /// step.
    pub fn start_of_earlier_step(&self, back: usize) -> &str {
        &self.starts[self.starts.len().saturating_sub(back + 1)]
    }

    /// Returns a message, whose payload is `body`, as JSON.
    pub fn message(&self, message: &Message, mut body: Value) -> Value {
        self.value("", &mut body);
        let mut shown = json!({"subject": message.subject});
        shown["body"] = body;
        if !message.reply.is_empty() {
            shown["reply_to"] = reply_subject(&message.reply);
        }
        if !message.headers.is_empty() {
            shown["headers"] = self.headers(&message.headers);
        }
        shown
    }

    /// Returns the subject and body of an advisory, unless the number of such advisories is
    /// nondeterministic.
    pub fn event(&self, message: &Message) -> Option<(String, Value)> {
        let subject = message.subject.strip_prefix("$JS.EVENT.")?;
        if subject.contains("LEADER_ELECTED") {
            return None;
        }

        let mut event = message.body();
        if subject == "ADVISORY.API" {
            // Keep only the API advisories of the program's users, which are the named clients.
            // Mirrors and sources repeat their requests on timers, so their number varies.
            event["client"]["name"].as_str().filter(|name| *name != "observer")?;
            for field in ["request", "response"] {
                if let Some(Ok(inner)) = event[field].as_str().map(str::parse) {
                    event[field] = inner;
                }
            }
        }
        self.value("", &mut event);
        Some((without_hash(subject).into(), event))
    }

    /// Returns the streams and consumers of an account, by their names.
    pub fn assets(&self, assets: Fields) -> Value {
        let named = assets.into_iter().map(|(name, asset)| (without_hash(&name).to_owned(), asset));
        let mut assets = named.collect();
        self.value("", &mut assets);
        assets
    }

    /// Normalises the value of a field or a header, and all that it contains.
    pub fn value(&self, field: &str, value: &mut Value) {
        match value {
            Value::Object(fields) => {
                fields.retain(|name, value| {
                    !self.is_left_out(field, name) && !is_refusal(field, value)
                });
                fields.iter_mut().for_each(|(name, value)| self.value(name, value));
            }
            Value::Array(list) if field == "replicas" => *value = list.len().into(),
            Value::Array(list) => {
                list.iter_mut().for_each(|value| self.value(field, value));
                if matches!(field, "sources" | "alternates") {
                    list.sort_by_cached_key(|source| source["name"].to_string());
                }
            }
            Value::String(text) if !text.is_empty() => {
                if let Some(replacement) = self.text(field, text) {
                    *value = replacement;
                }
            }
            Value::Number(number) => {
                let is_chance = matches!(field, "id" | "active" | "ack_time" | "pause_remaining");
                if is_chance && number.as_i64() > Some(0) {
                    *value = "<positive>".into();
                }
            }
            _ => {}
        }
    }

    /// Returns whether the mode varies a field, or the field's presence depends on timing.
    fn is_left_out(&self, parent: &str, field: &str) -> bool {
        match (parent, field) {
            ("client", "rtt") | ("Nats-Request-Info", "rtt") | ("api", "inflight") => true,
            // These extensions of `/jsz` depend on the time, and on the size of files.
            (_, "disk_bytes" | "lag_seconds" | "last_missed") => true,
            // The Go server lacks these extensions, and a follower learns of a new count a second late.
            (_, "num_missed" | "mirror_stopped") => !matches!(self.mode, Mode::Storage),
            ("api", "total" | "errors") if self.immediate => true,
            // The servers of a cluster tell each other of their usage only every few seconds.
            ("api", "total" | "errors") | ("" | "response", "memory" | "storage")
                if self.mode.is_clustered() =>
            {
                true
            }
            _ => self.mode.varied_fields().contains(&field),
        }
    }

    fn text(&self, field: &str, text: &str) -> Option<Value> {
        Some(match field {
            "id" | "pinned_id" | "pinned_client_id" | "Nats-Pin-Id" | "raft_group" => "<id>".into(),
            "server" | "server_id" | "leader" | "alts" => "<server>".into(),
            "hdrs" => self.headers(&String::from_utf8_lossy(&BASE64.decode(text.as_bytes()).ok()?)),
            "Nats-Request-Info" => {
                let mut info = text.parse().ok()?;
                self.value(field, &mut info);
                info
            }
            "Nats-Stream-Identity" => "<id>".into(),
            // The Go server lists them in the order of a hash map.
            "description" if text.contains("violates consumers") => {
                let (start, names) = text.split_once(": ")?;
                format!("{start}: {:?}", BTreeSet::from_iter(names.split(", "))).into()
            }
            // The last word identifies the origin by the time of its creation.
            "Nats-Stream-Source" => format!("{} <id>", text.rsplit_once(' ')?.0).into(),
            _ if text.contains("$JS.ACK.") => without_nanoseconds(text).into(),
            // Replace a message's timestamp with the number of the step that stored the message.
            "time" | "first_ts" | "last_ts" | "Nats-Time-Stamp" if is_clock_time(text) => {
                let is_earlier =
                    |start: &String| start.trim_end_matches('Z') <= text.trim_end_matches('Z');
                format!("<in step {}>", self.starts.partition_point(is_earlier)).into()
            }
            _ if is_clock_time(text) => "<time>".into(),
            "name" | "durable_name" | "consumer" if text.starts_with("JS_") => {
                without_hash(text).into()
            }
            _ => text.strip_suffix(&self.suffix)?.into(),
        })
    }

    /// Returns the status, the values and the order of a header block.
    fn headers(&self, block: &str) -> Value {
        let mut lines = block.lines().filter(|line| !line.is_empty());
        let mut headers = json!({"status": lines.next()});
        let mut order = Vec::new();
        for line in lines {
            let (name, value) = line.split_once(": ").unwrap_or((line, ""));
            let mut value = value.into();
            self.value(name, &mut value);
            headers[name] = match headers[name].take() {
                Value::Null => value,
                earlier => json!([earlier, value]),
            };
            order.push(name);
        }
        headers["order"] = order.join(" ").into();
        headers
    }
}

/// Returns whether this is the error of a mirror or source that has refused a message. The Go
/// server shows no such error, and our server clears the error on a timer.
fn is_refusal(parent: &str, value: &Value) -> bool {
    matches!(parent, "mirror" | "sources")
        && value["description"].as_str().is_some_and(|it| it.starts_with("cannot store message"))
}

fn reply_subject(subject: &str) -> Value {
    match subject.split('.').collect::<Vec<_>>()[..] {
        ["$JS", "ACK", stream, consumer, deliveries, stream_seq, consumer_seq, _time, pending] => {
            json!({
                "stream": stream, "consumer": consumer, "deliveries": deliveries,
                "stream_seq": stream_seq, "consumer_seq": consumer_seq, "pending": pending,
            })
        }
        ["$JS", "FC", stream, consumer, _id] => format!("$JS.FC.{stream}.{consumer}").into(),
        ["_R_", ..] => "_R_".into(),
        _ => subject.into(),
    }
}

/// Cuts the hash off a text that ends with the name of a mirror's or source's consumer.
fn without_hash(text: &str) -> &str {
    text.rsplit_once('_').filter(|(name, _)| name.contains("JS_")).map_or(text, |(name, _)| name)
}

/// Takes the time out of a text that quotes the subject of an acknowledgement.
fn without_nanoseconds(text: &str) -> String {
    let is_time = |token: &str| token.len() == 19 && token.parse::<u64>().is_ok();
    // After a restart, the consumer of a mirror or source writes a delivery count of 1 as `01`.
    let tokens = text.split('.').map(|token| if token == "01" { "1" } else { token });
    tokens.filter(|token| !is_time(token)).collect::<Vec<_>>().join(".")
}

fn is_clock_time(text: &str) -> bool {
    let is_time = matches!(text.as_bytes(), [_, _, _, _, b'-', _, _, b'-', _, _, b'T', .., b'Z']);
    is_time && !FIXED_YEARS.iter().any(|year| text.starts_with(year))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nondeterministic_values_are_replaced_but_zeros_and_message_steps_are_kept() {
        let mut normaliser = Normaliser::new(Mode::Go, false, 12);
        normaliser.begin_step("2030-05-01T10:00:00Z");
        normaliser.begin_step("2030-05-01T10:00:00.25Z");
        for (field, mut value, expected) in [
            ("first_ts", json!("2030-05-01T10:00:00.2Z"), json!("<in step 1>")),
            ("last_ts", json!("2030-05-01T10:00:00.251Z"), json!("<in step 2>")),
            ("last_ts", json!("0001-01-01T00:00:00Z"), json!("0001-01-01T00:00:00Z")),
            ("ts", json!("2030-05-01T10:00:01Z"), json!("<time>")),
            ("active", json!(17), json!("<positive>")),
            ("active", json!(-1), json!(-1)),
            ("Nats-Pin-Id", json!(""), json!("")),
            ("acc", json!("OWNER_12"), json!("OWNER")),
            ("acc", json!("OWNER_11"), json!("OWNER_11")),
        ] {
            normaliser.value(field, &mut value);
            assert_eq!(value, expected, "{field}");
        }
    }
}
