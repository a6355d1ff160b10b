//! Building a stream from a client's upload: a backup, or a file archive from a server before 2.15.
//!
//! The stream is built with the requested configuration, in its own directory beside the account's
//! streams unless it is a memory stream. The engine does not know it until it is complete: nothing
//! is delivered, scheduled or expired.
//!
//! Invariant: until it is placed, an archive writes only in its own directory, and within the room
//! of its [`Plan`].

use crate::api::error::{ApiError, ErrorKind};
use crate::api::level;
use crate::api::limits::{check_request_size, encoded_size};
use crate::backup::{
    BackupItem, BackupMessage, BackupReader, BackupState, ConsumerBackup, MAGIC, MessageLimits,
};
use crate::config::{ConsumerConfig, ConsumerMeta, StorageType, StreamConfig, StreamMeta};
use crate::consumer::config::{ConsumerLimits, admission, defaults, validate};
use crate::consumer::store::ConsumerStore;
use crate::consumer::store::files::ConsumerDirectory;
use crate::disk::remove_dir_if_exists;
use crate::quote::quote;
use crate::shard::accounts::usage;
use crate::shard::accounts::usage::Claim;
use crate::shard::assets::offline::StoredConsumer;
use crate::shard::recovery::files::{Files, open_consumer};
use crate::store::error::StoreResult;
use crate::store::file::FileStore;
use crate::store::file::compression::StreamDecoder;
use crate::store::file::restore::{Restore, RestoreError};
use crate::store::filter::SubjectFilter;
use crate::store::memory::MemoryStore;
use crate::store::source_positions::ExportedPositions;
use crate::store::{DiscardNewCheck, Lookup, NewMessage, Store};
use crate::stream::config::is_valid_asset_name;
use crate::types::{MessageTtl, StreamSequence};
use crate::util::time::{DateTime, Timestamp};
use crate::util::work_counter;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use sublist::subject::is_valid_publish_subject;

const META: &str = "meta.inf";
/// Bytes of messages that one step stores; its last message may exceed this.
const BYTES_AT_A_TIME: usize = 1 << 20;
/// Consumers that one step creates: each has files that are synced.
const CONSUMERS_AT_A_TIME: usize = 16;
/// What a message takes besides its own bytes.
const OVERHEAD: usize = 64;

/// Wraps an error for the client. API errors are passed on as they are.
pub(crate) fn failed(error: impl Display) -> ApiError {
    ErrorKind::StreamRestore.with(error)
}

/// The stream to build, and where to build it.
pub(crate) struct Plan {
    pub files: Files,
    pub account: String,
    pub config: StreamConfig,
    /// Its directory until it is complete.
    pub dir: PathBuf,
    pub consumer_limits: ConsumerLimits,
    /// Bytes the stream may hold.
    pub room: u64,
    /// Bytes that the files of an archive may have together.
    pub room_for_files: u64,
    /// The bytes that the restore counts as used.
    pub claim: Claim,
}

/// Unpacks an archive as it arrives.
pub(crate) struct Unpacker {
    plan: Plan,
    form: Form,
}

enum Form {
    /// Too little has arrived to detect the format.
    Unknown(StreamDecoder, Vec<u8>),
    Files(Box<Restore>),
    Backup(Box<RestoreWriter>),
}

/// A stream that is complete, but not in its place.
pub(crate) struct Complete {
    pub meta: StreamMeta,
    plan: Plan,
    /// A stream that has no files.
    memory: Option<MemoryStore>,
    /// The consumers of a backup; those of a file archive are read from its files.
    consumers: Option<Vec<StoredConsumer>>,
    /// The consumers without files.
    consumers_in_memory: Vec<ConsumerStore>,
}

/// A stream that was opened in its place.
pub(crate) struct Placed {
    pub store: Box<dyn Store>,
    pub meta: StreamMeta,
    pub consumers: Vec<Result<StoredConsumer, String>>,
    pub consumers_in_memory: Vec<ConsumerStore>,
    /// Drop this once the stream counts its own bytes.
    pub claim: Claim,
}

impl Unpacker {
    pub(crate) fn new(plan: Plan) -> Unpacker {
        Unpacker { plan, form: Form::Unknown(StreamDecoder::default(), Vec::new()) }
    }

    /// Takes a chunk. The caller must then call [`Unpacker::unpack`] until it returns false.
    pub(crate) fn feed(&mut self, chunk: &[u8]) {
        match &mut self.form {
            Form::Unknown(decoder, _) => decoder.feed(chunk),
            Form::Files(files) => files.feed(chunk),
            Form::Backup(filling) => filling.reader.feed(chunk),
        }
    }

