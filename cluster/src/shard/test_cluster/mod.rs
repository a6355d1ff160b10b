//! A whole cluster in one thread: real engines on simulated disks, and a simulated network between
//! them. Time advances only when the test asks for it, and only when no other work is left.

mod like_go;
mod monitoring;
#[cfg(test)]
mod probes;
mod profile;
mod pulls;
#[cfg(test)]
mod topology;
mod transit;

pub use profile::Profile;
pub use transit::Transit;

use crate::shard::ServerShard;
use crate::shard::SharedState;
use crate::shard::commands::META_SHARD;
use bytes::Bytes;
use cluster_replication::settings::Settings;
use cluster_replication::settings::Thresholds;
use jetstream::shard::{
    AccountSpec, ClientId, Delivery, Host, Level, NoRequester, Requester, Shard, Target, Watcher,
};
use jetstream_api::message::{Incoming, Outgoing};
use jetstream_api::route::Route;
use jetstream_disk::{Disk, Journal, JournaledDisk, SimDisk};
use jetstream_store::RandomSource;
use jetstream_util::random::Random;
use jetstream_util::time::{Instant, Now, Timestamp};
use serde_json::{Value, json};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use sublist::subject::match_literal;
use transit::PendingOperation;

/// Unit tests lower the thresholds, so that their small inputs reach them.
pub(crate) const THRESHOLDS: Thresholds = if cfg!(test) {
    Thresholds { large_record_bytes: 4 << 10, ordinary_elections: 4 }
} else {
    Thresholds::DEFAULT
};
const SYSTEM: &str = "$SYS";
const ACCOUNT: &str = "A";

/// How long the other servers have no link to a server that restarts under its old id. The gap
/// ensures that the other servers notice the end of the old process, as they would with a real
/// server, which restarts with a new id.
const RECONNECT_TIME: Duration = Duration::from_millis(250);

/// A running server, as other servers see it through their links.
struct Process {
    id: String,
    cluster: String,
}

/// The owner of a subscription.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Subscriber {
    /// A shard, with its client and the purpose of the subscription.
    Engine(usize, ClientId, Target),
    /// A client, by the number of its subscription.
    Client(usize),
}

impl Subscriber {
    fn is(self, shard: usize, target: Target) -> bool {
        matches!(self, Subscriber::Engine(own_shard, _, own) if (own_shard, own) == (shard, target))
    }
}

struct Subscription {
    /// Distinguishes the subscription from an earlier subscription with the same subject.
    number: usize,
    server: usize,
    account: String,
    subject: String,
    queue: Option<String>,
    to: Subscriber,
    /// See [`Host::set_preferred`].
    is_preferred: bool,
    /// The length of the subject before its first wildcard.
    literal: usize,
}

impl Subscription {
    fn may_match(&self, subject: &str) -> bool {
        let Some(last) = self.literal.checked_sub(1) else { return true };
        let (own, other) = (self.subject.as_bytes(), subject.as_bytes());
        // Simulations spend much time here, and most subjects differ in the last byte.
        last < other.len() && own[last] == other[last] && own[..last] == other[..last]
    }
}

fn literal_length(subject: &str) -> usize {
    subject.find(['*', '>']).unwrap_or(subject.len())
}

/// A published message.
#[derive(Clone)]
pub struct SentMessage {
    server: usize,
    /// The shard and its client; `None` for a client of the server.
    from: Option<(usize, ClientId)>,
    account: String,
    /// The subject by which it is routed.
    to: String,
    message: Incoming,
}

#[derive(Default)]
struct Router {
    /// Whether every turn ends immediately, as on an overloaded server.
    has_short_turns: bool,
    /// The number of large RAFT messages that shards have sent directly, without an encoding job.
    large_copies: usize,
    /// Large RAFT messages that jobs have encoded.
    large_shares: usize,
    /// The messages that have gone from one server to another.
    between_servers: usize,
    subscriptions: Vec<Subscription>,
    /// Counts the subscriptions that were ever made.
    subscribed: usize,
    /// The shards that get the requests which find no consumer, by server and the consumer's
    /// address.
    fallbacks: BTreeMap<(usize, String), usize>,
    queue: VecDeque<SentMessage>,
    arrived: BTreeMap<usize, VecDeque<(String, Incoming)>>,
    /// The deliver subjects of consumers, and whether each consumer knows of a subscriber there.
    watched: BTreeMap<(usize, usize, Watcher), (String, String, bool)>,
    log: Vec<String>,
    /// Counts the messages, so that the members of a queue group take turns.
    turn: usize,
    /// The running servers.
    processes: BTreeMap<usize, Process>,
    /// The ids of the processes that have just ended, each with the end of its [`RECONNECT_TIME`].
    ended: BTreeMap<String, Timestamp>,
    /// The servers that no other server can reach.
    cut_off: Vec<usize>,
    /// Messages whose subjects contain one of these texts are lost on their way to the given
    /// server, or to all servers.
    dropped: Vec<(String, Option<usize>)>,
    /// The prefix of the subjects whose interest no server knows of.
    hidden_interest: Option<&'static str>,
    /// The server whose subscriptions in the clients' account the other servers do not know yet.
    unannounced: Option<usize>,
    /// For each server, the other clusters by their distance.
    nearest: BTreeMap<usize, Vec<String>>,
    transit: Transit<(Subscriber, SentMessage)>,
}

impl Router {
    fn reaches(&self, from: usize, to: usize) -> bool {
        let is_cut = self.transit.cuts.contains(&(from.min(to), from.max(to)));
        from == to || !(is_cut || self.cut_off.contains(&from) || self.cut_off.contains(&to))
    }

    /// The other running servers that a server has links to.
    fn linked(&self, from: usize) -> impl Iterator<Item = (usize, &Process)> {
        let all = self.processes.iter().map(|(server, process)| (*server, process));
        all.filter(move |(to, process)| {
            *to != from && self.reaches(from, *to) && !self.ended.contains_key(&process.id)
        })
    }

    /// The routes of a server.
    fn routes(&self, from: usize) -> Vec<Route> {
        let own = self.processes.get(&from).map(|own| &own.cluster);
        let routed = self.linked(from).filter(|(_, it)| Some(&it.cluster) == own);
        let route = |(other, process): (usize, &Process)| Route {
            server_id: process.id.clone(),
            server_name: name(other),
            is_responsive: true,
            is_stalling: self.transit.stalls.contains(&(from, other)),
        };
        routed.map(route).collect()
    }

