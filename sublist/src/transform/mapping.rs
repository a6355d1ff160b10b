//! Account mappings: one source, several destinations with weights, some of them for one cluster
//! only.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    MAX_RESULT_BYTES, SubjectTransform, TokenList, TransformError, transform_tokenize,
    validate_mapping,
};
use crate::subject;

/// Weights are percentages.
const WHOLE: u8 = 100;

/// A destination of a mapping, as configured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapDestination {
    /// The destination of the transform.
    pub subject: Vec<u8>,
    /// The share of messages in percent.
    pub weight: u8,
    /// The cluster whose servers use this destination; empty for all clusters without destinations
    /// of their own.
    pub cluster: String,
}

impl MapDestination {
    /// A destination for every cluster.
    pub fn new(subject: impl Into<Vec<u8>>, weight: u8) -> Self {
        Self { subject: subject.into(), weight, cluster: String::new() }
    }
}

/// The reason why a mapping was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MappingError {
    /// The source is not a valid subject, or a destination is empty.
    #[error("invalid subject")]
    InvalidSubject,
    /// The same destination is given twice.
    #[error("duplicate entry for {0:?}")]
    DuplicateEntry(String),
    /// A weight is over 100.
    #[error("individual weights need to be <= 100")]
    WeightTooLarge,
    /// The weights of one cluster sum up to more than 100.
    #[error("total weight needs to be <= 100")]
    TotalWeightTooLarge,
    /// The transform to a destination cannot be made.
    #[error("{0}")]
    Transform(#[from] TransformError),
}

/// The mapping of one source.
#[derive(Clone, Debug)]
pub struct SubjectMapping {
    source: Vec<u8>,
    is_literal: bool,
    everywhere: Shares,
    by_cluster: BTreeMap<String, Shares>,
}

/// Transforms with their cumulative weights, ascending.
type Shares = Vec<(u8, SubjectTransform)>;

impl SubjectMapping {
    /// Validates and resolves a mapping. If the weights of a cluster, or of the destinations for
    /// all clusters, sum to less than 100, the remaining messages keep the source subject. However,
    /// if the source is itself among the destinations, the remaining messages are dropped.
    pub fn new(source: &[u8], destinations: &[MapDestination]) -> Result<Self, MappingError> {
        if !subject::is_valid_subject(source) {
            return Err(MappingError::InvalidSubject);
        }

        let mut seen = BTreeSet::new();
        let mut totals: BTreeMap<&str, u8> = BTreeMap::new();
        let mut by_cluster: BTreeMap<String, Shares> = BTreeMap::new();
        by_cluster.insert(String::new(), Vec::new());
        for destination in destinations {
            if !seen.insert(&*destination.subject) {
                let subject = String::from_utf8_lossy(&destination.subject).into_owned();
                return Err(MappingError::DuplicateEntry(subject));
            }
            if destination.weight > WHOLE {
                return Err(MappingError::WeightTooLarge);
            }
            let total = totals.entry(&destination.cluster).or_default();
            *total += destination.weight;
            if *total > WHOLE {
                return Err(MappingError::TotalWeightTooLarge);
            }

            validate_mapping(source, &destination.subject)?;
            let transform = SubjectTransform::new(source, &destination.subject)?
                .ok_or(MappingError::InvalidSubject)?;
            let shares = by_cluster.entry(destination.cluster.clone()).or_default();
            shares.push((destination.weight, transform));
        }

        if !seen.contains(source) {
            for shares in by_cluster.values_mut() {
                add_remainder(source, shares)?;
            }
        }

        // `select` compares one random number with cumulative weights.
        for shares in by_cluster.values_mut() {
            shares.sort_by_key(|&(weight, _)| weight);
            let mut end = 0;
            for (weight, _) in shares {
                end += *weight;
                *weight = end;
            }
        }

        let everywhere = by_cluster.remove("").unwrap_or_default();
        let is_literal = subject::subject_is_literal(source);
        Ok(Self { source: source.to_vec(), is_literal, everywhere, by_cluster })
    }

    /// The subjects that are mapped.
    pub fn source(&self) -> &[u8] {
        &self.source
    }

