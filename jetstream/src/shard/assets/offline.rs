//! Assets this server does not understand.
//!
//! A stream is not opened if a newer server stored it or one of its consumers: its files stay untouched for that
//! server. The API shows that the stream exists and why it is offline, and can delete it.

use crate::api::decode::decode;
use crate::api::error::{ApiError, ErrorKind};
use crate::api::level::{API_LEVEL, REQUIRED_LEVEL};
use crate::api::responses::Page;
use crate::api::{level, shapes};
use crate::config::{ConsumerMeta, StreamConfig};
use crate::disk::remove_dir_if_exists;
use crate::metadata::Metadata;
use crate::shard::api::dispatch::ApiResult;
use crate::shard::commit::pending_replies::SyncTarget;
use crate::shard::recovery::paths;
use crate::shard::{Host, Level, Shard, StreamId};
use serde::de::IgnoredAny;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The error text for changes to an offline stream.
pub(crate) const STREAM_CLOSED: &str = "stream closed";

/// A stream that is not opened.
pub(crate) struct OfflineStream {
    pub config: StreamConfig,
    /// Why it is offline.
    pub reason: String,
    pub dir: PathBuf,
    /// Its consumers, each with its own offline reason, if it has one.
    pub consumers: BTreeMap<String, Option<String>>,
}

/// A stored consumer, and its offline reason, if it has one.
pub(crate) struct StoredConsumer {
    pub name: String,
    pub meta: ConsumerMeta,
    pub offline: Option<String>,
}

/// Why a stored asset with this metadata is offline; `strict` is the result of decoding it with unknown fields refused.
fn reason(metadata: &Metadata, strict: Result<(), String>) -> Option<String> {
    if level::supports(metadata) {
        return strict.err().map(|error| format!("decoding error: {error}"));
    }
    Some(match strict {
        Err(error) => {
            let text = error.strip_prefix("json: ").unwrap_or(&error);
            format!("unsupported - config error: {text}")
        }
        Ok(()) => {
            let level = metadata.get(REQUIRED_LEVEL).unwrap_or_default();
            format!("unsupported - required API level: {level}, current API level: {API_LEVEL}")
        }
    })
}

/// Why a stream with this `meta.inf` is offline.
pub(crate) fn stream_reason(json: &[u8], config: &StreamConfig) -> Option<String> {
    let strict = decode::<IgnoredAny>(json, &shapes::STREAM_META, true).map(|_| ());
    reason(&config.metadata, strict)
}

/// Why a consumer with this `meta.inf` is offline.
pub(crate) fn consumer_reason(json: &[u8], meta: &ConsumerMeta) -> Option<String> {
    let strict = decode::<IgnoredAny>(json, &shapes::CONSUMER_META, true).map(|_| ());
    reason(&meta.config.metadata, strict)
}

impl Shard {
    fn offline_stream(&self, account: &str, name: &str) -> Option<&OfflineStream> {
        self.accounts.get(account)?.offline.get(name)
    }

    /// Registers a stream as offline.
    pub(crate) fn keep_offline(
        &mut self,
        account: &str,
        stream: OfflineStream,
        out: &mut dyn Host,
    ) {
        let name = stream.config.name.clone();
        let text = format!("  Stream '{account} > {name}' is offline: {}", stream.reason);
        out.log(Level::Warn, &text);
        if let Some(state) = self.accounts.get_mut(account) {
            self.catalog.assignments().assign_offline(account, &stream.config);
            state.offline.insert(name, stream);
        }
    }

    /// Fails if the stream is offline.
    pub(crate) fn check_online(&self, account: &str, stream: &str) -> Result<(), ApiError> {
        match self.offline_stream(account, stream) {
            Some(found) => Err(ErrorKind::StreamOfflineReason.with(&found.reason)),
            None => Ok(()),
        }
    }

    /// Whether a stream exists but is offline.
    pub(crate) fn is_offline(&self, account: &str, stream: &str) -> bool {
        self.offline_stream(account, stream).is_some()
    }

    /// The error for a consumer of an offline stream; `None` if the stream is not offline.
    pub(crate) fn offline_consumer(
        &self,
        account: &str,
        stream: &str,
        consumer: &str,
    ) -> Option<ApiError> {
        let found = self.offline_stream(account, stream)?;
        Some(match found.consumers.get(consumer) {
            Some(Some(reason)) => ErrorKind::ConsumerOfflineReason.with(reason),
            _ => ErrorKind::ConsumerNotFound.into(),
        })
    }

    /// Removes an offline stream. Returns what the reply must wait for; `None` if there is no such stream.
    pub(crate) fn delete_offline(
        &mut self,
        account: &str,
        stream: &str,
    ) -> Option<ApiResult<SyncTarget>> {
        let found = self.accounts.get_mut(account)?.offline.remove(stream)?;
        let removed = self.discard_dir(account, &found.dir);
        self.catalog.assignments().unassign(account, stream);
        Some(removed.map_err(|error| ErrorKind::StreamDelete.with(error)))
    }

