//! Writes a profile as the protocol buffer that pprof's `profile.proto` defines.
//!
//! The fields of a message may come in any order, so each is appended when it becomes known.

use jetstream_util::varint::put_uvarint;
use std::collections::HashMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

// The field numbers of `Profile`. The fields of the inner messages are numbered consecutively from
// 1.
const SAMPLE_TYPE: u64 = 1;
const SAMPLE: u64 = 2;
const LOCATION: u64 = 4;
const FUNCTION: u64 = 5;
const STRING_TABLE: u64 = 6;
const TIME_NANOS: u64 = 9;
const DURATION_NANOS: u64 = 10;
const PERIOD_TYPE: u64 = 11;
const PERIOD: u64 = 12;
const COMMENT: u64 = 13;

/// An encoded message.
#[derive(Default)]
struct ProtobufMessage(Vec<u8>);

impl ProtobufMessage {
    /// A message whose first fields are these numbers.
    fn new(numbers: &[u64]) -> ProtobufMessage {
        let mut message = ProtobufMessage::default();
        (1..).zip(numbers).for_each(|(field, number)| message.number(field, *number));
        message
    }

    fn number(&mut self, field: u64, number: u64) {
        put_uvarint(&mut self.0, field << 3);
        put_uvarint(&mut self.0, number);
    }

    fn bytes(&mut self, field: u64, bytes: &[u8]) {
        put_uvarint(&mut self.0, field << 3 | 2);
        put_uvarint(&mut self.0, bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }
}

/// A profile under construction.
pub(super) struct ProfileBuilder {
    profile: ProtobufMessage,
    texts: HashMap<String, u64>,
    functions: HashMap<(u64, u64), u64>,
    /// The location ids of named pseudo-functions and of this program's instructions.
    locations: HashMap<LocationKey, u64>,
}

#[derive(PartialEq, Eq, Hash)]
enum LocationKey {
    Function(u64),
    Instruction(usize),
}

impl Default for ProfileBuilder {
    fn default() -> ProfileBuilder {
        let mut builder = ProfileBuilder {
            profile: ProtobufMessage::default(),
            texts: HashMap::new(),
            functions: HashMap::new(),
            locations: HashMap::new(),
        };
        // The first entry of the string table is always the empty string.
        builder.index("");
        builder
    }
}

impl ProfileBuilder {
    fn index(&mut self, text: &str) -> u64 {
        let next = self.texts.len() as u64;
        *self.texts.entry(text.to_owned()).or_insert_with(|| {
            self.profile.bytes(STRING_TABLE, text.as_bytes());
            next
        })
    }

    fn pair(&mut self, first: &str, second: &str) -> ProtobufMessage {
        ProtobufMessage::new(&[self.index(first), self.index(second)])
    }

    /// Adds a comment.
    pub(super) fn comment(&mut self, text: &str) {
        let at = self.index(text);
        self.profile.number(COMMENT, at);
    }

    /// Declares the type and unit of each value of a sample.
    pub(super) fn types(&mut self, types: &[(&str, &str)]) {
        for (ty, unit) in types {
            let value_type = self.pair(ty, unit);
            self.profile.bytes(SAMPLE_TYPE, &value_type.0);
        }
    }

    /// Sets the sampling period with its type and unit.
    pub(super) fn period(&mut self, ty: &str, unit: &str, period: u64) {
        let value_type = self.pair(ty, unit);
        self.profile.bytes(PERIOD_TYPE, &value_type.0);
        self.profile.number(PERIOD, period);
    }

    /// Adds a sample with one value per type; `stack` lists names, innermost first.
    pub(super) fn sample(&mut self, stack: &[&str], values: &[u64]) {
        let sample = sample(stack.iter().map(|name| self.named(name)), values);
        self.profile.bytes(SAMPLE, &sample.0);
    }

    /// Adds a sample whose stack is instruction addresses, labelled with the thread's name.
    pub(super) fn sample_of_thread(&mut self, thread: &str, stack: &[usize], values: &[u64]) {
        let mut sample = sample(stack.iter().map(|at| self.instruction(*at)), values);
        sample.bytes(3, &self.pair("thread", thread).0);
        self.profile.bytes(SAMPLE, &sample.0);
    }

    fn function(&mut self, name: &str, file: &str) -> u64 {
        let name = self.index(name);
        let file = self.index(file);
        let id = self.functions.len() as u64 + 1;
        *self.functions.entry((name, file)).or_insert_with(|| {
            self.profile.bytes(FUNCTION, &ProtobufMessage::new(&[id, name, name, file]).0);
            id
        })
    }

    /// `lines` are function ids with line numbers.
    fn location(&mut self, key: LocationKey, address: u64, lines: &[[u64; 2]]) -> u64 {
        let id = self.locations.len() as u64 + 1;
        *self.locations.entry(key).or_insert_with(|| {
            let mut location = ProtobufMessage::new(&[id, 0, address]);
            lines.iter().for_each(|line| location.bytes(4, &ProtobufMessage::new(line).0));
            self.profile.bytes(LOCATION, &location.0);
            id
        })
    }

    fn named(&mut self, name: &str) -> u64 {
        let function = self.function(name, "");
        self.location(LocationKey::Function(function), 0, &[[function, 0]])
    }

    fn instruction(&mut self, at: usize) -> u64 {
        let key = LocationKey::Instruction(at);
        if let Some(known) = self.locations.get(&key) {
            return *known;
        }
        let mut lines = Vec::new();
        // Inlined functions come first, the containing function last.
        backtrace::resolve(at as *mut _, |symbol| {
            let name = symbol.name().map_or_else(|| format!("{at:#x}"), |name| format!("{name:#}"));
            let file = symbol.filename().map(|file| file.display().to_string());
            let function = self.function(&name, &file.unwrap_or_default());
            lines.push([function, symbol.lineno().unwrap_or(0).into()]);
        });
        if lines.is_empty() {
            lines.push([self.function(&format!("{at:#x}"), ""), 0]);
        }
        self.location(key, at as u64, &lines)
    }

    /// Returns the encoded profile, with its start time and duration.
    pub(super) fn finish(mut self, begun: SystemTime, taken: Duration) -> Vec<u8> {
        let nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(0);
        self.profile
            .number(TIME_NANOS, nanos(begun.duration_since(UNIX_EPOCH).unwrap_or_default()));
        self.profile.number(DURATION_NANOS, nanos(taken));
        self.profile.0
    }
}

fn sample(locations: impl Iterator<Item = u64>, values: &[u64]) -> ProtobufMessage {
    let mut sample = ProtobufMessage::default();
    locations.for_each(|id| sample.number(1, id));
    values.iter().for_each(|value| sample.number(2, *value));
    sample
}
