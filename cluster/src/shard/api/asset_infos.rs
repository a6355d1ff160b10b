//! Answers the requests of other servers for the info or the state of a local stream or consumer.

use super::remote_consumers;
use crate::meta::convergence::Asset;
use crate::meta::convergence::asset;
use crate::shard::assets::Assets;
use crate::shard::assets::info::show_asset;
use cluster_raft::types::Index;
use cluster_replication::context::ReplicationContext;
use jetstream::shard::InfoOptions;
use jetstream_api::gojson;
use jetstream_api::message::Incoming;
use serde_json::Value;

/// The payload of a request for an info with [measures](jetstream_api::headers::MEASURES).
pub(crate) const WITH_MEASURES: &[u8] = br#"{"measures":true}"#;

/// Answers the meta leader's request for an asset's info, which the meta leader needs for a list.
pub(crate) fn info_requested(
    subject: &str,
    message: &Incoming,
    assets: &mut Assets,
    cx: &mut ReplicationContext<'_>,
) {
    let asset = match *subject.split('.').collect::<Vec<_>>() {
        ["$JSC", "SI", account, stream] => asset(account, stream, None),
        ["$JSC", "CI", account, stream, name] => asset(account, stream, Some(name)),
        _ => return,
    };

    let request: Value = serde_json::from_slice(&message.payload).unwrap_or_default();
    if request.get("state") == Some(&Value::Bool(true)) {
        // A Go leader asks all replicas for their state before it finishes a change of peers.
        if let Some(state) = assets.replicas_mut().complete_state(&asset, Index(1), cx) {
            let report = serde_json::json!({ "peer": cx.facts.own.to_string(), "state": state });
            cx.local().send_response(&message.reply, report.to_string().as_bytes());
        }
    } else if let Some(mut json) = info_of(&asset, message.payload == WITH_MEASURES, assets, cx) {
        if message.payload == remote_consumers::REQUEST {
            json = with_backup_fields(&json, &asset, cx).unwrap_or(json);
        }
        cx.local().send_response(&message.reply, &json);
    }
}

/// Returns the info of an asset if this server leads the asset, or has a replica of a stream
/// without a leader.
fn info_of(
    asset: &Asset,
    measures: bool,
    assets: &Assets,
    cx: &mut ReplicationContext<'_>,
) -> Option<Vec<u8>> {
    let stands_in = asset.consumer.is_none() && assets.is_leaderless_member(asset, cx);
    if !assets.serves_reads(asset, cx) && !stands_in {
        return None;
    }
    show_asset(asset, None, assets, cx);
    let stream = cx.engine.hosted(&asset.account, &asset.stream)?;
    match &asset.consumer {
        None => gojson::to_vec(&cx.with_stream(stream, |it, cx| {
            it.stream_info(InfoOptions::REPORTED.measured(measures), cx)
        })?)
        .ok(),
        Some(name) => {
            let id = cx.engine.hosted_consumer(stream, name)?;
            gojson::to_vec(&cx.with_stream(id, |it, cx| {
                it.consumer_info(id, InfoOptions::REPORTED.measured(measures), cx)
            })??)
            .ok()
        }
    }
}

/// Adds the fields that a backup needs to a consumer's info. Returns `None` for a stream.
fn with_backup_fields(info: &[u8], asset: &Asset, cx: &ReplicationContext<'_>) -> Option<Vec<u8>> {
    let stream = cx.engine.hosted(&asset.account, &asset.stream)?;
    let id = cx.engine.hosted_consumer(stream, asset.consumer.as_deref()?)?;
    let consumer = cx.engine.consumer(id)?;
    let state = Value::from(consumer.encode_for_backup(remote_consumers::MAX_ENTRIES, cx.now));
    let fields = format!(",\"stream_end\":{},\"encoded_state\":{state}}}", consumer.stream_end());
    Some([info.strip_suffix(b"}")?, fields.as_bytes()].concat())
}
