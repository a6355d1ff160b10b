//! The subject mappings from a JetStream domain to the API, which every account gets.

use nats_core::account::DOMAIN_SUBJECTS;

/// Returns the domain's mappings for the system account, whose users send requests to servers
/// behind leafnodes.
pub(super) fn of_system(domain: &str) -> Vec<(String, String)> {
    vec![(format!("$JS.{domain}.API.>"), "$JS.API.>".to_owned())]
}

/// The mappings of a domain in other accounts.
pub(super) fn mappings(domain: &str) -> Vec<(String, String)> {
    let source = |suffix: &str| format!("$JS.{domain}.API.{suffix}");
    DOMAIN_SUBJECTS.iter().map(|(suffix, to)| (source(suffix), (*to).to_owned())).collect()
}
