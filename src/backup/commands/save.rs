//! The command `save`: its schedule, its selection of streams, and its metric.

use super::{Context, origins, origins_first, row};
use crate::arguments::SaveArguments;
use crate::error::{Error, Result};
use crate::nats::Client;
use crate::now;
use crate::output::Status;
use crate::prune::{prune, remove_abandoned};
use crate::repository::Repository;
use crate::repository::names::{Kind, PointName, readable_stream, stream_folder};
use crate::save::{Saved, Saver};
use jetstream_util::text::friendly_bytes;
use jetstream_util::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// A run ends when the repository has failed for this many streams in a row. A stalled bucket
/// costs several timeouts for each stream.
const MAX_STORAGE_FAILURES: u32 = 3;

pub(super) fn run(cx: &Context<'_>, wanted: &SaveArguments) -> Result<Status> {
    // An error in the options ends the command, even with `--every`.
    cx.open(&wanted.to)?;
    cx.client(&wanted.server)?;
    loop {
        let (began, time) = (Instant::now(), now());
        let mut status = all_streams(cx, wanted).unwrap_or_else(|it| cx.output.cannot_run(it));
        if let Some(path) = &wanted.metrics_file {
            let good = (status == Status::Success).then_some(time);
            if let Err(error) = write_metric(path, &wanted.to, good) {
                status = cx.output.cannot_run(Error::file(path, error));
            }
        }
        let Some(interval) = wanted.every else { return Ok(status) };
        std::thread::sleep(interval.saturating_sub(began.elapsed()));
    }
}

/// Returns the streams to save. A mirror precedes its origin; otherwise the mirror could be saved
/// with messages that the origin's point lacks.
pub(super) fn selected_streams(cx: &Context<'_>, client: &mut Client) -> Result<Vec<String>> {
    let names = match &cx.arguments.streams[..] {
        [] => client.stream_names()?,
        names => names.iter().cloned().collect(),
    };
    let mut origins_by_stream = BTreeMap::new();
    let has_order = names.len() > 1;
    for name in names {
        // If the error persists, it is reported when the stream is saved.
        let config = if has_order { client.stream_config(&name).ok().flatten() } else { None };
        origins_by_stream.insert(name, origins(&config.unwrap_or_default()));
    }
    Ok(origins_first(&origins_by_stream).into_iter().rev().collect())
}

/// Saves all selected streams once. Each run reads the key and all credentials again.
fn all_streams(cx: &Context<'_>, wanted: &SaveArguments) -> Result<Status> {
    let repository = cx.open(&wanted.to)?;
    let mut client = cx.client(&wanted.server)?;
    let selects_all = cx.arguments.streams.is_empty();
    let folders = if selects_all { repository.stream_folders()? } else { Vec::new() };
    let streams = selected_streams(cx, &mut client)?;
    if streams.is_empty() {
        cx.output.warn(&wanted.to, "this account has no streams");
    }

    let mut status = Status::Success;
    let mut storage_failures = 0;
    for stream in &streams {
        let saved = save_and_prune(cx, wanted, &repository, &mut client, stream);
        let is_storage = matches!(saved, Err(Error::Storage(_)));
        storage_failures = if is_storage { storage_failures + 1 } else { 0 };
        status = status.and(match saved {
            Ok(status) => status,
            // A stream that was deleted during this run is not a failure. Confirm the deletion with
            // the list of streams, because a leader that lacks an assigned stream also replies
            // "stream not found".
            Err(error)
                if selects_all
                    && error.is_stream_not_found()
                    && client.stream_names().is_ok_and(|names| !names.contains(stream)) =>
            {
                Status::Success
            }
            Err(error) if storage_failures == MAX_STORAGE_FAILURES => return Err(error),
            Err(error) => cx.output.failed(stream, error),
        });
    }

    let present: BTreeSet<String> = streams.iter().map(|it| stream_folder(it)).collect();
    for folder in folders.iter().filter(|folder| !present.contains(*folder)) {
        if let Err(error) = record_deletion(cx, &repository, &mut client, folder) {
            cx.output.warn(readable_stream(folder).unwrap_or(folder), error);
        }
    }
    Ok(status)
}

fn save_and_prune(
    cx: &Context<'_>,
    wanted: &SaveArguments,
    repository: &Repository,
    client: &mut Client,
    stream: &str,
) -> Result<Status> {
    let chains_since = (!wanted.full).then(|| now().saturating_sub(wanted.full_every));
    let (status, saved) = once(cx, repository, client, stream, chains_since)?;
    let Some(keep) = wanted.keep else { return Ok(status) };
    let mut chains = saved.earlier_chains;
    if !chains.contains(&saved.name.chain) {
        chains.insert(0, saved.name.chain);
    }

    // This costs a listing for each chain, which an idle stream is spared until its next chain.
    let abandoned =
        if saved.is_unchanged { 0 } else { remove_abandoned(repository, &chains, now())? };
    let expired = match status {
        Status::Success => {
            prune(repository, stream, &chains, now().saturating_sub(keep), &cx.output)
        }
        _ => Ok(0),
    };
    match expired {
        Ok(expired) => {
            report_pruning(cx, repository, stream, abandoned + expired);
            Ok(status)
        }
        Err(damage @ Error::Damaged { .. }) => {
            cx.output
                .warn(stream, format!("{damage}; keeping all chains, and beginning a new chain"));
            Ok(once(cx, repository, client, stream, None)?.0)
        }
        Err(error) => Err(error),
    }
}

