//! JetStream information in the system account's services.

use crate::system::{PendingRequest, id, user};
use serde_json::{Value, json};
use std::path::Path;
use support::Server;

const PING: &str = "$SYS.REQ.SERVER.PING";

/// Accounts `A` with JetStream and `B` without, one user each; `one` needs no password.
fn start(store: &Path) -> Server {
    let store = store.display();
    Server::start(&format!(
        "http: \"127.0.0.1:-1\"
        server_name: S1
        no_auth_user: a
        jetstream {{ store_dir: \"{store}\", max_mem: 1MB, max_file: 1GB, domain: hub,
            sync_interval: always, limits {{ max_request_batch: 250, max_ha_assets: 10 }} }}
        accounts {{
            $SYS {{ users: [{{user: sys, password: x}}] }}
            A {{ users: [{{user: a, password: x}}], jetstream {{ max_mem: 1KB, max_file: 1MB }} }}
            B {{ users: [{{user: b, password: x}}] }}
        }}"
    ))
}

/// A stream `S` with a consumer `c` and one message.
fn fill(server: &Server) {
    let mut client = PendingRequest::new(server, "a");
    let made = client.ask("$JS.API.STREAM.CREATE.S", r#"{"name":"S","subjects":["s"]}"#);
    assert_eq!(made["did_create"], true, "{made}");
    let body =
        r#"{"stream_name":"S","config":{"name":"c","durable_name":"c","ack_policy":"explicit"}}"#;
    assert_eq!(client.ask("$JS.API.CONSUMER.CREATE.S.c", body)["name"], "c");
    assert_eq!(client.ask("s", "hello")["seq"], 1);
    assert_eq!(client.ask("$JS.API.STREAM.INFO.NOPE", "")["error"]["code"], 404);
}

#[test]
fn an_accounts_jsz_reports_its_usage_and_streams() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path());
    let mut requester = PendingRequest::new(&server, "sys");
    let of = |account: &str| format!("$SYS.REQ.ACCOUNT.{account}.JSZ");
    let empty = requester.respond(&of("A"), "");
    empty.has_in_order(&["server", "data", "name", "id", "memory", "storage", "reserved_memory"]);
    let data = empty.json()["data"].clone();
    assert_eq!((&data["memory"], &data["storage"]), (&json!(0), &json!(0)));
    fill(&server);
    let data = requester.ask(&of("A"), "")["data"].clone();
    assert_eq!(data["reserved_memory"], 1024);
    assert_eq!(data["reserved_storage"], 1 << 20);
    assert_eq!(data["api"], json!({"level": 0, "total": 3, "errors": 1}));
    assert!(data["storage"].as_u64().is_some_and(|bytes| bytes > 0));
    assert!(data.get("stream_detail").is_none());
    let body = r#"{"streams":true,"consumer":true,"config":true}"#;
    let stream = requester.ask(&of("A"), body)["data"]["stream_detail"][0].clone();
    assert_eq!((&stream["name"], &stream["state"]["messages"]), (&json!("S"), &json!(1)));
    assert_eq!(stream["config"]["subjects"], json!(["s"]));
    assert_eq!(stream["consumer_detail"][0]["name"], "c");
    for (account, text) in [
        ("B", "account \"B\" not jetstream enabled"),
        ("$SYS", "account \"$SYS\" not jetstream enabled"),
        ("NO", "account \"NO\" not found"),
    ] {
        let response = requester.ask(&of(account), "");
        assert_eq!(response["error"], json!({"code": 500, "description": text}));
        assert!(response["data"].is_null());
    }
    let wrong = requester.ask(&of("A"), r#"{"limit":"x"}"#);
    assert_eq!(wrong["error"]["code"], 400);
}

