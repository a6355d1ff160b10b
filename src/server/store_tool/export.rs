//! `store export`: backups in the directories that the `nats` command writes and restores.

use super::Error;
use super::arguments::ExportArguments;
use super::list::stream_row;
use super::report::Report;
use super::session::{Depth, OpenDirectory, refused};
use cluster::inspect::{InspectedStream, StreamPlace};
use indicatif::ProgressBar;
use jetstream::backup::{BackupWriter, ConsumerBackup};
use jetstream_api::types::{StreamSequence, StreamState};
use jetstream_disk::{Disk, Durability, FileName, OpenMode, RealDisk};
use jetstream_store::Store;
use jetstream_store::error::{RemoteError, StoreError, StoreResult};
use jetstream_store::filter::SubjectFilter;
use jetstream_store::frozen::FrozenMessages;
use jetstream_store::message::StoredMessage;
use jetstream_util::time::Now;
use serde_json::json;
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, OnceLock};

const ARCHIVE: &str = "stream.arc.s2";
/// This file is written last, so that an interrupted export does not look like a complete backup.
const MANIFEST: &str = "backup.json";
const WRITE_BYTES: usize = 1 << 20;

pub(super) fn export(
    session: &OpenDirectory<'_>,
    wanted: &ExportArguments,
    report: &mut Report,
) -> Result<(), Error> {
    let selected = session.selected();
    if wanted.end.to_seq.is_some() && selected.len() > 1 {
        return Err(Error::Refused("--to-seq needs one stream: use --stream and --account".into()));
    }
    for place in selected {
        check_target(&target(&wanted.output, place), session.dir())?;
    }

    let now = session.inspector().now();
    let mut rows = Vec::new();
    session.each_stream(Depth::Verify, report.findings(), |stream, findings| {
        let last = wanted.end.in_store(stream.store())?;
        cut(stream.store(), last, Now::from_wall(now))?;
        let consumers = stream.consumers(findings);
        let dir = target(&wanted.output, stream.place());
        let written = write_backup(stream, consumers.clone(), &dir, session);
        if let (Err(Error::Unreadable(_)), Some(remote)) = (&written, stream.remote()) {
            // The verification has read no object, so that sound ones are downloaded only once.
            find_losses(stream.store(), remote.last_seq.into())?;
            write_backup(stream, consumers.clone(), &dir, session)?;
        } else {
            written?;
        }
        let mut row = stream_row(stream, consumers.len());
        row["backup"] = json!(dir.to_string_lossy());
        rows.push(row);

        let max_age = stream.config().max_age;
        let state = stream.store().fast_state();
        let age = now.nanos().saturating_sub(state.first_time.nanos());
        if state.messages > 0 && (1..age).contains(&max_age) {
            let text =
                format!("a restore drops old messages unless you raise max_age in {MANIFEST}");
            findings.note(stream.place(), text);
        }
        Ok(())
    })?;
    report.add("streams", "account stream consumers messages first_seq last_seq backup", rows);
    Ok(())
}

/// Returns the directory for a stream's backup. Orphans go to a separate directory, so that an
/// account can be restored as a whole.
fn target(output: &Path, place: &StreamPlace) -> PathBuf {
    match place.orphan() {
        Some(orphan) => output.join("orphans").join(orphan),
        None => output.join(FileName::of(&place.account)).join(FileName::of(&place.name)),
    }
}

/// Fails if the export would overwrite a backup, or write into the store directory by any path.
fn check_target(dir: &Path, store_dir: &Path) -> Result<(), Error> {
    let absolute = std::path::absolute(dir)?;
    let existing = absolute.ancestors().find(|above| above.exists()).unwrap_or(&absolute);
    let mut missing = absolute.components().skip(existing.components().count());
    if missing.any(|part| part == Component::ParentDir) {
        Err(refused(dir, "`..` follows a directory that does not exist"))
    } else if existing.canonicalize()?.starts_with(store_dir) {
        Err(refused(dir, "it is inside the store directory"))
    } else if dir.join(MANIFEST).try_exists()? {
        Err(refused(dir, "it has a backup already"))
    } else {
        Ok(())
    }
}

