//! The servers that hold an asset now, and the servers that will hold it after a change.

use super::DecodeError;
use super::json::{Fields, Object, UnknownFields, array};
use cluster_raft::types::PeerId;
use jetstream_api::config::{Placement, RetentionPolicy, StorageType};
use jetstream_util::time::DateTime;
use serde_json::Value;

/// The RAFT group of a stream or consumer. An asset with a single replica also has a `Group`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Group {
    /// The group's name.
    pub name: String,
    /// The servers that have to run the asset now.
    pub peers: Vec<PeerId>,
    /// Where the group's log is stored.
    pub storage: StorageType,
    /// The cluster of the peers.
    pub cluster: String,
    /// The preferred first leader.
    pub preferred: Option<PeerId>,
    /// Peers were added to a group with data. They wait for the data before they campaign.
    pub scale_up: bool,
    /// Servers that must not be chosen again while the group has too few peers.
    pub excluded: Vec<PeerId>,
    /// The target of a change in progress, if any.
    pub desired: Option<Box<DesiredState>>,
    /// Our extension: the moves of a stream that have not started yet, in the order in which they
    /// will run.
    pub queued_moves: Vec<PacedMove>,
    /// The JSON fields that this server does not know, which it passes on unchanged.
    pub unknown: UnknownFields,
}

/// The move of one replica in a balancing or an evacuation. A server takes part in one such move at
/// a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PacedMove {
    /// The server that the replica leaves.
    pub from: PeerId,
    /// The destination server. An evacuation chooses the destination when the move starts, and may
    /// find none.
    pub to: Option<PeerId>,
    /// The move is part of an evacuation.
    pub is_evacuation: bool,
    /// The bytes that the stream held when a balancing was planned.
    pub bytes: u64,
    /// The total number of moves queued by the request that queued this move.
    pub total: usize,
}

/// The desired state of a group.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DesiredState {
    /// Regenerated at every step, to detect stale requests.
    pub id: String,
    /// The term of the group leader that drives the change; 0 until a leader has reported its term.
    pub term: u64,
    /// The target servers or, while `scale_down` is set, the servers to choose from.
    pub peers: Vec<PeerId>,
    /// The target cluster.
    pub cluster: String,
    /// The preferred first leader.
    pub preferred: Option<PeerId>,
    /// The servers that stay have not been chosen yet.
    pub scale_down: bool,
    /// The change is a move, which blocks other changes.
    pub is_move: bool,
    /// Servers that an operator has removed. The other peers may continue without them.
    pub removed: Vec<PeerId>,
    /// The state before the first of several consecutive changes.
    pub origin: Option<Origin>,
    /// The time when the meta leader proposed this target; `None` until then. Used only in info
    /// responses.
    pub created: Option<DateTime>,
    /// Our extension: the queued move that this change carries out.
    pub paced_move: Option<PacedMove>,
    /// The JSON fields that this server does not know, which it passes on unchanged.
    pub unknown: UnknownFields,
}

/// The state to which an asset reverts when its change is cancelled.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Origin {
    /// The servers that the asset had.
    pub peers: Vec<PeerId>,
    /// The cluster that the asset was in.
    pub cluster: String,
    /// `num_replicas` of its configuration.
    pub replicas: i64,
    /// `placement` of its configuration.
    pub placement: Option<Placement>,
    /// `retention` of its configuration, if that changes too.
    pub retention: Option<RetentionPolicy>,
    pub(crate) unknown: UnknownFields,
}

/// Returns a peer id in its JSON form.
pub fn peer_text(peer: PeerId) -> String {
    String::from_utf8_lossy(&peer.0).into_owned()
}

/// The peer that a text names.
pub fn peer_of(text: &str) -> Option<PeerId> {
    text.as_bytes().try_into().ok().map(PeerId)
}

fn peers_of(fields: &mut Fields<'_>, name: &str) -> Result<Vec<PeerId>, DecodeError> {
    let texts: Vec<String> = fields.take(name)?;
    let peers = texts.iter().map(|text| {
        peer_of(text).ok_or_else(|| DecodeError(format!("{name}: {text:?} is no peer id")))
    });
    peers.collect()
}

fn optional_peer(fields: &mut Fields<'_>, name: &str) -> Result<Option<PeerId>, DecodeError> {
    let text: String = fields.take(name)?;
    if text.is_empty() {
        return Ok(None);
    }
    let peer = peer_of(&text).ok_or_else(|| DecodeError(format!("{name}: {text:?} is no peer id")));
    peer.map(Some)
}

