//! Consumer advisories.
//!
//! Most advisories have no subscriber, so they are encoded as JSON only once the driver has found
//! interest.

use jetstream_api::config::ConsumerConfig;
use jetstream_api::gojson;
use jetstream_util::time::{DateTime, Timestamp};
use serde::Serialize;
use serde::ser::{SerializeMap, Serializer};

/// An event of one consumer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Advisory {
    /// When the event happened.
    pub time: Timestamp,
    /// The stream.
    pub stream: String,
    /// The consumer.
    pub consumer: String,
    /// What happened.
    pub event: Event,
}

/// A delivery that an event is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DeliveryInfo {
    /// The number of the delivery.
    pub consumer_seq: u64,
    /// The message.
    pub stream_seq: u64,
    /// How often the message was delivered.
    pub deliveries: u64,
}

/// What happened to a consumer or one of its messages.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// The consumer was created.
    Created,
    /// The consumer was deleted.
    Deleted,
    /// The consumer was paused or resumed.
    Pause {
        /// Whether the consumer is paused now.
        paused: bool,
        /// When the pause ends.
        until: DateTime,
    },
    /// A client was pinned.
    Pinned {
        /// The account.
        account: String,
        /// The priority group.
        group: String,
        /// The id given to the client.
        id: String,
    },
    /// A client was unpinned.
    Unpinned {
        /// The account.
        account: String,
        /// The priority group.
        group: String,
        /// `admin` or `timeout`.
        reason: &'static str,
    },
    /// A message reached `max_deliver`.
    MaxDeliver {
        /// The message.
        stream_seq: u64,
        /// How often the message was delivered.
        deliveries: u64,
    },
    /// A client sent a NAK.
    Nak(DeliveryInfo),
    /// A message was terminated.
    Terminated {
        /// The delivery.
        delivery: DeliveryInfo,
        /// The reason for the termination; may be empty.
        reason: String,
    },
    /// A sample of an acknowledgement.
    Acked {
        /// The delivery.
        delivery: DeliveryInfo,
        /// Nanoseconds from delivery to acknowledgement.
        ack_time: i64,
    },
}

impl Event {
    pub(super) fn pause(config: &ConsumerConfig, now: Timestamp) -> Self {
        let until = config.pause_until.unwrap_or(DateTime::ZERO);
        Event::Pause { paused: is_after(until, now), until }
    }

    /// The middle part of the advisory's subject, and its type without the common prefix.
    fn names(&self) -> (&'static str, &'static str) {
        match self {
            Event::Created => ("ADVISORY.CONSUMER.CREATED", "advisory.v1.consumer_action"),
            Event::Deleted => ("ADVISORY.CONSUMER.DELETED", "advisory.v1.consumer_action"),
            Event::Pause { .. } => ("ADVISORY.CONSUMER.PAUSE", "advisory.v1.consumer_pause"),
            Event::Pinned { .. } => {
                ("ADVISORY.CONSUMER.PINNED", "advisory.v1.consumer_group_pinned")
            }
            Event::Unpinned { .. } => {
                ("ADVISORY.CONSUMER.UNPINNED", "advisory.v1.consumer_group_unpinned")
            }
            Event::MaxDeliver { .. } => {
                ("ADVISORY.CONSUMER.MAX_DELIVERIES", "advisory.v1.max_deliver")
            }
            Event::Nak(_) => ("ADVISORY.CONSUMER.MSG_NAKED", "advisory.v1.nak"),
            Event::Terminated { .. } => {
                ("ADVISORY.CONSUMER.MSG_TERMINATED", "advisory.v1.terminated")
            }
            Event::Acked { .. } => ("METRIC.CONSUMER.ACK", "metric.v1.consumer_ack"),
        }
    }
}

/// Whether `moment` is in the future. The zero time is never in the future.
pub(super) fn is_after(moment: DateTime, now: Timestamp) -> bool {
    !moment.is_zero() && moment.to_timestamp() > now
}

impl Advisory {
    /// Returns the subject on which the advisory is published.
    pub fn subject(&self) -> String {
        format!("$JS.EVENT.{}.{}.{}", self.event.names().0, self.stream, self.consumer)
    }

    /// Encodes the advisory as JSON. `id` must be unique.
    pub fn to_json(&self, id: &str, domain: Option<&str>) -> Vec<u8> {
        let domain = domain.filter(|domain| !domain.is_empty());
        // Strings and numbers can always be encoded as JSON.
        gojson::to_vec(&AdvisoryJson { advisory: self, id, domain }).unwrap_or_default()
    }
}

struct AdvisoryJson<'a> {
    advisory: &'a Advisory,
    id: &'a str,
    domain: Option<&'a str>,
}

