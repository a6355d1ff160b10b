//! Streams and accounts with very many consumers come and go in short turns, and lose nothing meanwhile.

use super::*;
use crate::util::work_counter;

const CONSUMERS: usize = 300;
/// More acknowledgements than leave in one turn.
const MESSAGES: usize = 17_000;
/// A turn that handled all consumers, or all streams, would take more than 500,000.
const MAX_STEPS: u64 = 200_000;

/// An interest stream `s` with one message, which all its consumers need.
fn crowded(disk: &Arc<SimDisk>) -> Bench {
    let mut bench = Bench::on(disk.clone());
    bench.create("s", r#","retention":"interest""#);
    for number in 0..CONSUMERS {
        bench.consumer("s", &format!("c{number:03}"), "");
    }
    bench.request("s", "x");
    bench
}

pub(super) fn global() -> AccountSpec {
    AccountSpec {
        name: "$G".to_owned(),
        limits: tiers(AccountLimits::UNLIMITED),
        is_system: false,
        asks_elsewhere: false,
        owns_cluster_traffic: false,
    }
}

impl Bench {
    fn finish_one_job(&mut self) {
        self.engine.start_commit(self.now, &mut self.world);
        let job = self.engine.next_job().expect("a job");
        job.run();
        self.engine.finish(&job, self.now, &mut self.world);
    }

    fn json_to(&self, subject: &str) -> Vec<Value> {
        let sent = self.sent_to(subject);
        sent.iter().map(|json| serde_json::from_str(json).expect("JSON")).collect()
    }
}

#[test]
fn a_stream_with_many_consumers_is_deleted_in_short_turns() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = crowded(&disk);
    bench.world.listeners.push("$JS.EVENT.ADVISORY.*.DELETED.>".to_owned());
    let longest = bench.longest_turn("$JS.API.STREAM.DELETE.s", "", "");
    assert!(longest <= MAX_STEPS, "{longest} steps in one turn");
    assert_eq!(bench.json_to("_INBOX.costs")[0]["success"], true);
    let told: Vec<&str> =
        bench.world.sent.iter().map(|(to, ..)| &**to).filter(|to| to.contains("DELETED")).collect();
    assert_eq!(told.len(), CONSUMERS + 1);
    assert_eq!(told.last(), Some(&"$JS.EVENT.ADVISORY.STREAM.DELETED.s"));
    assert!(bench.world.subscriptions.iter().all(|(.., target)| *target == Target::Api));
    assert!(!disk.exists(&crate::shard::recovery::paths::account(&settings().store_dir, "$G")));
    bench.engine.check_invariants();
}

