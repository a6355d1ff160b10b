//! The rows of streams and consumers.
//!
//! The assignments define which assets exist and on which servers, so an asset has a row even if
//! all of its servers are down. An asset's figures come only from the server that reports itself as
//! the asset's leader, because a follower knows neither a consumer's backlog nor the progress of
//! the other replicas.

use super::Condition;
use super::gather::GatheredData;
use super::reports::{self, Clock, Group, Origin, Replica};
use super::servers::ServerRow;
use crate::monitor::history::per_second;
use jetstream_api::config::{ConsumerConfig, RetentionPolicy, StorageType, StreamConfig};
use jetstream_util::time::DateTime;
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// A consumer keeps up if it would deliver its pending messages within this many seconds.
const KEEPS_UP_SECONDS: f64 = 3.0;
/// A replica that is not current counts as behind when it lacks this many entries. A busy
/// follower always lacks a few.
const BEHIND_ENTRIES: u64 = 100;
/// A replica that is not current also counts as behind after this much silence.
const BEHIND_SILENCE_NANOS: u64 = 3_000_000_000;
/// An asset that was created within this time need not have a leader yet. Clients create consumers
/// all the time, and each would raise an alert.
const NEW: Duration = Duration::from_secs(5);
/// The maximum number of subjects in one row.
const MAX_SUBJECTS: usize = 10;
/// The maximum number of characters that are shown of a subject.
const MAX_SUBJECT_CHARS: usize = 200;
/// The maximum number of origins in one row.
const MAX_ORIGINS: usize = 10;

/// A stream (`F` is [`StreamFigures`]) or a consumer ([`ConsumerFigures`]).
#[derive(Serialize)]
pub(super) struct AssetRow<F> {
    /// The account's id and its display name, which differ in operator mode.
    pub account: String,
    pub account_name: String,
    pub stream: String,
    /// The name of the stream or of the consumer.
    pub name: String,
    pub state: Condition,
    /// The reason why the state is not `ok`.
    pub reason: String,
    /// The server that `figures` come from.
    pub leader: Option<String>,
    pub replicas: Vec<ReplicaRow>,
    pub settings: Option<AssetSettings>,
    pub figures: Option<F>,
}

pub(super) type StreamRow = AssetRow<StreamFigures>;
pub(super) type ConsumerRow = AssetRow<ConsumerFigures>;

impl<F> AssetRow<F> {
    /// The names of the offline servers that have a replica.
    pub(super) fn offline_servers(&self) -> impl Iterator<Item = &str> {
        self.replicas.iter().filter(|it| it.role == Role::Offline).map(|it| it.name.as_str())
    }
}

#[derive(Debug, PartialEq, Serialize)]
pub(super) struct ReplicaRow {
    pub name: String,
    role: Role,
    /// The number of log entries that the replica lacks. Only the leader knows this number.
    lag: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Role {
    Leader,
    Current,
    Behind,
    Offline,
    Unknown,
}

/// A size-limited excerpt of a configuration. A limit of 0 or less means unlimited, and durations
/// are in nanoseconds.
#[derive(Clone, Serialize)]
pub(super) struct AssetSettings {
    /// The first subjects of a stream, or filters of a consumer.
    pub subjects: Vec<String>,
    subject_count: usize,
    #[serde(flatten)]
    of_kind: KindSettings,
}

#[derive(Clone, Serialize)]
#[serde(untagged)]
enum KindSettings {
    Stream {
        storage: StorageType,
        retention: RetentionPolicy,
        max_messages: i64,
        max_bytes: i64,
        max_age: i64,
        /// The name of the stream that this stream mirrors.
        mirror: Option<String>,
        source_count: usize,
    },
    Consumer {
        durable: bool,
        push: bool,
        ack_wait: i64,
        max_ack_pending: i64,
        max_deliver: i64,
    },
}

#[derive(Serialize)]
pub(super) struct StreamFigures {
    pub messages: u64,
    pub bytes: u64,
    first_sequence: u64,
    last_sequence: u64,
    pub consumers: usize,
    /// The origin of a mirror, or the first sources of a stream.
    origins: Vec<Origin>,
    /// Messages stored per second.
    pub rate: Option<f64>,
    /// Seconds since the last message.
    idle: Option<u64>,
    #[serde(skip)]
    at: Clock,
}

#[derive(Serialize)]
pub(super) struct ConsumerFigures {
    /// Messages that have not been delivered yet.
    pub pending: u64,
    pub unacknowledged: u64,
    pub redelivered: u64,
    waiting_pulls: u64,
    /// The stream sequences of the last delivery and of the acknowledgement floor.
    delivered_sequence: u64,
    ack_floor: u64,
    /// Deliveries per second.
    pub rate: Option<f64>,
    /// The growth of `pending` per second; negative while it shrinks.
    growth: Option<f64>,
    /// Seconds since the last delivery.
    idle: Option<u64>,
    #[serde(skip)]
    deliveries: u64,
    #[serde(skip)]
    at: Clock,
}

impl AssetSettings {
    pub(super) fn of_stream(config: &StreamConfig) -> AssetSettings {
        let of_kind = KindSettings::Stream {
            storage: config.storage,
            retention: config.retention,
            max_messages: config.max_msgs,
            max_bytes: config.max_bytes,
            max_age: config.max_age,
            mirror: config.mirror.as_ref().map(|origin| origin.name.clone()),
            source_count: config.sources.len(),
        };
        AssetSettings::new(&config.subjects, of_kind)
    }

