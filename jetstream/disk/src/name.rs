//! The names of accounts, streams, consumers and RAFT groups, as parts of paths.

use std::borrow::Cow;
use std::path::Path;

use xxhash_rust::xxh64::xxh64;

/// The last component of every server's store directory.
pub const STORE_DIR_NAME: &str = "jetstream";
/// The longest name of a directory entry, in bytes.
const MAX_LEN: usize = 255;

/// A name that a client or a peer has chosen, in the form in which it may be joined to a directory.
///
/// Invariant: the name [is a valid file name](is_file_name).
#[derive(Debug)]
pub struct FileName<'a>(Cow<'a, str>);

impl FileName<'_> {
    /// Returns `name` itself if it is a valid file name. Any other name, which an in-memory asset
    /// may have, gets a substitute. The substitute contains a dot, so it cannot be the name of a
    /// stream or consumer.
    pub fn of(name: &str) -> FileName<'_> {
        if is_file_name(name) {
            return FileName(name.into());
        }
        let is_plain = |it: &char| it.is_ascii_graphic() && *it != '/';
        let start: String = name.chars().filter(is_plain).take(MAX_LEN / 2).collect();
        FileName(format!("{start}_.{:016x}", xxh64(name.as_bytes(), 0)).into())
    }
}

impl AsRef<Path> for FileName<'_> {
    fn as_ref(&self) -> &Path {
        Path::new(&*self.0)
    }
}

/// Returns whether the operating system treats `name` as a single directory entry, and not as any
/// other path.
pub fn is_file_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && name.len() <= MAX_LEN && !name.contains(['/', '\0'])
}

/// Returns the part of a path that an error may show to a client, which is the part below the
/// account's directory. A path outside any store directory is returned unchanged.
pub fn shown_path(path: &Path) -> &Path {
    let store = path.ancestors().find(|above| above.ends_with(STORE_DIR_NAME));
    let Some(inside) = store.and_then(|store| path.strip_prefix(store).ok()) else { return path };
    let mut parts = inside.components();
    parts.next();
    if parts.as_path().as_os_str().is_empty() { Path::new(".") } else { parts.as_path() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn displayed_path_omits_the_store_directory_and_the_account() {
        for (path, shown) in [
            ("/data/jetstream/A/streams/S/msgs/1.blk", "streams/S/msgs/1.blk"),
            ("/jetstream/data/jetstream/A/streams", "streams"),
            ("/data/jetstream/A", "."),
            ("/data/jetstream", "."),
        ] {
            assert_eq!(shown_path(Path::new(path)), Path::new(shown));
        }
    }

    #[test]
    fn every_name_maps_to_a_distinct_valid_file_name() {
        let dir = tempfile::tempdir().expect("a directory");
        let (longest, too_long) = ("x".repeat(255), "x".repeat(256));
        let names =
            ["ab", "a\0b", "a/b", "ab/", "/ab", "../ab", "", ".", "..", &longest, &too_long];
        for name in names {
            std::fs::create_dir(dir.path().join(FileName::of(name))).expect(name);
        }
        assert_eq!(std::fs::read_dir(dir.path()).expect("listed").count(), names.len());
        assert!(dir.path().join("ab").exists() && dir.path().join(longest).exists());
    }
}
