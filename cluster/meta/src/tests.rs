use super::assignment::{ConsumerAssignment, StreamAssignment};
use super::group::peer_text;
use super::op::Op;
use super::*;
use cluster_raft::types::PeerId;

const STREAM: &str = r#"{"client":{"start":"2026-12-23T05:04:59.397871105Z","host":"127.0.0.1","id":15,"acc":"APP","user":"app","jwt":"secret","issuer_key":"secret","server":"nats-0","cluster":"rec"},"created":"2026-12-23T05:05:31.604915913Z","stream":{"name":"REC","subjects":["rec.*"],"retention":"limits","max_consumers":-1,"max_msgs":-1,"max_bytes":-1,"max_age":0,"max_msgs_per_subject":-1,"discard":"old","storage":"file","num_replicas":3,"compression":"none","allow_direct":false,"mirror_direct":false,"sealed":false,"deny_delete":false,"deny_purge":false,"allow_rollup_hdrs":false,"consumer_limits":{},"allow_msg_ttl":false,"metadata":{"_nats.req.level":"0"}},"group":{"name":"S-R3F-nrsd8hf7","peers":["cnrtt3eg","S1Nunr6R","yrzKKRBu"],"store":"file","cluster":"rec","preferred":"yrzKKRBu"},"sync":"$JSC.SYNC.5FJSxwAl","subject":"$JS.API.STREAM.CREATE.REC","reply":"_R_.vJOFfH.hUzYiE"}"#;
const CONSUMER: &str = r#"{"client":{"acc":"APP","cluster":"rec"},"created":"2026-12-23T05:05:41.697161849Z","name":"dur","stream":"REC","consumer":{"durable_name":"dur","name":"dur","deliver_policy":"all","ack_policy":"explicit","replay_policy":"instant","num_replicas":3},"group":{"name":"C-R3F-68kUsgZa","peers":["cnrtt3eg","S1Nunr6R","yrzKKRBu"],"store":"file","cluster":"rec","preferred":"cnrtt3eg"},"subject":"$JS.API.CONSUMER.DURABLE.CREATE.REC.dur","reply":"_R_.vJOFfH.SJMRQC"}"#;

fn stream(name: &str, group: &str) -> StreamAssignment {
    let json = STREAM.replace("\"REC\"", &format!("{name:?}")).replace("S-R3F-nrsd8hf7", group);
    StreamAssignment::decode(json.as_bytes()).expect("a stream")
}

fn consumer(stream: &str, group: &str) -> ConsumerAssignment {
    let json = CONSUMER.replace("\"REC\"", &format!("{stream:?}")).replace("C-R3F-68kUsgZa", group);
    ConsumerAssignment::decode(json.as_bytes()).expect("a consumer")
}

/// Returns a short description of each change.
fn told(changes: &[Change]) -> Vec<String> {
    let each = changes.iter().map(|change| match change {
        Change::Stream(new, None) => format!("+{}", new.name()),
        Change::Stream(new, Some(_)) => format!("={}", new.name()),
        Change::NoStream(old, _) => format!("-{}", old.name()),
        Change::Consumer(new, None) => format!("+{}.{}", new.stream, new.name),
        Change::Consumer(new, Some(_)) => format!("={}.{}", new.stream, new.name),
        Change::NoConsumer(old, _) => format!("-{}.{}", old.stream, old.name),
    });
    each.collect()
}

#[test]
fn proposals_have_the_go_servers_encoding_except_that_secrets_are_dropped() {
    let assignment = stream("REC", "S-R3F-nrsd8hf7");
    assert_eq!(assignment.account(), "APP");
    let peers: Vec<String> = assignment.group.peers.iter().copied().map(peer_text).collect();
    assert_eq!(peers, ["cnrtt3eg", "S1Nunr6R", "yrzKKRBu"]);
    let written = Op::AssignStream(assignment.clone()).encode();
    let text = String::from_utf8_lossy(&written);
    assert!(text.starts_with("\0{\"client\":{\"acc\":\"APP\"") && text.ends_with("}\n"), "{text}");
    assert!(!text.contains("secret"));
    let Ok(Op::AssignStream(again)) = Op::decode(&written) else { panic!("{text}") };
    assert_eq!(again, assignment);
    let assignment = consumer("REC", "C");
    let Ok(Op::RemoveConsumer(again)) =
        Op::decode(&Op::RemoveConsumer(assignment.clone()).encode())
    else {
        panic!("a removal");
    };
    assert_eq!(again, assignment);
}

#[test]
fn unknown_configuration_fields_of_a_newer_server_are_preserved() {
    let json = STREAM.replace("\"sealed\":false", "\"sealed\":false,\"later\":{\"a\":1}");
    let assignment = StreamAssignment::decode(json.as_bytes()).expect("a stream");
    let reason = "unsupported - config error: unknown field \"later\"";
    assert_eq!(assignment.stream.unsupported(), Some(reason));
    let mut state = Assignments::default();
    state.apply(Op::AssignStream(assignment));
    let mut other = Assignments::default();
    other.restore(&state.snapshot()).expect("a snapshot");
    let kept = other.stream("APP", "REC").expect("it is there");
    assert_eq!(kept.assignment.stream.unsupported(), Some(reason));
    let text = String::from_utf8(kept.assignment.encode()).expect("text");
    assert!(text.contains("\"later\":{\"a\":1}"), "{text}");
    let json = STREAM.replace("level\":\"0\"", "level\":\"99\"");
    let assignment = StreamAssignment::decode(json.as_bytes()).expect("a stream");
    let reason = assignment.stream.unsupported().expect("too new");
    assert!(reason.starts_with("unsupported - required API level: 99, current"), "{reason}");
}