    /// Unpacks a part of what has arrived; false when there is nothing more to unpack.
    pub(crate) fn unpack(&mut self, now: Timestamp) -> Result<bool, ApiError> {
        match &mut self.form {
            Form::Unknown(decoder, content) => {
                let Some(more) = decoder.next_chunk().map_err(failed)? else { return Ok(false) };
                content.extend_from_slice(&more);
                if content.len() >= MAGIC.len() {
                    let (decoder, content) = (std::mem::take(decoder), std::mem::take(content));
                    self.form = form_of(&self.plan, decoder, &content);
                }
                Ok(true)
            }
            Form::Files(files) => {
                let more = files.unpack().map_err(|error| refusal(&self.plan, &error))?;
                self.plan.claim.raise(files.total_bytes())?;
                Ok(more)
            }
            Form::Backup(filling) => filling.unpack(&mut self.plan, now),
        }
    }

    /// Ends the input.
    pub(crate) fn finish(self, now: Timestamp) -> Result<Complete, ApiError> {
        let Unpacker { plan, form } = self;
        match form {
            Form::Unknown(_, content) if content.is_empty() => Err(failed("EOF")),
            Form::Unknown(..) => Err(failed("unexpected EOF")),
            Form::Files(files) => {
                files.finish().map_err(|error| refusal(&plan, &error))?;
                let meta = plan.files.disk().read(&plan.dir.join(META)).map_err(failed)?;
                let meta: StreamMeta = serde_json::from_slice(&meta).map_err(failed)?;
                if meta.config.name != plan.config.name {
                    return Err(failed("stream names do not match"));
                }
                check_archived_consumers(&plan)?;
                let consumers_in_memory = Vec::new();
                Ok(Complete { meta, plan, memory: None, consumers: None, consumers_in_memory })
            }
            Form::Backup(filling) => filling.finish(plan, now),
        }
    }
}

/// Validates the consumers of an unpacked file archive. They are recovered from their files like
/// the server's own, but a client has written these.
fn check_archived_consumers(plan: &Plan) -> Result<(), ApiError> {
    let (files, mut checked) = (&plan.files, Vec::new());
    for dir in files.consumer_dirs(&plan.dir).map_err(failed)? {
        let refuse = |error: &str| failed(format!("error restoring consumer: {error}"));
        let found = files.find_consumer(&plan.account, &plan.config.name, &dir);
        let mut consumer = found.map_err(|error| refuse(&error.to_string()))?;
        let StoredConsumer { name, meta, offline } = &mut consumer;
        let refuse = |error: &str| refuse(&format!("consumer {name:?}: {error}"));
        if let Some(reason) = offline {
            return Err(refuse(reason));
        }
        if !dir.ends_with(&*name) || !(meta.config.name.is_empty() || meta.config.name == *name) {
            return Err(refuse("consumer names do not match"));
        }
        RestoreWriter::check_consumer(&checked, plan, name, &mut meta.config)
            .map_err(|error| refuse(&error.description))?;
        checked.push(consumer);
    }
    Ok(())
}

fn form_of(plan: &Plan, decoder: StreamDecoder, content: &[u8]) -> Form {
    if content.starts_with(MAGIC) {
        let mut filling = RestoreWriter::new(plan);
        filling.reader.continue_from(decoder, content);
        return Form::Backup(Box::new(filling));
    }
    let mut files = Restore::new(plan.files.disk().clone(), &plan.dir, plan.room_for_files);
    files.continue_from(decoder, content);
    Form::Files(Box::new(files))
}

/// The client's error for an archive that cannot be unpacked.
fn refusal(plan: &Plan, error: &RestoreError) -> ApiError {
    match error {
        RestoreError::TooLarge => usage::exceeded(plan.config.storage),
        RestoreError::UnexpectedContent(_) => {
            failed(format!("unexpected content (account={})", plan.account))
        }
        error => failed(error),
    }
}

/// The store that is being filled.
enum Filled {
    Files(Box<FileStore>),
    Memory(Box<MemoryStore>),
}

impl Filled {
    fn store(&mut self) -> &mut dyn Store {
        match self {
            Filled::Files(store) => store.as_mut(),
            Filled::Memory(store) => store.as_mut(),
        }
    }

    /// Discards the effects that filling the store has produced.
    fn drop_effects(&mut self) {
        match self {
            Filled::Files(store) => while store.poll_effect().is_some() {},
            Filled::Memory(store) => store.report_anew(),
        }
    }
}

