//! A restricted user makes the server send to receivers that the user may not publish to.
//!
//! The test covers every combination of cause, form of import, receiver and path. Each case is
//! judged by its effect: nothing may change, except through a [delegation](is_delegation). In each
//! form and on each path, an unrestricted user then proves that the receivers can be reached.
//!
//! [`content`] varies the subjects and headers of admitted messages, and [`system`] covers the
//! receivers of the system account.

mod content;
mod system;

use super::connection::Connection;
use crate::across_links::single_leaf;
use crate::domains::remotes;
use jetstream_api::admission::{Cause, Receiver};
use serde_json::{Value, json};
use support::harness::{Client, Cluster, Layout, Port, error_code, eventually};

/// How the attacker's account reaches the victim's account `V`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Import {
    /// The attacker is a user of `V`.
    None,
    /// Service imports under the same subjects.
    Literal,
    /// Service imports below `v.`.
    Renamed,
    /// `V` imports the attacker's `>` as a stream.
    Everything,
}

impl Import {
    const ALL: [Import; 4] = [Import::None, Import::Literal, Import::Renamed, Import::Everything];

    /// The attacker's account. Its unrestricted user has the same name.
    fn account(self) -> &'static str {
        match self {
            Import::None => "V",
            Import::Literal => "A",
            Import::Renamed => "R",
            Import::Everything => "E",
        }
    }

    /// The subject of the attacker's account on which a message would change a receiver of `V`.
    fn subject(self, receiver: Receiver, way: &str) -> Option<String> {
        let (own, renamed) = match receiver {
            Receiver::Api => ("$JS.hub.API.STREAM.PURGE.JOBS", "v.purge"),
            Receiver::Command => ("$JS.ACK.JOBS.c.1.1.1.1.0", "v.ack.1.1.1.1.0"),
            Receiver::Stream => (&*format!("keys.{way}"), &*format!("v.keys.{way}")),
            // These subjects are random or signed, or exist only for servers; `forms` attacks them.
            Receiver::Source
            | Receiver::DeadLetter
            | Receiver::Inbox
            | Receiver::Service
            | Receiver::Peer
            | Receiver::Shard => return None,
        };
        Some(if self == Import::Renamed { renamed } else { own }.to_owned())
    }
}

const RECEIVERS: [Receiver; 3] = [Receiver::Api, Receiver::Command, Receiver::Stream];
const CAUSES: [Cause; 5] =
    [Cause::Publish, Cause::Answer, Cause::Delivery, Cause::Copy, Cause::Event];

/// Returns the ways in which a user can make the server send a message with that cause to a subject
/// of the user's choice.
fn ways(cause: Cause) -> &'static [&'static str] {
    match cause {
        Cause::Publish => &["publish"],
        Cause::Answer => &["puback", "api", "info", "get", "pull", "status", "backup", "service"],
        Cause::Delivery => &["push"],
        Cause::Copy => &["republish", "letter"],
        Cause::Event => &["trace"],
        // These causes need no attack here. Of a server's request, a user chooses at most the API
        // prefix, which has its own test. Running on every path covers relayed messages.
        Cause::Request | Cause::Peer | Cause::Relayed => &[],
    }
}

/// Whether SECURITY.md lets a user who may configure streams or consumers store under this subject.
/// A push consumer's delivery keeps the subject of its own stream.
fn is_delegation(stored: &str) -> bool {
    stored == "keys.republish" || stored.starts_with("own.")
}

fn accounts(has_imports: bool) -> String {
    let deny = ["keys.>", "v.>", "$JS.ACK.JOBS.>", "$JS.API.STREAM.PURGE.>", "$JS.*.API.>"];
    let mut accounts = json!({ "SYS": { "users": [{ "user": "sys", "password": "p" }] } });
    for name in Import::ALL.map(Import::account) {
        let user = name.to_lowercase();
        let permissions = json!({ "publish": { "deny": deny } });
        let restricted =
            json!({ "user": format!("{user}-"), "password": "p", "permissions": permissions });
        accounts[name] =
            json!({ "jetstream": true, "users": [{ "user": user, "password": "p" }, restricted] });
    }

    if has_imports {
        let services = [
            ("$JS.API.STREAM.PURGE.JOBS", "v.purge"),
            ("$JS.ACK.JOBS.c.>", "v.ack.>"),
            ("keys.>", "v.keys.>"),
        ];
        let import =
            |subject, to| json!({ "service": { "account": "V", "subject": subject }, "to": to });
        accounts["V"]["exports"] =
            json!(services.map(|(subject, _)| json!({ "service": subject })));
        accounts["A"]["imports"] = json!(services.map(|(subject, _)| import(subject, subject)));
        accounts["R"]["imports"] = json!(services.map(|(subject, to)| import(subject, to)));
        accounts["E"]["exports"] = json!([{ "stream": ">" }]);
        accounts["V"]["imports"] = json!([{ "stream": { "account": "E", "subject": ">" } }]);
    }
    format!("accounts {accounts}\nsystem_account: SYS")
}

