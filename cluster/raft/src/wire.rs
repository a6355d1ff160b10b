//! RAFT's messages, entries, members and snapshots as bytes, exactly as the Go server writes them.
//! All numbers are little-endian.
//!
//! ```text
//! vote request   0 term · 8 last term · 16 last index · 24 candidate                           32 bytes
//! vote response  0 term · 8 voter · 16 bit 0 granted, bit 1 empty                              17 bytes
//! append entry   0 leader · 8 term · 16 commit · 24 previous term · 32 previous index
//!                40 u16 number of entries, each: u32 1 + length of data · u8 kind · data
//!                then the sender's term as a varint: 0 unless an older entry is sent again
//! its response   0 term · 8 index · 16 peer · 24 1 for success                                 25 bytes
//! extension      0 kind · 1 sender · 9 term · 17 id · 25 index; ours alone                     33 bytes
//! members        0 u32 cluster size · 4 u32 number of peers · 8 peers · then u16 extension
//! snapshot       0 last term · 8 last index · 16 u32 length of members · 20 members · data
//! ```
//!
//! Decoders accept arbitrary input: malformed input is an error, and allocations are bounded by the
//! input's length. Like the Go server's decoders, they accept trailing bytes, a missing sender's
//! term and a missing extension field.

use bytes::{BufMut, Bytes};
use jetstream_util::varint::{put_uvarint, take_uvarint, uvarint_len};

use super::types::{
    AppendEntry, AppendEntryResponse, Entry, EntryKind, Extension, ExtensionKind, HardState, Index,
    PeerId, PeerState, Position, Record, Snapshot, Term, VoteRequest, VoteResponse,
};

/// Bytes of a vote request.
pub(crate) const VOTE_REQUEST_LEN: usize = 32;
/// Bytes of a vote response.
pub(crate) const VOTE_RESPONSE_LEN: usize = 17;
/// Bytes of a reply to an append entry.
pub(crate) const APPEND_ENTRY_RESPONSE_LEN: usize = 25;
/// The length of an extension. An extension shares subjects with the three messages above, and is
/// distinguished from them by its length.
pub const EXTENSION_LEN: usize = 33;
/// Bytes of an append entry before its entries.
pub(crate) const APPEND_ENTRY_BASE_LEN: usize = 42;
/// The maximum length of one entry's data. The Go server refuses longer data.
pub(crate) const MAX_ENTRY_DATA: usize = i32::MAX as usize;

const GRANTED: u8 = 1;
const EMPTY: u8 = 2;
const NO_PEER: [u8; 8] = [0; 8];

/// An encoding or decoding error. The texts are the Go server's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// A fixed-length message has the wrong length.
    #[error("raft: message of {0} bytes")]
    WrongLength(usize),
    /// An append entry is truncated, or holds an entry of length 0 or of more than
    /// [`MAX_ENTRY_DATA`].
    #[error("raft: append entry corrupt")]
    CorruptAppendEntry,
    /// More than 65,535 entries.
    #[error("raft: append entry can contain a max of 64k entries")]
    TooManyEntries,
    /// An extension of a later version.
    #[error("raft: unknown extension {0}")]
    UnknownExtension(u8),
    /// The peer state is truncated.
    #[error("raft: corrupt peer state")]
    CorruptPeerState,
    /// The snapshot is truncated.
    #[error("raft: snapshot corrupt")]
    CorruptSnapshot,
}

/// Takes fixed-length fields off the front of an input.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (field, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*field)
    }

    fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_le_bytes)
    }

    fn position(&mut self) -> Option<Position> {
        Some(Position::new(self.u64()?, self.u64()?))
    }
}

/// A whole message of `N` bytes.
fn exactly<const N: usize>(message: &[u8]) -> Result<&[u8; N], WireError> {
    message.try_into().map_err(|_| WireError::WrongLength(message.len()))
}