fn texts(peers: &[PeerId]) -> Vec<String> {
    peers.iter().copied().map(peer_text).collect()
}

fn text_or_empty(peer: Option<PeerId>) -> String {
    peer.map(peer_text).unwrap_or_default()
}

impl Group {
    pub(super) fn decode(json: &[u8]) -> Result<Group, DecodeError> {
        let mut fields = Fields::of(json)?;
        Ok(Group {
            name: fields.take("name")?,
            peers: peers_of(&mut fields, "peers")?,
            storage: fields.take("store")?,
            cluster: fields.take("cluster")?,
            preferred: optional_peer(&mut fields, "preferred")?,
            scale_up: fields.take("scale_up")?,
            excluded: peers_of(&mut fields, "excluded")?,
            desired: fields.raw("desired").map(DesiredState::decode).transpose()?.map(Box::new),
            queued_moves: PacedMove::decode_all(&fields.take::<Vec<Value>>("queued_moves")?)?,
            unknown: fields.rest(),
        })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut object = Object::new();
        object
            .field("name", &self.name)
            .field("peers", &texts(&self.peers))
            .field("store", &self.storage)
            .unless_default("cluster", &self.cluster)
            .unless_default("preferred", &text_or_empty(self.preferred))
            .unless_default("scale_up", &self.scale_up)
            .unless_default("excluded", &texts(&self.excluded));
        if let Some(desired) = &self.desired {
            object.raw("desired", &desired.encode());
        }
        if !self.queued_moves.is_empty() {
            object.raw("queued_moves", &array(self.queued_moves.iter().map(PacedMove::encode)));
        }
        object.rest(&self.unknown).end()
    }

    /// Returns the balancing or evacuation move that is in progress, if any.
    pub fn paced_move(&self) -> Option<&PacedMove> {
        self.desired.as_ref()?.paced_move.as_ref()
    }

    /// Whether a server has to run the asset.
    pub fn has(&self, peer: PeerId) -> bool {
        self.peers.contains(&peer)
    }

    /// Whether a server runs the asset in both groups.
    pub fn shares_peer_with(&self, other: &Group) -> bool {
        self.peers.iter().any(|peer| other.has(*peer))
    }

    /// Whether a server runs the asset now, or will run it after the current change.
    pub fn involves(&self, peer: PeerId) -> bool {
        self.has(peer) || self.desired.as_ref().is_some_and(|desired| desired.peers.contains(&peer))
    }

    /// Returns whether the asset needs a RAFT group. A single replica needs a group while its peers
    /// are changing.
    pub fn is_replicated(&self) -> bool {
        self.peers.len() > 1 || self.desired.is_some()
    }

    /// Returns the peers after the current change. Version 2.14 lists these peers last, after the
    /// peers that leave.
    pub fn target(&self, replicas: usize) -> &[PeerId] {
        match &self.desired {
            Some(desired) => &desired.peers,
            None => self.peers.get(self.peers.len().saturating_sub(replicas)..).unwrap_or_default(),
        }
    }

    /// Returns this group with the roles that the server `own` uses in the first election, if the
    /// group adds peers to `before` without a desired state. New peers wait for the existing data,
    /// and a formerly single replica leads. A meta leader of version 2.14 does not set these roles
    /// for moves or for consumers, so an empty peer could otherwise be elected.
    pub fn with_roles_of_scale_up(&self, before: &Group, own: PeerId) -> Option<Group> {
        let grows = self.desired.is_none()
            && self.shares_peer_with(before)
            && self.peers.iter().any(|peer| !before.has(*peer));
        if !grows || (before.is_replicated() && before.has(own)) {
            return None;
        }
        let preferred = if let [only] = before.peers[..] { Some(only) } else { None };
        Some(Group { scale_up: true, preferred, ..self.clone() })
    }

    /// The preferred leader of a new log. A change in progress has its own preference.
    pub fn first_leader(&self) -> Option<PeerId> {
        self.desired.as_ref().map_or(self.preferred, |desired| desired.preferred)
    }

    /// Returns the peer from which new peers get their data. The fallback is the first peer,
    /// because new peers are listed last.
    pub fn source(&self) -> Option<PeerId> {
        self.first_leader().or(self.peers.first().copied())
    }

    /// The cluster when the current change is complete.
    pub fn target_cluster(&self) -> &str {
        self.desired.as_ref().map_or(&self.cluster, |desired| &desired.cluster)
    }
}

