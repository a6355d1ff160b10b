//! `read_permissions`. Unit tests cover which subjects each request reads.

use crate::extensions::{admin_request, assert_invalid, jetstream, mqtt, mqtt_publish, user};
use support::{Server, Wire};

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
    start_with(&config(store, is_on))
}

fn start_with(config: &str) -> (Server, Wire, Wire) {
    let server = Server::start(config);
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
    let response = String::from_utf8_lossy(&ann.message().1).into_owned();
    assert!(response.contains("403") && response.contains("permissions violation"), "{response}");
    response
}

fn consumer(config: &str) -> String {
    format!(r#"{{"stream_name":"S","config":{{"ack_policy":"explicit",{config}}}}}"#)
}

#[test]
fn read_permissions_make_gets_and_consumers_require_subscribe_permission() {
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
fn pulling_from_another_users_consumer_delivers_only_permitted_subjects() {
    let store = tempfile::tempdir().expect("a directory");
    let (_server, mut admin, mut ann) = start(&store, true);
    admin_request(
        &mut admin,
        "$JS.API.CONSUMER.CREATE.S.all",
        &consumer(r#""durable_name":"all""#),
    );
    send(&mut ann, "CONSUMER.MSG.NEXT.S.all", "2");
    // Use an info request as a barrier: any delivery for the pull request would arrive before its
    // response.
    allowed(&mut ann, "CONSUMER.INFO.S.all", "");
    admin.send("PUB $JS.API.CONSUMER.MSG.NEXT.S.all _INBOX.admin 1\r\n1\r\n");
    assert_eq!(admin.message().1, b"secret");
    assert!(!ann.sync().concat().contains("secret"));
}

#[test]
fn a_direct_get_cannot_use_an_api_subject_as_its_reply_subject() {
    let store = tempfile::tempdir().expect("a directory");
    let (_server, mut admin, mut ann) = start(&store, true);
    // Ann stores the body of an API request on a subject that she may read. She then gets that
    // message with an API subject as the reply subject, to make the server send the request.
    let copy =
        r#"{"name":"M","sources":[{"name":"S","subject_transforms":[{"src":">","dest":"x.>"}]}]}"#;
    ann.send(format!("PUB s.ann _INBOX.ann {}\r\n{copy}\r\n", copy.len()));
    ann.message();
    ann.send("PUB $JS.API.DIRECT.GET.S.s.ann $JS.API.STREAM.CREATE.M 0\r\n\r\n");
    ann.expect_error("Permissions Violation for Publish to \"$JS.API.DIRECT.GET.S.s.ann\"");
    assert_eq!(admin_request(&mut admin, "$JS.API.STREAM.NAMES", "")["total"], 1);
}

#[test]
fn mqtt_cannot_bypass_read_permissions() {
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

/// Like [`start`], but ann may subscribe to everything except `s.bob`, also as a leafnode of the
/// domain `hub`.
fn start_denying(store: &tempfile::TempDir) -> (Server, Wire, Wire) {
    let config = config(store, true)
        .replace(r#"subscribe: ["s.ann", "_INBOX.ann"]"#, r#"subscribe { deny: "s.bob" }"#)
        .replace("jetstream {", "leafnodes { listen: \"127.0.0.1:-1\" }\njetstream { domain: hub,");
    let (server, mut admin, ann) = start_with(&config);
    admin_request(
        &mut admin,
        "$JS.API.CONSUMER.CREATE.S.all",
        &consumer(r#""durable_name":"all""#),
    );
    (server, admin, ann)
}

#[test]
fn a_pending_message_that_no_longer_matches_the_filter_is_not_dead_lettered() {
    let store = tempfile::tempdir().expect("a directory");
    let (server, mut admin, mut ann) = start_denying(&store);
    admin.send("PUB $JS.API.CONSUMER.MSG.NEXT.S.all _INBOX.admin 1\r\n1\r\n");
    assert_eq!(admin.message().1, b"secret");
    let own = r#""durable_name":"all","filter_subject":"s.ann","metadata":{"dead_letter_subject":"_INBOX.ann"}"#;
    assert!(!allowed(&mut ann, "CONSUMER.CREATE.S.all", &consumer(own)).contains("\"error\""));
    ann.send("PUB $JS.ACK.S.all.1.1.1.1.0 5\r\n+TERM\r\n");
    server.wait_for_log("could not store a dead letter");
    let info = allowed(&mut ann, "CONSUMER.INFO.S.all", "");
    assert!(
        info.contains("filters no longer match") && info.contains(r#""num_ack_pending":1"#),
        "{info}"
    );
}

#[test]
fn a_transform_source_token_that_starts_with_a_star_is_checked_as_a_wildcard() {
    let store = tempfile::tempdir().expect("a directory");
    let (_server, _admin, mut ann) = start_denying(&store);
    for field in ["republish", "subject_transform"] {
        let body =
            format!(r#"{{"name":"S","subjects":["s.*"],"{field}":{{"src":"s.*z","dest":"out"}}}}"#);
        refused(&mut ann, "STREAM.UPDATE.S", &body);
    }
}

#[test]
fn reading_stored_mqtt_messages_requires_permission_for_their_topic() {
    let store = tempfile::tempdir().expect("a directory");
    let (server, mut admin, mut ann) = start_denying(&store);
    let _creates_the_streams = mqtt(&server, "admin", "admin");
    let get = |subject: &str| format!(r#"{{"last_by_subj":"{subject}"}}"#);
    for subject in
        ["$MQTT.rmsgs.s.bob", "$MQTT.msgs.s.*", "*.*.s.bob", "$MQTT.>", "$MQTT.qos2.in.id.1"]
    {
        refused(&mut ann, "STREAM.MSG.GET.$MQTT_rmsgs", &get(subject));
    }
    ann.send("SUB $MQTT.rmsgs.> 2\r\n");
    ann.expect_nothing();
    admin_request(&mut admin, "$MQTT.rmsgs.s.bob", "secret");
    admin_request(&mut admin, "$MQTT.rmsgs.s.ann", "own");
    assert_eq!(ann.message().1, b"own");
    assert!(
        allowed(&mut ann, "STREAM.MSG.GET.$MQTT_rmsgs", &get("$MQTT.rmsgs.s.ann")).contains("b3du")
    );
}

/// Creates a bucket with the revisions 1 and 3, and a message between them that is not one of its
/// keys.
fn add_bucket(admin: &mut Wire) {
    let stream = r#"{"name":"KV_b","subjects":["$KV.b.>","other"],"allow_direct":true}"#;
    admin_request(admin, "$JS.API.STREAM.CREATE.KV_b", stream);
    for (subject, value) in [("$KV.b.k", "own"), ("other", "secret"), ("$KV.b.k", "later")] {
        admin_request(admin, subject, value);
    }
}

#[test]
fn a_user_who_may_read_one_bucket_can_get_by_sequence_only_that_buckets_keys() {
    let store = tempfile::tempdir().expect("a directory");
    let (_server, mut admin, mut ann) =
        start_with(&config(&store, true).replace("s.ann", "$KV.b.>"));
    add_bucket(&mut admin);
    for (call, value) in [("DIRECT.GET", "own"), ("STREAM.MSG.GET", "b3du")] {
        assert!(allowed(&mut ann, &format!("{call}.KV_b"), r#"{"seq":1}"#).contains(value));
        let other = allowed(&mut ann, &format!("{call}.KV_b"), r#"{"seq":2}"#);
        assert!(other.starts_with("NATS/1.0 404") || other.contains("no message found"), "{other}");
        refused(&mut ann, &format!("{call}.KV_c"), r#"{"seq":1}"#);
    }
}

/// A leafnode that has logged in as ann, and a client of it that reaches the hub's API.
fn edge_of(hub: &Server) -> (Server, Wire) {
    let address = crate::extensions::address_after(hub, "Listening for leafnode connections on");
    let remote = format!("leafnodes {{ remotes: [{{ url: \"nats://ann:ann@{address}\" }}] }}");
    let edge = Server::start(&remote);
    let mut client = edge.client(r#""headers":true,"no_responders":true"#);
    client.send("SUB _INBOX.edge 1\r\n");
    support::wait_until("the hub", || {
        call_service(&mut client, "INFO", "").starts_with('{').then_some(())
    });
    (edge, client)
}

fn call_service(client: &mut Wire, call: &str, body: &str) -> String {
    client.send(format!("PUB $JS.hub.API.{call} _INBOX.edge {}\r\n{body}\r\n", body.len()));
    String::from_utf8_lossy(&client.message().1).into_owned()
}

#[test]
fn the_requests_of_a_leafnode_are_checked_like_those_of_its_user() {
    let store = tempfile::tempdir().expect("a directory");
    let (hub, mut admin, _ann) = start_denying(&store);
    add_bucket(&mut admin);
    let (_edge, mut client) = edge_of(&hub);
    let locked = r#""filter_subject":"s.ann","metadata":{"dead_letter_subject":"locked"}"#;
    for (call, body, expected) in [
        ("DIRECT.GET.S.s.bob", "", "NATS/1.0 403"),
        ("STREAM.MSG.GET.S", r#"{"seq":1}"#, "no right to read"),
        ("CONSUMER.CREATE.S.c", &consumer(locked), "no right to publish dead letters"),
        ("DIRECT.GET.S.s.ann", "", "own"),
        ("DIRECT.GET.KV_b", r#"{"seq":1}"#, "own"),
        ("DIRECT.GET.KV_b", r#"{"seq":2}"#, "NATS/1.0 404"),
    ] {
        let reply = call_service(&mut client, call, body);
        assert!(reply.contains(expected), "{call}: {reply}");
    }
}

#[test]
fn a_consumer_delivers_to_a_leafnode_only_what_its_user_may_read() {
    let store = tempfile::tempdir().expect("a directory");
    let (hub, mut admin, _ann) = start_denying(&store);
    let (_edge, mut client) = edge_of(&hub);
    // Add a second subscriber to the inbox, so that the consumer continues past the first message,
    // which ann may not read.
    admin.send("SUB _INBOX.edge 2\r\n");
    admin.expect_nothing();
    assert_eq!(call_service(&mut client, "CONSUMER.MSG.NEXT.S.all", "2"), "own");
}
