//! Tests all kinds of connections on one reactor, without sockets. Each test acts as the peers and
//! controls the time.

use super::links::{self, Cluster, Gateways, Leafnodes};
use super::server::*;
use super::worker::{ConnectionOrigin, Worker};
use eventloop::{Reactor, Token};
use jetstream_api::admission::{Cause, Receiver};
use nats_base::config::environment::ProcessEnvironment;
use nats_base::config::options::Options;
use nats_base::logging::Logger;
use nats_core::delivery::Kind;
use nats_core::internal::{self, Inbox, OutgoingMessage, Publisher};
use nats_core::server::ServerCore;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

struct Rig {
    server: Arc<ServerConnections>,
    reactor: Reactor<Worker>,
    worker: Worker,
    now: Duration,
}

impl Rig {
    /// A server with this configuration. Its ports count as open.
    fn new(config: &str) -> Rig {
        let mut options = Options::default();
        options.load_text(&ProcessEnvironment, config).expect("a configuration");
        options.apply_defaults();
        let options = Arc::new(options);
        let core = ServerCore::new(options.clone(), Arc::new(Logger::new())).expect("accounts");
        let server = ServerConnections::new(core).expect("no certificates");
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        if options.cluster.port.is_set() {
            let settings = links::route::manager::settings(&server, &options, address);
            let _ = server.cluster.set(Arc::new(Cluster::new(settings, None, address, 0)));
        }
        if options.gateway.port.is_set() {
            let _ = server
                .gateways
                .set(Arc::new(Gateways::new(&server, &options, address).expect("no TLS")));
        }
        let address = options.leafnode.port.is_set().then_some(address);
        if let Some(leafnodes) = Leafnodes::new(&server, &options, address).expect("no TLS") {
            let _ = server.leafnodes.set(Arc::new(leafnodes));
        }
        let reactor = Reactor::new(Arc::default()).expect("a poll");
        server.reactors.set_senders(vec![reactor.sender()]);
        Rig { worker: Worker::new(server.clone(), 0), server, reactor, now: Duration::ZERO }
    }

    /// Opens a connection, sends `hello` on it, and discards the server's greeting.
    fn connect(&mut self, listener: Listener, hello: &str) -> Token {
        let peer = SocketAddr::from(([127, 0, 0, 1], 2));
        let (limits, make) =
            self.worker.prepare(ConnectionOrigin::of(listener), peer).expect("the port is open");
        let token = self.reactor.core().adopt_detached(limits, make);
        if !hello.is_empty() {
            self.ask(token, hello);
        }
        token
    }

    /// A client that has sent these commands.
    fn client(&mut self, commands: &str) -> Token {
        self.connect(
            Listener::Client,
            &format!("CONNECT {{\"verbose\":false,\"headers\":true}}\r\n{commands}"),
        )
    }

    /// A route from the server `id` of the cluster `C`, which has sent these commands.
    fn route(&mut self, id: &str, commands: &str) -> Token {
        let connect =
            format!("CONNECT {{\"name\":\"{id}\",\"cluster\":\"C\",\"headers\":true}}\r\n");
        let info = format!("INFO {{\"server_id\":\"{id}\",\"headers\":true}}\r\n");
        let route = self.connect(Listener::Route, &(connect + &info));
        self.ask(route, commands);
        route
    }

    /// An internal client in the global account.
    fn internal_client(&self, inbox: &Arc<Inbox>) -> Arc<internal::Client> {
        internal::Client::new(
            self.server.core(),
            Kind::JetStream,
            self.server.core().global_account(),
            inbox,
        )
    }

    fn wait(&mut self, time: Duration) {
        self.now += time;
        self.reactor.run_at(&mut self.worker, self.now);
    }

    fn ask_bytes(&mut self, token: Token, bytes: &[u8]) -> Vec<u8> {
        self.reactor.core().inject(token, bytes);
        self.wait(Duration::ZERO);
        self.reactor.core().take_output(token)
    }

    /// Sends `text`, and returns what the connection has been sent since the last call.
    fn ask(&mut self, token: Token, text: &str) -> String {
        String::from_utf8_lossy(&self.ask_bytes(token, text.as_bytes())).into_owned()
    }

    fn is_open(&mut self, token: Token) -> bool {
        self.reactor.core().is_open(token)
    }
}

#[test]
fn client_input_is_parsed_when_it_arrives_byte_by_byte() {
    let mut rig = Rig::new("");
    let client = rig.connect(Listener::Client, "");
    assert!(rig.ask(client, "").starts_with("INFO {"));
    let script = "CONNECT {}\r\nSUB a.* 1\r\nPUB a.b r 2\r\nok\r\nPING\r\n";
    let output: String = script.chars().map(|byte| rig.ask(client, &byte.to_string())).collect();
    assert_eq!(output, "+OK\r\n+OK\r\n+OK\r\nMSG a.b 1 r 2\r\nok\r\nPONG\r\n");
    assert_eq!(rig.ask(client, "NONSENSE\r\n"), "-ERR 'Unknown Protocol Operation'\r\n");
    assert!(!rig.is_open(client) && !rig.server.core().global_account().has_interest(b"a.b"));
}

