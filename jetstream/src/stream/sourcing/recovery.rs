//! Where sources resume after a restart.

use super::delivery::{StoredFrom, read_source_header};
use super::link::Link;
use super::names::old_origin_name;
use crate::config::StreamSource;
use crate::headers;
use crate::store::Lookup;
use crate::store::error::{StoreError, StoreResult};
use crate::store::filter::SubjectFilter;
use crate::store::read_budget::{ALLOWANCE, quickly};
use crate::store::source_positions::{SourcePosition, SourcePositions};
use crate::stream::Stream;
use crate::types::StreamSequence;
use crate::util::time::Timestamp;
use std::task::Poll;
use sublist::transform::transform_untokenize;

/// The most messages that one call of [`has_sourced_since`] looks at.
pub(super) const MAX_SEARCHED_PER_TURN: usize = 1_024;

/// The subjects under which messages of a source may be stored.
fn stored_subjects(source: &StreamSource) -> Vec<Vec<u8>> {
    if source.subject_transforms.is_empty() {
        return vec![source.filter_subject.clone().into_bytes()];
    }
    let subjects = source.subject_transforms.iter().map(|transform| {
        if transform.destination.is_empty() {
            transform.source.clone().into_bytes()
        } else {
            destination_filter(&transform.destination)
        }
    });
    subjects.collect()
}

/// A filter that matches every subject that a transform's destination can yield.
fn destination_filter(destination: &str) -> Vec<u8> {
    let (subject, _) = transform_untokenize(destination.as_bytes());
    let mut filter = Vec::new();
    for token in subject.split_inclusive(|byte| *byte == b'.') {
        if token.starts_with(b"{{") {
            // Functions other than `wildcard` may yield several tokens.
            filter.push(b'>');
            break;
        }
        filter.extend_from_slice(token);
    }
    filter
}

/// The source that a stored message's header names, and the message's position in it.
fn stored_from(header: &[u8], known: &SourcePositions) -> Option<(StoredFrom, SourcePosition)> {
    let (mut from, position) = read_source_header(headers::value(header, headers::STREAM_SOURCE)?)?;
    if let StoredFrom::Source(name) = &mut from {
        *name = known.full_name(name);
    }
    Some((from, position))
}

fn is_of_link(from: &StoredFrom, link: &Link) -> bool {
    match from {
        StoredFrom::Source(name) => *name == link.index_name,
        StoredFrom::Origin(name) => {
            *name == link.source.name || *name == old_origin_name(&link.source)
        }
    }
}

/// Whether the stream's creation or a stored message proves that the source of link `number` has
/// reached its position at `time` or later. Searches backwards from `next`, which it moves, and is
/// pending after a turn's work or one slow read.
pub(super) fn has_sourced_since(
    stream: &mut Stream,
    number: usize,
    time: Timestamp,
    next: &mut StreamSequence,
) -> StoreResult<Poll<bool>> {
    // A restored stream may be younger than its positions.
    let state = stream.store.fast_state();
    let is_restored = stream.restore_point().is_some()
        || (state.messages > 0 && stream.is_from_backup(state.first_time));
    if !is_restored && stream.created() > time {
        return Ok(Poll::Ready(true));
    }

    let link = stream.sourcing.link(number).filter(|_| !next.is_zero());
    let Some(link) = link else { return Ok(Poll::Ready(false)) };
    let known = stream.store.peek(|store| store.source_positions());
    let mut filter = stream.filter_for(&[number]);
    let mut allowance = ALLOWANCE;
    for _ in 0..MAX_SEARCHED_PER_TURN {
        let start = *next;
        let quick = stream
            .store
            .with(|store| quickly(store, &mut allowance, |it| it.load_previous(&filter, start)));
        let is_slow = quick.is_none();
        if is_slow && !filter.is_all() {
            // With a filter, one lookup may load any number of blocks.
            filter = SubjectFilter::All;
            continue;
        }
        let found = quick
            .unwrap_or_else(|| stream.store.with(|store| store.load_previous(&filter, start)))?
            .found();
        let Some(message) = found.filter(|it| it.timestamp() >= time) else {
            return Ok(Poll::Ready(false));
        };
        *next = message.sequence().previous();

        if stored_from(message.header(), &known).is_some_and(|(from, _)| is_of_link(&from, link)) {
            return Ok(Poll::Ready(true));
        }
        if is_slow {
            break;
        }
    }
    Ok(Poll::Pending)
}