/// A stream being built from a backup.
struct RestoreWriter {
    reader: BackupReader,
    store: Option<Filled>,
    created: DateTime,
    /// The next sequence to be stored or skipped.
    next: StreamSequence,
    /// The backup's positions. They are set last, as each message sets its source back.
    sources: Option<ExportedPositions>,
    /// The backup's last sequence.
    last: StreamSequence,
    directory: Arc<ConsumerDirectory>,
    consumers: Vec<StoredConsumer>,
    consumers_in_memory: Vec<ConsumerStore>,
}

impl RestoreWriter {
    fn new(plan: &Plan) -> RestoreWriter {
        let limits = MessageLimits {
            max_payload: plan.files.settings().max_payload,
            max_message: u64::try_from(plan.config.max_msg_size).ok(),
        };
        let directory = plan.files.consumer_directory_in(&plan.dir, &plan.account, &plan.config);
        RestoreWriter {
            reader: BackupReader::new(limits),
            store: None,
            sources: None,
            created: Timestamp::ZERO.to_date_time(),
            next: StreamSequence::new(1),
            last: StreamSequence::default(),
            directory,
            consumers: Vec::new(),
            consumers_in_memory: Vec::new(),
        }
    }

    fn unpack(&mut self, plan: &mut Plan, now: Timestamp) -> Result<bool, ApiError> {
        let (mut bytes, mut messages, mut consumers) = (0, 0, 0);
        let mut more = true;
        while more && bytes < BYTES_AT_A_TIME && consumers < CONSUMERS_AT_A_TIME {
            match self.reader.next_item().map_err(failed)? {
                None => more = false,
                Some(BackupItem::State(state)) => self.start(plan, &state, now)?,
                Some(BackupItem::Consumer(backup)) => {
                    consumers += 1;
                    let name = quote(&backup.name);
                    self.add_consumer(plan, *backup, now).map_err(|Refused(action, error)| {
                        failed(format!("failed to {action} consumer {name}{error}"))
                    })?;
                }
                Some(BackupItem::Message(message)) => {
                    bytes += message.header.len() + message.payload.len() + OVERHEAD;
                    self.add_message(plan, &message, now)?;
                    messages += 1;
                    crate::util::cpu_yield::offer_in_round(messages);
                }
                Some(BackupItem::End) => self
                    .skip_to(self.last.next(), now)
                    .map_err(|error| failed(format!("failed to process trailing gap: {error}")))?,
            }
        }
        work_counter::count(bytes);
        if let Some(filled) = &mut self.store {
            filled.drop_effects();
            let held = filled.store().fast_state().bytes;
            if held > plan.room {
                return Err(usage::exceeded(plan.config.storage));
            }
            plan.claim.raise(held)?;
        }
        Ok(more)
    }

    /// Creates the stream's store.
    fn start(
        &mut self,
        plan: &mut Plan,
        state: &BackupState,
        now: Timestamp,
    ) -> Result<(), ApiError> {
        if state.bytes > plan.room {
            return Err(usage::exceeded(plan.config.storage));
        }
        plan.claim.raise(state.bytes)?;
        self.created = state.created.unwrap_or_else(|| now.to_date_time());
        self.sources.clone_from(&state.sources);
        self.last = state.last_seq.into();
        // `first_seq` may have been configured after messages were stored; it applies only to new
        // streams.
        let is_older = (1..plan.config.first_seq).contains(&state.first_seq);
        let first_seq = if is_older { 0 } else { plan.config.first_seq };
        let config = &StreamConfig { first_seq, ..plan.config.clone() };
        let made = if config.storage == StorageType::Memory {
            MemoryStore::new(config.clone()).map(|store| Filled::Memory(Box::new(store)))
        } else {
            let files = &plan.files;
            files
                .open_files(&plan.account, config, plan.dir.clone(), self.created, now)
                .map(|store| Filled::Files(Box::new(store)))
        };
        let mut made = made.map_err(|error| failed(format!("error adding stream: {error}")))?;
        if state.first_seq > 1 {
            self.next = state.first_seq.into();
            let emptied = made.store().compact(self.next);
            emptied.map_err(|error| failed(format!("error purging stream: {error}")))?;
        }
        if is_older {
            made.store().update_config(plan.config.clone(), now).map_err(failed)?;
        }
        self.store = Some(made);
        Ok(())
    }

