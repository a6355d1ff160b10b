//! The file that takes the place of a block whose bytes are in the bucket.
//!
//! A stub keeps the block's name, `N.blk`, so that one rename moves a block in either direction.
//! The file has two equal copies of this, so that damage to one copy loses nothing:
//!
//! ```text
//! | magic: 16 | owner: u64 | folder: 2 u64 | object: u64 | length: u64 | sealed: u8 | secret: 32 |
//! | first bytes: 24 | last bytes: 8 | a sum for each chunk: 16 each | xxh64 of all this: u64 |
//! ```
//!
//! Numbers are little-endian. A sum is the 128-bit HighwayHash of the chunk's number and its bytes
//! in the object, keyed with the secret, so whoever can write to the bucket cannot forge a chunk.
//!
//! The object of an encrypted block is *sealed*: encrypted again, with ChaCha20 under the secret. A
//! rewritten block keeps its keystream, and two versions in a bucket would reveal their plaintext.

use crate::name::{FolderId, ObjectName, OwnerId};
use chacha20::ChaCha20;
use chacha20::cipher::{KeyIvInit, StreamCipher, StreamCipherSeek};
use highway::{HighwayHash, HighwayHasher, Key};
use jetstream_disk::{Disk, DiskFile, OpenMode, read_full_at};
use std::io;
use std::ops::Range;
use std::path::Path;
use xxhash_rust::xxh64::xxh64;

/// The unit in which an object is verified, and therefore the smallest download.
pub(crate) const CHUNK_BYTES: u64 = 64 << 10;
/// How many of a block's first bytes its stub has. Startup reads those and the last bytes.
pub const HEAD_BYTES: usize = 24;
const TAIL_BYTES: usize = 8;
/// The longest block that a stub can stand for.
pub(crate) const MAX_BLOCK_BYTES: u64 = 256 << 20;
/// A longer file is no stub.
const MAX_FILE_BYTES: u64 = 2 * (256 + MAX_BLOCK_BYTES / CHUNK_BYTES * 16);
/// As the start of a block, these bytes would be a record of 2 GiB.
const MAGIC: [u8; 16] = *b"\xFF\xFF\xFF\xFFremote blk 1";

/// The description of one object.
#[derive(Clone, PartialEq, Eq)]
pub struct Stub {
    name: ObjectName,
    len: u64,
    is_sealed: bool,
    secret: [u8; 32],
    head: [u8; HEAD_BYTES],
    tail: [u8; TAIL_BYTES],
    sums: Vec<u128>,
}

impl std::fmt::Debug for Stub {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Stub({}, {} bytes)", self.name, self.len)
    }
}

impl Stub {
    /// Turns the bytes of a block file into those of its object, and describes the object. Returns
    /// `None` if the file is too short or too long.
    pub(crate) fn of(
        name: ObjectName,
        secret: [u8; 32],
        is_sealed: bool,
        bytes: &mut [u8],
    ) -> Option<Stub> {
        let len = Some(bytes.len() as u64).filter(|len| *len <= MAX_BLOCK_BYTES)?;
        let (head, tail) = (*bytes.first_chunk()?, *bytes.last_chunk()?);
        let mut stub = Stub { name, len, is_sealed, secret, head, tail, sums: Vec::new() };
        stub.apply_seal(bytes, 0);
        let chunks = bytes.chunks(CHUNK_BYTES as usize).enumerate();
        stub.sums = chunks.map(|(number, chunk)| stub.sum(number, chunk)).collect();
        Some(stub)
    }

    /// Reads the file at `path`. Returns `None` if the file is not a stub. `disk` must not be a
    /// [`RemoteDisk`](crate::RemoteDisk), which hides stubs.
    ///
    /// # Errors
    /// The file is missing or unreadable.
    pub fn read(disk: &dyn Disk, path: &Path) -> io::Result<Option<Stub>> {
        Stub::read_from(disk.open(path, OpenMode::Read)?.as_ref())
    }

    pub(crate) fn read_from(file: &dyn DiskFile) -> io::Result<Option<Stub>> {
        let len = file.len()?;
        if len > MAX_FILE_BYTES {
            return Ok(None);
        }
        let mut bytes = vec![0; len as usize];
        read_full_at(file, &mut bytes, 0)?;
        // The second copy is looked for only in the middle, and only if the file is no block. A
        // publisher can put a stub's bytes into a message, but cannot choose how a block begins.
        let similar = bytes.iter().zip(MAGIC).filter(|(found, magic)| *found == magic).count();
        let second = (similar >= MAGIC.len() - 2).then(|| &bytes[bytes.len() / 2..]);
        Ok(Stub::decode(&bytes).or_else(|| Stub::decode(second?)))
    }

    /// The name of the object.
    pub fn name(&self) -> ObjectName {
        self.name
    }

    /// The length of the block file, and of the object.
    pub fn block_bytes(&self) -> u64 {
        self.len
    }

    /// The length of the stub's file.
    pub fn file_bytes(&self) -> u64 {
        self.encode().len() as u64
    }

