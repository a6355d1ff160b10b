//! Enabling JetStream, its limits, and what a reload preserves.

use crate::{api, client, create, request, start};
use support::Server;

#[test]
fn unset_limits_default_to_a_share_of_system_memory_and_disk() {
    let dynamic = nats_base::process::limits::usable_memory_bytes() / 4 * 3;
    let gib = 1_u64 << 30;
    for (limits, memory, store) in [
        ("", Some(dynamic), None),
        ("max_mem_store: 2GB, max_file_store: 1TB", Some(2 * gib), Some(1024 * gib)),
        ("max_mem_store: 2GB", Some(2 * gib), None),
        ("max_file_store: 1GB", Some(dynamic), Some(gib)),
        ("max_mem_store: 0, max_file_store: 0", Some(0), Some(0)),
        ("max_mem_store: -1, max_file_store: -1", Some(dynamic), None),
    ] {
        let place = tempfile::tempdir().expect("a directory");
        let store_dir = place.path().join("made");
        let server = start(&store_dir, limits, "");
        let config = server.monitor("/jsz")["config"].clone();
        assert_eq!(config["max_memory"].as_u64(), memory, "{limits}: {config}");
        match store {
            Some(store) => assert_eq!(config["max_storage"], store, "{limits}: {config}"),
            None => assert!(config["max_storage"].as_u64() > Some(0), "{limits}: {config}"),
        }
        assert!(store_dir.is_dir(), "it was made");
    }
}

#[test]
fn a_domain_alone_does_not_enable_jetstream() {
    let server = Server::start("jetstream { domain: HUB, enabled: false }");
    let mut wire = client(&server, "");
    assert!(wire.info["jetstream"].is_null());
    assert!(request(&mut wire, "$JS.API.INFO", "").starts_with("NATS/1.0 503"));
}