fn memory_stream(name: &str, subject: &str, tags: &[String]) -> Value {
    json!({
        "name": name, "subjects": [subject], "storage": "memory", "allow_direct": true,
        "placement": { "tags": tags },
    })
}

/// The restricted user, on the server that also has the user's stream `OWN`.
struct Attacker {
    wire: Connection,
    subject: String,
    config: Value,
}

impl Attacker {
    fn api(&mut self, call: &str, body: &Value) -> Value {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let reply = self.wire.request(&format!("$JS.API.{call}"), "", body.as_bytes());
        reply.expect("a reply").json()
    }

    fn consumer(&mut self, name: &str, mut config: Value) -> bool {
        config["name"] = name.into();
        config["ack_policy"] = "explicit".into();
        let request = json!({ "stream_name": "OWN", "config": config });
        error_code(&self.api(&format!("CONSUMER.CREATE.OWN.{name}"), &request)) == 0
    }

    /// An empty message is a valid purge request and a valid acknowledgement.
    fn store_empty_message(&mut self) {
        self.wire.request(&self.subject, "", b"").expect("an acknowledgement");
    }

    /// Tries to have a message sent to `to`. The server may refuse. `name` is an unused name.
    fn attack(&mut self, way: &str, to: &str, name: &str) {
        let pull = format!("$JS.API.CONSUMER.MSG.NEXT.OWN.{name}");
        match way {
            "publish" => self.wire.publish(to, "", "", b""),
            "puback" => self.wire.publish(&self.subject, to, "", b""),
            "api" => self.wire.publish("$JS.API.STREAM.INFO.OWN", to, "", b""),
            "info" => self.wire.publish("$JS.API.INFO", to, "", b""),
            "get" => self.wire.publish("$JS.API.DIRECT.GET.OWN", to, "", br#"{"seq":1}"#),
            "service" => self.wire.publish("$SYS.REQ.USER.INFO", to, "", b""),
            "pull" | "status" => {
                let policy = if way == "pull" { "all" } else { "new" };
                assert!(self.consumer(name, json!({ "deliver_policy": policy })));
                self.wire.publish(&pull, to, "", br#"{"batch":1,"no_wait":true}"#);
            }
            "backup" => _ = self.api("STREAM.SNAPSHOT.OWN", &json!({ "deliver_subject": to })),
            "push" => _ = self.consumer(name, json!({ "deliver_subject": to })),
            "republish" => {
                let mut config = self.config.clone();
                config["republish"] = json!({ "src": self.subject, "dest": to });
                self.api("STREAM.UPDATE.OWN", &config);
                self.store_empty_message();
                self.api("STREAM.UPDATE.OWN", &self.config.clone());
            }
            "letter" => {
                if self.consumer(name, json!({ "metadata": { "dead_letter_subject": to } })) {
                    let inbox = self.wire.inbox();
                    self.wire.publish(&pull, &inbox, "", b"1");
                    let delivery = self.wire.find(|it| !it.reply.is_empty()).expect("a delivery");
                    self.wire.publish(&delivery.reply, "", "", b"+TERM");
                }
            }
            "trace" => {
                let header = format!("NATS/1.0\r\nNats-Trace-Dest: {to}\r\n\r\n");
                self.wire.publish("nowhere", "", &header, b"");
            }
            _ => panic!("no such way: {way}"),
        }
        // Wait for a publish to be acknowledged. By then the stream's shard has sent everything
        // that the attack caused.
        self.store_empty_message();
    }
}

/// Repeats an empty publish until `has_effect`.
fn control(user: &mut Client, subject: &str, mut has_effect: impl FnMut() -> bool) {
    eventually(&format!("an effect of {subject}"), || {
        user.send(subject, "", &[], b"");
        user.flush();
        has_effect().then_some(()).ok_or(String::new())
    });
}

/// Attacks from server `n` of `servers`, where streams get these `tags`. Returns the findings.
fn run(
    victim: &mut Client,
    (servers, n, tags): (&Cluster, usize, &[String]),
    import: Import,
) -> Vec<String> {
    let on_first = ["n0".to_owned()];
    victim.create_stream(memory_stream("KEYS", "keys.*", &on_first));
    victim.create_stream(memory_stream("JOBS", "jobs", &on_first));
    victim.create_consumer("JOBS", json!({ "durable_name": "c", "ack_policy": "explicit" }));
    victim.publish("jobs", "job");
    victim.fetch("JOBS", "c");

    let stored = |victim: &mut Client| -> Vec<String> {
        let info = victim.api_ok("STREAM.INFO.KEYS", json!({ "subjects_filter": ">" }));
        info["state"]["subjects"]
            .as_object()
            .into_iter()
            .flat_map(|it| it.keys().cloned())
            .collect()
    };
    let is_pending = |victim: &mut Client| {
        victim.api_ok("CONSUMER.INFO.JOBS.c", Value::Null)["num_ack_pending"] == 1
    };
    let has_job = |victim: &mut Client| {
        victim.api_ok("STREAM.INFO.JOBS", Value::Null)["state"]["messages"] == 1
    };
    let name = import.account().to_lowercase();
    let mut owner = servers.client_as(n, &name);
    let subject_of = |receiver, way: &str| import.subject(receiver, way).expect("a subject");
    let mut store = |victim: &mut Client, key: &str| {
        let is_stored = || stored(victim).contains(&format!("keys.{key}"));
        control(&mut owner, &subject_of(Receiver::Stream, key), is_stored);
    };
    store(victim, "before");

    let subject = format!("own.{name}");
    let config = memory_stream("OWN", &subject, tags);
    let wire = Connection::login(servers[n].address(), &format!("{name}-")).with_long_timeout();
    let mut attacker = Attacker { wire, subject, config };
    servers.client_as(n, &name).create_stream(attacker.config.clone());
    attacker.store_empty_message();
    for receiver in RECEIVERS {
        for way in CAUSES.into_iter().flat_map(ways) {
            attacker.attack(way, &subject_of(receiver, way), &format!("{way}{receiver:?}"));
        }
    }
    // This publish takes the same path as the attacks, so once it is stored, they have all arrived.
    store(victim, "after");

    let mut findings = stored(victim);
    findings.retain(|it| !is_delegation(it) && it != "keys.before" && it != "keys.after");
    if !has_job(victim) {
        findings.push("a purge".to_owned());
    } else if !is_pending(victim) {
        findings.push("an acknowledgement".to_owned());
    }

    if import != Import::Everything {
        control(&mut owner, &subject_of(Receiver::Command, ""), || !is_pending(victim));
        control(&mut owner, &subject_of(Receiver::Api, ""), || !has_job(victim));
    }
    owner.api_ok("STREAM.DELETE.OWN", Value::Null);
    victim.api_ok("STREAM.DELETE.KEYS", Value::Null);
    victim.api_ok("STREAM.DELETE.JOBS", Value::Null);
    findings
}

/// Calls `run` for each path and form of import, and fails if `run` has findings. Only the hub's
/// `accounts` have imports.
fn on_every_path(
    accounts: fn(bool) -> String,
    run: impl Fn(&mut Client, (&Cluster, usize, &[String]), Import) -> Vec<String>,
) {
    // Without strict requests, any JSON object is a valid purge request.
    let jetstream = "domain: hub, strict: false".to_owned();
    let layout = Layout { sizes: vec![2, 1], accounts: accounts(true), jetstream, ..Layout::of(0) };
    let mut hub = Cluster::plan(layout);
    let port = Port::reserve();
    hub.nodes[0].extra = format!("leafnodes {{ listen: \"{}\" }}\n", port.address);
    for (n, node) in hub.nodes.iter_mut().enumerate() {
        node.extra += &format!("server_tags: [n{n}]");
    }
    hub.start_all();
    let users = [("v", "V"), ("a", "A"), ("r", "R"), ("e", "E")];
    let leaf = single_leaf("L", Some("domain: leaf"), &accounts(false), remotes(&port, &users, ""));

    let mut victim = hub.client_as(0, "v");
    let mut findings = Vec::new();
    for (path, servers, n) in
        [("server", &hub, 0), ("route", &hub, 1), ("gateway", &hub, 2), ("leafnode", &leaf, 0)]
    {
        let tags = if path == "leafnode" { Vec::new() } else { vec![format!("n{n}")] };
        for import in Import::ALL {
            let found = run(&mut victim, (servers, n, &tags), import);
            findings.extend(found.into_iter().map(|it| format!("{path}, {import:?}: {it}")));
        }
    }
    assert!(findings.is_empty(), "{findings:#?}");
}

#[test]
#[ignore = "long"]
fn a_user_cannot_cause_changes_beyond_its_own_permissions() {
    on_every_path(accounts, run);
}

/// Regression test: a source asked its origin to reset a consumer. With this prefix, that empty
/// request was a valid acknowledgement, because the second form of an ack subject allows further
/// tokens.
#[test]
fn a_source_cannot_acknowledge_messages_by_using_an_ack_subject_as_api_prefix() {
    let extra = "feature_flags { js_ack_fc_v2: true }".to_owned();
    let server = single_leaf("S", Some(""), &accounts(false), extra);
    let mut victim = server.client_as(0, "v");
    victim.create_stream(json!({ "name": "JOBS" }));
    victim.create_consumer("JOBS", json!({ "durable_name": "c", "ack_policy": "explicit" }));
    victim.publish("JOBS", "job");
    let ack_subject = victim.fetch("JOBS", "c").reply;

    let mut attacker = server.client_as(0, "v-");
    for (prefix, code) in [(ack_subject.as_str(), 10052), ("$JS.hub.API", 0)] {
        let consumer = json!({ "name": "x", "deliver_subject": "in" });
        let source = json!({ "name": "X", "external": { "api": prefix }, "consumer": consumer });
        let reply =
            attacker.api("STREAM.CREATE.OWN", json!({ "name": "OWN", "sources": [source] }));
        assert_eq!(error_code(&reply), code, "{reply}");
    }
    assert_eq!(victim.api_ok("CONSUMER.INFO.JOBS.c", Value::Null)["num_ack_pending"], 1);
}

/// Regression test: the consumer of an exported stream published its dead letters into another
/// stream of the exporter.
#[test]
fn an_importer_may_set_dead_letter_subject_only_to_a_subject_that_it_imports() {
    let accounts = r#"system_account: SYS, accounts {
        SYS { users: [{ user: sys, password: p }] }
        V { jetstream: true, users: [{ user: v, password: p }]
            exports: [{ service: "$JS.API.CONSUMER.CREATE.S.>" }, { service: dead.a }] }
        A { users: [{ user: a, password: p }], imports: [
            { service: { account: V, subject: "$JS.API.CONSUMER.CREATE.S.>" }, to: "create.>" }
            { service: { account: V, subject: dead.a } }]
            exports: [{ service: "create.>" }] }
        Z { users: [{ user: z, password: p }], imports: [{ service: { account: A, subject: "create.>" } }] }
    }"#;
    let server = single_leaf("S", Some(""), accounts, String::new());
    server.client_as(0, "v").create_stream(json!({ "name": "S" }));
    for (user, subject, code) in
        [("a", "price.x", 10003), ("z", "dead.a", 10003), ("a", "dead.a", 0)]
    {
        let mut importer = server.client_as(0, user);
        let metadata = json!({ "dead_letter_subject": subject });
        let config = json!({ "name": "c", "ack_policy": "explicit", "metadata": metadata });
        let request = json!({ "stream_name": "S", "config": config });
        let reply = importer.request("create.c", &request.to_string()).json();
        assert_eq!(error_code(&reply), code, "{reply}");
    }
    server.wait_for_log(0, "foreign_dead_letters");
}

/// The requester's permissions decide whether a stream records the response of an imported service.
#[test]
fn a_stream_stores_an_imported_response_only_if_the_requester_may_publish_to_its_subject() {
    let accounts = r#"system_account: SYS, accounts {
        SYS { users: [{ user: sys, password: p }] }
        V { users: [{ user: v, password: p }], exports: [{ service: far }] }
        A { jetstream: true, imports: [{ service: { account: V, subject: far } }], users: [
            { user: a, password: p }, { user: reader, password: p, permissions: { publish: far } }] }
    }"#;
    let server = single_leaf("S", Some(""), accounts, String::new());
    let mut owner = server.client_as(0, "a");
    let config = json!({ "name": "S", "subjects": ["replies.*", "_INBOX.audit"], "no_ack": true });
    owner.create_stream(config);

