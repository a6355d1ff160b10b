//! The group's membership at every index of the log.
//!
//! A change counts from the moment when its entry is stored, committed or not, and is undone when
//! the entry is truncated. Snapshots and `peers.idx` hold the members as of a committed entry.

use super::types::{Entry, EntryKind, Index, PeerId, PeerState};

pub(super) struct Members {
    /// The members at the start of the log.
    base: PeerState,
    /// The log's entries that change members, oldest first.
    changes: Vec<(Index, Entry)>,
    current: PeerState,
}

impl Members {
    pub(super) fn new(base: PeerState, changes: Vec<(Index, Entry)>) -> Members {
        let mut members = Members { current: base.clone(), base, changes };
        members.current = members.at(Index(u64::MAX));
        members
    }

    /// The current members, including uncommitted changes.
    pub(super) fn current(&self) -> &PeerState {
        &self.current
    }

    pub(super) fn contains(&self, peer: PeerId) -> bool {
        self.current.peers.contains(&peer)
    }

    /// Whether `peer` is a member, or the log has its removal.
    pub(super) fn accounts_for(&self, peer: PeerId) -> bool {
        let removes =
            |change: &Entry| change.kind == EntryKind::RemovePeer && peer_of(change) == Some(peer);
        self.contains(peer) || self.changes.iter().any(|(_, change)| removes(change))
    }

    /// How many members make a majority.
    pub(super) fn majority(&self) -> usize {
        self.current.cluster_size as usize / 2 + 1
    }

    /// Returns whether members may exist whose ids are not known yet, which is the case before the
    /// first leader of a new group.
    pub(super) fn incomplete(&self) -> bool {
        self.current.peers.len() < self.current.cluster_size as usize
    }

    /// The members as of an entry.
    pub(super) fn at(&self, index: Index) -> PeerState {
        let mut state = self.base.clone();
        for (_, change) in self.changes.iter().take_while(|(at, _)| *at <= index) {
            apply(&mut state, change);
        }
        state
    }

    /// Whether a change after this entry is in the log.
    pub(super) fn changed_after(&self, index: Index) -> bool {
        self.changes.last().is_some_and(|(at, _)| *at > index)
    }

    /// Returns the member that the log's last change adds, if that change comes after `index`.
    pub(super) fn added_after(&self, index: Index) -> Option<PeerId> {
        let (at, change) = self.changes.last()?;
        if *at > index && change.kind == EntryKind::AddPeer { peer_of(change) } else { None }
    }

    /// Whether an entry after `from`, up to and including `to`, changes the membership.
    pub(super) fn changed_between(&self, from: Index, to: Index) -> bool {
        self.changes.iter().any(|(at, _)| *at > from && *at <= to)
    }

    /// The index at which `peer` last joined, unless it has been removed since.
    pub(super) fn added_at(&self, peer: PeerId) -> Option<Index> {
        let mut state = self.base.clone();
        let mut added = None;
        for (at, change) in &self.changes {
            let before = state.peers.contains(&peer);
            apply(&mut state, change);
            match (before, state.peers.contains(&peer)) {
                (false, true) => added = Some(*at),
                (true, false) => added = None,
                _ => {}
            }
        }
        added
    }

    pub(super) fn stored(&mut self, index: Index, entries: &[Entry]) {
        for change in entries.iter().filter(|entry| entry.kind.is_membership()) {
            apply(&mut self.current, change);
            self.changes.push((index, change.clone()));
        }
    }

    pub(super) fn truncate(&mut self, end: Index) {
        if self.changed_after(end) {
            self.changes.retain(|(at, _)| *at <= end);
            self.current = self.at(end);
        }
    }

    pub(super) fn compact(&mut self, end: Index) {
        self.base = self.at(end);
        self.changes.retain(|(at, _)| *at > end);
    }

    pub(super) fn replace(&mut self, state: PeerState) {
        self.changes.clear();
        self.base = state.clone();
        self.current = state;
    }

    /// Removes `peers` without a log entry, and drops every change after `committed` that concerns
    /// one of these peers or removes `own`. If no member is left, `own` becomes the only member.
    pub(super) fn evict(&mut self, peers: &[PeerId], own: PeerId, committed: Index) {
        self.changes.retain(|(at, change)| {
            let about = peer_of(change);
            let removes_own = about == Some(own) && change.kind == EntryKind::RemovePeer;
            *at <= committed || (!removes_own && about.is_none_or(|peer| !peers.contains(&peer)))
        });
        let mut state = self.at(Index(u64::MAX));
        state.peers.retain(|peer| !peers.contains(peer));
        if state.peers.is_empty() {
            state.peers.push(own);
        }
        state.cluster_size = state.peers.len() as u32;
        self.replace(state);
    }
}

