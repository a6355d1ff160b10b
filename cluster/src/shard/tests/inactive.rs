//! Consumers that have passed their inactive threshold, and that only the meta leader can delete.

use super::script::SECOND;
use super::test_cluster::TestCluster;

use serde_json::json;

#[test]
#[ignore = "long"]
fn every_kind_of_consumer_is_deleted_when_it_is_inactive() {
    for replicas in [1, 3] {
        let mut cluster =
            TestCluster::with_stream(json!({ "num_replicas": replicas, "retention": "interest" }));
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
#[ignore = "long"]
fn ephemeral_consumers_that_expired_without_a_meta_leader_are_deleted_later() {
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
#[ignore = "long"]
fn lost_inactivity_deletion_is_not_retried_once_the_consumer_is_active_again() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({ "deliver_subject": "to", "inactive_threshold": 3 * SECOND }));
    let host = (cluster.leading("") + 1) % 3;
    cluster.hand_over("S.c", host);
    cluster.drop_messages("$NRG.P._meta_", None);
    cluster.seconds(6);
    cluster.drop_nothing();
    let inbox = cluster.subscribe(0, "to");
    cluster.seconds(40);
    cluster.fill(0..1);
    assert_eq!(cluster.take(inbox).len(), 1);
}

#[test]
fn a_returning_server_does_not_delete_a_newer_consumer_of_the_same_name() {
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
