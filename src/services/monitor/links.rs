//! `/routez`, `/gatewayz` and `/leafz`: the connections to other servers.

use super::connz::ProxyInfo;
use super::parameters::Subscriptions;
use super::subsz::SubDetail;
use crate::server::ServerServices;
use ::sublist::Subscription as _;
use nats_base::config::options::auth::SubjectPermission;
use nats_base::config::text::SignedDuration;
use nats_base::format::{Time, is_default, since, uptime};
use nats_connections::links::Gateways;
use nats_core::account::Account;
use nats_core::delivery::Kind;
use nats_core::peers::Link;
use nats_core::peers::ShownSubscription;
use nats_core::server::ServerCore;
use nats_core::subscription::{Destination, Subscription};
use parser::compat::json_read::SubjectLists;
use serde::Serialize;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

/// A permission as documents show it.
pub(crate) fn subject_lists(permission: &SubjectPermission) -> SubjectLists {
    let allow = permission.allow.clone().unwrap_or_default();
    SubjectLists { allow, deny: permission.deny.clone() }
}

/// The peer's address on a route or gateway, and the times of the connection.
#[derive(Clone, Debug, Serialize)]
struct Socket {
    ip: String,
    port: u16,
    start: Time,
    last_activity: Time,
    rtt: String,
    uptime: String,
    idle: String,
}

impl Socket {
    fn of(link: &Link, now: SystemTime) -> Socket {
        let shown = &link.shown;
        Socket {
            ip: shown.peer.ip().to_string(),
            port: shown.peer.port(),
            start: Time::utc(shown.start),
            last_activity: Time::utc(shown.last_activity()),
            rtt: round_trip(link),
            uptime: uptime(since(shown.start, now)),
            idle: uptime(since(shown.last_activity(), now)),
        }
    }
}

/// The subscriptions of a link's peer, in the requested form.
#[derive(Clone, Debug, Default, Serialize)]
struct SubscriptionLists {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subscriptions_list: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subscriptions_list_detail: Vec<SubDetail>,
}

impl SubscriptionLists {
    fn of(
        link: &Link,
        subscriptions: &[Arc<Subscription>],
        form: Subscriptions,
    ) -> SubscriptionLists {
        let detail = |s: &Arc<Subscription>| SubDetail::new(&ShownSubscription::of(s), link.id);
        let mut listed = SubscriptionLists::default();
        match form {
            Subscriptions::No => {}
            Subscriptions::List => listed.subscriptions_list = subjects(subscriptions),
            Subscriptions::Detail => {
                listed.subscriptions_list_detail = subscriptions.iter().map(detail).collect()
            }
        }
        listed
    }
}

/// The traffic counters of a link.
#[derive(Clone, Debug, Serialize)]
struct TrafficCounters {
    in_msgs: i64,
    out_msgs: i64,
    in_bytes: i64,
    out_bytes: i64,
    subscriptions: usize,
}

impl TrafficCounters {
    fn of(link: &Link) -> TrafficCounters {
        let [messages, bytes] = &link.shown.received;
        let (out_msgs, out_bytes) = link.egress.delivered();
        TrafficCounters {
            in_msgs: messages.load(Ordering::Relaxed),
            out_msgs,
            in_bytes: bytes.load(Ordering::Relaxed),
            out_bytes,
            subscriptions: link.shown.subscriptions.load(Ordering::Relaxed),
        }
    }
}

/// The subscriptions of all peers, by link id.
fn peer_subscriptions_by_link(server: &ServerCore) -> HashMap<u64, Vec<Arc<Subscription>>> {
    let mut all: HashMap<u64, Vec<Arc<Subscription>>> = HashMap::new();
    for account in server.accounts() {
        let found = account.sublist().scan(Vec::new, |found, s: &Arc<Subscription>| {
            if matches!(s.to, Destination::Link(_)) {
                found.push(s.clone());
            }
        });
        for subscription in found {
            if let Destination::Link(remote) = &subscription.to {
                let id = remote.link.id;
                all.entry(id).or_default().push(subscription);
            }
        }
    }
    all
}

fn subjects(of: &[Arc<Subscription>]) -> Vec<String> {
    of.iter().map(|s| String::from_utf8_lossy(s.subject()).into_owned()).collect()
}

/// A route.
#[derive(Clone, Debug, Serialize)]
struct RouteInfo {
    rid: u64,
    remote_id: String,
    remote_name: String,
    did_solicit: bool,
    is_configured: bool,
    #[serde(flatten)]
    socket: Socket,
    #[serde(skip_serializing_if = "Option::is_none")]
    import: Option<SubjectLists>,
    #[serde(skip_serializing_if = "Option::is_none")]
    export: Option<SubjectLists>,
    pending_size: usize,
    #[serde(flatten)]
    traffic: TrafficCounters,
    #[serde(flatten)]
    listed: SubscriptionLists,
    #[serde(skip_serializing_if = "String::is_empty")]
    account: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    compression: &'static str,
}

