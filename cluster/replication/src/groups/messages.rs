//! Passes the messages of other members to a group, and sends log entries to members that catch up.

use super::Groups;
use super::MAX_ELECTION;
use super::group::Group;
use super::log_senders::ACKNOWLEDGED_BYTES;
use super::transport;
use crate::entries::stream::unpacked_len;
use bytes::Bytes;
use cluster_raft::Outgoing;
use cluster_raft::types::{
    Entry, EntryKind, Extension, ExtensionKind, LogEvent, LogRead, LogReadOutcome, PeerId,
    ReadContent,
};
use cluster_raft::{Incoming, Input};
use jetstream::shard::{GroupId, Host, Level};
use jetstream_util::time::Time;

/// The maximum decompressed size of the entries that one read for a member may return from before
/// the log's snapshot. A log keeps one block of such entries, and sending that block takes 16
/// reads.
const MAX_UNPACKED_BYTES: usize = 2 << 20;

impl Groups {
    /// Decodes a message for a group, and passes it to the group's engine.
    pub fn received(
        &mut self,
        id: GroupId,
        to: &Bytes,
        reply: &Bytes,
        payload: &Bytes,
        now: Time,
        out: &mut dyn Host,
    ) {
        let Some(group) = self.groups.get(&id) else { return };
        let mut message = match group.transport.read(&group.raft, to, reply, payload) {
            Ok(Some(message)) => message,
            Ok(None) => return,
            Err(error) => {
                let name = group.transport.name();
                let text = format!("RAFT [{name}] received a malformed message: {error}");
                return out.log(Level::Warn, &text);
            }
        };

        if let Incoming::Extension { message, shard, .. } = &mut message
            && matches!(message.kind, ExtensionKind::Quiesce | ExtensionKind::Quiesced)
        {
            *shard = self.partners.named(message.id, message.from, now);
        }

        self.follow_catch_up(id, &message, payload.len(), now, out);

        let is_entry = match &message {
            Incoming::AppendEntry { record, .. } => !record.entry.entries.is_empty(),
            _ => false,
        };
        let is_vote_request = matches!(message, Incoming::VoteRequest { .. });
        // A congested member drops the entry, and fetches it again when its disk has caught up.
        if !(is_entry && self.is_congested(id)) {
            self.step(id, Input::Message(message), now, out);
        }

        // A candidate with a less up-to-date log keeps retrying until this member campaigns. This
        // member may therefore hold an election now, without waiting for its own turn.
        let has_refused = |group: &&mut Group| group.raft.hard_state().vote.is_none();
        if is_vote_request && let Some(group) = self.groups.get_mut(&id).filter(has_refused) {
            group.elects_until = now + MAX_ELECTION;
        }
        self.send_admitted(now, out);
    }

    /// Updates catch-up flow control, as sender or as receiver, for a received message of size
    /// `bytes`.
    fn follow_catch_up(
        &mut self,
        id: GroupId,
        message: &Incoming,
        bytes: usize,
        now: Time,
        out: &mut dyn Host,
    ) {
        match message {
            Incoming::AppendEntryResponse { response, reply: Some(inbox) }
                if inbox.0.starts_with(transport::CATCH_UP_PREFIX) =>
            {
                self.senders.restart(id, response.peer);
            }
            // Count a rejection as an acknowledgement too, because a member that has lost its votes
            // sends rejections instead of confirmations.
            Incoming::AppendEntryResponse { response, .. } => {
                self.senders.acknowledge((id, response.peer), response.position.index, true, now);
            }
            Incoming::Extension { message, .. } if message.kind == ExtensionKind::Received => {
                self.senders.acknowledge((id, message.from), message.index, false, now);
            }
            Incoming::AppendEntry { record, reply: Some(to), by: Some(_) } => {
                let Some(group) = self.groups.get_mut(&id) else { return };
                let Some(leader) = group.raft.leader() else { return };
                self.senders.windows().record_received(now);
                group.unacknowledged_bytes += bytes;
                // Acknowledge a snapshot immediately, because the engine does not confirm a
                // snapshot before the next heartbeat.
                let is_snapshot =
                    record.entry.entries.first().is_some_and(|it| it.kind == EntryKind::Snapshot);
                if (group.unacknowledged_bytes < ACKNOWLEDGED_BYTES && !is_snapshot)
                    || !self.our_servers.contains(&leader)
                {
                    return;
                }

                group.unacknowledged_bytes = 0;
                let message = Extension {
                    kind: ExtensionKind::Received,
                    from: group.origin.0.id,
                    term: group.raft.hard_state().term,
                    id: 0,
                    index: record.entry.position().index,
                };
                let reply = group.raft.vote_inbox().clone();
                let message = Outgoing::Extension { to: Some(to.clone()), message, reply };
                self.work.push_record(id, group.transport.send(message, now, out));
            }
            _ => {}
        }
    }

