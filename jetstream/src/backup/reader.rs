//! Decodes a backup that arrives in chunks of any size.

use super::entry::PARTIAL_MAGIC;
use super::{BackupError, BackupState, ConsumerBackup, EntryHeader, MAGIC};
use bytes::{Buf, Bytes, BytesMut};
use jetstream_api::types::StreamSequence;
use jetstream_store::file::compression::StreamDecoder;
use jetstream_util::time::Timestamp;

/// The largest stream or consumer state accepted. A consumer's state lists all its unacknowledged
/// deliveries.
const MAX_FORM_LEN: u64 = 64 << 20;

/// A message of a backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupMessage {
    /// The subject.
    pub subject: Bytes,
    /// When it was stored.
    pub timestamp: Timestamp,
    /// The message's sequence.
    pub sequence: StreamSequence,
    /// The header block, or empty.
    pub header: Bytes,
    /// The payload.
    pub payload: Bytes,
}

/// What a backup holds, in this order.
#[derive(Clone, PartialEq, Debug)]
pub enum BackupItem {
    /// The stream.
    State(Box<BackupState>),
    /// A consumer. There are as many as the stream's state says.
    Consumer(Box<ConsumerBackup>),
    /// A message. Sequences ascend.
    Message(BackupMessage),
    /// The backup is complete.
    End,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ExpectedPart {
    Magic,
    State,
    Consumers(u64),
    Messages,
    Nothing,
}

/// Reads a backup. Pass each chunk to [`BackupReader::feed`], then call [`BackupReader::next_item`]
/// until it returns `None`.
#[derive(Debug)]
pub struct BackupReader {
    decoder: StreamDecoder,
    entries: EntryReader,
}

impl BackupReader {
    /// Creates a reader that refuses messages whose header and payload together exceed
    /// `max_message_bytes`.
    pub fn new(max_message_bytes: u64) -> BackupReader {
        BackupReader {
            decoder: StreamDecoder::default(),
            entries: EntryReader::new(max_message_bytes),
        }
    }

    /// A reader for a client that saves backups: it also accepts a partial backup, and keeps the
    /// JSON for [`BackupReader::take_json`].
    pub fn for_saving(max_message_bytes: u64) -> BackupReader {
        let mut reader = BackupReader::new(max_message_bytes);
        reader.entries.is_saving = true;
        reader
    }

    /// Takes the JSON of the last stream state or consumer that was read, including the fields that
    /// this version does not know.
    pub fn take_json(&mut self) -> Bytes {
        std::mem::take(&mut self.entries.json)
    }

    /// Checks that the backup is complete at the end of the input.
    pub fn check_end(&self) -> Result<(), BackupError> {
        self.entries.check_end()
    }

    /// Adds compressed input.
    pub fn feed(&mut self, piece: &[u8]) {
        if !self.is_complete() {
            self.decoder.feed(piece);
        }
    }

    /// Whether the backup was read to its end.
    pub fn is_complete(&self) -> bool {
        self.entries.is_complete()
    }

    /// Returns the next item, if it has arrived completely.
    ///
    /// # Errors
    /// The backup is invalid. The reader cannot be used afterwards.
    pub fn next_item(&mut self) -> Result<Option<BackupItem>, BackupError> {
        loop {
            let item = self.entries.next_item()?;
            if item.is_some() || self.is_complete() {
                return Ok(item);
            }
            let Some(content) = self.decoder.next_chunk().map_err(BackupError::new)? else {
                return Ok(None);
            };
            self.entries.feed(&content);
        }
    }
}

/// Reads a backup that the caller decompresses, so that the caller can bound the memory use.
#[derive(Debug)]
pub(crate) struct EntryReader {
    /// The decompressed input that has not been consumed yet.
    input: BytesMut,
    max_message_bytes: u64,
    expected: ExpectedPart,
    /// The sequence that the next message must be above.
    after: u64,
    /// The entry whose content is still to come.
    entry: Option<EntryHeader>,
    /// See [`BackupReader::for_saving`].
    is_saving: bool,
    is_partial: bool,
    json: Bytes,
}

impl EntryReader {
    pub(crate) fn new(max_message_bytes: u64) -> EntryReader {
        EntryReader {
            input: BytesMut::new(),
            max_message_bytes,
            expected: ExpectedPart::Magic,
            after: 0,
            entry: None,
            is_saving: false,
            is_partial: false,
            json: Bytes::new(),
        }
    }

    /// Checks that the backup is complete at the end of the input.
    pub(crate) fn check_end(&self) -> Result<(), BackupError> {
        if self.is_complete() {
            Ok(())
        } else if self.input.is_empty() && self.entry.is_none() {
            Err(BackupError::new("EOF"))
        } else {
            Err(BackupError::new("unexpected EOF"))
        }
    }

