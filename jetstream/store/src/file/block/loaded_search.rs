//! Finding the matches of a filter among the loaded records of a block.

use std::ops::Range;

use super::records::LoadedRecords;
use super::subject_index::SubjectHash;
use crate::filter::SubjectFilter;
use crate::read_budget::ReadMeter;

/// Calls `visit` with each match among these sequences of the loaded records, until `visit` returns
/// `false`. One scan costs less than building the hash table, so only repeated searches build the
/// table.
pub(in crate::file) fn visit_matches(
    loaded: &mut LoadedRecords,
    filter: &SubjectFilter,
    sequences: Range<u64>,
    meter: &ReadMeter,
    mut visit: impl FnMut(u64) -> bool,
) {
    if let SubjectFilter::Literal(subject) = filter
        && loaded.deserves_index()
    {
        let (hash, mut next) = (SubjectHash::of(subject), sequences.start);
        while let Some(seq) = loaded.first_of(subject, hash, next)
            && seq < sequences.end
            && visit(seq)
        {
            jetstream_util::cpu_yield::offer_in_round(seq);
            next = seq + 1;
        }
        return;
    }

    let prefix = filter.literal_prefix();
    loaded.visit_from(sequences.start, |seq, subject| {
        jetstream_util::cpu_yield::offer_in_round(seq);
        let is_match = || subject.starts_with(prefix) && meter.matches(filter, subject);
        seq < sequences.end && (!is_match() || visit(seq))
    });
}
