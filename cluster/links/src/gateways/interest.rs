//! Interest propagation over gateways.
//!
//! The peer gets the interest of this whole cluster, per account, without queue weights. Each
//! account is switched to interest-only mode before its first subscription is sent.

use crate::interest::{InterestKey, InterestUpdate, MergedInterest};
use parser::link::Info;
use parser::link::encode::{InterestLine, info_line};
use std::collections::HashMap;
use sublist::tally::Counts;

/// `gateway_cmd`: announces another gateway.
pub const ANNOUNCES_GATEWAY: u8 = 1;
/// `gateway_cmd`: the full interest of an account follows.
pub const ALL_INTEREST_BEGINS: u8 = 2;
/// `gateway_cmd`: the full interest has been sent.
pub const ALL_INTEREST_ENDS: u8 = 3;

/// Encodes interest updates for one gateway connection.
#[derive(Debug, Default)]
pub struct GatewayInterestEncoder {
    /// The name of this cluster.
    name: String,
    told: HashMap<Box<str>, MergedInterest>,
}

impl GatewayInterestEncoder {
    /// Creates the state for a new connection.
    #[must_use]
    pub fn new(name: &str) -> GatewayInterestEncoder {
        GatewayInterestEncoder { name: name.to_owned(), told: HashMap::new() }
    }

    /// Appends the commands that switch an account to interest-only mode. `payload` is the account
    /// name in Base64.
    pub fn begin(&self, out: &mut Vec<u8>, payload: &str) {
        for gateway_cmd in [ALL_INTEREST_BEGINS, ALL_INTEREST_ENDS] {
            let info = Info {
                gateway: self.name.clone(),
                gateway_cmd,
                gateway_cmd_payload: payload.to_owned(),
                ..Info::default()
            };
            info_line(out, &info.encode());
        }
    }

    /// Appends the interest update, if any, for the new `counts` of `what`. Returns the next value
    /// of `known`: whether the peer now knows of this interest.
    pub fn notify(
        &mut self,
        out: &mut Vec<u8>,
        account: &str,
        what: &InterestKey<'_>,
        counts: Counts,
        known: bool,
    ) -> bool {
        let count = counts.here().saturating_add(counts.routed);
        let line = InterestLine {
            origin: b"",
            account: account.as_bytes(),
            subject: what.subject,
            queue: what.queue,
        };
        if !self.told.contains_key(account) {
            self.told.insert(account.into(), MergedInterest::default());
        }
        match self.told.get_mut(account).map(|told| told.change(what, count, known)) {
            Some(InterestUpdate::Begins(_)) => line.subscribe(out, false, 1),
            Some(InterestUpdate::Ends) => line.unsubscribe(out, false),
            _ => {}
        }
        count > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_interest_is_merged_across_all_origins_in_the_cluster() {
        let mut encoder = GatewayInterestEncoder::new("A");
        let mut out = Vec::new();
        let group = InterestKey { subject: b"a", queue: Some(b"q"), origin: b"" };
        let own = Counts { own: 3, ..Counts::default() };
        let edge = InterestKey { origin: b"edge", ..group };
        assert!(encoder.notify(&mut out, "X", &group, own, false));
        assert!(encoder.notify(
            &mut out,
            "X",
            &edge,
            Counts { routed: 1, ..Counts::default() },
            false
        ));
        assert!(!encoder.notify(&mut out, "X", &group, Counts::default(), true));
        let above = Counts { above: 1, ..Counts::default() };
        assert!(
            !encoder.notify(&mut out, "X", &edge, above, true),
            "servers above have their own way"
        );
        assert_eq!(out, b"RS+ X a q 1\r\nRS- X a q\r\n");
    }

    #[test]
    fn an_account_is_announced_before_its_interest() {
        let mut out = Vec::new();
        GatewayInterestEncoder::new("A").begin(&mut out, "JEc=");
        let text = String::from_utf8(out).expect("text");
        let lines: Vec<&str> = text.lines().collect();
        assert!(
            lines[0]
                .ends_with("\"gateway\":\"A\",\"gateway_cmd\":2,\"gateway_cmd_payload\":\"JEc=\"}")
        );
        assert!(lines[1].contains("\"gateway_cmd\":3") && lines.len() == 2);
    }
}
