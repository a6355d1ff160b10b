//! Which objects are deleted, and which never are.

use super::*;
use jetstream_remote::DeletionDisk;

/// Removes the stream's directory as a server does.
fn delete(stream: &mut Tiered, dir: &Path) {
    let disk = DeletionDisk::new(Arc::new(stream.rig.disk.clone()), store_dir().to_owned());
    disk.remove_dir_all(dir).unwrap();
    for _ in 0..3 {
        stream.remote.advance(Duration::from_secs(40));
        stream.remote.work();
    }
}

/// Another server on a copy of the whole volume.
fn clone_of(stream: &Tiered) -> Tiered {
    let mut copy = Tiered::new();
    copy.rig.disk = stream.rig.disk.fork(3);
    copy.rig.now = stream.rig.now;
    let mut copy = Tiered::unopened(copy.rig, stream.bucket.clone(), |_| {});
    copy.open().unwrap();
    copy
}

#[test]
fn limits_and_purges_free_their_objects() {
    Tiered::each(|mut stream| {
        stream.fill(200);
        let changes: [fn(&mut Tiered); 4] = [
            |stream| stream.set(|config| config.max_msgs = 170),
            |stream| _ = stream.rig.store().compact(seq(70)).unwrap(),
            // These blocks are rewritten.
            |stream| {
                for subject in ["s.0", "s.1", "s.2", "s.3", "s.4"] {
                    stream.rig.store().purge_matching(&purge(subject, 0, 0)).unwrap();
                }
            },
            |stream| _ = stream.rig.store().purge().unwrap(),
        ];
        for change in changes {
            let before = stream.remote.storage.stats().bytes;
            change(&mut stream);
            stream.settle();
            stream.assert_no_garbage();
            assert!(stream.remote.storage.stats().bytes < before * 9 / 10);
            assert_eq!(stream.remote.storage.stats().bytes, stream.info().bytes);
        }
        assert_eq!((stream.bucket.blocks().len(), stream.usage), (0, 0));
    });
}

#[test]
fn an_erasure_reaches_the_bucket_after_an_outage_and_a_crash() {
    let mut stream = Tiered::new();
    stream.fill(50);
    stream.replay();
    stream.bucket.fail(BucketFault::Down);
    assert!(stream.rig.store().erase(seq(15), &mut TestRandom(1)).unwrap());
    stream.rig.disk.power_loss();
    let mut stream = stream.killed();
    stream.rig.disk.remove_dir_all(&store_dir().join(".snap-staging")).ok();
    assert!(stream.shows("<payload 15>"));

    stream.bucket.fail(BucketFault::None);
    stream.settle();
    assert!(!stream.shows("<payload 15>") && stream.stubs().contains_key("2.blk"));
    assert_eq!(stream.replay().len(), 49);
}

#[test]
fn a_bucket_that_seems_empty_for_a_moment_does_not_end_the_deletion_of_a_stream() {
    let mut stream = Tiered::new();
    stream.fill(50);
    stream.rig.close_roughly();
    let objects = std::mem::take(&mut stream.bucket.0.lock().objects);
    let disk = DeletionDisk::new(Arc::new(stream.rig.disk.clone()), store_dir().to_owned());
    disk.remove_dir_all(&Rig::dir()).unwrap();
    for seconds in [3, 3, 40, 40, 40] {
        if seconds == 40 && stream.bucket.0.lock().objects.is_empty() {
            stream.bucket.0.lock().objects = objects.clone();
        }
        stream.remote.advance(Duration::from_secs(seconds));
        stream.remote.work();
    }
    assert_eq!(stream.bucket.blocks(), [""; 0]);
}

#[test]
fn messages_that_a_snapshot_lacks_leave_the_bucket_and_the_disk() {
    let mut stream = Tiered::new();
    stream.fill(50);
    let deleted = [15, 49].map(|first| crate::deletes::DeleteBlock::Range { first, count: 1 });
    stream.rig.store().erase_absent(seq(3), &deleted).unwrap();
    let mut stream = stream.killed();
    stream.settle();
    let shown = [2, 3, 15, 16, 49, 50].map(|n| stream.shows(&format!("<payload {n}>")));
    assert_eq!(shown, [false, true, false, true, false, true]);
    assert_eq!(stream.replay().len(), 46);
}

#[test]
fn an_erasure_also_clears_the_cache() {
    let mut stream = Tiered::new();
    stream.fill(50);
    let mut stream = stream.restarted();
    stream.replay();
    stream.rig.store().erase(seq(15), &mut TestRandom(1)).unwrap();
    stream.settle();
    assert!(!stream.shows("<payload 15>"));
}

#[test]
fn an_erased_record_of_an_encrypted_block_never_reaches_the_bucket() {
    let sizes = [false, true].map(|erases| {
        let mut stream =
            Tiered::with(|rig| rig.encryption = Some(EncryptionConfig::new("k", "A", Cipher::Aes)));
        stream.try_fill(5).unwrap();
        let store = stream.rig.store();
        assert!(
            if erases { store.erase(seq(2), &mut TestRandom(1)) } else { store.remove(seq(2)) }
                .unwrap()
        );
        stream.fill(10);
        stream.info().bytes
    });
    assert!(sizes[1] + payload(2).len() as u64 <= sizes[0], "{sizes:?}");
}