#[test]
fn healthz_errors_name_the_affected_account_stream_or_consumer() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path());
    fill(&server);
    let mut requester = PendingRequest::new(&server, "sys");
    let subject = format!("$SYS.REQ.SERVER.{}.HEALTHZ", id(&server));
    let ok = json!({"status": "ok", "status_code": 200});
    for body in [
        "",
        "{}",
        r#"{"details":true}"#,
        r#"{"js-enabled-only":true}"#,
        r#"{"js-server-only":true}"#,
        r#"{"js-meta-only":true}"#,
        r#"{"account":"A"}"#,
        r#"{"account":"A","stream":"S"}"#,
        r#"{"account":"A","stream":"S","consumer":"c"}"#,
    ] {
        assert_eq!(requester.ask(&subject, body)["data"], ok, "{body}");
    }
    let no_account = "\"account\" must not be empty when checking stream health";
    let no_stream = "\"stream\" must not be empty when checking consumer health";
    let account = "JetStream account \"abc\" not found";
    let stream = "JetStream stream \"abc\" not found on account \"A\"";
    let consumer = "JetStream consumer \"abc\" not found for stream \"S\" on account \"A\"";
    let table: [(&str, &str, u16, &str, Value); 5] = [
        (r#""stream":"S""#, "error", 400, no_account, json!({"type": "BAD_REQUEST"})),
        (
            r#""account":"A","consumer":"c""#,
            "error",
            400,
            no_stream,
            json!({"type": "BAD_REQUEST"}),
        ),
        (
            r#""account":"abc""#,
            "unavailable",
            404,
            account,
            json!({"type": "ACCOUNT", "account": "abc"}),
        ),
        (
            r#""account":"A","stream":"abc""#,
            "unavailable",
            404,
            stream,
            json!({"type": "STREAM", "account": "A", "stream": "abc"}),
        ),
        (
            r#""account":"A","stream":"S","consumer":"abc""#,
            "unavailable",
            404,
            consumer,
            json!({"type": "CONSUMER", "account": "A", "stream": "S", "consumer": "abc"}),
        ),
    ];
    for (options, status, code, error, mut about) in table {
        let plain = requester.ask(&subject, &format!("{{{options}}}"))["data"].clone();
        assert_eq!(plain, json!({"status": status, "status_code": code, "error": error}));
        let detailed = requester.ask(&subject, &format!("{{{options},\"details\":true}}"));
        about["error"] = json!(error);
        let expected = json!({"status": "error", "status_code": code, "errors": [about]});
        assert_eq!(detailed["data"], expected);
    }
}

#[test]
fn every_stream_that_was_not_recovered_is_listed() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path());
    for lost in ["LOST", "GONE"] {
        let dir = store.path().join("jetstream/A/streams").join(lost);
        std::fs::create_dir_all(dir).expect("a directory");
    }
    let response =
        PendingRequest::new(&server, "sys").ask(&format!("{PING}.HEALTHZ"), r#"{"details":true}"#);
    assert_eq!(response["data"]["status_code"], 503);
    let mut streams: Vec<&str> = response["data"]["errors"]
        .as_array()
        .expect("errors")
        .iter()
        .filter_map(|error| error["stream"].as_str())
        .collect();
    streams.sort_unstable();
    assert_eq!(streams, ["GONE", "LOST"]);
}

#[test]
fn statistics_and_queue_lengths_include_jetstream() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path());
    fill(&server);
    let mut requester = PendingRequest::new(&server, "sys");
    let response = requester.respond(&format!("{PING}.STATSZ"), "");
    response.has_in_order(&[
        "active_servers",
        "jetstream",
        "config",
        "stats",
        "limits",
        "gomaxprocs",
    ]);
    let response = response.json();
    assert_eq!(
        (&response["server"]["jetstream"], &response["server"]["flags"]),
        (&json!(true), &json!(7))
    );
    let told = &response["statsz"]["jetstream"];
    assert_eq!(
        told["config"],
        json!({
            "max_memory": 1 << 20, "max_storage": 1 << 30, "sync_interval": 120_000_000_000_u64,
            "sync_always": true, "domain": "hub", "compress_ok": true, "strict": true,
        }),
        "without the directory"
    );
    assert_eq!(told["limits"]["max_request_batch"], 250);
    assert_eq!(told["limits"]["max_ha_assets"], 10);
    assert_eq!(told["stats"]["accounts"], 1);
    assert_eq!(told["stats"]["api"], json!({"level": 5, "total": 3, "errors": 1}));
    // The system account, and the account with a stream, although it has no connected client.
    assert_eq!(response["statsz"]["active_accounts"], 2);
    let queues = requester.ask(&format!("{PING}.IPQUEUESZ"), r#"{"all":true}"#)["data"].clone();
    for queue in ["SendQ", "JetStream API queue", "JetStream API info queue"] {
        assert_eq!(queues[queue]["pending"], 0, "{queue}");
    }
}

