//! Reads a backup message by message: a server's snapshot, a segment, or a joined point.

use crate::error::{Error, Result};
use crate::json::{self, MAX_STRUCTURE_BYTES};
use jetstream::backup::{BackupItem, BackupMessage, BackupReader, BackupState};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek};

/// The highest `max_payload` that servers recommend, plus room for the headers that servers add.
const MAX_MESSAGE_BYTES: u64 = 65 << 20;
/// The maximum total size of the JSON of a stream's consumers.
const MAX_CONSUMER_BYTES: usize = 128 << 20;
const READ_BYTES: usize = 64 << 10;

/// The start of a backup.
#[derive(Default)]
pub(crate) struct Head {
    pub state: BackupState,
    /// The state as the server wrote it, without the fields of incremental backups.
    pub state_json: Map<String, Value>,
    /// The JSON of each consumer, as the server wrote it.
    pub consumers: BTreeMap<String, String>,
    /// The consumers whose states are inconsistent, and which no server would restore.
    pub invalid_consumers: Vec<String>,
}

/// The messages of a backup.
pub(crate) struct Archive<'a> {
    input: Box<dyn Read + 'a>,
    reader: BackupReader,
    buffer: Vec<u8>,
}

impl<'a> Archive<'a> {
    /// Reads the head of a backup. An error is the reason why the backup is unreadable.
    pub(crate) fn open(input: Box<dyn Read + 'a>) -> std::result::Result<(Head, Self), String> {
        let reader = BackupReader::for_saving(MAX_MESSAGE_BYTES);
        let mut archive = Archive { input, reader, buffer: vec![0; READ_BYTES] };
        let BackupItem::State(state) = archive.next_item()? else {
            return Err("the state is missing".into());
        };
        let mut state_json: Map<String, Value> =
            json::parse(&archive.reader.take_json(), MAX_STRUCTURE_BYTES)
                .map_err(|it| it.to_string())?;
        state_json.remove("position");
        state_json.remove("omitted");

        let mut consumers = BTreeMap::new();
        let mut invalid_consumers = Vec::new();
        let mut bytes = 0;
        for _ in 0..state.consumer_count {
            let BackupItem::Consumer(consumer) = archive.next_item()? else {
                return Err("a consumer is missing".into());
            };
            let json = String::from_utf8_lossy(&archive.reader.take_json()).into_owned();
            bytes += json.len() + consumer.name.len();
            if bytes > MAX_CONSUMER_BYTES {
                return Err("the consumers' states are too large".into());
            }
            if consumer.state.check().is_err() {
                invalid_consumers.push(consumer.name.clone());
            }
            consumers.insert(consumer.name, json);
        }
        Ok((Head { state: *state, state_json, consumers, invalid_consumers }, archive))
    }

    /// Reads the head of the backup in a temporary file, from its start.
    pub(crate) fn open_file(mut file: &'a File) -> std::result::Result<(Head, Self), String> {
        file.rewind().map_err(|error| error.to_string())?;
        Archive::open(Box::new(file))
    }

    /// The next message; `None` after the end mark.
    pub(crate) fn next_message(&mut self) -> std::result::Result<Option<BackupMessage>, String> {
        match self.next_item()? {
            BackupItem::Message(message) => Ok(Some(message)),
            _ => Ok(None),
        }
    }

    fn next_item(&mut self) -> std::result::Result<BackupItem, String> {
        while !self.reader.is_complete() {
            if let Some(item) = self.reader.next_item().map_err(|error| error.0)? {
                return Ok(item);
            }
            match self.input.read(&mut self.buffer).map_err(|error| error.to_string())? {
                0 => return Err("the backup is cut short".into()),
                len => self.reader.feed(&self.buffer[..len]),
            }
        }
        Ok(BackupItem::End)
    }
}

/// Creates a file without a name, which the system frees even if the command is killed.
pub(crate) fn temporary_file() -> Result<File> {
    tempfile::tempfile().map_err(temporary_file_error)
}

pub(crate) fn temporary_file_error(error: std::io::Error) -> Error {
    Error::file(&std::env::temp_dir(), format!("cannot use a temporary file: {error}"))
}
