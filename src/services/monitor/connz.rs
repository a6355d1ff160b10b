//! `/connz`: the open connections and the most recently closed connections.
//!
//! A snapshot collects one pointer for each connection, sorts the connections by a numeric key, and
//! builds entries only for the requested page. Ties are ordered by connection id.

use super::parameters::{self, ParameterError, Subscriptions};
use super::subsz::SubDetail;
use crate::server::ServerServices;
use ::sublist::Subscription as _;
use ::sublist::subject::subjects_collide;
use nats_base::config::text::SignedDuration;
use nats_base::format::{Time, is_default, since, uptime};
use nats_base::http::query::Query;
use nats_base::tls::PeerCertificate;
use nats_core::account::GLOBAL_ACCOUNT;
use nats_core::account::rate_limits::RateLimitInfo;
use nats_core::delivery::Kind;
use nats_core::peers::token::ShownToken;
use nats_core::peers::{ClientShared, ClosedClient, Details, ShownSubscription};
use nats_core::server::ServerCore;
use parser::compat::json_write;
use serde::Serialize;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

/// The default page size, for connections here and for subscriptions in `/subsz`.
pub(crate) const DEFAULT_LIMIT: usize = 1024;

/// The connection states that a request selects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StateFilter {
    /// The open connections.
    #[default]
    Open,
    /// The most recently closed connections.
    Closed,
    /// Both open and closed connections.
    All,
    /// No connections. Only a request through the system account can select this.
    None,
}

/// The order of the connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Sort {
    /// By id, which is the order in which the connections were opened.
    #[default]
    Cid,
    /// Most subscriptions first.
    Subscriptions,
    /// Most bytes pending first.
    Pending,
    /// Most messages delivered first.
    MessagesTo,
    /// Most messages received first.
    MessagesFrom,
    /// Most bytes delivered first.
    BytesTo,
    /// Most bytes received first.
    BytesFrom,
    /// Last active first.
    Last,
    /// Longest idle first.
    Idle,
    /// Shortest lived first.
    Uptime,
    /// Last closed first.
    Stop,
    /// By the text of the reason.
    Reason,
    /// Longest round trip first.
    Rtt,
}

impl Sort {
    fn parse(text: &str) -> Result<Sort, ConnzError> {
        Ok(match text {
            "" | "cid" | "start" => Sort::Cid,
            "subs" => Sort::Subscriptions,
            "pending" => Sort::Pending,
            "msgs_to" => Sort::MessagesTo,
            "msgs_from" => Sort::MessagesFrom,
            "bytes_to" => Sort::BytesTo,
            "bytes_from" => Sort::BytesFrom,
            "last" => Sort::Last,
            "idle" => Sort::Idle,
            "uptime" => Sort::Uptime,
            "stop" => Sort::Stop,
            "reason" => Sort::Reason,
            "rtt" => Sort::Rtt,
            _ => return Err(ConnzError::UnknownSort(text.to_owned())),
        })
    }
}

/// The reason why a `/connz` request is refused. The text is the body of the 400 response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnzError {
    /// No sort order has this name.
    #[error("invalid sorting option: {0}")]
    UnknownSort(String),
    /// This sort order applies only to closed connections.
    #[error("sort by {0} only valid on closed connections")]
    SortNeedsClosed(String),
    /// The request has a filter subject but no account.
    #[error("filter by subject only valid with account filtering")]
    FilterNeedsAccount,
    /// A parameter is invalid.
    #[error(transparent)]
    Parameter(#[from] ParameterError),
}