    /// The bytes of the stub's file.
    pub fn encode(&self) -> Vec<u8> {
        let ObjectName { owner, folder, id } = self.name;
        let mut out = MAGIC.to_vec();
        for number in [owner.0, folder.stream, folder.random, id, self.len] {
            out.extend(number.to_le_bytes());
        }
        out.push(self.is_sealed.into());
        out.extend(self.secret);
        out.extend(self.head);
        out.extend(self.tail);
        out.extend(self.sums.iter().flat_map(|sum| sum.to_le_bytes()));
        out.extend(xxh64(&out, 0).to_le_bytes());
        out.repeat(2)
    }

    /// Decodes the copy with which `file` begins.
    fn decode(file: &[u8]) -> Option<Stub> {
        let mut rest = file.strip_prefix(&MAGIC)?;
        let mut number = || take(&mut rest).map(u64::from_le_bytes);
        let owner = OwnerId(number()?);
        let folder = FolderId { stream: number()?, random: number()? };
        let name = ObjectName { owner, folder, id: number()? };
        let len = number().filter(|len| (HEAD_BYTES as u64..=MAX_BLOCK_BYTES).contains(len))?;
        let is_sealed = take(&mut rest)? != [0];
        let (secret, head, tail) = (take(&mut rest)?, take(&mut rest)?, take(&mut rest)?);
        let sums = (0..len.div_ceil(CHUNK_BYTES)).map(|_| take(&mut rest).map(u128::from_le_bytes));
        let sums = sums.collect::<Option<_>>()?;

        let checksum = xxh64(&file[..file.len() - rest.len()], 0);
        (take(&mut rest)? == checksum.to_le_bytes()).then_some(Stub {
            name,
            len,
            is_sealed,
            secret,
            head,
            tail,
            sums,
        })
    }

    /// The bytes of the block in `range`, if the stub itself has them.
    pub(crate) fn own_bytes(&self, range: &Range<u64>) -> Option<&[u8]> {
        let within = |bytes: &'_ [u8], at: u64| {
            let start = usize::try_from(range.start.checked_sub(at)?).ok()?;
            Some(start..start + (range.end - range.start) as usize)
                .filter(|it| it.end <= bytes.len())
        };
        let in_tail = || within(&self.tail, self.len - TAIL_BYTES as u64).map(|it| &self.tail[it]);
        within(&self.head, 0).map(|it| &self.head[it]).or_else(in_tail)
    }

    /// The whole chunks that cover `range`.
    pub(crate) fn chunks_of(&self, range: &Range<u64>) -> Range<u64> {
        let start = range.start / CHUNK_BYTES * CHUNK_BYTES;
        start..range.end.next_multiple_of(CHUNK_BYTES).min(self.len)
    }

    /// Whether `bytes` are exactly the chunks `range` of the object.
    pub(crate) fn confirms(&self, range: &Range<u64>, bytes: &[u8]) -> bool {
        bytes.len() as u64 == range.end - range.start
            && bytes
                .chunks(CHUNK_BYTES as usize)
                .zip(first_chunk(range)..)
                .all(|(chunk, number)| self.is_intact(number, chunk))
    }

    /// Turns what is left of the chunks `range` into bytes of the block, with zeros for each chunk
    /// that fails its sum.
    pub(crate) fn salvage(&self, range: &Range<u64>, bytes: &mut Vec<u8>) {
        bytes.resize((range.end - range.start) as usize, 0);
        for (chunk, number) in bytes.chunks_mut(CHUNK_BYTES as usize).zip(first_chunk(range)..) {
            if self.is_intact(number, chunk) {
                self.apply_seal(chunk, number as u64 * CHUNK_BYTES);
            } else {
                chunk.fill(0);
            }
        }
    }

    /// Turns bytes of the block at `offset` into bytes of the object, or back.
    pub(crate) fn apply_seal(&self, bytes: &mut [u8], offset: u64) {
        if self.is_sealed {
            // The secret belongs to one object, so the nonce need not vary.
            let mut cipher = ChaCha20::new(&self.secret.into(), &[0; 12].into());
            cipher.seek(offset);
            cipher.apply_keystream(bytes);
        }
    }

    fn is_intact(&self, number: usize, chunk: &[u8]) -> bool {
        self.sums.get(number) == Some(&self.sum(number, chunk))
    }

    fn sum(&self, number: usize, chunk: &[u8]) -> u128 {
        let (words, _) = self.secret.as_chunks();
        let mut hasher =
            HighwayHasher::new(Key(std::array::from_fn(|at| u64::from_le_bytes(words[at]))));
        // A whole packet of the hash keeps the chunk's packets aligned.
        let mut position = [0; 32];
        position[..8].copy_from_slice(&(number as u64).to_le_bytes());
        hasher.append(&position);
        let [low, high] = hasher.hash128(chunk);
        u128::from(high) << 64 | u128::from(low)
    }
}

fn first_chunk(range: &Range<u64>) -> usize {
    debug_assert!(range.start.is_multiple_of(CHUNK_BYTES), "a range begins with a chunk");
    (range.start / CHUNK_BYTES) as usize
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (first, later) = rest.split_first_chunk()?;
    *rest = later;
    Some(*first)
}
