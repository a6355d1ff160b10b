//! A stream's position in each of its sources.
//!
//! A store remembers the last message of every configured source that it has stored, so that
//! sourcing resumes at the same position even after all messages were removed. The file
//! `sources.db` keeps the positions across restarts:
//! ```text
//! u8 1 | u64 LE number of entries | u64 LE stamp | entries | times
//! entry: uvarint len, index name | uvarint sequence | uvarint len, identity
//! times: for each entry i64 LE nanoseconds; left out if none is known
//! ```
//! The stamp is the first stream sequence that the entries do not cover. A Go server ignores the
//! times, and writes none.
//!
//! Sequence 0 means that no message of a source was stored yet, so the source begins at its
//! configured start. A Go server writes no such entries, and passes no positions to replicas or
//! backups. The position of a source that a Go server omits is *lost*: its messages may have been
//! stored and removed.

use crate::former_sources::{FormerSources, Predecessor, index_name_in, removed_sources};
use crate::timewheel::{WheelDecodeError, put_header, take_header};
use jetstream_api::config::{RetentionPolicy, StreamConfig, StreamSource};
use jetstream_api::headers;
use jetstream_api::stream::source_names::index_name;
use jetstream_util::time::Timestamp;
use jetstream_util::varint::{put_uvarint, take_uvarint};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Once a store has this many positions, it records no further sources that the configuration
/// lacks. The value is twice a stream's limit on sources.
const MAX_POSITIONS: usize = 2_000;
/// No unconfigured source is added if the index names would exceed this size, because a publisher
/// can forge names. The value is twice the size limit of a stream's configuration.
const MAX_NAMES_BYTES: usize = 1024 * 1024;
/// The maximum length of an origin's identity. Servers generate identities of 8 bytes.
pub const MAX_IDENTITY_BYTES: usize = 64;

/// The reason why the content of `sources.db` cannot be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PositionsDecodeError {
    /// The file is shorter than its header.
    #[error("short buffer")]
    ShortBuffer,
    /// The file has an unknown version.
    #[error("sources: encoded version not known")]
    UnknownVersion,
    /// An entry is truncated.
    #[error("unexpected EOF")]
    UnexpectedEof,
}

/// The last message of a source that was stored.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SourcePosition {
    /// The message's sequence in the origin.
    pub sequence: u64,
    /// The origin's identity, a hash of its creation time. Empty if unknown.
    pub identity: String,
    /// When this stream stored the message; [`Timestamp::ZERO`] if unknown.
    #[serde(default)]
    pub stored: Timestamp,
}

/// Positions by index name, as catch-ups and backups carry them. A lost position is `None`.
pub type ExportedPositions = BTreeMap<String, Option<SourcePosition>>;

/// The positions of a stream's sources, by index name
/// ([`index_name`]).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SourcePositions {
    /// All configured sources. `None` if the position is lost.
    sources: BTreeMap<Vec<u8>, Option<SourcePosition>>,
    former: FormerSources,
    /// A scratch buffer for the index name, reused for each sourced message.
    wanted: Vec<u8>,
}

impl SourcePositions {
    /// The sources of a configuration, without positions yet.
    pub fn of(config: &StreamConfig) -> SourcePositions {
        let mut positions = SourcePositions::default();
        positions.follow(&config.sources);
        positions
    }

    /// Removes the sources that are no longer configured, and adds the new sources.
    pub fn follow(&mut self, sources: &[StreamSource]) {
        let mut before = std::mem::take(&mut self.sources);
        let names = sources.iter().map(|source| index_name(source).into_bytes());
        self.sources = names
            .map(|name| {
                let position = before.remove(&name).unwrap_or(Some(SourcePosition::default()));
                (name, position)
            })
            .collect();
    }

    /// Applies a configuration update, and remembers the positions of the removed sources.
    pub(crate) fn update(&mut self, old: &StreamConfig, new: &StreamConfig) {
        for (name, key) in removed_sources(old, new) {
            if let Some(position) = self.get(&name).cloned() {
                self.former.insert(key.as_bytes(), position);
            }
        }
        if new.retention == RetentionPolicy::Limits {
            self.former = FormerSources::default();
        }
        self.follow(&new.sources);
    }

    /// Returns the predecessors of `source`. The source skips the messages that they have stored.
    pub fn predecessors(&self, source: &StreamSource) -> Vec<Predecessor> {
        self.former.predecessors(source)
    }

