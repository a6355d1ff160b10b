//! Streams and consumers that a cluster has assigned to this server. The meta group has already
//! validated and committed their existence and configuration.
//!
//! Invariant: the files of a stream that has data or cannot be read are never replaced. Repeating a
//! call never creates anything twice.

use crate::shard::api::announce::{RemovalReply, ReplyTo};
use crate::shard::assets::create::NewStream;
use crate::shard::recovery::opened::OpenedStores;
use crate::shard::{ConsumerId, DirectoryError, Host, Level, Shard, StreamId, StreamKey};
use jetstream_api::config::{StorageType, StreamConfig, StreamMeta};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::subjects::{Call, StreamCall};
use jetstream_disk::if_exists;
use jetstream_store::error::StoreError;
use jetstream_util::time::{DateTime, Now};
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::task::Poll;

impl Shard {
    /// Creates a stream, or opens the stream that an earlier run has stored. The stream's consumers
    /// are hosted separately. A replica stays idle until the cluster drives it. Returns the
    /// stream's id, and whether it is new.
    ///
    /// A replica's corrupt metadata is rewritten. The caller must know that the files belong to
    /// this stream.
    ///
    /// A job opens or creates the stream's files. When the job ends,
    /// [`ShardEvent::Ready`](crate::shard::ShardEvent::Ready) follows, and the caller must carry
    /// out the assignment again.
    ///
    /// # Errors
    /// The stream's files cannot be created or read.
    pub fn host_stream(
        &mut self,
        account: &str,
        config: StreamConfig,
        created: DateTime,
        is_replica: bool,
        now: Now,
        out: &mut dyn Host,
    ) -> Poll<Result<(StreamId, bool), ApiError>> {
        if self.open_ahead(account, &config, created, is_replica, now, out) {
            return Poll::Pending;
        }

        let at = created.to_timestamp();
        let new = |config| NewStream { account, config, created: at, is_replica };
        let key = StreamKey::new(account, &config.name);
        if self.openings.created(&key).is_some() {
            let store =
                self.openings.take(&key).and_then(|mut it| it.take_stream(account, &config));
            let store = store.unwrap_or(Err(StoreError::Closed));
            return Poll::Ready(Ok((self.add_new_stream(new(config), store, now, out)?, true)));
        }

        let dir = self.files.stream_dir(account, &config.name);
        let failed = |error| ErrorKind::StreamCreate.with(error);
        let stored = match self.stored_stream(account, &config.name) {
            Err(DirectoryError::Incomplete(_) | DirectoryError::Damaged(_))
                if self.files.holds_no_data(&dir).map_err(failed)? =>
            {
                None
            }
            stored => stored.map_err(failed)?,
        };
        if stored.as_ref().is_some_and(|meta| meta.created.to_timestamp() != at) {
            let text = "another stream of this name is not set aside yet";
            return Poll::Ready(Err(ErrorKind::StreamCreate.with(text)));
        }

        let Some(stored) = stored.filter(|meta| meta.config.storage == config.storage) else {
            // Remove the leftovers of an interrupted creation or restore.
            let found = if_exists(self.files.disk().metadata(&dir))
                .map_err(|error| ErrorKind::StreamCreate.with(error))?;
            if found.is_some_and(|found| found.is_dir) {
                self.context(now, out)
                    .discard_dir(account, &dir)
                    .map_err(|error| ErrorKind::StreamCreate.with(error))?;
            }
            self.catalog.assignments().assign(account, &config);
            let new = new(config);
            let store = self.store_creator(&new, now)();
            return Poll::Ready(Ok((self.add_new_stream(new, store, now, out)?, true)));
        };

        let mut opened = self.openings.take(&key).unwrap_or_default();
        let store = opened.take_stream(account, &config);
        let store =
            store.unwrap_or_else(|| self.files.reopen(account, &stored, &config, is_replica, now));
        let store = store.map_err(|error| {
            let text = format!("Error recreating stream '{account} > {}': {error}", config.name);
            out.log(Level::Error, &text);
            ErrorKind::StreamCreate.with(error)
        })?;

        let ids = opened.take_ids(account, &config.name);
        let id = self.add_stream(new(config), (store, ids), now, out, |_, _| {});
        Poll::Ready(Ok((id, false)))
    }

