//! Finds the consumers that a session has kept only to complete their deliveries, and that have
//! completed them.
//!
//! Invariant: the consumer of a subscription with QoS 0 is retired only while the client is
//! offline. A connected client gets the messages with QoS 1 and 2 only from that consumer.
//!
//! Such a consumer also collects later messages while its client is offline. To bound them, sweeps
//! retire the consumer of an [overdue](Presence::Overdue) client with its remaining deliveries.

use super::flow::parts;
use super::{ApiResponse, Consumer, Failure};
use crate::mqtt::api::{self, Request, code};
use crate::mqtt::names::MESSAGES;
use crate::mqtt::record::Record;
use std::collections::BTreeSet;

/// Where the client of a session is.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Presence {
    #[default]
    Connected,
    Offline,
    /// Two consecutive sweeps have found the client offline, with no connection between them.
    Overdue,
}

/// Whether the record names consumers that are kept only to complete their deliveries.
pub(super) fn has_candidates(record: &Record) -> bool {
    !record.ending.is_empty()
        || !record.mqtt5.lowered.is_empty()
        || lowered(record).next().is_some()
}

/// Returns the consumers of the session's own subscriptions with QoS 0.
fn lowered(record: &Record) -> impl Iterator<Item = Consumer> {
    let filters = record.subs.iter().filter(|(_, qos)| **qos == 0);
    let sids = filters.flat_map(|(filter, _)| parts(filter));
    sids.filter_map(|(sid, _)| record.cons.get(&sid).map(Consumer::of))
}

struct Candidate {
    consumer: Consumer,
    /// The last stream sequence to deliver, if the subscription has ended.
    last: Option<u64>,
    is_done: bool,
}

/// The lookups of one job.
#[derive(Default)]
pub(super) struct Retirement {
    candidates: Vec<Candidate>,
    presence: Presence,
}

impl Retirement {
    /// Returns the numbered requests for the record's candidates. The consumers of ended
    /// subscriptions that are named in `forced` are retired without a request.
    pub(super) fn begin(
        &mut self,
        record: &Record,
        forced: &[String],
        presence: Presence,
    ) -> Vec<(usize, Request)> {
        self.presence = presence;
        let forced: BTreeSet<&String> = forced.iter().collect();
        for ending in &record.ending {
            let consumer = Consumer::of(&ending.config);
            let is_done = forced.contains(&consumer.name);
            self.candidates.push(Candidate { consumer, last: Some(ending.last), is_done });
        }
        if presence != Presence::Connected {
            for consumer in lowered(record) {
                self.candidates.push(Candidate { consumer, last: None, is_done: false });
            }
        }

        let open = self.candidates.iter().enumerate().filter(|(_, it)| !it.is_done);
        open.map(|(at, it)| (at, api::consumer_info(MESSAGES, &it.consumer.name))).collect()
    }

    /// Handles the response to request number `at`.
    pub(super) fn replied(&mut self, at: usize, response: Result<ApiResponse, Failure>) {
        let Some(candidate) = self.candidates.get_mut(at) else { return };
        candidate.is_done = match response {
            Ok(info) => {
                let floor = info.ack_floor.map_or(0, |floor| floor.stream_seq);
                candidate.last.is_some_and(|last| floor >= last)
                    || (info.num_pending == 0 && info.num_ack_pending == 0)
                    || (info.num_pending > 0 && self.presence == Presence::Overdue)
            }
            Err(failure) => failure.is(code::CONSUMER_NOT_FOUND),
        };
    }

    /// Removes the retired consumers from the record. Returns whether there are any.
    pub(super) fn remove_from(&mut self, record: &mut Record) -> bool {
        self.candidates.retain(|it| it.is_done);
        let names: BTreeSet<&String> = self.candidates.iter().map(|it| &it.consumer.name).collect();
        record.ending.retain(|it| !names.contains(&it.config.durable_name));
        record.cons.retain(|_, it| !names.contains(&it.durable_name));
        // The sweep lets a share's consumers expire once no record names them.
        let leaves_shares = self.presence == Presence::Overdue && !record.mqtt5.lowered.is_empty();
        if leaves_shares {
            record.mqtt5.lowered.clear();
        }
        leaves_shares || !names.is_empty()
    }

    /// Takes the consumers that [`Retirement::remove_from`] has removed.
    pub(super) fn take_retired(&mut self) -> Vec<Consumer> {
        self.candidates.drain(..).map(|it| it.consumer).collect()
    }
}
