//! Changes of the number of replicas, of streams and of consumers.

use super::net::{Net, Profile};
use super::operating::figures;
use super::script::{SECOND, error_code, numbers, text};
use crate::server::Settings;
use serde_json::{Value, json};
use std::time::Duration;

fn replicas(count: usize) -> Value {
    json!({ "num_replicas": count })
}

/// Servers with the stream and its consumer, which has acknowledged four of ten messages.
fn half_consumed(mut net: Net, stream: Value, consumer: Value) -> Net {
    net.add_stream(stream);
    net.add_consumer(consumer);
    net.fill(0..10);
    assert_eq!(net.consume("c", 4), numbers(0..4));
    net
}

#[test]
fn a_group_gets_a_new_name_only_when_it_scales_to_or_from_one_replica() {
    for (asset, kind) in [("S", 'S'), ("S.c", 'C')] {
        let stream = replicas(if asset == "S" { 1 } else { 5 });
        let mut net = half_consumed(Net::new(5), stream, replicas(1));
        for (count, named) in [(1, 1), (3, 3), (1, 1), (5, 5), (3, 5)] {
            if asset == "S" {
                net.edit("S", replicas(count))
            } else {
                net.add_durable("c", replicas(count))
            }
            net.converge();
            let (group, info) = (net.assigned(asset).name, net.info_of(asset));
            assert!(group.starts_with(&format!("{kind}-R{named}F-")), "{group} for {count}");
            assert_eq!(info["config"]["num_replicas"], count);
            assert_eq!(info["cluster"]["replicas"].as_array().map_or(0, Vec::len), count - 1);
            let logs = (0..5).flat_map(|server| net.stored_logs(server));
            assert_eq!(
                logs.filter(|log| log.starts_with(kind)).count(),
                if count > 1 { count } else { 0 }
            );
            assert_eq!((net.content("S"), net.progress("S.c")), (numbers(0..10), vec![4, 4, 0]));
        }
    }
}

#[test]
fn a_server_that_has_missed_a_scale_down_drops_its_replica_or_joins_the_new_group() {
    for (asset, ends_with, is_killed, by_snapshot) in [
        ("S", 1, true, false),
        ("S", 3, true, false),
        ("S", 3, true, true),
        ("S", 3, false, false),
        ("S.c", 3, true, true),
        ("S.c", 3, false, false),
    ] {
        let mut net = half_consumed(Net::new(3), json!({}), json!({}));
        let (away, old) = (net.followers(asset)[0], net.assigned(asset).name);
        if is_killed {
            net.stop(away)
        } else {
            net.cut_off(away, true)
        }
        net.seconds(15);
        for (count, messages) in [(1, 10..12), (ends_with, 12..14)] {
            if asset == "S" {
                net.edit("S", replicas(count))
            } else {
                net.add_durable("c", replicas(count))
            }
            net.converge();
            net.fill(messages);
            assert_eq!(net.consume("c", 1).len(), 1);
        }
        if by_snapshot {
            net.outdate_log("");
        }
        if is_killed {
            net.start(away)
        } else {
            net.cut_off(away, false)
        }
        net.converge();
        assert_eq!(net.content("S"), numbers(0..14));
        assert!(!net.stored_logs(away).contains(&old), "{asset} {ends_with} {is_killed}");
        if ends_with == 3 {
            net.hand_over("S.c", away);
        }
        assert_eq!(net.consume("c", 20), numbers(6..14));
    }
}

