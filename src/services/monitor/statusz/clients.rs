//! The connections of this server that have the most traffic.

use crate::monitor::history::{Counters, rates};
use nats_base::format::since;
use nats_core::peers::ClientShared;
use nats_core::server::ServerCore;
use serde::Serialize;
use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

/// The number of connections shown.
const SHOWN: usize = 10;

/// The busiest connections, and the counters of all connections for the next sample.
pub(super) struct Clients {
    pub busiest: Vec<Client>,
    at: Instant,
    counters: HashMap<u64, Counters>,
}

#[derive(Serialize)]
pub(super) struct Client {
    cid: u64,
    name: String,
    account: String,
    address: String,
    lang: String,
    /// The mean of the connection's shares of all clients' messages and bytes. The shares of all
    /// connections add up to 1.
    share: f64,
    /// Per second: messages and bytes received from the client, then messages and bytes sent to it.
    rates: [f64; 4],
    pending_bytes: usize,
    subscriptions: usize,
}

impl Clients {
    /// Samples all connections. For a connection that is not in `previous`, the rates cover the
    /// time since it connected.
    pub(super) fn sample(server: &ServerCore, previous: Option<&Clients>) -> Clients {
        let at = Instant::now();
        let passed = previous.map_or(Duration::MAX, |it| at.saturating_duration_since(it.at));
        let mut all = Vec::new();
        let mut counters = HashMap::new();
        let mut total = [0.0; 4];
        for client in server.clients() {
            let after = counters_of(&client);
            let rates = match previous.and_then(|it| it.counters.get(&client.cid)) {
                Some(before) => rates(before, &after, passed),
                None => rates(&[0; 4], &after, passed.min(since(client.start, SystemTime::now()))),
            };
            total.iter_mut().zip(rates).for_each(|(total, rate)| *total += rate);
            counters.insert(client.cid, after);
            all.push((client, rates));
        }

        all.sort_by(|(a, of_a), (b, of_b)| {
            // On a tie, publishers come first, since they cause the traffic.
            let by_share = share(of_b, &total).total_cmp(&share(of_a, &total));
            by_share.then(of_b[0].total_cmp(&of_a[0])).then(a.cid.cmp(&b.cid))
        });

        let busiest = all.into_iter().take(SHOWN).map(|(client, rates)| {
            let details = client.details();
            Client {
                cid: client.cid,
                name: details.name.into(),
                account: details.account,
                address: client.peer().to_string(),
                lang: details.lang.into(),
                share: share(&rates, &total),
                rates,
                pending_bytes: client.egress.pending_bytes(),
                subscriptions: client.subscription_count(),
            }
        });
        Clients { busiest: busiest.collect(), at, counters }
    }

    /// The number of connections that were sampled.
    pub(super) fn count(&self) -> usize {
        self.counters.len()
    }
}

fn counters_of(client: &ClientShared) -> Counters {
    let (out_messages, out_bytes) = client.egress.delivered();
    let (messages, bytes) = (&client.in_messages, &client.in_bytes);
    [messages.load(Ordering::Relaxed), bytes.load(Ordering::Relaxed), out_messages, out_bytes]
}

fn share(own: &[f64; 4], total: &[f64; 4]) -> f64 {
    let part = |kind: usize| {
        let all = total[kind] + total[kind + 2];
        (all > 0.0).then(|| (own[kind] + own[kind + 2]) / all)
    };
    let messages = part(0).unwrap_or(0.0);
    // If all messages were empty, there is no share of bytes, so use the share of messages alone.
    f64::midpoint(messages, part(1).unwrap_or(messages))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: each connection got the larger of its two shares, so the shares added up to
    /// more than 1.
    #[test]
    fn the_traffic_shares_of_all_connections_add_up_to_one() {
        let (many_small, few_large) = ([75.0, 0.0, 0.0, 100.0], [0.0, 700.0, 25.0, 0.0]);
        let total = [75.0, 700.0, 25.0, 100.0];
        assert_eq!([share(&many_small, &total), share(&few_large, &total)], [0.4375, 0.5625]);
        assert_eq!(share(&[1.0, 0.0, 0.0, 0.0], &[4.0, 0.0, 0.0, 0.0]), 0.25);
        assert_eq!(share(&[0.0; 4], &[0.0; 4]), 0.0);
    }
}
