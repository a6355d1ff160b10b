//! Changes of peers beside servers that claim version 2.14 (spec 10a §12). `tests/replication/mixed.rs` runs the
//! same with real Go servers.

use super::features::{back_up, restore};
use super::net::Net;
use super::script::{SECOND, error_code, numbers, text};
use crate::meta::assignment::{ConsumerAssignment, Proposed};
use crate::meta::convergence::{Asset, Reconcile};
use crate::meta::group::{Desired, Group};
use crate::meta::nodes::peer_id;
use crate::meta::op::Op;
use crate::raft::types::PeerId;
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

/// The consumer arrived first, took the empty replica for a stream that had lost its messages, and started again.
#[test]
fn a_consumer_that_moves_ahead_of_its_single_replica_keeps_its_position() {
    let mut net = filled(1);
    let before = hosts(&net);
    claim_old_version(&mut net, &[0, 1, 2]);
    net.drop_messages(".S-R1F-", None);
    let config = json!({ "name": "S", "subjects": ["s.>"], "placement": { "cluster": "C" } });
    net.ask(0, "$JS.API.STREAM.UPDATE.S", &config.to_string());
    net.seconds(10);
    assert_ne!(net.hosts("S.c"), before, "the consumer has moved");
    assert_eq!(net.hosts("S.c").len(), 1);
    net.drop_nothing();
    assert_nothing_is_lost(&mut net);
}

/// A meta leader of version 2.14 does not mark the new peer of a move as one that joins. When the first request for
/// votes was lost, that peer was elected, and the stream and its consumer went on without their data.
#[test]
fn the_empty_peer_of_a_move_by_an_old_meta_leader_is_not_elected() {
    let mut net = filled(1);
    let from = hosts(&net)[0];
    let to = (from + 1) % 3;
    claim_old_version(&mut net, &[0, 1, 2]);
    let peers: Vec<_> = [from, to].iter().map(|n| peer_id(&format!("s{n}"))).collect();
    let moving = |group: &Group| Group { peers: peers.clone(), preferred: None, ..group.clone() };
    let stream = net.assignment("S");
    let consumer = (**net.assignments().consumer("A", "S", "c").expect("a consumer")).clone();
    for group in [&stream.group.name, &consumer.group.name] {
        net.drop_messages(&format!("$NRG.V.{group}"), Some(to));
    }
    net.propose_to_meta(&Op::UpdateStream(stream.with_group(moving(&stream.group))));
    let group = moving(&consumer.group);
    net.propose_to_meta(&Op::AssignConsumer(ConsumerAssignment { group, ..consumer }));
    net.seconds(60);
    net.drop_nothing();
    assert_nothing_is_lost(&mut net);
    assert_eq!(hosts(&net), [to]);
}

/// A Go leader of version 2.15 has the change of its stream turned into a desired state. The consumer's leader then
/// waited for a desired state of its own, which it never gets beside an old peer.
#[test]
fn a_consumer_follows_a_stream_whose_leader_has_asked_for_a_desired_state() {
    let mut net = filled(3);
    let old = (net.leader_of("S") + 1) % 3;
    claim_old_version(&mut net, &[old]);
    let config = json!({ "name": "S", "subjects": ["s.>"], "num_replicas": 2 });
    let meta_leader = net.meta_leader().expect("a meta leader");
    net.publish(meta_leader, "$JS.API.STREAM.UPDATE.S", "reply", "", &config.to_string());
    net.run_for(std::time::Duration::ZERO);
    let stream = Asset { account: "A".to_owned(), stream: "S".to_owned(), consumer: None };
    let request = Reconcile { term: 1, ..Reconcile::default() }.encode(&stream);
    net.publish_as_system(old, "$SYS.JSC.STREAM.ASSIGNMENT.RECONCILE", "", &request);
    net.run_for(std::time::Duration::from_millis(1));
    assert!(net.assignment("S").group.desired.is_some());
    assert_nothing_is_lost(&mut net);
    assert_eq!(net.hosts("S.c"), hosts(&net));
    assert!(!hosts(&net).contains(&old));
}

/// Such a move needs further assignments, and each makes version 2.14 stop replicating.
#[test]
fn a_single_replica_does_not_move_between_go_servers_of_both_versions() {
    let mut net = filled(1);
    let host = hosts(&net)[0];
    net.make_meta_leader((host + 1) % 3);
    claim_old_version(&mut net, &[(host + 1) % 3, (host + 2) % 3]);
    // Only servers of this kind listen there.
    net.without_subscriptions("$JSC.STORED.", |net| {
        let refusal = net.try_update("S", json!({ "placement": { "cluster": "C" } }));
        assert_eq!(error_code(&refusal), 10069, "{refusal}");
        let request = json!({ "peer": format!("s{host}") });
        assert_eq!(error_code(&net.call("STREAM.PEER.EVACUATE.S", request.clone())), 10069);
        net.call_as_system("SERVER.EVACUATE", request);
    });
    assert_nothing_is_lost(&mut net);
    assert_eq!(hosts(&net), [host]);
}

