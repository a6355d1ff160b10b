//! Recovery of stored streams and consumers (spec 06 §4.4).

use super::files::{FoundStream, Opened, repaired};
use super::offline::{OfflineStream, StoredConsumer};
use super::opening::OpenedAccount;
use super::{JetStream, Level, Outside, layout};
use crate::disk::remove_dir_if_exists;
use crate::error::StoreError;
use crate::text;
use crate::time::Timestamp;
use std::path::Path;

/// Streams whose files are opened together, before the engine takes them over.
const OPENED_TOGETHER: usize = 256;
/// Progress is logged after this many streams.
const PROGRESS: usize = 1_000;

impl JetStream {
    /// Brings back this shard's streams of an account, each with its consumers. Unless they were opened before,
    /// this waits for the disk.
    pub(super) fn recover_account(
        &mut self,
        account: &str,
        before: Option<OpenedAccount>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        let shard = self.shard;
        let (dirs, mut before, _claim) = match before {
            Some(OpenedAccount { dirs, found, opened, claim }) => {
                (dirs, Some((found, opened)), Some(claim))
            }
            None => (self.files().stream_dirs(account, shard), None, None),
        };
        for warning in &dirs.warnings {
            out.log(Level::Warn, warning);
        }
        let (mut done, total) = (0, dirs.paths.len());
        let at_once = if before.is_some() { total.max(1) } else { OPENED_TOGETHER };
        for together in dirs.paths.chunks(at_once) {
            let open = || self.files().open_together(account, together, now);
            let (found, opened) = before.take().unwrap_or_else(open);
            self.opened = opened;
            for (path, found) in together.iter().zip(found) {
                let recovered =
                    found.and_then(|found| self.recover_stream(account, path, found, now, out));
                if let Err(text) = recovered {
                    out.log(Level::Warn, &text);
                }
                done += 1;
                if done % PROGRESS == 0 && done < total {
                    let (done, total) = (text::comma(done as i64), text::comma(total as i64));
                    let mut text = format!("  Recovered {done} of {total} streams of '{account}'");
                    if shard.count > 1 {
                        text += &format!(" on shard {} of {}", shard.index + 1, shard.count);
                    }
                    out.log(Level::Info, &text);
                }
            }
        }
        self.opened = Opened::default();
    }

    fn recover_stream(
        &mut self,
        account: &str,
        path: &Path,
        found: FoundStream,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Result<(), String> {
        let FoundStream { meta, offline, consumers: found } = found;
        if !self.shard.holds(account, &meta.config.name) {
            let name = &meta.config.name;
            return Err(format!("  Error recovering {path:?}: it holds the stream '{name}'"));
        }
        let mut consumers = Vec::new();
        for found in found {
            match found {
                Ok(consumer) => consumers.push(consumer),
                Err(text) => out.log(Level::Warn, &text),
            }
        }
        let unsupported = consumers.iter().find(|consumer| consumer.offline.is_some());
        let reason = offline.or_else(|| {
            let name = &unsupported?.name;
            Some(format!("stopped - unsupported consumer {name:?}"))
        });
        if let Some(reason) = reason {
            let consumers = consumers.into_iter().map(|c| (c.name, c.offline)).collect();
            let (config, dir) = (meta.config, path.to_owned());
            self.keep_offline(account, OfflineStream { config, reason, dir, consumers }, out);
            return Ok(());
        }
        let config = repaired(meta.config);
        let label = format!("'{account} > {}'", config.name);
        out.log(Level::Info, &format!("  Starting restore for stream {label}"));
        let opened = self.opened.take_stream(account, &config);
        let store = opened
            .unwrap_or_else(|| self.files().open_store(account, &config, meta.created, now))
            .map_err(|error| format!("  Error recreating stream {label}: {error}"))?;
        let messages = store.fast_state().messages;
        let id = self.add_stream(account, config, meta.created.to_timestamp(), store, now, out);
        // No client is served yet, so subscribe to everything at once.
        while !self.change_subjects(id, out) {}
        if !consumers.is_empty() {
            let count = consumers.len();
            out.log(Level::Info, &format!("  Recovering {count} consumers for stream - {label}"));
        }
        for consumer in consumers {
            if let Err(text) = self.recover_consumer(id, consumer, now, out) {
                out.log(Level::Warn, &text);
            }
        }
        self.begin_stream(id, now, out);
        self.finish_batches(id, path, now, out);
        self.mark_dirty(id);
        self.pump_stream(id, now, out);
        let text = format!(
            "  Restored {} messages for stream {label}",
            text::comma(messages.cast_signed())
        );
        out.log(Level::Info, &text);
        Ok(())
    }

    /// Completes the atomic batch that a stream was committing when the server stopped, and drops other ones.
    pub(super) fn finish_batches(
        &mut self,
        id: u64,
        dir: &Path,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        let batches = layout::batches(dir);
        // A stage that could not be read to its end is kept: the next start may succeed.
        if self.finish_batch(id, &batches, now, out)
            && let Err(error) = remove_dir_if_exists(self.disk.as_ref(), &batches)
        {
            out.log(Level::Warn, &format!("Could not remove {}: {error}", batches.display()));
        }
    }

    /// Starts a stream once its consumers are recovered.
    pub(super) fn begin_stream(&mut self, id: u64, now: Timestamp, out: &mut dyn Outside) {
        self.remove_unneeded(id, now, out);
        if let Some(entry) = self.streams.get_mut(&id) {
            entry.stream.start(now);
        }
        self.mark_dirty(id);
        self.pump_stream(id, now, out);
    }

    /// Stores the rest of a batch that was partly stored when the server stopped. Returns whether the staged data can
    /// be removed.
    fn finish_batch(
        &mut self,
        id: u64,
        batches: &Path,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> bool {
        let Some(entry) = self.streams.get_mut(&id) else { return true };
        let Some((hash, stored)) = entry.stream.unfinished_batch() else { return true };
        let label = format!("'{} > {}'", entry.account, entry.name);
        let encryption = self.settings.encryption(&entry.account);
        let finished = super::streams::open_stage(
            &self.disk,
            batches,
            encryption,
            (self.secrets)(),
            &hash,
            now,
        )
        .and_then(|mut stage| entry.stream.recover_batch(&mut *stage, stored, now));
        if let Err(error) = finished {
            let text = format!("  Error recovering a batch of stream {label}: {error}");
            out.log(Level::Warn, &text);
            return false;
        }
        true
    }

    pub(super) fn recover_consumer(
        &mut self,
        stream: u64,
        found: StoredConsumer,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Result<(), String> {
        let StoredConsumer { name, meta, .. } = found;
        // The reference writes no time for some that have no name of their own.
        let created = if meta.created.is_zero() { now.to_date_time() } else { meta.created };
        let restored = self.restore_consumer(stream, &name, meta.config, created, now, out);
        let Err(error) = restored else { return Ok(()) };
        let text = format!("    Error restoring consumer '{name}' state: {error}");
        // Its delivery state is unknown, so remove it: its client must create it again.
        if matches!(error, StoreError::CorruptState)
            && let Some(stream) = self.streams.get(&stream)
        {
            let path = layout::stream(&self.settings.store_dir, &stream.account, &stream.name);
            remove_dir_if_exists(self.disk.as_ref(), &layout::consumers(&path).join(&name))
                .map_err(|error| format!("{text}; it could not be removed: {error}"))?;
        }
        Err(text)
    }
}