#[test]
fn a_client_login_requires_the_right_password_before_the_timeout() {
    let mut rig = Rig::new("authorization { user: u, password: p, timeout: 3 }");
    let login = |password| {
        format!("CONNECT {{\"user\":\"u\",\"pass\":\"{password}\",\"verbose\":false}}\r\nPING\r\n")
    };
    let [right, wrong, silent] = [(); 3].map(|()| rig.connect(Listener::Client, ""));
    assert!(rig.ask(right, &login("p")).contains("PONG\r\n"));
    assert!(rig.ask(wrong, &login("q")).ends_with("-ERR 'Authorization Violation'\r\n"));
    rig.wait(Duration::from_millis(2_999));
    assert_eq!([right, wrong, silent].map(|client| rig.is_open(client)), [true, false, true]);
    rig.wait(Duration::from_secs(1));
    assert!(rig.ask(silent, "").ends_with("-ERR 'Authentication Timeout'\r\n"));
    assert_eq!([right, silent].map(|client| rig.is_open(client)), [true, false]);
}

#[test]
fn a_websocket_client_gets_frames_after_its_upgrade() {
    let mut rig = Rig::new("websocket { port: 1, no_tls: true }");
    let browser = rig.connect(Listener::WebSocket, "");
    let request = "GET / HTTP/1.1\r\nHost: h\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
                   Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n";
    let response = rig.ask(browser, request);
    assert!(
        response.starts_with("HTTP/1.1 101 ") && response.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="),
        "{response}"
    );
    let commands = b"CONNECT {\"verbose\":false}\r\nSUB a 1\r\n";
    let masked = commands.map(|byte| byte ^ 7);
    rig.ask_bytes(
        browser,
        &[&[0x82, 0x80 | commands.len() as u8, 7, 7, 7, 7][..], &masked].concat(),
    );
    rig.client("PUB a 2\r\nok\r\n");
    assert_eq!(rig.ask_bytes(browser, b""), b"\x82\x0fMSG a 1 2\r\nok\r\n");
    let plain = rig.connect(Listener::WebSocket, "");
    assert!(rig.ask(plain, "GET / HTTP/1.1\r\nHost: h\r\n\r\n").starts_with("HTTP/1.1 400 "));
    assert!(!rig.is_open(plain));
}

/// Everything after an accepted CONNECT needs JetStream; see the tests of `mqtt::sessions`.
#[test]
fn an_invalid_mqtt_connect_is_refused_with_the_matching_reason_code() {
    let mut rig =
        Rig::new("server_name: s\nmqtt { port: 1 }\nauthorization { user: u, password: p }");
    let connect = |level: u8| {
        [&b"\x10\x13\0\x04MQTT"[..], &[level], b"\xc2\0\0\0\x01c\0\x01u\0\x01q"].concat()
    };
    for (packet, response) in [
        (connect(9), &b"\x20\x02\0\x01"[..]),
        (connect(4), b"\x20\x02\0\x05"),
        (b"\xc0\0".to_vec(), b""),
    ] {
        let device = rig.connect(Listener::Mqtt, "");
        assert_eq!(rig.ask_bytes(device, &packet), response, "{packet:?}");
        assert!(!rig.is_open(device));
    }
}

#[test]
fn an_http_request_is_published() {
    let mut rig = Rig::new("http_gateway { listen: 1, no_tls: true }");
    let (subscriber, curl) = (rig.client("SUB a 1\r\n"), rig.connect(Listener::Http, ""));
    let response = rig.ask(curl, "POST /pub/a HTTP/1.1\r\nHost: h\r\nContent-Length: 2\r\n\r\nok");
    assert!(response.starts_with("HTTP/1.1 2"), "{response}");
    assert_eq!(rig.ask(subscriber, ""), "MSG a 1 2\r\nok\r\n");
}

#[test]
fn a_route_exchanges_interest_and_messages_and_routed_messages_are_not_forwarded() {
    let mut rig = Rig::new("cluster { name: C, port: 1 }");
    let (route, other) = (rig.route("R", ""), rig.route("O", "RS+ $G in\r\n"));
    rig.ask(route, "RS+ $G out\r\n");
    let client = rig.client("SUB in 1\r\nPUB out r 2\r\nok\r\n");
    assert_eq!(rig.ask(route, "RMSG $G in 2\r\nhi\r\n"), "RS+ $G in\r\nRMSG $G out r 2\r\nok\r\n");
    assert_eq!(rig.ask(client, "UNSUB 1\r\n"), "MSG in 1 2\r\nhi\r\n");
    assert_eq!(rig.ask(other, ""), "RS+ $G in\r\nRS- $G in\r\n");
}