#[test]
fn malformed_meta_entries_are_errors() {
    for (entry, error) in [
        (&b""[..], "jetstream cluster bad replicated entry"),
        (b"\x63{}", "unknown meta entry op type: 99"),
        (b"\0{}", "group is missing"),
        (b"\x09nothing packed", ""),
    ] {
        let refused = Op::decode(entry).expect_err("no operation").to_string();
        assert!(refused.contains(error), "{refused}");
    }
}

#[test]
fn applying_a_meta_operation_returns_the_resulting_assignment_changes() {
    let mut state = Assignments::default();
    assert!(told(&state.apply(Op::AssignConsumer(consumer("S", "C1")))).is_empty());
    assert!(told(&state.apply(Op::UpdateStream(stream("S", "G1")))).is_empty());
    assert_eq!(told(&state.apply(Op::AssignStream(stream("S", "G1")))), ["+S"]);
    assert_eq!(told(&state.apply(Op::AssignConsumer(consumer("S", "C1")))), ["+S.dur"]);
    assert_eq!(told(&state.apply(Op::UpdateStream(stream("S", "G1")))), ["=S"]);
    // This removal refers to an earlier consumer with the same name.
    assert!(state.apply(Op::RemoveConsumer(consumer("S", "C0"))).is_empty());
    assert_eq!(told(&state.apply(Op::RemoveStream(stream("S", "G1")))), ["-S.dur", "-S"]);
    assert_eq!(state, Assignments::default());
}

#[test]
fn meta_log_replay_yields_only_the_net_changes_and_drops_reply_subjects() {
    let mut state = Assignments::recovering();
    for op in [
        Op::AssignStream(stream("GONE", "G1")),
        Op::AssignStream(stream("S", "G2")),
        Op::AssignConsumer(consumer("S", "C1")),
        Op::RemoveStream(stream("GONE", "G1")),
        Op::RemoveStream(stream("AGAIN", "G3")),
        Op::AssignStream(stream("AGAIN", "G4")),
    ] {
        assert!(state.apply(op).is_empty());
    }
    let started = jetstream_util::time::Timestamp::from_seconds(1_900_000_000);
    assert_eq!(
        told(&state.recovered(|created| created < started)),
        ["-GONE", "+AGAIN", "+S", "+S.dur"]
    );
    let kept = state.stream("APP", "S").expect("it is there");
    assert_eq!((&*kept.assignment.reply, kept.assignment.group.preferred), ("", None));
}

#[test]
fn a_snapshot_replaces_the_existing_assignments() {
    let mut leader = Assignments::default();
    for op in [
        Op::AssignStream(stream("A", "G1")),
        Op::AssignStream(stream("B", "G2")),
        Op::AssignConsumer(consumer("B", "C1")),
    ] {
        leader.apply(op);
    }
    let mut follower = Assignments::default();
    follower.apply(Op::AssignStream(stream("B", "G2")));
    follower.apply(Op::AssignStream(stream("OLD", "G3")));
    follower.apply(Op::AssignConsumer(consumer("OLD", "C2")));
    let changes = follower.restore(&leader.snapshot()).expect("a snapshot");
    assert_eq!(told(&changes), ["-OLD.dur", "-OLD", "+A", "=B", "+B.dur"]);
    assert_eq!(follower.snapshot(), leader.snapshot());
    assert!(Assignments::default().snapshot().is_empty());
    // A corrupt snapshot must not change the assignments.
    let before = follower.clone();
    let mut damaged = leader.snapshot();
    damaged.truncate(damaged.len() / 2);
    assert!(follower.restore(&damaged).is_err());
    assert_eq!(follower, before);
}

#[test]
fn peer_load_counts_total_and_replicated_streams_separately() {
    let mut state = Assignments::default();
    state.apply(Op::AssignStream(stream("A", "G1")));
    let mut single = stream("B", "G2");
    single.group.peers.truncate(1);
    state.apply(Op::AssignStream(single));
    let loads = state.loads(false);
    let counts = |peer| loads.get(&PeerId(peer)).map(|load| (load.streams, load.replicated));
    assert_eq!(counts(*b"cnrtt3eg"), Some((2, 1)));
    assert_eq!(counts(*b"S1Nunr6R"), Some((1, 1)));
}

#[test]
fn snapshot_of_an_assignment_without_client_info_round_trips() {
    let json = STREAM
        .replace(r#""acc":"APP","#, "")
        .replace(r#","cluster":"rec"},"created""#, r#"},"created""#);
    let (mut state, mut again) = (Assignments::default(), Assignments::default());
    state.apply(Op::AssignStream(StreamAssignment::decode(json.as_bytes()).expect("a stream")));
    again.restore(&state.snapshot()).expect("a snapshot");
    assert!(again.stream("", "REC").is_some());
    assert_eq!(again.snapshot(), state.snapshot());
}

#[test]
fn a_compressed_assignment_may_have_any_number_of_padding_chunks() {
    let mut encoder = jetstream_store::file::compression::StreamEncoder::default();
    let mut stream = Vec::new();
    encoder.write(b"{}", &mut stream);
    encoder.finish(&mut stream);
    stream.extend([0xfe_u8, 0, 0, 0].repeat(200_000));
    assert_eq!(super::op::decompress(&stream).expect("S2"), b"{}");

    stream.pop();
    assert!(super::op::decompress(&stream).is_err());
}