impl VoteRequest {
    /// Encodes the message.
    pub fn encode(&self) -> [u8; VOTE_REQUEST_LEN] {
        let mut out = [0; VOTE_REQUEST_LEN];
        let mut rest = &mut out[..];
        rest.put_u64_le(self.term.0);
        rest.put_u64_le(self.last.term.0);
        rest.put_u64_le(self.last.index.0);
        rest.put_slice(&self.candidate.0);
        out
    }

    /// Reads a message.
    ///
    /// # Errors
    /// [`WireError::WrongLength`].
    pub fn decode(message: &[u8]) -> Result<VoteRequest, WireError> {
        let mut fields = Fields(exactly::<VOTE_REQUEST_LEN>(message)?);
        let read = |fields: &mut Fields<'_>| {
            Some(VoteRequest {
                term: Term(fields.u64()?),
                last: fields.position()?,
                candidate: PeerId(fields.take()?),
            })
        };
        read(&mut fields).ok_or(WireError::WrongLength(message.len()))
    }
}

impl VoteResponse {
    /// Encodes the message.
    pub fn encode(&self) -> [u8; VOTE_RESPONSE_LEN] {
        let mut out = [0; VOTE_RESPONSE_LEN];
        let mut rest = &mut out[..];
        rest.put_u64_le(self.term.0);
        rest.put_slice(&self.voter.0);
        let granted = if self.granted { GRANTED } else { 0 };
        let empty = if self.empty { EMPTY } else { 0 };
        rest.put_u8(granted | empty);
        out
    }

    /// Reads a message.
    ///
    /// # Errors
    /// [`WireError::WrongLength`].
    pub fn decode(message: &[u8]) -> Result<VoteResponse, WireError> {
        let mut fields = Fields(exactly::<VOTE_RESPONSE_LEN>(message)?);
        let read = |fields: &mut Fields<'_>| {
            let term = Term(fields.u64()?);
            let voter = PeerId(fields.take()?);
            let [flags] = fields.take()?;
            let granted = flags & GRANTED != 0;
            let empty = flags & EMPTY != 0;
            Some(VoteResponse { term, voter, granted, empty })
        };
        read(&mut fields).ok_or(WireError::WrongLength(message.len()))
    }
}

impl AppendEntryResponse {
    /// Encodes the message.
    pub fn encode(&self) -> [u8; APPEND_ENTRY_RESPONSE_LEN] {
        let mut out = [0; APPEND_ENTRY_RESPONSE_LEN];
        let mut rest = &mut out[..];
        rest.put_u64_le(self.position.term.0);
        rest.put_u64_le(self.position.index.0);
        rest.put_slice(&self.peer.0);
        rest.put_u8(u8::from(self.success));
        out
    }

    /// Reads a message.
    ///
    /// # Errors
    /// [`WireError::WrongLength`].
    pub fn decode(message: &[u8]) -> Result<AppendEntryResponse, WireError> {
        let mut fields = Fields(exactly::<APPEND_ENTRY_RESPONSE_LEN>(message)?);
        let read = |fields: &mut Fields<'_>| {
            let position = fields.position()?;
            let peer = PeerId(fields.take()?);
            Some(AppendEntryResponse { position, peer, success: fields.take()? == [1] })
        };
        read(&mut fields).ok_or(WireError::WrongLength(message.len()))
    }
}

impl Extension {
    /// Encodes the message.
    pub fn encode(&self) -> [u8; EXTENSION_LEN] {
        let mut out = [0; EXTENSION_LEN];
        let mut rest = &mut out[..];
        rest.put_u8(self.kind as u8);
        rest.put_slice(&self.from.0);
        rest.put_u64_le(self.term.0);
        rest.put_u64_le(self.id);
        rest.put_u64_le(self.index.0);
        out
    }

