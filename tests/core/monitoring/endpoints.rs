//! The remaining endpoints.

use crate::monitoring::{keys, start, start_with, wait_until};
use nats_base::config::options::Options;
use nats_base::logging::Logger;
use nats_server::server::Server;
use nats_services::monitor::healthz::{HealthzOptions, healthz};
use nats_services::monitor::response::Status;
use serde_json::json;
use std::sync::Arc;

#[test]
fn all_documents_name_the_same_server() {
    let m = start();
    let id = m.server.core().info().server_id.clone();
    for path in [
        "/varz",
        "/connz",
        "/routez",
        "/gatewayz",
        "/leafz",
        "/subsz",
        "/accountz",
        "/accstatz",
        "/jsz",
    ] {
        assert_eq!(m.json(path)["server_id"], id, "{path}");
    }
}

#[test]
fn link_endpoints_show_empty_lists_without_links() {
    let m = start();
    let r = m.json("/routez");
    assert_eq!((&r["num_routes"], &r["routes"]), (&json!(0), &json!([])));
    assert_eq!(r["server_name"], m.server.core().info().server_name);
    assert_eq!(
        keys(&m.get("/routez").body),
        ["server_id", "server_name", "now", "num_routes", "routes"]
    );
    let g = m.json("/gatewayz?accs=1&gw_name=x");
    assert_eq!((&g["outbound_gateways"], &g["inbound_gateways"]), (&json!({}), &json!({})));
    let l = m.json("/leafz?acc=x");
    assert_eq!((&l["leafnodes"], &l["leafs"]), (&json!(0), &json!([])));
    let boolean = |name: &str, value: &str| {
        format!(
            "Error decoding boolean for '{name}': strconv.ParseBool: parsing \"{value}\": invalid syntax"
        )
    };
    m.expect_bad_request("/routez?subs=xxx", &boolean("subs", "xxx"));
    m.expect_bad_request("/gatewayz?subs=xxx", &boolean("subs", "xxx"));
    m.expect_bad_request("/gatewayz?accs=xxx", &boolean("accs", "xxx"));
    m.expect_bad_request("/leafz?subs=detail", &boolean("subs", "detail"));
}

#[test]
fn accountz_lists_accounts_and_shows_their_details() {
    let m = start();
    let mut wire = m.client("");
    wire.send("SUB foo 1\r\n");
    wire.sync();
    let all = m.json("/accountz");
    assert_eq!(all["system_account"], "$SYS");
    assert_eq!(all["accounts"], json!(["$G", "$SYS"]));
    assert!(all.get("account_detail").is_none());
    let one = m.json("/accountz?acc=$G");
    assert!(one.get("accounts").is_none());
    let detail = &one["account_detail"];
    assert_eq!(detail["account_name"], "$G");
    assert_eq!(detail["name_tag"], "$G");
    assert_eq!((&detail["expired"], &detail["complete"]), (&json!(false), &json!(true)));
    assert_eq!((&detail["client_connections"], &detail["subscriptions"]), (&json!(1), &json!(5)));
    assert_eq!(detail["sublist_stats"]["num_inserts"], 5, "its own and what it imports");
    assert!(detail.get("is_system").is_none());
    assert_eq!(m.json("/accountz?acc=$SYS")["account_detail"]["is_system"], true);
    m.expect_bad_request("/accountz?acc=foobar", "Account foobar does not exist");
}

#[test]
fn account_statistics_leave_out_unused_accounts() {
    let m = start();
    assert_eq!(m.json("/accstatz")["account_statz"], json!([]));
    let unused = m.json("/accstatz?unused=1")["account_statz"].clone();
    assert_eq!(crate::monitoring::strings(&unused, "acc"), ["$G", "$SYS"]);
    let _wire = m.busy_client("app");
    let none = json!({"msgs": 0, "bytes": 0});
    let data = json!({"msgs": 1, "bytes": 5, "gateways": none, "routes": none, "leafs": none});
    assert_eq!(
        m.json("/accstatz")["account_statz"],
        json!([{
            "acc": "$G", "name": "$G", "conns": 1, "leafnodes": 0, "total_conns": 1,
            "num_subscriptions": 5, "sent": data, "received": data, "slow_consumers": 0,
        }])
    );
}

