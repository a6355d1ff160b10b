//! Consumers that have passed their inactive threshold, and that only the meta leader can delete.
//!
//! Invariant: the request is repeated until the consumer or its assignment is gone.

use crate::meta::assignment::ConsumerAssignment;
use crate::meta::op::Op;
use crate::raft::Time;
use crate::shard::ClusterContext;
use jetstream::shard::{ConsumerId, StreamKey};
use std::collections::BTreeMap;

/// When to ask again for a consumer to be deleted.
const RETRY_INTERVAL: Time = Time::from_secs(30);

/// When to request each deletion again.
#[derive(Default)]
pub(crate) struct InactiveConsumers {
    due: BTreeMap<ConsumerId, Time>,
}

impl InactiveConsumers {
    /// Asks the meta leader to delete an inactive consumer.
    pub fn delete(&mut self, id: ConsumerId, cx: &mut ClusterContext<'_>) {
        self.due.remove(&id);
        let Some((entry, consumer)) = cx.engine.entry(id).zip(cx.engine.consumer(id)) else {
            return;
        };
        let (StreamKey { account, name: stream }, name) = (entry.key(), consumer.name().to_owned());
        let found = cx.meta.assignments().consumer(&account, &stream, &name);
        let Some(assignment) = found.map(|found| (**found).clone()) else { return };
        let op = Op::RemoveConsumer(ConsumerAssignment { reply: String::new(), ..assignment });
        cx.forward_proposal(op);
        // A change of meta leader may lose the proposal, so retry later.
        self.due.insert(id, cx.time + RETRY_INTERVAL);
    }

    /// Repeats the requests that are due.
    pub fn tick(&mut self, cx: &mut ClusterContext<'_>) {
        let due = self.due.iter().filter(|(_, at)| **at <= cx.time);
        let due: Vec<ConsumerId> = due.map(|(id, _)| *id).collect();
        due.into_iter().for_each(|id| self.delete(id, cx));
    }

    pub fn deadline(&self) -> Option<Time> {
        self.due.values().min().copied()
    }
}
