//! Finds the consumers that a session has kept only to complete their deliveries, and that have
//! completed them.
//!
//! Invariant: the consumer of a subscription with QoS 0 is retired only while the client is
//! offline. A connected client gets the messages with QoS 1 and 2 only from that consumer.

use super::flow::parts;
use super::{ApiResponse, Consumer, Failure};
use crate::mqtt::api::{self, Request, code};
use crate::mqtt::names::MESSAGES;
use crate::mqtt::record::Record;
use std::collections::BTreeSet;

struct Candidate {
    consumer: Consumer,
    /// The last stream sequence to deliver, if the subscription has ended.
    last: Option<u64>,
    is_done: bool,
}

/// The lookups of one job.
#[derive(Default)]
pub(super) struct Retirement(Vec<Candidate>);

impl Retirement {
    /// Returns the numbered requests for the record's candidates. The consumers of ended
    /// subscriptions that are named in `forced` are retired without a request.
    pub(super) fn begin(
        &mut self,
        record: &Record,
        forced: &[String],
        is_offline: bool,
    ) -> Vec<(usize, Request)> {
        let forced: BTreeSet<&String> = forced.iter().collect();
        for ending in &record.ending {
            let consumer = Consumer::of(&ending.config);
            let is_done = forced.contains(&consumer.name);
            self.0.push(Candidate { consumer, last: Some(ending.last), is_done });
        }
        let lowered = record.subs.iter().filter(|(_, qos)| is_offline && **qos == 0);
        for (sid, _) in lowered.flat_map(|(filter, _)| parts(filter)) {
            let consumer = record.cons.get(&sid).map(Consumer::of);
            self.0.extend(consumer.map(|consumer| Candidate {
                consumer,
                last: None,
                is_done: false,
            }));
        }

        let open = self.0.iter().enumerate().filter(|(_, it)| !it.is_done);
        open.map(|(at, it)| (at, api::consumer_info(MESSAGES, &it.consumer.name))).collect()
    }

    /// Handles the response to request number `at`.
    pub(super) fn replied(&mut self, at: usize, response: Result<ApiResponse, Failure>) {
        let Some(candidate) = self.0.get_mut(at) else { return };
        candidate.is_done = match response {
            Ok(info) => {
                let floor = info.ack_floor.map_or(0, |floor| floor.stream_seq);
                candidate.last.is_some_and(|last| floor >= last)
                    || (info.num_pending == 0 && info.num_ack_pending == 0)
            }
            Err(failure) => failure.is(code::CONSUMER_NOT_FOUND),
        };
    }

    /// Removes the retired consumers from the record. Returns whether there are any.
    pub(super) fn remove_from(&mut self, record: &mut Record) -> bool {
        self.0.retain(|it| it.is_done);
        let names: BTreeSet<&String> = self.0.iter().map(|it| &it.consumer.name).collect();
        record.ending.retain(|it| !names.contains(&it.config.durable_name));
        record.cons.retain(|_, it| !names.contains(&it.durable_name));
        !names.is_empty()
    }

    /// Takes the consumers that [`Retirement::remove_from`] has removed.
    pub(super) fn take_retired(&mut self) -> Vec<Consumer> {
        self.0.drain(..).map(|it| it.consumer).collect()
    }
}