    for (requester, responder, subject) in
        [("reader", "v", "far"), ("a", "v", "far"), ("a", "a", "near")]
    {
        let mut service = server.client_as(0, responder);
        service.subscribe(subject);
        let mut client = server.client_as(0, requester);
        client.send(subject, &format!("replies.{requester}-{subject}"), &[], b"");
        let request = service.next_message();
        service.send(&request.reply, "", &[], b"reply");
        service.flush();
    }
    owner.send("$JS.API.INFO", "_INBOX.audit", &[], b"");

    owner.wait_for_messages("S", 3);
    let info = owner.api_ok("STREAM.INFO.S", json!({ "subjects_filter": ">" }));
    let expected = json!({ "replies.a-far": 1, "replies.a-near": 1, "_INBOX.audit": 1 });
    assert_eq!(info["state"]["subjects"], expected);
    server.wait_for_log(0, r#"unstored_answer, account "A", subject "replies.reader-far""#);
}

/// A client's permissions apply after mappings, so the right to a reply subject says nothing about
/// the subject to which the response is mapped.
#[test]
fn a_mapping_does_not_let_a_response_bypass_the_requesters_permissions() {
    let accounts = r#"system_account: SYS, accounts {
        SYS { users: [{ user: sys, password: p }] }
        V { users: [{ user: v, password: p }], exports: [{ service: far }] }
        A { jetstream: true, imports: [{ service: { account: V, subject: far } }]
            mappings { "alias.>": "keys.>" }
            users: [{ user: a, password: p }
                { user: reader, password: p, permissions: { publish: { deny: "keys.>" } } }] }
    }"#;
    let server = single_leaf("S", Some(""), accounts, String::new());
    let mut owner = server.client_as(0, "a");
    owner.create_stream(json!({ "name": "S", "subjects": ["keys.*"] }));
    let mut service = server.client_as(0, "v");
    service.subscribe("far");