    /// The linked server that takes requests for its statistics on `subject`.
    fn addressed(&self, from: usize, subject: &[u8]) -> Option<usize> {
        let id = subject.strip_prefix(b"$SYS.REQ.SERVER.")?.strip_suffix(b".STATSZ")?;
        self.linked(from).find(|(_, process)| process.id.as_bytes() == id).map(|(server, _)| server)
    }

    fn stalls(&self, from: usize, to: usize) -> bool {
        self.transit.stalls.contains(&(from, to)) || self.transit.stalls.contains(&(to, from))
    }

    /// Whether the server `from` sends messages to a subscription.
    fn knows(&self, from: usize, s: &Subscription) -> bool {
        let is_unknown = self.unannounced == Some(s.server) && s.account != SYSTEM;
        from == s.server || (self.reaches(from, s.server) && !is_unknown)
    }

    /// Returns the receivers of a message: all plain subscriptions, and one member of each queue
    /// group.
    fn receivers(&mut self, sent: &SentMessage) -> Vec<(usize, Subscriber)> {
        self.turn += 1;
        let (mut plain, mut preferred) = (Vec::new(), None);
        let mut groups: BTreeMap<&str, Vec<(usize, Subscriber)>> = BTreeMap::new();
        for s in &self.subscriptions {
            if !s.may_match(&sent.to) {
                continue;
            }
            let is_api = matches!(s.to, Subscriber::Engine(.., Target::Api)) && s.account != SYSTEM;
            // Detect whether the subscriber is the sender itself. The API counts as the same client
            // on all shards.
            let is_own = matches!((s.to, sent.from), (Subscriber::Engine(shard, id, _), Some((other, from)))
                if id == from && (shard == other || id == ClientId::API));
            let is_dropped = |(part, to): &(String, Option<usize>)| {
                sent.to.contains(part)
                    && to.is_none_or(|to| to == s.server && matches!(s.to, Subscriber::Engine(..)))
            };
            if s.account != sent.account
                || self.dropped.iter().any(is_dropped)
                || !match_literal(sent.to.as_bytes(), s.subject.as_bytes())
                || !self.knows(sent.server, s)
                || (sent.account != SYSTEM && self.stalls(sent.server, s.server))
                || (is_api && (s.server != sent.server || sent.to.contains("MSG.NEXT")))
                || (is_own && s.server == sent.server)
            {
                continue;
            }
            match &s.queue {
                None => plain.push((s.server, s.to)),
                Some(queue) if s.is_preferred && s.server == sent.server => {
                    preferred = Some((queue, (s.server, s.to)));
                }
                Some(queue) => groups.entry(queue).or_default().push((s.server, s.to)),
            }
        }
        groups.extend(preferred.map(|(queue, member)| (queue.as_str(), vec![member])));
        plain.extend(groups.values().map(|members| members[self.turn % members.len()]));
        if sent.from.is_none()
            && plain.iter().all(|(_, to)| matches!(to, Subscriber::Client(_)))
            && let Some(address) = jetstream_api::consumer::subjects::address(sent.to.as_bytes())
            && let Some(shard) = self.fallbacks.get(&(sent.server, text(address))).or_else(|| {
                let any = (sent.server, jetstream_api::consumer::subjects::ANY_ADDRESS.to_owned());
                if plain.is_empty() { self.fallbacks.get(&any) } else { None }
            })
        {
            plain.push((sent.server, Subscriber::Engine(*shard, ClientId::API, Target::Fallback)));
        }
        plain
    }
}

/// The router, as one shard sees it.
struct Port<'a> {
    router: &'a mut Router,
    server: usize,
    shard: usize,
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl Port<'_> {
    fn queue(&mut self, account: &str, from: ClientId, message: Outgoing<'_>) -> bool {
        let copy = Bytes::copy_from_slice;
        let incoming = Incoming {
            subject: copy(message.subject),
            reply: copy(message.reply),
            header: copy(message.header),
            payload: copy(message.payload),
        };
        let is_seen = self.has_interest(account, message.to);
        self.router.queue.push_back(SentMessage {
            server: self.server,
            from: Some((self.shard, from)),
            account: account.to_owned(),
            to: text(message.to),
            message: incoming,
        });
        is_seen
    }
}

