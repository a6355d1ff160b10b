//! Dead letters and order per key (docs/extensions.md).

use crate::{api, client, consumer, create, request, start};
use support::{Wire, wait_until};

/// Fetches what a consumer can deliver now: payloads and acknowledgement subjects.
pub(crate) fn fetch(wire: &mut Wire, consumer: &str) -> Vec<(String, String)> {
    let body = r#"{"batch":100,"no_wait":true}"#;
    wire.send(format!(
        "PUB $JS.API.CONSUMER.MSG.NEXT.{consumer} inbox {}\r\n{body}\r\n",
        body.len()
    ));
    let mut fetched = Vec::new();
    loop {
        let (line, body) = wire.message();
        match line.split(' ').find(|field| field.starts_with("$JS.ACK.")) {
            Some(ack) => fetched.push((String::from_utf8_lossy(&body).into(), ack.to_owned())),
            None => return fetched,
        }
    }
}

#[test]
fn a_terminated_message_moves_from_a_work_queue_to_the_dead_letter_stream() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "W", r#","retention":"workqueue","subjects":["job","own"]"#);
    create(&mut wire, "DEAD", "");
    // A stream may also keep its own dead letters.
    for (name, target, stream, left) in [("c", "DEAD", "DEAD", 0), ("d", "own", "W", 1)] {
        let rest =
            format!(r#","filter_subject":"job","metadata":{{"dead_letter_subject":"{target}"}}"#);
        consumer(&mut wire, "W", name, &rest);
        request(&mut wire, "job", "poison");
        let (_, ack) = fetch(&mut wire, &format!("W.{name}")).remove(0);
        assert_eq!(request(&mut wire, &ack, "+TERM cannot parse"), "");
        let get = format!(r#"{{"last_by_subj":"{target}"}}"#);
        let stored = api(&mut wire, &format!("STREAM.MSG.GET.{stream}"), &get);
        assert_eq!(stored["message"]["data"], "cG9pc29u", "{stored}");
        assert_eq!(api(&mut wire, "STREAM.INFO.W", "")["state"]["messages"], left);
        let info = api(&mut wire, &format!("CONSUMER.INFO.W.{name}"), "");
        assert_eq!(info["dead_letters"]["stored"], 1, "{info}");
        let metrics = server.monitor_text("/metrics?consumers=1");
        assert!(metrics.contains("consumer_dead_letters_stored{"), "{metrics}");
        api(&mut wire, &format!("CONSUMER.DELETE.W.{name}"), "");
    }
}

#[test]
#[ignore = "long"]
fn a_dead_letter_whose_target_stream_does_not_exist_yet_survives_a_kill() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "S", "");
    let rest = r#","max_deliver":1,"ack_wait":300000000,"metadata":{"dead_letter_subject":"DEAD"}"#;
    consumer(&mut wire, "S", "c", rest);
    request(&mut wire, "S", "poison");
    let (_, ack) = fetch(&mut wire, "S.c").remove(0);
    // Once the NAK is confirmed, the consumer's state with this delivery is on disk, and survives
    // the kill.
    request(&mut wire, &ack, "-NAK");
    assert_eq!(api(&mut wire, "CONSUMER.INFO.S.c", "")["dead_letters"]["waiting"], 1);
    server.signal("KILL");
    drop(server);

    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    server.wait_for_log("could not store a dead letter on \"DEAD\"");
    create(&mut wire, "DEAD", "");
    wait_until("the message is settled", || {
        (api(&mut wire, "CONSUMER.INFO.S.c", "")["num_ack_pending"] == 0).then_some(())
    });
    consumer(&mut wire, "DEAD", "r", "");
    let [(letter, _)] = fetch(&mut wire, "DEAD.r").try_into().expect("one dead letter");
    for part in ["Stream: S\r", "Sequence: 1\r", "Deliveries: 1\r", "Reason: max_deliver\r"] {
        assert!(letter.contains(&format!("Nats-Dead-Letter-{part}")), "{letter}");
    }
}