fn report_pruning(cx: &Context<'_>, repository: &Repository, stream: &str, chains: usize) {
    if chains == 0 {
        return;
    }
    let row = serde_json::json!({"stream": stream, "status": "pruned", "chains": chains});
    cx.output.result(format!("{stream}: removed {chains} expired chains"), row);

    let Some(kept) = repository.storage.take_kept_bytes(&stream_folder(stream)) else { return };
    let size = match kept {
        Ok(bytes) => friendly_bytes(bytes.try_into().unwrap_or(i64::MAX)),
        Err(error) => format!("an unknown size ({error})"),
    };
    let text = format!(
        "the bucket keeps this stream's removed objects as versions of {size}; \
         only a lifecycle rule for noncurrent versions frees that space"
    );
    cx.output.warn(stream, text);
}

/// Saves one stream, and reports the result.
pub(super) fn once(
    cx: &Context<'_>,
    repository: &Repository,
    client: &mut Client,
    stream: &str,
    chains_since: Option<Timestamp>,
) -> Result<(Status, Saved)> {
    repository.take_traffic();
    let saved = Saver { repository, output: &cx.output, stream, chains_since }.save(client)?;
    let (read_bytes, written_bytes) = repository.take_traffic();

    let PointName { time, messages, .. } = saved.name;
    let size = friendly_bytes(written_bytes.try_into().unwrap_or(i64::MAX));
    let (word, text, status) = match &saved.defect {
        Some(defect) => (
            "incomplete",
            format!("the point at {time} is incomplete: {defect}"),
            Status::Incomplete,
        ),
        None if saved.is_unchanged => {
            ("unchanged", format!("unchanged since {time}"), Status::Success)
        }
        None => {
            ("saved", format!("saved {messages} messages at {time}, wrote {size}"), Status::Success)
        }
    };
    let mut row = row(stream, word, &saved.name);
    row["new_chain"] = saved.begins_chain.into();
    row["received_bytes"] = saved.received_bytes.into();
    row["read_bytes"] = read_bytes.into();
    row["written_bytes"] = written_bytes.into();
    if let Some(defect) = &saved.defect {
        row["error"] = defect.as_str().into();
    }
    cx.output.result(format!("{stream}: {text}"), row);
    Ok((status, saved))
}

/// Records that a saved stream no longer exists, so that a restore of all streams leaves it out.
fn record_deletion(
    cx: &Context<'_>,
    repository: &Repository,
    client: &mut Client,
    folder: &str,
) -> Result<()> {
    let chains = repository.chains(folder)?;
    // Every later run comes here too, so first try the short listing.
    let newest = chains.first().map(|chain| repository.newest_point(chain)).transpose()?.flatten();
    if newest.is_some_and(|point| point.kind == Kind::Deleted) {
        return Ok(());
    }
    let last = repository.last_point(&chains, None, &Kind::ALL)?;
    let Some(last) = last.filter(|last| last.kind != Kind::Deleted) else { return Ok(()) };
    let point = repository.read_point(&last)?;
    let stream = point.stream();
    if client.stream_config(stream)?.is_some() {
        return Ok(());
    }

    let time = now().max(last.time.saturating_add(Duration::from_millis(1)));
    let name = PointName::new(&last.chain, time, 0, Kind::Deleted)?;
    repository.write(&name.object, b"")?;
    let text = format!("{stream}: deleted on the server; its points are kept");
    cx.output.result(text, row(stream, "deleted", &name));
    Ok(())
}

/// Writes the time of a successful run to the metrics file. After a failed run, the file keeps its
/// previous time, or is created with the time 0.
fn write_metric(path: &Path, repository: &str, good: Option<Timestamp>) -> std::io::Result<()> {
    if good.is_none() && path.try_exists()? {
        return Ok(());
    }
    let name = "nats_backup_last_success_timestamp_seconds";
    let label = repository.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    let text = format!(
        "# HELP {name} The start of the last run after which every stream had a complete, current point.\n\
         # TYPE {name} gauge\n\
         {name}{{repository=\"{label}\"}} {}\n",
        good.map_or(0, Timestamp::seconds)
    );

    let path = std::path::absolute(path)?;
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(&path))?;
    file.write_all(text.as_bytes())?;
    file.as_file().set_permissions(PermissionsExt::from_mode(0o644))?;
    file.persist(&path)?;
    Ok(())
}
