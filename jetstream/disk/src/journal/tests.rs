//! Tests the journal with a small test store, which uses every kind of record and every call that
//! conflicts with a record.

mod errors;

use std::collections::BTreeMap;
use std::sync::Arc;

use super::directory::OLD_WITNESS;
use super::*;
use crate::{Disk, DiskJob, Durability, Fault, SCRATCH_DIR, SimDisk, hide_dir, write_new};
use jetstream_util::random::Random;

const ROOT: &str = "/js";

/// The files of one directory of the store, by their paths in it.
type Files = BTreeMap<String, Vec<u8>>;

struct Store {
    sim: SimDisk,
    disk: SharedDisk,
}

fn dir(name: &str) -> PathBuf {
    Path::new(ROOT).join("streams").join(name)
}

fn run(job: &DiskJob) -> io::Result<()> {
    job.run().map_err(|failure| failure.error())
}

impl Store {
    fn new(seed: u64) -> Store {
        let sim = SimDisk::new(seed);
        sim.create_dir_all(&dir("")).expect("made");
        sim.sync_all();
        Store::recover(&sim).expect("an empty store").0
    }

    fn recover(sim: &SimDisk) -> io::Result<(Store, ReplayReport)> {
        Store::recover_on(sim, Arc::new(sim.clone()))
    }

    /// Recovers a store that reaches `sim` through `below`.
    fn recover_on(sim: &SimDisk, below: SharedDisk) -> io::Result<(Store, ReplayReport)> {
        let disk = JournaledDisk::new(below, ROOT.into());
        let store = Store { sim: sim.clone(), disk: Arc::new(disk) };
        let replayed = store.journal().recover(|| Ok(()))?;
        store.journal().open();
        Ok((store, replayed))
    }

    fn after_power_loss(&self) -> (Store, ReplayReport) {
        self.sim.power_loss();
        Store::recover(&self.sim).expect("recovered")
    }

    fn journal(&self) -> &Journal {
        self.disk.journal().expect("it has one")
    }

    fn syncs(&self) -> u64 {
        self.sim.sync_counts().files + self.sim.sync_counts().directories
    }

    fn create(&self, name: &str, meta: &[u8]) -> io::Result<DiskJob> {
        ["msgs", "obs"].iter().try_for_each(|it| self.disk.create_dir_all(&dir(name).join(it)))?;
        write_new(&*self.disk, &dir(name).join("meta"), meta)?;
        let mut job = DiskJob::default();
        job.creates(dir(name));
        job.sync_named(self.disk.clone(), dir(name).join("meta"));
        job.sync_dir(self.disk.clone(), dir(name));
        job.sync_dir(self.disk.clone(), dir(name).with_file_name(""));
        Ok(job)
    }

    fn append(&self, path: &Path, bytes: &[u8]) -> io::Result<DiskJob> {
        let is_new = !self.disk.try_exists(path)?;
        let file = self.disk.open(path, OpenMode::Create)?;
        let (len, mut job) = (file.len()?, DiskJob::default());
        file.write_at(bytes, len)?;
        let range = len..len + bytes.len() as u64;
        job.sync_written(self.disk.clone(), path.into(), Some(file.into()), range);
        if is_new {
            job.sync_added(self.disk.clone(), path.with_file_name(""), vec![path.into()]);
        }
        Ok(job)
    }

    fn replace(&self, name: &str, content: &[u8]) -> DiskJob {
        let mut job = DiskJob::default();
        let files = vec![(dir(name).join("state"), content.to_vec())];
        job.replace_together(self.disk.clone(), dir(name), files);
        job
    }

    /// Stages two related files of `S`, and returns the job that renames them.
    fn replace_pair(&self, content: &[u8]) -> DiskJob {
        let files = ["meta", "state"].map(|name| (dir("S").join(name), content.to_vec()));
        crate::stage_together(&*self.disk, &files).expect("written");
        let (mut job, paths) = (DiskJob::default(), files.map(|(path, _)| path));
        job.journal_staged();
        job.name_together(self.disk.clone(), dir("S"), paths.into());
        job
    }

