//! One tenant or one failing directory cannot harm the rest of the store.

use crate::{api, client, consumer, create, request, start};
use std::fs;
use support::wait_until;

/// Regression test: a consumer on a memory stream with a NUL in its name made every later
/// checkpoint fail.
#[test]
fn names_that_are_invalid_as_file_names_do_not_reach_the_disk() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "V", "");

    let in_files = api(&mut wire, "STREAM.CREATE.a\0b", r#"{"name":"a\u0000b"}"#);
    assert_eq!(in_files["error"]["err_code"], 10049, "{in_files}");
    let body = r#"{"name":"a\u0000b","subjects":["a"],"storage":"memory"}"#;
    assert_eq!(api(&mut wire, "STREAM.CREATE.a\0b", body)["did_create"], true);
    let body = r#"{"stream_name":"a\u0000b","config":{"durable_name":"c"}}"#;
    let created = api(&mut wire, "CONSUMER.CREATE.a\0b.c", body);
    let body = r#"{"stream_name":"V","config":{"durable_name":"c\u0000"}}"#;
    assert!(api(&mut wire, "CONSUMER.CREATE.V.c\0", body)["error"].is_object());

    // An erasure triggers a checkpoint.
    request(&mut wire, "V", "first");
    let erased = api(&mut wire, "STREAM.MSG.DELETE.V", r#"{"seq":1}"#);
    assert_eq!(erased["success"], true, "{erased}");
    assert_eq!(created["name"], "c", "{created}");
}

#[test]
fn a_failing_stream_shows_no_path_in_errors_spares_other_streams_and_fails_liveness() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "A", r#","max_bytes":100000"#);
    create(&mut wire, "B", "");
    request(&mut wire, "A", "first");

    // A symbolic link to itself makes every call fail, even for root.
    let msgs = store.path().join("jetstream/$G/streams/A/msgs");
    fs::remove_dir_all(&msgs).expect("there");
    std::os::unix::fs::symlink("msgs", &msgs).expect("made");
    let mut acks = (0..200).map(|_| request(&mut wire, "A", &"x".repeat(50_000)));
    let error = acks.find(|ack| ack.contains("error")).expect("the next block cannot be created");
    assert!(error.contains(" streams/A/msgs") && !error.contains("jetstream/"), "{error}");

    consumer(&mut wire, "B", "c", "");
    request(&mut wire, "B", "first");
    for (call, body) in [("MSG.DELETE", r#"{"seq":1}"#), ("PURGE", ""), ("DELETE", "")] {
        let reply = api(&mut wire, &format!("STREAM.{call}.B"), body);
        assert_eq!(reply["success"], true, "{reply}");
    }
    assert_eq!(server.monitor("/healthz?js-enabled-only=true")["status"], "unavailable");
}

/// Regression test: publishes were written to the unlinked file, and acknowledged.
#[test]
#[ignore = "long"]
fn a_stream_whose_files_are_deleted_refuses_publishes_and_fails_liveness() {
    for deleted in ["jetstream", "jetstream/$G/streams/A"] {
        let store = tempfile::tempdir().expect("a directory");
        let server = start(store.path(), "", "");
        let mut wire = client(&server, "");
        create(&mut wire, "A", "");
        request(&mut wire, "A", "first");
        let is_live = || server.monitor("/healthz?js-enabled-only=true")["status"] == "ok";
        assert!(is_live());

        // The server may create a file meanwhile.
        wait_until("the deletion", || fs::remove_dir_all(store.path().join(deleted)).ok());
        assert!(deleted != "jetstream" || !is_live(), "also without a publish");
        wait_until("a refusal", || request(&mut wire, "A", "x").contains("error").then_some(()));
        wait_until("a failed probe", || (!is_live()).then_some(()));
    }
}

#[test]
#[ignore = "long"]
fn symlinked_data_is_served_and_readiness_fails_while_the_target_is_missing() {
    for linked in std::path::Path::new("jetstream/$G/streams/S/obs/c").ancestors().take(5) {
        let store = tempfile::tempdir().expect("a directory");
        let at = |name: &str| store.path().join(name);
        let server = start(store.path(), "", "");
        let mut wire = client(&server, "");
        create(&mut wire, "S", "");
        consumer(&mut wire, "S", "c", "");
        request(&mut wire, "S", "first");
        drop(server);
        // Start and stop the server once, to empty the journal.
        drop(start(store.path(), "", ""));

        fs::rename(store.path().join(linked), at("away")).expect("moved");
        std::os::unix::fs::symlink(at("volume"), store.path().join(linked)).expect("linked");
        let server = start(store.path(), "", "");
        assert_eq!(server.monitor("/healthz")["status"], "unavailable", "{linked:?}");
        drop(server);

        fs::rename(at("away"), at("volume")).expect("moved");
        let server = start(store.path(), "", "");
        let info = api(&mut client(&server, ""), "CONSUMER.INFO.S.c", "");
        assert_eq!(info["num_pending"], 1, "{linked:?}: {info}");
        assert_eq!(server.monitor("/healthz")["status"], "ok", "{linked:?}");
    }
}

/// A single Go server treats any other entry as an account, and then never becomes healthy.
#[test]
fn the_jetstream_directory_contains_only_account_directories_and_snap_staging() {
    let store = tempfile::tempdir().expect("a directory");
    let root = store.path().join("jetstream");
    for old in [".journal", ".purged", ".orphans/1.A.S", ".conflicts/2.A.T", "$SYS/_js_"] {
        fs::create_dir_all(root.join(old)).expect("made");
    }
    let server = start(store.path(), "", "");
    create(&mut client(&server, ""), "S", "");

    let entries = fs::read_dir(&root).expect("there");
    let mut names: Vec<_> = entries.map(|entry| entry.expect("listed").file_name()).collect();
    names.sort();
    assert_eq!(names, ["$G", "$SYS", ".snap-staging"]);
    assert!(root.join("$SYS/.conflicts/2.A.T").exists());
}

#[test]
fn a_stream_may_relax_the_sync_interval_only_if_the_operator_allows_it() {
    for (options, wanted, expected) in [
        ("", "1h", "1h0m0s"),
        ("sync_interval: always", "1h", "always"),
        ("sync_interval: 10s", "1h", "10s"),
        ("sync_interval: 10s", "always", "always"),
        ("sync_interval: always, allow_sync_override: true", "1h", "1h0m0s"),
    ] {
        let store = tempfile::tempdir().expect("a directory");
        let server = start(store.path(), options, "");
        let mut wire = client(&server, "");
        create(&mut wire, "S", &format!(r#","metadata":{{"sync_interval":"{wanted}"}}"#));
        let info = api(&mut wire, "STREAM.INFO.S", "");
        assert_eq!(info["guarantees"]["sync_interval"], expected, "{options}");
    }
}
