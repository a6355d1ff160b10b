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
    pub(crate) fn delete(&mut self, id: ConsumerId, cx: &mut ClusterContext<'_>) {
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
    pub(crate) fn tick(&mut self, cx: &mut ClusterContext<'_>) {
        let due = self.due.iter().filter(|(_, at)| **at <= cx.time);
        let due: Vec<ConsumerId> = due.map(|(id, _)| *id).collect();
        due.into_iter().for_each(|id| self.delete(id, cx));
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        self.due.values().min().copied()
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::script::SECOND;
    use crate::shard::tests::test_cluster::TestCluster;

    use serde_json::json;

    #[test]
    fn every_kind_of_consumer_goes_when_it_is_inactive() {
        for replicas in [1, 3] {
            let mut cluster = TestCluster::with_stream(
                json!({ "num_replicas": replicas, "retention": "interest" }),
            );
            cluster.add_durable("later", json!({}));
            let inbox = cluster.subscribe(0, "heard");
            for (name, is_durable, subject) in [
                ("a", false, ""),
                ("b", false, "nobody"),
                ("c", true, ""),
                ("d", true, "nobody"),
                ("later", true, ""),
                ("heard", false, "heard"),
            ] {
                let durable = if is_durable { name } else { "" };
                cluster.add_consumer(json!({ "name": name, "durable_name": durable, "deliver_subject": subject, "inactive_threshold": SECOND }));
            }
            (0..5).for_each(|n| cluster.fill(n..n + 1));
            assert_eq!(cluster.api(0, "CONSUMER.NAMES.S", "")["consumers"], json!(["heard"]));
            assert_eq!(cluster.take(inbox).len(), 5);
            cluster.unsubscribe(inbox);
            cluster.seconds(4);
            assert_eq!(cluster.api(0, "CONSUMER.NAMES.S", "")["total"], 0);
        }
    }

    #[test]
    fn ephemeral_consumers_go_that_expired_while_there_was_no_meta_leader() {
        let mut cluster = TestCluster::with_stream(json!({}));
        for n in 0..9 {
            cluster.add_consumer(
            json!({ "name": format!("e{n}"), "mem_storage": true, "inactive_threshold": SECOND }),
        );
        }
        (0..3).for_each(|server| cluster.stop(server));
        cluster.start(0);
        cluster.seconds(20);
        (1..3).for_each(|server| cluster.start(server));
        cluster.seconds(45);
        let list = cluster.api(0, "CONSUMER.LIST.S", "");
        assert!(list["consumers"] == json!([]) && list["missing"].is_null(), "{list}");
    }

    #[test]
    fn a_returning_server_does_not_delete_the_consumer_that_has_replaced_its_own() {
        let mut cluster = TestCluster::with_stream(json!({}));
        let config = |subject| json!({ "name": "e", "deliver_subject": subject, "mem_storage": true, "inactive_threshold": 2 * SECOND });
        cluster.add_consumer(config("old"));
        let host = cluster.leading("S.e");
        cluster.cut_off(host, true);
        cluster.seconds(20);
        let inbox = cluster.subscribe(cluster.any(), "new");
        cluster.api(cluster.any(), "CONSUMER.DELETE.S.e", "");
        cluster.add_consumer(config("new"));
        cluster.cut_off(host, false);
        cluster.seconds(70);
        cluster.fill(0..1);
        assert_eq!(cluster.take(inbox).len(), 1);
    }
}