    pub(super) fn of_consumer(config: &ConsumerConfig) -> AssetSettings {
        let of_kind = KindSettings::Consumer {
            durable: config.is_durable(),
            push: !config.deliver_subject.is_empty(),
            ack_wait: config.ack_wait,
            max_ack_pending: config.max_ack_pending,
            max_deliver: config.max_deliver,
        };
        if config.filter_subject.is_empty() {
            AssetSettings::new(&config.filter_subjects, of_kind)
        } else {
            AssetSettings::new(std::slice::from_ref(&config.filter_subject), of_kind)
        }
    }

    fn max_ack_pending(&self) -> Option<u64> {
        let KindSettings::Consumer { max_ack_pending, .. } = self.of_kind else { return None };
        u64::try_from(max_ack_pending).ok().filter(|limit| *limit > 0)
    }

    fn new(subjects: &[String], of_kind: KindSettings) -> AssetSettings {
        let cut = |subject: &String| subject.chars().take(MAX_SUBJECT_CHARS).collect();
        let shown = subjects.iter().take(MAX_SUBJECTS).map(cut).collect();
        AssetSettings { subjects: shown, subject_count: subjects.len(), of_kind }
    }
}

/// Account, stream and name.
type AssetKey<'a> = (&'a str, &'a str, &'a str);

/// All information about one asset. `T` is the type of a server's report on the asset.
struct Evidence<'a, T> {
    /// The peers in the asset's assignment, and the configured number of replicas.
    assigned: Option<(Vec<String>, usize)>,
    /// See [`NEW`].
    is_new: bool,
    settings: Option<AssetSettings>,
    reports: Vec<AssetReport<'a, T>>,
}

/// A server's report of an asset.
struct AssetReport<'a, T> {
    server: &'a str,
    at: Clock,
    /// `None` on a single server.
    group: Option<&'a Group>,
    info: &'a T,
}

/// The state of the replicas, derived from [`Evidence`].
struct Verdict<'a, T> {
    state: Condition,
    reason: String,
    replicas: Vec<ReplicaRow>,
    leader: Option<&'a AssetReport<'a, T>>,
}

impl<T> Default for Evidence<'_, T> {
    fn default() -> Self {
        Evidence { assigned: None, is_new: false, settings: None, reports: Vec::new() }
    }
}

