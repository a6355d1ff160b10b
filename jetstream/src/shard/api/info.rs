//! Streams and consumers as the API shows them.
//!
//! Invariant: the metadata that only replies carry is added to a copy, and never stored.

use crate::shard::ShardContext;
use jetstream_api::config::{Placement, RetentionPolicy};
use jetstream_api::level;
use jetstream_api::limits::MAX_SUBJECTS_PAGE_BYTES;
use jetstream_api::responses::{Alternate, ClusterInfo, SUBJECTS_LIMIT, StreamInfo};
use jetstream_api::types::StreamState;
use jetstream_store::filter::SubjectFilter;
use jetstream_stream::Stream;
use jetstream_stream::sourcing::StreamSourceInfo;
use std::collections::BTreeMap;

/// The optional parts of a stream's info.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InfoOptions {
    /// The version metadata that only responses carry.
    pub(crate) versions: bool,
    /// The domain.
    domain: bool,
    /// The `cluster` object.
    cluster: bool,
    /// The info answers a create request.
    did_create: bool,
    /// The fields of [`jetstream_api::headers::MEASURES`].
    pub(crate) measures: bool,
}

impl InfoOptions {
    const BARE: Self =
        Self { versions: false, domain: false, cluster: false, did_create: false, measures: false };
    pub(crate) const RESTORED: Self = Self { versions: true, ..Self::BARE };
    pub(crate) const CREATED: Self = Self { did_create: true, ..Self::RESTORED };
    pub(crate) const UPDATED: Self = Self { domain: true, ..Self::RESTORED };
    pub(crate) const REQUESTED: Self = Self { cluster: true, ..Self::UPDATED };
    pub(crate) const LISTED: Self = Self { domain: true, ..Self::BARE };
    /// The options for the lists of a cluster, and for monitoring.
    pub const REPORTED: Self = Self { cluster: true, ..Self::BARE };

    /// Returns the options for a cluster's reply to a creation or an update.
    pub(crate) fn announced(did_create: bool) -> Self {
        Self { cluster: true, did_create, ..Self::RESTORED }
    }

    /// Returns these options with or without the measures.
    pub fn measured(self, measures: bool) -> Self {
        Self { measures, ..self }
    }

    /// Returns a stream's info with its state. `consumers` is the number of the stream's consumers
    /// on this server.
    pub(crate) fn stream_info(
        self,
        stream: &Stream,
        consumers: usize,
        found: Option<&StreamView>,
        cx: &ShardContext<'_>,
    ) -> StreamInfo<StreamSourceInfo> {
        let domain = if self.domain { cx.settings.domain.clone() } else { None };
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
            config.placement = view.placement.clone();
            config.retention = view.retention;
        }
        if self.versions {
            level::add_dynamic(&mut config.metadata);
        }

        let obstacle = || found?.stale_reads.clone();
        StreamInfo {
            guarantees: stream.guarantees().info(&config, obstacle),
            config,
            created: stream.created(),
            state: StreamState { consumers, ..stream.state() },
            domain,
            cluster,
            mirror: stream.mirror_info(cx.now),
            mirror_stopped: stream.is_stopped_mirror(),
            sources: stream.sources_info(cx.now),
            alternates,
            disk_bytes: stream.disk_bytes().filter(|_| self.measures),
            remote: stream.remote(),
            ts: cx.now.wall,
            did_create: self.did_create,
        }
    }
}

/// The parts of a stream's info that only the cluster knows.
#[derive(Clone, Debug)]
pub struct StreamView {
    /// The stream's leader and replicas.
    pub cluster: ClusterInfo,
    /// The number of the stream's consumers on all servers.
    pub consumers: u64,
    /// The stream and its mirrors.
    pub alternates: Vec<Alternate>,
    /// The placement that was requested; the stream runs with the old placement while it moves.
    pub placement: Option<Placement>,
    /// The retention policy that was requested, which may not be in force yet.
    pub retention: RetentionPolicy,
    /// The reason why reads could be stale, if the info shows the stream's guarantees.
    pub stale_reads: Option<String>,
}

/// A subject with the number of its messages.
type SubjectTotal = (Box<[u8]>, u64);

