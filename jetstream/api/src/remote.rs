//! The metadata with which a stream moves its old blocks to remote storage (docs/remote.md).
//!
//! A server that does not know remote blocks would take them for damage. So a stream that may have
//! any is *marked*: its required API level is [`REMOTE_LEVEL`], and such a server keeps it offline.

use crate::config::{RetentionPolicy, StorageType, StreamConfig};
use crate::level::{self, REQUIRED_LEVEL};
use jetstream_util::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Metadata key: a positive duration such as `24h`, or `never`.
pub const REMOTE_AFTER: &str = "remote_after";
/// Metadata that the server adds when the age rises: the time, in nanoseconds since the epoch, up to
/// which blocks were due to leave by then.
const DUE_UNTIL: &str = "_nats.remote.due_until";
/// The required level of a marked stream, which is far above that of any server.
pub const REMOTE_LEVEL: u32 = 100_500;

/// The value of [`REMOTE_AFTER`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RemoteAfter {
    /// A block leaves the disk when its last message has this age.
    Age(Duration),
    /// All blocks return to the disk.
    Never,
}

impl RemoteAfter {
    /// The setting of a stream. An invalid value, which another server has stored, is not set.
    pub fn of(config: &StreamConfig) -> Option<RemoteAfter> {
        let text = config.metadata.get(REMOTE_AFTER)?;
        if text.eq_ignore_ascii_case("never") {
            return Some(RemoteAfter::Never);
        }
        let nanos = u64::try_from(parser::units::duration(text).ok()?).ok()?;
        (nanos > 0).then(|| RemoteAfter::Age(Duration::from_nanos(nanos)))
    }
}

/// Whether a requested configuration asks for remote storage.
pub fn is_requested(config: &StreamConfig) -> bool {
    matches!(RemoteAfter::of(config), Some(RemoteAfter::Age(_)))
}

/// Whether a stored configuration keeps other servers away.
pub fn is_marked(config: &StreamConfig) -> bool {
    config.metadata.get(REQUIRED_LEVEL).and_then(|level| level.parse().ok()) == Some(REMOTE_LEVEL)
}

/// The age at which the blocks of a stored stream leave the disk, if they do. A key that another
/// server has accepted has no effect, because that server has neither checked nor marked it.
pub fn age(config: &StreamConfig) -> Option<Duration> {
    match RemoteAfter::of(config)? {
        RemoteAfter::Age(age) if is_marked(config) => Some(age),
        _ => None,
    }
}

/// The `max_bytes` that a stream reserves. A stream that moves its blocks reserves nothing, like a
/// stream without that limit.
pub fn reserved_bytes(config: &StreamConfig) -> i64 {
    if config.max_bytes > 0 && age(config).is_some() { -1 } else { config.max_bytes }
}

/// Whether an update from `old` to `new` brings the stream's blocks back to the disks.
pub fn recalls(old: &StreamConfig, new: &StreamConfig) -> bool {
    age(old).is_some() && age(new).is_none()
}

/// Returns the time up to which a stream's blocks leave the disk regardless of their age.
pub fn due_until(config: &StreamConfig) -> Option<Timestamp> {
    config.metadata.get(DUE_UNTIL)?.parse().ok().map(Timestamp::from_nanos)
}

/// Records in an updated configuration which blocks were due under the `old` one. Otherwise a higher
/// age would keep them on the disk of a new replica, with no check that they fit.
pub fn keep_due_blocks(old: &StreamConfig, new: &mut StreamConfig, now: Timestamp) {
    match (age(old), age(new)) {
        (Some(before), Some(after)) if before < after => {
            let until = due_until(old).into_iter().fold(now.saturating_sub(before), Ord::max);
            new.metadata.insert(DUE_UNTIL, &until.nanos().to_string());
        }
        (Some(_), Some(_)) => {}
        _ => new.metadata.remove(DUE_UNTIL),
    }
}

/// Returns a configuration for a backup. A backup has all messages, so it needs no mark, which would
/// keep the restored stream offline on other servers. See [`mark_restored`].
pub fn for_backup(mut config: StreamConfig) -> StreamConfig {
    if is_marked(&config) {
        let required = level::required_without_remote_storage(&config);
        level::set_required(&mut config.metadata, required);
    }
    config
}

/// Removes the setting from the metadata of a configuration in JSON.
pub fn remove_setting(metadata: &mut serde_json::Map<String, serde_json::Value>) {
    metadata.retain(|key, _| ![REMOTE_AFTER, DUE_UNTIL].contains(&key.as_str()));
}

