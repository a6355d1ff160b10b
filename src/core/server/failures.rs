//! The refused logins, connections and commands of a server, for `/varz` and the list of problems.
//!
//! Only a failure or an auth callout takes the lock. The number of counters is bounded, because
//! they are keyed by account and by a fixed set of reasons, and a client cannot choose a key.

use crate::account::Interventions;
use jetstream_api::failure::{Counters, Failure, exemptions};
use jetstream_api::intervention::Intervention;
use jetstream_api::problem::Finding;
use jetstream_util::time::Instant;
use nats_base::closed::ClosedState;
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::BTreeMap;

/// Counts the failures that belong to no stream or consumer.
#[derive(Default)]
pub struct Failures(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    refused_connections: RefusedConnections,
    /// By account; the empty name stands for the server.
    by_account: BTreeMap<String, Counters>,
    /// By the text of a client's error, or the name of an intervention.
    by_reason: BTreeMap<&'static str, Counters>,
    /// The total of each intervention at the last check.
    interventions: [u64; Intervention::ALL.len()],
}

/// The connections that were refused at a limit since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct RefusedConnections {
    server_limit: u64,
    account_limit: u64,
}

impl Failures {
    /// Counts a client that was refused because of an account's connection limit, or because of the
    /// server's limit if no account is given.
    pub fn count_over_limit(&self, account: Option<&str>) {
        let counts = &mut *self.0.lock();
        let (total, failure) = match account {
            None => (&mut counts.refused_connections.server_limit, Failure::ConnectionLimit),
            Some(_) => {
                (&mut counts.refused_connections.account_limit, Failure::AccountConnectionLimit)
            }
        };
        *total += 1;
        counts
            .by_account
            .entry(account.unwrap_or_default().to_owned())
            .or_default()
            .add(failure, 1);
    }

    /// Counts a login that has timed out because no authorization service listens in `account`.
    pub fn count_unanswered_callout(&self, account: &str) {
        let mut counts = self.0.lock();
        counts.by_account.entry(account.to_owned()).or_default().add(Failure::CalloutUnanswered, 1);
    }

    /// Counts an answer of the authorization service in `account`, including an answer that refuses
    /// the login.
    pub fn count_answered_callout(&self, account: &str) {
        if let Some(counters) = self.0.lock().by_account.get_mut(account) {
            counters.add_successes(Failure::CalloutUnanswered, 1);
        }
    }

    /// Counts an error that a client was sent. `reason` is the name of the error in the log.
    pub fn count_client_error(&self, reason: &'static str) {
        self.0.lock().by_reason.entry(reason).or_default().add(Failure::ClientError, 1);
    }

    /// Counts a closed connection, unless its reason is exempt. Without `has_connect`, a violation
    /// is assumed to come from a port scanner or a health check, which speaks another protocol.
    pub(super) fn count_closed(&self, reason: ClosedState, has_connect: bool) {
        let is_probe = !has_connect
            && matches!(
                reason,
                ClosedState::ProtocolViolation | ClosedState::AuthenticationViolation
            );
        if !is_probe && exemption_of(reason).is_none() {
            self.count_client_error(reason.text());
        }
    }

    /// Returns the totals, or `None` if no connection was ever refused at a limit.
    pub fn refused_connections(&self) -> Option<RefusedConnections> {
        Some(self.0.lock().refused_connections).filter(|it| *it != RefusedConnections::default())
    }

    /// Clears the problems about connection limits, because the limits may have changed.
    pub fn forget_limits(&self) {
        for counters in self.0.lock().by_account.values_mut() {
            counters.forget(Failure::ConnectionLimit);
            counters.forget(Failure::AccountConnectionLimit);
        }
    }

    /// Returns the problems that follow from these counts and from the totals of `interventions`.
    pub fn check(&self, interventions: &Interventions, now: Instant) -> Vec<Finding> {
        let counts = &mut *self.0.lock();
        let totals = interventions.counts().zip(&mut counts.interventions);
        for (rule, ((name, total), before)) in Intervention::ALL.iter().zip(totals) {
            let new = total.saturating_sub(std::mem::replace(before, total));
            if new > 0 && exemptions::of_intervention(*rule).is_none() {
                counts.by_reason.entry(name).or_default().add(Failure::MessageDropped, new);
            }
        }

        let mut findings = Vec::new();
        counts.by_account.retain(|account, counters| {
            findings.extend(counters.check(now).into_iter().map(|it| it.of([account, "", ""])));
            !counters.is_empty()
        });
        for (reason, counters) in &mut counts.by_reason {
            findings.extend(counters.check(now).into_iter().map(|it| it.with_item(reason)));
        }
        findings
    }
}

/// Returns the reason why connections that end in this state are not counted, or `None` if they are
/// counted.
fn exemption_of(state: ClosedState) -> Option<&'static str> {
    use ClosedState::*;
    Some(match state {
        ClientClosed | ReadError | WriteError | StaleConnection => {
            "clients and their networks come and go"
        }
        AuthenticationTimeout | TlsHandshakeError | ParseError => {
            "the probes of load balancers and port scanners end like this"
        }
        AuthenticationExpired => "clients with short-lived credentials log in again",
        DuplicateClientId => "an MQTT device that reconnects replaces its previous connection",
        ServerShutdown | Kicked | Revocation | RouteRemoved | DuplicateRoute | InternalClient => {
            "the server or its operator has ended the connection on purpose"
        }
        MaxConnectionsExceeded | MaxAccountConnectionsExceeded => {
            "the connection limits have counters of their own"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::account::{Account, AccountLimits};

    /// The number of problems after `fail` has been called for ten seconds.
    fn problems_after(fail: impl Fn(&Failures, &Account)) -> usize {
        let (failures, account) =
            (Failures::default(), Account::new("A", AccountLimits::default(), false));
        let check = |second| {
            fail(&failures, &account);
            failures.check(&account.interventions, Instant::from_seconds(second)).len()
        };
        [0, 5, 10].map(check)[2]
    }

    #[test]
    fn every_closed_state_is_counted_or_exempt_with_a_reason() {
        for &state in ClosedState::ALL {
            let problems = problems_after(|failures, _| failures.count_closed(state, true));
            let reason = exemption_of(state).filter(|reason| !reason.is_empty());
            assert_eq!(problems, usize::from(reason.is_none()), "{state:?}");
        }
    }

    #[test]
    fn protocol_and_auth_violations_before_connect_are_not_counted_as_problems() {
        for (state, expected) in [
            (ClosedState::ProtocolViolation, 0),
            (ClosedState::AuthenticationViolation, 0),
            // This state is counted even before CONNECT, because a real client causes it by sending
            // a CONNECT with a large JWT.
            (ClosedState::MaxControlLineExceeded, 1),
        ] {
            let problems = problems_after(|failures, _| failures.count_closed(state, false));
            assert_eq!(problems, expected, "{state:?}");
        }
    }

    #[test]
    fn every_intervention_is_counted_or_exempt_with_a_reason() {
        for &rule in Intervention::ALL {
            let problems = problems_after(|_, account| account.intervene(rule, b"subject"));
            let reason = exemptions::of_intervention(rule).filter(|reason| !reason.is_empty());
            assert_eq!(problems, usize::from(reason.is_none()), "{rule:?}");
        }
    }
}
