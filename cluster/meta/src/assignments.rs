//! The replicated state of the meta group: the assignments of all streams and consumers.
//!
//! Each change is returned as a [`Change`], which the layer above applies to this server's assets.
//! During log replay at startup no changes are returned, since most are obsolete; [`recovered`]
//! returns the net result.
//!
//! [`recovered`]: Assignments::recovered

use super::DecodeError;
use super::assignment::{ConsumerAssignment, StreamAssignment};
use super::convergence::Asset;
use super::op::Op;
use super::placement::Loads;
use super::snapshot;
use jetstream::shard::CatalogView;
use jetstream_api::config::{ConsumerConfig, StreamConfig};
use jetstream_util::time::{DateTime, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A stream with its consumers.
#[derive(Clone, Debug, PartialEq)]
pub struct Stream {
    /// The stream.
    pub assignment: Arc<StreamAssignment>,
    /// The stream's consumers, by name.
    pub consumers: BTreeMap<String, Arc<ConsumerAssignment>>,
}

impl Stream {
    /// Returns the reason why the stream cannot run on this server version, if any.
    pub fn offline_reason(&self) -> Option<String> {
        if let Some(reason) = self.assignment.stream.unsupported() {
            return Some(reason.to_owned());
        }
        let consumer =
            self.consumers.values().find(|found| found.consumer.unsupported().is_some())?;
        Some(format!("stopped - unsupported consumer {:?}", consumer.name))
    }

    /// Returns the reason why a consumer of this stream cannot run on this server version, if any.
    pub fn consumer_offline_reason(&self, consumer: &ConsumerAssignment) -> Option<String> {
        let reason = consumer.consumer.unsupported().or(self.assignment.stream.unsupported());
        reason.map(str::to_owned)
    }

    /// Returns the changes that start the stream and its consumers on a server, without replying to
    /// any client.
    pub fn as_changes(&self) -> Vec<Change> {
        let mut stream = (*self.assignment).clone();
        settle_stream(&mut stream);
        let consumers = self.consumers.values().map(|consumer| {
            let mut consumer = (**consumer).clone();
            settle_consumer(&mut consumer);
            Change::Consumer(Arc::new(consumer), None)
        });
        std::iter::once(Change::Stream(Arc::new(stream), None)).chain(consumers).collect()
    }
}

type Streams = BTreeMap<String, Stream>;

/// A change to the assignments.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// A stream was assigned or updated: the new assignment and the previous one.
    Stream(Arc<StreamAssignment>, Option<Arc<StreamAssignment>>),
    /// A stream was removed; the removals of its consumers come first. The string is the reply
    /// subject, or empty.
    NoStream(Arc<StreamAssignment>, String),
    /// A consumer was assigned or updated: the new assignment and the previous one.
    Consumer(Arc<ConsumerAssignment>, Option<Arc<ConsumerAssignment>>),
    /// A consumer was removed. The string is the reply subject, or empty.
    NoConsumer(Arc<ConsumerAssignment>, String),
}

impl Change {
    /// The account and the name of the stream that the change belongs to.
    pub fn stream(&self) -> (&str, &str) {
        match self {
            Change::Stream(stream, _) | Change::NoStream(stream, _) => {
                (stream.account(), stream.name())
            }
            Change::Consumer(consumer, _) | Change::NoConsumer(consumer, _) => {
                (consumer.account(), &consumer.stream)
            }
        }
    }
}

/// All assignments. Cloning is cheap, because clones share the data.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Assignments {
    accounts: BTreeMap<String, Arc<Streams>>,
    /// Set during log replay: the streams that were removed and not recreated.
    recovering: Option<BTreeMap<(String, String), Arc<StreamAssignment>>>,
}

impl Assignments {
    /// Returns an empty set of assignments that is ready for log replay.
    pub fn recovering() -> Assignments {
        Assignments { accounts: BTreeMap::new(), recovering: Some(BTreeMap::new()) }
    }

    /// Panics unless each assignment is filed under its own names.
    pub fn check_invariants(&self) {
        for (account, streams) in &self.accounts {
            assert!(!streams.is_empty(), "the account {account} is kept without streams");
            for (name, Stream { assignment, consumers }) in streams.iter() {
                let key = (account.as_str(), name.as_str());
                assert_eq!((assignment.account(), assignment.name()), key, "a stream's key");
                for (name, consumer) in consumers {
                    assert_eq!((consumer.account(), consumer.stream.as_str()), key, "{name}");
                    assert_eq!(&consumer.name, name, "a consumer's key");
                }
            }
        }
        for (account, name) in self.recovering.iter().flat_map(BTreeMap::keys) {
            assert!(self.stream(account, name).is_none(), "{name} exists, but counts as removed");
        }
    }

