//! `read_permissions`. Which request reads what is tested beside the code.

use crate::support::{Server, Wire};
use crate::{admin_request, assert_invalid, jetstream, mqtt, mqtt_publish, user};

fn config(store: &tempfile::TempDir, is_on: bool) -> String {
    format!(
        r#"{}read_permissions: {is_on}
        server_name: s
        mqtt {{ listen: "127.0.0.1:-1" }}
        authorization {{ users: [
            {{ user: admin, password: admin }}
            {{ user: ann, password: ann, permissions {{ subscribe: ["s.ann", "_INBOX.ann"], publish {{ deny: locked }} }} }}
        ] }}"#,
        jetstream(store)
    )
}

/// A server whose stream `S` has "secret" on `s.bob`, then "own" on `s.ann`.
fn start(store: &tempfile::TempDir, is_on: bool) -> (Server, Wire, Wire) {
    let server = Server::start(&config(store, is_on));
    let mut admin = user(&server, "admin");
    let stream = r#"{"name":"S","subjects":["s.*"],"allow_direct":true}"#;
    admin_request(&mut admin, "$JS.API.STREAM.CREATE.S", stream);
    admin_request(&mut admin, "s.bob", "secret");
    admin_request(&mut admin, "s.ann", "own");
    let ann = user(&server, "ann");
    (server, admin, ann)
}

fn send(ann: &mut Wire, call: &str, body: &str) {
    ann.send(format!("PUB $JS.API.{call} _INBOX.ann {}\r\n{body}\r\n", body.len()));
}

fn allowed(ann: &mut Wire, call: &str, body: &str) -> String {
    send(ann, call, body);
    String::from_utf8_lossy(&ann.message().1).into_owned()
}

fn refused(ann: &mut Wire, call: &str, body: &str) -> String {
    send(ann, call, body);
    ann.expect_error(&format!("Permissions Violation for Publish to \"$JS.API.{call}\""));
    let answer = String::from_utf8_lossy(&ann.message().1).into_owned();
    assert!(answer.contains("403") && answer.contains("permissions violation"), "{answer}");
    answer
}

fn consumer(config: &str) -> String {
    format!(r#"{{"stream_name":"S","config":{{"ack_policy":"explicit",{config}}}}}"#)
}

#[test]
fn gets_and_consumers_need_the_right_to_subscribe_once_the_option_is_on() {
    let store = tempfile::tempdir().expect("a directory");
    let (server, _admin, mut ann) = start(&store, false);
    assert!(allowed(&mut ann, "DIRECT.GET.S.s.bob", "").ends_with("secret"));
    assert!(server.monitor("/varz")["read_permissions"].is_null());
    server.reload(&config(&store, true)).expect("a reload");
    assert!(refused(&mut ann, "DIRECT.GET.S.s.bob", "").starts_with("NATS/1.0 403"));
    refused(&mut ann, "DIRECT.GET.S", r#"{"seq":1}"#);
    refused(&mut ann, "STREAM.MSG.GET.S", r#"{"last_by_subj":"s.bob"}"#);
    refused(&mut ann, "CONSUMER.CREATE.S", &consumer(r#""filter_subjects":["s.ann","s.bob"]"#));
    refused(&mut ann, "STREAM.CREATE.M", r#"{"name":"M","mirror":{"name":"S"}}"#);
    assert!(allowed(&mut ann, "DIRECT.GET.S.s.ann", "").ends_with("own"));
    assert!(allowed(&mut ann, "STREAM.MSG.GET.S", r#"{"last_by_subj":"s.ann"}"#).contains("b3du"));
    allowed(&mut ann, "CONSUMER.CREATE.S.c", &consumer(r#""filter_subject":"s.ann""#));
    assert_eq!(allowed(&mut ann, "CONSUMER.MSG.NEXT.S.c", "1"), "own");
    assert!(
        server
            .monitor_text("/metrics")
            .contains("varz_read_permissions_violations{server_id=\"s\"} 5")
    );
    server.reload(&config(&store, false)).expect("a reload");
    assert!(allowed(&mut ann, "DIRECT.GET.S.s.bob", "").ends_with("secret"));
    assert_invalid("read_permissions: perhaps", "bool");
}

#[test]
fn the_consumer_of_another_user_delivers_only_what_may_be_read() {
    let store = tempfile::tempdir().expect("a directory");
    let (_server, mut admin, mut ann) = start(&store, true);
    admin_request(
        &mut admin,
        "$JS.API.CONSUMER.CREATE.S.all",
        &consumer(r#""durable_name":"all""#),
    );
    send(&mut ann, "CONSUMER.MSG.NEXT.S.all", "2");
    // This answer comes after whatever the pull request has got.
    allowed(&mut ann, "CONSUMER.INFO.S.all", "");
    admin.send("PUB $JS.API.CONSUMER.MSG.NEXT.S.all _INBOX.admin 1\r\n1\r\n");
    assert_eq!(admin.message().1, b"secret");
    assert!(!ann.sync().concat().contains("secret"));
}

#[test]
fn the_server_cannot_be_made_to_send_a_request_for_the_user() {
    let store = tempfile::tempdir().expect("a directory");
    let (_server, mut admin, mut ann) = start(&store, true);
    // She stores a request where she may read, and asks for it with the API as the reply subject.
    let copy =
        r#"{"name":"M","sources":[{"name":"S","subject_transforms":[{"src":">","dest":"x.>"}]}]}"#;
    ann.send(format!("PUB s.ann _INBOX.ann {}\r\n{copy}\r\n", copy.len()));
    ann.message();
    ann.send("PUB $JS.API.DIRECT.GET.S.s.ann $JS.API.STREAM.CREATE.M 0\r\n\r\n");
    ann.expect_error("Permissions Violation for Publish to \"$JS.API.DIRECT.GET.S.s.ann\"");
    assert_eq!(admin_request(&mut admin, "$JS.API.STREAM.NAMES", "")["total"], 1);
}

#[test]
fn mqtt_is_no_way_around() {
    let store = tempfile::tempdir().expect("a directory");
    let (server, mut admin, _ann) = start(&store, true);
    let request = consumer(r#""durable_name":"c","deliver_subject":"out""#);
    mqtt(&server, "ann", "ann").send(mqtt_publish("$JS/API/CONSUMER/CREATE/S/c", &request));
    server.wait_for_log("no right to read all subjects");
    assert_eq!(
        admin_request(&mut admin, "$JS.API.STREAM.INFO.S", "")["state"]["consumer_count"],
        0
    );
}

#[test]
fn a_dead_letter_subject_needs_the_right_to_publish() {
    let store = tempfile::tempdir().expect("a directory");
    let (_server, _admin, mut ann) = start(&store, false);
    let request = |to: &str| consumer(&format!(r#""metadata":{{"dead_letter_subject":"{to}"}}"#));
    refused(&mut ann, "CONSUMER.CREATE.S.c", &request("locked"));
    assert!(!allowed(&mut ann, "CONSUMER.CREATE.S.c", &request("open")).contains("\"error\""));
}