    /// Adds decompressed input.
    pub(crate) fn feed(&mut self, plain: &[u8]) {
        self.input.extend_from_slice(plain);
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.expected == ExpectedPart::Nothing
    }

    /// Returns the memory that the unfinished entry will use once it has arrived completely.
    pub(crate) fn memory_bytes(&self) -> u64 {
        match &self.entry {
            Some(entry) => entry.content_len() + entry.name.len() as u64,
            None => self.input.len() as u64,
        }
    }

    /// Returns the next item, if it has arrived completely.
    pub(crate) fn next_item(&mut self) -> Result<Option<BackupItem>, BackupError> {
        if self.expected == ExpectedPart::Magic {
            if self.input.len() < MAGIC.len() {
                return Ok(None);
            }
            self.is_partial = self.is_saving && self.input.starts_with(PARTIAL_MAGIC);
            if !self.is_partial && !self.input.starts_with(MAGIC) {
                return Err(BackupError::invalid());
            }
            self.input.advance(MAGIC.len());
            self.expected = ExpectedPart::State;
        }
        if self.is_complete() {
            return Ok(None);
        }

        let entry = match self.entry.take() {
            Some(entry) => entry,
            None => {
                let mut rest = &self.input[..];
                let Some(entry) = EntryHeader::take(&mut rest)? else { return Ok(None) };
                let used = self.input.len() - rest.len();
                self.input.advance(used);
                self.check(&entry)?;
                entry
            }
        };

        let len = usize::try_from(entry.content_len()).map_err(|_| BackupError::invalid())?;
        if self.input.len() < len {
            self.entry = Some(entry);
            return Ok(None);
        }
        let content = self.input.split_to(len).freeze();
        self.item(entry, content).map(Some)
    }

    /// Validates an entry's header before waiting for its content.
    fn check(&self, entry: &EntryHeader) -> Result<(), BackupError> {
        let is_form = match self.expected {
            ExpectedPart::State if entry.name != b"state.json" => {
                return Err(BackupError::new("expected state.json first"));
            }
            ExpectedPart::State => true,
            ExpectedPart::Consumers(_) if !entry.name.starts_with(b"consumers/") => {
                let found = parser::compat::quote::quote(&String::from_utf8_lossy(&entry.name));
                return Err(BackupError(format!("expected consumer, found {found}")));
            }
            ExpectedPart::Consumers(_) => true,
            _ => false,
        };
        if is_form {
            let fits = entry.content_len() <= MAX_FORM_LEN;
            return if fits { Ok(()) } else { Err(BackupError::invalid()) };
        }

        if entry.sequence == 0 {
            let is_end = entry.is_end();
            return if is_end {
                Ok(())
            } else {
                Err(BackupError::new("expected message sequence"))
            };
        }

        let sequence = entry.sequence;
        if entry.content_len() > self.max_message_bytes {
            let text = format!("message sequence {sequence} exceeds maximum payload size");
            return Err(BackupError(text));
        }
        if sequence <= self.after {
            return Err(BackupError(format!("message sequence {sequence} out of order")));
        }
        Ok(())
    }

    fn item(&mut self, entry: EntryHeader, content: Bytes) -> Result<BackupItem, BackupError> {
        if self.is_saving && self.expected != ExpectedPart::Messages {
            self.json = content.clone();
        }
        match self.expected {
            ExpectedPart::State => {
                let state = BackupState::read(&content)?;
                if state.omitted.is_some() != self.is_partial {
                    return Err(BackupError::invalid());
                }
                let omitted = state.omitted.as_ref().map_or(0, |omitted| omitted.through);
                self.after = state.first_seq.saturating_sub(1).max(omitted);
                self.expect_messages_after(state.consumer_count);
                Ok(BackupItem::State(Box::new(state)))
            }
            ExpectedPart::Consumers(left) => {
                let name = String::from_utf8_lossy(&entry.name);
                let name = name.strip_prefix("consumers/").unwrap_or_default();
                let consumer = ConsumerBackup::read(name, &content)?;
                self.expect_messages_after(left - 1);
                Ok(BackupItem::Consumer(Box::new(consumer)))
            }
            _ if entry.is_end() => {
                self.expected = ExpectedPart::Nothing;
                Ok(BackupItem::End)
            }
            _ => {
                self.after = entry.sequence;
                let header_len = usize::try_from(entry.header_len).unwrap_or(usize::MAX);
                let header = content.slice(..header_len);
                let payload = content.slice(header_len..);
                Ok(BackupItem::Message(BackupMessage {
                    subject: entry.name.into(),
                    timestamp: Timestamp::from_nanos(entry.timestamp),
                    sequence: entry.sequence.into(),
                    header,
                    payload,
                }))
            }
        }
    }

    fn expect_messages_after(&mut self, consumers: u64) {
        self.expected = match consumers {
            0 => ExpectedPart::Messages,
            left => ExpectedPart::Consumers(left),
        };
    }
}
