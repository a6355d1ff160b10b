//! Repositories that list in another order, failed first copies, damaged envelopes, and typos.

use super::*;
use jetstream_store::file::compression::StreamEncoder;

impl World {
    /// A first copy that fails after this many accesses. Returns whether it has failed.
    fn fail_after(&self, accesses: usize) -> bool {
        let killed = || Error::Storage("killed".into());
        let failing = self.hooked(move |n| if n < accesses { Ok(()) } else { Err(killed()) });
        self.save_to(&failing, INCREMENTAL).is_err()
    }

    fn segments(&self) -> usize {
        self.0.borrow().objects.keys().filter(|name| name.ends_with(".fingerprints")).count()
    }

    fn change(&self, object: &str, change: impl FnOnce(&mut Vec<u8>)) {
        change(self.0.borrow_mut().objects.get_mut(object).expect("an object"));
    }
}

#[test]
fn a_wrong_short_listing_fails_the_save_and_does_not_mislead_a_restore() {
    let world = World::with_messages(1);
    world.0.borrow_mut().lists_backwards = true;
    world.save(INCREMENTAL);
    world.publish(1, "b");
    let repository = world.repository();
    let error = world.save_to(&repository, INCREMENTAL).expect_err("refused").to_string();
    assert!(error.contains("does not list it as the newest"), "{error}");

    let chains = repository.chains(&stream_folder("S")).expect("listed");
    let last = repository.last_point(&chains, None, &Kind::ALL).expect("listed");
    assert_eq!(last.expect("a point").messages, 2);
    assert_eq!(world.save(FULL).name.messages, 2);
}

#[test]
fn an_idle_run_reads_only_the_two_newest_chains() {
    let world = World::with_messages(1);
    (0..6).for_each(|_| _ = world.save(FULL));
    // Three listings, the base, and its fingerprints.
    let limited = world.hooked(|n| if n < 5 { Ok(()) } else { Err(Error::Storage("more".into())) });
    assert!(world.save_to(&limited, INCREMENTAL).expect("saved").is_unchanged);
}

#[test]
fn a_first_copy_that_fails_at_any_access_is_resumed() {
    let whole = World::with_messages(12);
    whole.save(INCREMENTAL);
    assert!(whole.segments() > 3);
    for accesses in 0.. {
        let world = World::with_messages(12);
        if !world.fail_after(accesses) {
            break;
        }
        world.save(INCREMENTAL);
        world.check_points();
        assert_eq!(world.segments(), whole.segments(), "{accesses}");
    }
}

#[test]
fn a_resumed_copy_takes_only_segments_that_match_the_stream() {
    let changes: [fn(&mut State); 5] = [
        |state| state.messages.retain(|sequence, _| *sequence > 4),
        |state| _ = state.messages.insert(1, "other".into()),
        |state| _ = state.messages.insert(5, "other".into()),
        |state| _ = state.messages.insert(3, "restored".into()),
        |state| {
            state.last = 4;
            state.messages.retain(|sequence, _| *sequence <= 4);
        },
    ];
    for change in changes {
        let world = World::with_messages(20);
        world.0.borrow_mut().messages.remove(&3);
        assert!(world.fail_after(14) && world.segments() > 2);
        change(&mut world.0.borrow_mut());
        world.save(INCREMENTAL);
        world.publish(1, "b");
        assert!(!world.save(INCREMENTAL).begins_chain);
        world.check_points();
    }
}

#[test]
fn a_copy_that_is_pruned_as_abandoned_at_any_access_leaves_no_broken_point() {
    for (is_resumed, at) in [false, true].into_iter().flat_map(|it| (0..30).map(move |at| (it, at)))
    {
        let world = World::with_messages(6);
        assert!(!is_resumed || world.fail_after(5));
        let other = world.clone();
        let slow = world.hooked(move |n| {
            if n == at {
                other.0.borrow_mut().seconds += 90_000;
                other.prune(&other.repository(), 0)?;
            }
            Ok(())
        });
        let _ = world.save_to(&slow, INCREMENTAL);
        world.save(FULL);
        world.check_points();
    }
}

