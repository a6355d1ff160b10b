//! The table in a block's summary, which has the facts about each message that the store's
//! accounting needs.
//!
//! Removing a message, setting its timers and finding the position of its source all need only the
//! message's [`Outline`], so these operations need not read a block that has a table. The block's
//! index (`block_index`) cannot serve this purpose: it maps a subject to sequences, and has no
//! sizes, times or headers. The table maps a sequence to those facts.
//!
//! The head of the summary has the sequences and the subjects. The table has four columns with a
//! value for each message, so that equal values compress well:
//! ```text
//! uvarint subject: 0 the first of the head that was not used yet, 1 none, else 2 + its place there
//! uvarint length of the record
//! varint time - previous
//! uvarint 0 for the previous header, else 1 + length | header
//! ```

use std::collections::HashSet;
use std::ops::Range;

use super::Block;
use crate::file::format::index_db::{IndexedSubject, IndexedSubjects};
use crate::source_positions::source_of;
use jetstream_api::headers;
use jetstream_api::types::MessageTtl;
use jetstream_util::varint::{put_uvarint, put_varint, take_uvarint, take_varint};

/// The header fields that a table keeps.
const FIELDS: [&str; 6] = [
    headers::TTL,
    headers::SCHEDULE,
    headers::SCHEDULE_TIME_ZONE,
    headers::SCHEDULER,
    headers::SCHEDULE_NEXT,
    headers::STREAM_SOURCE,
];

/// A message without its payload.
#[derive(Debug, Clone, Copy)]
pub(in crate::file) struct Outline<'a> {
    pub timestamp: i64,
    /// The length of the message's record.
    pub len: u64,
    pub subject: &'a [u8],
    /// The message's header. A header from a table has only the [`FIELDS`], and names a source only
    /// for the last message from that source in the block's file.
    pub header: &'a [u8],
}

impl Outline<'_> {
    /// Returns the message's TTL. An invalid TTL sets no timer.
    pub(in crate::file) fn ttl(&self) -> MessageTtl {
        MessageTtl::of_header(self.header).unwrap_or_default()
    }
}

/// One message. The subject and the header are indexes into [`MessageTable::spans`].
#[derive(Debug, Default)]
struct Row {
    seq: u64,
    timestamp: i64,
    len: u32,
    subject: u32,
    header: u32,
}

/// The outlines of all messages in a block's file, removed ones included.
#[derive(Debug, Default)]
pub(in crate::file) struct MessageTable {
    /// The rows, sorted by sequence.
    rows: Vec<Row>,
    /// Ranges of `texts`: first an empty range, then the subjects in the order of the summary's
    /// head, then the headers.
    spans: Vec<Range<usize>>,
    texts: Vec<u8>,
}

impl MessageTable {
    /// Encodes the messages of a block. For each message that has a subject, `places` gives the
    /// subject's position in the summary's head.
    pub(in crate::file) fn encode(messages: &[Outline<'_>], places: &[usize]) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        let mut places = places.iter();
        let mut used = 0;
        for message in messages {
            let number = if message.subject.is_empty() { 0 } else { *places.next()? as u64 + 1 };
            put_uvarint(&mut out, if number > used { 0 } else { number + 1 });
            used = number.max(used);
        }

        for message in messages {
            put_uvarint(&mut out, message.len);
        }
        let mut previous = 0;
        for message in messages {
            put_varint(&mut out, message.timestamp.wrapping_sub(previous));
            previous = message.timestamp;
        }
        encode_headers(messages, &mut out);
        Some(out)
    }

    /// Decodes a table. Returns `None` if the table does not agree with the block and the subjects
    /// in the summary's head.
    pub(in crate::file) fn decode(
        mut input: &[u8],
        block: &Block,
        subjects: &IndexedSubjects,
    ) -> Option<MessageTable> {
        let mut table = MessageTable::default();
        table.add_text(b"")?;
        for listed in subjects.iter() {
            table.add_text(listed.subject)?;
        }

        let mut rows: Vec<Row> = Vec::with_capacity(usize::try_from(block.messages()).ok()?);
        let mut counts = vec![0_u64; table.spans.len()];
        let mut used = 0_u32;
        for seq in std::iter::successors(block.next_live(0), |seq| block.next_live(seq + 1)) {
            let code = u32::try_from(take_uvarint(&mut input)?).ok()?;
            let subject = code.checked_sub(1).unwrap_or(used + 1);
            *counts.get_mut(subject as usize)? += 1;
            used = used.max(subject);
            rows.push(Row { seq, subject, ..Row::default() });
        }

        for row in &mut rows {
            row.len = u32::try_from(take_uvarint(&mut input)?).ok()?;
        }
        let mut timestamp = 0_i64;
        for row in &mut rows {
            timestamp = timestamp.wrapping_add(take_varint(&mut input)?);
            row.timestamp = timestamp;
        }
        let mut header = 0;
        for row in &mut rows {
            if let Some(len) = take_uvarint(&mut input)?.checked_sub(1) {
                let (text, rest) = input.split_at_checked(usize::try_from(len).ok()?)?;
                header = table.add_text(text)?;
                input = rest;
            }
            row.header = header;
        }

        let agrees = input.is_empty()
            && rows.iter().map(|row| u64::from(row.len)).sum::<u64>() == block.bytes()
            && subjects.iter().map(|it| it.total).eq(counts.into_iter().skip(1));
        table.rows = rows;
        agrees.then_some(table)
    }

    /// Returns whether the table lists all live messages of `block`.
    pub(in crate::file) fn covers(&self, block: &Block) -> bool {
        self.rows.iter().filter(|row| block.is_live(row.seq)).count() as u64 == block.messages()
    }

    /// The outline of one message.
    pub(super) fn get(&self, seq: u64) -> Option<Outline<'_>> {
        let at = self.rows.binary_search_by_key(&seq, |row| row.seq).ok()?;
        Some(self.outline(&self.rows[at]))
    }

