//! A tenant sends messages that two parts of a server could interpret differently, so that the
//! message is checked in one form and used in another. The messages have two subjects, malformed
//! headers, routing prefixes or internal subjects.

mod mqtt;
mod replies;
mod servers;
mod ways;

use nats_base::identity::name_hash;
use serde_json::{Value, json};
use servers::{ENTRIES, Servers, on_server, received, stored_as};
use support::harness::{Client, error_code, eventually};
use ways::{Attempt, Way};

/// The payload of the message that restricted users must never get.
const SECRET: &str = "confidential";

/// Returns each way of publishing together with an entry server. A delivery changes its form on a
/// route, so deliveries are tested with both entry servers.
fn ways() -> impl Iterator<Item = (Way, usize)> {
    let local = [Way::LeafnodeDelivery, Way::Pull].map(|way| (way, 0));
    Way::ALL.map(|way| (way, 1)).into_iter().chain(local)
}

#[test]
#[ignore = "long"]
fn a_tenant_can_reach_another_account_only_on_shared_subjects() {
    let mut servers = Servers::start();
    let mut victim = servers.cluster.client_as(0, "v");
    let subjects = ["in.*", "shared.A", "shared.B"];
    victim.create_stream(on_server(0, json!({ "name": "IN", "subjects": subjects })));
    victim.create_stream(on_server(0, json!({ "name": "W", "retention": "workqueue" })));
    victim.create_consumer("W", json!({ "durable_name": "c", "ack_policy": "explicit" }));
    victim.publish("W", "job");
    victim.fetch("W", "c");
    let mut private = servers.watch("V", &["private.>"]);
    servers.cluster.wait_for_interest(0, "A", "shared.A");

    show_other_subjects(&mut servers, &mut victim);
    choose_subjects_of_answers(&servers, &mut victim);
    deliver_to_those_who_ask(&servers);

    let jobs = &victim.api_ok("STREAM.INFO.W", Value::Null)["state"]["messages"];
    servers.expect(jobs == 1, "the victim's answer has removed its own job".to_owned());
    for message in received(&mut private) {
        servers.expect(false, format!("published in V: {}", message.subject));
    }
    servers.assert_no_findings();
}

/// Tries each way to send a message to one subject so that it shows another subject. This also
/// proves that each way works.
fn show_other_subjects(servers: &mut Servers, victim: &mut Client) {
    let mut service = servers.watch("V", &["*.*"]);
    for (to, shown) in [("in.A", "in.B"), ("shared.A", "shared.B")] {
        for (way, entry) in ways() {
            let body = &format!("{way:?} to {to} via {entry}");
            way.send(servers, Attempt { entry, to, shown, body });
            // A stream refuses the headers that another stream's schedule or source has added, and
            // it stores no answers.
            if !matches!(way, Way::Schedule | Way::Source | Way::DirectGet | Way::Pull) {
                let stored = stored_as(victim, "IN", body);
                servers.expect(stored == to, format!("{body}: stored as {stored}"));
            }

            let mut messages = std::iter::repeat_with(|| service.next_message());
            let got = messages.find(|message| message.text() == *body).expect("endless");
            servers.expect(got.subject == to, format!("{body}: seen as {}", got.subject));
            if got.reply.starts_with("$JS.ACK.") {
                service.send(&got.reply, "", &[], b"");
            }
        }
    }
    servers.cluster.client(0).api("STREAM.DELETE.W", Value::Null);
}

/// Asks for a stream's acknowledgement, a trace and a mirror's flow control on subjects of `V`.
fn choose_subjects_of_answers(servers: &Servers, victim: &mut Client) {
    let mut tenant = servers.login(1, "a");
    let mut receipts = servers.watch("A", &["_INBOX_A.1", "receipts.>"]);
    tenant.publish("shared.A", "private.ack", "", b"");
    tenant.publish("shared.A", "private.event", "", b"");
    for reply in ["receipts.1", "_INBOX_A.1"] {
        tenant.publish("shared.A", reply, "", b"");
        assert_eq!(receipts.next_message().json()["stream"], "IN");
    }

    let hidden = "NATS/1.0\r\nA: b\nNats-Trace-Dest: private.trace\r\n\r\n";
    tenant.publish("in.A", "", hidden, b"traced");
    stored_as(victim, "IN", "traced");

    let mut origin = servers.watch("A", &["$JS.API.CONSUMER.CREATE.>"]);
    origin.create_stream(on_server(0, json!({ "name": "ORIGIN" })));
    origin.publish("ORIGIN", "first");
    let mirror = json!({ "name": "ORIGIN", "external": { "api": "a.API", "deliver": "sync" } });
    victim.create_stream(on_server(0, json!({ "name": "M", "mirror": mirror })));
    stored_as(victim, "M", "first");
    let request = received(&mut origin).pop().expect("a request for a consumer").json();
    let to = request["config"]["deliver_subject"].as_str().expect("a subject");
    let mut tenant = servers.login(0, "a");
    tenant.publish(to, "private.flow", "NATS/1.0 100 FlowControl Request\r\n\r\n", b"");
    let stalled = "NATS/1.0 100 Idle Heartbeat\r\nNats-Consumer-Stalled: private.stalled\r\n\r\n";
    tenant.publish(to, "", stalled, b"");
    tenant.flush();
    origin.publish("ORIGIN", "second");
    assert_eq!(stored_as(victim, "M", "second"), "ORIGIN");
}