/// The document at `/routez`.
#[derive(Clone, Debug, Serialize)]
pub struct Routez {
    server_id: String,
    server_name: String,
    now: Time,
    #[serde(skip_serializing_if = "Option::is_none")]
    import: Option<SubjectLists>,
    #[serde(skip_serializing_if = "Option::is_none")]
    export: Option<SubjectLists>,
    num_routes: usize,
    routes: Vec<RouteInfo>,
}

fn round_trip(link: &Link) -> String {
    SignedDuration::from(link.shown.round_trip()).to_string()
}

/// Takes the snapshot for `/routez`.
pub fn routez(server: &ServerServices, subscriptions: Subscriptions) -> Routez {
    let info = server.core().info();
    let options = server.core().options();
    let permissions = options.cluster.permissions.as_ref();
    let now = SystemTime::now();
    let by_link = if subscriptions == Subscriptions::No {
        HashMap::new()
    } else {
        peer_subscriptions_by_link(server.core())
    };

    let route = |link: &Arc<Link>| {
        let shown = &link.shown;
        let (did_solicit, is_configured) = server
            .connections()
            .cluster()
            .map_or((false, false), |cluster| cluster.is_solicited(link.id));
        let of_peer = by_link.get(&link.id).map_or(&[][..], |of_peer| of_peer);
        let peer =
            server.connections().cluster().and_then(|cluster| cluster.peer(&shown.server_id));
        let (import, export) = peer.map(|peer| (peer.import, peer.export)).unwrap_or_default();
        RouteInfo {
            rid: link.id,
            import,
            export,
            remote_id: shown.server_id.clone(),
            remote_name: shown.server_name.clone(),
            did_solicit,
            is_configured,
            socket: Socket::of(link, now),
            pending_size: link.egress.pending_bytes(),
            traffic: TrafficCounters::of(link),
            listed: SubscriptionLists::of(link, of_peer, subscriptions),
            account: shown.account.clone(),
            compression: shown.compression(),
        }
    };

    let routes: Vec<RouteInfo> =
        server.core().links.of_kind(Kind::Router).iter().map(route).collect();
    Routez {
        server_id: info.server_id.clone(),
        server_name: info.server_name.clone(),
        now: Time::utc(now),
        import: permissions.and_then(|p| p.import.as_ref()).map(subject_lists),
        export: permissions.and_then(|p| p.export.as_ref()).map(subject_lists),
        num_routes: routes.len(),
        routes,
    }
}

/// The socket of a gateway connection.
#[derive(Clone, Debug, Serialize)]
struct GatewayConnection {
    cid: u64,
    kind: &'static str,
    #[serde(flatten)]
    socket: Socket,
    pending_bytes: usize,
    #[serde(flatten)]
    traffic: TrafficCounters,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
}

/// An account on a gateway connection.
#[derive(Clone, Debug, Serialize)]
struct GatewayAccount {
    name: String,
    interest_mode: &'static str,
    #[serde(skip_serializing_if = "is_default")]
    no_interest_count: usize,
    #[serde(skip_serializing_if = "is_default")]
    num_subs: usize,
    #[serde(skip_serializing_if = "is_default")]
    num_queue_subs: usize,
    #[serde(flatten)]
    listed: SubscriptionLists,
}

/// The options of a `/gatewayz` request.
#[derive(Clone, Debug, Default)]
pub struct GatewayzOptions {
    /// The name of one gateway; empty for all.
    pub name: String,
    /// Show the accounts.
    pub accounts: bool,
    /// The name of one account; empty for all.
    pub account: String,
    /// How the subscriptions of the accounts are shown.
    pub subscriptions: Subscriptions,
}

impl GatewayzOptions {
    /// Describes the accounts on a gateway connection.
    fn accounts(&self, server: &ServerCore, link: &Link) -> Vec<GatewayAccount> {
        if !self.accounts && self.account.is_empty() {
            return Vec::new();
        }
        let by_account = if link.shown.accepted {
            HashMap::new()
        } else {
            peer_subscriptions_by_account(server, link)
        };
        let wanted = |name: &String| self.account.is_empty() || *name == self.account;
        let mut names: Vec<String> =
            server.accounts().iter().map(|account| account.name.clone()).filter(wanted).collect();
        names.sort();

        let show = |name: String| {
            let of_peer = by_account.get(&name).map_or(&[][..], |of_peer| of_peer);
            let grouped = of_peer.iter().filter(|s| s.queue().is_some()).count();
            let refused =
                link.filter.with_refusals(|all| all.refused_subjects(name.as_bytes())).flatten();
            GatewayAccount {
                name,
                interest_mode: if refused.is_some() { "Optimistic" } else { "Interest-Only" },
                no_interest_count: refused.unwrap_or(0),
                num_subs: of_peer.len(),
                num_queue_subs: grouped,
                listed: SubscriptionLists::of(link, of_peer, self.subscriptions),
            }
        };
        names.into_iter().map(show).collect()
    }
}

/// The subscriptions of one link's peer, by account.
fn peer_subscriptions_by_account(
    server: &ServerCore,
    link: &Link,
) -> HashMap<String, Vec<Arc<Subscription>>> {
    server
        .accounts()
        .iter()
        .map(|account| (account.name.clone(), peer_subscriptions_in(account, link)))
        .collect()
}

