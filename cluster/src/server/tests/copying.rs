//! Streams with three copies.

use super::net::Net;
use serde_json::json;
use std::time::Duration;

const CREATE: &str = r#"{"name":"S","subjects":["s.>"],"num_replicas":3}"#;

fn with_stream() -> Net {
    let mut net = Net::new(3);
    net.api(0, "STREAM.CREATE.S", CREATE);
    net
}

/// The server that leads the stream.
fn leader(net: &mut Net) -> usize {
    let info = net.api(0, "STREAM.INFO.S", "");
    let leader = info["cluster"]["leader"].as_str().expect("a leader").to_owned();
    leader.trim_start_matches('s').parse().expect("a number")
}

/// What each copy holds.
fn copies(net: &mut Net) -> Vec<(u64, u64)> {
    let state = |net: &mut Net, server| {
        let id = net.member(server).hosted("A", "S").expect("it has a copy");
        let state = net.member(server).state_of_stream(id).expect("it is there");
        (state.messages, state.last_seq.get())
    };
    (0..3).map(|server| state(net, server)).collect()
}

#[test]
fn all_copies_get_what_is_published() {
    let mut net = with_stream();
    for n in 0..30 {
        let ack = net.ask(n % 3, "s.a", "hello").expect("an acknowledgement");
        assert_eq!(ack, json!({ "stream": "S", "seq": n + 1 }));
    }
    net.run_for(Duration::from_secs(2));
    assert_eq!(copies(&mut net), [(30, 30); 3]);
    let info = net.api(1, "STREAM.INFO.S", "");
    assert_eq!(info["cluster"]["replicas"].as_array().map(Vec::len), Some(2), "{info}");
    net.api(2, "STREAM.PURGE.S", r#"{"keep":10}"#);
    net.api(1, "STREAM.MSG.DELETE.S", r#"{"seq":25}"#);
    net.run_for(Duration::from_secs(2));
    assert_eq!(copies(&mut net), [(9, 30); 3]);
    net.api(1, "STREAM.DELETE.S", "");
    assert_eq!(net.api(2, "STREAM.NAMES", "")["total"], 0);
}

#[test]
fn nothing_acknowledged_is_lost_with_the_leader() {
    let mut net = with_stream();
    let mut acknowledged = 0;
    for round in 0..4 {
        for _ in 0..20 {
            acknowledged += u64::from(net.ask(round % 3, "s.a", "x").is_some());
        }
        let leader = leader(&mut net);
        net.kill(leader, true);
        net.wait_until("another leader", |net| net.meta_leader().is_some());
        net.start(leader);
        net.run_for(Duration::from_secs(12));
    }
    assert!(acknowledged >= 80, "{acknowledged}");
    let copies = copies(&mut net);
    assert_eq!(copies, [copies[0]; 3]);
    assert!(copies[0].0 >= acknowledged);
}

#[test]
fn publishers_may_expect_what_is_not_stored_yet() {
    let mut net = with_stream();
    let inbox = net.subscribe(0, "acks");
    let header = |sequence| format!("NATS/1.0\r\nNats-Expected-Last-Sequence: {sequence}\r\n\r\n");
    let of_subject =
        |sequence| format!("NATS/1.0\r\nNats-Expected-Last-Subject-Sequence: {sequence}\r\n\r\n");
    for n in 0..5 {
        net.publish(0, "s.a", "acks", &header(n), "x");
        net.publish(0, "s.a", "acks", &header(n), "x");
    }
    net.run_for(Duration::from_secs(1));
    let taken = |net: &mut Net| {
        let answers = net.take(inbox);
        let refused = answers.iter().filter(|a| a.payload.windows(7).any(|w| w == b"\"error\""));
        (answers.len(), refused.count())
    };
    assert_eq!(taken(&mut net), (10, 5), "one of two that expect the same");
    for _ in 0..2 {
        net.publish(0, "s.a", "acks", &of_subject(5), "x");
        net.publish(0, "s.b", "acks", &of_subject(0), "x");
        net.publish(0, "s.c", "acks", "NATS/1.0\r\nNats-Msg-Id: once\r\n\r\n", "x");
    }
    net.run_for(Duration::from_secs(1));
    assert_eq!(taken(&mut net), (6, 2));
    net.run_for(Duration::from_secs(2));
    assert_eq!(copies(&mut net), [(8, 8); 3]);
}

#[test]
fn mirrors_and_sources_have_copies_too() {
    let mut net = with_stream();
    for n in 0..10 {
        net.ask(n % 3, "s.a", "hello").expect("an acknowledgement");
    }
    net.api(1, "STREAM.MSG.DELETE.S", r#"{"seq":4}"#);
    net.api(0, "STREAM.CREATE.M", r#"{"name":"M","mirror":{"name":"S"},"num_replicas":3}"#);
    net.api(0, "STREAM.CREATE.T", r#"{"name":"T","sources":[{"name":"S"}],"num_replicas":3}"#);
    net.run_for(Duration::from_secs(20));
    net.ask(2, "s.a", "late").expect("an acknowledgement");
    net.run_for(Duration::from_secs(5));
    for server in 0..3 {
        let state = |net: &mut Net, name| {
            let id = net.member(server).hosted("A", name).expect("it has a copy");
            let state = net.member(server).state_of_stream(id).expect("it is there");
            (state.messages, state.last_seq.get())
        };
        assert_eq!((state(&mut net, "M"), state(&mut net, "T")), ((10, 11), (10, 10)), "{server}");
    }
}

#[test]
fn leaders_step_down_when_they_are_asked_to() {
    let mut net = with_stream();
    let before = leader(&mut net);
    let wanted = (before + 1) % 3;
    let body = format!(r#"{{"placement":{{"preferred":"s{wanted}"}}}}"#);
    assert_eq!(net.api(2, "STREAM.LEADER.STEPDOWN.S", &body)["success"], true);
    net.run_for(Duration::from_secs(1));
    assert_eq!(leader(&mut net), wanted);
    net.ask(0, "s.a", "on").expect("an acknowledgement");
}

/// What was published meanwhile is in no log any more.
#[test]
fn a_server_that_was_away_for_long_gets_what_it_lacks() {
    for (storage, is_cut_off) in [("file", false), ("memory", false), ("file", true)] {
        let mut net = Net::new(3);
        let config = json!({
            "name": "S", "subjects": ["s.>"], "num_replicas": 3, "storage": storage,
            "max_msgs_per_subject": 20,
        });
        net.api(0, "STREAM.CREATE.S", &config.to_string());
        for n in 0..10 {
            net.ask(0, &format!("s.{n}"), "before").expect("an acknowledgement");
        }
        let away = (leader(&mut net) + 1) % 3;
        let client = (away + 1) % 3;
        if is_cut_off {
            net.cut_off(away, true)
        } else {
            net.kill(away, false)
        }
        net.run_for(Duration::from_secs(15));
        for n in 0..50 {
            net.ask(client, &format!("s.{}", n % 2), &"x".repeat(2_000)).expect("an answer");
        }
        net.run_for(Duration::from_secs(130));
        if is_cut_off {
            net.cut_off(away, false)
        } else {
            net.start(away)
        }
        net.run_for(Duration::from_secs(30));
        net.ask(away, "s.late", "x").expect("an acknowledgement");
        net.run_for(Duration::from_secs(3));
        assert_eq!(copies(&mut net), [(49, 61); 3], "{storage} {is_cut_off}\n{}", net.log());
    }
}

#[test]
fn copies_that_all_lost_their_power_have_everything_that_was_confirmed() {
    let mut net = with_stream();
    for n in 0..40 {
        net.ask(n % 3, "s.a", "x").expect("an acknowledgement");
    }
    (0..3).for_each(|server| net.kill(server, true));
    (0..3).for_each(|server| net.start(server));
    net.wait_until("a meta leader", |net| net.meta_leader().is_some());
    net.run_for(Duration::from_secs(12));
    net.ask(0, "s.a", "x").expect("an acknowledgement");
    net.run_for(Duration::from_secs(2));
    assert_eq!(copies(&mut net), [(41, 41); 3]);
}
