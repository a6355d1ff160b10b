//! `/accstatz`: traffic of the accounts.

use crate::server::ServerServices;
use nats_base::format::Time;
use nats_core::account::Account;
use nats_core::server::ServerCore;
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::SystemTime;

/// Messages and bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct MessagesBytes {
    pub msgs: i64,
    pub bytes: i64,
}

/// Traffic in one direction, and how much of it was with other servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct DataStats {
    pub(super) msgs: i64,
    pub(super) bytes: i64,
    gateways: MessagesBytes,
    routes: MessagesBytes,
    leafs: MessagesBytes,
}

/// An account's statistics.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct AccountStat {
    pub(crate) acc: String,
    pub(super) name: String,
    pub(super) conns: usize,
    pub(super) leafnodes: usize,
    pub(super) total_conns: usize,
    pub(super) num_subscriptions: u32,
    pub(super) sent: DataStats,
    pub(super) received: DataStats,
    pub(super) slow_consumers: i64,
}

impl AccountStat {
    /// Returns the current statistics of the account.
    pub(crate) fn of(account: &Account) -> AccountStat {
        let load = |n: &AtomicI64| n.load(Ordering::Relaxed);
        let links = &account.link_traffic;
        let kinds = [&links.gateways, &links.routes, &links.leafnodes];
        let sent =
            kinds.map(|t| MessagesBytes { msgs: load(&t.out_messages), bytes: load(&t.out_bytes) });
        let received =
            kinds.map(|t| MessagesBytes { msgs: load(&t.in_messages), bytes: load(&t.in_bytes) });
        let data = |msgs: &AtomicI64, bytes: &AtomicI64, [gateways, routes, leafs]: [_; 3]| {
            DataStats { msgs: load(msgs), bytes: load(bytes), gateways, routes, leafs }
        };
        let connections = account.client_count();
        let traffic = &account.traffic;

        // The account's own counters include traffic received from links, but not traffic sent to
        // links.
        let (msgs, bytes) =
            sent.iter().fold((0, 0), |(msgs, bytes), link| (msgs + link.msgs, bytes + link.bytes));
        let mut sent = data(&traffic.out_messages, &traffic.out_bytes, sent);
        sent.msgs += msgs;
        sent.bytes += bytes;

        let leafnodes = account.leafnodes.load(Ordering::Relaxed);
        AccountStat {
            acc: account.name.clone(),
            name: account.name_tag(),
            conns: connections,
            leafnodes,
            total_conns: connections + leafnodes,
            num_subscriptions: u32::try_from(account.subscription_count()).unwrap_or(u32::MAX),
            sent,
            received: data(&traffic.in_messages, &traffic.in_bytes, received),
            slow_consumers: load(&account.slow_consumers),
        }
    }
}

/// The document at `/accstatz`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Accstatz {
    server_id: String,
    now: Time,
    pub(super) account_statz: Vec<AccountStat>,
}

impl Accstatz {
    /// Returns the statistics of these accounts. Accounts without connections are included if
    /// `unused` is set.
    pub(crate) fn of(server: &ServerCore, accounts: Vec<Arc<Account>>, unused: bool) -> Accstatz {
        let used = accounts.iter().filter(|a| unused || a.is_used());
        Accstatz {
            server_id: server.info().server_id.clone(),
            now: Time::utc(SystemTime::now()),
            account_statz: used.map(|a| AccountStat::of(a)).collect(),
        }
    }

    /// Whether the document lists no account.
    pub(crate) fn is_empty(&self) -> bool {
        self.account_statz.is_empty()
    }
}

/// Takes the snapshot. Accounts without connections are included if `unused` is set.
pub(crate) fn accstatz(server: &ServerServices, unused: bool) -> Accstatz {
    Accstatz::of(server.core(), server.core().accounts(), unused)
}
