//! The command `restore`.

use super::Context;
use super::choice::{Chosen, Purpose, each_point};
use super::read::{has_expired_messages, report};
use crate::arguments::RestoreArguments;
use crate::error::{Error, Result};
use crate::join;
use crate::json::{self, MAX_CONSUMER_STRUCTURE_BYTES};
use crate::nats::Client;
use crate::output::Status;
use crate::point::Point;
use crate::repository::Repository;
use crate::repository::names::PointName;
use crate::verify::TIMED_SETTINGS;
use serde_json::Value;

/// The settings by which a stream takes in messages, passes them on, or answers for another stream.
const CONNECTING_SETTINGS: [&str; 6] =
    ["subjects", "subject_transform", "republish", "mirror", "mirror_direct", "sources"];

pub(super) fn run(cx: &Context<'_>, wanted: &RestoreArguments) -> Result<Status> {
    if wanted.new_name.is_some() && cx.arguments.streams.len() != 1 {
        return Err(Error::Refused("--as needs exactly one --stream".into()));
    }
    let repository = cx.open(&wanted.choice.from)?;
    let mut client = cx.client(&wanted.server)?;
    client.stream_names()?;
    each_point(cx, &repository, &wanted.choice, Purpose::Recover, &mut |chosen| {
        let Chosen { name, mut point } = chosen;
        if let Some(new_name) = &wanted.new_name {
            detach(&mut point, new_name);
        }
        if let Some(replicas) = wanted.replicas {
            set_replicas(&mut point, replicas);
        }
        if wanted.no_placement {
            point.config.remove("placement");
        }
        restore_point(cx, &repository, &name, &point, &mut client)?;
        Ok(report(cx, &Chosen { name, point }, "restored"))
    })
}

/// Turns a point into a stream that only holds the messages, and can exist beside the original.
/// The consumers are left out, because they would deliver to the original's workers.
fn detach(point: &mut Point, name: &str) {
    for setting in CONNECTING_SETTINGS.into_iter().chain(TIMED_SETTINGS) {
        point.config.remove(setting);
    }
    if let Some(Value::Object(metadata)) = point.config.get_mut("metadata") {
        jetstream_api::remote::remove_setting(metadata);
    }
    point.config.insert("name".into(), name.into());
    point.config.insert("retention".into(), "limits".into());
    point.consumers.clear();
    point.mirrored = None;
    point.state.retain(|field, _| !matches!(&**field, "created" | "epochs" | "sources"));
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
