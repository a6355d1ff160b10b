//! The limits on the memory and work that one account can cause (docs/limits.md).

use serde_json::{Value, json};
use support::mqtt_wire::{Device, Hello};
use support::{Server, Wire};

const LEAF_PORT: &str = "leafnodes { listen: \"127.0.0.1:-1\" }\n";

/// A client of a limited account, with its server.
struct Tenant {
    wire: Wire,
    server: Server,
    _store: tempfile::TempDir,
}

impl Tenant {
    /// `account` has more settings of the account.
    fn start(account: &str) -> Tenant {
        Tenant::start_with("", account)
    }

    /// `jetstream` has more settings of the server's JetStream.
    fn start_with(jetstream: &str, account: &str) -> Tenant {
        let store = tempfile::tempdir().expect("a directory");
        let server = Server::start(&format!(
            r#"server_name: s
            http: "127.0.0.1:-1"
            jetstream {{ store_dir: {:?}
 {jetstream} }}
            mqtt {{ listen: "127.0.0.1:-1" }}
            no_auth_user: a
            accounts {{ A {{
                users: [{{ user: a, password: a }}]
                jetstream {{ max_mem: 8MB, max_file: 8MB, max_consumers: 20, max_ack_pending: 2000 }}
                {account}
            }} }}"#,
            store.path()
        ));
        let mut wire = server.client(r#""headers":true"#);
        wire.send("SUB inbox 1\r\n");
        Tenant { wire, server, _store: store }
    }

    /// Header and body of the reply. `fields` are header lines with their line ends.
    fn request(&mut self, subject: &str, fields: &str, body: &str) -> String {
        let header = format!("NATS/1.0\r\n{fields}\r\n");
        let (len, total) = (header.len(), header.len() + body.len());
        self.wire.send(format!("HPUB {subject} inbox {len} {total}\r\n{header}{body}\r\n"));
        String::from_utf8_lossy(&self.wire.message().1).into_owned()
    }

    fn api(&mut self, call: &str, body: Value) -> Value {
        let reply = self.request(&format!("$JS.API.{call}"), "", &body.to_string());
        let json = reply.split_once("\r\n\r\n").map_or(reply.as_str(), |(_, body)| body);
        serde_json::from_str(json).expect("JSON")
    }

    fn stream(&mut self, name: &str, mut config: Value) -> Value {
        (config["name"], config["storage"]) = (name.into(), "memory".into());
        self.api(&format!("STREAM.CREATE.{name}"), config)
    }

    fn consumer(&mut self, name: &str, mut config: Value) -> Value {
        (config["durable_name"], config["ack_policy"]) = (name.into(), "explicit".into());
        self.api(
            &format!("CONSUMER.CREATE.S.{name}"),
            json!({"stream_name": "S", "config": config}),
        )
    }
}

#[track_caller]
fn assert_says(reply: impl ToString, text: &str) {
    let reply = reply.to_string();
    assert!(reply.contains(text), "no {text:?} in {reply:.300}");
}

#[test]
fn long_transforms_are_refused() {
    let mut tenant = Tenant::start("");
    let transform = json!({"src": "s.*", "dest": (["$1"].repeat(60_000).join("."))});
    for config in [
        json!({"subject_transform": transform}),
        json!({"republish": transform}),
        json!({"mirror": {"name": "O", "subject_transforms": [transform]}}),
        json!({"sources": [{"name": "O", "subject_transforms": [transform]}]}),
    ] {
        assert_says(tenant.stream("S", config), "too many bytes in a subject transform");
    }
}

#[test]
fn an_overlong_transformed_subject_fails_a_publish_but_does_not_block_a_source() {
    let mut tenant = Tenant::start("");
    let transform = json!({"src": "*.*", "dest": (["$2"].repeat(20).join("."))});
    let token = "t".repeat(2_000);
    tenant.stream("S", json!({"subjects": ["s.*"], "subject_transform": transform}));
    assert_says(tenant.request(&format!("s.{token}"), "", ""), "transformed subject is too long");
    assert_says(tenant.request("s.short", "", ""), r#""seq":1"#);

    tenant.stream("O", json!({"subjects": ["o.*"], "republish": transform}));
    assert_says(tenant.request(&format!("o.{token}"), "", ""), r#""seq":1"#);
    tenant.server.wait_for_log("suppressing republish");
    tenant.stream("C", json!({"sources": [{"name": "O", "subject_transforms": [transform]}]}));
    let copy = support::wait_until("the copy", || {
        tenant.api("STREAM.MSG.GET.C", json!({"seq": 1})).get("message").cloned()
    });
    assert_eq!(copy["subject"], format!("o.{token}"));
}

#[test]
fn long_requests_and_list_filters_are_refused() {
    let mut tenant = Tenant::start("");
    let subjects: Vec<String> = (0..1_000).map(|n| format!("{n:0900}")).collect();
    assert_says(tenant.stream("S", json!({"subjects": subjects})), "request is too long");
    for call in ["STREAM.NAMES", "STREAM.LIST"] {
        assert_says(tenant.api(call, json!({"subject": "s".repeat(5_000)})), "subject is too long");
    }
}

#[test]
fn list_pages_are_shortened_if_configurations_are_large() {
    let mut tenant = Tenant::start("");
    let config = json!({"metadata": {"a": "a".repeat(120_000)}});
    for name in ["S", "T", "U", "V", "W", "X", "Y"] {
        tenant.stream(name, config.clone());
        tenant.consumer(name, config.clone());
    }
    for (call, assets) in [("STREAM.LIST", "streams"), ("CONSUMER.LIST.S", "consumers")] {
        for (offset, first, count, limit) in [(0, "S", 5, 5), (5, "X", 2, 256)] {
            let page = tenant.api(call, json!({"offset": offset}));
            assert_eq!(page[assets].as_array().map(Vec::len), Some(count));
            assert_eq!(page[assets][0]["config"]["name"], first);
            assert_eq!([&page["total"], &page["limit"]], [7, limit]);
        }
    }
}

#[test]
#[ignore = "long"]
fn long_message_ids_are_deduplicated_without_being_stored_in_full() {
    let mut tenant = Tenant::start("");
    tenant.stream("S", json!({"max_msgs": 1}));
    let id = |n: u64| format!("Nats-Msg-Id: {}{n}\r\n", "i".repeat(60_000));
    let before = tenant.server.resident_bytes();
    for n in 1..=800 {
        assert_says(tenant.request("S", &id(n), ""), &format!(r#""seq":{n}}}"#));
    }
    let grown = tenant.server.resident_bytes().saturating_sub(before);
    assert!(grown < 32 << 20, "{grown} bytes");
    assert_says(tenant.request("S", &id(7), ""), "duplicate");
}

/// The message ids in this test add up to more than twice the storage limit. The engine's tests
/// cover the separate limit for ids.
#[test]
#[ignore = "long"]
fn message_ids_do_not_count_against_the_account_storage_limit() {
    let mut tenant = Tenant::start("");
    for name in ["S", "T"] {
        tenant.stream(name, json!({"max_msgs": 1, "duplicate_window": 1_u64 << 60}));
        for round in 0..67 {
            let publish = |n| {
                format!(
                    "HPUB {name} 32 32\r\nNATS/1.0\r\nNats-Msg-Id: {round:02}{n:03}\r\n\r\n\r\n"
                )
            };
            tenant.wire.send((0..1_000).map(publish).collect::<String>());
            assert!(!tenant.request(name, "", "no id").contains("error"));
        }
    }
    assert_says(tenant.request("S", "Nats-Msg-Id: new\r\n", ""), r#""seq":67068}"#);
    assert_says(tenant.request("S", "Nats-Msg-Id: 00000\r\n", ""), r#""duplicate""#);
}

#[test]
fn the_open_batches_of_an_account_are_limited() {
    let mut tenant = Tenant::start_with("max_working_memory: 16MB", "");
    tenant.stream("S", json!({"allow_atomic": true}));
    let payload = "x".repeat(1_000_000);
    // The second batch gets as far as the first, because an abandoned batch no longer counts.
    for id in ["a", "b"] {
        for n in 1..=17 {
            let fields = format!("Nats-Batch-Id: {id}\r\nNats-Batch-Sequence: {n}\r\n");
            let reply = tenant.request("S", &fields, &payload);
            assert_eq!(reply.contains("too many bytes in open atomic batches"), n == 17, "{n}");
        }
    }
}

#[test]
fn a_pull_request_with_a_tiny_heartbeat_or_an_oversized_body_is_refused() {
    let mut tenant = Tenant::start("");
    tenant.stream("S", json!({}));
    tenant.consumer("c", json!({}));
    for (body, text) in [
        (json!({"expires": 100_000_000, "idle_heartbeat": 1}), "heartbeat needs to be >= 10ms"),
        (json!({"expires": 100_000_000, "group": "g".repeat(5_000)}), "request is too long"),
    ] {
        assert_says(tenant.request("$JS.API.CONSUMER.MSG.NEXT.S.c", "", &body.to_string()), text);
    }
}

#[test]
fn an_unlimited_max_ack_pending_is_capped_at_the_account_limit() {
    let mut tenant = Tenant::start("");
    tenant.stream("S", json!({}));
    let created = tenant.consumer("c", json!({"max_ack_pending": -1}));
    assert_eq!(created["config"]["max_ack_pending"], 2_000);
}

#[test]
#[ignore = "long"]
fn consumers_with_the_sourcing_flag_are_limited_in_number() {
    let mut tenant = Tenant::start("");
    tenant.stream("S", json!({}));
    for n in 0..=1_000 {
        let reply = tenant.consumer(&format!("c{n}"), json!({"sourcing": true}));
        assert_eq!(reply["error"]["err_code"].as_u64(), (n == 1_000).then_some(10026), "{n}");
    }
}

#[test]
fn restores_in_progress_are_limited() {
    let mut tenant = Tenant::start("");
    let body = r#"{"config":{"name":"S"}}"#;
    let request = format!("PUB $JS.API.STREAM.RESTORE.S inbox {}\r\n{body}\r\n", body.len());
    tenant.wire.send(request.repeat(65));
    let replies: Vec<_> = (0..65).map(|_| tenant.wire.message().1).collect();
    assert_says(String::from_utf8_lossy(&replies[64]), "too many restores");
}

#[test]
fn the_filters_of_a_subscribe_packet_are_limited() {
    let tenant = Tenant::start("");
    let mut device = Device::connect(&tenant.server, &Hello::v5("device", &[]));
    // Option 0x20 asks for no retained messages.
    let codes = device.subscribe(&[("t", 0x20)].repeat(90_000));
    assert_eq!((codes.len(), codes[4_095], codes[4_096], codes[89_999]), (90_000, 0, 0x97, 0x97));
    assert_eq!(device.subscribe(&[("u", 0)]), [0]);
}

#[test]
#[ignore = "long"]
fn the_filters_of_a_stored_session_are_limited() {
    let tenant = Tenant::start("");
    let mut device = Device::connect(&tenant.server, &Hello::new("device"));
    let topics: Vec<String> = (0..600).map(|n| format!("{n:02016}")).collect();
    let filters: Vec<(&str, u8)> = topics.iter().map(|topic| (topic.as_str(), 0)).collect();
    let codes: Vec<u8> = filters.chunks(300).flat_map(|part| device.subscribe(part)).collect();
    assert_eq!(codes.iter().position(|code| *code == 0x80), Some(512));
    assert_eq!(device.subscribe(&filters[..1]), [0], "it has this one already");
}

/// A session that lasts, with a will that is delayed for months and has these user properties.
fn with_delayed_will(id: &str, properties: usize) -> Hello {
    let property =
        [vec![0x26], support::mqtt_wire::text("a"), support::mqtt_wire::text("v".repeat(60_000))]
            .concat();
    let of_will = [vec![0x18, 1, 0, 0, 0], property.repeat(properties)].concat();
    Hello {
        v5: Some((vec![0x11, 1, 0, 0, 0], of_will)),
        ..Hello::new(id).will("will", id, 1, true)
    }
}

#[test]
#[ignore = "long"]
fn a_delayed_will_beyond_the_limit_on_delayed_wills_is_published_at_once() {
    let mut tenant = Tenant::start("");
    tenant.wire.send("SUB will 2\r\n");
    tenant.wire.expect_nothing();
    for n in 0..13 {
        drop(Device::connect(&tenant.server, &with_delayed_will(&format!("d{n}"), 15)));
    }
    assert_says(tenant.wire.message().0, "HMSG will");
    tenant.server.wait_for_log("Too many delayed wills");
}

#[test]
fn the_max_payload_of_the_account_applies_to_a_delayed_will() {
    let tenant = Tenant::start("limits { max_payload: 10000 }");
    drop(Device::connect(&tenant.server, &with_delayed_will("device", 1)));
    tenant.server.wait_for_log("maximum payload exceeded");
}

#[test]
fn a_will_counts_towards_rate_limits() {
    let tenant = Tenant::start("rate_limit { bytes: 50000 }");
    let mut device = Device::connect(&tenant.server, &with_delayed_will("device", 1));
    assert_eq!(tenant.server.monitor("/varz")["rate_limits"]["delays"], 1);
    assert_eq!(device.subscribe(&[("t", 0)]), [0]);
}

pub(crate) fn open_leaf_port(server: &Server) -> Wire {
    let line = server.wait_for_log("Listening for leafnode connections on");
    Wire::open(line.rsplit(' ').next().and_then(|at| at.parse().ok()).expect("an address"))
}

#[test]
fn decompressed_input_on_the_leafnode_port_is_limited_before_login() {
    let server = Server::start(
        "debug: true\nleafnodes { listen: \"127.0.0.1:-1\", authorization { timeout: 600 } }",
    );
    for (infos, logged) in
        [(400_000, "too much input before login"), (9, "Authorization Violation")]
    {
        let mut stranger = open_leaf_port(&server);
        stranger.send("INFO {\"compression\":\"s2_fast\"}\r\n");
        let identifier = stranger.bytes(10);
        let plain = "INFO {}\r\n".repeat(infos).into_bytes();
        let packed = minlz::s2::Encoder::new().encode(&plain);
        let checksum = crc32c::crc32c(&plain).rotate_right(15).wrapping_add(0xa282_ead8);
        let head = ((packed.len() as u32 + 4) << 8).to_le_bytes();
        stranger.send([&identifier[..], &head, &checksum.to_le_bytes(), &packed].concat());
        server.wait_for_log(logged);
    }
}

#[test]
fn the_limits_of_a_user_apply_on_the_leafnode_port() {
    let (realm, account) = (support::realm::Realm::new(), support::realm::Tenant::new("A"));
    let server = Server::start(&format!("{LEAF_PORT}{}", realm.memory(&[&account])));
    let user = account.user_with(|claims| {
        (claims.user.max_subscriptions, claims.user.max_payload) = (1, 4);
    });
    let mut leaf = open_leaf_port(&server);
    let signature = user.key.sign(leaf.info["nonce"].as_str().expect("a nonce").as_bytes());
    let signature = data_encoding::BASE64URL_NOPAD.encode(&signature.expect("signs"));
    leaf.send(format!(
        "CONNECT {}\r\n",
        json!({"jwt": user.jwt, "sig": signature, "name": "edge"})
    ));
    server.allow_fault("maximum payload exceeded");
    leaf.send("LS+ a\r\nLS+ b\r\nLMSG a 5\r\n12345\r\n");
    server.wait_for_log("maximum subscriptions exceeded");
    server.wait_for_log("maximum payload exceeded");
}

#[test]
fn scheduled_messages_stay_within_the_storage_limit() {
    let mut tenant = Tenant::start("");
    tenant.stream("S", json!({"subjects": ["s.>"], "allow_msg_schedules": true}));
    tenant.request("s.large", "", &"x".repeat(900_000));
    let at = jiff::Timestamp::now() + std::time::Duration::from_secs(2);
    for n in 0..40 {
        let fields = format!(
            "Nats-Schedule: @at {at:.0}\r\nNats-Schedule-Target: s.copy.{n}\r\nNats-Schedule-Source: s.large\r\n"
        );
        assert_says(tenant.request(&format!("s.schedule.{n}"), &fields, ""), r#""seq""#);
    }
    tenant.server.wait_for_log("resource limits exceeded for account");
    let bytes = tenant.api("STREAM.INFO.S", json!({}))["state"]["bytes"].as_u64();
    assert!(bytes.is_some_and(|bytes| bytes <= 8 << 20), "{bytes:?}");
}
