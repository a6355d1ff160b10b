//! MQTT clients and accounts: permissions, imports, mappings, tokens and authorization services.

use super::start;
use nats_base::jwt::account::JetStreamLimits;
use nats_base::jwt::{AuthorizationResponse, Base, UserClaims, decode_authorization_request};
use nkeys::KeyPair;
use support::mqtt_wire::{Device, Hello};
use support::realm::{Realm, Tenant, now};
use support::{Server, wait_until};

fn connect(server: &Server, id: &str, user: &str) -> Device {
    Device::connect(server, &Hello::clean(id).user(user, "p"))
}

#[test]
fn denied_topics_are_filtered_from_live_stored_and_retained_messages() {
    let server = start(
        "",
        r#"authorization { users: [{ user: pub, password: p }
            { user: sub, password: p, permissions: {
                subscribe: { allow: ">", deny: ["secret.>"] } } }] }"#,
    );
    let mut publisher = connect(&server, "publisher", "pub");
    let lasting = Hello::new("sub").user("sub", "p");
    let mut device = Device::connect(&server, &lasting);
    assert_eq!(device.subscribe(&[("secret/#", 0), ("#", 1)]), [0x80, 1]);
    publisher.publish("secret/live", 0, false, "hidden");
    publisher.publish("live", 0, false, "shown");
    assert_eq!(device.receive().brief(), ("live", "shown", 0));
    device.leave();
    publisher.publish("secret/later", 1, false, "hidden");
    publisher.publish("later", 1, false, "shown");
    let mut device = Device::connect(&server, &lasting);
    assert_eq!(device.receive().brief(), ("later", "shown", 1));
    publisher.publish("secret/kept", 0, true, "hidden");
    publisher.publish("kept", 0, true, "shown");
    let retained = connect(&server, "fresh", "sub").retained("#");
    let retained: Vec<_> = retained.iter().map(support::mqtt_wire::Message::brief).collect();
    assert_eq!(retained, [("kept", "shown", 0)]);
}

#[test]
fn devices_cannot_use_the_servers_internal_subjects() {
    let server = start(
        "",
        r#"authorization { users: [{ user: all, password: p }
            { user: some, password: p, permissions: { publish: "foo.>", subscribe: "foo.>" } }
            { user: without, password: p, permissions: {
                subscribe: { allow: foo, deny: "$MQTT.sub.>" } } }] }"#,
    );
    let filters = ["$MQTT/#", "$MQTT/msgs/#", "$MQTT/deliver/pubrel/+", "$MQTT/sub/foo/bar"];
    for user in ["all", "some"] {
        let mut device = connect(&server, user, user);
        for filter in filters {
            assert_eq!(device.subscribe(&[(filter, 1)]), [0x80], "{user} {filter}");
        }
    }
    // This user's QoS 1 subscription fails, because its permissions allow no deliver subject for
    // the consumer.
    assert_eq!(connect(&server, "without", "without").subscribe(&[("foo", 1)]), [0x80]);
    // A client cannot end another client's session by forging a takeover notice.
    let mut victim = connect(&server, "victim", "some");
    victim.subscribe(&[("foo/+", 1)]);
    let mut observer = server.client(r#""user":"all","pass":"p""#);
    observer.send("SUB $MQTT.msgs.> 1\r\n");
    observer.sync();
    let mut attacker = connect(&server, "attacker", "some");
    let hash = nats_connections::mqtt::names::IdHash::of("victim");
    let topic = format!("$MQTT/JSA/other/SP/{hash}/x");
    let notice = r#"{"stream":"$MQTT_sess","seq":999}"#;
    attacker.publish(&topic, 0, false, notice);
    attacker.publish("$MQTT/msgs/foo/bar", 0, false, "injected");
    attacker.publish("foo/bar", 0, false, "still there");
    assert_eq!(victim.message().brief(), ("foo/bar", "still there", 0));
    observer.expect_nothing();
}

