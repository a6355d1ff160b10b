//! When a mirror answers the direct gets of its origin.
//!
//! Invariant: no replica answers while the mirror differs from its origin or refuses the origin's
//! next message. Only the leader knows this, and repeatedly sends a [`Withdrawal`] to its followers
//! while the condition lasts. Each withdrawal expires, so nothing has to be stored or revoked, and
//! a Go server can take over.
//!
//! A mirror that copies only a part of its origin answers only for the subjects for which it has
//! every message. For other subjects, it would wrongly reply that they have no value.
//!
//! A mirror with the same name as its origin, for example in another domain, receives all its gets
//! under that name. It keeps answering while it lags, and does not answer while it differs from its
//! origin.
//!
//! The shard also keeps a mirror from answering under an ambiguous name (`catalog/get_names.rs`).

use super::link::Link;
use crate::Stream;
use crate::message::StreamEffect;
use jetstream_api::config::{RetentionPolicy, StreamConfig};
use jetstream_util::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use sublist::subject::is_valid_subject;

/// How often the leader repeats a withdrawal.
const RENEWED_AFTER: Duration = Duration::from_secs(3);
/// How long a withdrawal lasts. That covers an election, and the next leader's first request.
const WITHDRAWN_FOR: Duration = Duration::from_secs(15);
/// A new mirror that lacks fewer messages than this catches up long before a withdrawal would
/// expire.
const LONG_BACKFILL: u64 = 1_000;
/// The most filters of a mirror that get a subscription.
const MAX_FILTERS: usize = 16;
/// The longest filter that gets a subscription.
const MAX_FILTER_BYTES: usize = 1_024;

/// Tells the replicas of a mirror to leave direct gets to its origin.
#[derive(Debug, Serialize, Deserialize)]
pub struct Withdrawal {
    /// The mirror's account.
    pub account: String,
    /// The mirror's name.
    pub stream: String,
    /// The mirror differs from its origin, and does not merely lag. Version 0.3 does not send this
    /// field.
    #[serde(default)]
    pub is_stopped: bool,
}

impl Withdrawal {
    /// Its subject in the system account. Go servers do not subscribe to it.
    pub const SUBJECT: &str = "$JSC.WITHDRAW";
}

/// The stream whose direct gets a mirror is configured to answer.
fn origin_of(config: &StreamConfig) -> Option<&str> {
    let mirror = config.mirror.as_ref()?;
    config.mirror_direct.then_some(mirror.name.as_str())
}

/// The filters for which a mirror keeps every message of its origin, under the same subject.
fn complete_filters(config: &StreamConfig) -> Vec<&str> {
    let Some(mirror) = &config.mirror else { return Vec::new() };
    let transforms = &mirror.subject_transforms;
    let mut all_transforms = transforms.iter().chain(&config.subject_transform);
    let renames =
        all_transforms.any(|it| !it.destination.is_empty() && it.destination != it.source);
    let starts_late = mirror.opt_start_seq > 1 || mirror.opt_start_time.is_some();
    if renames || starts_late || config.retention != RetentionPolicy::Limits {
        return Vec::new();
    }

    let single = transforms.is_empty().then_some(mirror.filter_subject.as_str());
    let filters = transforms.iter().map(|it| it.source.as_str()).chain(single);
    filters
        .map(|filter| if filter.is_empty() { ">" } else { filter })
        .filter(|filter| filter.len() <= MAX_FILTER_BYTES && is_valid_subject(filter.as_bytes()))
        .take(MAX_FILTERS)
        .collect()
}

/// Whether a new mirror is still far behind, which its followers cannot see.
pub(super) fn is_backfilling(link: &Link) -> bool {
    !link.has_caught_up && link.began_empty && link.lag >= LONG_BACKFILL
}

impl Stream {
    /// Returns the origin whose direct gets this replica answers while it is current, and the
    /// filters for the subjects that it answers.
    pub fn served_origin(&self) -> Option<(&str, Vec<&str>)> {
        // A follower does not know how far the mirror lags.
        let has_caught_up =
            !self.leads() || self.sourcing.mirror().is_some_and(|link| link.has_caught_up);
        let serves = has_caught_up && self.sourcing.withdrawn_until.is_none();
        let origin = origin_of(&self.config).filter(|_| serves)?;
        Some((origin, complete_filters(&self.config)))
    }

    /// Whether this replica answers direct gets under its own name while it is current.
    pub fn serves_own_name(&self) -> bool {
        let is_stopped = self.sourcing.is_stopped && self.sourcing.withdrawn_until.is_some();
        let stands_for_origin = origin_of(&self.config) == Some(&self.config.name);
        self.config.allow_direct && !(is_stopped && stands_for_origin)
    }

    /// Stops answering the origin's direct gets for a while; see [`Withdrawal::is_stopped`].
    pub fn withdraw(&mut self, is_stopped: bool, now: Timestamp) {
        let was_stopped = std::mem::replace(&mut self.sourcing.is_stopped, is_stopped);
        let earlier = self.sourcing.withdrawn_until.replace(now.saturating_add(WITHDRAWN_FOR));
        if earlier.is_none() || was_stopped != is_stopped {
            self.outbox.push(StreamEffect::OriginGetsChanged);
        }
    }

    /// Begins, renews or ends a withdrawal, as far as that is due.
    pub(super) fn review_withdrawal(&mut self, now: Timestamp) {
        self.sourcing.next_withdrawal = self.sourcing.next_withdrawal.filter(|at| *at > now);
        let link = origin_of(&self.config).and_then(|_| self.sourcing.mirror());
        let is_stopped = link.is_some_and(|it| it.divergence.is_some());
        let lags = |it: &Link| it.refusal.is_some() || (is_backfilling(it) && self.is_replicated());
        let is_wrong = is_stopped || link.is_some_and(lags);

        if is_wrong && self.sourcing.next_withdrawal.is_none() {
            self.sourcing.next_withdrawal = Some(now.saturating_add(RENEWED_AFTER));
            self.withdraw(is_stopped, now);
            if self.is_replicated() {
                let account = self.context.account.clone();
                let withdrawal =
                    Withdrawal { account, stream: self.config.name.clone(), is_stopped };
                let json = serde_json::json!(withdrawal).to_string().into_bytes();
                let subject = Withdrawal::SUBJECT.to_owned();
                self.outbox.push(StreamEffect::SystemAdvisory { subject, json });
            }
        } else if self.sourcing.withdrawn_until.take_if(|until| *until <= now).is_some() {
            self.outbox.push(StreamEffect::OriginGetsChanged);
        }
    }
}
