//! API answers that are held until the change they report survives a power loss.
//!
//! The engine does not wait for that: the change becomes durable with the next job of its stream or consumer, together
//! with their other pending writes.

use super::api::Answer;
use super::commit::{Job, Owner};
use super::{ClientId, Commit, JetStream, Outgoing, Outside};
use crate::api::responses::{Nothing, Response};
use crate::api::subjects::{Call, ConsumerCall, StreamCall};
use crate::api_error::ErrorKind;
use crate::config::StorageType;
use crate::consumers::info::RESET_TYPE;
use crate::disk::{DiskJob, hide_dir};
use bytes::Bytes;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use thin_vec::ThinVec;

/// What an answer waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Awaited {
    /// A stream that was created or updated.
    Stream(u64),
    /// A stream from which messages were removed.
    Messages(u64),
    /// A consumer that was changed.
    Consumer(u64),
    /// A consumer that was created; it starts delivering after the answer is sent.
    Creation(u64),
    /// The removal of a stream or a consumer.
    Removal(u64),
}

/// The number of jobs after which a change is durable: the first may have started before the change.
const JOBS_OF_CHANGE: u8 = 2;
/// The same for messages that are removed: files are unlinked between two syncs.
const JOBS_OF_REMOVAL: u8 = 3;

/// A held answer and its destination.
#[derive(Debug)]
pub(super) struct HeldAnswer {
    account: String,
    reply: Bytes,
    /// The header block, unless the disk fails.
    header: Vec<u8>,
    json: Vec<u8>,
    /// The answer's type, and the error to send if the disk fails.
    kind: String,
    failure: ErrorKind,
    /// The number of jobs that must still finish.
    jobs: u8,
    /// The answer reports removed messages.
    pub removes: bool,
    /// The consumer that starts delivering once this answer is sent.
    announces: Option<u64>,
    /// If set, this is not an answer but a mark that tells the cluster that all earlier changes are durable.
    mark: Option<u64>,
}

impl HeldAnswer {
    pub fn new(call: &Call<'_>, account: &str, reply: Bytes, json: Vec<u8>) -> HeldAnswer {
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
        HeldAnswer { account, reply, header, json, kind, failure, jobs, removes, announces, mark }
    }

    /// The answer to a consumer reset, which is not a regular API request.
    pub fn to_reset(account: &str, reply: Bytes, json: Vec<u8>) -> HeldAnswer {
        let (account, kind) = (account.to_owned(), RESET_TYPE.to_owned());
        let failure = ErrorKind::ConsumerStoreFailed;
        let jobs = JOBS_OF_CHANGE;
        let (header, removes, announces, mark) = (Vec::new(), false, None, None);
        HeldAnswer { account, reply, header, json, kind, failure, jobs, removes, announces, mark }
    }

    /// The answer with a header block.
    pub fn with_header(self, header: Vec<u8>) -> HeldAnswer {
        HeldAnswer { header, ..self }
    }

    /// Turns the answer into a mark, which is reached once removals are durable too.
    pub fn into_mark(self, mark: u64) -> HeldAnswer {
        HeldAnswer { jobs: JOBS_OF_REMOVAL, mark: Some(mark), ..self }
    }

    /// Sends the answer, or the error in `failed` instead.
    pub fn send(self, failed: Option<&str>, out: &mut dyn Outside) {
        let (header, json) = match failed {
            None => (self.header, self.json),
            Some(error) => {
                let error = Some(self.failure.with(error));
                (Vec::new(), Response { kind: self.kind, error, body: Nothing {} }.to_json())
            }
        };
        let message = Outgoing { header: &header, ..Outgoing::plain(&self.reply, &json) };
        out.send(&self.account, ClientId::API, message);
    }
}

impl Answer {
    /// Holds the answer until `awaited` is durable.
    pub fn once_durable(mut self, awaited: Option<Awaited>) -> Answer {
        if !self.is_error {
            self.awaits = awaited;
        }
        self
    }
}

/// Takes the answers that are due after a job has finished. `is_behind` means that another sync is needed.
pub(super) fn take_due(answers: &mut ThinVec<HeldAnswer>, is_behind: bool) -> ThinVec<HeldAnswer> {
    let is_due = |answer: &mut HeldAnswer| {
        answer.jobs = answer.jobs.saturating_sub(1);
        !is_behind || answer.jobs == 0
    };
    let due = answers.extract_if(.., is_due).collect();
    if answers.is_empty() {
        // Free the buffer: consumers are many, and most hold an answer only once.
        *answers = ThinVec::new();
    }
    due
}

