//! Pull requests across a crash of an unreplicated consumer's server.
//!
//! Such a consumer has no followers that know its requests. So its server copies those with
//! heartbeats to one other server, the keeper, as a JSON [`Report`] on the subject of
//! [`parked_pulls`]. When the keeper sees that the server has restarted, or that the consumer was
//! taken from it, it parks them. A server that stops in good order withdraws its copies.
//!
//! Invariant: the copies of one server and account take at most [`MAX_BYTES`] on a shard.

use crate::meta::Change;
use crate::meta::convergence::Asset;
use crate::raft::Time;
use crate::raft::types::PeerId;
use crate::shard::ClusterContext;
use crate::shard::assets::parked_pulls::{self, ParkedPulls, keeps_pulls, successor};
use crate::shard::control::asset;
use crate::shard::meta::lost_watchers::has_lost_position;
use jetstream::consumer::Wanted;
use jetstream::shard::ConsumerId;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// How long a consumer's first requests wait to be copied. Those that are served sooner never are.
const FIRST_DELAY: Time = Time::from_millis(50);
/// How long a change waits. A client that consumes keeps its reply subject, so mostly the counts
/// change.
const UPDATE_DELAY: Time = Time::from_secs(1);
/// How long a copy lasts. Each heartbeat renews it, so this is about how long a server may be down.
const LIFETIME: Time = Time::from_secs(300);
/// How often the keeper looks for copies that have not been renewed.
const EXPIRY_INTERVAL: Time = Time::from_secs(60);
/// The consumers that one turn looks at.
const MAX_SENT: usize = 64;
/// The requests of a consumer that are looked at: the default `max_waiting`.
const MAX_PULLS: usize = 512;
/// Longer than the inboxes of client libraries. It keeps a report small.
const MAX_REPLY_BYTES: usize = 256;
/// Some 4,000 consumers with one client each.
const MAX_BYTES: usize = 1 << 20;

/// Reply subject, messages and bytes of a request.
type Pull = (String, i64, i64);

/// Replaces the copies of one consumer's requests.
#[derive(Serialize, Deserialize)]
struct Report {
    from: [u8; 8],
    /// The sender's server id, which changes with every start.
    server_id: String,
    /// Account, stream and name; `None` withdraws all copies.
    consumer: Option<[String; 3]>,
    pulls: Vec<Pull>,
}

struct List {
    pulls: Vec<Pull>,
    bytes: usize,
    until: Time,
}

/// The copies from one run of a server.
#[derive(Default)]
struct Kept {
    server_id: String,
    /// The id in its statistics at the first report, which can overtake those of a new run.
    known_as: String,
    lists: BTreeMap<Asset, List>,
    bytes_by_account: BTreeMap<String, usize>,
}

/// The copies that one shard sends and keeps; see the module.
#[derive(Default)]
pub(crate) struct PullCopies {
    /// The consumers whose requests are to be copied, each once.
    due: BTreeSet<(Time, ConsumerId)>,
    /// It changes only when it is out of reach, because it would go on with outdated copies.
    keeper: Option<PeerId>,
    kept: BTreeMap<PeerId, Kept>,
    expiry_due: Time,
}

impl PullCopies {
    /// When [`PullCopies::tick`] has something to send. The shard's regular ticks do for the rest.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Records that the requests of a consumer on this server may have changed.
    pub(crate) fn changed(&mut self, id: ConsumerId, is_copied: bool, now: Time) {
        let delay = if is_copied { UPDATE_DELAY } else { FIRST_DELAY };
        self.due.insert((now + delay, id));
    }

    /// Sends the reports that are due, and parks the requests of servers that have restarted.
    pub(crate) fn tick(&mut self, parked: &mut ParkedPulls, cx: &mut ClusterContext<'_>) {
        for _ in 0..MAX_SENT {
            let Some((_, id)) = self.due.first().copied().filter(|(at, _)| *at <= cx.time) else {
                break;
            };
            self.due.pop_first();
            self.report(id, cx);
        }

        if self.expiry_due <= cx.time {
            self.expiry_due = cx.time + EXPIRY_INTERVAL;
            self.kept.values_mut().for_each(|kept| kept.expire(cx.time));
        }
        self.kept.retain(|peer, kept| {
            let id = cx.nodes.get(*peer).map(|node| &node.server_id);
            if id.is_some_and(|id| *id != kept.server_id && *id != kept.known_as) {
                std::mem::take(kept).park(*peer, parked, cx);
            }
            !kept.lists.is_empty()
        });
    }

    /// Takes another server's report. Every shard gets the message.
    pub(crate) fn received(
        &mut self,
        payload: &[u8],
        parked: &mut ParkedPulls,
        cx: &mut ClusterContext<'_>,
    ) {
        let Ok(Report { from, server_id, consumer, mut pulls }) = serde_json::from_slice(payload)
        else {
            return cx.out.warn_rate_limited("JetStream cluster got a malformed pull request");
        };
        let peer = PeerId(from);
        let Some(node) = cx.nodes.get(peer) else { return };
        let kept = self.kept.entry(peer).or_default();
        if kept.server_id != server_id {
            let next = Kept { server_id, known_as: node.server_id.clone(), ..Kept::default() };
            std::mem::replace(kept, next).park(peer, parked, cx);
        }

        let Some([account, stream, name]) = consumer else {
            self.kept.remove(&peer);
            return;
        };
        if cx.shard.holds(&account, &stream) {
            pulls.retain(|(reply, ..)| !reply.bytes().any(|byte| byte.is_ascii_whitespace()));
            kept.replace(asset(&account, &stream, Some(&name)), pulls, cx.time);
        }
    }

