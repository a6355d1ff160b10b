//! Tests saving and pruning against a model of the Go server and an in-memory repository, with a
//! fault or a concurrent run injected at every access. `tests/jetstream_cluster/backup_tool.rs`
//! uses real servers.

mod faults;

use crate::archive::temporary_file;
use crate::error::{Error, Result};
use crate::join::each_message;
use crate::output::Output;
use crate::point::Point;
use crate::prune::{prune, remove_abandoned};
use crate::repository::envelope::Key;
use crate::repository::names::{Kind, PointName, stream_folder};
use crate::repository::{Repository, Storage};
use crate::save::{Saved, Saver, Snapshot, Source};
use jetstream::backup::EntryWriter;
use jetstream_util::random::Random;
use jetstream_util::time::Timestamp;
use serde_json::{Value, json};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::rc::Rc;
use std::time::Duration;

type Messages = BTreeMap<u64, String>;
/// Runs before an access to the repository, and may fail that access.
type Hook = Box<dyn FnMut() -> Result<()>>;

/// The stream `S`, its repository, and a clock that advances with each snapshot.
#[derive(Default)]
struct State {
    messages: Messages,
    last: u64,
    /// Messages that are removed during a snapshot. Each of the next snapshots omits one of these
    /// messages.
    removed_meanwhile: Vec<u64>,
    /// Consumers that the snapshots omit.
    consumers: BTreeSet<String>,
    seconds: i64,
    /// The stream's contents at each snapshot.
    history: BTreeMap<Timestamp, Messages>,
    objects: BTreeMap<String, Vec<u8>>,
    /// A short listing returns the last name instead of the first.
    lists_backwards: bool,
}

#[derive(Clone, Default)]
struct World(Rc<RefCell<State>>);

impl Source for World {
    fn snapshot(&mut self, _: &str, _: Option<&str>, _: &Output) -> Result<Snapshot> {
        let state = &mut *self.0.borrow_mut();
        state.seconds += 1;
        let time = Timestamp::from_seconds(state.seconds);
        state.history.insert(time, state.messages.clone());
        let first = state.messages.keys().next().copied().unwrap_or(state.last + 1);
        let announced =
            json!({"messages": state.messages.len(), "first_seq": first, "last_seq": state.last});
        if let Some(sequence) = state.removed_meanwhile.pop() {
            state.messages.remove(&sequence);
        }

        let mut writer = EntryWriter::default();
        writer.begin(announced.to_string().as_bytes(), time);
        for (sequence, payload) in &state.messages {
            writer.message(*sequence, Timestamp::from_seconds(1), [b"s", b"", payload.as_bytes()]);
        }
        writer.finish();
        let mut file = temporary_file()?;
        file.write_all(&writer.output).expect("written");
        let config = [("name".to_owned(), json!("S"))].into_iter().collect();
        Ok(Snapshot { config, time, file, bytes: writer.output.len() as u64, consumer_error: None })
    }

    fn consumer_names(&mut self, _: &str) -> Result<BTreeSet<String>> {
        Ok(self.0.borrow().consumers.clone())
    }
}

struct Memory(World, RefCell<Hook>);

impl Memory {
    fn access<T>(&self, work: impl FnOnce(&mut BTreeMap<String, Vec<u8>>) -> T) -> Result<T> {
        self.1.borrow_mut()()?;
        Ok(work(&mut self.0.0.borrow_mut().objects))
    }
}

impl Storage for Memory {
    fn put(&self, object: &str, bytes: &[u8]) -> Result<()> {
        self.access(|objects| assert!(objects.insert(object.into(), bytes.into()).is_none()))
    }

    fn get(&self, object: &str) -> Result<Option<Vec<u8>>> {
        self.access(|objects| objects.get(object).cloned())
    }

    fn delete(&self, object: &str) -> Result<()> {
        self.access(|objects| drop(objects.remove(object)))
    }

    fn contains(&self, object: &str) -> Result<bool> {
        self.access(|objects| objects.contains_key(object))
    }

    fn list(&self, folder: &str) -> Result<Vec<String>> {
        self.access(|objects| {
            let below = objects.keys().filter_map(|it| it.strip_prefix(folder)?.split('/').nth(1));
            BTreeSet::from_iter(below).into_iter().map(str::to_owned).collect()
        })
    }

