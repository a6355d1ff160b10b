//! API answers that are held until the change they report survives a power loss.
//!
//! The engine does not wait for that: the change becomes durable with the next job of its stream or consumer, together
//! with their other pending writes.

use super::group_commit::{Job, Owner};
use crate::api::error::ErrorKind;
use crate::api::responses::{EmptyBody, Response};
use crate::api::subjects::{Call, ConsumerCall, StreamCall};
use crate::config::StorageType;
use crate::consumer::info::RESET_TYPE;
use crate::disk::{DiskJob, hide_dir};
use crate::shard::api::dispatch::ApiResponse;
use crate::shard::{ClientId, Commit, Host, Outgoing, Shard};
use bytes::Bytes;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use thin_vec::ThinVec;

/// What a reply waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SyncTarget {
    /// A stream that was created or updated.
    Stream(u64),
    /// A stream from which messages were removed.
    Messages(u64),
    /// A consumer that was changed.
    Consumer(u64),
    /// A consumer that was created; it starts delivering after the reply is sent.
    Creation(u64),
    /// The removal of a stream or a consumer.
    Removal(u64),
}

/// The number of jobs after which a change is durable: the first may have started before the change.
const JOBS_OF_CHANGE: u8 = 2;
/// The same for messages that are removed: files are unlinked between two syncs.
const JOBS_OF_REMOVAL: u8 = 3;

/// A held reply and its destination.
#[derive(Debug)]
pub(crate) struct PendingReply {
    account: String,
    reply: Bytes,
    /// The header block, unless the disk fails.
    header: Vec<u8>,
    json: Vec<u8>,
    /// The reply's type, and the error to send if the disk fails.
    kind: String,
    failure: ErrorKind,
    /// The number of jobs that must still finish.
    jobs: u8,
    /// The reply reports removed messages.
    pub removes: bool,
    /// The consumer that starts delivering once this answer is sent.
    announces: Option<u64>,
    /// If set, this is not a reply but a mark that tells the cluster that all earlier changes are durable.
    mark: Option<u64>,
}

impl PendingReply {
    pub fn new(call: &Call<'_>, account: &str, reply: Bytes, json: Vec<u8>) -> PendingReply {
        let failure = match call {
            Call::Stream { call: StreamCall::Create, .. } => ErrorKind::StreamCreate,
            Call::Stream { call: StreamCall::Update, .. } => ErrorKind::StreamUpdate,
            Call::Stream { call: StreamCall::Delete, .. } => ErrorKind::StreamDelete,
            Call::Stream { call: StreamCall::MessageDelete, .. } => {
                ErrorKind::StreamMsgDeleteFailed
            }
            Call::Consumer { call: ConsumerCall::Pause, .. } => ErrorKind::ConsumerStoreFailed,
            Call::ConsumerCreate { .. } | Call::ConsumerDurableCreate { .. } => {
                ErrorKind::ConsumerCreate
            }
            _ => ErrorKind::StreamGeneral,
        };
        let (account, kind) = (account.to_owned(), call.response_type());
        let jobs = JOBS_OF_CHANGE;
        let (header, removes, announces, mark) = (Vec::new(), false, None, None);
        PendingReply { account, reply, header, json, kind, failure, jobs, removes, announces, mark }
    }

    /// The reply to a consumer reset, which is not a regular API request.
    pub fn to_reset(account: &str, reply: Bytes, json: Vec<u8>) -> PendingReply {
        let (account, kind) = (account.to_owned(), RESET_TYPE.to_owned());
        let failure = ErrorKind::ConsumerStoreFailed;
        let jobs = JOBS_OF_CHANGE;
        let (header, removes, announces, mark) = (Vec::new(), false, None, None);
        PendingReply { account, reply, header, json, kind, failure, jobs, removes, announces, mark }
    }

    /// The answer with a header block.
    pub fn with_header(self, header: Vec<u8>) -> PendingReply {
        PendingReply { header, ..self }
    }