/// The options of a `/connz` request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnzOptions {
    /// The name of an order, empty for the default.
    pub sort: String,
    /// Show the identity that each connection authenticated with.
    pub auth: bool,
    /// Show the subjects of each connection's subscriptions.
    pub subscriptions: bool,
    /// Show each connection's subscriptions with all fields; takes precedence over the plain list.
    pub subscriptions_detail: bool,
    /// The number of connections to skip; a negative value skips none.
    pub offset: i64,
    /// The maximum number of connections on a page; zero or less selects the default.
    pub limit: i64,
    /// Only the connection with this id, unless zero.
    pub cid: u64,
    /// Only connections in this state.
    pub state: StateFilter,
    /// Only connections of this user, unless empty.
    pub user: String,
    /// Only connections of this account, unless empty.
    pub account: String,
    /// Only connections of this MQTT client, unless empty.
    pub mqtt_client: String,
    /// Only open connections with a subscription that overlaps this subject; requires an account.
    /// Empty or `>` for all.
    pub filter_subject: String,
    /// Ends the page early once its connections take this many bytes of JSON. A page has at least
    /// one connection.
    pub page_bytes: Option<usize>,
}

impl ConnzOptions {
    /// Parses the parameters of an HTTP request.
    ///
    /// # Errors
    /// Returns the body of the 400 response.
    pub(crate) fn from_query(query: &Query) -> Result<ConnzOptions, String> {
        let auth = parameters::bool(query, "auth")?;
        let subscriptions = parameters::subscriptions(query)?;
        let offset = parameters::int(query, "offset")?;
        let limit = parameters::int(query, "limit")?;
        let cid = parameters::uint64(query, "cid")?;
        let state = match query.get("state").to_lowercase().as_str() {
            "" | "open" => StateFilter::Open,
            "closed" => StateFilter::Closed,
            "any" | "all" => StateFilter::All,
            _ => return Err(format!("Error decoding state for {}", query.get("state"))),
        };
        Ok(ConnzOptions {
            sort: query.get("sort").to_owned(),
            auth,
            subscriptions: subscriptions == Subscriptions::List,
            subscriptions_detail: subscriptions == Subscriptions::Detail,
            offset,
            limit,
            cid,
            state,
            user: query.get("user").to_owned(),
            account: query.get("acc").to_owned(),
            mqtt_client: query.get("mqtt_client").to_owned(),
            filter_subject: String::new(),
            page_bytes: None,
        })
    }
}

/// The document at `/connz`.
#[derive(Clone, Debug, Serialize)]
pub struct Connz {
    server_id: String,
    now: Time,
    num_connections: usize,
    total: usize,
    offset: usize,
    limit: usize,
    /// Absent if the requested account does not exist.
    pub(super) connections: Option<Vec<ConnInfo>>,
}

/// A connection.
#[derive(Clone, Debug, Serialize)]
pub struct ConnInfo {
    pub(super) cid: u64,
    pub(super) kind: &'static str,
    #[serde(rename = "type", skip_serializing_if = "str::is_empty")]
    pub(super) client_type: &'static str,
    pub(super) ip: String,
    pub(super) port: u16,
    pub(super) start: Time,
    pub(super) last_activity: Time,
    #[serde(skip_serializing_if = "Option::is_none")]
    stop: Option<Time>,
    #[serde(skip_serializing_if = "str::is_empty")]
    reason: &'static str,
    pub(super) rtt: String,
    uptime: String,
    idle: String,
    pub(super) pending_bytes: usize,
    pub(super) in_msgs: i64,
    pub(super) out_msgs: i64,
    pub(super) in_bytes: i64,
    pub(super) out_bytes: i64,
    #[serde(skip_serializing_if = "is_default")]
    stalls: i64,
    pub(super) subscriptions: usize,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) lang: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) version: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) tls_version: &'static str,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) tls_cipher_suite: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tls_peer_certs: Vec<TlsPeerCert>,
    #[serde(skip_serializing_if = "is_default")]
    tls_first: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    authorized_user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) account: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subscriptions_list: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subscriptions_list_detail: Vec<SubDetail>,
    #[serde(flatten)]
    pub(super) token: ShownToken,
    #[serde(skip_serializing_if = "String::is_empty")]
    mqtt_client: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    proxy: Option<ProxyInfo>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rate_limit: Option<Box<RateLimitInfo>>,
}

