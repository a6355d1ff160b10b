//! Waits until all servers of this cluster know about new subscriptions. A client that has received
//! a success reply may send its next request through any server.
//!
//! ```text
//! $JSC.INTEREST.<peer id>:  JSON [account, [subjects]]    the reply, if it has interest: its peer id
//! ```
//!
//! Invariant: even if servers do not respond, a barrier stops waiting within [`MAX_OWN_WAIT`] (or
//! [`MAX_RESTORE_WAIT`]) plus [`MAX_PEER_WAIT`].

use crate::context::LocalContext;
use crate::facts::ClusterFacts;
use cluster_raft::types::PeerId;
use jetstream_api::message::Incoming;
use jetstream_util::time::Time;
use serde_json::json;

/// The prefix of the subjects on which servers receive interest queries.
pub const PREFIX: &str = "$JSC.INTEREST.";
/// How long to wait for the interest to reach this server; `MAX_PEER_WAIT` then applies to the
/// other servers. Route permissions can block the interest permanently.
const MAX_OWN_WAIT: Time = Time::from_millis(100);
const MAX_PEER_WAIT: Time = Time::from_millis(250);
/// Replaces [`MAX_OWN_WAIT`] for a restore, which fails if its first chunk finds no responder. The
/// value is less than half of the restore's timeout for the first chunk, which leaves the client
/// enough time to send that chunk.
const MAX_RESTORE_WAIT: Time = Time::from_secs(2);
/// How often the query is repeated to a server that has not confirmed.
const REPEAT: Time = Time::from_millis(5);

/// A query without subjects, which every server confirms immediately.
pub(crate) const EMPTY_QUESTION: &[u8] = br#"["",[]]"#;

/// Returns the subject on which `peer` receives interest queries.
pub fn subject(peer: PeerId) -> String {
    format!("{PREFIX}{peer}")
}

/// Waits until the servers of this cluster know about the interest in a set of subjects.
pub struct InterestBarrier {
    subjects: Vec<String>,
    /// The servers that have not confirmed yet; `None` while this server itself lacks the interest.
    unconfirmed: Option<Vec<PeerId>>,
    ask_at: Time,
    until: Time,
}

impl InterestBarrier {
    /// Begins to wait for the interest in `subjects`.
    pub fn new(subjects: Vec<String>, now: Time) -> InterestBarrier {
        let is_restore = subjects.iter().any(|it| it.starts_with("$JS.SNAPSHOT.RESTORE."));
        let wait = if is_restore { MAX_RESTORE_WAIT } else { MAX_OWN_WAIT };
        InterestBarrier { subjects, unconfirmed: None, ask_at: now, until: now + wait }
    }

    /// Records a server's confirmation. `reply` is the server's peer id.
    pub fn confirm(&mut self, reply: &[u8]) {
        if let Some(peers) = &mut self.unconfirmed {
            peers.retain(|peer| peer.0[..] != *reply);
        }
    }

    /// Queries the other servers when a query is due, with `inbox` as the reply subject. Returns
    /// whether the wait is over.
    pub fn poll(&mut self, account: &str, inbox: &[u8], cx: &mut LocalContext<'_>) -> bool {
        if self.subjects.is_empty() || self.until <= cx.time {
            return true;
        }
        if self.unconfirmed.is_none() && has_interest(account, &self.subjects, cx) {
            self.unconfirmed = Some(answering_peers(cx.facts));
            self.until = cx.time + MAX_PEER_WAIT;
        }

        let Some(peers) = &self.unconfirmed else { return false };
        if self.ask_at <= cx.time {
            self.ask_at = cx.time + REPEAT;
            ask(peers, account, &self.subjects, &String::from_utf8_lossy(inbox), cx);
        }
        peers.is_empty()
    }
}

/// Asks `peers` whether they know of the interest in `subjects`. They confirm to `inbox`.
pub fn ask<'a>(
    peers: impl IntoIterator<Item = &'a PeerId>,
    account: &str,
    subjects: &[String],
    inbox: &str,
    cx: &mut LocalContext<'_>,
) {
    let question = json!([account, subjects]).to_string();
    for peer in peers {
        cx.send_request(&subject(*peer), inbox, question.as_bytes());
    }
}

/// Returns a subject without wildcards that matches `filter`.
pub fn literal(filter: &str) -> String {
    let tokens =
        filter.split('.').map(|token| if matches!(token, "*" | ">") { "_" } else { token });
    tokens.collect::<Vec<_>>().join(".")
}

/// Confirms another server's query if this server has the interest, and otherwise stays silent.
/// Also confirms if the account is not enabled here, because this server then has no client that
/// could miss the interest.
pub fn answer(question: &Incoming, cx: &mut LocalContext<'_>) {
    if let Ok((account, subjects)) =
        serde_json::from_slice::<(String, Vec<String>)>(&question.payload)
        && (!cx.engine.accounts().is_enabled(&account) || has_interest(&account, &subjects, cx))
    {
        let own = cx.facts.own;
        cx.send_response(&question.reply, &own.0);
    }
}

fn has_interest(account: &str, subjects: &[String], cx: &LocalContext<'_>) -> bool {
    subjects.iter().all(|subject| cx.out.has_interest(account, subject.as_bytes()))
}

/// Returns the other servers of this cluster that answer interest queries. Go servers do not.
fn answering_peers(facts: &ClusterFacts) -> Vec<PeerId> {
    let answers = |peer: &PeerId| {
        *peer != facts.own && facts.nodes.takes_work(*peer) && facts.has_extensions(*peer)
    };
    let near = facts.nodes.iter().filter(|(_, node)| node.cluster == facts.settings.cluster);
    near.map(|(peer, _)| peer).filter(answers).collect()
}