impl Host for Port<'_> {
    fn is_turn_over(&self) -> bool {
        self.router.has_short_turns
    }

    /// Lets unit tests end a turn within their few entries.
    #[cfg(test)]
    fn is_turn_over_after(&self, served: usize) -> bool {
        served > 0 && served.is_multiple_of(2) && self.is_turn_over()
    }

    fn send(&mut self, account: &str, from: ClientId, message: Outgoing<'_>) -> bool {
        if message.to.starts_with(b"$NRG.")
            && message.payload.len() >= THRESHOLDS.large_record_bytes
        {
            self.router.large_copies += 1;
        }
        self.queue(account, from, message)
    }

    fn send_shared(
        &mut self,
        account: &str,
        from: ClientId,
        subject: &[u8],
        reply: &[u8],
        payload_crlf: &Bytes,
    ) -> bool {
        let payload = payload_crlf.strip_suffix(b"\r\n").expect("a line end");
        self.router.large_shares += 1;
        self.queue(account, from, Outgoing { reply, ..Outgoing::to_peer(subject, payload) })
    }

    fn send_system(&mut self, subject: &str, payload: &[u8]) {
        self.send(SYSTEM, ClientId(u64::MAX), Outgoing::to_peer(subject.as_bytes(), payload));
    }

    fn has_interest(&self, account: &str, subject: &[u8]) -> bool {
        let subject_text = String::from_utf8_lossy(subject);
        if self.router.hidden_interest.is_some_and(|prefix| subject_text.starts_with(prefix)) {
            return false;
        }
        // Ignore the `$JS.API.>` subscription for pull requests and direct gets: it matches them,
        // but does not serve them.
        let is_for_asset = jetstream_api::subjects::is_served_by_asset(subject);
        self.router.subscriptions.iter().any(|s| {
            s.may_match(&subject_text)
                && !(is_for_asset && s.subject == "$JS.API.>")
                && s.account == account
                && self.router.knows(self.server, s)
                && match_literal(subject, s.subject.as_bytes())
        })
    }

    fn has_literal_interest(&self, account: &str, subject: &[u8]) -> bool {
        self.router.addressed(self.server, subject).is_some()
            || self.router.subscriptions.iter().any(|s| {
                s.subject.as_bytes() == subject
                    && s.account == account
                    && self.router.knows(self.server, s)
            })
    }

    fn set_fallback(&mut self, _: &str, address: &str, is_wanted: bool) {
        let key = (self.server, address.to_owned());
        if is_wanted {
            self.router.fallbacks.insert(key, self.shard);
        } else {
            self.router.fallbacks.remove(&key);
        }
    }

    fn subscribe(
        &mut self,
        account: &str,
        from: ClientId,
        subject: &str,
        queue: Option<&str>,
        target: Target,
    ) {
        if target == Target::Api && self.shard != META_SHARD {
            return;
        }
        self.router.subscribed += 1;
        self.router.subscriptions.push(Subscription {
            number: self.router.subscribed,
            server: self.server,
            account: account.to_owned(),
            subject: subject.to_owned(),
            queue: queue.map(str::to_owned),
            to: Subscriber::Engine(self.shard, from, target),
            is_preferred: false,
            literal: literal_length(subject),
        });
    }

    fn unsubscribe(&mut self, account: &str, subject: &str, target: Target) {
        let (server, shard) = (self.server, self.shard);
        self.router.subscriptions.retain(|s| {
            s.server != server
                || s.account != account
                || s.subject != subject
                || !s.to.is(shard, target)
        });
    }

    fn set_preferred(&mut self, target: Target, is_preferred: bool) {
        let (server, shard) = (self.server, self.shard);
        let all = self.router.subscriptions.iter_mut();
        all.filter(|s| s.server == server && s.to.is(shard, target))
            .for_each(|s| s.is_preferred = is_preferred);
    }

    fn unsubscribe_all(&mut self, target: Target) {
        let (server, shard) = (self.server, self.shard);
        self.router.subscriptions.retain(|s| s.server != server || !s.to.is(shard, target));
    }

    fn watch(&mut self, account: &str, delivery: Option<Delivery<'_>>, id: Watcher) -> bool {
        self.router.watched.remove(&(self.server, self.shard, id));
        let Some(Delivery { subject, .. }) = delivery else { return false };
        let known = self.has_interest(account, subject.as_bytes());
        let watched = (account.to_owned(), subject.to_owned(), known);
        self.router.watched.insert((self.server, self.shard, id), watched);
        known
    }

    fn has_stalled_disk(&self) -> bool {
        self.router.transit.stalled_disks.contains(&self.server)
    }

    fn routes(&self, _: &str) -> Vec<Route> {
        self.router.routes(self.server)
    }

    fn report_foreign_server(&mut self, server_id: &str) {
        let line = format!("[{}] does not redial {server_id}", self.server);
        if !self.router.log.contains(&line) {
            self.router.log.push(line);
        }
    }

    fn nearest_clusters(&self) -> Vec<String> {
        self.router.nearest.get(&self.server).cloned().unwrap_or_default()
    }

    fn log(&mut self, _: Level, text: &str) {
        self.router.log.push(format!("[{}] {text}", self.server));
    }
}

struct Numbers(Random);

impl RandomSource for Numbers {
    fn fill(&mut self, buffer: &mut [u8]) {
        buffer.iter_mut().for_each(|byte| *byte = self.0.next() as u8);
    }
}