    fn list_first(&self, folder: &str) -> Result<Vec<String>> {
        let mut names = self.list(folder)?.into_iter();
        let lists_backwards = self.0.0.borrow().lists_backwards;
        Ok(Vec::from_iter(if lists_backwards { names.next_back() } else { names.next() }))
    }

    fn finish_deleting(&self, _: &str) -> Result<()> {
        Ok(())
    }
}

/// Continues any chain.
const INCREMENTAL: Option<Timestamp> = Some(Timestamp::ZERO);
const FULL: Option<Timestamp> = None;

impl World {
    fn with_messages(count: usize) -> World {
        let world = World::default();
        world.publish(count, "a");
        world
    }

    fn publish(&self, count: usize, payload: &str) {
        let state = &mut *self.0.borrow_mut();
        for _ in 0..count {
            state.last += 1;
            state.messages.insert(state.last, format!("{payload}{}", state.last));
        }
    }

    fn repository(&self) -> Repository {
        self.repository_with(None, Box::new(|| Ok(())))
    }

    fn repository_with(&self, key: Option<Key>, hook: Hook) -> Repository {
        Repository::new(Box::new(Memory(self.clone(), RefCell::new(hook))), key)
    }

    /// A repository that calls `hook` with the number of each access.
    fn hooked(&self, hook: impl Fn(usize) -> Result<()> + 'static) -> Repository {
        let mut accesses = 0..;
        self.repository_with(None, Box::new(move || hook(accesses.next().expect("a number"))))
    }

    fn save_to(&self, repository: &Repository, chains_since: Option<Timestamp>) -> Result<Saved> {
        let output = &Output::new(true);
        Saver { repository, output, stream: "S", chains_since }.save(&mut self.clone())
    }

    fn save(&self, chains_since: Option<Timestamp>) -> Saved {
        self.save_to(&self.repository(), chains_since).expect("saved")
    }

    fn prune(&self, repository: &Repository, keep_seconds: u64) -> Result<usize> {
        let now = Timestamp::from_seconds(self.0.borrow().seconds);
        let chains = repository.chains(&stream_folder("S"))?;
        let period_start = now.saturating_sub(Duration::from_secs(keep_seconds));
        let abandoned = remove_abandoned(repository, &chains, now)?;
        Ok(abandoned + prune(repository, "S", &chains, period_start, &Output::new(true))?)
    }

    fn points(&self) -> Vec<PointName> {
        let repository = self.repository();
        let chains = repository.chains(&stream_folder("S")).expect("listed");
        chains.iter().flat_map(|chain| repository.points(chain).expect("listed")).collect()
    }

    /// Checks that every complete point equals the stream at its time. Returns the latest time.
    #[track_caller]
    fn check_points(&self) -> i64 {
        let complete = self.points().into_iter().filter(|name| name.kind == Kind::Complete);
        let checked = complete.map(|name| {
            let restored = restore(&self.repository(), &name).expect("restored");
            assert_eq!(Some(&restored), self.0.borrow().history.get(&name.time), "{name:?}");
            name.time.seconds()
        });
        checked.max().expect("a complete point")
    }
}

fn restore(repository: &Repository, name: &PointName) -> Result<Messages> {
    let mut messages = Messages::new();
    each_message(repository, name, &repository.read_point(name)?, &Output::new(true), &mut |it| {
        messages.insert(it.sequence.get(), String::from_utf8_lossy(&it.payload).into_owned());
        Ok(())
    })?;
    Ok(messages)
}

/// Two chains of two points each, and further messages.
fn two_chains() -> World {
    let world = World::with_messages(2);
    for chains_since in [FULL, INCREMENTAL, FULL, INCREMENTAL] {
        world.save(chains_since);
        world.publish(1, "a");
    }
    world
}