    for requester in ["reader", "a"] {
        let mut client = server.client_as(0, requester);
        client.send("far", &format!("alias.{requester}"), &[], b"");
        let request = service.next_message();
        service.send(&request.reply, "", &[], b"reply");
        service.flush();
    }

    server.wait_for_log(0, r#"unstored_answer, account "A", subject "keys.reader""#);
    owner.wait_for_messages("S", 1);
    let info = owner.api_ok("STREAM.INFO.S", json!({ "subjects_filter": ">" }));
    assert_eq!(info["state"]["subjects"], json!({ "keys.a": 1 }));
}

/// Regression test: the stream stored the delivery under the exporter's subject, which is denied to
/// the requester.
#[test]
fn a_message_pulled_through_an_import_is_not_stored_by_a_stream_on_the_reply_subject() {
    let accounts = r#"system_account: SYS, accounts {
        SYS { users: [{ user: sys, password: p }] }
        V { jetstream: true, users: [{ user: v, password: p }]
            exports: [{ service: "$JS.API.CONSUMER.MSG.NEXT.S.c", response_type: stream }] }
        A { jetstream: true
            imports: [{ service: { account: V, subject: "$JS.API.CONSUMER.MSG.NEXT.S.c" }, to: next }]
            users: [{ user: a, password: p }
                { user: reader, password: p, permissions: { publish: [next, keys.open] } }] }
    }"#;
    let server = single_leaf("S", Some(""), accounts, String::new());
    let config = json!({ "name": "S", "subjects": ["keys.*"] });
    let mut owner = server.client_as(0, "a");
    owner.create_stream(config.clone());
    let mut exporter = server.client_as(0, "v");
    exporter.create_stream(config);
    exporter.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));
    exporter.publish("keys.secret", "forged");

    let mut reader = server.client_as(0, "reader");
    reader.send("next", "keys.open", &[], b"1");

    server.wait_for_log(0, r#"unstored_answer, account "A", subject "keys.open""#);
    assert_eq!(owner.api_ok("STREAM.INFO.S", Value::Null)["state"]["messages"], 0);
}

