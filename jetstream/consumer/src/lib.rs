//! The consumer engine: delivery, acknowledgement and redelivery.
//!
//! A [`Consumer`] is a plain struct beside the [`Store`] of its stream. It has no clock, thread or
//! connection: it takes events and returns [`ConsumerEffect`]s. Its driver
//!
//! 1. creates it with [`Consumer::new`] from a checked configuration ([`config`]) and a
//!    [`ConsumerStore`], and reports every message its stream stores ([`Consumer::stored`], for
//!    consumers whose filters match: [`FilterIndex`] finds them) and removes
//!    ([`Consumer::removed`], [`Consumer::removed_many`], [`Consumer::purged`]);
//! 2. passes on client requests ([`Consumer::ack`], [`Consumer::pull`],
//!    [`Consumer::flow_control_reply`], [`Consumer::reset`]) and configuration changes;
//! 3. calls [`Consumer::deliver`] while [`Consumer::is_ready`], giving each consumer of a stream a
//!    budget in turn;
//! 4. calls [`Consumer::tick`] once [`Consumer::next_deadline`] has passed, then
//!    [`Consumer::start_write`], and [`Consumer::end_write`] once the write job has run; and calls
//!    [`Consumer::start_write`] and [`Consumer::confirm_without_sync`] if [`Consumer::wants_write`];
//! 5. drains [`Consumer::poll_effect`] after every one of these calls.
//!
//! A [`Turn`] supplies the external state: the stream's store, the time, and subscription interest.
//!
//! An idle consumer costs no time and little memory: optional state is allocated on demand, and
//! empty queues free their buffers.
//!
//! Every change that must be persisted or replicated goes through [`Consumer::record_delivered`]
//! and [`Consumer::record_acked`]. Without replicas, these update the consumer's store at once.

#![warn(unreachable_pub)]

pub(crate) mod advisory;
mod clock;
pub(crate) mod effect;
pub mod index;
pub mod info;
pub mod store;
mod unserved;

mod absent_pulls;
mod ack_all;
mod ack_replies;
mod acks;
mod charges;
mod dead_letters;
mod delivery;
mod findings;
mod flow_control;
mod imported_inbox;
mod inactivity;
mod lifetime;
mod num_pending;
mod pacing;
mod pending;
mod pending_scan;
mod priority;
mod progress;
mod pull;
mod push;
mod redelivery;
mod replicated;
pub mod reset;
mod retention;
mod slow_read;
mod sourcing;
mod start;
mod stream_changes;
mod subject_order;
mod unacked;
mod update;
mod wait_queue;

#[cfg(test)]
mod tests;

use crate::store::ConsumerStore;
use crate::store::run::filter_digest;
use crate::store::state::ConsumerState;
use ack_replies::Confirmations;
use advisory::{Advisory, Event};
use bytes::Bytes;
use dead_letters::DeadLetters;
use flow_control::FlowControl;
use jetstream_api::config::{
    ConsumerConfig, PriorityPolicy, ReplayPolicy, RetentionPolicy, StreamConfig,
};
use jetstream_api::failure::Counters;
use jetstream_api::types::{ConsumerSequence, StreamSequence};
use jetstream_disk::DiskJob;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::filter::SubjectFilter;
use jetstream_store::lease::StoreRef;
use jetstream_store::limits::limit;
use jetstream_util::random::Random;
use jetstream_util::time::{DateTime, Timestamp};
use num_pending::NumPending;
use pacing::Pacing;
use pending_scan::Pass;
use progress::Progress;
use redelivery::RedeliveryQueue;
use replicated::CommittedState;
use slow_read::Reading;
pub use slow_read::SlowRead;
use start::SkipList;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use subject_order::{IndexState, SubjectOrder};
use thin_vec::ThinVec;
use wait_queue::WaitingQueue;

