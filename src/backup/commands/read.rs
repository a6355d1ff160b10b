//! The commands that read a repository: `list`, `verify`, `export` and `restore`.

use super::{Context, origins, origins_first, row};
use crate::arguments::{Choice, ServerArguments};
use crate::error::{Error, Result};
use crate::join;
use crate::json::{self, MAX_CONSUMER_STRUCTURE_BYTES};
use crate::nats::Client;
use crate::output::Status;
use crate::point::Point;
use crate::repository::Repository;
use crate::repository::names::{Kind, PointName, readable_stream, stream_folder};
use crate::verify::TrialServer;
use jetstream_disk::{Disk, Durability, FileName, RealDisk};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::Path;

/// The chosen restore point, and its name in the repository.
pub(super) struct Chosen {
    name: PointName,
    point: Point,
}

pub(super) fn list(cx: &Context<'_>, from: &str) -> Result<Status> {
    let repository = cx.open(from)?;
    let mut status = Status::Success;
    for (folder, label) in selected_folders(cx, &repository)? {
        let chains = repository.chains(&folder)?;
        let mut label = label;
        let mut points = Vec::new();
        if cx.arguments.streams.is_empty() {
            points.extend(repository.last_point(&chains, None, &Kind::ALL)?);
            // The folder name is not always the exact stream name, so read the name from the last
            // restore point.
            let last = repository.last_point(&chains, None, &Kind::WITH_MESSAGES)?;
            match last.map(|name| repository.read_point(&name)).transpose() {
                Ok(point) => label = point.map_or(label, |point| point.stream().to_owned()),
                Err(error) => status = cx.output.failed(&label, error),
            }
        } else {
            for chain in &chains {
                points.extend(repository.points(chain)?);
            }
            if points.is_empty() {
                status = cx.output.failed(&label, "the repository has no point of this stream");
            }
        }

        points.sort_by_key(|name| name.time);
        for name in points {
            let (time, kind, messages) = (name.time.to_string(), name.kind.name(), name.messages);
            let text = format!("{time:<30}  {kind:<10}  {messages:>12} messages  {label}");
            cx.output.result(text, row(&label, kind, &name));
        }
    }
    Ok(status)
}

pub(super) fn verify(
    cx: &Context<'_>,
    repository: &Repository,
    choice: &Choice,
    server: &mut TrialServer,
) -> Result<Status> {
    each_point(cx, repository, choice, &mut |chosen| verify_point(cx, repository, chosen, server))
}

pub(super) fn verify_point(
    cx: &Context<'_>,
    repository: &Repository,
    chosen: &Chosen,
    server: &mut TrialServer,
) -> Result<Status> {
    server.verify(repository, &chosen.name, &chosen.point, &cx.output)?;
    Ok(report(cx, chosen, "verified"))
}

/// Writes the same files as `store export`.
pub(super) fn export(cx: &Context<'_>, choice: &Choice, output: &Path) -> Result<Status> {
    let repository = cx.open(&choice.from)?;
    each_point(cx, &repository, choice, &mut |chosen| {
        let Chosen { name, point } = chosen;
        let dir = output.join(FileName::of(point.stream()));
        let failed = |error| Error::file(&dir, error);
        // The manifest is written last, so that an interrupted export does not look like a complete
        // backup.
        let manifest = dir.join("backup.json");
        if manifest.try_exists().map_err(failed)? {
            return Err(Error::file(&dir, "it has a backup already"));
        }

        RealDisk.create_dir_all(&dir).map_err(failed)?;
        let file = File::create(dir.join("stream.arc.s2")).map_err(failed)?;
        join::write_backup(&repository, name, point, &cx.output, &file, &failed)?;
        file.sync_all().map_err(failed)?;
        let state = point.restored_state().map_err(Error::refused)?;
        let text = format!("{:#}\n", json!({"config": point.config, "state": state}));
        RealDisk.write_atomic(&manifest, text.as_bytes(), Durability::Synced).map_err(failed)?;

        if has_expired_messages(point) {
            let text = "a restore drops old messages unless you raise max_age in backup.json";
            cx.output.warn(point.stream(), text);
        }
        Ok(report(cx, chosen, "exported"))
    })
}

