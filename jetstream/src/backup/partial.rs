//! Partial backups, which leave out the messages that the client has saved before.
//!
//! A client that sends [`BACKUP_AFTER`](jetstream_api::headers::BACKUP_AFTER) gets the stream's
//! *position* in the backup's state, and sends that position with its next request. If the stream
//! still has the same history up to that position, the backup lists the earlier messages as ranges
//! of sequences. Any other value of the header yields a complete backup.

use super::SequenceRanges;
use jetstream_store::epochs::{EpochId, Epochs};
use jetstream_util::time::Timestamp;
use serde::{Deserialize, Serialize};

/// The messages that a partial backup leaves out.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Omitted {
    /// The backup has only the messages after this sequence.
    pub through: u64,
    /// The sequences up to `through` that still have a message.
    pub live: SequenceRanges,
}

/// The data that identifies the history of a stream's messages.
pub(crate) struct History<'a> {
    /// The stream's creation time. A mirror has the epochs of its origin, so only this time
    /// distinguishes the mirror from an earlier mirror that had other transforms.
    pub created: Timestamp,
    pub epochs: &'a Epochs,
    pub last: u64,
}

impl History<'_> {
    /// The position of the stream's end; `None` if the epoch of the last sequence is unknown.
    pub(crate) fn end(&self) -> Option<String> {
        self.position(self.last)
    }

    /// The sequence of `position`, if the position is part of this history.
    pub(crate) fn confirm(&self, position: &[u8]) -> Option<u64> {
        let position = std::str::from_utf8(position).ok()?;
        let sequence = position.rsplit(':').next()?.parse().ok()?;
        (sequence <= self.last && self.position(sequence)? == position).then_some(sequence)
    }

    fn position(&self, sequence: u64) -> Option<String> {
        let epoch = self.epochs.at(sequence);
        let created = self.created.nanos();
        (epoch != EpochId::UNKNOWN).then(|| format!("{created:x}:{epoch:x}:{sequence}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incremental_backup_position_is_accepted_only_if_creation_time_and_epoch_match() {
        let epochs = Epochs::try_from("a:3,b:6".to_owned()).expect("a list");
        let history = History { created: Timestamp::from_nanos(0xc), epochs: &epochs, last: 8 };
        assert_eq!(history.end().as_deref(), Some("c:b:8"));
        for (position, confirmed) in [
            ("c:b:8", Some(8)),
            ("c:a:5", Some(5)),
            ("c:a:6", None),
            ("c:b:9", None),
            ("d:b:8", None),
            ("c:0:2", None),
            ("c:a:0", None),
            ("8", None),
            ("", None),
        ] {
            assert_eq!(history.confirm(position.as_bytes()), confirmed, "{position}");
        }
    }
}