    /// Reads a message.
    ///
    /// # Errors
    /// [`WireError::WrongLength`] or [`WireError::UnknownExtension`].
    pub fn decode(message: &[u8]) -> Result<Extension, WireError> {
        use ExtensionKind::*;
        const KINDS: [ExtensionKind; 11] = [
            PreVote,
            PreVoteGrant,
            Probe,
            ProbeReply,
            ReadRequest,
            ReadReply,
            Quiesce,
            Quiesced,
            Wake,
            TransferDeclined,
            Received,
        ];
        let [byte, rest @ ..] = exactly::<EXTENSION_LEN>(message)?;
        let kind = KINDS.into_iter().find(|kind| *kind as u8 == *byte);
        let kind = kind.ok_or(WireError::UnknownExtension(*byte))?;
        let read = |fields: &mut Fields<'_>| {
            let from = PeerId(fields.take()?);
            let term = Term(fields.u64()?);
            Some(Extension { kind, from, term, id: fields.u64()?, index: Index(fields.u64()?) })
        };
        read(&mut Fields(rest)).ok_or(WireError::WrongLength(message.len()))
    }
}

impl AppendEntry {
    /// Encodes the entry, for both the wire and the log.
    ///
    /// # Errors
    /// There are too many entries, or one entry is too long.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        let count = u16::try_from(self.entries.len()).map_err(|_| WireError::TooManyEntries)?;
        if self.entries.iter().any(|entry| entry.data.len() > MAX_ENTRY_DATA) {
            return Err(WireError::CorruptAppendEntry);
        }

        let data: usize = self.entries.iter().map(|entry| 5 + entry.data.len()).sum();
        let len = APPEND_ENTRY_BASE_LEN + data + uvarint_len(self.sender_term.0);
        let mut out = Vec::with_capacity(len);
        out.put_slice(&self.leader.map_or(NO_PEER, |leader| leader.0));
        out.put_u64_le(self.term.0);
        out.put_u64_le(self.commit.0);
        out.put_u64_le(self.previous.term.0);
        out.put_u64_le(self.previous.index.0);
        out.put_u16_le(count);

        for entry in &self.entries {
            out.put_u32_le(entry.data.len() as u32 + 1);
            out.put_u8(entry.kind.to_byte());
            out.put_slice(&entry.data);
        }
        put_uvarint(&mut out, self.sender_term.0);
        Ok(out.into())
    }

    /// Decodes a message. The data of its entries are slices of `message`.
    ///
    /// # Errors
    /// [`WireError::CorruptAppendEntry`].
    pub fn decode(message: &Bytes) -> Result<AppendEntry, WireError> {
        let mut fields = Fields(message);
        let head = |fields: &mut Fields<'_>| {
            let leader = Some(fields.take()?).filter(|leader| *leader != NO_PEER).map(PeerId);
            let term = Term(fields.u64()?);
            let commit = Index(fields.u64()?);
            let previous = fields.position()?;
            let count = u16::from_le_bytes(fields.take()?);
            let sender_term = Term(0);
            let entries = Vec::new();
            Some((AppendEntry { leader, term, commit, previous, entries, sender_term }, count))
        };
        let (mut read, count) = head(&mut fields).ok_or(WireError::CorruptAppendEntry)?;

        // An entry takes at least five bytes. The limit keeps a wrong count from allocating more
        // than the input can hold.
        read.entries.reserve_exact(usize::from(count).min(fields.0.len() / 5));
        for _ in 0..count {
            let entry = take_entry(message, &mut fields).ok_or(WireError::CorruptAppendEntry)?;
            read.entries.push(entry);
        }
        read.sender_term = Term(take_uvarint(&mut fields.0).unwrap_or(0));
        Ok(read)
    }
}

fn take_entry(message: &Bytes, fields: &mut Fields<'_>) -> Option<Entry> {
    let len = usize::try_from(fields.u32()?).ok()?;
    let (entry, rest) = fields.0.split_at_checked(len)?;
    fields.0 = rest;
    let (kind, data) = entry.split_first()?;
    Some(Entry { kind: EntryKind::from_byte(*kind), data: message.slice_ref(data) })
}

