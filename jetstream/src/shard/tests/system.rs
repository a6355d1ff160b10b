//! The system account, and the dropping of input under overload.

use super::*;

pub(crate) fn with_system() -> (Arc<SimDisk>, Bench) {
    let disk = Arc::new(SimDisk::new(1));
    let accounts = [("$G", tiers(AccountLimits::UNLIMITED)), ("$SYS", None)];
    (disk.clone(), Bench::with(disk, settings(), &accounts))
}

impl Bench {
    pub(crate) fn system(&mut self, call: &str) -> Vec<String> {
        self.request_in("$SYS", &format!("$JS.API.{call}"), "", "")
    }
}

#[test]
fn the_system_account_purges_accounts() {
    let (disk, mut bench) = with_system();
    bench.create("S", "");
    bench.create("M", r#","storage":"memory""#);
    bench.consumer("S", "c", "");
    bench.request("S", "x");
    let purged =
        "{\"type\":\"io.nats.jetstream.api.v1.account_purge_response\",\"initiated\":true}";
    assert_eq!(bench.request_in("$G", "$JS.API.ACCOUNT.PURGE.$G", "", ""), [] as [String; 0]);
    assert_eq!(bench.system("ACCOUNT.PURGE.$G"), [purged]);
    assert_eq!(bench.api("STREAM.NAMES", "")["total"], 0);
    assert!(!disk.exists(std::path::Path::new("/js/$G")));
    assert_eq!(bench.system("ACCOUNT.PURGE.unknown"), [purged]);
    let refused = bench.system("ACCOUNT.PURGE.a/b").remove(0);
    assert!(refused.contains("account name can not contain path separators"), "{refused}");
    assert!(refused.contains("\"err_code\":10051"), "{refused}");
    assert_eq!(code(&bench.create("S", "")), 0, "the account goes on");
}

#[test]
fn messages_beyond_the_queue_limits_are_refused() {
    for (messages, bytes) in [(2, 0), (0, 8)] {
        let settings =
            Settings { max_buffered_messages: messages, max_buffered_bytes: bytes, ..settings() };
        let everybody = [("$G", tiers(AccountLimits::UNLIMITED))];
        let mut bench = Bench::with(Arc::new(SimDisk::new(1)), settings, &everybody);
        bench.create("S", r#","no_ack":true"#);
        for reply in ["a", "b", "c", ""] {
            bench.publish_in("$G", "S", reply, "", "123");
        }
        bench.settle();
        let told: Vec<_> = bench.world.sent.iter().filter(|(to, ..)| to == "c").collect();
        assert_eq!(told.len(), 1);
        assert_eq!(told[0].2, b"NATS/1.0 429 Too Many Requests\r\n\r\n");
        let body = String::from_utf8_lossy(&told[0].3).into_owned();
        assert!(body.contains("\"err_code\":10167") && body.contains("\"seq\":0"), "{body}");
        assert_eq!(bench.api("STREAM.INFO.S", "")["state"]["messages"], 2);
        bench.after(1);
        bench.publish_in("$G", "S", "", "", "123");
        bench.settle();
        assert_eq!(bench.api("STREAM.INFO.S", "")["state"]["messages"], 3);
    }
}

#[test]
fn requests_during_one_backlog_count_towards_info_queue_limit_across_shard_turns() {
    let settings = Settings { info_queue_limit: 3, ..settings() };
    let everybody = [("$G", tiers(AccountLimits::UNLIMITED))];
    let mut bench = Bench::with(Arc::new(SimDisk::new(1)), settings, &everybody);
    bench.engine.set_backlog(Some(bench.now.steady));
    for _ in 0..5 {
        bench.publish_in("$G", "$JS.API.STREAM.NAMES", "answer", "", "");
        bench.now = bench.now.saturating_add(std::time::Duration::from_millis(2));
    }
    assert_eq!(bench.world.sent.iter().filter(|(to, ..)| to == "answer").count(), 3);
    bench.engine.set_backlog(None);
    bench.after(0);
    let warning = "JetStream API info queue limit reached, dropping 2 requests";
    assert!(bench.world.log.iter().any(|line| line == warning));
}

impl Bench {
    /// Publishes a message, and returns the error in the reply.
    pub(crate) fn api_error(&mut self, subject: &str, body: &str) -> Value {
        let response: Value = serde_json::from_str(&self.request(subject, body)).expect("JSON");
        response["error"].clone()
    }

    /// Whether a message is acknowledged.
    pub(crate) fn stores(&mut self, subject: &str, body: &str) -> bool {
        self.api_error(subject, body).is_null()
    }
}

/// Regression test: a volume was filled by large messages. After a restart, it accepted no small
/// messages, and only whole streams could be removed from it. A half-written message was in the
/// way, and was mistaken for corruption.
#[test]
#[ignore = "long"]
fn nearly_full_disk_accepts_small_messages_and_removals_across_restarts() {
    const CAPACITY: u64 = 1 << 20;
    for (reports_room, limit) in [(true, ""), (false, ""), (true, r#","max_msgs_per_subject":50"#)]
    {
        let disk = Arc::new(SimDisk::new(1));
        disk.set_reports_room(reports_room);
        disk.set_capacity(Some(CAPACITY));
        let mut bench = Bench::on(disk.clone());
        bench.create("S", &format!(r#","subjects":["s.*"]{limit}"#));
        for _ in 0..3 {
            assert!(bench.stores("s.small", "x"));
        }
        let large = "x".repeat(90_000);
        let stored = (0..20).take_while(|_| bench.stores("s.large", &large));
        assert!((9..=11).contains(&stored.count()));
        if reports_room {
            assert!(bench.stores("s.small", "fits"));
        }
        let held = bench.api("STREAM.INFO.S", "")["state"]["messages"].clone();
        drop(bench);
        let disk = Arc::new(disk.fork(1));
        disk.set_reports_room(reports_room);
        disk.set_capacity(Some(CAPACITY));
        let mut bench = Bench::on(disk.clone());
        let told = |line: &&String| line.contains("damage") || line.contains("lost");
        assert_eq!(bench.world.log.iter().find(told), None);
        if reports_room {
            assert_eq!(bench.api("STREAM.INFO.S", "")["state"]["messages"], held);
        }
        assert!(bench.stores("s.small", "fits"), "{reports_room}");
        // Another process uses up the remaining space.
        disk.fill_up();
        assert_eq!(bench.api_error("s.small", &large)["err_code"], 10077);
        for (call, body) in [
            ("STREAM.MSG.DELETE.S", r#"{"seq":1}"#),
            ("STREAM.MSG.DELETE.S", r#"{"seq":5,"no_erase":true}"#),
            ("STREAM.PURGE.S", r#"{"filter":"s.small"}"#),
            ("STREAM.PURGE.S", r#"{"seq":7}"#),
            ("STREAM.PURGE.S", r#"{"keep":2}"#),
        ] {
            let response = bench.api(call, body);
            assert!(response["error"].is_null(), "{call} {body} {reports_room}: {response}");
        }
        drop(bench);
        disk.power_loss();
        let mut bench = Bench::on(disk);
        assert_eq!(bench.api("STREAM.INFO.S", "")["state"]["messages"], 2, "{reports_room}");
    }
}

/// Regression test: messages that the operating system had not accepted were acknowledged.
#[test]
fn a_publish_to_a_full_disk_fails_even_with_a_sync_interval() {
    let disk = Arc::new(SimDisk::new(1));
    let interval = std::time::Duration::from_secs(120);
    let settings = lazy_settings(interval);
    let mut bench = Bench::with(disk.clone(), settings, &[("$G", tiers(AccountLimits::UNLIMITED))]);
    bench.create("S", "");
    assert!(bench.stores("S", "x"));
    disk.fill_up();
    assert_eq!(bench.api_error("S", "x")["err_code"], 10077);
    disk.set_capacity(None);
    bench.after(1);
    assert!(bench.stores("S", "x"));
}

/// Regression test: a stream that needed a new file while the process had no file descriptor left
/// accepted no more messages until a restart.
#[test]
fn streams_resume_when_file_descriptors_are_available_again() {
    for max in 0..4 {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = Bench::on(disk.clone());
        bench.create("S", r#","max_bytes":100000"#);
        bench.consumer("S", "c", "");
        let body = "x".repeat(9_000);
        assert!(bench.stores("S", &body));
        disk.set_descriptors(Some(disk.open_files() + max));
        for _ in 0..10 {
            let response = bench.request("S", &body);
            assert!(
                !response.contains("error") || response.contains("Too many open files"),
                "{response}"
            );
        }
        disk.set_descriptors(None);
        bench.after(1);
        assert!(bench.stores("S", &body), "{max}: {:?}", bench.world.log);
        assert!(bench.engine.check_health("", "", "").is_ok());
        assert!(bench.api("STREAM.PURGE.S", "")["error"].is_null());
    }
}

/// Regression test: of 1,500 streams that were published to at once, 16 never answered again,
/// because each stream kept a file open.
#[test]
fn concurrent_publishes_succeed_with_more_streams_than_file_descriptors() {
    const DESCRIPTORS: usize = 16;
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    let streams: Vec<String> = (0..3 * DESCRIPTORS).map(|n| format!("S{n}")).collect();
    disk.set_descriptors(Some(DESCRIPTORS));
    for stream in &streams {
        assert!(bench.create(stream, "")["error"].is_null());
    }
    for round in 1..=3 {
        for stream in &streams {
            bench.publish_in("$G", stream, stream, "", "x");
        }
        bench.settle();
        for stream in &streams {
            assert_eq!(bench.got(stream).len(), round, "{stream}: {:?}", bench.world.log);
        }
        assert!(disk.open_files() <= DESCRIPTORS / 2);
    }
}

/// In files, the two highest bits of a sequence encode the kind of record. Messages with such
/// sequences used to be acknowledged, and were gone after a restart.
#[test]
fn sequences_too_large_for_a_record_are_refused() {
    const LAST: u64 = (1 << 62) - 1;
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    let beyond = LAST + 1;
    assert_eq!(code(&bench.create("S", &format!(r#","first_seq":{beyond}"#))), 10052);
    bench.create("S", "");
    bench.request("S", "purged");
    assert_eq!(bench.api("STREAM.PURGE.S", &format!(r#"{{"seq":{beyond}}}"#))["purged"], 1);
    assert_eq!(bench.request("S", "next"), r#"{"stream":"S","seq":2}"#);
    assert_eq!(code(&bench.api("STREAM.PURGE.S", &format!(r#"{{"seq":{LAST}}}"#))), 0);
    assert_eq!(bench.request("S", "last"), format!(r#"{{"stream":"S","seq":{LAST}}}"#));
    assert_eq!(bench.api_error("S", "one more")["err_code"], 10077);
    assert!(bench.engine.check_health("", "", "").is_ok());
    drop(bench);
    disk.power_loss();
    let state = Bench::on(disk).api("STREAM.INFO.S", "")["state"].clone();
    assert_eq!([&state["messages"], &state["last_seq"]], [&Value::from(1), &Value::from(LAST)]);
}

#[test]
fn full_disk_stops_file_streams_but_not_memory_streams() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    bench.create("S", "");
    bench.create("M", r#","storage":"memory""#);
    assert!(bench.request("S", "stored").contains("\"seq\":1"));
    disk.set_capacity(Some(0));
    let response: Value = bench.api_error("S", &"x".repeat(100_000));
    assert_eq!(response["err_code"], 10077, "{response}");
    assert!(response["description"].as_str().is_some_and(|text| text.contains("no space left")));
    let told = bench.world.sent.iter().find(|(to, ..)| to.ends_with("SERVER.OUT_OF_STORAGE"));
    let advisory: Value = serde_json::from_slice(&told.expect("an advisory").3).expect("JSON");
    assert_eq!(advisory["stream"], "S");
    assert!(!bench.engine.needs_restart());
    assert!(bench.request("M", "stored").contains("\"seq\":1"));
    let wrong = bench.engine.check_health("", "", "").expect_err("it is told");
    assert!(wrong[0].error.contains("'$G > S' write error"), "{wrong:?}");
    // Stored messages can still be read, and deleted to make room.
    assert!(bench.api("STREAM.MSG.GET.S", r#"{"seq":1}"#)["error"].is_null());
    assert_eq!(bench.api("STREAM.DELETE.S", "")["success"], true);
    disk.set_capacity(None);
    bench.create("S", "");
    assert!(bench.request("S", "stored").contains("\"seq\":1"));
}

/// Regression test: streams that had found the disk full accepted nothing until a restart.
#[test]
fn streams_resume_when_a_full_disk_has_room_again() {
    for ends in ["by itself", "by a purge"] {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = Bench::on(disk.clone());
        bench.create("S", r#","allow_direct":true"#);
        bench.create("T", r#","sources":[{"name":"S"}]"#);
        bench.consumer("S", "c", "");
        assert!(bench.request("S", "stored").contains("\"seq\":1"));
        disk.set_capacity(Some(disk.used() + 10));
        assert_eq!(bench.api_error("S", "refused")["err_code"], 10077);
        bench.after(5);
        assert_eq!(bench.api_error("S", "refused")["err_code"], 10077);
        assert!(bench.engine.check_health("", "", "").is_err());
        let warned = |bench: &Bench| {
            bench.world.log.iter().filter(|line| line.contains("Critical write error")).count()
        };
        assert_eq!(warned(&bench), 1, "{:?}", bench.world.log);
        if ends == "by itself" {
            disk.set_capacity(None);
            bench.after(1);
        } else {
            disk.set_capacity(Some(disk.used() + 10_000));
            assert!(bench.api("STREAM.PURGE.S", "")["error"].is_null());
        }
        assert!(bench.engine.check_health("", "", "").is_ok(), "{ends}");
        let ack = bench.request("S", "stored again");
        assert!(ack.contains("\"seq\":3"), "{ends}: {ack}");
        let info = bench.api("CONSUMER.INFO.S.c", "");
        let held = bench.api("STREAM.INFO.S", "")["state"]["messages"].clone();
        assert_eq!(info["num_pending"], held, "{ends}");
    }
}

/// A partial batch must never be visible, even if the disk had room for only a part of it.
#[test]
#[ignore = "long"]
fn batch_that_hits_a_full_disk_is_stored_completely_or_not_at_all() {
    const MESSAGES: u64 = 40;
    let mut whole = 0;
    for room in (0..16_000).step_by(500) {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = Bench::on(disk.clone());
        bench.create("S", r#","allow_atomic":true"#);
        let payload = "x".repeat(100);
        for n in 1..=MESSAGES {
            let commit = if n == MESSAGES { "Nats-Batch-Commit: 1\r\n" } else { "" };
            let header =
                format!("NATS/1.0\r\nNats-Batch-Id: b\r\nNats-Batch-Sequence: {n}\r\n{commit}\r\n");
            if n == MESSAGES {
                disk.set_capacity(Some(disk.used() + room));
            }
            bench.publish_in("$G", "S", "", &header, &payload);
            bench.settle();
        }
        disk.set_capacity(None);
        bench.after(2);
        let held = bench.api("STREAM.INFO.S", "")["state"]["messages"].as_u64().unwrap_or(0);
        assert!(held == 0 || held == MESSAGES, "{room}: {held}");
        whole += held / MESSAGES;
        assert!(bench.request("S", "next").contains("\"seq\":"), "{room}");
        drop(bench);
        disk.power_loss();
        let held = Bench::on(disk).api("STREAM.INFO.S", "")["state"]["messages"].as_u64();
        assert!(held == Some(1) || held == Some(MESSAGES + 1), "{room}: {held:?}");
    }
    assert!(whole > 0);
}
