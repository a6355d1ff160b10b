//! API replies that are held until the change they report survives a power loss.
//!
//! The engine does not block until then. The change becomes durable with the next job of its stream
//! or consumer, together with their other pending writes.

use super::group_commit::VacatedDirectory;
use crate::shard::api::request::ApiResponse;
use crate::shard::scheduler::job::JobClass;
use crate::shard::scheduler::run_queue::RunnableTask;
use crate::shard::{
    ById, ClientId, ConsumerId, GroupId, Host, Level, ShardContext, ShardEvent, StreamEntry,
};
use bytes::Bytes;
use jetstream_api::config::StorageType;
use jetstream_api::error::ErrorKind;
use jetstream_api::guarantees::Commit;
use jetstream_api::message::Outgoing;
use jetstream_api::responses::{EmptyBody, Response};
use jetstream_api::subjects::{Call, ConsumerCall, StreamCall};
use jetstream_consumer::info::RESET_TYPE;
use jetstream_disk::{DiskJob, hide_dir};
use jetstream_util::meter::{Charge, Meter};
use jetstream_util::time::{Instant, Now};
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
    Stream,
    /// A stream from which messages were removed.
    Messages,
    /// A consumer that was changed.
    Consumer(ConsumerId),
    /// A consumer that was created; it starts delivering after the reply is sent.
    Creation(ConsumerId),
    /// The operations that a replicated consumer has proposed so far.
    Proposals(ConsumerId),
    /// The removal of a stream or a consumer.
    Removal(RemovalId),
}

/// The number of jobs after which a change is durable. Two jobs are needed because the first job
/// may have started before the change.
const JOBS_OF_CHANGE: u8 = 2;
/// The number of jobs after which a removal of messages is durable. An additional job is needed
/// because files are unlinked between two syncs.
const JOBS_OF_REMOVAL: u8 = 3;

/// A held reply and its destination.
#[derive(Debug)]
pub(crate) struct PendingReply {
    account: String,
    reply: Bytes,
    /// The header block of the reply. The header is omitted if the disk fails.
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
    /// If set, this is not a reply but a mark that tells the cluster that all earlier changes are
    /// durable.
    mark: Option<GroupId>,
    /// Counts the reply in [`PendingReplies`] while it is held.
    _charge: Option<Charge>,
}

impl PendingReply {
    pub(crate) fn new(call: &Call<'_>, account: &str, reply: Bytes, json: Vec<u8>) -> PendingReply {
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
    pub(crate) fn to_reset(account: &str, reply: Bytes, json: Vec<u8>) -> PendingReply {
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

    /// Returns the reply with this header block.
    pub(crate) fn with_header(self, header: Vec<u8>) -> PendingReply {
        PendingReply { header, ..self }
    }

    /// Turns the reply into a mark for the cluster. The mark is reported once all earlier changes,
    /// including removals, are durable.
    pub(crate) fn into_mark(self, mark: GroupId) -> PendingReply {
        PendingReply { jobs: JOBS_OF_REMOVAL, mark: Some(mark), ..self }
    }

    /// Returns whether the reply waits for a sync of its stream, and not only for a write.
    pub(super) fn needs_sync(&self, commit: Commit) -> bool {
        !self.removes || commit == Commit::Durable
    }

    /// Sends the reply, or the error in `failed` instead.
    pub(crate) fn send(self, failed: Option<&str>, out: &mut dyn Host) {
        let (header, json) = match failed {
            None => (self.header, self.json),
            Some(error) => {
                // The change is made, and only its sync has failed.
                let text = format!("{error}; the change may have taken effect");
                let error = Some(self.failure.with(text));
                (Vec::new(), Response { kind: self.kind, error, body: EmptyBody {} }.to_json())
            }
        };
        let message = Outgoing { header: &header, ..Outgoing::answer(&self.reply, &json) };
        out.send(&self.account, ClientId::API, message);
    }
}

impl ApiResponse {
    /// Holds the reply until `awaited` is durable.
    pub(crate) fn once_durable(mut self, awaited: Option<SyncTarget>) -> ApiResponse {
        if !self.is_error {
            self.awaits = awaited;
        }
        self
    }
}

/// Takes the replies that are due after a job has finished. `is_behind` means that another sync is
/// needed.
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
        // Free the buffer: there may be many consumers, and most of them hold a reply only once.
        *responses = ThinVec::new();
    }
    due
}

