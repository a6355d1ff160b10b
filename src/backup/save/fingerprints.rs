//! Recognises the saved messages in a complete snapshot of a server that reports no position.
//!
//! A stream that was restored or recreated uses its sequences again, so equal sequences do not
//! imply equal messages. Each segment therefore has an object with 16 bytes for each message: the
//! sequence and a hash of everything else, both little-endian.

use crate::error::Result;
use crate::point::{Cursor, Point};
use crate::repository::names::Chain;
use crate::repository::{Repository, Segments};
use jetstream::backup::BackupMessage;
use xxhash_rust::xxh64::Xxh64;

pub(super) fn of(message: &BackupMessage) -> [u8; 16] {
    let mut hash = Xxh64::new(message.timestamp.nanos().cast_unsigned());
    for part in [&message.subject, &message.header, &message.payload] {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    (u128::from(hash.digest()) << 64 | u128::from(message.sequence.get())).to_le_bytes()
}

/// Whether the fingerprints of a segment include this message.
pub(super) fn contains(fingerprints: &[u8], message: &BackupMessage) -> bool {
    let (all, _) = fingerprints.as_chunks::<16>();
    all.get(all.partition_point(|it| sequence(it) < message.sequence.get())) == Some(&of(message))
}

/// The first and last sequence in the fingerprints of a segment.
pub(super) fn range(fingerprints: &[u8]) -> Option<(u64, u64)> {
    let (all, _) = fingerprints.as_chunks::<16>();
    let (first, last) = (sequence(all.first()?), sequence(all.last()?));
    (1..=last).contains(&first).then_some((first, last))
}

fn sequence(fingerprint: &[u8; 16]) -> u64 {
    u128::from_le_bytes(*fingerprint) as u64
}

/// The fingerprints of a point's messages. Only the fingerprints of one segment are in memory at a
/// time.
pub(super) struct Fingerprints<'a> {
    repository: &'a Repository,
    chain: &'a Chain,
    live: Cursor<'a>,
    segments: Segments<'a>,
    loaded: Vec<u8>,
    /// The last sequence of the segment whose fingerprints are loaded.
    loaded_through: u64,
}

impl<'a> Fingerprints<'a> {
    pub(super) fn new(repository: &'a Repository, chain: &'a Chain, point: &'a Point) -> Self {
        let (live, segments) = (Cursor::new(&point.live), Segments::new(repository, chain, point));
        Fingerprints { repository, chain, live, segments, loaded: Vec::new(), loaded_through: 0 }
    }

    /// Whether the point has this message. Successive calls must pass ascending sequences.
    pub(super) fn contains(&mut self, message: &BackupMessage) -> Result<bool> {
        let sequence = message.sequence.get();
        if !self.live.contains(sequence..=sequence) {
            return Ok(false);
        }
        if sequence > self.loaded_through {
            let Some(segment) = self.segments.covering(sequence)? else { return Ok(false) };
            self.loaded = self.repository.read(&self.chain.fingerprints(&segment.id))?;
            self.loaded_through = segment.last;
        }
        Ok(contains(&self.loaded, message))
    }
}
