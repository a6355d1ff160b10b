//! Objects, stubs and summaries that are missing or altered.

use super::*;
use crate::{NewMessage, RestoredMessage};
use jetstream_util::time::Timestamp;

/// A restarted stream of 60 messages, the name of its second object, and that block's sequences.
fn cold(edit: impl FnOnce(&mut Rig)) -> (Tiered, String, Vec<u64>) {
    let mut stream = Tiered::with(edit);
    stream.fill(60);
    let mut stream = stream.restarted();
    let (first, last) = stream.rig.spans()[1];
    let name = stream.stubs()["2.blk"].clone();
    (stream, name, Vec::from_iter(first..=last))
}

type Damage = fn(&mut BTreeMap<String, Vec<u8>>, &str);

const DAMAGES: [Damage; 3] = [
    |objects, name| drop(objects.remove(name)),
    |objects, name| objects.get_mut(name).unwrap()[100] ^= 1,
    |objects, name| objects.get_mut(name).unwrap().truncate(50),
];

#[test]
fn a_missing_or_altered_object_is_a_reported_loss() {
    for damage in DAMAGES {
        let (mut stream, name, lost) = cold(|_| {});
        damage(&mut stream.bucket.0.lock().objects, &name);
        let left = Vec::from_iter((1..=60).filter(|number| !lost.contains(number)));
        assert_eq!(stream.replay(), left);
        assert_eq!(stream.rig.state().lost.unwrap().messages.unwrap().len(), lost.len());
        assert!(stream.warnings.iter().any(|text| text.contains(&name)), "{:?}", stream.warnings);

        stream.settle();
        stream.assert_no_garbage();
        assert_eq!(stream.killed().replay(), left);
    }
}

#[test]
fn a_replica_finds_a_missing_object_without_a_reader_and_takes_the_messages_back() {
    let (mut stream, name, lost) = cold(|rig| rig.config.num_replicas = 3);
    stream.rig.store().set_replicated(true);
    stream.bucket.0.lock().objects.remove(&name);
    stream.settle();
    assert_eq!(stream.rig.store().lost(), Some((seq(lost[0]), seq(lost[lost.len() - 1]))));

    let texts = Vec::from_iter(lost.iter().map(|it| (*it, format!("s.{}", it % 7), payload(*it))));
    let messages = Vec::from_iter(texts.iter().map(|(number, subject, payload)| RestoredMessage {
        sequence: seq(*number),
        timestamp: Timestamp::from_nanos(1_700_000_000_000_000_000 + *number as i64 * 1_000),
        message: NewMessage {
            subject: subject.as_bytes(),
            payload: payload.as_bytes(),
            ..NewMessage::default()
        },
    }));
    assert_eq!(stream.rig.store().restore(&messages), Ok(lost.len() as u64));
    stream.settle();
    assert_eq!(stream.stubs().len(), stream.rig.spans().len() - 1);
    stream.assert_no_garbage();
    assert_eq!(stream.killed().replay(), Vec::from_iter(1..=60));
}

#[test]
fn a_wrong_bucket_or_a_garbling_proxy_loses_nothing() {
    let (mut stream, ..) = cold(|_| {});
    let objects = std::mem::take(&mut stream.bucket.0.lock().objects);
    for cause in ["the url may be wrong", "other bytes"] {
        let error = stream.patiently(|store| store.load(seq(15))).unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
        stream.bucket.0.lock().objects.extend(objects.clone());
        stream.bucket.fail(BucketFault::Garbles);
    }
    stream.bucket.fail(BucketFault::None);
    assert_eq!(stream.replay(), Vec::from_iter(1..=60));
}

#[test]
fn damage_to_a_stub_a_summary_the_record_or_the_cache_loses_nothing() {
    for is_running in [false, true] {
        for name in ["msgs/2.blk", "msgs/2.summary.fss", "remote.db"] {
            for offset in [0, 40, 100] {
                let (mut stream, ..) = cold(|_| {});
                assert!(stream.rig.disk.flip_bit(&Rig::dir().join(name), offset, 3));
                if !is_running {
                    stream.rig.disk.remove_file(&stream.rig.file("index.db")).unwrap();
                    stream = stream.killed();
                }
                stream.rig.store().scrub(seq(15)).unwrap();
                stream.settle();
                assert_eq!(stream.replay(), Vec::from_iter(1..=60), "{name} at {offset}");
                assert!(stream.stubs().contains_key("2.blk"), "{name} at {offset}");
                stream.assert_no_garbage();
            }
        }
    }

    let (mut stream, ..) = cold(|_| {});
    assert!(stream.rig.store().load(seq(15)).is_err() && stream.remote.download());
    assert!(stream.rig.disk.flip_bit(&store_dir().join(".snap-staging/remote/1"), 9, 0));
    assert_eq!(stream.replay(), Vec::from_iter(1..=60));
}

#[test]
fn a_lost_summary_fails_the_start_during_an_outage_and_changes_nothing() {
    let (stream, ..) = cold(|_| {});
    for name in ["index.db", "2.summary.fss"] {
        stream.rig.disk.remove_file(&stream.rig.file(name)).unwrap();
    }
    stream.bucket.fail(BucketFault::Down);
    let mut stream = Tiered::unopened(stream.rig, stream.bucket, |_| {});
    assert!(matches!(stream.open(), Err(StoreError::Remote(_))));
    stream.bucket.fail(BucketFault::None);
    assert_eq!(stream.killed().replay(), Vec::from_iter(1..=60));
}

#[test]
fn a_damaged_block_is_found_before_it_leaves() {
    let mut stream = Tiered::with(|rig| rig.summaries_from = 1);
    stream.try_fill(40).unwrap();
    stream.try_step(1.0).unwrap();
    assert!(stream.rig.disk.flip_bit(&stream.rig.file("2.blk"), 100, 0));
    stream.settle();
    assert_eq!(stream.rig.state().lost.unwrap().messages.unwrap().len(), 1);
}