#[test]
fn every_backup_point_matches_the_stream_despite_deletions_and_reused_sequences() {
    for seed in 0..3 {
        let (world, mut random) = (World::default(), Random::new(seed));
        for round in 0..20 {
            let mut below = |limit: u64| random.next() % limit;
            world.publish(below(8) as usize, &format!("r{round}-"));
            let mut state = world.0.borrow_mut();
            let sequence = below(state.last + 1);
            match below(8) {
                0 => state.messages.retain(|kept, _| *kept > sequence),
                1 | 2 => state.messages.retain(|_, _| below(4) > 0),
                3 => {
                    state.messages.retain(|kept, _| *kept <= sequence);
                    state.last = sequence;
                }
                4 => _ = state.messages.insert(sequence.max(1), format!("again{round}")),
                5 => state.removed_meanwhile = vec![sequence],
                _ => {}
            }
            state.last = state.last.max(state.messages.keys().last().copied().unwrap_or(0));
            drop(state);
            assert_eq!(world.save(INCREMENTAL).defect, None);
        }
        world.check_points();
    }
}

#[test]
fn an_incremental_backup_writes_only_new_messages() {
    let world = World::with_messages(100);
    world.save(INCREMENTAL);
    let objects = world.0.borrow().objects.len();
    assert!(world.save(INCREMENTAL).is_unchanged);
    assert_eq!(world.0.borrow().objects.len(), objects);

    world.publish(1, "b");
    let saved = world.save(INCREMENTAL);
    assert!(!saved.begins_chain);
    assert!(world.0.borrow().objects.len() <= objects + 4);
    assert!(world.repository().read_point(&saved.name).expect("read").parts.len() < 8);
}

#[test]
fn a_snapshot_that_omits_messages_is_retried_and_then_marked_incomplete() {
    let world = World::with_messages(70);
    world.0.borrow_mut().removed_meanwhile = vec![3, 5];
    let saved = world.save(INCREMENTAL);
    assert_eq!((saved.name.kind, saved.name.messages), (Kind::Complete, 68));

    // The omitted messages are newer than the last point.
    world.publish(70, "b");
    world.0.borrow_mut().removed_meanwhile = (100..130).collect();
    let saved = world.save(INCREMENTAL);
    assert_eq!(saved.name.kind, Kind::Incomplete);
    assert!(saved.defect.expect("a defect").contains("118 of 119 messages"));
    assert_eq!(restore(&world.repository(), &saved.name).expect("restored").len(), 118);
    assert!(world.check_points() < saved.name.time.seconds());
}

#[test]
fn a_backup_is_complete_if_messages_removed_during_it_are_in_an_earlier_backup_point() {
    let world = World::with_messages(50);
    world.0.borrow_mut().removed_meanwhile = (1..40).rev().collect();
    assert_eq!(world.save(INCREMENTAL).name.kind, Kind::Complete);
    world.publish(2, "b");
    assert_eq!(world.save(INCREMENTAL).name.kind, Kind::Complete);
    assert_eq!(world.check_points(), 22);
}

#[test]
fn a_snapshot_that_omits_a_consumer_is_incomplete() {
    let world = World::with_messages(1);
    world.0.borrow_mut().consumers.insert("worker".into());
    assert!(world.save(INCREMENTAL).defect.expect("a defect").contains("consumer worker"));
}

#[test]
#[ignore = "long"]
fn a_backup_killed_at_any_storage_access_corrupts_no_backup_point() {
    for chains_since in [INCREMENTAL, FULL] {
        for end in 0.. {
            let world = two_chains();
            let killed = || Error::Storage("killed".into());
            let failing = world.hooked(move |n| if n < end { Ok(()) } else { Err(killed()) });
            let done = world.save_to(&failing, chains_since).and_then(|_| world.prune(&failing, 0));
            assert!(world.check_points() >= 4);

            let next = world.save(INCREMENTAL);
            world.prune(&world.repository(), 0).expect("pruned");
            assert_eq!(world.check_points(), next.name.time.seconds());
            if done.is_ok() {
                assert!(end > 20);
                break;
            }
        }
    }
}

#[test]
#[ignore = "long"]
fn a_concurrent_backup_at_any_storage_access_corrupts_no_backup_point() {
    for (first, second) in
        [INCREMENTAL, FULL].into_iter().flat_map(|it| [(it, INCREMENTAL), (it, FULL)])
    {
        for at in 0..70 {
            let world = two_chains();
            let other = world.clone();
            let interrupted = world.hooked(move |n| {
                if n == at {
                    other.publish(1, "b");
                    other.save(second);
                    other.prune(&other.repository(), 0).expect("pruned");
                    other.publish(1, "c");
                }
                Ok(())
            });
            let _ = world.save_to(&interrupted, first).and_then(|_| world.prune(&interrupted, 0));
            assert!(world.check_points() >= 5);
        }
    }
}

