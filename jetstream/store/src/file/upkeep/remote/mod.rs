//! Deciding which blocks move to remote storage and back. The store polls its transfers, and never
//! waits for the bucket. `pending/remote_blocks.rs` has the state.

mod folder;
mod offload;
pub(in crate::file) mod recall;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::error::StoreResult;
use crate::file::FileStore;
use crate::file::pending::reclaimer::Scope;
use crate::file::pending::remote_blocks::RemoteBlocks;
use jetstream_api::remote::{self, REMOTE_AFTER, RemoteInfo};
use jetstream_remote::{RemoteDisk, UploadError};
use jetstream_util::time::Instant;

/// How often a store looks at its transfers, while it has any.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The pause after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often an idle store looks at all its remote blocks.
const SURVEY_INTERVAL: Duration = Duration::from_secs(10);

impl FileStore {
    /// Makes the store know stubs, unless it does already.
    pub(in crate::file) fn enable_remote(&mut self) {
        if self.maintenance.remote.is_none() {
            let storage = self.remote_access.as_ref().map(|access| access.storage.clone());
            let account =
                self.remote_access.as_ref().map_or_else(Arc::default, |it| it.account.clone());
            let disk = Arc::new(RemoteDisk::new(self.files.disk().clone(), storage, account));
            self.files.replace_disk(disk.clone());
            self.maintenance.remote = Some(Box::new(RemoteBlocks::new(disk)));
        }
    }

    /// Adopts the remote setting of a changed configuration.
    pub(in crate::file) fn adopt_remote_setting(&mut self) {
        if self.config.metadata.get(REMOTE_AFTER).is_some() {
            self.enable_remote();
        }
        if let Some(remote) = &mut self.maintenance.remote {
            remote.is_recalling = remote::age(&self.config).is_none();
            remote.is_changed = true;
            remote.paused_until = Instant::EARLIEST;
            remote.error = None;
        }
    }

    /// See [`Store::remote`](crate::Store::remote).
    pub(in crate::file) fn remote_info(&self) -> Option<RemoteInfo> {
        let remote = self.maintenance.remote.as_ref()?;
        let is_in_use = remote.record.is_some() || remote::is_requested(&self.config);
        let error = match &self.remote_access {
            _ if !is_in_use => None,
            None => Some("this server has no remote_storage".to_owned()),
            Some(_) if remote::is_requested(&self.config) && !remote::is_marked(&self.config) => {
                Some(format!("{REMOTE_AFTER} takes effect with the stream's next update"))
            }
            Some(access) => remote.error.clone().or_else(|| {
                access.storage.problem().map(|cause| UploadError::Bucket(cause).to_string())
            }),
        };
        Some(RemoteInfo {
            blocks: remote.blocks.len() as u64,
            bytes: remote.object_bytes,
            last_seq: remote.last_seq,
            is_marked: remote.record.is_some(),
            error,
        })
    }

    /// When [`FileStore::move_blocks`] is due.
    pub(in crate::file) fn remote_deadline(&self) -> Option<Instant> {
        let remote = self.maintenance.remote.as_ref()?;
        let is_running = self.remote_access.as_ref().is_none_or(|access| !access.is_offline);
        let has_new_block = self.blocks.back().is_some_and(|last| last.index() != remote.seen_last);
        let due = if remote.is_changed || has_new_block { self.now.steady } else { remote.due };
        let is_in_use = remote.record.is_some() || remote::age(&self.config).is_some();
        (is_running && is_in_use).then_some(due)
    }

    /// Does the next steps of all transfers. This also works on a full disk, which it relieves.
    pub(in crate::file) fn move_blocks(&mut self) {
        if self.closed || self.remote_deadline().is_none() {
            return;
        }
        let now = self.now.steady;
        let last = self.blocks.back().map_or(0, |last| last.index());
        let remote = self.remote_state();
        remote.seen_last = last;
        if remote.is_changed || remote.survey_at <= now {
            self.survey_remote();
        }

        let is_paused = now < self.remote_state().paused_until;
        let stepped = if is_paused { Ok(None) } else { self.step_transfers() };
        let remote = self.remote_state();
        let next = match stepped {
            _ if is_paused => remote.paused_until,
            Ok(wait) => now.saturating_add(wait.unwrap_or(SURVEY_INTERVAL)),
            Err(error) => {
                remote.paused_until = now.saturating_add(RETRY_INTERVAL);
                let (text, until) = (error.to_string(), remote.paused_until);
                if remote.error.replace(text.clone()).is_none() {
                    self.effects.warn(format!("Could not move blocks: {text}"));
                }
                until
            }
        };
        let remote = self.remote_state();
        remote.due = next.min(remote.survey_at);
    }

