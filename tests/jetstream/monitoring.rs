//! JetStream in the monitoring documents.

use crate::{client, consumer, create, request, start};
use support::wait_until;

#[test]
fn jsz_shows_the_configuration_and_state_of_streams_and_consumers() {
    let store = tempfile::tempdir().expect("a directory");
    let limits = "max_memory_store: 1MB, max_file_store: 1GB, sync_interval: always";
    let server = start(store.path(), limits, "");
    let mut wire = client(&server, "");
    create(&mut wire, "S", r#","max_bytes":10000"#);
    consumer(&mut wire, "S", "c", "");
    request(&mut wire, "S", "hello");
    let jsz = server.monitor("/jsz?consumers=1&config=1");
    assert_eq!(jsz["config"]["max_memory"], 1 << 20);
    assert_eq!(jsz["config"]["sync_always"], true);
    assert_eq!((&jsz["streams"], &jsz["consumers"]), (&1.into(), &1.into()));
    assert_eq!(jsz["reserved_storage"], 10_000);
    assert_eq!(jsz["messages"], 1);
    let stream = &jsz["account_details"][0]["stream_detail"][0];
    assert_eq!(stream["state"]["messages"], 1);
    assert_eq!(stream["config"]["max_bytes"], 10_000);
    assert_eq!(stream["consumer_detail"][0]["config"]["durable_name"], "c");
    assert!(server.monitor("/jsz")["account_details"].is_null());
    let varz = server.monitor("/varz");
    assert_eq!(varz["jetstream"]["stats"]["storage"], jsz["storage"]);
    assert_eq!(varz["jetstream"]["stats"]["accounts"], 1);
    assert_eq!(server.monitor("/accountz?acc=$G")["account_detail"]["jetstream_enabled"], true);
}

#[test]
fn healthz_reports_missing_and_unrecovered_assets() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "S", "");
    assert_eq!(server.monitor("/healthz")["status"], "ok");
    let missing = server.monitor("/healthz?account=$G&stream=nope");
    assert_eq!(missing["error"], "JetStream stream \"nope\" not found on account \"$G\"");
    std::fs::create_dir_all(store.path().join("jetstream/$G/streams/LOST")).expect("a directory");
    let broken = server.monitor("/healthz");
    assert_eq!(broken["error"], "JetStream stream '$G > LOST' could not be recovered");
    // Simulate an account that was renamed while its directory was not.
    std::fs::create_dir_all(store.path().join("jetstream/OLD/streams/S")).expect("a directory");
    let unknown = "JetStream account 'OLD' could not be resolved";
    assert_eq!(server.monitor("/healthz")["error"], unknown);
    let all = server.monitor("/healthz?details=true");
    let of = |n: usize| (all["errors"][n]["account"].as_str(), all["errors"][n]["type"].as_str());
    assert_eq!((of(0), of(1)), ((Some("OLD"), Some("ACCOUNT")), (Some("$G"), Some("STREAM"))));
    // The directory of an account may be a link.
    std::os::unix::fs::symlink("OLD", store.path().join("jetstream/LINK")).expect("linked");
    assert_eq!(server.monitor("/healthz")["error"], unknown.replace("OLD", "LINK"));
    std::fs::remove_file(store.path().join("jetstream/LINK")).expect("removed");
}

#[test]
fn healthz_ignores_non_account_directories_such_as_lost_and_found() {
    let store = tempfile::tempdir().expect("a directory");
    for dir in ["lost+found", ".snapshot", "team/a/streams"] {
        std::fs::create_dir_all(store.path().join("jetstream").join(dir)).expect("a directory");
    }
    let server = start(store.path(), "", r#"accounts { "team/a": { jetstream: enabled } }"#);
    assert_eq!(server.monitor("/healthz")["status"], "ok");
}

/// Regression test: the page showed the top receivers since startup, and no consumers at all.
#[test]
fn the_status_page_shows_lagging_consumers_and_active_publishers() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "\"name\":\"publisher\"");
    create(&mut wire, "S", r#","max_msgs":10"#);
    consumer(&mut wire, "S", "late", "");
    let _quiet = server.client("\"name\":\"quiet\"");
    for _ in 0..5 {
        request(&mut wire, "S", "hello");
    }
    let page = server.monitor("/statusz");
    assert_eq!((&page["level"], &page["totals"]["servers"]), (&"ok".into(), &1.into()));
    let totals = &page["totals"];
    assert_eq!((&totals["consumers_behind"], &totals["messages"]), (&1.into(), &5.into()));
    let late = &page["consumers"]["rows"][0];
    assert_eq!((&late["stream"], &late["name"]), (&"S".into(), &"late".into()));
    assert_eq!((&late["figures"]["pending"], &late["state"]), (&5.into(), &"behind".into()));
    assert_eq!(late["settings"]["durable"], true);
    assert_eq!(page["streams"]["rows"][0]["settings"]["max_messages"], 10);
    assert!(!page.to_string().contains("hello"), "no payloads");
    // A rate needs two samples, so the first page has none.
    assert!(late["figures"]["rate"].is_null(), "{late}");
    let page = wait_until("a rate", || {
        request(&mut wire, "S", "hello");
        let grows = |page: &serde_json::Value| {
            page["streams"]["rows"][0]["figures"]["rate"].as_f64() > Some(0.0)
                && page["clients"][0]["rates"][0].as_f64() > Some(0.0)
        };
        Some(server.monitor("/statusz")).filter(grows)
    });
    assert_eq!(page["consumers"]["rows"][0]["state"], "stalled");
    let [first, second] = [0, 1].map(|n| &page["clients"][n]);
    assert_eq!((&first["name"], &first["account"]), (&"publisher".into(), &"$G".into()));
    assert_eq!((&second["name"], second["share"].as_f64()), (&"quiet".into(), Some(0.0)));
}
