//! The files with the term and vote (`tav.idx`) and the members (`peers.idx`), in the Go server's
//! format, and a copy of both that only our server uses.
//!
//! The Go server's files have no checksum, and a flipped bit in them lets a member vote twice or
//! count with the wrong quorum. `checked.idx` has the same content with a checksum, and the log's
//! condition:
//!
//! ```text
//! 0 u8 version · 1 u8 bit 0 damaged, bit 1 votes lost, bit 2 unsynced entries
//! 2 term and 10 index that the log had reached
//! 18 u32 length of term and vote · these · u32 length of members · these · XXH64 of what is before
//! ```
//!
//! Files that change together are replaced together, starting with `checked.idx`. If `checked.idx`
//! differs from one of the Go server's plain files, then a Go server has used the directory in
//! between, a crash happened between the two writes, or one of the files is corrupt.
//! [`settle_hard_state`] and [`settle_peers`] decide which file counts.

use std::io;
use std::sync::Arc;

use bytes::BufMut;
use jetstream_disk::DiskJob;
use jetstream_store::error::StoreResult;
use jetstream_store::file::disk_error;
use xxhash_rust::xxh64::xxh64;

use super::location::LogLocation;
use crate::types::{Condition, Damage, HardState, PeerState, Position};

const VERSION: u8 = 1;
const DAMAGED: u8 = 1;
const VOTES_LOST: u8 = 2;
const UNSYNCED: u8 = 4;

/// The files that hold a group's term, vote and members.
#[derive(Debug)]
pub(super) struct VoteFiles {
    location: Arc<LogLocation>,
    content: Content,
}

/// The content of the files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Content {
    /// Term and vote, if any were ever written.
    pub hard_state: Option<HardState>,
    /// The members, if any were ever written.
    pub peers: Option<PeerState>,
    /// The recorded condition of the log.
    pub condition: Condition,
    /// Whether entries may have been confirmed without being synced.
    pub has_unsynced: bool,
}

impl VoteFiles {
    /// Reads the files.
    ///
    /// # Errors
    /// A file exists but currently cannot be read.
    pub(super) fn open(location: &Arc<LogLocation>) -> StoreResult<VoteFiles> {
        let mut files = VoteFiles { location: location.clone(), content: Content::default() };
        let copy = files.read("checked.idx")?;
        let is_copied = copy.is_some();
        let copy = copy.and_then(|copy| decode(&copy, location.seed()));
        let term_and_vote = files.read("tav.idx")?.and_then(|tav| HardState::decode(&tav));
        let peers = files.read("peers.idx")?;

        let condition = match &copy {
            Some(copy) => copy.condition,
            // A corrupt `checked.idx` may have recorded damage, so assume that the log is damaged.
            None if is_copied => Condition::Damaged(Damage::default()),
            None => Condition::Sound,
        };
        let copy = copy.unwrap_or_default();
        let settled = Content {
            hard_state: settle_hard_state(term_and_vote, copy.hard_state),
            peers: settle_peers(peers.as_deref(), copy.peers),
            condition,
            has_unsynced: copy.has_unsynced,
        };

        let differs_from_copy = is_copied && term_and_vote != copy.hard_state;
        files.content = Content {
            // If `tav.idx` and `checked.idx` differ, record no term and vote here, so that the
            // write below replaces both files.
            hard_state: if differs_from_copy { None } else { term_and_vote },
            peers: peers.and_then(|peers| PeerState::decode(&peers).ok()),
            ..settled
        };
        // A Go server reads only the plain files, so they must not stay corrupt.
        files.write(settled)?;
        Ok(files)
    }