    fn files(&self, name: &str) -> Files {
        let mut files = Files::new();
        for prefix in ["", "msgs/", "obs/c/"] {
            let entries = self.sim.list(&dir(name).join(prefix)).unwrap_or_default();
            for entry in entries.iter().filter(|it| !it.is_dir && !it.name.ends_with(".tmp")) {
                let path = format!("{prefix}{}", entry.name);
                files.insert(path.clone(), self.sim.read(&dir(name).join(path)).expect("listed"));
            }
        }
        files
    }

    /// A store with a directory `S`, whose first block and state are durable in their own files.
    fn with_old_files() -> (Store, PathBuf) {
        let (store, block) = (Store::new(1), dir("S").join("msgs/1"));
        run(&store.create("S", b"meta").expect("made")).expect("synced");
        run(&store.append(&block, b"the first message").expect("written")).expect("synced");
        run(&store.replace("S", b"old")).expect("synced");
        store.journal().checkpoint().expect("synced");
        (store, block)
    }
}

/// Makes one durable change to a directory. `files` is first set to the expected result.
fn change(store: &Store, name: &str, files: &mut Files, random: &mut Random) -> io::Result<()> {
    let (disk, kind) = (&store.disk, random.below(20));
    let len = if random.below(12) == 0 { MAX_JOB_BYTES + 1 } else { 1 + random.below(40) };
    let mut bytes = vec![1 + random.below(250) as u8; len as usize];
    let block = format!("msgs/{}", random.below(3));
    let (path, msgs) = (dir(name).join(&block), dir(name).join("msgs"));
    if !files.contains_key("meta") || kind < 2 {
        // The checks use this file to distinguish a successor from its predecessor.
        if files.get("meta") == Some(&bytes) {
            bytes.fill(u8::MAX);
        }
        *files = if kind == 0 { Files::new() } else { [("meta".into(), bytes.clone())].into() };
        let exists = disk.try_exists(&dir(name))?;
        let removal = exists.then(|| hide_dir(disk, &dir(name), name.as_ref())).transpose()?;
        // Create the new directory of the same name before the removal of the old directory has
        // run.
        if kind > 0 {
            run(&store.create(name, &bytes)?)?;
        }
        return removal.map_or(Ok(()), |removal| run(&removal));
    }
    let has_nested = files.contains_key("obs/c/meta");
    match (kind, files.get_mut(&block)) {
        (2, _) => store.journal().checkpoint_with(random.below(12) as usize).map(drop),
        (3, Some(content)) => {
            content.clone_from(&bytes);
            disk.write_atomic(&path, &bytes, Durability::Synced)
        }
        (4, Some(content)) => {
            content.truncate(content.len() / 2);
            let file = disk.open(&path, OpenMode::ReadWrite)?;
            file.set_len(content.len() as u64).and_then(|()| file.sync_data())
        }
        (5, Some(content)) if !content.is_empty() => {
            content[0] = bytes[0];
            let file = disk.open(&path, OpenMode::ReadWrite)?;
            file.write_at(&bytes[..1], 0).and_then(|()| file.sync_data())
        }
        (6, Some(_)) => {
            files.remove(&block);
            disk.remove_file(&path).and_then(|()| disk.sync_dir(&msgs))
        }
        // Create or remove a nested directory, which is a separate creation.
        (7, _) if has_nested => {
            files.remove("obs/c/meta");
            let nested = dir(name).join("obs/c");
            run(&hide_dir(disk, &nested, "c".as_ref())?)
        }
        (7 | 8, _) if !has_nested => {
            files.insert("obs/c/meta".into(), bytes.clone());
            run(&store.create(&format!("{name}/obs/c"), &bytes)?)
        }
        (7..=11, _) => {
            files.insert("state".into(), bytes.clone());
            run(&store.replace(name, &bytes))
        }
        _ => {
            files.entry(block).or_default().extend(&bytes);
            run(&store.append(&path, &bytes)?)
        }
    }
}

