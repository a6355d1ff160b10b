//! The client's part in a snapshot and a restore.

use super::wire::Wire;
use crate::programs::Fields;
use serde_json::{Value, json};
use std::io;
use std::time::{Duration, Instant};

/// Takes a snapshot of a stream, deletes the stream and restores it. Returns the replies.
pub fn round_trip(client: &mut Wire, stream: &str, options: &Fields) -> io::Result<Value> {
    let mut options = options.clone();
    options.entry("deliver_subject").or_insert(json!("archive"));
    client.send("SUB archive archive")?;
    let subject = format!("$JS.API.STREAM.SNAPSHOT.{stream}");
    let snapshot = client.request(&subject, json!(options).to_string())?;
    if !snapshot["config"].is_object() {
        return Ok(snapshot);
    }
    let archive = download(client)?;
    client.request(&format!("$JS.API.STREAM.DELETE.{stream}"), "")?;

    let request = json!({"config": snapshot["config"], "state": snapshot["state"]});
    let restore =
        client.request(&format!("$JS.API.STREAM.RESTORE.{stream}"), request.to_string())?;
    let Some(subject) = restore["deliver_subject"].as_str().filter(|it| !it.is_empty()) else {
        return Ok(restore);
    };
    client.request(subject, archive)?;
    Ok(json!({"snapshot": snapshot, "restored": client.request(subject, "")?}))
}

fn download(client: &mut Wire) -> io::Result<Vec<u8>> {
    let deadline = Instant::now() + Duration::from_secs(30);
    let mut archive = Vec::new();
    while let Some(chunk) = client.take("archive", deadline)? {
        if chunk.payload.is_empty() {
            return Ok(archive);
        }
        if !chunk.reply.is_empty() {
            client.publish(&chunk.reply, "", "", b"")?;
        }
        archive.extend(chunk.payload);
    }
    Err(io::Error::other("a snapshot did not end"))
}
