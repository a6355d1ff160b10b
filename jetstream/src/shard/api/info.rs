//! Streams and consumers as the API shows them.

use crate::api::level;
use crate::api::responses::{Alternate, ClusterInfo, StreamInfo};
use crate::config::{Placement, RetentionPolicy};
use crate::guarantees::answering_mirror;
use crate::shard::ShardContext;
use crate::store::Store;
use crate::store::filter::SubjectFilter;
use crate::stream::Stream;
use crate::stream::sourcing::StreamSourceInfo;
use crate::types::StreamState;
use std::collections::BTreeMap;

/// The optional parts of a stream's info.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct InfoOptions {
    /// The version metadata that only responses carry.
    pub versions: bool,
    /// The domain.
    pub domain: bool,
    /// The `cluster` object.
    pub cluster: bool,
    /// The info answers a create request.
    pub did_create: bool,
}

impl InfoOptions {
    /// A stream with its state. `consumers` counts those on this server.
    pub fn stream_info(
        self,
        stream: &Stream,
        consumers: usize,
        found: Option<&StreamView>,
        cx: &ShardContext<'_>,
    ) -> StreamInfo<StreamSourceInfo> {
        let domain = cx.settings.domain.clone().filter(|_| self.domain);
        let cluster = self.cluster.then(|| match found {
            Some(view) => view.cluster.clone(),
            None => ClusterInfo {
                name: cx.settings.cluster.clone(),
                leader: cx.settings.server_name.clone(),
                ..ClusterInfo::default()
            },
        });
        let consumers = found.map_or(consumers as u64, |view| view.consumers);
        let alternates = found.map(|view| view.alternates.clone()).unwrap_or_default();
        let mut config = stream.config().clone();
        if let Some(view) = found {
            (config.placement, config.retention) = (view.placement.clone(), view.retention);
        }
        if self.versions {
            level::add_dynamic(&mut config.metadata);
        }
        let obstacle = || match found {
            Some(view) => view.stale_reads.clone(),
            None => {
                let assignments = cx.catalog.assignments();
                answering_mirror(&config.name, assignments.configs(stream.account()))
            }
        };
        StreamInfo {
            guarantees: stream.guarantees().info(&config, obstacle),
            config,
            created: stream.created(),
            state: StreamState { consumers, ..stream.state() },
            domain,
            cluster,
            mirror: stream.mirror_info(cx.now),
            sources: stream.sources_info(cx.now),
            alternates,
            ts: cx.now,
            did_create: self.did_create,
        }
    }
}

/// The parts of a stream's info that only the cluster knows.
#[derive(Clone, Debug)]
pub struct StreamView {
    /// Its peers.
    pub cluster: ClusterInfo,
    /// Its consumers on all servers.
    pub consumers: u64,
    /// The stream and its mirrors.
    pub alternates: Vec<Alternate>,
    /// The placement that was requested; the stream runs with the old one while it moves.
    pub placement: Option<Placement>,
    /// The same for the retention.
    pub retention: RetentionPolicy,
    /// Why reads could be stale, if the stream asks for strong ones.
    pub stale_reads: Option<String>,
}

/// The message count of each subject that matches `filter`.
pub(crate) fn subjects_of(store: &mut dyn Store, filter: &str) -> Vec<(String, u64)> {
    let totals = store.subjects_totals(filter.as_bytes()).unwrap_or_default();
    let text = |subject: &[u8]| String::from_utf8_lossy(subject).into_owned();
    totals.iter().map(|(subject, total)| (text(subject), *total)).collect()
}

/// The subjects of a page with their totals.
pub(crate) fn page_of_subjects(all: &[(String, u64)]) -> Option<BTreeMap<String, u64>> {
    (!all.is_empty()).then(|| all.iter().cloned().collect())
}

/// The filter a client gave; empty for everything.
pub(crate) fn filter_of(subject: &str) -> SubjectFilter {
    if subject.is_empty() || subject == ">" {
        SubjectFilter::All
    } else {
        SubjectFilter::any([subject])
    }
}