/// Returns the number of subjects per page, chosen so that no page exceeds
/// [`MAX_SUBJECTS_PAGE_BYTES`].
///
/// The number is the same at every offset, because nats.js asks for multiples of the first page's
/// limit. The number is reduced by halving, so that it does not change with every new subject.
pub(crate) fn subjects_per_page(all: &[SubjectTotal]) -> usize {
    // The byte offset of each subject, and the total size.
    let (mut starts, mut bytes) = (vec![0_usize], 0_usize);
    for (subject, _) in all {
        bytes += json_bytes(subject);
        starts.push(bytes);
    }
    let fits = |limit: usize| {
        let ends = starts.iter().skip(limit.min(all.len()));
        starts.iter().zip(ends).all(|(start, end)| end - start <= MAX_SUBJECTS_PAGE_BYTES)
    };

    let mut limit = SUBJECTS_LIMIT;
    while limit > 1 && !fits(limit) {
        limit /= 2;
    }
    limit
}

/// The most bytes that a subject takes inside a JSON string.
fn json_bytes(subject: &[u8]) -> usize {
    let escaped = |byte: &u8| -> usize {
        match *byte {
            0..=0x1f | b'<' | b'>' | b'&' => 6,
            // Invalid UTF-8 is replaced.
            0x80..=0xff => 3,
            b'"' | b'\\' => 2,
            _ => 1,
        }
    };
    subject.iter().map(escaped).sum()
}

/// The subjects of a page with their totals.
pub(crate) fn page_of_subjects(page: &[SubjectTotal]) -> Option<BTreeMap<String, u64>> {
    let text = |subject: &[u8]| String::from_utf8_lossy(subject).into_owned();
    (!page.is_empty())
        .then(|| page.iter().map(|(subject, total)| (text(subject), *total)).collect())
}

/// The filter a client gave; empty for everything.
pub(crate) fn filter_of(subject: &str) -> SubjectFilter {
    if subject.is_empty() || subject == ">" {
        SubjectFilter::All
    } else {
        SubjectFilter::any([subject])
    }
}

#[cfg(test)]
mod tests {
    use jetstream_api::level::SERVER_VERSION;

    use crate::shard::tests::*;
    use serde_json::json;
    use std::path::Path;

    #[test]
    fn version_metadata_is_shown_but_only_the_required_api_level_is_stored() {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = Bench::on(disk.clone());
        let given = r#","metadata":{"_nats.ver":"mine","_nats.level":"mine","_nats.req.level":"9","a":"b"}"#;
        let shown = |level: &str| json!({"_nats.req.level": level, "_nats.ver": SERVER_VERSION, "_nats.level": "5", "a": "b"});
        let stored = |path: &str| -> Value {
            let content = disk.read(Path::new(path)).expect("it is there");
            serde_json::from_slice::<Value>(&content).expect("JSON")["metadata"].clone()
        };
        for _ in 0..2 {
            assert_eq!(bench.create("S", given)["config"]["metadata"], shown("0"));
        }
        assert_eq!(bench.api("STREAM.INFO.S", "")["config"]["metadata"], shown("0"));
        let update = format!(r#"{{"name":"S","allow_msg_ttl":true{given}}}"#);
        assert_eq!(bench.api("STREAM.UPDATE.S", &update)["config"]["metadata"], shown("1"));
        let expected = json!({"_nats.req.level": "1", "a": "b"});
        assert_eq!(stored("/js/$G/streams/S/meta.inf"), expected);
        assert_eq!(bench.api("STREAM.LIST", "")["streams"][0]["config"]["metadata"], expected);
        for _ in 0..2 {
            assert_eq!(bench.consumer("S", "c", given)["config"]["metadata"], shown("0"));
        }
        assert_eq!(bench.api("CONSUMER.INFO.S.c", "")["config"]["metadata"], shown("0"));
        let expected = json!({"_nats.req.level": "0", "a": "b"});
        assert_eq!(stored("/js/$G/streams/S/obs/c/meta.inf"), expected);
        assert_eq!(
            bench.api("CONSUMER.LIST.S", "")["consumers"][0]["config"]["metadata"],
            expected
        );
        let until = r#"{"pause_until":"2030-01-01T00:00:00Z"}"#;
        assert_eq!(bench.api("CONSUMER.PAUSE.S.c", until)["paused"], true);
        assert_eq!(bench.api("CONSUMER.INFO.S.c", "")["config"]["metadata"], shown("1"));
        assert_eq!(bench.api("CONSUMER.PAUSE.S.c", "")["paused"], false);
        assert_eq!(bench.api("CONSUMER.INFO.S.c", "")["config"]["metadata"], shown("0"));
    }
}