/// Each unauthenticated peer used to get a thread of its own, which waited for its turn to hash.
#[test]
fn closing_a_route_removes_its_password_check_from_the_hash_pool() {
    let hash = "$2a$04$cgtUiPBTHBAgzQgQ.mq6GuW0K0WDjvCtmzNd8bCqkO/wdQ7QmnSwK";
    let mut rig = Rig::new(&format!(
        "cluster {{ name: C, port: 1, authorization {{ user: u, password: \"{hash}\" }} }}"
    ));
    for _ in 0..3 {
        rig.connect(Listener::Route, "CONNECT {\"user\":\"u\",\"pass\":\"guess\"}\r\n");
    }
    assert_eq!(rig.server.core().hash_pool.waiting(), 3);
    rig.wait(links::state::HANDSHAKE * 2);
    assert_eq!(rig.server.core().hash_pool.waiting(), 0);
}

#[test]
fn a_gateway_receives_interest_and_its_messages_reach_only_the_named_queue_groups() {
    let mut rig = Rig::new("gateway { name: A, port: 1 }");
    let hello = "CONNECT {\"gateway\":\"B\"}\r\nINFO {\"gateway\":\"B\",\"server_id\":\"G\"}\r\n";
    let gateway = rig.connect(Listener::Gateway, hello);
    let client = rig.client("SUB a q 1\r\n");
    assert!(
        rig.ask(gateway, "RMSG $G a 2\r\nno\r\nRMSG $G a | q 2\r\nok\r\n")
            .contains("RS+ $G a q 1\r\n")
    );
    assert_eq!(rig.ask(client, ""), "MSG a 1 2\r\nok\r\n");
}

#[test]
fn a_leafnode_exchanges_interest_and_messages_and_gets_none_of_its_own_back() {
    let mut rig = Rig::new("leafnodes { port: 1 }");
    let leaf = rig.connect(Listener::Leaf, "CONNECT {\"name\":\"edge\"}\r\nLS+ a\r\n");
    let client = rig.client("SUB a 1\r\n");
    assert_eq!(rig.ask(leaf, "LMSG a 2\r\nup\r\n"), "LS+ a\r\n");
    assert_eq!(rig.ask(client, "PUB a 4\r\ndown\r\n"), "MSG a 1 2\r\nup\r\nMSG a 1 4\r\ndown\r\n");
    assert_eq!(rig.ask(leaf, ""), "LMSG a 4\r\ndown\r\n");
}

/// Regression test: a leafnode sent a request whose reply subject was an ack subject of the hub,
/// and the service's response acknowledged a message of the hub's consumer.
#[test]
fn a_leafnode_needs_permission_to_use_a_local_consumers_ack_subject_as_reply() {
    let mut rig = Rig::new(
        r#"cluster { name: C, port: 1 }
        leafnodes { port: 2 }
        authorization { users: [
          { user: a, password: p }
          { user: r, password: p, permissions: { publish: ["ok", "$JS.ACK.S.allowed.>"] } }
        ] }"#,
    );
    let shard = rig.internal_client(&Inbox::new());
    for subject in ["$JS.ACK.S.local.>", "$JS.ACK.S.allowed.>"] {
        shard.subscribe(subject.as_bytes(), None, 1).expect("subscribes");
    }
    for address in ["$JS.ACK.S.routed.", "$JS.ACK.S.extended."] {
        shard.account().fallbacks.set(address.as_bytes(), Some(shard.fallback(2)));
    }
    for (server, names) in [("X", "S.routed"), ("Y", "hub.hash.S"), ("Z", "S.watched")] {
        rig.route(server, &format!("RS+ $G $JS.ACK.{names}.>\r\n"));
    }

    let login = |user: &str| format!("CONNECT {{\"user\":\"{user}\",\"pass\":\"p\"}}\r\n");
    let service = rig.connect(Listener::Client, &(login("a") + "SUB ok 1\r\n"));
    let leaf = rig.connect(Listener::Leaf, &login("r"));
    // The leafnode cannot gain the permission by subscribing to the ack subject itself.
    rig.ask(leaf, "LS+ $JS.ACK.S.extended.>\r\nLS+ $JS.ACK.S.local.>\r\n");
    for (names, arrives) in [
        ("S.local", false),
        ("S.routed", false),
        ("hub.hash.S.routed", false),
        ("edge.hash.S.routed", true),
        ("S.allowed", true),
        ("S.extended", true),
        ("S.watched", true),
        ("S.unknown", true),
    ] {
        for (prefix, shown) in [("", ""), ("", "@stored"), ("_GR_.aaaaaa.bbbbbb.", "")] {
            let reply = format!("{prefix}$JS.ACK.{names}.1.1.1.1.0{shown}");
            rig.ask(leaf, &format!("LMSG ok {reply} 0\r\n\r\n"));
            assert_eq!(rig.ask(service, "").contains("MSG "), arrives, "{reply}");
        }
    }
}