    /// Whether log replay is in progress.
    pub fn is_recovering(&self) -> bool {
        self.recovering.is_some()
    }

    /// Ends the recovery and returns the existing assignments as changes. Removals come first, in
    /// case this server still has those streams. Only assets that were created after this server
    /// started keep their reply subject.
    pub fn recovered(&mut self, is_before_start: impl Fn(Timestamp) -> bool) -> Vec<Change> {
        let Some(removed) = self.recovering.take() else { return Vec::new() };
        let mut changes: Vec<Change> =
            removed.into_values().map(|gone| Change::NoStream(gone, String::new())).collect();
        for streams in self.accounts.values_mut() {
            for stream in Arc::make_mut(streams).values_mut() {
                if is_before_start(stream.assignment.created.to_timestamp()) {
                    settle_stream(Arc::make_mut(&mut stream.assignment));
                }
                changes.push(Change::Stream(stream.assignment.clone(), None));
                for consumer in stream.consumers.values_mut() {
                    if is_before_start(consumer.created.to_timestamp()) {
                        settle_consumer(Arc::make_mut(consumer));
                    }
                    changes.push(Change::Consumer(consumer.clone(), None));
                }
            }
        }
        changes
    }

    /// A stream.
    pub fn stream(&self, account: &str, name: &str) -> Option<&Stream> {
        self.accounts.get(account)?.get(name)
    }

    /// A consumer.
    pub fn consumer(
        &self,
        account: &str,
        stream: &str,
        name: &str,
    ) -> Option<&Arc<ConsumerAssignment>> {
        self.stream(account, stream)?.consumers.get(name)
    }

    /// Whether a stream is scaling down and its leader has not yet chosen the peers to keep.
    pub fn is_choosing_peers(&self, account: &str, stream: &str) -> bool {
        let desired =
            self.stream(account, stream).and_then(|it| it.assignment.group.desired.as_ref());
        desired.is_some_and(|desired| desired.scale_down)
    }

    /// Whether a stream or consumer exists.
    pub fn has(&self, asset: &Asset) -> bool {
        let stream = self.stream(&asset.account, &asset.stream);
        stream.is_some_and(|stream| {
            asset.consumer.as_ref().is_none_or(|name| stream.consumers.contains_key(name))
        })
    }

    /// The streams of an account, by name.
    pub fn streams(&self, account: &str) -> impl Iterator<Item = &Stream> {
        self.accounts.get(account).into_iter().flat_map(|streams| streams.values())
    }

    /// All streams.
    pub fn all(&self) -> impl Iterator<Item = &Stream> {
        self.accounts.values().flat_map(|streams| streams.values())
    }

    /// The streams of that name in all accounts.
    pub fn named(&self, name: &str) -> impl Iterator<Item = &Stream> {
        self.accounts.values().filter_map(move |streams| streams.get(name))
    }

    /// Returns the load that is assigned to each server. Consumers are numerous, so they are
    /// counted only if `with_consumers` is set.
    pub fn loads(&self, with_consumers: bool) -> Loads {
        let mut loads = Loads::new();
        for stream in self.all().filter(|s| s.assignment.stream.unsupported().is_none()) {
            let config = &stream.assignment.stream.config;
            let group = &stream.assignment.group;
            let joining = group.target(0).iter().filter(|peer| !group.has(**peer));
            for peer in group.peers.iter().chain(joining) {
                loads.entry(*peer).or_default().add_stream(config, group.is_replicated());
            }

            if !with_consumers {
                continue;
            }
            let groups = stream.consumers.values().map(|consumer| &consumer.group);
            for group in groups.filter(|group| group.is_replicated()) {
                for peer in &group.peers {
                    loads.entry(*peer).or_default().groups += 1;
                }
            }
        }
        loads
    }

    /// How many streams and consumers there are in an account.
    pub fn counts(&self, account: &str) -> (usize, usize) {
        let of_stream = |(streams, consumers), stream: &Stream| {
            (streams + 1, consumers + stream.consumers.len())
        };
        self.streams(account).fold((0, 0), of_stream)
    }