/// A client of the account, which may have a user name.
struct Client(Option<&'static str>);

impl Requester for Client {
    fn info(&self) -> Value {
        let mut info = json!({ "acc": ACCOUNT, "server": "s" });
        if let Some(user) = self.0 {
            info["user"] = user.into();
        }
        info
    }
}

/// Simulated servers, their network and their clients.
pub struct TestCluster {
    /// The shards of each server; none while it does not run.
    members: Vec<Vec<ServerShard>>,
    /// The shards that have had input since their last pass, by server and number.
    woken: BTreeSet<(usize, usize)>,
    disks: Vec<SimDisk>,
    /// The number of syncs that shards have blocked on, except during a server's startup and
    /// shutdown.
    pub syncs_in_steps: u64,
    /// The user name of the clients.
    pub user: Option<&'static str>,
    /// Whether no server has crashed and no test has tampered with a disk. As long as this is true,
    /// no shard may wait for a sync.
    is_healthy: Cell<bool>,
    router: Router,
    /// The owners of pull requests, by the number of the client's subscription.
    pull_owners: BTreeMap<usize, pulls::Owner>,
    /// The simulated time.
    pub now: Timestamp,
    /// How far all wall clocks have been set forward, in nanoseconds, or back if negative.
    stepped_nanos: i64,
    /// How far the clocks of some servers are ahead of `now`.
    pub clocks_ahead: BTreeMap<usize, Duration>,
    clients: usize,
    starts: u64,
    told: Timestamp,
    /// The servers that claim version 2.14 in their statistics.
    pub old_servers: Vec<usize>,
    /// A server whose streams start jobs only in [`TestCluster::run_one_job`].
    pub saturated: Option<usize>,
    /// A client's request without a subscriber gets status 503, as on a real server.
    pub reports_no_responders: bool,
    /// The paused servers, with the messages and jobs that wait for each.
    paused: BTreeMap<usize, Vec<PendingOperation<(Subscriber, SentMessage)>>>,
    /// The timers and thresholds of all servers.
    settings: Settings,
    /// The settings that differ between servers. A change takes effect at the next start; a change
    /// of tags takes effect with the next statistics.
    pub profiles: Vec<Profile>,
}

fn name(server: usize) -> String {
    format!("s{server}")
}

impl TestCluster {
    /// Creates a cluster with this many servers and an elected meta leader.
    pub(crate) fn new(servers: usize) -> TestCluster {
        TestCluster::with(servers, Settings::default(), 0)
    }

    /// Creates a cluster with these timers and thresholds. `seed` determines all random choices.
    pub(crate) fn with(servers: usize, settings: Settings, seed: u64) -> TestCluster {
        TestCluster::of(vec![Profile::default(); servers], settings, seed)
    }

    /// A cluster with one server for each profile.
    pub(crate) fn of(profiles: Vec<Profile>, settings: Settings, seed: u64) -> TestCluster {
        let mut cluster = TestCluster::started(profiles, settings, seed);
        cluster.notify();
        cluster.wait_until("a meta leader", |cluster| cluster.meta_leader().is_some());
        cluster.run_for(Duration::from_secs(2));
        cluster
    }

    /// One server that is in no cluster.
    pub(crate) fn standalone() -> TestCluster {
        let profile = Profile {
            shards: 1,
            configure: |settings| settings.clustered = None,
            ..Profile::default()
        };
        TestCluster::started(vec![profile], Settings::default(), 0)
    }

    /// Servers that have only just started.
    pub fn started(profiles: Vec<Profile>, settings: Settings, seed: u64) -> TestCluster {
        let servers = profiles.len();
        let now = Timestamp::from_seconds(1_700_000_000);
        let mut cluster = TestCluster {
            members: (0..servers).map(|_| Vec::new()).collect(),
            disks: (0..servers).map(|n| SimDisk::new(seed + n as u64)).collect(),
            syncs_in_steps: 0,
            user: None,
            is_healthy: Cell::new(true),
            woken: BTreeSet::new(),
            router: Router::default(),
            pull_owners: BTreeMap::new(),
            now,
            stepped_nanos: 0,
            clocks_ahead: BTreeMap::new(),
            clients: 0,
            starts: seed,
            old_servers: Vec::new(),
            saturated: None,
            reports_no_responders: false,
            paused: BTreeMap::new(),
            settings,
            profiles,
            told: now,
        };
        (0..servers).for_each(|server| cluster.start(server));
        cluster
    }

    /// Starts a server. The server does not run afterwards if it has refused to start.
    pub fn start(&mut self, server: usize) {
        self.allowing_syncs(|cluster| cluster.boot(server));
    }

    /// Runs work that a real server does outside a shard's steps, or while no client is waiting,
    /// and that may therefore wait for syncs.
    pub fn allowing_syncs(&mut self, run: impl FnOnce(&mut TestCluster)) {
        let (syncs, is_healthy) = (self.syncs_in_steps, self.is_healthy.replace(false));
        run(self);
        self.syncs_in_steps = syncs;
        self.is_healthy.set(is_healthy);
    }

    fn boot(&mut self, server: usize) {
        self.starts += 1;
        let seed = self.starts;
        let profile = self.profiles[server].clone();
        self.router.nearest.insert(server, profile.nearest.clone());
        let mut settings =
            jetstream::shard::Settings::new("/js", profile.max_memory, profile.max_store);
        settings.server_name = name(server);
        settings.cluster = profile.cluster.clone();
        settings.clustered = Some(SYSTEM.into());
        settings.remote = profile.remote.clone();
        (profile.configure)(&mut settings);
        let mut disk: jetstream_disk::SharedDisk = Arc::new(self.disks[server].clone());
        if self.disks[server].ignores_case() {
            disk = Arc::new(jetstream_disk::ExactNamesDisk::new(disk, settings.store_dir.clone()));
        }
        let disk: jetstream_disk::SharedDisk =
            Arc::new(JournaledDisk::new(disk, settings.store_dir.clone()));
        let secrets: jetstream_store::keys::Secrets =
            Arc::new(move || Box::new(Numbers(Random::new(seed))));
        let (store_dir, keys) = (settings.store_dir.clone(), settings.keys.clone());
        let logs = cluster_raft::storage::StoredLogs {
            disk: disk.clone(),
            store_dir,
            keys,
            secrets: secrets.clone(),
        };
        let Ok(lines) = crate::recover_store(&logs) else { return self.kill(server, false) };
        disk.journal().into_iter().for_each(Journal::open);
        let engines = Shard::shards(profile.shards, &settings, &disk, &secrets, seed);
        self.members[server] = engines.into_iter().map(ServerShard::alone).collect();
        for (level, text) in lines {
            self.drive(server, META_SHARD, |_, _, port| port.log(level, &text));
        }
        self.drive(server, META_SHARD, |it, _, port| it.engine().files().remove_hidden(port));
        for (name, limits, is_system) in
            [(SYSTEM, None, true), (ACCOUNT, profile.account_limits(), false)]
        {
            let name = name.to_owned();
            self.set_account(
                server,
                &AccountSpec {
                    name,
                    limits,
                    is_system,
                    asks_elsewhere: false,
                    owns_cluster_traffic: profile.owns_cluster_traffic,
                },
            );
        }
        let Some(system_account) = settings.clustered.as_deref() else { return };
        let settings = Settings {
            server_name: settings.server_name.clone(),
            server_id: format!("ID{server}{}", profile.id_suffix),
            version: "2.15.0".to_owned(),
            tags: profile.all_tags(server),
            cluster: profile.cluster,
            system_account: system_account.to_owned(),
            is_observer: profile.extends_hub,
            expected_servers: match (profile.expected_servers, self.settings.expected_servers) {
                (None, 0) => self.members.len() as u32,
                (Some(expected), _) | (None, expected) => expected,
            },
            thresholds: THRESHOLDS,
            ..self.settings.clone()
        };
        if self.disks[server].is_crashed() {
            return self.kill(server, false);
        }
        let process = Process { id: settings.server_id.clone(), cluster: settings.cluster.clone() };
        self.router.processes.insert(server, process);
        let (shared, mut seeds) = (SharedState::new(self.members[server].len()), Random::new(seed));
        for shard in 0..self.members[server].len() {
            let joined = self.drive(server, shard, |member, now, port| {
                member.join_cluster(settings.clone(), shared.clone(), seeds.next(), now, port)
            });
            if let Err(refusal) = joined {
                self.record(&refusal.to_string());
                return self.kill(server, false);
            }
        }
        if profile.is_like_go {
            like_go::adapt_subscriptions(&mut self.router, server, &settings.server_id);
        }
        // Servers publish their statistics when they start.
        self.told = Timestamp::from_seconds(0);
    }

    /// Adds an account to a server or changes the account. Does nothing if the server is not
    /// running.
    fn set_account(&mut self, server: usize, facts: &AccountSpec) {
        self.drive_all(server, |member, now, out| {
            if member.engine().shard().index == META_SHARD {
                member.engine_mut().admit_account(facts, now, out).expect("there is room");
            }
            member.engine_mut().apply_account(facts.clone(), true, now, out);
            member.accounts_changed(now, out);
        });
    }

    /// Kills a server without notice. Unsynced data survives, unless `power` is set to simulate a
    /// power loss.
    pub fn kill(&mut self, server: usize, power: bool) {
        self.is_healthy.set(false);
        self.members[server].clear();
        if let Some(process) = self.router.processes.remove(&server) {
            self.router.ended.insert(process.id, self.now.saturating_add(RECONNECT_TIME));
        }
        self.paused.remove(&server);
        self.woken.retain(|(other, _)| *other != server);
        self.router.transit.take_all(server);
        self.router
            .subscriptions
            .retain(|s| s.server != server || matches!(s.to, Subscriber::Client(_)));
        self.router.fallbacks.retain(|(other, _), _| *other != server);
        self.router.watched.retain(|(other, ..), _| *other != server);
        self.pull_owners.retain(|_, owner| owner.server != server);
        if power {
            self.disks[server].power_loss();
        }
    }

    /// Shuts a server down gracefully.
    pub fn stop(&mut self, server: usize) {
        for pending in self.router.transit.take_all(server) {
            let (shard, work) = match pending {
                PendingOperation::Message(_) | PendingOperation::Order(..) => continue,
                PendingOperation::Done(shard, work) => (shard, work),
                PendingOperation::Job(shard, mut work) => {
                    work.run();
                    (shard, work)
                }
            };
            self.drive(server, shard, |member, now, port| member.finish(work, now, port));
        }
        self.allowing_syncs(|cluster| {
            cluster.drive_all(server, |member, now, out| {
                member.commit(now, out);
                member.stop(now, out);
            });
            cluster.kill(server, false);
        });
    }

    /// Freezes a server, as `SIGSTOP` does. Its subscriptions stay, and messages wait for it.
    pub fn pause(&mut self, server: usize) {
        self.settle();
        self.paused.entry(server).or_default();
    }

    /// Lets a paused server continue.
    pub fn resume(&mut self, server: usize) {
        for pending in self.paused.remove(&server).unwrap_or_default() {
            self.advance(server, pending);
        }
        self.tick();
    }

    /// Lets a paused server continue. The server reads the connection of the clients' account
    /// first, and handles those messages before the system account's messages and before any
    /// timers.
    pub fn resume_with_clients_first(&mut self, server: usize) {
        self.settle();
        let waiting = self.paused.remove(&server).expect("a paused server");
        let (clients, others): (Vec<_>, Vec<_>) = waiting.into_iter().partition(
            |pending| matches!(pending, PendingOperation::Message((_, sent)) if sent.account != SYSTEM),
        );
        for connection in [clients, others] {
            connection.into_iter().for_each(|pending| self.advance(server, pending));
            self.settle();
        }
    }

    /// The servers that run and are not paused.
    fn active(&self) -> Vec<usize> {
        let is_active = |server: &usize| self.runs(*server) && !self.paused.contains_key(server);
        (0..self.servers()).filter(is_active).collect()
    }

    /// Kills a server, and gives it an empty disk.
    pub fn wipe(&mut self, server: usize) {
        self.swap_disk(server, SimDisk::new(self.starts));
    }

    /// Kills a server, and gives it another disk. Returns the former disk.
    pub(crate) fn swap_disk(&mut self, server: usize, disk: SimDisk) -> SimDisk {
        self.kill(server, false);
        std::mem::replace(&mut self.disks[server], disk)
    }

    /// The number of servers, running or not.
    pub fn servers(&self) -> usize {
        self.members.len()
    }

    /// Whether a server runs.
    pub fn runs(&self, server: usize) -> bool {
        !self.members[server].is_empty()
    }

    /// Whether a server runs and is not cut off.
    pub(crate) fn is_reachable(&self, server: usize) -> bool {
        self.runs(server) && !self.router.cut_off.contains(&server)
    }

    /// The shards of a server, the meta shard first; none if it does not run.
    pub fn shards(&self, server: usize) -> &[ServerShard] {
        &self.members[server]
    }

    pub(crate) fn meta_shard(&self, server: usize) -> &ServerShard {
        self.members[server].get(META_SHARD).expect("it runs")
    }

    /// The number of the shard that would hold a stream.
    pub(crate) fn holder(&self, server: usize, stream: &str) -> usize {
        self.meta_shard(server).engine().shard().holder_of(ACCOUNT, stream)
    }

    /// The shard of the stream `S`. By default, this is the only shard with streams.
    pub(crate) fn running(&self, server: usize) -> &ServerShard {
        &self.members[server][self.holder(server, "S")]
    }

    /// The time on a server's clock.
    pub fn clock(&self, server: usize) -> Timestamp {
        self.now.saturating_add(self.clocks_ahead.get(&server).copied().unwrap_or_default())
    }

    /// The time on both clocks of a server.
    pub fn now_of(&self, server: usize) -> Now {
        self.true_now().saturating_add(self.clock(server).saturating_since(self.now))
    }

    /// The time on both clocks of a server that is not ahead.
    pub fn true_now(&self) -> Now {
        Now { wall: self.now, steady: Instant::from_nanos(self.now.nanos() - self.stepped_nanos) }
    }

    /// Sets the wall clocks of all servers. Running servers notice the step.
    pub fn set_clocks(&mut self, to: Timestamp) {
        let step = Now::from_wall(self.now).set_wall(to);
        for server in 0..self.servers() {
            if self.runs(server) {
                self.drive_all(server, |shard, _, _| shard.engine_mut().clock_stepped(step));
            }
        }
        self.now = to;
        self.stepped_nanos += step.nanos();
    }

    /// The earliest deadline of a server's shards, converted from the server's clock to the
    /// simulated time `now`.
    fn deadline_of(&self, server: usize) -> Option<Timestamp> {
        let own = self.members[server].iter().filter_map(|member| member.next_deadline()).min()?;
        let own = self.now_of(server).timestamp_of(own);
        Some(own.saturating_sub(self.clock(server).saturating_since(self.now)))
    }

    /// The number of files and directories that a server has synced.
    pub(crate) fn syncs_of(&self, server: usize) -> u64 {
        let counts = self.disks[server].sync_counts();
        counts.files + counts.directories
    }

    /// Calls a shard.
    fn drive<T>(
        &mut self,
        server: usize,
        shard: usize,
        call: impl FnOnce(&mut ServerShard, Now, &mut Port<'_>) -> T,
    ) -> T {
        self.woken.insert((server, shard));
        let now = self.now_of(server);
        let before = self.syncs_of(server);
        let member = self.members[server].get_mut(shard).expect("it runs");
        let result = call(member, now, &mut Port { router: &mut self.router, server, shard });
        member.debug_check();
        let syncs = self.syncs_of(server) - before;
        // Two operations may wait for the disk: the meta shard's removal of orphaned logs, and
        // leaving the cluster's JetStream.
        let is_excused = || {
            (shard == META_SHARD && self.disks[server].exists("/js/$SYS/.orphans".as_ref()))
                || self.meta_shard(server).disabled_reason().is_some()
        };
        let is_fine = syncs == 0 || !self.is_healthy.get() || is_excused();
        assert!(is_fine, "a shard has waited for {syncs} syncs");
        self.syncs_in_steps += syncs;
        result
    }

    /// Calls all shards of a server, if it runs.
    pub fn drive_all(
        &mut self,
        server: usize,
        mut call: impl FnMut(&mut ServerShard, Now, &mut dyn Host),
    ) {
        for shard in 0..self.members[server].len() {
            self.drive(server, shard, |member, now, port| call(member, now, port));
        }
    }

    /// Returns a server's disk after a checkpoint, so that the journal has no space left to
    /// release.
    pub fn synced_disk(&self, server: usize) -> &SimDisk {
        let journal = self.shards(server).first().and_then(|it| it.engine().disk().journal());
        let synced = journal.map_or(Ok(()), Journal::checkpoint);
        assert!(synced.is_ok() || self.disks[server].is_crashed(), "{synced:?}");
        self.disk(server)
    }

    /// Replays and removes the journal of a server that does not run, as `--recover` does.
    pub(crate) fn replay_journal(&self, server: usize) {
        let disk = JournaledDisk::new(Arc::new(self.disk(server).clone()), "/js".into());
        let replayed = disk.journal().expect("it has one").recover(|| Ok(()));
        assert!(!replayed.expect("the disk works").is_damaged);
    }

    /// Returns a server's disk. The test may tamper with the disk, so this call turns off the check
    /// that no shard waits for a sync.
    pub fn disk(&self, server: usize) -> &SimDisk {
        self.is_healthy.set(false);
        &self.disks[server]
    }

    /// The delays and faults of messages and jobs.
    pub fn transit(&mut self) -> &mut Transit<(Subscriber, SentMessage)> {
        &mut self.router.transit
    }

    /// Adds a line to the log.
    pub fn record(&mut self, text: &str) {
        self.router.log.push(format!("== {} {text}", self.now));
    }

    /// Returns the payloads of a stream by sequence, if all its replicas hold the same messages and
    /// have no pending work.
    pub(crate) fn common_content(&mut self, stream: &str) -> Result<BTreeMap<u64, String>, String> {
        let mut replicas = Vec::new();
        for (server, shards) in self.members.iter_mut().enumerate() {
            let Some(member) =
                shards.iter_mut().find(|member| member.engine().shard().holds(ACCOUNT, stream))
            else {
                continue;
            };
            let Some(replica) = member
                .engine()
                .hosted(ACCOUNT, stream)
                .and_then(|id| member.engine_mut().replica(id))
            else {
                continue;
            };
            if !replica.replica_status().is_current {
                return Err(format!("{stream} is not current on {server}"));
            }
            let (mut messages, mut next) = (Vec::new(), 1.into());
            let all = jetstream_store::filter::SubjectFilter::All;
            while let Some(message) = replica
                .store()
                .with(|store| store.load_next(&all, next))
                .map_err(|e| e.to_string())?
                .found()
            {
                next = message.sequence().next();
                messages.push((
                    message.sequence().get(),
                    message.timestamp(),
                    text(message.subject()),
                    text(message.payload()),
                ));
            }
            replicas.push((
                server,
                replica.config().num_replicas,
                replica.last_sequence(),
                messages,
            ));
        }
        let (first, wanted, last, messages) =
            replicas.first().ok_or(format!("{stream} is nowhere"))?;
        if let Some((server, _, end, other)) =
            replicas.iter().find(|other| (other.2, &other.3) != (*last, messages))
        {
            let differing = messages.iter().zip(other).find(|(a, b)| a != b);
            let counts = (messages.len(), other.len());
            return Err(format!(
                "{stream} differs on {first} and {server}: last {last} and {end}, {counts:?}, {differing:?}"
            ));
        }
        if replicas.len() as i64 != *wanted {
            return Err(format!("{stream} has {} replicas", replicas.len()));
        }
        Ok(messages.iter().map(|(sequence, .., payload)| (*sequence, payload.clone())).collect())
    }

    /// Sets whether a server is cut off from all other servers, in both directions.
    pub fn cut_off(&mut self, server: usize, is_cut_off: bool) {
        self.router.cut_off.retain(|other| *other != server);
        if is_cut_off {
            self.router.cut_off.push(server);
        }
    }

    /// As [`TestCluster::running`].
    pub(crate) fn member(&mut self, server: usize) -> &mut ServerShard {
        let shard = self.holder(server, "S");
        self.woken.insert((server, shard));
        &mut self.members[server][shard]
    }

    /// Whether the server delivers for a consumer.
    pub(crate) fn leads_consumer(&self, server: usize) -> bool {
        let mut shards = self.members[server].iter().filter_map(|member| member.role.streams());
        shards.any(|it| {
            let replicas = it.assets.replicas();
            replicas
                .groups()
                .into_iter()
                .filter_map(|id| replicas.consumer(id))
                .any(|it| it.leads())
        })
    }

    /// The server that leads the meta group and is not cut off.
    pub fn meta_leader(&self) -> Option<usize> {
        let leads = |shards: &[ServerShard]| {
            shards.first().and_then(|it| it.role.meta()).is_some_and(|c| c.services.meta.leads())
        };
        let mut leaders = (0..self.members.len()).filter(|at| leads(&self.members[*at]));
        leaders.find(|at| !self.router.cut_off.contains(at))
    }

    /// Makes the servers publish their statistics.
    pub(crate) fn notify(&mut self) {
        self.told = self.now;
        self.active().into_iter().for_each(|server| self.publish_statistics(server));
    }

    fn publish_statistics(&mut self, server: usize) {
        let profile = &self.profiles[server];
        let version = if self.old_servers.contains(&server) { "2.14.5" } else { "2.15.0" };
        let id = format!("ID{server}{}", profile.id_suffix);
        let mut statistics = json!({
            "server": { "name": name(server), "id": id, "cluster": profile.cluster,
                        "ver": version, "flags": profile.flags, "tags": profile.all_tags(server),
                        "time": self.clock(server) },
            "statsz": { "jetstream": {
                "config": { "max_memory": profile.max_memory, "max_storage": profile.max_store },
                "stats": { "memory": 0, "storage": 0 } } },
        });
        if !profile.is_like_go {
            statistics["statsz"]["peer_protocol"] = profile.protocol.into();
        }
        if profile.remote.is_some() {
            statistics["statsz"]["remote_storage"] = true.into();
        }
        let subject = format!("$SYS.SERVER.{id}.STATSZ");
        let mut port = Port { router: &mut self.router, server, shard: META_SHARD };
        port.send_system(&subject, statistics.to_string().as_bytes());
    }

    /// Does all work that is due, without advancing the time.
    fn settle(&mut self) {
        self.settle_until(|_| false);
    }

    /// Returns how many messages have gone from one server to another.
    pub fn messages_between_servers(&self) -> usize {
        self.router.between_servers
    }

    /// Returns how many large RAFT messages shards have sent directly, without an encoding job.
    pub(crate) fn large_copies(&self) -> usize {
        self.router.large_copies
    }

    /// How many large RAFT messages were sent after a job had encoded them.
    pub(crate) fn large_shares(&self) -> usize {
        self.router.large_shares
    }

    /// Makes every turn end immediately from now on.
    pub fn shorten_turns(&mut self) {
        self.router.has_short_turns = true;
    }

    /// Like [`TestCluster::settle`], but stops between two rounds of passes once `is_so` returns
    /// `true`.
    pub(crate) fn settle_until(&mut self, is_so: impl Fn(&TestCluster) -> bool) {
        while !is_so(self) && self.run_round() {}
    }

    /// Like [`TestCluster::settle_until`], but also advances the time, by at most a minute.
    pub(crate) fn run_until(&mut self, is_so: impl Fn(&TestCluster) -> bool) {
        for _ in 0..60_000 {
            self.settle_until(&is_so);
            if is_so(self) {
                return;
            }
            self.now = self.now.saturating_add(Duration::from_millis(1));
            self.tick();
        }
        panic!("waited in vain\n{}", self.log());
    }

    /// Delivers what was sent, and gives each shard a pass. Returns whether there was anything to
    /// do.
    pub(crate) fn run_round(&mut self) -> bool {
        let mut is_busy = self.deliver_queued();
        while let Some((server, pending)) = self.router.transit.take_due(self.now) {
            is_busy = true;
            self.advance(server, pending);
        }
        self.send_interest();
        for (server, shard) in self.woken.clone() {
            if self.pass(server, shard) {
                is_busy = true;
            } else {
                self.woken.remove(&(server, shard));
            }
        }
        is_busy || !self.router.queue.is_empty()
    }

    /// Delivers the queued messages. Returns whether there were any.
    pub(crate) fn deliver_queued(&mut self) -> bool {
        let has_any = !self.router.queue.is_empty();
        while let Some(sent) = self.router.queue.pop_front() {
            let asked = self.router.addressed(sent.server, sent.to.as_bytes());
            if let Some(server) = asked.filter(|server| !self.paused.contains_key(server)) {
                self.publish_statistics(server);
            }
            if !self.own_pull(&sent) && !self.route(&sent) {
                self.report_no_responders(&sent);
            }
        }
        has_any
    }

    /// Sends a message to its receivers. Returns whether there are any.
    fn route(&mut self, sent: &SentMessage) -> bool {
        let receivers = self.router.receivers(sent);
        let is_reached = |to: &usize| *to != sent.server && receivers.iter().any(|it| it.0 == *to);
        self.router.between_servers += (0..self.servers()).filter(is_reached).count();
        for &(server, to) in &receivers {
            // Each account has its own connection, and RAFT's inboxes may use a different
            // connection than RAFT's subjects.
            let kind = if sent.account == SYSTEM {
                1 + sent.to.starts_with("$NRG.CR") as usize
            } else {
                0
            };
            let ends = (sent.server, server);
            let bytes = sent.to.len() + sent.message.header.len() + sent.message.payload.len();
            if let Some((to, sent)) =
                self.router.transit.send(ends, kind, (to, sent.clone()), bytes, self.now)
            {
                self.arrive(server, to, sent);
            }
        }
        !receivers.is_empty()
    }

    /// Answers a client's request with status 503, if the test has asked for that.
    fn report_no_responders(&mut self, request: &SentMessage) {
        if !self.reports_no_responders {
            return;
        }
        let SentMessage { server, from: None, account, message: Incoming { reply, .. }, .. } =
            request
        else {
            return;
        };
        let status = Incoming {
            subject: reply.clone(),
            reply: Bytes::new(),
            header: Bytes::from_static(b"NATS/1.0 503\r\n\r\n"),
            payload: Bytes::new(),
        };
        for found in &self.router.subscriptions {
            if let Subscriber::Client(id) = found.to
                && (found.server, &found.account) == (*server, account)
                && !reply.is_empty()
                && match_literal(reply, found.subject.as_bytes())
            {
                self.router.arrived.entry(id).or_default().push_back((text(reply), status.clone()));
            }
        }
    }

    /// Lets a shard process its input. Returns whether there was any work.
    fn pass(&mut self, server: usize, shard: usize) -> bool {
        let mut is_busy = false;
        let clock = self.now_of(server);
        self.drive(server, shard, |member, now, port| member.start_commit(now, port));
        while (self.saturated != Some(server) || shard == META_SHARD)
            && let Some(work) = self.members[server][shard].next_job(clock)
        {
            is_busy = true;
            if let Some(job) =
                self.router.transit.defer(server, PendingOperation::Job(shard, work), self.now)
            {
                self.advance(server, job);
            }
        }
        for _ in 0..100 {
            if !self.members[server][shard].has_work() {
                break;
            }
            is_busy = true;
            self.drive(server, shard, |member, now, port| member.work(now, port));
        }
        for (to, message) in self.members[server][shard].engine_mut().take_shard_messages() {
            is_busy = true;
            self.drive(server, to, |member, now, port| {
                member.engine_mut().shard_message(message, now, port)
            });
        }
        for (to, command) in self.members[server][shard].take_commands() {
            is_busy = true;
            if let Some(command) = self.router.transit.command(server, to, command, self.now) {
                self.advance(server, PendingOperation::Order(to, command));
            }
        }
        is_busy
    }

    fn arrive(&mut self, server: usize, to: Subscriber, sent: SentMessage) {
        if let Some(waiting) = self.paused.get_mut(&server) {
            return waiting.push(PendingOperation::Message((to, sent)));
        }
        match to {
            Subscriber::Client(id) => self.arrive_at_client(id, sent),
            Subscriber::Engine(shard, _, target) if shard < self.members[server].len() => {
                let mut sent = sent;
                if self.profiles[server].is_like_go && !like_go::accepts(&mut sent) {
                    return;
                }
                let client = Client(self.user);
                let sender: &dyn Requester =
                    if sent.from.is_none() { &client } else { &NoRequester };
                self.drive(server, shard, |member, now, port| {
                    member.received(target, &sent.account, sent.message, sender, now, port);
                });
            }
            Subscriber::Engine(..) => {}
        }
    }

    /// Takes the next step of a message, a job or a shard command.
    fn advance(&mut self, server: usize, pending: PendingOperation<(Subscriber, SentMessage)>) {
        if let Some(waiting) = self.paused.get_mut(&server) {
            return waiting.push(pending);
        }
        match pending {
            PendingOperation::Message((to, sent)) => self.arrive(server, to, sent),
            PendingOperation::Job(shard, mut work) => {
                let before = self.syncs_of(server);
                work.run();
                let syncs = (self.syncs_of(server) - before) as u32;
                let done = PendingOperation::Done(shard, work);
                if let Some(done) = self.router.transit.complete(server, done, syncs, self.now) {
                    self.advance(server, done);
                }
            }
            PendingOperation::Done(shard, work) => {
                self.drive(server, shard, |member, now, port| member.finish(work, now, port));
            }
            PendingOperation::Order(shard, command) => {
                self.drive(server, shard, |member, now, port| member.carry_out(command, now, port));
            }
        }
    }

    /// Tells consumers whether their deliver subjects have subscribers.
    fn send_interest(&mut self) {
        for ((server, shard, id), (account, subject, known)) in self.router.watched.clone() {
            let port = Port { router: &mut self.router, server, shard };
            let is_there = port.has_interest(&account, subject.as_bytes());
            if is_there != known && !self.paused.contains_key(&server) {
                self.router.watched.insert((server, shard, id), (account, subject, is_there));
                self.drive(server, shard, |member, now, port| {
                    member.engine_mut().interest_changed(id, is_there, now, port)
                });
            }
        }
    }

    pub(crate) fn tick(&mut self) {
        self.router.ended.retain(|_, until| self.now <= *until);
        for server in self.active() {
            for shard in 0..self.members[server].len() {
                if self.members[server][shard]
                    .next_deadline()
                    .is_some_and(|at| at <= self.now_of(server).steady)
                {
                    self.drive(server, shard, |member, now, port| member.tick(now, port));
                }
            }
        }
        self.tick_pull_owners();
        if self.now.saturating_since(self.told) > Duration::from_secs(10) {
            self.notify();
        }
    }

    /// Advances the time.
    pub fn run_for(&mut self, time: Duration) {
        let end = self.now.saturating_add(time);
        self.settle();
        while self.now < end {
            let deadlines = self.active().into_iter().filter_map(|server| self.deadline_of(server));
            let others = [self.router.transit.next_deadline(), self.pull_owners_deadline()];
            let next = deadlines.chain(others.into_iter().flatten()).fold(end, Timestamp::min);
            let least = self.now.saturating_add(Duration::from_millis(1));
            self.now = next.max(least);
            self.tick();
            self.settle();
        }
    }

    pub(crate) fn wait_until(&mut self, what: &str, is_so: impl Fn(&TestCluster) -> bool) {
        for _ in 0..6_000 {
            if is_so(self) {
                return;
            }
            self.run_for(Duration::from_millis(10));
        }
        let log = &self.router.log;
        let last = log.get(log.len().saturating_sub(40)..).unwrap_or_default();
        panic!("waited in vain for {what}\n{}", last.join("\n"));
    }

    /// Subscribes as a client of `server`. Returns the client number for [`TestCluster::take`].
    pub fn subscribe(&mut self, server: usize, subject: &str) -> usize {
        self.clients += 1;
        self.router.subscribed += 1;
        self.router.subscriptions.push(Subscription {
            number: self.router.subscribed,
            server,
            account: ACCOUNT.to_owned(),
            subject: subject.to_owned(),
            queue: None,
            to: Subscriber::Client(self.clients),
            is_preferred: false,
            literal: literal_length(subject),
        });
        self.clients
    }

    /// A subscription of a client of the system account.
    pub fn subscribe_as_system(&mut self, server: usize, subject: &str) -> usize {
        let client = self.subscribe(server, subject);
        self.router.subscriptions.last_mut().expect("it was added").account = SYSTEM.to_owned();
        client
    }

    /// Publishes as a client of the system account.
    pub fn publish_as_system(&mut self, server: usize, subject: &str, reply: &str, body: &[u8]) {
        self.publish_bytes(server, subject, reply, Bytes::copy_from_slice(body));
        let SentMessage { account, .. } = self.router.queue.back_mut().expect("the message");
        *account = SYSTEM.to_owned();
    }

    /// Ends the subscription of a client.
    pub fn unsubscribe(&mut self, client: usize) {
        self.router.subscriptions.retain(|found| found.to != Subscriber::Client(client));
        self.pull_owners.remove(&client);
    }

    /// Takes the messages that have arrived for a client.
    pub(crate) fn take(&mut self, client: usize) -> Vec<Incoming> {
        self.take_routed(client).into_iter().map(|(_, message)| message).collect()
    }

    /// Takes the messages that came for a client, with the subjects that they were sent to.
    pub fn take_routed(&mut self, client: usize) -> Vec<(String, Incoming)> {
        self.router.arrived.remove(&client).unwrap_or_default().into()
    }

    /// Publishes as a client of a server. `header` is empty or a complete header block.
    pub fn publish(&mut self, server: usize, subject: &str, reply: &str, header: &str, body: &str) {
        let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        self.router.queue.push_back(SentMessage {
            server,
            from: None,
            account: ACCOUNT.to_owned(),
            to: subject.to_owned(),
            message: Incoming {
                subject: bytes(subject),
                reply: bytes(reply),
                header: bytes(header),
                payload: bytes(body),
            },
        });
    }

    /// Publishes a binary payload.
    pub fn publish_bytes(&mut self, server: usize, subject: &str, reply: &str, payload: Bytes) {
        self.publish(server, subject, reply, "", "");
        self.router.queue.back_mut().expect("the message").message.payload = payload;
    }

    /// Sends a request as a client of `server`. Returns the reply, if it arrives within five
    /// seconds.
    pub(crate) fn ask(&mut self, server: usize, subject: &str, body: &str) -> Option<Value> {
        self.ask_with(server, subject, "", body)
    }

    /// Like [`TestCluster::ask`], with a header.
    pub(crate) fn ask_with(
        &mut self,
        server: usize,
        subject: &str,
        header: &str,
        body: &str,
    ) -> Option<Value> {
        let inbox = format!("_INBOX.{}", self.clients + 1);
        let client = self.subscribe(server, &inbox);
        self.publish(server, subject, &inbox, header, body);
        for _ in 0..500 {
            self.run_for(Duration::from_millis(10));
            if let Some(response) = self.take(client).into_iter().next() {
                return Some(serde_json::from_slice(&response.payload).unwrap_or(Value::Null));
            }
        }
        None
    }

    /// Sends a request to the API and returns the reply, which must not be an error.
    pub(crate) fn api(&mut self, server: usize, subject: &str, body: &str) -> Value {
        let response = self.ask(server, &format!("$JS.API.{subject}"), body);
        let response = response.unwrap_or_else(|| panic!("no answer to {subject}\n{}", self.log()));
        assert!(response.get("error").is_none(), "{subject}: {response}\n{}", self.log());
        response
    }

    /// The lines that all servers have logged.
    pub fn log(&self) -> String {
        self.router.log.join("\n")
    }
}
