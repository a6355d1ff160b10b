//! Removes whole chains that a retention period no longer needs.
//!
//! The *anchor* is the last complete point before the period: a restore to the period's start uses
//! that point. A chain is removed only if all its points are older than the anchor, and only after
//! every message of the last complete point has been read back. A chain of a later format is
//! never removed.

use crate::error::{Error, Result};
use crate::output::Output;
use crate::repository::Repository;
use crate::repository::directory::TEMPORARY_PREFIX;
use crate::repository::names::{Chain, Kind};
use crate::{is_unique_id, join};
use jetstream_util::time::Timestamp;
use std::time::Duration;

/// A chain without points may belong to a run that is still uploading, unless the chain is this old.
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);

/// Removes the chains that failed runs have left without a point. Returns their number.
pub(crate) fn remove_abandoned(
    repository: &Repository,
    chains: &[Chain],
    now: Timestamp,
) -> Result<usize> {
    let storage = &repository.storage;
    let mut removed = 0;
    for chain in chains.iter().filter(|chain| now.saturating_since(chain.began) > ABANDONED_AFTER) {
        // Any other name may be a point of a later format.
        let names = storage.list_first(&chain.points_folder())?;
        if names.iter().all(|name| name.starts_with(TEMPORARY_PREFIX))
            // Some buckets still list the empty folders of a removed chain.
            && !storage.list_first(&chain.data_folder())?.is_empty()
        {
            removed += usize::from(remove_chain(repository, chain, Timestamp::ZERO)?);
        }
    }
    Ok(removed)
}

/// Removes the chains that have expired, and returns their number. `chains` must include the chain
/// of the latest point.
pub(crate) fn prune(
    repository: &Repository,
    stream: &str,
    chains: &[Chain],
    period_start: Timestamp,
    output: &Output,
) -> Result<usize> {
    // The anchor's chain and an expired chain both began before the period.
    if chains.iter().filter(|chain| chain.began <= period_start).count() < 2 {
        return Ok(0);
    }
    let Some(anchor) = repository.last_point(chains, Some(period_start), &[Kind::Complete])? else {
        return Ok(0);
    };

    let mut expired = Vec::new();
    for chain in chains.iter().filter(|chain| chain.began < anchor.chain.began) {
        let last = repository.last_point(std::slice::from_ref(chain), None, &Kind::ALL)?;
        let Some(last) = last.filter(|last| last.time < anchor.time) else { continue };
        // A damaged chain expires, and so does a chain with an earlier key.
        match repository.read(&last.object) {
            Err(error @ Error::UnknownVersion(_)) => {
                output.warn(stream, format!("{error}; keeping its chain"))
            }
            Err(error @ Error::Storage(_)) => return Err(error),
            _ => expired.push(chain),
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
    storage.delete(&chain.start_marker())?;
    for point in points.iter().rev() {
        storage.delete(&point.object)?;
    }
    // List the points again, because a concurrent `save` may have added one. That run checks
    // afterwards that its base point or the start marker still exists. Therefore, either that run deletes its new
    // point, or this listing shows the new point.
    if !repository.points(chain)?.is_empty() {
        return Ok(false);
    }

    // A killed run may have left a temporary file among the points.
    for folder in [chain.points_folder(), chain.data_folder()] {
        for name in storage.list(&folder)?.iter().filter(|name| is_own(name)) {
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
