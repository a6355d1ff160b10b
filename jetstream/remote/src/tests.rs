//! The stub's format, and the decisions of the cache. The store's tests cover the rest.

use crate::cache::{Cache, Download};
use crate::error::RemoteError;
use crate::name::{FolderId, ObjectName, OwnerId};
use crate::objects::{DirectoryObjects, ObjectStore};
use crate::stub::{CHUNK_BYTES, Stub};
use jetstream_disk::{Disk, SimDisk, write_new};
use jetstream_util::time::Instant;
use std::path::Path;
use std::sync::Arc;

fn stub(id: u64, chunks: u64) -> Arc<Stub> {
    let name = ObjectName { owner: OwnerId(1), folder: FolderId::new("A", "S", 2), id };
    Stub::of(name, [7; 32], false, &mut vec![1; (chunks * CHUNK_BYTES) as usize]).unwrap().into()
}

fn millis(millis: i64) -> Instant {
    Instant::from_nanos(millis * 1_000_000)
}

fn read(file: &[u8]) -> Option<Stub> {
    let disk = SimDisk::new(1);
    write_new(&disk, Path::new("/1.blk"), file).unwrap();
    Stub::read(&disk, Path::new("/1.blk")).unwrap()
}

#[test]
fn a_stub_survives_any_flipped_bit_and_cannot_be_published() {
    let stub = stub(3, 2);
    let file = stub.encode();
    for bit in 0..file.len() * 8 {
        let mut damaged = file.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(read(&damaged).as_ref(), Some(&*stub), "bit {bit}");
    }

    let mut block = file.clone();
    block[..file.len() / 2].fill(b'x');
    assert_eq!(read(&block), None);
    assert!((0..file.len() / 2).all(|len| read(&file[..len]).is_none()));
}

#[test]
fn chunks_cannot_be_swapped_and_a_bad_chunk_spoils_no_other() {
    let name = stub(3, 1).name();
    let block = Vec::from_iter((0..3 * CHUNK_BYTES - 5).map(|at| (at / 1_000) as u8));
    let (mut object, whole, chunk) = (block.clone(), 0..block.len() as u64, CHUNK_BYTES as usize);
    let stub = Stub::of(name, [7; 32], true, &mut object).unwrap();
    assert!(stub.confirms(&whole, &object) && object != block);
    assert!(!stub.confirms(&(0..CHUNK_BYTES), &object[chunk..2 * chunk]));

    object[chunk] ^= 1;
    assert!(!stub.confirms(&whole, &object));
    stub.salvage(&whole, &mut object);
    assert!(object[..chunk] == block[..chunk] && object[2 * chunk..] == block[2 * chunk..]);
    assert!(object[chunk..2 * chunk].iter().all(|byte| *byte == 0));
}

#[test]
fn an_account_with_many_downloads_leaves_threads_to_the_others() {
    let (mut cache, now) = (Cache::new(1 << 30), millis(0));
    let (greedy, other) = (Arc::from("greedy"), Arc::from("other"));
    let first = stub(0, 1);
    for id in 1..50 {
        assert_eq!(cache.request(&greedy, &stub(id, 1), &(0..1), now), Err(RemoteError::Fetching));
        cache.read_ahead(&greedy, stub(100 + id, 1), now);
    }
    assert_eq!(std::iter::from_fn(|| cache.start(now)).count(), 6);
    cache.request(&other, &first, &(0..1), now).unwrap_err();
    assert_eq!(cache.start(now).unwrap().stub, first);
}

#[test]
fn many_readers_all_finish_within_a_small_cache() {
    let capacity = 5 * CHUNK_BYTES;
    let (mut cache, account) = (Cache::new(capacity), Arc::from("A"));
    let stubs = Vec::from_iter((0..60).map(|id| stub(id, 4)));
    let mut positions = [0; 60];
    let mut running: Vec<Download> = Vec::new();
    let mut downloads = 0;
    for time in 0..200 {
        let now = millis(time * 10);
        running.drain(..).for_each(|download| cache.finish(&download, Ok(false), now));
        running.extend(std::iter::from_fn(|| cache.start(now)));
        downloads += running.len();
        assert!(cache.bytes() <= capacity);
        for (stub, position) in stubs.iter().zip(&mut positions).filter(|(_, at)| **at < 4) {
            let range = *position * CHUNK_BYTES..(*position + 1) * CHUNK_BYTES;
            *position += u64::from(cache.request(&account, stub, &range, now).is_ok());
        }
    }
    assert_eq!((positions, downloads), ([4; 60], 240));
}

#[test]
fn a_reader_learns_of_a_slow_or_failed_download_which_continues() {
    let (mut cache, account, stub) = (Cache::new(1 << 20), Arc::from("A"), stub(1, 1));
    let request = |cache: &mut Cache, time| cache.request(&account, &stub, &(0..9), millis(time));
    let unavailable = |text: &str| Err(RemoteError::Unavailable(text.to_owned()));
    assert_eq!(request(&mut cache, 0), Err(RemoteError::Fetching));
    let download = cache.start(millis(0)).unwrap();
    assert_eq!(request(&mut cache, 3_000), Err(RemoteError::Slow));

    cache.finish(&download, Err("refused".to_owned()), millis(4_000));
    assert_eq!(request(&mut cache, 4_500), unavailable("refused"));
    assert!(cache.start(millis(4_500)).is_none());
    assert_eq!(request(&mut cache, 5_000), unavailable("refused"));
    let download = cache.start(millis(5_000)).unwrap();
    cache.finish(&download, Ok(false), millis(5_100));
    assert!(request(&mut cache, 5_200).is_ok());
}

#[test]
fn a_directory_keeps_its_objects_through_a_power_loss_and_is_never_created() {
    let disk = SimDisk::new(1);
    let objects = DirectoryObjects::new(Arc::new(disk.clone()), "/mnt".into());
    assert!(objects.put("a/b/c", b"12345").is_err() && !disk.exists(Path::new("/mnt")));

    disk.create_dir_all(Path::new("/mnt")).unwrap();
    disk.sync_all();
    objects.put("a/b/c", b"12345").unwrap();
    disk.power_loss();
    assert_eq!(objects.get("a/b/c", 3..9).unwrap().unwrap(), b"45");
    assert_eq!(objects.list("a/b").unwrap(), ["c"]);
    objects.delete("a/b/c").unwrap();
    assert_eq!(objects.get("a/b/c", 0..1).unwrap(), None);

    objects.delete("a/b/c").unwrap();
    disk.remove_dir_all(Path::new("/mnt/a")).unwrap();
    assert!(objects.delete("a/b/c").is_err(), "the volume may only be unmounted");
}
