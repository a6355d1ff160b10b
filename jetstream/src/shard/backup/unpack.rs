//! Reads a backup in either format as a client uploads it, and passes the backup's items to a
//! [`StreamBuilder`].
//!
//! Invariant: no file of an upload is copied to the disk. The storage and memory that an upload has
//! used are charged to its [`Budget`] before more of it is decompressed.

use super::builder::{CompleteStream, Plan, StreamBuilder, failed};
use crate::backup::{BackupError, BackupItem, EntryReader, MAGIC, TarItem, TarReader};
use crate::shard::accounts::usage::{self, Claim};
use jetstream_api::config::StorageType;
use jetstream_api::error::ApiError;
use jetstream_store::file::compression::StreamDecoder;
use jetstream_util::time::Now;
use jetstream_util::work_counter;

/// Bytes that one step decompresses or stores; its last chunk or message may exceed this.
const BYTES_AT_A_TIME: usize = 1 << 20;
/// The cost of a consumer within a step. It is high because the consumer's files are synced.
const CONSUMER_COST: usize = BYTES_AT_A_TIME / 16;
/// The cost of any other item within a step, in addition to a message's own bytes.
const ITEM_COST: usize = 64;
/// The amount of memory that a restore may use without being charged, so that even a stream that
/// uses its account's whole limit can be restored. On each shard, only one restore per account gets
/// this amount.
pub(super) const FREE_MEMORY: u64 = 8 << 20;
/// The amount of memory that each of the account's other restores may use without being charged.
pub(super) const FREE_MEMORY_OF_OTHERS: u64 = 256 << 10;
/// The memory that a restore may hold beyond the size of its messages, regardless of the storage
/// that is available.
const MAX_MEMORY: u64 = 256 << 20;

/// The resource limits of a restore. Its messages and its memory both count as the stream's
/// storage.
pub(super) struct Budget {
    pub storage: StorageType,
    /// Bytes that no other stream has reserved.
    pub room: u64,
    /// [`FREE_MEMORY`] or [`FREE_MEMORY_OF_OTHERS`].
    pub free_memory: u64,
    /// The bytes that the restore counts as used.
    pub claim: Claim,
}

impl Budget {
    fn charge(&mut self, stored: u64, memory: u64) -> Result<(), ApiError> {
        let bytes = stored.saturating_add(memory.saturating_sub(self.free_memory));
        if bytes > self.room {
            return Err(usage::exceeded(self.storage));
        }
        if memory > stored.saturating_add(MAX_MEMORY) {
            return Err(failed("the backup needs too much memory"));
        }
        self.claim.raise(bytes)
    }
}

/// Unpacks an archive as it arrives.
pub(super) struct Unpacker {
    plan: Plan,
    budget: Budget,
    decoder: StreamDecoder,
    /// The largest decompressed chunk so far. The reader's buffer has grown to that size.
    largest_chunk: usize,
    reader: Reader,
    /// The builder of the stream; `None` until the archive's first item has been read.
    builder: Option<StreamBuilder>,
}

enum Reader {
    /// Too little has arrived to detect the format.
    Unknown(Vec<u8>),
    Entries(EntryReader),
    Tar(Box<TarReader>),
}

impl Reader {
    fn feed(&mut self, plain: &[u8], plan: &Plan) {
        match self {
            Reader::Entries(reader) => reader.feed(plain),
            Reader::Tar(reader) => reader.feed(plain),
            Reader::Unknown(start) => {
                start.extend_from_slice(plain);
                if start.len() >= MAGIC.len() {
                    let start = std::mem::take(start);
                    *self = Reader::for_start(&start, plan);
                    self.feed(&start, plan);
                }
            }
        }
    }

    fn for_start(start: &[u8], plan: &Plan) -> Reader {
        if !start.starts_with(MAGIC) {
            return Reader::Tar(Box::default());
        }
        // The limit is not `max_msg_size`, because a stream keeps its larger messages when an
        // update lowers `max_msg_size`.
        Reader::Entries(EntryReader::new(plan.max_message_bytes()))
    }

    fn is_complete(&self) -> bool {
        match self {
            Reader::Unknown(_) => false,
            Reader::Entries(reader) => reader.is_complete(),
            Reader::Tar(reader) => reader.is_complete(),
        }
    }

    fn memory_bytes(&self) -> u64 {
        match self {
            Reader::Unknown(_) => 0,
            Reader::Entries(reader) => reader.memory_bytes(),
            Reader::Tar(reader) => reader.memory_bytes(),
        }
    }
}

impl Unpacker {
    pub(super) fn new(plan: Plan, budget: Budget) -> Unpacker {
        let decoder = StreamDecoder::default();
        let reader = Reader::Unknown(Vec::new());
        Unpacker { plan, budget, decoder, largest_chunk: 0, reader, builder: None }
    }

    /// Takes a chunk. The caller must then call [`Unpacker::unpack`] until it returns false.
    pub(super) fn feed(&mut self, chunk: &[u8]) {
        if !self.reader.is_complete() {
            self.decoder.feed(chunk);
        }
    }

    /// Unpacks a part of the input that has arrived. Returns `false` when there is nothing more to
    /// unpack.
    pub(super) fn unpack(&mut self, now: Now) -> Result<bool, ApiError> {
        let (mut work, mut rounds) = (0, 0);
        while work < BYTES_AT_A_TIME {
            let cost = match self.take_item(now)? {
                Some(cost) => Some(cost),
                None => self.decompress()?,
            };
            let Some(cost) = cost else { break };
            work += cost;
            rounds += 1;
            jetstream_util::cpu_yield::offer_in_round(rounds);
        }

        work_counter::count(work);
        self.charge()?;
        Ok(work >= BYTES_AT_A_TIME)
    }

