//! Finds the names of shared subscriptions' consumers.
//!
//! Earlier versions used other names, and their consumers may have a backlog:
//!
//! * Deliver and ack subjects cross leafnode connections, so a new consumer's name ends with the
//!   hash of its stream's domain. Version 0.1.0 used the plain name.
//! * The name of a new consumer for a parent level has [`PARENT_SUFFIX`]. Version 0.4 omitted that.
//!
//! Invariant: an earlier name is used only if its consumer exists and none with a later name does.
//! So all servers make the same choice, even concurrently. After a failed lookup, no name is chosen.

use super::{ApiResponse, ConsumerConfig, Failure, IdHash};
use crate::mqtt::api::{self, Request, code};
use crate::mqtt::names::{DELIVERY_PREFIX, MESSAGES};
use crate::mqtt::record::{PARENT_SUFFIX, WHOLE_FILTER};
use std::collections::{BTreeMap, BTreeSet};

/// The name of a group's consumer without its domain.
pub(super) fn plain_name(name: &str) -> &str {
    name.split_once('-').map_or(name, |(plain, _)| plain)
}

/// The search for one consumer.
struct Lookup {
    plain: String,
    /// The names that remain to be tried. The request in flight is for the last.
    names: Vec<String>,
}

/// The lookups of one job.
#[derive(Default)]
pub(super) struct GroupNames {
    lookups: Vec<Lookup>,
    /// The domain of the stream is being looked up. Mappings may lead to a domain other than the
    /// configured one.
    awaits_domain: bool,
    /// The suffix after the plain name; empty without a domain.
    suffix: String,
    /// The names of the consumers that exist, by plain name.
    found: BTreeMap<String, String>,
}

impl GroupNames {
    pub(super) fn has_begun(&self) -> bool {
        !self.lookups.is_empty()
    }

    /// Returns the first requests, with their numbers.
    pub(super) fn begin(
        &mut self,
        consumers: Vec<ConsumerConfig>,
        has_domain: bool,
    ) -> Vec<(usize, Request)> {
        let names: BTreeSet<String> = consumers.into_iter().map(|it| it.durable_name).collect();
        self.lookups = names.into_iter().map(|plain| Lookup { plain, names: Vec::new() }).collect();
        self.awaits_domain = has_domain && self.has_begun();
        if self.awaits_domain { vec![(0, api::stream_info(MESSAGES))] } else { self.look_up() }
    }

    /// Handles the response to request number `at`, and returns the requests that follow from it.
    pub(super) fn replied(
        &mut self,
        at: usize,
        response: Result<ApiResponse, Failure>,
    ) -> Result<Vec<(usize, Request)>, Failure> {
        if std::mem::take(&mut self.awaits_domain) {
            if let Some(domain) = response?.domain.filter(|it| !it.is_empty()) {
                self.suffix = format!("-{}", IdHash::of(&domain));
            }
            return Ok(self.look_up());
        }

        let Some(Lookup { plain, names }) = self.lookups.get_mut(at) else { return Ok(Vec::new()) };
        let Some(name) = names.pop() else { return Ok(Vec::new()) };
        match response {
            Ok(info) => {
                let is_whole = info.config.is_some_and(|it| it["description"] == WHOLE_FILTER);
                if !(is_whole && plain.ends_with(PARENT_SUFFIX)) {
                    self.found.insert(plain.clone(), name);
                    return Ok(Vec::new());
                }
            }
            Err(failure) if failure.is(code::CONSUMER_NOT_FOUND) => {}
            Err(failure) => return Err(failure),
        }
        Ok(Vec::from_iter(names.last().map(|next| (at, api::consumer_info(MESSAGES, next)))))
    }

    /// Returns the requests for the consumers that have several possible names.
    fn look_up(&mut self) -> Vec<(usize, Request)> {
        let mut requests = Vec::new();
        for (at, Lookup { plain, names }) in self.lookups.iter_mut().enumerate() {
            let earlier = plain.strip_suffix(PARENT_SUFFIX).unwrap_or(plain);
            let latest = format!("{plain}{}", self.suffix);
            *names = vec![earlier.to_owned(), format!("{earlier}{}", self.suffix), latest.clone()];
            names.dedup();
            if names.len() > 1 {
                requests.push((at, api::consumer_info(MESSAGES, &latest)));
            }
        }
        requests
    }

    /// Replaces the plain names of consumers with the names that the lookups have determined.
    pub(super) fn rename(&self, mut consumers: Vec<ConsumerConfig>) -> Vec<ConsumerConfig> {
        for config in &mut consumers {
            match self.found.get(&config.durable_name) {
                Some(name) => config.durable_name.clone_from(name),
                None => config.durable_name.push_str(&self.suffix),
            }
            config.deliver_subject = format!("{DELIVERY_PREFIX}{}", config.durable_name);
        }
        consumers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ABSENT: &str = r#"{"error":{"err_code":10014}}"#;

    /// Returns the name that these responses lead to, or `None` if the lookup fails.
    fn name_after(plain: &str, has_domain: bool, responses: &[&str]) -> Option<String> {
        let config = ConsumerConfig { durable_name: plain.into(), ..Default::default() };
        let mut names = GroupNames::default();
        let mut open = names.begin(vec![config.clone()], has_domain).len();
        for json in responses {
            assert_eq!(open, 1);
            open = names.replied(0, ApiResponse::read(json.as_bytes())).ok()?.len();
        }
        assert_eq!(open, 0);
        Some(names.rename(vec![config]).remove(0).durable_name)
    }

    #[test]
    fn a_shared_subscription_reuses_its_unsuffixed_consumer_unless_a_domain_suffixed_one_exists() {
        let hub = r#"{"domain":"hub"}"#;
        let new = format!("share_a-{}", IdHash::of("hub"));
        assert_eq!(plain_name(&new), "share_a");
        for (responses, expected) in [
            (vec!["{}"], Some("share_a")),
            (vec![hub, "{}"], Some(new.as_str())),
            (vec![hub, ABSENT, "{}"], Some("share_a")),
            (vec![hub, ABSENT, ABSENT], Some(new.as_str())),
            (vec![hub, ABSENT, "null"], None),
        ] {
            assert_eq!(name_after("share_a", true, &responses).as_deref(), expected);
        }
    }

    #[test]
    fn a_parent_level_reuses_the_consumer_of_version_0_4_unless_another_share_has_it() {
        let taken = format!(r#"{{"config":{{"description":"{WHOLE_FILTER}"}}}}"#);
        for (responses, expected) in [
            (vec!["{}"], "share_a_parent"),
            (vec![ABSENT, r#"{"config":{}}"#], "share_a"),
            (vec![ABSENT, &taken], "share_a_parent"),
            (vec![ABSENT, ABSENT], "share_a_parent"),
        ] {
            assert_eq!(name_after("share_a_parent", false, &responses).unwrap(), expected);
        }
    }
}