    /// Parks the requests of a consumer that leaves a server which cannot end them itself.
    pub(crate) fn follow(
        &mut self,
        change: &Change,
        parked: &mut ParkedPulls,
        cx: &ClusterContext<'_>,
    ) {
        let Change::Consumer(new, Some(old)) = change else { return };
        for server in old.group.peers.iter().filter(|peer| !new.group.has(**peer)) {
            let consumer = asset(new.account(), &new.stream, Some(&new.name));
            if let Some(list) = self.kept.get_mut(server).and_then(|kept| kept.remove(&consumer))
                && (!keeps_pulls(*server, cx) || has_lost_position(new, false))
            {
                list.park(&consumer, parked, cx.time);
            }
        }
    }

    /// Withdraws this server's copies, because it ends its requests itself.
    pub(crate) fn stop(&mut self, cx: &mut ClusterContext<'_>) {
        if let Some(keeper) = self.keeper.take() {
            send(keeper, None, Vec::new(), cx);
        }
    }

    fn report(&mut self, id: ConsumerId, cx: &mut ClusterContext<'_>) {
        let Some(stream) = cx.engine.entry(id).map(|entry| entry.key()) else { return };
        if !cx.work.pulls.has_credit(&stream.account, cx.time) {
            self.due.insert((cx.time + UPDATE_DELAY, id));
            return;
        }
        let Some(entry) = cx.engine.consumer_mut(id) else { return };
        let Some(open) = entry.take_pulls_to_copy(MAX_PULLS) else { return };
        let consumer = [&*stream.account, &*stream.name, entry.name()].map(str::to_owned);
        let short = open.iter().filter(|pull| pull.reply.len() <= MAX_REPLY_BYTES);
        let pulls = short.filter_map(|pull| {
            let Wanted { messages, bytes } = pull.wanted?;
            Some((std::str::from_utf8(&pull.reply).ok()?.to_owned(), messages, bytes))
        });

        self.keeper = self.keeper.filter(|peer| keeps_pulls(*peer, cx)).or_else(|| successor(cx));
        if let Some(keeper) = self.keeper {
            let bytes = send(keeper, Some(consumer), pulls.collect(), cx);
            cx.work.pulls.charge(&stream.account, bytes, cx.time);
        }
    }
}

/// Sends a [`Report`], and returns its size.
fn send(
    keeper: PeerId,
    consumer: Option<[String; 3]>,
    pulls: Vec<Pull>,
    cx: &mut ClusterContext<'_>,
) -> usize {
    let server_id = cx.settings.server_id.clone();
    let report = Report { from: cx.own.0, server_id, consumer, pulls };
    let json = json!(report).to_string();
    cx.send_request(&parked_pulls::subject(keeper), "", json.as_bytes());
    json.len()
}

impl Kept {
    /// Replaces a consumer's list. If there is no room, its clients have to miss their heartbeats.
    fn replace(&mut self, consumer: Asset, pulls: Vec<Pull>, now: Time) {
        let Asset { account, stream, consumer: name } = &consumer;
        let names = account.len() + stream.len() + name.as_ref().map_or(0, String::len);
        let requests: usize = pulls.iter().map(|(reply, ..)| size_of::<Pull>() + reply.len()).sum();
        let bytes = size_of::<(Asset, List)>() + names + requests;

        self.remove(&consumer);
        let used = self.bytes_by_account.entry(account.clone()).or_default();
        if !pulls.is_empty() && *used + bytes <= MAX_BYTES {
            *used += bytes;
            self.lists.insert(consumer, List { pulls, bytes, until: now + LIFETIME });
        }
    }

    fn remove(&mut self, consumer: &Asset) -> Option<List> {
        let list = self.lists.remove(consumer)?;
        if let Some(used) = self.bytes_by_account.get_mut(&consumer.account) {
            *used -= list.bytes;
        }
        Some(list)
    }

    fn expire(&mut self, now: Time) {
        self.lists.retain(|consumer, list| {
            let stays = now < list.until;
            if !stays && let Some(used) = self.bytes_by_account.get_mut(&consumer.account) {
                *used -= list.bytes;
            }
            stays
        });
        self.bytes_by_account.retain(|_, used| *used > 0);
    }

    /// Parks the requests that a restart of `server` has lost.
    fn park(self, server: PeerId, parked: &mut ParkedPulls, cx: &ClusterContext<'_>) {
        for (consumer, list) in self.lists {
            // One that was moved or deleted has sent no last report.
            let assigned = cx.meta.assigned_group(&consumer, cx.nodes);
            if assigned.is_some_and(|(group, _)| group.has(server)) {
                list.park(&consumer, parked, cx.time);
            }
        }
    }
}

impl List {
    fn park(self, consumer: &Asset, parked: &mut ParkedPulls, now: Time) {
        for (reply, messages, bytes) in self.pulls {
            parked.park(consumer.clone(), reply.as_bytes(), Wanted { messages, bytes }, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_has_limited_room_and_gets_it_back() {
        let mut kept = Kept::default();
        for number in (0..20).chain(0..20) {
            let pulls = vec![("r".repeat(MAX_BYTES / 10), 1, 0)];
            kept.replace(asset("A", "S", Some(&format!("c{number}"))), pulls, Time::ZERO);
        }
        assert_eq!(kept.lists.len(), 9);
        kept.expire(LIFETIME);
        assert!(kept.lists.is_empty() && kept.bytes_by_account.is_empty());
    }
}