#[test]
fn a_backup_point_added_during_pruning_keeps_its_segments() {
    for at in 0..30 {
        let world = World::with_messages(2);
        let old = world.save(FULL).name;
        world.save(FULL);
        let point = world.repository().read_point(&old).expect("read");

        // Simulate a slow `save` that has read `old` as its base, and writes its new point at
        // access number `at` of the pruning run.
        let other = world.clone();
        let pruning = world.hooked(move |n| {
            if n == at {
                let repository = other.repository();
                let time = other.clone().snapshot("S", None, &Output::new(true))?.time;
                let name = PointName::new(&old.chain, time, 2, Kind::Complete)?;
                repository.write(&name.object, &point.encode().expect("encoded"))?;
                if !repository.storage.contains(&old.object)? {
                    repository.storage.delete(&name.object)?;
                }
            }
            Ok(())
        });
        world.prune(&pruning, 0).expect("pruned");
        world.check_points();
    }
}

#[test]
fn a_backup_writes_a_new_point_if_the_newest_point_belongs_to_an_older_chain() {
    for kind in Kind::ALL {
        let world = World::with_messages(2);
        let old = world.save(FULL).name;
        let new = world.save(FULL).name;

        // A concurrent run has continued the old chain, which may be damaged.
        let time = new.time.saturating_add(Duration::from_millis(1));
        let late = PointName::new(&old.chain, time, 2, kind).expect("a name");
        world.repository().write(&late.object, b"").expect("written");

        let saved = world.save(INCREMENTAL);
        assert_eq!(world.points().into_iter().max_by_key(|it| it.time), Some(saved.name));
        assert!(!saved.begins_chain && world.save(INCREMENTAL).is_unchanged);
    }
}

#[test]
fn pruning_deletes_only_its_own_objects() {
    let world = World::with_messages(2);
    let old = world.save(FULL).name.chain;
    world.save(FULL);
    let foreign = [old.part("notes.txt"), format!("{}/@eaDir", old.points_folder())];
    for name in foreign.iter().cloned().chain([old.part(".tmpAbC123")]) {
        world.0.borrow_mut().objects.insert(name, Vec::new());
    }
    assert_eq!(world.prune(&world.repository(), 0).expect("pruned"), 1);
    let state = world.0.borrow();
    assert!(state.objects.keys().filter(|name| name.starts_with(&old.folder)).eq(&foreign));
}

#[test]
fn pruning_keeps_the_chains_needed_to_restore_within_the_retention_period() {
    let seconds =
        |world: &World| world.points().iter().map(|it| it.time.seconds()).collect::<Vec<_>>();
    for (keep, left) in [(9, &[4, 3, 2, 1][..]), (2, &[4, 3, 2, 1]), (1, &[4, 3]), (0, &[4, 3])] {
        let world = two_chains();
        world.prune(&world.repository(), keep).expect("pruned");
        assert_eq!(seconds(&world), left, "{keep}");
        let chains = world.repository().chains(&stream_folder("S")).expect("listed");
        assert_eq!(chains.len(), left.len() / 2);
    }
}

#[test]
fn a_chain_without_points_is_removed_only_after_a_day() {
    let world = World::with_messages(2);
    let upload = world.save(FULL).name;
    world.save(FULL);
    world.0.borrow_mut().objects.remove(&upload.object);
    for (seconds, chains) in [(80_000, 2), (90_000, 1)] {
        world.0.borrow_mut().seconds = seconds;
        let repository = world.repository();
        // No point is old enough to be the anchor.
        world.prune(&repository, 30 * 86_400).expect("pruned");
        assert_eq!(repository.take_traffic(), (0, 0));
        assert_eq!(repository.chains(&stream_folder("S")).expect("listed").len(), chains);
    }
}