/// The request reached a new Go leader before its subscription, and the next one came after it had handed over.
#[test]
fn a_catch_up_starts_as_soon_as_the_leader_listens() {
    for seconds in [4, 5] {
        let mut net = filled(3);
        let behind = (net.leader_of("S") + 1) % 3;
        net.take_down(behind);
        net.fill(10..20);
        net.discard_log(Some("S"));
        let is_complete = |net: &Net| net.log().contains("Catchup for stream 'A > S' complete");
        net.without_subscriptions("$JSC.SYNC.", |net| {
            net.start(behind);
            net.seconds(seconds);
        });
        assert!(!is_complete(&net));
        net.run_for(std::time::Duration::from_millis(300));
        assert!(is_complete(&net), "{}", net.log());
    }
}

/// Assigns the consumer `c` of a stream with ten messages as a Go server does: with its state in the assignment.
fn assigned_with_state(replicas: usize, state: impl Fn(&Net) -> Value) -> Net {
    let mut net = Net::with_stream(json!({ "num_replicas": replicas }));
    net.add_consumer(json!({ "ack_wait": 5 * SECOND }));
    net.fill(0..10);
    let assignment = (**net.assignments().consumer("A", "S", "c").expect("a consumer")).clone();
    net.api(0, "CONSUMER.DELETE.S.c", "");
    net.seconds(1);
    let state = Some(state(&net).to_string().as_bytes().into());
    net.propose_to_meta(&Op::AssignConsumer(ConsumerAssignment { state, ..assignment }));
    net
}

/// The state was ignored, so a consumer that a Go server had restored started again when this server came to lead it.
#[test]
fn a_consumer_that_a_go_server_has_restored_starts_with_the_state_in_its_assignment() {
    for (replicas, restarts) in [(1, false), (1, true), (3, false), (3, true)] {
        let mut net = assigned_with_state(replicas, |net| {
            json!({
                "delivered": { "consumer_seq": 5, "stream_seq": 5 },
                "ack_floor": { "consumer_seq": 3, "stream_seq": 3 },
                "pending": { "4": { "Sequence": 4, "Timestamp": net.now.nanos() } },
            })
        });
        if restarts {
            // The consumer has no leader yet, and the meta snapshot has no states.
            net.drop_messages(".C-R3F-", None);
            net.seconds(1);
            net.compact_logs();
            net.restart_all(true);
            net.drop_nothing();
        }
        net.seconds(15);
        assert_eq!(net.consume("c", 10), ["3", "5", "6", "7", "8", "9"], "{replicas} {restarts}");
    }
}