/// Regression test: the empty status reply to a pull request deleted the stream that the request's
/// reply subject named.
#[test]
fn a_response_cannot_reach_the_jetstream_api_through_any_subject() {
    let mut rig = Rig::new(
        r#"accounts {
          V { users: [{ user: v, password: p }], exports: [{ service: "$JS.API.>" }, { service: echo }] }
          A { users: [{ user: a, password: p, permissions: { publish: echo } }], imports: [
            { service: { account: V, subject: "$JS.API.>" }, to: "v.>" }
            { service: { account: V, subject: echo } }
          ] }
        }"#,
    );
    let [victim, tenant] = ["v", "a"].map(|user| {
        let login = format!("CONNECT {{\"user\":\"{user}\",\"pass\":\"p\",\"verbose\":false}}\r\n");
        rig.connect(Listener::Client, &(login + "SUB $JS.API.> 1\r\n"))
    });

    let core = rig.server.core().clone();
    let account = core.account("A").expect("configured");
    let shard = internal::Client::new(&core, Kind::JetStream, &account, &Inbox::new());
    let mut publisher = Publisher::new(core);
    for (subject, api) in [("$JS.API.STREAM.DELETE.S", tenant), ("v.STREAM.DELETE.S", victim)] {
        for (cause, reply, arrives) in [
            (Cause::Answer, "", false),
            (Cause::Delivery, "$JS.FC.S.c.x", false),
            (Cause::Request, "$JSC.R.x", true),
        ] {
            let message = OutgoingMessage {
                subject: subject.as_bytes(),
                reply: reply.as_bytes(),
                ..OutgoingMessage::default()
            };
            publisher.publish(&shard, cause, &message);
            publisher.hand_over();
            assert_eq!(rig.ask(api, "").contains("DELETE"), arrives, "{subject} {reply}");
        }
    }

    // A service's response has the rights of the requester, who may not call the API.
    rig.ask(victim, "SUB echo 2\r\n");
    rig.ask(tenant, "PUB echo v.STREAM.DELETE.S 0\r\n\r\n");
    let request = rig.ask(victim, "");
    let reply = request.split(' ').find(|word| word.starts_with("_R_.")).expect("a request");
    assert!(!rig.ask(victim, &format!("PUB {reply} 0\r\n\r\n")).contains("DELETE"));
}

#[test]
fn a_service_import_of_a_star_wildcard_does_not_forward_a_publish_to_a_full_wildcard() {
    let mut rig = Rig::new(
        r#"accounts {
            V { users: [{ user: v, password: p }], exports: [{ service: "one.*" }, { service: "all.>" }] }
            A { users: [{ user: a, password: p }]
                imports: [{ service: { account: V, subject: "one.*" }, to: "my.*" }
                          { service: { account: V, subject: "all.>" } }] }
        }"#,
    );
    let exporter = rig.connect(Listener::Client, "CONNECT {\"user\":\"v\",\"pass\":\"p\"}\r\n");
    let importer = rig.connect(Listener::Client, "CONNECT {\"user\":\"a\",\"pass\":\"p\"}\r\n");
    rig.ask(exporter, "SUB one.> 1\r\nSUB all.> 2\r\n");

    for (subject, passes) in [("my.*", true), ("my.a>", true), ("my.>", false), ("all.>", true)] {
        rig.ask(importer, &format!("PUB {subject} 0\r\n\r\n"));
        assert_eq!(rig.ask(exporter, "").contains("MSG "), passes, "{subject}");
    }
}

#[test]
fn a_leafnode_user_cannot_publish_auth_callout_requests() {
    let issuer = nkeys::KeyPair::new_account().public_key();
    for (own_login, may) in [("", false), ("authorization { user: a, password: p }", true)] {
        let mut rig = Rig::new(&format!(
            "leafnodes {{\n port: 1\n {own_login}\n }}\n\
             authorization {{\n users: [{{ user: a, password: p }}]\n\
             auth_callout {{ issuer: {issuer}, auth_users: [a] }}\n }}"
        ));
        let login = "CONNECT {\"user\":\"a\",\"pass\":\"p\"}\r\n";
        let service = rig.connect(Listener::Client, login);
        let leaf = rig.connect(Listener::Leaf, login);
        rig.ask(service, "SUB $SYS.REQ.USER.AUTH 1\r\nSUB other 2\r\n");

        let told = rig.ask(leaf, "LMSG $SYS.REQ.USER.AUTH r 0\r\n\r\nLMSG other 0\r\n\r\n");
        assert!(may || !told.contains("USER.AUTH"), "{told}");
        let got = rig.ask(service, "");
        assert!(got.contains("MSG other"), "{got}");
        assert_eq!(got.contains("USER.AUTH"), may, "{got}");
    }
}