/// Marks a stream that `has_remote_blocks`. Otherwise removes the mark, unless the stream asks for
/// remote storage.
pub fn set_mark(config: &mut StreamConfig, has_remote_blocks: bool) {
    if has_remote_blocks {
        level::set_required(&mut config.metadata, REMOTE_LEVEL);
    } else if is_marked(config) {
        let required = level::required_by_stream(config);
        level::set_required(&mut config.metadata, required);
    }
}

/// Marks a restored stream exactly if it asks for remote storage. Its backup may have been taken
/// during a recall, or by a server that did not know the setting.
pub fn mark_restored(config: &mut StreamConfig) {
    set_mark(config, is_requested(config));
}

/// Gives `requested` the setting of the `stored` stream, if it has none. Otherwise each start of an
/// application that declares its stream would recall the stream's history.
pub fn keep_setting(stored: &StreamConfig, requested: &mut StreamConfig) {
    if age(stored).is_some() || RemoteAfter::of(stored) == Some(RemoteAfter::Never) {
        requested.metadata.remove(DUE_UNTIL);
        let keys = [REMOTE_AFTER, DUE_UNTIL];
        crate::policy::keep_omitted(&stored.metadata, &mut requested.metadata, &keys);
    }
}

/// Returns the error text for a requested configuration with an unusable setting, if any.
pub(crate) fn problem(config: &StreamConfig) -> Option<String> {
    config.metadata.get(REMOTE_AFTER)?;
    match RemoteAfter::of(config) {
        None => {
            return Some(format!("metadata {REMOTE_AFTER} must be never or a positive duration"));
        }
        Some(RemoteAfter::Never) => return None,
        Some(RemoteAfter::Age(_)) => {}
    }

    // With these settings, a publish or a timer would have to read or rewrite old blocks.
    let conflicts = [
        (config.storage != StorageType::File, "memory storage"),
        (config.retention != RetentionPolicy::Limits, "interest or workqueue retention"),
        (config.max_msgs_per_subject > 0, "max_msgs_per_subject"),
        (config.allow_msg_schedules, "allow_msg_schedules"),
        (config.subject_delete_marker_ttl > 0, "subject_delete_marker_ttl"),
        (config.allow_msg_ttl, "allow_msg_ttl"),
        (config.allow_rollup_hdrs, "allow_rollup_hdrs"),
        (config.allow_msg_counter, "allow_msg_counter"),
    ];
    let (_, conflict) = conflicts.into_iter().find(|(is_set, _)| *is_set)?;
    Some(format!("metadata {REMOTE_AFTER} can not be combined with {conflict}"))
}

/// `remote` in a stream's info: the blocks of one replica that are in remote storage.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RemoteInfo {
    /// The number of remote blocks.
    pub blocks: u64,
    /// The bytes of their objects, which a recall would put on the disk.
    pub bytes: u64,
    /// The last sequence in a remote block, or 0.
    pub last_seq: u64,
    /// Whether the stream's files still keep other servers away.
    #[serde(skip)]
    pub is_marked: bool,
    /// Why blocks cannot be moved or read now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(value: &str) -> StreamConfig {
        let mut config = StreamConfig::default();
        config.metadata.insert(REMOTE_AFTER, value);
        config
    }

    #[test]
    fn only_a_checked_and_marked_setting_has_an_age() {
        for value in ["", "0s", "-1h", "24", "always"] {
            assert!(
                problem(&config(value)).is_some_and(|text| text.contains("positive")),
                "{value}"
            );
        }
        let mut stream = config("24h");
        assert_eq!((problem(&stream), age(&stream)), (None, None));
        let required = level::required_by_stream(&stream);
        level::set_required(&mut stream.metadata, required);
        assert_eq!(age(&stream), Some(Duration::from_secs(86_400)));
        assert!(level::supports(&stream.metadata));

        set_mark(&mut stream, false);
        assert!(is_marked(&stream), "the stream still asks for remote storage");
        stream.metadata.insert(REMOTE_AFTER, "Never");
        set_mark(&mut stream, false);
        assert_eq!(stream.metadata.get(REQUIRED_LEVEL), Some("0"));
    }

    #[test]
    fn settings_that_change_old_blocks_conflict_only_with_an_age() {
        for (value, conflicts) in [("1h", true), ("never", false)] {
            let bucket = StreamConfig { max_msgs_per_subject: 1, ..config(value) };
            assert_eq!(problem(&bucket).is_some_and(|it| it.contains("per_subject")), conflicts);
        }
    }
}
