//! Looks into the store directory of a stopped server, clustered or not (docs/store.md).
//!
//! The server's own recovery runs on an [`OverlayDisk`]. The lowest layer holds the data that the
//! journal restores. Each stream and log gets its own layer on top, which is dropped with the
//! stream or log, so that memory use does not grow with the size of the directory. Corruption never
//! aborts an inspection; it is reported as a [`Finding`].

mod consumers;
mod files;
mod findings;
mod layout;
mod replay;
mod stream;

pub use files::UncheckedFiles;
pub use findings::{Finding, Findings, Severity};
pub use layout::StreamPlace;
pub use stream::{InspectedStream, Progress};

use crate::meta::Assignments;
use crate::meta::nodes::peer_id;
use crate::meta::op::Op;
use cluster_raft::storage::{LogOptions, LogReader, StoredLogs};
use cluster_raft::types::EntryKind;
use jetstream::shard::{Level, Settings, StreamFiles};
use jetstream_api::config::StorageType;
use jetstream_api::metadata::Metadata;
use jetstream_disk::{JournaledDisk, OverlayDisk, Scratch};
use jetstream_remote::RemoteStorage;
use jetstream_store::file::audit::AuditedBlock;
use jetstream_util::time::{Now, Timestamp};
use layout::Layout;
use std::sync::Arc;
use std::{fmt, io};

/// The name of the meta group's log.
pub const META_LOG: &str = crate::meta::NAME;

/// The [`Finding::asset`] of the journal.
pub const JOURNAL: &str = "journal";

/// The reason why a stream, consumer or log cannot be read. Used only for display.
pub type Failure = Box<dyn std::error::Error>;

/// Selects which entries of the RAFT logs are applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entries {
    /// All entries. The last entries may have been acknowledged to a client, even though no file
    /// records them as committed.
    All,
    /// Only the entries that are known to be committed.
    Committed,
}

/// A store directory as a server would find it at startup.
///
/// Invariant: the inspector never writes to the inspected disk.
pub struct Inspector {
    disk: Arc<OverlayDisk>,
    stored: StoredLogs,
    layout: Layout,
    assignments: Assignments,
    entries: Entries,
    remote: Option<Arc<RemoteStorage>>,
    now: Now,
}

impl Inspector {
    /// Replays the journal and the meta group's log, and lists the streams.
    pub fn open(
        mut stored: StoredLogs,
        scratch: Scratch,
        entries: Entries,
        now: Now,
        findings: &mut Findings,
    ) -> Inspector {
        let disk = OverlayDisk::new(stored.disk, scratch);
        stored.disk = Arc::new(JournaledDisk::new(disk.clone(), stored.store_dir.clone()));
        let lines = findings.ok(JOURNAL, crate::recover_store(&stored));
        for (level, text) in lines.into_iter().flatten() {
            let severity = if level == Level::Info { Severity::Note } else { Severity::Damage };
            findings.add(severity, JOURNAL, format!("a start would log: {text}"), Vec::new());
        }

        let layout = Layout::of(&*disk, &stored.store_dir, findings);
        let assignments = Assignments::default();
        let mut inspector =
            Inspector { disk, stored, layout, assignments, entries, remote: None, now };
        if inspector.has_log(META_LOG) {
            let replayed = inspector.replay_meta(findings);
            findings.ok(META_LOG, replayed);
        }

        // A new replica may have a log but no stream directory yet.
        for assigned in inspector.assignments.all().map(|stream| &stream.assignment) {
            if inspector.has_log(&assigned.group.name) {
                let (account, name) = (assigned.account().to_owned(), assigned.name().to_owned());
                inspector.layout.streams.insert(StreamPlace { account, name, set_aside: None });
            }
        }
        inspector
    }

    /// Lets streams read their remote blocks from `storage`, which must not be started. Reads then
    /// wait for the bucket, and nothing in it changes.
    pub fn read_remote_from(&mut self, storage: Arc<RemoteStorage>) {
        self.remote = Some(storage);
    }

