//! Which streams answer direct gets under which name.
//!
//! A mirror with `mirror_direct` answers under its origin's name, but in the mirror's own account
//! and domain. In that account and domain, the name of an external origin can also belong to an
//! unrelated stream.
//!
//! Invariant: all streams that answer under one name hold the messages of the same origin. A name
//! with several origins is *ambiguous*, and a mirror of an external origin does not answer under an
//! ambiguous name unless it is the mirror's own name.
//!
//! In a cluster the table has all assigned streams, whichever servers host them.

use crate::shard::StreamKey;
use jetstream_api::config::StreamConfig;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

/// The table of names for direct gets; see the module documentation.
#[derive(Default)]
pub(crate) struct GetNames {
    table: Mutex<Table>,
    generation: AtomicU64,
}

#[derive(Default)]
struct Table {
    /// The streams that answer under their own name with their own messages.
    local: BTreeSet<StreamKey>,
    /// The mirrors that answer under a name, by the external API prefix of their origins.
    mirrors: BTreeMap<StreamKey, BTreeMap<Option<String>, BTreeSet<String>>>,
    /// The place of each mirror in `mirrors`.
    origins: BTreeMap<StreamKey, Origin>,
}

#[derive(Clone)]
struct Origin {
    name: StreamKey,
    api_prefix: Option<String>,
}

impl GetNames {
    /// A number that changes when any name becomes or ceases to be ambiguous. Takes no lock.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Whether a mirror must not answer under its origin's name.
    pub(crate) fn excludes(&self, account: &str, config: &StreamConfig) -> bool {
        Self::origin_of(account, config).is_some_and(|origin| {
            origin.api_prefix.is_some()
                && origin.name.name != config.name
                && self.table.lock().is_ambiguous(&origin.name)
        })
    }

    /// Records a stream's configuration, or its removal. Returns the account's mirrors for which
    /// [`GetNames::excludes`] may have changed.
    pub(crate) fn set(&self, stream: &StreamKey, config: Option<&StreamConfig>) -> Vec<String> {
        let new = config.and_then(|config| Self::origin_of(&stream.account, config));
        let mut table = self.table.lock();
        let old = table.origins.get(stream).cloned();
        let names = old.iter().chain(&new).map(|origin| &origin.name).chain([stream]);
        let before: BTreeMap<_, _> = names.map(|name| (name, table.is_ambiguous(name))).collect();

        table.remove(stream);
        if config.is_some() {
            table.insert(stream, new.clone());
        }

        let mut affected = Vec::new();
        for (name, was_ambiguous) in before {
            if table.is_ambiguous(name) != was_ambiguous {
                self.generation.fetch_add(1, Ordering::Release);
                let mirrors = table.mirrors.get(name).into_iter().flat_map(BTreeMap::values);
                affected.extend(mirrors.flatten().cloned());
            }
        }
        affected
    }

    /// The origin under whose name a mirror is configured to answer.
    fn origin_of(account: &str, config: &StreamConfig) -> Option<Origin> {
        let mirror = config.mirror.as_ref()?;
        (config.mirror_direct || mirror.name == config.name).then(|| Origin {
            name: StreamKey::new(account, &mirror.name),
            api_prefix: mirror.foreign_api_prefix().map(str::to_owned),
        })
    }
}

impl Table {
    fn is_ambiguous(&self, name: &StreamKey) -> bool {
        self.mirrors.get(name).is_some_and(|by_prefix| {
            by_prefix.len() > 1 || (self.local.contains(name) && !by_prefix.contains_key(&None))
        })
    }

    fn insert(&mut self, stream: &StreamKey, origin: Option<Origin>) {
        // A mirror that has the same name as its origin counts as that origin, not as a local
        // stream.
        if origin.as_ref().is_none_or(|origin| origin.name != *stream) {
            self.local.insert(stream.clone());
        }
        if let Some(origin) = origin {
            let by_prefix = self.mirrors.entry(origin.name.clone()).or_default();
            by_prefix.entry(origin.api_prefix.clone()).or_default().insert(stream.name.clone());
            self.origins.insert(stream.clone(), origin);
        }
    }

    fn remove(&mut self, stream: &StreamKey) {
        self.local.remove(stream);
        let Some(origin) = self.origins.remove(stream) else { return };
        let Some(by_prefix) = self.mirrors.get_mut(&origin.name) else { return };
        if let Some(mirrors) = by_prefix.get_mut(&origin.api_prefix) {
            mirrors.remove(&stream.name);
            if mirrors.is_empty() {
                by_prefix.remove(&origin.api_prefix);
            }
        }
        if by_prefix.is_empty() {
            self.mirrors.remove(&origin.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// A stream that mirrors `S` behind the prefix `api`, or an ordinary stream.
    fn stream(name: &str, api: Option<&str>) -> StreamConfig {
        let mirror =
            api.map(|api| json!({ "name": "S", "external": { "api": api, "deliver": "" } }));
        StreamConfig {
            name: name.to_owned(),
            mirror: serde_json::from_value(json!(mirror)).expect("a mirror"),
            mirror_direct: api.is_some(),
            ..StreamConfig::default()
        }
    }

    #[test]
    fn a_mirror_serves_no_direct_gets_for_an_origin_name_that_also_denotes_another_stream() {
        for (api, account, other, is_excluded) in [
            ("a", "V", stream("S", None), true),
            ("a", "V", stream("S", Some("b")), true),
            ("a", "V", stream("N", Some("b")), true),
            ("a", "V", stream("N", Some("$JS.API")), true),
            ("a", "V", stream("S", Some("a")), false),
            ("a", "V", stream("N", Some("a.")), false),
            ("a", "A", stream("S", None), false),
            ("$JS.hub.API", "V", stream("S", None), true),
            ("$JS.API", "V", stream("S", None), false),
        ] {
            let names = GetNames::default();
            let (mirror, key) = (stream("M", Some(api)), StreamKey::new(account, &other.name));
            names.set(&StreamKey::new("V", "M"), Some(&mirror));
            assert_eq!(names.set(&key, Some(&other)).contains(&"M".to_owned()), is_excluded);
            assert_eq!(names.excludes("V", &mirror), is_excluded, "{api}, {other:?}");
            assert!(other.name != "S" || !names.excludes(account, &other));

            assert_eq!(names.set(&key, None) == ["M"], is_excluded);
            assert!(!names.excludes("V", &mirror));
            names.set(&StreamKey::new("V", "M"), None);
            let Table { local, mirrors, origins } = names.table.into_inner();
            assert_eq!(local.len() + mirrors.len() + origins.len(), 0);
        }
    }
}