impl Record {
    /// Returns the entry's bytes, encoding them on first use. These bytes are both stored and sent.
    ///
    /// # Errors
    /// The same errors as [`AppendEntry::encode`]. Never fails for an entry that was received.
    pub fn bytes(&self) -> Result<&Bytes, WireError> {
        if let Some(bytes) = self.encoded().get() {
            return Ok(bytes);
        }
        let bytes = self.entry.encode()?;
        Ok(self.encoded().get_or_init(|| bytes))
    }

    /// Decodes a message, and keeps its bytes so that they can be stored unchanged.
    ///
    /// # Errors
    /// [`WireError::CorruptAppendEntry`].
    pub fn decode(message: Bytes) -> Result<Record, WireError> {
        Ok(Record::received(AppendEntry::decode(&message)?, message))
    }
}

impl PeerState {
    /// Encodes the members in the format of `peers.idx`, snapshots and [`EntryKind::PeerState`].
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(10 + 8 * self.peers.len());
        out.put_u32_le(self.cluster_size);
        out.put_u32_le(self.peers.len() as u32);
        self.peers.iter().for_each(|peer| out.put_slice(&peer.0));
        out.put_u16_le(self.domain_extension);
        out
    }

    /// Reads members.
    ///
    /// # Errors
    /// [`WireError::CorruptPeerState`].
    pub fn decode(bytes: &[u8]) -> Result<PeerState, WireError> {
        let read = |fields: &mut Fields<'_>| {
            let cluster_size = fields.u32()?;
            let len = usize::try_from(fields.u32()?).ok()?.checked_mul(8)?;
            let (peers, rest) = fields.0.split_at_checked(len)?;
            let (peers, _) = peers.as_chunks();
            let domain_extension = Fields(rest).take().map_or(0, u16::from_le_bytes);
            let peers = peers.iter().copied().map(PeerId).collect();
            Some(PeerState { cluster_size, peers, domain_extension })
        };
        read(&mut Fields(bytes)).ok_or(WireError::CorruptPeerState)
    }
}

impl HardState {
    /// The content of `tav.idx`.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = self.term.0.to_le_bytes().to_vec();
        out.extend(self.vote.iter().flat_map(|vote| vote.0));
        out
    }

    /// Decodes the content of `tav.idx`. Returns `None` if the content is too short for a term, and
    /// a state without a vote if it is too short for a vote.
    pub fn decode(bytes: &[u8]) -> Option<HardState> {
        let mut fields = Fields(bytes);
        let term = Term(fields.u64()?);
        Some(HardState { term, vote: fields.take().map(PeerId) })
    }
}

impl Snapshot {
    /// Encodes the header that precedes the replicated state in a snapshot file.
    pub fn encode_head(&self) -> Vec<u8> {
        let peers = self.peers.encode();
        let mut out = Vec::with_capacity(20 + peers.len());
        out.put_u64_le(self.last.term.0);
        out.put_u64_le(self.last.index.0);
        out.put_u32_le(peers.len() as u32);
        out.put_slice(&peers);
        out
    }

    /// Decodes a snapshot's file without its checksum. The state is a slice of `content`.
    ///
    /// # Errors
    /// [`WireError::CorruptSnapshot`], or [`WireError::CorruptPeerState`] for its members.
    pub fn decode(content: &Bytes) -> Result<Snapshot, WireError> {
        let mut fields = Fields(content);
        let corrupt = WireError::CorruptSnapshot;
        let last = fields.position().ok_or(corrupt)?;
        let len = fields.u32().and_then(|len| usize::try_from(len).ok()).ok_or(corrupt)?;
        let (peers, data) = fields.0.split_at_checked(len).ok_or(corrupt)?;
        let peers = PeerState::decode(peers)?;
        Ok(Snapshot { last, peers, data: content.slice_ref(data) })
    }
}

#[cfg(test)]
mod tests;