pub use ack_all::Acknowledged;
pub use dead_letters::DeadLetter;
pub use delivery::{Budget, Delivered};
pub use effect::{ConsumerEffect, Delivery};
pub use index::FilterIndex;
pub use info::ConsumerInfo;
use jetstream_api::consumer::subjects::ConsumerContext;
use jetstream_api::consumer::subjects::Names;
pub use num_pending::{Count, Counted};
pub use replicated::ConsumerOp;
pub use sourcing::OUTDATED_THRESHOLD;
pub use subject_order::{Index, Indexing};
pub use unserved::NO_RESPONDERS;
pub use unserved::{Failure, OpenPull, Unserved};

/// Looks up subscription interest in deliver and reply subjects.
pub trait ReplyInterest {
    /// Whether `subject` has interest in the consumer's account. The reply subject of a recent
    /// request from another cluster counts as having interest, even if the subscription has not
    /// been propagated yet.
    fn has_interest(&self, subject: &[u8]) -> bool;

    /// Whether `account` imports a service of the consumer's account.
    fn is_importer(&self, _account: &str) -> bool {
        false
    }

    /// Whether `subject` has interest in an importing account; `None` if that is not known.
    fn has_interest_in(&self, _account: &str, _subject: &[u8]) -> Option<bool> {
        None
    }

    /// Whether the server has queued so much for a subscriber of `subject` that deliveries to it
    /// must wait.
    fn is_backed_up(&self, _subject: &[u8]) -> bool {
        false
    }
}

/// Reports interest in every subject.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AlwaysInterested;

impl ReplyInterest for AlwaysInterested {
    fn has_interest(&self, _: &[u8]) -> bool {
        true
    }
}

/// The external state that a consumer needs during one call.
pub struct Turn<'a> {
    /// The messages of the stream.
    pub store: StoreRef<'a>,
    /// Subscription interest in the account.
    pub interest: &'a dyn ReplyInterest,
    /// The last sequence that may be delivered: later ones are not durable yet.
    pub visible: StreamSequence,
    /// The current time.
    pub now: Timestamp,
}

/// The parameters for creating a consumer.
pub struct NewConsumer {
    /// The consumer's name.
    pub name: String,
    /// When it was created.
    pub created: DateTime,
    /// The consumer's store, with the validated configuration. Consumers of mirrors and sources
    /// have a store in memory.
    pub store: ConsumerStore,
    /// The state that all consumers of the account share.
    pub context: Arc<ConsumerContext>,
    /// A random seed, different for each consumer.
    pub seed: u64,
    /// Whether its deliver subject has interest.
    pub active: bool,
    /// Whether it existed before the server started.
    pub recovering: bool,
    /// Whether it starts as a follower.
    pub asleep: bool,
    /// Whether the stream has replicas on other servers. A stream with `num_replicas` 1 has such
    /// replicas while it is being moved.
    pub stream_is_replicated: bool,
}

/// A consumer of a stream.
///
/// The module doc gives the order of calls.
pub struct Consumer {
    names: Names,
    created: DateTime,
    context: Arc<ConsumerContext>,
    store: ConsumerStore,
    filter: SubjectFilter,
    /// Identifies `filter` in a run of deliveries.
    filter_digest: u64,
    retention: RetentionPolicy,
    random: Random,

    progress: Progress,
    redelivery: RedeliveryQueue,
    /// The last messages of each subject that are still to be delivered.
    skip_list: Option<Box<SkipList>>,
    /// The pending messages by subject, with `max_ack_pending_per_subject`.
    subject_order: Option<Box<SubjectOrder>>,
    /// Whether a job must rebuild `subject_order`.
    index_state: IndexState,
    /// The pending messages that are being sent to the `dead_letter_subject`, if one is configured.
    dead_letters: Option<Box<DeadLetters>>,
    num_pending: NumPending,
    /// The driver must recount the pending messages, which is too slow to do inline. This flag is
    /// not in [`NumPending`], where it would take a whole word.
    is_count_stale: bool,
    last_delivery: Option<Timestamp>,
    last_ack: Option<Timestamp>,
    /// Absent unless deliveries have failed recently.
    failures: Option<Box<Counters>>,

