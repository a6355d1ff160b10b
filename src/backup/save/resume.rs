//! Finds the segments that a failed first copy has uploaded, so that the next run need not upload
//! them again. The fingerprints of a segment are written after it, and show which messages it has.

use super::{fingerprints, survey};
use crate::archive::Archive;
use crate::error::{Error, Result};
use crate::is_unique_id;
use crate::point::Part;
use crate::repository::Repository;
use crate::repository::names::Chain;
use std::fs::File;

/// Returns segments of a chain without points, in ascending order. They have all messages of the
/// snapshot up to the end of the last returned segment, which is not beyond `last_sequence`.
pub(super) fn uploaded_segments(
    repository: &Repository,
    chain: &Chain,
    snapshot: &File,
    last_sequence: u64,
) -> Result<Vec<Part>> {
    let mut candidates = segments(repository, chain)?;
    candidates.retain(|part| part.last <= last_sequence);
    let (_, mut messages) = Archive::open_file(snapshot).map_err(survey::unreadable)?;
    let mut next = messages.next_message().map_err(survey::unreadable)?;

    let mut found: Vec<Part> = Vec::new();
    for part in candidates {
        let Some(first) = next.as_ref().map(|message| message.sequence.get()) else { break };
        // Runs that have resumed at the same time leave overlapping segments.
        if part.last < first || found.last().is_some_and(|before| part.first <= before.last) {
            continue;
        }
        let Some(saved) = read(repository, chain, &part.id)? else { break };
        while let Some(message) = next.take_if(|message| message.sequence.get() <= part.last) {
            if !fingerprints::contains(&saved, &message) {
                return Ok(found);
            }
            next = messages.next_message().map_err(survey::unreadable)?;
        }
        found.push(part);
    }
    Ok(found)
}

/// The segments that have fingerprints, by their first sequence. Empty if pruning has begun.
fn segments(repository: &Repository, chain: &Chain) -> Result<Vec<Part>> {
    if !repository.storage.contains(&chain.start_marker())? {
        return Ok(Vec::new());
    }
    let names = repository.storage.list(&chain.data_folder())?;
    let is_segment =
        |id: &&str| is_unique_id(id) && names.binary_search_by(|it| it.as_str().cmp(id)).is_ok();
    let mut parts = Vec::new();
    for id in names.iter().filter_map(|name| name.strip_suffix(".fingerprints")).filter(is_segment)
    {
        if let Some((first, last)) =
            read(repository, chain, id)?.as_deref().and_then(fingerprints::range)
        {
            parts.push(Part { id: id.to_owned(), first, last, level: 0 });
        }
    }
    parts.sort_by_key(|part| part.first);
    Ok(parts)
}

/// Returns `None` for fingerprints that are damaged, or have another key or version.
fn read(repository: &Repository, chain: &Chain, id: &str) -> Result<Option<Vec<u8>>> {
    match repository.read(&chain.fingerprints(id)) {
        Err(error @ Error::Storage(_)) => Err(error),
        content => Ok(content.ok()),
    }
}
