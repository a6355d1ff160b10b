//! The events published in the system account. Fields are in JSON order.

use crate::monitor::accstatz::{AccountStat, MessagesBytes};
use nats_base::closed::ClosedState;
use nats_base::format::Time;
use nats_core::account::Account;
use nats_core::events::ServerInfo;
use nats_core::peers::{ClientInfo, ClientShared};
use nats_core::server::ServerCore;
use serde::Serialize;
use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

/// The types of events.
const CONNECT: &str = "io.nats.server.advisory.v1.client_connect";
const DISCONNECT: &str = "io.nats.server.advisory.v1.client_disconnect";
const CONNECTIONS: &str = "io.nats.server.advisory.v1.account_connections";

/// The subject of an account's client connect events.
pub(crate) fn connect_subject(account: &str) -> String {
    format!("$SYS.ACCOUNT.{account}.CONNECT")
}

/// The subject of an account's client disconnect events.
pub(crate) fn disconnect_subject(account: &str) -> String {
    format!("$SYS.ACCOUNT.{account}.DISCONNECT")
}

/// The subject of an account's leafnode connect events.
pub(crate) fn leafnode_subject(account: &str) -> String {
    format!("$SYS.ACCOUNT.{account}.LEAFNODE.CONNECT")
}

/// The subject of authentication error events.
pub(crate) fn auth_error_subject(server_id: &str) -> String {
    format!("$SYS.SERVER.{server_id}.CLIENT.AUTH.ERR")
}

/// The subjects of an account's connection count events, in the order of publication.
pub(crate) fn connections_subjects(account: &str) -> [String; 2] {
    [format!("$SYS.SERVER.ACCOUNT.{account}.CONNS"), format!("$SYS.ACCOUNT.{account}.SERVER.CONNS")]
}

/// The subject of a server's own events: `STATSZ`, `SHUTDOWN`, `LAMEDUCK`.
pub(crate) fn server_subject(server_id: &str, what: &str) -> String {
    format!("$SYS.SERVER.{server_id}.{what}")
}

/// A connection that has ended.
#[derive(Clone, Debug)]
pub(crate) struct EndedConnection {
    pub(super) client: ClientInfo,
    sent: MessagesBytes,
    received: MessagesBytes,
    reason: Cow<'static, str>,
    at: SystemTime,
}

impl EndedConnection {
    /// A connection that ends at that time.
    pub(crate) fn now(
        client: &ClientShared,
        account: &Account,
        reason: ClosedState,
        at: SystemTime,
    ) -> EndedConnection {
        let (msgs, bytes) = client.egress.delivered();
        EndedConnection {
            client: ClientInfo::of_member(client, account).ended(at, client.rtt()),
            sent: MessagesBytes {
                msgs: client.in_messages.load(Ordering::Relaxed),
                bytes: client.in_bytes.load(Ordering::Relaxed),
            },
            received: MessagesBytes { msgs, bytes },
            reason: Cow::Borrowed(reason.text()),
            at,
        }
    }

    /// Replaces the reason with a free text.
    #[must_use]
    pub(crate) fn because(self, reason: &str) -> EndedConnection {
        EndedConnection { reason: Cow::Owned(reason.to_owned()), ..self }
    }
}

/// The subject of authentication error events inside an account.
pub(crate) const ACCOUNT_AUTH_ERROR_SUBJECT: &str = "$SYS.ACCOUNT.CLIENT.AUTH.ERR";

/// The fields that all typed events start with.
#[derive(Clone, Debug, Serialize)]
struct EventHeader {
    #[serde(rename = "type")]
    kind: &'static str,
    id: String,
    timestamp: Time,
    server: ServerInfo,
}

/// A leafnode of an account that has connected.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct LeafnodeEvent<'a> {
    /// The server.
    pub server: ServerInfo,
    /// The account.
    pub acc: &'a str,
}

/// The event for a client that has logged in.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ConnectEvent {
    #[serde(flatten)]
    typed: EventHeader,
    client: ClientInfo,
}

impl ConnectEvent {
    /// Creates a connect event with the current time.
    pub(crate) fn new(id: String, server: ServerInfo, client: ClientInfo) -> ConnectEvent {
        let timestamp = Time::utc(SystemTime::now());
        ConnectEvent { typed: EventHeader { kind: CONNECT, id, timestamp, server }, client }
    }
}

/// The event for a client that has disconnected or was rejected.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct DisconnectEvent {
    #[serde(flatten)]
    typed: EventHeader,
    client: ClientInfo,
    sent: MessagesBytes,
    received: MessagesBytes,
    reason: Cow<'static, str>,
}

impl DisconnectEvent {
    /// The event of a connection that ended; its timestamp is in local time.
    pub(crate) fn ended(id: String, server: ServerInfo, ended: EndedConnection) -> DisconnectEvent {
        DisconnectEvent::new(id, server, Time::local(ended.at), ended)
    }

    /// The event of a client that was refused.
    pub(crate) fn refused(
        id: String,
        server: ServerInfo,
        ended: EndedConnection,
    ) -> DisconnectEvent {
        DisconnectEvent::new(id, server, Time::utc(ended.at), ended)
    }

    fn new(
        id: String,
        server: ServerInfo,
        timestamp: Time,
        ended: EndedConnection,
    ) -> DisconnectEvent {
        let EndedConnection { client, sent, received, reason, .. } = ended;
        let typed = EventHeader { kind: DISCONNECT, id, timestamp, server };
        DisconnectEvent { typed, client, sent, received, reason }
    }
}

/// The connections of an account.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ConnectionsEvent {
    #[serde(flatten)]
    typed: EventHeader,
    #[serde(flatten)]
    stat: AccountStat,
}

impl ConnectionsEvent {
    /// Creates a connection count event with the current time.
    pub(crate) fn new(id: String, server: ServerInfo, stat: AccountStat) -> ConnectionsEvent {
        let timestamp = Time::utc(SystemTime::now());
        ConnectionsEvent { typed: EventHeader { kind: CONNECTIONS, id, timestamp, server }, stat }
    }

    /// Replaces the `server` block, to publish the event again.
    #[must_use]
    pub(crate) fn stamped(mut self, server: ServerInfo) -> ConnectionsEvent {
        self.typed.server = server;
        self
    }
}

/// Returns all accounts that have connections, except the global account.
pub(crate) fn accounts_in_use(server: &ServerCore) -> Vec<Arc<Account>> {
    let mut accounts = server.accounts();
    let global = server.global_account().id;
    accounts.retain(|account| account.id != global && account.is_used());
    accounts
}
