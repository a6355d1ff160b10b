//! The mirrors and sources for which the leader of an interest stream keeps every message.
//!
//! A copy of a stream with limits retention has a direct consumer, which exists only on the leader.
//! After a change to interest retention, that consumer holds the copy's messages until the copy has
//! requested a durable consumer. A later leader does not have the direct consumer. So each leader
//! lists the copies in the stream's log ([`EpochRecord::copies`]), and its successor waits for them.
//!
//! Invariant: a copy stays listed while it has any consumer. A successor may get the stream's
//! entries before the assignment of the durable consumer, and must still wait then.
//!
//! [`EpochRecord::copies`]: jetstream_store::epochs::EpochRecord::copies

use crate::Stream;
use jetstream_api::config::{ConsumerConfig, RetentionPolicy};
use jetstream_api::consumer::config::COPY_RETURN_TIMEOUT;
use jetstream_util::time::Instant;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The maximum number of listed copies. Every change proposes the whole list.
const MAX_LISTED: usize = 1_024;
/// How long the new leader of a stream with limits retention waits for a copy. Such a stream promises
/// an absent copy nothing, and the copy may have been deleted. This covers the missed heartbeats by
/// which a copy notices the election.
const LIMITS_RETURN_TIMEOUT: Duration = Duration::from_secs(30);

/// The copies of one stream. Empty unless a copy has or had a consumer.
#[derive(Debug, Default)]
pub(crate) struct Copies(Option<Box<CopyTable>>);

#[derive(Debug, Default)]
struct CopyTable {
    /// The consumers that each copy has on this server.
    connected: BTreeMap<String, Consumers>,
    /// The listed copies that have had no consumer since this server's election.
    absent: BTreeSet<String>,
    absent_until: Instant,
    /// When a consumer was added or removed, if the list has not been reviewed since.
    changed_at: Option<Instant>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Consumers {
    direct: u32,
    durable: u32,
}

impl Consumers {
    fn count_of(&mut self, config: &ConsumerConfig) -> &mut u32 {
        if config.direct { &mut self.direct } else { &mut self.durable }
    }
}

impl Copies {
    /// Whether a listed copy has no consumer that holds its messages.
    pub(super) fn awaits_any(&self) -> bool {
        self.0.as_ref().is_some_and(|table| !table.absent.is_empty())
    }

    /// Returns when [`Stream::review_copies`] is due.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let table = self.0.as_ref()?;
        table.changed_at.or((!table.absent.is_empty()).then_some(table.absent_until))
    }

    /// Makes a new leader wait for the `listed` copies.
    pub(crate) fn await_listed(
        &mut self,
        listed: &BTreeSet<String>,
        retention: RetentionPolicy,
        now: Instant,
    ) {
        if listed.is_empty() && self.0.is_none() {
            return;
        }
        let table = self.0.get_or_insert_default();
        table.absent = listed.iter().take(MAX_LISTED).cloned().collect();
        table.absent_until = now.saturating_add(match retention {
            RetentionPolicy::Limits => LIMITS_RETURN_TIMEOUT,
            _ => COPY_RETURN_TIMEOUT,
        });
        table.changed_at = Some(now);
    }

    /// Ends the wait, because this server no longer leads.
    pub(crate) fn stop_waiting(&mut self) {
        if let Some(table) = &mut self.0 {
            table.absent.clear();
        }
    }

    /// Stops waiting for the copies that have returned or timed out, and returns the list that
    /// replaces `listed`.
    fn review(&mut self, listed: &BTreeSet<String>, now: Instant) -> BTreeSet<String> {
        let Some(table) = self.0.as_deref_mut() else { return BTreeSet::new() };
        let CopyTable { connected, absent, absent_until, changed_at } = table;
        *changed_at = None;
        absent.retain(|name| now < *absent_until && !connected.contains_key(name));

        let needs_listing = |(name, consumers): &(&String, &Consumers)| {
            consumers.direct > 0 || listed.contains(*name)
        };
        let present = connected.iter().filter(needs_listing).map(|(name, _)| name);
        absent.iter().chain(present).take(MAX_LISTED).cloned().collect()
    }
}

impl Stream {
    /// Records a consumer that has been added on this server, if it belongs to a mirror or source.
    /// Returns whether the stream's deadline may have changed.
    pub fn copy_connected(&mut self, consumer: &ConsumerConfig, now: Instant) -> bool {
        let Some(name) = consumer.copy_name() else { return false };
        let is_replicated = self.is_replicated();
        let table = self.copies.0.get_or_insert_default();
        *table.connected.entry(name.to_owned()).or_default().count_of(consumer) += 1;
        table.changed_at = is_replicated.then_some(now);
        is_replicated
    }

    /// Like [`Stream::copy_connected`], for a consumer that has been deleted.
    pub fn copy_disconnected(&mut self, consumer: &ConsumerConfig, now: Instant) -> bool {
        let is_replicated = self.is_replicated();
        let Some((name, table)) = consumer.copy_name().zip(self.copies.0.as_mut()) else {
            return false;
        };
        let Some(consumers) = table.connected.get_mut(name) else { return false };
        let count = consumers.count_of(consumer);
        *count = count.saturating_sub(1);
        if *consumers == Consumers::default() {
            table.connected.remove(name);
        }
        table.changed_at = is_replicated.then_some(now);
        is_replicated
    }

    /// Makes a leader bring the list of copies up to date, and release the messages that it has kept
    /// only for absent copies.
    pub(crate) fn review_copies(&mut self, now: Instant) {
        let kept_all = self.keeps_all();
        let listed = &self.epochs.record().copies;
        let wanted = self.copies.review(listed, now);
        if wanted != *listed && self.replication.leader().is_some() {
            self.epochs.set_copies(wanted, &self.config, &mut self.store);
            self.propose_record();
        }
        if kept_all && !self.keeps_all() {
            self.request_full_review();
        }
    }
}
