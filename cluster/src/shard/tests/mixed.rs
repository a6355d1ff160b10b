//! Changes of peers in clusters with servers that claim version 2.14.
//! `tests/jetstream_cluster/mixed.rs` runs the same cases with real Go servers.

use super::features::{back_up, restore};
use super::script::{SECOND, error_code, numbers};
use super::test_cluster::{Profile, TestCluster};
use crate::meta::assignment::{ConsumerAssignment, ProposedConfig};
use crate::meta::convergence::{Asset, ReconcileRequest};
use crate::meta::group::{DesiredState, Group};
use crate::meta::nodes::peer_id;
use crate::meta::op::Op;
use cluster_raft::types::PeerId;
use serde_json::{Value, json};
use std::io::Read;

/// The stream has ten messages, of which its consumer has acknowledged four.
pub(crate) fn filled(replicas: usize) -> TestCluster {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": replicas }));
    cluster.add_consumer(json!({}));
    cluster.fill(0..10);
    assert_eq!(cluster.consume("c", 4), numbers(0..4));
    cluster
}

pub(crate) fn claim_old_version(cluster: &mut TestCluster, servers: &[usize]) {
    cluster.old_servers = servers.to_vec();
    cluster.seconds(11);
}

fn scale(cluster: &mut TestCluster, replicas: usize) -> Value {
    let config = json!({ "name": "S", "subjects": ["s.>"], "num_replicas": replicas });
    let response = cluster.ask(0, "$JS.API.STREAM.UPDATE.S", &config.to_string());
    response.unwrap_or_else(|| panic!("no answer\n{}", cluster.log()))
}

pub(crate) fn hosts(cluster: &TestCluster) -> Vec<usize> {
    (0..cluster.servers())
        .filter(|n| cluster.running(*n).engine().hosted("A", "S").is_some())
        .collect()
}

#[track_caller]
pub(crate) fn assert_nothing_is_lost(cluster: &mut TestCluster) {
    cluster.seconds(20);
    assert_eq!(
        cluster.api(0, "STREAM.INFO.S", "")["cluster"]["desired"],
        Value::Null,
        "{}",
        cluster.log()
    );
    cluster.fill(10..11);
    assert_eq!(cluster.content("S"), numbers(0..11));
    assert_eq!(cluster.consume("c", 10), numbers(4..11));
}

#[test]
#[ignore = "long"]
fn scale_down_to_one_replica_drops_the_peer_with_an_old_version() {
    for place in 0..2 {
        let mut cluster = filled(3);
        let old = (cluster.leader_of("S") + place) % 3;
        claim_old_version(&mut cluster, &[old]);
        assert_eq!(scale(&mut cluster, 1)["config"]["num_replicas"], 1);
        assert!(!hosts(&cluster).contains(&old), "it would stop replicating");
        assert_nothing_is_lost(&mut cluster);
    }
}

#[test]
#[ignore = "long"]
fn stream_with_mostly_old_version_peers_must_scale_to_two_replicas_before_one() {
    let mut cluster = filled(3);
    let new = (cluster.leader_of("S") + 1) % 3;
    claim_old_version(&mut cluster, &[(new + 1) % 3, (new + 2) % 3]);
    assert_eq!(error_code(&scale(&mut cluster, 1)), 10069);
    assert_eq!(error_code(&scale(&mut cluster, 2)), 0);
    cluster.seconds(10);
    cluster.ask(
        0,
        "$JS.API.STREAM.UPDATE.S",
        r#"{"name":"S","subjects":["s.>"],"num_replicas":1}"#,
    );
    assert_nothing_is_lost(&mut cluster);
    assert_eq!(hosts(&cluster), [new]);
}