    mode: Mode,
    pacing: Option<Box<Pacing>>,
    /// Whether there may be something to deliver.
    ready: bool,
    /// No stored message from the next sequence on matches. The next matching message to be stored
    /// is then the next to deliver, without a search.
    caught_up: bool,
    /// When to check pending messages for an expired ack wait.
    pending_deadline: Option<Timestamp>,
    /// The sequence at which the search for purged or bulk-removed messages continues; zero if no
    /// search is in progress.
    removal_cursor: StreamSequence,
    /// Other unfinished work on all pending messages.
    passes: ThinVec<Pass>,
    inactivity: inactivity::InactivityTimer,
    /// Whether deliveries wait for the configuration's `pause_until`.
    is_paused: bool,
    /// The next message is not durable yet.
    awaits_commit: bool,
    reading: Reading,
    confirmations: Confirmations,
    effects: VecDeque<ConsumerEffect>,
    phase: lifetime::Phase,
    /// The committed state, if the consumer is replicated.
    committed: Option<Box<CommittedState>>,
    charges: Option<Box<charges::Charges>>,
}

/// How messages reach clients.
enum Mode {
    Push(Push),
    Pull(Pull),
}

/// The state of a push consumer.
struct Push {
    /// The deliver subject.
    subject: Bytes,
    /// Whether the deliver subject has interest.
    active: bool,
    /// When a heartbeat is due.
    heartbeat: Option<Timestamp>,
    flow: Option<Box<FlowControl>>,
    epoch: sourcing::ToldEpoch,
}

/// The state of a pull consumer.
struct Pull {
    waiting: WaitingQueue,
    /// When it was last used.
    last_used: Timestamp,
    /// When waiting requests were last checked for expiry.
    last_checked: Timestamp,
    pin: Option<Box<priority::Pin>>,
    absent: Option<Box<absent_pulls::AbsentPulls>>,
}

impl Consumer {
    /// Creates a consumer, or recovers a consumer after a restart.
    ///
    /// # Errors
    /// Store errors from finding the start sequence or writing the first state.
    pub fn new(turn: &mut Turn<'_>, mut new: NewConsumer) -> StoreResult<Consumer> {
        new.store.convert_stored_times(turn.now);
        let config = new.store.config();
        let stream = turn.store.config();
        let mode = if config.is_push() {
            let flow = config.flow_control.then(|| Box::new(FlowControl::new()));
            let subject = Bytes::copy_from_slice(config.deliver_subject.as_bytes());
            Mode::Push(Push {
                subject,
                active: false,
                heartbeat: None,
                flow,
                epoch: Default::default(),
            })
        } else {
            let max = usize::try_from(config.max_waiting).unwrap_or(0);
            let ranked = config.priority_policy == PriorityPolicy::Prioritized;
            let waiting = WaitingQueue::new(max, ranked);
            Mode::Pull(Pull {
                waiting,
                last_used: turn.now,
                last_checked: turn.now,
                pin: None,
                absent: None,
            })
        };

        let mut consumer = Consumer {
            names: new.context.names(&stream.name, &new.name),
            created: new.created,
            context: new.context,
            filter: SubjectFilter::any(config.filters()),
            filter_digest: filter_digest(config),
            retention: stream.retention,
            random: Random::new(new.seed),
            progress: Progress::default(),
            redelivery: RedeliveryQueue::default(),
            skip_list: None,
            subject_order: None,
            index_state: IndexState::Current,
            dead_letters: None,
            num_pending: NumPending::default(),
            is_count_stale: false,
            last_delivery: None,
            last_ack: None,
            failures: None,
            mode,
            pacing: None,
            ready: true,
            caught_up: false,
            pending_deadline: None,
            removal_cursor: StreamSequence::ZERO,
            passes: ThinVec::new(),
            inactivity: Default::default(),
            is_paused: false,
            awaits_commit: false,
            reading: Reading::Quick,
            confirmations: Confirmations::default(),
            effects: VecDeque::new(),
            phase: lifetime::Phase::Running,
            committed: None,
            charges: None,
            store: new.store,
        };
        if consumer.store.has_lost_changes() {
            consumer.warn(format!(
                "JetStream consumer '{}' has corrupt or missing records of its latest changes, and \
                 may deliver acknowledged messages again",
                consumer.label()
            ));
        }
        if new.asleep {
            consumer.replicate(None, true)?;
            return Ok(consumer);
        }

        // A stream replica fetches missing messages from its peers, so it needs no correction.
        consumer.restore_or_select_start(turn, new.recovering && !new.stream_is_replicated)?;
        consumer.set_inactive_threshold();
        // The next leader of a replicated consumer continues its consumer sequence. The source is
        // still connected, and a Go server would skip messages until a restarted sequence has
        // reached the old sequence.
        let takes_over = new.recovering && new.stream_is_replicated;
        if consumer.config().sourcing && !consumer.config().direct && !takes_over {
            consumer.reset_to(turn, None).map_err(|error| StoreError::Other(error.to_string()))?;
        }

        consumer.start(turn, new.active, new.recovering);
        if !new.recovering {
            consumer.advise(Event::Created, turn.now);
            consumer.advise_if_paused(turn.now);
        }
        consumer.check_invariants();
        Ok(consumer)
    }