#[test]
fn account_info_shows_the_import_of_the_jetstream_api() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path());
    let mut requester = PendingRequest::new(&server, "sys");
    let api = "$JS.API.>";
    let info = requester.ask("$SYS.REQ.ACCOUNT.A.INFO", "")["data"].clone();
    assert_eq!(info["jetstream_enabled"], true);
    let imports = info["imports"].as_array().expect("imports");
    assert_eq!(imports.len(), 5);
    let found = imports.iter().find(|import| import["subject"] == api).expect("the API");
    assert_eq!(
        *found,
        json!({
            "subject": api, "account": "$SYS", "to": api, "local_subject": api, "type": "service",
            "invalid": false, "share": true, "tracking": false,
        })
    );
    let exports = requester.ask("$SYS.REQ.ACCOUNT.$SYS.INFO", "")["data"]["exports"].clone();
    let found = exports.as_array().expect("exports").iter().find(|e| e["subject"] == api);
    let expected = json!({"subject": api, "type": "service", "response_type": "Singleton"});
    assert_eq!(found, Some(&expected));
}

#[test]
fn jsz_totals_exclude_mirror_consumers_and_do_not_depend_on_paging() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path());
    fill(&server);
    let mut client = PendingRequest::new(&server, "a");
    let body = r#"{"name":"M","storage":"memory","mirror":{"name":"S"}}"#;
    assert_eq!(client.ask("$JS.API.STREAM.CREATE.M", body)["did_create"], true);
    server.wait_for_monitor("/jsz", |jsz| jsz["messages"] == 2);
    for path in ["/jsz", "/jsz?acc=A", "/jsz?accounts=1&offset=5", "/jsz?leader-only=1"] {
        let jsz = server.monitor(path);
        assert_eq!((&jsz["streams"], &jsz["consumers"]), (&json!(2), &json!(1)), "{path}");
        assert!(jsz.get("streams_leader").is_none() && jsz.get("disabled").is_none());
        assert_eq!(jsz["total"], 1);
    }
    let jsz = server.monitor("/jsz?raft=1&acc=A&consumers=1&direct-consumers=1");
    assert_eq!((&jsz["streams_leader"], &jsz["consumers_leader"]), (&json!(2), &json!(1)));
    let streams = jsz["account_details"][0]["stream_detail"].as_array().expect("streams");
    let origin = streams.iter().find(|stream| stream["name"] == "S").expect("the origin");
    assert_eq!(origin["consumer_detail"].as_array().map(Vec::len), Some(1));
    assert_eq!(origin["direct_consumer_detail"].as_array().map(Vec::len), Some(1));
}

#[test]
fn the_varz_subscription_count_with_jetstream_is_stable_across_requests() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path());
    let subscriptions = server.monitor("/varz")["subscriptions"].clone();
    assert!(subscriptions.as_u64().is_some_and(|n| n > 50), "{subscriptions}");
    for _ in 0..3 {
        assert_eq!(server.monitor("/varz")["subscriptions"], subscriptions);
    }
}

