//! Finds the names of shared subscriptions' consumers in a JetStream domain.
//!
//! Deliver and ack subjects cross leafnode connections, so a new consumer's name ends with the hash
//! of its stream's domain. Version 0.1.0 used the plain name, and such a consumer may have a
//! backlog.
//!
//! Invariant: the plain name is used only if the consumer with the plain name exists and the
//! consumer with the domain suffix does not. So all servers make the same choice, even
//! concurrently. After a failed lookup, no name is chosen.

use super::{ApiResponse, ConsumerConfig, Failure, IdHash};
use crate::mqtt::api::{self, Request, code};
use crate::mqtt::names::{DELIVERY_PREFIX, MESSAGES};
use std::collections::BTreeSet;

/// The name of a group's consumer without its domain.
pub(super) fn plain_name(name: &str) -> &str {
    name.split_once('-').map_or(name, |(plain, _)| plain)
}

/// What the request in flight looks up.
#[derive(Clone, Copy)]
enum Lookup {
    /// The domain of the stream. Mappings may lead to a domain other than the configured one.
    Domain,
    WithDomain,
    Plain,
}

/// The lookups of one job.
#[derive(Default)]
pub(super) struct GroupNames {
    /// The plain names, each with its current lookup.
    lookups: Vec<(String, Lookup)>,
    /// The suffix after the plain name; empty without a domain.
    suffix: String,
    /// The plain names that stay in use.
    kept: BTreeSet<String>,
}

impl GroupNames {
    pub(super) fn has_begun(&self) -> bool {
        !self.lookups.is_empty()
    }

    /// Returns the first request, whose number is 0, if there are any consumers.
    pub(super) fn begin(&mut self, consumers: Vec<ConsumerConfig>) -> Option<Request> {
        let names: BTreeSet<String> = consumers.into_iter().map(|it| it.durable_name).collect();
        self.lookups = names.into_iter().map(|name| (name, Lookup::Domain)).collect();
        self.has_begun().then(|| api::stream_info(MESSAGES))
    }

    /// Handles the response to request number `at`, and returns the requests that follow from it.
    pub(super) fn replied(
        &mut self,
        at: usize,
        response: Result<ApiResponse, Failure>,
    ) -> Result<Vec<(usize, Request)>, Failure> {
        let Some((name, lookup)) = self.lookups.get_mut(at) else { return Ok(Vec::new()) };
        match (*lookup, response) {
            (Lookup::Domain, response) => return Ok(self.found_domain(response?.domain)),
            (_, Err(failure)) if !failure.is(code::CONSUMER_NOT_FOUND) => return Err(failure),
            (Lookup::WithDomain, Err(_)) => {
                *lookup = Lookup::Plain;
                return Ok(vec![(at, api::consumer_info(MESSAGES, name))]);
            }
            (Lookup::Plain, Ok(_)) => _ = self.kept.insert(name.clone()),
            (Lookup::WithDomain, Ok(_)) | (Lookup::Plain, Err(_)) => {}
        }
        Ok(Vec::new())
    }

    fn found_domain(&mut self, domain: Option<String>) -> Vec<(usize, Request)> {
        let Some(domain) = domain.filter(|it| !it.is_empty()) else { return Vec::new() };
        self.suffix = format!("-{}", IdHash::of(&domain));
        let mut requests = Vec::new();
        for (at, (name, lookup)) in self.lookups.iter_mut().enumerate() {
            *lookup = Lookup::WithDomain;
            requests.push((at, api::consumer_info(MESSAGES, &format!("{name}{}", self.suffix))));
        }
        requests
    }

    /// Replaces the plain names of consumers with the names that the lookups have determined.
    pub(super) fn rename(&self, mut consumers: Vec<ConsumerConfig>) -> Vec<ConsumerConfig> {
        for config in consumers.iter_mut().filter(|it| !self.kept.contains(&it.durable_name)) {
            config.durable_name.push_str(&self.suffix);
            config.deliver_subject = format!("{DELIVERY_PREFIX}{}", config.durable_name);
        }
        consumers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_subscription_reuses_its_unsuffixed_consumer_unless_a_domain_suffixed_one_exists() {
        let (hub, absent) = (r#"{"domain":"hub"}"#, r#"{"error":{"err_code":10014}}"#);
        let new = format!("share_a-{}", IdHash::of("hub"));
        assert_eq!(plain_name(&new), "share_a");
        for (responses, expected) in [
            (vec!["{}"], Some("share_a")),
            (vec![hub, "{}"], Some(new.as_str())),
            (vec![hub, absent, "{}"], Some("share_a")),
            (vec![hub, absent, absent], Some(new.as_str())),
            (vec![hub, absent, "null"], None),
        ] {
            let config = ConsumerConfig { durable_name: "share_a".into(), ..Default::default() };
            let mut names = GroupNames::default();
            let mut open = names.begin(vec![config.clone()]).map(|_| 1);
            for json in responses {
                assert_eq!(open, Some(1));
                open = names.replied(0, ApiResponse::read(json.as_bytes())).ok().map(|it| it.len());
            }
            let name = names.rename(vec![config]).remove(0).durable_name;
            assert_eq!((open == Some(0)).then_some(name.as_str()), expected);
        }
    }
}
