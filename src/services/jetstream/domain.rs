//! The subjects of a domain (spec 07a §A1.6, spec 10b §9): mappings to those of the API, in every account.

use std::collections::BTreeMap;

/// What follows `$JS.<domain>.API.`, and what it becomes.
const MAPPED: [(&str, &str); 9] = [
    ("INFO", "$JS.API.INFO"),
    ("STREAM.>", "$JS.API.STREAM.>"),
    ("CONSUMER.>", "$JS.API.CONSUMER.>"),
    ("DIRECT.>", "$JS.API.DIRECT.>"),
    ("META.>", "$JS.API.META.>"),
    ("SERVER.>", "$JS.API.SERVER.>"),
    ("ACCOUNT.>", "$JS.API.ACCOUNT.>"),
    ("$KV.>", "$KV.>"),
    ("$OBJ.>", "$OBJ.>"),
];

/// The mappings of a domain in the system account: whose users ask any server behind leaf nodes.
pub(super) fn of_system(domain: &str) -> Vec<(String, String)> {
    vec![(format!("$JS.{domain}.API.>"), "$JS.API.>".to_owned())]
}

/// The mappings of a domain in other accounts.
pub(super) fn mappings(domain: &str) -> Vec<(String, String)> {
    let source = |suffix: &str| format!("$JS.{domain}.API.{suffix}");
    MAPPED.iter().map(|(suffix, to)| (source(suffix), (*to).to_owned())).collect()
}

/// For each account of `default_js_domain`, the mapping that sends its requests to that domain.
pub(super) fn defaults(domains: &BTreeMap<String, String>) -> BTreeMap<String, (String, String)> {
    let named = domains.iter().filter(|(_, domain)| !domain.is_empty());
    let mapping = |domain| ("$JS.API.>".to_owned(), format!("$JS.{domain}.API.>"));
    named.map(|(account, domain)| (account.clone(), mapping(domain))).collect()
}
