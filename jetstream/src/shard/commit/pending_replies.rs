//! API replies that are held until the change they report survives a power loss.
//!
//! The engine does not wait for that: the change becomes durable with the next job of its stream or consumer, together
//! with their other pending writes.

use super::group_commit::Vacated;
use crate::api::error::ErrorKind;
use crate::api::responses::{EmptyBody, Response};
use crate::api::subjects::{Call, ConsumerCall, StreamCall};
use crate::config::StorageType;
use crate::consumer::info::RESET_TYPE;
use crate::disk::{DiskJob, hide_dir};
use crate::shard::api::dispatch::ApiResponse;
use crate::shard::scheduler::job::JobClass;
use crate::shard::scheduler::run_queue::Runnable;
use crate::shard::{
    ById, ClientId, Commit, ConsumerId, GroupId, Host, Level, Outgoing, Shard, StreamId,
};
use crate::util::clock::ClockStep;
use crate::util::meter::{Charge, Meter};
use crate::util::time::Timestamp;
use bytes::Bytes;
use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use thin_vec::ThinVec;

/// A removal from the disk that is not durable yet.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
pub(crate) struct RemovalId(u64);

/// What a reply waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SyncTarget {
    /// A stream that was created or updated.
    Stream(StreamId),
    /// A stream from which messages were removed.
    Messages(StreamId),
    /// A consumer that was changed.
    Consumer(ConsumerId),
    /// A consumer that was created; it starts delivering after the reply is sent.
    Creation(ConsumerId),
    /// The removal of a stream or a consumer.
    Removal(RemovalId),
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
    announces: Option<ConsumerId>,
    /// If set, this is not a reply but a mark that tells the cluster that all earlier changes are durable.
    mark: Option<GroupId>,
    /// Counts it in [`PendingReplies`] while it is held.
    _charge: Option<Charge>,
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
        PendingReply::with_failure(call.response_type(), failure, account, reply, json)
    }

    /// The reply to a consumer reset, which is not a regular API request.
    pub fn to_reset(account: &str, reply: Bytes, json: Vec<u8>) -> PendingReply {
        let failure = ErrorKind::ConsumerStoreFailed;
        PendingReply::with_failure(RESET_TYPE.to_owned(), failure, account, reply, json)
    }

    fn with_failure(
        kind: String,
        failure: ErrorKind,
        account: &str,
        reply: Bytes,
        json: Vec<u8>,
    ) -> PendingReply {
        PendingReply {
            account: account.to_owned(),
            reply,
            header: Vec::new(),
            json,
            kind,
            failure,
            jobs: JOBS_OF_CHANGE,
            removes: false,
            announces: None,
            mark: None,
            _charge: None,
        }
    }

    /// The answer with a header block.
    pub fn with_header(self, header: Vec<u8>) -> PendingReply {
        PendingReply { header, ..self }
    }

    /// Turns the reply into a mark, which is reached once removals are durable too.
    pub fn into_mark(self, mark: GroupId) -> PendingReply {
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

/// Replies that may wait for the disk before the shard takes no more input: about 20 MiB.
const MAX_PENDING: usize = 1 << 16;
/// How long a reply about an offline asset is delayed, because clients ask again at once.
const DELAY: Duration = Duration::from_millis(500);
/// The maximum number of delayed replies.
const MAX_DELAYED: usize = 10_000;

/// A reply that waits for its time.
pub(crate) struct Delayed {
    at: Timestamp,
    pub account: String,
    pub reply: Bytes,
    pub json: Vec<u8>,
}

/// The replies of a shard that no stream or consumer holds, and the count of all that wait for the disk.
///
/// Invariant: an API reply counts from [`Shard::hold`] until it is dropped, wherever it is kept.
#[derive(Default)]
pub(crate) struct PendingReplies {
    api_replies: Meter,
    /// The sum of all streams' acknowledgements that wait for a sync.
    publish_acks: usize,
    /// The replies that wait for each removal from the disk.
    removals: ById<RemovalId, ThinVec<PendingReply>>,
    last_removal: RemovalId,
    /// In the order in which they are due.
    delayed: VecDeque<Delayed>,
}

impl PendingReplies {
    /// Whether the shard must take no more input.
    pub fn is_full(&self) -> bool {
        self.publish_acks + self.api_replies.total() as usize > MAX_PENDING
    }

    pub fn publish_acks(&self) -> usize {
        self.publish_acks
    }

    /// Replaces one stream's share of the acknowledgements.
    pub fn set_publish_acks(&mut self, share: &mut usize, count: usize) {
        let before = std::mem::replace(share, count);
        self.publish_acks = (self.publish_acks + count).saturating_sub(before);
    }

    fn begin_removal(&mut self) -> RemovalId {
        self.last_removal.0 += 1;
        self.removals.insert(self.last_removal, ThinVec::new());
        self.last_removal
    }

    /// Keeps a reply for half a second. Returns false, and keeps nothing, if too many are delayed.
    pub fn delay(&mut self, account: &str, reply: &Bytes, json: &[u8], now: Timestamp) -> bool {
        let has_room = self.delayed.len() < MAX_DELAYED;
        if has_room {
            let (account, reply, json) = (account.to_owned(), reply.clone(), json.to_vec());
            self.delayed.push_back(Delayed { at: now.saturating_add(DELAY), account, reply, json });
        }
        has_room
    }

    /// The next delayed reply whose time has come.
    pub fn pop_due(&mut self, now: Timestamp) -> Option<Delayed> {
        self.deadline().filter(|at| *at <= now).and_then(|_| self.delayed.pop_front())
    }

    pub fn deadline(&self) -> Option<Timestamp> {
        self.delayed.front().map(|delayed| delayed.at)
    }

    pub fn clock_stepped(&mut self, step: ClockStep) {
        step.shift(self.delayed.iter_mut().map(|delayed| &mut delayed.at));
    }
}

impl Shard {
    /// Sends a reply when what it waits for is durable.
    pub(crate) fn hold(
        &mut self,
        awaited: SyncTarget,
        mut response: PendingReply,
        out: &mut dyn Host,
    ) {
        response._charge = Some(self.replies.api_replies.charge(1));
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
                    self.commits.hurry(id);
                    &mut entry.responses
                })
            }
            SyncTarget::Removal(id) => self.replies.removals.get_mut(&id),
        };
        match responses {
            Some(responses) => responses.push(response),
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
                self.ready.push(Runnable::Consumer(id));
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
        for response in responses {
            self.send_held(response, failed, out);
        }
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
        let id = self.replies.begin_removal();
        self.spawn_removal(JobClass::Sync, (account.to_owned(), id), disk, unlinking);
        SyncTarget::Removal(id)
    }

    /// Records a removal from a directory; returns what a reply must wait for. All removals from one directory until
    /// the next commit share a sync.
    pub(crate) fn keep_removed(&mut self, account: &str, dir: PathBuf) -> SyncTarget {
        let new = || (account.to_owned(), self.replies.begin_removal());
        SyncTarget::Removal(self.commits.vacate(dir, new))
    }

    /// Queues the sync of a directory from which entries were removed.
    pub(super) fn sync_vacated(&mut self, dir: PathBuf, vacated: Vacated) {
        let mut sync = DiskJob::default();
        sync.sync_dir(self.disk.clone(), dir);
        self.spawn_removal(JobClass::Sync, vacated, Arc::new(sync), None);
    }

    /// Runs `disk`, sends the replies that wait for the removal, and then runs `unlinking`.
    fn spawn_removal(
        &mut self,
        class: JobClass,
        (account, id): Vacated,
        disk: Arc<DiskJob>,
        unlinking: Option<Arc<DiskJob>>,
    ) {
        let run = move || disk.run().err().map(|failure| failure.error());
        self.spawn(class, &account.clone(), run, move |shard, failed, _, out| {
            // The account's whole directory may have been removed.
            let failed = failed.filter(|error| error.kind() != io::ErrorKind::NotFound);
            let failed = failed.map(|error| error.to_string());
            if let Some(error) = &failed {
                let text = format!("Could not remove a stream or consumer of '{account}': {error}");
                out.log(Level::Warn, &text);
            } else if let Some(unlinking) = unlinking {
                shard.spawn_removal(JobClass::Unlink, (account.clone(), id), unlinking, None);
            }
            // Until its last removal the account's directory is not empty, and may take long to list.
            if !shard.jobs.has_unlinks(&account) {
                shard.remove_empty_account(&account, out);
            }
            let responses = shard.replies.removals.remove(&id).unwrap_or_default();
            shard.release(responses, failed.as_deref(), out);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledgements_and_api_replies_share_one_limit() {
        let (mut replies, mut share) = (PendingReplies::default(), 0);
        replies.set_publish_acks(&mut share, MAX_PENDING + 1);
        replies.set_publish_acks(&mut share, MAX_PENDING);
        assert!(!replies.is_full());
        let held = replies.api_replies.charge(1);
        assert!(replies.is_full());
        drop(held);
        assert!(!replies.is_full());
    }

    #[test]
    fn delayed_replies_are_bounded_and_leave_when_due() {
        let (mut replies, now) = (PendingReplies::default(), Timestamp::ZERO);
        let kept = (0..=MAX_DELAYED).filter(|_| replies.delay("A", &Bytes::new(), b"{}", now));
        assert_eq!(kept.count(), MAX_DELAYED);
        assert!(replies.pop_due(now).is_none());
        let due = std::iter::from_fn(|| replies.pop_due(now.saturating_add(DELAY)));
        assert_eq!(due.count(), MAX_DELAYED);
    }
}
