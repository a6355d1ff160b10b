//! Consumers through the API and across restarts.

use super::*;
use crate::shard::Watcher;

impl Bench {
    /// A request to create or update a consumer, with the configuration's fields as they are.
    pub(crate) fn consumer_action(
        &mut self,
        stream: &str,
        name: &str,
        action: &str,
        config: &str,
    ) -> Value {
        let body =
            format!(r#"{{"stream_name":"{stream}","action":"{action}","config":{{{config}}}}}"#);
        self.api(&format!("CONSUMER.CREATE.{stream}.{name}"), &body)
    }

    pub(crate) fn consumer_info(&mut self, stream: &str, name: &str) -> Value {
        self.api(&format!("CONSUMER.INFO.{stream}.{name}"), "")
    }

    /// Subscribes a client to a deliver subject.
    fn listen(&mut self, subject: &str) {
        self.world.listeners.push(subject.to_owned());
        self.interest_changed(subject, true);
    }

    /// Unsubscribes all clients from a deliver subject.
    fn leave(&mut self, subject: &str) {
        self.world.listeners.retain(|listener| listener != subject);
        self.interest_changed(subject, false);
    }

    fn interest_changed(&mut self, subject: &str, active: bool) {
        let watching = |(id, (watched, _)): (&Watcher, &(String, Option<String>))| {
            (watched == subject).then_some(*id)
        };
        let consumers: Vec<Watcher> = self.world.watched.iter().filter_map(watching).collect();
        for consumer in consumers {
            self.engine.interest_changed(consumer, active, self.now, &mut self.world);
        }
        self.settle();
    }

    /// Takes what was delivered to a subject since the last time: payloads and ack subjects.
    pub(crate) fn delivered(&mut self, subject: &str) -> Vec<(String, String)> {
        let is_mine = |to: &str| to == subject;
        let mine = self.world.sent.iter().filter(|(to, ..)| is_mine(to));
        let found = mine
            .map(|(_, reply, _, body)| (String::from_utf8_lossy(body).into_owned(), reply.clone()))
            .collect();
        self.world.sent.retain(|(to, ..)| !is_mine(to));
        found
    }

    pub(crate) fn payloads(&mut self, subject: &str) -> Vec<String> {
        self.delivered(subject).into_iter().map(|(payload, _)| payload).collect()
    }

    pub(crate) fn ack(&mut self, reply: &str) {
        self.publish_in("$G", reply, "", "", "+ACK");
        self.settle();
    }

    /// Stops the engine and starts another on the same disk.
    pub(crate) fn restarted(mut self, disk: &Arc<SimDisk>) -> Bench {
        self.engine.stop(self.now, &mut self.world);
        let listeners = std::mem::take(&mut self.world.listeners);
        let accounts = [("$G", tiers(AccountLimits::UNLIMITED))];
        let mut bench = Bench::started(disk.clone(), settings(), &accounts, self.now);
        for listener in listeners {
            bench.listen(&listener);
        }
        bench
    }
}

#[test]
fn invalid_push_consumer_configurations_are_refused() {
    let mut bench = Bench::new();
    bench.create("W", r#","retention":"workqueue","subjects":["foo","bar"]"#);
    let mut code_of = |config: &str| code(&bench.consumer_action("W", "c", "", config));
    assert_eq!(code_of(r#""durable_name":"c""#), 10084, "explicit acknowledgement");
    for subject in ["foo.*", "*"] {
        let config = format!(r#""durable_name":"c","deliver_subject":"{subject}""#);
        assert_eq!(code_of(&config), 10079, "{subject}");
    }
    for subject in ["foo", "bar"] {
        let config =
            format!(r#""durable_name":"c","ack_policy":"explicit","deliver_subject":"{subject}""#);
        assert_eq!(code_of(&config), 10081, "{subject}");
    }
    let push = r#""durable_name":"c","ack_policy":"explicit","deliver_subject":"a""#;
    let time = r#""opt_start_time":"2024-01-01T00:00:00Z""#;
    assert_eq!(code_of(&format!(r#"{push},"opt_start_seq":1,{time}"#)), 10094);
    assert_eq!(code_of(&format!("{push},{time}")), 10094);
    assert_eq!(code_of(&format!(r#"{push},"max_waiting":100"#)), 10080);
    assert_eq!(code_of(push), 0);
    assert_eq!(code_of(push), 0, "the same again");
    // The old deliver subject has no subscriber, so it may be changed.
    assert_eq!(code_of(&push.replace(r#""a""#, r#""d.d.d""#)), 0);
    assert_eq!(bench.consumer_info("W", "c")["config"]["deliver_subject"], "d.d.d");
}

#[test]
fn names_and_descriptions_are_bounded() {
    let mut bench = Bench::new();
    bench.create("S", r#","description":"foo asset""#);
    let created = bench.consumer("S", "c", r#","description":"analytics""#);
    assert_eq!(created["config"]["description"], "analytics");
    assert_eq!(bench.api("STREAM.INFO.S", "")["config"]["description"], "foo asset");
    let long = "x".repeat(4097);
    assert_eq!(code(&bench.create("T", &format!(r#","description":"{long}""#))), 10052);
    assert_eq!(code(&bench.consumer("S", "d", &format!(r#","description":"{long}""#))), 10107);
    for name in ["usr/bin", r"Documents\\readme"] {
        let wire = name.replace(r"\\", r"\");
        let body = format!(r#"{{"name":"{name}"}}"#);
        assert_eq!(code(&bench.api(&format!("STREAM.CREATE.{wire}"), &body)), 10128, "{name}");
        let body = format!(
            r#"{{"stream_name":"S","config":{{"durable_name":"{name}","ack_policy":"explicit"}}}}"#
        );
        let call = format!("CONSUMER.DURABLE.CREATE.S.{wire}");
        assert_eq!(code(&bench.api(&call, &body)), 10127, "{name}");
    }
}

#[test]
fn deliver_new_consumer_keeps_its_undelivered_messages_across_a_restart() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    bench.create("S", "");
    bench.consumer("S", "c", r#","deliver_subject":"out","deliver_policy":"new""#);
    for n in 0..10 {
        bench.request("S", &n.to_string());
    }
    assert_eq!(bench.consumer_info("S", "c")["num_pending"], 10);
    let mut bench = bench.restarted(&disk);
    assert_eq!(bench.consumer_info("S", "c")["num_pending"], 10);
    bench.listen("out");
    let got = bench.delivered("out");
    assert_eq!(got.len(), 10);
    for (_, reply) in &got {
        bench.ack(reply);
    }
    let info = bench.consumer_info("S", "c");
    assert_eq!((&info["num_pending"], &info["num_ack_pending"]), (&0.into(), &0.into()));
}

#[test]
fn exhausted_messages_are_not_redelivered_after_a_restart() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    bench.create("S", "");
    let config = r#","deliver_subject":"out","max_deliver":3,"ack_wait":1000000000"#;
    let created = bench.consumer("S", "c", config)["created"].clone();
    bench.listen("out");
    bench.request("S", "first");
    for _ in 0..5 {
        bench.after(2);
    }
    assert_eq!(bench.payloads("out"), ["first"; 3]);
    bench.request("S", "second");
    bench.after(2);
    assert_eq!(bench.payloads("out"), ["second"; 2]);
    let mut bench = bench.restarted(&disk);
    bench.request("S", "third");
    for _ in 0..5 {
        bench.after(2);
    }
    let mut got = bench.payloads("out");
    got.sort();
    assert_eq!(got, ["second", "third", "third", "third"]);
    let mut bench = bench.restarted(&disk);
    for _ in 0..5 {
        bench.after(2);
    }
    assert_eq!(bench.payloads("out"), [""; 0]);
    assert_eq!(bench.consumer_info("S", "c")["created"], created);
}

#[test]
fn ephemeral_consumer_survives_restarts_while_it_has_a_subscriber() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    bench.create("S", "");
    bench.listen("out");
    let body = r#"{"stream_name":"S","config":{"ack_policy":"explicit","deliver_subject":"out"}}"#;
    let name = bench.api("CONSUMER.CREATE.S", body)["name"].clone();
    let name = name.as_str().expect("a name").to_owned();
    for n in 0..10 {
        bench.request("S", &n.to_string());
    }
    for (_, reply) in bench.delivered("out").iter().take(6) {
        bench.ack(reply);
    }
    for _ in 0..2 {
        bench = bench.restarted(&disk);
        bench.after(20);
        let info = bench.consumer_info("S", &name);
        assert_eq!(info["config"]["durable_name"], Value::Null);
        assert_eq!(info["push_bound"], true);
        assert_eq!(info["ack_floor"]["stream_seq"], 6);
    }
    bench.leave("out");
    bench.after(20);
    assert_eq!(code(&bench.consumer_info("S", &name)), 10014);
}

#[test]
#[ignore = "long"]
fn each_consumer_gets_only_the_messages_that_match_its_filters() {
    let mut bench = Bench::new();
    bench.create("S", r#","subjects":["one","two","three","four","five.>"]"#);
    let consumers = [
        ("c1", r#""one""#, 50),
        ("c2", r#""one","two""#, 125),
        ("c3", r#""two","three""#, 325),
        ("c4", r#""one","five.>""#, 350),
    ];
    for (name, filters, _) in consumers {
        let rest = format!(r#","filter_subjects":[{filters}],"deliver_subject":"out.{name}""#);
        bench.consumer("S", name, &rest);
        bench.listen(&format!("out.{name}"));
    }
    // Interleave the subjects as far as their counts allow.
    for n in 0..300 {
        for (subject, count) in [("one", 50), ("two", 75), ("three", 250), ("four", 10)] {
            if n < count {
                bench.request(subject, "data");
            }
        }
        bench.request(&format!("five.{}", n % 10), "data");
    }
    for (name, filters, expected) in consumers {
        let got = bench.delivered(&format!("out.{name}"));
        assert_eq!(got.len(), expected, "{filters}");
        for (_, reply) in &got {
            bench.ack(reply);
        }
        let info = bench.consumer_info("S", name);
        assert_eq!(info["delivered"]["consumer_seq"], expected);
        assert_eq!(info["ack_floor"]["consumer_seq"], expected);
        assert_eq!(info["num_pending"], 0);
    }
}

#[test]
fn multi_filter_consumer_delivers_stored_and_new_messages_in_stream_order() {
    let mut bench = Bench::new();
    bench.create("S", r#","subjects":["events.>"]"#);
    let filters = r#","filter_subjects":["events.created","events.processed"]"#;
    bench.consumer("S", "c", &format!(r#"{filters},"deliver_subject":"out""#));
    for (subject, n) in [
        ("created", 0),
        ("created", 1),
        ("other", 99),
        ("processed", 2),
        ("other", 99),
        ("processed", 3),
    ] {
        bench.request(&format!("events.{subject}"), &n.to_string());
    }
    bench.listen("out");
    let mut got = bench.delivered("out");
    bench.request("events.created", "4");
    bench.request("events.other", "99");
    bench.request("events.processed", "5");
    got.extend(bench.delivered("out"));
    let payloads: Vec<&str> = got.iter().map(|(payload, _)| payload.as_str()).collect();
    assert_eq!(payloads, ["0", "1", "2", "3", "4", "5"]);
    for (_, reply) in got.iter().take(5) {
        bench.ack(reply);
    }
    let info = bench.consumer_info("S", "c");
    assert_eq!(
        (&info["delivered"]["consumer_seq"], &info["delivered"]["stream_seq"]),
        (&6.into(), &9.into())
    );
    assert_eq!(
        (&info["ack_floor"]["consumer_seq"], &info["ack_floor"]["stream_seq"]),
        (&5.into(), &8.into())
    );
}

#[test]
fn last_per_subject_delivers_its_messages_after_other_subjects_were_purged() {
    let mut bench = Bench::new();
    bench.create("S", r#","subjects":["a1.>","a2.>"],"allow_rollup_hdrs":true"#);
    let prefix = "a".repeat(22);
    for n in 0..2 {
        bench.request(&format!("a1.{prefix}{n}"), "hello");
        bench.request(&format!("a2.{n}"), "contents");
    }
    assert_eq!(bench.api("STREAM.PURGE.S", r#"{"filter":"a2.>"}"#)["purged"], 2);
    let rest =
        r#","filter_subject":"a1.>","deliver_policy":"last_per_subject","deliver_subject":"out""#;
    bench.listen("out");
    bench.consumer("S", "c", rest);
    assert_eq!(bench.payloads("out"), ["hello", "hello"]);
}

#[test]
fn last_per_subject_with_several_filters_delivers_the_last_message_of_each() {
    let mut bench = Bench::new();
    bench.create("S", r#","subjects":["one","two"]"#);
    for subject in ["one", "two"] {
        for n in 1..=3 {
            bench.request(subject, &format!("{subject} {n}"));
        }
    }
    bench.listen("out");
    let rest = r#","filter_subjects":["one","two"],"deliver_policy":"last_per_subject","deliver_subject":"out""#;
    bench.consumer("S", "c", rest);
    assert_eq!(bench.payloads("out"), ["one 3", "two 3"]);
}

#[test]
fn returning_subscriber_gets_each_missed_message_once() {
    for storage in ["memory", "file"] {
        let mut bench = Bench::new();
        bench.create("S", &format!(r#","storage":"{storage}""#));
        bench.consumer("S", "c", r#","deliver_subject":"out","ack_wait":60000000000"#);
        bench.listen("out");
        bench.request("S", "1");
        assert_eq!(bench.payloads("out"), ["1"]);
        bench.leave("out");
        bench.listen("out");
        bench.request("S", "2");
        assert_eq!(bench.payloads("out"), ["2"]);
        bench.leave("out");
        for n in 3..=10 {
            bench.request("S", &n.to_string());
        }
        assert_eq!(bench.payloads("out"), [""; 0]);
        bench.listen("out");
        let expected: Vec<String> = (3..=10).map(|n| n.to_string()).collect();
        assert_eq!(bench.payloads("out"), expected);
    }
}

#[test]
fn durable_redelivers_unacked_messages_to_its_new_deliver_subject() {
    for storage in ["memory", "file"] {
        let mut bench = Bench::new();
        bench.create("S", &format!(r#","storage":"{storage}""#));
        bench.consumer(
            "S",
            "c",
            r#","deliver_subject":"out1","ack_wait":1000000000,"filter_subject":"S""#,
        );
        bench.listen("out1");
        bench.request("S", "1");
        assert_eq!(bench.payloads("out1"), ["1"]);
        let elsewhere = r#","deliver_subject":"out2","ack_wait":1000000000,"filter_subject":"S""#;
        assert_eq!(code(&bench.consumer("S", "c", elsewhere)), 10013, "somebody listens");
        bench.leave("out1");
        bench.request("S", "2");
        assert_eq!(code(&bench.consumer("S", "c", elsewhere)), 0);
        let config = bench.consumer_info("S", "c")["config"].clone();
        assert_eq!(
            (&config["deliver_subject"], &config["filter_subject"]),
            (&"out2".into(), &"S".into())
        );
        bench.listen("out2");
        bench.after(2);
        let mut got: Vec<String> = bench.payloads("out2");
        got.sort();
        got.dedup();
        assert_eq!(got, ["1", "2"]);
    }
}

#[test]
fn pending_count_is_exact_while_messages_of_other_subjects_are_interleaved() {
    let mut bench = Bench::new();
    bench.create("S", r#","subjects":["orders.*"]"#);
    bench.consumer(
        "S",
        "created",
        r#","filter_subject":"orders.created","deliver_subject":"a","max_ack_pending":1000"#,
    );
    bench.consumer("S", "all", r#","filter_subject":"orders.*","deliver_subject":"b""#);
    bench.listen("a");
    bench.listen("b");
    for round in 1..=2 {
        for _ in 0..10 {
            bench.request("orders.created", "NEW");
            bench.request("orders.approved", "APPROVED");
        }
        for (name, expected) in [("created", 10 * round), ("all", 20 * round)] {
            let info = bench.consumer_info("S", name);
            assert_eq!(
                (&info["num_pending"], &info["delivered"]["consumer_seq"]),
                (&0.into(), &expected.into())
            );
        }
    }
}

#[test]
fn num_pending_is_exact_after_deletes_and_deliveries() {
    let mut bench = Bench::new();
    bench.create("S", "");
    bench.consumer("S", "c", "");
    let pending = |bench: &mut Bench| bench.consumer_info("S", "c")["num_pending"].clone();
    assert_eq!(pending(&mut bench), 0);
    bench.request("S", "1");
    assert_eq!(pending(&mut bench), 1);
    bench.api("STREAM.MSG.DELETE.S", r#"{"seq":1}"#);
    assert_eq!(pending(&mut bench), 0);
    bench.request("S", "2");
    bench.request("S", "3");
    assert_eq!(bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", "1"), ["2"]);
    assert_eq!(pending(&mut bench), 1);
    // A delivered message is no longer counted in `num_pending`, but an undelivered message is.
    bench.api("STREAM.MSG.DELETE.S", r#"{"seq":2}"#);
    assert_eq!(pending(&mut bench), 1);
    bench.api("STREAM.MSG.DELETE.S", r#"{"seq":3}"#);
    assert_eq!(pending(&mut bench), 0);
}

#[test]
fn metadata_is_returned_and_its_size_is_bounded() {
    let mut bench = Bench::new();
    let metadata = r#","metadata":{"key":"value","_nats_created_version":"2.9.11"}"#;
    let stream = bench.create("S", metadata)["config"]["metadata"].clone();
    let consumer = bench.consumer("S", "c", metadata)["config"]["metadata"].clone();
    for shown in [stream, consumer] {
        assert_eq!(
            (&shown["key"], &shown["_nats_created_version"]),
            (&"value".into(), &"2.9.11".into())
        );
    }
    let value = "x".repeat(1400);
    let pairs: Vec<String> = (0..101).map(|n| format!(r#""key{n}":"{value}""#)).collect();
    let large = format!(r#","metadata":{{{}}}"#, pairs.join(","));
    let refused = bench.create("T", &large)["error"]["description"].clone();
    assert!(refused.as_str().is_some_and(|t| t.contains("stream metadata exceeds")), "{refused}");
    let refused = bench.consumer("S", "d", &large)["error"]["description"].clone();
    assert!(refused.as_str().is_some_and(|t| t.contains("consumer metadata exceeds")), "{refused}");
}

#[test]
fn work_queue_refuses_filters_that_overlap_through_crossed_wildcards() {
    let mut bench = Bench::new();
    bench.create("S", r#","retention":"workqueue","subjects":["foo.*.*"]"#);
    assert_eq!(code(&bench.consumer("S", "a", r#","filter_subject":"foo.bar.*""#)), 0);
    assert_eq!(code(&bench.consumer("S", "b", r#","filter_subject":"foo.*.bar""#)), 10100);
}