/// The proxy that vouched for a connection.
#[derive(Clone, Debug, Serialize)]
pub(super) struct ProxyInfo {
    pub(super) key: String,
}

/// A certificate that the client presented.
#[derive(Clone, Debug, Serialize)]
struct TlsPeerCert {
    #[serde(skip_serializing_if = "String::is_empty")]
    subject: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    spki_sha256: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    cert_sha256: String,
}

impl From<&PeerCertificate> for TlsPeerCert {
    fn from(certificate: &PeerCertificate) -> TlsPeerCert {
        TlsPeerCert {
            subject: certificate.subject.clone(),
            spki_sha256: certificate.spki_sha256.clone(),
            cert_sha256: certificate.cert_sha256.clone(),
        }
    }
}

/// An open or a closed connection.
enum ListedConnection {
    Open(Arc<ClientShared>),
    Closed(Arc<ClosedClient>),
}

/// The connection's values that can be read without a lock.
struct ConnectionFigures {
    kind: &'static str,
    /// The client's protocol.
    client_type: &'static str,
    peer: SocketAddr,
    start: SystemTime,
    stop: Option<SystemTime>,
    reason: &'static str,
    last_activity: SystemTime,
    rtt: Duration,
    /// Messages and bytes that came from the client.
    received: (i64, i64),
    /// Messages and bytes that went to the client.
    delivered: (i64, i64),
    pending_bytes: usize,
    stalls: i64,
}

impl ListedConnection {
    fn cid(&self) -> u64 {
        match self {
            ListedConnection::Open(c) => c.cid,
            ListedConnection::Closed(c) => c.cid,
        }
    }

    fn figures(&self) -> ConnectionFigures {
        match self {
            ListedConnection::Open(c) => ConnectionFigures {
                kind: c.kind_name(),
                client_type: c.client_type(),
                peer: c.peer(),
                start: c.start,
                stop: None,
                reason: "",
                last_activity: c.last_activity(),
                rtt: c.rtt(),
                received: (
                    c.in_messages.load(Ordering::Relaxed),
                    c.in_bytes.load(Ordering::Relaxed),
                ),
                delivered: c.egress.delivered(),
                pending_bytes: c.egress.pending_bytes(),
                stalls: c.egress.stalls(),
            },
            ListedConnection::Closed(c) => ConnectionFigures {
                kind: c.kind,
                client_type: c.client_type,
                peer: c.peer,
                start: c.start,
                stop: Some(c.stop),
                reason: c.reason.text(),
                last_activity: c.last_activity,
                rtt: c.rtt,
                received: c.received,
                delivered: c.delivered,
                pending_bytes: c.pending_bytes,
                stalls: c.stalls,
            },
        }
    }

    fn subscription_count(&self) -> usize {
        match self {
            ListedConnection::Open(c) => c.subscription_count(),
            ListedConnection::Closed(c) => c.subscription_count,
        }
    }