impl<T> Evidence<'_, T> {
    /// Returns the asset's assigned peers or, without an assignment, all peers that the reports
    /// name.
    fn peers(&self) -> Vec<&str> {
        let mut peers: Vec<&str> = match &self.assigned {
            Some((peers, _)) => peers.iter().map(String::as_str).collect(),
            None => {
                let groups = self.reports.iter().filter_map(|report| report.group);
                let named = groups.flat_map(|group| &group.replicas).map(|it| it.name.as_str());
                self.reports.iter().map(|report| report.server).chain(named).collect()
            }
        };
        peers.sort_unstable();
        peers.dedup();
        peers
    }

    /// Decides the asset's state and its replicas' roles. `is_offline` says whether a server cannot
    /// be reached.
    fn verdict(&self, is_offline: &dyn Fn(&str) -> bool) -> Verdict<'_, T> {
        let peers = self.peers();
        // Consider only reports of assigned peers that have a RAFT group. A server that has lost
        // the asset, or has not joined its group yet, wrongly names itself as the leader.
        let members = || {
            self.reports.iter().filter(|report| {
                let has_group = report.group.is_some_and(|group| !group.raft_group.is_empty());
                peers.contains(&report.server) && (has_group || peers.len() == 1)
            })
        };
        let leader =
            members().find(|report| report.group.is_none_or(|it| it.leader == report.server));

        let replica = |name: &&str| {
            let seen = leader.and_then(|it| it.group?.replicas.iter().find(|it| it.name == *name));
            let role = match seen {
                _ if leader.is_some_and(|leader| leader.server == *name) => Role::Leader,
                // A Go leader is slow to mark a dead peer as offline.
                Some(seen) if !seen.current && is_offline(name) => Role::Offline,
                Some(seen) => role_of(seen),
                None if is_offline(name) => Role::Offline,
                None => Role::Unknown,
            };
            ReplicaRow { name: (*name).to_owned(), role, lag: seen.map(|seen| seen.lag) }
        };
        let replicas: Vec<ReplicaRow> = peers.iter().map(replica).collect();

        let with_role = |role| replicas.iter().filter(move |replica| replica.role == role);
        let mut problems = Vec::new();
        for (role, word) in [(Role::Offline, "offline"), (Role::Behind, "behind")] {
            let names: Vec<&str> = with_role(role).map(|replica| replica.name.as_str()).collect();
            if !names.is_empty() {
                problems.push(format!("{} {word}", names.join(", ")));
            }
        }
        let wanted = self.assigned.as_ref().map_or(0, |(_, wanted)| *wanted);
        if peers.len() < wanted {
            problems.push(format!("{} of {wanted} replicas placed", peers.len()));
        }

        let mut named =
            members().filter_map(|report| Some(report.group?.leader.as_str())).peekable();
        let is_leaderless =
            named.peek().is_some() && named.all(|it| it.is_empty() || is_offline(it));
        // A peer that is assigned, but is no member of the leader's group, has no vote.
        let has_vote = |name: &str| {
            let group = leader.and_then(|leader| leader.group);
            !group.is_some_and(|it| it.replicas.iter().any(|it| it.name == name && it.pending))
        };
        let voters = replicas.iter().filter(|it| has_vote(&it.name)).count();
        let offline_voters = with_role(Role::Offline).filter(|it| has_vote(&it.name)).count();
        let lacks_quorum = 2 * offline_voters >= voters;
        let state = if leader.is_some() && lacks_quorum {
            // The leader takes several seconds to notice the lost quorum and step down, and commits
            // nothing in the meantime.
            problems.insert(0, "no quorum".to_owned());
            Condition::Unavailable
        } else if leader.is_some() {
            if problems.is_empty() { Condition::Ok } else { Condition::Degraded }
        } else if self.is_new && problems.is_empty() {
            Condition::Starting
        } else if is_leaderless || lacks_quorum {
            problems.insert(0, "no leader".to_owned());
            Condition::Unavailable
        } else {
            problems.insert(0, "no figures from its leader".to_owned());
            Condition::Unknown
        };
        Verdict { state, reason: problems.join("; "), replicas, leader }
    }
}

fn role_of(seen: &Replica) -> Role {
    let is_far = seen.lag >= BEHIND_ENTRIES || seen.active > BEHIND_SILENCE_NANOS || seen.pending;
    match seen {
        Replica { offline: true, .. } => Role::Offline,
        Replica { current: false, .. } if is_far => Role::Behind,
        _ => Role::Current,
    }
}

/// The assets of one snapshot, before they are converted to rows.
#[derive(Default)]
pub(super) struct Assets<'a> {
    streams: BTreeMap<AssetKey<'a>, Evidence<'a, reports::Stream>>,
    consumers: BTreeMap<AssetKey<'a>, Evidence<'a, reports::Consumer>>,
    account_names: HashMap<&'a str, &'a str>,
}