#[test]
fn retained_messages_are_removed_when_their_publisher_loses_permission() {
    let config = |allowed: &str| {
        format!(
            "authorization {{ users: [{{ user: reader, password: p }}\n\
             {{ user: writer, password: p, permissions: {{ publish: [{allowed}] }} }}] }}"
        )
    };
    let server = start("", &config("will, a, b"));
    let mut writer = connect(&server, "writer", "writer");
    for topic in ["a", "b", "c"] {
        writer.publish(topic, 1, true, topic);
    }
    // Retaining a will needs the same permission.
    for topic in ["will", "no"] {
        let hello =
            Hello::clean(&format!("{topic}-dies")).user("writer", "p").will(topic, topic, 1, true);
        drop(Device::connect(&server, &hello));
    }
    server.wait_for_log("Publish Violation - Subject \"no\"");
    let kept = || {
        let messages = connect(&server, "reader", "reader").retained("#");
        let mut topics: Vec<String> = messages.into_iter().map(|message| message.topic).collect();
        topics.sort();
        topics.join(" ")
    };
    wait_until("the will is kept", || (kept() == "a b will").then_some(()));
    server.reload(&super::config("", &config("a"))).expect("reloads");
    wait_until("the others are removed", || (kept() == "a").then_some(()));
}

#[test]
fn revoking_a_subscribe_permission_stops_qos_1_deliveries() {
    let config = |allowed: &str| {
        format!(
            "authorization {{ users: [{{ user: writer, password: p }}\n\
             {{ user: reader, password: p, permissions: {{ subscribe: [{allowed}] }} }}] }}"
        )
    };
    let server = start("", &config("a, b"));
    let hello = Hello::new("affected").user("reader", "p");
    let mut affected = Device::connect(&server, &hello);
    assert_eq!(affected.subscribe(&[("a", 1), ("b", 1)]), [1, 1]);
    let mut bystander = connect(&server, "bystander", "reader");
    assert_eq!(bystander.subscribe(&[("a", 1)]), [1]);

    server.reload(&super::config("", &config("a"))).expect("reloads");
    affected.expect_end();
    let mut writer = connect(&server, "writer", "writer");
    writer.publish("b", 1, false, "withdrawn");
    writer.publish("a", 1, false, "allowed");
    for mut device in [bystander, Device::connect(&server, &hello)] {
        assert_eq!(device.message().brief(), ("a", "allowed", 1));
        device.expect_nothing();
    }
}

#[test]
fn mqtt_clients_receive_imported_streams_with_qos_0() {
    let server = start(
        "",
        r#"accounts {
            org { jetstream: enabled, users: [{ user: org, password: p }]
                imports: [{ stream: { account: device, subject: foo }, prefix: org }] }
            device { users: [{ user: device, password: p }], exports: [{ stream: foo }] }
        }"#,
    );
    let mut devices = [connect(&server, "0", "org"), connect(&server, "1", "org")];
    devices[0].subscribe(&[("org/foo", 0)]);
    devices[1].subscribe(&[("org/foo", 1)]);
    let mut nats = server.client(r#""user":"device","pass":"p""#);
    nats.send("PUB foo 3\r\nmsg\r\n");
    for device in &mut devices {
        assert_eq!(device.message().brief(), ("org/foo", "msg", 0));
        device.expect_nothing();
    }
}