/// Returns whether an interrupted change from `before` to `after` may have left `found`.
fn is_between(found: &Files, before: &Files, after: &Files) -> bool {
    let is_part = |found: Option<&Vec<u8>>, old: Option<&Vec<u8>>, new: Option<&Vec<u8>>| {
        let (old, new) = (old.map_or(&[][..], |it| it), new.map_or(&[][..], |it| it));
        found.is_some_and(|found| found.starts_with(old) && new.starts_with(found))
    };
    if after.get("meta") != before.get("meta") {
        // Either the whole old directory remains, or none of it.
        let is_new = |(path, content)| is_part(Some(content), None, after.get::<String>(path));
        return found == before || found.iter().all(is_new);
    }
    found.keys().chain(before.keys()).all(|path| {
        let [found, old, new] = [found, before, after].map(|files| files.get(path));
        found == old || found == new || (path != "state" && is_part(found, old, new))
    })
}

/// Set `SEEDS=0..10000` to run more seeds.
#[test]
fn every_durable_change_survives_a_crash_at_any_call_including_checkpoint_and_replay() {
    let seeds = jetstream_util::seeds::chosen((0..150).chain([6_201_801]));
    let mut restored = 0;
    for &seed in &seeds {
        let (mut store, mut random) = (Store::new(seed), Random::new(seed));
        let (sim, names) = (store.sim.clone(), ["A", "B"]);
        let mut model = [Files::new(), Files::new()];
        for crash in 0..6 {
            sim.set_fault(sim.calls() + random.below(150), Fault::Crash);
            let (at, before) = loop {
                let at = random.below(2) as usize;
                let before = model[at].clone();
                if change(&store, names[at], &mut model[at], &mut random).is_err() {
                    break (at, before);
                }
            };
            let replayed;
            (store, replayed) = loop {
                if random.below(4) == 0 {
                    sim.kill_process()
                } else {
                    sim.power_loss()
                }
                sim.set_fault(sim.calls() + random.below(40), Fault::Crash);
                match Store::recover(&sim) {
                    Ok(recovered) if !sim.is_crashed() => break recovered,
                    _ => {}
                }
            };
            let context = format!("seed {seed}, crash {crash}");
            assert!(!replayed.is_damaged && !replayed.was_stale, "{context}");
            restored += replayed.restored;
            assert!(store.files(names[1 - at]) == model[1 - at], "{context}");
            let found = store.files(names[at]);
            let lens = |files: &Files| {
                format!(
                    "{:?}",
                    files.iter().map(|(path, it)| (path, it.first(), it.len())).collect::<Vec<_>>()
                )
            };
            let states = [&before, &found, &model[at]].map(lens);
            assert!(is_between(&found, &before, &model[at]), "{context}: {states:#?}");
            // If a creation was interrupted, remove its remains, so that the creation can be
            // repeated.
            let is_whole = found == before || model[at].get("meta") == before.get("meta");
            if !is_whole {
                sim.clear_faults();
                _ = sim.remove_dir_all(&dir(names[at]));
                sim.sync_all();
            }
            model[at] = store.files(names[at]);
        }
    }
    assert!(restored > seeds.len(), "the journal was needed for only {restored} files");
}

#[test]
#[ignore = "long"]
fn concurrent_commits_and_checkpoints_lose_nothing_in_a_power_loss() {
    for seed in 0..10 {
        let store = Store::new(seed);
        let work = |(number, name): (u64, &'static str)| {
            let (mut files, mut random) = (Files::new(), Random::new(seed * 4 + number));
            (0..60).for_each(|_| change(&store, name, &mut files, &mut random).expect("changed"));
            (name, files)
        };
        let expected: Vec<_> = std::thread::scope(|scope| {
            let threads = (0..).zip(["A", "B", "C", "D"]).map(|it| scope.spawn(move || work(it)));
            threads.collect::<Vec<_>>().into_iter().map(|it| it.join().expect("no panic")).collect()
        });
        let (store, _) = store.after_power_loss();
        expected.iter().for_each(|(name, files)| assert!(store.files(name) == *files, "{seed}"));
    }
}

#[test]
fn creations_appends_and_replacements_share_one_sync() {
    let (store, block) = Store::with_old_files();
    let mut jobs =
        vec![store.append(&block, b"more").expect("written"), store.replace("S", b"new")];
    jobs.extend(["T", "U"].map(|name| store.create(name, b"meta").expect("made")));
    jobs.push(store.append(&block.with_file_name("2"), b"next").expect("written"));
    assert!(jobs.iter().all(DiskJob::shares_syncs));
    let (syncs, files) = (store.syncs(), |store: &Store| ["S", "T", "U"].map(|it| store.files(it)));
    DiskJob::run_together(&jobs.iter().collect::<Vec<_>>());
    assert_eq!(store.syncs(), syncs + 1);
    let expected = files(&store);
    assert_eq!(files(&store.after_power_loss().0), expected);
}

