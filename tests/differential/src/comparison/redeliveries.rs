//! The messages that wait for redelivery. No reply lists them, so they are traced through the steps.

use super::context::{consumer_of, deliveries, number};
use super::{Context, Mismatch};
use crate::programs::{Action, Step};
use serde_json::Value;
use std::collections::BTreeSet;

impl Context<'_> {
    /// Returns the stream sequences that were due for redelivery on the left side at a matching
    /// earlier step, and were neither delivered nor abandoned before this step. Some may have been
    /// acknowledged.
    pub(super) fn still_due_since(
        &self,
        consumer: &str,
        is_such: fn(&Step, &Value) -> bool,
    ) -> BTreeSet<u64> {
        let [mut pending, mut due, mut found] = [const { BTreeSet::new() }; 3];
        for (step, seen) in self.earlier.iter().zip(self.history) {
            due.extend(advised(seen, "MSG_NAKED", consumer));
            for sequence in delivered(seen, consumer) {
                pending.insert(sequence);
                due.remove(&sequence);
            }
            if outlasts_ack_wait(step, seen, consumer) {
                due.extend(pending.iter().copied());
            }

            for kind in ["MAX_DELIVERIES", "MSG_TERMINATED"] {
                let ended = advised(seen, kind, consumer);
                pending.retain(|it| !ended.contains(it));
            }
            if seen["state"][consumer]["num_ack_pending"].as_u64().is_none_or(|it| it == 0) {
                pending.clear();
            }

            due.retain(|it| pending.contains(it));
            found.retain(|it| due.contains(it));
            if is_such(step, seen) {
                found.extend(due.iter().copied());
            }
        }
        found
    }

    /// Returns whether a mismatch follows from only the left side having `due` in its queue.
    pub(super) fn shows_redelivery_of(
        &self,
        at: &Mismatch,
        consumer: &str,
        due: &BTreeSet<u64>,
    ) -> bool {
        let sides = [self.left, self.right];
        if at.asset() == format!("ADVISORY.CONSUMER.MAX_DELIVERIES.{consumer}") {
            // A consumer gives up on a message in its redelivery queue at the next pull request,
            // but on any other message when its ack wait ends. So the advisories can differ.
            let [ours, theirs] = sides.map(|it| advised(it, "MAX_DELIVERIES", consumer));
            return ours.symmetric_difference(&theirs).any(|it| due.contains(it));
        }
        if at.path.ends_with("reply_to/stream_seq") {
            let ours = self.holder_of(at, "/stream_seq");
            return consumer_of(ours) == consumer
                && number(&ours["stream_seq"]).is_some_and(|it| due.contains(&it));
        }
        if at.asset() != consumer || !(at.has("num_waiting") || at.has("delivered/consumer_seq")) {
            return false;
        }

        let [ours, theirs] = sides.map(|it| delivered(it, consumer));
        let is_too_large =
            !due.is_empty() && ends_any_pull_by_size(self.left) && !at.is_left_ahead();
        is_too_large || ours.difference(&theirs).any(|it| due.contains(it))
    }
}

/// Returns whether a new or a waiting pull request ended at a message that was too large for it.
pub(super) fn ends_any_pull_by_size(seen: &Value) -> bool {
    ["reply", "messages"].iter().any(|part| seen[part].to_string().contains("Exceeds MaxBytes"))
}

/// Returns whether a step gives a consumer an ack wait that ends within the step.
fn outlasts_ack_wait(step: &Step, seen: &Value, consumer: &str) -> bool {
    let nanos = seen["reply"][0]["body"]["config"]["ack_wait"].as_u64();
    matches!(&step.action, Action::Consumer { on, .. } if on == consumer)
        && nanos.is_some_and(|it| it / 1_000_000 < step.wait_ms)
}

/// Returns the stream sequences that a consumer has delivered in a step.
fn delivered(seen: &Value, consumer: &str) -> BTreeSet<u64> {
    let own = deliveries(seen).filter(|it| consumer_of(it) == consumer);
    own.filter_map(|it| number(&it["stream_seq"])).collect()
}

/// Returns the stream sequences in a step's advisories of one kind.
fn advised(seen: &Value, kind: &str, consumer: &str) -> BTreeSet<u64> {
    let list = seen["events"][format!("ADVISORY.CONSUMER.{kind}.{consumer}")].as_array();
    list.into_iter().flatten().filter_map(|it| it["stream_seq"].as_u64()).collect()
}
