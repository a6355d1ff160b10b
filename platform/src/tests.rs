use crate::{DiskSpace, portable};
use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixDatagram;

/// The tests of the behaviour that callers rely on, for both sets of functions.
macro_rules! contract {
    ($name:ident, $set:path) => {
        mod $name {
            use super::*;
            use $set as set;

            #[test]
            fn preallocation_and_read_ahead_do_not_change_file_content() {
                let mut file = tempfile::NamedTempFile::new().unwrap();
                file.write_all(b"abc").unwrap();
                set::reserve(file.as_file(), 3, 1 << 16).unwrap();
                let (mut reader, mut content) = (file.reopen().unwrap(), Vec::new());
                set::evict(&reader);
                set::read_ahead(&reader);
                reader.read_to_end(&mut content).unwrap();
                assert_eq!(content, b"abc");
            }

            #[test]
            fn a_missing_directory_cannot_be_synced() {
                let dir = tempfile::tempdir().unwrap();
                let error = set::sync_tree(&dir.path().join("missing")).unwrap_err();
                assert_eq!(error.kind(), ErrorKind::NotFound);
            }

            #[test]
            fn total_memory_is_reported_and_uptime_is_monotonic() {
                assert!(set::memory_bytes().unwrap() > 1 << 20);
                let before = set::uptime().unwrap();
                assert!(!before.is_zero() && before <= set::uptime().unwrap());
            }

            #[test]
            fn this_process_uses_memory_and_started_after_boot() {
                let stat = set::process_stat().unwrap();
                assert!(stat.resident_bytes > 0 && stat.virtual_bytes > stat.resident_bytes);
                let uptime = set::uptime().unwrap();
                assert!(uptime.as_secs() + 1 >= stat.start_ticks / crate::TICKS_PER_SECOND);
            }

            #[test]
            fn descriptors_are_counted() {
                let files: Vec<File> = (0..40).map(|_| tempfile::tempfile().unwrap()).collect();
                assert!(set::open_descriptors().unwrap() >= files.len() as u64);
            }

            #[test]
            fn a_unix_socket_address_binds_to_the_given_path() {
                let dir = tempfile::tempdir().unwrap();
                let path = dir.path().join("socket");
                let address = set::socket_address(path.to_str().unwrap()).unwrap();
                let _socket = UnixDatagram::bind_addr(&address).unwrap();
                assert!(path.exists());
            }
        }
    };
}

contract!(exported, crate);
contract!(fallbacks, crate::portable);

#[test]
fn the_fallback_refuses_to_reserve_more_than_is_free() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let space = DiskSpace::of(file.path()).unwrap();
    assert!(0 < space.free_bytes && space.free_bytes <= space.total_bytes);
    let error = portable::reserve(file.as_file(), 0, space.total_bytes + 1).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StorageFull);
}

#[test]
fn the_fallback_syncs_every_file_and_directory_and_follows_no_link() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    fs::create_dir_all(at("a/b")).unwrap();
    fs::write(at("a/b/1.blk"), "x").unwrap();
    fs::write(at("meta.inf"), "x").unwrap();
    std::os::unix::fs::symlink(dir.path(), at("a/loop")).unwrap();
    let mut visited = Vec::new();
    crate::tree::walk(dir.path(), |path| {
        visited.push(path.to_owned());
        Ok(())
    })
    .unwrap();
    visited.sort();
    assert_eq!(visited, ["", "a", "a/b", "a/b/1.blk", "meta.inf"].map(at));
    portable::sync_tree(dir.path()).unwrap();
}

#[test]
#[expect(unsafe_code, reason = "the function has the signature of Linux")]
fn portable_fallbacks_report_unsupported_features() {
    assert_eq!(portable::socket_address("@name").unwrap_err().kind(), ErrorKind::Unsupported);
    assert_eq!(portable::thread_id(), None);
    assert_eq!(portable::thread_name(1), None);
    assert!(portable::threads().is_empty());
    assert_eq!(portable::page_cache_id(&std::env::temp_dir()), None);
    // SAFETY: a null pointer is allowed.
    assert_eq!(unsafe { portable::interrupted_at(std::ptr::null_mut()) }, None);
}

#[test]
#[cfg(target_os = "linux")]
fn the_portable_fallback_reports_the_same_total_memory_as_linux() {
    assert_eq!(portable::memory_bytes(), crate::memory_bytes());
}

#[test]
fn the_fallback_skips_files_that_are_removed_during_the_walk() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("1.blk");
    fs::write(&file, "x").unwrap();
    let walked = crate::tree::walk(dir.path(), |path| {
        let _ = fs::remove_file(&file);
        File::open(path).map(drop)
    });
    walked.unwrap();
}
