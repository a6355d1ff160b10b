//! Where sources resume after a restart.

use super::context::LinkContext;
use super::delivery::{SourceName, read_source_header};
use super::link::Link;
use jetstream_api::config::{StreamConfig, StreamSource};
use jetstream_api::headers;
use jetstream_api::stream::source_names::old_origin_name;
use jetstream_api::types::StreamSequence;
use jetstream_store::Lookup;
use jetstream_store::epochs::EpochRecord;
use jetstream_store::error::StoreError;
use jetstream_store::filter::SubjectFilter;
use jetstream_store::source_positions::{SourcePosition, SourcePositions};
use jetstream_util::time::Timestamp;
use std::time::Duration;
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
fn stored_from(header: &[u8], known: &SourcePositions) -> Option<(SourceName, SourcePosition)> {
    let (mut from, position) = read_source_header(headers::value(header, headers::STREAM_SOURCE)?)?;
    if let SourceName::Source(name) = &mut from {
        *name = known.full_name(name);
    }
    Some((from, position))
}

fn is_of_link(from: &SourceName, link: &Link) -> bool {
    let config = link.config();
    match from {
        SourceName::Source(name) => *name == config.index_name(),
        SourceName::Origin(name) => {
            *name == config.source().name || *name == old_origin_name(config.source())
        }
    }
}

/// Resumes a link after its stored position, or at the earlier position to which it has been
/// rewound since.
fn resume(link: &mut Link, stored: &SourcePosition, epochs: &EpochRecord) {
    let source = epochs.sources.get(link.config().index_name());
    let sequence = source.map_or(stored.sequence, |source| source.resumes_after(stored));
    link.resume_after(SourcePosition { sequence, ..stored.clone() });
}

/// A search for positions that a failed read has interrupted.
pub(super) struct UnfinishedSearch {
    /// The numbers of the links whose position is still unknown.
    pub(super) links: Vec<usize>,
    /// No message after this sequence is from their sources.
    pub(super) next: StreamSequence,
    /// The pause before the search continues, if it only waits for remote storage.
    pub(super) pause: Option<Duration>,
}

/// Resumes the links with the `wanted` numbers after the newest stored message from their source.
/// The store remembers most positions; the rest are found by scanning backwards from `next`.
pub(super) fn recover_positions(
    links: &mut [Link],
    mut wanted: Vec<usize>,
    mut next: StreamSequence,
    cx: &mut LinkContext<'_>,
) -> Option<UnfinishedSearch> {
    if wanted.is_empty() {
        return None;
    }

    let known = cx.store.peek(|store| store.source_positions());
    wanted.retain(|number| {
        let link = &mut links[*number];
        link.load_history(&known);
        let Some(position) = known.get(link.config().index_name()) else { return true };
        resume(link, position, cx.epochs.record());
        false
    });

    let mut filter = filter_for(links, &wanted, cx.config);
    let mut span_start = StreamSequence::new(u64::MAX);
    while !wanted.is_empty() && !next.is_zero() {
        // Skip the spans without a wanted source. Otherwise a source that has never sent a message
        // would cause a read of the whole stream.
        if next < span_start {
            let is_wanted = |header: &[u8]| {
                let Some((from, _)) = stored_from(header, &known) else { return false };
                wanted.iter().any(|number| is_of_link(&from, &links[*number]))
            };
            let Some(span) =
                cx.store.peek(|store| store.previous_span_from_source(next, &is_wanted))
            else {
                break;
            };
            (span_start, next) = span;
        }

        let message = match cx.store.with(|store| store.load_previous(&filter, next)) {
            Ok(Lookup::Found(message)) => message,
            Ok(Lookup::Exhausted(_)) => break,
            Err(StoreError::Remote(error)) => {
                return Some(UnfinishedSearch { links: wanted, next, pause: Some(error.pause()) });
            }
            Err(error) => {
                let stream = cx.label();
                cx.warn(format!("Stream {stream} cannot find where its sources resume: {error}"));
                return Some(UnfinishedSearch { links: wanted, next, pause: None });
            }
        };
        next = message.sequence().previous();
        let Some((from, mut position)) = stored_from(message.header(), &known) else {
            continue;
        };
        position.stored = message.timestamp();

        let before = wanted.len();
        wanted.retain(|number| {
            let link = &mut links[*number];
            let is_from = is_of_link(&from, link);
            if is_from {
                resume(link, &position, cx.epochs.record());
                let index_name = link.config().index_name();
                cx.store.with(|store| store.set_source_position(index_name, position.clone()));
            }
            !is_from
        });
        if wanted.len() != before {
            filter = filter_for(links, &wanted, cx.config);
        }
    }
    None
}

/// Returns the index name of the source that a message's header names, and the position of the
/// message, which the stream has stored at the time `stored`.
pub(super) fn position_in_header(
    header: &[u8],
    stored: Timestamp,
) -> Option<(String, SourcePosition)> {
    match read_source_header(headers::value(header, headers::STREAM_SOURCE)?)? {
        (SourceName::Source(name), position) => Some((name, SourcePosition { stored, ..position })),
        (SourceName::Origin(_), _) => None,
    }
}

/// Returns a filter for the subjects under which `stream` stores messages of the `wanted` links.
fn filter_for(links: &[Link], wanted: &[usize], stream: &StreamConfig) -> SubjectFilter {
    // The stream's own transform may have stored messages under any subject.
    if stream.subject_transform.is_some() {
        return SubjectFilter::All;
    }
    let sources = wanted.iter().map(|number| links[*number].config().source());
    SubjectFilter::any(sources.flat_map(stored_subjects))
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