impl<'a> Assets<'a> {
    /// Joins the assignments with the reports of all servers.
    pub(super) fn new(gathered: &'a GatheredData) -> Assets<'a> {
        let mut assets = Assets::default();
        if let Some((assignments, nodes)) = &gathered.meta {
            let names = |group: &cluster::meta::group::Group| {
                group.peers.iter().map(|peer| nodes.names(&[*peer])).collect()
            };
            let is_new =
                |created: DateTime| gathered.clock.saturating_since(created.to_timestamp()) < NEW;
            for stream in assignments.all() {
                let own = &stream.assignment;
                let evidence = assets.streams.entry((own.account(), own.name(), own.name()));
                let evidence = evidence.or_default();
                evidence.assigned = Some((names(&own.group), own.replicas()));
                evidence.is_new = is_new(own.created);
                evidence.settings = Some(AssetSettings::of_stream(&own.stream.config));
                for consumer in stream.consumers.values().filter(|it| !it.consumer.config.direct) {
                    let key = (own.account(), own.name(), consumer.name.as_str());
                    let evidence = assets.consumers.entry(key).or_default();
                    evidence.assigned = Some((names(&consumer.group), 1));
                    evidence.is_new = is_new(consumer.created);
                    evidence.settings = Some(AssetSettings::of_consumer(&consumer.consumer.config));
                }
            }
        }

        for (server, report) in &gathered.servers {
            if let Some(details) = &report.details {
                assets.add_reports(server, details);
            }
        }
        assets
    }

    fn add_reports(&mut self, server: &'a str, details: &'a reports::Jsz) {
        let at = details.now;
        for account in &details.account_details {
            self.account_names.insert(&account.id, &account.name);
            for report in &account.stream_detail {
                let (id, stream) = (account.id.as_str(), report.name.as_str());
                let evidence = self.streams.entry((id, stream, stream)).or_default();
                evidence.settings = evidence.settings.take().or_else(|| report.settings.clone());
                evidence.reports.push(AssetReport {
                    server,
                    at,
                    group: report.cluster.as_ref(),
                    info: report,
                });

                for report in &report.consumer_detail {
                    let evidence = self.consumers.entry((id, stream, &report.name)).or_default();
                    evidence.settings =
                        evidence.settings.take().or_else(|| report.settings.clone());
                    let group = report.cluster.as_ref();
                    evidence.reports.push(AssetReport { server, at, group, info: report });
                }
            }
        }
    }

    /// The rows of streams, the worst state first and then the largest.
    pub(super) fn stream_rows(
        &self,
        servers: &[ServerRow],
        previous: &[StreamRow],
    ) -> Vec<StreamRow> {
        let mut rows = self.rows(&self.streams, servers, previous, |row, leader, before| {
            let state = &leader.info.state;
            let at = leader.at;
            let stream = (row.account.as_str(), row.stream.as_str());
            let later = self.consumers.range((stream.0, stream.1, "")..);
            let origins = leader.info.mirror.iter().chain(&leader.info.sources);
            StreamFigures {
                origins: origins.take(MAX_ORIGINS).cloned().collect(),
                messages: state.messages,
                bytes: state.bytes,
                first_sequence: state.first_seq,
                last_sequence: state.last_seq,
                consumers: later.take_while(|(key, _)| (key.0, key.1) == stream).count(),
                rate: before.and_then(|it| rate((it.at, it.last_sequence), (at, state.last_seq))),
                idle: at.since(state.last_ts).map(|idle| idle.as_secs()),
                at,
            }
        });
        rows.sort_by_key(|row| Reverse((row.state, row.figures.as_ref().map(|it| it.bytes))));
        rows
    }

    /// Returns the rows of consumers: first the consumers without figures, then the consumers that
    /// are behind, ordered by descending backlog.
    pub(super) fn consumer_rows(
        &self,
        servers: &[ServerRow],
        previous: &[ConsumerRow],
    ) -> Vec<ConsumerRow> {
        let mut rows = self.rows(&self.consumers, servers, previous, |row, leader, before| {
            let figures = ConsumerFigures::new(leader.info, leader.at, before);
            // A backlog replaces the state `Degraded`. A missing replica does not explain the
            // backlog, and the stream's row already shows that replica.
            let backlog = figures.backlog(leader.info, row.settings.as_ref());
            if row.state != Condition::Unavailable
                && let Some((state, reason)) = backlog
            {
                row.state = state;
                row.reason = reason.to_owned();
            }
            figures
        });
        rows.sort_by_key(|row| {
            let pending = row.figures.as_ref().map_or(u64::MAX, |it| it.pending);
            let backlog = if row.is_behind() || row.figures.is_none() { pending } else { 0 };
            Reverse((backlog, row.state, pending))
        });
        rows
    }

    /// `figures` gets the leader's report, and the previous figures if they came from the same
    /// server's clock.
    fn rows<T, F>(
        &self,
        all: &BTreeMap<AssetKey<'a>, Evidence<'a, T>>,
        servers: &[ServerRow],
        previous: &[AssetRow<F>],
        figures: impl Fn(&mut AssetRow<F>, &AssetReport<'_, T>, Option<&F>) -> F,
    ) -> Vec<AssetRow<F>> {
        let previous: HashMap<AssetKey<'_>, &AssetRow<F>> =
            previous.iter().map(|row| ((&*row.account, &*row.stream, &*row.name), row)).collect();
        // A peer without a row was removed from the cluster.
        let is_offline = |name: &str| {
            servers
                .iter()
                .find(|it| it.name == name)
                .is_none_or(|it| it.state == Condition::Unavailable)
        };

        let row = |(key, evidence): (&AssetKey<'_>, &Evidence<'_, T>)| {
            let Verdict { state, reason, replicas, leader } = evidence.verdict(&is_offline);
            let account_name = self.account_names.get(key.0).copied().unwrap_or(key.0);
            let mut row = AssetRow {
                account: key.0.to_owned(),
                account_name: account_name.to_owned(),
                stream: key.1.to_owned(),
                name: key.2.to_owned(),
                state,
                reason,
                leader: leader.map(|leader| leader.server.to_owned()),
                replicas,
                settings: evidence.settings.clone(),
                figures: None,
            };

            let before = previous.get(key).filter(|before| before.leader == row.leader);
            let before = before.and_then(|before| before.figures.as_ref());
            row.figures = leader.map(|leader| figures(&mut row, leader, before));
            row
        };
        all.iter().map(row).collect()
    }
}

impl<F> AssetRow<F> {
    /// Returns whether this row is a consumer that does not keep up.
    pub(super) fn is_behind(&self) -> bool {
        matches!(self.state, Condition::Behind | Condition::Stalled)
    }
}

impl ConsumerFigures {
    fn new(info: &reports::Consumer, at: Clock, before: Option<&Self>) -> ConsumerFigures {
        let pending = info.num_pending;
        let deliveries = info.delivered.consumer_seq;
        let growth = before.and_then(|it| {
            // `rate` never returns a negative value, so measure growth and shrinkage separately.
            let grown = rate((it.at, it.pending), (at, pending));
            let shrunk = rate((it.at, pending), (at, it.pending));
            Some(grown? - shrunk?)
        });
        ConsumerFigures {
            pending,
            unacknowledged: info.num_ack_pending,
            redelivered: info.num_redelivered,
            waiting_pulls: info.num_waiting,
            delivered_sequence: info.delivered.stream_seq,
            ack_floor: info.ack_floor.stream_seq,
            rate: before.and_then(|it| rate((it.at, it.deliveries), (at, deliveries))),
            growth,
            idle: info.delivered.last_active.and_then(|last| Some(at.since(last)?.as_secs())),
            deliveries,
            at,
        }
    }

    /// The state of a consumer that does not keep up, and why.
    fn backlog(
        &self,
        info: &reports::Consumer,
        settings: Option<&AssetSettings>,
    ) -> Option<(Condition, &'static str)> {
        const AT_LIMIT: &str = "at max_ack_pending";
        let limit = settings.and_then(AssetSettings::max_ack_pending);
        let is_at_limit = limit.is_some_and(|limit| self.unacknowledged >= limit);
        let is_asked = info.push_bound || info.num_waiting > 0;
        match self.rate {
            _ if info.paused => Some((Condition::Paused, "")),
            rate if self.pending as f64 <= rate.unwrap_or(0.0) * KEEPS_UP_SECONDS => None,
            Some(0.0) if is_at_limit => Some((Condition::Stalled, AT_LIMIT)),
            _ if is_at_limit => Some((Condition::Behind, AT_LIMIT)),
            Some(0.0) if !is_asked => Some((Condition::Stalled, "no client asks for messages")),
            _ => Some((Condition::Behind, "")),
        }
    }
}

/// The growth per second between two readings of a counter.
fn rate(before: (Clock, u64), after: (Clock, u64)) -> Option<f64> {
    let signed = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
    Some(per_second(signed(before.1), signed(after.1), after.0.since(before.0)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict on an asset that is assigned to `peers`, given the leader that each reporting
    /// server names.
    fn verdict(peers: &str, named: &[(&str, &str)], offline: &str) -> (Condition, Option<String>) {
        let group = |(_, leader): &(&str, &str)| Group {
            raft_group: "G".to_owned(),
            leader: (*leader).to_owned(),
            ..Group::default()
        };
        let groups: Vec<Group> = named.iter().map(group).collect();
        let reports = named.iter().zip(&groups).map(|((server, _), group)| AssetReport {
            server,
            at: Clock::default(),
            group: Some(group),
            info: &(),
        });
        let assigned = Some((peers.chars().map(String::from).collect(), peers.len()));
        let evidence =
            Evidence { assigned, is_new: false, settings: None, reports: reports.collect() };
        let verdict = evidence.verdict(&|name| offline.contains(name));
        (verdict.state, verdict.leader.map(|leader| leader.server.to_owned()))
    }

    #[test]
    fn an_offline_peer_that_is_still_being_added_does_not_count_towards_the_quorum() {
        for (pending, expected) in [(true, Condition::Degraded), (false, Condition::Unavailable)] {
            let group = Group {
                raft_group: "G".to_owned(),
                leader: "a".to_owned(),
                replicas: vec![Replica { name: "b".to_owned(), pending, ..Replica::default() }],
                ..Group::default()
            };
            let report =
                AssetReport { server: "a", at: Clock::default(), group: Some(&group), info: &() };
            let evidence = Evidence { reports: vec![report], ..Evidence::default() };
            assert_eq!(evidence.verdict(&|name| name == "b").state, expected);
        }
    }

    #[test]
    fn the_condition_of_an_asset_depends_on_its_leader_and_its_offline_peers() {
        type NamedLeaders<'a> = &'a [(&'a str, &'a str)];
        let table: [(&str, NamedLeaders<'_>, &str, Condition, Option<&str>); 9] = [
            ("abc", &[("a", "b"), ("b", "b"), ("c", "b")], "", Condition::Ok, Some("b")),
            ("abc", &[("a", "b"), ("b", "b")], "c", Condition::Degraded, Some("b")),
            ("abc", &[("b", "b")], "ac", Condition::Unavailable, Some("b")),
            // The leader does not respond. In the next case it is offline, and no new leader is
            // elected yet.
            ("abc", &[("a", "b"), ("c", "b")], "", Condition::Unknown, None),
            ("abc", &[("a", "b"), ("c", "")], "b", Condition::Unavailable, None),
            ("abc", &[("a", ""), ("b", ""), ("c", "")], "", Condition::Unavailable, None),
            ("a", &[], "", Condition::Unknown, None),
            ("a", &[], "a", Condition::Unavailable, None),
            // A server from which the asset was moved still reports it.
            ("a", &[("b", "b")], "a", Condition::Unavailable, None),
        ];
        for (peers, named, offline, state, leader) in table {
            let expected = (state, leader.map(str::to_owned));
            assert_eq!(verdict(peers, named, offline), expected, "{named:?} without {offline}");
        }
    }

    #[test]
    fn a_new_leaderless_asset_has_the_state_starting_unless_its_server_is_offline() {
        let assigned = Some((vec!["a".to_owned()], 1));
        let new = Evidence::<()> { assigned, is_new: true, ..Evidence::default() };
        assert_eq!(new.verdict(&|_| false).state, Condition::Starting);
        assert_eq!(new.verdict(&|_| true).state, Condition::Unavailable);
    }

    #[test]
    fn a_busy_follower_that_lacks_a_few_entries_is_current() {
        let role = |lag, active| role_of(&Replica { lag, active, ..Replica::default() });
        assert_eq!([role(3, 1_000), role(1, 0)], [Role::Current; 2]);
        assert_eq!([role(100, 1_000), role(3, 4_000_000_000)], [Role::Behind; 2]);
    }
}
