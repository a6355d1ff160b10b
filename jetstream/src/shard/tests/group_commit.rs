//! Commits whose disk work is done while the engine goes on.

use super::*;

impl Bench {
    pub(crate) fn start_commit(&mut self) -> Vec<Job> {
        self.engine.start_commit(self.now, &mut self.world);
        std::iter::from_fn(|| self.engine.next_job()).collect()
    }

    /// Runs the jobs that create files, and none of the syncs that follow.
    pub(crate) fn create_files(&mut self) {
        while let Some(task) = self.engine.jobs.pop_short() {
            self.finish(&[task]);
        }
    }

    pub(crate) fn finish(&mut self, jobs: &[Job]) {
        for job in jobs {
            job.run();
            self.engine.finish(job, self.now, &mut self.world);
        }
    }

    pub(crate) fn work(&mut self) {
        while self.engine.has_work() {
            self.engine.work(self.now, &mut self.world);
        }
    }

    /// What was sent to a subject so far.
    pub(crate) fn got(&self, subject: &str) -> Vec<String> {
        let mine = self.world.sent.iter().filter(|(to, ..)| to == subject);
        mine.map(|(.., body)| String::from_utf8_lossy(body).into_owned()).collect()
    }
}

#[test]
fn slow_sync_of_one_stream_does_not_delay_another_stream() {
    let mut bench = Bench::new();
    bench.create("A", "");
    bench.create("B", "");
    bench.publish_in("$G", "A", "a", "", "x");
    let slow = bench.start_commit();
    bench.publish_in("$G", "B", "b", "", "x");
    let fast = bench.start_commit();
    assert_eq!((slow.len(), fast.len()), (1, 1));
    bench.finish(&fast);
    assert_eq!(bench.got("b"), [r#"{"stream":"B","seq":1}"#]);
    assert_eq!(bench.got("a"), [""; 0]);
    bench.finish(&slow);
    assert_eq!(bench.got("a"), [r#"{"stream":"A","seq":1}"#]);
}

#[test]
fn messages_published_during_a_sync_share_the_next_sync() {
    let mut bench = Bench::new();
    bench.create("S", "");
    bench.publish_in("$G", "S", "first", "", "x");
    let first = bench.start_commit();
    for _ in 0..3 {
        bench.publish_in("$G", "S", "later", "", "x");
        assert_eq!(bench.start_commit().len(), 0, "one sync at a time");
    }
    bench.finish(&first);
    assert_eq!((bench.got("first").len(), bench.got("later").len()), (1, 0));
    let second = bench.start_commit();
    assert_eq!(second.len(), 1);
    bench.finish(&second);
    assert_eq!(bench.got("later").len(), 3);
    assert_eq!(bench.start_commit().len(), 0);
}

#[test]
fn messages_are_delivered_once_they_are_durable() {
    let mut bench = Bench::new();
    bench.create("S", "");
    bench.consumer("S", "c", "");
    bench.world.listeners.push("inbox".to_owned());
    bench.publish_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "inbox", "", "5");
    bench.settle();
    bench.publish_in("$G", "S", "", "", "one");
    let jobs = bench.start_commit();
    bench.work();
    assert_eq!(bench.got("inbox"), [""; 0]);
    // A pull request that arrives before the sync gets nothing either, and does not end the wait
    // for the sync.
    bench.publish_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "other", "", "5");
    bench.work();
    bench.finish(&jobs);
    bench.work();
    assert_eq!(bench.got("inbox"), ["one"]);
}

/// Regression test: messages were delivered while the reply waited for the disk, and were due for
/// redelivery soon after the reply.
#[test]
fn consumer_starts_delivering_only_after_its_create_reply() {
    let mut bench = Bench::new();
    bench.create("S", "");
    bench.request("S", "one");
    bench.world.listeners.extend(["made".to_owned(), "d".to_owned()]);
    let config = r#"{"durable_name":"c","ack_policy":"explicit","deliver_subject":"d"}"#;
    let body = format!(r#"{{"stream_name":"S","config":{config}}}"#);
    bench.publish_in("$G", "$JS.API.CONSUMER.CREATE.S.c", "made", "", body);
    bench.create_files();
    let jobs = bench.start_commit();
    bench.work();
    assert_eq!((bench.got("made").len(), bench.got("d").len()), (0, 0));
    bench.finish(&jobs);
    assert_eq!((bench.got("made").len(), bench.got("d").len()), (1, 0));
    bench.work();
    assert_eq!(bench.got("d"), ["one"]);
}

#[test]
fn a_confirmed_acknowledgement_survives_a_power_loss() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    bench.create("S", "");
    bench.consumer("S", "c", "");
    bench.request("S", "one");
    bench.request("S", "two");
    bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", "1");
    let ack = bench.world.sent.last().map(|(_, reply, ..)| reply.clone()).expect("a delivery");
    // The confirmation must wait for a new write, not for the earlier write.
    bench.after(1);
    bench.publish_in("$G", &ack, "confirmed", "", "+ACK");
    assert_eq!(bench.got("confirmed"), [""; 0]);
    bench.engine.tick(bench.now, &mut bench.world);
    let jobs = bench.start_commit();
    assert_eq!(bench.got("confirmed"), [""; 0]);
    bench.finish(&jobs);
    assert_eq!(bench.got("confirmed"), [""]);
    drop(bench);
    disk.power_loss();
    let mut bench = Bench::on(disk);
    assert_eq!(bench.api("CONSUMER.INFO.S.c", "")["ack_floor"]["stream_seq"], 1);
    let next = bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", "1");
    assert_eq!(next, ["two"]);
}

#[test]
fn failed_sync_is_reported_to_publishers() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    bench.create("S", "");
    bench.publish_in("$G", "S", "a", "", "x");
    let jobs = bench.start_commit();
    disk.set_fault(disk.calls(), jetstream_disk::Fault::Fail);
    bench.finish(&jobs);
    bench.settle();
    let told = bench.got("a").concat();
    assert!(told.contains("10077") && told.contains("simulated input/output error"), "{told}");
    let broken = bench.engine.check_health("", "", "").expect_err("the stream is broken");
    assert!(matches!(broken.as_slice(), [HealthProblem { missing: false, .. }]), "{broken:?}");
}

#[test]
#[ignore = "long"]
fn streams_opened_by_several_threads_are_recovered() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    for n in 0..40 {
        let name = format!("S{n}");
        bench.create(&name, "");
        bench.consumer(&name, "c", "");
        bench.request(&name, &name);
    }
    bench.engine.stop(bench.now, &mut bench.world);
    let secrets: Secrets = Arc::new(|| Box::new(CountingSource(0)));
    let mut engine = Shard::new(settings(), disk, secrets, 7);
    engine.set_parallel_for(Arc::new(|count, call: &(dyn Fn(usize) + Sync)| {
        std::thread::scope(|scope| {
            for number in 0..count {
                scope.spawn(move || call(number));
            }
        });
    }));
    let mut world = World::default();
    let limits = tiers(AccountLimits::UNLIMITED);
    let spec = AccountSpec {
        name: "$G".to_owned(),
        limits,
        is_system: false,
        asks_elsewhere: false,
        owns_cluster_traffic: false,
    };
    engine.set_account(spec, bench.now, &mut world).expect("the server has room");
    assert!(world.log.iter().all(|line| !line.contains("rror")), "{:?}", world.log);
    let mut bench = Bench { engine, world, ..bench };
    bench.settle();
    for n in 0..40 {
        let next = bench.request_in("$G", &format!("$JS.API.CONSUMER.MSG.NEXT.S{n}.c"), "", "1");
        assert_eq!(next, [format!("S{n}")]);
    }
}