/// The number of replies that may wait for the disk before the shard stops accepting input. That
/// many replies use about 20 MiB.
const MAX_PENDING: usize = 1 << 16;
/// How long a reply about an offline asset is delayed, because clients ask again at once.
const DELAY: Duration = Duration::from_millis(500);
/// The maximum number of delayed replies.
const MAX_DELAYED: usize = 10_000;

/// The delay before a failed removal of hidden directories is retried.
const RETRY_REMOVAL_AFTER: Duration = Duration::from_secs(10);

/// The hidden directories of a deletion that has failed.
struct FailedRemoval {
    retry_at: Instant,
    account: String,
    hidden: Vec<PathBuf>,
}

/// A reply that is delayed until a given time.
struct DelayedReply {
    at: Instant,
    account: String,
    reply: Bytes,
    json: Vec<u8>,
}

/// The replies of a shard that no stream or consumer holds, and the count of all replies that wait
/// for the disk.
///
/// Invariant: an API reply is counted from the call to [`StreamEntry::hold`] until the reply is
/// dropped, wherever the reply is kept.
#[derive(Default)]
pub(crate) struct PendingReplies {
    api_replies: Meter,
    /// The sum of all streams' acknowledgements that wait for a sync.
    publish_acks: usize,
    /// The replies that wait for each removal from the disk.
    removals: ById<RemovalId, ThinVec<PendingReply>>,
    last_removal: RemovalId,
    /// The failed removals, in the order in which they are due. Each has a directory on disk, which
    /// bounds their number.
    failed_removals: VecDeque<FailedRemoval>,
    /// The delayed replies, in the order in which they are due.
    delayed: VecDeque<DelayedReply>,
}

impl PendingReplies {
    /// Whether the shard must take no more input.
    pub(crate) fn is_full(&self) -> bool {
        self.publish_acks + self.api_replies.total() as usize > MAX_PENDING
    }

    pub(crate) fn publish_acks(&self) -> usize {
        self.publish_acks
    }

    /// Replaces one stream's contribution to the count of acknowledgements that wait for a sync.
    pub(crate) fn set_publish_acks(&mut self, share: &mut usize, count: usize) {
        let before = std::mem::replace(share, count);
        self.publish_acks = (self.publish_acks + count).saturating_sub(before);
    }

    /// Returns whether a job has yet to make a removal durable.
    pub(crate) fn has_removals(&self) -> bool {
        !self.removals.is_empty()
    }

    fn begin_removal(&mut self) -> RemovalId {
        self.last_removal.0 += 1;
        self.removals.insert(self.last_removal, ThinVec::new());
        self.last_removal
    }

    /// Keeps a reply for half a second. Returns false, and keeps nothing, if too many are delayed.
    pub(crate) fn delay(
        &mut self,
        account: &str,
        reply: &Bytes,
        json: &[u8],
        now: Instant,
    ) -> bool {
        let has_room = self.delayed.len() < MAX_DELAYED;
        if has_room {
            let (account, reply, json) = (account.to_owned(), reply.clone(), json.to_vec());
            self.delayed.push_back(DelayedReply {
                at: now.saturating_add(DELAY),
                account,
                reply,
                json,
            });
        }
        has_room
    }

    /// The next delayed reply whose time has come.
    fn pop_due(&mut self, now: Instant) -> Option<DelayedReply> {
        self.delayed.front().filter(|delayed| delayed.at <= now)?;
        self.delayed.pop_front()
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        let retry = self.failed_removals.front().map(|failed| failed.retry_at);
        self.delayed.front().map(|delayed| delayed.at).into_iter().chain(retry).min()
    }

    /// Sends the delayed replies whose time has come.
    pub(crate) fn send_delayed(&mut self, now: Now, out: &mut dyn Host) {
        while let Some(DelayedReply { account, reply, json, .. }) = self.pop_due(now.steady) {
            if !reply.is_empty() {
                out.send(&account, ClientId::API, Outgoing::answer(&reply, &json));
            }
        }
    }

