//! Parsing of pull requests.

use jetstream_util::time::Instant;
use parser::compat::json_read;
use parser::compat::json_read::{INT, JsonError, Kind, Value};
use std::time::Duration;

/// The maximum size of a request's JSON object, because a waiting request keeps its strings. All
/// fields together take about 300 bytes.
const MAX_OBJECT_BYTES: usize = 4096;
/// The shortest interval between heartbeats, in nanoseconds.
const MIN_HEARTBEAT: i64 = 10_000_000;

const NAME: &str = "JSApiConsumerGetNextRequest";
const DURATION: Kind = Kind::Integer("time.Duration", i64::MIN, i64::MAX);
const INT64: Kind = Kind::Integer("int64", i64::MIN, i64::MAX);
const FIELDS: [(&str, Kind); 10] = [
    ("expires", DURATION),
    ("batch", INT),
    ("max_bytes", INT),
    ("no_wait", Kind::Bool),
    ("idle_heartbeat", DURATION),
    ("PriorityGroup.group", Kind::Text),
    ("PriorityGroup.min_pending", INT64),
    ("PriorityGroup.min_ack_pending", INT64),
    ("PriorityGroup.id", Kind::Text),
    ("PriorityGroup.priority", INT),
];

/// How a request takes part in a priority group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PriorityRequest {
    /// The group.
    pub group: String,
    /// The request takes part when at least this many messages are pending. 0 sets no threshold.
    pub min_pending: i64,
    /// The request takes part when at least this many messages are unacknowledged. 0 sets no
    /// threshold.
    pub min_ack_pending: i64,
    /// The id that was given to the client when it was pinned.
    pub id: String,
    /// From 0, which is served first, to 9.
    pub priority: i64,
}

/// A parsed pull request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PullRequest {
    /// How long the request waits. With `None`, the request waits as long as its reply subject has
    /// a subscriber.
    pub expires: Option<i64>,
    /// The number of messages requested. Zero or less counts as one.
    pub batch: i64,
    /// The number of bytes requested, or 0 for no limit.
    pub max_bytes: i64,
    /// Whether the request ends when there is nothing to deliver.
    pub no_wait: bool,
    /// Time between heartbeats; zero for none.
    pub heartbeat: Duration,
    /// The request's priority group settings, or `None` for a request that is not JSON.
    pub priority: Option<Box<PriorityRequest>>,
}

impl Default for PullRequest {
    fn default() -> Self {
        PullRequest {
            expires: None,
            batch: 1,
            max_bytes: 0,
            no_wait: false,
            heartbeat: Duration::ZERO,
            priority: None,
        }
    }
}

/// The reason why the body of a pull request is invalid. The client gets the error's text.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PullRequestError {
    /// The JSON object has more than 4,096 bytes.
    #[error("request is too long, maximum allowed is {MAX_OBJECT_BYTES} bytes")]
    TooLong,
    /// The object is not valid JSON, or a field has the wrong type.
    #[error(transparent)]
    Json(#[from] JsonError),
    /// The request would expire before its second heartbeat.
    #[error("heartbeat value too large")]
    HeartbeatTooLarge,
    /// The interval between heartbeats is below 10 ms.
    #[error("heartbeat needs to be >= 10ms")]
    HeartbeatTooSmall,
}

impl PullRequest {
    /// Reads the body of a request: nothing, a number, or an object. Anything else asks for one
    /// message.
    ///
    /// # Errors
    /// The body is an invalid JSON object.
    pub fn parse(body: &[u8]) -> Result<PullRequest, PullRequestError> {
        let body = body.trim_ascii();
        if body.first() == Some(&b'{') {
            return Self::parse_object(body);
        }
        let number = std::str::from_utf8(body).ok().and_then(|text| text.parse().ok());
        Ok(PullRequest { batch: number.unwrap_or(1), ..PullRequest::default() })
    }

    fn parse_object(body: &[u8]) -> Result<PullRequest, PullRequestError> {
        if body.len() > MAX_OBJECT_BYTES {
            return Err(PullRequestError::TooLong);
        }

        let mut request = PullRequest { batch: 0, ..PullRequest::default() };
        let mut priority = PriorityRequest::default();
        let mut expires = 0_i64;
        let mut heartbeat = 0_i64;
        json_read::decode(body, NAME, &FIELDS, &mut |at, value| match (at, value) {
            (0, Value::Integer(nanos)) => expires = nanos,
            (1, Value::Integer(batch)) => request.batch = batch,
            (2, Value::Integer(bytes)) => request.max_bytes = bytes,
            (3, Value::Bool(no_wait)) => request.no_wait = no_wait,
            (4, Value::Integer(nanos)) => heartbeat = nanos,
            (5, Value::Text(group)) => priority.group = group,
            (6, Value::Integer(minimum)) => priority.min_pending = minimum,
            (7, Value::Integer(minimum)) => priority.min_ack_pending = minimum,
            (8, Value::Text(id)) => priority.id = id,
            (9, Value::Integer(number)) => priority.priority = number,
            _ => {}
        })?;

        if heartbeat > 0 && heartbeat.saturating_mul(2) > expires {
            return Err(PullRequestError::HeartbeatTooLarge);
        }
        if (1..MIN_HEARTBEAT).contains(&heartbeat) {
            return Err(PullRequestError::HeartbeatTooSmall);
        }

        request.heartbeat = Duration::from_nanos(u64::try_from(heartbeat).unwrap_or(0));
        request.expires = Some(expires).filter(|expires| *expires != 0);
        request.priority = Some(Box::new(priority));
        Ok(request)
    }

