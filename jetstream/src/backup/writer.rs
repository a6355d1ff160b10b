//! Encodes a point-in-time backup of a stream on demand, as it is read.

use super::entry::PARTIAL_MAGIC;
use super::{BackupState, ConsumerBackup, EntryHeader, MAGIC, Omitted, SequenceRanges};
use jetstream_api::config::StreamConfig;
use jetstream_api::stream::former_subjects::FormerSubjects;
use jetstream_api::types::{StreamSequence, StreamState};
use jetstream_store::epochs::EpochRecord;
use jetstream_store::error::StoreError;
use jetstream_store::file::compression::StreamEncoder;
use jetstream_store::frozen::{FrozenMessages, FrozenStore};
use jetstream_store::source_positions::ExportedPositions;
use jetstream_util::time::Timestamp;
use std::io::{self, Read};
use std::sync::Arc;

/// What is still to be written.
enum NextPart {
    State(Box<StreamState>),
    Consumer,
    Message,
    Nothing,
}

/// The bytes of a backup, made as they are read.
pub struct BackupWriter {
    next: NextPart,
    consumers: std::vec::IntoIter<ConsumerBackup>,
    messages: Box<dyn FrozenMessages>,
    sources: ExportedPositions,
    epochs: Option<Arc<EpochRecord>>,
    former_subjects: FormerSubjects,
    last: StreamSequence,
    /// The last message written, for the text of an error.
    written: u64,
    created: Timestamp,
    now: Timestamp,
    /// See [`BackupWriter::incremental`].
    position: Option<String>,
    after: Option<u64>,
    entries: EntryWriter,
    taken: usize,
}

impl BackupWriter {
    /// Creates the backup of a stream with the given creation time and consumers.
    pub fn new(
        frozen: FrozenStore,
        consumers: Vec<ConsumerBackup>,
        created: Timestamp,
        now: Timestamp,
    ) -> BackupWriter {
        let FrozenStore { state, sources, epochs, messages } = frozen;
        let consumer_count = consumers.len() as u64;
        let state = StreamState { consumers: consumer_count, ..state };
        BackupWriter {
            last: state.last_seq,
            written: state.first_seq.get().saturating_sub(1),
            next: NextPart::State(Box::new(state)),
            consumers: consumers.into_iter(),
            messages,
            sources,
            epochs,
            former_subjects: FormerSubjects::default(),
            created,
            now,
            position: None,
            after: None,
            entries: EntryWriter::default(),
            taken: 0,
        }
    }

    /// Adds what the rules for imports need: the former subjects of the stream with this
    /// configuration, and the stream's account for each consumer of an importer.
    #[must_use]
    pub fn with_import_records(mut self, account: &str, config: &StreamConfig) -> BackupWriter {
        for consumer in self.consumers.as_mut_slice() {
            if consumer.config.deliver_account.is_some() {
                consumer.exporter = Some(account.into());
            }
        }
        BackupWriter { former_subjects: config.former_subjects.clone(), ..self }
    }

    /// Adds the stream's `position` to the backup, for the client's next request. If `after` is
    /// given, the store was frozen with only the messages after that sequence, and the backup is
    /// partial.
    pub(crate) fn incremental(self, position: Option<String>, after: Option<u64>) -> BackupWriter {
        BackupWriter { position, after, ..self }
    }

