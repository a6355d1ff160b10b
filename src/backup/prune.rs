//! Removes whole chains that a retention period no longer needs.
//!
//! The *anchor* is the last complete point before the period: a restore to the period's start uses
//! that point. A chain is removed only if all its points are older than the anchor, and only after
//! every message of the last complete point has been read back.

use crate::error::Result;
use crate::output::Output;
use crate::repository::Repository;
use crate::repository::directory::TEMPORARY_PREFIX;
use crate::repository::names::{Chain, Kind, stream_folder};
use crate::{is_unique_id, join};
use jetstream_util::time::Timestamp;
use std::time::Duration;

/// A chain without points may belong to a run that is still uploading, unless the chain is this old.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);

/// Returns the number of removed chains.
pub(crate) fn prune(
    repository: &Repository,
    stream: &str,
    keep: Duration,
    now: Timestamp,
    output: &Output,
) -> Result<usize> {
    let chains = repository.chains(&stream_folder(stream))?;
    if chains.len() < 2 {
        return Ok(0);
    }
    let period_start = Some(now.saturating_sub(keep));
    let Some(anchor) = repository.last_point(&chains, period_start, &[Kind::Complete])? else {
        return Ok(0);
    };

    let mut expired = Vec::new();
    for chain in chains.iter().filter(|chain| chain.began < anchor.chain.began) {
        match repository.last_point(std::slice::from_ref(chain), None, &Kind::ALL)? {
            Some(last) if last.time < anchor.time => expired.push(chain),
            // Remove an abandoned chain without points at once, without first reading back the last
            // complete point. Otherwise a bucket that still lists empty folders would cause that
            // read-back in every run.
            None if now.saturating_since(chain.began) > ABANDONED_AFTER => {
                remove_chain(repository, chain, Timestamp::ZERO)?;
            }
            _ => {}
        }
    }
    if expired.is_empty() {
        return Ok(0);
    }

    // Before deleting, read back the last complete point of the remaining chains. Ignore the
    // expired chains, although a concurrent run may have added a newer point to one of them.
    let kept: Vec<Chain> = chains.iter().filter(|it| !expired.contains(it)).cloned().collect();
    let last = repository.last_point(&kept, None, &[Kind::Complete])?.unwrap_or(anchor.clone());
    join::each_message(repository, &last, &repository.read_point(&last)?, output, &mut |_| Ok(()))?;

    output.begin(stream, "pruning");
    let mut removed = 0;
    for chain in expired {
        removed += usize::from(remove_chain(repository, chain, anchor.time)?);
    }
    Ok(removed)
}

/// Removes a chain whose points are all older than `before`. If a concurrent run has added a point,
/// keeps the chain's segments and returns `false`.
fn remove_chain(repository: &Repository, chain: &Chain, before: Timestamp) -> Result<bool> {
    let storage = &repository.storage;
    let points = repository.points(chain)?;
    if points.iter().any(|point| point.time >= before) {
        return Ok(false);
    }
    for point in points.iter().rev() {
        storage.delete(&point.object)?;
    }
    // List the points again, because a concurrent `save` may have added one. That run checks
    // afterwards that its base point still exists. Therefore, either that run deletes its new
    // point, or this listing shows the new point.
    if !repository.points(chain)?.is_empty() {
        return Ok(false);
    }

    // A killed run may have left a temporary file among the points.
    for folder in [chain.points_folder(), chain.data_folder()] {
        for name in storage.list(&folder, "", usize::MAX)?.iter().filter(|name| is_own(name)) {
            storage.delete(&format!("{folder}/{name}"))?;
        }
        storage.finish_deleting(&folder)?;
    }
    storage.finish_deleting(&chain.folder)?;
    Ok(true)
}

/// Whether `save` gives this name to a segment, a list, fingerprints or a temporary file. The folder
/// may have other files, or be a link to another directory.
fn is_own(name: &str) -> bool {
    let id = name.strip_suffix(".fingerprints").unwrap_or(name);
    is_unique_id(id) || name.starts_with(TEMPORARY_PREFIX)
}
