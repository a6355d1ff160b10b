//! Tracks an account's usage across all servers. Each server publishes its own share in this
//! format:
//!
//! ```text
//! memory u64 | storage u64 | API total u64 | API errors u64 | further tiers u32 | name length u64 | name
//! further tiers: memory u64 | storage u64 | name length u64 | name                        (little-endian)
//! ```
//!
//! Invariant: only the usage of meta group members counts. A server's usage counts while the server
//! keeps publishing it. An offline server's usage also counts while streams that may hold those
//! bytes are assigned to the server.

use crate::meta::group::peer_of;
use crate::shard::meta::context::LeaderContext;
use bytes::{Buf, BufMut};
use cluster_raft::types::PeerId;
use jetstream::shard::accounts::usage::{LocalUsage, TierBytes};
use jetstream::shard::{Level, Shard};
use jetstream_api::config::StorageType;
use jetstream_util::time::Time;
use std::collections::BTreeMap;

/// The prefix of the usage subjects. The account and the sender's peer id follow the prefix.
pub(crate) const PREFIX: &str = "$JSC.ARU.";
/// How often unchanged usage is published again, for servers that missed it.
const REPEAT: Time = Time::from_secs(5);
/// An online server that does not publish an account's usage for this long is assumed to store
/// nothing for the account. The timeout is needed because a restarted server does not know which
/// usage it published before.
const VALID_FOR: Time = Time::from_secs(15);

/// What another server has published for an account.
struct Share {
    usage: LocalUsage,
    valid_until: Time,
}

/// The shares of one account.
type Shares = BTreeMap<PeerId, Share>;

/// The usage of each account, as published by this server and by the other servers.
#[derive(Default)]
pub(crate) struct Usage {
    /// What this server published last.
    published: BTreeMap<String, LocalUsage>,
    repeat_at: Time,
    /// What the other servers published, by account.
    remote: BTreeMap<String, Shares>,
}

impl Usage {
    /// Returns the number of API responses that other servers have sent for an account, and how
    /// many of the responses were errors.
    pub(crate) fn remote_api_counts(&self, account: &str) -> (u64, u64) {
        let all = self.remote.get(account).into_iter().flat_map(BTreeMap::values);
        all.fold((0, 0), |(total, errors): (u64, u64), Share { usage, .. }| {
            (total.saturating_add(usage.api_total), errors.saturating_add(usage.api_errors))
        })
    }

    /// Makes the next tick publish all usage, for a server that has just joined.
    pub(crate) fn publish_all(&mut self) {
        self.repeat_at = Time::ZERO;
    }

    /// Drops the usage of a server that was removed from the cluster.
    pub(crate) fn forget_peer(&mut self, peer: PeerId, engine: &mut Shard) {
        for (account, peers) in &mut self.remote {
            if peers.remove(&peer).is_some() {
                charge(account, peers, engine);
            }
        }
    }

    /// Publishes this server's usage for the accounts whose usage has changed, and periodically for
    /// all accounts.
    pub(crate) fn tick(&mut self, cx: &mut LeaderContext<'_>) {
        let repeats = self.repeat_at <= cx.time;
        if repeats {
            self.repeat_at = cx.time + REPEAT;
            self.expire(cx);
        }

        // Also publish a usage of zero for accounts that other servers may still be charging. A Go
        // server keeps counting the usage that this server published before a restart, until this
        // server publishes a new value.
        let is_recovering = cx.facts.assignments.is_recovering();
        let may_be_charged = |account: &str| {
            self.published.contains_key(account)
                || (!is_recovering && self.remote.contains_key(account))
        };
        let all = cx.engine.accounts().local_usage(may_be_charged);
        for (account, local) in all {
            if repeats || self.published.get(account) != Some(&local) {
                cx.out.send_system(&format!("{PREFIX}{account}.{}", cx.facts.own), &encode(&local));
                self.published.insert(account.to_owned(), local);
            }
        }
    }

    /// Stops charging the bytes that other servers no longer hold.
    fn expire(&mut self, cx: &LeaderContext<'_>) {
        let assignments = &cx.facts.assignments;
        for (account, peers) in &mut self.remote {
            for (&peer, share) in peers.iter_mut() {
                let is_away = !cx.facts.nodes.is_online(peer) && cx.meta_members().contains(&peer);
                if is_away {
                    share.valid_until = cx.time + VALID_FOR;
                } else if cx.time < share.valid_until {
                    continue;
                }

                let may_hold = |storage: StorageType| {
                    let mut streams = assignments.streams(account).map(|it| &it.assignment);
                    is_away
                        && (assignments.is_recovering()
                            || streams.any(|it| {
                                it.group.has(peer) && it.stream.config.storage == storage
                            }))
                };
                if !may_hold(StorageType::Memory) {
                    share.usage.tiers.iter_mut().for_each(|tier| tier.memory = 0);
                }
                if !may_hold(StorageType::File) {
                    share.usage.tiers.iter_mut().for_each(|tier| tier.storage = 0);
                }
            }
            charge(account, peers, cx.engine);
        }
    }