#[test]
fn mappings_and_imports_work_together() {
    let server = start(
        "",
        r#"accounts {
            A { jetstream: enabled, users: [{ user: a, password: p }]
                mappings: { bar: foo }, exports: [{ service: bar }, { stream: "s.>" }] }
            B { jetstream: enabled, users: [{ user: b, password: p }]
                mappings: { foo: bar }
                imports: [{ service: { account: A, subject: bar } }
                          { stream: { account: A, subject: "s.>" }, to: "t.>" }] }
        }"#,
    );
    let mut listeners = Vec::new();
    for (user, topic) in [("a", "foo"), ("a", "bar"), ("b", "foo"), ("b", "bar")] {
        for qos in [0, 1] {
            let id = format!("{user}-{topic}-{qos}");
            let mut device = connect(&server, &id, user);
            assert_eq!(device.subscribe(&[(topic, qos), ("t/+", qos)]), [qos, qos]);
            // A message published to foo arrives as bar in account B, and as foo in account A.
            listeners.push((
                device,
                topic,
                qos,
                id == format!("a-foo-{qos}") || id == format!("b-bar-{qos}"),
            ));
        }
    }
    let mut nats = server.client(r#""user":"b","pass":"p""#);
    nats.send("PUB foo 4\r\nnats\r\n");
    nats.sync();
    let mut publisher = connect(&server, "publisher", "b");
    publisher.publish("foo", 0, false, "qos0");
    publisher.publish("foo", 1, false, "qos1");
    for (device, topic, qos, hears) in &mut listeners {
        if !*hears {
            device.expect_nothing();
            continue;
        }
        assert_eq!(device.message().brief(), (*topic, "nats", 0));
        assert_eq!(device.message().brief(), (*topic, "qos0", 0));
        assert_eq!(device.receive().brief(), (*topic, "qos1", *qos));
    }
    // Each subscriber gets an imported message once, under the importing account's subject.
    let mut other = connect(&server, "other", "a");
    other.publish("s/1", 0, false, "stream");
    for (device, ..) in listeners.iter_mut().skip(4) {
        assert_eq!(device.message().brief(), ("t/1", "stream", 0));
        device.expect_nothing();
    }
}

const UNLIMITED: JetStreamLimits = JetStreamLimits {
    memory_storage: -1,
    disk_storage: -1,
    streams: -1,
    consumers: -1,
    max_ack_pending: 0,
    memory_max_stream_bytes: 0,
    disk_max_stream_bytes: 0,
    max_bytes_required: false,
};

#[test]
fn a_jwt_may_be_sent_as_the_password() {
    let realm = Realm::new();
    let mut tenant = Tenant::new("A");
    tenant.claims.account.limits.jetstream = UNLIMITED;
    let server = start("", &realm.memory(&[&tenant]));
    let code = |kinds: Option<&[&str]>, bearer: bool| {
        let user = tenant.user_with(|claims| {
            claims.user.bearer_token = bearer;
            claims.user.allowed_connection_types =
                kinds.map(|kinds| kinds.iter().map(|kind| (*kind).to_owned()).collect());
        });
        Device::open(&server).hello(&Hello::clean("a").user("ignored", &user.jwt))
    };
    assert_eq!(code(None, true), 0);
    assert_eq!(code(Some(&["STANDARD", "mqtt"]), true), 0);
    assert_eq!(code(Some(&["MQTT", "CarrierDove"]), true), 0);
    assert_eq!(code(Some(&["STANDARD"]), true), 5);
    assert_eq!(code(Some(&["CarrierDove"]), true), 5);
    // MQTT has no nonce that the client could sign.
    assert_eq!(code(None, false), 5);
}

