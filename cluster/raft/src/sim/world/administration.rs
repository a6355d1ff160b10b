//! The operator and the meta layer of a simulated group: they start and retire servers, and ask the
//! leader to add and remove members.
//!
//! For `_meta_` the operator keeps two rules that the engine relies on (see [`crate`]): new
//! servers join one at a time, and the group keeps two members at least.

use std::time::Duration;

use super::{SERVERS, Server, SimEvent, World, disk};
use crate::Effects;
use crate::types::PeerId;

impl World {
    /// Changes the members to the wanted servers, one at a time, as the meta layer would.
    pub(super) fn administrate(&mut self) -> Result<(), String> {
        self.after(Duration::from_millis(40), SimEvent::Administration);
        for at in 0..SERVERS {
            if !self.servers[at].was_member {
                let may_join = self.wanted.contains(&at) && !self.must_wait_to_join(at);
                if may_join || self.is_added_again(at) {
                    self.start(at)?;
                }
            } else if !self.wanted.contains(&at) && self.is_free(at) {
                // The server is removed permanently. A later member of this name starts with an
                // empty disk.
                self.stop(at, false);
                let disk = disk(&self.options, self.random.next());
                let server = &mut self.servers[at];
                server.disk = disk;
                server.was_member = false;
            }
        }

        let assigned = self.assigned();
        for at in 0..SERVERS {
            if self.servers[at].running.is_some() {
                let now = self.local(at);
                let mut effects = Effects::default();
                self.running(at).raft.assign(assigned.clone(), now, &mut effects);
                self.carry_out(at, effects)?;
            }
        }

        let leads = |at: &usize| self.servers[*at].running.as_ref().is_some_and(|it| it.leading);
        let Some(leader) = (0..SERVERS).find(leads) else { return Ok(()) };
        let members = self.running(leader).raft.members();
        let now = self.local(leader);
        let mut effects = Effects::default();
        let id = |at: &usize| self.servers[*at].id;
        let missing = self.wanted.iter().map(id).find(|id| !members.peers.contains(id));
        let wanted: Vec<PeerId> = self.wanted.iter().map(id).collect();
        let superfluous = members.peers.iter().find(|id| !wanted.contains(id));
        let managed = self.managed;
        let may_remove = managed || members.peers.len() > 2;
        let raft = &mut self.running(leader).raft;
        match (missing, superfluous) {
            (Some(id), _) if managed => raft.change(id, true, now, &mut effects),
            (_, Some(id)) if may_remove => raft.change(*id, false, now, &mut effects),
            _ => {}
        }
        self.carry_out(leader, effects)
    }

    /// Returns whether a server can be retired without any member waiting for it: no log names it
    /// as a member, and no damaged member needs its reply. Without a meta layer, an operator would
    /// have to declare the server gone.
    fn is_free(&self, at: usize) -> bool {
        let members = &self.members.1.peers;
        let waits = |server: &Server| match &server.running {
            Some(it) => {
                let damaged = !self.managed && it.raft.damaged();
                damaged || it.raft.members().peers.contains(&self.servers[at].id)
            }
            None => true,
        };
        let mut others = self.servers.iter().filter(|server| members.contains(&server.id));
        !members.contains(&self.servers[at].id) && !others.any(waits)
    }

    /// Whether a late request for catch-up has made a retired server a member of `_meta_` again. If
    /// another member is damaged, the group needs that server's vote, and the operator starts the
    /// server.
    fn is_added_again(&self, at: usize) -> bool {
        let members = self.servers.iter().filter(|it| self.members.1.peers.contains(&it.id));
        let mut running = members.flat_map(|server| &server.running);
        !self.managed && running.any(|it| it.raft.members().peers.contains(&self.servers[at].id))
    }

    /// Returns whether a new server must wait, because other servers are still forming `_meta_`, or
    /// another new server has not joined yet.
    fn must_wait_to_join(&self, at: usize) -> bool {
        let (committed, members) = &self.members;
        let is_too_early = committed.0 == 0 && !members.peers.contains(&self.servers[at].id);
        let is_joining = |server: &Server| {
            let is_new = server.running.as_ref().map_or(server.harmed, |it| it.raft.damaged());
            server.was_member && is_new && !self.members.1.peers.contains(&server.id)
        };
        !self.managed && (is_too_early || self.servers.iter().any(is_joining))
    }
}