    /// Applies a committed operation.
    pub fn apply(&mut self, op: Op) -> Vec<Change> {
        let mut changes = Vec::new();
        match op {
            Op::AssignStream(stream) => self.set_stream(Arc::new(stream), &mut changes),
            Op::UpdateStream(stream) => {
                if self.stream(stream.account(), stream.name()).is_some() {
                    self.set_stream(Arc::new(stream), &mut changes);
                }
            }
            Op::RemoveStream(stream) => {
                let reply = stream.reply.clone();
                self.remove_stream(Arc::new(stream), reply, &mut changes);
            }
            Op::AssignConsumer(consumer) => self.set_consumer(Arc::new(consumer), &mut changes),
            Op::RemoveConsumer(consumer) => {
                self.remove_consumer(&consumer, consumer.reply.clone(), &mut changes);
            }
        }
        if self.is_recovering() { Vec::new() } else { changes }
    }

    /// Applies a change that another `Assignments` value has returned.
    pub fn follow(&mut self, change: &Change) {
        let same = &mut Vec::new();
        match change {
            Change::Stream(new, _) => self.set_stream(new.clone(), same),
            Change::NoStream(gone, _) => self.remove_stream(gone.clone(), String::new(), same),
            Change::Consumer(new, _) => self.set_consumer(new.clone(), same),
            Change::NoConsumer(gone, _) => self.remove_consumer(gone, String::new(), same),
        }
    }

    fn set_stream(&mut self, new: Arc<StreamAssignment>, changes: &mut Vec<Change>) {
        let (account, name) = (new.account().to_owned(), new.name().to_owned());
        if let Some(removed) = &mut self.recovering {
            removed.remove(&(account.clone(), name.clone()));
        }
        let streams = Arc::make_mut(self.accounts.entry(account).or_default());
        let before = match streams.get_mut(&name) {
            Some(stream) => Some(std::mem::replace(&mut stream.assignment, new.clone())),
            None => {
                let stream = Stream { assignment: new.clone(), consumers: BTreeMap::new() };
                streams.insert(name, stream);
                None
            }
        };
        changes.push(Change::Stream(new, before));
    }

    fn remove_stream(
        &mut self,
        removal: Arc<StreamAssignment>,
        reply: String,
        changes: &mut Vec<Change>,
    ) {
        let key = (removal.account().to_owned(), removal.name().to_owned());
        let found = self.accounts.get_mut(&key.0).and_then(|streams| {
            let found = Arc::make_mut(streams).remove(&key.1);
            found.map(|found| (found, streams.is_empty()))
        });
        let gone = match found {
            Some((stream, was_last)) => {
                if was_last {
                    self.accounts.remove(&key.0);
                }
                let consumers = stream.consumers.into_values();
                changes.extend(consumers.map(|gone| Change::NoConsumer(gone, String::new())));
                stream.assignment
            }
            // Report the removal even though the stream has no assignment, because this server may
            // still have the stream on its disk.
            None => removal,
        };

        if let Some(removed) = &mut self.recovering {
            removed.insert(key, gone.clone());
        }
        changes.push(Change::NoStream(gone, reply));
    }

    fn set_consumer(&mut self, new: Arc<ConsumerAssignment>, changes: &mut Vec<Change>) {
        // A consumer without its stream is ignored.
        let Some(streams) = self.accounts.get_mut(new.account()) else { return };
        let Some(stream) = Arc::make_mut(streams).get_mut(&new.stream) else { return };
        let before = stream.consumers.insert(new.name.clone(), new.clone());
        changes.push(Change::Consumer(new, before));
    }

    fn remove_consumer(
        &mut self,
        removal: &ConsumerAssignment,
        reply: String,
        changes: &mut Vec<Change>,
    ) {
        let Some(streams) = self.accounts.get_mut(removal.account()) else { return };
        let Some(stream) = Arc::make_mut(streams).get_mut(&removal.stream) else { return };
        // Compare the group names too, so that a newer consumer with the same name is not removed.
        let is_it = |consumer: &Arc<ConsumerAssignment>| consumer.group.name == removal.group.name;
        if stream.consumers.get(&removal.name).is_some_and(is_it)
            && let Some(gone) = stream.consumers.remove(&removal.name)
        {
            changes.push(Change::NoConsumer(gone, reply));
        }
    }