/// The original inbox is needed because a consumer leader on another server, including a Go server,
/// checks the interest in that inbox.
#[test]
fn an_imported_pull_request_carries_its_original_inbox() {
    let mut rig = Rig::new(
        r#"accounts {
            A { users: [{ user: a, password: p }], exports: [{ service: "$JS.API.>" }] }
            B {
                users: [{ user: b, password: p }]
                imports: [{ service: { account: A, subject: "$JS.API.>" }, to: "X.>" }]
            }
        }"#,
    );
    let [service, worker] = ["a", "b"].map(|user| {
        let login = serde_json::json!({ "user": user, "pass": "p", "headers": true });
        rig.connect(Listener::Client, &format!("CONNECT {login}\r\n"))
    });
    rig.ask(service, "SUB $JS.API.CONSUMER.MSG.NEXT.S.c 1\r\n");

    rig.ask(worker, "PUB X.CONSUMER.MSG.NEXT.S.c inbox.1 0\r\n\r\n");
    let request = rig.ask(service, "");
    assert!(request.contains(r#""reply":"inbox.1""#), "{request}");
}

/// Tests who receives a message, and how the message is encoded for each receiver.
mod delivery {
    use super::*;

    #[test]
    fn every_subscriber_and_one_member_of_each_queue_group_gets_a_message() {
        let mut rig = Rig::new("");
        let subscribers = ["a.b", "a.*", ">", "a.c", "a.b q", "a.* q", "a.b r"]
            .map(|to| rig.client(&format!("SUB {to} 1\r\n")));
        rig.client(&"PUB a.b 0\r\n\r\n".repeat(100));
        let [literal, star, all, other, first, second, alone] =
            subscribers.map(|client| rig.ask(client, "").matches("MSG a.b 1 0\r\n").count());
        assert_eq!(
            [literal, star, all, other, first + second, alone],
            [100, 100, 100, 0, 100, 100]
        );
        assert!(first > 0 && second > 0);
    }

    #[test]
    fn each_receiver_gets_a_message_in_the_format_that_it_negotiated() {
        let mut rig = Rig::new("");
        let with_headers = rig.client("SUB a 1\r\nUNSUB 1 1\r\n");
        let without = rig.connect(Listener::Client, "CONNECT {\"verbose\":false}\r\nSUB a 2\r\n");
        let publisher = rig.connect(
            Listener::Client,
            "CONNECT {\"verbose\":false,\"headers\":true,\"echo\":false}\r\nSUB a 3\r\n",
        );
        assert_eq!(rig.ask(publisher, &"HPUB a 12 14\r\nNATS/1.0\r\n\r\nok\r\n".repeat(2)), "");
        assert_eq!(rig.ask(with_headers, ""), "HMSG a 1 12 14\r\nNATS/1.0\r\n\r\nok\r\n");
        assert_eq!(rig.ask(without, ""), "MSG a 2 2\r\nok\r\n".repeat(2));
    }

    #[test]
    fn a_message_leaves_its_account_only_through_an_import_and_deny_rules_apply() {
        let mut rig = Rig::new(
            r#"accounts {
                 A { users: [{ user: a, password: p }], exports: [{ stream: "s.>" }] }
                 B { users: [{ user: b, password: p, permissions: { subscribe: { deny: "from.s.secret" } } }]
                     imports: [{ stream: { account: A, subject: "s.>" }, prefix: from }] } }"#,
        );
        let login =
            |user| format!("CONNECT {{\"user\":\"{user}\",\"pass\":\"p\",\"verbose\":false}}\r\n");
        let importer = rig.connect(Listener::Client, &(login("b") + "SUB > 1\r\n"));
        rig.connect(
            Listener::Client,
            &(login("a") + "PUB own 0\r\n\r\nPUB s.secret 0\r\n\r\nPUB s.open 0\r\n\r\n"),
        );
        assert_eq!(rig.ask(importer, ""), "MSG from.s.open 1 0\r\n\r\n");
    }
}

/// Regression tests: a routed reply subject diverted all messages on that subject from their
/// receivers.
mod routed_replies {
    use super::*;

    const PREFIX: &str = "_GR_.aaaaaa.bbbbbb.";
    const CONFIG: &str = r#"
        cluster { name: C, port: 1 }
        leafnodes { port: 2 }
        accounts {
          A { exports: [{ stream: news }]
              users: [{ user: a, password: p }
                      { user: r, password: p, permissions: { publish: { deny: ">" }, allow_responses: true } }] }
          V { users: [{ user: v, password: p }], imports: [{ stream: { account: A, subject: news } }] }
        }"#;

    fn leaf(rig: &mut Rig, user: &str) -> Token {
        let hello =
            format!("CONNECT {{\"name\":\"{user}\",\"user\":\"{user}\",\"pass\":\"p\"}}\r\n");
        let leaf = rig.connect(Listener::Leaf, &hello);
        rig.ask(leaf, "LS+ news\r\n");
        leaf
    }

