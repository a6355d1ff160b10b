//! `--recover`: performs the startup recovery that a Go server cannot do, without serving clients
//! or contacting peers.

use super::clock::now;
use super::inspection::inspect;
use super::settings::{self, StoreDir};
use super::worker::SystemRandom;
use super::{StartError, store_lock};
use cluster::inspect::{Entries, Findings, InspectedStream};
use cluster_raft::storage::StoredLogs;
use jetstream_disk::{Disk, JournaledDisk, RealDisk};
use nats_base::config::options::Options;
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// Replays the journal into the files, syncs them, removes the journal, brings each consumer's
/// `o.dat` up to date, finishes interrupted rollups, and verifies the RAFT logs and the streams. Records the actions in `report`.
/// The recovery can safely be interrupted and repeated.
///
/// # Errors
/// The directory is missing, in use or not writable, the key is wrong, anything is damaged, or a Go
/// server would skip held messages, rewind a consumer, undo a purge or keep a stream offline.
pub fn recover_store(options: &Options, report: &mut Vec<String>) -> Result<(), StartError> {
    settings::check(options)?;
    let (StoreDir::Lasting(dir) | StoreDir::Temporary(dir)) = settings::store_dir(options);
    let failed = |error: &dyn Display| StartError(format!("could not recover {dir:?}: {error}"));
    RealDisk.list(&dir).map_err(|error| failed(&error))?;
    let _lock = store_lock::take(&dir, |warning| report.push(warning))?;

    let logs = StoredLogs {
        disk: Arc::new(JournaledDisk::new(Arc::new(RealDisk), dir.clone())),
        store_dir: dir.clone(),
        keys: settings::keys(&options.jetstream),
        secrets: Arc::new(|| Box::new(SystemRandom)),
    };
    let lines = cluster::recover_store(&logs).map_err(|error| failed(&error))?;
    report.extend(lines.into_iter().map(|(_, text)| text));
    if logs.disk.journal().is_some_and(|journal| !journal.is_restored()) {
        return Err(failed(&"some files lack changes that only the journal has"));
    }

    let damaged = logs.verify(now(), report).map_err(|error| failed(&error))?;
    if !damaged.is_empty() {
        return Err(failed(&format!(
            "the RAFT logs {} may lack confirmed entries, which a Go server would not notice; \
             run this server until its peers have repaired them",
            damaged.join(", ")
        )));
    }

    let unmerged = merge_consumer_logs(&dir, options, report).map_err(|error| failed(&error))?;
    let uncut = cut_unfinished_batches(&dir, options, report).map_err(|error| failed(&error))?;
    let Verification { findings, marked, skipping, reopened, ahead, unpurged } =
        verify_streams(&dir, options, report).map_err(|error| failed(&error))?;
    report.extend(findings.damages().map(ToString::to_string));
    if findings.damages().next().is_some() {
        return Err(failed(
            &"streams are damaged, and a Go server may lose more of them; run this server until \
              its peers have repaired them, or save what is left with `nats-server store export`",
        ));
    }

    if !unmerged.is_empty() {
        let errors = unmerged.join("; ");
        return Err(failed(&format!("a Go server would miss changes of consumers: {errors}")));
    }

    if !marked.is_empty() {
        return Err(StartError(format!(
            "{dir:?} is recovered, but a Go server would keep the streams {} offline, which use remote \
             storage; run this server, set their metadata `remote_after=never`, and wait until \
             `--migrate` says that the recall has finished",
            marked.join(", ")
        )));
    }

    if !uncut.is_empty() {
        let errors = uncut.join("; ");
        return Err(failed(&format!("a Go server may keep a part of an atomic batch: {errors}")));
    }

    if !skipping.is_empty() {
        return Err(StartError(format!(
            "{dir:?} is recovered, but a Go server would skip the held messages of {}; run this \
             server and raise `max_deliver` to 2",
            skipping.join(", ")
        )));
    }

    if !reopened.is_empty() {
        return Err(StartError(format!(
            "{dir:?} is recovered, but a Go server would drop the requested redeliveries of {}; run \
             this server until their workers have finished them",
            reopened.join(", ")
        )));
    }

    if !ahead.is_empty() {
        return Err(StartError(format!(
            "{dir:?} is recovered, but a Go server would rewind the consumers {}, whose last \
             messages are only in RAFT logs; run this server until it is healthy, and stop it \
             cleanly",
            ahead.join(", ")
        )));
    }

    if !unpurged.is_empty() {
        return Err(StartError(format!(
            "{dir:?} is recovered, but a Go server would keep purged messages of {}; run this \
             server until it is healthy, and stop it cleanly",
            unpurged.join(", ")
        )));
    }

    report.push(format!("{dir:?} is ready for a Go server"));
    Ok(())
}

