//! Keeps the stream shards' copies of the facts current.
//!
//! Invariant: a stream shard receives an update of the meta group's state (such as its leader)
//! before it receives the assignment changes that were applied after that update.

use super::state::Meta;
use crate::meta::Change;
use crate::meta::nodes::Nodes;
use crate::shard::commands::{Command, ShardCommand, StreamCommand};
use cluster_replication::changes::Origin;
use cluster_replication::facts::{ClusterFacts, MetaProgress, MetaView};
use cluster_replication::groups::Groups;
use jetstream::shard::ShardId;
use jetstream_util::time::Time;

/// The meta shard's link to the stream shards.
pub(crate) struct StreamShards {
    shard: ShardId,
    /// Commands that the driver has not taken yet, with the numbers of the receiving shards.
    outbox: Vec<(usize, ShardCommand)>,
    reported_nodes: Nodes,
    reported_progress: MetaProgress,
}

impl StreamShards {
    pub(crate) fn new(shard: ShardId) -> StreamShards {
        StreamShards {
            shard,
            outbox: Vec::new(),
            reported_nodes: Nodes::default(),
            reported_progress: MetaProgress::default(),
        }
    }

    pub(crate) fn take_commands(&mut self) -> Vec<(usize, ShardCommand)> {
        std::mem::take(&mut self.outbox)
    }

    fn command(&mut self, shard: usize, command: StreamCommand) {
        debug_assert!(self.shard.stream_shards().contains(&shard), "{shard} is a stream shard");
        self.outbox.push((shard, ShardCommand(Box::new(Command::ToStreams(command)))));
    }

    /// Queues `command` for every stream shard.
    pub(crate) fn command_all(&mut self, command: &StreamCommand) {
        self.shard.stream_shards().for_each(|shard| self.command(shard, command.clone()));
    }

    /// Notifies the stream shards of changes to the meta group and to the known servers.
    pub(crate) fn share(
        &mut self,
        facts: &mut ClusterFacts,
        meta: &Meta,
        groups: &mut Groups,
        now: Time,
    ) {
        if self.reported_nodes != facts.nodes {
            self.reported_nodes.clone_from(&facts.nodes);
            groups.follow_servers(&facts.nodes);
            self.command_all(&StreamCommand::Servers(facts.nodes.clone()));
        }

        let is_current = groups.raft(meta.id()).is_some_and(|raft| {
            raft.leader().is_none() || (raft.current(now) && raft.progress().1 == raft.last().index)
        });
        let view = MetaView {
            leader: meta.leader(),
            members: meta.members(groups).to_vec(),
            is_led_here: meta.leads(),
            is_leaderless: meta.is_leaderless(groups, now),
            is_current,
        };
        if facts.view != view {
            facts.view = view.clone();
            self.command_all(&StreamCommand::View(view));
        }

        if std::mem::replace(&mut self.reported_progress, facts.progress) != facts.progress {
            self.command_all(&StreamCommand::Progress(facts.progress));
        }
    }

    /// Sends assignment changes to the stream shards, each of which carries out the changes to its
    /// own streams. The caller must [share](StreamShards::share) the meta state first.
    pub(crate) fn distribute(&mut self, changes: &[Change], origin: Origin) {
        let mut parts = vec![Vec::new(); self.shard.count];
        for change in changes {
            let (account, stream) = change.stream();
            let holder = self.shard.holder_of(account, stream);
            let receivers = match change {
                Change::Stream(..) | Change::NoStream(..) => self.shard.stream_shards(),
                Change::Consumer(..) | Change::NoConsumer(..) => holder..holder + 1,
            };
            receivers.for_each(|shard| parts[shard].push(change.clone()));
        }

        for (shard, part) in parts.into_iter().enumerate().skip(self.shard.first) {
            if !part.is_empty() || origin != Origin::Log {
                self.command(shard, StreamCommand::Changes(part, origin));
            }
        }
    }
}