    #[test]
    fn a_gateway_reply_prefix_from_a_leafnode_does_not_divert_messages_from_subscribers() {
        let mut rig = Rig::new("leafnodes { port: 1 }");
        let leaf = rig.connect(Listener::Leaf, "CONNECT {\"name\":\"edge\"}\r\n");
        let client = rig.client("SUB ok.> 1\r\n");
        for reply in ["ok.alarm", "inbox"] {
            rig.ask(leaf, &format!("LMSG ok.x {PREFIX}{reply} 0\r\n\r\n"));
            assert_eq!(rig.ask(client, ""), format!("MSG ok.x 1 {reply} 0\r\n\r\n"));
        }

        assert_eq!(rig.ask(client, "PUB ok.alarm 0\r\n\r\n"), "MSG ok.alarm 1 0\r\n\r\n");
        assert_eq!(rig.ask(leaf, ""), "LMSG ok.alarm 0\r\n\r\n");
        rig.ask(client, "PUB inbox 0\r\n\r\n");
        assert_eq!(rig.ask(leaf, ""), format!("LMSG {PREFIX}inbox 0\r\n\r\n"));
    }

    #[test]
    fn a_gateway_reply_prefix_is_not_forwarded_from_a_leafnode_or_to_another_account() {
        let mut rig = Rig::new(CONFIG);
        let route = rig.route("R", "RS+ A news\r\n");
        let [own, importer] = ["a", "v"].map(|user| leaf(&mut rig, user));

        rig.ask(route, &format!("RMSG A news {PREFIX}alarm 0\r\n\r\n"));
        assert!(rig.ask(own, "").contains(&format!("LMSG news {PREFIX}alarm 0\r\n")));
        assert!(rig.ask(importer, "").contains("LMSG news alarm 0\r\n"));

        rig.ask(own, &format!("LMSG news {PREFIX}alarm 0\r\n\r\n"));
        for link in [route, importer] {
            assert!(rig.ask(link, "").contains(" news alarm 0\r\n"));
        }
    }

    #[test]
    fn the_gateway_prefix_of_an_ack_subject_reaches_only_leafnodes_that_support_it() {
        for (takes, prefix) in [(false, ""), (true, PREFIX)] {
            let mut rig = Rig::new(CONFIG);
            let route = rig.route("R", "");
            let login = r#""name":"a","user":"a","pass":"p""#;
            let hello = format!("CONNECT {{{login},\"link_extensions\":{takes}}}\r\n");
            let leaf = rig.connect(Listener::Leaf, &hello);
            rig.ask(leaf, "LS+ news\r\n");

            for reply in ["$JS.ACK.S.C.1.1.1.1.0@stored", "$JS.FC.S.C.x"] {
                rig.ask(route, &format!("RMSG A news {PREFIX}{reply} 0\r\n\r\n"));
                let output = rig.ask(leaf, "");
                assert!(output.contains(&format!("LMSG news {prefix}{reply} 0\r\n")), "{output}");
            }
        }
    }

    #[test]
    fn a_leafnode_may_respond_with_or_without_the_gateway_reply_prefix() {
        let mut rig = Rig::new(CONFIG);
        let route = rig.route("R", "");
        let responder = leaf(&mut rig, "r");
        for (prefix, inbox) in [(PREFIX, "one"), ("", "two")] {
            rig.ask(route, &format!("RMSG A news {PREFIX}{inbox} 0\r\n\r\n"));
            let output = rig.ask(responder, &format!("LMSG {prefix}{inbox} 0\r\n\r\n"));
            assert!(!output.contains("-ERR"), "{output}");
        }
        assert!(rig.ask(responder, "LMSG three 0\r\n\r\n").contains("-ERR"));
    }
}

/// Tests the limits on what a tenant can put into the trie and the match caches.
mod matching {
    use super::*;
    use nats_core::delivery::Fanout;

    #[test]
    fn neither_client_nor_leafnode_gets_a_wildcard_subscription_of_over_255_tokens() {
        for (stars, is_accepted) in [(254, true), (255, false)] {
            let mut rig = Rig::new("leafnodes { port: 1 }");
            let prefix = "*.".repeat(stars);
            let hello = format!("CONNECT {{\"name\":\"edge\"}}\r\nLS+ {prefix}leaf\r\n");
            let leaf = rig.connect(Listener::Leaf, &hello);
            let client = rig.client(&format!("SUB {prefix}client 1\r\n"));
            assert!(rig.is_open(leaf) && rig.is_open(client));

            let account = rig.server.core().global_account();
            for last in ["leaf", "client"] {
                let subject = "a.".repeat(stars) + last;
                assert_eq!(account.has_interest(subject.as_bytes()), is_accepted);
            }
        }
    }

    #[test]
    #[ignore = "long"]
    fn long_subjects_do_not_fill_the_local_or_the_shared_match_cache() {
        let rig = Rig::new("");
        let account = rig.server.core().global_account();
        let mut fanout = Fanout::new(1, false);
        let mut subject = vec![b'a'; 1 << 20];
        let mut entries = Vec::new();
        for number in 0..80 {
            subject[0] = b'A' + number;
            entries.extend(fanout.matches(account, &subject).map(|entry| Arc::downgrade(&entry)));
        }
        assert!(entries.iter().filter(|entry| entry.strong_count() > 0).count() <= 64);
        assert_eq!(account.sublist().cache_count(), 0);
    }
}

/// Tests that a shard avoids per-message writes to cache lines that other shards also write.
mod shards {
    use super::*;

