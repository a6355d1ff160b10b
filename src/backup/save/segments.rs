//! Writes new messages as segments. A segment is a backup with an empty state and no consumers.

use super::fingerprints;
use crate::error::{Error, Result};
use crate::point::Part;
use crate::repository::Repository;
use crate::repository::names::Chain;
use crate::unique_id;
use jetstream::backup::{BackupMessage, EntryWriter};
use jetstream_util::time::Timestamp;

/// A segment ends at this compressed size, or when its fingerprints have this size. Tests use a
/// small size, so that they create many segments.
const SEGMENT_BYTES: usize = if cfg!(test) { 48 } else { 8 << 20 };
/// The number of parts of one level that are combined into a list.
const LIST_PARTS: usize = if cfg!(test) { 3 } else { 64 };

struct OpenSegment {
    writer: EntryWriter,
    fingerprints: Vec<u8>,
    first: u64,
    last: u64,
}

pub(super) struct SegmentWriter<'a> {
    repository: &'a Repository,
    chain: &'a Chain,
    has_fingerprints: bool,
    parts: Vec<Part>,
    open: Option<OpenSegment>,
}

impl<'a> SegmentWriter<'a> {
    /// A writer that continues `parts`.
    pub(super) fn new(
        repository: &'a Repository,
        chain: &'a Chain,
        parts: Vec<Part>,
        has_fingerprints: bool,
    ) -> Self {
        SegmentWriter { repository, chain, has_fingerprints, parts, open: None }
    }

    /// Adds a message, and returns the bytes that were uploaded.
    pub(super) fn add(&mut self, message: &BackupMessage) -> Result<usize> {
        let sequence = message.sequence.get();
        let open = self.open.get_or_insert_with(|| {
            let mut writer = EntryWriter::default();
            writer.begin(b"{}", Timestamp::ZERO);
            OpenSegment { writer, fingerprints: Vec::new(), first: sequence, last: sequence }
        });
        let parts = [&message.subject[..], &message.header, &message.payload];
        open.writer.message(sequence, message.timestamp, parts);
        open.last = sequence;
        if self.has_fingerprints {
            open.fingerprints.extend(fingerprints::of(message));
        }

        let is_full = open.writer.output.len().max(open.fingerprints.len()) >= SEGMENT_BYTES;
        if is_full { self.upload() } else { Ok(0) }
    }

    /// Uploads the last segment, and returns all parts.
    pub(super) fn finish(mut self) -> Result<Vec<Part>> {
        self.upload()?;
        Ok(self.parts)
    }

    fn upload(&mut self) -> Result<usize> {
        let Some(OpenSegment { mut writer, fingerprints, first, last }) = self.open.take() else {
            return Ok(0);
        };
        writer.finish();
        let id = unique_id()?;
        self.repository.write(&self.chain.part(&id), &writer.output)?;
        if self.has_fingerprints {
            self.repository.write(&self.chain.fingerprints(&id), &fingerprints)?;
        }
        self.add_uploaded(Part { id, first, last, level: 0 })?;
        Ok(writer.output.len())
    }

    /// Adds a segment that is in the repository.
    pub(super) fn add_uploaded(&mut self, segment: Part) -> Result<()> {
        let last = segment.last;
        self.parts.push(segment);
        while let Some(list) = self.parts.last_chunk::<LIST_PARTS>()
            && list.iter().all(|part| part.level == list[0].level)
        {
            let level = list[0].level.saturating_add(1);
            let part = Part { id: unique_id()?, first: list[0].first, last, level };
            let json =
                serde_json::to_vec(&list[..]).map_err(|it| Error::Refused(it.to_string()))?;
            self.repository.write(&self.chain.part(&part.id), &json)?;
            self.parts.truncate(self.parts.len() - LIST_PARTS);
            self.parts.push(part);
        }
        Ok(())
    }
}
