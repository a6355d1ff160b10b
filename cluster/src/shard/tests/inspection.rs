//! Helpers that wait for a simulated cluster, and that inspect its servers. An *asset* is a stream
//! (`S`), one of its consumers (`S.c`), or the meta group (empty).

use super::script::{error_code, merged};
use super::test_cluster::TestCluster;
use crate::meta::convergence::asset;
use crate::meta::group::Group;
use crate::meta::nodes::peer_id;
use crate::shard::stream_shard::StreamShard;
use jetstream::shard::GroupId;
use jetstream_disk::Disk;
use serde_json::{Value, json};
use std::path::Path;

/// The directory of the RAFT logs.
pub(crate) const LOGS: &str = "/js/$SYS/_js_";

fn names(name: &str) -> (&str, Option<&str>) {
    name.split_once('.').map_or((name, None), |(stream, consumer)| (stream, Some(consumer)))
}

/// Returns the numbers at these paths of a reply, or 0 for a missing path. The paths are separated
/// by spaces.
pub(crate) fn figures(response: &Value, paths: &str) -> Vec<u64> {
    let at = |path| response.pointer(&format!("/{path}")).and_then(Value::as_u64).unwrap_or(0);
    paths.split(' ').map(at).collect()
}

impl TestCluster {
    /// The error code with which the creation of a stream is answered; 0 if it succeeds.
    pub(crate) fn stream_refusal(&mut self, config: Value) -> u64 {
        error_code(&self.try_stream(config))
    }

    /// The error code for the creation or update of a consumer of `S`; 0 if it succeeds.
    pub(crate) fn consumer_refusal(&mut self, name: &str, config: Value) -> u64 {
        let config = merged(json!({ "durable_name": name, "ack_policy": "explicit" }), config);
        let request = json!({ "stream_name": "S", "config": config });
        error_code(&self.call(&format!("CONSUMER.CREATE.S.{name}"), request.clone()))
    }

    /// Creates or updates a durable consumer of `S`.
    pub(crate) fn add_durable(&mut self, name: &str, config: Value) {
        assert_eq!(self.consumer_refusal(name, config), 0, "{name}\n{}", self.log());
    }

    /// The info of an asset, once it has a leader.
    pub(crate) fn info_of(&mut self, name: &str) -> Value {
        self.leading(name);
        let info = self.info(name);
        assert_eq!(error_code(&info), 0, "{info}\n{}", self.log());
        info
    }

    /// Returns the message count, the first sequence and the last sequence of a stream whose
    /// replicas are equal.
    pub(crate) fn extent(&mut self, stream: &str) -> Vec<u64> {
        self.content(stream);
        figures(&self.info_of(stream)["state"], "messages first_seq last_seq")
    }

    /// Returns a consumer's last delivery, ack floor and number of unacknowledged messages.
    pub(crate) fn progress(&mut self, consumer: &str) -> Vec<u64> {
        figures(
            &self.info_of(consumer),
            "delivered/stream_seq ack_floor/stream_seq num_ack_pending",
        )
    }

    /// The configuration of a stream with these changes.
    pub(crate) fn edited(&mut self, stream: &str, changes: Value) -> Value {
        let leader = self.leading("");
        let found = self.meta_of(leader).facts.assignments.stream("A", stream).expect("a stream");
        merged(json!(found.assignment.stream.config), changes)
    }

    /// Asks for changes of `S`, and does not wait for a reply.
    pub(crate) fn begin_edit(&mut self, changes: Value) {
        let (config, leader) = (self.edited("S", changes).to_string(), self.leading(""));
        self.publish(leader, "$JS.API.STREAM.UPDATE.S", "nobody", "", &config);
    }

    /// Changes a stream, and waits until that is complete.
    pub(crate) fn edit(&mut self, stream: &str, changes: Value) {
        self.leading("");
        self.update(stream, changes);
        self.converge();
    }

    /// Waits until no change of peers is under way, and all reachable members are healthy.
    pub(crate) fn converge(&mut self) {
        let obstacle = |cluster: &TestCluster, server: usize| {
            let streams = cluster.meta_of(server).facts.assignments.all();
            let mut groups = streams.flat_map(|stream| {
                stream
                    .consumers
                    .values()
                    .map(|found| &found.group)
                    .chain([&stream.assignment.group])
            });
            let changing = groups.find(|group| group.desired.is_some());
            changing.map(|group| format!("{group:?}")).or_else(|| cluster.health_problem(server))
        };
        let first = |cluster: &TestCluster| {
            let is_member = |server: &usize| {
                cluster.is_reachable(*server)
                    && cluster.running(*server).disabled_reason().is_none()
            };
            (0..cluster.servers())
                .filter(is_member)
                .find_map(|at| Some((at, obstacle(cluster, at)?)))
        };
        for _ in 0..60 {
            self.seconds(1);
            if first(self).is_none() {
                return;
            }
        }
        panic!("does not converge: {:?}\n{}", first(self), self.log());
    }

    /// The number of an asset's RAFT group on a server.
    pub(crate) fn group_id(&self, server: usize, name: &str) -> Option<GroupId> {
        let (member, (stream, consumer)) =
            (&self.shards(server)[self.shard_of(server, name)], names(name));
        if name.is_empty() {
            return Some(member.role.meta()?.services.meta.id());
        }
        member
            .role
            .streams()?
            .assets
            .replicas()
            .group_of(&asset("A", stream, consumer), member.engine())
    }