/// Version 2.14 hands a consumer to another server without its pending messages when a stream scales down.
#[test]
fn messages_above_the_ack_floor_come_again_if_the_assigned_state_lacks_the_pending_ones() {
    let mut net = assigned_with_state(1, |_| {
        json!({
            "delivered": { "consumer_seq": 6, "stream_seq": 6 },
            "ack_floor": { "consumer_seq": 4, "stream_seq": 4 },
        })
    });
    assert_nothing_is_lost(&mut net);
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
    assert!(net.assignment("S").group.scale_up, "Go peers would elect one of themselves meanwhile");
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

fn peer(server: usize) -> PeerId {
    peer_id(&format!("s{server}"))
}

/// The group with a desired state on these servers, as a Go meta leader of version 2.15 begins a change.
fn desiring(group: &Group, servers: &[usize], replicas: usize) -> Group {
    let desired = Desired {
        id: "begun".to_owned(),
        peers: servers.iter().copied().map(peer).collect(),
        cluster: "C".to_owned(),
        scale_down: servers.len() > replicas,
        ..Desired::default()
    };
    Group { desired: Some(Box::new(desired)), preferred: None, ..group.clone() }
}

fn begin_stream_change(net: &mut Net, servers: &[usize], replicas: usize) {
    let old = net.assignment("S");
    let mut config = old.stream.config.clone();
    config.num_replicas = replicas as i64;
    let mut new = old.with_group(desiring(&old.group, servers, replicas));
    new.stream = Proposed::new(config);
    net.propose_to_meta(&Op::UpdateStream(new));
}

/// Answers `RAFTZ` for ten seconds in the name of an old server, which says of every group that it is in `state`.
fn answer_raftz(net: &mut Net, server: usize, state: &str) {
    let requests = net.subscribe_as_system(server, &format!("$SYS.REQ.SERVER.ID{server}.RAFTZ"));
    for _ in 0..40 {
        net.run_for(std::time::Duration::from_millis(250));
        for request in net.take(requests) {
            let body: Value = serde_json::from_slice(&request.payload).expect("JSON");
            let group = json!({ "id": peer(server).to_string(), "state": state, "applied": 9, "pindex": 9 });
            let answer =
                json!({ "data": { "A": { body["group"].as_str().expect("a name"): group } } });
            net.publish_as_system(server, &text(&request.reply), "", answer.to_string().as_bytes());
        }
    }
    net.unsubscribe(requests);
}

/// Such changes stayed unfinished, also after this server had become the meta leader.
#[test]
fn a_desired_state_that_an_old_leader_ignores_is_rewritten() {
    for (before, after, moves) in
        [(3, 5, false), (3, 2, false), (3, 3, true), (1, 3, false), (1, 1, true)]
    {
        let mut net = Net::new(6);
        net.add_stream(json!({ "num_replicas": before }));
        net.add_consumer(json!({}));
        net.fill(0..10);
        assert_eq!(net.consume("c", 4), numbers(0..4));
        let (leader, present) = (net.leader_of("S"), hosts(&net));
        claim_old_version(&mut net, &[leader]);
        // An old leader never asks for the next step.
        net.drop_messages(".RECONCILE", None);
        let others = (0..6).filter(|server| !present.contains(server));
        let kept = present.iter().copied().filter(|_| !moves);
        let target: Vec<usize> = kept.chain(others).take(after.max(before)).collect();
        begin_stream_change(&mut net, &target, after);
        net.seconds(1);
        let successor = (net.meta_leader().expect("a meta leader") + 1) % 6;
        net.make_meta_leader(successor);
        let stream = net.assignment("S").group;
        let consumer = &net.assignments().consumer("A", "S", "c").expect("a consumer").group;
        assert!(consumer.peers.iter().all(|peer| stream.has(*peer)), "they would refuse it");
        answer_raftz(&mut net, leader, "FOLLOWER");
        assert_eq!(net.assignment("S").group.desired.is_some(), before > 1);
        answer_raftz(&mut net, leader, "LEADER");
        assert_nothing_is_lost(&mut net);
        let hosts = hosts(&net);
        assert!(
            hosts.len() == after && hosts.iter().all(|host| target.contains(host)),
            "{hosts:?}"
        );
        assert_eq!(net.hosts("S.c"), hosts);
    }
}

#[test]
fn a_consumers_desired_state_that_an_old_leader_ignores_is_rewritten() {
    let mut net = filled(3);
    let leader = net.consumer_leader();
    claim_old_version(&mut net, &[leader]);
    net.drop_messages(".RECONCILE", None);
    let mut consumer = (**net.assignments().consumer("A", "S", "c").expect("a consumer")).clone();
    let mut config = consumer.consumer.config.clone();
    config.num_replicas = 1;
    consumer.consumer = Proposed::new(config);
    consumer.group = desiring(&consumer.group, &[0, 1, 2], 1);
    net.propose_to_meta(&Op::AssignConsumer(consumer));
    answer_raftz(&mut net, leader, "LEADER");
    assert_nothing_is_lost(&mut net);
    assert_eq!(net.hosts("S.c").len(), 1);
}

/// Version 2.14 has stopped replicating by then, so no other peer has all messages.
#[test]
fn a_stream_that_an_old_leader_was_told_to_scale_to_one_replica_stays_on_that_leader() {
    let mut net = filled(3);
    let leader = net.leader_of("S");
    claim_old_version(&mut net, &[leader]);
    net.drop_messages("STREAM.ASSIGNMENT.RECONCILE", None);
    begin_stream_change(&mut net, &[0, 1, 2], 1);
    // The consumer cannot arrive, and the stream's assignment has to stay as it is meanwhile.
    net.drop_messages(".C-R3F-", None);
    let begun = net.assignment("S").group;
    answer_raftz(&mut net, leader, "LEADER");
    assert_eq!(net.assignment("S").group, begun);
    net.drop_nothing();
    net.drop_messages("STREAM.ASSIGNMENT.RECONCILE", None);
    answer_raftz(&mut net, leader, "LEADER");
    assert_nothing_is_lost(&mut net);
    assert_eq!((hosts(&net), net.hosts("S.c")), (vec![leader], vec![leader]));
}

/// A leader of version 2.14 had handed over a moving stream and dropped the old peers from its RAFT group. Its
/// successor had them unassigned while the consumer still needed them.
#[test]
fn a_peer_beside_an_old_one_is_not_unassigned_while_it_hosts_a_consumer() {
    let mut net = filled(3);
    let leader = net.leader_of("S");
    let (stays, old) = ([leader, (leader + 1) % 3], (leader + 2) % 3);
    claim_old_version(&mut net, &[old]);
    net.drop_messages(".C-R3F-", None);
    begin_stream_change(&mut net, &stays, 2);
    net.seconds(1);
    let desired = net.assignment("S").group.desired.expect("the consumer holds it up");
    let meta_peers = Some(stays.map(peer).to_vec());
    let request =
        Reconcile { id: desired.id, term: desired.term, meta_peers, ..Reconcile::default() };
    let stream = Asset { account: "A".to_owned(), stream: "S".to_owned(), consumer: None };
    net.publish_as_system(
        leader,
        "$SYS.JSC.STREAM.ASSIGNMENT.RECONCILE",
        "",
        &request.encode(&stream),
    );
    net.seconds(1);
    assert_eq!(net.hosts("S.c"), [0, 1, 2]);
    net.drop_nothing();
    assert_nothing_is_lost(&mut net);
    assert!(!hosts(&net).contains(&old));
}
