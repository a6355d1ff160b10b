//! Describes the contents of a store directory, for `--migrate`. The survey only reads, so another
//! server may be running on the directory.

use super::inspection::{inspect, store_dir};
use super::{settings, store_lock};
use cluster::inspect::{Entries, Findings, Inspector, StreamPlace};
use cluster::meta::Assignments;
use jetstream::shard::{DirectoryError, StreamFiles};
use jetstream_api::config::{ConsumerConfig, StreamConfig};
use jetstream_disk::{Disk, JOURNAL_DIR, OLD_JOURNAL_DIR, RealDisk, if_exists};
use nats_base::config::options::Options;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// A store directory.
pub struct Survey {
    /// The path of the directory.
    pub dir: PathBuf,
    /// The process that uses the directory now.
    pub used_by: Option<u32>,
    /// The disk space that the directory's files use, in bytes.
    pub stored_bytes: u64,
    /// The free space on the directory's file system, in bytes, if it is known.
    pub free_bytes: Option<u64>,
    /// Whether the directory has a journal. The journal may contain records that the other files
    /// lack, and a Go server does not read the journal.
    pub has_journal: bool,
    /// The streams that are stored here or that the cluster has, by `account > stream`.
    pub streams: BTreeMap<String, SurveyedStream>,
    /// The parts that could not be read. Their contents are missing from the other fields.
    pub findings: Findings,
}

/// A stream with its consumers.
pub struct SurveyedStream {
    /// The name of the stream's account.
    pub account: String,
    /// The stream's configuration, or why it cannot be read.
    pub config: Result<StreamConfig, DirectoryError>,
    /// The configurations of the stream's consumers, by name.
    pub consumers: BTreeMap<String, Result<ConsumerConfig, DirectoryError>>,
    /// The number of requested redeliveries that are not acknowledged, by the name of their consumer.
    pub redeliveries: BTreeMap<String, usize>,
    /// The number of this server's blocks in remote storage, if the stream's files keep a Go server
    /// away.
    pub remote_blocks: Option<u64>,
}

impl Survey {
    /// Surveys the store directory of a server with these options. The directory need not exist.
    pub fn of(options: &Options) -> Survey {
        let dir = store_dir(options);
        let free = dir.ancestors().find_map(settings::free_disk);
        let mut survey = Survey {
            used_by: store_lock::user(&dir),
            stored_bytes: u64::try_from(settings::stored_bytes(&dir)).unwrap_or(0),
            free_bytes: free.and_then(|bytes| u64::try_from(bytes).ok()),
            has_journal: false,
            streams: BTreeMap::new(),
            findings: Findings::default(),
            dir: dir.clone(),
        };

        for journal in [JOURNAL_DIR, OLD_JOURNAL_DIR] {
            let segments = survey.findings.ok(journal, RealDisk.list_if_exists(&dir.join(journal)));
            survey.has_journal |= segments.is_some_and(|segments| !segments.is_empty());
        }

        let opened = if_exists(inspect(&dir, options, Entries::All, &mut survey.findings));
        if let Some(inspector) = survey.findings.ok(dir.display(), opened).flatten() {
            for place in inspector.streams().filter(|place| place.set_aside.is_none()) {
                survey.add_stored(&inspector, place);
            }
            survey.add_assigned(inspector.assignments());
            inspector.finish(&mut survey.findings);
        }
        survey
    }

    fn add_stored(&mut self, inspector: &Inspector, place: &StreamPlace) {
        let Some(files) = self.findings.ok(place, inspector.files(place)) else { return };
        let config = files.meta().map(|(it, _)| it.config);
        let names = self.findings.ok(place, files.consumer_names()).into_iter().flatten();
        let consumers = names.filter_map(|name| stored_consumer(&files, name)).collect();
        let account = place.account.clone();
        // Discard the findings. A running server changes the states while they are read.
        let states = inspector.consumers(place, &files, &mut Findings::default()).into_iter();
        let counts = states.map(|it| (it.name, it.state.count_redelivered_on_request()));
        let redeliveries = counts.filter(|(_, count)| *count > 0).collect();
        let remote_blocks = self.findings.ok(place, files.remote_blocks()).flatten();
        let stream = SurveyedStream { account, config, consumers, redeliveries, remote_blocks };
        self.streams.insert(place.to_string(), stream);
    }

    /// Adds assets from the assignments: replicated consumers and in-memory assets have no files.
    fn add_assigned(&mut self, assignments: &Assignments) {
        for assigned in assignments.all() {
            let own = &assigned.assignment.stream.config;
            let config = || Ok(StreamConfig::clone(own));
            let stream = self
                .streams
                .entry(format!("{} > {}", assigned.assignment.account(), own.name))
                .or_insert_with(|| SurveyedStream {
                    account: assigned.assignment.account().to_owned(),
                    config: config(),
                    consumers: BTreeMap::new(),
                    redeliveries: BTreeMap::new(),
                    remote_blocks: None,
                });
            // Prefer the assignment's configuration. The stored one may be outdated or incomplete,
            // because a replica writes its configuration only with its next sync.
            if matches!(stream.config, Ok(_) | Err(DirectoryError::Incomplete(_))) {
                stream.config = config();
            }

            for (name, consumer) in &assigned.consumers {
                let config = || Ok(ConsumerConfig::clone(&consumer.consumer.config));
                stream.consumers.entry(name.clone()).or_insert_with(config);
            }
        }
    }
}

fn stored_consumer(
    files: &StreamFiles,
    name: String,
) -> Option<(String, Result<ConsumerConfig, DirectoryError>)> {
    let meta = files.consumer_meta(&name).transpose()?;
    Some((name, meta.map(|it| it.config)))
}
