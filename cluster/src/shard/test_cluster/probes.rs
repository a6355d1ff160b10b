//! Operations on simulated servers that no client of the account could perform: forging log
//! entries, setting limits by tier, entering lame duck mode, and inspecting subscriptions.

use super::{ACCOUNT, SYSTEM, Subscriber, TestCluster};
use crate::shard::meta_shard::MetaServices;
use crate::shard::stream_shard::StreamServices;
use bytes::Bytes;
use cluster_raft::types::{Entry, EntryKind, PeerId};
use cluster_raft::{Effects, Raft};
use cluster_replication::replicas::Replicas;
use jetstream::shard::{AccountSpec, Target};
use jetstream_api::responses::Tiers;
use jetstream_util::time::Time;
use serde_json::Value;
use std::time::Duration;

impl TestCluster {
    /// Returns the cluster services of a running server's meta shard.
    pub(in crate::shard) fn meta_of(&self, server: usize) -> &MetaServices {
        &self.meta_shard(server).role.meta().expect("a server of a cluster").services
    }

    /// Returns the cluster services of the shard that holds the stream `S` on a running server.
    pub(in crate::shard) fn cluster_of(&self, server: usize) -> &StreamServices {
        &self.running(server).role.streams().expect("a server of a cluster").services
    }

    /// The tables of a server that have an entry for a stream, a consumer or one of their groups.
    pub(crate) fn tables_with_assets(&self, server: usize) -> Vec<String> {
        let mut found = Vec::new();
        for shard in self.shards(server).iter().skip(1) {
            let cluster = shard.role.streams().expect("a server of a cluster");
            let sizes = cluster.assets.replicas().table_sizes();
            let groups = [("awake groups", cluster.services.groups.awake().count())];
            let sizes = sizes.into_iter().chain(groups).chain(shard.engine().table_sizes());
            found.extend(sizes.filter(|(_, len)| *len > 0).map(|size| format!("{size:?}")));
        }

        for subscription in self.router.subscriptions.iter().filter(|it| it.server == server) {
            match subscription.to {
                Subscriber::Client(_) | Subscriber::Engine(super::META_SHARD, ..) => {}
                Subscriber::Engine(.., Target::Api | Target::Forwarded | Target::Fallback) => {}
                Subscriber::Engine(.., Target::Cluster)
                    if !subscription.subject.starts_with("$JSC.SYNC") => {}
                Subscriber::Engine(..) => found.push(subscription.subject.clone()),
            }
        }
        let watched = self.router.watched.iter().filter(|((at, ..), _)| *at == server);
        found.extend(watched.map(|(_, (_, subject, _))| format!("watch of {subject}")));
        let fallbacks = self.router.fallbacks.keys().filter(|(at, _)| *at == server);
        found.extend(fallbacks.map(|(_, address)| format!("fallback of {address}")));
        found
    }

    /// Returns the replicas on the shard that holds the stream `S`.
    pub(in crate::shard) fn replicas_of(&self, server: usize) -> &Replicas {
        self.running(server).role.streams().expect("a cluster").assets.replicas()
    }

    /// The members of the meta group, as a server's meta shard knows them.
    pub(crate) fn meta_members(&self, server: usize) -> &[PeerId] {
        let MetaServices { meta, groups, .. } = self.meta_of(server);
        meta.members(groups)
    }

    /// The replies that a request of the system account to the API gets within a second.
    pub(crate) fn administer(&mut self, call: &str, body: &str) -> Vec<Value> {
        let (server, reply) = (self.any(), format!("admin.{}", self.clients));
        let inbox = self.subscribe_as_system(server, &reply);
        self.publish_as_system(server, &format!("$JS.API.{call}"), &reply, body.as_bytes());
        self.run_for(Duration::from_secs(1));
        let responses = self.take(inbox);
        self.unsubscribe(inbox);
        responses
            .iter()
            .map(|response| serde_json::from_slice(&response.payload).expect("JSON"))
            .collect()
    }

    /// Drops, from now on, all messages to servers whose subjects contain one of these texts.
    /// Clients still get such messages.
    pub(crate) fn mute(&mut self, prefixes: &[&str]) {
        self.drop_nothing();
        for server in 0..self.servers() {
            prefixes.iter().for_each(|prefix| self.drop_messages(prefix, Some(server)));
        }
    }

    /// Drops the messages that wait for their delivery, except the first `kept`.
    pub(crate) fn drop_queued_after(&mut self, kept: usize) {
        self.router.queue.truncate(kept);
    }

    /// The subjects that a server subscribes to, sorted; `of_system` selects the system account
    /// instead of the clients' account.
    pub(crate) fn subjects_of(&self, server: usize, of_system: bool) -> Vec<String> {
        let own = self.router.subscriptions.iter().filter(|found| {
            found.server == server
                && matches!(found.to, Subscriber::Engine(..))
                && (found.account == SYSTEM) == of_system
        });
        let mut subjects: Vec<String> = own.map(|found| found.subject.clone()).collect();
        subjects.sort();
        subjects
    }

    /// Gives the account these limits on all running servers.
    pub(crate) fn set_tiers(&mut self, tiers: &Tiers) {
        let (name, limits) = (ACCOUNT.to_owned(), Some(tiers.clone()));
        let facts = AccountSpec {
            name,
            limits,
            is_system: false,
            asks_elsewhere: false,
            owns_cluster_traffic: false,
        };
        (0..self.servers()).for_each(|server| self.set_account(server, &facts));
    }

    /// Runs the next job of a server, if it has one.
    pub(crate) fn run_one_job(&mut self, server: usize) {
        let (shard, now) = (self.holder(server, "S"), self.true_now());
        if let Some(work) = self.member(server).next_job(now) {
            self.advance(server, super::PendingOperation::Job(shard, work));
        }
    }

    /// Puts a server into lame duck mode, and notifies the other servers as a real server does.
    pub(crate) fn drain(&mut self, server: usize) {
        self.drive_all(server, |member, now, out| _ = member.enter_lame_duck(now, out));
        let event = format!(r#"{{"name":"s{server}","id":"ID{server}"}}"#);
        self.publish_as_system(
            server,
            &format!("$SYS.SERVER.ID{server}.LAMEDUCK"),
            "",
            event.as_bytes(),
        );
        self.run_for(Duration::from_secs(1));
    }

    /// Calls the RAFT engine of the leader of a stream (`S`), a consumer (`S.c`) or the meta group
    /// (empty).
    pub(crate) fn with_leader(
        &mut self,
        asset: &str,
        call: impl FnOnce(&mut Raft, Time, &mut Effects),
    ) {
        let server = self.leading(asset);
        self.with_raft(server, asset, call);
        self.run_for(Duration::from_millis(10));
    }

    /// Makes a leader commit these operations as one entry without validation, as another
    /// implementation might.
    pub(crate) fn forge(&mut self, asset: &str, kind: EntryKind, operations: Vec<Bytes>) {
        let entries: Vec<Entry> = operations.into_iter().map(|data| Entry { kind, data }).collect();
        self.with_leader(asset, |raft, time, effects| {
            raft.propose(raft.hard_state().term, entries, time, effects).expect("it leads");
        });
    }
}