    fn add_consumer(
        &mut self,
        plan: &Plan,
        backup: ConsumerBackup,
        now: Timestamp,
    ) -> Result<(), Refused> {
        let ConsumerBackup { name, created, mut config, state } = backup;
        let refuse = |error: &dyn Display| Refused("add", format!(": {error}"));
        RestoreWriter::check_consumer(&self.consumers, plan, &name, &mut config)
            .map_err(|error| refuse(&error.description))?;
        let created = created.unwrap_or_else(|| now.to_date_time());
        let stream = &plan.config;
        let made = open_consumer(&self.directory, stream.storage, &name, created, config.clone());
        let mut store = made.map_err(|error| refuse(&error))?;
        let written = store
            .force_update(state, now)
            .and_then(|()| if store.is_in_files() { store.stop(now) } else { Ok(()) });
        written.map_err(|error| Refused("set", format!(" state: {error}")))?;
        if !store.is_in_files() {
            self.consumers_in_memory.push(store);
        }
        let meta = ConsumerMeta { created, name: name.clone(), config };
        self.consumers.push(StoredConsumer { name, meta, offline: None });
        Ok(())
    }

    /// Validates a consumer as a create request would.
    fn check_consumer(
        others: &[StoredConsumer],
        plan: &Plan,
        name: &str,
        config: &mut ConsumerConfig,
    ) -> Result<(), ApiError> {
        let others = others.iter().map(|other| (other.name.as_str(), &other.meta.config));
        if !is_valid_asset_name(name) || name.contains(['/', '\\']) {
            return Err(ErrorKind::ConsumerBadDurableName.into());
        }
        if others.clone().any(|(other, _)| other == name) {
            return Err(ErrorKind::ConsumerAlreadyExists.into());
        }
        if !level::supports(&config.metadata) {
            return Err(ErrorKind::RequiredApiLevel.into());
        }
        let (stream, limits) = (&plan.config, &plan.consumer_limits);
        name.clone_into(&mut config.name);
        let level = config.required_api_level();
        level::set_required(&mut config.metadata, level);
        check_request_size(encoded_size(config))?;
        defaults::apply(config, stream, limits, false)?;
        validate::check(config, stream, limits, false)?;
        admission::check_new(config, stream, limits, others)
    }

    fn add_message(
        &mut self,
        plan: &Plan,
        message: &BackupMessage,
        now: Timestamp,
    ) -> Result<(), ApiError> {
        let BackupMessage { subject, timestamp, sequence, header, payload } = message;
        if !is_valid_publish_subject(subject) {
            return Err(failed(format!("message sequence {sequence} has an invalid subject")));
        }
        let ttl = if plan.config.allow_msg_ttl {
            MessageTtl::of_header(header)
                .map_err(|error| failed(format!("failed to parse message TTL: {error}")))?
        } else {
            MessageTtl::Unset
        };
        let gap = self.skip_to(*sequence, now);
        gap.map_err(|error| failed(format!("failed to process gap: {error}")))?;
        if ttl.expiry(*timestamp).is_some_and(|expiry| expiry < now) {
            // Its sequence stays used.
            return Ok(());
        }
        let Some(filled) = &mut self.store else { return Ok(()) };
        let new = NewMessage { subject, header, payload, ttl };
        let check = DiscardNewCheck::Skip;
        filled.store().store_raw_message(new, *sequence, *timestamp, check, now).map_err(
            |error| failed(format!("failed to store message sequence {sequence}: {error}")),
        )?;
        self.next = sequence.next();
        Ok(())
    }

    /// Skips the sequences below `sequence`.
    fn skip_to(&mut self, sequence: StreamSequence, now: Timestamp) -> StoreResult<()> {
        let gap = sequence.get().saturating_sub(self.next.get());
        if let Some(filled) = self.store.as_mut().filter(|_| gap > 0) {
            filled.store().skip_many(self.next, gap, now)?;
            self.next = sequence;
        }
        Ok(())
    }

    fn finish(mut self, plan: Plan, now: Timestamp) -> Result<Complete, ApiError> {
        self.reader.check_end().map_err(failed)?;
        if let Some(filled) = &mut self.store {
            filled.store().import_source_positions(self.sources);
        }
        let memory = match self.store {
            Some(Filled::Files(mut store)) => {
                store.sync().map_err(failed)?;
                store.stop(now).map_err(failed)?;
                None
            }
            Some(Filled::Memory(store)) => Some(*store),
            None => return Err(failed("EOF")),
        };
        let meta = StreamMeta { created: self.created, config: plan.config.clone() };
        let RestoreWriter { consumers, consumers_in_memory, .. } = self;
        Ok(Complete { meta, plan, memory, consumers: Some(consumers), consumers_in_memory })
    }
}