    /// Turns the reply into a mark, which is reached once removals are durable too.
    pub fn into_mark(self, mark: u64) -> PendingReply {
        PendingReply { jobs: JOBS_OF_REMOVAL, mark: Some(mark), ..self }
    }

    /// Sends the reply, or the error in `failed` instead.
    pub fn send(self, failed: Option<&str>, out: &mut dyn Host) {
        let (header, json) = match failed {
            None => (self.header, self.json),
            Some(error) => {
                let error = Some(self.failure.with(error));
                (Vec::new(), Response { kind: self.kind, error, body: EmptyBody {} }.to_json())
            }
        };
        let message = Outgoing { header: &header, ..Outgoing::plain(&self.reply, &json) };
        out.send(&self.account, ClientId::API, message);
    }
}

impl ApiResponse {
    /// Holds the reply until `awaited` is durable.
    pub fn once_durable(mut self, awaited: Option<SyncTarget>) -> ApiResponse {
        if !self.is_error {
            self.awaits = awaited;
        }
        self
    }
}

/// Takes the replies that are due after a job has finished. `is_behind` means that another sync is needed.
pub(crate) fn take_due(
    responses: &mut ThinVec<PendingReply>,
    is_behind: bool,
) -> ThinVec<PendingReply> {
    let is_due = |response: &mut PendingReply| {
        response.jobs = response.jobs.saturating_sub(1);
        !is_behind || response.jobs == 0
    };
    let due = responses.extract_if(.., is_due).collect();
    if responses.is_empty() {
        // Free the buffer: consumers are many, and most hold a reply only once.
        *responses = ThinVec::new();
    }
    due
}

impl Shard {
    /// Sends a reply when what it waits for is durable.
    pub(crate) fn hold(
        &mut self,
        awaited: SyncTarget,
        mut response: PendingReply,
        out: &mut dyn Host,
    ) {
        let responses = match awaited {
            SyncTarget::Stream(id) | SyncTarget::Messages(id) => {
                let removes = matches!(awaited, SyncTarget::Messages(_));
                if removes {
                    response.jobs = JOBS_OF_REMOVAL;
                    response.removes = true;
                }
                let needs_sync = |config: &crate::config::StreamConfig| {
                    let is_waited_for = !removes || self.settings.commit == Commit::Durable;
                    config.storage == StorageType::File && is_waited_for
                };
                let found = self.streams.get(&id);
                let waits = |entry: &crate::shard::StreamEntry| {
                    entry.subject_changes.is_some() || needs_sync(entry.stream.config())
                };
                if !found.is_some_and(waits) {
                    return self.send_held(response, None, out);
                }
                self.mark_dirty(id);
                self.streams.get_mut(&id).map(|entry| &mut entry.responses)
            }
            SyncTarget::Consumer(id) | SyncTarget::Creation(id) => {
                let found = self.streams.consumer_mut(id);
                let found = found.filter(|entry| !entry.consumer.store().is_written());
                found.map(|entry| {
                    if matches!(awaited, SyncTarget::Creation(_)) {
                        entry.unannounced = true;
                        response.announces = Some(id);
                    }
                    entry.consumer.hurry();
                    self.hurried.push(id);
                    &mut entry.responses
                })
            }
            SyncTarget::Removal(id) => {
                self.removals.get_mut(&id).map(|removal| &mut removal.responses)
            }
        };
        match responses {
            Some(responses) => {
                responses.push(response);
                self.pending_api_replies += 1;
            }
            None => self.send_held(response, None, out),
        }
    }

    fn send_held(&mut self, response: PendingReply, failed: Option<&str>, out: &mut dyn Host) {
        let announced = response.announces;
        if let Some(mark) = response.mark {
            // If the sync failed, the log keeps the entries that the files lack.
            self.for_cluster.marks.push_back((mark, failed.is_none()));
            return;
        }
        response.send(failed, out);
        if let Some(id) = announced
            && let Some(entry) = self.streams.consumer_mut(id)
        {
            entry.unannounced = false;
            if !std::mem::replace(&mut entry.queued, true) {
                self.ready.push_back(id);
            }
        }
    }

