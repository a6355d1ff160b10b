//! The files that only this server keeps beside the Go server's files of a stream or consumer.
//!
//! All of them have one format, and a Go server ignores them:
//!
//! ```text
//! | 0xFF 'S' 'F' | version: u8 | content | checksum: u32, little-endian |
//! ```
//!
//! The checksum is the CRC-32C of the file's name and of all preceding bytes. The owner of a file
//! defines the content, and decides what a damaged file means.
//!
//! Version 0.2 wrote the bare content. Such a file is still read, and is recognised by its first
//! byte, which no single flipped bit can produce from `0xFF`.

use std::io;
use std::path::{Path, PathBuf};

const MAGIC: [u8; 3] = [0xFF, b'S', b'F'];
const VERSION: u8 = 1;
/// The first byte of an encoded set of sequences.
const BARE_SEQUENCE_SET: u8 = 22;

/// A kind of side file. The module documentation describes the common format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SideFile {
    /// The sequences that a replica has lost and must fetch from a peer.
    Lost,
    /// The messages that the startup of an unreplicated stream must keep.
    Kept,
    /// The sequences that an unreplicated stream may use before it syncs them.
    Reserved,
    /// The fact that a stream has started again without its messages.
    Emptied,
    /// The fact that a replica has started without its files, and has not caught up since.
    Refilling,
    /// Identifies the RAFT log that a stream or consumer stops using when it is scaled down to one
    /// replica.
    LastLog,
    /// The epochs of a stream and of its sources.
    Epochs,
    /// The ids of removed messages. A stream has several of these files, which are
    /// [numbered](SideFile::numbered_path).
    RemovedIds,
    /// The subjects whose latest message an unreplicated stream has lost.
    LostSubjects,
    /// The sequences between which a replica differs from its peers.
    Suspect,
    /// The folder of a stream's objects in remote storage, and its unfinished erasures.
    Remote,
    /// The erased message whose bytes may remain, or none after the removals of a snapshot.
    Erasing,
}

impl SideFile {
    /// Every kind of side file.
    pub const ALL: [SideFile; 12] = [
        SideFile::Lost,
        SideFile::Kept,
        SideFile::Reserved,
        SideFile::Emptied,
        SideFile::Refilling,
        SideFile::LastLog,
        SideFile::Epochs,
        SideFile::RemovedIds,
        SideFile::LostSubjects,
        SideFile::Suspect,
        SideFile::Remote,
        SideFile::Erasing,
    ];

    /// The name of the file.
    pub fn name(self) -> &'static str {
        match self {
            SideFile::Lost => "lost.db",
            SideFile::Kept => "kept.db",
            SideFile::Reserved => "reserved.db",
            SideFile::Emptied => "emptied.db",
            SideFile::Refilling => "refilling.db",
            SideFile::LastLog => "last-log",
            SideFile::Epochs => "epochs.db",
            SideFile::RemovedIds => "ids.db",
            SideFile::LostSubjects => "lost-subjects.db",
            SideFile::Suspect => "suspect.db",
            SideFile::Remote => "remote.db",
            SideFile::Erasing => "erasing.db",
        }
    }

    /// The kind of the file with this name, if it is a side file.
    pub fn named(name: &str) -> Option<SideFile> {
        SideFile::ALL.into_iter().find(|kind| kind.name() == name || kind.number_of(name).is_some())
    }

    /// The path of one of several files of this kind in `dir`.
    pub fn numbered_path(self, dir: &Path, number: u32) -> PathBuf {
        dir.join(format!("{number}.{}", self.name()))
    }

    /// The number in the name of a [numbered](SideFile::numbered_path) file of this kind.
    pub fn number_of(self, name: &str) -> Option<u32> {
        name.strip_suffix(self.name())?.strip_suffix('.')?.parse().ok()
    }

    /// The path of the file in `dir`, the directory of a stream or consumer.
    pub fn path(self, dir: &Path) -> PathBuf {
        dir.join(self.name())
    }

    /// Returns the bytes of a file that holds `content`.
    pub fn encode(self, content: &[u8]) -> Vec<u8> {
        let mut file = [&MAGIC[..], &[VERSION], content].concat();
        file.extend(self.checksum(&file));
        file
    }

    /// Returns the content of `file`.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`] if the file is damaged or has a later format.
    pub fn decode(self, file: &[u8]) -> io::Result<&[u8]> {
        if file.first().is_some_and(|first| self.is_bare_start(*first)) {
            return Ok(file);
        }

        let invalid = |text: &str| io::Error::new(io::ErrorKind::InvalidData, text);
        let body = match file.split_last_chunk() {
            Some((body, checksum)) if *checksum == self.checksum(body) => body,
            _ => return Err(invalid("the checksum does not match")),
        };
        match body.strip_prefix(&MAGIC) {
            Some([VERSION, content @ ..]) => Ok(content),
            _ => Err(invalid("a later version of the server has written the file")),
        }
    }

    fn checksum(self, bytes: &[u8]) -> [u8; 4] {
        crc32c::crc32c_append(crc32c::crc32c(self.name().as_bytes()), bytes).to_le_bytes()
    }

    /// Whether a file of version 0.2 can begin with this byte.
    fn is_bare_start(self, first: u8) -> bool {
        match self {
            SideFile::Lost => first == BARE_SEQUENCE_SET,
            SideFile::Kept | SideFile::Emptied => first == b'{',
            SideFile::Reserved => first.is_ascii_digit(),
            SideFile::Refilling
            | SideFile::Epochs
            | SideFile::RemovedIds
            | SideFile::LostSubjects
            | SideFile::Suspect
            | SideFile::Remote
            | SideFile::Erasing => false,
            SideFile::LastLog => first.is_ascii_alphanumeric(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_and_every_truncation_is_noticed() {
        for kind in SideFile::ALL {
            let file = kind.encode(b"{content}");
            assert_eq!(kind.decode(&file).expect("a sound file"), b"{content}");
            for bit in 0..file.len() * 8 {
                let mut flipped = file.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                assert!(kind.decode(&flipped).is_err(), "{kind:?}, bit {bit}");
            }
            for length in 0..file.len() {
                assert!(kind.decode(&file[..length]).is_err(), "{kind:?}, {length} bytes");
            }
            assert!(kind.decode(&vec![0; file.len()]).is_err(), "{kind:?}, zeros");
        }
    }

    #[test]
    fn a_file_of_another_kind_or_a_later_version_is_refused() {
        assert!(SideFile::Kept.decode(&SideFile::Emptied.encode(b"{}")).is_err());

        let mut later = [&MAGIC[..], &[VERSION + 1], b"{}"].concat();
        later.extend(SideFile::Kept.checksum(&later));
        let error = SideFile::Kept.decode(&later).expect_err("an unknown format");
        assert!(error.to_string().contains("later version"), "{error}");
    }

    #[test]
    fn side_files_written_by_version_0_2_without_a_header_are_decoded() {
        let files: [(SideFile, &[u8]); 5] = [
            (SideFile::Lost, &[22, 2, 0, 0, 0, 0, 0, 0, 0, 0]),
            (SideFile::Kept, br#"{"through":0,"has_volatile":false}"#),
            (SideFile::Reserved, b"1025\n\n"),
            (SideFile::Emptied, br#"{"cause":""}"#),
            (SideFile::LastLog, b"S-R3F-abcdefgh"),
        ];
        for (kind, file) in files {
            assert_eq!(kind.decode(file).expect("a bare file"), file);
        }
    }
}
