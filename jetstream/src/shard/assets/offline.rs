//! Assets this server does not understand or cannot read.
//!
//! A stream is not opened if the stream or one of its consumers was stored by a newer server
//! version. The stream's files stay untouched for that version. The API shows that the stream
//! exists and why it is offline, and can delete the stream.

use crate::shard::api::request::{ApiResult, HandlerResult, Request};
use crate::shard::catalog::Catalog;
use crate::shard::recovery::paths;
use crate::shard::{StreamId, StreamKey};
use jetstream_api::command::Command;
use jetstream_api::config::{ConsumerMeta, StorageType, StreamConfig};
use jetstream_api::decode::{DecodeError, decode};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::level::{API_LEVEL, REQUIRED_LEVEL};
use jetstream_api::metadata::Metadata;
use jetstream_api::responses::{LIST_LIMIT, List, Page};
use jetstream_api::subjects::Call;
use jetstream_api::{level, shapes};
use jetstream_disk::FileName;
use jetstream_disk::{Disk, remove_dir_if_exists};
use serde::de::IgnoredAny;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The error text for changes to an offline stream.
const STREAM_CLOSED: &str = "stream closed";

/// A stream that is not opened.
pub(crate) struct OfflineStream {
    pub config: StreamConfig,
    /// The reason why the stream is offline.
    pub reason: String,
    pub dir: PathBuf,
    /// The stream's consumers, each with its own offline reason, if it has one.
    pub consumers: BTreeMap<String, Option<String>>,
    /// The stream's files could not be read, so its consumers are unknown and the server is not
    /// healthy.
    pub has_failed: bool,
    /// The stream's metadata is damaged or missing. If the stream is created again, the new stream
    /// takes over the stored messages.
    pub lacks_metadata: bool,
}

/// A stored consumer, and its offline reason, if it has one.
pub(crate) struct StoredConsumer {
    pub name: String,
    pub meta: ConsumerMeta,
    pub offline: Option<String>,
}

/// Returns the reason why a stored asset with this metadata is offline, if it is. `strict` is the
/// result of decoding the asset with unknown fields refused.
fn reason(metadata: &Metadata, strict: Result<(), DecodeError>) -> Option<String> {
    if level::supports(metadata) {
        return strict.err().map(|error| format!("decoding error: {error}"));
    }
    Some(match strict {
        Err(error) => {
            let error = error.to_string();
            let text = error.strip_prefix("json: ").unwrap_or(&error);
            format!("unsupported - config error: {text}")
        }
        Ok(()) => {
            let level = metadata.get(REQUIRED_LEVEL).unwrap_or_default();
            format!("unsupported - required API level: {level}, current API level: {API_LEVEL}")
        }
    })
}

/// Returns the reason why a stream with this `meta.inf` is offline, if it is.
pub(crate) fn stream_reason(json: &[u8], config: &StreamConfig) -> Option<String> {
    let strict = decode::<IgnoredAny>(json, &shapes::STREAM_META, true).map(|_| ());
    reason(&config.metadata, strict)
}

/// Returns the reason why a consumer with this `meta.inf` is offline, if it is.
pub(crate) fn consumer_reason(json: &[u8], meta: &ConsumerMeta) -> Option<String> {
    let strict = decode::<IgnoredAny>(json, &shapes::CONSUMER_META, true).map(|_| ());
    reason(&meta.config.metadata, strict)
}

impl OfflineStream {
    /// A stream whose files could not be read.
    pub(crate) fn failed(config: StreamConfig, dir: PathBuf, reason: String) -> OfflineStream {
        OfflineStream {
            config,
            reason,
            dir,
            consumers: BTreeMap::new(),
            has_failed: true,
            lacks_metadata: false,
        }
    }

    pub(crate) fn error(&self) -> ApiError {
        ErrorKind::StreamOfflineReason.with(&self.reason)
    }

