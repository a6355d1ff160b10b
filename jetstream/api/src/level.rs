//! The API level of this server, and the levels that assets and requests require.

use crate::config::{PersistMode, StreamConfig};
use crate::headers;
use crate::metadata::Metadata;
use crate::remote::{self, REMOTE_LEVEL};

/// The level this server offers.
pub const API_LEVEL: u32 = 5;
/// The version of the Go server that this server reports to its clients.
pub const SERVER_VERSION: &str = "2.15.3";

/// Metadata: the level an asset needs; stored.
pub const REQUIRED_LEVEL: &str = "_nats.req.level";
/// Metadata: the server's version; only in responses.
pub const VERSION: &str = "_nats.ver";
/// Metadata: the server's level; only in responses.
pub const LEVEL: &str = "_nats.level";

/// Whether a request's header asks for more than [`API_LEVEL`], or for something unreadable.
pub fn exceeds_level(header: &[u8]) -> bool {
    match headers::value(header, headers::REQUIRED_API_LEVEL) {
        None | Some([]) => false,
        Some(level) => !is_supported(level),
    }
}

/// Returns whether this server supports an asset with this metadata. Returns `false` if the
/// required level cannot be parsed.
pub fn supports(metadata: &Metadata) -> bool {
    metadata.get(REQUIRED_LEVEL).is_none_or(|level| {
        level.is_empty() || is_supported(level.as_bytes()) || level.parse() == Ok(REMOTE_LEVEL)
    })
}

fn is_supported(level: &[u8]) -> bool {
    let level = std::str::from_utf8(level).ok();
    level.and_then(|level| level.parse::<i64>().ok()).is_some_and(|level| level <= API_LEVEL.into())
}

/// Returns the level that a stream with this requested configuration needs.
pub fn required_by_stream(config: &StreamConfig) -> u32 {
    if remote::is_requested(config) {
        REMOTE_LEVEL
    } else {
        required_without_remote_storage(config)
    }
}

pub(crate) fn required_without_remote_storage(config: &StreamConfig) -> u32 {
    if config.allow_batched {
        4
    } else if config.allow_msg_counter
        || config.allow_atomic
        || config.allow_msg_schedules
        || config.persist_mode == PersistMode::Async
    {
        2
    } else {
        u32::from(config.allow_msg_ttl || config.subject_delete_marker_ttl > 0)
    }
}

/// Converts the metadata of a requested asset into its stored form, which has the required level
/// and lacks the keys that only responses carry.
pub fn set_required(metadata: &mut Metadata, level: u32) {
    remove_dynamic(metadata);
    metadata.insert(REQUIRED_LEVEL, &level.to_string());
}

/// Removes the keys that only responses carry.
pub fn remove_dynamic(metadata: &mut Metadata) {
    metadata.remove(VERSION);
    metadata.remove(LEVEL);
}

/// Adds the keys that only responses carry.
pub fn add_dynamic(metadata: &mut Metadata) {
    metadata.insert(VERSION, SERVER_VERSION);
    metadata.insert(LEVEL, &API_LEVEL.to_string());
}

/// Copies the keys that the server maintains from the existing asset, so that a request that differs
/// only in those keys compares equal.
pub fn copy_required(from: &Metadata, to: &mut Metadata) {
    remove_dynamic(to);
    match from.get(REQUIRED_LEVEL) {
        Some(level) => to.insert(REQUIRED_LEVEL, level),
        None => to.remove(REQUIRED_LEVEL),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(entries: &[(&str, &str)]) -> Metadata {
        let mut metadata = Metadata::default();
        entries.iter().for_each(|(key, value)| metadata.insert(key, value));
        metadata
    }

    #[test]
    fn stream_needs_the_level_of_its_newest_feature() {
        let plain = StreamConfig::default();
        for (config, level) in [
            (plain.clone(), 0),
            (StreamConfig { allow_msg_ttl: true, ..plain.clone() }, 1),
            (StreamConfig { subject_delete_marker_ttl: 1, ..plain.clone() }, 1),
            (StreamConfig { allow_msg_counter: true, ..plain.clone() }, 2),
            (StreamConfig { allow_atomic: true, allow_msg_ttl: true, ..plain.clone() }, 2),
            (StreamConfig { allow_msg_schedules: true, ..plain.clone() }, 2),
            (StreamConfig { persist_mode: PersistMode::Async, ..plain.clone() }, 2),
            (StreamConfig { allow_batched: true, allow_atomic: true, ..plain }, 4),
        ] {
            assert_eq!(required_by_stream(&config), level);
        }
    }

    #[test]
    fn set_required_overwrites_the_required_level_and_removes_the_server_version_keys() {
        let mut metadata = map(&[(REQUIRED_LEVEL, "9"), (VERSION, "x"), (LEVEL, "y"), ("a", "b")]);
        set_required(&mut metadata, 2);
        assert_eq!(metadata, map(&[(REQUIRED_LEVEL, "2"), ("a", "b")]));
        add_dynamic(&mut metadata);
        assert_eq!(
            metadata,
            map(&[(REQUIRED_LEVEL, "2"), (VERSION, SERVER_VERSION), (LEVEL, "5"), ("a", "b")])
        );
        remove_dynamic(&mut metadata);
        assert_eq!(metadata, map(&[(REQUIRED_LEVEL, "2"), ("a", "b")]));
    }

    #[test]
    fn copy_required_keeps_the_stored_required_level_and_removes_the_server_version_keys() {
        let mut metadata = map(&[(REQUIRED_LEVEL, "2"), (VERSION, "x")]);
        copy_required(&map(&[(REQUIRED_LEVEL, "1")]), &mut metadata);
        assert_eq!(metadata, map(&[(REQUIRED_LEVEL, "1")]));
        copy_required(&map(&[]), &mut metadata);
        assert_eq!(metadata, map(&[]));
    }

    #[test]
    fn unreadable_and_higher_levels_are_unsupported() {
        for (level, supported) in
            [("0", true), ("5", true), ("-1", true), ("6", false), ("x", false), ("", true)]
        {
            assert_eq!(supports(&map(&[(REQUIRED_LEVEL, level)])), supported, "{level}");
            let header = format!("NATS/1.0\r\nNats-Required-Api-Level: {level}\r\n\r\n");
            assert_eq!(exceeds_level(header.as_bytes()), !supported, "{level}");
        }
        assert!(supports(&map(&[])));
        assert!(!exceeds_level(b""));
    }
}
