//! Checks the small files of a log without changing them. Recovery repairs or ignores most
//! corruption in these files, so opening a log does not reveal it.

use std::io;
use std::path::Path;

use jetstream_disk::Disk;
use jetstream_store::file::audit::Verdict;

use super::location::seed_of;
use super::{mark, votes};

/// Checks the file `name` in the directory of a group, if it holds votes, members or the mark.
///
/// # Errors
/// The file or its copy cannot be read.
pub fn check_file(
    disk: &dyn Disk,
    dir: &Path,
    group: &str,
    name: &str,
) -> io::Result<Option<Verdict>> {
    let seed = seed_of(group);
    let read = || disk.read(&dir.join(name));
    Ok(Some(match name {
        mark::FILE => Verdict::of(mark::is_intact(&read()?, seed)),
        "checked.idx" => Verdict::of(votes::decode(&read()?, seed).is_some()),
        "tav.idx" | "peers.idx" => {
            let copy = disk.read_if_exists(&dir.join("checked.idx"))?;
            let Some(copy) = copy.and_then(|copy| votes::decode(&copy, seed)) else {
                return Ok(Some(Verdict::NO_CHECKSUM));
            };
            let expected = if name == "tav.idx" {
                copy.hard_state.unwrap_or_default().encode()
            } else {
                copy.peers.unwrap_or_default().encode()
            };
            if read()? == expected {
                Verdict::Intact
            } else {
                Verdict::Doubtful(
                    "it differs from checked.idx, after corruption, a crash or a Go server",
                )
            }
        }
        _ => return Ok(None),
    }))
}