#[test]
fn per_subject_order_survives_a_kill() {
    let store = tempfile::tempdir().expect("a directory");
    let mut server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "W", r#","retention":"workqueue","subjects":["k.*"]"#);
    consumer(&mut wire, "W", "c", r#","metadata":{"max_ack_pending_per_subject":"1"}"#);
    for body in ["a1", "a2", "a3", "b1", "b2", "c1"] {
        request(&mut wire, &format!("k.{}", &body[..1]), body);
    }
    for (expected, held) in [(&["a1", "b1", "c1"][..], 3), (&["a2", "b2"], 1), (&["a3"], 0)] {
        let (bodies, acks): (Vec<_>, Vec<_>) = fetch(&mut wire, "W.c").into_iter().unzip();
        assert_eq!(bodies, expected);
        assert_eq!(fetch(&mut wire, "W.c"), []);
        let shown = format!("}} {held}");
        let is_it = |line: &str| line.contains("consumer_num_held{") && line.ends_with(&shown);
        assert!(server.monitor_text("/metrics?consumers=1").lines().any(is_it));
        for ack in acks {
            request(&mut wire, &ack, "+ACK");
        }
        server.signal("KILL");
        drop(server);
        server = start(store.path(), "", "");
        wire = client(&server, "");
    }
    assert_eq!(api(&mut wire, "CONSUMER.INFO.W.c", "")["ack_floor"]["stream_seq"], 6);
}

#[test]
fn an_invalid_extension_setting_is_refused_with_an_error_that_names_the_metadata_key() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "S", r#","subjects":["s.>"]"#);
    for (policy, key, value, problem) in [
        ("all", "dead_letter_subject", "dead", "requires ack policy explicit"),
        ("none", "max_ack_pending_per_subject", "1", "requires ack policy explicit"),
        ("explicit", "dead_letter_subject", "$JS.API.STREAM.DELETE.S", "must be a literal"),
        ("explicit", "dead_letter_subject", "dead.*", "must be a literal"),
        ("explicit", "dead_letter_subject", r"a 0\r\nPUB b", "must be a literal"),
        ("explicit", "dead_letter_subject", "", "must be a literal"),
        ("explicit", "dead_letter_subject", "s.dead", "forms a cycle"),
        ("explicit", "max_ack_pending_per_subject", "0", "must be a number"),
        ("explicit", "max_ack_pending_per_subject", "one", "must be a number"),
        ("explicit", "max_held_messages", "99999999999", "must be a number"),
        ("all", "nak_backoff", "1s", "requires ack policy explicit"),
        ("explicit", "nak_backoff", "", "must be a list"),
        ("explicit", "nak_backoff", "1s,", "must be a list"),
        ("explicit", "nak_backoff", "1s,0s", "must be a list"),
        ("explicit", "nak_backoff", "-1s", "must be a list"),
        ("explicit", "nak_backoff", "8761h", "must be a list"),
        ("explicit", "nak_backoff", ["1s"; 65].join(",").as_str(), "must be a list"),
    ] {
        let config = format!(r#"{{"ack_policy":"{policy}","metadata":{{"{key}":"{value}"}}}}"#);
        let body = format!(r#"{{"stream_name":"S","config":{config}}}"#);
        let response = api(&mut wire, "CONSUMER.CREATE.S.c", &body);
        let error = response["error"]["description"].as_str().unwrap_or_default();
        assert!(error.starts_with(&format!("metadata {key} {problem}")), "{value}: {response}");
    }
}

#[test]
fn a_misspelt_extension_is_accepted_with_a_warning() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "S", r#","metadata":{"rate_limit_msg":"5"}"#);
    server.wait_for_log(r#"S': metadata "rate_limit_msg" has no effect: did you mean"#);
    consumer(&mut wire, "S", "c", r#","metadata":{"dead_leter_subject":"dead"}"#);
    server.wait_for_log(r#"did you mean "dead_letter_subject"?"#);
}
