//! `/raftz`: this server's members of RAFT groups.

use super::jetstream::running;
use super::jsz::JszError;
use crate::server::ServerServices;
use cluster::shard::{GroupReport, PeerReport};
use cluster_raft::State;
use jetstream_api::types::StreamState;
use jetstream_util::time::Timestamp;
use nats_base::format::is_default;
use parser::compat::duration::GoDuration;
use serde::Serialize;
use std::collections::BTreeMap;

/// The document: groups by account and name.
pub(crate) type Raftz = BTreeMap<String, BTreeMap<String, Group>>;

/// This server's member of one group.
#[derive(Debug, Serialize)]
pub(crate) struct Group {
    id: String,
    state: &'static str,
    size: u32,
    quorum_needed: usize,
    #[serde(skip_serializing_if = "is_default")]
    observer: bool,
    #[serde(skip_serializing_if = "is_default")]
    overrun: bool,
    committed: u64,
    applied: u64,
    #[serde(skip_serializing_if = "is_default")]
    catching_up: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    leader: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    leader_since: Option<Timestamp>,
    ever_had_leader: bool,
    term: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    voted_for: Option<String>,
    pterm: u64,
    pindex: u64,
    system_account: bool,
    traffic_account: String,
    /// The engine handles proposals, entries and responses as they arrive, so these three queues do
    /// not exist in this server.
    ipq_proposal_len: u64,
    ipq_entry_len: u64,
    ipq_resp_len: u64,
    /// Committed entries that are not applied yet.
    ipq_apply_len: u64,
    wal: StreamState,
    /// The Go server prints an empty object for any error, and tools decode that. `/healthz` has
    /// the text.
    #[serde(skip_serializing_if = "Option::is_none")]
    wal_error: Option<serde_json::Map<String, serde_json::Value>>,
    peers: BTreeMap<String, RaftzPeer>,
}

#[derive(Debug, Serialize)]
struct RaftzPeer {
    name: String,
    known: bool,
    #[serde(skip_serializing_if = "is_default")]
    last_replicated_index: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_seen: Option<String>,
}

/// The role of a member as `/raftz` and the metrics name it.
pub(crate) fn state_name(state: State) -> &'static str {
    match state {
        State::Follower => "FOLLOWER",
        State::Candidate => "CANDIDATE",
        State::Leader => "LEADER",
        State::Closed => "CLOSED",
    }
}

impl From<GroupReport> for Group {
    fn from(report: GroupReport) -> Group {
        let committed = report.committed;
        let peer = |peer: PeerReport| {
            let shown = RaftzPeer {
                name: peer.name,
                known: peer.known,
                last_replicated_index: peer.lag.map_or(0, |lag| committed.saturating_sub(lag)),
                last_seen: peer.silence.map(|silence| GoDuration(silence).to_string()),
            };
            (peer.id.to_string(), shown)
        };

        Group {
            id: report.id.to_string(),
            state: state_name(report.state),
            size: report.size,
            quorum_needed: report.quorum,
            observer: report.observer,
            overrun: report.overrun,
            committed,
            applied: report.applied,
            catching_up: report.catching_up,
            leader: report.leader.map(|leader| leader.to_string()),
            leader_since: report.leader_since,
            ever_had_leader: report.ever_had_leader,
            term: report.term,
            voted_for: report.vote.map(|vote| vote.to_string()),
            pterm: report.last_term,
            pindex: report.last_index,
            system_account: report.in_system_account,
            traffic_account: report.traffic_account,
            ipq_proposal_len: 0,
            ipq_entry_len: 0,
            ipq_resp_len: 0,
            ipq_apply_len: committed.saturating_sub(report.applied),
            wal: report.log,
            wal_error: report.log_failed.then(serde_json::Map::new),
            peers: report.peers.into_iter().map(peer).collect(),
        }
    }
}

/// Returns the groups of an account, or only the group named `group`. An empty account name selects
/// the system account, which has the meta group. Returns `None` if JetStream is not clustered.
///
/// # Errors
/// A shard does not answer.
pub(crate) fn raftz(
    server: &ServerServices,
    account: &str,
    group: &str,
) -> Result<Option<Raftz>, JszError> {
    let account = match account {
        "" => server.core().system_account().map(|system| system.name.clone()),
        name => Some(name.to_owned()),
    };
    let (Some(account), Some(handle)) = (account, running(server)) else { return Ok(None) };

    let group = group.to_owned();
    let replies = handle.call_all(move |member, now, _| {
        member.group_reports(
            |asset, name| asset.account == account && (group.is_empty() || name == group),
            now,
        )
    });
    document_of(replies)
}

/// Joins the replies of all shards. A shard that is not clustered replies with `None`.
fn document_of(replies: Option<Vec<Option<Vec<GroupReport>>>>) -> Result<Option<Raftz>, JszError> {
    let mut document = Raftz::new();
    for reply in replies.ok_or(JszError::SilentShard)? {
        let Some(reports) = reply else { return Ok(None) };
        for report in reports {
            let groups = document.entry(report.asset.account.clone()).or_default();
            groups.insert(report.name.clone(), report.into());
        }
    }
    Ok(Some(document))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_shard_is_an_error_and_a_standalone_server_has_no_raftz_document() {
        assert!(matches!(document_of(None), Err(JszError::SilentShard)));
        assert!(matches!(document_of(Some(vec![None])), Ok(None)));
        assert!(matches!(document_of(Some(vec![Some(Vec::new())])), Ok(Some(_))));
    }
}
