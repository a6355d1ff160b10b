//! Streams and consumers as the API shows them.

use crate::api::level;
use crate::api::responses::{Alternate, ClusterInfo, StreamInfo};
use crate::config::{Placement, RetentionPolicy};
use crate::consumer::ConsumerInfo;
use crate::shard::{ConsumerId, ShardContext, StreamEntry};
use crate::store::Store;
use crate::store::filter::SubjectFilter;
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

impl StreamEntry {
    /// Sets what the next infos of a stream show of the cluster.
    pub fn show_stream(&mut self, view: StreamView) {
        self.cluster = Some(Box::new(view));
    }

    /// A stream with its state.
    pub(crate) fn stream_info(
        &self,
        shown: InfoOptions,
        cx: &ShardContext<'_>,
    ) -> StreamInfo<StreamSourceInfo> {
        let domain = cx.settings.domain.clone().filter(|_| shown.domain);
        let found = self.cluster.as_deref();
        let cluster = shown.cluster.then(|| match found {
            Some(view) => view.cluster.clone(),
            None => ClusterInfo {
                name: cx.settings.cluster.clone(),
                leader: cx.settings.server_name.clone(),
                ..ClusterInfo::default()
            },
        });
        let consumers = found.map_or(self.consumers.public_count() as u64, |view| view.consumers);
        let alternates = found.map(|view| view.alternates.clone()).unwrap_or_default();
        let mut config = self.stream.config().clone();
        if let Some(view) = &self.cluster {
            (config.placement, config.retention) = (view.placement.clone(), view.retention);
        }
        if shown.versions {
            level::add_dynamic(&mut config.metadata);
        }
        StreamInfo {
            config,
            created: self.stream.created(),
            state: StreamState { consumers, ..self.stream.state() },
            domain,
            cluster,
            mirror: self.stream.mirror_info(cx.now),
            sources: self.stream.sources_info(cx.now),
            alternates,
            ts: cx.now,
            did_create: shown.did_create,
        }
    }

    /// A consumer with its state.
    pub(crate) fn consumer_info(
        &mut self,
        id: ConsumerId,
        versions: bool,
        cx: &mut ShardContext<'_>,
    ) -> Option<ConsumerInfo> {
        let mut info = self.with_consumer(id, cx, |entry, turn| entry.consumer.info(turn))?;
        info.cluster = self.consumers.get(id).and_then(|entry| entry.cluster.clone());
        if versions && let Some(config) = &mut info.config {
            level::add_dynamic(&mut config.metadata);
        }
        Some(info)
    }
}