    /// Sends the entries for which their members' windows have room.
    pub(super) fn send_admitted(&mut self, now: Time, out: &mut dyn Host) {
        while let Some((id, term, outcome)) = self.senders.take_admitted(now) {
            let Some(Group { raft, transport, .. }) = self.groups.get(&id) else { continue };
            let Some(inbox) = raft.inbox_for(&outcome.read) else { continue };
            if raft.hard_state().term != term {
                continue;
            }
            // If the inbox has no interest, the member has ended its catch-up or is gone. The bytes
            // are then not sent over any link, and are not charged to the window.
            if out.has_interest(transport.account(), &inbox.0) {
                self.senders.record_sent(id, &outcome, now);
            }
            self.step(id, Input::Log(LogEvent::Read(outcome)), now, out);
        }
    }

    /// Sends a group's held messages without waiting for a job.
    pub(super) fn send_held(&mut self, id: GroupId, out: &mut dyn Host) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        group.transport.send_held(out);
        self.work.cancel_records(id);
    }

    /// Sends a member the entries that were read for it. The few entries that a log keeps from
    /// before its snapshot may decompress to gigabytes. In that case, the member gets the snapshot
    /// instead, and fetches the messages in a paced catch-up.
    pub(super) fn send_read(
        &mut self,
        id: GroupId,
        outcome: LogReadOutcome,
        now: Time,
        out: &mut dyn Host,
    ) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        if let ReadContent::Entries(records) = &outcome.found {
            let start = group.raft.log_start().index;
            let covered = records.iter().take_while(|it| it.entry.position().index <= start);
            let entries = covered.flat_map(|record| &record.entry.entries);
            // Send the snapshot instead of entries that contain the member's own removal from the
            // meta group. A Go server that replays its removal disables its JetStream, even if the
            // server has been added again.
            let peer = outcome.read.peer;
            let disables_peer = !group.origin.0.managed
                && !self.our_servers.contains(&peer)
                && entries.clone().any(|entry| is_removal_of(peer, entry));
            let operations = entries.filter(|entry| entry.kind == EntryKind::Normal);
            let lengths = operations.filter_map(|entry| unpacked_len(&entry.data));
            if disables_peer || lengths.fold(0, usize::saturating_add) > MAX_UNPACKED_BYTES {
                // A read with an empty range returns the snapshot.
                let through = outcome.read.from.before();
                return group.log.read(LogRead { through, ..outcome.read });
            }
        }

        // The meta group bypasses flow control, because no stream may delay it.
        if !group.origin.0.managed || self.go_servers.contains(&outcome.read.peer) {
            self.step(id, Input::Log(LogEvent::Read(outcome)), now, out);
        } else if group.raft.inbox_for(&outcome.read).is_some() {
            self.senders.hold(id, group.raft.hard_state().term, outcome);
            self.send_admitted(now, out);
        }
    }
}

fn is_removal_of(peer: PeerId, entry: &Entry) -> bool {
    entry.kind == EntryKind::RemovePeer && entry.data[..] == peer.0[..]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{Recorder, log_options};
    use crate::groups::job::OpeningJob;
    use jetstream_util::time::Now;

    use cluster_raft::Config;
    use cluster_raft::types::EntryKind;

    #[test]
    fn only_a_remove_peer_entry_for_the_given_peer_counts_as_its_removal() {
        let entry = |kind: EntryKind| Entry { kind, data: "returned".into() };
        assert!(is_removal_of(PeerId(*b"returned"), &entry(EntryKind::RemovePeer)));
        assert!(!is_removal_of(PeerId(*b"returned"), &entry(EntryKind::AddPeer)));
        assert!(!is_removal_of(PeerId(*b"stranger"), &entry(EntryKind::RemovePeer)));
    }

    #[test]
    fn a_change_of_peers_reaches_a_group_whose_log_is_not_open() {
        let id = GroupId::new(1);
        let peers = [PeerId([1; 8]), PeerId([2; 8])];
        let mut groups = Groups::default();
        let opening = OpeningJob::new(id, log_options("g"), Now::ZERO);
        groups.open(id, Config::new(peers[0], 1, 1), opening);

        groups.assign(id, &peers, Time::ZERO, &mut Recorder::default());
        assert_eq!(groups.peers(id), peers);
    }
}