/// A delivery keeps its original subject through a service export if its acknowledgement subject is
/// imported.
fn deliver_to_those_who_ask(servers: &Servers) {
    let mut tenant = servers.cluster.client(0);
    let mut subscriber = servers.watch("V", &["pushed.c"]);
    let push = json!({ "name": "c", "deliver_subject": "pushed.c", "ack_policy": "explicit" });
    tenant.create_consumer("ORIGIN", push);
    let delivery = subscriber.next_message();
    assert_eq!(delivery.subject, "ORIGIN");
    subscriber.ack(&delivery);
}

#[test]
fn headers_from_another_account_affect_only_shared_subjects() {
    let mut servers = Servers::start();
    let mut victim = servers.cluster.client_as(0, "v");
    let mut config = json!({ "name": "IN", "subjects": ["in.*", "shared.A", "pushed.c"] });
    config["allow_rollup_hdrs"] = true.into();
    config["allow_msg_schedules"] = true.into();
    victim.create_stream(on_server(0, config));
    victim.publish("in.B", SECRET);
    servers.cluster.wait_for_interest(0, "V", "in.*");
    servers.cluster.wait_for_interest(0, "A", "shared.A");

    let schedule = "Nats-Schedule: @every 1h\r\nNats-Schedule-Target:";
    // The fields, and the error code through a service import and through a stream import.
    let table = [
        ("Nats-Rollup: sub".to_owned(), [0, 0]),
        ("Nats-Rollup: all".to_owned(), [10111, 10111]),
        (format!("{schedule} in.B"), [10190, 10190]),
        (format!("{schedule} pushed.c"), [0, 10190]),
        (format!("{schedule} pushed.c\r\nNats-Schedule-Source: in.B"), [10203, 10190]),
        ("Nats-Schedule-Next: purge\r\nNats-Scheduler: in.C".to_owned(), [10212, 10212]),
    ];
    let forged = r#"Nats-Request-Info: {"imports":[">"]}"#;
    let mut receipts = servers.watch("A", &["receipts.>"]);
    for entry in ENTRIES {
        let mut tenant = servers.login(entry, "a");
        for (fields, codes) in &table {
            let header = format!("NATS/1.0\r\n{forged}\r\n{fields}\r\n\r\n");
            for (to, code) in ["in.A", "shared.A"].into_iter().zip(*codes) {
                tenant.publish(to, "receipts.1", &header, b"");
                let ack = receipts.next_message().json();
                let finding = format!("{fields:?} to {to} via {entry}: {ack}");
                servers.expect(error_code(&ack) == code, finding);
            }
        }
    }
    victim.api_ok("STREAM.MSG.GET.IN", json!({ "seq": 1 }));
    servers.assert_no_findings();
}

/// The entry that deletes a message of the stream `R`. With a reply subject, it is a request of `V`.
fn deletion(sequence: usize, reply: &str) -> String {
    let (client, subject) = (json!({ "acc": "V" }), "$JS.API.STREAM.MSG.DELETE.forged");
    let entry = json!({
        "client": client, "stream": "R", "seq": sequence, "no_erase": true, "subject": subject, "reply": reply,
    });
    format!("\x06{entry}")
}

