//! The subjects of a domain: mappings to those of the API, in every account.

use nats_core::account::DOMAIN_SUBJECTS;

/// The mappings of a domain in the system account, whose users ask servers behind leafnodes.
pub(super) fn of_system(domain: &str) -> Vec<(String, String)> {
    vec![(format!("$JS.{domain}.API.>"), "$JS.API.>".to_owned())]
}

/// The mappings of a domain in other accounts.
pub(super) fn mappings(domain: &str) -> Vec<(String, String)> {
    let source = |suffix: &str| format!("$JS.{domain}.API.{suffix}");
    DOMAIN_SUBJECTS.iter().map(|(suffix, to)| (source(suffix), (*to).to_owned())).collect()
}
