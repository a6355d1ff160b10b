//! Streams and accounts with very many consumers are added and removed in short turns, and lose
//! nothing meanwhile.

use super::*;

pub(crate) const CONSUMERS: usize = 300;
/// More acknowledgements than can be sent in one turn.
pub(crate) const MESSAGES: usize = 17_000;
/// A turn that handled all consumers, or all streams, would take more than 500,000 steps.
pub(crate) const MAX_STEPS: u64 = 200_000;

/// An interest stream `s` with one message, which all its consumers need.
pub(crate) fn crowded(disk: &Arc<SimDisk>) -> Bench {
    let mut bench = Bench::on(disk.clone());
    bench.create("s", r#","retention":"interest""#);
    for number in 0..CONSUMERS {
        bench.consumer("s", &format!("c{number:03}"), "");
    }
    bench.request("s", "x");
    bench
}

pub(crate) fn global() -> AccountSpec {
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

    pub(crate) fn json_to(&self, subject: &str) -> Vec<Value> {
        let sent = self.sent_to(subject);
        sent.iter().map(|json| serde_json::from_str(json).expect("JSON")).collect()
    }
}

#[test]
#[ignore = "long"]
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

/// Simulates a server that stopped after the states of the consumers were written, and before the
/// messages were removed.
#[test]
#[ignore = "long"]
fn unneeded_messages_are_removed_in_short_turns_when_a_stream_is_opened() {
    for (retention, messages, left) in
        [("interest", 30, 15), ("interest", 3_000, 1_995), ("workqueue", 3_000, 2_995)]
    {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = Bench::on(disk.clone());
        bench.create("s", r#","subjects":["s.*"]"#);
        for name in ["a", "b"] {
            bench.consumer("s", name, &format!(r#","filter_subject":"s.{name}""#));
        }
        // Tell only the consumers of the retention policy, so that the stream removes nothing.
        let retention = serde_json::from_value(retention.into()).expect("a policy");
        let id = bench.engine.hosted("$G", "s").expect("it runs");
        let consumers = &mut bench.engine.streams.get_mut(id).expect("it runs").consumers;
        consumers.matching(b"s.a", |it| it.consumer.follow_retention(retention));
        for number in 0..messages {
            bench.publish_in("$G", ["s.a", "s.b", "s.nobody"][number % 3], "", "", "x");
        }
        assert_eq!(bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.s.a", "", "6").len(), 6);
        let replies = bench.world.sent.iter().map(|(_, reply, ..)| reply.clone());
        let acks: Vec<String> = replies.filter(|reply| reply.starts_with("$JS.ACK.")).collect();
        acks[1..].iter().for_each(|ack| bench.publish_in("$G", ack, "", "", "+ACK"));
        let Bench { engine, world, now, .. } = &mut bench;
        let store =
            engine.streams.get_mut(id).expect("it runs").stream.store().free().expect("no job");
        let config = jetstream_api::config::StreamConfig { retention, ..store.config().clone() };
        store.update_config(config, *now).expect("only the files change");
        engine.remove_account("$G", *now, world);
        // Without `kept.db`, startup would remove no message. The file written here protects only
        // the first message, which is pending anyway.
        let dir = std::path::Path::new("/js/$G/streams/s");
        crate::shard::entry::kept::save_restored(engine.files().disk(), dir, 1.into())
            .expect("the disk works");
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
#[ignore = "long"]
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

/// Regression test: unlinks shared a queue with syncs, so replies waited for the unlinks.
#[test]
fn deletions_and_publishes_do_not_wait_for_files_to_be_unlinked() {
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
    let (disk, streams) = (bench.engine.disk().clone(), settings().paths().streams("$G"));
    assert_eq!(disk.list(&streams).expect("there").len(), 6);
    bench.settle();
    assert_eq!(disk.list(&streams).expect("there").len(), 1);
}

/// A stream `s` that has sent only some of the acknowledgements of a sync.
pub(crate) fn with_unsent_acknowledgements() -> Bench {
    let mut bench = Bench::new();
    bench.create("s", "");
    for _ in 0..MESSAGES {
        bench.publish_in("$G", "s", "stored", "", "x");
    }
    bench.finish_one_job();
    assert!((1..MESSAGES).contains(&bench.sent_to("stored").len()));
    bench
}