#[test]
fn jsz_reports_disabled_without_jetstream() {
    let m = start();
    let j = m.json("/jsz?accounts=true&streams=1&consumers=1&config=1");
    assert_eq!(j["disabled"], true);
    assert_eq!(j["config"], json!({"max_memory": 0, "max_storage": 0}));
    assert_eq!(j["api"], json!({"level": 0, "total": 0, "errors": 0}));
    assert_eq!(j["total"], 0);
    assert!(j.get("account_details").is_none());
    m.expect_bad_request("/jsz?leader-only=1", "filtered response: not leader");
    for name in ["accounts", "streams", "consumers", "direct-consumers", "config", "raft"] {
        let text = format!(
            "Error decoding boolean for '{name}': strconv.ParseBool: parsing \"x\": invalid syntax"
        );
        m.expect_bad_request(&format!("/jsz?{name}=x"), &text);
    }
}

#[test]
fn a_healthy_server_says_ok() {
    let m = start();
    for query in [
        "",
        "?js-enabled=1",
        "?js-enabled-only=true",
        "?js-server-only=true",
        "?js-meta-only=1",
        "?details=1",
        "?account=x&stream=y&consumer=z",
    ] {
        let response = m.get(&format!("/healthz{query}"));
        assert_eq!(
            (response.status, response.body.as_str()),
            (200, r#"{"status":"ok"}"#),
            "{query}"
        );
    }
    assert!(m.log().contains("Healthcheck: js-enabled deprecated, use js-enabled-only instead"));
}

#[test]
fn healthz_requires_an_account_for_a_stream_and_a_stream_for_a_consumer() {
    let m = start();
    let stream = r#"\"account\" must not be empty when checking stream health"#;
    let consumer = r#"\"stream\" must not be empty when checking consumer health"#;
    for (query, text) in [("stream=x", stream), ("account=a&consumer=x", consumer)] {
        let response = m.get(&format!("/healthz?{query}"));
        assert_eq!(response.status, 400);
        assert_eq!(response.header("Content-Type"), Some("application/json"));
        assert_eq!(response.body, format!(r#"{{"status":"error","error":"{text}"}}"#));
        let response = m.get(&format!("/healthz?details=1&{query}"));
        assert_eq!(response.status, 400);
        let error = format!(r#"{{"type":"BAD_REQUEST","error":"{text}"}}"#);
        assert_eq!(response.body, format!(r#"{{"status":"error","errors":[{error}]}}"#));
    }
    let log = m.log();
    assert!(log.contains(&format!("Healthcheck failed: \"{stream}\"")), "{log}");
    assert!(log.contains("Healthcheck failed: 1 errors"), "{log}");
    let response = m.get("/healthz?js-enabled-only=x");
    assert_eq!(
        (response.status, response.header("Content-Type")),
        (400, Some("text/plain; charset=utf-8"))
    );
}

/// The health of a server that was made but not started.
fn health(configure: impl FnOnce(&mut Options), options: &HealthzOptions) -> (Status, String) {
    let mut o = Options::with_defaults();
    configure(&mut o);
    let server = Server::new(Arc::new(o), Arc::new(Logger::new())).expect("a server");
    let (status, document) = healthz(server.services(), options);
    (status, serde_json::to_string(&document).expect("plain data"))
}

#[test]
fn healthz_fails_while_the_client_port_is_not_listening() {
    let text = "failed to be ready for connections after 1ms: server";
    let plain = health(|_| {}, &HealthzOptions::default());
    let expected = format!(r#"{{"status":"error","error":"{text}"}}"#);
    assert_eq!(plain, (Status::InternalServerError, expected));
    let details = HealthzOptions { details: true, ..HealthzOptions::default() };
    let error = format!(r#"{{"type":"CONNECTION","error":"{text}"}}"#);
    let expected = format!(r#"{{"status":"error","errors":[{error}]}}"#);
    assert_eq!(health(|_| {}, &details), (Status::InternalServerError, expected));
}

#[test]
fn jetstream_that_is_configured_but_does_not_run_is_unavailable() {
    let store = tempfile::tempdir().expect("a directory");
    let m = start_with(|o| {
        o.jetstream.enabled = true;
        o.store_dir = store.path().display().to_string();
    });
    assert_eq!(m.get("/healthz").status, 200);
    m.server.services().jetstream().expect("it was started").disable("the disk is full");
    let text = "JetStream not enabled (10076)";
    for query in ["", "?js-enabled-only=true", "?js-meta-only=true"] {
        let response = m.get(&format!("/healthz{query}"));
        let expected = format!(r#"{{"status":"unavailable","error":"{text}"}}"#);
        assert_eq!((response.status, response.body), (503, expected), "{query}");
    }
    let response = m.get("/healthz?details=true");
    let error = format!(r#"{{"type":"JETSTREAM","error":"{text}"}}"#);
    assert_eq!(
        (response.status, response.body),
        (503, format!(r#"{{"status":"error","errors":[{error}]}}"#))
    );
    assert_eq!(m.get("/healthz?js-server-only=true").status, 200);
}

#[test]
fn raftz_and_ipqueuesz_report_nothing_without_jetstream() {
    let m = start();
    for path in ["/raftz", "/raftz?acc=x&group=y"] {
        let response = m.get(path);
        assert_eq!((response.status, response.body.as_str()), (404, "No Raft nodes registered"));
        assert_eq!(response.header("Content-Type"), Some("text/plain; charset=utf-8"));
    }
    assert_eq!(m.json("/ipqueuesz"), json!({}));
    assert_eq!(m.get("/ipqueuesz?all=x").status, 400);
}

#[test]
fn ipqueuesz_with_all_lists_the_queues_of_streams_and_consumers() {
    let store = tempfile::tempdir().expect("a directory");
    let m = start_with(|o| {
        o.jetstream.enabled = true;
        o.store_dir = store.path().display().to_string();
    });
    let mut ask = m.requester();
    for body in [
        r#"{"name":"S","subjects":["s"],"retention":"interest"}"#,
        r#"{"name":"M","storage":"memory","sources":[{"name":"N"}]}"#,
    ] {
        let name = &body[9..10];
        assert_eq!(ask(&format!("$JS.API.STREAM.CREATE.{name}"), body)["did_create"], true);
    }
    for (name, deliver) in [("pull", ""), ("push", r#","deliver_subject":"d""#)] {
        let body = format!(
            r#"{{"stream_name":"S","config":{{"durable_name":"{name}","ack_policy":"explicit"{deliver}}}}}"#
        );
        let subject = format!("$JS.API.CONSUMER.DURABLE.CREATE.S.{name}");
        assert_eq!(ask(&subject, &body)["name"], name);
    }
    let queues = m.json("/ipqueuesz?all=1&queues=ACC");
    let queues = queues.as_object().expect("an object");
    assert!(queues.values().all(|queue| *queue == json!({"pending": 0})));
    let names: Vec<&str> = queues.keys().map(String::as_str).collect();
    assert_eq!(
        names,
        [
            "[ACC:$G] consumer 'pull' on stream 'S' ackMsgs",
            "[ACC:$G] consumer 'pull' on stream 'S' pull requests",
            "[ACC:$G] consumer 'push' on stream 'S' ackMsgs",
            "[ACC:$G] stream 'M' direct gets",
            "[ACC:$G] stream 'M' messages",
            "[ACC:$G] stream 'M' obs",
            "[ACC:$G] stream 'M' sendQ",
            "[ACC:$G] stream 'S' acks",
            "[ACC:$G] stream 'S' direct gets",
            "[ACC:$G] stream 'S' messages",
            "[ACC:$G] stream 'S' obs",
            "[ACC:$G] stream 'S' sendQ",
            "[ACC:$G] stream sources 'M' msgs",
        ]
    );
    assert_eq!(m.json("/ipqueuesz?queues=ACC"), json!({}));
}

#[test]
fn stacksz_lists_threads_by_name() {
    let m = start();
    let response = m.get("/stacksz");
    assert_eq!(response.header("Content-Type"), Some("application/json"));
    if support::is_portable() {
        return assert!(response.body.contains("threads are not visible"));
    }
    // Threads name themselves when they begin to run.
    for name in ["\nmonitor\n", "\nreactor-0\n"] {
        wait_until("a thread has its name", || m.get("/stacksz").body.contains(name).then_some(()));
    }
}

#[test]
fn debug_vars_returns_cmdline_and_memstats_as_json() {
    let m = start();
    let response = m.get("/debug/vars");
    assert_eq!(response.header("Content-Type"), Some("application/json; charset=utf-8"));
    assert_eq!(response.header("Access-Control-Allow-Origin"), None);
    assert!(response.body.starts_with("{\n\"cmdline\": [\""), "{}", response.body);
    let vars: serde_json::Value = serde_json::from_str(&response.body).expect("JSON");
    assert!(vars["memstats"]["Sys"].as_u64().is_some_and(|n| n > 0));
}

#[test]
fn the_root_path_serves_an_ascii_html_page() {
    let m = start();
    let response = m.get("/");
    assert_eq!(
        (response.status, response.header("Content-Type")),
        (200, Some("text/html; charset=utf-8"))
    );
    assert!(response.body.is_ascii());
    assert!(response.body.contains("v2.15.3"));
    assert!(response.body.contains("href=\"./connz\""));
}

#[test]
fn imports_of_one_subject_from_two_accounts_are_both_shown() {
    use nats_base::config::options::account::{AccountOptions, ServiceExport, ServiceImport};
    let m = crate::monitoring::start_with(|o| {
        let mut app = AccountOptions::new("APP");
        for name in ["CLOUD", "CLOUD2"] {
            let mut account = AccountOptions::new(name);
            let export = ServiceExport { subject: "downlink.>".to_owned(), ..Default::default() };
            account.service_exports.push(export);
            o.accounts.push(account);
            app.service_imports.push(ServiceImport {
                account: name.to_owned(),
                subject: "downlink.>".to_owned(),
                to: "event.>".to_owned(),
                share: false,
            });
        }
        o.accounts.push(app);
    });
    let detail = m.json("/accountz?acc=APP")["account_detail"].clone();
    let mut of: Vec<_> = detail["imports"]
        .as_array()
        .expect("imports")
        .iter()
        .filter(|i| i["subject"] == "downlink.>")
        .inspect(|i| assert_eq!(i["local_subject"], "event.>"))
        .map(|i| i["account"].as_str().expect("a name").to_owned())
        .collect();
    of.sort();
    assert_eq!(of, ["CLOUD", "CLOUD2"]);
}

/// Regression test: `/jsz` answered 200 with zero streams.
#[test]
fn jsz_returns_503_while_a_shard_does_not_respond() {
    let store = tempfile::tempdir().expect("a directory");
    let m = start_with(|o| {
        o.jetstream.enabled = true;
        o.store_dir = store.path().display().to_string();
    });
    let handle = m.server.services().jetstream().expect("JetStream runs");
    let (enter, entered) = std::sync::mpsc::channel::<()>();
    let (release, released) = std::sync::mpsc::channel::<()>();
    let holder = std::thread::spawn(move || {
        handle.ask(move |_, _, _| {
            enter.send(()).expect("the test waits");
            // Returns when the sender is dropped.
            let _ = released.recv();
        });
    });
    entered.recv_timeout(support::DEADLINE).expect("the shard is held");

    let response = m.get("/jsz");
    drop(release);
    holder.join().expect("the thread ends");
    assert_eq!(response.status, 503, "{}", response.body);
    wait_until("the shard answers", || (m.get("/jsz").status == 200).then_some(()));
}