#[test]
fn consumers_follow_their_stream_with_their_state() {
    let mut net = half_consumed(Net::new(5), replicas(5), replicas(1));
    net.add_durable("all", json!({}));
    net.add_durable("three", json!({ "num_replicas": 3, "filter_subject": "s.b" }));
    net.add_consumer(json!({ "name": "ephemeral", "inactive_threshold": 3_600 * SECOND }));
    // The server of the consumer with one replica does not stay.
    let host = net.leading("S.c");
    net.hand_over("S", (host + 1) % 5);
    // The filter of `three` matches none of the new subjects.
    for (count, expected) in [
        (5, [(1, 1), (0, 5), (3, 3), (0, 1)]),
        (3, [(1, 1), (0, 3), (3, 3), (0, 1)]),
        (1, [(1, 1), (0, 1), (1, 1), (0, 1)]),
        (3, [(1, 1), (0, 3), (1, 1), (0, 1)]),
    ] {
        net.edit("S", json!({ "num_replicas": count, "subjects": ["s.a"] }));
        let seen = ["S.c", "S.all", "S.three", "S.ephemeral"].map(|name| {
            let info = net.info_of(name);
            let others = info["cluster"]["replicas"].as_array().map_or(0, Vec::len);
            (figures(&info, "config/num_replicas")[0], others + 1)
        });
        assert_eq!(seen, expected, "with {count} replicas");
        assert_eq!(net.progress("S.c"), [4, 4, 0]);
        let meta = net.leading("");
        let assigned = net.meta_of(meta).meta.assignments().consumer("A", "S", "c");
        assert_eq!(assigned.expect("it exists").state, None, "the meta group carries no state");
    }
    assert_ne!(net.leading("S.c"), host);
}

#[test]
fn the_consumers_of_a_work_queue_scale_up_with_it() {
    let mut net = Net::with_stream(json!({ "num_replicas": 1, "retention": "workqueue" }));
    let inbox = net.subscribe(0, "deliver");
    net.add_consumer(json!({ "name": "ephemeral", "deliver_subject": "deliver" }));
    net.edit("S", replicas(3));
    assert_eq!(net.peers("S.ephemeral"), [0, 1, 2]);
    net.fill(0..1);
    let message = net.take(inbox).pop().expect("a message");
    net.ask(0, &text(&message.reply), "+ACK").expect("a confirmation");
    assert_eq!(net.extent("S"), [0, 2, 1]);
}

#[test]
fn a_scale_down_keeps_the_leader_and_the_peers_that_are_online() {
    for (asset, down) in [("S", 2), ("S", 3), ("S.c", 2)] {
        let mut net = half_consumed(Net::new(7), replicas(5), json!({}));
        let (leader, followers) = (net.leading(asset), net.followers(asset));
        net.hand_over("", leader);
        followers[..down].iter().for_each(|server| net.kill(*server, false));
        net.seconds(12);
        if asset == "S" {
            net.begin_edit(replicas(3))
        } else {
            net.add_durable("c", replicas(3))
        }
        net.seconds(5);
        if down == 3 {
            // Two of five are no quorum to remove the others.
            assert_eq!(net.peers("S").len(), 5);
            net.start(followers[2]);
        }
        net.converge();
        let (peers, mut online) = (net.peers(asset), followers[down..].iter().chain([&leader]));
        assert!(
            peers.len() == 3 && online.all(|server| peers.contains(server)),
            "{asset} {down}: {peers:?}"
        );
        assert_eq!(net.consume("c", 10), numbers(4..10));
    }
}

#[test]
fn a_scale_down_without_a_quorum_ends_when_the_quorum_is_back() {
    let mut net = half_consumed(Net::new(5), replicas(2), json!({}));
    let leader = net.leading("S");
    net.cut_off(leader, true);
    net.seconds(20);
    net.begin_edit(replicas(1));
    net.seconds(10);
    net.cut_off(leader, false);
    net.converge();
    assert_eq!((net.peers("S").len(), net.content("S")), (1, numbers(0..10)));
}

