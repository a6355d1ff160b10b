//! Streams on several shards, however many processors the machine has.

use super::{api, client, request, start};
use serde_json::{Value, json};

const STREAMS: usize = 24;

fn names() -> Vec<String> {
    (0..STREAMS).map(|n| format!("S{n:02}")).collect()
}

fn publication(subject: &str, body: &str) -> String {
    format!("PUB {subject} inbox {}\r\n{body}\r\n", body.len())
}

#[test]
#[ignore = "long"]
fn pipelined_publishes_and_requests_for_one_stream_keep_their_order() {
    let store = tempfile::tempdir().unwrap();
    let server = start(store.path(), "shards: 5", "");
    let mut wire = client(&server, "");
    for name in names() {
        let config = json!({"name": name, "storage": "memory"}).to_string();
        api(&mut wire, &format!("STREAM.CREATE.{name}"), &config);
    }
    let round = |name: &String| {
        format!("PUB {name} 0\r\n\r\n{}", publication(&format!("$JS.API.STREAM.INFO.{name}"), ""))
    };
    wire.send(names().iter().map(round).collect::<String>().repeat(20));
    let mut seen = std::collections::BTreeMap::new();
    for _ in 0..20 * STREAMS {
        let info: Value = serde_json::from_slice(&wire.message().1).unwrap();
        let count = seen.entry(info["config"]["name"].to_string()).or_insert(0);
        *count += 1;
        assert_eq!(info["state"]["messages"], *count, "{info}");
    }
}

#[test]
fn only_one_of_several_concurrent_streams_on_one_subject_is_created() {
    let store = tempfile::tempdir().unwrap();
    let server = start(store.path(), "shards: 5", "");
    let mut wire = client(&server, "");
    let create = |name: &String| {
        let config = json!({"name": name, "subjects": ["contested"]}).to_string();
        publication(&format!("$JS.API.STREAM.CREATE.{name}"), &config)
    };
    wire.send(names().iter().map(create).collect::<String>());
    let responses = (0..STREAMS).map(|_| serde_json::from_slice(&wire.message().1).unwrap());
    let refused = responses.filter(|response: &Value| response["error"]["err_code"] == 10065);
    assert_eq!(refused.count(), STREAMS - 1);
    assert_eq!(api(&mut wire, "STREAM.NAMES", "")["total"], 1);
}

#[test]
#[ignore = "long"]
fn lists_and_monitoring_include_all_streams_after_the_shard_count_changes() {
    let store = tempfile::tempdir().unwrap();
    for (before, shards) in [5, 1, 3].into_iter().enumerate() {
        let server = start(store.path(), &format!("shards: {shards}"), "");
        let mut wire = client(&server, "");
        for name in names() {
            api(&mut wire, &format!("STREAM.CREATE.{name}"), &json!({"name": name}).to_string());
            let ack: Value = serde_json::from_str(&request(&mut wire, &name, "x")).unwrap();
            assert_eq!(ack["seq"], before + 1);
        }
        assert_eq!(api(&mut wire, "STREAM.NAMES", "")["streams"], json!(names()));
        let info = api(&mut wire, "INFO", "");
        assert_eq!(
            (&info["streams"], &info["api"]["total"]),
            (&json!(STREAMS), &json!(STREAMS + 1))
        );
        let jsz = server.monitor("/jsz?accounts=true&streams=true");
        assert_eq!(jsz["messages"], STREAMS * (before + 1));
        assert_eq!(jsz["storage"], info["storage"]);
        let details = jsz["account_details"][0]["stream_detail"].as_array().unwrap();
        let shown: Vec<&str> =
            details.iter().filter_map(|detail| detail["name"].as_str()).collect();
        assert_eq!(shown, names());
        assert_eq!(server.monitor("/healthz")["status"], "ok");
    }
}

/// A client could otherwise name an API subject as its reply subject, and so make a request for
/// which it has no permission.
#[test]
fn an_api_response_is_not_treated_as_a_request_by_another_shard() {
    let store = tempfile::tempdir().unwrap();
    let server = start(store.path(), "shards: 5\n strict: false", "");
    let mut wire = client(&server, "");
    for name in names() {
        let config = json!({"name": name, "storage": "memory"}).to_string();
        api(&mut wire, &format!("STREAM.CREATE.{name}"), &config);
        request(&mut wire, &name, "x");
        wire.send(format!("PUB $JS.API.STREAM.INFO.S00 $JS.API.STREAM.PURGE.{name} 0\r\n\r\n"));
        let reply = format!("$JS.API.STREAM.PURGE.{name}");
        wire.expect_error(&format!("Permissions Violation for Publish with Reply of \"{reply}\""));
    }
    api(&mut wire, "STREAM.INFO.S00", "");
    let list = api(&mut wire, "STREAM.LIST", "");
    let kept = list["streams"].as_array().unwrap().iter().filter(|s| s["state"]["messages"] == 1);
    assert_eq!(kept.count(), STREAMS);
}

/// Shards count their acknowledgements to a wildcard inbox once per hand-over, not once per
/// message.
#[test]
fn acknowledgements_of_all_shards_count_towards_an_auto_unsubscribe() {
    let store = tempfile::tempdir().unwrap();
    let server = start(store.path(), "shards: 5", "");
    let mut wire = client(&server, "");
    for name in names() {
        let config = json!({"name": name, "storage": "memory"}).to_string();
        api(&mut wire, &format!("STREAM.CREATE.{name}"), &config);
    }
    let publish = |name: &String| format!("PUB {name} _INBOX.a.{name} 0\r\n\r\n");
    wire.send("SUB _INBOX.a.* 2\r\n");
    wire.send(names().iter().map(publish).collect::<String>().repeat(3));
    for _ in 0..3 * STREAMS {
        wire.message();
    }
    wire.send(format!("UNSUB 2 {}\r\n", 3 * STREAMS + 2));
    wire.send(publish(&names()[0]).repeat(5));
    wire.send(publication("S00", "last"));
    let subjects = [(); 3].map(|()| wire.message().0.split(' ').nth(1).unwrap().to_owned());
    assert_eq!(subjects, ["_INBOX.a.S00", "_INBOX.a.S00", "inbox"]);
}

/// Regression test: each refused message wrote a log line, under the lock of its shard.
#[test]
fn an_account_limit_holds_for_publishes_on_all_shards_and_does_not_flood_the_log() {
    let store = tempfile::tempdir().unwrap();
    let accounts =
        "accounts { A { jetstream { max_mem: 10000 }, users: [{user: a, password: a}] } }";
    let server = start(store.path(), "shards: 5", accounts);
    let mut wire = client(&server, r#""user":"a","pass":"a""#);
    for name in names() {
        let config = json!({"name": name, "storage": "memory"}).to_string();
        api(&mut wire, &format!("STREAM.CREATE.{name}"), &config);
    }
    let round: String = names().iter().map(|name| publication(name, &"x".repeat(981))).collect();
    wire.send(round.repeat(20));
    let responses = (0..20 * STREAMS).map(|_| serde_json::from_slice(&wire.message().1).unwrap());
    let refused =
        responses.filter(|response: &Value| response["error"]["err_code"] == 10002).count();
    // A message takes 1,000 bytes, and shards that store at the same moment can pass the limit by
    // one each.
    assert!((10..15).contains(&(20 * STREAMS - refused)), "{refused} were refused");
    let warnings =
        server.log_lines().iter().filter(|line| line.contains("limits exceeded")).count();
    assert!(warnings < refused / 4, "{warnings} warnings");
}