pub(super) fn restore(
    cx: &Context<'_>,
    choice: &Choice,
    server: &ServerArguments,
    replicas: Option<u8>,
    no_placement: bool,
) -> Result<Status> {
    let repository = cx.open(&choice.from)?;
    let mut client = cx.client(server)?;
    client.stream_names()?;
    each_point(cx, &repository, choice, &mut |chosen| {
        let mut point = chosen.point.clone();
        if let Some(replicas) = replicas {
            set_replicas(&mut point, replicas);
        }
        if no_placement {
            point.config.remove("placement");
        }
        restore_point(cx, &repository, &chosen.name, &point, &mut client)?;
        Ok(report(cx, chosen, "restored"))
    })
}

fn restore_point(
    cx: &Context<'_>,
    repository: &Repository,
    name: &PointName,
    point: &Point,
    client: &mut Client,
) -> Result<()> {
    // The restore checks this too, but only after the download.
    client.require_absent(point.stream())?;
    let backup = join::spool(repository, name, point, &cx.output)?;
    let state = point.restored_state().map_err(Error::refused)?;
    let info = client.restore(&point.config, &state, &backup, &cx.output)?;

    let messages = info["state"]["messages"].as_u64().unwrap_or(0);
    if has_expired_messages(point) {
        let text =
            "max_age drops the oldest messages; to keep them, use `export` and raise max_age";
        cx.output.warn(point.stream(), text);
    } else if messages < state.messages {
        let text = format!(
            "the server reports {messages} of {} messages: others may have expired",
            state.messages
        );
        cx.output.warn(point.stream(), text);
    }
    Ok(())
}

fn set_replicas(point: &mut Point, replicas: u8) {
    let saved = point.config.insert("num_replicas".into(), replicas.into());
    // The Go server refuses a consumer with more replicas than its stream. A value of 0 makes the
    // consumer use the stream's number of replicas.
    for json in point.consumers.values_mut() {
        let Ok(mut consumer) = json::parse::<Value>(json.as_bytes(), MAX_CONSUMER_STRUCTURE_BYTES)
        else {
            continue;
        };
        if let Some(own) = consumer.pointer_mut("/config/num_replicas")
            && (Some(&*own) == saved.as_ref() || own.as_u64() > Some(replicas.into()))
        {
            *own = 0.into();
            *json = consumer.to_string();
        }
    }
}

fn has_expired_messages(point: &Point) -> bool {
    let max_age = point.config.get("max_age").and_then(Value::as_i64).unwrap_or(0);
    point.restored_state().is_ok_and(|state| {
        let age = crate::now().nanos().saturating_sub(state.first_time.nanos());
        state.messages > 0 && (1..age).contains(&max_age)
    })
}

fn report(cx: &Context<'_>, Chosen { name, point }: &Chosen, action: &str) -> Status {
    let (stream, consumers) = (point.stream(), point.consumers.len());
    if let Some(defect) = &point.defect {
        cx.output.warn(stream, format!("the point is incomplete: {defect}"));
    }
    let mut row = row(stream, action, name);
    row["consumers"] = consumers.into();
    let PointName { messages, time, .. } = name;
    let text =
        format!("{stream}: {action} {messages} messages and {consumers} consumers of {time}");
    cx.output.result(text, row);
    if point.defect.is_some() { Status::Incomplete } else { Status::Success }
}

/// The folder of each selected stream, with a name for messages.
fn selected_folders(cx: &Context<'_>, repository: &Repository) -> Result<Vec<(String, String)>> {
    if !cx.arguments.streams.is_empty() {
        return Ok(cx.arguments.streams.iter().map(|it| (stream_folder(it), it.clone())).collect());
    }
    let folders = repository.stream_folders()?;
    if folders.is_empty() {
        return Err(Error::Refused("the repository does not exist, or has no backups".into()));
    }
    let labelled =
        |folder: &String| (folder.clone(), readable_stream(folder).unwrap_or(folder).into());
    Ok(folders.iter().map(labelled).collect())
}