#[test]
fn pruning_keeps_the_last_good_point() {
    let world = World::with_messages(2);
    world.save(FULL);
    world.0.borrow_mut().consumers.insert("omitted".into());
    assert_eq!(world.save(FULL).name.kind, Kind::Incomplete);
    assert_eq!(world.prune(&world.repository(), 0).expect("pruned"), 0);

    world.0.borrow_mut().consumers.clear();
    let data = world.save(FULL).name.chain.data_folder();
    world.0.borrow_mut().objects.retain(|name, _| !name.starts_with(&data));
    assert!(matches!(world.prune(&world.repository(), 0), Err(Error::Damaged { .. })));
    assert_eq!(world.points().last().expect("a point").time.seconds(), 1);
}

#[test]
fn a_restore_error_names_the_corrupt_missing_or_swapped_object() {
    for secret in [None, Some([7; 32])] {
        let world = World::with_messages(14);
        let key = secret.and_then(|secret| Key::derive(&secret));
        let repository = world.repository_with(key, Box::new(|| Ok(())));
        let point = world.save_to(&repository, FULL).expect("saved").name;
        let objects = world.0.borrow().objects.clone();
        assert!(objects.len() > 8);

        let is_read =
            |name: &str| !name.ends_with("fingerprints") && name != point.chain.start_marker();
        for (name, bytes) in objects.iter().filter(|(name, _)| is_read(name)) {
            let mut flipped = bytes.clone();
            flipped[bytes.len() - 40] ^= 1;
            let other = objects.values().find(|other| *other != bytes).cloned();
            for damaged in
                [None, Some(flipped), Some(bytes[..20].to_vec()), Some(Vec::new()), other]
            {
                let mut changed = objects.clone();
                changed.remove(name);
                changed.extend(damaged.map(|bytes| (name.clone(), bytes)));
                world.0.borrow_mut().objects = changed;
                let error = restore(&repository, &point).expect_err("damaged").to_string();
                assert!(error.starts_with(&format!("object {name}: it is ")), "{error}");
            }
        }
    }
}

#[test]
fn a_backup_starts_a_new_chain_after_corruption_but_fails_with_a_wrong_key() {
    let world = World::with_messages(3);
    for suffix in ["complete", "fingerprints"] {
        world.save(INCREMENTAL);
        let mut state = world.0.borrow_mut();
        state
            .objects
            .iter_mut()
            .filter(|(name, _)| name.ends_with(suffix))
            .for_each(|(_, it)| it.clear());
        drop(state);
        assert!(world.save(INCREMENTAL).begins_chain, "{suffix}");
    }

    let with_key = |byte| world.repository_with(Key::derive(&[byte; 32]), Box::new(|| Ok(())));
    let error =
        |repository| world.save_to(&repository, INCREMENTAL).expect_err("refused").to_string();
    assert!(error(with_key(1)).ends_with("it is not encrypted, but --key-file is given"));
    world.save_to(&with_key(1), FULL).expect("saved");
    assert!(error(with_key(2)).ends_with("it is encrypted with another key"));
    assert!(error(world.repository()).ends_with("it is encrypted: use --key-file"));
}

#[test]
fn a_forged_backup_point_is_refused_with_its_object_name() {
    let world = World::with_messages(3);
    let (saved, repository) = (world.save(FULL).name, world.repository());
    let genuine = serde_json::to_value(repository.read_point(&saved).expect("read")).expect("JSON");
    let forgeries: [(&str, Value); 10] = [
        ("/config/name", json!("../S")),
        ("/config/name", json!("OTHER")),
        ("/state/last_seq", json!(2)),
        ("/state/first_seq", json!("1")),
        ("/consumers", json!({"c": "{}"})),
        ("/parts", json!([])),
        ("/parts/0/id", json!("../../../../../etc/passwd")),
        ("/parts/0/last", json!(u64::MAX)),
        ("/parts/0/level", json!(255)),
        ("/defect", json!("hidden")),
    ];
    for (field, value) in forgeries {
        let mut forged = genuine.clone();
        *forged.pointer_mut(field).expect("a field") = value;
        let forged: Point = serde_json::from_value(forged).expect("a point");
        let name = PointName::new(&saved.chain, saved.time, 3, Kind::Complete).expect("a name");
        repository.write(&name.object, &forged.encode().expect("encoded")).expect("written");
        let error = restore(&repository, &name).expect_err(field).to_string();
        assert!(error.contains(&name.object), "{error}");
    }
}
