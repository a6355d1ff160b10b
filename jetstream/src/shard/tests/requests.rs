//! Generates the requests and messages of a malicious client: known and unknown fields, values of
//! wrong types, huge numbers, and the headers of all features. Any source of choices can drive it,
//! such as a random number generator or a fuzzer's input.

/// A generated message.
#[derive(Debug)]
pub(crate) struct Message {
    pub subject: String,
    pub header: String,
    pub body: Vec<u8>,
}

/// A source of choices. It picks one of the given number of options, which is at least one.
pub(crate) struct Choices<'a>(pub &'a mut dyn FnMut(usize) -> usize);

const STREAMS: [&str; 4] = ["A", "B", "C", "a b"];
const CONSUMERS: [&str; 3] = ["c", "d", ""];
const SUBJECTS: [&str; 9] = ["a", "a.b", "a.*", "b.>", ">", "$JS.>", "", "a..b", "c"];
const LITERALS: [&str; 4] = ["a", "a.b", "b.c", "c"];
const NUMBERS: [&str; 12] = [
    "0",
    "1",
    "-1",
    "2",
    "3",
    "100",
    "1000000000",
    "60000000000",
    "9223372036854775807",
    "18446744073709551615",
    "99999999999999999999999",
    "1.5",
];
const VALUES: [&str; 20] = [
    "null",
    "true",
    "false",
    "{}",
    "[]",
    "\"\"",
    "\"x\"",
    "\"limits\"",
    "\"interest\"",
    "\"workqueue\"",
    "\"memory\"",
    "\"file\"",
    "\"new\"",
    "\"explicit\"",
    "\"none\"",
    "\"2024-01-01T00:00:00Z\"",
    "\"\\u0000\\ud800\"",
    "[1,\"x\",null]",
    "{\"name\":\"B\"}",
    "{\"src\":\"a\",\"dest\":\"b\"}",
];
const STREAM_FIELDS: [&str; 40] = [
    "name",
    "description",
    "subjects",
    "retention",
    "max_consumers",
    "max_msgs",
    "max_bytes",
    "max_age",
    "max_msgs_per_subject",
    "max_msg_size",
    "discard",
    "storage",
    "num_replicas",
    "no_ack",
    "duplicate_window",
    "placement",
    "mirror",
    "sources",
    "compression",
    "first_seq",
    "subject_transform",
    "republish",
    "allow_direct",
    "mirror_direct",
    "discard_new_per_subject",
    "sealed",
    "deny_delete",
    "deny_purge",
    "allow_rollup_hdrs",
    "consumer_limits",
    "allow_msg_ttl",
    "subject_delete_marker_ttl",
    "allow_msg_counter",
    "allow_atomic",
    "allow_msg_schedules",
    "persist_mode",
    "allow_batched",
    "metadata",
    "pedantic",
    "unknown",
];
const CONSUMER_FIELDS: [&str; 34] = [
    "durable_name",
    "name",
    "description",
    "deliver_policy",
    "opt_start_seq",
    "opt_start_time",
    "ack_policy",
    "ack_wait",
    "max_deliver",
    "backoff",
    "filter_subject",
    "filter_subjects",
    "replay_policy",
    "rate_limit_bps",
    "sample_freq",
    "max_waiting",
    "max_ack_pending",
    "flow_control",
    "headers_only",
    "max_batch",
    "max_expires",
    "max_bytes",
    "deliver_subject",
    "deliver_group",
    "idle_heartbeat",
    "inactive_threshold",
    "num_replicas",
    "mem_storage",
    "direct",
    "sourcing",
    "metadata",
    "pause_until",
    "priority_groups",
    "priority_policy",
];
const OTHER_FIELDS: [&str; 24] = [
    "offset",
    "subject",
    "deleted_details",
    "subjects_filter",
    "seq",
    "filter",
    "keep",
    "last_by_subj",
    "next_by_subj",
    "start_time",
    "batch",
    "multi_last",
    "up_to_seq",
    "no_erase",
    "pause_until",
    "group",
    "deliver_subject",
    "chunk_size",
    "window_size",
    "no_consumers",
    "jsck",
    "config",
    "state",
    "expires",
];
const HEADERS: [&str; 22] = [
    "Nats-Msg-Id",
    "Nats-Expected-Stream",
    "Nats-Expected-Last-Sequence",
    "Nats-Expected-Last-Subject-Sequence",
    "Nats-Expected-Last-Subject-Sequence-Subject",
    "Nats-Expected-Last-Msg-Id",
    "Nats-Rollup",
    "Nats-TTL",
    "Nats-Incr",
    "Nats-Batch-Id",
    "Nats-Batch-Sequence",
    "Nats-Batch-Commit",
    "Nats-Schedule",
    "Nats-Schedule-Target",
    "Nats-Schedule-TTL",
    "Nats-Schedule-Source",
    "Nats-Schedule-Time-Zone",
    "Nats-Scheduler",
    "Nats-Schedule-Next",
    "Nats-Required-Api-Level",
    "Nats-Stream-Source",
    "KV-Operation",
];
const HEADER_VALUES: [&str; 18] = [
    "",
    "0",
    "1",
    "2",
    "3",
    "-1",
    "99999999999999999999",
    "A",
    "a",
    "b.c",
    "sub",
    "all",
    "never",
    "1s",
    "@every 1s",
    "@at 2023-11-14T22:13:21Z",
    "eob",
    "purge",
];