#[test]
fn the_auth_callout_receives_the_mqtt_client_id_and_password_or_jwt() {
    let issuer = KeyPair::new_account();
    let server = start(
        "",
        &format!(
            "authorization {{ timeout: 20, users: [{{ user: auth, password: p }}]\n\
             auth_callout {{ issuer: {}, auth_users: [auth] }} }}",
            issuer.public_key()
        ),
    );
    let mut service = server.client(r#""user":"auth","pass":"p""#);
    service.send("SUB $SYS.REQ.USER.AUTH 1\r\n");
    service.sync();
    let token = UserClaims::new(&KeyPair::new_user().public_key());
    let token = token.encode(&issuer, now()).expect("claims");
    for (password, jwt) in [(token.as_str(), token.as_str()), ("opaque.to.us", "")] {
        let mut device = Device::open(&server);
        device.send(Hello::clean("thermometer").user("u", password).packet());
        let (line, body) = service.message();
        let request = String::from_utf8(body).expect("text");
        let request = decode_authorization_request(&request).expect("a request");
        assert_eq!(request.client_info.mqtt_id, "thermometer");
        assert_eq!(request.client_info.client_type, "mqtt");
        assert_eq!((&*request.connect_opts.pass, &*request.connect_opts.jwt), (password, jwt));
        let mut claims = UserClaims::new(&request.user_nkey);
        claims.base.audience = "$G".to_owned();
        let response = AuthorizationResponse {
            base: Base {
                subject: request.user_nkey.clone(),
                audience: request.server_id.id.clone(),
                ..Base::default()
            },
            jwt: claims.encode(&issuer, now()).expect("claims"),
            ..AuthorizationResponse::default()
        };
        let response = response.encode(&issuer, now()).expect("claims");
        let reply = line.split(' ').nth(3).expect("a reply subject");
        service.send(format!("PUB {reply} {}\r\n{response}\r\n", response.len()));
        assert_eq!(device.expect(0x20), [0, 0]);
    }
}

#[test]
fn a_password_that_is_not_a_jwt_falls_back_to_the_default_sentinel() {
    let realm = Realm::new();
    let mut tenant = Tenant::new("A");
    tenant.claims.account.limits.jetstream = UNLIMITED;
    let sentinel = tenant.user_with(|claims| claims.user.bearer_token = true);
    let config = format!("{}default_sentinel: {}", realm.memory(&[&tenant]), sentinel.jwt);
    let server = start("", &config);
    // A password with two dots is not mistaken for a JWT.
    for password in ["opaque", "opaque.to.us"] {
        Device::connect(&server, &Hello::clean("a").user("ignored", password));
    }
}

#[test]
fn a_qos_2_publish_without_permission_is_refused_in_the_pubrec_and_not_stored() {
    let users = "authorization { users: [{ user: u, password: p, permissions: { publish: ok } }] }";
    let server = start("", users);
    let mut device = Device::connect(&server, &Hello::v5("device", &[]).user("u", "p"));
    let reserved_reply = [vec![0x08], support::mqtt_wire::text("_R_/x")].concat();
    for (topic, properties) in [("no", Vec::new()), ("ok", reserved_reply)] {
        device.send(device.publish_packet(topic, 4, 9, &properties, b"x"));
        assert_eq!(device.expect(0x50)[..3], [0, 9, 0x87], "{topic}");
        device.send([0x62, 2, 0, 9]);
        assert_eq!(device.expect(0x70)[..3], [0, 9, 0x92], "{topic}");
    }
}

#[test]
fn a_reserved_response_topic_in_a_header_is_not_passed_to_mqtt_clients() {
    let server = start("", "");
    let mut device = Device::connect(&server, &Hello::v5("device", &[]));
    device.subscribe(&[("t", 0)]);
    let mut publisher = server.client(r#""headers":true"#);
    for (topic, is_shown) in [("answers/to/this", true), ("$JS/API/STREAM/DELETE/S", false)] {
        let header = format!("NATS/1.0\r\nNmqtt-Response-Topic:{topic}\r\n\r\n");
        let size = header.len();
        publisher.send(format!("HPUB t {size} {size}\r\n{header}\r\n"));
        let properties = device.receive().properties;
        assert_eq!(String::from_utf8_lossy(&properties).contains(topic), is_shown, "{topic}");
    }
}

#[test]
fn a_pub_ack_sent_to_an_mqtt_response_topic_is_not_stored_by_a_stream_on_that_subject() {
    let server = start("", "");
    let mut nats = crate::client(&server, "");
    crate::create(&mut nats, "reading", "");
    crate::create(&mut nats, "key", "");
    let mut device = Device::connect(&server, &Hello::v5("device", &[]));
    let response_topic = [vec![0x08], support::mqtt_wire::text("key")].concat();
    device.send(device.publish_packet("reading", 0, 0, &response_topic, b"21"));
    server.wait_for_log(r#"unstored_answer, account "$G", subject "key""#);
    assert_eq!(crate::api(&mut nats, "STREAM.INFO.key", "")["state"]["messages"], 0);
}