    /// Like [`FileStore::move_blocks`] for a store that has failed, and gets no ticks. Each call of
    /// its retries is a step.
    pub(in crate::file) fn relieve_full_disk(&mut self) {
        if let Some(remote) = &mut self.maintenance.remote {
            remote.paused_until = Instant::EARLIEST;
            remote.postponed.clear();
            self.move_blocks();
        }
    }

    pub(in crate::file) fn remote_state(&mut self) -> &mut RemoteBlocks {
        self.maintenance.remote.as_mut().expect("only a store with remote blocks asks for them")
    }

    /// Compares the remote blocks with the store's blocks: notes which stubs are gone, sums up the
    /// others, and decides which of them must return.
    pub(in crate::file) fn survey_remote(&mut self) {
        let Some(mut remote) = self.maintenance.remote.take() else { return };
        let missing = remote.folder.as_ref().map(|it| it.take_missing()).unwrap_or_default();
        let mut stubs = std::mem::take(&mut remote.blocks);
        let mut kept = Vec::with_capacity(stubs.len());
        remote.wanted.clear();
        remote.live_bytes = 0;
        remote.last_seq = 0;
        remote.visiting = 0;
        remote.first_local = u32::MAX;

        let (stays, newest) = (remote::age(&self.config).is_some(), self.newest_block());
        let last_stub = stubs.last_key_value().map_or(0, |(index, _)| *index);
        remote.last_moved = if stays { remote.last_moved.max(last_stub) } else { 0 };
        remote.is_recalling = !stays;
        for (position, block) in self.blocks.iter().enumerate() {
            let index = block.index();
            let stub = if block.file().is_remote() { stubs.remove(&index) } else { None };
            let Some(stub) = stub else {
                remote.first_local = remote.first_local.min(index);
                remote.visiting += usize::from(index <= remote.last_moved && !block.is_empty());
                continue;
            };
            if missing.contains(&stub.name) {
                remote.suspects.insert(index);
            }
            let is_needed = remote.suspects.contains(&index)
                || remote.must_erase(index)
                || !self.maintenance.summaries.has(index)
                || self.needs_local_work(position);
            if is_needed || !stays || position >= newest {
                remote.wanted.insert(index);
            }
            remote.live_bytes += block.bytes();
            remote.last_seq = block.last().seq;
            kept.push((index, stub));
        }

        remote.released.extend(stubs.into_iter().map(|(index, stub)| (index, stub.name)));
        remote.blocks = BTreeMap::from_iter(kept);
        remote.suspects.retain(|index| remote.blocks.contains_key(index));
        remote.object_bytes = remote.blocks.values().map(|it| it.object_bytes).sum();
        remote.local_bytes = remote.blocks.values().map(|it| it.local_bytes).sum();
        remote.is_changed = false;
        remote.survey_at = self.now.steady.saturating_add(SURVEY_INTERVAL);
        self.maintenance.remote = Some(remote);
    }

    /// The position of the block with the last message. Startup reads that message, so the block
    /// stays on the disk.
    fn newest_block(&self) -> usize {
        self.blocks.iter().rposition(|block| !block.is_empty()).unwrap_or(0)
    }

    /// Whether a repair or a compaction needs the file of a block.
    fn needs_local_work(&self, position: usize) -> bool {
        let block = &self.blocks[position];
        let after = position.checked_sub(1).map_or(0, |at| self.blocks[at].last().seq);
        let next_lost = self.lost.sequences().range(after.saturating_add(1)..).next();
        let awaits_repair = self.lost.awaiting_repair().is_some()
            && next_lost.is_some_and(|seq| *seq <= block.last().seq);
        // The limits empty the first block soon, so rewriting it would only cost two transfers.
        let is_first = block.first().seq == self.totals.first.seq && !block.is_empty();
        let is_spared = block.file().is_remote() && is_first;
        awaits_repair
            || self.maintenance.erase.contains(&block.index())
            || (!is_spared && self.reclaimer.is_worth_rewriting(block, Scope::All))
    }

    /// Returns how soon the next step is due.
    fn step_transfers(&mut self) -> StoreResult<Option<Duration>> {
        // Both directions are tried, because each may be what the other is waiting for.
        let finished = self.finish_uploads();
        let recalled = if self.failed.is_none() { self.recall_and_release() } else { Ok(()) };
        let next_upload = finished.and_then(|()| self.start_uploads());
        recalled?;
        let next_upload = next_upload?;

        let remote = self.remote_state();
        if remote.uploads.is_empty() && remote.wanted.is_empty() {
            remote.error = None;
            return Ok(next_upload);
        }
        Ok(Some(POLL_INTERVAL))
    }

    fn recall_and_release(&mut self) -> StoreResult<()> {
        let recalled = self.recall_next();
        self.finish_erasures()?;
        self.release_objects()?;
        self.leave_remote_storage()?;
        recalled
    }
}
