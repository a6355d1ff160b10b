//! The server is killed, or loses power, at every disk call that a request makes. Everything that
//! was confirmed earlier must survive, and so must the request's change if the request was
//! answered.

use super::test_server::TestServer;
use super::*;
use jetstream_consumer::store::ConsumerStore;
use jetstream_disk::Fault;
use jetstream_store::file::encryption::Cipher;
use serde_json::json;
use std::error::Error;
use std::path::Path;

/// How a run ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum End {
    /// The process is killed: its writes survive.
    Killed,
    /// The machine loses power: unsynced writes may be lost.
    PowerLoss,
}

/// Returns a server with three file streams, each with messages and a consumer: a limits stream, an
/// interest stream and a work queue.
fn prepare(disk: SharedDisk) -> Bench {
    let mut bench = Bench::on(disk);
    bench.create("S", r#","subjects":["s.*"]"#);
    bench.create("I", r#","subjects":["i"],"retention":"interest""#);
    bench.consumer("S", "c", "");
    bench.consumer("I", "c", "");
    bench.create("Q", r#","subjects":["q"],"retention":"workqueue""#);
    bench.consumer("Q", "c", "");
    for subject in ["s.a", "s.b", "i", "q", "q", "q"] {
        assert!(bench.request(subject, "x").contains("\"seq\""));
    }
    bench
}

/// Stops the server at each disk call of an API request. Calls `check` with a restarted server, and
/// with the reply to the request if there was one.
pub(crate) fn interrupt_everywhere(
    call: &str,
    body: &str,
    check: impl Fn(&mut Bench, Option<&str>, &str),
) {
    let request = |bench: &mut Bench| {
        bench.publish_in("$G", &format!("$JS.API.{call}"), "answer", "", body);
    };
    interrupt(&format!("{call} {body}"), request, check);
}

/// Like [`interrupt_everywhere`], for the message that `request` publishes with the reply subject
/// `response`.
fn interrupt(
    name: &str,
    request: impl Fn(&mut Bench),
    check: impl Fn(&mut Bench, Option<&str>, &str),
) {
    for end in [End::Killed, End::PowerLoss] {
        for chance in 0..6 {
            // There are three cases: no journal, as when the disk has no room for one; an empty
            // journal; and a journal that holds everything.
            let wrap = |disk: Arc<SimDisk>| -> SharedDisk {
                if chance % 3 == 0 { disk } else { journaled(&disk) }
            };
            for number in 0.. {
                let disk = Arc::new(SimDisk::new(chance));
                let shared: SharedDisk = wrap(disk.clone());
                let mut bench = prepare(shared.clone());
                if chance % 3 == 1
                    && let Some(journal) = shared.journal()
                {
                    journal.checkpoint().expect("the disk works");
                }
                disk.set_fault(disk.calls() + number, Fault::Crash);
                request(&mut bench);
                bench.settle();
                let response = bench.got("answer").pop().filter(|text| !text.contains("\"error\""));
                drop(bench);
                let was_cut_short = disk.is_crashed();
                let disk = if end == End::Killed {
                    Arc::new(disk.fork(chance))
                } else {
                    disk.power_loss();
                    disk
                };
                let context = format!("{name}: {end:?} at call {number}, chance {chance}");
                let may_look_damaged = disk.may_look_damaged();
                let mut bench = Bench::on(wrap(disk));
                let damage =
                    bench.world.log.iter().find(|it| super::test_server::reports_damage(it));
                assert!(may_look_damaged || damage.is_none(), "{context}: {damage:?}");
                check(&mut bench, response.as_deref(), &context);
                if !was_cut_short {
                    assert!(number > 0, "{name} changed nothing");
                    assert!(response.is_some(), "{context}: not answered");
                    break;
                }
            }
        }
    }
}

/// Regression test: the directory of a deleted consumer was not synced before the reply.
#[test]
#[ignore = "long"]
fn a_consumer_whose_deletion_was_answered_does_not_come_back() {
    for stream in ["S", "I"] {
        let call = format!("CONSUMER.DELETE.{stream}.c");
        interrupt_everywhere(&call, "", |bench, response, context| {
            let info = bench.api(&format!("CONSUMER.INFO.{stream}.c"), "");
            let is_gone = info["error"]["err_code"] == 10014;
            assert!(is_gone || response.is_none(), "{context}: {info}");
            let held = bench.api(&format!("STREAM.INFO.{stream}"), "")["state"]["messages"].clone();
            let expected = if stream == "S" { 2 } else { u64::from(!is_gone) };
            assert_eq!(held, expected, "{context}");
        });
    }
}

/// Regression test: startup treated a durable with `mem_storage` as deleted, and removed its
/// messages.
#[test]
#[ignore = "long"]
fn an_acked_publish_needed_only_by_a_memory_durable_survives_a_crash() {
    let publish = |bench: &mut Bench| {
        let durable = r#"{"stream_name":"I","config":{"durable_name":"m","ack_policy":"explicit","mem_storage":true}}"#;
        bench.publish_in("$G", "$JS.API.CONSUMER.CREATE.I.m", "created", "", durable);
        bench.publish_in("$G", "$JS.API.CONSUMER.DELETE.I.c", "deleted", "", "");
        bench.publish_in("$G", "i", "answer", "", "x");
    };
    interrupt("a publish", publish, |bench, response, context| {
        let held = bench.api("STREAM.INFO.I", "")["state"]["messages"].clone();
        assert!(held == 2 || response.is_none(), "{context}: {held}");
    });
}

/// Regression test: the consumer's state was written, but the removal of the message was not. The
/// message stayed in the work queue, and a new consumer got it again. Messages that were
/// acknowledged after a pending message were not checked either.
#[test]
#[ignore = "long"]
fn a_message_whose_acknowledgement_was_confirmed_does_not_come_back() {
    let acknowledge = |bench: &mut Bench| {
        let got = bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.Q.c", "", "2");
        assert_eq!(got.len(), 2);
        let acks = bench.world.sent.iter().map(|(_, reply, ..)| reply.clone());
        let acks: Vec<String> = acks.filter(|to| to.starts_with("$JS.ACK.Q.")).collect();
        bench.publish_in("$G", &acks[1], "answer", "", "+ACK");
    };
    interrupt("an acknowledgement", acknowledge, |bench, response, context| {
        let held = bench.api("STREAM.INFO.Q", "")["state"]["messages"].clone();
        assert!(held == 3 || held == 2, "{context}: {held}");
        assert!(held == 2 || response.is_none(), "{context}: the message is there again");
    });
}

/// The stream has limits retention, so only the consumer's own files record the acknowledgements.
/// The cases are first a new log, then an existing log, then a log beside a newer `o.dat`.
#[test]
#[ignore = "long"]
fn confirmed_acks_survive_a_crash_and_no_other_message_is_skipped() {
    let acknowledge = |bench: &mut Bench| {
        bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", "2");
        let acks = bench.world.sent.iter().map(|(_, reply, ..)| reply.clone());
        let acks: Vec<String> = acks.filter(|to| to.starts_with("$JS.ACK.S.")).collect();
        for (ack, reply, body, pause) in [
            (&acks[0], "first", "+WPI", 0),
            (&acks[0], "second", "+WPI", 1),
            (&acks[1], "answer", "+ACK", 0),
        ] {
            bench.publish_in("$G", ack, reply, "", body);
            bench.settle();
            bench.after(pause);
        }
    };
    interrupt("acknowledgements", acknowledge, |bench, response, context| {
        bench.after(40);
        let again = r#"{"batch":2,"no_wait":true}"#;
        bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", again);
        let is_delivery = |reply: &&String| reply.starts_with("$JS.ACK.S.");
        let count = bench.world.sent.iter().map(|(_, reply, ..)| reply).filter(is_delivery).count();
        assert!(count == 1 || (count == 2 && response.is_none()), "{context}: {count}");
    });
}

#[test]
#[ignore = "long"]
fn stream_or_consumer_whose_creation_was_answered_survives_a_crash() {
    let consumer = r#"{"stream_name":"S","config":{"durable_name":"new"}}"#;
    for (call, body, info) in [
        ("STREAM.CREATE.NEW", r#"{"name":"NEW"}"#, "STREAM.INFO.NEW"),
        ("CONSUMER.CREATE.S.new", consumer, "CONSUMER.INFO.S.new"),
    ] {
        interrupt_everywhere(call, body, |bench, response, context| {
            let info = bench.api(info, "");
            assert!(info["error"].is_null() || response.is_none(), "{context}: {info}");
            assert_eq!(bench.engine.check_health("", "", ""), Ok(()), "{context}");
            let again = bench.api(call, body);
            assert!(again["error"].is_null(), "{context}: {again}");
        });
    }
}

#[test]
#[ignore = "long"]
fn the_first_batch_of_a_new_stream_is_whole_or_absent_after_a_crash() {
    for bytes in [1, 45_000] {
        let publish = |bench: &mut Bench| {
            let config = r#"{"name":"B","subjects":["S"],"allow_atomic":true}"#;
            bench.publish_in("$G", "$JS.API.STREAM.CREATE.B", "created", "", config);
            bench.settle();
            super::sync_counts::publish_batch(bench, "a", bytes, "answer");
        };
        interrupt("a batch", publish, |bench, response, context| {
            let held = bench.api("STREAM.INFO.B", "")["state"]["messages"].as_u64().unwrap_or(0);
            assert!(held == 3 || (held == 0 && response.is_none()), "{context}, {bytes}: {held}");
        });
    }
}

/// The journal takes the first update, and still has it during the second, which is too large.
#[test]
#[ignore = "long"]
fn an_interrupted_update_leaves_the_old_or_the_new_configuration() {
    for asset in ["S.c", "S"] {
        let update = |bench: &mut Bench, reply: &str, description: &str, len: usize| {
            let mut config = json!({ "description": description });
            config["metadata"] = json!({ "padding": "x".repeat(len) });
            let (call, body) = if asset == "S" {
                config["name"] = json!("S");
                config["subjects"] = json!(["s.*"]);
                ("STREAM.UPDATE", config)
            } else {
                config["durable_name"] = json!("c");
                config["ack_policy"] = json!("explicit");
                ("CONSUMER.CREATE", json!({ "stream_name": "S", "config": config }))
            };
            bench.publish_in("$G", &format!("$JS.API.{call}.{asset}"), reply, "", body.to_string());
            bench.settle();
        };
        let request = |bench: &mut Bench| {
            update(bench, "first", "first", 1);
            update(bench, "answer", "second", 130_900);
        };
        interrupt(&format!("updates of {asset}"), request, |bench, response, context| {
            let kind = if asset == "S" { "STREAM" } else { "CONSUMER" };
            let info = bench.api(&format!("{kind}.INFO.{asset}"), "");
            assert!(info["error"].is_null(), "{context}: {info}");
            assert!(info["config"]["description"] == "second" || response.is_none(), "{context}");
            assert_eq!(bench.api("STREAM.INFO.S", "")["state"]["messages"], 2, "{context}");
        });
    }
}

#[test]
#[ignore = "long"]
fn a_stream_whose_deletion_is_cut_short_is_whole_or_gone() {
    interrupt_everywhere("STREAM.DELETE.S", "", |bench, response, context| {
        let info = bench.api("STREAM.INFO.S", "");
        let is_whole = info["state"]["messages"] == 2 && info["state"]["consumer_count"] == 1;
        let is_gone = info["error"]["err_code"] == 10059;
        assert!(is_gone || (is_whole && response.is_none()), "{context}: {info}");
    });
}

fn sealed_with(cipher: Option<Cipher>) -> Settings {
    let keys = |cipher| Keys { current: "secret".into(), previous: String::new(), cipher };
    Settings { keys: cipher.map(keys), ..settings() }
}

/// Opens the stream `S` and its consumer `c` as a startup with AES does, and returns the consumer's
/// position in the stream.
fn open_with_aes(disk: &Arc<SimDisk>, now: Now) -> Result<u64, Box<dyn Error>> {
    let secrets: Secrets = Arc::new(|| Box::new(CountingSource(0)));
    let files = Files::new(sealed_with(Some(Cipher::Aes)), disk.clone(), secrets);
    let dir = Path::new("/js/$G/streams/S");
    let stream = files.find_stream("$G", dir)?.meta;
    files.open_store("$G", &stream.config, stream.created, now)?;

    let meta = files.find_consumer("$G", "S", &dir.join("obs/c"))?.meta;
    let directory = files.consumer_directory("$G", &stream.config);
    let store = ConsumerStore::in_files(directory, "c", meta.created, meta.config)?;
    Ok(store.state()?.delivered.stream.get())
}

#[test]
fn streams_and_consumers_survive_an_interrupted_change_of_keys() {
    for from in [None, Some(Cipher::ChaCha)] {
        let accounts = [("$G", tiers(AccountLimits::UNLIMITED))];
        let mut server = TestServer::with(sealed_with(from), &accounts);
        server.stream(json!({"name": "S"}));
        let config = json!({
            "durable_name": "c", "ack_policy": "explicit",
            "deliver_policy": "by_start_sequence", "opt_start_seq": 5
        });
        server.consumer("S", config);
        let mut stopped = SimDisk::new(0);
        server.down_while(|disk| stopped = disk.fork(0));

        for end in [End::Killed, End::PowerLoss] {
            for number in 0.. {
                let disk = Arc::new(stopped.fork(number));
                disk.set_fault(disk.calls() + number, Fault::Crash);
                let first = open_with_aes(&disk, server.now);
                if !disk.is_crashed() {
                    assert!(number > 0 && first.is_ok(), "{first:?}");
                    break;
                }
                match end {
                    End::Killed => disk.kill_process(),
                    End::PowerLoss => disk.power_loss(),
                }

                // The second start reads what the first has repaired.
                for _ in 0..2 {
                    let found = open_with_aes(&disk, server.now).map_err(|it| it.to_string());
                    assert_eq!(found, Ok(4), "from {from:?}: {end:?} at call {number}");
                }
            }
        }
    }
}
