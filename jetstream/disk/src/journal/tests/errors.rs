//! Tests the journal on a disk where some paths fail, and where one directory is a separate file
//! system.

use super::*;
use crate::{DirEntry, DiskFile, Metadata};

/// Which calls fail.
#[derive(Debug, Default)]
struct Plan {
    below: PathBuf,
    only_syncs: bool,
    /// The number of matching calls that succeed first, and the number that then fail.
    skipped: u64,
    failing: u64,
    /// The file system on which `sync_file_system` does nothing, like `syncfs` on FUSE.
    without_bulk_sync: Option<PathBuf>,
}

/// A failed sync drops the unsynced writes. The directory `M` is a mount point once it exists.
#[derive(Debug, Clone)]
struct FailingDisk {
    sim: SimDisk,
    plan: Arc<Mutex<Plan>>,
}

#[derive(Debug)]
struct FailingFile(FailingDisk, PathBuf, Box<dyn DiskFile>);

impl FailingDisk {
    fn new(seed: u64) -> FailingDisk {
        FailingDisk { sim: Store::new(seed).sim, plan: Arc::default() }
    }

    fn start(&self) -> (Store, ReplayReport) {
        Store::recover_on(&self.sim, Arc::new(self.clone())).expect("recovered")
    }

    fn set(&self, plan: Plan) {
        *self.plan.lock() = plan;
    }

    fn call(&self, path: &Path, is_sync: bool) -> io::Result<&SimDisk> {
        let mut plan = self.plan.lock();
        if plan.failing > 0 && path.starts_with(&plan.below) && (is_sync || !plan.only_syncs) {
            if plan.skipped == 0 {
                plan.failing -= 1;
                return Err(io::Error::other("input/output error"));
            }
            plan.skipped -= 1;
        }
        Ok(&self.sim)
    }
}

impl DiskFile for FailingFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.0.call(&self.1, false).and_then(|_| self.2.read_at(buf, offset))
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.0.call(&self.1, false).and_then(|_| self.2.write_at(data, offset))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.call(&self.1, false).and_then(|_| self.2.set_len(len))
    }

    fn len(&self) -> io::Result<u64> {
        self.2.len()
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.call(&self.1, true).inspect_err(|_| self.0.sim.drop_unsynced(&self.1))?;
        self.2.sync_data()
    }
}