#[test]
#[ignore = "long"]
fn scale_down_to_one_replica_is_refused_if_only_an_old_version_peer_has_a_consumer() {
    let mut cluster = filled(3);
    let single = json!({ "name": "one", "durable_name": "one", "num_replicas": 1 });
    let host = cluster.add_consumer(single)["cluster"]["leader"].clone();
    let old = (0..3).find(|n| host == format!("s{n}")).expect("a server");
    claim_old_version(&mut cluster, &[old]);
    let refusal = scale(&mut cluster, 1)["error"]["description"].to_string();
    assert!(refusal.contains(r#"consumer \"one\""#), "{refusal}");
    assert_nothing_is_lost(&mut cluster);
}

#[test]
#[ignore = "long"]
fn a_single_replica_moves_between_old_servers() {
    let mut cluster = filled(1);
    let before = hosts(&cluster);
    claim_old_version(&mut cluster, &[0, 1, 2]);
    let config = json!({ "name": "S", "subjects": ["s.>"], "placement": { "cluster": "C" } });
    cluster.api(0, "STREAM.UPDATE.S", &config.to_string());
    assert_nothing_is_lost(&mut cluster);
    assert_ne!(hosts(&cluster), before);
}

/// Regression test: the consumer arrived first, mistook the empty replica for a stream that had
/// lost its messages, and started from the beginning.
#[test]
#[ignore = "long"]
fn consumer_keeps_its_position_when_it_moves_before_its_unreplicated_stream() {
    let mut cluster = filled(1);
    let before = hosts(&cluster);
    claim_old_version(&mut cluster, &[0, 1, 2]);
    cluster.drop_messages(".S-R1F-", None);
    let config = json!({ "name": "S", "subjects": ["s.>"], "placement": { "cluster": "C" } });
    cluster.ask(0, "$JS.API.STREAM.UPDATE.S", &config.to_string());
    cluster.seconds(10);
    assert_ne!(cluster.hosts("S.c"), before, "the consumer has moved");
    assert_eq!(cluster.hosts("S.c").len(), 1);
    cluster.drop_nothing();
    assert_nothing_is_lost(&mut cluster);
}

/// Regression test: a meta leader of version 2.14 does not mark the new peer of a move as joining.
/// When the first vote request was lost, that peer was elected, and the stream and its consumer
/// continued without their data.
#[test]
#[ignore = "long"]
fn empty_target_peer_of_a_legacy_move_is_not_elected_leader() {
    let mut cluster = filled(1);
    let from = hosts(&cluster)[0];
    let to = (from + 1) % 3;
    claim_old_version(&mut cluster, &[0, 1, 2]);
    let peers: Vec<_> = [from, to].iter().map(|n| peer_id(&format!("s{n}"))).collect();
    let moving = |group: &Group| Group { peers: peers.clone(), preferred: None, ..group.clone() };
    let stream = cluster.assignment("S");
    let consumer = (**cluster.assignments().consumer("A", "S", "c").expect("a consumer")).clone();
    for group in [&stream.group.name, &consumer.group.name] {
        cluster.drop_messages(&format!("$NRG.V.{group}"), Some(to));
    }
    cluster.propose_to_meta(&Op::UpdateStream(stream.with_group(moving(&stream.group))));
    let group = moving(&consumer.group);
    cluster.propose_to_meta(&Op::AssignConsumer(ConsumerAssignment { group, ..consumer }));
    cluster.seconds(60);
    cluster.drop_nothing();
    assert_nothing_is_lost(&mut cluster);
    assert_eq!(hosts(&cluster), [to]);
}

/// Regression test: a Go leader of version 2.15 asks for its stream's change to be turned into a
/// desired state. The consumer's leader then waited for a desired state of its own, which it never
/// gets while the stream has a 2.14 peer.
#[test]
#[ignore = "long"]
fn consumer_follows_a_legacy_scale_down_that_is_converted_to_a_desired_state() {
    let mut cluster = filled(3);
    let old = (cluster.leader_of("S") + 1) % 3;
    claim_old_version(&mut cluster, &[old]);
    let config = json!({ "name": "S", "subjects": ["s.>"], "num_replicas": 2 });
    let meta_leader = cluster.meta_leader().expect("a meta leader");
    cluster.publish(meta_leader, "$JS.API.STREAM.UPDATE.S", "reply", "", &config.to_string());
    cluster.run_for(std::time::Duration::ZERO);
    let stream = Asset { account: "A".to_owned(), stream: "S".to_owned(), consumer: None };
    let request = ReconcileRequest { term: 1, ..ReconcileRequest::default() }.encode(&stream);
    cluster.publish_as_system(old, "$SYS.JSC.STREAM.ASSIGNMENT.RECONCILE", "", &request);
    cluster.run_for(std::time::Duration::from_millis(1));
    assert!(cluster.assignment("S").group.desired.is_some());
    assert_nothing_is_lost(&mut cluster);
    assert_eq!(cluster.hosts("S.c"), hosts(&cluster));
    assert!(!hosts(&cluster).contains(&old));
}

#[test]
#[ignore = "long"]
fn a_stream_moves_to_a_go_server_once_that_server_reports_a_complete_replica() {
    let mut profiles = vec![Profile::default(); 3];
    profiles[2].is_like_go = true;
    let mut cluster = TestCluster::of(profiles, Default::default(), 1);
    cluster.add_stream(json!({ "num_replicas": 1, "placement": { "tags": ["s0"] } }));
    cluster.add_consumer(json!({}));
    cluster.fill(0..10);
    assert_eq!(cluster.consume("c", 4), numbers(0..4));

    let moved = cluster.try_update("S", json!({ "placement": { "tags": ["s2"] } }));
    assert_eq!(error_code(&moved), 0, "{moved}");
    assert_nothing_is_lost(&mut cluster);
    assert_eq!(hosts(&cluster), [2]);
}

/// The move is refused because it would need further assignments, and each assignment makes version
/// 2.14 stop replicating.
#[test]
#[ignore = "long"]
fn single_replica_cannot_move_from_a_current_go_server_to_an_old_go_server() {
    let mut cluster = filled(1);
    let host = hosts(&cluster)[0];
    cluster.make_meta_leader((host + 1) % 3);
    cluster.profiles[host].is_like_go = true;
    claim_old_version(&mut cluster, &[(host + 1) % 3, (host + 2) % 3]);
    let refusal = cluster.try_update("S", json!({ "placement": { "cluster": "C" } }));
    assert_eq!(error_code(&refusal), 10069, "{refusal}");
    let request = json!({ "peer": format!("s{host}") });
    assert_eq!(error_code(&cluster.call("STREAM.PEER.EVACUATE.S", request.clone())), 10069);
    cluster.call_as_system("SERVER.EVACUATE", request);
    assert_nothing_is_lost(&mut cluster);
    assert_eq!(hosts(&cluster), [host]);
}

/// Regression test: the request reached a new Go leader before that leader had subscribed, and the
/// next request came after it had transferred the leadership.
#[test]
#[ignore = "long"]
fn catch_up_starts_as_soon_as_the_leader_subscribes_to_sync_requests() {
    for seconds in [4, 5] {
        let mut cluster = filled(3);
        let behind = (cluster.leader_of("S") + 1) % 3;
        cluster.take_down(behind);
        cluster.fill(10..20);
        cluster.discard_log(Some("S"));
        let is_complete =
            |cluster: &TestCluster| cluster.log().contains("Catchup for stream 'A > S' complete");
        cluster.without_subscriptions("$JSC.SYNC.", |cluster| {
            cluster.start(behind);
            cluster.seconds(seconds);
        });
        assert!(!is_complete(&cluster));
        cluster.run_for(std::time::Duration::from_millis(300));
        assert!(is_complete(&cluster), "{}", cluster.log());
    }
}

/// Assigns the consumer `c` of a stream with ten messages as a Go server does: with its state in
/// the assignment.
fn assigned_with_state(replicas: usize, state: impl Fn(&TestCluster) -> Value) -> TestCluster {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": replicas }));
    cluster.add_consumer(json!({ "ack_wait": 5 * SECOND }));
    cluster.fill(0..10);
    let assignment = (**cluster.assignments().consumer("A", "S", "c").expect("a consumer")).clone();
    cluster.api(0, "CONSUMER.DELETE.S.c", "");
    cluster.seconds(1);
    let state = Some(state(&cluster).to_string().as_bytes().into());
    cluster.propose_to_meta(&Op::AssignConsumer(ConsumerAssignment { state, ..assignment }));
    cluster
}

/// Regression test: the state was ignored, so a consumer that a Go server had restored started from
/// the beginning when this server became its leader.
#[test]
#[ignore = "long"]
fn a_consumer_that_a_go_server_has_restored_starts_with_the_state_in_its_assignment() {
    for (replicas, restarts) in [(1, false), (1, true), (3, false), (3, true)] {
        let mut cluster = assigned_with_state(replicas, |cluster| {
            json!({
                "delivered": { "consumer_seq": 5, "stream_seq": 5 },
                "ack_floor": { "consumer_seq": 3, "stream_seq": 3 },
                "pending": { "4": { "Sequence": 4, "Timestamp": cluster.now.nanos() } },
            })
        });
        if restarts {
            // Restart before the consumer has elected a leader, and from a meta snapshot, which
            // omits the consumer states in assignments.
            cluster.drop_messages(".C-R3F-", None);
            cluster.seconds(1);
            cluster.compact_logs();
            cluster.restart_all(true);
            cluster.drop_nothing();
        }
        cluster.seconds(15);
        assert_eq!(
            cluster.consume("c", 10),
            ["3", "5", "6", "7", "8", "9"],
            "{replicas} {restarts}"
        );
    }
}

/// Version 2.14 hands a consumer to another server without its pending messages when a stream
/// scales down.
#[test]
#[ignore = "long"]
fn assigned_state_without_a_pending_list_redelivers_from_the_ack_floor() {
    let mut cluster = assigned_with_state(1, |_| {
        json!({
            "delivered": { "consumer_seq": 6, "stream_seq": 6 },
            "ack_floor": { "consumer_seq": 4, "stream_seq": 4 },
        })
    });
    assert_nothing_is_lost(&mut cluster);
}

/// Regression test: a restore on a server of version 2.14 failed because of the newer format, and
/// tar backups lacked replicated consumers.
#[test]
#[ignore = "long"]
fn backup_in_a_cluster_with_old_servers_uses_tar_and_is_restored_on_a_new_server() {
    let mut cluster = filled(3);
    claim_old_version(&mut cluster, &[0, 1]);
    let (backup, chunks) = back_up(&mut cluster);
    let mut archive = Vec::new();
    minlz::Reader::new(&chunks.concat()[..]).read_to_end(&mut archive).expect("S2");
    assert_eq!(&archive[257..262], b"ustar");
    cluster.api(0, "STREAM.DELETE.S", "");
    assert_eq!(restore(&mut cluster, &backup["config"], &chunks)["state"]["messages"], 10);
    assert!(
        cluster.assignment("S").group.scale_up,
        "Go peers would elect one of themselves meanwhile"
    );
    cluster.seconds(3);
    assert_eq!(cluster.leader_of("S"), 2);
    assert_nothing_is_lost(&mut cluster);
}

/// Regression test: the final assignment came while the old peers were still members. They deleted
/// their logs, and the remaining three of six members never had a quorum again.
#[test]
#[ignore = "long"]
fn a_stream_that_moves_off_all_its_peers_keeps_its_quorum() {
    let mut cluster = TestCluster::new(6);
    cluster.add_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.fill(0..10);
    assert_eq!(cluster.consume("c", 4), numbers(0..4));
    let before = hosts(&cluster);
    claim_old_version(&mut cluster, &[0, 1, 2, 3, 4, 5]);
    let config = json!({ "name": "S", "subjects": ["s.>"], "num_replicas": 3, "placement": { "cluster": "C" } });
    cluster.api(0, "STREAM.UPDATE.S", &config.to_string());
    assert_nothing_is_lost(&mut cluster);
    assert!(hosts(&cluster).iter().all(|host| !before.contains(host)), "{before:?}");
}

pub(crate) fn peer(server: usize) -> PeerId {
    peer_id(&format!("s{server}"))
}

/// Returns the group with a desired state that targets these servers, which is how a Go meta leader
/// of version 2.15 begins a change.
pub(crate) fn desiring(group: &Group, servers: &[usize], replicas: usize) -> Group {
    let desired = DesiredState {
        id: "begun".to_owned(),
        peers: servers.iter().copied().map(peer).collect(),
        cluster: "C".to_owned(),
        scale_down: servers.len() > replicas,
        ..DesiredState::default()
    };
    Group { desired: Some(Box::new(desired)), preferred: None, ..group.clone() }
}

pub(crate) fn begin_stream_change(cluster: &mut TestCluster, servers: &[usize], replicas: usize) {
    let old = cluster.assignment("S");
    let mut config = old.stream.config.clone();
    config.num_replicas = replicas as i64;
    let mut new = old.with_group(desiring(&old.group, servers, replicas));
    new.stream = ProposedConfig::new(config);
    cluster.propose_to_meta(&Op::UpdateStream(new));
}

/// Regression test: a Go meta leader keeps the `scale_up` of an earlier move. The only replica
/// assumed that it was a new peer, and waited for its own data.
#[test]
#[ignore = "long"]
fn a_stale_scale_up_flag_does_not_stall_the_move_or_scale_up_of_a_single_replica() {
    for (replicas, is_preferred) in [(1, true), (1, false), (3, true), (3, false)] {
        let mut cluster = filled(1);
        let host = hosts(&cluster)[0];
        let targets = if replicas == 1 { vec![(host + 1) % 3] } else { vec![0, 1, 2] };
        let old = cluster.assignment("S");
        let mut group = Group { scale_up: true, ..desiring(&old.group, &targets, replicas) };
        group.desired.as_mut().expect("a change").preferred =
            is_preferred.then_some(old.group.peers[0]);
        let mut config = old.stream.config.clone();
        config.num_replicas = replicas as i64;
        let mut new = old.with_group(group);
        new.stream = ProposedConfig::new(config);

        cluster.propose_to_meta(&Op::UpdateStream(new));
        assert_nothing_is_lost(&mut cluster);
        assert_eq!(hosts(&cluster), targets);
    }
}

/// Regression test: a leader of version 2.14 had transferred the leadership of a moving stream, and
/// removed the old peers from the stream's RAFT group. Its successor asked for these peers to be
/// unassigned while the consumer still needed them.
#[test]
#[ignore = "long"]
fn with_a_go_2_14_member_a_peer_stays_assigned_to_the_stream_while_it_hosts_a_consumer() {
    let mut cluster = filled(3);
    let leader = cluster.leader_of("S");
    let (stays, old) = ([leader, (leader + 1) % 3], (leader + 2) % 3);
    claim_old_version(&mut cluster, &[old]);
    cluster.drop_messages(".C-R3F-", None);
    begin_stream_change(&mut cluster, &stays, 2);
    cluster.seconds(1);
    let desired = cluster.assignment("S").group.desired.expect("the consumer holds it up");
    let meta_peers = Some(stays.map(peer).to_vec());
    let request = ReconcileRequest {
        id: desired.id,
        term: desired.term,
        meta_peers,
        ..ReconcileRequest::default()
    };
    let stream = Asset { account: "A".to_owned(), stream: "S".to_owned(), consumer: None };
    cluster.publish_as_system(
        leader,
        "$SYS.JSC.STREAM.ASSIGNMENT.RECONCILE",
        "",
        &request.encode(&stream),
    );
    cluster.seconds(1);
    assert_eq!(cluster.hosts("S.c"), [0, 1, 2]);
    cluster.drop_nothing();
    assert_nothing_is_lost(&mut cluster);
    assert!(!hosts(&cluster).contains(&old));
}

#[test]
fn meta_leader_handles_consumer_create_and_delete_requests_from_go_servers() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..3);
    let send = |cluster: &mut TestCluster, verb: &str, payload: &[u8]| {
        cluster.publish_as_system(0, &format!("$SYS.JSC.CONSUMER.ASSIGNMENT.{verb}"), "", payload);
        cluster.seconds(2);
    };
    let request = |created: &str| {
        let position = json!({ "consumer_seq": 1, "stream_seq": 1 });
        let config = json!({
            "durable_name": "d", "deliver_policy": "all", "ack_policy": "explicit", "replay_policy": "instant",
            "ack_wait": 30_000_000_000_u64, "max_deliver": -1, "max_waiting": 512, "max_ack_pending": 1000,
        });
        let state = json!({ "delivered": position, "ack_floor": position });
        json!({ "account": "A", "stream": "S", "consumer": "d", "created": created, "config": config, "state": state })
            .to_string()
    };
    let (created, earlier) = (request("2020-01-02T00:00:00Z"), request("2020-01-01T00:00:00Z"));
    let mut compressed = vec![1];
    {
        let mut writer = minlz::Writer::new(&mut compressed);
        std::io::Write::write_all(&mut writer, created.as_bytes()).expect("memory");
        std::io::Write::flush(&mut writer).expect("memory");
    }
    for next in ["1", "2"] {
        send(&mut cluster, "CREATE", &compressed);
        assert_eq!(cluster.consume("d", 1), [next], "a repeated request changes nothing");
    }
    send(&mut cluster, "DELETE", earlier.as_bytes());
    assert_eq!(cluster.hosts("S.d"), [0, 1, 2]);
    send(&mut cluster, "DELETE", created.as_bytes());
    assert_eq!(error_code(&cluster.info("S.d")), 10014);
    send(&mut cluster, "LATER", b"{}");
    assert!(cluster.log().contains("ASSIGNMENT.LATER: unknown subject"));
}