/// Moves the consumers' latest changes into `o.dat`, because a Go server does not read their logs.
/// Returns the errors of the consumers for which that has failed.
fn merge_consumer_logs(
    dir: &Path,
    options: &Options,
    report: &mut Vec<String>,
) -> io::Result<Vec<String>> {
    let mut errors = Vec::new();
    // Discard the findings here, and skip streams that cannot be listed. The verification that
    // follows reports both.
    let inspector = inspect(dir, options, Entries::All, &mut Findings::default())?;
    for place in inspector.streams().filter(|place| place.set_aside.is_none()) {
        let Ok(files) = inspector.files(place) else { continue };
        let Ok(names) = files.consumer_names() else { continue };
        // Skip consumers without readable metadata. No server opens a consumer whose creation or
        // deletion was interrupted.
        for name in names.iter().filter(|name| matches!(files.consumer_meta(name), Ok(Some(_)))) {
            match files.merge_consumer_log(Arc::new(RealDisk), name) {
                Ok(true) => {}
                Ok(false) => report.push(format!(
                    "{place} > {name} has lost its latest changes, and may deliver acknowledged \
                     messages again"
                )),
                Err(error) => errors.push(format!("{place} > {name}: {error}")),
            }
        }
    }
    Ok(errors)
}

/// Removes the atomic batches that a crash has interrupted, and that a Go server cannot complete.
/// Returns the errors of the streams for which that has failed.
fn cut_unfinished_batches(
    dir: &Path,
    options: &Options,
    report: &mut Vec<String>,
) -> io::Result<Vec<String>> {
    let mut errors = Vec::new();
    // The verification that follows reports the streams without a readable configuration.
    let inspector = inspect(dir, options, Entries::All, &mut Findings::default())?;
    for place in inspector.streams().filter(|place| place.set_aside.is_none()) {
        let Ok(files) = inspector.files(place) else { continue };
        let Ok((meta, None)) = files.meta() else { continue };
        match files.cut_unfinished_batch(&RealDisk, &meta, now()) {
            Ok(false) => {}
            Ok(true) => report.push(format!("{place} has dropped an unconfirmed atomic batch")),
            Err(error) => errors.push(format!("{place}: {error}")),
        }
    }
    Ok(errors)
}

/// The result of [`verify_streams`].
struct Verification {
    findings: Findings,
    /// The streams that may have remote blocks, which a Go server does not open.
    marked: Vec<String>,
    /// The consumers with held messages that a Go server would skip.
    skipping: Vec<String>,
    /// The consumers with requested redeliveries, which a Go server would drop.
    reopened: Vec<String>,
    /// The consumers that a Go server would rewind, because a Go server opens consumers before it
    /// replays the logs.
    ahead: Vec<String>,
    /// The streams with a purge that is only in their log, and that a Go server would skip.
    unpurged: Vec<String>,
}

/// Verifies streams and consumers without repairing them, because a repair would hide the damage.
/// Finishes the interrupted rollups of sound streams, which a Go server would not do.
fn verify_streams(
    dir: &Path,
    options: &Options,
    report: &mut Vec<String>,
) -> io::Result<Verification> {
    let mut marked = Vec::new();
    let mut skipping = Vec::new();
    let mut reopened = Vec::new();
    let mut ahead = Vec::new();
    let mut unpurged = Vec::new();
    let mut findings = Findings::default();
    let inspector = inspect(dir, options, Entries::All, &mut findings)?;
    for place in inspector.streams().filter(|place| place.set_aside.is_none()) {
        let opened = InspectedStream::open(&inspector, place, Some(&|_, _| ()), &mut findings);
        if let Some(stream) = findings.ok(place, opened).flatten() {
            for consumer in stream.consumers(&mut findings) {
                if consumer.config.go_skips_held() && consumer.state.count_held() > 0 {
                    skipping.push(format!("{place} > {}", consumer.name));
                }
                if consumer.state.count_redelivered_on_request() > 0 {
                    reopened.push(format!("{place} > {}", consumer.name));
                }
                if stream.is_ahead_of_files(&consumer) {
                    ahead.push(format!("{place} > {}", consumer.name));
                }
            }
            if findings.ok(place, stream.is_marked()) == Some(true) {
                marked.push(place.to_string());
            }
            if stream.needs_purge_with_keep() {
                unpurged.push(place.to_string());
            }
            if findings.damages().next().is_none() && !stream.has_losses() {
                let removed =
                    stream.finish_rollups(Arc::new(RealDisk)).map_err(io::Error::other)?;
                if removed > 0 {
                    report.push(format!(
                        "{place}: removed {removed} messages that a rollup replaces"
                    ));
                }
            }
            stream.close(&mut findings);
        }
    }
    inspector.report_absent(&options.server_name, |_| true, &mut findings);
    inspector.finish(&mut findings);
    Ok(Verification { findings, marked, skipping, reopened, ahead, unpurged })
}
