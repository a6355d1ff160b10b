//! One stream of an inspected directory: its store, with its log applied.

use super::consumers;
use super::findings::runs;
use super::replay::{Replay, ReplayOutcome};
use super::{Failure, Findings, Inspector, META_LOG, Severity, StreamPlace, report_block};
use crate::meta::assignments;
use jetstream::backup::ConsumerBackup;
use jetstream::shard::{DirectoryError, FileTotals, StreamFiles};
use jetstream_api::config::{RetentionPolicy, StorageType, StreamConfig, StreamMeta};
use jetstream_api::remote::{self, RemoteInfo};
use jetstream_api::types::StreamSequence;
use jetstream_disk::SharedDisk;
use jetstream_store::error::StoreResult;
use jetstream_store::frozen::FrozenStore;
use jetstream_store::seqset::SequenceSet;
use jetstream_store::{Store, StoreEffect};
use jetstream_stream::{Stream, StreamContext};
use jetstream_util::time::{Now, Timestamp};
use std::io;

/// A callback that gets the verified bytes and the total bytes.
pub type Progress<'a> = &'a dyn Fn(u64, u64);

/// A recovered stream. Reading may find more damage, so [`InspectedStream::close`] reports losses.
///
/// Invariant: the stream's last sequence is never lower than the last sequence in its files,
/// whatever its log contains.
pub struct InspectedStream<'a> {
    inspector: &'a Inspector,
    place: &'a StreamPlace,
    files: StreamFiles,
    assigned: Option<&'a assignments::Stream>,
    /// The configuration that the store has.
    stored: StreamMeta,
    stream: Stream,
    /// The last sequence before the log was applied.
    last_in_files: StreamSequence,
    lost: SequenceSet,
    lost_bytes: u64,
    /// The first and last sequence of the range in which the log has restored any lost messages.
    logged: Option<(u64, u64)>,
    needs_purge_with_keep: bool,
}

impl<'a> InspectedStream<'a> {
    /// Recovers a stream, and checks all its blocks if `verify` is given. Returns `None` if the
    /// directory is left over from an interrupted creation.
    ///
    /// # Errors
    /// The stream's files cannot be read or decrypted.
    pub fn open(
        inspector: &'a Inspector,
        place: &'a StreamPlace,
        verify: Option<Progress<'_>>,
        findings: &mut Findings,
    ) -> Result<Option<InspectedStream<'a>>, Failure> {
        let files = inspector.files(place)?;
        let assigned = inspector.assignments.stream(&place.account, &place.name);
        let assigned = if place.set_aside.is_none() { assigned } else { None };
        let Some(stored) = stored_meta(inspector, place, &files, assigned, findings)? else {
            return Ok(None);
        };
        // Use the assignment only if the creation times match, because it may belong to a later
        // stream with the same name.
        let created = stored.created.to_timestamp();
        let assigned = assigned.filter(|it| it.assignment.created.to_timestamp() == created);
        if assigned.is_none() && inspector.has_log(META_LOG) {
            findings.note(place, "it has no assignment, so it lacks what only RAFT logs had");
        }

        let stream = recover(&files, &stored, assigned, inspector.now)?;
        let mut opened = InspectedStream {
            inspector,
            place,
            files,
            assigned,
            stored,
            last_in_files: stream.last_sequence(),
            stream,
            lost: SequenceSet::new(),
            lost_bytes: 0,
            logged: None,
            needs_purge_with_keep: false,
        };