    /// Replies to a command for this stream or one of its consumers, except a deletion.
    pub(crate) fn serve(&self, request: &Request<'_>, command: Command) -> HandlerResult {
        if self.has_failed {
            return Err(self.error());
        }
        let failure = |kind: ErrorKind| Ok(Some(request.failure(kind.with(STREAM_CLOSED))));
        // Consumers that are offline only because of their stream are not shown.
        let listed = self
            .consumers
            .iter()
            .filter_map(|(name, why)| Some((name.clone(), Err::<(), _>(why.clone()?))));

        match command {
            Command::PurgeStream(_) => failure(ErrorKind::StreamGeneral),
            Command::DeleteMessage(_) => failure(ErrorKind::StreamMsgDeleteFailed),
            Command::Snapshot(_) => Err(ErrorKind::StreamSnapshot.with(STREAM_CLOSED)),
            Command::ConsumerNames(page) => {
                crate::shard::api::consumer::names(request, &page, &listed.collect())
            }
            Command::ConsumerList(page) => {
                let MixedPage { page, missing, offline, .. } =
                    MixedPage::of(listed.collect(), page.offset, LIST_LIMIT);
                let empty = List::<()>::empty("consumers");
                Ok(Some(request.response(List { page, missing, offline, ..empty })))
            }
            Command::ConsumerInfo | Command::ConsumerUnacked(_) => {
                Err(match self.consumers.get(request.call.consumer()) {
                    Some(Some(reason)) => ErrorKind::ConsumerOfflineReason.with(reason),
                    _ => ErrorKind::ConsumerNotFound.into(),
                })
            }
            _ => Err(self.error()),
        }
    }
}

/// The offline streams of a shard.
///
/// Invariant: none of these streams is running, and the catalog keeps their names and subjects
/// reserved.
#[derive(Default)]
pub(crate) struct OfflineStreams {
    streams: BTreeMap<StreamKey, OfflineStream>,
    /// The accounts whose directories could not be listed, with the reason. Such an account may
    /// contain any stream.
    unlisted: BTreeMap<String, String>,
}

impl OfflineStreams {
    pub(crate) fn insert(&mut self, account: &str, stream: OfflineStream, catalog: &Catalog) {
        catalog.assignments().assign_offline(account, &stream.config);
        self.streams.insert(StreamKey::new(account, &stream.config.name), stream);
    }

    pub(crate) fn get(&self, account: &str, name: &str) -> Option<&OfflineStream> {
        if self.streams.is_empty() {
            None
        } else {
            self.streams.get(&StreamKey::new(account, name))
        }
    }

    pub(crate) fn insert_unlisted(&mut self, account: &str, reason: String) {
        self.unlisted.insert(account.to_owned(), reason);
    }

    /// Returns the reason why the streams of an account could not be listed, if any.
    pub(crate) fn unlisted(&self, account: &str) -> Option<&str> {
        self.unlisted.get(account).map(String::as_str)
    }

