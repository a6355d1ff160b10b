//! A crash or an error at each call to the disk, with a bucket that loses replies.

use super::*;
use jetstream_disk::Fault;

/// The sequences that a run has confirmed, and those whose removal it has begun or confirmed.
#[derive(Default)]
struct Confirmed {
    last: u64,
    removing: Vec<u64>,
    removed: Vec<u64>,
    is_erased: bool,
}

/// Uploads, drops, erases, rewrites and recalls blocks.
fn run(stream: &mut Tiered, confirmed: &mut Confirmed) -> StoreResult<()> {
    let steps = |stream: &mut Tiered, count| (0..count).try_for_each(|_| stream.try_step(4.0));
    stream.try_fill(42)?;
    confirmed.last = 42;
    steps(stream, 7)?;

    confirmed.removing.extend((1..13).chain([25]));
    stream.rig.store().compact(seq(13))?;
    stream.rig.store().erase(seq(25), &mut TestRandom(1))?;
    stream.rig.store().sync()?;
    confirmed.removed = confirmed.removing.clone();
    confirmed.is_erased = true;
    steps(stream, 7)?;

    stream.try_set(|config| set_after(config, "never"))?;
    steps(stream, 10)
}

fn sweep(stride: usize, fault: Fault, edit: fn(&mut Rig)) {
    let mut undisturbed = Tiered::with(edit);
    let first = undisturbed.rig.disk.calls();
    run(&mut undisturbed, &mut Confirmed::default()).unwrap();
    assert!(undisturbed.remote.storage.stats().uploads > 4 && undisturbed.stubs().is_empty());

    for call in (first..undisturbed.rig.disk.calls()).step_by(stride) {
        let mut stream = Tiered::with(edit);
        if call.is_multiple_of(2) {
            stream.bucket.fail(BucketFault::LosesReplies(call % 7));
        }
        stream.rig.disk.set_fault(call, fault);
        let mut confirmed = Confirmed::default();
        let _ = run(&mut stream, &mut confirmed);
        stream.rig.close_roughly();
        stream.rig.disk.clear_faults();
        stream.rig.disk.power_loss();

        // A new or replaced `meta.inf` may be only in the journal. No other server opens the stream
        // then.
        let meta = stream.rig.disk.read(&Rig::dir().join("meta.inf")).unwrap_or_default();
        let is_readable = serde_json::from_slice::<serde_json::Value>(&meta).is_ok();
        assert!(!is_readable || stream.stubs().is_empty() || stream.is_marked(), "call {call}");
        // The start needs no bucket.
        stream.bucket.fail(BucketFault::Down);
        let files = stream.rig.disk.file_paths();
        let mut stream = Tiered::unopened(stream.rig, stream.bucket, |_| {});
        assert_eq!(stream.open(), Ok(()), "{fault:?} at call {call}: {files:?}");
        stream.bucket.fail(BucketFault::None);
        stream.rig.disk.remove_dir_all(&store_dir().join(".snap-staging/remote")).ok();
        stream.settle();

        let found = stream.replay();
        let kept = (1..=confirmed.last).filter(|number| !confirmed.removing.contains(number));
        assert!(kept.into_iter().all(|number| found.contains(&number)), "call {call}: {found:?}");
        assert!(!confirmed.removed.iter().any(|number| found.contains(number)), "call {call}");
        assert!(!confirmed.is_erased || !stream.shows("<payload 25>"), "call {call}");
        stream.assert_no_garbage();
    }
}

#[test]
fn a_crash_at_some_steps_loses_and_leaves_nothing() {
    sweep(23, Fault::Crash, |_| {});
}

#[test]
#[ignore = "long"]
fn a_crash_or_an_error_at_any_step_loses_and_leaves_nothing() {
    for fault in [Fault::Crash, Fault::Fail, Fault::NoSpace] {
        sweep(1, fault, |_| {});
    }
    sweep(1, Fault::Crash, |rig| rig.has_journal = true);
    sweep(1, Fault::Crash, |rig| {
        rig.config.compression = StoreCompression::S2;
        rig.encryption = Some(EncryptionConfig::new("k", "A", Cipher::Aes));
    });
}