impl Choices<'_> {
    /// Returns a number below `count`.
    pub(crate) fn below(&mut self, count: usize) -> usize {
        (self.0)(count.max(1)).min(count.saturating_sub(1))
    }

    /// Returns `true` once in `count` times.
    pub(crate) fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    /// Picks one element of `all`.
    pub(crate) fn of<'a>(&mut self, all: &[&'a str]) -> &'a str {
        all.get(self.below(all.len())).copied().unwrap_or_default()
    }

    /// A value that may fit a field, or not.
    fn value(&mut self) -> String {
        match self.below(4) {
            0 => self.of(&NUMBERS).to_owned(),
            1 => format!("\"{}\"", self.of(&SUBJECTS)),
            2 => format!("[\"{}\"]", self.of(&SUBJECTS)),
            _ => self.of(&VALUES).to_owned(),
        }
    }

    /// Members of an object, each with a comma in front.
    fn members(&mut self, fields: &[&str], max: usize) -> String {
        let mut members = String::new();
        for _ in 0..self.below(max) {
            let (field, value) = (self.of(fields), self.value());
            members.push_str(&format!(",\"{field}\":{value}"));
        }
        members
    }

    fn damaged(&mut self, text: String) -> Vec<u8> {
        let mut bytes = text.into_bytes();
        if self.one_in(8) && !bytes.is_empty() {
            let at = self.below(bytes.len());
            if self.one_in(2) {
                bytes.truncate(at);
            } else if let (Some(byte), new) = (bytes.get_mut(at), self.below(256)) {
                *byte = u8::try_from(new).unwrap_or(0);
            }
        }
        bytes
    }

    /// Returns a header block with fewer than `max` fields, or an empty header.
    pub(crate) fn header(&mut self, max: usize) -> String {
        let mut header = String::new();
        for _ in 0..self.below(max) {
            let (name, value) = (self.of(&HEADERS), self.of(&HEADER_VALUES));
            header.push_str(&format!("{name}: {value}\r\n"));
        }
        if header.is_empty() { header } else { format!("NATS/1.0\r\n{header}\r\n") }
    }

    /// The next message.
    pub(crate) fn message(&mut self) -> Message {
        let (stream, consumer) = (self.of(&STREAMS), self.of(&CONSUMERS));
        let (subject, body) = match self.below(14) {
            0 | 1 => {
                let verb = self.of(&["CREATE", "UPDATE"]);
                let members = self.members(&STREAM_FIELDS, 5);
                let subjects = ["", ",\"subjects\":[\"a\",\"a.*\"]", ",\"subjects\":[\"b.>\"]"];
                let subjects = self.of(&subjects);
                let body = format!("{{\"name\":\"{stream}\"{subjects}{members}}}");
                (format!("$JS.API.STREAM.{verb}.{stream}"), body)
            }
            2 | 3 => {
                let members = self.members(&CONSUMER_FIELDS, 5);
                let config = format!(
                    "{{\"durable_name\":\"{consumer}\",\"ack_policy\":\"explicit\"{members}}}"
                );
                let body = format!("{{\"stream_name\":\"{stream}\",\"config\":{config}}}");
                let form = self.of(&["CREATE", "DURABLE.CREATE"]);
                (format!("$JS.API.CONSUMER.{form}.{stream}.{consumer}"), body)
            }
            4 | 5 => {
                let verbs = [
                    "STREAM.NAMES",
                    "STREAM.LIST",
                    "INFO",
                    "STREAM.INFO.",
                    "STREAM.DELETE.",
                    "STREAM.PURGE.",
                    "STREAM.MSG.GET.",
                    "STREAM.MSG.DELETE.",
                    "STREAM.SNAPSHOT.",
                    "STREAM.RESTORE.",
                    "CONSUMER.NAMES.",
                    "CONSUMER.LIST.",
                    "DIRECT.GET.",
                ];
                let verb = self.of(&verbs);
                let name = if verb.ends_with('.') { stream } else { "" };
                let members = self.members(&OTHER_FIELDS, 4);
                let body = match members.strip_prefix(',') {
                    Some(members) => format!("{{{members}}}"),
                    None => self.of(&["", "{}", "null", "[", "{\"a\":", "{}{}"]).to_owned(),
                };
                (format!("$JS.API.{verb}{name}"), body)
            }
            6 => {
                let verbs = ["INFO", "DELETE", "PAUSE", "UNPIN", "MSG.NEXT", "RESET"];
                let verb = self.of(&verbs);
                let members = self.members(&OTHER_FIELDS, 3);
                let body = members.strip_prefix(',').map(|m| format!("{{{m}}}"));
                (format!("$JS.API.CONSUMER.{verb}.{stream}.{consumer}"), body.unwrap_or_default())
            }
            7 => {
                let numbers = [self.of(&NUMBERS), self.of(&NUMBERS), self.of(&NUMBERS)].join(".");
                let verbs = ["+ACK", "-NAK", "+WPI", "+TERM x", "+NXT 2", "-NAK {\"delay\":1}"];
                let subject = format!("$JS.ACK.{stream}.{consumer}.{numbers}.0.0");
                (subject, self.of(&verbs).to_owned())
            }
            _ => {
                let value = self.value();
                (self.of(&LITERALS).to_owned(), value)
            }
        };
        let header = self.header(if subject.starts_with('$') { 2 } else { 5 });
        Message { subject, header, body: self.damaged(body) }
    }
}