    /// Writes the next entry.
    fn step(&mut self) -> io::Result<()> {
        match std::mem::replace(&mut self.next, NextPart::Nothing) {
            NextPart::State(state) => {
                let omitted = self.after.map(|through| {
                    let mut live = SequenceRanges::default();
                    self.messages.list_omitted(&mut |range| live.push(range));
                    Omitted { through, live }
                });
                let magic = if omitted.is_some() { PARTIAL_MAGIC } else { MAGIC };
                let (epochs, position) = (self.epochs.as_deref(), self.position.as_deref());
                let json = BackupState::write(
                    &state,
                    self.created,
                    &self.sources,
                    epochs,
                    self.former_subjects.as_str(),
                    position,
                    omitted,
                );
                self.entries.begin_with(magic, &json, self.now);
                self.next = NextPart::Consumer;
            }
            NextPart::Consumer => match self.consumers.next() {
                Some(consumer) => {
                    self.entries.consumer(&consumer.name, &consumer.write(self.last), self.now);
                    self.next = NextPart::Consumer;
                }
                None => self.next = NextPart::Message,
            },
            NextPart::Message => match self.messages.next_message() {
                Ok(Some(message)) => {
                    self.written = message.sequence().get();
                    let parts = [message.subject(), message.header(), message.payload()];
                    self.entries.message(self.written, message.timestamp(), parts);
                    self.next = NextPart::Message;
                }
                Ok(None) => self.entries.finish(),
                Err(StoreError::Remote(error)) if error.is_downloading() => {
                    self.next = NextPart::Message;
                    return Err(io::ErrorKind::WouldBlock.into());
                }
                Err(error) => {
                    let after = self.written;
                    let text = format!("couldn't load next message after seq {after}: {error}");
                    return Err(io::Error::other(text));
                }
            },
            NextPart::Nothing => {}
        }
        Ok(())
    }
}

impl Read for BackupWriter {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.taken == self.entries.output.len() {
            self.entries.output.clear();
            self.taken = 0;
            while self.entries.output.is_empty() && !matches!(self.next, NextPart::Nothing) {
                self.step()?;
            }
        }
        let count = self.entries.output.get(self.taken..).unwrap_or_default().read(buf)?;
        self.taken += count;
        Ok(count)
    }
}

/// Encodes and compresses the entries of a backup. The caller provides them in the order of
/// [`BackupItem`](super::BackupItem).
#[derive(Default)]
pub struct EntryWriter {
    encoder: StreamEncoder,
    /// The compressed bytes so far, which the caller may take at any time.
    pub output: Vec<u8>,
}

impl EntryWriter {
    /// Begins a complete backup with the JSON of the stream's state.
    pub fn begin(&mut self, state: &[u8], now: Timestamp) {
        self.begin_with(MAGIC, state, now);
    }

    /// Adds the JSON of a consumer.
    pub fn consumer(&mut self, name: &str, json: &[u8], now: Timestamp) {
        self.put_file(&format!("consumers/{name}"), json, now);
    }

    /// Adds a message, given as its subject, header block and payload.
    pub fn message(&mut self, sequence: u64, stored: Timestamp, parts: [&[u8]; 3]) {
        let [subject, header, payload] = parts;
        let entry = EntryHeader {
            name: subject.to_vec(),
            timestamp: stored.nanos(),
            sequence,
            header_len: header.len() as u64,
            payload_len: payload.len() as u64,
        };
        self.put(&entry, [header, payload]);
    }

    /// Ends the backup.
    pub fn finish(&mut self) {
        self.put(&EntryHeader::default(), [b"", b""]);
        self.encoder.finish(&mut self.output);
    }

    fn begin_with(&mut self, magic: &[u8], state: &[u8], now: Timestamp) {
        self.encoder.write(magic, &mut self.output);
        self.put_file("state.json", state, now);
    }

    fn put(&mut self, header: &EntryHeader, parts: [&[u8]; 2]) {
        let mut bytes = Vec::with_capacity(64);
        header.encode(&mut bytes);
        self.encoder.write(&bytes, &mut self.output);
        for part in parts {
            self.encoder.write(part, &mut self.output);
        }
    }

    fn put_file(&mut self, name: &str, content: &[u8], now: Timestamp) {
        let header = EntryHeader {
            name: name.as_bytes().to_vec(),
            timestamp: now.nanos(),
            payload_len: content.len() as u64,
            ..EntryHeader::default()
        };
        self.put(&header, [content, b""]);
    }
}