    /// Sets whether the assignments may be out of date. A replica that is opened meanwhile keeps the
    /// messages past its `max_age`.
    pub fn set_stale_assignments(&mut self, are_stale: bool) {
        self.files.set_stale_assignments(are_stale);
    }

    /// Deletes a stream with its consumers, if it runs here, and answers `requested` once the
    /// deletion is durable. Deleting many consumers takes several turns, during which the stream
    /// cannot apply any entries.
    pub fn remove_hosted_stream(
        &mut self,
        id: Option<StreamId>,
        requested: Option<ReplyTo<'_>>,
        now: Now,
        out: &mut dyn Host,
    ) {
        let call = Call::Stream { stream: "", call: StreamCall::Delete };
        let reply = RemovalReply::new(call, requested);
        let announce = move |shard: &mut Shard, deleted, _, out: &mut dyn Host| {
            reply.send(deleted, &mut shard.replies, out);
        };
        match id {
            Some(id) => self.delete_stream(id, announce, now, out),
            None => announce(self, Ok(None), now, out),
        }
    }

    /// Deletes a consumer, if it runs here, and answers `requested` once the deletion is durable.
    pub fn remove_hosted_consumer(
        &mut self,
        id: Option<ConsumerId>,
        requested: Option<ReplyTo<'_>>,
        now: Now,
        out: &mut dyn Host,
    ) {
        let (entry, mut cx) = self.split(id, now, out);
        let awaited = entry.zip(id).and_then(|(entry, id)| {
            let consumer = &entry.consumers.get(id)?.consumer;
            let name = consumer.name().to_owned();
            let own_dir = cx.files.consumer_dir(&entry.account, &entry.name, &name);
            let has_no_files =
                consumer.config().mem_storage && cx.files.exists(&own_dir) == Ok(false);
            // Ignore the error. Any files that remain have no assignment, so they are later treated
            // as orphans.
            let _ = entry.remove_consumer(id, &mut cx);
            if has_no_files {
                return None;
            }
            // Also remove the files that a replica may still have from the time when it was
            // unreplicated.
            cx.files.remove_stored_consumer(&entry.account, &entry.name, &name, cx.out);
            let dir = cx.settings.paths().consumers(&entry.account, &entry.name);
            Some(cx.sync_removal(&entry.account, dir))
        });
        let call = jetstream_api::subjects::ConsumerCall::Delete;
        let call = Call::Consumer { stream: "", consumer: "", call };
        RemovalReply::new(call, requested).send(Ok(awaited), &mut self.replies, out);
    }

    /// Returns whether a job has yet to sync the removal of a consumer's files. Creating a consumer
    /// of the same name now would make the shard wait for that sync.
    pub fn is_removing_consumer(&self, account: &str, stream: &str, name: &str) -> bool {
        self.replies.has_removals()
            && self.files.disk().journal().is_some_and(|journal| {
                let dir = self.files.consumer_dir(account, stream, name);
                !journal.unsettled_removals(&dir).is_empty()
            })
    }