#[test]
fn a_scale_down_without_a_quorum_ends_when_the_dead_peers_are_removed() {
    for (removes_servers, was_being_removed) in [(false, false), (true, false), (false, true)] {
        let mut net = half_consumed(Net::new(5), json!({}), json!({}));
        let (leader, followers) = (net.leading("S"), net.followers("S"));
        let (survivor, dead) = (followers[0], [followers[1], leader]);
        net.hand_over("", survivor);
        net.kill(dead[0], false);
        if was_being_removed {
            // The survivor has the entry that removes it, which can never be committed.
            let peer = net.cluster_of(survivor).own;
            net.with_leader("S", |raft, time, effects| {
                raft.remove_peer(peer, time, effects).expect("it leads");
            });
        }
        net.kill(dead[1], false);
        net.seconds(15);
        net.begin_edit(replicas(1));
        net.seconds(2);
        for server in dead {
            if removes_servers {
                let answers =
                    net.administer("SERVER.REMOVE", &format!(r#"{{"peer":"s{server}"}}"#));
                assert_eq!(answers[0]["success"], true);
            } else {
                assert_eq!(net.remove_peer(server), 0);
            }
        }
        net.converge();
        assert_eq!((net.peers("S"), net.peers("S.c")), (vec![survivor], vec![survivor]));
        assert_eq!(net.meta_of(survivor).meta_members().len(), if removes_servers { 3 } else { 5 });
        net.fill(10..11);
        assert_eq!(net.consume("c", 10), numbers(4..11));
    }
}

/// Scales a stream under load, and cuts the power of its leader or of all servers after so many steps. Whether the
/// change was still under way then.
fn scale_with_power_loss((from, to): (usize, usize), steps: u64, hits_all: bool) -> bool {
    let net = Net::with(3, Settings::default(), steps << 8);
    let mut net = half_consumed(net, replicas(from), json!({}));
    let (leader, acks) = (net.leading("S"), net.subscribe(0, "acks.*"));
    net.transit().delay = Duration::from_millis(4);
    net.transit().job_time = (0..3).map(|server| (server, Duration::from_millis(4))).collect();
    net.begin_edit(replicas(to));
    for step in 0..steps {
        net.publish(0, "s.a", &format!("acks.{step}"), "", &format!("step {step}"));
        net.run_for(Duration::from_millis(12));
    }
    let is_under_way = net.assigned("S").desired.is_some();
    let victims = if hits_all { 0..3 } else { leader..leader + 1 };
    victims.clone().for_each(|server| net.kill(server, true));
    net.seconds(3);
    victims.for_each(|server| net.start(server));
    net.converge();
    net.fill(10..11);
    net.content("S");
    let stored = net.agreed_content("S").expect("equal replicas");
    let case = format!("{from} to {to} after {steps} steps, all: {hits_all}");
    for (reply, ack) in net.take_routed(acks) {
        let ack: Value = serde_json::from_slice(&ack.payload).expect("JSON");
        if let Some(sequence) = ack["seq"].as_u64().filter(|_| error_code(&ack) == 0) {
            assert_eq!(stored.get(&sequence), Some(&reply.replace("acks.", "step ")), "{case}");
        }
    }
    net.leading("S.c");
    assert_eq!(net.consume("c", 6), numbers(4..10), "{case}\n{}", net.log());
    is_under_way
}

/// A server that lost its power just as it became the only replica took its last log for an orphan, and deleted it
/// while it was replayed. `SCALING_STRIDE=1` tries every step.
#[test]
fn a_power_loss_at_any_step_of_scaling_loses_nothing_that_was_acknowledged() {
    let stride =
        std::env::var("SCALING_STRIDE").map_or(5, |steps| steps.parse().expect("a number"));
    for change in [(3, 1), (1, 3)] {
        let (mut interrupted, mut late) = (0, 0);
        // The last runs lose their power just after the end of the change.
        for steps in (1..200).step_by(stride) {
            let is_under_way = scale_with_power_loss(change, steps, steps % 2 == 0);
            interrupted += u32::from(is_under_way);
            late += u32::from(!is_under_way && interrupted > 0);
            if late == 4 {
                break;
            }
        }
        assert!(interrupted > 5 && late == 4, "{change:?}: {interrupted} {late}");
    }
}

/// The only server with the data is gone before the change reaches it, and learns of it from a snapshot.
#[test]
fn a_scale_up_waits_for_the_server_that_has_the_data() {
    for asset in ["S", "S.c"] {
        let stream = replicas(if asset == "S" { 1 } else { 3 });
        let mut net = half_consumed(Net::new(3), stream, replicas(1));
        let host = net.leading(asset);
        net.hand_over("", (host + 1) % 3);
        net.kill(host, true);
        if asset == "S" {
            net.begin_edit(replicas(3));
        } else {
            let config =
                json!({ "durable_name": "c", "ack_policy": "explicit", "num_replicas": 3 });
            let request = json!({ "stream_name": "S", "config": config }).to_string();
            net.publish(net.any(), "$JS.API.CONSUMER.CREATE.S.c", "nobody", "", &request);
        }
        net.seconds(10);
        net.outdate_log("");
        net.start(host);
        net.converge();
        net.hand_over(asset, (host + 1) % 3);
        assert_eq!((net.content("S"), net.progress("S.c")), (numbers(0..10), vec![4, 4, 0]));
    }
}

#[test]
fn one_update_scales_a_stream_and_changes_its_subjects_and_sources() {
    for (from, to) in [(3, 1), (1, 3)] {
        let mut net =
            Net::with_stream(json!({ "num_replicas": from, "sources": [{ "name": "O" }] }));
        net.fill(0..1);
        (0..3).for_each(|_| net.step_down("S"));
        let changes = json!({ "num_replicas": to, "subjects": ["s.>", "t"], "sources": null });
        let answer = net.try_update("S", changes);
        assert_eq!((error_code(&answer), &answer["sources"]), (0, &Value::Null));
        net.converge();
        assert_eq!(net.send("t", "", "1")["seq"], 2);
        assert_eq!(net.content("S"), numbers(0..2));
    }
}

#[test]
fn messages_expire_on_time_on_replicas_that_came_later() {
    for (storage, purged) in [("file", 0), ("memory", 0), ("file", 10), ("memory", 10)] {
        let mut net = Net::with_stream(
            json!({ "num_replicas": 1, "storage": storage, "max_age": 20 * SECOND }),
        );
        net.fill(0..purged);
        net.api(0, "STREAM.PURGE.S", "");
        net.fill(0..10);
        net.seconds(8);
        net.edit("S", replicas(3));
        assert_eq!(net.content("S"), numbers(0..10));
        net.seconds(11);
        assert_eq!(net.agreed_content("S").map(|left| left.len()), Ok(0), "{storage} {purged}");
    }
}

#[test]
fn new_replicas_learn_from_a_snapshot_where_sources_go_on() {
    let configure = |settings: &mut jetstream::server::Settings| settings.snapshot_sources = true;
    let mut net = Net::three_of(Profile { configure, ..Profile::default() });
    net.add_stream(json!({}));
    net.add_stream(json!({ "name": "T", "num_replicas": 1, "sources": [{ "name": "S" }] }));
    net.fill(0..5);
    assert_eq!(net.content("T"), numbers(0..5));
    // The first message stays, and must not set the source back when the new replicas get it.
    (2..=5)
        .for_each(|sequence| drop(net.call_ok("STREAM.MSG.DELETE.T", json!({ "seq": sequence }))));
    net.edit("T", replicas(3));
    net.step_down("T");
    net.fill(5..6);
    net.seconds(5);
    assert_eq!(net.content("T"), ["0", "5"]);
}

/// The position was once dropped, and the source copied its messages again.
#[test]
fn a_source_that_is_added_goes_on_where_a_snapshot_has_said() {
    let mut net = Net::with_stream(json!({}));
    net.add_stream(json!({ "name": "T" }));
    net.fill(0..10);
    // The state of a replica that has got the snapshot before the assignment with the source.
    for server in 0..3 {
        let member = net.member(server);
        let replica = member.hosted("A", "T").and_then(|id| member.replica(id)).expect("a replica");
        let position = jetstream::positions::SourcePosition { sequence: 7, ..Default::default() };
        replica.store().set_source_position("S > >", position);
    }
    net.edit("T", json!({ "sources": [{ "name": "S" }] }));
    assert_eq!(net.content("T"), numbers(7..10));
}

#[test]
fn the_info_of_a_stream_shows_what_its_scale_up_waits_for() {
    let mut net = half_consumed(Net::new(3), replicas(1), json!({}));
    net.transit().delay = Duration::from_millis(60);
    net.begin_edit(replicas(3));
    let (host, mut seen) = (net.leading("S"), Vec::new());
    for _ in 0..200 {
        let cluster = net.api(host, "STREAM.INFO.S", "")["cluster"].take();
        let all = cluster["replicas"].as_array().into_iter().flatten();
        let pending = all.filter(|replica| replica["pending"] == true).count();
        let desired = cluster["desired"]["replicas"].as_array().map_or(0, Vec::len);
        let status = &cluster["desired"]["status"];
        let is_adding =
            status["description"].as_str().is_some_and(|text| text.starts_with("adding peer s"));
        seen.push((desired, status["type"].as_str().map(str::to_owned), is_adding, pending));
    }
    assert!(seen.contains(&(3, Some("meta".to_owned()), false, 0)), "{seen:?}");
    assert!(seen.contains(&(3, Some("membership".to_owned()), true, 1)), "{seen:?}");
    net.converge();
    let cluster = net.info_of("S")["cluster"].to_string();
    assert!(!cluster.contains("desired") && !cluster.contains("pending"), "{cluster}");
}

#[test]
fn a_new_retention_takes_effect_when_every_peer_has_every_consumer() {
    let running = |net: &Net| {
        let config = |server| {
            let member = net.running(server);
            json!(member.stream(member.hosted("A", "S")?)?.config().retention)
                .as_str()
                .map(str::to_owned)
        };
        (0..3).filter_map(config).collect::<Vec<_>>()
    };
    for ends_with in ["interest", "limits"] {
        let mut net =
            half_consumed(Net::new(3), json!({ "placement": { "cluster": "C" } }), replicas(1));
        net.add_consumer(
            json!({ "name": "e", "inactive_threshold": 3_600 * SECOND, "deliver_policy": "new" }),
        );
        net.mute(&["$SYS.JSC.CONSUMER."]);
        let answer = net.try_update("S", json!({ "retention": "interest", "placement": null }));
        assert_eq!(answer["config"]["retention"], "interest");
        // A client edits another field of the configuration that it is shown.
        let mut config = net.info_of("S")["config"].take();
        assert_eq!(
            (&config["retention"], &config["placement"]),
            (&json!("interest"), &Value::Null)
        );
        (config["description"], config["retention"]) = (json!("edited"), json!(ends_with));
        net.api(0, "STREAM.UPDATE.S", &config.to_string());
        assert_eq!(
            (net.content("S"), running(&net)),
            (numbers(0..10), vec!["limits".to_owned(); 3])
        );
        net.mute(&[]);
        net.converge();
        assert_eq!(running(&net), [ends_with; 3]);
        assert_eq!(net.info_of("S")["config"]["description"], "edited");
        if ends_with == "interest" {
            assert_eq!((net.peers("S.c").len(), net.peers("S.e").len()), (3, 3));
            assert_eq!(net.content("S"), numbers(4..10));
            net.edit("S", json!({ "retention": "limits" }));
        }
        assert_eq!(net.peers("S.e").len(), 1);
    }
}

#[test]
fn a_stream_becomes_an_interest_stream_while_its_consumers_work() {
    for (count, storage) in [(1, "file"), (3, "file"), (3, "memory")] {
        let stream = json!({ "num_replicas": count, "storage": storage });
        let mut net = half_consumed(Net::new(3), stream, json!({}));
        net.add_durable("d", json!({ "ack_policy": "all", "num_replicas": 1 }));
        assert_eq!(net.consume("d", 8), numbers(0..8));
        let under_way = net.fetch("c", 2);
        net.begin_edit(json!({ "retention": "interest" }));
        under_way.iter().for_each(|message| net.publish(0, &text(&message.reply), "", "", "+ACK"));
        net.run_for(Duration::from_millis(1));
        assert_eq!(net.assigned("S").desired.is_some(), count > 1, "one replica needs no steps");
        net.fill(10..12);
        net.converge();
        assert_eq!(net.content("S"), numbers(6..12));
    }
}