        if let Some(progress) = verify {
            opened.verify(progress, findings)?;
        }
        opened.collect_losses();
        opened.complete(verify.is_some(), findings)?;
        Ok(Some(opened))
    }

    /// Which stream this is.
    pub fn place(&self) -> &'a StreamPlace {
        self.place
    }

    /// Returns the stream's configuration. The store is opened with a different configuration,
    /// which has no time-based limits.
    pub fn config(&self) -> &StreamConfig {
        self.assigned.map_or(&self.stored.config, |it| &it.assignment.stream.config)
    }

    /// When the stream was created.
    pub fn created(&self) -> Timestamp {
        self.stream.created()
    }

    /// Returns the stream's store. Changes to the store are discarded when the `InspectedStream` is
    /// dropped.
    pub fn store(&mut self) -> &mut dyn Store {
        self.stream.store().free().expect("an inspection has no jobs")
    }

    /// The blocks of this replica that are in remote storage, if there are any.
    pub fn remote(&self) -> Option<RemoteInfo> {
        self.stream.remote().filter(|remote| remote.blocks > 0)
    }

    /// Whether the stream's files or its assignment keep a Go server from opening it, because it may
    /// have remote blocks.
    ///
    /// # Errors
    /// The stream's directory cannot be read.
    pub fn is_marked(&self) -> io::Result<bool> {
        Ok(remote::is_marked(self.config()) || self.files.remote_blocks()?.is_some())
    }

    /// The messages for a backup.
    ///
    /// # Errors
    /// The store cannot be frozen.
    pub fn freeze(&mut self) -> StoreResult<FrozenStore> {
        let place = self.files.dir().join("export");
        self.store().freeze(&place)
    }

    /// Returns the name of this server's log for the stream or, if `consumer` is given, for that
    /// consumer.
    pub fn log(&self, consumer: Option<&str>) -> Option<&'a str> {
        let group = match consumer {
            Some(name) => &self.assigned?.consumers.get(name)?.group,
            None => &self.assigned?.assignment.group,
        };
        self.inspector.has_log(&group.name).then_some(&group.name)
    }

    /// The names of the logs that this server has of the stream and its consumers.
    pub fn logs(&self) -> Vec<&'a str> {
        let consumers = self.assigned.into_iter().flat_map(|it| it.consumers.keys());
        self.log(None).into_iter().chain(consumers.filter_map(|it| self.log(Some(it)))).collect()
    }

    /// The bytes of the files of the stream, its consumers and their logs.
    ///
    /// # Errors
    /// A directory cannot be listed.
    pub fn disk_bytes(&self) -> io::Result<u64> {
        let own = self.place.set_aside.as_deref().unwrap_or(self.files.dir());
        let logs = self.logs().into_iter().filter_map(|log| self.inspector.layout.logs.get(log));
        let dirs = logs.cloned().chain([own.to_owned()]).collect();
        Ok(FileTotals::below(&*self.inspector.disk, dirs)?.bytes)
    }

    /// Reads the consumers, except those that mirrors and sources recreate automatically.
    pub fn consumers(&self, findings: &mut Findings) -> Vec<ConsumerBackup> {
        consumers::read_all(self.inspector, self.place, &self.files, self.assigned, findings)
    }

    /// Returns whether an unreplicated consumer is positioned at a message that exists only in the
    /// stream's log.
    pub fn is_ahead_of_files(&self, consumer: &ConsumerBackup) -> bool {
        let only_in_log = self.last_in_files.next()..=self.stream.last_sequence();
        self.log(None).is_some()
            && self.log(Some(consumer.name.as_str())).is_none()
            && only_in_log.contains(&consumer.state.delivered.stream)
    }

    /// Returns whether the stream's log has a purge with `keep` that the files may lack. A Go server
    /// skips such a purge when it replays the log.
    pub fn needs_purge_with_keep(&self) -> bool {
        self.needs_purge_with_keep
    }

    /// Whether any messages or bytes were found lost so far.
    pub fn has_losses(&self) -> bool {
        !self.lost.is_empty() || self.lost_bytes > 0
    }

    /// See [`StreamFiles::finish_rollups`]. A replica is left as it is, because its log repeats its
    /// rollups.
    ///
    /// # Errors
    /// The stream's files cannot be read, decrypted or written.
    pub fn finish_rollups(&self, disk: SharedDisk) -> StoreResult<u64> {
        if self.log(None).is_some() || self.config().num_replicas > 1 {
            return Ok(0);
        }
        self.files.finish_rollups(disk, &self.stored, self.inspector.now)
    }

    /// Reports the messages that were found lost.
    pub fn close(mut self, findings: &mut Findings) {
        self.collect_losses();
        if self.lost.is_empty() && self.lost_bytes > 0 {
            let text = format!("{} bytes are lost, with unknown sequences", self.lost_bytes);
            findings.damage(self.place, text);
        }

        let is_logged = |it: &u64| self.logged.is_some_and(|(from, to)| (from..=to).contains(it));
        let texts = [(false, "messages are lost"), (true, "messages are left only in the log")];
        for (logged, text) in texts {
            let sequences = runs(self.lost.iter().filter(|it| is_logged(it) == logged));
            if !sequences.is_empty() {
                findings.add(Severity::Damage, self.place, text, sequences);
            }
        }
    }

    fn collect_losses(&mut self) {
        if let Some(lost) = self.store().state().lost {
            self.lost.extend(lost.messages.into_iter().flatten());
            self.lost_bytes = self.lost_bytes.max(lost.bytes);
        }
    }

    fn verify(&mut self, progress: Progress<'_>, findings: &mut Findings) -> Result<(), Failure> {
        let store = self.stream.store().free().expect("an inspection has no jobs");
        while let Some(effect) = store.poll_effect() {
            if let StoreEffect::Warn { text } = effect {
                findings.note(self.place, format!("a start would log: {text}"));
            }
        }

        // The store checks each block right after the audit, while the block is still in the page
        // cache.
        let (total, _) = store.utilization()?;
        let mut audit = self.files.audit()?;
        let mut scrub = Scrub::default();
        while let Some(block) = audit.next_block()? {
            report_block(&block, self.place, findings);
            scrub.advance(store, block.last.into())?;
            progress(scrub.bytes, total);
        }
        scrub.advance(store, StreamSequence::MAX)?;

        // If the stream has limits, ignore gaps before its first message, because limits remove the
        // oldest blocks without leaving a record.
        let stored_first = store.fast_state().first_seq.get();
        let config = self.config();
        let has_limit = config.max_age > 0 || config.max_bytes > 0 || config.max_msgs > 0;
        let first = if has_limit { stored_first } else { config.first_seq };
        let gaps = audit.unexplained_gaps()?.into_iter().filter(|gap| *gap.end() >= first);
        let gaps: Vec<_> = gaps.map(|gap| (first.max(*gap.start()), *gap.end())).collect();
        if !gaps.is_empty() && removes_only_oldest(self.config()) {
            let text = "blocks are missing, unless a client has removed all their messages";
            findings.add(Severity::Damage, self.place, text, gaps);
        }
        Ok(())
    }

    /// Adds the messages that are only in the log, or staged for an atomic batch.
    fn complete(&mut self, is_verified: bool, findings: &mut Findings) -> Result<(), Failure> {
        let now = self.inspector.now;
        let Some(group) = self.log(None) else {
            if self.assigned.is_some_and(|it| it.assignment.group.is_replicated()) {
                findings.note(self.place, "its log is not here, so it may lack the last messages");
            }
            findings.ok(self.place, self.files.finish_batch(&mut self.stream, now));
            return Ok(());
        };

        if self.files.has_saved_tail(now) {
            let text = "it was recovering from a power loss, and may lack its last messages; only a \
                        start takes them back from batches/tail";
            findings.damage(self.place, text);
        }

        let stored = self.stream.last_sequence();
        let held = self.stream.state().messages;
        let log = self.inspector.log(group, self.place, findings);
        match log.and_then(|log| Replay::run(&mut self.stream, log, now)) {
            Ok(replayed) if self.stream.last_sequence() >= stored => {
                let had_all =
                    self.stream.last_sequence() == stored && self.stream.state().messages == held;
                self.needs_purge_with_keep = replayed.has_purged_with_keep && !had_all;
                self.report(replayed, findings);
                return Ok(());
            }
            Ok(_) => findings.note(self.place, "its log is not used: its files go further"),
            Err(error) => findings.damage(self.place, format!("its log is not used: {error}")),
        }

        self.stream = recover(&self.files, &self.stored, self.assigned, now)?;
        if is_verified {
            Scrub::default().advance(self.store(), StreamSequence::MAX)?;
        }
        Ok(())
    }

    fn report(&mut self, replayed: ReplayOutcome, findings: &mut Findings) {
        let ReplayOutcome { missing, logged, committed, uncommitted_removals, .. } = replayed;
        self.logged = logged;
        if !missing.is_empty() {
            let text = "this replica has lost messages, or had not caught up with them";
            findings.add(Severity::Damage, self.place, text, missing);
        }

        let last = self.stream.last_sequence();
        if committed < last {
            let text = "the last messages are not known to be committed";
            let sequences = vec![(committed.next().get(), last.get())];
            findings.add(Severity::Uncommitted, self.place, text, sequences);
        }
        if uncommitted_removals > 0 {
            let text = format!("removals not known to be committed: {uncommitted_removals}");
            findings.add(Severity::Uncommitted, self.place, text, Vec::new());
        }
    }
}