impl Serialize for AdvisoryJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let AdvisoryJson { advisory, id, domain } = self;
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("type", &format!("io.nats.jetstream.{}", advisory.event.names().1))?;
        map.serialize_entry("id", id)?;
        map.serialize_entry("timestamp", &advisory.time)?;
        if let Event::Pinned { account, .. } | Event::Unpinned { account, .. } = &advisory.event
            && !account.is_empty()
        {
            map.serialize_entry("account", account)?;
        }
        map.serialize_entry("stream", &advisory.stream)?;
        map.serialize_entry("consumer", &advisory.consumer)?;

        let delivery = |about: &DeliveryInfo, map: &mut S::SerializeMap| {
            map.serialize_entry("consumer_seq", &about.consumer_seq)?;
            map.serialize_entry("stream_seq", &about.stream_seq)
        };
        match &advisory.event {
            Event::Created => map.serialize_entry("action", "create")?,
            Event::Deleted => map.serialize_entry("action", "delete")?,
            Event::Pause { paused, until } => {
                map.serialize_entry("paused", paused)?;
                map.serialize_entry("pause_until", until)?;
            }
            Event::Pinned { group, id, .. } => {
                // In this advisory, the domain precedes the remaining fields.
                serialize_domain(&mut map, *domain)?;
                map.serialize_entry("group", group)?;
                map.serialize_entry("pinned_id", id)?;
                return map.end();
            }
            Event::Unpinned { group, reason, .. } => {
                serialize_domain(&mut map, *domain)?;
                map.serialize_entry("group", group)?;
                map.serialize_entry("reason", reason)?;
                return map.end();
            }
            Event::MaxDeliver { stream_seq, deliveries } => {
                map.serialize_entry("stream_seq", stream_seq)?;
                map.serialize_entry("deliveries", deliveries)?;
            }
            Event::Nak(about) => {
                delivery(about, &mut map)?;
                map.serialize_entry("deliveries", &about.deliveries)?;
            }
            Event::Terminated { delivery: about, reason } => {
                delivery(about, &mut map)?;
                map.serialize_entry("deliveries", &about.deliveries)?;
                if !reason.is_empty() {
                    map.serialize_entry("reason", reason)?;
                }
            }
            Event::Acked { delivery: about, ack_time } => {
                delivery(about, &mut map)?;
                map.serialize_entry("ack_time", ack_time)?;
                map.serialize_entry("deliveries", &about.deliveries)?;
            }
        }

        serialize_domain(&mut map, *domain)?;
        map.end()
    }
}

fn serialize_domain<M: SerializeMap>(map: &mut M, domain: Option<&str>) -> Result<(), M::Error> {
    match domain {
        Some(domain) => map.serialize_entry("domain", domain),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn json(event: Event, domain: Option<&str>) -> (String, String) {
        let advisory = Advisory {
            time: Timestamp::from_seconds(1_700_000_000),
            stream: "S".to_owned(),
            consumer: "C".to_owned(),
            event,
        };
        let json = String::from_utf8(advisory.to_json("ID", domain)).expect("UTF-8");
        (advisory.subject(), json)
    }

    #[test]
    fn every_advisory_has_the_expected_subject_and_json() {
        let delivery = DeliveryInfo { consumer_seq: 3, stream_seq: 2, deliveries: 1 };
        let until = DateTime::parse("2030-01-01T00:00:00Z").expect("a date");
        for (event, place, kind, rest) in [
            (
                Event::Created,
                "ADVISORY.CONSUMER.CREATED",
                "advisory.v1.consumer_action",
                r#""action":"create""#,
            ),
            (
                Event::Deleted,
                "ADVISORY.CONSUMER.DELETED",
                "advisory.v1.consumer_action",
                r#""action":"delete""#,
            ),
            (
                Event::Pause { paused: true, until },
                "ADVISORY.CONSUMER.PAUSE",
                "advisory.v1.consumer_pause",
                r#""paused":true,"pause_until":"2030-01-01T00:00:00Z""#,
            ),
            (
                Event::MaxDeliver { stream_seq: 2, deliveries: 5 },
                "ADVISORY.CONSUMER.MAX_DELIVERIES",
                "advisory.v1.max_deliver",
                r#""stream_seq":2,"deliveries":5"#,
            ),
            (
                Event::Nak(delivery),
                "ADVISORY.CONSUMER.MSG_NAKED",
                "advisory.v1.nak",
                r#""consumer_seq":3,"stream_seq":2,"deliveries":1"#,
            ),
            (
                Event::Terminated { delivery, reason: "why <not>".to_owned() },
                "ADVISORY.CONSUMER.MSG_TERMINATED",
                "advisory.v1.terminated",
                r#""consumer_seq":3,"stream_seq":2,"deliveries":1,"reason":"why \u003cnot\u003e""#,
            ),
            (
                Event::Terminated { delivery, reason: String::new() },
                "ADVISORY.CONSUMER.MSG_TERMINATED",
                "advisory.v1.terminated",
                r#""consumer_seq":3,"stream_seq":2,"deliveries":1"#,
            ),
            (
                Event::Acked { delivery, ack_time: 77 },
                "METRIC.CONSUMER.ACK",
                "metric.v1.consumer_ack",
                r#""consumer_seq":3,"stream_seq":2,"ack_time":77,"deliveries":1"#,
            ),
        ] {
            let start = format!(
                r#"{{"type":"io.nats.jetstream.{kind}","id":"ID","timestamp":"2023-11-14T22:13:20Z","stream":"S","consumer":"C",{rest}"#
            );
            let subject = format!("$JS.EVENT.{place}.S.C");
            assert_eq!(json(event.clone(), None), (subject.clone(), format!("{start}}}")));
            let with_domain = format!(r#"{start},"domain":"HUB"}}"#);
            assert_eq!(json(event, Some("HUB")), (subject, with_domain));
        }
    }

    #[test]
    fn pin_advisories_contain_the_account_and_the_group() {
        let (account, group) = ("$G".to_owned(), "A".to_owned());
        let pinned =
            Event::Pinned { account: account.clone(), group: group.clone(), id: "P".to_owned() };
        assert_eq!(
            json(pinned, Some("HUB")).1,
            r#"{"type":"io.nats.jetstream.advisory.v1.consumer_group_pinned","id":"ID","timestamp":"2023-11-14T22:13:20Z","account":"$G","stream":"S","consumer":"C","domain":"HUB","group":"A","pinned_id":"P"}"#
        );
        let (subject, json) = json(Event::Unpinned { account, group, reason: "admin" }, None);
        assert_eq!(subject, "$JS.EVENT.ADVISORY.CONSUMER.UNPINNED.S.C");
        assert!(json.ends_with(r#""stream":"S","consumer":"C","group":"A","reason":"admin"}"#));
    }
}
