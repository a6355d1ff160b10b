//! Where sources resume after a restart.

use super::delivery::{StoredFrom, read_source_header};
use super::link::Link;
use crate::Stream;
use jetstream_api::config::StreamSource;
use jetstream_api::headers;
use jetstream_api::stream::source_names::old_origin_name;
use jetstream_api::types::StreamSequence;
use jetstream_store::Lookup;
use jetstream_store::epochs::EpochRecord;
use jetstream_store::error::StoreError;
use jetstream_store::filter::SubjectFilter;
use jetstream_store::source_positions::{SourcePosition, SourcePositions};
use jetstream_util::time::Timestamp;
use sublist::transform::transform_untokenize;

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

/// Resumes a link after its stored position, or at the earlier position to which it has been
/// rewound since.
fn resume(link: &mut Link, stored: &SourcePosition, epochs: &EpochRecord) {
    let source = epochs.sources.get(&link.index_name);
    let sequence = source.map_or(stored.sequence, |source| source.resumes_after(stored));
    link.resume_after(SourcePosition { sequence, ..stored.clone() });
}

impl Stream {
    /// Resumes the `wanted` links after the newest stored message from their source. The store
    /// remembers most positions; the rest are found by scanning backwards from the last message.
    pub(super) fn recover_positions(&mut self, mut wanted: Vec<usize>) {
        if wanted.is_empty() {
            return;
        }

        let known = self.store.peek(|store| store.source_positions());
        wanted.retain(|number| {
            let Some(link) = self.sourcing.link_mut(*number) else { return false };
            link.is_position_unread = false;
            link.predecessors = known.predecessors(&link.source);
            link.is_position_lost = known.is_lost(&link.index_name);
            let Some(position) = known.get(&link.index_name) else { return true };
            resume(link, position, self.epochs.record());
            false
        });

        let mut next = self.last_sequence;
        let mut filter = self.filter_for(&wanted);
        let mut span_start = StreamSequence::new(u64::MAX);
        while !wanted.is_empty() && !next.is_zero() {
            // Skip the spans without a wanted source. Otherwise a source that has never sent a
            // message would cause a read of the whole stream.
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
                    resume(link, &position, self.epochs.record());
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

    /// Records the position of a sourced message in the cases that the store does not track: an
    /// interest stream drops the message, or a replica applies it before it has learned of its
    /// first source.
    pub(crate) fn record_source_position(&mut self, header: &[u8], stored: Timestamp) {
        if self.config.mirror.is_none()
            && let Some((StoredFrom::Source(name), mut position)) =
                headers::value(header, headers::STREAM_SOURCE).and_then(read_source_header)
        {
            position.stored = stored;
            self.store.with(|store| store.set_source_position(&name, position));
        }
    }

    fn filter_for(&self, wanted: &[usize]) -> SubjectFilter {
        // The stream's own transform may have stored messages under any subject.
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
    fn scan_filter_covers_all_subjects_that_transform_functions_yield() {
        assert_eq!(destination_filter("p.$1.q"), b"p.*.q");
        assert_eq!(destination_filter("p.$1.{{partition(3, 1)}}.q"), b"p.*.>");
    }
}