    /// Encodes all assignments as a snapshot.
    pub fn snapshot(&self) -> Vec<u8> {
        snapshot::encode(self.all().map(|stream| {
            (&*stream.assignment, stream.consumers.values().map(|consumer| &**consumer).collect())
        }))
    }

    /// Installs a leader's snapshot, or this server's own snapshot at startup.
    ///
    /// # Errors
    /// The snapshot cannot be decoded. The assignments are then unchanged.
    pub fn restore(&mut self, snapshot: &[u8]) -> Result<Vec<Change>, DecodeError> {
        let mut wanted = BTreeMap::new();
        for (stream, consumers) in snapshot::decode(snapshot)? {
            let key = (stream.account().to_owned(), stream.name().to_owned());
            wanted.insert(key, (stream, consumers));
        }

        // Remove the streams that are not in the snapshot. This includes a stream that was deleted
        // and recreated, because the snapshot then has a different stream with the same name.
        let mut changes = Vec::new();
        let present: Vec<Arc<StreamAssignment>> =
            self.all().map(|stream| stream.assignment.clone()).collect();
        for stream in present {
            let key = (stream.account().to_owned(), stream.name().to_owned());
            let stays = wanted.get(&key).is_some_and(|(new, _)| {
                new.created == stream.created
                    || new.group.name == stream.group.name
                    || new.has_started_over_since(&stream)
            });
            if !stays {
                self.remove_stream(stream, String::new(), &mut changes);
            }
        }

        for (stream, consumers) in wanted.into_values() {
            let (account, name) = (stream.account().to_owned(), stream.name().to_owned());
            let by_name: BTreeMap<&str, &ConsumerAssignment> =
                consumers.iter().map(|new| (new.name.as_str(), new)).collect();
            let gone: Vec<_> = self
                .stream(&account, &name)
                .into_iter()
                .flat_map(|stream| stream.consumers.values())
                .filter(|own| {
                    !by_name.get(own.name.as_str()).is_some_and(|new| {
                        new.created == own.created || new.group.name == own.group.name
                    })
                })
                .cloned()
                .collect();
            for consumer in gone {
                self.remove_consumer(&consumer, String::new(), &mut changes);
            }
            self.set_stream(Arc::new(stream), &mut changes);
            for consumer in consumers {
                self.set_consumer(Arc::new(consumer), &mut changes);
            }
        }
        Ok(if self.is_recovering() { Vec::new() } else { changes })
    }
}

impl CatalogView for Assignments {
    fn stream(&self, account: &str, name: &str) -> Option<&StreamConfig> {
        Some(&Assignments::stream(self, account, name)?.assignment.stream.config)
    }

    fn streams<'a>(&'a self, account: &'a str) -> Box<dyn Iterator<Item = &'a StreamConfig> + 'a> {
        Box::new(Assignments::streams(self, account).map(|s| &s.assignment.stream.config))
    }

    fn consumers<'a>(
        &'a self,
        account: &'a str,
        stream: &'a str,
    ) -> Box<dyn Iterator<Item = (&'a str, &'a ConsumerConfig)> + 'a> {
        let consumers = Assignments::stream(self, account, stream).into_iter();
        let consumers = consumers.flat_map(|stream| &stream.consumers);
        Box::new(consumers.map(|(name, found)| (name.as_str(), &found.consumer.config)))
    }
}

/// Clears the fields that only matter at creation, such as the reply subject and the preferred
/// leader.
fn settle_stream(stream: &mut StreamAssignment) {
    stream.reply.clear();
    stream.restore_state = None;
    stream.group.preferred = None;
    stream.group.scale_up &= stream.group.desired.is_some();
}

/// Clears the fields of a consumer that only matter at creation. The initial state is kept, because
/// a server uses it only if the server has no state for the consumer.
fn settle_consumer(consumer: &mut ConsumerAssignment) {
    consumer.reply.clear();
    consumer.group.preferred = None;
    consumer.group.scale_up &= consumer.group.desired.is_some();
}

/// Whether `removal` applies to a stored stream, rather than to an earlier one of the same name.
pub fn is_removed_by(created: DateTime, removal: &StreamAssignment) -> bool {
    created.to_timestamp() <= removal.created.to_timestamp()
}
