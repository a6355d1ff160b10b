//! The configuration of one link.

use bytes::Bytes;
use jetstream_api::config::StreamSource;
use jetstream_api::stream::source_names::index_name;
use jetstream_util::random::Random;
use parser::compat::quote::quote;
use sublist::subject::{Tokenized, is_valid_literal_subject};
use sublist::transform::SubjectTransform;

/// A mirror or source from the stream's configuration, and the values that are derived from it.
#[derive(Debug)]
pub(in crate::sourcing) struct LinkConfig {
    source: StreamSource,
    /// See [`index_name`].
    index_name: String,
    /// The subject transforms in the order of the configuration, except those that change nothing.
    transforms: Vec<SubjectTransform>,
}

impl LinkConfig {
    pub(super) fn new(source: &StreamSource) -> Self {
        let transforms = source
            .subject_transforms
            .iter()
            .filter_map(|config| {
                let (from, to) = (config.source.as_bytes(), config.destination.as_bytes());
                SubjectTransform::new(from, to).ok().flatten()
            })
            .collect();
        LinkConfig { source: source.clone(), index_name: index_name(source), transforms }
    }

    pub(in crate::sourcing) fn source(&self) -> &StreamSource {
        &self.source
    }

    pub(in crate::sourcing) fn index_name(&self) -> &str {
        &self.index_name
    }

    /// Returns the origin's name as log lines show it.
    pub(in crate::sourcing) fn quoted_origin(&self) -> String {
        quote(&self.source.name)
    }

    /// Whether the user has created the consumer, which the link only resets.
    pub(super) fn has_provided_consumer(&self) -> bool {
        self.source.consumer.is_some()
    }

    /// Whether the link may skip the origin's first messages on purpose.
    pub(super) fn has_start(&self) -> bool {
        self.source.opt_start_seq > 0
            || self.source.opt_start_time.is_some()
            || self.has_provided_consumer()
    }

    /// Whether `source` has the same start sequence and start time.
    pub(super) fn has_start_of(&self, source: &StreamSource) -> bool {
        self.source.opt_start_seq == source.opt_start_seq
            && self.source.opt_start_time == source.opt_start_time
    }

    pub(super) fn adopt_start(&mut self, source: &StreamSource) {
        self.source.opt_start_seq = source.opt_start_seq;
        self.source.opt_start_time = source.opt_start_time;
    }

    /// Returns the subject under which a message of the origin is stored.
    pub(super) fn transformed(&self, subject: Bytes, random: &mut Random) -> Bytes {
        // Only the transform from `>` to `>` matches an invalid subject, and that transform changes
        // nothing.
        if self.transforms.is_empty() || !is_valid_literal_subject(&subject) {
            return subject;
        }
        let tokenized = Tokenized::new(&subject);
        self.transforms
            .iter()
            .filter(|transform| tokenized.is_subset_of(transform.source()))
            .find_map(|transform| transform.match_subject(&subject, || random.bits()).ok())
            .map_or_else(|| subject.clone(), Bytes::from)
    }

    /// Whether the requested consumer can deliver this subject. The responder to the request
    /// chooses the deliver subject, and could choose the deliver subject of another user's
    /// consumer.
    pub(super) fn expects(&self, subject: &[u8]) -> bool {
        let source = &self.source;
        let is_unfiltered =
            source.filter_subject.is_empty() && source.subject_transforms.is_empty();
        // A consumer that the user has provided has its own filters, so it may deliver any subject.
        if is_unfiltered || self.has_provided_consumer() {
            return true;
        }

        let tokenized = Tokenized::new(subject);
        let takes = |filter: &str| tokenized.is_subset_of(filter.as_bytes());
        takes(&source.filter_subject)
            || source.subject_transforms.iter().any(|it| it.source.is_empty() || takes(&it.source))
            // Accept an invalid subject, because stores differ in which filters match it.
            || !is_valid_literal_subject(subject)
    }
}