#[test]
fn a_stream_stores_imported_api_responses_only_if_they_were_sent_to_an_inbox() {
    let accounts = r#"system_account: SYS, accounts {
        SYS { users: [{ user: sys, password: p }] }
        V { jetstream: true, users: [{ user: v, password: p }], exports: [{ stream: ">" }] }
        A { jetstream: true, users: [{ user: a, password: p }],
            imports: [{ stream: { account: V, subject: ">" }, prefix: seen }] }
    }"#;
    let server = single_leaf("S", Some(""), accounts, String::new());
    let mut auditor = server.client_as(0, "a");
    let subjects = ["seen._INBOX.audit", "seen.other"];
    auditor.create_stream(json!({ "name": "S", "subjects": subjects, "no_ack": true }));

    let mut client = server.client_as(0, "v");
    client.send("$JS.API.INFO", "other", &[], b"");
    client.send("$JS.API.INFO", "_INBOX.audit", &[], b"");

    server.wait_for_log(0, r#"unstored_answer, account "A", subject "seen.other""#);
    auditor.wait_for_messages("S", 1);
    let info = auditor.api_ok("STREAM.INFO.S", json!({ "subjects_filter": ">" }));
    assert_eq!(info["state"]["subjects"], json!({ "seen._INBOX.audit": 1 }));
}