    #[test]
    fn messages_to_a_route_are_added_to_account_counters_once_per_hand_over() {
        let mut rig = Rig::new("cluster { name: C, port: 1 }");
        rig.route("R", "RS+ $G out\r\n");
        let shard = rig.internal_client(&Inbox::new());
        let counted = || {
            let routes = &shard.account().link_traffic.routes;
            [&routes.out_messages, &routes.out_bytes].map(|count| count.load(Ordering::Relaxed))
        };
        let mut publisher = Publisher::new(rig.server.core().clone());
        let message =
            OutgoingMessage { subject: b"out", body: b"ok", ..OutgoingMessage::default() };
        for _ in 0..3 {
            assert!(publisher.publish(&shard, Cause::Request, &message));
        }
        assert_eq!(counted(), [0, 0]);
        publisher.hand_over();
        assert_eq!(counted(), [3, 6]);
        rig.client("PUB out 1\r\nx\r\n");
        assert_eq!(counted(), [4, 7]);
    }

    /// A pull consumer checks for a listener before each delivery. Previously, only a local
    /// client's wildcard inbox could be checked without a lock.
    #[test]
    fn interest_in_a_reply_subject_is_cached_until_the_requester_unsubscribes() {
        let mut rig = Rig::new("cluster { name: C, port: 1 }");
        let (route, client) = (rig.route("R", ""), rig.client(""));
        let shard = rig.internal_client(&Inbox::new());
        for (requester, subscribe, unsubscribe, reply) in [
            (client, "SUB _INBOX.a.* 1", "UNSUB 1", "_INBOX.a.1"),
            (route, "RS+ $G _INBOX.b.*", "RS- $G _INBOX.b.*", "_INBOX.b.1"),
            (client, "SUB _INBOX.literal 2", "UNSUB 2", "_INBOX.literal"),
            (client, "SUB custom.* 3", "UNSUB 3", "custom.1"),
        ] {
            let mut publisher = Publisher::new(rig.server.core().clone());
            let reply = OutgoingMessage { subject: reply.as_bytes(), ..OutgoingMessage::default() };
            rig.ask(requester, &format!("{subscribe}\r\n"));
            assert!(publisher.publish(&shard, Cause::Request, &reply));
            assert!(publisher.knows_listener(shard.account(), reply.subject), "{subscribe}");
            rig.ask(requester, &format!("{unsubscribe}\r\n"));
            assert!(!publisher.knows_listener(shard.account(), reply.subject), "{unsubscribe}");
            assert!(!publisher.publish(&shard, Cause::Request, &reply));
            assert!(!publisher.knows_listener(shard.account(), reply.subject), "{unsubscribe}");
        }
    }
}

/// Tests which senders are paused and which are refused when an internal client falls behind.
mod full_inboxes {
    use super::*;
    use bytes::Bytes;
    use eventloop::Stager;
    use nats_core::delivery::{self, Fanout, Message};
    use nats_core::internal::{
        Batch, INBOX_HOLD_BYTES, INBOX_REFUSE_LINKS_BYTES, SubscribeOptions,
    };
    use std::collections::VecDeque;

    /// A server with a shard that reads nothing. A stream stores `orders`, and messages on `raft`
    /// go to the priority inbox.
    fn rig_with_shard(config: &str) -> (Rig, Arc<Inbox>) {
        let (rig, inbox) = (Rig::new(config), Inbox::with_priority());
        let shard = rig.internal_client(&inbox);
        let stream = SubscribeOptions::of(Receiver::Stream);
        let raft = SubscribeOptions::of(Receiver::Peer);
        shard.subscribe_as(b"orders", None, 1, stream).expect("subscribes");
        shard.subscribe_as(b"raft", None, 2, raft).expect("subscribes");
        shard.subscribe(b"acks", None, 3).expect("subscribes");
        (rig, inbox)
    }

    /// Queues a little more than `bytes` in one batch, and returns the number of messages. They
    /// share one payload.
    fn fill(rig: &Rig, subject: &str, bytes: usize) -> usize {
        let thread = rig.internal_client(&Inbox::new());
        fill_as(&thread.origin(Cause::Request), rig, subject, bytes)
    }

    fn fill_as(origin: &delivery::Origin<'_>, rig: &Rig, subject: &str, bytes: usize) -> usize {
        const PAYLOAD_BYTES: usize = 64 * 1024;
        let payload = Bytes::from(vec![0; PAYLOAD_BYTES + 2]);
        let message = Message::plain(subject.as_bytes(), &payload);
        let account = rig.server.core().global_account();
        let (mut fanout, mut stager) = (Fanout::new(1, false), Stager::new(None));
        let messages = bytes / PAYLOAD_BYTES;
        for _ in 0..messages {
            fanout.deliver(&mut stager, account, origin, &message, &mut || payload.clone());
        }
        stager.hand_over(0, None, |_, _| {});
        messages
    }

    fn take(inbox: &Inbox) -> VecDeque<Box<Batch>> {
        let mut batches = VecDeque::new();
        inbox.take(&mut batches);
        batches
    }

