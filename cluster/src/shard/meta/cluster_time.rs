//! Applies the [time on which the servers agree](crate::meta::clocks) to this server.

use crate::meta::clocks::{self, Agreement, Clocks};
use crate::shard::meta::context::MembershipContext;
use cluster_raft::types::PeerId;
use cluster_replication::context::LocalContext;
use cluster_replication::facts::ClusterFacts;
use jetstream::shard::Level;
use jetstream_util::clock::{TOLERANCE, distance};
use jetstream_util::time::{Time, Timestamp};
use std::collections::BTreeSet;

/// The meta shard's view of the cluster's clocks.
#[derive(Default)]
pub(crate) struct ClusterTime {
    clocks: Clocks,
    agreement: Agreement,
    /// The servers whose clocks have been logged as differing.
    outliers: BTreeSet<PeerId>,
    /// See [`Status::wrong_clocks`](crate::meta::status::Status::wrong_clocks).
    wrong_clocks: BTreeSet<PeerId>,
    /// The origin of a server that has called this server's clock wrong. That server may remember the
    /// clocks of servers that stopped before this server started.
    advised: Option<Timestamp>,
}

impl ClusterTime {
    /// Returns the time that most servers show when this server has run for `uptime`, if any.
    pub(crate) fn agreed(&self, uptime: Time) -> Option<Timestamp> {
        let Agreement::Majority(origin) = self.agreement else { return None };
        Some(origin.saturating_add(uptime))
    }

    pub(crate) fn wrong_clocks(&self) -> &BTreeSet<PeerId> {
        &self.wrong_clocks
    }

    /// Compares the clocks, and sets the limit for the expiry of messages. Call this at startup,
    /// after a server's statistics, and on every tick.
    pub(crate) fn review(&mut self, cx: &mut MembershipContext<'_>) {
        self.clocks.follow(&cx.facts.nodes);
        let mut voters: BTreeSet<PeerId> = cx.meta_members().iter().copied().collect();
        voters.insert(cx.facts.own);
        let origin_of = |peer: PeerId| {
            let reported = self.clocks.origin(peer);
            if peer == cx.facts.own {
                reported.or(Some(cx.now.timestamp_of(cx.facts.since)))
            } else {
                reported
            }
        };
        let origins: Vec<(PeerId, Timestamp)> =
            voters.iter().filter_map(|peer| Some((*peer, origin_of(*peer)?))).collect();

        // A new or emptied server does not know the other members yet.
        let expected = cx
            .groups
            .raft(cx.meta.id())
            .map_or(usize::MAX, |raft| raft.members().cluster_size as usize);
        let known = origins.iter().map(|(_, origin)| *origin).collect();
        self.agreement = clocks::compare(known, voters.len().max(expected));
        self.exchange_advice(&origins, cx.facts);
        cx.engine
            .settings()
            .expiry_limit
            .set(self.agreement.expiry_limit(cx.now.wall, cx.time), cx.time);
        self.report_outliers(&origins, &mut cx.local());
    }

    /// Names the wrong clocks if this server knows a majority, and otherwise follows a server that does.
    fn exchange_advice(&mut self, origins: &[(PeerId, Timestamp)], facts: &ClusterFacts) {
        self.wrong_clocks.clear();
        if let Agreement::Majority(agreed) = self.agreement {
            self.advised = None;
            let wrong = origins.iter().filter(|(_, origin)| distance(*origin, agreed) > TOLERANCE);
            self.wrong_clocks.extend(wrong.map(|(peer, _)| *peer));
            if self.wrong_clocks.contains(&facts.own) {
                self.wrong_clocks.clear();
            }
            return;
        }

        let advises = |peer: PeerId| {
            facts.nodes.get(peer).is_some_and(|node| node.status.wrong_clocks.contains(&facts.own))
        };
        let advice = origins.iter().find(|(peer, _)| advises(*peer)).map(|(_, origin)| *origin);
        self.advised = advice.or(self.advised);
        if let Some(origin) = self.advised {
            self.agreement = Agreement::Majority(origin);
        }
    }

    fn report_outliers(&mut self, origins: &[(PeerId, Timestamp)], cx: &mut LocalContext<'_>) {
        let (reference, whose, effect) = match self.agreement {
            Agreement::Awaited => return,
            Agreement::Majority(origin) => (origin, "most servers", "JetStream uses their time"),
            Agreement::Earliest(origin) => {
                (origin, "another server", "messages expire by the earliest clock")
            }
        };
        for (peer, origin) in origins {
            let seconds = distance(*origin, reference).as_secs();
            if seconds <= TOLERANCE.as_secs() / 2 {
                self.outliers.remove(peer);
            } else if seconds > TOLERANCE.as_secs() && self.outliers.insert(*peer) {
                let side = if *origin > reference { "ahead of" } else { "behind" };
                let name = cx.facts.nodes.name(*peer);
                let text = format!("The clock of {name} is {seconds}s {side} {whose}; {effect}");
                cx.out.log(Level::Warn, &text);
            }
        }
    }
}