#[test]
fn staged_files_take_one_sync_even_if_the_rest_of_their_job_is_too_large_for_the_journal() {
    let (store, block) = Store::with_old_files();
    let (mut job, len) = (store.replace_pair(b"new"), 2 * MAX_JOB_BYTES);
    let file = store.disk.open(&block, OpenMode::ReadWrite).expect("a block");
    let end = file.len().expect("a length");
    file.write_at(&vec![1; len as usize], end).expect("written");
    job.sync_written(store.disk.clone(), block, None, end..end + len);
    assert!(!job.shares_syncs());

    let syncs = store.syncs();
    run(&job).expect("synced");
    assert_eq!(store.syncs(), syncs + 2);
    let expected = store.files("S");
    assert!(expected["meta"] == b"new" && store.after_power_loss().0.files("S") == expected);
}

#[test]
fn staged_files_are_put_in_place_after_a_lack_of_space_at_any_call() {
    for call in 0.. {
        let (store, _) = Store::with_old_files();
        let job = store.replace_pair(b"new");
        let fails_at = store.sim.calls() + call;
        store.sim.set_fault(fails_at, Fault::NoSpace);
        assert_eq!(job.run(), Ok(()), "call {call}");
        if store.sim.calls() <= fails_at {
            break;
        }
        let files = store.after_power_loss().0.files("S");
        assert_eq!([&files["meta"], &files["state"]], [b"new"; 2], "call {call}");
    }
}

/// The journal must not take over the second rename alone, because the first is not durable yet.
#[test]
fn a_job_that_resumes_between_two_renames_makes_both_durable() {
    for (seed, call) in (0..8).flat_map(|seed| (0..8).map(move |call| (seed, call))) {
        let sim = Store::with_old_files().0.sim.fork(seed);
        let (store, _) = Store::recover(&sim).expect("recovered");
        store.journal().close().expect("synced");
        let job = store.replace_pair(b"new");
        sim.set_fault(sim.calls() + call, Fault::NoSpace);
        if job.run().is_err_and(|failure| failure.can_be_repeated) {
            store.journal().open();
            job.try_again();
            run(&job).expect("resumed");
            let files = store.after_power_loss().0.files("S");
            assert_eq!([&files["meta"], &files["state"]], [b"new"; 2], "seed {seed}, call {call}");
        }
    }
}

/// Regression test: deleting one of 200 new consumers synced all of them, and took seconds.
#[test]
fn cost_of_a_directory_sync_does_not_grow_with_its_journaled_entries() {
    let [few, many] = [2, 50].map(|count| {
        let (store, name) = (Store::new(1), |number| format!("S/obs/c{number}"));
        for name in std::iter::once("S".to_owned()).chain((0..count).map(name)) {
            run(&store.create(&name, b"meta").expect("made")).expect("synced");
        }
        let before = store.syncs();
        store.disk.remove_dir_all(&dir(&name(0))).expect("there");
        store.disk.sync_dir(&dir("S/obs")).expect("synced");
        let (syncs, (store, _)) = (store.syncs() - before, store.after_power_loss());
        assert!(store.files(&name(0)).is_empty());
        (1..count).for_each(|number| assert_eq!(store.files(&name(number))["meta"], b"meta"));
        syncs
    });
    assert_eq!(few, many);
}

#[test]
fn large_append_is_journaled_only_if_it_shares_a_sync_with_another_job() {
    for is_alone in [true, false] {
        let (store, block) = Store::with_old_files();
        let mut jobs = vec![store.append(&block, &[1; 40_000]).expect("written")];
        if !is_alone {
            jobs.push(store.replace("S", b"new"));
        }

        let syncs = store.syncs();
        DiskJob::run_together(&Vec::from_iter(&jobs));
        assert_eq!(store.syncs(), syncs + 1);
        assert_eq!(store.journal().writer.len() == Some(0), is_alone);

        let expected = store.files("S");
        assert_eq!(store.after_power_loss().0.files("S"), expected);
    }
}

