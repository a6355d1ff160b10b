//! Calls the RAFT engine of a group, and carries out the effects that the engine returns.

use super::Groups;
use super::event::GroupEvent;
use super::group::has_extensions;
use super::successors;
use crate::facts::ClusterFacts;
use bytes::Bytes;
use cluster_raft::types::{Index, LogWrite, PeerId};
use cluster_raft::{Effects, Event, Input, Raft};
use jetstream::shard::{GroupId, Host};
use jetstream_store::error::StoreError;
use jetstream_util::time::Time;

impl Groups {
    pub(super) fn step(&mut self, id: GroupId, input: Input, now: Time, out: &mut dyn Host) {
        self.call(id, now, out, |raft, effects| raft.step(input, now, effects));
    }

    /// Calls the engine of a group, and carries out the resulting effects. Returns `None` if the
    /// group is not open.
    pub(crate) fn call<T>(
        &mut self,
        id: GroupId,
        now: Time,
        out: &mut dyn Host,
        call: impl FnOnce(&mut Raft, &mut Effects) -> T,
    ) -> Option<T> {
        let group = self.groups.get_mut(&id)?;
        let extends = has_extensions(&self.go_servers, &group.origin.0, group.raft.members());
        group.raft.set_extensions(extends);
        let mut effects = Effects::default();
        let was_catching_up = group.raft.is_catching_up();
        if was_catching_up && let Some(leader) = group.raft.leader() {
            let received_at = self.senders.windows().received_at();
            group.raft.record_transfers(received_at, !self.go_servers.contains(&leader));
        }
        let result = call(&mut group.raft, &mut effects);
        if was_catching_up && group.uses_budget() {
            group.refills |= effects.writes.iter().any(|it| matches!(it, LogWrite::Append(_)));
        }
        self.carry_out(id, effects, now, out);
        Some(result)
    }

    pub(super) fn carry_out(
        &mut self,
        id: GroupId,
        effects: Effects,
        now: Time,
        out: &mut dyn Host,
    ) {
        let Effects { writes, reads, messages, events } = effects;
        let Some(group) = self.groups.get_mut(&id) else { return };

        // Subscribe first: a reply finds its way back through a gateway only if the request's inbox
        // already has a subscription.
        for event in &events {
            if let Event::Subscribe(inbox) = event {
                group.transport.subscribe(inbox, out);
            }
        }

        let has_work = !writes.is_empty() || !reads.is_empty();
        if !writes.is_empty() && group.crowd.is_crowded() && group.log.syncs_entries() {
            self.held.gathering.arrived();
        }
        for write in writes {
            group.unwritten_bytes += group.unapplied.record(&write);
            group.log.write(write);
        }
        group.count_memory();
        for read in reads {
            group.log.read(read);
        }

        let deadline = group.raft.deadline();
        if deadline != group.deadline {
            self.due.remove(&(group.deadline, id));
            group.deadline = deadline;
            if deadline < Time::MAX {
                self.due.insert((deadline, id));
            }
        }

        for message in messages {
            self.work.push_record(id, group.transport.send(message, now, out));
        }
        let has_new_partners = group.update_partners(id, &mut self.partners);
        if group.transport.holds_too_much(now) {
            self.send_held(id, out);
        }

        if has_work {
            self.record_work(id);
        }
        if has_work || has_new_partners || !events.is_empty() {
            self.active.insert(id);
        }
        for event in events {
            self.on_event(id, event, now, out);
        }
    }

    fn on_event(&mut self, id: GroupId, event: Event, now: Time, out: &mut dyn Host) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        let event = match event {
            Event::Committed(index) => {
                group.unapplied.commit(index);
                self.ready.insert(id);
                return;
            }
            Event::Subscribe(_) => return,
            Event::Restore(snapshot) => {
                self.ready.insert(id);
                if !group.unapplied.restore(snapshot.last.index) {
                    return;
                }
                GroupEvent::Restore(snapshot)
            }
            Event::Leading(term) => {
                group.transport.set_leads(true, out);
                GroupEvent::Leads(term)
            }
            Event::NotLeading(_) => {
                group.transport.set_leads(false, out);
                GroupEvent::Follows
            }
            Event::Leader(leader) => GroupEvent::Leader(leader),
            Event::Unsubscribe(inbox) => return group.transport.unsubscribe(&inbox, out),
            Event::Removed => GroupEvent::Removed,
            Event::Notice(notice) => GroupEvent::Notice(group.transport.name().to_owned(), notice),
            Event::Closed(reason) if group.log.failure().is_some_and(StoreError::is_passing) => {
                let name = group.transport.name();
                let text =
                    format!("RAFT [{name}] failed to write its log and will retry: {reason}");
                self.failed.retry_later(id, &text, now, out);
                return self.close_for_now(id, out);
            }
            Event::Closed(reason) => {
                if group.log.failure().is_some_and(StoreError::needs_restart) {
                    self.failed.set_broken(id);
                }
                self.failed.give_up(id);
                GroupEvent::Failed(reason)
            }
        };
        self.events.push_back((id, event));
    }

    /// Calls the RAFT engine of a group with the time `now`, and carries out the resulting effects.
    /// Returns `None` if the group is not open.
    pub fn with_raft<T>(
        &mut self,
        id: GroupId,
        now: Time,
        out: &mut dyn Host,
        call: impl FnOnce(&mut Raft, Time, &mut Effects) -> T,
    ) -> Option<T> {
        self.call(id, now, out, |raft, effects| call(raft, now, effects))
    }

    /// Steps down as the leader of a group, in favour of `successor` or else the best-ranked
    /// member. Does nothing on a follower.
    pub fn step_down(
        &mut self,
        id: GroupId,
        successor: Option<PeerId>,
        facts: &ClusterFacts,
        now: Time,
        out: &mut dyn Host,
    ) {
        let best = || {
            Some(successors::rank(id, self.raft(id)?, None, |_| false, facts, now).first()?.peer)
        };
        let successor = successor.or_else(best);
        self.call(id, now, out, |raft, effects| raft.step_down(successor, now, effects));
    }

    /// Replaces a group's log up to `index` by a snapshot.
    pub fn install_snapshot(
        &mut self,
        id: GroupId,
        index: Index,
        state: Bytes,
        now: Time,
        out: &mut dyn Host,
    ) {
        // Ignore a refusal, because a newer snapshot from the leader may have arrived meanwhile.
        self.call(id, now, out, |raft, effects| _ = raft.snapshot(index, state, effects));
    }
}