#[test]
fn one_flipped_bit_in_the_head_of_the_latest_point_begins_a_new_chain() {
    for secret in [None, Some([7; 32])] {
        let world = World::with_messages(1);
        let key = secret.and_then(|secret| Key::derive(&secret));
        let repository = world.repository_with(key, Box::new(|| Ok(())));
        let point = world.save_to(&repository, FULL).expect("saved").name;
        let objects = world.0.borrow().objects.clone();
        // The version, the mode, and the ends of the key id.
        for (at, bit) in [7, 8, 9, 16].into_iter().flat_map(|at| (0..8).map(move |bit| (at, bit))) {
            world.0.borrow_mut().objects = objects.clone();
            world.change(&point.object, |bytes| bytes[at] ^= 1 << bit);
            assert!(world.save_to(&repository, INCREMENTAL).expect("saved").begins_chain);
            assert_eq!(world.prune(&repository, 0).expect("pruned"), 1);
        }
    }
}

#[test]
fn a_chain_of_a_later_format_is_neither_continued_nor_pruned() {
    let later_formats: [fn(&mut Vec<u8>); 2] =
        [|bytes| bytes[7] = b'2', |bytes| *bytes = b"NATSBKP3p, and another checksum".repeat(3)];
    for later_format in later_formats {
        let world = World::with_messages(2);
        let point = world.save(FULL).name;
        world.change(&point.object, later_format);
        let objects = world.0.borrow().objects.clone();
        let error = world.save_to(&world.repository(), INCREMENTAL).expect_err("refused");
        assert!(error.to_string().ends_with("it has an unknown version"), "{error}");

        world.save(FULL);
        world.0.borrow_mut().seconds += 90_000;
        assert_eq!(world.prune(&world.repository(), 0).expect("pruned"), 0);
        assert!(objects.iter().all(|(name, it)| world.0.borrow().objects.get(name) == Some(it)));

        // A later format may also name its points in another way.
        let bytes = world.0.borrow_mut().objects.remove(&point.object).expect("an object");
        world
            .0
            .borrow_mut()
            .objects
            .insert(format!("{}/latest", point.chain.points_folder()), bytes);
        assert_eq!(world.prune(&world.repository(), 0).expect("pruned"), 0);
    }
}

#[test]
fn a_mistyped_url_is_not_taken_for_a_directory() {
    let open = |location| Repository::open(location, None, Duration::MAX).map(drop);
    for typo in [
        "s3:/bucket/shop",
        "s3:bucket",
        "S3:\\bucket",
        "s3//bucket",
        "s3;//b",
        " s3:/b",
        "gs:/b",
        "S3://b",
    ] {
        assert!(
            open(typo).is_err_and(|it| it.to_string().contains("s3://BUCKET/PREFIX")),
            "{typo}"
        );
    }
    for directory in ["./s3:/bucket/shop", "s3/shop", "s3", "/mnt/s3:/shop", "at-12:30/shop"] {
        assert!(open(directory).is_ok(), "{directory}");
    }
}

#[test]
#[ignore = "long"]
fn a_small_point_with_millions_of_values_is_refused_before_it_is_parsed() {
    let json = format!(r#"{{"config":{{"a":[{}0]}}}}"#, r#"{"":0},"#.repeat(1_000_000));
    let (mut encoder, mut object) = (StreamEncoder::default(), Vec::new());
    encoder.write(json.as_bytes(), &mut object);
    encoder.finish(&mut object);
    let heap = allocation_counter::measure(|| {
        let error = Point::decode(&object).expect_err("refused");
        assert_eq!(error.to_string(), "it has too many values");
    });
    assert!(heap.bytes_max < 4 * json.len() as u64, "{heap:?}");
}