#[test]
fn a_large_write_goes_only_to_its_own_file() {
    let (store, block) = Store::with_old_files();
    let (job, syncs) = (store.append(&block, &[1; 1 << 20]).expect("written"), store.syncs());
    assert!(!job.shares_syncs());
    run(&job).expect("synced");
    assert_eq!((store.syncs(), store.journal().writer.len()), (syncs + 1, Some(0)));
}

#[test]
fn on_a_full_disk_a_job_syncs_its_own_file_until_the_journal_has_space_again() {
    let (store, block) = Store::with_old_files();
    let job = store.append(&block, b", kept").expect("written");
    store.sim.fill_up();
    run(&job).expect("synced");
    assert_eq!(store.journal().checkpoint_need().0, CheckpointNeed::Now);
    store.sim.set_capacity(None);
    store.journal().checkpoint().expect("synced");
    run(&store.append(&block, b", too").expect("written")).expect("synced");
    assert!(store.journal().writer.len() > Some(0));
    assert_eq!(store.after_power_loss().0.files("S")["msgs/1"], b"the first message, kept, too");
}

/// Regression test: a standalone Go server mistook `.journal` for an account, and never became
/// healthy.
#[test]
fn a_journal_at_the_legacy_path_is_always_removed_but_not_replayed_if_go_has_run_since() {
    for has_go_run in [false, true] {
        let ((store, block), root) = (Store::with_old_files(), Path::new(ROOT));
        run(&store.append(&block, b", kept").expect("written")).expect("synced");
        store.sim.open(&block, OpenMode::ReadWrite).and_then(|it| it.set_len(17)).expect("cut");
        store.sim.rename(&root.join(JOURNAL_DIR), &root.join(OLD_JOURNAL_DIR)).expect("there");
        if !has_go_run {
            write_new(&store.sim, &root.join(OLD_WITNESS), b"").expect("written");
        }

        for crash in 0..20 {
            let sim = store.sim.fork(crash);
            sim.set_fault(crash, Fault::Crash);
            if let Ok((_, replayed)) = Store::recover(&sim) {
                assert_eq!(replayed.was_stale, has_go_run);
            }
            sim.power_loss();
            let (store, _) = Store::recover(&sim).expect("recovered");
            assert_eq!(store.files("S")["msgs/1"].ends_with(b"kept"), !has_go_run);
            let names = sim.list(root).expect("there").into_iter().map(|entry| entry.name);
            assert_eq!(names.collect::<Vec<_>>(), [SCRATCH_DIR, "streams"]);
        }
    }
}

#[test]
fn journal_is_not_replayed_over_files_written_by_an_earlier_version() {
    let (store, _) = Store::with_old_files();
    run(&store.replace("S", b"ours")).expect("synced");
    store.sim.create_dir_all(&Path::new(ROOT).join(OLD_JOURNAL_DIR)).expect("made");
    write_new(&store.sim, &dir("S").join("state"), b"theirs").expect("written");
    let (store, replayed) = Store::recover(&store.sim).expect("recovered");
    assert!(replayed.was_stale);
    assert_eq!(store.files("S")["state"], b"theirs");
}

#[test]
fn journal_is_not_replayed_over_files_written_by_a_go_server() {
    let (store, _) = Store::with_old_files();
    run(&store.replace("S", b"ours")).expect("synced");
    store.sim.remove_dir_all(&Path::new(ROOT).join(SCRATCH_DIR)).expect("there");
    store
        .sim
        .write_atomic(&dir("S").join("state"), b"theirs", Durability::Synced)
        .expect("written");
    let (store, replayed) = Store::recover(&store.sim).expect("recovered");
    assert_eq!(replayed, ReplayReport::default());
    assert_eq!(store.files("S")["state"], b"theirs");
}

#[test]
fn replay_does_not_append_to_a_file_with_different_content() {
    let (store, block) = Store::with_old_files();
    run(&store.append(&block, b", more").expect("written")).expect("synced");
    write_new(&store.sim, &block, b"from an older backup").expect("written");
    let (store, replayed) = Store::recover(&store.sim).expect("recovered");
    assert!(replayed.is_damaged);
    assert_eq!(store.files("S")["msgs/1"], b"from an older backup");
}