    /// Whether streams can read their remote blocks.
    pub fn reads_remote(&self) -> bool {
        self.remote.is_some()
    }

    /// The streams in files, by account and name.
    pub fn streams(&self) -> impl Iterator<Item = &StreamPlace> {
        self.layout.streams.iter()
    }

    /// Whether the directory is encrypted, and no key was given.
    pub fn lacks_key(&self) -> bool {
        self.layout.is_encrypted && self.stored.keys.is_none()
    }

    /// Reports the selected streams of the cluster that are not in this directory. Not every
    /// directory records its server's name, so if `server_name` is empty, none of the absent
    /// streams counts as lost.
    pub fn report_absent(
        &self,
        server_name: &str,
        is_selected: impl Fn(&StreamPlace) -> bool,
        findings: &mut Findings,
    ) {
        for assigned in self.assignments.all().map(|stream| &stream.assignment) {
            let (account, name) = (assigned.account().to_owned(), assigned.name().to_owned());
            let place = StreamPlace { account, name, set_aside: None };
            if self.layout.streams.contains(&place) || !is_selected(&place) {
                continue;
            }

            let peers = &assigned.group.peers;
            if assigned.stream.config.storage == StorageType::Memory {
                findings.note(place, "it is left out: it was in memory");
            } else if peers.contains(&peer_id(server_name)) {
                let text = "its files are missing, unless it had only just been assigned here";
                findings.damage(place, text);
            } else {
                let peers = Vec::from_iter(peers.iter().map(ToString::to_string)).join(", ");
                let hint = if server_name.is_empty() { " (-c tells if this is one)" } else { "" };
                findings.note(place, format!("it has no files here; its peers are {peers}{hint}"));
            }
        }
    }

    /// The names of the groups that have a log in files.
    pub fn logs(&self) -> impl Iterator<Item = &str> {
        self.layout.logs.keys().map(String::as_str)
    }

    /// The streams and consumers of the whole cluster; empty for a standalone server.
    pub fn assignments(&self) -> &Assignments {
        &self.assignments
    }

    /// The files of a stream, without its log.
    ///
    /// # Errors
    /// The stream's directory cannot be read.
    pub fn files(&self, place: &StreamPlace) -> io::Result<StreamFiles> {
        let mut settings = Settings::new(&self.stored.store_dir, 0, 0);
        settings.keys.clone_from(&self.stored.keys);
        settings.remote.clone_from(&self.remote);
        let secrets = self.stored.secrets.clone();
        let set_aside = place.set_aside.as_deref();
        StreamFiles::new(&self.disk, settings, secrets, (&place.account, &place.name), set_aside)
    }

    /// Opens the log of a group. Corruption in the log is reported under the name `asset`.
    ///
    /// # Errors
    /// There is no such log, or it cannot be read or decrypted.
    pub fn log(
        &self,
        group: &str,
        asset: impl fmt::Display,
        findings: &mut Findings,
    ) -> Result<LogReader, Failure> {
        let mut log = LogReader::open(self.log_options(group)?, self.now)?;
        let committed = log.committed().0;
        let last = log.last_index().0;
        if log.is_damaged() {
            let text = format!("the log {group} may lack votes, or confirmed entries after {last}");
            findings.damage(&asset, text);
        }
        if self.entries == Entries::Committed && committed < last {
            log.skip_uncommitted();
            let text = format!("the entries after {committed} of the log {group} are left out");
            findings.add(Severity::Uncommitted, asset, text, Vec::new());
        }
        Ok(log)
    }

    /// Verifies the checksums in the blocks of a log, including the entries that precede the log's
    /// snapshot.
    ///
    /// # Errors
    /// There is no such log, or it cannot be read.
    pub fn audit_log(&self, group: &str, findings: &mut Findings) -> Result<(), Failure> {
        let options = self.log_options(group)?;
        let synced = LogReader::synced(&options)?;
        let mut audit = LogReader::audit(options)?;
        let mut last = 0;
        while let Some(mut block) = audit.next_block()? {
            // If the block ends before the last synced entry, its doubtful bytes are damage and not
            // a torn write, because a crash cannot tear an entry that was synced.
            last = last.max(block.last);
            if last < synced.0 {
                block.damaged_bytes += std::mem::take(&mut block.doubtful_bytes);
            }
            report_block(&block, group, findings);
        }
        Ok(())
    }