impl Stream {
    /// Resumes the `wanted` links after the newest stored message from their source. The store
    /// remembers most positions; the rest are found by scanning backwards from the last message.
    pub(super) fn recover_positions(&mut self, mut wanted: Vec<usize>) {
        if wanted.is_empty() {
            return;
        }

        let known = self.store.peek(|store| store.source_positions());
        // This dates a position without a time, before other sources and publishers move it on.
        let last_time = self.store.fast_state().last_time;
        wanted.retain(|number| {
            let Some(link) = self.sourcing.link_mut(*number) else { return false };
            link.resumed_by = last_time;
            link.is_position_unread = false;
            link.predecessors = known.predecessors(&link.source);
            link.is_position_lost = known.is_lost(&link.index_name);
            let Some(position) = known.get(&link.index_name) else { return true };
            link.resume_after(position.clone());
            false
        });

        let mut next = self.last_sequence;
        let mut filter = self.filter_for(&wanted);
        let mut span_start = StreamSequence::new(u64::MAX);
        while !wanted.is_empty() && !next.is_zero() {
            // A source that has never sent a message would have the whole stream read.
            if next < span_start {
                let is_wanted = |header: &[u8]| {
                    let Some((from, _)) = stored_from(header, &known) else { return false };
                    let mut links = wanted.iter().filter_map(|number| self.sourcing.link(*number));
                    links.any(|link| is_of_link(&from, link))
                };
                let Some(span) =
                    self.store.peek(|store| store.previous_span_from_source(next, &is_wanted))
                else {
                    break;
                };
                (span_start, next) = span;
            }

            let message = match self.store.with(|store| store.load_previous(&filter, next)) {
                Ok(Lookup::Found(message)) => message,
                Ok(Lookup::Exhausted(_)) => break,
                Err(error) => return self.postpone_positions(&wanted, &error),
            };
            next = message.sequence().previous();
            let Some((from, mut position)) = stored_from(message.header(), &known) else {
                continue;
            };
            position.stored = message.timestamp();

            let before = wanted.len();
            wanted.retain(|number| {
                let Some(link) = self.sourcing.link_mut(*number) else { return false };
                let is_from = is_of_link(&from, link);
                if is_from {
                    link.resume_after(position.clone());
                    self.store.with(|store| {
                        store.set_source_position(&link.index_name, position.clone())
                    });
                }
                !is_from
            });
            if wanted.len() != before {
                filter = self.filter_for(&wanted);
            }
        }
    }

    fn postpone_positions(&mut self, wanted: &[usize], error: &StoreError) {
        for number in wanted {
            if let Some(link) = self.sourcing.link_mut(*number) {
                link.is_position_unread = true;
                link.failed(None);
            }
        }
        let label = format!("'{} > {}'", self.context.account, self.config.name);
        self.warn(format!("Stream {label} cannot find where its sources resume: {error}"));
    }

    /// Records the position of a sourced message that the store does not note by itself: an
    /// interest stream drops it, or a replica applies it before it has learned of its first source.
    pub(in crate::stream) fn record_source_position(&mut self, header: &[u8], stored: Timestamp) {
        if self.config.mirror.is_none()
            && let Some((StoredFrom::Source(name), mut position)) =
                headers::value(header, headers::STREAM_SOURCE).and_then(read_source_header)
        {
            position.stored = stored;
            self.store.with(|store| store.set_source_position(&name, position));
        }
    }

    fn filter_for(&self, wanted: &[usize]) -> SubjectFilter {
        // A transform of the whole stream may have put messages anywhere.
        if self.config.subject_transform.is_some() {
            return SubjectFilter::All;
        }
        let links = wanted.iter().filter_map(|number| self.sourcing.link(*number));
        SubjectFilter::any(links.flat_map(|link| stored_subjects(&link.source)))
    }
}

#[cfg(test)]
mod tests {
    use super::destination_filter;

    #[test]
    fn the_scan_covers_what_functions_yield() {
        assert_eq!(destination_filter("p.$1.q"), b"p.*.q");
        assert_eq!(destination_filter("p.$1.{{partition(3, 1)}}.q"), b"p.*.>");
    }
}