#[test]
fn corrupt_journal_overwrites_no_newer_data_and_is_set_aside() {
    let (store, block) = Store::with_old_files();
    run(&store.append(&block, b", kept").expect("written")).expect("synced");
    run(&store.replace("S", b"older")).expect("synced");
    run(&store.replace("S", b"newer")).expect("synced");
    store.sim.open(&block, OpenMode::ReadWrite).and_then(|it| it.set_len(17)).expect("cut");
    let (_, segment) = store.journal().directory.list().expect("listed").remove(0);
    let content = store.sim.read(&segment).expect("there");
    store.sim.flip_bit(&segment, memchr::memmem::find(&content, b"newer").expect("there"), 0);
    let journal = Journal::new(Arc::new(store.sim.clone()), ROOT.into());
    assert!(journal.recover(|| Err(io::Error::other("no room"))).is_err());
    let (store, replayed) = Store::recover(&store.sim).expect("recovered");
    assert!(replayed.is_damaged);
    assert_eq!(store.files("S")["msgs/1"], b"the first message, kept");
    assert_eq!(store.files("S")["state"], b"newer");

    let (store, replayed) = store.after_power_loss();
    assert!(!replayed.is_damaged);
    let kept = Path::new(ROOT).join(DAMAGED_JOURNAL_DIR).join(segment.file_name().expect("a name"));
    assert_eq!(store.sim.read(&kept).expect("set aside").len(), content.len());
}

#[test]
#[ignore = "long"]
fn jobs_sync_their_own_files_while_checkpoints_are_far_behind() {
    let (store, block) = Store::with_old_files();
    let mut journaled = 0;
    while store.journal().begin().is_some() {
        let bytes = vec![1; MAX_JOB_BYTES as usize / 2];
        let jobs = [(); 2].map(|()| store.append(&block, &bytes).expect("written"));
        DiskJob::run_together(&jobs.each_ref());
        jobs.iter().try_for_each(run).expect("synced");
        journaled += MAX_JOB_BYTES;
        assert!(journaled <= MAX_CHECKPOINT_LAG * CHECKPOINT_BYTES);
    }
    assert_eq!(store.journal().checkpoint_need().0, CheckpointNeed::Now);
    store.journal().checkpoint().expect("synced");
    assert!(store.journal().begin().is_some());
}

/// Regression test: the journal used 64 MiB before its first checkpoint, however small the disk
/// was.
#[test]
fn a_checkpoint_is_urgent_long_before_the_journal_fills_a_small_disk() {
    const FREE: u64 = 16 << 20;
    let (store, block) = Store::with_old_files();
    store.sim.set_reports_room(true);
    let before = store.sim.used();
    store.sim.set_capacity(Some(before + FREE));
    while store.journal().checkpoint_need().0 != CheckpointNeed::Now {
        let bytes = vec![1; MAX_JOB_BYTES as usize / 2];
        let jobs = [(); 2].map(|()| store.append(&block, &bytes).expect("written"));
        DiskJob::run_together(&jobs.each_ref());
        jobs.iter().try_for_each(run).expect("synced");
    }
    let taken = store.sim.used() - before;
    assert!(taken < FREE / 4, "{taken} bytes");
}

/// Regression test: an open file was tracked under its first name, so replay undid its truncation.
#[test]
fn truncation_through_a_handle_opened_before_a_rename_is_not_undone_by_replay() {
    for (from, to, moved) in [("msgs/1", "msgs/2", "msgs/2"), ("msgs", "new", "new/1")] {
        let (store, block) = Store::with_old_files();
        let [from, to, moved] = [from, to, moved].map(|name| dir("S").join(name));
        let before = store.disk.read(&block).expect("a block");
        let file = store.disk.open(&block, OpenMode::ReadWrite).expect("a block");
        store.disk.rename(&from, &to).expect("renamed");
        store.journal().checkpoint().expect("synced");

        run(&store.append(&moved, b"more").expect("written")).expect("synced");
        file.set_len(before.len() as u64).and_then(|()| file.sync_data()).expect("cut");
        assert_eq!(store.after_power_loss().0.disk.read(&moved).expect("a block"), before);
    }
}