#[test]
fn account_info_shows_the_configured_jetstream_limits() {
    let store = tempfile::tempdir().expect("a directory");
    let server = start(
        store.path(),
        "max_mem_store: 8GB, max_file_store: 5TB",
        "accounts { \
         A { jetstream: enabled, users: [ {user: a, password: pwd} ] }, \
         B { jetstream: {max_streams: 7, max_consumers: 2k, max_mem: 3GB, max_store: 2TB}, \
             users: [ {user: b, password: pwd} ] }, \
         C { users: [ {user: c, password: pwd} ] } }",
    );
    let mut b = client(&server, r#""user":"b","pass":"pwd""#);
    let limits = api(&mut b, "INFO", "")["limits"].clone();
    for (field, value) in [
        ("max_streams", 7),
        ("max_consumers", 2000),
        ("max_memory", 3 << 30),
        ("max_storage", 2_u64 << 40),
    ] {
        assert_eq!(limits[field], value, "{field}");
    }
    let mut a = client(&server, r#""user":"a","pass":"pwd""#);
    assert_eq!(api(&mut a, "INFO", "")["limits"]["max_streams"], -1);
    let mut c = client(&server, r#""user":"c","pass":"pwd""#);
    assert_eq!(api(&mut c, "INFO", "")["error"]["err_code"], 10039);
}

/// Data that must be encrypted is never stored in plaintext. `tests/tpm/run` tests the feature.
#[test]
#[cfg(not(feature = "tpm"))]
fn tpm_options_fail_startup_without_tpm_support_or_together_with_a_key() {
    let store = tempfile::tempdir().expect("a directory");
    for (more, text) in [
        ("", "TPM functionality is not supported on this platform"),
        (", key: \"secret\"", "JetStream encryption key may not be used with TPM options"),
    ] {
        let config = format!(
            "listen: \"127.0.0.1:-1\"\njetstream {{ store_dir: {:?}{more}, \
             tpm {{ keys_file: \"keys\", encryption_password: \"s\" }} }}",
            store.path()
        );
        let (code, output) = Server::launch(Some(&config), &[]).wait_for_exit();
        assert_eq!(code, Some(1), "{output}");
        assert!(output.contains(&format!("Can't start JetStream: {text}")), "{output}");
    }
}

#[test]
fn an_account_with_a_zero_disk_limit_cannot_use_file_storage() {
    let store = tempfile::tempdir().expect("a directory");
    let limits = "mem: 1024, disk: 0, streams: 1, consumers: 2";
    let server = start(
        store.path(),
        "max_mem_store: 256MB, max_file_store: 2GB",
        &format!(
            "accounts {{ one {{ jetstream: {{ {limits} }}, users: [{{user: u, password: pwd}}] }} }}\nno_auth_user: u"
        ),
    );
    let mut wire = client(&server, "");
    let refused = api(&mut wire, "STREAM.CREATE.disk", r#"{"name":"disk","storage":"file"}"#);
    assert_eq!(refused["error"]["err_code"], 10047, "{refused}");
    create(&mut wire, "memory", r#","storage":"memory""#);
}

#[test]
fn reload_keeps_streams_and_their_clients() {
    let store = tempfile::tempdir().expect("a directory");
    let jetstream = format!("jetstream {{ store_dir: \"{}\" }}", store.path().display());
    for (before, after) in [
        // Nothing changes.
        (
            "accounts { A { users: [ {user: a, password: pwd} ] }, \
             B { jetstream: {max_streams: 10}, users: [ {user: b, password: pwd} ] }, \
             SYS { users: [ {user: s, password: pwd} ] } }\nno_auth_user: b\nsystem_account: SYS",
            "accounts { A { users: [ {user: a, password: pwd} ] }, \
             B { jetstream: {max_streams: 10}, users: [ {user: b, password: pwd} ] }, \
             SYS { users: [ {user: s, password: pwd} ] } }\nno_auth_user: b\nsystem_account: SYS",
        ),
        // Users of the global account change.
        (
            "authorization { users [ {user: anonymous}, {user: user1, password: pwd} ] }\n\
             no_auth_user: anonymous",
            "authorization { users [ {user: anonymous}, {user: user1, password: pwd2} ] }\n\
             no_auth_user: anonymous",
        ),
    ] {
        let server = Server::start(&format!("{jetstream}\n{before}"));
        let mut wire = client(&server, "");
        create(&mut wire, "foo", "");
        for n in 0..10 {
            request(&mut wire, "foo", &n.to_string());
        }
        assert_eq!(api(&mut wire, "STREAM.INFO.foo", "")["state"]["messages"], 10);
        server.reload(&format!("{jetstream}\n{after}")).expect("reloads");
        let mut wire = client(&server, "");
        assert!(api(&mut wire, "INFO", "")["error"].is_null());
        assert_eq!(request(&mut wire, "foo", "x"), r#"{"stream":"foo","seq":11}"#);
        create(&mut wire, "bar", "");
        for name in ["foo", "bar"] {
            api(&mut wire, &format!("STREAM.DELETE.{name}"), "");
        }
    }
}

#[test]
fn account_directories_directly_in_store_dir_are_moved_into_its_jetstream_subdirectory() {
    let store = tempfile::tempdir().expect("a directory");
    let mut server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    create(&mut wire, "TEST", "");
    request(&mut wire, "TEST", "TSS");
    crate::consumer(&mut wire, "TEST", "dev", "");
    server.signal("TERM");
    server.wait_for_exit();
    let inner = store.path().join("jetstream");
    for entry in std::fs::read_dir(&inner).expect("a directory") {
        let entry = entry.expect("an entry");
        std::fs::rename(entry.path(), store.path().join(entry.file_name())).expect("moved");
    }
    std::fs::remove_dir(&inner).expect("it is empty");
    let server = start(store.path(), "", "");
    let mut wire = client(&server, "");
    assert_eq!(api(&mut wire, "STREAM.NAMES", "")["streams"], serde_json::json!(["TEST"]));
    assert_eq!(api(&mut wire, "CONSUMER.NAMES.TEST", "")["consumers"], serde_json::json!(["dev"]));
    assert_eq!(api(&mut wire, "STREAM.INFO.TEST", "")["state"]["messages"], 1);
}

#[test]
fn jsz_shows_the_configured_sync_interval() {
    for (option, interval, always) in [
        // By default no interval is shown, because every write is synced before it is acknowledged.
        // Regression check: `/jsz` used to show two minutes.
        ("", None, Some(true)),
        ("sync_interval: 10s", Some(10_000_000_000_u64), None),
        ("sync_interval: always", Some(120_000_000_000), Some(true)),
    ] {
        let store = tempfile::tempdir().expect("a directory");
        let server = start(store.path(), option, "");
        let config = server.monitor("/jsz")["config"].clone();
        assert_eq!(config["sync_interval"].as_u64(), interval, "{option}: {config}");
        assert_eq!(config["sync_always"].as_bool(), always, "{option}: {config}");
        let said = server.log_lines().iter().any(|line| line.contains(r#"`sync_interval: "2m"`"#));
        assert_eq!(said, always.is_some(), "{option}");
    }
}

#[test]
fn the_system_account_cannot_enable_jetstream() {
    let store = tempfile::tempdir().expect("a directory");
    let config = format!(
        "listen: \"127.0.0.1:-1\"\njetstream {{ store_dir: \"{}\" }}\n\
         accounts {{ SYS {{ jetstream: enabled, users: [ {{user: s, password: pwd}} ] }} }}\n\
         system_account: SYS",
        store.path().display()
    );
    let mut server = Server::launch(Some(&config), &[]);
    let (code, output) = server.wait_for_exit();
    assert_eq!(code, Some(1), "{output}");
    assert!(
        output.contains("[FTL] Not allowed to enable JetStream on the system account"),
        "{output}"
    );
}