impl Disk for FailingDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        if matches!(mode, OpenMode::Read | OpenMode::ReadWrite) {
            self.sim.metadata(path)?;
        }
        let file = self.call(path, false)?.open(path, mode)?;
        Ok(Box::new(FailingFile(self.clone(), path.into(), file)))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.call(path, false)?.create_dir_all(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        self.call(dir, false)?.list(dir)
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.sim.metadata(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.call(from, false)?.rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.call(from, false)?.hard_link(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.call(path, false)?.remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.call(path, false)?.remove_dir_all(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.sim.metadata(dir)?;
        self.call(dir, true)?.sync_dir(dir)
    }

    fn is_mount_point(&self, path: &Path) -> io::Result<bool> {
        Ok(path == dir("M") && self.sim.metadata(path).is_ok())
    }

    fn has_bulk_sync(&self, dir: &Path) -> bool {
        self.plan.lock().without_bulk_sync.as_deref() != Some(dir)
    }

    fn sync_file_system(&self, dir: &Path) -> io::Result<()> {
        if !self.has_bulk_sync(dir) {
            return Ok(());
        }
        let mut result = self.sim.sync_dir(dir);
        for entry in self.sim.list(dir)? {
            let path = dir.join(entry.name);
            if !entry.is_dir && self.sim.has_unsynced(&path) {
                let file = self.sim.open(&path, OpenMode::Read)?;
                result = result.and(FailingFile(self.clone(), path, file).sync_data());
            } else if entry.is_dir && !self.is_mount_point(&path)? {
                result = result.and(self.sync_file_system(&path));
            }
        }
        result
    }
}

/// Set `SEEDS=0..10000` to run more seeds.
#[test]
fn errors_in_one_directory_fail_no_other_directory_and_lose_no_data() {
    let seeds = jetstream_util::seeds::chosen(0..300);
    let (mut held, mut unrestored) = (0, 0);
    for &seed in &seeds {
        let (disk, mut random) = (FailingDisk::new(seed), Random::new(seed));
        let (mut store, _) = disk.start();
        let places = ["A", "A", "A/msgs", "A/msgs/1", "A/state", "A/obs"];
        let plan = |random: &mut Random| Plan {
            below: dir(places[random.below(6) as usize]),
            only_syncs: random.below(2) == 0,
            skipped: random.below(8),
            failing: [1, 3, u64::MAX][random.below(3) as usize],
            ..Plan::default()
        };

        // Like a stream, each directory stops at its first error. `before` is its last known
        // durable state.
        let names = ["A", "B", "M"];
        let mut model = names.map(|_| Files::new());
        let mut before = names.map(|_| None);
        let mut work = |store: &Store, first: u64, random: &mut Random| {
            for _ in 0..random.below(40) {
                let at = (first + random.below(3 - first)) as usize;
                let known = model[at].clone();
                if before[at].is_none()
                    && let Err(error) = change(store, names[at], &mut model[at], random)
                {
                    assert!(at == 0 || disk.sim.is_crashed(), "seed {seed}: {error}");
                    before[at] = Some(known);
                }
            }
        };
        work(&store, 0, &mut random);
        disk.set(plan(&mut random));
        work(&store, 0, &mut random);
        held += u64::from(store.journal().checkpoint().is_err());
        work(&store, 0, &mut random);

        match random.below(4) {
            0 => {
                disk.set(Plan::default());
                store.journal().close().expect("it heals");
                assert_eq!(store.journal().directory.list().expect("listed"), [], "seed {seed}");
            }
            1 => {
                disk.set(Plan::default());
                disk.sim.kill_process();
                disk.start();
            }
            2 => {
                disk.sim.power_loss();
                disk.set(Plan {
                    only_syncs: false,
                    skipped: 0,
                    failing: u64::MAX,
                    ..plan(&mut random)
                });
                (store, _) = disk.start();
                unrestored += u64::from(!store.journal().is_restored());
                work(&store, 1, &mut random);
            }
            _ => {
                disk.sim.set_fault(disk.sim.calls() + random.below(40), Fault::Crash);
                _ = store.journal().checkpoint();
            }
        }

        disk.set(Plan::default());
        disk.sim.power_loss();
        let (store, replayed) = disk.start();
        assert!(!replayed.is_damaged && replayed.unrestored.is_empty(), "seed {seed}");
        for ((name, after), before) in names.iter().zip(&model).zip(&before) {
            let found = store.files(name);
            let is_right =
                before.as_ref().map_or(found == *after, |it| is_between(&found, it, after));
            let lens = |it: &Files| Vec::from_iter(it.iter().map(|(k, v)| (k.clone(), v.len())));
            let states = (before.as_ref().map(lens), lens(&found), lens(after));
            assert!(is_right, "seed {seed}, {name}: {states:?}");
        }
    }
    let runs = seeds.len() as u64;
    assert!(held >= runs / 20 && unrestored >= runs / 30, "{held} held, {unrestored} unrestored");
}

/// A store whose directories `A` and `B` each have a block that ends in journaled bytes.
fn with_two_blocks() -> (FailingDisk, Store, [PathBuf; 2]) {
    let disk = FailingDisk::new(1);
    let (store, _) = disk.start();
    let blocks = ["A", "B"].map(|name| {
        run(&store.create(name, b"meta").expect("made")).expect("synced");
        dir(name).join("msgs/1")
    });
    for bytes in [b"old ", b"kept"] {
        store.journal().checkpoint().expect("synced");
        for block in &blocks {
            run(&store.append(block, bytes).expect("written")).expect("synced");
        }
    }
    (disk, store, blocks)
}

fn failing_syncs(path: &Path, failing: u64) -> Plan {
    Plan { below: path.into(), only_syncs: true, failing, ..Plan::default() }
}

#[test]
fn single_failed_sync_in_a_checkpoint_is_repaired_without_an_error() {
    let (disk, store, [block, _]) = with_two_blocks();
    disk.set(failing_syncs(&block, 1));
    store.journal().checkpoint().expect("repaired");
    run(&store.append(&block, b" too").expect("written")).expect("synced");
    assert_eq!(store.after_power_loss().0.files("A")["msgs/1"], b"old kept too");
}

#[test]
fn append_job_fails_if_a_failed_checkpoint_sync_may_have_lost_its_bytes() {
    let (disk, store, [block, _]) = with_two_blocks();
    let job = store.append(&block, b" lost").expect("written");
    disk.set(failing_syncs(&block, 1));
    store.journal().checkpoint().expect("its records are repaired");
    assert!(run(&job).is_err());
}

#[test]
fn a_checkpoint_keeps_only_the_records_of_a_file_whose_sync_fails_until_it_is_deleted() {
    let (disk, store, [block, _]) = with_two_blocks();
    disk.set(failing_syncs(&block, u64::MAX));
    store.journal().scrub().expect("others can erase");
    let error = run(&store.append(&block, b"more").expect("written")).expect_err("it fails");
    assert!(!error.to_string().contains(ROOT), "{error}");

    let directory = &store.journal().directory;
    let records = directory.read(&directory.list().expect("listed")).expect("read").records;
    assert_eq!(Vec::from_iter(records.iter().map(|it| Path::new(ROOT).join(&it.path))), [block]);

    run(&hide_dir(&store.disk, &dir("A"), "A".as_ref()).expect("hidden")).expect("removed");
    store.journal().checkpoint().expect("nothing fails any more");
}

#[test]
fn a_directory_that_cannot_be_deleted_does_not_fail_the_deletion_of_its_neighbour() {
    let (disk, store, _) = with_two_blocks();
    disk.set(Plan { only_syncs: false, ..failing_syncs(&dir("A"), u64::MAX) });
    assert!(hide_dir(&store.disk, &dir("A"), "A".as_ref()).is_err());
    run(&hide_dir(&store.disk, &dir("B"), "B".as_ref()).expect("hidden")).expect("removed");
}

#[test]
fn a_path_that_replay_cannot_restore_is_inaccessible_until_the_next_startup() {
    let (disk, _, [block, other]) = with_two_blocks();
    disk.sim.drop_unsynced(&block);
    disk.sim.power_loss();
    disk.set(Plan { only_syncs: false, ..failing_syncs(&block, 1) });
    let (store, replayed) = disk.start();
    assert_eq!(replayed.unrestored.len(), 1);

    assert_eq!(store.disk.read(&other).expect("restored"), b"old kept");
    assert!(store.disk.read(&block).is_err() && store.disk.list(&dir("A/msgs")).is_err());
    assert!(hide_dir(&store.disk, &dir("A"), "A".as_ref()).is_err());
    store.journal().close().expect("synced");
    assert_eq!(store.after_power_loss().0.files("A")["msgs/1"], b"old kept");
}

#[test]
fn startup_syncs_files_that_a_killed_server_left_on_a_separate_mount() {
    let (disk, path) = (FailingDisk::new(1), dir("M/file"));
    disk.create_dir_all(&dir("M")).expect("made");
    write_new(&disk, &path, b"of a killed server").expect("written");
    disk.start();
    assert!(!disk.sim.has_unsynced(&path));
}

#[test]
fn a_checkpoint_of_many_paths_syncs_each_on_a_file_system_without_bulk_sync() {
    for (mount, name) in [(PathBuf::from(ROOT), "A"), (dir("M"), "M")] {
        let disk = FailingDisk::new(1);
        let paths = (0..=MAX_SINGLE_SYNCS).map(|number| dir(&format!("{name}/{number}")));
        disk.create_dir_all(&dir(name)).expect("made");
        paths.clone().for_each(|path| write_new(&disk, &path, b"").expect("written"));
        let (store, _) = disk.start();
        disk.set(Plan { without_bulk_sync: Some(mount), ..Plan::default() });

        for path in paths.clone() {
            run(&store.append(&path, b"acknowledged").expect("written")).expect("synced");
        }
        assert!(paths.clone().all(|path| disk.sim.has_unsynced(&path)));
        store.journal().checkpoint().expect("a checkpoint");
        assert!(!paths.clone().any(|path| disk.sim.has_unsynced(&path)), "{name}");
    }
}

#[test]
fn a_lack_of_descriptors_fails_the_whole_replay_instead_of_one_path() {
    let (store, block) = Store::with_old_files();
    run(&store.append(&block, b"more").expect("written")).expect("synced");
    let directory = &store.journal().directory;
    let contents = directory.read(&directory.list().expect("listed")).expect("read");

    store.sim.set_descriptors(Some(0));
    assert!(replay::replay(&store.sim, Path::new(ROOT), &contents).is_err());
}

#[test]
fn a_removed_file_is_no_longer_flagged_as_having_possibly_lost_data() {
    let (mut known, path) = (failures::Failures::default(), dir("A/msgs/1"));
    known.add_suspect(&path, 8);
    assert!(known.may_have_lost(&path));
    known.removed(&dir("A"));
    assert!(!known.may_have_lost(&path));
}