#[test]
#[ignore = "long"]
fn replica_rebuild_writes_of_any_size_leave_bounded_unsynced_bytes() {
    for (len, together) in [(10_000, 1), (10_000, 300), (30_000, 7), (100_000, 4)] {
        let (store, _) = Store::with_old_files();
        let room = store.journal().room_for_refill();
        let refill = |number: &usize| {
            let path = dir("S").join(format!("msgs/{number}.blk"));
            let mut job = store.append(&path, &vec![1; len]).expect("written");
            job.mark_refill();
            job
        };
        let numbers: Vec<usize> = (0..3_000_000 / len).collect();
        for part in numbers.chunks(together) {
            let jobs: Vec<DiskJob> = part.iter().map(refill).collect();
            DiskJob::run_together(&jobs.iter().collect::<Vec<_>>());
            jobs.iter().try_for_each(run).expect("synced");
            let unsynced = store.sim.unsynced_bytes() as u64;
            assert!(unsynced <= MAX_JOURNALED_REFILL_BYTES, "{len}, {together}: {unsynced}");
        }

        store.journal().checkpoint().expect("synced");
        assert_eq!(store.journal().room_for_refill(), room);
    }
}

#[test]
fn replay_keeps_a_large_direct_write_between_two_journaled_writes() {
    let (store, block) = Store::with_old_files();
    for bytes in [vec![1; 10], vec![2; MAX_JOB_BYTES as usize + 1], vec![3; 10]] {
        run(&store.append(&block, &bytes).expect("written")).expect("synced");
    }
    let expected = store.files("S");
    assert!(store.after_power_loss().0.files("S") == expected);
}

#[test]
fn replaying_a_corrupt_journal_does_not_revert_a_file_to_its_older_content() {
    let (store, _) = Store::with_old_files();
    run(&store.replace("S", b"first")).expect("synced");
    run(&store.replace("S", b"LATER")).expect("synced");
    let (_, segment) = store.journal().directory.list().expect("listed").remove(0);
    let content = store.sim.read(&segment).expect("there");
    store.sim.flip_bit(&segment, memchr::memmem::find(&content, b"LATER").expect("there"), 0);

    let (store, replayed) = Store::recover(&store.sim).expect("recovered");
    assert!(replayed.is_damaged);
    assert_eq!(store.files("S")["state"], b"LATER");
}

/// This matters because a sync is slower if it also has to record a new file length.
#[test]
fn small_commit_does_not_extend_the_preallocated_segment() {
    let (store, block) = Store::with_old_files();
    let [first, second] = [(); 2].map(|()| {
        run(&store.append(&block, b"more").expect("written")).expect("synced");
        let (_, segment) = store.journal().directory.list().expect("listed").remove(0);
        store.sim.read(&segment).expect("there").len()
    });
    assert_eq!(first, second);
}

#[test]
fn a_removal_recorded_during_a_sync_is_still_pending_after_that_sync() {
    let (mut live, path) = (LivePaths::default(), dir("S"));
    live.add_removal(&path);
    let being_synced = live.removals_below(&path);
    live.add_removal(&path);
    live.end_removals(being_synced);
    assert_eq!(live.removals_below(&path).len(), 1);
}

#[test]
fn the_journaled_disk_reports_shortages_of_space_and_descriptors() {
    let (store, block) = Store::with_old_files();
    store.sim.set_reports_room(true);
    store.sim.set_capacity(Some(store.sim.used() + 100));
    assert_eq!(store.disk.free_bytes(&block), Some(100));

    let file = store.disk.open(&block, OpenMode::ReadWrite).expect("a block");
    assert!(file.may_stay_open());
    store.sim.set_descriptors(Some(1));
    assert!(!file.may_stay_open());
}

#[test]
fn the_journaled_disk_returns_different_file_ids_for_different_directories() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let disk = JournaledDisk::new(Arc::new(crate::RealDisk), root.into());
    assert_ne!(disk.file_id(Path::new("/")).expect("read"), disk.file_id(root).expect("read"));
}

#[test]
fn file_system_sync_also_covers_files_without_journal_records() {
    let (store, path) = (Store::new(1), dir("file"));
    write_new(&*store.disk, &path, b"content").expect("written");
    store.disk.sync_file_system(Path::new(ROOT)).expect("synced");
    assert!(!store.sim.has_unsynced(&path));
}