/// They used to be dropped with the stream.
#[test]
fn requests_that_wait_behind_a_deletion_are_answered_in_order() {
    let mut bench = crowded(&Arc::new(SimDisk::new(1)));
    bench.publish_in("$G", "$JS.API.STREAM.DELETE.s", "deleted", "", "");
    bench.publish_in("$G", "s", "lost", "", "x");
    bench.publish_in("$G", "$JS.API.STREAM.CREATE.s", "created", "", r#"{"name":"s"}"#);
    for _ in 0..20 {
        bench.publish_in("$G", "$JS.API.STREAM.INFO.s", "info", "", "");
    }
    bench.settle();
    assert_eq!(bench.json_to("deleted")[0]["success"], true);
    assert_eq!(bench.json_to("created")[0]["did_create"], true);
    let infos = bench.json_to("info");
    assert_eq!(infos.iter().filter(|info| info["state"]["consumer_count"] == 0).count(), 20);
    assert!(bench.sent_to("lost").is_empty());
    assert_eq!((bench.engine.backlog.queue_count(), bench.engine.backlog.bytes()), (0, 0));
}

#[test]
fn no_request_overtakes_those_that_waited_for_a_deletion() {
    let mut bench = crowded(&Arc::new(SimDisk::new(1)));
    bench.publish_in("$G", "$JS.API.STREAM.DELETE.s", "", "", "");
    for _ in 0..1_000 {
        bench.publish_in("$G", "$JS.API.STREAM.INFO.s", "", "", "");
    }
    bench.publish_in("$G", "$JS.API.STREAM.DELETE.s", "again", "", "");
    while bench.engine.has_streams("$G") {
        bench.engine.work(bench.now, &mut bench.world);
    }
    assert!(bench.sent_to("again").is_empty());
    assert_eq!(bench.create("s", "")["did_create"], true);
    assert_eq!(code(&bench.json_to("again")[0]), 10059);
    assert_eq!(bench.request("s", "x"), r#"{"stream":"s","seq":1}"#);
    assert_eq!(bench.engine.backlog.bytes(), 0);
}

#[test]
fn no_publish_overtakes_the_requests_behind_a_creation_that_ends_a_turn() {
    let mut bench = crowded(&Arc::new(SimDisk::new(1)));
    bench.world.is_turn_over = true;
    for (call, body) in [("DELETE", ""), ("CREATE", r#"{"name":"s"}"#), ("PURGE", "")] {
        bench.publish_in("$G", &format!("$JS.API.STREAM.{call}.s"), call, "", body);
    }
    while bench.engine.streams.consumer_count() > 0 {
        bench.engine.work(bench.now, &mut bench.world);
    }
    bench.create_files();
    assert!(bench.engine.has_streams("$G") && bench.sent_to("PURGE").is_empty());
    assert_eq!(bench.request("s", "x"), r#"{"stream":"s","seq":1}"#);
    assert_eq!(bench.json_to("PURGE")[0]["purged"], 0);
}

#[test]
fn a_deletion_fails_if_its_stream_is_unloaded_first() {
    let mut bench = crowded(&Arc::new(SimDisk::new(1)));
    bench.publish_in("$G", "$JS.API.STREAM.DELETE.s", "deleted", "", "");
    bench.engine.remove_account("$G", bench.now, &mut bench.world);
    bench.settle();
    assert_eq!(code(&bench.json_to("deleted")[0]), 10059);
}

#[test]
fn a_deletion_that_is_cut_short_leaves_the_stream_whole() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = crowded(&disk);
    bench.publish_in("$G", "$JS.API.STREAM.DELETE.s", "deleted", "", "");
    bench.engine.work(bench.now, &mut bench.world);
    bench.engine.commit(bench.now, &mut bench.world);
    assert!(bench.sent_to("deleted").is_empty());
    drop(bench);
    disk.power_loss();
    let state = &Bench::on(disk).api("STREAM.INFO.s", "")["state"];
    assert_eq!((&state["messages"], &state["consumer_count"]), (&1.into(), &CONSUMERS.into()));
}

/// The second deletion used to remove the hidden files of the first one itself.
#[test]
fn a_stream_is_deleted_again_before_its_old_files_are_gone() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    for _ in 0..3 {
        bench.publish_in("$G", "$JS.API.STREAM.CREATE.s", "", "", r#"{"name":"s"}"#);
        bench.create_files();
        bench.publish_in("$G", "$JS.API.STREAM.DELETE.s", "deleted", "", "");
    }
    let streams = crate::shard::recovery::paths::streams(&settings().store_dir, "$G");
    assert_eq!(disk.list(&streams).expect("there").len(), 3);
    bench.settle();
    assert_eq!(bench.json_to("deleted").iter().filter(|json| json["success"] == true).count(), 3);
    assert!(!disk.exists(&streams));
}

#[test]
fn an_account_is_purged_in_short_turns() {
    let disk = Arc::new(SimDisk::new(1));
    let accounts = [("$G", tiers(AccountLimits::UNLIMITED)), ("$SYS", None)];
    drop(crowded(&disk));
    let mut bench = Bench::with(disk.clone(), settings(), &accounts);
    for number in 0..100 {
        bench.create(&format!("t{number}"), "");
    }
    let longest = bench.longest_turn_in("$SYS", "$JS.API.ACCOUNT.PURGE.$G", "", "");
    assert!(longest <= MAX_STEPS, "{longest} steps in one turn");
    assert_eq!(bench.json_to("_INBOX.costs")[0]["initiated"], true);
    disk.power_loss();
    assert_eq!(Bench::on(disk).api("STREAM.NAMES", "")["total"], 0);
}

#[test]
fn what_an_interrupted_purge_has_left_is_removed_at_the_start() {
    let disk = Arc::new(SimDisk::new(1));
    let store = settings().store_dir;
    for dir in [".purged/streams/s", ".purged.1", ".snapshot"] {
        disk.create_dir_all(&store.join(dir)).expect("room");
    }
    let mut bench = Bench::on(disk.clone());
    bench.engine.files().remove_hidden(&mut bench.world);
    let left: Vec<String> = disk.list(&store).expect("there").into_iter().map(|e| e.name).collect();
    assert_eq!(left, [".snapshot"]);
}

#[test]
fn an_account_goes_and_comes_back_in_short_turns() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = crowded(&disk);
    for number in 0..100 {
        bench.create(&format!("t{number}"), "");
    }
    // Not written yet when the account goes.
    assert_eq!(bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.s.c000", "", "1"), ["x"]);
    let ack = bench.world.sent.iter().rfind(|(_, reply, ..)| reply.starts_with("$JS.ACK."));
    let ack = ack.expect("a delivery").1.clone();
    bench.publish_in("$G", &ack, "", "", "+ACK");
    let Bench { engine, world, now, .. } = &mut bench;
    while let (taken, Some(closing)) =
        work_counter::of(|| engine.remove_account_step("$G", *now, world))
    {
        assert!(taken <= MAX_STEPS, "{taken} steps to stop");
        assert_eq!(closing.run(engine.files().parallel_for(), *now), [] as [String; 0]);
    }
    assert!(world.subscriptions.is_empty(), "{:?}", world.subscriptions);
    assert_eq!(engine.usage().used.get(StorageType::File), 0);
    let opened = engine.account_opener(&global()).expect("it is gone").open(*now);
    engine.apply_opened_account(global(), true, Some(opened), *now, world);
    loop {
        // Its name is free until its turn comes.
        assert_eq!(code(&bench.create("t99", r#","subjects":["other"]"#)), 10039);
        let (engine, world) = (&mut bench.engine, &mut bench.world);
        let (taken, has_more) =
            work_counter::of(|| engine.recover_account_step("$G", bench.now, world));
        assert!(taken <= MAX_STEPS, "{taken} steps to start");
        if !has_more {
            break;
        }
    }
    bench.engine.end_recovery("$G");
    assert_eq!(bench.api("STREAM.NAMES", "")["total"], 101);
    let state = &bench.api("STREAM.INFO.s", "")["state"];
    assert_eq!((&state["messages"], &state["consumer_count"]), (&1.into(), &CONSUMERS.into()));
    assert_eq!(bench.api("CONSUMER.INFO.s.c000", "")["ack_floor"]["stream_seq"], 1);
}

#[test]
fn a_message_waits_until_its_stream_has_all_its_consumers() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = crowded(&disk);
    bench.create("i", r#","subjects":["i.*"],"retention":"interest""#);
    for number in 0..40 {
        bench.consumer(
            "i",
            &format!("c{number:02}"),
            &format!(r#","filter_subject":"i.{number}""#),
        );
    }
    let Bench { engine, world, now, .. } = &mut bench;
    engine.remove_account("$G", *now, world);
    let opened = engine.account_opener(&global()).expect("it is gone").open(*now);
    engine.apply_opened_account(global(), true, Some(opened), *now, world);
    assert!(engine.recover_account_step("$G", *now, world));
    assert_eq!(engine.streams.consumer_count(), 32, "the last consumer is not there");
    assert_eq!(bench.request_in("$G", "i.39", "", "x"), [] as [String; 0]);
    while bench.engine.recover_account_step("$G", bench.now, &mut bench.world) {}
    bench.engine.end_recovery("$G");
    assert_eq!(bench.api("STREAM.INFO.i", "")["state"]["messages"], 1);
}

/// The server stopped after the states of the consumers were written, and before the messages were removed.
#[test]
fn what_nobody_needs_is_removed_in_short_turns_when_a_stream_is_opened() {
    for (retention, messages, left) in
        [("interest", 30, 15), ("interest", 3_000, 1_995), ("workqueue", 3_000, 2_995)]
    {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = Bench::on(disk.clone());
        bench.create("s", r#","subjects":["s.*"]"#);
        for name in ["a", "b"] {
            bench.consumer("s", name, &format!(r#","filter_subject":"s.{name}""#));
        }
        for number in 0..messages {
            bench.publish_in("$G", ["s.a", "s.b", "s.nobody"][number % 3], "", "", "x");
        }
        assert_eq!(bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.s.a", "", "6").len(), 6);
        let replies = bench.world.sent.iter().map(|(_, reply, ..)| reply.clone());
        let acks: Vec<String> = replies.filter(|reply| reply.starts_with("$JS.ACK.")).collect();
        acks[1..].iter().for_each(|ack| bench.publish_in("$G", ack, "", "", "+ACK"));
        let Bench { engine, world, now, .. } = &mut bench;
        let id = engine.hosted("$G", "s").expect("it runs");
        let store = engine.streams.get_mut(id).expect("it runs").stream.store();
        let retention = serde_json::from_value(retention.into()).expect("a policy");
        let config = crate::config::StreamConfig { retention, ..store.config().clone() };
        store.update_config(config, *now).expect("only the files change");
        engine.remove_account("$G", *now, world);
        let opened = engine.account_opener(&global()).expect("it is gone").open(*now);
        engine.apply_opened_account(global(), true, Some(opened), *now, world);
        while engine.recover_account_step("$G", *now, world) {}
        engine.end_recovery("$G");
        let (id, mut before) = (engine.hosted("$G", "s").expect("it runs"), messages as u64);
        while before > left {
            let stored = engine.stream(id).expect("it runs").state().messages;
            assert!(before - stored <= 500, "{} messages removed in one turn", before - stored);
            assert!(stored == left || engine.has_work() || engine.has_jobs(), "{stored} stay");
            before = stored;
            engine.commit(*now, world);
            engine.work(*now, world);
        }
        bench.settle();
        assert_eq!(bench.api("STREAM.INFO.s", "")["state"]["messages"], left, "{retention:?}");
    }
}

#[test]
fn many_consumers_are_backed_up_and_restored_in_parts() {
    for tar_backups in [false, true] {
        let disk = Arc::new(SimDisk::new(1));
        drop(crowded(&disk));
        let settings = Settings { tar_backups, ..settings() };
        let mut bench = Bench::with(disk, settings, &[("$G", tiers(AccountLimits::UNLIMITED))]);
        assert_eq!(bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.s.c299", "", "1"), ["x"]);
        bench.publish_in(
            "$G",
            "$JS.API.STREAM.SNAPSHOT.s",
            "refused",
            "",
            r#"{"deliver_subject":"*"}"#,
        );
        assert_eq!(
            (bench.sent_to("refused").len(), bench.engine.backlog.queue_count()),
            (1, 0),
            "nothing is copied"
        );
        let (_, archive) = bench.snapshot("s", "");
        bench.api("STREAM.DELETE.s", "");
        let restored =
            bench.restore("s", r#"{"config":{"name":"s","retention":"interest"}}"#, &archive);
        assert_eq!(restored["state"]["consumer_count"], CONSUMERS, "{restored}");
        assert_eq!(bench.api("STREAM.INFO.s", "")["state"]["messages"], 1);
        assert_eq!(bench.api("CONSUMER.INFO.s.c299", "")["num_ack_pending"], 1);
        assert_eq!((bench.engine.backlog.queue_count(), bench.engine.backlog.bytes()), (0, 0));
    }
}

#[test]
fn monitoring_shows_many_consumers_in_short_turns() {
    let mut bench = crowded(&Arc::new(SimDisk::new(1)));
    for number in 0..200 {
        bench.create(&format!("t{number:03}"), r#","storage":"memory""#);
    }
    bench.consumer("t199", "last", "");
    let wanted = DetailOptions { streams: true, consumers: true, ..DetailOptions::default() };
    let mut part = |from: &DetailCursor| {
        let Bench { engine, world, now, .. } = &mut bench;
        let (steps, part) =
            work_counter::of(|| engine.account_detail("$G", &wanted, from, *now, world));
        assert!(steps < 100 * CONSUMERS as u64, "{steps} steps in one turn");
        part.expect("an account")
    };
    let mut whole = part(&DetailCursor::default());
    while let Some(from) = whole.rest.take() {
        whole.append(part(&from));
    }
    assert_eq!(whole.stream_detail.len(), 201);
    let shown = whole.stream_detail.iter().flat_map(|stream| &stream.consumer_detail);
    let all = (0..CONSUMERS).map(|number| format!("c{number:03}")).chain(["last".to_owned()]);
    assert!(shown.map(|info| info.name.clone()).eq(all));
}

#[test]
fn a_stream_that_is_deleted_during_a_health_check_is_not_lost() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    bench.create("s", "");
    let stored = StoredStreams::list(&*disk, &settings().store_dir, "");
    bench.api("STREAM.DELETE.s", "");
    assert_eq!(bench.engine.check_assets(["", "", ""], &stored), Ok(()));
}

/// Unlinking used to share the queue of syncs, and answers waited for it.
#[test]
fn nothing_waits_for_the_files_of_deleted_streams_to_be_unlinked() {
    let mut bench = Bench::new();
    for number in 0..=5 {
        bench.create(&format!("s{number}"), "");
    }
    for number in 1..=5 {
        bench.publish_in("$G", &format!("$JS.API.STREAM.DELETE.s{number}"), "deleted", "", "");
    }
    for _ in 1..=5 {
        bench.finish_one_job();
    }
    bench.publish_in("$G", "s0", "stored", "", "x");
    bench.finish_one_job();
    assert_eq!((bench.sent_to("stored").len(), bench.sent_to("deleted").len()), (1, 5));
    let (disk, streams) = (
        bench.engine.disk().clone(),
        crate::shard::recovery::paths::streams(&settings().store_dir, "$G"),
    );
    assert_eq!(disk.list(&streams).expect("there").len(), 6);
    bench.settle();
    assert_eq!(disk.list(&streams).expect("there").len(), 1);
}

/// A stream `s` that has sent only some of the acknowledgements of a sync.
fn with_unsent_acknowledgements() -> Bench {
    let mut bench = Bench::new();
    bench.create("s", "");
    for _ in 0..MESSAGES {
        bench.publish_in("$G", "s", "stored", "", "x");
    }
    bench.finish_one_job();
    assert!((1..MESSAGES).contains(&bench.sent_to("stored").len()));
    bench
}

#[test]
fn a_shard_that_stops_sends_the_remaining_acknowledgements() {
    let mut bench = with_unsent_acknowledgements();
    bench.engine.stop(bench.now, &mut bench.world);
    assert_eq!(bench.sent_to("stored").len(), MESSAGES);
}

#[test]
fn the_acknowledgements_of_one_sync_leave_in_short_turns_and_in_order() {
    let mut bench = with_unsent_acknowledgements();
    bench.publish_in("$G", "s", "stored", "", "x");
    bench.settle();
    let all = (1..=MESSAGES + 1).map(|sequence| format!(r#"{{"stream":"s","seq":{sequence}}}"#));
    assert!(all.eq(bench.sent_to("stored")));
}

#[test]
fn timers_that_do_not_fit_into_a_turn_stay_due() {
    let mut bench = Bench::new();
    bench.create("s", "");
    for name in ["a", "b", "c"] {
        bench.consumer("s", name, r#","inactive_threshold":1000000000"#);
    }
    bench.now = bench.now.saturating_add(std::time::Duration::from_secs(5));
    bench.world.is_turn_over = true;
    bench.engine.tick(bench.now, &mut bench.world);
    assert!(bench.engine.streams.consumer_count() >= 2);
    bench.world.is_turn_over = false;
    bench.after(0);
    assert_eq!(bench.engine.streams.consumer_count(), 0);
}