    /// The index names of all present and former sources.
    pub fn index_names(&self) -> impl Iterator<Item = &[u8]> {
        let former = self.former.entries().map(|(key, _)| index_name_in(key));
        self.sources.keys().map(Vec::as_slice).chain(former)
    }

    /// Whether any former source is remembered.
    pub(crate) fn has_former(&self) -> bool {
        self.former.entries().next().is_some()
    }

    /// Adds the sources that are new.
    pub(crate) fn add(&mut self, sources: &[StreamSource]) {
        for source in sources {
            let name = index_name(source).into_bytes();
            self.sources.entry(name).or_insert(Some(SourcePosition::default()));
        }
    }

    /// Whether there is no source.
    pub fn is_empty(&self) -> bool {
        self.sources.is_empty()
    }

    /// Records a stored message if the message is from a source. The latest message sets the
    /// position, even with a lower sequence, because an origin may start over.
    #[inline]
    pub fn record(&mut self, header: &[u8], stored: Timestamp) {
        if !self.sources.is_empty() && !header.is_empty() {
            self.record_source(header, stored);
        }
    }

    fn record_source(&mut self, header: &[u8], stored: Timestamp) {
        let Some(value) = headers::value(header, headers::STREAM_SOURCE) else { return };
        let mut fields = source_fields(value);
        let (Some(origin), Some(sequence), Some(filters), Some(destinations)) =
            (fields.next(), fields.next(), fields.next(), fields.next())
        else {
            // Older header formats do not identify the source.
            return;
        };

        self.wanted.clear();
        for (number, part) in [origin, filters, destinations].into_iter().enumerate() {
            if number > 0 {
                self.wanted.push(b' ');
            }
            self.wanted.extend_from_slice(part);
        }

        let sequence = std::str::from_utf8(sequence).ok().and_then(|digits| digits.parse().ok());
        let identity = usable_identity(fields.nth(1));
        if let (Some(position), Some(sequence)) = (self.sources.get_mut(&self.wanted), sequence) {
            let position = position.get_or_insert_default();
            position.sequence = sequence;
            position.stored = stored;
            if position.identity.as_bytes() != identity {
                position.identity = String::from_utf8_lossy(identity).into_owned();
            }
        } else if let Some(sequence) = sequence {
            let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
            let name = text(&self.wanted);
            let identity = text(identity);
            self.set(&name, SourcePosition { sequence, identity, stored });
        }
    }

    /// Sets the position of a source that was determined by other means than a stored message. A
    /// leader's snapshot or log may name a source before the configuration does. The next
    /// [`SourcePositions::follow`] then keeps or forgets that source.
    pub fn set(&mut self, index_name: &str, position: SourcePosition) {
        let index_name = self.full_name(index_name);
        // A snapshot has no timestamps, and must not erase a known timestamp.
        let is_same = |known: &SourcePosition| {
            known.sequence == position.sequence && known.identity == position.identity
        };
        if position.stored.is_zero() && self.get(&index_name).is_some_and(is_same) {
            return;
        }
        if self.sources.contains_key(index_name.as_bytes()) || self.has_room_for(&index_name) {
            self.sources.insert(index_name.into_bytes(), Some(position));
        }
    }

    fn has_room_for(&self, index_name: &str) -> bool {
        self.sources.len() < MAX_POSITIONS
            && self.sources.keys().map(Vec::len).sum::<usize>() + index_name.len()
                <= MAX_NAMES_BYTES
    }

    /// Completes an index name from a header in which the Go server has truncated the destinations
    /// at their first space. A name that fits several sources stays unchanged, because a source
    /// would skip messages if given the position of another source.
    pub fn full_name(&self, name: &str) -> String {
        let start = format!("{name} ").into_bytes();
        let later = self.sources.range(start.clone()..).map(|(full, _)| full);
        let mut fitting = later.take_while(|full| full.starts_with(&start));
        match (fitting.next(), fitting.next()) {
            (Some(full), None) => String::from_utf8_lossy(full).into_owned(),
            _ => name.to_owned(),
        }
    }

    /// The position of a source, if any message of the source was stored.
    pub fn get(&self, index_name: &str) -> Option<&SourcePosition> {
        self.sources.get(index_name.as_bytes())?.as_ref().filter(|position| position.sequence > 0)
    }