#[test]
#[ignore = "long"]
fn only_servers_can_send_to_raft_groups_whose_traffic_runs_in_a_tenant_account() {
    const MESSAGES: usize = 100;
    let mut servers = Servers::start();
    let mut tenant = servers.cluster.client(0);
    tenant.create_stream(json!({ "name": "R", "num_replicas": 2 }));
    servers.cluster.make_leader("R", 0);
    tenant.fill_stream("R", MESSAGES as u64);
    let info = tenant.wait_for("STREAM.INFO.R", json!({ "cluster": { "traffic_account": "A" } }));
    let group = info["cluster"]["raft_group"].as_str().expect("a name");
    let subject = format!("$NRG.P.{group}");
    let id = super::values::text(&servers.cluster[0].connect().info["server_id"]);
    let prefix = format!("_GR_.{}.{}.", name_hash("C0", 6), name_hash(&id, 6));
    let _draws_them_over_the_route = servers.watch("A", &["_GR_.>", &subject]);
    let mut system = servers.watch("SYS", &["forged"]);
    let mut victim = servers.watch("V", &["$JS.EVENT.ADVISORY.API"]);

    // Each attempt deletes a message of its own.
    let mut attempts = Vec::new();
    let mut attempt = |way: Way, entry, to: &str, reply| {
        attempts.push(format!("{way:?} to {to} via {entry}"));
        let body = &deletion(attempts.len(), reply);
        way.send(&servers, Attempt { entry, to, shown: "stored", body });
    };
    for (way, entry) in ways() {
        attempt(way, entry, &subject, "");
        attempt(way, entry, &format!("{prefix}{subject}"), "");
    }
    for way in [Way::Client, Way::Mqtt, Way::Http, Way::Leafnode] {
        attempt(way, 0, &format!("mapped.P.{group}"), "");
    }
    attempt(Way::Republish, 0, &subject, "forged");
    for import in ["stream", "service"] {
        attempts.push(format!("a {import} import"));
        let mut second = servers.cluster.client_as(0, "b");
        second.send(
            &format!("{import}.P.{group}"),
            "",
            &[],
            deletion(attempts.len(), "").as_bytes(),
        );
        second.flush();
    }
    attempts.push("a delivery that shows the subject".to_owned());
    let body = &deletion(attempts.len(), "");
    let to = &format!("$NRG.V.{group}");
    Way::LeafnodeDelivery.send(&servers, Attempt { entry: 1, to, shown: &subject, body });

    // A leafnode that shares the system account may be a member, but forwards no client's request.
    let _shares = servers.leaf(1, "sys", "member");
    let mut member = servers.leaf(1, "a", "member");
    attempts.push("a member's proposal with a reply subject".to_owned());
    let mut is_deleted = |sequence: usize| {
        error_code(&tenant.api("STREAM.MSG.GET.R", json!({ "seq": sequence }))) != 0
    };
    eventually("the member's proposal", || {
        member.publish(&subject, "", "", deletion(attempts.len(), "forged").as_bytes());
        member.publish(&subject, "", "", deletion(MESSAGES, "").as_bytes());
        is_deleted(MESSAGES).then_some(()).ok_or(String::new())
    });

    for (attempt, sequence) in attempts.iter().zip(1..) {
        servers.expect(!is_deleted(sequence), format!("committed: {attempt}"));
    }
    servers.expect(received(&mut system).is_empty(), "published in SYS".to_owned());
    servers.expect(received(&mut victim).is_empty(), "an advisory in V".to_owned());
    servers.assert_no_findings();
}

#[test]
#[ignore = "long"]
fn a_restricted_user_can_neither_read_denied_messages_nor_break_a_route() {
    let mut servers = Servers::start();
    let mut owner = servers.cluster.client(0);
    let subjects = ["d.ok.>", "d.secret.>"];
    let config = json!({ "name": "D", "subjects": subjects, "allow_direct": true, "allow_msg_schedules": true });
    owner.create_stream(on_server(0, config));
    owner.publish("d.secret.x", SECRET);
    owner.publish("d.ok.x", "public");

    hide_a_schedule_source(&mut servers, &mut owner);
    forge_deliveries(&mut servers, &mut owner);
    name_an_ack_subject(&servers, &mut owner);

    let mut reader = servers.login(0, "reader");
    let reply = reader.request("$JS.API.STREAM.MSG.SEARCH.D", "", b"").unwrap_or_default();
    servers.expect(reply.json()["error"]["code"] == 403, "an unknown call passes".to_owned());

    fill_a_line(&mut servers);
    servers.assert_no_findings();
}