    /// The sequence and outline of each message.
    pub(in crate::file) fn entries(&self) -> impl Iterator<Item = (u64, Outline<'_>)> {
        self.rows.iter().map(move |row| (row.seq, self.outline(row)))
    }

    /// The outlines of the messages from sequence `from` on.
    pub(in crate::file) fn outlines(&self, from: u64) -> impl Iterator<Item = Outline<'_>> {
        self.rows.iter().filter(move |row| row.seq >= from).map(move |row| self.outline(row))
    }

    /// Counts the live messages of `block` by subject.
    pub(in crate::file) fn live_subjects(&self, block: &Block) -> IndexedSubjects {
        let mut counts = vec![0_u64; self.spans.len()];
        for row in self.rows.iter().filter(|row| row.subject > 0 && block.is_live(row.seq)) {
            counts[row.subject as usize] += 1;
        }

        let mut subjects = IndexedSubjects::default();
        for (place, total) in (0_u32..).zip(counts).filter(|(_, total)| *total > 0) {
            let subject = self.text(place);
            subjects.push(IndexedSubject { subject, total, first_block: 0, last_block: 0 });
        }
        subjects
    }

    /// Returns the table's memory usage in bytes.
    pub(super) fn memory(&self) -> usize {
        self.rows.capacity() * size_of::<Row>()
            + self.spans.capacity() * size_of::<Range<usize>>()
            + self.texts.capacity()
    }

    fn outline(&self, row: &Row) -> Outline<'_> {
        let (subject, header) = (self.text(row.subject), self.text(row.header));
        Outline { timestamp: row.timestamp, len: row.len.into(), subject, header }
    }

    /// Returns the text at index `place`. Decoding has validated the indexes in all rows.
    fn text(&self, place: u32) -> &[u8] {
        &self.texts[self.spans[place as usize].clone()]
    }

    fn add_text(&mut self, text: &[u8]) -> Option<u32> {
        let start = self.texts.len();
        self.texts.extend_from_slice(text);
        self.spans.push(start..self.texts.len());
        u32::try_from(self.spans.len() - 1).ok()
    }
}

fn encode_headers(messages: &[Outline<'_>], out: &mut Vec<u8>) {
    // Only the last message from a source determines the source's position, so keep the source
    // header only for that message.
    let mut seen = HashSet::with_hasher(ahash::RandomState::new());
    let mut sources: Vec<Option<&[u8]>> = Vec::with_capacity(messages.len());
    for message in messages.iter().rev() {
        let value = headers::value(message.header, headers::STREAM_SOURCE);
        let is_last = value.and_then(source_of).is_none_or(|source| seen.insert(source));
        sources.push(if is_last { value } else { None });
    }

    let mut previous: [Option<&[u8]>; FIELDS.len()] = [None; FIELDS.len()];
    for (message, source) in messages.iter().zip(sources.into_iter().rev()) {
        let values = FIELDS.map(|name| match name {
            headers::STREAM_SOURCE => source,
            _ => headers::value(message.header, name),
        });
        if values == previous {
            out.push(0);
            continue;
        }

        // `headers::append` is not used, because its trimming could make an invalid value valid.
        let mut header = b"NATS/1.0\r\n".to_vec();
        for (name, value) in FIELDS.into_iter().zip(values) {
            if let Some(value) = value {
                header.extend_from_slice(name.as_bytes());
                header.extend_from_slice(b": ");
                header.extend_from_slice(value);
                header.extend_from_slice(b"\r\n");
            }
        }
        header.extend_from_slice(b"\r\n");
        put_uvarint(out, header.len() as u64 + 1);
        out.extend(header);
        previous = values;
    }
}