    fn read(&self, name: &str) -> StoreResult<Option<Vec<u8>>> {
        let path = self.location.dir.join(name);
        match self.location.disk.read(&path) {
            Ok(content) => Ok(Some(content)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(disk_error("read", &path, &error)),
        }
    }

    /// Returns the content of the files.
    pub(super) fn content(&self) -> &Content {
        &self.content
    }

    /// Replaces the files whose content changes. The new content is durable when this call returns.
    pub(super) fn write(&mut self, content: Content) -> StoreResult<()> {
        self.start_write(&content).map_or(Ok(()), |job| self.end_write(&job, content))
    }

    /// Returns the job that replaces the files whose content changes, or `None` if nothing changes.
    pub(super) fn start_write(&self, content: &Content) -> Option<DiskJob> {
        if *content == self.content {
            return None;
        }
        let LogLocation { disk, dir, .. } = &*self.location;
        let mut files = vec![(dir.join("checked.idx"), encode(content, self.location.seed()))];
        if content.hard_state != self.content.hard_state {
            let state = content.hard_state.unwrap_or_default();
            files.push((dir.join("tav.idx"), state.encode()));
        }
        if content.peers != self.content.peers {
            let peers = content.peers.clone().unwrap_or_default();
            files.push((dir.join("peers.idx"), peers.encode()));
        }
        let mut job = DiskJob::default();
        job.replace_together(disk.clone(), dir.clone(), files);
        Some(job)
    }

    /// Runs the job for `content`, unless the job has already run.
    pub(super) fn end_write(&mut self, job: &DiskJob, content: Content) -> StoreResult<()> {
        job.run().map_err(|failure| disk_error("write", &failure.path, &failure.error()))?;
        self.content = content;
        Ok(())
    }
}

/// Reconciles the term and vote from both files. The later term wins. Within one term, a vote wins
/// over no vote, and the checksummed vote wins over the plain vote.
fn settle_hard_state(plain: Option<HardState>, checked: Option<HardState>) -> Option<HardState> {
    let (Some(plain), Some(checked)) = (plain, checked) else { return plain.or(checked) };
    Some(match plain.term.cmp(&checked.term) {
        std::cmp::Ordering::Greater => plain,
        std::cmp::Ordering::Less => checked,
        std::cmp::Ordering::Equal => {
            HardState { term: checked.term, vote: checked.vote.or(plain.vote) }
        }
    })
}

/// Reconciles the members from both files. A difference of a single byte is treated as corruption
/// of the plain file. A Go server changes several bytes when a member joins or leaves, and if it
/// changes only the cluster size, that change is also recorded in its log or snapshot.
fn settle_peers(plain: Option<&[u8]>, checked: Option<PeerState>) -> Option<PeerState> {
    let decoded = plain.and_then(|plain| PeerState::decode(plain).ok());
    let (Some(plain), Some(copy)) = (plain, checked.as_ref().map(PeerState::encode)) else {
        return decoded.or(checked);
    };
    let is_damaged = copy.len() == plain.len()
        && copy.iter().zip(plain).filter(|(copied, plain)| copied != plain).count() == 1;
    if is_damaged { checked } else { decoded.or(checked) }
}

fn encode(content: &Content, seed: u64) -> Vec<u8> {
    let (flags, mark) = match content.condition {
        Condition::Sound => (0, Position::START),
        Condition::Damaged(Damage { mark, votes_lost: false }) => (DAMAGED, mark),
        Condition::Damaged(Damage { mark, votes_lost: true }) => (DAMAGED | VOTES_LOST, mark),
    };
    let mut out = vec![VERSION, flags | if content.has_unsynced { UNSYNCED } else { 0 }];
    out.put_u64_le(mark.term.0);
    out.put_u64_le(mark.index.0);
    let hard_state = content.hard_state.as_ref().map(HardState::encode).unwrap_or_default();
    let peers = content.peers.as_ref().map(PeerState::encode).unwrap_or_default();
    for part in [hard_state, peers] {
        out.put_u32_le(part.len() as u32);
        out.put_slice(&part);
    }
    out.put_u64_le(xxh64(&out, seed));
    out
}

/// Decodes a copy. Returns `None` if the copy is corrupt, or belongs to another group.
pub(super) fn decode(copy: &[u8], seed: u64) -> Option<Content> {
    let (body, sum) = copy.split_last_chunk()?;
    if xxh64(body, seed) != u64::from_le_bytes(*sum) {
        return None;
    }

    let (head, mut rest) = body.split_first_chunk::<18>()?;
    let [VERSION, flags, mark @ ..] = head else { return None };
    let (mark, _) = mark.as_chunks::<8>();
    let &[term, index] = mark else { return None };
    let mark = Position::new(u64::from_le_bytes(term), u64::from_le_bytes(index));
    let damage = Damage { mark, votes_lost: flags & VOTES_LOST != 0 };

    let mut part = || {
        let (len, behind) = rest.split_first_chunk()?;
        let len = usize::try_from(u32::from_le_bytes(*len)).ok()?;
        let (part, behind) = behind.split_at_checked(len)?;
        rest = behind;
        Some(part)
    };
    let hard_state = part()?;
    let peers = part()?;
    Some(Content {
        hard_state: HardState::decode(hard_state),
        peers: PeerState::decode(peers).ok(),
        condition: if flags & DAMAGED == 0 { Condition::Sound } else { Condition::Damaged(damage) },
        has_unsynced: flags & UNSYNCED != 0,
    })
}