impl JetStream {
    /// Sends an answer when what it waits for is durable.
    pub(super) fn hold(&mut self, awaited: Awaited, mut answer: HeldAnswer, out: &mut dyn Outside) {
        let answers = match awaited {
            Awaited::Stream(id) | Awaited::Messages(id) => {
                let removes = matches!(awaited, Awaited::Messages(_));
                if removes {
                    answer.jobs = JOBS_OF_REMOVAL;
                    answer.removes = true;
                }
                let needs_sync = |config: &crate::config::StreamConfig| {
                    let is_waited_for = !removes || self.settings.commit == Commit::Durable;
                    config.storage == StorageType::File && is_waited_for
                };
                let found = self.streams.get(&id);
                let waits = |entry: &super::Unit| {
                    entry.subject_changes.is_some() || needs_sync(entry.stream.config())
                };
                if !found.is_some_and(waits) {
                    return self.send_held(answer, None, out);
                }
                self.mark_dirty(id);
                self.streams.get_mut(&id).map(|entry| &mut entry.answers)
            }
            Awaited::Consumer(id) | Awaited::Creation(id) => {
                let found = self.streams.consumer_mut(id);
                let found = found.filter(|entry| !entry.consumer.store().is_written());
                found.map(|entry| {
                    if matches!(awaited, Awaited::Creation(_)) {
                        entry.unannounced = true;
                        answer.announces = Some(id);
                    }
                    entry.consumer.hurry();
                    self.hurried.push(id);
                    &mut entry.answers
                })
            }
            Awaited::Removal(id) => self.removals.get_mut(&id).map(|removal| &mut removal.answers),
        };
        match answers {
            Some(answers) => {
                answers.push(answer);
                self.held_answers += 1;
            }
            None => self.send_held(answer, None, out),
        }
    }

    fn send_held(&mut self, answer: HeldAnswer, failed: Option<&str>, out: &mut dyn Outside) {
        let announced = answer.announces;
        if let Some(mark) = answer.mark {
            // If the sync failed, the log keeps the entries that the files lack.
            self.for_cluster.marks.push_back((mark, failed.is_none()));
            return;
        }
        answer.send(failed, out);
        if let Some(id) = announced
            && let Some(entry) = self.streams.consumer_mut(id)
        {
            entry.unannounced = false;
            if !std::mem::replace(&mut entry.queued, true) {
                self.ready.push_back(id);
            }
        }
    }

    /// Sends answers that were held.
    pub(super) fn release(
        &mut self,
        answers: ThinVec<HeldAnswer>,
        failed: Option<&str>,
        out: &mut dyn Outside,
    ) {
        self.held_answers = self.held_answers.saturating_sub(answers.len());
        for answer in answers {
            self.send_held(answer, failed, out);
        }
    }

    /// Drops answers whose changes may not be durable.
    pub(super) fn drop_held(&mut self, answers: ThinVec<HeldAnswer>) {
        self.held_answers = self.held_answers.saturating_sub(answers.len());
    }

    /// Hides a stream's directory at once, and removes it in a job; returns what an answer must wait for.
    pub(super) fn discard_dir(&mut self, account: &str, dir: &Path) -> io::Result<Awaited> {
        let removal = hide_dir(&self.disk, dir, dir.file_name().unwrap_or_default())?;
        Ok(self.start_removal(account, Arc::new(removal)))
    }

    /// Queues the disk job that completes a removal; returns what an answer must wait for. That is only the sync: the
    /// files are unlinked afterwards, which may take seconds.
    pub(super) fn start_removal(&mut self, account: &str, disk: Arc<DiskJob>) -> Awaited {
        let unlinking = Some(Arc::new(disk.split_off_removals())).filter(|job| !job.is_empty());
        let id = self.add_removal(account, unlinking);
        self.jobs.push_back(Job::disk(Owner::Shard(id), disk));
        Awaited::Removal(id)
    }

    fn add_removal(&mut self, account: &str, unlinking: Option<Arc<DiskJob>>) -> u64 {
        let id = self.next_id();
        self.removals.insert(
            id,
            Removal { account: account.to_owned(), answers: Default::default(), unlinking },
        );
        id
    }

    /// Records a removal from a directory; returns what an answer must wait for. All removals from one directory until
    /// the next commit share a sync.
    pub(super) fn keep_removed(&mut self, account: &str, dir: PathBuf) -> Awaited {
        if let Some(id) = self.vacated.get(&dir) {
            return Awaited::Removal(*id);
        }
        let id = self.add_removal(account, None);
        self.vacated.insert(dir, id);
        Awaited::Removal(id)
    }

    /// Queues syncs of the directories from which entries were removed.
    pub(super) fn sync_vacated(&mut self) {
        for (dir, id) in std::mem::take(&mut self.vacated) {
            let mut sync = DiskJob::default();
            sync.sync_dir(self.disk.clone(), dir);
            self.jobs.push_back(Job::disk(Owner::Shard(id), Arc::new(sync)));
        }
    }

    /// Handles a finished removal job.
    pub(super) fn end_removal(&mut self, id: u64, job: &Job, out: &mut dyn Outside) {
        let Some(Removal { account, answers, unlinking }) = self.removals.remove(&id) else {
            return;
        };
        let failed = job.failure();
        // The account's whole directory may have been removed.
        let failed = failed.filter(|error| error.kind() != std::io::ErrorKind::NotFound);
        let failed = failed.map(|error| error.to_string());
        if let Some(error) = &failed {
            out.log(
                super::Level::Warn,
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
        self.release(answers, failed.as_deref(), out);
    }
}

/// Streams or consumers that are being removed from the disk.
pub(super) struct Removal {
    account: String,
    answers: ThinVec<HeldAnswer>,
    /// What removes the files once their directory is durably hidden.
    unlinking: Option<Arc<DiskJob>>,
}