    /// Removes a consumer of an offline stream. Returns what the reply must wait for; `None` if there is no such
    /// stream. If that consumer kept the stream offline, the stream runs again after the next start.
    pub(crate) fn delete_offline_consumer(
        &mut self,
        account: &str,
        stream: &str,
        consumer: &str,
    ) -> Option<ApiResult<SyncTarget>> {
        let found = self.accounts.get_mut(account)?.offline.get_mut(stream)?;
        if found.consumers.remove(consumer).is_none() {
            return Some(Err(ErrorKind::ConsumerNotFound.into()));
        }
        let dir = paths::consumers(&found.dir);
        let removed = remove_dir_if_exists(self.disk.as_ref(), &dir.join(consumer));
        let removed = removed.map(|_| self.keep_removed(account, dir));
        Some(removed.map_err(|error| ErrorKind::StreamGeneral.with(error)))
    }

    /// The names of an offline stream's consumers, each with its own offline reason, if it has one.
    pub(crate) fn offline_consumers(
        &self,
        account: &str,
        stream: &str,
    ) -> Option<&BTreeMap<String, Option<String>>> {
        self.offline_stream(account, stream).map(|found| &found.consumers)
    }
}

/// Assets by name, each with its id or offline reason.
pub(crate) type Listed<Id = StreamId> = Vec<(String, Result<Id, String>)>;

/// A page of a list with offline assets: up to `limit` online assets, and the reasons of the offline ones among them.
pub(crate) struct MixedPage<Id = StreamId> {
    pub page: Page,
    pub online: Vec<Id>,
    pub missing: Vec<String>,
    pub offline: BTreeMap<String, String>,
}

impl<Id> MixedPage<Id> {
    /// Takes a page from a sorted list.
    pub fn of(all: Listed<Id>, offset: i64, limit: usize) -> MixedPage<Id> {
        let (page, _) = Page::of(&all, offset, limit);
        let mut mixed =
            MixedPage { page, online: Vec::new(), missing: Vec::new(), offline: BTreeMap::new() };
        for (name, found) in all.into_iter().skip(page.offset) {
            if mixed.online.len() >= limit {
                break;
            }
            match found {
                Ok(id) => mixed.online.push(id),
                Err(reason) => {
                    mixed.missing.push(name.clone());
                    mixed.offline.insert(name, reason);
                }
            }
        }
        mixed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConsumerConfig, StreamMeta};
    use crate::util::time::DateTime;
    use serde_json::Value;

    const STREAM: &str = r#"{"Created":"2024-01-01T00:00:00Z","name":"S","subjects":["a"],"retention":"limits","max_consumers":-1,"max_msgs":-1,"max_bytes":-1,"max_age":0,"max_msgs_per_subject":-1,"discard":"old","storage":"file","num_replicas":1,"compression":"none","allow_direct":false,"mirror_direct":false,"sealed":false,"deny_delete":false,"deny_purge":false,"allow_rollup_hdrs":false,"consumer_limits":{},"allow_msg_ttl":false}"#;

    #[test]
    fn every_field_that_is_written_is_known() {
        let consumer = ConsumerMeta {
            created: DateTime::ZERO,
            name: "c".into(),
            config: ConsumerConfig::default(),
        };
        let json = serde_json::to_vec(&consumer).expect("JSON");
        assert_eq!(consumer_reason(&json, &consumer), None);
        let source = r#"{"name":"A","opt_start_seq":1,"opt_start_time":"2024-01-01T00:00:00Z","filter_subject":"f","subject_transforms":[{"src":"a","dest":"b"}],"external":{"api":"a","deliver":"d"},"consumer":{"name":"n","deliver_subject":"d"}}"#;
        let rest = format!(
            r#""description":"d","max_msg_size":1,"no_ack":true,"duplicate_window":1,"placement":{{"cluster":"c","tags":["t"],"preferred":"p"}},"mirror":{source},"sources":[{source}],"first_seq":2,"subject_transform":{{"src":"a","dest":"b"}},"republish":{{"src":"a","dest":"b","headers_only":true}},"discard_new_per_subject":true,"subject_delete_marker_ttl":1,"allow_msg_counter":true,"allow_atomic":true,"allow_msg_schedules":true,"persist_mode":"async","allow_batched":true,"metadata":{{"a":"b"}},"sealed""#
        );
        let full = STREAM.replacen("\"sealed\"", &rest, 1);
        let stream: StreamMeta = serde_json::from_str(&full).expect("a configuration");
        assert_eq!(stream_reason(full.as_bytes(), &stream.config), None);
        let json = serde_json::to_vec(&stream).expect("JSON");
        assert_eq!(stream_reason(&json, &stream.config), None);
        // A file with every field keeps them all in a round trip.
        let written: Value = serde_json::from_slice(&json).expect("JSON");
        for (name, _) in shapes::STREAM_CONFIG.fields {
            assert!(written.get(*name).is_some(), "{name}");
        }
    }
}
