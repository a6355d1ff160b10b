//! `store list` and `store verify`.

use super::Error;
use super::report::Report;
use super::session::{Depth, OpenDirectory};
use cluster::inspect::{InspectedStream, META_LOG};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Returns a stream's row, with the fields that all tables of streams share.
pub(super) fn stream_row(stream: &mut InspectedStream<'_>, consumers: usize) -> Value {
    let place = stream.place();
    let state = stream.store().fast_state();
    let mut row = json!({
        "account": place.account,
        "stream": place.name,
        "orphan": place.orphan(),
        "replicas": stream.config().num_replicas,
        "log": stream.log(None),
        "consumers": consumers,
        "messages": state.messages,
        "live_bytes": state.bytes,
        "first_seq": state.first_seq,
        "first_time": state.first_time,
        "last_seq": state.last_seq,
        "last_time": state.last_time,
    });
    if let Some(remote) = stream.remote() {
        row["remote_blocks"] = json!(remote.blocks);
        row["remote_bytes"] = json!(remote.bytes);
        row["remote_last_seq"] = json!(remote.last_seq);
    }
    row
}

pub(super) fn list(session: &OpenDirectory<'_>, report: &mut Report) -> Result<(), Error> {
    let mut streams = Vec::new();
    let mut consumers = Vec::new();
    session.each_stream(Depth::Recover, report.findings(), |stream, findings| {
        let place = stream.place();
        let own = stream.consumers(findings);
        let mut row = stream_row(stream, own.len());
        row["disk_bytes"] = json!(findings.ok(place, stream.disk_bytes()));
        streams.push(row);

        consumers.extend(own.iter().map(|consumer| {
            json!({
                "account": place.account,
                "stream": place.name,
                "orphan": place.orphan(),
                "consumer": consumer.name,
                "delivered": consumer.state.delivered.stream,
                "ack_floor": consumer.state.ack_floor.stream,
                "ack_pending": consumer.state.pending.len(),
                "log": stream.log(Some(&consumer.name)),
            })
        }));
        Ok(())
    })?;

    let accounts = streams.chunk_by(|a, b| a["account"] == b["account"]).map(account_row).collect();
    report.add("accounts", "account streams consumers messages live_bytes disk_bytes", accounts);
    let columns = "account stream messages first_seq last_seq live_bytes disk_bytes remote_bytes \
                   log orphan";
    report.add("streams", columns, streams);
    let columns = "account stream consumer delivered ack_floor ack_pending log orphan";
    report.add("consumers", columns, consumers);
    Ok(())
}

/// Sums up the rows of one account's streams.
fn account_row(streams: &[Value]) -> Value {
    let account = streams.first().map(|stream| &stream["account"]);
    let mut row = json!({"account": account, "streams": streams.len()});
    for field in ["consumers", "messages", "live_bytes", "disk_bytes"] {
        let values = streams.iter().filter_map(|stream| stream[field].as_u64());
        row[field] = json!(values.fold(0, u64::saturating_add));
    }
    row
}

pub(super) fn verify(session: &OpenDirectory<'_>, report: &mut Report) -> Result<(), Error> {
    let inspector = session.inspector();
    let findings = report.findings();
    let mut streams = Vec::new();
    let mut replayed = BTreeSet::from([META_LOG.to_owned()]);
    session.each_stream(Depth::Verify, findings, |stream, findings| {
        let consumers = stream.consumers(findings).len();
        streams.push(stream_row(stream, consumers));
        if stream.remote().is_some() {
            let text =
                "the stubs and summaries of its remote blocks were checked, but not their objects";
            findings.note(stream.place(), text);
        }
        replayed.extend(stream.logs().into_iter().map(str::to_owned));
        Ok(())
    })?;

    let is_whole = session.source().selects_all();
    let mut logs = Vec::new();
    for group in inspector.logs() {
        let checked = if replayed.contains(group) {
            inspector.audit_log(group, findings)
        } else if is_whole {
            inspector.log(group, group, findings).and_then(|_| inspector.audit_log(group, findings))
        } else {
            continue;
        };
        findings.ok(group, checked);
        logs.push(group);
    }

    let unchecked = inspector.audit_files(&session.selected(), &logs, is_whole, findings);
    let unchecked = unchecked.into_iter().map(|((name, reason), paths)| {
        let paths: Vec<_> = paths.iter().map(|path| path.to_string_lossy()).collect();
        json!({"not_checked": name, "files": paths.len(), "reason": reason, "paths": paths})
    });
    let columns = "account stream consumers messages first_seq last_seq remote_blocks remote_bytes \
                   remote_last_seq orphan";
    report.add("streams", columns, streams);
    report.add("unchecked", "not_checked files reason", unchecked.collect());
    Ok(())
}
