//! Changes of peers beside servers that claim version 2.14 (spec 10a §12). `tests/replication/mixed.rs` runs the
//! same with real Go servers.

use super::features::{back_up, restore};
use super::net::Net;
use super::script::{error_code, numbers};
use serde_json::{Value, json};
use std::io::Read;

/// The stream has ten messages, of which its consumer has acknowledged four.
fn filled(replicas: usize) -> Net {
    let mut net = Net::with_stream(json!({ "num_replicas": replicas }));
    net.add_consumer(json!({}));
    net.fill(0..10);
    assert_eq!(net.consume("c", 4), numbers(0..4));
    net
}

fn claim_old_version(net: &mut Net, servers: &[usize]) {
    net.old_servers = servers.to_vec();
    net.seconds(11);
}

fn scale(net: &mut Net, replicas: usize) -> Value {
    let config = json!({ "name": "S", "subjects": ["s.>"], "num_replicas": replicas });
    let answer = net.ask(0, "$JS.API.STREAM.UPDATE.S", &config.to_string());
    answer.unwrap_or_else(|| panic!("no answer\n{}", net.log()))
}

fn hosts(net: &Net) -> Vec<usize> {
    (0..net.servers()).filter(|n| net.running(*n).hosted("A", "S").is_some()).collect()
}

#[track_caller]
fn assert_nothing_is_lost(net: &mut Net) {
    net.seconds(20);
    assert_eq!(net.api(0, "STREAM.INFO.S", "")["cluster"]["desired"], Value::Null, "{}", net.log());
    net.fill(10..11);
    assert_eq!(net.content("S"), numbers(0..11));
    assert_eq!(net.consume("c", 10), numbers(4..11));
}

#[test]
fn an_old_peer_leaves_first_when_a_stream_scales_to_one_replica() {
    for place in 0..2 {
        let mut net = filled(3);
        let old = (net.leader_of("S") + place) % 3;
        claim_old_version(&mut net, &[old]);
        assert_eq!(scale(&mut net, 1)["config"]["num_replicas"], 1);
        assert!(!hosts(&net).contains(&old), "it would stop replicating");
        assert_nothing_is_lost(&mut net);
    }
}

#[test]
fn a_stream_with_a_quorum_of_old_peers_scales_to_one_replica_by_way_of_two() {
    let mut net = filled(3);
    let new = (net.leader_of("S") + 1) % 3;
    claim_old_version(&mut net, &[(new + 1) % 3, (new + 2) % 3]);
    assert_eq!(error_code(&scale(&mut net, 1)), 10069);
    assert_eq!(error_code(&scale(&mut net, 2)), 0);
    net.seconds(10);
    net.ask(0, "$JS.API.STREAM.UPDATE.S", r#"{"name":"S","subjects":["s.>"],"num_replicas":1}"#);
    assert_nothing_is_lost(&mut net);
    assert_eq!(hosts(&net), [new]);
}

#[test]
fn a_stream_does_not_scale_to_one_replica_while_only_an_old_peer_has_a_consumer() {
    let mut net = filled(3);
    let single = json!({ "name": "one", "durable_name": "one", "num_replicas": 1 });
    let host = net.add_consumer(single)["cluster"]["leader"].clone();
    let old = (0..3).find(|n| host == format!("s{n}")).expect("a server");
    claim_old_version(&mut net, &[old]);
    let refusal = scale(&mut net, 1)["error"]["description"].to_string();
    assert!(refusal.contains(r#"consumer \"one\""#), "{refusal}");
    assert_nothing_is_lost(&mut net);
}

#[test]
fn a_single_replica_moves_between_old_servers() {
    let mut net = filled(1);
    let before = hosts(&net);
    claim_old_version(&mut net, &[0, 1, 2]);
    let config = json!({ "name": "S", "subjects": ["s.>"], "placement": { "cluster": "C" } });
    net.api(0, "STREAM.UPDATE.S", &config.to_string());
    assert_nothing_is_lost(&mut net);
    assert_ne!(hosts(&net), before);
}

/// A restore on a server of version 2.14 failed for the newer format, and tar backups lacked replicated consumers.
#[test]
fn a_backup_beside_old_servers_is_a_tar_file_with_its_consumers_and_is_restored_on_a_new_one() {
    let mut net = filled(3);
    claim_old_version(&mut net, &[0, 1]);
    let (backup, chunks) = back_up(&mut net);
    let mut archive = Vec::new();
    minlz::Reader::new(&chunks.concat()[..]).read_to_end(&mut archive).expect("S2");
    assert_eq!(&archive[257..262], b"ustar");
    net.api(0, "STREAM.DELETE.S", "");
    assert_eq!(restore(&mut net, &backup["config"], &chunks)["state"]["messages"], 10);
    net.seconds(3);
    assert_eq!(net.leader_of("S"), 2);
    assert_nothing_is_lost(&mut net);
}

/// The final assignment came while the old peers were still members. They deleted their logs, and the three that
/// were left of six never had a quorum again.
#[test]
fn a_stream_that_moves_off_all_its_peers_keeps_its_quorum() {
    let mut net = Net::new(6);
    net.add_stream(json!({}));
    net.add_consumer(json!({}));
    net.fill(0..10);
    assert_eq!(net.consume("c", 4), numbers(0..4));
    let before = hosts(&net);
    claim_old_version(&mut net, &[0, 1, 2, 3, 4, 5]);
    let config = json!({ "name": "S", "subjects": ["s.>"], "num_replicas": 3, "placement": { "cluster": "C" } });
    net.api(0, "STREAM.UPDATE.S", &config.to_string());
    assert_nothing_is_lost(&mut net);
    assert!(hosts(&net).iter().all(|host| !before.contains(host)), "{before:?}");
}