/// The member that an entry adds or removes.
pub(super) fn peer_of(entry: &Entry) -> Option<PeerId> {
    match entry.kind {
        EntryKind::AddPeer | EntryKind::RemovePeer | EntryKind::LeaderTransfer => {
            entry.data.as_ref().try_into().ok().map(PeerId)
        }
        _ => None,
    }
}

fn apply(state: &mut PeerState, change: &Entry) {
    let known = state.peers.len();
    let unknown = (state.cluster_size as usize).saturating_sub(known);
    match (change.kind, peer_of(change)) {
        (EntryKind::AddPeer, Some(peer)) if !state.peers.contains(&peer) => {
            // If some members are still unknown, the new peer is one of them.
            state.peers.push(peer);
            state.cluster_size = (known + unknown.max(1)) as u32;
        }
        (EntryKind::RemovePeer, Some(peer)) if state.peers.contains(&peer) => {
            state.peers.retain(|member| *member != peer);
            state.cluster_size = (known + unknown).saturating_sub(1) as u32;
        }
        (EntryKind::PeerState, _) => {
            if let Ok(replaced) = PeerState::decode(&change.data) {
                *state = replaced;
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    const A: PeerId = PeerId(*b"aaaaaaaa");
    const B: PeerId = PeerId(*b"bbbbbbbb");
    const C: PeerId = PeerId(*b"cccccccc");

    fn group(size: u32, peers: &[PeerId]) -> PeerState {
        PeerState { cluster_size: size, peers: peers.to_vec(), domain_extension: 0 }
    }

    fn change(kind: EntryKind, peer: PeerId) -> [Entry; 1] {
        [Entry { kind, data: Bytes::copy_from_slice(&peer.0) }]
    }

    #[test]
    fn truncating_the_log_undoes_a_membership_change() {
        let mut members = Members::new(group(2, &[A, B]), Vec::new());
        members.stored(Index(5), &change(EntryKind::AddPeer, C));
        assert_eq!(members.current(), &group(3, &[A, B, C]));
        members.truncate(Index(4));
        assert_eq!(members.current(), &group(2, &[A, B]));
        members.stored(Index(5), &change(EntryKind::RemovePeer, A));
        assert_eq!(members.current(), &group(1, &[B]));
        members.truncate(Index(4));
        assert_eq!(members.current(), &group(2, &[A, B]));
    }

    #[test]
    fn membership_at_an_index_is_preserved_by_compaction() {
        let mut members = Members::new(group(2, &[A, B]), Vec::new());
        members.stored(Index(5), &change(EntryKind::AddPeer, C));
        members.stored(Index(7), &change(EntryKind::RemovePeer, A));
        assert_eq!(members.at(Index(6)), group(3, &[A, B, C]));
        members.compact(Index(6));
        assert_eq!(members.at(Index(6)), group(3, &[A, B, C]));
        members.truncate(Index(6));
        assert_eq!(members.current(), &group(3, &[A, B, C]));
    }

    #[test]
    fn adding_a_member_that_cluster_size_already_counts_does_not_increase_cluster_size() {
        let mut members = Members::new(group(3, &[A]), Vec::new());
        members.stored(Index(1), &change(EntryKind::AddPeer, B));
        assert_eq!(members.current(), &group(3, &[A, B]));
        members.stored(Index(2), &change(EntryKind::AddPeer, C));
        members.stored(Index(3), &change(EntryKind::AddPeer, C));
        assert_eq!(members.current(), &group(3, &[A, B, C]));
    }

    #[test]
    fn replaying_changes_that_are_already_applied_changes_nothing() {
        let replayed = vec![
            (Index(1), change(EntryKind::AddPeer, C)[0].clone()),
            (Index(2), change(EntryKind::RemovePeer, C)[0].clone()),
            (Index(3), change(EntryKind::AddPeer, B)[0].clone()),
        ];
        let members = Members::new(group(2, &[A, B]), replayed);
        assert_eq!(members.current(), &group(2, &[A, B]));
    }
}