    /// Sends replies that were held.
    pub(crate) fn release(
        &mut self,
        responses: ThinVec<PendingReply>,
        failed: Option<&str>,
        out: &mut dyn Host,
    ) {
        self.pending_api_replies = self.pending_api_replies.saturating_sub(responses.len());
        for response in responses {
            self.send_held(response, failed, out);
        }
    }

    /// Drops answers whose changes may not be durable.
    pub(crate) fn drop_held(&mut self, responses: ThinVec<PendingReply>) {
        self.pending_api_replies = self.pending_api_replies.saturating_sub(responses.len());
    }

    /// Hides a stream's directory at once, and removes it in a job; returns what a reply must wait for.
    pub(crate) fn discard_dir(&mut self, account: &str, dir: &Path) -> io::Result<SyncTarget> {
        let removal = hide_dir(&self.disk, dir, dir.file_name().unwrap_or_default())?;
        Ok(self.start_removal(account, Arc::new(removal)))
    }

    /// Queues the disk job that completes a removal; returns what a reply must wait for. That is only the sync: the
    /// files are unlinked afterwards, which may take seconds.
    pub(crate) fn start_removal(&mut self, account: &str, disk: Arc<DiskJob>) -> SyncTarget {
        let unlinking = Some(Arc::new(disk.split_off_removals())).filter(|job| !job.is_empty());
        let id = self.add_removal(account, unlinking);
        self.jobs.push_back(Job::disk(Owner::Shard(id), disk));
        SyncTarget::Removal(id)
    }

    fn add_removal(&mut self, account: &str, unlinking: Option<Arc<DiskJob>>) -> u64 {
        let id = self.next_id();
        self.removals.insert(
            id,
            Removal { account: account.to_owned(), responses: Default::default(), unlinking },
        );
        id
    }

    /// Records a removal from a directory; returns what a reply must wait for. All removals from one directory until
    /// the next commit share a sync.
    pub(crate) fn keep_removed(&mut self, account: &str, dir: PathBuf) -> SyncTarget {
        if let Some(id) = self.vacated.get(&dir) {
            return SyncTarget::Removal(*id);
        }
        let id = self.add_removal(account, None);
        self.vacated.insert(dir, id);
        SyncTarget::Removal(id)
    }

    /// Queues syncs of the directories from which entries were removed.
    pub(crate) fn sync_vacated(&mut self) {
        for (dir, id) in std::mem::take(&mut self.vacated) {
            let mut sync = DiskJob::default();
            sync.sync_dir(self.disk.clone(), dir);
            self.jobs.push_back(Job::disk(Owner::Shard(id), Arc::new(sync)));
        }
    }

    /// Handles a finished removal job.
    pub(crate) fn end_removal(&mut self, id: u64, job: &Job, out: &mut dyn Host) {
        let Some(Removal { account, responses, unlinking }) = self.removals.remove(&id) else {
            return;
        };
        let failed = job.failure();
        // The account's whole directory may have been removed.
        let failed = failed.filter(|error| error.kind() != std::io::ErrorKind::NotFound);
        let failed = failed.map(|error| error.to_string());
        if let Some(error) = &failed {
            out.log(
                crate::shard::Level::Warn,
                &format!("Could not remove a stream or consumer of '{account}': {error}"),
            );
        }
        if let Some(unlinking) = unlinking.filter(|_| failed.is_none()) {
            let id = self.add_removal(&account, None);
            self.removal_jobs.push_job(&account, Job::disk(Owner::Removal(id), unlinking));
        }
        // Until its last removal the account's directory is not empty, and may take long to list.
        if !self.removal_jobs.has_queued(&account) {
            self.remove_empty_account(&account, out);
        }
        self.release(responses, failed.as_deref(), out);
    }
}

/// Streams or consumers that are being removed from the disk.
pub(crate) struct Removal {
    account: String,
    responses: ThinVec<PendingReply>,
    /// What removes the files once their directory is durably hidden.
    unlinking: Option<Arc<DiskJob>>,
}