    /// Ends the input.
    pub(super) fn finish(self, now: Now) -> Result<CompleteStream, ApiError> {
        let Unpacker { plan, budget, reader, builder, .. } = self;
        let removals = match reader {
            Reader::Unknown(start) if start.is_empty() => return Err(failed("EOF")),
            Reader::Unknown(_) => return Err(failed("unexpected EOF")),
            Reader::Entries(reader) => reader.check_end().map(|()| None).map_err(failed)?,
            Reader::Tar(reader) => Some(reader.finish().map_err(failed)?),
        };
        builder.ok_or_else(|| failed("EOF"))?.finish(plan, budget.claim, removals, now)
    }

    /// Hands the next chunk to the reader, and returns its size.
    fn decompress(&mut self) -> Result<Option<usize>, ApiError> {
        if self.reader.is_complete() {
            return Ok(None);
        }
        self.charge()?;
        let Some(plain) = self.decoder.next_chunk().map_err(failed)? else { return Ok(None) };
        self.largest_chunk = self.largest_chunk.max(plain.len());
        self.reader.feed(&plain, &self.plan);
        Ok(Some(plain.len()))
    }

    fn charge(&mut self) -> Result<(), ApiError> {
        let buffers = (self.decoder.waiting_bytes() + self.largest_chunk) as u64;
        let stored = self.builder.as_ref().map_or(0, StreamBuilder::stored_bytes);
        let kept = self.builder.as_ref().map_or(0, StreamBuilder::memory_bytes);
        self.budget.charge(stored, buffers + self.reader.memory_bytes() + kept)
    }

    /// Adds the next item to the stream, and returns its cost within a step.
    fn take_item(&mut self, now: Now) -> Result<Option<usize>, ApiError> {
        let plan = &self.plan;
        let item = match &mut self.reader {
            Reader::Unknown(_) => None,
            Reader::Entries(reader) => reader.next_item().map_err(failed)?,
            Reader::Tar(reader) => match reader.next_item().map_err(|it| refusal(plan, &it))? {
                None => None,
                Some(TarItem::Message(message)) => Some(BackupItem::Message(message)),
                Some(TarItem::Consumer(consumer)) => Some(BackupItem::Consumer(consumer)),
                Some(TarItem::Stream(meta)) => {
                    self.builder = Some(StreamBuilder::for_tar(plan, &meta, now)?);
                    return Ok(Some(ITEM_COST));
                }
            },
        };
        let Some(item) = item else { return Ok(None) };

        let cost = match (item, &mut self.builder) {
            (BackupItem::State(state), builder) => {
                self.budget.charge(state.bytes, 0)?;
                *builder = Some(StreamBuilder::for_backup(plan, *state, now)?);
                ITEM_COST
            }
            (_, None) => return Err(failed("the backup does not begin with its stream")),
            (BackupItem::Consumer(consumer), Some(builder)) => {
                builder.add_consumer(plan, *consumer, now)?;
                CONSUMER_COST
            }
            (BackupItem::Message(message), Some(builder)) => {
                let before = builder.stored_bytes();
                builder.add_message(plan, &message, now)?;
                // A message behind a long gap takes a block of its own.
                let stored = builder.stored_bytes().saturating_sub(before) as usize;
                stored.max(ITEM_COST + message.header.len() + message.payload.len())
            }
            (BackupItem::End, Some(_)) => ITEM_COST,
        };
        Ok(Some(cost))
    }
}

/// The client's error for a tar that cannot be read.
fn refusal(plan: &Plan, error: &BackupError) -> ApiError {
    if *error == BackupError::unexpected_content() {
        return failed(format!("{error} (account={})", plan.account));
    }
    failed(error)
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::transfers::leftovers;
    use crate::shard::tests::*;
    use jetstream_store::file::archive::{ArchiveWriter, Entry};
    use jetstream_store::file::compression::StreamEncoder;
    use jetstream_util::time::Timestamp;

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
            let mut writer = ArchiveWriter::new(bench.now.wall);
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
    fn tar_archive_cannot_be_restored_under_another_stream_name() {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = Bench::with_archives(disk.clone());
        bench.with_data();
        let (_, archive) = bench.snapshot("S", "");
        let response = bench.restore("T", r#"{"config":{"name":"T"}}"#, &archive);
        assert_eq!(response["error"]["description"], "restore failed: stream names do not match");
        assert_eq!(leftovers(&disk), 0);
    }

    /// Regression test: the name in an archived consumer's metadata was used as its directory,
    /// which was removed when the consumer expired.
    #[test]
    fn consumers_of_a_file_archive_are_validated() {
        let mut bench = Bench::on(Arc::new(SimDisk::new(1)));
        bench.create("OTHER", "");
        let created = r#""Created":"2020-01-01T00:00:00Z""#;
        let oversized = format!(r#""Name":"c"{}"#, " ".repeat(8 << 20));
        for (fields, error) in [
            (r#""Name":"../../OTHER""#, "names do not match"),
            (r#""Name":"/js""#, "names do not match"),
            (r#""Name":"..""#, "names do not match"),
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
    fn tar_archive_with_unexpected_files_is_refused() {
        let mut bench = Bench::on(Arc::new(SimDisk::new(1)));
        for name in ["last-log", "obs/c/last-log", "meta.inf.tmp", "meta.key", "batches/b/meta.inf"]
        {
            let response = restore_files(&mut bench, &[(name, "_meta_")]);
            assert!(response.to_string().contains("unexpected content"), "{name}: {response}");
        }
    }
}