    /// Holds a reply that has no stream. It waits only for a removal that is not durable yet.
    pub(crate) fn hold(
        &mut self,
        awaited: Option<SyncTarget>,
        response: PendingReply,
        out: &mut dyn Host,
    ) {
        if let Some(SyncTarget::Removal(id)) = awaited
            && let Some(responses) = self.removals.get_mut(&id)
        {
            responses.push(PendingReply { _charge: Some(self.api_replies.charge(1)), ..response });
        } else {
            response.send(None, out);
        }
    }
}

impl StreamEntry {
    /// Holds a reply until the change that it waits for is durable.
    pub(crate) fn hold(
        &mut self,
        awaited: SyncTarget,
        mut response: PendingReply,
        cx: &mut ShardContext<'_>,
    ) {
        response._charge = Some(cx.replies.api_replies.charge(1));
        match awaited {
            SyncTarget::Stream | SyncTarget::Messages => {
                if awaited == SyncTarget::Messages {
                    response.jobs = JOBS_OF_REMOVAL;
                    response.removes = true;
                }
                if self.stream.config().storage == StorageType::File
                    || self.subscriptions.is_changing()
                {
                    self.mark_dirty(cx);
                    return self.responses.push(response);
                }
            }
            SyncTarget::Consumer(id) | SyncTarget::Creation(id) => {
                if let Some(entry) = self.consumers.get_mut(id)
                    && !entry.consumer.store().is_written()
                {
                    if matches!(awaited, SyncTarget::Creation(_)) {
                        entry.unannounced = true;
                        response.announces = Some(id);
                    }
                    entry.consumer.hurry();
                    cx.commits.hurry(id);
                    return entry.responses.push(response);
                }
            }
            SyncTarget::Proposals(id) => {
                if let Some(unsent) = self.consumers.get_mut(id).and_then(|it| it.unsent.as_mut()) {
                    // Exempt this reply from the limit on held replies. At that limit the shard
                    // stops taking input, which would block the RAFT messages that are needed to
                    // commit the proposals.
                    response._charge = None;
                    return unsent.reply_when_committed(response, cx.out);
                }
            }
            SyncTarget::Removal(_) => return cx.replies.hold(Some(awaited), response, cx.out),
        }
        self.release([response].into(), None, cx);
    }

    /// Sends replies that were held.
    pub(crate) fn release(
        &mut self,
        responses: ThinVec<PendingReply>,
        failed: Option<&str>,
        cx: &mut ShardContext<'_>,
    ) {
        for response in responses {
            if let Some(mark) = response.mark {
                // Tell the cluster whether the sync succeeded. After a failure, the RAFT log must
                // keep the entries that the stream's files lack.
                cx.for_cluster.push(ShardEvent::Reached(mark, failed.is_none()));
                continue;
            }
            let announced = response.announces.and_then(|id| self.consumers.get_mut(id));
            response.send(failed, cx.out);
            if let Some(entry) = announced {
                entry.unannounced = false;
                if !std::mem::replace(&mut entry.queued, true) {
                    cx.ready.push(RunnableTask::Consumer(entry.id));
                }
            }
        }
    }
}