    /// Calls `show` with the subscriptions ordered by id, shorter ids first: most ids are numbers.
    fn with_subscriptions<R>(
        &self,
        server: &ServerCore,
        show: impl FnOnce(&[ShownSubscription<'_>]) -> R,
    ) -> R {
        let open = match self {
            ListedConnection::Open(c) => match server.links.get(c.cid) {
                Some(link) => server
                    .account(&link.shown.account)
                    .map(|account| super::links::peer_subscriptions_in(&account, &link))
                    .unwrap_or_default(),
                None => c.scan_subscriptions(),
            },
            ListedConnection::Closed(_) => Vec::new(),
        };
        let mut all: Vec<ShownSubscription<'_>> = match self {
            ListedConnection::Open(_) => open.iter().map(|s| ShownSubscription::of(s)).collect(),
            ListedConnection::Closed(c) => c.subscriptions().collect(),
        };
        // Sorting by cached prefixes avoids most reads of the ids themselves.
        all.sort_by_cached_key(|s| (s.sid.len(), sid_prefix(s.sid)));
        show(&all)
    }

    fn with_details<R>(&self, f: impl FnOnce(&Details) -> R) -> R {
        match self {
            ListedConnection::Open(c) => c.with_details(f),
            ListedConnection::Closed(c) => f(&c.details),
        }
    }

    /// Returns the version and cipher suite of the connection's TLS session, and whether the
    /// handshake came before INFO.
    fn tls(&self) -> Option<(&'static str, String, bool)> {
        match self {
            ListedConnection::Open(c) => {
                c.tls().map(|tls| (tls.version, tls.cipher_suite.clone(), tls.first))
            }
            ListedConnection::Closed(c) => c.tls.clone(),
        }
    }

    /// Returns the certificates that the client presented. They are not kept for closed
    /// connections.
    fn certificates(&self) -> &[PeerCertificate] {
        match self {
            ListedConnection::Open(c) => c.tls().map_or(&[], |tls| &tls.certificates),
            ListedConnection::Closed(_) => &[],
        }
    }

    fn proxy_key(&self) -> Option<&str> {
        match self {
            ListedConnection::Open(c) => c.proxy_key(),
            ListedConnection::Closed(c) => c.proxy_key.as_deref(),
        }
    }
}

/// The sort key of a connection, in ascending order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SortKey(i128, &'static str);

impl SortKey {
    fn of(sort: Sort, c: &ListedConnection, now: SystemTime) -> SortKey {
        let count = |n: usize| i128::try_from(n).unwrap_or(i128::MAX);
        let nanos = |d: Duration| i128::try_from(d.as_nanos()).unwrap_or(i128::MAX);
        let figures = c.figures();
        let ascending = match sort {
            Sort::Cid => i128::from(c.cid()),
            Sort::Uptime => nanos(since(figures.start, figures.stop.unwrap_or(now))),
            Sort::Reason => return SortKey(0, figures.reason),
            Sort::Subscriptions => -count(c.subscription_count()),
            Sort::Pending => -count(figures.pending_bytes),
            Sort::MessagesTo => -i128::from(figures.delivered.0),
            Sort::BytesTo => -i128::from(figures.delivered.1),
            Sort::MessagesFrom => -i128::from(figures.received.0),
            Sort::BytesFrom => -i128::from(figures.received.1),
            Sort::Last => -epoch_nanos(figures.last_activity),
            // Sorting by the oldest last activity gives the longest idle first, even if that time
            // is in the future.
            Sort::Idle => epoch_nanos(figures.last_activity),
            Sort::Stop => -figures.stop.map_or(0, epoch_nanos),
            Sort::Rtt => -nanos(figures.rtt),
        };
        SortKey(ascending, "")
    }
}

/// Returns the first bytes of the id as a number that sorts in the same order.
fn sid_prefix(sid: &[u8]) -> u128 {
    let mut bytes = [0; 16];
    bytes.iter_mut().zip(sid).for_each(|(to, from)| *to = *from);
    u128::from_be_bytes(bytes)
}

/// A point in time as nanoseconds since the epoch.
fn epoch_nanos(at: SystemTime) -> i128 {
    let nanos = |d: Duration| i128::try_from(d.as_nanos()).unwrap_or(i128::MAX);
    match at.duration_since(SystemTime::UNIX_EPOCH) {
        Ok(after) => nanos(after),
        Err(e) => -nanos(e.duration()),
    }
}

/// Takes the snapshot.
///
/// # Errors
/// The options are invalid or contradict each other.
pub fn connz(server: &ServerServices, options: &ConnzOptions) -> Result<Connz, ConnzError> {
    let sort = Sort::parse(&options.sort)?;
    if options.state != StateFilter::Closed && matches!(sort, Sort::Stop | Sort::Reason) {
        return Err(ConnzError::SortNeedsClosed(options.sort.clone()));
    }
    parameters::check_filter(&options.filter_subject)?;
    let filter = Some(options.filter_subject.as_str()).filter(|f| !f.is_empty() && *f != ">");
    if filter.is_some() && options.account.is_empty() {
        return Err(ConnzError::FilterNeedsAccount);
    }

    let offset = usize::try_from(options.offset).unwrap_or(0);
    let limit = match usize::try_from(options.limit) {
        _ if options.cid > 0 => 1,
        Ok(limit) if limit > 0 => limit,
        _ => DEFAULT_LIMIT,
    };
    let now = SystemTime::now();
    let mut document = Connz {
        server_id: String::new(),
        now: Time::utc(now),
        num_connections: 0,
        total: 0,
        offset,
        limit,
        connections: None,
    };
    if !options.account.is_empty() && server.core().account(&options.account).is_none() {
        return Ok(document);
    }

    document.server_id.clone_from(&server.core().info().server_id);
    let (total, mut chosen) = choose(server.core(), options, filter);
    document.total = total;
    if sort == Sort::Cid {
        chosen.sort_unstable_by_key(ListedConnection::cid);
    } else {
        chosen.sort_by_cached_key(|c| (SortKey::of(sort, c, now), c.cid()));
    }

    let mut page = Vec::new();
    let mut room = options.page_bytes;
    for connection in chosen.iter().skip(offset).take(limit) {
        let info = describe(server, options, connection, now);
        if let Some(room) = &mut room {
            match json_write::to_vec_within(&info, *room) {
                Ok(json) => *room -= json.len(),
                Err(_) if page.is_empty() => *room = 0,
                Err(_) => {
                    // Report the shortened page as the limit, because clients request the next page
                    // at `offset + limit`.
                    document.limit = page.len();
                    break;
                }
            }
        }
        page.push(info);
    }
    document.num_connections = page.len();
    document.connections = Some(page);
    Ok(document)
}

/// Returns the selected connections, and their total number with only the account filter applied.
fn choose(
    server: &ServerCore,
    options: &ConnzOptions,
    filter: Option<&str>,
) -> (usize, Vec<ListedConnection>) {
    let mut chosen = Vec::new();
    let mut total = 0;
    let account = options.account.as_str();
    let passes = |d: &Details, account_name: &str| {
        (account.is_empty() || account_name == account)
            && (options.user.is_empty() || d.user == options.user)
            && (options.mqtt_client.is_empty() || d.mqtt_client == options.mqtt_client)
    };

    if matches!(options.state, StateFilter::Open | StateFilter::All) {
        if options.cid > 0 {
            // A lookup by id ignores all filters except the account, because users may ask only
            // about their own account.
            let of_account = |client: &Arc<ClientShared>| {
                account.is_empty() || client.with_details(|details| details.account == account)
            };
            let client = server.client(options.cid).filter(of_account);
            chosen.extend(client.map(ListedConnection::Open));
            total += match server.account(account) {
                Some(account) => account.client_count() + account.leafnodes.load(Ordering::Relaxed),
                None => server.client_count() + server.links.count(Kind::Leaf),
            };
        } else {
            let is_filtered = filter.is_some()
                || [account, &options.user, &options.mqtt_client].iter().any(|f| !f.is_empty());
            let leafnodes = server.links.of_kind(Kind::Leaf).into_iter();
            let leafnodes = leafnodes.filter_map(|link| link.peer.clone());
            for client in server.clients().into_iter().chain(leafnodes) {
                if !is_filtered {
                    total += 1;
                    chosen.push(ListedConnection::Open(client));
                    continue;
                }
                let (is_of_account, passes) = client.with_details(|d| {
                    (account.is_empty() || d.account == account, passes(d, &d.account))
                });
                total += usize::from(is_of_account);
                if passes && filter.is_none_or(|f| has_interest(&client, f)) {
                    chosen.push(ListedConnection::Open(client));
                }
            }
        }
    }

    if matches!(options.state, StateFilter::Closed | StateFilter::All) {
        // For a closed connection of the global account, the account name counts as empty.
        let account_name = |c: &ClosedClient| match c.details.account.as_str() {
            GLOBAL_ACCOUNT => String::new(),
            name => name.to_owned(),
        };
        let closed = server.closed_clients();
        let of_account = |c: &&Arc<ClosedClient>| account.is_empty() || account_name(c) == account;
        total += closed.iter().filter(of_account).count();
        let by_id = |c: &&Arc<ClosedClient>| options.cid == 0 || c.cid == options.cid;
        if options.cid == 0 || chosen.is_empty() {
            let found =
                closed.iter().filter(by_id).filter(|c| passes(&c.details, &account_name(c)));
            chosen.extend(found.cloned().map(ListedConnection::Closed));
        }
    }
    (total, chosen)
}

fn has_interest(client: &ClientShared, filter: &str) -> bool {
    let subscriptions = client.scan_subscriptions();
    subscriptions.iter().any(|s| subjects_collide(filter.as_bytes(), s.subject()))
}

fn describe(
    server: &ServerServices,
    options: &ConnzOptions,
    c: &ListedConnection,
    now: SystemTime,
) -> ConnInfo {
    let (tls_version, tls_cipher_suite, tls_first) = c.tls().unwrap_or_default();
    let details = c.with_details(Details::clone);
    let figures = c.figures();
    let end = figures.stop.unwrap_or(now);
    let last = figures.last_activity;
    let (in_msgs, in_bytes) = figures.received;
    let (out_msgs, out_bytes) = figures.delivered;
    let is_open = figures.stop.is_none();
    // A leafnode's subscriptions are counted by its link.
    let link = if figures.kind == "Client" { None } else { server.core().links.get(c.cid()) };
    let tag =
        |account: &str| server.core().account(account).map_or(String::new(), |a| a.name_tag());

    let mut info = ConnInfo {
        cid: c.cid(),
        kind: figures.kind,
        client_type: figures.client_type,
        ip: figures.peer.ip().to_canonical().to_string(),
        port: figures.peer.port(),
        start: Time::local(figures.start),
        last_activity: Time::local(last),
        stop: figures.stop.map(Time::local),
        reason: figures.reason,
        rtt: rtt_text(figures.rtt),
        uptime: uptime(since(figures.start, end)),
        idle: uptime(since(last, end)),
        pending_bytes: figures.pending_bytes,
        in_msgs,
        out_msgs,
        in_bytes,
        out_bytes,
        stalls: figures.stalls,
        subscriptions: match link {
            Some(link) => link.shown.subscriptions.load(Ordering::Relaxed),
            None => c.subscription_count(),
        },
        name: details.name.into(),
        lang: details.lang.into(),
        version: details.version.into(),
        tls_version,
        tls_cipher_suite,
        tls_peer_certs: Vec::new(),
        tls_first,
        authorized_user: String::new(),
        account: String::new(),
        subscriptions_list: Vec::new(),
        subscriptions_list_detail: Vec::new(),
        token: ShownToken::default(),
        mqtt_client: details.mqtt_client,
        rate_limit: details.rate_limit,
        proxy: c.proxy_key().map(|key| ProxyInfo { key: key.to_owned() }),
    };

    // Closed connections always show their token fields.
    if let Some(token) = details.token
        && (options.auth || !is_open)
    {
        info.token = token.shown;
        if is_open {
            info.token.name_tag.clear();
        }
    }

    if options.auth {
        info.tls_peer_certs = c.certificates().iter().map(Into::into).collect();
        info.authorized_user = details.user;
        if details.account != GLOBAL_ACCOUNT {
            // If the account is gone or has expired, keep the user's name tag.
            let account =
                server.core().account(&details.account).filter(|a| is_open || !a.is_expired());
            if let Some(account) = account {
                info.token.name_tag = account.name_tag();
            }
            info.account.clone_from(&details.account);
        } else if is_open {
            info.token.name_tag = tag(&details.account);
        }
    }

    if options.subscriptions_detail {
        let detail = |s: &ShownSubscription<'_>| {
            let detail = SubDetail::new(s, c.cid());
            if is_open {
                detail
            } else {
                detail.of_account(&details.account, &tag(&details.account))
            }
        };
        info.subscriptions_list_detail =
            c.with_subscriptions(server.core(), |all| all.iter().map(detail).collect());
    } else if options.subscriptions {
        let subject = |s: &ShownSubscription<'_>| String::from_utf8_lossy(s.subject).into_owned();
        info.subscriptions_list =
            c.with_subscriptions(server.core(), |all| all.iter().map(subject).collect());
    }
    info
}