    /// Whether the position of a source is lost.
    pub fn is_lost(&self, index_name: &str) -> bool {
        self.sources.get(index_name.as_bytes()).is_some_and(Option::is_none)
    }

    /// All positions, for another store of the same stream.
    pub fn export(&self) -> ExportedPositions {
        let text = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
        let present = self.sources.iter().map(|(name, at)| (text(name), at.clone()));
        let former = self.former.entries().map(|(key, at)| (text(key), Some(at.clone())));
        present.chain(former).collect()
    }

    /// Adopts the positions of the store from which this store has received its messages. If
    /// `exported` is `None`, a position counts as lost unless it was recovered from a received
    /// message.
    pub fn import(&mut self, exported: Option<ExportedPositions>) {
        let Some(all) = exported else { return self.forget(|position| position.sequence == 0) };
        for (name, position) in all {
            if !FormerSources::is_key(name.as_bytes()) {
                self.sources.insert(name.into_bytes(), position);
            } else if let Some(position) = position {
                self.former.insert(name.as_bytes(), position);
            }
        }
    }

    /// Marks some positions as lost.
    pub(crate) fn forget(&mut self, is_lost: impl Fn(&SourcePosition) -> bool) {
        for position in self.sources.values_mut() {
            position.take_if(|position| is_lost(position));
        }
        self.former.forget(is_lost);
    }

    /// The positions that are not lost.
    fn recorded(&self) -> impl Iterator<Item = (&[u8], &SourcePosition)> {
        self.sources.iter().filter_map(|(name, at)| Some((name.as_slice(), at.as_ref()?)))
    }

    /// The sources from which a message was stored, by index name.
    pub fn known(&self) -> impl Iterator<Item = (&[u8], &SourcePosition)> {
        self.recorded().filter(|(_, position)| position.sequence > 0)
    }

    /// The content of `sources.db`; `None` when nothing is known.
    pub fn encode(&self, stamp: u64) -> Option<Vec<u8>> {
        let saved = || self.recorded().chain(self.former.entries());
        let count = saved().count();
        if count == 0 {
            return None;
        }
        let mut file = Vec::new();
        put_header(&mut file, count, stamp);
        for (name, position) in saved() {
            put_entry(&mut file, name, position);
        }
        if saved().any(|(_, position)| !position.stored.is_zero()) {
            file.extend(saved().flat_map(|(_, it)| it.stored.nanos().to_le_bytes()));
        }
        Some(file)
    }

    /// Loads the positions of configured and former sources from `sources.db`, and returns the
    /// stamp.
    ///
    /// # Errors
    /// The file is invalid. In that case no position is loaded.
    pub fn decode(&mut self, file: &[u8]) -> Result<u64, PositionsDecodeError> {
        let mut rest = file;
        let (count, stamp) = take_header(&mut rest).map_err(|error| match error {
            WheelDecodeError::UnknownVersion => PositionsDecodeError::UnknownVersion,
            _ => PositionsDecodeError::ShortBuffer,
        })?;
        let mut found = Vec::new();
        for _ in 0..count {
            found.push(take_entry(&mut rest).ok_or(PositionsDecodeError::UnexpectedEof)?);
        }

        for (name, mut position) in found {
            if let Some((time, later)) = rest.split_first_chunk::<8>() {
                position.stored = Timestamp::from_nanos(i64::from_le_bytes(*time));
                rest = later;
            }
            if let Some(known) = self.sources.get_mut(name) {
                *known = Some(position);
            } else if FormerSources::is_key(name) {
                self.former.insert(name, position);
            }
        }
        Ok(stamp)
    }
}

/// The identity in a field of a header. An identity that no server can have generated is returned
/// as empty, which means unknown.
pub fn usable_identity(field: Option<&[u8]>) -> &[u8] {
    field.filter(|it| it.len() <= MAX_IDENTITY_BYTES && it.is_ascii()).unwrap_or_default()
}

/// The origin, filters and destinations in a `Nats-Stream-Source`, if it sets a position.
pub(crate) fn source_of(value: &[u8]) -> Option<[&[u8]; 3]> {
    let mut fields = source_fields(value);
    let origin = fields.next()?;
    std::str::from_utf8(fields.next()?).ok()?.parse::<u64>().ok()?;
    Some([origin, fields.next()?, fields.next()?])
}