    /// Starts a job that opens or creates the files of an assigned stream. Returns whether that job
    /// is still running.
    fn open_ahead(
        &mut self,
        account: &str,
        config: &StreamConfig,
        created: DateTime,
        is_replica: bool,
        now: Now,
        out: &mut dyn Host,
    ) -> bool {
        let key = StreamKey::new(account, &config.name);
        let dir = self.files.stream_dir(account, &config.name);
        // Discard files that were created ahead for a different assignment. This happens if a reset
        // of the meta state has dropped that assignment.
        let is_stale = |meta: &StreamMeta| meta.created != created || meta.config != *config;
        if self.openings.created(&key).is_some_and(is_stale) {
            self.close_opened(account, &config.name, now, out);
        }
        if self.openings.contains(&key) {
            return self.openings.is_opening(account, &config.name);
        }
        if config.storage == StorageType::Memory {
            return false;
        }

        let owner = account.to_owned();
        let wanted = config.clone();
        if self.files.exists(&dir) == Ok(false) {
            self.catalog.assignments().assign(account, config);
            let meta = StreamMeta { created, config: config.clone() };
            let config = config.clone();
            let created = created.to_timestamp();
            let create =
                self.store_creator(&NewStream { account, config, created, is_replica }, now);
            self.openings.open(key, Some(meta), &mut self.jobs, move || {
                OpenedStores::stream(&owner, wanted, create(), now)
            });
            return true;
        }

        let files = self.files.while_serving();
        self.openings.open(key, None, &mut self.jobs, move || {
            let store = match files.find_stream(&owner, &dir) {
                Ok(found) if found.meta.created.to_timestamp() == created.to_timestamp() => {
                    files.reopen(&owner, &found.meta, &wanted, is_replica, now)
                }
                Err(DirectoryError::Damaged(_)) if is_replica => {
                    files.reopen_damaged(&owner, &wanted, created, now)
                }
                // `host_stream` deals with files that are unusable, or belong to another stream of
                // this name.
                _ => return OpenedStores::default(),
            };
            OpenedStores::stream(&owner, wanted, store, now)
        });
        true
    }

    /// Drops the stores that jobs have opened or created for a change of a stream's assignment, if
    /// the change has not used them.
    pub fn close_opened(&mut self, account: &str, stream: &str, now: Now, out: &mut dyn Host) {
        let is_new = self.openings.is_created_ahead(account, stream);
        if self.openings.take(&StreamKey::new(account, stream)).is_some() && is_new {
            // Ignore the error. A directory that remains is later treated as an orphan.
            let dir = self.files.stream_dir(account, stream);
            let _ = self.context(now, out).discard_dir(account, &dir);
            self.catalog.assignments().unassign(account, stream);
        }
        if let Some(entry) = self.hosted(account, stream).and_then(|id| self.streams.get_mut(id)) {
            entry.forget_saved();
        }
    }

    /// The stored configuration of a stream; `None` if it has no directory.
    ///
    /// # Errors
    /// The stream has a directory that cannot be used.
    pub fn stored_stream(
        &self,
        account: &str,
        stream: &str,
    ) -> Result<Option<StreamMeta>, DirectoryError> {
        if let Some(meta) = self.openings.created(&StreamKey::new(account, stream)) {
            return Ok(Some(meta.clone()));
        }
        let dir = self.files.stream_dir(account, stream);
        if !self.files.exists(&dir)? {
            return Ok(None);
        }
        Ok(Some(self.files.find_stream(account, &dir)?.meta))
    }

    /// The consumers of a stream that are stored or run here, without those of mirrors and sources.
    ///
    /// # Errors
    /// The consumers' directory cannot be listed.
    pub fn consumer_names_of(
        &self,
        account: &str,
        stream: &str,
    ) -> Result<BTreeSet<String>, DirectoryError> {
        let running = self.hosted(account, stream).and_then(|id| self.streams.get(id));
        let running = running.into_iter().flat_map(|entry| entry.consumers.public());
        let running = running.map(|consumer| consumer.name().to_owned());
        let dir = self.settings().paths().consumers(account, stream);
        Ok(running.chain(self.files.subdirectories(&dir)?).collect())
    }

    /// Deletes the files of a stream that does not run.
    pub fn remove_stored_stream(
        &mut self,
        account: &str,
        stream: &str,
        now: Now,
        out: &mut dyn Host,
    ) {
        let dir = self.files.stream_dir(account, stream);
        if let Err(error) = self.context(now, out).discard_dir(account, &dir) {
            out.log(Level::Warn, &format!("Could not remove {}: {error}", dir.display()));
        }
    }