/// Calls `each` with the chosen point of each selected stream, origins first. Only one point is in
/// memory at a time.
fn each_point(
    cx: &Context<'_>,
    repository: &Repository,
    choice: &Choice,
    each: &mut dyn FnMut(&Chosen) -> Result<Status>,
) -> Result<Status> {
    let mut status = Status::Success;
    let mut names = BTreeMap::new();
    let mut origins_by_stream = BTreeMap::new();
    let folders = selected_folders(cx, repository)?;
    let selected = BTreeSet::from_iter(folders.iter().map(|(folder, _)| folder));
    for (folder, label) in &folders {
        match choose_in(cx, repository, choice, folder, label) {
            Ok(Some(Chosen { name, point })) => {
                names.insert(point.stream().to_owned(), name);
                // A forged configuration may name any number of origins.
                let stream = point.stream().to_owned();
                let mut origins = origins(&Value::Object(point.config));
                origins.retain(|origin| selected.contains(&stream_folder(origin)));
                origins_by_stream.insert(stream, origins);
            }
            Ok(None) => {}
            Err(error) => status = cx.output.failed(label, error),
        }
    }
    if names.is_empty() && status == Status::Success {
        return Err(Error::Refused("no stream existed at that time: use --at or --stream".into()));
    }

    for stream in origins_first(&origins_by_stream) {
        let Some(name) = names.remove(&stream) else { continue };
        let done = repository.read_point(&name).and_then(|point| each(&Chosen { name, point }));
        status = status.and(done.unwrap_or_else(|error| cx.output.failed(&stream, error)));
    }
    Ok(status)
}

/// Chooses a stream's restore point, and fails if the stream has none.
pub(super) fn choose(
    cx: &Context<'_>,
    repository: &Repository,
    choice: &Choice,
    stream: &str,
) -> Result<Chosen> {
    choose_in(cx, repository, choice, &stream_folder(stream), stream)?.ok_or_else(no_point)
}

/// Returns `None` for a stream that did not exist at the chosen time, unless `--stream` names it.
fn choose_in(
    cx: &Context<'_>,
    repository: &Repository,
    choice: &Choice,
    folder: &str,
    label: &str,
) -> Result<Option<Chosen>> {
    let is_named = !cx.arguments.streams.is_empty();
    let chains = repository.chains(folder)?;
    let Some(last) = repository.last_point(&chains, choice.at, &Kind::ALL)? else {
        if is_named {
            return Err(no_point());
        }
        cx.output.warn(label, format!("left out: {}", no_point()));
        return Ok(None);
    };
    if last.kind == Kind::Deleted && !is_named {
        // Read the object to verify that the deletion marker is genuine.
        repository.read(&last.object)?;
        let text = format!(
            "{label}: left out, because it was deleted before {}; --stream selects it",
            last.time
        );
        cx.output.result(text, row(label, "deleted", &last));
        return Ok(None);
    }

    let kinds = if choice.allow_incomplete { &Kind::WITH_MESSAGES[..] } else { &[Kind::Complete] };
    let name = if kinds.contains(&last.kind) {
        last
    } else {
        let advice = "it has only incomplete points up to that time; see --allow-incomplete";
        let name = repository.last_point(&chains, choice.at, kinds)?;
        let name = name.ok_or_else(|| Error::Refused(advice.into()))?;
        if last.kind == Kind::Incomplete {
            let text = format!(
                "the points after {} are incomplete, and only --allow-incomplete uses them",
                name.time
            );
            cx.output.warn(label, text);
        }
        name
    };
    Ok(Some(Chosen { point: repository.read_point(&name)?, name }))
}

fn no_point() -> Error {
    Error::Refused("the repository has no point of this stream up to that time".into())
}