/// The progress of a store in reading its blocks. Reading marks corrupt messages as lost.
#[derive(Default)]
struct Scrub {
    next: StreamSequence,
    bytes: u64,
}

impl Scrub {
    fn advance(&mut self, store: &mut dyn Store, last: StreamSequence) -> StoreResult<()> {
        while self.next <= last
            && let Some(part) = store.scrub(self.next)?
        {
            self.next = part.next;
            self.bytes += part.bytes;
        }
        Ok(())
    }
}

/// Returns the configuration to open the store with: the stored configuration, otherwise the
/// assigned configuration, otherwise a default.
fn stored_meta(
    inspector: &Inspector,
    place: &StreamPlace,
    files: &StreamFiles,
    assigned: Option<&assignments::Stream>,
    findings: &mut Findings,
) -> Result<Option<StreamMeta>, DirectoryError> {
    let assigned = assigned.map(|it| &it.assignment);
    let has_log = assigned.is_some_and(|it| inspector.has_log(&it.group.name));
    match files.meta() {
        Ok((meta, offline)) => {
            if let Some(reason) = offline {
                findings.note(place, format!("settings of a newer server are left out: {reason}"));
            }
            return Ok(Some(meta));
        }
        Err(error @ DirectoryError::Unreadable(_)) => return Err(error),
        // Incomplete metadata is not damage for a replica, which writes its configuration only with
        // its first sync.
        Err(DirectoryError::Incomplete(_)) if has_log => {}
        Err(DirectoryError::Incomplete(_)) if files.holds_no_data() => return Ok(None),
        Err(error) if assigned.is_some() => findings.damage(place, error),
        Err(error) => findings.damage(place, format!("it gets a default configuration: {error}")),
    }

    let name = place.name.clone();
    let storage = StorageType::File;
    Ok(Some(match assigned {
        Some(it) => StreamMeta { created: it.created, config: it.stream.config.clone() },
        None => StreamMeta {
            created: inspector.now.wall.to_date_time(),
            config: StreamConfig { name, storage, num_replicas: 1, ..StreamConfig::default() },
        },
    }))
}

fn recover(
    files: &StreamFiles,
    stored: &StreamMeta,
    assigned: Option<&assignments::Stream>,
    now: Now,
) -> StoreResult<Stream> {
    let store = files.open_store(stored, now)?;
    let config = assigned.map_or(&stored.config, |it| &it.assignment.stream.config);
    // Nobody publishes, so the ids of the stored messages need not be loaded.
    let config = StreamConfig { duplicate_window: 1, ..config.clone() };
    Ok(Stream::new(config, stored.created.to_timestamp(), store, StreamContext::default()))
}

/// Whether a stream has gaps only where a client has deleted or purged messages.
fn removes_only_oldest(config: &StreamConfig) -> bool {
    config.retention == RetentionPolicy::Limits
        && config.max_msgs_per_subject <= 0
        && config.mirror.is_none()
        && !(config.allow_rollup_hdrs || config.allow_msg_ttl || config.allow_msg_schedules)
}