/// The fields of `Nats-Stream-Source`. Spaces separate them, except within the functions of the
/// destinations, such as `{{partition(3, 1)}}`.
pub fn source_fields(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    const DESTINATIONS: usize = 3;

    let mut rest = Some(value);
    (0_usize..).map_while(move |field| {
        let text = rest?;
        let end = match field {
            DESTINATIONS => end_of_destinations(text),
            _ => text.iter().position(|byte| *byte == b' '),
        };
        rest = end.and_then(|end| text.get(end + 1..));
        text.get(..end.unwrap_or(text.len()))
    })
}

/// Returns the position of the first space outside a `{{...}}` function. The Go server truncates
/// the destinations at their first space, even inside a function, so in an unclosed function that
/// space is the end.
fn end_of_destinations(text: &[u8]) -> Option<usize> {
    let mut start = 0;
    for token in text.split(|byte| matches!(byte, b'.' | b'\x0c')) {
        let function_end = match token {
            [b'{', b'{', ..] => token.windows(2).position(|pair| pair == b"}}").unwrap_or(0),
            _ => 0,
        };
        if let Some(space) = token.iter().skip(function_end).position(|byte| *byte == b' ') {
            return Some(start + function_end + space);
        }
        start += token.len() + 1;
    }
    None
}

/// Appends an entry.
pub fn put_entry(out: &mut Vec<u8>, name: &[u8], position: &SourcePosition) {
    put_uvarint(out, name.len() as u64);
    out.extend_from_slice(name);
    put_uvarint(out, position.sequence);
    put_uvarint(out, position.identity.len() as u64);
    out.extend_from_slice(position.identity.as_bytes());
}

/// Consumes an entry from the front of `input`. Returns `None` if the entry is truncated.
pub fn take_entry<'a>(input: &mut &'a [u8]) -> Option<(&'a [u8], SourcePosition)> {
    let name = take_text(input)?;
    let sequence = take_uvarint(input)?;
    let identity = String::from_utf8_lossy(take_text(input)?).into_owned();
    Some((name, SourcePosition { sequence, identity, stored: Timestamp::ZERO }))
}