    /// Moves the directory of a stream that is not running to `to`. The stream [is
    /// opening](crate::shard::Openings::is_opening) until a job has made the move durable: a power
    /// loss must not undo the move after another stream has taken its place.
    ///
    /// # Errors
    /// The directory cannot be renamed. A failure of the job is logged.
    pub fn move_stored_stream(
        &mut self,
        account: &str,
        stream: &str,
        to: &Path,
        now: Now,
        out: &mut dyn Host,
    ) -> io::Result<()> {
        let disk = self.files.disk().clone();
        let parent = to.parent().unwrap_or(to).to_owned();
        disk.create_dir_all(&parent)?;
        disk.rename(&self.files.stream_dir(account, stream), to)?;
        self.close_opened(account, stream, now, out);
        let sync = move || {
            let failed = disk.sync_dir(&parent).err();
            Vec::from_iter(failed.map(|e| format!("Could not sync {}: {e}", parent.display())))
        };
        self.openings.close(StreamKey::new(account, stream), &mut self.jobs, sync);
        Ok(())
    }

    /// Undoes [`Shard::move_stored_stream`] for a stream that has no directory. The stream counts
    /// as opening until a job has made the move durable.
    ///
    /// # Errors
    /// The directory cannot be renamed. A failure of the job is logged.
    pub fn move_stream_back(&mut self, account: &str, stream: &str, from: &Path) -> io::Result<()> {
        let disk = self.files.disk().clone();
        let streams = self.settings().paths().streams(account);
        disk.create_dir_all(&streams)?;
        disk.rename(from, &self.files.stream_dir(account, stream))?;
        let sync = move || {
            // The account's directories may be new too.
            let failed = streams.ancestors().take(3).try_for_each(|dir| disk.sync_dir(dir)).err();
            Vec::from_iter(failed.map(|e| format!("Could not sync {}: {e}", streams.display())))
        };
        self.openings.close(StreamKey::new(account, stream), &mut self.jobs, sync);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::Settings;
    use crate::shard::tests::{Bench, settings, tiers};
    use jetstream_api::responses::AccountLimits;
    use jetstream_disk::{Disk, SimDisk};
    use std::sync::Arc;

    /// Starts a clustered shard, and carries out the assignment of the stream `S` with its job.
    fn host(disk: &Arc<SimDisk>) -> (Bench, Result<(StreamId, bool), ApiError>) {
        let settings = Settings { clustered: Some("$SYS".into()), ..settings() };
        let mut bench =
            Bench::with(disk.clone(), settings, &[("$G", tiers(AccountLimits::UNLIMITED))]);
        let config = StreamConfig {
            name: "S".to_owned(),
            subjects: ["s".to_owned()].into(),
            storage: StorageType::File,
            max_msg_size: -1,
            ..StreamConfig::default()
        };
        let call = |Bench { engine, now, world, .. }: &mut Bench| {
            engine.host_stream("$G", config.clone(), now.wall.to_date_time(), false, *now, world)
        };
        assert!(call(&mut bench).is_pending() && call(&mut bench).is_pending());
        bench.settle();
        let Poll::Ready(hosted) = call(&mut bench) else { panic!("its job has ended") };
        (bench, hosted)
    }

    #[test]
    fn an_assigned_stream_on_disk_is_reopened_and_unreadable_metadata_does_not_overwrite_it() {
        let disk = Arc::new(SimDisk::new(1));
        let (mut bench, created) = host(&disk);
        assert!(matches!(created, Ok((_, true))));
        assert_eq!(bench.request("s", "one"), r#"{"stream":"S","seq":1}"#);
        bench.engine.stop(bench.now, &mut bench.world);
        let (mut bench, opened) = host(&disk);
        assert!(matches!(opened, Ok((_, false))));
        bench.engine.stop(bench.now, &mut bench.world);
        disk.remove_file(Path::new("/js/$G/streams/S/meta.sum")).expect("it exists");
        assert!(host(&disk).1.is_err_and(|error| error.is(ErrorKind::StreamCreate)));
        assert!(disk.exists(Path::new("/js/$G/streams/S/msgs/1.blk")));
    }
}
