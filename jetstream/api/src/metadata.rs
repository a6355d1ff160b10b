//! The arbitrary keys and values of streams and consumers.

use serde::{Deserialize, Serialize, Serializer};
use std::collections::BTreeMap;

/// Keys with their values, in the order of the keys.
///
/// Most assets have one or two keys, and there may be very many consumers. A map would take half a
/// kilobyte for each asset.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(from = "BTreeMap<String, String>")]
pub struct Metadata(Box<[Entry]>);

/// A key and its value, concatenated.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Entry {
    text: Box<str>,
    key_len: usize,
}

impl Entry {
    fn new(key: &str, value: &str) -> Entry {
        Entry { text: [key, value].concat().into(), key_len: key.len() }
    }

    fn parts(&self) -> (&str, &str) {
        self.text.split_at(self.key_len)
    }
}

impl Metadata {
    fn search(&self, key: &str) -> Result<usize, usize> {
        self.0.binary_search_by(|entry| entry.parts().0.cmp(key))
    }

    /// The value of a key.
    pub fn get(&self, key: &str) -> Option<&str> {
        let entry = self.0.get(self.search(key).ok()?)?;
        Some(entry.parts().1)
    }

    /// Sets the value of a key.
    pub fn insert(&mut self, key: &str, value: &str) {
        self.remove(key);
        let (Ok(at) | Err(at)) = self.search(key);
        let mut entries = std::mem::take(&mut self.0).into_vec();
        entries.insert(at, Entry::new(key, value));
        self.0 = entries.into();
    }

    /// Takes a key out, if it is there.
    pub fn remove(&mut self, key: &str) {
        if let Ok(at) = self.search(key) {
            let mut entries = std::mem::take(&mut self.0).into_vec();
            entries.remove(at);
            self.0 = entries.into();
        }
    }

    /// All keys with their values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(Entry::parts)
    }
}

impl From<BTreeMap<String, String>> for Metadata {
    fn from(entries: BTreeMap<String, String>) -> Self {
        Metadata(entries.iter().map(|(key, value)| Entry::new(key, value)).collect())
    }
}

impl Serialize for Metadata {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_unique_and_in_order() {
        let mut metadata = Metadata::default();
        for (key, value) in [("b", "1"), ("a", "2"), ("c", "3"), ("b", "4")] {
            metadata.insert(key, value);
        }
        let json = |metadata: &Metadata| serde_json::to_string(metadata).expect("JSON");
        assert_eq!(json(&metadata), r#"{"a":"2","b":"4","c":"3"}"#);
        assert_eq!((metadata.get("b"), metadata.get("x")), (Some("4"), None));
        metadata.remove("x");
        metadata.remove("a");
        assert_eq!(json(&metadata), r#"{"b":"4","c":"3"}"#);
        let read: Metadata = serde_json::from_str(r#"{"c":"3","b":"4"}"#).expect("JSON");
        assert_eq!(read, metadata);
    }
}