    /// Ends the inspection, and reports the files that the storage device could not read
    /// completely.
    pub fn finish(self, findings: &mut Findings) {
        for path in self.disk.take_unreadable() {
            findings.damage(path.display(), "the disk cannot read parts of it");
        }
    }

    /// When the inspection began.
    pub fn now(&self) -> Timestamp {
        self.now.wall
    }

    /// Whether a group has a log in files.
    pub fn has_log(&self, group: &str) -> bool {
        self.layout.logs.contains_key(group)
    }

    fn log_options(&self, group: &str) -> Result<LogOptions, Failure> {
        let dir = self.layout.logs.get(group).ok_or_else(|| format!("there is no log {group}"))?;
        Ok(LogOptions {
            disk: self.disk.layer(),
            dir: dir.clone(),
            group: group.to_owned(),
            storage: StorageType::File,
            keys: self.stored.keys.clone(),
            metadata: Metadata::default(),
            secrets: self.stored.secrets.clone(),
            bootstrap: None,
            was_member: false,
            memory: Default::default(),
        })
    }

    fn replay_meta(&mut self, findings: &mut Findings) -> Result<(), Failure> {
        let mut log = self.log(META_LOG, META_LOG, findings)?;
        if let Some(snapshot) = log.snapshot()? {
            self.assignments.restore(&snapshot.data)?;
        }

        let committed = log.committed();
        for record in log {
            let record = record?;
            let is_committed = record.entry.position().index <= committed;
            for entry in &record.entry.entries {
                if entry.kind == EntryKind::Snapshot {
                    self.assignments.restore(&entry.data)?;
                } else if entry.kind == EntryKind::Normal {
                    let op = Op::decode(&entry.data)?;
                    if !op.is_nameless() && (is_committed || self.admits(&op, findings)) {
                        self.assignments.apply(op);
                    }
                }
            }
        }
        Ok(())
    }

    /// Reports an operation that is not known to be committed, and returns whether to apply it. A
    /// removal is not applied while the asset's log exists, because the inspection would then
    /// ignore that log.
    fn admits(&self, op: &Op, findings: &mut Findings) -> bool {
        let (asset, group) = match op {
            Op::AssignStream(it) | Op::UpdateStream(it) | Op::RemoveStream(it) => {
                (format!("{} > {}", it.account(), it.name()), &it.group)
            }
            Op::AssignConsumer(it) | Op::RemoveConsumer(it) => {
                (format!("{} > {} > {}", it.account(), it.stream, it.name), &it.group)
            }
        };
        let is_removal = matches!(op, Op::RemoveStream(_) | Op::RemoveConsumer(_));
        let what = if is_removal { "deletion" } else { "last assignment" };
        let text = format!("its {what} is not known to be committed");
        findings.add(Severity::Uncommitted, asset, text, Vec::new());
        !(is_removal && self.has_log(&group.name))
    }
}

fn report_block(block: &AuditedBlock, asset: impl fmt::Display, findings: &mut Findings) {
    let AuditedBlock { number, damaged_bytes, doubtful_bytes, key_error, lacks_summary, .. } =
        block;
    if *lacks_summary {
        let text = format!(
            "the summary of the remote block {number}.blk is missing or corrupt; a server rebuilds it \
             from remote storage"
        );
        findings.damage(&asset, text);
    }
    if let Some(error) = key_error {
        findings.damage(asset, format!("{number}.key does not open: {error}"));
    } else if *damaged_bytes > 0 {
        findings
            .damage(asset, format!("{damaged_bytes} bytes of {number}.blk fail their checksums"));
    } else if *doubtful_bytes > 0 {
        let text = format!("the last {doubtful_bytes} bytes of {number}.blk are torn or corrupt");
        findings.note(asset, text);
    }
}