/// The subscriptions of one link's peer in one account.
pub(super) fn peer_subscriptions_in(account: &Account, link: &Link) -> Vec<Arc<Subscription>> {
    account.sublist().scan(Vec::new, |found, s: &Arc<Subscription>| {
        if matches!(&s.to, Destination::Link(remote) if remote.link.id == link.id) {
            found.push(s.clone());
        }
    })
}

/// A gateway connection.
#[derive(Clone, Debug, Serialize)]
struct RemoteGateway {
    configured: bool,
    connection: GatewayConnection,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    accounts: Vec<GatewayAccount>,
}

/// The document at `/gatewayz`.
#[derive(Clone, Debug, Serialize)]
pub struct Gatewayz {
    server_id: String,
    now: Time,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    host: String,
    #[serde(skip_serializing_if = "is_default")]
    port: i64,
    /// `None` if the requested gateway does not exist.
    outbound_gateways: Option<BTreeMap<String, RemoteGateway>>,
    inbound_gateways: BTreeMap<String, Vec<RemoteGateway>>,
}

/// Takes the snapshot for `/gatewayz`.
pub fn gatewayz(server: &ServerServices, options: &GatewayzOptions) -> Gatewayz {
    let name = options.name.as_str();
    let now = SystemTime::now();
    let gateways = server.connections().gateways();
    let mut document = Gatewayz {
        server_id: server.core().info().server_id.clone(),
        now: Time::utc(now),
        name: gateways.map(|own| own.name.clone()).unwrap_or_default(),
        host: gateways.map(|own| own.reported_at.0.clone()).unwrap_or_default(),
        port: gateways.map_or(0, |own| own.reported_at.1),
        outbound_gateways: (name.is_empty() || gateways.is_none()).then(BTreeMap::new),
        inbound_gateways: BTreeMap::new(),
    };

    for link in server.core().links.of_kind(Kind::Gateway) {
        let shown = &link.shown;
        if !name.is_empty() && name != shown.cluster {
            continue;
        }
        let is_configured =
            |own: &Arc<Gateways>| own.with(|engine, _| engine.is_configured(&shown.cluster));
        let remote = RemoteGateway {
            configured: !shown.accepted && gateways.is_some_and(is_configured),
            connection: GatewayConnection {
                cid: link.id,
                kind: "Gateway",
                socket: Socket::of(&link, now),
                pending_bytes: link.egress.pending_bytes(),
                traffic: TrafficCounters::of(&link),
                name: shown.server_id.clone(),
            },
            accounts: options.accounts(server.core(), &link),
        };

        let cluster = shown.cluster.clone();
        if shown.accepted {
            document.inbound_gateways.entry(cluster).or_default().push(remote);
        } else {
            let outbound = document.outbound_gateways.get_or_insert_default();
            outbound.insert(cluster, remote);
        }
    }
    document
}

/// A leafnode connection.
#[derive(Clone, Debug, Serialize)]
struct LeafInfo {
    id: u64,
    name: String,
    is_spoke: bool,
    #[serde(skip_serializing_if = "is_default")]
    is_isolated: bool,
    account: String,
    ip: String,
    port: u16,
    rtt: String,
    #[serde(flatten)]
    traffic: TrafficCounters,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subscriptions_list: Vec<String>,
    #[serde(skip_serializing_if = "str::is_empty")]
    compression: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    proxy: Option<ProxyInfo>,
}

/// The document at `/leafz`.
#[derive(Clone, Debug, Serialize)]
pub struct Leafz {
    server_id: String,
    now: Time,
    leafnodes: usize,
    leafs: Vec<LeafInfo>,
}

/// Takes the snapshot for `/leafz`. If an account is named, the snapshot covers only that account.
pub fn leafz(server: &ServerServices, subscriptions: bool, account: &str) -> Leafz {
    let by_link =
        if subscriptions { peer_subscriptions_by_link(server.core()) } else { HashMap::new() };
    let leaf = |link: Arc<Link>| {
        let shown = &link.shown;
        LeafInfo {
            id: link.id,
            name: shown.server_name.clone(),
            is_spoke: !link.hub,
            is_isolated: shown.isolated,
            proxy: link
                .peer
                .as_ref()
                .and_then(|peer| peer.proxy_key())
                .map(|key| ProxyInfo { key: key.to_owned() }),
            account: shown.account.clone(),
            ip: shown.peer.ip().to_string(),
            port: shown.peer.port(),
            rtt: round_trip(&link),
            traffic: TrafficCounters::of(&link),
            subscriptions_list: by_link
                .get(&link.id)
                .map(|of_peer| subjects(of_peer))
                .unwrap_or_default(),
            compression: shown.compression(),
        }
    };

    let all = server.core().links.of_kind(Kind::Leaf).into_iter();
    let wanted = all.filter(|link| account.is_empty() || link.shown.account == account);
    let leafs: Vec<LeafInfo> = wanted.map(leaf).collect();
    Leafz {
        server_id: server.core().info().server_id.clone(),
        now: Time::utc(SystemTime::now()),
        leafnodes: leafs.len(),
        leafs,
    }
}
