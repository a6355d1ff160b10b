//! Keeps a restarted server unhealthy until its peers know the subscriptions of its unreplicated
//! streams and consumers. Until then, a client of a peer would get "no responders".
//!
//! This module uses the same queries as the [`interest_barrier`]. Unlike that barrier, it also
//! waits for the peers whose routes or statistics have not arrived yet. A route carries an
//! account's subscriptions in order, so a query names only the account's latest subjects.
//!
//! Invariant: a server with a meta leader waits at most [`MAX_WAIT`] after it has opened its last
//! asset, and only for members of the meta group that have a responsive route and are not Go servers.

use crate::meta::nodes::{Nodes, peer_id};
use cluster_raft::types::PeerId;
use cluster_replication::context::LocalContext;
use cluster_replication::interest_barrier;
use jetstream_api::route::Route;
use jetstream_util::time::Time;
use std::collections::{BTreeMap, BTreeSet};

/// The token that follows the shard's inbox in the subject of a confirmation.
pub(crate) const REPLY_TOKEN: &str = "interest";
/// The maximum wait. It is limited because a peer may hang, and route permissions can block the
/// interest permanently.
const MAX_WAIT: Time = Time::from_secs(5);
/// The maximum number of subjects in a query.
const MAX_SUBJECTS: usize = 16;
/// The maximum number of accounts to query in one turn.
const MAX_QUERIES_PER_TURN: usize = 64;
/// The interval between an account's queries doubles from the first value to the second.
const FIRST_INTERVAL: Time = Time::from_millis(5);
const MAX_INTERVAL: Time = Time::from_millis(200);

/// The subscriptions of one account that peers have yet to confirm.
#[derive(Default)]
struct Query {
    account: String,
    subjects: Vec<String>,
    confirmed: BTreeSet<PeerId>,
    ask_at: Time,
    interval: Time,
}

/// The subscriptions that one shard has made at startup and that its peers have not confirmed yet.
#[derive(Default)]
pub(crate) struct StartupInterest {
    /// The queries, by the number in their reply subjects.
    queries: BTreeMap<u64, Query>,
    /// The number of each account's query.
    numbers: BTreeMap<String, u64>,
    last_number: u64,
    /// When the wait ends; `None` until the first turn after the latest subscription.
    until: Option<Time>,
}

impl StartupInterest {
    /// Records the subjects of an asset that has just been opened.
    pub(super) fn add(&mut self, account: &str, new: impl IntoIterator<Item = String>) {
        // A new number invalidates the confirmations that are in flight.
        self.last_number += 1;
        let earlier = self.numbers.insert(account.to_owned(), self.last_number);
        let earlier = earlier.and_then(|number| self.queries.remove(&number));
        let mut subjects = earlier.map(|query| query.subjects).unwrap_or_default();
        subjects.extend(new);
        subjects.drain(..subjects.len().saturating_sub(MAX_SUBJECTS));

        let query = Query { account: account.to_owned(), subjects, ..Query::default() };
        self.queries.insert(self.last_number, query);
        self.until = None;
    }

    /// Returns whether [`StartupInterest::tick`] has something to do.
    pub(crate) fn waits(&self) -> bool {
        !self.queries.is_empty()
    }

    /// Returns the names of the servers among `routes` whose confirmation is missing. `members` are
    /// the members of the meta group.
    pub(crate) fn awaited<'a>(
        &self,
        routes: &'a [Route],
        members: &[PeerId],
        nodes: &Nodes,
    ) -> Vec<&'a str> {
        let is_awaited = |peer| self.queries.values().any(|it| !it.confirmed.contains(&peer));
        let peers = answering_peers(routes, members, nodes);
        peers.filter(|(peer, _)| is_awaited(*peer)).map(|(_, name)| name).collect()
    }

    /// Records a confirmation. `number` is the last token of its subject, and `reply` is the
    /// sender's peer id.
    pub(crate) fn confirm(&mut self, number: &str, reply: &[u8]) {
        if let Some(query) = number.parse().ok().and_then(|number| self.queries.get_mut(&number))
            && let Ok(peer) = reply.try_into()
        {
            query.confirmed.insert(PeerId(peer));
        }
    }

    /// Sends the queries that are due, and forgets the queries that need no further confirmation.
    /// `inbox` is the prefix of this shard's reply subjects.
    pub(crate) fn tick(&mut self, inbox: &str, cx: &mut LocalContext<'_>) {
        // A server that is recovering is unhealthy anyway, and may have no routes yet.
        if !self.waits() || cx.facts.assignments.is_recovering() {
            return;
        }
        let is_over = *self.until.get_or_insert(cx.time + MAX_WAIT) <= cx.time;
        let members = cx.facts.view.members.to_vec();
        let routes = cx.out.routes(&cx.facts.settings.system_account);
        let peers: Vec<PeerId> =
            answering_peers(&routes, &members, &cx.facts.nodes).map(|(peer, _)| peer).collect();

        let mut left = MAX_QUERIES_PER_TURN;
        self.queries.retain(|number, query| {
            if left > 0 && query.ask_at <= cx.time {
                left -= 1;
                query.ask(&peers, &format!("{inbox}{REPLY_TOKEN}.{number}"), cx);
            }

            // A member without a route is still waited for, because it may connect before this
            // server is healthy.
            let is_done = |peer: &PeerId| {
                *peer == cx.facts.own
                    || query.confirmed.contains(peer)
                    || cx.facts.nodes.is_go(*peer)
            };
            let waits = !(is_over || query.subjects.is_empty() || members.iter().all(is_done));
            if !waits {
                self.numbers.remove(&query.account);
            }
            waits
        });
    }
}

impl Query {
    fn ask(&mut self, peers: &[PeerId], inbox: &str, cx: &mut LocalContext<'_>) {
        self.interval = (self.interval * 2).clamp(FIRST_INTERVAL, MAX_INTERVAL);
        self.ask_at = cx.time + self.interval;

        // Drop the subjects without local interest, because an asset may have been deleted since it
        // was opened.
        self.subjects.retain(|subject| cx.out.has_interest(&self.account, subject.as_bytes()));
        let unconfirmed = peers.iter().filter(|peer| !self.confirmed.contains(peer));
        interest_barrier::ask(unconfirmed, &self.account, &self.subjects, inbox, cx);
    }
}

/// Returns the peer ids and names of the servers that can be expected to answer a query.
fn answering_peers<'a>(
    routes: &'a [Route],
    members: &[PeerId],
    nodes: &Nodes,
) -> impl Iterator<Item = (PeerId, &'a str)> {
    let names = routes.iter().filter(|it| it.is_responsive).map(|it| it.server_name.as_str());
    let peers = names.map(|name| (peer_id(name), name));
    peers.filter(|(peer, _)| members.contains(peer) && !nodes.is_go(*peer))
}
