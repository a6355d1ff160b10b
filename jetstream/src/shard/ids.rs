//! The ids of a shard's streams, consumers and other things that messages and jobs refer to.
//!
//! Invariant: a shard takes all ids from one [`IdSource`], so no number is used twice, not even for
//! another kind of id. A message for a removed object therefore matches nothing, and [`ClientId`]s
//! are unique.

use super::ClientId;
use std::cmp::Ordering;

macro_rules! ids {
    ($($(#[$doc:meta])* $name:ident,)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
        pub struct $name(u64);

        impl $name {
            /// The id with this number. Nothing has the number 0, which is the default.
            pub const fn new(number: u64) -> $name {
                $name(number)
            }

            /// The id as a number.
            pub const fn get(self) -> u64 {
                self.0
            }
        }
    )*};
}

ids! {
    /// A stream that runs on a shard.
    StreamId,
    /// A consumer that runs on a shard.
    ConsumerId,
    /// A shard's member of a RAFT group.
    GroupId,
    /// A snapshot that is being sent to a client.
    SnapshotId,
    /// A restore in progress.
    RestoreId,
    /// A job whose result the cluster waits for.
    JobId,
}

impl StreamId {
    /// The internal client of the stream and its consumers.
    pub fn client(self) -> ClientId {
        ClientId(self.0)
    }
}

impl GroupId {
    /// The group's internal client.
    pub fn client(self) -> ClientId {
        ClientId(self.0 | ClientId::GROUP_BIT)
    }

    /// The lowest id above this one, for cursors.
    #[must_use]
    pub fn next(self) -> GroupId {
        GroupId(self.0 + 1)
    }
}

/// Hands out a shard's ids.
#[derive(Default)]
pub(crate) struct IdSource {
    last: u64,
}

impl IdSource {
    pub(super) fn next<T>(&mut self, new: fn(u64) -> T) -> T {
        self.last += 1;
        new(self.last)
    }
}

/// A stream or a consumer. They sort in the order of their creation.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum AssetId {
    /// A stream.
    Stream(StreamId),
    /// A consumer.
    Consumer(ConsumerId),
}

impl AssetId {
    /// The id, if it is a stream's.
    pub fn stream(self) -> Option<StreamId> {
        if let AssetId::Stream(id) = self { Some(id) } else { None }
    }

    /// The id, if it is a consumer's.
    pub fn consumer(self) -> Option<ConsumerId> {
        if let AssetId::Consumer(id) = self { Some(id) } else { None }
    }

    fn sort_key(self) -> (u64, bool) {
        match self {
            AssetId::Stream(id) => (id.0, false),
            AssetId::Consumer(id) => (id.0, true),
        }
    }
}

impl Ord for AssetId {
    fn cmp(&self, other: &AssetId) -> Ordering {
        self.sort_key().cmp(&other.sort_key())
    }
}

impl PartialOrd for AssetId {
    fn partial_cmp(&self, other: &AssetId) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl From<StreamId> for AssetId {
    fn from(id: StreamId) -> AssetId {
        AssetId::Stream(id)
    }
}

impl From<ConsumerId> for AssetId {
    fn from(id: ConsumerId) -> AssetId {
        AssetId::Consumer(id)
    }
}

/// The watcher of the interest in a deliver subject.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Watcher {
    /// A push consumer.
    Consumer(ConsumerId),
    /// A snapshot.
    Snapshot(SnapshotId),
}

/// A running stream among those of all shards.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct GlobalStreamId(u64);

impl GlobalStreamId {
    pub(super) fn new(shard: super::ShardId, id: StreamId) -> GlobalStreamId {
        GlobalStreamId(id.0 * shard.count as u64 + shard.index as u64)
    }
}

/// The name of a stream in a server, whether it runs or not.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct StreamKey {
    /// The stream's account.
    pub account: String,
    /// The stream's name in its account.
    pub name: String,
}

impl StreamKey {
    /// Copies the names.
    pub fn new(account: &str, name: &str) -> StreamKey {
        StreamKey { account: account.to_owned(), name: name.to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_kinds_of_ids_share_one_sequence_and_assets_sort_by_age() {
        let mut ids = IdSource::default();
        let (consumer, stream) = (ids.next(ConsumerId::new), ids.next(StreamId::new));
        assert!(AssetId::from(consumer) < AssetId::from(stream));
        assert_ne!(ids.next(GroupId::new).client(), stream.client());
        assert_ne!(consumer, ConsumerId::default());
    }
}