    /// A server's member of an asset's group.
    pub(crate) fn raft_of(&self, server: usize, name: &str) -> Option<&cluster_raft::Raft> {
        let groups = self.shards(server).get(self.shard_of(server, name))?.role.groups()?;
        groups.raft(self.group_id(server, name)?)
    }

    /// Returns how many RAFT members of streams and consumers are not quiescent, across all
    /// servers.
    pub(crate) fn awake_members(&self) -> usize {
        let shards = (0..self.servers()).flat_map(|server| self.shards(server).iter().skip(1));
        shards.filter_map(|shard| shard.role.groups()).map(|it| it.awake().count()).sum()
    }

    /// Waits until a reachable server leads an asset.
    pub(crate) fn leading(&mut self, name: &str) -> usize {
        let (stream, consumer) = names(name);
        let leads = |servers: &TestCluster, server| match name {
            "" => servers.meta_of(server).meta.leads(),
            _ => servers.shards(server).iter().any(|member| {
                let leads = |cluster: &StreamShard| {
                    cluster.assets.leads_asset(&asset("A", stream, consumer), member.engine())
                };
                member.role.streams().is_some_and(leads)
            }),
        };
        let find = |servers: &TestCluster| {
            (0..servers.servers()).find(|at| servers.is_reachable(*at) && leads(servers, *at))
        };
        self.wait_until(&format!("a leader of {name:?}"), |servers| find(servers).is_some());
        find(self).expect("a leader")
    }

    /// The group that the meta leader has assigned to an asset.
    pub(crate) fn assigned(&mut self, name: &str) -> Group {
        let (leader, (stream, consumer)) = (self.leading(""), names(name));
        let found = self.meta_of(leader).facts.assignments.stream("A", stream).expect("a stream");
        consumer.map_or(&found.assignment.group, |name| &found.consumers[name].group).clone()
    }

    /// The servers that an asset is assigned to.
    pub(crate) fn peers(&mut self, name: &str) -> Vec<usize> {
        let group = self.assigned(name);
        (0..self.servers()).filter(|server| group.has(peer_id(&format!("s{server}")))).collect()
    }

    /// The peers of an asset without its leader.
    pub(crate) fn followers(&mut self, name: &str) -> Vec<usize> {
        let leader = self.leading(name);
        self.peers(name).into_iter().filter(|peer| *peer != leader).collect()
    }

    /// Makes a server the leader of an asset.
    pub(crate) fn hand_over(&mut self, name: &str, server: usize) {
        if self.leading(name) != server {
            if name.is_empty() {
                self.make_meta_leader(server)
            } else {
                self.make_leader(name, server)
            }
        }
    }

    /// Removes a server from the peers of `S`; returns the error code.
    pub(crate) fn remove_peer(&mut self, server: usize) -> u64 {
        error_code(&self.call("STREAM.PEER.REMOVE.S", json!({ "peer": format!("s{server}") })))
    }

    /// The names of the groups whose logs are on a server's disk, without the meta group.
    pub(crate) fn stored_logs(&self, server: usize) -> Vec<String> {
        let entries = self.disk(server).list(Path::new(LOGS)).unwrap_or_default();
        entries.into_iter().map(|entry| entry.name).filter(|name| name.contains("-R")).collect()
    }

    /// Makes a snapshot replace the whole current log of a stream or of the meta group (empty), so
    /// that a server that is down gets the snapshot. A short log would otherwise be kept in
    /// addition to the snapshot.
    pub(crate) fn outdate_log(&mut self, name: &str) {
        let leader = self.leading(name);
        let first = |cluster: &TestCluster| {
            let groups = cluster.shards(leader)[cluster.shard_of(leader, name)]
                .role
                .groups()
                .expect("a cluster");
            let log = groups.log(cluster.group_id(leader, name).expect("a group"));
            log.map(|log| (log.state().first_seq, log.state().last_seq)).expect("a log")
        };
        let (last, filler) = (first(self).1, "x".repeat(60_000));
        for _ in 0..6 {
            if name.is_empty() {
                self.add_stream(
                    json!({ "name": "FILL", "num_replicas": 1, "metadata": { "x": filler } }),
                );
                self.api(leader, "STREAM.DELETE.FILL", "");
            } else {
                self.api(
                    leader,
                    &format!("STREAM.PURGE.{name}"),
                    &json!({ "filter": filler }).to_string(),
                );
            }
        }
        self.seconds(if name.is_empty() { 15 } else { 125 });
        assert!(
            first(self).0 > last.next(),
            "the log of {name:?} is still there: {:?}",
            first(self)
        );
    }

    /// The header of a message on the leader of a stream.
    pub(crate) fn header_of(&mut self, stream: &str, sequence: u64) -> String {
        let leader = self.leading(stream);
        let (log, member) = (self.log(), self.member(leader));
        let replica = member
            .engine()
            .hosted("A", stream)
            .and_then(|id| member.engine_mut().replica(id))
            .expect("a replica");
        let message = replica.store().with(|store| store.load(sequence.into())).expect("readable");
        super::script::text(
            message.unwrap_or_else(|| panic!("{sequence} is missing\n{log}")).header(),
        )
    }
}