#[test]
fn varz_shows_traffic_and_the_jetstream_config_stats_and_limits() {
    let store = tempfile::tempdir().expect("a directory");
    let directory = store.path().display();
    let server = Server::start(&format!(
        "http: \"127.0.0.1:-1\"\nserver_name: S1\nserver_tags: [\"tag\"]
        jetstream {{ store_dir: \"{directory}\", sync_interval: 22s, limits {{ max_ha_assets: 1000 }} }}
        accounts {{
            $SYS {{ users: [{{user: sys, password: x}}] }}
            A {{ users: [{{user: a, password: x}}], jetstream: enabled }}
            B {{ users: [{{user: b, password: x}}], jetstream: enabled }}
        }}"
    ));
    let mut client = server.client(&user("sys"));
    client.send("SUB foo 1\r\nPUB foo 5\r\nhello\r\n");
    assert_eq!(client.message().1, b"hello");
    client.sync();
    for _ in 0..2 {
        let varz = server.monitor("/varz");
        for (field, value) in [
            ("connections", 1),
            ("in_msgs", 1),
            ("in_bytes", 5),
            ("in_client_msgs", 1),
            ("in_client_bytes", 5),
            ("out_client_msgs", 1),
            ("out_client_bytes", 5),
        ] {
            assert_eq!(varz[field], value, "{field}");
        }
        assert!(varz["out_msgs"].as_i64() >= Some(1) && varz["out_bytes"].as_i64() >= Some(5));
        assert!(varz["total_connections"].as_u64() >= Some(1));
        assert!(varz["subscriptions"].as_u64() > Some(10));
        assert_eq!((&varz["server_name"], &varz["tags"]), (&json!("S1"), &json!(["tag"])));
        let jetstream = &varz["jetstream"];
        let expected = store.path().join("jetstream");
        assert_eq!(jetstream["config"]["store_dir"], expected.display().to_string());
        assert_eq!(jetstream["config"]["sync_interval"], 22_000_000_000_u64);
        assert_eq!(jetstream["stats"]["accounts"], 2);
        assert_eq!(jetstream["stats"]["api"]["level"], 5);
        assert_eq!(jetstream["limits"]["max_ha_assets"], 1000);
    }
}

#[test]
fn jsz_pages_accounts_in_name_order() {
    let store = tempfile::tempdir().expect("a directory");
    let directory = store.path().display();
    let server = Server::start(&format!(
        "http: \"127.0.0.1:-1\"\njetstream {{ store_dir: \"{directory}\" }}
        accounts {{
            B {{ users: [{{user: b, password: x}}], jetstream: enabled }}
            A {{ users: [{{user: a, password: x}}], jetstream {{ max_mem: 5MB, max_file: 4MB }} }}
        }}"
    ));
    let names = |query: &str| -> Vec<String> {
        let jsz = server.monitor(&format!("/jsz{query}"));
        assert_eq!((&jsz["total"], &jsz["api"]["level"]), (&json!(2), &json!(5)));
        let details = jsz["account_details"].as_array().cloned().unwrap_or_default();
        details.iter().filter_map(|a| a["id"].as_str().map(str::to_owned)).collect()
    };
    for (query, expected) in [
        ("", vec![]),
        ("?accounts=true", vec!["A", "B"]),
        ("?accounts=true&limit=1", vec!["A"]),
        ("?accounts=true&offset=1&limit=1", vec!["B"]),
        ("?accounts=true&offset=10", vec![]),
        ("?accounts=true&limit=-1&offset=1", vec!["A", "B"]),
        ("?acc=B", vec!["B"]),
        ("?acc=B&accounts=true&offset=5", vec!["B"]),
        ("?acc=NEVER_DECLARED", vec![]),
        ("?acc=NEVER_DECLARED&streams=true", vec![]),
    ] {
        assert_eq!(names(query), expected, "{query}");
    }
    let detail = |account: &str| {
        server.monitor(&format!("/jsz?acc={account}"))["account_details"][0].clone()
    };
    assert_eq!(detail("A")["reserved_memory"], 5 << 20);
    assert_eq!(detail("A")["reserved_storage"], 4 << 20);
    assert_eq!(detail("B")["reserved_memory"], u64::MAX, "no limit");
    assert!(detail("A").get("stream_detail").is_none());
}
