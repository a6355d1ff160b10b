//! The status of mirrors and sources in API responses.

use super::link::{Link, Phase};
use super::request::Kind;
use crate::Stream;
use crate::incidents::MAX_REPORTED_ORIGINS;
use jetstream_api::config::{ExternalStream, SubjectTransformConfig};
use jetstream_api::error::ApiError;
use jetstream_api::problem::{self, Finding};
use jetstream_util::time::Timestamp;
use serde::Serialize;

/// The status of a mirror or source.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct StreamSourceInfo {
    /// The origin's name.
    pub name: String,
    /// The location of the origin, if it is not in this account.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external: Option<ExternalStream>,
    /// Messages of the origin that are not here yet.
    pub lag: u64,
    /// The origin's sequence of the last message that a source has accepted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seq: Option<u64>,
    /// Nanoseconds since the last contact with the origin, or -1 if there has been none.
    pub active: i64,
    /// The reason why the stream does not follow its origin, or differs from it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<ApiError>,
    /// The filter for the origin's subjects.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub filter_subject: String,
    /// How subjects are rewritten.
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    pub subject_transforms: Vec<SubjectTransformConfig>,
}

fn info_of(link: &Link, now: Timestamp) -> StreamSourceInfo {
    StreamSourceInfo {
        name: link.source.name.clone(),
        external: link.source.external.clone(),
        lag: link.lag,
        seq: (link.kind == Kind::Source && link.taken > 0).then_some(link.taken),
        active: link.last_seen.map_or(-1, |last_seen| {
            i64::try_from(now.saturating_since(last_seen).as_nanos()).unwrap_or(i64::MAX)
        }),
        error: link.obstacle().or(link.divergence.as_ref()).cloned(),
        filter_subject: link.source.filter_subject.clone(),
        subject_transforms: link.source.subject_transforms.to_vec(),
    }
}

fn finding_of(link: &Link) -> Option<Finding> {
    let origin = &link.source.name;
    let unreachable = |why: &str| {
        let cause = format!("It receives nothing from {origin}: {why}.");
        Finding::new(problem::Kind::OriginUnreachable, cause)
    };
    let finding = match (&link.phase, link.obstacle(), &link.divergence) {
        (Phase::Idle, ..) | (Phase::Receiving { .. }, None, None) => return None,
        (_, Some(error), _) => unreachable(&error.description),
        (_, None, Some(divergence)) => {
            let cause = format!("It differs from {origin}: {}.", divergence.description);
            Finding::new(problem::Kind::MirrorDiverged, cause)
        }
        (Phase::Waiting { .. } | Phase::Asking { .. }, None, None) => unreachable("no reply"),
    };
    Some(finding.with_item(origin))
}

impl Stream {
    /// Returns the problems of the mirror or the sources. The findings do not include the stream's
    /// name.
    pub(crate) fn origin_findings(&self) -> impl Iterator<Item = Finding> {
        let links = self.sourcing.mirror().into_iter().chain(self.sourcing.sources());
        links.filter_map(finding_of).take(MAX_REPORTED_ORIGINS)
    }

    /// Returns the status of the mirror, or `None` if the stream is not a mirror.
    pub fn mirror_info(&self, now: Timestamp) -> Option<StreamSourceInfo> {
        self.sourcing.mirror().map(|link| info_of(link, now))
    }

    /// Returns the status of each source, in the order of the configuration.
    pub fn sources_info(&self, now: Timestamp) -> Vec<StreamSourceInfo> {
        self.sourcing.sources().map(|link| info_of(link, now)).collect()
    }
}
