//! The facts about an account's stream configurations that message delivery needs.
//!
//! JetStream reports every change, on a single server and on all JetStream servers of a cluster.

use super::stream_table::StreamTable;
use crate::peers::mqtt::MESSAGES_STREAM;
use jetstream_api::config::StreamConfig;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The facts about an account's streams that message delivery needs.
#[derive(Default)]
pub struct StreamFacts {
    /// All streams, each with the result of [`StreamFacts::has_other_subjects`].
    streams: StreamTable<bool>,
    mqtt_has_no_sources: AtomicBool,
}

impl StreamFacts {
    /// Records a stream's new configuration, or `None` if the stream was removed.
    pub fn update(&self, name: &str, config: Option<&StreamConfig>) {
        if name == MESSAGES_STREAM {
            let has_no_sources = config.is_some_and(|config| config.sources.is_empty());
            self.mqtt_has_no_sources.store(has_no_sources, Ordering::Relaxed);
        }

        let Some(config) = config else { return self.streams.remove(name) };
        let has_others = !config.sources.is_empty() || transforms_partly(config);
        let is_recorded = self.streams.get(name).is_some_and(|(had_others, subjects)| {
            *had_others == has_others && subjects == config.subjects
        });
        if !is_recorded {
            self.streams.insert(name, &config.subjects, Arc::new(has_others));
        }
    }

    /// Whether a stream of the account listens on the literal `subject`, on any server of the domain.
    pub(crate) fn is_stored(&self, subject: &[u8]) -> bool {
        self.streams.of_subject(subject).is_some()
    }

    /// Returns whether the stream that listens on `subject` also stores messages under subjects
    /// that it does not listen on. Such subjects come from the stream's sources, or from a
    /// transform that other subjects bypass.
    pub(crate) fn has_other_subjects(&self, subject: &[u8]) -> bool {
        self.streams.of_subject(subject).is_some_and(|has_others| *has_others)
    }

    /// Whether the stream of MQTT's QoS 1 and 2 messages is known to have no sources. A server that
    /// uses the JetStream of other servers does not have this information.
    pub fn mqtt_has_no_sources(&self) -> bool {
        self.mqtt_has_no_sources.load(Ordering::Relaxed)
    }
}

fn transforms_partly(config: &StreamConfig) -> bool {
    let transform = config.subject_transform.as_ref();
    transform.is_some_and(|transform| !matches!(transform.source.as_str(), "" | ">"))
}