fn take_text<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(take_uvarint(input)?).ok()?;
    let (text, rest) = input.split_at_checked(len)?;
    *input = rest;
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn positions() -> SourcePositions {
        let source = |name: &str, filter: &str| StreamSource {
            name: name.to_owned(),
            filter_subject: filter.to_owned(),
            ..StreamSource::default()
        };
        let sources = vec![source("A", ""), source("B", "b.*")];
        SourcePositions::of(&StreamConfig { sources, ..StreamConfig::default() })
    }

    fn record(positions: &mut SourcePositions, value: &str) {
        let header = format!("NATS/1.0\r\nNats-Stream-Source: {value}\r\n\r\n");
        positions.record(header.as_bytes(), Timestamp::ZERO);
    }

    fn at(sequence: u64, identity: &str) -> SourcePosition {
        SourcePosition { sequence, identity: identity.to_owned(), stored: Timestamp::ZERO }
    }

    #[test]
    fn the_last_message_of_each_configured_source_sets_its_position() {
        let mut positions = positions();
        assert_eq!(positions.get("A > >"), None);
        record(&mut positions, "A 7 > > a ident");
        record(&mut positions, "A 5 > > a other");
        record(&mut positions, "B 9 b.* > b.1");
        assert_eq!(positions.get("A > >"), Some(&at(5, "other")), "not the highest");
        assert_eq!(positions.get("B b.* >"), Some(&at(9, "")));
        // Older header formats, other sources, and an invalid sequence number.
        for value in ["A 8", "$JS.ACK.A.C.1.9.9.1.0", "B 10 > > b.1", "C 1 > > c", "A x > > a"] {
            record(&mut positions, value);
        }
        assert_eq!(positions.get("A > >"), Some(&at(5, "other")));
        assert_eq!(positions.get("B b.* >"), Some(&at(9, "")));
        positions.follow(&[StreamSource { name: "A".to_owned(), ..StreamSource::default() }]);
        assert_eq!(positions.get("B b.* >"), None, "a source that is removed is forgotten");
        assert_eq!(positions.get("A > >"), Some(&at(5, "other")));
    }

    #[test]
    fn a_source_header_is_parsed_although_its_transform_destination_contains_spaces() {
        for to in ["p.{{partition(3, 1)}}", "p\x0c{{ wildcard(1) }}.q", "p.{{partition(3,"] {
            let mut positions = positions();
            record(&mut positions, &format!("A 7 a.* {to} a.1 ident"));
            assert_eq!(positions.get(&format!("A a.* {to}")), Some(&at(7, "ident")), "{to}");
        }
    }

    #[test]
    fn the_file_has_the_layout_of_the_go_server() {
        let mut known = positions();
        known.import(None);
        assert_eq!(known.encode(9), None);
        record(&mut known, "A 300 > > a ident");
        let file = known.encode(9).expect("something is known");
        let expected = b"\x01\x01\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\x05A > >\xac\x02\x05ident";
        assert_eq!(file, expected);
        let mut read = positions();
        assert_eq!(read.decode(&file), Ok(9));
        assert_eq!(read.get("A > >"), known.get("A > >"));
        let mut other = SourcePositions::default();
        assert_eq!(other.decode(&file), Ok(9));
        assert!(other.is_empty(), "what is not configured is passed over");
    }

    #[test]
    fn a_source_without_messages_is_distinguished_from_one_whose_position_is_lost() {
        let mut lost = positions();
        record(&mut lost, "A 7 > > a");
        lost.import(None);
        assert!(lost.is_lost("B b.* >") && !lost.is_lost("A > >"));
        let mut replica = positions();
        replica.import(Some(lost.export()));
        assert_eq!(replica.export(), lost.export());
        assert_eq!(lost.decode(&positions().encode(1).expect("entries")), Ok(1));
        assert!(!lost.is_lost("B b.* >") && lost.get("B b.* >").is_none());
    }

    #[test]
    fn corrupt_files_give_distinct_errors_and_change_nothing() {
        let mut known = positions();
        record(&mut known, "A 300 > > a ident");
        let file = known.encode(9).expect("something is known");
        let mut read = positions();
        for cut in 0..file.len() {
            let expected = if cut < 17 { "short buffer" } else { "unexpected EOF" };
            assert_eq!(read.decode(&file[..cut]).unwrap_err().to_string(), expected, "{cut}");
        }
        let mut newer = file;
        newer[0] = 2;
        assert_eq!(
            read.decode(&newer).unwrap_err().to_string(),
            "sources: encoded version not known"
        );
        newer[0] = 1;
        newer[1..9].fill(0xff);
        assert_eq!(read.decode(&newer).unwrap_err().to_string(), "unexpected EOF");
        assert_eq!(read.get("A > >"), None);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_cause_no_panic(tail in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = positions().decode(&[&[1, 2, 0, 0, 0, 0, 0, 0, 0][..], &tail].concat());
            positions().record(&tail, Timestamp::ZERO);
        }
    }

    #[test]
    fn a_source_header_truncated_by_go_sets_the_position_only_if_exactly_one_source_matches() {
        let mut positions = positions();
        let name = "A *.* p.{{partition(3, 1)}}";
        positions.set(name, at(1, ""));
        record(&mut positions, "A 7 *.* p.{{partition(3, a.1 ident");
        assert_eq!(positions.get(name), Some(&at(7, "ident")));

        positions.set("A *.* p.{{partition(3, 2)}}", at(1, ""));
        record(&mut positions, "A 8 *.* p.{{partition(3, a.1 ident");
        assert_eq!(positions.get(name), Some(&at(7, "ident")));
    }

    #[test]
    fn position_timestamp_survives_being_set_again_and_an_encoding_round_trip() {
        let position = SourcePosition { stored: Timestamp::from_seconds(5), ..at(7, "ident") };
        let mut known = positions();
        known.set("B b.* >", position.clone());
        known.set("B b.* >", at(7, "ident"));
        let mut read = positions();
        assert_eq!(read.decode(&known.encode(9).expect("entries")), Ok(9));
        assert_eq!(read.get("B b.* >"), Some(&position));
    }

    #[test]
    fn forged_source_headers_cannot_grow_the_state_without_bound() {
        let mut positions = positions();
        let long = "x".repeat(30_000);
        for number in 0..100 {
            record(&mut positions, &format!("{number}{long} 7 > > a {long}"));
        }
        record(&mut positions, &format!("A 7 > > a {long}"));
        assert_eq!(positions.get("A > >"), Some(&at(7, "")));
        assert!(positions.encode(1).expect("entries").len() < MAX_NAMES_BYTES + 1_000);
    }
}