    /// Restores the state, or selects the start position. If the stream `may_have_lost` its last
    /// messages, the state is rolled back to the last stored message.
    fn restore_or_select_start(
        &mut self,
        turn: &mut Turn<'_>,
        may_have_lost: bool,
    ) -> StoreResult<()> {
        if !self.store.has_state() {
            return self.select_start(turn);
        }
        self.progress = Progress::restored(self.store.state()?);
        self.end_run_of_other_filters();
        let last = turn.store.fast_state().last_seq;
        let delivered = self.progress.delivered().stream;
        let has_delivered = !self.progress.delivered().consumer.is_zero();

        // A consumer keeps waiting for a start or reset sequence that the stream has not reached.
        let before_start = StreamSequence::new(self.config().opt_start_seq.saturating_sub(1));
        let highest = if has_delivered { last } else { last.max(before_start) };
        if may_have_lost && highest < delivered && !self.store.state()?.is_reset_ahead() {
            self.warn(format!(
                "JetStream consumer '{}' delivered sequence {delivered} past last stream \
                 sequence of {last}",
                self.label()
            ));
            // A start or reset sequence may be ahead of the stream, so it does not prove a loss.
            if has_delivered {
                self.effect(ConsumerEffect::DeliveredLost { last: delivered });
            }
            self.progress.reconcile(highest);
            self.store.force_update(self.current_state(), turn.now)?;
        }
        self.restore_skip_list(may_have_lost.then_some(last))
    }

    /// Sets up the indexes, counts and timers. A consumer that is `recovering` starts within one
    /// turn, and defers slow work.
    fn start(&mut self, turn: &mut Turn<'_>, active: bool, recovering: bool) {
        self.index_subjects(turn);
        self.configure_dead_letters(turn);
        self.forget_removed_redeliveries(turn);
        self.look_for_gone_exhausted(turn);

        if recovering || self.skip_list.as_ref().is_some_and(|list| !list.is_built) {
            // Lists and monitoring show this upper bound until a job has computed the exact count.
            self.num_pending.set(turn.store.fast_state().messages);
            self.recount(turn);
        } else {
            self.count_pending(turn);
        }

        self.drop_gone(turn);
        self.look_for_gone_interior(turn);
        if !self.progress.pending.is_empty() {
            // Check sooner than usual, in case the clients that held messages are gone.
            let jitter = Duration::from_millis(500 + self.random.below(1_000));
            let delay = self.ack_wait().map_or(Duration::ZERO, |wait| wait.min(jitter));
            self.pending_deadline = Some(turn.now.saturating_add(delay));
        }

        self.set_rate_limit(turn);
        if self.config().replay_policy == ReplayPolicy::Original {
            let last = turn.store.fast_state().last_seq;
            self.pacing.get_or_insert_default().replay_until(last);
        }
        self.apply_pause(turn.now);
        if self.config().is_push() {
            self.set_active(active, turn.now);
        } else {
            self.restart_inactivity(turn.now);
        }
    }