    /// Writes a body that [`PullRequest::parse`] accepts. Heartbeats become more frequent if the
    /// request expires too soon for them. The request lasts for at least two heartbeats, because
    /// only a request with heartbeats waits for a server that is down.
    pub(crate) fn encode(&self) -> String {
        let Some(priority) = &self.priority else { return self.batch.to_string() };
        let mut expires = self.expires.unwrap_or(0);
        if expires > 0 && !self.heartbeat.is_zero() {
            expires = expires.max(2 * MIN_HEARTBEAT);
        }

        let wanted = i64::try_from(self.heartbeat.as_nanos()).unwrap_or(i64::MAX);
        let heartbeat = wanted.min(expires / 2);
        let body = serde_json::json!({
            "expires": expires,
            "batch": self.batch,
            "max_bytes": self.max_bytes,
            "no_wait": self.no_wait,
            "idle_heartbeat": heartbeat.max(0),
            "group": priority.group,
            "min_pending": priority.min_pending,
            "min_ack_pending": priority.min_ack_pending,
            "id": priority.id,
            "priority": priority.priority,
        });
        body.to_string()
    }

    /// Returns when the request expires, if it is received at `now`.
    pub fn deadline(&self, now: Instant) -> Option<Instant> {
        self.expires.map(|nanos| {
            now.saturating_add(Duration::from_nanos(u64::try_from(nanos).unwrap_or(0)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_json_bodies_set_only_the_batch_size() {
        for (body, batch) in
            [("", 1), ("  ", 1), ("10", 10), (" 7 ", 7), ("0", 0), ("-3", -3), ("x", 1), ("[5]", 1)]
        {
            let request = PullRequest { batch, ..PullRequest::default() };
            assert_eq!(PullRequest::parse(body.as_bytes()), Ok(request), "{body:?}");
        }
    }

    #[test]
    fn json_field_names_are_case_insensitive() {
        let body = br#"{"Expires":5000000000,"batch":3,"max_bytes":9,"no_wait":true,
            "idle_heartbeat":1000000000,"group":"A","min_pending":1,"min_ack_pending":2,
            "id":"x","priority":4,"unknown":[1]}"#;
        let priority = PriorityRequest {
            group: "A".to_owned(),
            min_pending: 1,
            min_ack_pending: 2,
            id: "x".to_owned(),
            priority: 4,
        };
        assert_eq!(
            PullRequest::parse(body),
            Ok(PullRequest {
                expires: Some(5_000_000_000),
                batch: 3,
                max_bytes: 9,
                no_wait: true,
                heartbeat: Duration::from_secs(1),
                priority: Some(Box::new(priority)),
            })
        );
        let encoded = PullRequest::parse(body).expect("a request").encode();
        assert_eq!(PullRequest::parse(encoded.as_bytes()), PullRequest::parse(body));
        let empty = PullRequest::parse(b"{}").expect("an object");
        assert_eq!((empty.batch, empty.expires), (0, None));
        assert!(empty.priority.is_some());
    }

    #[test]
    fn errors_are_those_of_the_go_server() {
        let place = "json: cannot unmarshal";
        for (body, error) in [
            (r#"{"batch":1"#, "unexpected end of JSON input".to_owned()),
            (r#"{} x"#, "invalid character 'x' after top-level value".to_owned()),
            (
                r#"{"batch":"x"}"#,
                format!("{place} string into Go struct field {NAME}.batch of type int"),
            ),
            (
                r#"{"expires":1.5}"#,
                format!(
                    "{place} number 1.5 into Go struct field {NAME}.expires of type time.Duration"
                ),
            ),
            (
                r#"{"group":5}"#,
                format!(
                    "{place} number into Go struct field {NAME}.PriorityGroup.group of type string"
                ),
            ),
            (
                r#"{"min_pending":"x"}"#,
                format!(
                    "{place} string into Go struct field {NAME}.PriorityGroup.min_pending of type int64"
                ),
            ),
            (r#"{"idle_heartbeat":100,"expires":150}"#, "heartbeat value too large".to_owned()),
            (r#"{"idle_heartbeat":100}"#, "heartbeat value too large".to_owned()),
        ] {
            let refusal = PullRequest::parse(body.as_bytes()).expect_err(body);
            assert_eq!(refusal.to_string(), error, "{body}");
        }
    }
}
