//! Refuses requests for extensions that another server could not carry out.

use crate::meta::group::Group;
use crate::meta::nodes::{Implementation, Nodes, REMOTE_PROTOCOL, REOPENING_PROTOCOL};
use cluster_raft::types::PeerId;
use cluster_replication::facts::ClusterFacts;
use jetstream_api::consumer::config::extensions::{KEY_AFFINITY, KEY_TOKENS};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::remote::REMOTE_AFTER;
use jetstream_api::subjects::{Call, ConsumerCall};
use serde::Deserialize;

#[derive(Default, Deserialize)]
#[serde(default)]
struct KeySettings {
    key_affinity: Option<String>,
    key_tokens: Option<String>,
}

/// Returns the setting for keys that the body of a consumer's creation has, if any.
fn key_setting(body: &[u8]) -> Option<&'static str> {
    #[derive(Deserialize)]
    struct Config {
        metadata: KeySettings,
    }
    #[derive(Deserialize)]
    struct Body {
        config: Config,
    }

    // Most consumers have neither setting; avoid decoding their requests twice.
    memchr::memmem::find(body, b"\"key_")?;
    let settings = serde_json::from_slice::<Body>(body).ok()?.config.metadata;
    if settings.key_affinity.as_deref() == Some("true") {
        return Some(KEY_AFFINITY);
    }
    settings.key_tokens.map(|_| KEY_TOKENS)
}

/// Checks that all servers that may lead the consumer know the extension that a request uses.
///
/// A server that has not reported its version passes, unless the request `is_from_own_client`. Only
/// that server may refuse in doubt, because the leader may know more and serve the request.
///
/// # Errors
/// `10051` or `10012` with the name of a server that lacks the extension.
pub(super) fn check(
    call: &Call<'_>,
    (account, body): (&str, &[u8]),
    is_from_own_client: bool,
    facts: &ClusterFacts,
) -> Result<(), ApiError> {
    let (group, feature, kind) = match *call {
        Call::Consumer { stream, consumer, call: ConsumerCall::Redeliver } => {
            let found = facts.assignments.consumer(account, stream, consumer);
            (found.map(|it| &it.group), "redelivery", ErrorKind::StreamGeneral)
        }
        Call::ConsumerCreate { stream } | Call::ConsumerDurableCreate { stream } => {
            let Some(setting) = key_setting(body) else { return Ok(()) };
            let found = facts.assignments.stream(account, stream);
            (found.map(|it| &it.assignment.group), setting, ErrorKind::ConsumerCreate)
        }
        _ => return Ok(()),
    };
    let Some(group) = group else { return Ok(()) };

    // An application that declares its consumer must be able to start while a server is down.
    let refuses_unknown = is_from_own_client && matches!(call, Call::Consumer { .. });
    let lacks = |peer: &&PeerId| match facts.nodes.get(**peer).map(|node| node.implementation) {
        _ if **peer == facts.own => false,
        Some(Implementation::Unknown) | None => refuses_unknown,
        Some(implementation) => implementation.is_before(REOPENING_PROTOCOL),
    };
    let Some(peer) = group.peers.iter().chain(group.target(0)).find(lacks) else { return Ok(()) };
    let known =
        facts.nodes.get(*peer).map(|node| node.name.clone()).filter(|name| !name.is_empty());
    let name = known.unwrap_or_else(|| peer.to_string());
    Err(kind.with(format!(
        "{feature} needs version 0.5 on all replicas, and {name} has not reported it"
    )))
}

/// Checks that all `members` of the meta group know remote blocks. A server that does not know them
/// cannot run the stream, and as the meta leader it would neither serve the stream nor place it
/// correctly. An offline server of unknown version passes, because the mark keeps it away.
///
/// # Errors
/// `10052` with the name of a Go server, or of a server of version 0.4. `10005` with the name of a
/// server that has just connected, for which the request may wait.
pub(super) fn check_remote_versions(members: &[PeerId], nodes: &Nodes) -> Result<(), ApiError> {
    for node in members.iter().filter_map(|peer| nodes.get(*peer)) {
        let (kind, reason) = match node.implementation {
            Implementation::Go => (ErrorKind::StreamInvalidConfig, "is a Go server"),
            Implementation::Ours(..REMOTE_PROTOCOL) => {
                (ErrorKind::StreamInvalidConfig, "runs an earlier version")
            }
            Implementation::Unknown if node.online => {
                (ErrorKind::ClusterNoPeers, "has not reported its version")
            }
            Implementation::Unknown | Implementation::Ours(_) => continue,
        };
        return Err(kind.with(format!(
            "metadata {REMOTE_AFTER} needs version 0.5 on all JetStream servers, and {} {reason}",
            node.name
        )));
    }
    Ok(())
}

/// Checks that each server has `remote_storage` that has a replica of `group`, will get one, or
/// would get one back if the group's change were cancelled.
///
/// # Errors
/// `10052` with the name of a server that has not reported it.
pub(super) fn check_remote_storage(group: &Group, nodes: &Nodes) -> Result<(), ApiError> {
    let origin = group.desired.as_ref().and_then(|desired| desired.origin.as_ref());
    let former = origin.into_iter().flat_map(|origin| &origin.peers);
    let mut peers = group.peers.iter().chain(group.target(0)).chain(former).copied();
    let lacks = |peer: &PeerId| nodes.get(*peer).is_none_or(|node| !node.has_remote_storage);
    let Some(peer) = peers.find(lacks) else { return Ok(()) };
    Err(ErrorKind::StreamInvalidConfig.with(format!(
        "metadata {REMOTE_AFTER} needs remote_storage on all servers of the stream, and {} has not \
         reported it",
        nodes.names(&[peer])
    )))
}
