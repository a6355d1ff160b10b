//! What reads and removals need from the bucket.

use super::*;

/// A restarted stream of 1,000 messages in blocks of 500 kB.
fn large() -> Tiered {
    let mut stream = Tiered::with(|rig| rig.block_size = 500_000);
    for number in 1..=1_000 {
        stream.rig.put(&format!("s.{}", number % 7), &"x".repeat(4_000));
    }
    stream.rig.store().sync().unwrap();
    stream.settle();
    let mut stream = Tiered::unopened(stream.rig, stream.bucket, |it| it.cache_bytes = 8 << 20);
    stream.open().unwrap();
    stream.bucket.0.lock().downloads.clear();
    stream
}

#[test]
fn a_cold_get_needs_one_small_range() {
    let mut stream = large();
    for number in [200, 700, 333, 490, 1] {
        let found = stream.patiently(|store| store.load(seq(number))).unwrap();
        assert_eq!(found.unwrap().sequence(), seq(number));
        stream.remote.work();
        let downloads = std::mem::take(&mut stream.bucket.0.lock().downloads);
        assert!(matches!(downloads[..], [(_, ..=330_000)]), "{number}: {downloads:?}");
    }
}

#[test]
fn a_replay_waits_only_at_its_start_and_downloads_each_block_once() {
    let mut stream = large();
    let mut waits = 0;
    for number in 1..=1_000 {
        waits += u64::from(stream.rig.store().load(seq(number)).is_err());
        stream.patiently(|store| store.load(seq(number))).unwrap().unwrap();
        stream.remote.work();
    }
    assert_eq!((waits, stream.downloads() as u64), (1, stream.info().blocks + 1));
}

#[test]
fn an_unreachable_bucket_is_no_absence_and_no_damage() {
    Tiered::each(|mut stream| {
        stream.fill(100);
        let state = stream.rig.state();
        stream.bucket.fail(BucketFault::Down);
        let mut stream = stream.killed();
        for _ in 0..3 {
            let store = stream.rig.store();
            assert!(matches!(store.load(seq(5)), Err(StoreError::Remote(_))));
            assert!(matches!(store.load_unless_lost(seq(15)), Err(StoreError::Remote(_))));
            assert!(matches!(store.load_next(&filter("s.3"), seq(1)), Err(StoreError::Remote(_))));
            assert!(matches!(
                store.load_previous(&filter(">"), seq(25)),
                Err(StoreError::Remote(_))
            ));
            stream.settle();
        }
        let mut next = seq(0);
        while let Some(progress) = stream.rig.store().scrub(next).unwrap() {
            next = progress.next;
        }

        assert_eq!((stream.rig.state(), stream.rig.store().unreadable()), (state, None));
        assert!(
            !stream.warnings.iter().any(|it| it.contains("damaged") || it.contains("read failed"))
        );
        stream.bucket.fail(BucketFault::None);
        assert_eq!(stream.replay(), Vec::from_iter(1..=100));
    });
}

#[test]
fn startup_searches_limits_and_purges_need_no_download() {
    Tiered::each(|mut stream| {
        stream.rig.put("rare", &payload(1));
        stream.fill(199);
        stream.bucket.fail(BucketFault::Down);
        for is_clean in [true, false] {
            stream.try_fill(1).unwrap();
            stream = if is_clean { stream.restarted() } else { stream.killed() };
        }

        let time = jetstream_util::time::Timestamp::from_nanos(0);
        let store = stream.rig.store();
        assert_eq!(store.sequence_from_time(time), Ok(seq(1)));
        assert_eq!(store.last_sequence(&filter("rare")), Ok(Some(seq(1))));
        assert_eq!(store.subject_for_sequence(seq(9)).unwrap().unwrap(), "s.2");
        assert_eq!(store.num_pending(seq(45), &filter("s.3"), false).unwrap().total, 23);
        assert_eq!(store.filtered_state(seq(45), &filter("*.3")).unwrap().first, seq(45));
        assert_eq!(store.multi_last_sequences(&[filter("s.*")], seq(30), 0).unwrap().len(), 7);

        assert_eq!(store.remove(seq(77)), Ok(true));
        assert_eq!(store.erase(seq(78), &mut TestRandom(1)), Ok(true));
        assert_eq!(store.purge_matching(&purge("s.2", 0, 0)), Ok(29));
        assert_eq!(store.purge_matching(&purge(">", 0, 160)), Ok(11));
        assert!(store.compact(seq(36)).unwrap() > 0);
        stream.set(|config| config.max_msgs = 100);
        stream.try_fill(25).unwrap();
        let (messages, first, _) = stream.rig.shape();
        assert_eq!(messages, 100);

        let mut stream = stream.killed();
        assert_eq!(stream.rig.shape(), (100, first, 227));
        stream.set(|config| config.max_age = 30_000_000_000);
        assert_eq!(stream.rig.shape(), (27, 201, 227));
    });
}

#[test]
fn a_backup_waits_for_downloads_and_keeps_purged_objects() {
    let mut stream = Tiered::new();
    stream.fill(60);
    let mut frozen = stream.rig.store().freeze(&store_dir().join("backup")).unwrap();
    stream.rig.store().purge().unwrap();
    stream.settle();

    let mut found = Vec::new();
    loop {
        match frozen.messages.next_message() {
            Ok(Some(message)) => found.push(message.sequence().get()),
            Ok(None) => break,
            Err(error) if error.is_fetching() => assert!(stream.remote.download()),
            Err(error) => panic!("{error}"),
        }
    }
    assert_eq!(found, Vec::from_iter(1..=60));
    drop(frozen);
    stream.settle();
    assert_eq!(stream.bucket.blocks(), [""; 0]);
}

#[test]
fn a_server_without_remote_storage_keeps_the_stubs() {
    let mut stream = Tiered::new();
    stream.fill(50);
    stream.rig.remote = None;
    stream.rig.lose_index();
    stream.rig.maintenance();
    assert!(stream.rig.store().load(seq(1)).unwrap_err().to_string().contains("no remote_storage"));
    assert_eq!(stream.killed().replay(), Vec::from_iter(1..=50));
}
