//! Decides whether the check of a message must wait for a leader's proposals in flight.
//!
//! A check reads the store, which does not contain those proposals yet. The decision is
//! conservative: a message may wait needlessly, which only delays the message.

use super::leader::Leader;
use super::queue::{MAX_ADDED_BYTES, OVERHEAD, QueuedMessage};
use crate::batch::AtomicBatches;
use crate::quota::StorageLimits;
use crate::sourcing::Sourcing;
use jetstream_api::config::{DiscardPolicy, StreamConfig};
use jetstream_api::stream::publish_headers::{PublishHeaders, given};

/// A leader's proposals, and the settings that determine which checks depend on them.
pub(super) struct Dependencies<'a> {
    leader: &'a mut Leader,
    config: &'a StreamConfig,
    limits: StorageLimits<'a>,
    has_transform: bool,
}

impl<'a> Dependencies<'a> {
    pub(super) fn new(
        leader: &'a mut Leader,
        config: &'a StreamConfig,
        limits: StorageLimits<'a>,
        has_transform: bool,
    ) -> Self {
        Dependencies { leader, config, limits, has_transform }
    }

    /// Whether a message might be refused because of the messages whose removal was deferred.
    pub(super) fn depends_on_deferred(&self, queued: &QueuedMessage) -> bool {
        if !self.leader.has_deferred_removals() {
            return false;
        }

        let may_be_discarded = self.config.discard == DiscardPolicy::New
            && (self.config.discard_new_per_subject
                || self.is_nearly_full(1, queued.max_stored_size()));

        let (own, of_others) = self.leader.bytes_in_flight();
        let lacks_room = self.limits.is_server_exhausted()
            || self.limits.check_quota(queued.size(), own, of_others).is_err();

        let fields = PublishHeaders::parse(&queued.message.header);
        may_be_discarded
            || lacks_room
            || given(fields.expected_last_subject_sequence).is_some()
            || given(fields.batch_commit).is_some()
    }

    /// Whether the window is full, or the outcome of a message's check depends on a proposal in
    /// flight.
    pub(super) fn must_wait(
        &mut self,
        queued: &QueuedMessage,
        atomic: &mut AtomicBatches,
        sourcing: &Sourcing,
    ) -> bool {
        let message = &queued.message;
        if queued.cause.as_ref().is_some_and(|cause| self.leader.is_in_flight(&cause.subject)) {
            return true;
        }
        if self.leader.has_purges() || self.leader.removes_expected(&message.header) {
            return true;
        }
        if self.leader.window().is_empty() {
            return false;
        }
        if self.leader.window().is_full() {
            return true;
        }

        if queued.link.is_some_and(|link| !sourcing.is_delivery(link, message)) {
            // Flow control from the origin must wait for the messages in flight, because the reply
            // acknowledges all earlier deliveries.
            return true;
        }

        let fields = PublishHeaders::parse(&message.header);
        if queued.link.is_none()
            && let Some(id) = given(fields.batch_commit).and(given(fields.batch_id))
        {
            return self.batch_must_wait(id, queued, atomic);
        }

        let may_change_subject = self.has_transform || queued.link.is_some();
        (self.config.discard == DiscardPolicy::New
            && self.is_nearly_full(1, queued.max_stored_size()))
            || self.depends_on_in_flight(&message.subject, &fields, may_change_subject)
    }

    /// Whether a message's check reads a subject or an id that a message in flight may change.
    fn depends_on_in_flight(
        &mut self,
        subject: &[u8],
        fields: &PublishHeaders<'_>,
        may_change_subject: bool,
    ) -> bool {
        if self.config.discard == DiscardPolicy::New
            && self.config.discard_new_per_subject
            && (may_change_subject || self.leader.is_in_flight(subject))
        {
            return true;
        }

        if given(fields.expected_last_subject_sequence).is_some() {
            let subject = given(fields.expected_subject).unwrap_or(subject);
            let has_rollups = self.leader.window().has_rollups();
            if may_change_subject || has_rollups || self.leader.is_in_flight(subject) {
                return true;
            }
        }

        given(fields.message_id).is_some_and(|id| self.leader.window().has_id(id))
            || given(fields.expected_last_message_id).is_some()
            || given(fields.scheduler).is_some()
    }

    /// Whether the check of an atomic batch depends on the messages in flight. All messages of the
    /// batch are checked when its `commit` is admitted.
    fn batch_must_wait(
        &mut self,
        id: &[u8],
        commit: &QueuedMessage,
        atomic: &mut AtomicBatches,
    ) -> bool {
        let (staged, staged_bytes) = atomic.size_of(id);
        let bytes = staged_bytes + staged * (OVERHEAD + MAX_ADDED_BYTES) + commit.max_stored_size();
        let is_nearly_full = self.is_nearly_full(staged + 1, bytes);
        if is_nearly_full && self.config.discard == DiscardPolicy::New {
            return true;
        }
        let (own, of_others) = self.leader.bytes_in_flight();
        if self.limits.check_quota(bytes, own, of_others).is_err() {
            return true;
        }

        // A message in flight may displace or roll up the messages of other subjects.
        let may_remove_others = is_nearly_full || self.leader.window().has_rollups();
        let reads_every_subject =
            self.config.allow_msg_counter || self.config.discard_new_per_subject;
        if may_remove_others && reads_every_subject {
            return true;
        }

        let mut member_must_wait = |subject: &[u8], header: &[u8]| {
            let fields = PublishHeaders::parse(header);
            given(fields.expected_last_sequence).is_some()
                || (may_remove_others && given(fields.expected_last_subject_sequence).is_some())
                || self.leader.removes_expected(header)
                || self.depends_on_in_flight(subject, &fields, self.has_transform)
        };
        member_must_wait(&commit.message.subject, &commit.message.header)
            || atomic.any_staged(id, member_must_wait)
    }

    /// Whether the proposals in flight, together with `messages` further messages of `bytes` bytes,
    /// may exceed the stream's limits.
    fn is_nearly_full(&self, messages: u64, bytes: u64) -> bool {
        let window = self.leader.window();
        self.limits.would_overflow(window.len() as u64 + messages, window.bytes() + bytes)
    }
}
