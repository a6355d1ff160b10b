//! What a tenant sends must not reach other accounts, the links or the meta group (SECURITY.md).

use crate::domains::{leaves, remotes};
use serde_json::{Value, json};
use support::Wire;
use support::harness::{Client, Cluster, Layout, Port, TIMEOUT, error_code, eventually};
use support::mqtt_wire::Hello;

/// `A` is the tenant and `V` the victim. Each has a service that the other imports.
const ACCOUNTS: &str = r#"accounts {
  SYS { users: [{ user: sys, password: p }] }
  A { jetstream: enabled
      users: [{ user: a, password: p }
              { user: limited, password: p, permissions: { publish: "ok.>", subscribe: "ok.>" } }]
      exports: [{ service: of_a }], imports: [{ service: { account: V, subject: of_v } }] }
  V { jetstream: enabled, users: [{ user: v, password: p }]
      exports: [{ service: of_v }], imports: [{ service: { account: A, subject: of_a } }] }
}
system_account: SYS
no_auth_user: a"#;

/// A text that would publish in `V` if it were copied into a route's control line.
const INJECTION: &str = "x\t0\r\n\r\nRMSG\tV\tinjected\t0\r\n\r\nRMSG\tA\tx";

/// Clusters of these sizes, whose server 0 accepts leafnodes on the returned port, and MQTT.
fn plan(sizes: &[usize]) -> (Cluster, Port) {
    let layout = Layout { sizes: sizes.to_vec(), accounts: ACCOUNTS.to_owned(), ..Layout::of(0) };
    let (mut cluster, port) = (Cluster::plan(layout), Port::reserve());
    cluster.nodes[0].extra = format!(
        "leafnodes {{ listen: \"{}\" }}\nmqtt {{ listen: \"127.0.0.1:-1\" }}",
        port.address
    );
    (cluster, port)
}

fn start(sizes: &[usize]) -> (Cluster, Port) {
    let (mut cluster, port) = plan(sizes);
    cluster.start_all();
    (cluster, port)
}

fn leafnode(port: &Port, mut connect: Value) -> Wire {
    let mut leaf = Wire::open(port.address);
    (connect["pass"], connect["headers"]) = ("p".into(), true.into());
    leaf.send(format!("CONNECT {connect}\r\n"));
    leaf
}

/// Builds a message with arbitrary bytes as its header. `head` is the verb, subject and reply.
fn with_header(head: &str, header: &str) -> String {
    format!("{head} {0} {0}\r\n{header}\r\n", header.len())
}

/// Waits until server 1 has handled everything that `user`'s account has sent from server 0, and
/// returns the subjects that `watcher` got meanwhile. `watcher` must be on server 1, and subscribed
/// to `end`.
fn subjects_until_end(cluster: &Cluster, user: &str, watcher: &mut Client) -> Vec<String> {
    cluster.client_as(0, user).send("end", "", &[], b"");
    std::iter::repeat_with(|| watcher.next_message().subject).take_while(|it| it != "end").collect()
}

/// A subscriber to everything on server 1.
fn watcher(cluster: &Cluster, user: &str) -> Client {
    let mut watcher = cluster.client_as(1, user);
    watcher.subscribe(">");
    let mark = format!("mark.{user}");
    watcher.subscribe(&mark);
    cluster.wait_for_interest(1, user, &mark);
    watcher
}

/// Runs an attack from server 0 while the tenant has interest in everything on server 1.
fn assert_routes_survive(attack: impl FnOnce(&Cluster, &Port)) {
    let (cluster, port) = start(&[2]);
    let routes = || {
        let routez = cluster[1].monitor("/routez");
        let routes = routez["routes"].as_array().expect("routes").iter();
        routes.map(|route| route["rid"].as_u64()).collect::<std::collections::BTreeSet<_>>()
    };
    let (mut tenant, mut victim) = (watcher(&cluster, "a"), watcher(&cluster, "v"));
    let before = routes();
    attack(&cluster, &port);
    subjects_until_end(&cluster, "a", &mut tenant);
    assert_eq!(subjects_until_end(&cluster, "v", &mut victim), [""; 0]);
    assert_eq!(routes(), before);
}