#[test]
fn only_the_deletion_of_the_stream_itself_deletes_its_objects() {
    let mut stream = Tiered::new();
    stream.fill(50);
    let objects = stream.bucket.blocks();
    stream.rig.close_roughly();

    // A copy of the stream's directory is deleted.
    let (disk, copy) = (stream.rig.disk.clone(), store_dir().join("copy"));
    disk.create_dir_all(&copy).unwrap();
    let record = disk.read(&Rig::dir().join("remote.db")).unwrap();
    jetstream_disk::write_new(&disk, &copy.join("remote.db"), &record).unwrap();
    delete(&mut stream, &copy);
    assert_eq!(stream.bucket.blocks(), objects);

    // The stream's volume is absent for a while.
    disk.rename(&Rig::dir(), &copy).unwrap();
    stream.remote.advance(Duration::from_secs(100_000));
    stream.remote.work();
    assert_eq!(stream.bucket.blocks(), objects);

    // The whole account is purged.
    let account = store_dir().join(".purged");
    disk.create_dir_all(&account.join("streams")).unwrap();
    disk.rename(&copy, &account.join("streams/S")).unwrap();
    delete(&mut stream, &account);
    assert_eq!((stream.bucket.blocks().len(), stream.remote.storage.stats().bytes), (0, 0));
}

#[test]
fn a_copy_of_the_files_deletes_nothing_until_it_adopts_the_objects() {
    let mut original = Tiered::new();
    original.fill(50);
    let objects = original.bucket.blocks();

    // The simulated disk has no inodes, so the recorded place is changed instead.
    let owners = store_dir().join("$G/.remote/owners.json");
    let mut copy = clone_of(&original);
    let text = String::from_utf8(copy.rig.disk.read(&owners).unwrap()).unwrap();
    jetstream_disk::write_new(
        &copy.rig.disk,
        &owners,
        text.replace("inode 0", "inode 9").as_bytes(),
    )
    .unwrap();
    assert_eq!(copy.replay().len(), 50);
    copy.fill(30);
    copy.rig.store().purge().unwrap();
    copy.settle();
    assert_eq!(copy.bucket.blocks(), objects);
    assert!(copy.remote.warnings.lock().iter().any(|text| text.contains("copied or moved")));
    assert_eq!(original.restarted().replay().len(), 50);

    jetstream_disk::write_new(&copy.rig.disk, &store_dir().join("$G/.remote/adopt"), b"").unwrap();
    copy.settle();
    copy.settle();
    assert_eq!(copy.bucket.blocks(), [""; 0]);
}

#[test]
fn a_copy_of_the_whole_volume_deletes_nothing_while_the_original_runs() {
    let mut original = Tiered::new();
    original.fill(50);
    let mut copy = clone_of(&original);
    original.fill(30);
    let objects = original.bucket.blocks();

    copy.rig.store().purge().unwrap();
    for _ in 0..100 {
        copy.try_step(1.5).unwrap();
        original.try_step(1.5).unwrap();
    }
    assert_eq!(copy.bucket.blocks(), objects);
    assert!(copy.remote.storage.problem().is_some_and(|text| text.contains("a copy")));
    assert_eq!(original.restarted().replay().len(), 80);
}

#[test]
fn rewriting_all_blocks_keeps_only_a_few_on_the_disk() {
    let mut stream = Tiered::new();
    (0..4).for_each(|_| stream.fill(100));
    for subject in ["s.0", "s.1", "s.2", "s.3", "s.4"] {
        stream.rig.store().purge_matching(&purge(subject, 0, 0)).unwrap();
    }
    // No upload succeeds while the account is at its limit.
    stream.remote.storage.set_file_limit("A", Some(0));
    let before = stream.stubs().len();
    stream.settle();
    assert_eq!(before - stream.stubs().len(), 16);

    stream.remote.storage.set_file_limit("A", None);
    (0..3).for_each(|_| stream.settle());
    assert!(stream.info().bytes < stream.rig.state().bytes * 3 / 2, "{:?}", stream.info());
}

#[test]
fn a_removal_reports_the_objects_that_a_damaged_record_leaves_behind() {
    let mut stream = Tiered::new();
    stream.fill(50);
    let dir = Rig::dir();
    assert!(stream.rig.disk.flip_bit(&dir.join("remote.db"), 20, 0));
    let disk = DeletionDisk::new(Arc::new(stream.rig.disk.clone()), store_dir().to_owned());
    let error = disk.remove_dir_all(&dir).unwrap_err().to_string();
    assert!(error.contains("objects stay in remote storage"), "{error}");
    assert!(!stream.rig.disk.exists(&dir));
}
