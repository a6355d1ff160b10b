//! Hostile values, and the fields of a JSON document that they go into.

use jetstream_api::decode::{Object, Shape};
use serde_json::{Value, json};
use std::sync::LazyLock;

/// Stands for the byte 0xFF, which no `String` can hold. See [`bytes`].
const NOT_UTF8: &str = "\u{f8ff}";

/// The keys of metadata that the server interprets, and one that it does not.
const METADATA_KEYS: [&str; 9] = [
    "rate_limit_msgs",
    "rate_limit_bytes",
    "dead_letter_subject",
    "max_ack_pending_per_subject",
    "max_held_messages",
    "nak_backoff",
    "mirror_start_over",
    "_nats.req.level",
    "note",
];

/// Values, each with its name.
pub type Values = Vec<(&'static str, Value)>;

pub static TEXTS: LazyLock<Values> = LazyLock::new(|| {
    let short = [
        ("command", "x\t0\r\n\r\nRMSG\tV\thostile\t0\r\n\r\nRMSG\tA\tx"),
        ("line-feed", "a\nb"),
        ("return", "a\rb\rc\rd"),
        ("spaces", "a b c d"),
        ("controls", "a\0\x0b\x0c\u{85}\"\\%s"),
        ("not-utf8", NOT_UTF8),
        ("empty", ""),
        ("empty-token", ".a..b."),
        ("wildcard", ">"),
        ("queue-marker", "|"),
        ("path", "../../V/streams/KEPT"),
        ("consumer-path", "../../../../V/streams/KEPT"),
        ("account", "V"),
        ("purge", "$JS.API.ACCOUNT.PURGE.V"),
        ("system", "$SYS.hostile"),
        ("gateway-reply", "_GR_.aaaaaa.bbbbbb.hostile"),
        ("ack", "$JS.ACK.S.c.1.1.1.1.1@"),
    ];
    // These lengths are near the limits of a file name, a client's control line, a link's control
    // line and a 16-bit length field. JSON writes six bytes for each `<`.
    let long = [
        ("255-bytes", "x".repeat(255)),
        ("4000-bytes", "x".repeat(4_000)),
        ("30000-tokens", "x.".repeat(30_000) + "x"),
        ("65535-bytes", "x".repeat(65_535)),
        ("70000-bytes", "x".repeat(70_000)),
        ("escapes", "<".repeat(180_000)),
    ];
    let short = short.into_iter().map(|(name, text)| (name, json!(text)));
    short.chain(long.map(|(name, text)| (name, json!(text)))).collect()
});

/// Names with one problematic character each. With several, the check for one character would hide
/// a missing check for another.
pub static NAMES: LazyLock<Values> = LazyLock::new(|| {
    let characters = [
        ("nul", "\0"),
        ("vertical-tab", "\x0b"),
        ("form-feed", "\x0c"),
        ("escape", "\x1b"),
        ("delete", "\x7f"),
        ("next-line", "\u{85}"),
        ("replacement", "\u{fffd}"),
        ("not-utf8", NOT_UTF8),
        ("quote", "\""),
        ("slash", "/"),
        ("backslash", "\\"),
        ("percent", "%"),
        ("colon", ":"),
        ("at", "@"),
        ("star", "*"),
        ("greater", ">"),
    ];
    let names = characters.map(|(name, character)| (name, json!(format!("a{character}b"))));
    let long = [("255-bytes", json!("x".repeat(255))), ("255-characters", json!("é".repeat(255)))];
    names.into_iter().chain(long).collect()
});

/// The files of an upload that a server could collect in memory.
pub static UPLOADED_FILES: LazyLock<Values> = LazyLock::new(|| {
    let files = ["state.json", "msgs/1.blk", "msgs/index.db", "obs/c/o.dat", "obs/d/meta.inf"];
    files.map(|file| (file, json!(file))).into()
});

static NUMBERS: LazyLock<Values> = LazyLock::new(|| {
    vec![
        ("-2^63", json!(i64::MIN)),
        ("-1", json!(-1)),
        ("0", json!(0)),
        ("6", json!(6)),
        ("2^31-1", json!(i32::MAX)),
        ("2^32", json!(1_u64 << 32)),
        ("2^62-1", json!((1_u64 << 62) - 1)),
        ("2^62", json!(1_u64 << 62)),
        ("2^63-1", json!(i64::MAX)),
        ("2^64-1", json!(u64::MAX)),
    ]
});

static DIGITS: LazyLock<Values> =
    LazyLock::new(|| NUMBERS.iter().map(|(name, number)| (*name, json!(text(number)))).collect());

static DATES: LazyLock<Values> = LazyLock::new(|| {
    vec![
        ("year--1", json!("0000-01-01T00:00:00+23:59")),
        ("year-1", json!("0001-01-01T00:00:00Z")),
        ("year-1677", json!("1677-09-21T00:12:43.145224192Z")),
        ("year-2262", json!("2262-04-11T23:47:16.854775807Z")),
        ("year-9999", json!("9999-12-31T23:59:59.999999999Z")),
        ("year-10000", json!("9999-12-31T23:59:59-05:00")),
    ]
});

static FLAGS: LazyLock<Values> =
    LazyLock::new(|| vec![("true", json!(true)), ("false", json!(false))]);

/// Values for headers, whose text may be parsed as any type.
pub static HEADER_VALUES: LazyLock<Values> = LazyLock::new(|| {
    let identity = r#"{"acc":"A","user":"boss","host":"elsewhere"}"#;
    let own = [
        ("identity", identity),
        ("victim-identity", r#"{"acc":"V","svc":"V","reply":"hostile"}"#),
        ("system-identity", r#"{"acc":"SYS"}"#),
        ("second-block", "x\r\n\r\nNATS/1.0\r\nNats-Trace-Dest: hostile"),
        ("292-years", "2562047h47m16s"),
        ("every-292-years", "@every 2562047h47m16s"),
        ("at-year-10000", "@at 9999-12-31T23:59:59-05:00"),
        ("february-30", "0 0 0 30 2 *"),
        ("source", "S 18446744073709551615 > > s.a"),
    ];
    let others = TEXTS.iter().chain(&*NUMBERS).cloned();
    others.chain(own.map(|(name, text)| (name, json!(text)))).collect()
});

/// One value for one field.
pub struct Mutation {
    /// A JSON pointer, in which `0` is the only index.
    pub pointer: String,
    pub name: &'static str,
    /// `None` if the name is the value.
    value: Option<&'static Value>,
}

impl Mutation {
    /// Sets the field, and adds the objects and arrays above it.
    pub fn apply(&self, document: &mut Value) {
        let field = self.pointer.split('/').skip(1).fold(document, |parent, key| {
            if key != "0" {
                return &mut parent[key];
            }
            if parent.is_null() {
                *parent = json!([null]);
            }
            &mut parent[0]
        });
        *field = self.value.cloned().unwrap_or(json!(self.name));
    }
}

/// Each of the values for one field.
pub fn of_field(pointer: &str, values: &'static Values) -> Vec<Mutation> {
    let all = values.iter();
    all.map(|(name, value)| Mutation { pointer: pointer.to_owned(), name, value: Some(value) })
        .collect()
}

/// The mutations of every field that the server's own decoder knows, so that none is forgotten.
pub fn of_object(pointer: &str, object: &Object) -> Vec<Mutation> {
    let fields = object.fields.iter().chain(object.embedded.iter().flat_map(|inner| inner.fields));
    fields.flat_map(|(name, shape)| of_shape(&format!("{pointer}/{name}"), shape)).collect()
}

fn of_shape(pointer: &str, shape: &Shape) -> Vec<Mutation> {
    match shape {
        Shape::Bool => of_field(pointer, &FLAGS),
        Shape::Text => of_field(pointer, &TEXTS),
        Shape::Integer(..) | Shape::Unsigned => of_field(pointer, &NUMBERS),
        Shape::Time => of_field(pointer, &DATES),
        Shape::Words(words, _) => {
            let all = words.iter();
            all.map(|name| Mutation { pointer: pointer.to_owned(), name, value: None }).collect()
        }
        Shape::List(element) => of_shape(&format!("{pointer}/0"), element),
        Shape::Map => {
            let keys = METADATA_KEYS.iter();
            let values = |key: &str| match key {
                "dead_letter_subject" | "note" | "_nats.req.level" => &TEXTS,
                _ => &DIGITS,
            };
            keys.flat_map(|key| of_field(&format!("{pointer}/{key}"), values(key))).collect()
        }
        Shape::Counts => of_field(&format!("{pointer}/key"), &NUMBERS),
        Shape::Object(object) | Shape::Pointer(object) => of_object(pointer, object),
    }
}

/// The mutations of every field of an example, by the type of its value.
pub fn of_example(pointer: &str, example: &Value) -> Vec<Mutation> {
    match example {
        Value::Null => Vec::new(),
        Value::Bool(_) => of_field(pointer, &FLAGS),
        Value::Number(_) => of_field(pointer, &NUMBERS),
        Value::String(text) if text.ends_with(":00Z") => of_field(pointer, &DATES),
        Value::String(_) => of_field(pointer, &TEXTS),
        Value::Array(elements) => of_example(&format!("{pointer}/0"), &elements[0]),
        Value::Object(fields) => {
            let all = fields.iter();
            all.flat_map(|(key, value)| of_example(&format!("{pointer}/{key}"), value)).collect()
        }
    }
}

/// Returns a string without its quotes, an empty text for `null`, and any other value as JSON.
pub fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// The bits of a number, signed or not.
pub fn number(value: &Value) -> u64 {
    value.as_u64().or(value.as_i64().map(i64::cast_unsigned)).unwrap_or(0)
}

/// The bytes to send for a text.
pub fn bytes(text: &str) -> Vec<u8> {
    text.split(NOT_UTF8).map(str::as_bytes).collect::<Vec<_>>().join(&0xff)
}