#[test]
#[ignore = "long"]
fn slow_disk_makes_the_shard_stop_taking_input() {
    let mut bench = Bench::new();
    bench.create("S", "");
    bench.publish_in("$G", "S", "a", "", "x");
    let jobs = bench.start_commit();
    while !bench.engine.is_congested() {
        bench.publish_in("$G", "S", "b", "", "x");
    }
    bench.publish_in("$G", "S", "b", "", "x");
    // The first reply is sent; the others wait for another sync.
    bench.finish(&jobs);
    assert!(bench.engine.is_congested());
    let jobs = bench.start_commit();
    bench.finish(&jobs);
    assert!(!bench.engine.is_congested());
}

/// Regression test: an acknowledgement that changed nothing and arrived during a write waited for
/// the next write, which never came.
#[test]
fn an_ack_that_changes_no_state_is_confirmed_when_the_running_write_completes() {
    let mut bench = Bench::new();
    bench.create("S", "");
    bench.consumer("S", "c", r#","max_deliver":1,"metadata":{"dead_letter_subject":"dead"}"#);
    bench.request("S", "one");
    bench.request("S", "two");
    bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", "2");
    let replies = bench.world.sent.iter().map(|(_, reply, ..)| reply.clone());
    let acks: Vec<String> = replies.filter(|reply| reply.starts_with("$JS.ACK.")).collect();
    bench.publish_in("$G", &acks[0], "first", "", "+ACK");
    let write = bench.start_commit();
    bench.publish_in("$G", &acks[1], "second", "", "-NAK");
    assert_eq!((write.len(), bench.got("second").len()), (1, 0));
    bench.finish(&write);
    assert_eq!((bench.got("first").len(), bench.got("second").len()), (1, 1));
}

#[test]
fn a_consumer_that_gains_replicas_confirms_its_waiting_acknowledgements() {
    let mut bench = Bench::new();
    bench.create("S", "");
    bench.consumer("S", "c", "");
    bench.request("S", "one");
    bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", "1");
    let ack = bench.world.sent.last().map(|(_, reply, ..)| reply.clone()).expect("a delivery");
    bench.publish_in("$G", &ack, "confirmed", "", "+ACK");

    let id = bench.engine.consumer_to_reset("$G", b"$JS.API.CONSUMER.RESET.S.c").expect("it runs");
    let converted = bench.engine.with_stream(id, bench.now, &mut bench.world, |it, cx| {
        it.convert_consumer(id, true, || Ok(()), cx)
    });
    assert!(converted.expect("it runs").is_pending());
    assert_eq!(bench.got("confirmed"), [""; 0]);

    bench.settle();
    assert_eq!(bench.got("confirmed"), [""]);
}
