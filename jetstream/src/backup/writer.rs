//! Encodes a point-in-time backup of a stream on demand, as it is read.

use super::{BackupState, ConsumerBackup, EntryHeader, MAGIC};
use jetstream_api::types::{StreamSequence, StreamState};
use jetstream_store::epochs::EpochRecord;
use jetstream_store::file::compression::StreamEncoder;
use jetstream_store::frozen::{Frozen, FrozenMessages};
use jetstream_store::source_positions::ExportedPositions;
use jetstream_util::time::Timestamp;
use std::io::{self, Read};
use std::sync::Arc;

/// What is still to be written.
enum Next {
    State(Box<StreamState>),
    Consumer,
    Message,
    Nothing,
}

/// The bytes of a backup, made as they are read.
pub struct BackupWriter {
    next: Next,
    consumers: std::vec::IntoIter<ConsumerBackup>,
    messages: Box<dyn FrozenMessages>,
    sources: ExportedPositions,
    epochs: Option<Arc<EpochRecord>>,
    last: StreamSequence,
    /// The last message written, for the text of an error.
    written: u64,
    created: Timestamp,
    now: Timestamp,
    encoder: StreamEncoder,
    ready: Vec<u8>,
    taken: usize,
}

impl BackupWriter {
    /// Creates the backup of a stream with the given creation time and consumers.
    pub fn new(
        frozen: Frozen,
        consumers: Vec<ConsumerBackup>,
        created: Timestamp,
        now: Timestamp,
    ) -> BackupWriter {
        let Frozen { state, sources, epochs, messages } = frozen;
        let consumer_count = consumers.len() as u64;
        let state = StreamState { consumers: consumer_count, ..state };
        BackupWriter {
            last: state.last_seq,
            written: state.first_seq.get().saturating_sub(1),
            next: Next::State(Box::new(state)),
            consumers: consumers.into_iter(),
            messages,
            sources,
            epochs,
            created,
            now,
            encoder: StreamEncoder::default(),
            ready: Vec::new(),
            taken: 0,
        }
    }

    fn put(&mut self, header: &EntryHeader, parts: [&[u8]; 2]) {
        let mut bytes = Vec::with_capacity(64);
        header.encode(&mut bytes);
        self.encoder.write(&bytes, &mut self.ready);
        for part in parts {
            self.encoder.write(part, &mut self.ready);
        }
    }

    fn put_file(&mut self, name: &str, content: &[u8]) {
        let header = EntryHeader {
            name: name.as_bytes().to_vec(),
            timestamp: self.now.nanos(),
            payload_len: content.len() as u64,
            ..EntryHeader::default()
        };
        self.put(&header, [content, b""]);
    }

    /// Writes the next entry.
    fn step(&mut self) -> io::Result<()> {
        match std::mem::replace(&mut self.next, Next::Nothing) {
            Next::State(state) => {
                self.encoder.write(MAGIC, &mut self.ready);
                self.put_file(
                    "state.json",
                    &BackupState::write(
                        &state,
                        self.created,
                        &self.sources,
                        self.epochs.as_deref(),
                    ),
                );
                self.next = Next::Consumer;
            }
            Next::Consumer => match self.consumers.next() {
                Some(consumer) => {
                    let name = format!("consumers/{}", consumer.name);
                    self.put_file(&name, &consumer.write(self.last));
                    self.next = Next::Consumer;
                }
                None => self.next = Next::Message,
            },
            Next::Message => match self.messages.next_message() {
                Ok(Some(message)) => {
                    self.written = message.sequence().get();
                    let header = EntryHeader {
                        name: message.subject().to_vec(),
                        timestamp: message.timestamp().nanos(),
                        sequence: self.written,
                        header_len: message.header().len() as u64,
                        payload_len: message.payload().len() as u64,
                    };
                    self.put(&header, [message.header(), message.payload()]);
                    self.next = Next::Message;
                }
                Ok(None) => {
                    self.put(&EntryHeader::default(), [b"", b""]);
                    self.encoder.finish(&mut self.ready);
                }
                Err(error) => {
                    let after = self.written;
                    let text = format!("couldn't load next message after seq {after}: {error}");
                    return Err(io::Error::other(text));
                }
            },
            Next::Nothing => {}
        }
        Ok(())
    }
}

impl Read for BackupWriter {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.taken == self.ready.len() {
            self.ready.clear();
            self.taken = 0;
            while self.ready.is_empty() && !matches!(self.next, Next::Nothing) {
                self.step()?;
            }
        }
        let count = self.ready.get(self.taken..).unwrap_or_default().read(buf)?;
        self.taken += count;
        Ok(count)
    }
}