    /// Records another server's usage. `source` is the part of the subject after [`PREFIX`].
    pub(crate) fn received(&mut self, source: &str, payload: &[u8], cx: &mut LeaderContext<'_>) {
        let Some((account, peer)) = source.rsplit_once('.') else { return };
        let Some(peer) = peer_of(peer).filter(|peer| *peer != cx.facts.own) else { return };
        let Some(usage) = decode(payload) else {
            return cx.out.log(Level::Warn, "Received corrupt remote usage update");
        };
        if cx.engine.accounts().is_enabled(account) && cx.meta_members().contains(&peer) {
            let peers = self.remote.entry(account.to_owned()).or_default();
            peers.insert(peer, Share { usage, valid_until: cx.time + VALID_FOR });
            charge(account, peers, cx.engine);
        }
    }
}

/// Counts the shares of the other servers towards an account's limits.
fn charge(account: &str, shares: &Shares, engine: &Shard) {
    engine.accounts().set_remote_usage(account, shares.values().map(|share| &share.usage));
}

fn encode(usage: &LocalUsage) -> Vec<u8> {
    let mut out = Vec::new();
    for (at, tier) in usage.tiers.iter().enumerate() {
        out.put_i64_le(tier.memory);
        out.put_i64_le(tier.storage);
        if at == 0 {
            out.put_u64_le(usage.api_total);
            out.put_u64_le(usage.api_errors);
            out.put_u32_le(u32::try_from(usage.tiers.len() - 1).unwrap_or(u32::MAX));
        }
        out.put_u64_le(tier.name.len() as u64);
        out.put_slice(tier.name.as_bytes());
    }
    out
}

fn decode(mut input: &[u8]) -> Option<LocalUsage> {
    let input = &mut input;
    let name = |input: &mut &[u8]| {
        let length = usize::try_from(input.try_get_u64_le().ok()?).ok()?;
        String::from_utf8(input.split_off(..length)?.to_vec()).ok()
    };

    let memory = input.try_get_i64_le().ok()?;
    let storage = input.try_get_i64_le().ok()?;
    let api_total = input.try_get_u64_le().ok()?;
    let api_errors = input.try_get_u64_le().ok()?;
    // Messages from servers that predate tiers end here.
    let (further, first) = if input.is_empty() {
        (0, String::new())
    } else {
        (input.try_get_u32_le().ok()?, name(input)?)
    };

    let mut tiers = vec![TierBytes { name: first, memory, storage }];
    for _ in 0..further {
        let memory = input.try_get_i64_le().ok()?;
        let storage = input.try_get_i64_le().ok()?;
        tiers.push(TierBytes { name: name(input)?, memory, storage });
    }
    Some(LocalUsage { tiers, api_total, api_errors })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::test_cluster::TestCluster;
    use serde_json::json;

    #[test]
    fn usage_reports_round_trip_and_a_truncated_one_is_rejected_unless_it_has_the_old_length() {
        let tier = |name: &str, storage| TierBytes { name: name.to_owned(), memory: 1, storage };
        let usage =
            LocalUsage { tiers: vec![tier("R1", 2), tier("R3", 3)], api_total: 4, api_errors: 5 };
        let bytes = encode(&usage);
        assert_eq!((bytes.len(), bytes[32], &bytes[44..46]), (72, 1, &b"R1"[..]));
        assert_eq!(decode(&bytes), Some(usage));
        for length in (0..bytes.len()).filter(|length| *length != 32) {
            assert_eq!(decode(&bytes[..length]), None, "{length}");
        }
        assert_eq!(decode(&bytes[..32]).map(|usage| usage.tiers), Some(vec![tier("", 2)]));
    }

    #[test]
    #[ignore = "long"]
    fn account_usage_drops_when_a_restart_empties_a_memory_stream() {
        for says_so in [true, false] {
            let mut cluster = TestCluster::with_stream(json!({
                "storage": "memory", "num_replicas": 1, "placement": { "tags": ["s2"] },
            }));
            cluster.make_meta_leader(0);
            cluster.api(0, "INFO", "");
            cluster.fill(0..10);
            assert!(cluster.charged_bytes(0) > 0);

            if !says_so {
                cluster.mute(&[PREFIX]);
            }
            cluster.stop(2);
            cluster.start(2);
            cluster.seconds(if says_so { 10 } else { 30 });
            assert_eq!(cluster.charged_bytes(0), 0, "says so: {says_so}");
        }
    }

    #[test]
    #[ignore = "long"]
    fn usage_on_an_offline_server_counts_until_its_streams_are_deleted() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.make_meta_leader(0);
        cluster.fill(0..10);
        cluster.seconds(2);
        let bytes = cluster.charged_bytes(0);
        cluster.take_down(2);
        cluster.seconds(30);
        assert!(bytes > 0 && cluster.charged_bytes(0) == bytes);

        cluster.api(0, "STREAM.DELETE.S", "");
        cluster.seconds(7);
        assert_eq!(cluster.charged_bytes(0), 0);
    }
}