/// Formats a round-trip time. Like the Go server, truncates values between a microsecond and a
/// millisecond to whole microseconds.
fn rtt_text(rtt: Duration) -> String {
    let nanos = u64::try_from(rtt.as_nanos()).unwrap_or(u64::MAX);
    let shown = if (1_001..1_000_000).contains(&nanos) { nanos - nanos % 1_000 } else { nanos };
    SignedDuration::from(Duration::from_nanos(shown)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from(query: &str) -> Result<ConnzOptions, String> {
        ConnzOptions::from_query(&Query::parse(query))
    }

    #[test]
    fn connz_query_parameters_are_parsed() {
        let o = from(
            "sort=subs&auth=1&subs=detail&offset=2&limit=3&cid=4&state=ANY&user=u&acc=a&mqtt_client=m",
        );
        let expected = ConnzOptions {
            sort: "subs".into(),
            auth: true,
            subscriptions: false,
            subscriptions_detail: true,
            offset: 2,
            limit: 3,
            cid: 4,
            state: StateFilter::All,
            user: "u".into(),
            account: "a".into(),
            mqtt_client: "m".into(),
            filter_subject: String::new(),
            page_bytes: None,
        };
        assert_eq!(o, Ok(expected));
        assert_eq!(from(""), Ok(ConnzOptions::default()));
    }

    #[test]
    fn errors_name_the_invalid_parameter() {
        let boolean = |name: &str| {
            Err(format!(
                "Error decoding boolean for '{name}': strconv.ParseBool: parsing \"xxx\": invalid syntax"
            ))
        };
        let int = |name: &str| {
            Err(format!(
                "Error decoding int for '{name}': strconv.Atoi: parsing \"xxx\": invalid syntax"
            ))
        };
        assert_eq!(from("auth=xxx"), boolean("auth"));
        assert_eq!(from("subs=xxx"), boolean("subs"));
        assert_eq!(from("offset=xxx"), int("offset"));
        assert_eq!(from("limit=xxx"), int("limit"));
        assert_eq!(from("state=xXx"), Err("Error decoding state for xXx".to_owned()));
    }

    #[test]
    fn times_sort_correctly_before_and_after_now_and_the_epoch() {
        let now = SystemTime::now();
        let minutes = |n: u64| Duration::from_secs(n * 60);
        let ordered = [
            SystemTime::UNIX_EPOCH - minutes(1),
            SystemTime::UNIX_EPOCH,
            now - minutes(15),
            now - minutes(1),
            now - Duration::from_secs(2),
            now,
            now + Duration::from_secs(2),
            now + minutes(10),
        ];
        assert!(ordered.map(epoch_nanos).is_sorted_by(|a, b| a < b));
        assert_eq!(epoch_nanos(now), epoch_nanos(now));
    }

    #[test]
    fn an_rtt_below_one_millisecond_is_truncated_to_microseconds() {
        let table = [
            (0, "0s"),
            (999, "999ns"),
            (1_000, "1µs"),
            (125_999, "125µs"),
            (1_500_001, "1.500001ms"),
            (2_003_500_000, "2.0035s"),
        ];
        for (nanos, text) in table {
            assert_eq!(rtt_text(Duration::from_nanos(nanos)), text);
        }
    }
}