impl DesiredState {
    fn decode(json: &[u8]) -> Result<DesiredState, DecodeError> {
        let mut fields = Fields::of(json)?;
        Ok(DesiredState {
            id: fields.take("id")?,
            term: fields.take("term")?,
            peers: peers_of(&mut fields, "peers")?,
            cluster: fields.take("cluster")?,
            preferred: optional_peer(&mut fields, "preferred")?,
            scale_down: fields.take("scale_down")?,
            is_move: fields.take("move")?,
            removed: peers_of(&mut fields, "removed")?,
            origin: fields.raw("origin").map(Origin::decode).transpose()?,
            created: fields.take("created")?,
            paced_move: fields.raw("paced_move").map(PacedMove::decode).transpose()?,
            unknown: fields.rest(),
        })
    }

    fn encode(&self) -> Vec<u8> {
        let mut object = Object::new();
        object
            .field("id", &self.id)
            .unless_default("term", &self.term)
            .field("peers", &texts(&self.peers))
            .unless_default("cluster", &self.cluster)
            .unless_default("preferred", &text_or_empty(self.preferred))
            .unless_default("scale_down", &self.scale_down)
            .unless_default("move", &self.is_move)
            .unless_default("removed", &texts(&self.removed));
        if let Some(origin) = &self.origin {
            object.raw("origin", &origin.encode());
        }
        if let Some(paced) = &self.paced_move {
            object.raw("paced_move", &paced.encode());
        }
        object.unless_default("created", &self.created).rest(&self.unknown).end()
    }
}

impl PacedMove {
    fn decode(json: &[u8]) -> Result<PacedMove, DecodeError> {
        let mut fields = Fields::of(json)?;
        let from = optional_peer(&mut fields, "from")?;
        Ok(PacedMove {
            from: from.ok_or_else(|| DecodeError("a move names no server to leave".to_owned()))?,
            to: optional_peer(&mut fields, "to")?,
            is_evacuation: fields.take("evacuation")?,
            bytes: fields.take("bytes")?,
            total: fields.take("total")?,
        })
    }

    fn decode_all(moves: &[Value]) -> Result<Vec<PacedMove>, DecodeError> {
        moves.iter().map(|json| PacedMove::decode(json.to_string().as_bytes())).collect()
    }

    fn encode(&self) -> Vec<u8> {
        Object::new()
            .field("from", &peer_text(self.from))
            .unless_default("to", &text_or_empty(self.to))
            .unless_default("evacuation", &self.is_evacuation)
            .unless_default("bytes", &self.bytes)
            .field("total", &self.total)
            .end()
    }
}

impl Origin {
    fn decode(json: &[u8]) -> Result<Origin, DecodeError> {
        let mut fields = Fields::of(json)?;
        Ok(Origin {
            peers: peers_of(&mut fields, "peers")?,
            cluster: fields.take("cluster")?,
            replicas: fields.take("replicas")?,
            placement: fields.take("placement")?,
            retention: fields.take("retention")?,
            unknown: fields.rest(),
        })
    }

    fn encode(&self) -> Vec<u8> {
        let mut object = Object::new();
        object
            .field("peers", &texts(&self.peers))
            .unless_default("cluster", &self.cluster)
            .field("replicas", &self.replicas)
            .unless_default("placement", &self.placement)
            .unless_default("retention", &self.retention);
        object.rest(&self.unknown).end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_preserves_unknown_fields() {
        let json = br#"{"name":"S-R3F-a","peers":["aaaaaaaa","bbbbbbbb"],"store":"memory","cluster":"C","preferred":"aaaaaaaa","scale_up":true,"excluded":["cccccccc"],"desired":{"id":"i","term":7,"peers":["aaaaaaaa"],"scale_down":true,"origin":{"peers":["aaaaaaaa"],"replicas":3,"placement":{"cluster":"C"},"retention":"interest"},"created":"1970-01-01T00:00:00Z"},"later":{"a":[1]}}"#;
        let group = Group::decode(json).expect("a group");
        assert_eq!(String::from_utf8_lossy(&group.encode()), String::from_utf8_lossy(json));
        let desired = group.desired.expect("it changes");
        assert_eq!((desired.term, desired.scale_down), (7, true));
        assert_eq!(
            desired.origin.expect("it can go back").retention,
            Some(RetentionPolicy::Interest)
        );
    }

    #[test]
    fn peers_have_ids_of_eight_characters() {
        for json in [r#"{"peers":["short"]}"#, r#"{"peers":"aaaaaaaa"}"#, r#"{"preferred":"x"}"#] {
            assert!(Group::decode(json.as_bytes()).is_err(), "{json}");
        }
    }
}
