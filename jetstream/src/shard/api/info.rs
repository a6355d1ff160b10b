//! Streams and consumers as the API shows them.

use crate::api::level;
use crate::api::responses::{Alternate, ClusterInfo, StreamInfo};
use crate::config::{Placement, RetentionPolicy};
use crate::consumer::ConsumerInfo;
use crate::shard::{ConsumerId, Host, Shard, StreamId};
use crate::store::Store;
use crate::store::filter::SubjectFilter;
use crate::stream::sourcing::StreamSourceInfo;
use crate::types::StreamState;
use crate::util::time::Timestamp;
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

impl Shard {
    /// Sets what the next infos of a stream show of the cluster.
    pub fn show_stream(&mut self, id: StreamId, view: StreamView) {
        if let Some(entry) = self.streams.get_mut(&id) {
            entry.cluster = Some(Box::new(view));
        }
    }

    /// Sets what the next infos of a consumer show of the cluster.
    pub fn show_consumer(&mut self, id: ConsumerId, cluster: ClusterInfo) {
        if let Some(entry) = self.streams.consumer_mut(id) {
            entry.cluster = Some(Box::new(cluster));
        }
    }

    /// A stream with its state.
    pub(crate) fn stream_info(
        &mut self,
        id: StreamId,
        shown: InfoOptions,
        now: Timestamp,
    ) -> Option<StreamInfo<StreamSourceInfo>> {
        let domain = self.settings.domain.clone().filter(|_| shown.domain);
        let found = self.streams.get(&id).and_then(|entry| entry.cluster.as_deref());
        let cluster = shown.cluster.then(|| match found {
            Some(view) => view.cluster.clone(),
            None => ClusterInfo {
                name: self.settings.cluster.clone(),
                leader: self.settings.server_name.clone(),
                ..ClusterInfo::default()
            },
        });
        let consumers = found.map_or_else(|| self.consumer_count(id), |view| view.consumers);
        let alternates = found.map(|view| view.alternates.clone()).unwrap_or_default();
        let entry = self.streams.get_mut(&id)?;
        let mut config = entry.stream.config().clone();
        if let Some(view) = &entry.cluster {
            (config.placement, config.retention) = (view.placement.clone(), view.retention);
        }
        if shown.versions {
            level::add_dynamic(&mut config.metadata);
        }
        Some(StreamInfo {
            config,
            created: entry.stream.created(),
            state: StreamState { consumers, ..entry.stream.state() },
            domain,
            cluster,
            mirror: entry.stream.mirror_info(now),
            sources: entry.stream.sources_info(now),
            alternates,
            ts: now,
            did_create: shown.did_create,
        })
    }

    /// The number of a stream's consumers, except those of mirrors and sources.
    fn consumer_count(&self, id: StreamId) -> u64 {
        self.streams.get(&id).map_or(0, |entry| entry.public_count() as u64)
    }

    /// A consumer with its state.
    pub(crate) fn consumer_info(
        &mut self,
        id: ConsumerId,
        versions: bool,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ConsumerInfo> {
        let mut info = self.with_consumer(id, now, out, |entry, turn| entry.consumer.info(turn))?;
        info.cluster = self.streams.consumer(id).and_then(|entry| entry.cluster.clone());
        if versions && let Some(config) = &mut info.config {
            level::add_dynamic(&mut config.metadata);
        }
        Some(info)
    }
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