    /// Each transform with its cumulative weight in percent and its cluster's name. The transforms
    /// for all clusters come first, with an empty name.
    pub fn shares(&self) -> impl Iterator<Item = (&SubjectTransform, u8, &str)> {
        let everywhere = self.everywhere.iter().map(|(end, transform)| (transform, *end, ""));
        let of_clusters = self.by_cluster.iter().flat_map(|(cluster, shares)| {
            shares.iter().map(move |(end, transform)| (transform, *end, cluster.as_str()))
        });
        everywhere.chain(of_clusters)
    }

    /// Whether `subject` is mapped.
    pub fn matches(&self, subject: &[u8]) -> bool {
        if self.is_literal && self.source == subject {
            return true;
        }
        subject::is_subset_match(subject, &self.source)
    }

    /// Chooses a transform for a server of `cluster`, or none if the message is to be dropped.
    /// Calls `random` only when there is a choice.
    pub fn select(
        &self,
        cluster: &str,
        mut random: impl FnMut() -> u32,
    ) -> Option<&SubjectTransform> {
        let shares = self.by_cluster.get(cluster).unwrap_or(&self.everywhere);
        if let [(WHOLE, transform)] = &shares[..] {
            return Some(transform);
        }
        // Scale the 32-bit random number to 0..100 without a division: multiply by 100 and take the
        // upper 32 bits.
        let drawn = (u64::from(random()) * u64::from(WHOLE)) >> 32;
        shares.iter().find(|&&(end, _)| drawn < u64::from(end)).map(|(_, transform)| transform)
    }
}

/// Maps the weight that remains below 100 to the source itself.
fn add_remainder(source: &[u8], shares: &mut Shares) -> Result<(), TransformError> {
    let total: u8 = shares.iter().map(|&(weight, _)| weight).sum();
    if total == WHOLE {
        return Ok(());
    }
    if let Some(identity) = SubjectTransform::new(source, &transform_tokenize(source))? {
        shares.push((WHOLE - total, identity));
    }
    Ok(())
}

/// The result of mapping a subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mapped {
    /// No mapping applies.
    Unchanged,
    /// The new subject was appended to the buffer; it may equal the old subject.
    Changed,
    /// A mapping applies, but the message must be dropped: either the weights select no
    /// destination, or the new subject would be too long.
    Dropped,
}

/// The mappings of an account, in the order they were added. The first that matches applies.
#[derive(Clone, Debug, Default)]
pub struct SubjectMappings {
    mappings: Vec<SubjectMapping>,
}

impl SubjectMappings {
    /// Whether there is no mapping.
    pub fn is_empty(&self) -> bool {
        self.mappings.is_empty()
    }

    /// Adds a mapping, replacing any with the same source.
    pub fn insert(&mut self, mapping: SubjectMapping) {
        match self.mappings.iter_mut().find(|earlier| earlier.source == mapping.source) {
            Some(earlier) => *earlier = mapping,
            None => self.mappings.push(mapping),
        }
    }

    /// Removes the mapping of `source`; returns whether there was one.
    pub fn remove(&mut self, source: &[u8]) -> bool {
        let before = self.mappings.len();
        self.mappings.retain(|mapping| mapping.source != source);
        self.mappings.len() != before
    }

    /// The mappings in order.
    pub fn iter(&self) -> impl Iterator<Item = &SubjectMapping> {
        self.mappings.iter()
    }

    /// Maps `subject` for a server of `cluster`, appending the result to `out`. The mappings are
    /// not applied to the result again.
    pub fn map_into(
        &self,
        subject: &[u8],
        cluster: &str,
        mut random: impl FnMut() -> u32,
        out: &mut Vec<u8>,
    ) -> Mapped {
        let found = self.mappings.iter().enumerate().find(|(_, mapping)| mapping.matches(subject));
        let Some((index, mapping)) = found else { return Mapped::Unchanged };
        let Some(transform) = mapping.select(cluster, &mut random) else { return Mapped::Dropped };

        // The Go server tokenizes the subject only when it first reaches a mapping whose source is
        // not literally the subject. A literal mapping at the head of the list therefore gets no
        // tokens, and all its messages go to the partition of the empty key.
        let tokens: TokenList<'_> = if index == 0 && mapping.is_literal && mapping.source == subject
        {
            TokenList::new()
        } else {
            subject::tokens(subject).collect()
        };
        match transform.transform_tokens_into(&tokens, random, MAX_RESULT_BYTES, out) {
            Ok(()) => Mapped::Changed,
            Err(_) => Mapped::Dropped,
        }
    }
}