impl ShardContext<'_> {
    /// Hides a stream's directory immediately, and removes it in a job. Returns the sync that a
    /// reply must wait for.
    pub(crate) fn discard_dir(&mut self, account: &str, dir: &Path) -> io::Result<SyncTarget> {
        let removal = hide_dir(self.files.disk(), dir, dir.file_name().unwrap_or_default())?;
        Ok(self.start_removal(account, Arc::new(removal)))
    }

    /// Queues the disk job that completes a removal. Returns the sync that a reply must wait for.
    /// The reply does not wait for the files to be unlinked afterwards, which may take seconds.
    pub(crate) fn start_removal(&mut self, account: &str, disk: Arc<DiskJob>) -> SyncTarget {
        let hidden = disk.split_off_removals();
        let id = self.replies.begin_removal();
        self.spawn_removal(JobClass::Sync, (account.to_owned(), id), disk, hidden);
        SyncTarget::Removal(id)
    }

    /// Repeats the failed removals that are due.
    pub(crate) fn retry_removals(&mut self) {
        while self.replies.failed_removals.front().is_some_and(|it| it.retry_at <= self.now.steady)
            && let Some(FailedRemoval { account, hidden, .. }) =
                self.replies.failed_removals.pop_front()
        {
            // The rename must be durable before any file is removed.
            let mut sync = DiskJob::default();
            for parent in hidden.iter().filter_map(|dir| dir.parent()) {
                sync.sync_removals(self.files.disk().clone(), parent.to_path_buf());
            }
            let id = self.replies.begin_removal();
            self.spawn_removal(JobClass::Sync, (account, id), Arc::new(sync), hidden);
        }
    }

    /// Records a removal from a directory. Returns the sync that a reply must wait for. All
    /// removals from one directory until the next commit share a sync.
    pub(crate) fn sync_removal(&mut self, account: &str, dir: PathBuf) -> SyncTarget {
        let new = || (account.to_owned(), self.replies.begin_removal());
        SyncTarget::Removal(self.commits.vacate(dir, new))
    }

    /// Queues the sync of a directory from which entries were removed.
    pub(crate) fn sync_vacated(&mut self, dir: PathBuf, vacated: VacatedDirectory) {
        let mut sync = DiskJob::default();
        sync.sync_removals(self.files.disk().clone(), dir);
        self.spawn_removal(JobClass::Sync, vacated, Arc::new(sync), Vec::new());
    }

    /// Runs `disk`, sends the replies that wait for the removal, and then unlinks the `hidden`
    /// directories, unless `disk` has already done so. After a failure, all these steps are retried
    /// later.
    fn spawn_removal(
        &mut self,
        class: JobClass,
        (account, id): VacatedDirectory,
        disk: Arc<DiskJob>,
        hidden: Vec<PathBuf>,
    ) {
        let run = move || disk.run().err().map(|failure| failure.error());
        self.jobs.spawn(class, &account.clone(), run, move |shard, failed, now, out| {
            let mut cx = shard.context(now, out);
            // The account's whole directory may have been removed.
            let failed = failed.filter(|error| error.kind() != io::ErrorKind::NotFound);
            let failed = failed.map(|error| error.to_string());
            if let Some(error) = &failed {
                let text = format!("Could not remove a stream or consumer of '{account}': {error}");
                cx.out.log(Level::Warn, &text);
                if !hidden.is_empty() {
                    let retry_at = now.steady.saturating_add(RETRY_REMOVAL_AFTER);
                    let failed = FailedRemoval { retry_at, account: account.clone(), hidden };
                    cx.replies.failed_removals.push_back(failed);
                }
            } else if !hidden.is_empty() && !matches!(class, JobClass::Unlink) {
                let mut unlinking = DiskJob::default();
                for dir in &hidden {
                    unlinking.remove_dir(cx.files.disk().clone(), dir.clone());
                }
                let vacated = (account.clone(), id);
                cx.spawn_removal(JobClass::Unlink, vacated, Arc::new(unlinking), hidden);
            }

            // Wait for the account's last removal. Until then, its directory is not empty, and
            // listing it may take long.
            if !cx.jobs.has_unlinks(&account) {
                cx.catalog.remove_unused_directories(&account, || {
                    cx.files.remove_empty_dirs(&account, cx.out)
                });
            }

            for response in cx.replies.removals.remove(&id).unwrap_or_default() {
                response.send(failed.as_deref(), cx.out);
            }
        });
    }

    /// Starts a job that removes a temporary directory, if it exists.
    pub(crate) fn remove_temporary(&mut self, account: &str, dir: PathBuf) {
        if self.files.exists(&dir) != Ok(false) {
            let mut removal = DiskJob::default();
            removal.remove_dir(self.files.disk().clone(), dir);
            // A failed removal is not retried, because the name may be in use again by then.
            let vacated = (account.to_owned(), self.replies.begin_removal());
            self.spawn_removal(JobClass::Unlink, vacated, Arc::new(removal), Vec::new());
        }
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
    fn delayed_replies_are_bounded_and_sent_when_due() {
        let (mut replies, now) = (PendingReplies::default(), Instant::EARLIEST);
        let kept = (0..=MAX_DELAYED).filter(|_| replies.delay("A", &Bytes::new(), b"{}", now));
        assert_eq!(kept.count(), MAX_DELAYED);
        assert!(replies.pop_due(now).is_none());
        let due = std::iter::from_fn(|| replies.pop_due(now.saturating_add(DELAY)));
        assert_eq!(due.count(), MAX_DELAYED);
    }
}
