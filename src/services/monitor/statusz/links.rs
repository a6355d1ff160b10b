//! The rows of gateways and leafnodes: the connections of each server, and the configured
//! connections that are missing.

use super::Condition;
use super::gather::ServerReport;
use super::reports::Connection;
use nats_base::config::text::parse_duration;
use nats_base::listen::host_port;
use nats_core::account::GLOBAL_ACCOUNT;
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Serialize)]
pub(super) struct LinkRow {
    /// `gateway` or `leafnode`.
    pub kind: &'static str,
    /// The server of this cluster that has the link.
    pub server: String,
    /// The cluster or server at the other end, or the addresses of a leafnode remote that is not
    /// connected.
    pub name: String,
    /// Empty for a gateway.
    pub account: String,
    pub state: Condition,
    pub figures: Option<LinkFigures>,
}

#[derive(Serialize)]
pub(super) struct LinkFigures {
    address: String,
    pub rtt_seconds: Option<f64>,
    /// Counted since the connection was established. A gateway connection only sends.
    pub received: Option<u64>,
    pub sent: u64,
}

/// Returns the links of all servers, with the missing links first.
pub(super) fn rows(reports: &BTreeMap<String, ServerReport>) -> Vec<LinkRow> {
    let mut rows = Vec::new();
    for (server, report) in reports {
        let Some(varz) = &report.varz else { continue };
        let mut add = |kind, name: &str, account: &str, state, found: Option<&Connection>| {
            let figures = found.map(|found| LinkFigures {
                address: host_port(&found.ip, found.port),
                rtt_seconds: parse_duration(&found.rtt).ok().map(|it| it.as_nanos() as f64 / 1e9),
                received: (kind == "leafnode").then_some(found.in_msgs),
                sent: found.out_msgs,
            });
            let [server, name, account] = [server, name, account].map(str::to_owned);
            rows.push(LinkRow { kind, server, name, account, state, figures });
        };
        let missing = |is_known| if is_known { Condition::Unavailable } else { Condition::Unknown };

        let outbound = report.gateways.as_ref().and_then(|it| it.outbound_gateways.as_ref());
        for (name, gateway) in outbound.into_iter().flatten() {
            add("gateway", name, "", Condition::Ok, gateway.connection.as_ref());
        }
        for name in varz.gateway.gateways.iter().map(|remote| &remote.name) {
            if *name != varz.gateway.name && outbound.is_none_or(|all| !all.contains_key(name)) {
                add("gateway", name, "", missing(report.gateways.is_some()), None);
            }
        }

        let leafs = report.leafnodes.as_ref().and_then(|it| it.leafs.as_deref());
        for leaf in leafs.unwrap_or_default() {
            add("leafnode", &leaf.name, &leaf.account, Condition::Ok, Some(leaf));
        }
        // The documents do not say which remote a connection belongs to. A remote is certainly
        // disconnected if its account has no connection.
        for remote in &varz.leaf.remotes {
            let account = Some(&*remote.local_account).filter(|name| !name.is_empty());
            let account = account.unwrap_or(GLOBAL_ACCOUNT);
            if !leafs.unwrap_or_default().iter().any(|leaf| leaf.account == account) {
                let state = missing(report.leafnodes.is_some() || varz.leafnodes == 0);
                add("leafnode", &remote.urls.join(", "), account, state, None);
            }
        }
    }
    rows.sort_by_key(|row| std::cmp::Reverse(row.state));
    rows
}