    /// The current configuration.
    pub fn config(&self) -> &ConsumerConfig {
        self.store.config()
    }

    /// The consumer's name.
    pub fn name(&self) -> &str {
        self.names.consumer()
    }

    /// The name of its stream.
    pub fn stream(&self) -> &str {
        self.names.stream()
    }

    /// When it was created.
    pub fn created(&self) -> DateTime {
        self.created
    }

    /// The consumer's store, for snapshots of its stream.
    pub fn store(&self) -> &ConsumerStore {
        &self.store
    }

    /// Whether [`Consumer::deliver`] may have something to do.
    pub fn is_ready(&self) -> bool {
        self.ready && !self.is_closed() && !self.is_asleep()
    }

    /// Whether the last [`Consumer::deliver`] stopped at a message that is not durable yet. Call it
    /// again only after the stream has synced more.
    pub fn awaits_commit(&self) -> bool {
        self.awaits_commit
    }

    /// Takes the next effect, if any.
    pub fn poll_effect(&mut self) -> Option<ConsumerEffect> {
        let effect = self.effects.pop_front();
        if effect.is_none() {
            self.effects = VecDeque::new();
            self.update_charges();
        }
        effect
    }

    /// Returns the time at which [`Consumer::tick`] is next due, if any.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        if self.is_closed() || self.is_asleep() {
            return None;
        }
        let of_mode = match &self.mode {
            Mode::Push(push) => [push.heartbeat, None, None],
            Mode::Pull(pull) => [
                pull.next_check(),
                pull.absent.as_ref().map(|absent| absent.due),
                pull.pin.as_ref().and_then(|pin| pin.deadline),
            ],
        };
        [
            self.pending_deadline,
            self.has_passes().then_some(Timestamp::ZERO),
            self.inactivity.deadline(),
            self.reading.deadline(),
            self.pause_deadline(),
            self.pacing.as_ref().and_then(|pacing| pacing.deadline()),
            self.dead_letters.as_ref().and_then(|letters| letters.deadline()),
            self.store.next_deadline(),
        ]
        .into_iter()
        .chain(of_mode)
        .flatten()
        .min()
    }

    /// Runs the timers that are due.
    pub fn tick(&mut self, turn: &mut Turn<'_>) {
        let now = turn.now;
        let is_due = |deadline: Option<Timestamp>| deadline.is_some_and(|at| at <= now);
        if self.is_closed() || self.is_asleep() {
            return;
        }

        if is_due(self.pause_deadline()) {
            self.is_paused = false;
            self.advise(Event::pause(self.config(), now), now);
            self.ready = true;
        }
        if is_due(self.pacing.as_ref().and_then(|pacing| pacing.deadline())) {
            self.ready = true;
        }
        if is_due(self.reading.deadline()) {
            self.retry_reading(turn);
        }

        if self.has_passes() {
            self.continue_passes(turn);
        } else if is_due(self.pending_deadline) {
            self.pending_deadline = None;
            self.check_pending(turn, StreamSequence::ZERO);
        }
        self.publish_dead_letters(turn);

        match &self.mode {
            Mode::Push(push) if is_due(push.heartbeat) => self.send_push_heartbeat(now),
            Mode::Push(_) => {}
            Mode::Pull(pull) => {
                let pin = pull.pin.as_ref().and_then(|pin| pin.deadline);
                let waiting = pull.next_check();
                if is_due(pull.absent.as_ref().map(|absent| absent.due)) {
                    self.check_absent(turn);
                }
                if is_due(pin) {
                    self.pin_timed_out(now);
                }
                if is_due(waiting) {
                    self.check_waiting(turn.interest, now, true);
                }
            }
        }

        if is_due(self.inactivity.deadline()) {
            self.check_inactivity(turn);
        }
        self.check_invariants();
    }

    /// Starts writing the state, if that is due. Run the job on any thread, then call
    /// [`Consumer::end_write`]. For `durable`, see [`ConsumerStore::start_write`].
    pub fn start_write(
        &mut self,
        durable: Option<StreamSequence>,
        now: Timestamp,
    ) -> Option<Arc<DiskJob>> {
        if self.is_closed() {
            return None;
        }
        let job = self.store.start_write(durable, self.confirmations.is_waiting(), now)?;
        self.confirmations.start_write();
        Some(job)
    }

    /// With a `sync_interval`, writes the latest changes to the log, and confirms the
    /// acknowledgements that have waited. For `durable`, see [`ConsumerStore::start_write`].
    pub fn confirm_without_sync(&mut self, durable: Option<StreamSequence>, now: Timestamp) {
        if self.confirms_without_sync() && self.store.write_without_sync(durable, now) {
            for subject in self.take_confirmations() {
                self.send_confirmation(subject);
            }
        }
    }

    /// Whether [`Consumer::confirm_without_sync`] has something to do.
    pub fn confirms_without_sync(&self) -> bool {
        !self.confirmations.is_empty() && self.store.can_write_without_sync()
    }

    /// Makes the next write of the state due at once.
    pub fn hurry(&mut self) {
        self.store.hurry();
    }

    /// Makes the next write of the state due no sooner than `until`, unless it is hurried later.
    pub fn postpone_write(&mut self, until: Timestamp) {
        self.store.postpone(until);
    }

    /// Replaces the directory settings after a change of the stream's `sync_interval`. The path
    /// must be the same.
    pub fn set_directory(&mut self, directory: &Arc<store::files::ConsumerDirectory>) {
        self.store.set_directory(directory);
    }

    /// Whether a client waits for the state to be written, and need not wait for a write that is
    /// under way.
    pub fn wants_write(&self) -> bool {
        let can_start = !self.store.is_writing() || self.store.can_write_without_sync();
        self.confirmations.is_waiting() && can_start && !self.is_closed()
    }

    /// Takes the reply subjects of all acknowledgements that wait for a write. The caller must write
    /// the current state before it confirms them.
    pub fn take_confirmations(&mut self) -> Vec<Bytes> {
        self.confirmations.start_write();
        self.confirmations.end_write(true)
    }

    /// Completes a write whose job has run, and confirms the acknowledgements that waited for it.
    ///
    /// # Errors
    /// The write failed; it is retried.
    pub fn end_write(&mut self) -> StoreResult<()> {
        let written = self.store.end_write();
        if written.is_ok() && self.store.is_written() {
            // The acknowledgements that arrived during the write changed nothing, so no further
            // write will follow. Confirm them now.
            self.confirmations.start_write();
        }
        for subject in self.confirmations.end_write(written.is_ok()) {
            self.send_confirmation(subject);
        }

        // A failed write is retried at the usual time.
        if self.confirmations.is_waiting() && written.is_ok() {
            self.hurry_for_confirmation();
        }

        if let Err(error) = &written {
            self.warn(format!(
                "JetStream consumer '{}' state could not be written: {error}",
                self.label()
            ));
        }
        written
    }

    /// Persists and proposes the `count`th delivery of a message.
    fn record_delivered(
        &mut self,
        consumer: ConsumerSequence,
        stream: StreamSequence,
        count: u64,
        timestamp: Timestamp,
        now: Timestamp,
    ) {
        self.store.linger(now);
        // The store only refuses updates that it does not need.
        let _ = self.store.update_delivered(consumer, stream, count, timestamp);
        self.propose(ConsumerOp::Delivered { consumer, stream, count, timestamp });
        self.last_delivery = Some(now);
    }

    /// Persists and proposes that a message has reached `max_deliver`.
    fn record_exhausted(
        &mut self,
        consumer: ConsumerSequence,
        stream: StreamSequence,
        count: u64,
        timestamp: Timestamp,
        now: Timestamp,
    ) {
        self.store.linger(now);
        // The store only refuses updates that it does not need.
        let _ = self.store.update_exhausted(consumer, stream, count, timestamp);
        self.propose(ConsumerOp::Exhausted { consumer, stream, count, timestamp });
        self.last_delivery = Some(now);
    }

    /// Persists and proposes an acknowledgement.
    fn record_acked(&mut self, consumer: ConsumerSequence, stream: StreamSequence, now: Timestamp) {
        // It is not an error here if the message was not pending.
        let _ = self.store.update_acks(consumer, stream);
        self.propose(ConsumerOp::Acked { consumer, stream });
        self.last_ack = Some(now);
    }

    fn current_state(&self) -> ConsumerState {
        ConsumerState { run: self.store.run(), ..self.progress.to_state() }
    }

    /// Records the last delivery and the floor, after pending messages were dropped.
    fn record_floor(&mut self) {
        self.propose_dropped();
        self.store.advance(self.progress.delivered(), self.progress.floor);
    }

    fn effect(&mut self, effect: ConsumerEffect) {
        self.effects.push_back(effect);
    }

    fn warn(&mut self, text: String) {
        self.effect(ConsumerEffect::Warn(text));
    }

    /// Returns the consumer's label for log messages.
    fn label(&self) -> String {
        format!("{} > {} > {}", self.context.account, self.stream(), self.name())
    }

    fn advise(&mut self, event: Event, now: Timestamp) {
        if self.is_asleep() {
            // Only the leader publishes advisories.
            return;
        }
        let (stream, consumer) = (self.stream().to_owned(), self.name().to_owned());
        let advisory = Advisory { time: now, stream, consumer, event };
        self.effect(ConsumerEffect::Advisory(Box::new(advisory)));
    }

    /// Sends a status message, which has a header and no payload.
    fn send_status(&mut self, subject: Bytes, header: String) {
        let header = Bytes::from(header);
        self.effect(ConsumerEffect::Send { subject, reply: Bytes::new(), header });
    }

    /// Confirms an acknowledgement if it has a reply subject. The confirmation waits for the state
    /// to be written, also with a `sync_interval`: a killed process must lose nothing.
    fn confirm(&mut self, reply: &[u8]) {
        if reply.is_empty() {
            return;
        }
        let subject = Bytes::copy_from_slice(reply);
        if self.store.is_in_files() && !self.store.is_written() {
            self.confirmations.hold(subject);
            self.hurry_for_confirmation();
        } else {
            self.send_confirmation(subject);
        }
    }

    /// Makes a write due at once, unless [`Consumer::confirm_without_sync`] needs no job.
    fn hurry_for_confirmation(&mut self) {
        if !self.store.can_write_without_sync() {
            self.store.hurry();
        }
    }

    /// Like [`Consumer::confirm`], for an ACK or a TERM, after which a work queue removes the `job`.
    fn confirm_finished(&mut self, job: StreamSequence, reply: &[u8]) {
        if !reply.is_empty() && self.retention == RetentionPolicy::WorkQueue && self.is_replica() {
            let subject = Bytes::copy_from_slice(reply);
            self.effect(ConsumerEffect::ConfirmRemoval { job, subject });
        } else {
            self.confirm(reply);
        }
    }

    fn send_confirmation(&mut self, subject: Bytes) {
        self.effect(ConsumerEffect::Send { subject, reply: Bytes::new(), header: Bytes::new() });
    }

    /// Reports acknowledged messages to an interest or work-queue stream.
    fn release(&mut self, first: StreamSequence, last: StreamSequence) {
        // A replicated consumer releases messages when the acknowledgement is committed.
        if self.retention != RetentionPolicy::Limits && !last.is_zero() && self.committed.is_none()
        {
            self.effect(ConsumerEffect::Acked { first, last });
        }
    }

    /// Like [`Consumer::release`], for an acknowledgement of many messages.
    fn release_all(&mut self, mut acknowledged: Acknowledged) {
        if self.retention == RetentionPolicy::Limits || self.committed.is_some() {
            return;
        }
        for (first, last) in acknowledged.take_part() {
            self.release(first, last);
        }
        if !acknowledged.is_empty() {
            self.effect(ConsumerEffect::AckedMany(Box::new(acknowledged)));
        }
    }

    /// How long to wait for an acknowledgement; `None` means forever.
    fn ack_wait(&self) -> Option<Duration> {
        limit(self.config().ack_wait).map(Duration::from_nanos)
    }

    /// How many messages may be pending; `None` for any number.
    fn max_ack_pending(&self) -> Option<usize> {
        usize::try_from(self.config().max_ack_pending).ok().filter(|max| *max > 0)
    }

    fn is_at_max_ack_pending(&self) -> bool {
        self.max_ack_pending().is_some_and(|max| self.num_ack_pending() >= max)
    }

    /// Returns the number of messages that clients have received and not acknowledged.
    fn num_ack_pending(&self) -> usize {
        self.progress.pending.len().saturating_sub(self.num_held())
    }

    /// Drops all references to a message that is no longer pending.
    fn forget_pending(&mut self, sequence: StreamSequence) {
        self.progress.unreached.remove(&sequence);
        self.free_subject(sequence);
        if let Some(letters) = &mut self.dead_letters {
            letters.forget(sequence);
        }
    }

    /// Whether a pending message is held or is a dead letter. No client has such a message, so it
    /// neither expires nor is redelivered.
    fn is_parked(&self, sequence: StreamSequence) -> bool {
        self.is_held(sequence) || self.is_dead_letter(sequence)
    }

    fn set_rate_limit(&mut self, turn: &Turn<'_>) {
        let bits = self.config().rate_limit_bps;
        if bits > 0 || self.pacing.is_some() {
            let burst = burst(turn.store.config(), &self.context);
            self.pacing.get_or_insert_default().set_rate(bits, burst, turn.now);
        }
        self.drop_idle_pacing();
    }

    fn drop_idle_pacing(&mut self) {
        if self.pacing.as_ref().is_some_and(|pacing| pacing.is_done()) {
            self.pacing = None;
        }
    }

    /// Checks the consumer's invariants in debug builds. The shard calls this after every entry.
    pub fn check_invariants(&self) {
        if cfg!(debug_assertions) && !self.is_silent() {
            self.progress.check_invariants();
            self.redelivery.check_invariants();
            if let Some(order) = &self.subject_order
                && self.index_state == IndexState::Current
            {
                assert_eq!(order.len(), self.progress.pending.len());
            }
            if let Mode::Pull(pull) = &self.mode {
                pull.waiting.check_invariants();
            }
        }
    }
}

/// Returns the burst size of a rate limit, in bytes.
fn burst(stream: &StreamConfig, context: &ConsumerContext) -> u64 {
    const DEFAULT_MAX_PAYLOAD: u64 = 1 << 20;
    match u64::try_from(stream.max_msg_size) {
        Ok(max) if max > 0 => max,
        _ if context.max_payload > 0 => context.max_payload,
        _ => DEFAULT_MAX_PAYLOAD,
    }
}