/// Removes the messages after `last`.
fn cut(store: &mut dyn Store, last: StreamSequence, now: Now) -> StoreResult<()> {
    let state = store.fast_state();
    if last >= state.last_seq {
        return Ok(());
    }
    if last >= state.first_seq || last.is_zero() {
        return store.truncate(last, now);
    }
    store.truncate(StreamSequence::ZERO, now)?;
    store.compact(last.next()).map(drop)
}

/// Reads the messages up to `last`, which makes the store give up those that are damaged.
fn find_losses(store: &mut dyn Store, last: StreamSequence) -> StoreResult<()> {
    let mut next = StreamSequence::ZERO;
    while next <= last
        && let Some(message) = store.load_next(&SubjectFilter::All, next)?.found()
    {
        next = message.sequence().next();
    }
    Ok(())
}

fn write_backup(
    stream: &mut InspectedStream<'_>,
    mut consumers: Vec<ConsumerBackup>,
    dir: &Path,
    session: &OpenDirectory<'_>,
) -> Result<(), Error> {
    // Let these consumers inherit the stream's replica count. Otherwise the stream could not be
    // restored with fewer replicas.
    let replicas = stream.config().num_replicas;
    for consumer in &mut consumers {
        if replicas > 1 && consumer.config.num_replicas == replicas {
            consumer.config.num_replicas = 0;
        }
    }

    let mut frozen = stream.freeze()?;
    let state = StreamState { consumers: consumers.len() as u64, ..frozen.state.clone() };
    let bar = session.bar().clone();
    bar.set_message("writing");
    bar.set_position(0);
    bar.set_length(state.messages);
    let outage = Arc::new(OnceLock::new());
    frozen.messages =
        Box::new(CountedMessages { messages: frozen.messages, bar, outage: outage.clone() });
    let mut archive =
        BackupWriter::new(frozen, consumers, stream.created(), session.inspector().now())
            .with_import_records(&stream.place().account, stream.config());

    let failed = |error| refused(dir, error);
    RealDisk.create_dir_all(dir).map_err(failed)?;
    let file = RealDisk.open(&dir.join(ARCHIVE), OpenMode::CreateTruncate).map_err(failed)?;
    let mut buffer = vec![0; WRITE_BYTES];
    let mut offset = 0;
    let unreadable = |error: io::Error| match outage.get() {
        Some(cause) => Error::Remote(cause.clone()),
        None => Error::Unreadable(error.into()),
    };
    while let len @ 1.. = archive.read(&mut buffer).map_err(unreadable)? {
        file.write_at(&buffer[..len], offset).map_err(failed)?;
        offset += len as u64;
    }
    file.sync_data().map_err(failed)?;

    let config = jetstream_api::remote::for_backup(stream.config().clone());
    let config = serde_json::to_value(config).map_err(|it| Error::Unreadable(it.into()))?;
    let manifest = format!("{:#}\n", json!({"config": config, "state": state}));
    RealDisk
        .write_atomic(&dir.join(MANIFEST), manifest.as_bytes(), Durability::Synced)
        .map_err(failed)
}

/// Moves the progress bar with each message.
struct CountedMessages {
    messages: Box<dyn FrozenMessages>,
    bar: ProgressBar,
    /// Why remote storage has failed. The archive passes on only the text of an error.
    outage: Arc<OnceLock<RemoteError>>,
}

impl FrozenMessages for CountedMessages {
    fn next_message(&mut self) -> StoreResult<Option<StoredMessage>> {
        self.bar.inc(1);
        let next = self.messages.next_message();
        if let Err(StoreError::Remote(error)) = &next {
            self.outage.get_or_init(|| error.clone());
        }
        next
    }
}
