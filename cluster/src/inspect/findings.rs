//! The findings that an inspection reports to the operator.

use serde::Serialize;
use std::fmt::{self, Display};

/// The maximum number of sequence ranges in the text of a finding. The JSON form lists all ranges.
const MAX_PRINTED_RUNS: usize = 20;

/// How much a finding matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Something is lost, fails its checksum, or cannot be read.
    Damage,
    /// Something comes from log entries that are not known to be committed.
    Uncommitted,
    /// Nothing is wrong with the files.
    Note,
}

/// One line of a report.
#[derive(Clone, Debug, Serialize)]
pub struct Finding {
    /// How much it matters.
    pub severity: Severity,
    /// The stream, consumer, log or path that it is about.
    pub asset: String,
    /// What was found.
    pub text: String,
    /// The affected sequences of a stream, as the first and the last of each run.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sequences: Vec<(u64, u64)>,
}

/// The findings so far, in their order.
#[derive(Debug, Default, Serialize)]
pub struct Findings(Vec<Finding>);

impl Findings {
    /// Adds a finding about these runs of sequences.
    pub fn add(
        &mut self,
        severity: Severity,
        asset: impl Display,
        text: impl Display,
        sequences: Vec<(u64, u64)>,
    ) {
        let (asset, text) = (asset.to_string(), text.to_string());
        self.0.push(Finding { severity, asset, text, sequences });
    }

    /// Adds a finding of [`Severity::Damage`].
    pub fn damage(&mut self, asset: impl Display, text: impl Display) {
        self.add(Severity::Damage, asset, text, Vec::new());
    }

    /// Adds a finding of [`Severity::Note`].
    pub fn note(&mut self, asset: impl Display, text: impl Display) {
        self.add(Severity::Note, asset, text, Vec::new());
    }

    /// Returns the value, or adds the error as damage.
    pub fn ok<T>(&mut self, asset: impl Display, result: Result<T, impl Display>) -> Option<T> {
        result.map_err(|error| self.damage(asset, error)).ok()
    }

    /// All findings.
    pub fn all(&self) -> &[Finding] {
        &self.0
    }

    /// The findings of [`Severity::Damage`].
    pub fn damages(&self) -> impl Iterator<Item = &Finding> {
        self.0.iter().filter(|finding| finding.severity == Severity::Damage)
    }
}

impl Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let severity = match self.severity {
            Severity::Damage => "damage",
            Severity::Uncommitted => "uncommitted",
            Severity::Note => "note",
        };
        write!(f, "{severity}: {}: {}", self.asset, self.text)?;

        for (at, (first, last)) in self.sequences.iter().enumerate() {
            if at == MAX_PRINTED_RUNS {
                return write!(f, " and {} more runs", self.sequences.len() - at);
            }
            write!(f, "{} {first}", if at == 0 { ": sequences" } else { "," })?;
            if last > first {
                write!(f, "-{last}")?;
            }
        }
        Ok(())
    }
}

/// Merges ascending sequences into ranges.
pub(super) fn runs(sequences: impl Iterator<Item = u64>) -> Vec<(u64, u64)> {
    let mut runs: Vec<(u64, u64)> = Vec::new();
    for sequence in sequences {
        match runs.last_mut() {
            Some((_, last)) if *last + 1 == sequence => *last = sequence,
            _ => runs.push((sequence, sequence)),
        }
    }
    runs
}
