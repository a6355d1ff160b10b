//! The first pass over a snapshot: finds the live sequences, and whether the snapshot continues the
//! previous point. It writes nothing, so an incomplete snapshot can be requested again.

use super::Base;
use super::consumers::lower_ack_floor;
use super::fingerprints::Fingerprints;
use crate::archive::{Archive, Head};
use crate::error::{Error, Result};
use crate::output::Output;
use crate::point::{Cursor, Point};
use crate::repository::Repository;
use jetstream::backup::{BackupState, SequenceRanges};
use std::fs::File;

pub(super) struct Survey {
    pub head: Head,
    pub live: SequenceRanges,
    /// Whether the base has every live message up to the base's last sequence.
    pub continues_base: bool,
    pub is_partial: bool,
    /// See [`lower_ack_floor`].
    pub repaired_consumers: Vec<String>,
}

impl Survey {
    pub(super) fn of(
        snapshot: &File,
        base: Option<&Base>,
        repository: &Repository,
        output: &Output,
    ) -> Result<Survey> {
        let (mut head, mut messages) = Archive::open_file(snapshot).map_err(|reason| {
            let advice = "the tar format of Go before 2.15 and of js_tar_backups is not supported";
            Error::Refused(format!("cannot read the server's snapshot: {reason} ({advice})"))
        })?;
        let repair = |name: &mut String| {
            let repaired = head.consumers.get(name).and_then(|json| lower_ack_floor(json));
            repaired.is_some_and(|json| head.consumers.insert(name.clone(), json).is_some())
        };
        let repaired_consumers = head.invalid_consumers.extract_if(.., repair).collect();
        let omitted = head.state.omitted.take();
        let is_partial = omitted.is_some();

        let base = base.filter(|base| base.point.last_sequence() <= head.state.last_seq);
        let saved_through = base.map_or(0, |base| base.point.last_sequence());
        let mut continues_base = base.is_some_and(|base| match &omitted {
            Some(omitted) => {
                let mut saved = Cursor::new(&base.point.live);
                omitted.through == saved_through && omitted.live.iter().all(|it| saved.contains(it))
            }
            None => base.point.has_fingerprints,
        });
        let mut saved = base.map(|it| Fingerprints::new(repository, &it.name.chain, &it.point));

        let mut live = omitted.map(|omitted| omitted.live).unwrap_or_default();
        let mut last_recognised = 0;
        let mut new_messages = 0;
        while let Some(message) = messages.next_message().map_err(unreadable)? {
            let sequence = message.sequence.get();
            if sequence > head.state.last_seq {
                return Err(unreadable(format!("message {sequence} is beyond the stream's end")));
            }
            live.push(sequence..=sequence);
            output.advance(message.payload.len());
            if sequence > saved_through {
                new_messages += 1;
            } else if let Some(saved) = saved.as_mut()
                && continues_base
            {
                last_recognised = sequence;
                continues_base = match saved.contains(&message) {
                    Err(damage @ Error::Damaged { .. }) => {
                        super::warn_of_damage(
                            output,
                            base.map_or("", |it| it.point.stream()),
                            &damage,
                        );
                        false
                    }
                    found => found?,
                };
            }
        }

        // If the snapshot lacks messages, try to take them from the base. This requires that the
        // snapshot contains the base's last message, which proves that both have the same history.
        if let Some(base) = base
            && continues_base
            && live.count() < head.state.messages
            && last_recognised == base.point.live.last()
            && let Some(all) = announced_messages(&head.state, &base.point, new_messages)
        {
            live = all;
        }
        Ok(Survey { head, live, continues_base, is_partial, repaired_consumers })
    }
}

pub(super) fn unreadable(reason: String) -> Error {
    Error::Refused(format!("cannot read the server's snapshot: {reason}"))
}

/// Returns the sequences that a Go server's snapshot has announced, if the base has all messages
/// that were removed during the snapshot. That is the normal case for a busy stream at its limits.
///
/// The stream can only have held messages of the base and messages with later sequences. If their
/// number equals the number that the snapshot has announced, the stream held all of them.
fn announced_messages(state: &BackupState, base: &Point, new: u64) -> Option<SequenceRanges> {
    let from_first = |first: u64, last| first.max(state.first_seq)..=last;
    let mut all: SequenceRanges =
        base.live.iter().map(|it| from_first(*it.start(), *it.end())).collect();
    let saved = all.count();
    all.push(from_first(base.last_sequence().checked_add(1)?, state.last_seq));
    (all.count() == state.messages && all.count() - saved == new).then_some(all)
}