#[test]
#[ignore = "long"]
fn no_header_lets_a_tenant_purge_another_account() {
    const PURGE: &str = "$JS.API.ACCOUNT.PURGE.V";
    let (mut cluster, port) = plan(&[3, 2]);
    cluster.nodes[2].has_jetstream = false;
    cluster.start_all();
    let mut victim = cluster.client_as(0, "v");
    victim.create_stream(json!({ "name": "S" }));
    let trace = format!("Nats-Trace-Dest: {PURGE}\r\n");
    let attacks = [
        ("$JS.API.INFO", format!("NATS/1.0\r\n{trace}\r\n")),
        ("$SYS.REQ.ACCOUNT.PING.CONNZ", format!("NATS/1.0\r\nno colon\r\n{trace}{trace}\r\n")),
        (PURGE, "NATS/1.0\r\nhides: the identity".to_owned()),
    ];
    let mut senders = vec![("HMSG", leafnode(&port, json!({ "user": "a" })))];
    senders.extend((0..5).map(|n| ("HPUB", cluster[n].client(r#""headers":true"#))));
    for (verb, sender) in &mut senders {
        for (subject, header) in &attacks {
            sender.send(with_header(&format!("{verb} {subject} inbox"), header));
        }
        sender.sync();
    }
    for n in 0..5 {
        cluster.system(n).send(PURGE, "", &[], b"");
        // This request goes through the meta group after the attacks.
        cluster.client(n).create_stream(json!({ "name": format!("after{n}") }));
    }
    assert_eq!(victim.api_ok("STREAM.NAMES", Value::Null)["total"], 1);
    cluster.system(2).api_ok("ACCOUNT.PURGE.V", Value::Null);
    victim.api_until("STREAM.NAMES", |names| names["total"] == 0);
}

#[test]
fn the_trace_destination_header_has_no_effect_in_the_account_across_a_service_import() {
    let (cluster, _port) = start(&[2]);
    let mut victim = watcher(&cluster, "v");
    let mut tenant = cluster[0].client(r#""headers":true"#);
    let trace = "Nats-Trace-Dest: injected\r\n";
    tenant.send(with_header("HPUB of_v", &format!("NATS/1.0\r\nno colon\r\n{trace}{trace}\r\n")));
    tenant.send("SUB of_a 1\r\n");
    tenant.sync();
    cluster.client_as(0, "v").send("of_a", "response", &[], b"");
    let (request, _) = tenant.message();
    let reply = request.split(' ').nth(3).expect("a reply subject");
    tenant.send(with_header(&format!("HPUB {reply}"), &format!("NATS/1.0\r\n{trace}\r\n")));
    tenant.sync();
    let mut seen = subjects_until_end(&cluster, "v", &mut victim);
    seen.retain(|subject| subject != "of_a");
    assert_eq!(seen, ["of_v", "response"]);
}

#[test]
fn a_request_is_audited_once_under_the_identity_of_its_connection() {
    let (cluster, _port) = start(&[2]);
    // The watcher's interest makes the request travel to the other server in the tenant's account
    // too.
    let _watcher = watcher(&cluster, "a");
    let mut client = cluster.client(0);
    client.subscribe("$JS.EVENT.ADVISORY.API");
    cluster.wait_for_interest(0, "A", "$JS.EVENT.ADVISORY.API");
    let forged = [("Nats-Request-Info", r#"{"acc":"A","user":"boss","host":"elsewhere"}"#)];
    for subject in ["$JS.API.STREAM.DELETE.S", "$JS.API.STREAM.DELETE.T", "$JS.API.STREAM.DELETE.U"]
    {
        client.try_request(subject, &forged, b"", TIMEOUT).expect("a reply");
        let audit = client.next_message().json();
        assert_eq!([&audit["subject"], &audit["client"]["user"]], [subject, "a"]);
    }
}

#[test]
#[ignore = "long"]
fn a_leafnode_cannot_exceed_its_users_permissions_by_claiming_to_be_a_hub() {
    use nats_base::identity::name_hash;
    let (cluster, port) = start(&[2, 2]);
    let mut client = cluster.client(0);
    client.subscribe(">");
    let server_id = cluster[0].monitor("/varz")["server_id"].as_str().expect("an id").to_owned();
    let prefix = format!("_GR_.{}.{}", name_hash("C0", 6), name_hash(&server_id, 6));
    let mut leaf = leafnode(&port, json!({ "user": "limited", "is_hub": true }));
    for to in ["locked", "ok.routed"] {
        leaf.send(format!("LMSG {prefix}.{to} 0\r\n\r\n"));
    }
    assert_eq!(client.next_message().subject, "ok.routed");

    let mut leaf = leafnode(&port, json!({ "user": "limited" }));
    leaf.send("LS+ $MQTT.>\r\nLS+ $MQTT.sub.x\r\n");
    let subjects = [
        "$MQTT.msgs.locked",
        "$MQTT.rmsgs.locked",
        "$MQTT.sess.x",
        "$MQTT.sub.x",
        "$MQTT.msgs.ok.x",
    ];
    subjects.iter().for_each(|subject| leaf.send(format!("LMSG {subject} 0\r\n\r\n")));
    assert_eq!(client.next_message().subject, "$MQTT.msgs.ok.x");
    subjects.iter().for_each(|subject| client.send(subject, "", &[], b""));
    let first = std::iter::repeat_with(|| leaf.line()).find(|line| line.starts_with("LMSG"));
    assert_eq!(first.as_deref().map(str::trim_end), Some("LMSG $MQTT.msgs.ok.x 0"));
}

#[test]
#[ignore = "long"]
fn a_client_cannot_forge_the_pub_ack_of_a_dead_letter() {
    let (cluster, _port) = start(&[2]);
    let (mut client, mut forger) = (cluster.client(0), cluster[1].client(""));
    client.create_stream(json!({ "name": "Q", "retention": "workqueue" }));
    client.create_stream(json!({ "name": "OTHER" }));
    let metadata = json!({ "dead_letter_subject": "dead" });
    client.create_consumer(
        "Q",
        json!({ "durable_name": "c", "ack_policy": "explicit", "metadata": metadata }),
    );
    client.publish("Q", "job");
    forger.send("SUB dead 1\r\nUNSUB 1 1\r\n");
    let job = client.fetch("Q", "c");
    client.send(&job.reply, "", &[], b"+TERM");
    let (letter, _) = forger.message();
    let reply = letter.split(' ').nth(3).expect("a reply subject");
    forger.send(format!(
        "PUB {reply} 22\r\n{{\"stream\":\"x\",\"seq\":1}}\r\nPUB OTHER {reply} 0\r\n\r\n"
    ));
    let errors = forger.sync();
    assert_eq!(
        errors.iter().filter(|line| line.contains("Permissions Violation")).count(),
        2,
        "{errors:?}"
    );
    client.create_stream(json!({ "name": "dead" }));
    client.api_until("STREAM.INFO.Q", |info| info["state"]["messages"] == 0);
    assert_eq!(client.api_ok("STREAM.INFO.dead", Value::Null)["state"]["messages"], 1);
}

#[test]
fn routes_survive_control_bytes_and_many_queue_groups_of_a_client() {
    assert_routes_survive(|cluster, _| {
        let mut members = cluster[1].client("");
        (0..20).for_each(|n| members.send(format!("SUB crowd {n:04000} {n}\r\n")));
        members.send("SUB last 20\r\n");
        cluster.wait_for_interest(1, "A", "last");
        let mut client = cluster[0].client("");
        client.send("PUB crowd 0\r\n\r\nPUB a\rb\rc\rd 0\r\n\r\nPUB a b\rc\rd 0\r\n\r\n");
        client.sync();
    });
}

#[test]
fn routes_survive_hostile_stream_names_and_subjects() {
    assert_routes_survive(|cluster, _| {
        let (mut client, external) = (cluster.client(0), json!({ "api": "far" }));
        for (field, value, code) in [
            ("mirror", json!({ "name": INJECTION, "external": external }), 10142),
            ("sources", json!([{ "name": "O", "filter_subject": INJECTION }]), 10052),
            ("subjects", json!(["a".repeat(70_000)]), 10052),
        ] {
            let response = client.api("STREAM.CREATE.S", json!({ "name": "S", field: value }));
            assert_eq!(error_code(&response), code, "{field}");
        }
    });
}

#[test]
#[ignore = "long"]
fn routes_and_replicas_survive_hostile_replies_from_an_external_origin() {
    assert_routes_survive(|cluster, _| {
        let mut origin = cluster.client(0);
        origin.subscribe("far.>");
        let mirror = json!({ "name": "O", "external": { "api": "far" } });
        origin.create_stream(json!({ "name": "M", "num_replicas": 2, "mirror": mirror }));
        eventually("a mirror that has taken only the last reply", || {
            if let Some(request) = origin.try_next_message(std::time::Duration::from_millis(50)) {
                for (subject, sequence) in [(INJECTION, 0), ("to", 1_u64 << 62), ("to", 0)] {
                    let reply = json!({
                        "name": "c", "config": { "deliver_subject": subject }, "delivered": { "stream_seq": sequence },
                    });
                    origin.send(&request.reply, "", &[], reply.to_string().as_bytes());
                }
            }
            let info = origin.try_api("STREAM.INFO.M", &Value::Null)?;
            let is_connected =
                info["mirror"]["active"].as_i64() >= Some(0) && info["mirror"]["error"].is_null();
            (is_connected && info["state"]["last_seq"] == 0).then_some(()).ok_or(info.to_string())
        });
        cluster.wait_until_ready();
    });
}

#[test]
#[ignore = "long"]
fn routes_survive_hostile_protocol_lines_from_a_leafnode() {
    assert_routes_survive(|_, port| {
        let mut leaf = leafnode(port, json!({ "user": "a", "cluster": INJECTION }));
        leaf.expect_error("cluster name cannot contain spaces");
        let mut leaf = leafnode(port, json!({ "user": "a", "cluster": "e".repeat(1000) }));
        let long = "a".repeat(65_000);
        leaf.send(format!(
            "LS+ {long}\r\nLMSG {long} 0\r\n\r\nLMSG a $JS.ACK.1.2.3.4.5.6.7@{long} 0\r\n\r\n"
        ));
        leaf.sync();
    });
}

#[test]
#[ignore = "long"]
fn routes_survive_a_huge_mqtt_filter_and_the_servers_own_ack_of_a_skipped_mqtt_message() {
    assert_routes_survive(|cluster, _| {
        let mut device = crate::mqtt::connect(cluster, 0, &Hello::new("device"));
        assert_eq!(device.subscribe(&[("#", 1)]), [1]);
        // `#` does not match this topic, so the server itself acknowledges the delivery.
        device.publish("$t", 1, false, "skipped");
        cluster
            .client(0)
            .api_until("STREAM.INFO.$MQTT_msgs", |info| info["state"]["messages"] == 0);
        let mut device = crate::mqtt::connect(cluster, 0, &Hello::new("other"));
        assert_eq!(device.subscribe(&[(&"a".repeat(65_535), 0)]), [0x80]);
    });
}

#[test]
#[ignore = "long"]
fn a_leafnode_link_carries_a_max_payload_message_and_survives_an_oversized_reply() {
    let (hub, port) = crate::domains::hub("domain: hub");
    let mut edge = leaves(1, "domain: edge", remotes(&port, &[("a", "A")], ""));
    edge.nodes[0].is_clustered = false;
    edge.launch(0);
    let (mut at_hub, mut at_edge) = (hub.client(0), edge.client(0));
    at_edge.create_stream(json!({ "name": "O" }));
    at_edge.create_stream(json!({ "name": "E", "sources": [{ "name": "O" }] }));
    assert_eq!(at_edge.request("O", &"x".repeat(1_048_570)).json()["seq"], 1);
    hub.wait_for_interest(0, "A", "$JS.edge.API.CONSUMER.>");
    let source = json!({ "name": "E", "external": { "api": "$JS.edge.API" } });
    at_hub.create_stream(json!({ "name": "H", "sources": [source] }));
    at_hub.api_until("STREAM.INFO.H", |info| info["state"]["messages"] == 1);
    // The response carries the message in base 64, which makes it a third larger than the limit.
    assert_eq!(
        at_edge.request("$JS.hub.API.STREAM.MSG.GET.H", r#"{"seq":1}"#).json()["message"]["seq"],
        1
    );
    at_hub.subscribe("reply");
    at_hub.send("$JS.edge.API.STREAM.MSG.GET.E", "reply", &[], br#"{"seq":1}"#);
    edge.wait_for_log(0, "link_limit");
    assert!(!hub[0].log_lines().iter().any(|line| line.contains("Leafnode connection closed")));
}

#[test]
#[ignore = "long"]
fn extreme_dates_and_sequences_do_not_stop_a_raft_group() {
    const LAST: u64 = (1 << 62) - 1;
    let mut cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    client.create_stream(json!({ "name": "S", "num_replicas": 3 }));
    client.create_consumer("S", json!({ "durable_name": "c" }));
    client.publish("S", "purged");
    assert_eq!(client.api_ok("STREAM.PURGE.S", json!({ "seq": LAST + 1 }))["purged"], 1);
    client.api_ok("CONSUMER.PAUSE.S.c", json!({ "pause_until": "9999-12-31T23:59:59-05:00" }));
    client.create_stream(json!({ "name": "END", "num_replicas": 3, "first_seq": LAST }));
    assert_eq!(client.publish("END", "last"), LAST);
    assert_eq!(error_code(&client.request("END", "one more").json()), 10077);
    assert_eq!(client.api_ok("STREAM.PURGE.END", Value::Null)["purged"], 1);
    (0..3).for_each(|n| cluster.kill(n));
    cluster.start_all();
    let mut client = cluster.client(0);
    assert_eq!(client.publish("S", "next"), 2);
    assert_eq!(client.api_ok("CONSUMER.INFO.S.c", Value::Null)["paused"], true);
    client.api_until("STREAM.INFO.END", |info| info["state"]["last_seq"] == LAST);
}

#[test]
#[ignore = "long"]
fn a_consumer_cannot_fill_the_output_queue_of_a_route() {
    let mut cluster = with_patient_routes();
    let mut receiver = cluster.client(1);
    receiver.subscribe("out");
    cluster.wait_for_interest(1, "a", "out");
    let mut tenant = cluster.client(0);
    tenant.create_stream(
        json!({ "name": "S", "storage": "memory", "placement": { "tags": ["n0"] } }),
    );
    let eager =
        json!({ "name": "c", "deliver_subject": "out", "ack_policy": "explicit", "ack_wait": 1 });
    tenant.create_consumer("S", eager);

    cluster.pause(1);
    tenant.publish("S", &"x".repeat(500_000));
    assert_short_queue(&cluster);
}

#[test]
#[ignore = "long"]
fn direct_gets_cannot_fill_the_output_queue_of_a_route_and_are_all_answered() {
    const GETS: usize = 60;
    let mut cluster = with_patient_routes();
    let mut watcher = watcher(&cluster, "a");
    let mut tenant = cluster.client(0);
    let placement = json!({ "tags": ["n0"] });
    tenant.create_stream(json!({ "name": "S", "allow_direct": true, "placement": placement }));
    tenant.publish("S", &"x".repeat(500_000));

    cluster.pause(1);
    (0..GETS).for_each(|_| tenant.send("$JS.API.DIRECT.GET.S.S", "out", &[], b""));
    assert_short_queue(&cluster);

    cluster.resume(1);
    let mut replies = 0;
    while replies < GETS {
        replies += usize::from(watcher.next_message().subject == "out");
    }
}

/// Three servers that keep their routes while one is paused. The first has the tag `n0`.
fn with_patient_routes() -> Cluster {
    let (mut cluster, _) = plan(&[3]);
    cluster.layout.extra = "ping_max: 10".to_owned();
    cluster.nodes[0].extra = "server_tags: [n0]".to_owned();
    cluster.start_all();
    cluster
}

/// Waits until the routes of the first server are congested, and checks that their queue does not
/// grow further.
fn assert_short_queue(cluster: &Cluster) {
    let queued = || {
        let routez = cluster[0].monitor("/routez");
        let routes = routez["routes"].as_array().expect("routes").iter();
        routes.filter_map(|route| route["pending_size"].as_u64()).sum::<u64>() >> 20
    };
    let mebibytes = support::wait_until("a queue that has stopped growing", || {
        let before = queued();
        (before >= 2 && (0..100).all(|_| queued() == before)).then_some(before)
    });
    assert!(mebibytes <= 8, "{mebibytes}");
}

#[test]
#[ignore = "long"]
fn a_trace_destination_header_in_a_restored_message_is_disabled() {
    use jetstream::backup::{EntryHeader, MAGIC};
    use jetstream_store::file::compression::StreamEncoder;
    let state = r#"{"messages":1,"first_seq":1,"last_seq":1}"#;
    let traced = "NATS/1.0\r\nNats-Trace-Dest: injected\r\n\r\n";
    let mut plain = MAGIC.to_vec();
    for (name, sequence, header, payload) in [("state.json", 0, "", state), ("S", 1, traced, "")] {
        let (header_len, payload_len) = (header.len() as u64, payload.len() as u64);
        EntryHeader { name: name.into(), timestamp: 1, sequence, header_len, payload_len }
            .encode(&mut plain);
        plain.extend([header, payload].concat().bytes());
    }
    EntryHeader::default().encode(&mut plain);
    let (mut encoder, mut backup) = (StreamEncoder::default(), Vec::new());
    encoder.write(&plain, &mut backup);
    encoder.finish(&mut backup);

    let cluster = with_patient_routes();
    let mut tenant = cluster.client(0);
    let config = json!({ "name": "S", "placement": { "tags": ["n0"] } });
    let restore = tenant.api_ok("STREAM.RESTORE.S", json!({ "config": config, "state": {} }));
    for chunk in [&backup[..], b""] {
        tenant.ask(restore["deliver_subject"].as_str().expect("a subject"), &[], chunk);
    }

    tenant.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));
    assert_eq!(cluster.client(1).fetch("S", "c").value("Nats-Trace-Dest"), "trace disabled");
}