    fn is_read(rig: &mut Rig, connection: Token) -> bool {
        rig.ask(connection, "PING\r\n").contains("PONG\r\n")
    }

    /// Regression test: a route that fed a congested shard was not read, so the RAFT responses that
    /// the shard waited for never arrived.
    #[test]
    fn a_congested_shard_pauses_clients_and_leafnodes_but_no_route_or_gateway() {
        let (mut rig, inbox) = rig_with_shard(
            "cluster { name: C, port: 1 }\ngateway { name: C, port: 2 }\nleafnodes { port: 3 }",
        );
        let hello =
            "CONNECT {\"gateway\":\"B\"}\r\nINFO {\"gateway\":\"B\",\"server_id\":\"G\"}\r\n";
        let (route, gateway) = (rig.route("R", ""), rig.connect(Listener::Gateway, hello));
        let leaf = rig.connect(Listener::Leaf, "CONNECT {\"name\":\"edge\"}\r\n");
        let senders =
            [(rig.client(""), "PUB"), (leaf, "LMSG"), (route, "RMSG $G"), (gateway, "RMSG $G")];
        let queued = fill(&rig, "orders", INBOX_HOLD_BYTES);
        for (sender, verb) in senders {
            rig.ask(sender, &format!("{verb} orders 0\r\n\r\n"));
        }
        assert_eq!(
            senders.map(|(sender, _)| is_read(&mut rig, sender)),
            [false, false, true, true]
        );
        rig.ask(route, "RMSG $G raft 0\r\n\r\n");
        assert_eq!((inbox.waiting(), inbox.priority().waiting()), (queued + 4, 1));
    }

    #[test]
    fn a_publish_from_a_route_gets_status_429_when_the_inbox_is_at_its_limit() {
        let (mut rig, inbox) = rig_with_shard("cluster { name: C, port: 1 }");
        let route = rig.route("R", "RS+ $G ack\r\n");
        let queued = fill(&rig, "orders", INBOX_REFUSE_LINKS_BYTES);
        let response = rig.ask(route, "RMSG $G orders 0\r\n\r\nRMSG $G orders ack 0\r\n\r\n");
        let (line, rest) = response.split_once("\r\n").expect("an answer");
        let (header, body) = rest.split_once("\r\n\r\n").expect("a header");
        assert_eq!(line, format!("HMSG $G ack {} {}", header.len() + 4, rest.len() - 2));
        assert_eq!(header, "NATS/1.0 429 Too Many Requests");
        let body: serde_json::Value = serde_json::from_str(body).expect("JSON");
        assert_eq!(body["error"]["err_code"], 10167);
        assert_eq!((inbox.waiting(), inbox.refused()), (queued, 2));
        let own = OutgoingMessage { subject: b"orders", ..OutgoingMessage::default() };
        let thread = rig.internal_client(&Inbox::new());
        assert!(
            Publisher::new(rig.server.core().clone()).publish(&thread, Cause::Request, &own),
            "there is room left"
        );
        rig.ask(route, "RMSG $G acks 0\r\n\r\n");
        assert_eq!(
            (inbox.waiting(), inbox.refused()),
            (queued + 1, 2),
            "also for acknowledgements"
        );
    }

    #[test]
    fn an_inbox_filled_by_clients_still_accepts_messages_from_a_route() {
        let (mut rig, inbox) = rig_with_shard("cluster { name: C, port: 1 }");
        let (route, client) = (rig.route("R", ""), delivery::Origin::client(0, true));
        let queued = fill_as(&client, &rig, "orders", INBOX_REFUSE_LINKS_BYTES);
        rig.ask(route, "RMSG $G orders 0\r\n\r\n");
        assert_eq!((inbox.waiting(), inbox.refused()), (queued + 1, 0));
    }

    #[test]
    fn a_full_priority_inbox_pauses_a_route_and_drops_nothing() {
        let (mut rig, inbox) = rig_with_shard("cluster { name: C, port: 1 }");
        let (route, priority) = (rig.route("R", ""), inbox.priority());
        let queued = fill(&rig, "raft", INBOX_REFUSE_LINKS_BYTES);
        rig.ask(route, "RMSG $G raft 0\r\n\r\n");
        assert_eq!((is_read(&mut rig, route), priority.waiting()), (false, queued + 1));
        take(priority).into_iter().for_each(|batch| priority.settle(batch));
        assert!(is_read(&mut rig, route));
    }

    #[test]
    fn a_paused_client_resumes_once_its_own_messages_are_processed_even_if_the_inbox_is_full() {
        let (mut rig, inbox) = rig_with_shard("");
        fill(&rig, "orders", INBOX_HOLD_BYTES);
        let client = rig.client("PUB orders 0\r\n\r\n");
        let batches = take(&inbox);
        fill(&rig, "orders", INBOX_HOLD_BYTES);
        for batch in batches {
            assert!(!is_read(&mut rig, client));
            inbox.settle(batch);
        }
        assert!(is_read(&mut rig, client));
    }
}