/// The action that failed for a consumer, and why.
struct Refused(&'static str, String);

impl Complete {
    /// Moves the stream into place, and opens it with the current configuration. `created` replaces
    /// the archive's time of creation.
    pub(crate) fn place(
        self,
        config: &StreamConfig,
        created: Option<DateTime>,
        now: Timestamp,
    ) -> Result<Placed, ApiError> {
        let Complete { mut meta, plan, memory, consumers, consumers_in_memory } = self;
        meta.created = created.unwrap_or(meta.created);
        // An archive's metadata files are replaced: the next start must read what was validated.
        let is_archive = consumers.is_none();
        let is_changed = is_archive || created.is_some() || meta.config != *config;
        let update = |mut store: Box<dyn Store>| {
            if is_changed {
                store.update_config(config.clone(), now)?;
            }
            Ok(store)
        };
        let (files, account) = (&plan.files, plan.account.as_str());
        if let Some(store) = memory {
            let consumers = consumers.unwrap_or_default().into_iter().map(Ok).collect();
            let (store, claim) = (update(Box::new(store)).map_err(failed)?, plan.claim);
            return Ok(Placed { store, meta, consumers, consumers_in_memory, claim });
        }
        let place = plan.files.settings().paths().stream(account, &config.name);
        let opened = files.move_in(&plan.dir, &place).map_err(failed).and_then(|()| {
            files.restored_store(account, config, &meta, now).and_then(update).map_err(failed)
        });
        let store = opened.inspect_err(|_| {
            // Report only the first error.
            let _ = remove_dir_if_exists(plan.files.disk().as_ref(), &place);
        })?;
        let consumers = match consumers {
            Some(consumers) => consumers.into_iter().map(Ok).collect(),
            None => files.find_consumers(account, &config.name, &place),
        };
        Ok(Placed { store, meta, consumers, consumers_in_memory, claim: plan.claim })
    }
}

impl Files {
    /// Moves an unpacked archive to the place of its stream.
    fn move_in(&self, dir: &Path, place: &Path) -> std::io::Result<()> {
        remove_dir_if_exists(self.disk().as_ref(), place)?;
        let Some(streams) = place.parent() else { return Ok(()) };
        self.disk().create_dir_all(streams)?;
        // The parent directories, the account's and those in it, may be new too. Sync the outermost
        // first: it may still have to record the removal of a directory of the same name.
        let sync_above = |path: &Path| {
            let above: Vec<&Path> = path.ancestors().skip(1).take(3).collect();
            above.into_iter().rev().try_for_each(|above| self.disk().sync_dir(above))
        };
        sync_above(dir)?;
        self.disk().rename(dir, place)?;
        if let Some(left) = dir.parent() {
            self.disk().sync_dir(left)?;
        }
        sync_above(place)
    }

    /// Opens the store of a restored stream. For a memory stream, copies the messages from the
    /// files.
    fn restored_store(
        &self,
        account: &str,
        config: &StreamConfig,
        meta: &StreamMeta,
        now: Timestamp,
    ) -> StoreResult<Box<dyn Store>> {
        if config.storage == StorageType::File {
            return self.open_store(account, config, meta.created, now);
        }
        let mut memory = MemoryStore::new(config.clone())?;
        let files = StreamConfig { storage: StorageType::File, ..meta.config.clone() };
        let mut files = self.open_store(account, &files, meta.created, now)?;
        let mut sequence = files.fast_state().first_seq;
        let last = files.fast_state().last_seq;
        if sequence.get() > 1 {
            memory.compact(sequence)?;
        }
        while let Lookup::Found(message) = files.load_next(&SubjectFilter::All, sequence)? {
            let gap = message.sequence().get().saturating_sub(sequence.get());
            if gap > 0 {
                memory.skip_many(sequence, gap, now)?;
            }
            let new = NewMessage {
                subject: message.subject(),
                header: message.header(),
                payload: message.payload(),
                ttl: MessageTtl::of_header(message.header()).unwrap_or_default(),
            };
            let (at, check) = (message.timestamp(), DiscardNewCheck::Skip);
            memory.store_raw_message(new, message.sequence(), at, check, now)?;
            sequence = message.sequence().next();
        }
        let rest = last.next().get().saturating_sub(sequence.get());
        if rest > 0 {
            memory.skip_many(sequence, rest, now)?;
        }
        files.delete()?;
        memory.report_anew();
        Ok(Box::new(memory))
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::transfers::leftovers;
    use crate::shard::tests::*;
    use crate::store::file::archive::{ArchiveWriter, Entry};
    use crate::store::file::compression::StreamEncoder;

    /// Restores the stream `S` from an archive of its metadata and these files.
    fn restore_files(bench: &mut Bench, files: &[(&str, &str)]) -> Value {
        let meta = ("meta.inf", r#"{"Created":"2020-01-01T00:00:00Z","name":"S"}"#);
        let (mut writer, mut tar) = (ArchiveWriter::new(Timestamp::from_seconds(1)), Vec::new());
        for (name, content) in [meta].iter().chain(files) {
            writer.entry(&Entry { name, content: content.as_bytes() }, &mut tar);
        }
        writer.finish(&mut tar);
        let (mut encoder, mut archive) = (StreamEncoder::default(), Vec::new());
        encoder.write(&tar, &mut archive);
        encoder.finish(&mut archive);
        bench.restore("S", r#"{"config":{"name":"S"},"state":{}}"#, &archive)
    }

    #[test]
    fn archives_that_lead_out_of_their_directory_are_refused() {
        let disk = Arc::new(SimDisk::new(1));
        for name in ["../fail1.txt", "/fail2.txt", "msgs/../../fail3.txt"] {
            let mut bench = Bench::on(disk.clone());
            let (mut tar, mut archive) = (Vec::new(), Vec::new());
            let mut writer = ArchiveWriter::new(bench.now);
            writer.entry(&Entry { name, content: b"x" }, &mut tar);
            writer.finish(&mut tar);
            let mut encoder = StreamEncoder::default();
            encoder.write(&tar, &mut archive);
            encoder.finish(&mut archive);
            let response = bench.restore("S", r#"{"config":{"name":"S"}}"#, &archive);
            let text = "restore failed: unexpected content (account=$G)";
            assert_eq!(response["error"]["description"], text, "{name}");
            assert_eq!(bench.api("STREAM.NAMES", "")["total"], 0);
            assert!(!disk.exists(std::path::Path::new("/js/$G")), "{name}");
        }
    }

    #[test]
    fn old_archives_are_of_one_stream() {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = Bench::with_archives(disk.clone());
        bench.with_data();
        let (_, archive) = bench.snapshot("S", "");
        let response = bench.restore("T", r#"{"config":{"name":"T"}}"#, &archive);
        assert_eq!(response["error"]["description"], "restore failed: stream names do not match");
        assert_eq!(leftovers(&disk), 0);
    }

    /// The name in an archived consumer's metadata became its directory, which went when it
    /// expired.
    #[test]
    fn consumers_of_a_file_archive_are_validated() {
        let mut bench = Bench::on(Arc::new(SimDisk::new(1)));
        bench.create("OTHER", "");
        let created = r#""Created":"2020-01-01T00:00:00Z""#;
        let oversized = format!(r#""Name":"c"{}"#, " ".repeat(8 << 20));
        for (fields, error) in [
            (r#""Name":"../../OTHER""#, "Invalid consumer name"),
            (r#""Name":"/js""#, "Invalid consumer name"),
            (r#""Name":"..""#, "Invalid consumer name"),
            (r#""Name":"d""#, "names do not match"),
            (r#""Name":"c","name":"../d""#, "names do not match"),
            (r#""Name":"c","durable_name":"../d""#, "durable name"),
            (r#""Name":"c","deliver_subject":"a.>""#, "wildcards"),
            (oversized.as_str(), "unexpected content"),
            (r#""Name":"c""#, "null"),
        ] {
            let meta = format!("{{{created},{fields}}}");
            let files = [("obs/c/meta.inf", meta.as_str()), ("obs/c/meta.sum", "")];
            let response = restore_files(&mut bench, &files);
            assert!(response["error"].to_string().contains(error), "{fields:.50}: {response}");
        }
    }

    #[test]
    fn a_file_archive_cannot_plant_files_that_the_server_trusts() {
        let mut bench = Bench::on(Arc::new(SimDisk::new(1)));
        for name in ["last-log", "obs/c/last-log", "meta.inf.tmp", "meta.key", "batches/b/meta.inf"]
        {
            let response = restore_files(&mut bench, &[(name, "_meta_")]);
            assert!(response.to_string().contains("unexpected content"), "{name}: {response}");
        }
    }
}