    pub(crate) fn contains(&self, account: &str, name: &str) -> bool {
        self.get(account, name).is_some()
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &StreamKey> {
        self.streams.keys()
    }

    /// The offline streams of an account, in the order of their names.
    pub(crate) fn of_account(&self, account: &str) -> impl Iterator<Item = &OfflineStream> {
        let later = self.streams.range(StreamKey::new(account, "")..);
        later.map_while(move |(key, stream)| (key.account == account).then_some(stream))
    }

    /// Removes an offline stream. The caller unassigns it, once its directory is hidden.
    pub(crate) fn remove(&mut self, account: &str, name: &str) -> Option<OfflineStream> {
        self.streams.remove(&StreamKey::new(account, name))
    }

    /// Frees the name of an offline stream that has lost its metadata, if a new stream with
    /// `config` would take over the offline stream's messages. If that creation fails, the caller
    /// inserts the offline stream again.
    pub(crate) fn take_for_creation(
        &mut self,
        account: &str,
        config: &StreamConfig,
        catalog: &Catalog,
    ) -> Option<OfflineStream> {
        let stream = self.get(account, &config.name)?;
        if !stream.lacks_metadata || config.storage == StorageType::Memory {
            return None;
        }
        catalog.assignments().unassign(account, &config.name);
        self.remove(account, &config.name)
    }

    pub(crate) fn remove_account(&mut self, account: &str, catalog: &Catalog) {
        self.of_account(account)
            .for_each(|it| catalog.assignments().unassign(account, &it.config.name));
        self.streams.retain(|key, _| key.account != account);
        self.unlisted.remove(account);
    }

    /// Deletes the consumer that `call` names, and returns the directory that must be synced. If
    /// that consumer kept its stream offline, the stream runs again after the next start.
    pub(crate) fn remove_consumer(
        &mut self,
        account: &str,
        call: &Call<'_>,
        disk: &dyn Disk,
    ) -> ApiResult<PathBuf> {
        let key = StreamKey::new(account, call.stream());
        let stream = self.streams.get_mut(&key).ok_or(ErrorKind::StreamNotFound)?;
        if stream.has_failed {
            return Err(stream.error());
        }
        if !stream.consumers.contains_key(call.consumer()) {
            return Err(ErrorKind::ConsumerNotFound.into());
        }

        let dir = paths::consumers(&stream.dir);
        let removed = remove_dir_if_exists(disk, &dir.join(FileName::of(call.consumer())));
        removed.map_err(|error| ErrorKind::StreamGeneral.with(error))?;
        stream.consumers.remove(call.consumer());
        Ok(dir)
    }
}

/// Assets by name, each with its id or offline reason.
pub(crate) type AssetList<Id = StreamId> = Vec<(String, Result<Id, String>)>;

/// A page of a list with offline assets: up to `limit` online assets, and the offline assets in the
/// same range with the reasons why they are offline.
pub(crate) struct MixedPage<Id = StreamId> {
    pub page: Page,
    pub online: Vec<Id>,
    pub missing: Vec<String>,
    pub offline: BTreeMap<String, String>,
}

impl<Id> MixedPage<Id> {
    /// Takes a page from a sorted list.
    pub(crate) fn of(all: AssetList<Id>, offset: i64, limit: usize) -> MixedPage<Id> {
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
    use jetstream_api::config::{ConsumerConfig, StreamMeta};
    use jetstream_util::time::DateTime;
    use serde_json::Value;

    const STREAM: &str = r#"{"Created":"2024-01-01T00:00:00Z","name":"S","subjects":["a"],"retention":"limits","max_consumers":-1,"max_msgs":-1,"max_bytes":-1,"max_age":0,"max_msgs_per_subject":-1,"discard":"old","storage":"file","num_replicas":1,"compression":"none","allow_direct":false,"mirror_direct":false,"sealed":false,"deny_delete":false,"deny_purge":false,"allow_rollup_hdrs":false,"consumer_limits":{},"allow_msg_ttl":false}"#;

    #[test]
    fn offline_stream_reserves_its_name_until_its_account_is_removed() {
        let catalog = Catalog::new(&crate::shard::Settings::new("/js", 1, 1), 1);
        let mut offline = OfflineStreams::default();
        for account in ["A", "AB"] {
            let config = StreamConfig { name: "S".to_owned(), ..StreamConfig::default() };
            let (reason, dir, consumers) = Default::default();
            offline.insert(
                account,
                OfflineStream {
                    config,
                    reason,
                    dir,
                    consumers,
                    has_failed: false,
                    lacks_metadata: false,
                },
                &catalog,
            );
        }
        assert_eq!(offline.of_account("A").count(), 1);
        offline.remove_account("A", &catalog);
        assert!(!offline.contains("A", "S") && !catalog.is_assigned("A", "S"));
        assert!(offline.contains("AB", "S") && catalog.is_assigned("AB", "S"));
    }

    #[test]
    fn metadata_written_by_this_server_has_no_unknown_fields() {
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