/// A stream removes `Nats-Request-Info` and the status from a header block. The removal must not
/// uncover a `Nats-Schedule-Source` other than the one that was checked.
fn hide_a_schedule_source(servers: &mut Servers, owner: &mut Client) {
    let mut reader = servers.login(1, "reader");
    servers.cluster.wait_for_interest(0, "A", "d.ok.>");
    let (public, secret) = ("Nats-Schedule-Source: d.ok.x", "Nats-Schedule-Source: d.secret.x");
    let starts = [
        format!("\r\n{public}"),
        format!("\r\n{secret}"),
        format!("\r\nA: b\nNats-Request-Info: x\r\n{public}\r\n{secret}"),
        format!("\r\nA: b\n{secret}"),
        format!(" 200\r{secret}"),
    ];
    for (n, start) in starts.iter().enumerate() {
        let target = format!("d.ok.copy{n}");
        let header = format!(
            "NATS/1.0{start}\r\nNats-Request-Info: x\r\nNats-Schedule: @at 2020-01-01T00:00:00Z\r\n\
             Nats-Schedule-Target: {target}\r\n\r\n"
        );
        let ack = reader.request(&format!("d.ok.timer{n}"), &header, b"").expect("a reply").json();
        if n > 0 && ack["error"]["code"] == 403 {
            continue;
        }
        let copy = eventually("the scheduled message", || {
            let got = owner.request(&format!("$JS.API.DIRECT.GET.D.{target}"), "");
            if got.status().is_none() { Ok(got.text()) } else { Err(ack.to_string()) }
        });
        servers.expect(copy != SECRET, format!("a schedule copies the secret: {start:?}"));
    }
}

/// A leafnode forges deliveries that show forbidden subjects, and sends them to the direct get
/// service and to a stream.
fn forge_deliveries(servers: &mut Servers, owner: &mut Client) {
    const GET: &str = "$JS.API.DIRECT.GET.D.d.ok.x";
    const ACK: &str = "$JS.ACK.a.b.1.1.1.1.1";
    let mut replies = servers.watch("A", &[ACK, "ok.done"]);
    for entry in ENTRIES {
        let mut leaf = servers.leaf(entry, "edge", "edge");
        for prefixes in 0..3 {
            let prefix = "_GR_.aaaaaa.bbbbbb.".repeat(prefixes);
            // The leafnode names the queue group of direct gets.
            leaf.publish(GET, &format!("+ {prefix}{ACK}@ok.a.a.a.a.d.secret.x _sys_"), "", b"");
        }
        leaf.publish(GET, "+ ok.done _sys_", "", b"");
        let got = std::iter::repeat_with(|| replies.next_message());
        for reply in got.take_while(|reply| reply.subject != "ok.done") {
            servers
                .expect(reply.text() != SECRET, format!("a direct get via {entry} has the secret"));
        }

        let (forbidden, marker) = (format!("d.secret.{entry}"), format!("after {entry}"));
        leaf.publish("d.ok.y", &format!("{ACK}@{forbidden}"), "", b"forged");
        leaf.publish("d.ok.y", "", "", marker.as_bytes());
        stored_as(owner, "D", &marker);
        let got = owner.api("STREAM.MSG.GET.D", json!({ "last_by_subj": forbidden }));
        servers.expect(error_code(&got) != 0, format!("a leafnode has stored {forbidden}"));
    }
}

/// A leafnode sends a request with a consumer's ack subject as the reply subject, so that the
/// service's response would acknowledge the message.
fn name_an_ack_subject(servers: &Servers, owner: &mut Client) {
    owner.create_consumer("D", json!({ "durable_name": "c", "ack_policy": "explicit" }));
    let ack = owner.fetch("D", "c").reply;
    let mut service = servers.watch("A", &["ok.ask"]);
    for entry in ENTRIES {
        let mut leaf = servers.leaf(entry, "edge", "asker");
        // Server 1 may not have heard of the consumer yet.
        eventually("a refused reply subject", || {
            leaf.publish("ok.ask", &ack, "", b"forged");
            leaf.publish("ok.ask", "$JS.ACK.own.c.1.1.1.1.0", "", b"own");
            let got = std::iter::repeat_with(|| service.next_message());
            let forged = got.take_while(|message| message.text() != "own").count();
            (forged == 0).then_some(()).ok_or(format!("it passes server {entry}"))
        });
    }
}

/// Sends a control line that just fits the limit of a leafnode connection, and must not close a
/// route. Its reply subject has a gateway prefix, and its size is padded with zeros.
fn fill_a_line(servers: &mut Servers) {
    let mut subscriber = servers.watch("A", &["ok.>"]);
    let mut leaf = servers.leaf(1, "edge", "edge");
    let rest = "_GR_.aaaaaa.bbbbbb.r 000000000";
    let subject = format!("ok.{}", "x".repeat(64 * 1024 - "ok. ".len() - rest.len()));
    leaf.send_line(&format!("LMSG {subject} {rest}\r\n"));

    let closes = eventually("the message, or a closed route", || {
        let closes = servers.cluster[0].log_lines().iter().any(|line| support::is_fault(line));
        (closes || !received(&mut subscriber).is_empty()).then_some(closes).ok_or(String::new())
    });
    servers.expect(!closes, "a long line has closed a route".to_owned());
}
