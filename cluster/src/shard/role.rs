//! The three kinds of shard.

use super::driver_call::DriverCall;
use super::meta_shard::MetaShard;
use super::stream_shard::StreamShard;
use cluster_replication::facts::ClusterFacts;
use cluster_replication::groups::Groups;
use jetstream::shard::{Host, Shard};
use jetstream_util::time::Now;

/// What a shard is in addition to its engine.
pub(crate) enum Role {
    /// The shard of a standalone server.
    Alone,
    Meta(Box<MetaShard>),
    Streams(Box<StreamShard>),
}

/// A [`Role`] during one call from the driver.
pub(crate) enum Active<'a> {
    Alone,
    Meta(&'a mut MetaShard, DriverCall<'a>),
    Streams(&'a mut StreamShard, DriverCall<'a>),
}

impl Role {
    /// Begins a call from the driver.
    pub(crate) fn split<'a>(
        &'a mut self,
        engine: &'a mut Shard,
        now: Now,
        out: &'a mut dyn Host,
    ) -> Active<'a> {
        match self {
            Role::Alone => Active::Alone,
            Role::Meta(shard) => {
                let call = DriverCall { engine, now, time: shard.services.facts.uptime(now), out };
                Active::Meta(shard, call)
            }
            Role::Streams(shard) => {
                let call = DriverCall { engine, now, time: shard.services.facts.uptime(now), out };
                Active::Streams(shard, call)
            }
        }
    }

    pub(crate) fn meta(&self) -> Option<&MetaShard> {
        let Role::Meta(shard) = self else { return None };
        Some(shard)
    }

    pub(crate) fn streams(&self) -> Option<&StreamShard> {
        let Role::Streams(shard) = self else { return None };
        Some(shard)
    }

    /// Returns the shard's facts, or `None` on a standalone server.
    pub(crate) fn facts(&self) -> Option<&ClusterFacts> {
        match self {
            Role::Alone => None,
            Role::Meta(shard) => Some(&shard.services.facts),
            Role::Streams(shard) => Some(&shard.services.facts),
        }
    }

    /// Returns the shard's facts, or `None` on a standalone server.
    pub(crate) fn facts_mut(&mut self) -> Option<&mut ClusterFacts> {
        match self {
            Role::Alone => None,
            Role::Meta(shard) => Some(&mut shard.services.facts),
            Role::Streams(shard) => Some(&mut shard.services.facts),
        }
    }

    /// Returns the shard's groups, or `None` on a standalone server.
    pub(crate) fn groups(&self) -> Option<&Groups> {
        match self {
            Role::Alone => None,
            Role::Meta(shard) => Some(&shard.services.groups),
            Role::Streams(shard) => Some(&shard.services.groups),
        }
    }

    /// Returns the shard's groups, or `None` on a standalone server.
    pub(crate) fn groups_mut(&mut self) -> Option<&mut Groups> {
        match self {
            Role::Alone => None,
            Role::Meta(shard) => Some(&mut shard.services.groups),
            Role::Streams(shard) => Some(&mut shard.services.groups),
        }
    }
}
