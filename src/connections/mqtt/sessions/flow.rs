//! One job for a session, from its first JetStream request to the outcome sent to its connection.
//!
//! A [`Flow`] takes its next step whenever all its requests are answered. A job that changes the
//! session loads the record first and stores it last, on the condition that the stored record has
//! not changed since the job loaded it.

use super::budget::ConsumerBudget;
use super::context::{Purpose, SessionContext};
use super::groups::GroupNames;
use super::retained::RetainedMessages;
use super::retirement::{Presence, Retirement};
use super::{
    ApiResponse, Begun, Connect, Consumer, ConsumerConfig, Effect, Failure, FlowStep, Hosting,
    IdHash, Job, Outcome, RequestedFilter, RestoredSubscription, Session, Subscribe,
    SubscribeOutcome, Takeover, Task,
};
use crate::mqtt::api::{self, code};
use crate::mqtt::held_ids::{AckFloors, HeldIds, StoredIds};
use crate::mqtt::names::{
    MESSAGES, RELEASES, RETAINED, SESSIONS, STAGED, level_above, staging_prefix,
};
use crate::mqtt::pending_retained::Snapshot;
use crate::mqtt::record::{
    ConsumerSettings, EndingConsumer, FILTER_OVERHEAD_BYTES, MAX_FILTER_BYTES, Mqtt5, Record,
    subscription_key,
};
use crate::mqtt::subscribe::hash as consumer_hash;
use jetstream_api::config::DeliverPolicy;
use jetstream_util::time::DateTime;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of times that a CONNECT restarts because the record changed concurrently.
/// That happens when the server of the previous connection stores the session's expiry or ends the
/// session.
const MAX_CONFLICTS: u8 = 8;

/// The progress of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JobPhase {
    Begin,
    Load,
    /// The record is loaded, or known not to exist.
    Loaded,
    /// Waiting for [`Takeover::Done`].
    TakingOver,
    /// The consumers are created, and the state that is no longer needed is removed.
    Prepared,
    Saved,
    /// The held packet ids of a resumed session are requested.
    LoadingIds,
    Retaining,
}

/// A consumer that a subscription needs.
struct NeededConsumer {
    /// The filter's number; `None` for the consumer of PUBREL packets.
    filter: Option<usize>,
    /// The consumer's key in the record; empty for shared subscriptions, whose consumer names are
    /// derived from the group and the filter.
    sid: String,
    config: ConsumerConfig,
    stream: &'static str,
    is_new: bool,
    refused: Option<String>,
}

/// The state of one running job.
pub(super) struct Flow {
    hash: IdHash,
    pub job: Job,
    stage: JobPhase,
    /// Unanswered requests.
    open: usize,
    /// Whether [`Flow::step`] can do something.
    is_ready: bool,
    failure: Option<String>,
    /// The reason why a consumer could not be created, if a later attempt may succeed.
    outage: Option<Failure>,
    record: Option<Record>,
    /// The sequence of the record that was loaded or stored last.
    sequence: u64,
    present: bool,
    /// The server of the previous connection was asked to close it.
    has_requested_takeover: bool,
    conflicts: u8,
    needed: Vec<NeededConsumer>,
    /// The index in `needed` under which each consumer is requested, by name. A packet may repeat a
    /// filter any number of times.
    requested: BTreeMap<String, usize>,
    /// The stream and name of each new consumer. No session owns these consumers until the record
    /// is stored.
    created: Vec<(&'static str, String)>,
    granted: Vec<SubscribeOutcome>,
    found: Vec<bool>,
    retaining: RetainedMessages,
    ids: StoredIds,
    floors: AckFloors,
    groups: GroupNames,
    retirement: Retirement,
}

/// Returns the sids and subjects of a filter. A filter may have a second pair for the parent level.
pub(super) fn parts(filter: &str) -> Vec<(String, String)> {
    let above = level_above(filter).map(|(sid, subject)| (sid, subject.to_owned()));
    [(filter.to_owned(), filter.to_owned())].into_iter().chain(above).collect()
}

/// The consumers of the shared subscriptions in a record.
pub(super) fn shared_consumers(record: &Record, settings: ConsumerSettings) -> Vec<ConsumerConfig> {
    let stored = record.mqtt5.shared_subscriptions().filter(|(group, filter, _)| {
        record.mqtt5.has_consumers(&subscription_key(Some(group), filter))
    });
    stored.flat_map(|(group, filter, _)| settings.shared(group, filter)).collect()
}

/// Whether a CONNECT continues the session of this record.
fn resumes(connect: &Connect, record: &Record, now: u64) -> bool {
    !connect.start_clean && !record.clean && !record.mqtt5.is_expired(now)
}

/// Whether the previous connection must have ended before this CONNECT is accepted.
fn needs_takeover(connect: &Connect, record: &Record, now: u64) -> bool {
    let has_deliveries = record.yields && record.own_consumers().next().is_some();
    record.mqtt5.has_will || (has_deliveries && resumes(connect, record, now))
}

/// Whether a connection of this session may have stored packet ids.
fn may_hold_ids(record: &Record) -> bool {
    record.pubrel.is_some() || record.subs.values().any(|qos| *qos == 2)
}

/// Returns whether a record was refused because another record was stored after this job loaded its
/// copy.
fn is_conflict(failure: &Failure) -> bool {
    failure.is(code::WRONG_LAST_SEQUENCE) || failure.is(code::WRONG_LAST_SEQUENCE_PENDING)
}

impl Flow {
    pub(super) fn new(hash: IdHash, job: Job) -> Flow {
        Flow {
            hash,
            job,
            stage: JobPhase::Begin,
            open: 0,
            is_ready: true,
            failure: None,
            outage: None,
            record: None,
            sequence: 0,
            present: false,
            has_requested_takeover: false,
            conflicts: 0,
            needed: Vec::new(),
            requested: BTreeMap::new(),
            created: Vec::new(),
            granted: Vec::new(),
            found: Vec::new(),
            retaining: RetainedMessages::default(),
            ids: StoredIds::default(),
            floors: AckFloors::new(),
            groups: GroupNames::default(),
            retirement: Retirement::default(),
        }
    }

    /// Whether the flow waits for a reply.
    pub(super) fn waits(&self) -> bool {
        !self.is_ready
    }

    /// Marks the flow as ready for its next step.
    pub(super) fn resume(&mut self) {
        self.is_ready = true;
    }

    /// Continues after the server of the previous connection has closed that connection, or after
    /// the wait has timed out.
    pub(super) fn took_over(&mut self) {
        if self.stage == JobPhase::TakingOver {
            self.load_again();
            self.is_ready = true;
        }
    }

    /// Handles the notice that another server has stored the session's record with this sequence.
    /// If this job is a CONNECT that stored its own record earlier, the job fails. Nothing else
    /// would detect that takeover: the job stores nothing more, and does not own the session yet.
    pub(super) fn noticed(&mut self, sequence: u64) {
        if self.stage == JobPhase::LoadingIds && sequence > self.sequence {
            self.fail("a remote connection has the same client ID".to_owned());
        }
    }

    fn load_again(&mut self) {
        self.stage = JobPhase::Load;
        self.record = None;
        self.sequence = 0;
        self.present = false;
        self.groups = GroupNames::default();
    }

    /// Whether the loaded record shows that a client on another server has taken the session.
    fn has_moved(&self, context: &SessionContext) -> bool {
        self.record.as_ref().is_some_and(|record| record.origin != context.settings.server)
    }

    /// The connection has room for more retained messages.
    pub(super) fn took_retained(&mut self, connection: u64) {
        if self.job.connection == connection && self.stage == JobPhase::Retaining {
            self.retaining.took();
            self.is_ready = true;
        }
    }

    /// Wakes a flow that waits for its connection to take retained messages, so that the flow
    /// checks whether it should keep waiting.
    pub(super) fn interrupt_retained(&mut self) {
        self.is_ready |= self.stage == JobPhase::Retaining;
    }

    fn ask(&mut self, context: &mut SessionContext, purpose: Purpose, request: api::Request) {
        self.open += usize::from(purpose != Purpose::Nothing);
        context.ask(Some(self.hash), purpose, request);
    }

    /// Handles the response to a request, or its failure.
    pub(super) fn replied(
        &mut self,
        purpose: Purpose,
        response: Result<ApiResponse, Failure>,
        context: &mut SessionContext,
    ) {
        match purpose {
            Purpose::Nothing | Purpose::Stream(..) | Purpose::Migration | Purpose::Swept => return,
            Purpose::Load => match response {
                Ok(response) => self.loaded(response),
                Err(failure) if failure.is(code::NO_MESSAGE) => {}
                Err(failure) => self.fail(format!("loading session record: {failure}")),
            },
            Purpose::Save => match response.map(|response| response.seq) {
                Ok(Some(sequence)) => self.sequence = sequence,
                Ok(None) => self.fail("invalid pub ack response".to_owned()),
                Err(failure)
                    if is_conflict(&failure)
                        && matches!(self.job.work, Task::Connect(_))
                        && self.conflicts < MAX_CONFLICTS =>
                {
                    self.conflicts += 1;
                    self.load_again();
                }
                Err(failure) => {
                    self.roll_back(&failure, context);
                    self.fail(failure.to_string());
                }
            },
            Purpose::LoadIds => match response {
                Ok(response) => self.loaded_ids(response, context),
                Err(failure) if failure.is(code::NO_MESSAGE) => {}
                Err(failure) => self.fail(format!("loading packet ids: {failure}")),
            },
            Purpose::AckFloor(consumer) => {
                let floor = match response {
                    Ok(info) => info.ack_floor.map(|floor| floor.stream_seq),
                    Err(failure) => failure.is(code::CONSUMER_NOT_FOUND).then_some(u64::MAX),
                };
                if let Some(floor) = floor {
                    self.floors.insert(consumer, floor);
                }
            }
            Purpose::GroupName(at) => match self.groups.replied(at, response) {
                Ok(requests) => {
                    for (at, request) in requests {
                        self.ask(context, Purpose::GroupName(at), request);
                    }
                }
                Err(failure) => self.fail(format!("looking up a shared subscription: {failure}")),
            },
            Purpose::Progress(at) => self.retirement.replied(at, response),
            Purpose::Barrier => {}
            Purpose::Remove => {
                if let Err(failure) = response
                    && !failure.is_gone()
                {
                    self.fail(format!("unable to remove what the session had: {failure}"));
                }
            }
            Purpose::Verify(at) => {
                // Other failures, such as a failure during an election, do not prove that the
                // consumer is gone.
                if response.is_err_and(|failure| failure.is(code::CONSUMER_NOT_FOUND))
                    && let Some(needed) = self.needed.get(at)
                {
                    let request = api::create_consumer(needed.stream, &needed.config);
                    self.ask(context, Purpose::Create(at), request);
                }
            }
            Purpose::Create(at) => {
                if let (Err(failure), Some(needed)) = (response, self.needed.get_mut(at)) {
                    needed.refused = Some(failure.to_string());
                    if failure.is_transient() || matches!(failure, Failure::Other(_)) {
                        self.outage = Some(failure);
                    }
                }
            }
            Purpose::LastRetained(filter) => self.retaining.found_last(filter, response),
            Purpose::List(filter) => self.retaining.listed(filter, response),
            Purpose::Retained(filter) => {
                if let Some(text) = self.retaining.loaded(filter, response, context) {
                    context.effect(Effect::Log(super::Level::Warn, text));
                }
            }
        }

        self.open -= 1;
        self.is_ready = self.open == 0 || self.stage == JobPhase::Retaining;
    }

    /// Deletes the consumers that were created for a record that JetStream has refused.
    fn roll_back(&mut self, failure: &Failure, context: &mut SessionContext) {
        if !matches!(failure, Failure::Refused(_)) {
            // Keep the consumers. JetStream has not responded, so the record that names them may
            // have been stored.
            return;
        }
        for (stream, name) in std::mem::take(&mut self.created) {
            // Keep the PUBREL consumer after a conflict, because the connection that has taken the
            // session on another server uses a consumer of the same name.
            if stream != RELEASES || !is_conflict(failure) {
                self.ask(context, Purpose::Nothing, api::delete_consumer(stream, &name));
            }
        }
    }

    fn fail(&mut self, text: String) {
        self.failure.get_or_insert(text);
    }

    fn loaded(&mut self, response: ApiResponse) {
        let Some(message) = response.message else {
            return self.fail("loading session record: invalid answer".to_owned());
        };
        self.sequence = message.seq;
        match Record::decode(&message.payload(), self.hash) {
            Ok(record) => self.record = Some(record),
            Err(error) => {
                let at = message.seq;
                self.fail(format!("unmarshal of session record at sequence {at}: {error}"));
            }
        }
    }

    fn loaded_ids(&mut self, response: ApiResponse, context: &mut SessionContext) {
        let Some(message) = response.message else {
            return self.fail("loading packet ids: invalid answer".to_owned());
        };
        let sequence = message.seq;
        let ids = HeldIds::decode(&message.payload()).unwrap_or_else(|| {
            // Resume the session like a session of a Go server, which has no held ids. If the
            // session were refused, the client could connect only with a clean start, which
            // discards all the session's messages.
            let text = format!("Ignoring invalid packet ids at sequence {sequence} of {SESSIONS}");
            context.effect(Effect::Log(super::Level::Warn, text));
            HeldIds::default()
        });
        self.ids = StoredIds { ids, sequence };
    }

    /// Resumes the job after all of its requests have been answered.
    pub(super) fn step(&mut self, session: &mut Session, context: &mut SessionContext) -> FlowStep {
        let connection = self.job.connection;
        if let Task::Left(leave) = &mut self.job.work {
            return FlowStep::Left(connection, std::mem::take(leave));
        }
        if self.stage == JobPhase::Begin
            && let Some(step) = self.begin(session, context)
        {
            return step;
        }

        let step = if self.stage == JobPhase::Load {
            let domain = context.settings.session_domain.clone();
            self.stage = JobPhase::Loaded;
            self.ask(context, Purpose::Load, api::load_session(self.hash, &domain));
            FlowStep::Continue
        } else if let Some(requests) = self.look_up_groups(context) {
            for (at, request) in requests {
                self.ask(context, Purpose::GroupName(at), request);
            }
            FlowStep::Continue
        } else {
            match &self.job.work {
                Task::Connect(connect) => self.connect(&connect.clone(), session, context),
                // There is one step for each retained message, so copying the filters in every step
                // would be too expensive.
                Task::Subscribe(_) if self.stage == JobPhase::Retaining => {
                    self.retain(session, context)
                }
                Task::Subscribe(subscribe) => self.subscribe(&subscribe.clone(), session, context),
                Task::Unsubscribe(filters, begun) => {
                    self.unsubscribe(&filters.clone(), &begun.clone(), session, context)
                }
                Task::Forget(filters) => {
                    self.unsubscribe(&filters.clone(), &Begun::new(), session, context)
                }
                Task::Retire(names) => self.retire(&names.clone(), session, context),
                Task::RetireOverdue => self.retire(&[], session, context),
                Task::End { .. } | Task::Expire => self.end(session, context),
                Task::Rest { expiry } => self.rest(*expiry, session, context),
                Task::Yield { server, resumes } => {
                    self.yield_to(server.clone(), *resumes, session, context)
                }
                Task::Adopt { sequence } => self.adopt(*sequence, context),
                Task::Restore { since } => self.restore(*since, context),
                Task::SaveRetained => self.save_retained(session, context),
                Task::AckFloors(consumers) => self.ack_floors(&consumers.clone(), context),
                Task::DropIds { sequence } => self.drop_ids(*sequence, context),
                Task::Confirm => self.confirm(session, context),
                Task::Left(_) => FlowStep::Done,
            }
        };

        self.is_ready = self.open == 0
            && self.stage != JobPhase::Retaining
            && matches!(step, FlowStep::Continue);
        step
    }

    /// Begins to find the consumers of the job's shared subscriptions, if that is due.
    fn look_up_groups(&mut self, context: &SessionContext) -> Option<Vec<(usize, api::Request)>> {
        if self.stage != JobPhase::Loaded || self.groups.has_begun() {
            return None;
        }
        let record = self.record.as_ref()?;
        let settings = context.settings.consumers;
        let consumers = match &self.job.work {
            Task::Connect(connect) if !resumes(connect, record, context.now) => return None,
            Task::Connect(_) | Task::Restore { .. } => shared_consumers(record, settings),
            Task::Subscribe(subscribe) => {
                let stored = subscribe.filters.iter().filter(|it| it.qos > 0);
                let shared = stored.filter_map(|it| Some((it.group.as_ref()?, &it.filter)));
                shared.flat_map(|(group, filter)| settings.shared(group, filter)).collect()
            }
            _ => return None,
        };
        let requests = self.groups.begin(consumers, !context.settings.session_domain.is_empty());
        (!requests.is_empty()).then_some(requests)
    }

    /// Takes the first step. Returns `None` if the job continues at once, with or without loading
    /// the record.
    fn begin(&mut self, session: &mut Session, context: &mut SessionContext) -> Option<FlowStep> {
        let connection = self.job.connection;
        self.stage = JobPhase::Load;
        match &self.job.work {
            Task::Connect(_) => {
                let old = session.connection?;
                session.evicting = Some(old);
                self.is_ready = false;
                return Some(FlowStep::Evict(old, Some(connection)));
            }
            // Ignore commands from a connection that has lost its session.
            Task::Subscribe(_) | Task::Unsubscribe(..) | Task::Forget(_) | Task::AckFloors(_)
                if session.connection != Some(connection) =>
            {
                return Some(FlowStep::Done);
            }
            Task::SaveRetained if session.retained.is_none() => return Some(FlowStep::Done),
            Task::Subscribe(subscribe) if !subscribe.recorded => {
                self.granted = vec![SubscribeOutcome::default(); subscribe.filters.len()];
                self.stage = JobPhase::Saved;
            }
            Task::End { .. } | Task::Expire | Task::Rest { .. } | Task::Adopt { .. }
                if session.connection.is_some() =>
            {
                return Some(FlowStep::Done);
            }
            Task::End { has_consumers: false, has_staged: false } if session.sequence > 0 => {
                let request = api::delete_message(SESSIONS, session.sequence);
                self.ask(context, Purpose::Nothing, request);
                return Some(FlowStep::Done);
            }
            _ => {}
        }
        None
    }

    // ---- CONNECT ----

    fn connect(
        &mut self,
        connect: &Connect,
        session: &mut Session,
        context: &mut SessionContext,
    ) -> FlowStep {
        let connection = self.job.connection;
        if let Some(failure) = self.failure.take() {
            let id = &connect.client_id;
            let account = &context.settings.account;
            let text = match self.stage {
                JobPhase::Saved => {
                    format!("unable to persist session {id:?} (seq={}): {failure}", self.sequence)
                }
                _ => format!("{failure} for account {account:?}, session {id:?}"),
            };
            context.notify(connection, Outcome::Failed(text));
            return FlowStep::Done;
        }

        match self.stage {
            JobPhase::Loaded => {
                let known = self.record.as_ref().filter(|record| !record.id.is_empty());
                if known.is_some_and(|record| *record.id != *connect.client_id) {
                    let id = &connect.client_id;
                    let account = &context.settings.account;
                    let text = format!(
                        "stored session does not match client ID for account {account:?}, session \
                         {id:?}"
                    );
                    context.notify(connection, Outcome::Collision(text));
                    return FlowStep::Done;
                }

                if self.has_moved(context)
                    && let Some(record) = &self.record
                    && needs_takeover(connect, record, context.now)
                    && !self.has_requested_takeover
                {
                    self.has_requested_takeover = true;
                    let server = context.settings.server.clone();
                    let resumes = resumes(connect, record, context.now);
                    let request = Takeover::Request { server, resumes };
                    context.effect(Effect::Takeover(record.origin.clone(), self.hash, request));
                    self.stage = JobPhase::TakingOver;
                    return FlowStep::TakesOver;
                }

                self.apply_retained(session, context);
                self.prepare(connect, context);
                self.stage = JobPhase::Prepared;
                FlowStep::Continue
            }
            JobPhase::Prepared => {
                // The session's other subscriptions work, so the client is admitted.
                self.warn_of_lost(&connect.client_id, context);
                self.save(context);
                FlowStep::Continue
            }
            JobPhase::Saved if self.record.as_ref().is_some_and(may_hold_ids) => {
                // The record was written to the stream after the previous connection's last write
                // of held ids, so those ids can be read by now.
                let subject = self.hash.held_ids_subject(&context.settings.session_domain);
                self.ask(context, Purpose::LoadIds, api::load_last(SESSIONS, &subject));
                self.stage = JobPhase::LoadingIds;
                FlowStep::Continue
            }
            _ => {
                session.connection = Some(connection);
                session.sequence = self.sequence;
                session.has_expiry = connect.expiry.is_some();
                session.is_watched = self.record.as_ref().is_some_and(|record| record.watched);
                session.settle_will(self.present, context);
                let restored = self.restored(context.settings.consumers);
                session.retained = None;
                let Record { retained, ending, pubrel, .. } =
                    self.record.take().unwrap_or_default();
                let has_releases = pubrel.is_some();
                let present = self.present;
                let ids = std::mem::take(&mut self.ids);
                context.notify(
                    connection,
                    Outcome::Connected { present, restored, ending, has_releases, retained, ids },
                );
                FlowStep::Done
            }
        }
    }

    /// Resumes the existing session, or starts a new one.
    fn prepare(&mut self, connect: &Connect, context: &mut SessionContext) {
        let mut record = match self.record.take() {
            Some(record) if resumes(connect, &record, context.now) => {
                self.present = true;
                let shared =
                    self.groups.rename(shared_consumers(&record, context.settings.consumers));
                let messages = record.cons.values().chain(&shared).map(|it| (it, MESSAGES));
                let releases = record.pubrel.iter().map(|it| (it, RELEASES));
                for (consumer, stream) in messages.chain(releases) {
                    let is_shared = !consumer.deliver_group.is_empty();
                    let expires = consumer.inactive_threshold > 0;
                    if is_shared || (expires && !consumer.mem_storage) {
                        // The consumer may have expired while the client was offline.
                        self.need(context, None, String::new(), consumer.clone(), stream);
                    } else if consumer.mem_storage && (expires || context.settings.replicas <= 1) {
                        // This memory consumer may have expired, or a restart may have lost it (a
                        // cluster restores replicated consumers itself). Look the consumer up
                        // before creating it: `restore` may have recreated it with another deliver
                        // policy, which an update cannot change.
                        self.verify(context, None, String::new(), consumer.clone(), stream);
                    }
                }
                record
            }
            Some(old) => {
                self.clear(&old, context);
                Record::default()
            }
            None => Record::default(),
        };

        record.origin.clone_from(&context.settings.server);
        record.id = connect.client_id.to_string();
        record.clean = connect.ends;
        record.yields = !connect.ends;
        record.watched = context.settings.hosting == Hosting::Cluster
            && (connect.ends || connect.expiry.is_some());
        record.mqtt5.expiry = connect.expiry;
        record.mqtt5.expires_at = None;
        record.mqtt5.has_will = connect.has_will;
        self.record = Some(record);
    }

    /// Logs that a lost consumer could not be created again.
    fn warn_of_lost(&mut self, id: &str, context: &mut SessionContext) {
        let needed = self.take_needed();
        if let Some(failure) = needed.into_iter().find_map(|needed| needed.refused) {
            let text = format!("Unable to restore a consumer of session {id:?}: {failure}");
            context.effect(Effect::Log(super::Level::Warn, text));
        }
    }

    /// Removes all stored state of a session except its record.
    fn clear(&mut self, record: &Record, context: &mut SessionContext) {
        for consumer in record.own_consumers() {
            let request = api::delete_consumer(MESSAGES, &consumer.durable_name);
            self.ask(context, Purpose::Remove, request);
        }
        if let Some(consumer) = &record.pubrel {
            let request = api::delete_consumer(RELEASES, &consumer.durable_name);
            self.ask(context, Purpose::Remove, request);
        }
        // Purge the staged messages, so that the new session cannot release them by reusing a
        // packet id. Check the client id first, because a forged record may contain the client id
        // of another session.
        if IdHash::of(&record.id) == self.hash {
            let staged = format!("{}*", staging_prefix(&record.id));
            self.ask(context, Purpose::Remove, api::purge(STAGED, &staged));
            if may_hold_ids(record) {
                let ids = self.hash.held_ids_subject(&context.settings.session_domain);
                self.ask(context, Purpose::Remove, api::purge(SESSIONS, &ids));
            }
        }
    }

    fn save(&mut self, context: &mut SessionContext) {
        let record = self.record.as_ref().map(Record::encode).unwrap_or_default();
        let domain = context.settings.session_domain.clone();
        self.stage = JobPhase::Saved;
        let request = api::save_session(self.hash, &domain, self.sequence, record);
        self.ask(context, Purpose::Save, request);
    }

    fn restored(&self, settings: ConsumerSettings) -> Vec<RestoredSubscription> {
        let Some(record) = &self.record else { return Vec::new() };
        let restore = |(filter, qos): (&String, &u8)| {
            let parts = parts(filter).into_iter();
            let consumers = parts.filter_map(|(sid, _)| record.cons.get(&sid).map(Consumer::of));
            RestoredSubscription {
                filter: filter.clone(),
                group: None,
                qos: *qos,
                options: record.mqtt5.options.get(filter).copied().unwrap_or_default(),
                consumers: consumers.collect(),
            }
        };

        let shared = record.mqtt5.shared_subscriptions().map(|(group, filter, qos)| {
            let key = subscription_key(Some(group), filter);
            let has_consumers = record.mqtt5.has_consumers(&key);
            let consumers = if has_consumers { settings.shared(group, filter) } else { Vec::new() };
            let options = record.mqtt5.options.get(&key);
            RestoredSubscription {
                filter: filter.to_owned(),
                group: Some(group.to_owned()),
                qos,
                options: options.copied().unwrap_or_default(),
                consumers: self.groups.rename(consumers).iter().map(Consumer::of).collect(),
            }
        });

        record.subs.iter().map(restore).chain(shared).collect()
    }

    // ---- SUBSCRIBE ----

    /// Requests the creation of a consumer; an existing consumer is reused.
    fn need(
        &mut self,
        context: &mut SessionContext,
        filter: Option<usize>,
        sid: String,
        config: ConsumerConfig,
        stream: &'static str,
    ) {
        if let Some(at) = self.first_request(&config) {
            self.ask(context, Purpose::Create(at), api::create_consumer(stream, &config));
        }
        self.needed.push(NeededConsumer {
            filter,
            sid,
            config,
            stream,
            is_new: true,
            refused: None,
        });
    }

    /// Returns the index that this consumer will have in `needed`, or `None` if the consumer has
    /// been requested already.
    fn first_request(&mut self, config: &ConsumerConfig) -> Option<usize> {
        let at = self.needed.len();
        let first = *self.requested.entry(config.durable_name.clone()).or_insert(at);
        (first == at).then_some(at)
    }

    /// Takes the needed consumers. A consumer that is needed several times shares the result of its
    /// single request.
    fn take_needed(&mut self) -> Vec<NeededConsumer> {
        let requested = std::mem::take(&mut self.requested);
        let mut all: Vec<NeededConsumer> = Vec::new();
        for mut needed in std::mem::take(&mut self.needed) {
            let at = requested.get(&needed.config.durable_name);
            if let Some(first) = at.and_then(|at| all.get(*at)) {
                needed.refused.clone_from(&first.refused);
            }
            all.push(needed);
        }
        all
    }

    /// Recreates a consumer of the record if the consumer no longer exists. The consumer is looked
    /// up first, because in a cluster every creation is a proposal to the meta group.
    fn verify(
        &mut self,
        context: &mut SessionContext,
        filter: Option<usize>,
        sid: String,
        config: ConsumerConfig,
        stream: &'static str,
    ) {
        if let Some(at) = self.first_request(&config) {
            let request = api::consumer_info(stream, &config.durable_name);
            self.ask(context, Purpose::Verify(at), request);
        }
        self.needed.push(NeededConsumer {
            filter,
            sid,
            config,
            stream,
            is_new: false,
            refused: None,
        });
    }

    fn subscribe(
        &mut self,
        subscribe: &Subscribe,
        session: &mut Session,
        context: &mut SessionContext,
    ) -> FlowStep {
        let connection = self.job.connection;
        if self.stage == JobPhase::Loaded && self.record.is_none() {
            self.fail("the session record is gone".to_owned());
        }
        if let Some(failure) = self.failure.take() {
            let text = format!("unable to persist session (seq={}): {failure}", self.sequence);
            context.notify(connection, Outcome::Failed(text));
            return FlowStep::Done;
        }

        match self.stage {
            JobPhase::Loaded => {
                self.create_consumers(subscribe, context);
                let lasts = self.record.as_ref().is_some_and(|record| !record.clean);
                for (at, (wanted, granted)) in
                    subscribe.filters.iter().zip(&self.granted).enumerate()
                {
                    if lasts && wanted.retained && wanted.qos > 0 && granted.refused.is_none() {
                        self.retaining.look_up_last(at, &wanted.filter);
                    }
                }
                self.stage = JobPhase::Prepared;
                FlowStep::Continue
            }
            JobPhase::Prepared => {
                // The consumers exist by now, and will receive the messages that are published
                // after these lookups.
                while let Some((purpose, request)) = self.retaining.next_lookup(self.open) {
                    self.ask(context, purpose, request);
                }
                if self.open > 0 {
                    return FlowStep::Continue;
                }
                if self.record_subscriptions(&subscribe.filters, context) {
                    self.save(context);
                } else {
                    self.stage = JobPhase::Saved;
                }
                FlowStep::Continue
            }
            JobPhase::Saved => {
                if subscribe.recorded {
                    session.sequence = self.sequence;
                }
                // After a temporary failure, close the connection instead of refusing the filter.
                // Clients treat a refused filter as final, but subscribe again when they reconnect.
                if let Some(failure) = self.outage.take() {
                    let text = format!("unable to add a consumer for a subscription: {failure}");
                    context.notify(connection, Outcome::Failed(text));
                    return FlowStep::Done;
                }

                let granted = std::mem::take(&mut self.granted);
                let wants = subscribe.filters.iter().enumerate();
                let wants = wants.filter(|(at, wanted)| {
                    let refused = granted.get(*at).is_none_or(|granted| granted.refused.is_some());
                    wanted.retained && !refused
                });
                self.retaining.begin(wants.map(|(at, wanted)| (at, wanted.filter.as_str())));

                let more = !self.retaining.is_done();
                context.notify(connection, Outcome::Subscribed { granted, more });
                if !more {
                    return FlowStep::Done;
                }
                self.stage = JobPhase::Retaining;
                self.retain(session, context)
            }
            _ => self.retain(session, context),
        }
    }

    fn create_consumers(&mut self, subscribe: &Subscribe, context: &mut SessionContext) {
        let Some(record) = self.record.take() else { return };
        let filters = &subscribe.filters;
        self.granted = vec![SubscribeOutcome::default(); filters.len()];
        let settings = context.settings.consumers;
        let max_ack_pending = settings.max_ack_pending.min(subscribe.receive_maximum);
        let shared = shared_consumers(&record, settings);
        let mut budget =
            ConsumerBudget::beside(record.own_consumers().chain(&record.pubrel).chain(&shared));
        let size = |key: &String| key.len() + FILTER_OVERHEAD_BYTES;
        let ending_bytes: usize = record.ending.iter().map(|it| size(&it.sid)).sum();
        let mut bytes = record.filter_bytes() + ending_bytes;
        let mut sids: BTreeSet<String> = BTreeSet::new();
        let release_consumer = self.hash.release_consumer();

        for (at, wanted) in filters.iter().enumerate() {
            let refuse = |flow: &mut Flow, text: String| {
                if let Some(granted) = flow.granted.get_mut(at) {
                    granted.refused = Some(text);
                }
            };
            let key = subscription_key(wanted.group.as_deref(), &wanted.filter);
            if !record.subs.contains_key(&key) && !record.mqtt5.shared.contains_key(&key) {
                if bytes + size(&key) > MAX_FILTER_BYTES {
                    refuse(self, format!("the session's filters exceed {MAX_FILTER_BYTES} bytes"));
                    continue;
                }
                bytes += size(&key);
            }

            if let Some(group) = &wanted.group {
                if wanted.qos > 0 {
                    let is_counted = record.mqtt5.has_consumers(&key);
                    let configs = self.groups.rename(settings.shared(group, &wanted.filter));
                    // Ignore the reduced `max_ack_pending` that the budget may return, because all
                    // members of the group must request the same configuration.
                    let admit = |_| budget.admit(settings.max_ack_pending).map(drop);
                    if !is_counted && let Err(text) = configs.iter().try_for_each(admit) {
                        refuse(self, text);
                        continue;
                    }
                    for config in configs {
                        self.need(context, Some(at), String::new(), config, MESSAGES);
                    }
                }
                continue;
            }

            if wanted.qos == 0 {
                // Keep the consumers of an earlier QoS, because replacing a subscription must lose
                // no message [MQTT-3.8.4-4].
                for (sid, _) in parts(&wanted.filter) {
                    if let Some(config) = record.cons.get(&sid) {
                        self.verify(context, Some(at), sid, config.clone(), MESSAGES);
                    }
                }
                continue;
            }

            let awaits_release = self.requested.contains_key(&release_consumer);
            let needs_release = wanted.qos == 2 && !awaits_release;
            if needs_release && let Some(config) = &record.pubrel {
                self.verify(context, None, String::new(), config.clone(), RELEASES);
            } else if needs_release {
                match budget.admit(settings.max_ack_pending) {
                    Ok(_) => {
                        let config = settings.releases(self.hash);
                        self.need(context, None, String::new(), config, RELEASES);
                    }
                    Err(text) => {
                        refuse(self, text);
                        continue;
                    }
                }
            }

            for (sid, subject) in parts(&wanted.filter) {
                if let Some(config) = record.cons.get(&sid) {
                    sids.insert(sid.clone());
                    self.verify(context, Some(at), sid, config.clone(), MESSAGES);
                } else if !sids.contains(&sid) {
                    let own = match budget.admit(max_ack_pending) {
                        Ok(max_ack_pending) => ConsumerSettings { max_ack_pending, ..settings },
                        Err(text) => {
                            refuse(self, text);
                            break;
                        }
                    };
                    let names = [context.name(), context.name()];
                    let config = own.messages(self.hash, names, &subject);
                    sids.insert(sid.clone());
                    self.need(context, Some(at), sid, config, MESSAGES);
                }
            }
        }

        self.record = Some(record);
    }

    /// Writes the results of the subscriptions to the record. Returns whether the record changed.
    fn record_subscriptions(
        &mut self,
        filters: &[RequestedFilter],
        context: &mut SessionContext,
    ) -> bool {
        let Some(mut record) = self.record.take() else { return false };
        let before = record.clone();
        let needed = self.take_needed();

        // A filter is refused if any of its consumers is refused. QoS 2 also needs the PUBREL
        // consumer.
        let release_refused = needed.iter().find(|needed| needed.filter.is_none());
        let release_refused = release_refused.and_then(|needed| needed.refused.clone());
        for needed in &needed {
            let granted = needed.filter.and_then(|at| self.granted.get_mut(at));
            if let (Some(granted), Some(text)) = (granted, &needed.refused) {
                granted.refused.get_or_insert_with(|| text.clone());
            }
        }
        for (wanted, granted) in filters.iter().zip(&mut self.granted) {
            if let (2, Some(text)) = (wanted.qos, &release_refused) {
                granted.refused.get_or_insert_with(|| text.clone());
            }
        }

        for needed in needed {
            let NeededConsumer { filter, sid, config, stream, is_new, refused } = needed;
            let Some(at) = filter else {
                if refused.is_none() {
                    if is_new {
                        self.created.push((stream, config.durable_name.clone()));
                    }
                    record.pubrel = Some(config);
                }
                continue;
            };
            let Some(granted) = self.granted.get_mut(at) else { continue };
            if granted.refused.is_none() {
                granted.consumers.push(Consumer::of(&config));
                if !sid.is_empty() {
                    if is_new {
                        self.created.push((stream, config.durable_name.clone()));
                    }
                    record.cons.insert(sid, config);
                }
            } else if is_new && !sid.is_empty() {
                // The filter's other consumer was refused, or the request timed out and this
                // consumer may exist anyway.
                let request = api::delete_consumer(MESSAGES, &config.durable_name);
                self.ask(context, Purpose::Nothing, request);
            }
        }

        for (wanted, granted) in filters.iter().zip(&self.granted) {
            if granted.refused.is_none() {
                let key = subscription_key(wanted.group.as_deref(), &wanted.filter);
                if wanted.options == Default::default() {
                    record.mqtt5.options.remove(&key);
                } else {
                    record.mqtt5.options.insert(key.clone(), wanted.options);
                }
                if wanted.qos == 0 && record.mqtt5.has_consumers(&key) {
                    record.mqtt5.lowered.insert(key.clone());
                } else {
                    record.mqtt5.lowered.remove(&key);
                }
                let all = if wanted.group.is_some() {
                    &mut record.mqtt5.shared
                } else {
                    &mut record.subs
                };
                all.insert(key, wanted.qos);
            }
        }

        self.record_snapshots(&mut record, filters, context);
        let changed = record != before;
        self.record = Some(record);
        changed
    }

    /// Creates new snapshots for the filters that match retained messages, replacing any earlier
    /// snapshots.
    fn record_snapshots(
        &mut self,
        record: &mut Record,
        filters: &[RequestedFilter],
        context: &mut SessionContext,
    ) {
        let snapshots = &mut record.retained.snapshots;
        for (at, (wanted, granted)) in filters.iter().zip(&mut self.granted).enumerate() {
            if granted.refused.is_some() || wanted.group.is_some() {
                continue;
            }
            if let Some(last) = self.retaining.last_sequence(at).filter(|last| *last > 0) {
                let snapshot = Snapshot { id: context.snapshot_id(), last };
                granted.snapshot = Some(snapshot);
                snapshots.insert(wanted.filter.clone(), snapshot);
            } else if wanted.retained || wanted.qos == 0 {
                snapshots.remove(&wanted.filter);
            }
        }
    }

    /// Applies the connection's reported progress on retained messages to the loaded record.
    /// Returns whether the record has changed.
    fn apply_retained(&mut self, session: &Session, context: &SessionContext) -> bool {
        if self.has_moved(context) {
            return false;
        }
        match (&mut self.record, &session.retained) {
            (Some(record), Some(update)) => record.retained.apply(update),
            _ => false,
        }
    }

    /// Serves [`Task::SaveRetained`]. After a failure, the next connection receives some messages
    /// again.
    fn save_retained(&mut self, session: &mut Session, context: &mut SessionContext) -> FlowStep {
        if self.stage == JobPhase::Saved {
            session.sequence = self.sequence;
            return FlowStep::Done;
        }
        let has_changed = self.apply_retained(session, context);
        session.retained = None;
        if !has_changed {
            return FlowStep::Done;
        }
        self.save(context);
        FlowStep::Continue
    }

    fn retain(&mut self, session: &mut Session, context: &mut SessionContext) -> FlowStep {
        let connection = self.job.connection;
        let is_taken_over = session
            .jobs
            .iter()
            .any(|job| matches!(job.work, Task::Connect(_) | Task::Yield { .. }));
        if session.connection != Some(connection) || is_taken_over {
            // The connection has lost the session or is about to, so stop loading retained
            // messages.
            self.retaining = RetainedMessages::default();
            return if self.open == 0 { FlowStep::Done } else { FlowStep::Continue };
        }

        while let Some((purpose, request)) = self.retaining.next_request(self.open) {
            self.ask(context, purpose, request);
        }
        match self.retaining.take_batch(self.open) {
            Some((messages, done)) => {
                let has_failed = self.retaining.has_failed;
                context.notify(connection, Outcome::Retained { messages, done, has_failed });
                if done { FlowStep::Done } else { FlowStep::Continue }
            }
            None => FlowStep::Continue,
        }
    }

    // ---- UNSUBSCRIBE ----

    fn unsubscribe(
        &mut self,
        filters: &[String],
        begun: &Begun,
        session: &mut Session,
        context: &mut SessionContext,
    ) -> FlowStep {
        let connection = self.job.connection;
        if let Some(failure) = self.failure.take() {
            let text = format!("unable to persist session (seq={}): {failure}", self.sequence);
            context.notify(connection, Outcome::Failed(text));
            return FlowStep::Done;
        }

        if self.stage == JobPhase::Loaded
            && let Some(mut record) = self.record.take()
        {
            for filter in filters {
                let qos = record.subs.remove(filter).or_else(|| record.mqtt5.shared.remove(filter));
                self.found.push(qos.is_some());
                record.mqtt5.lowered.remove(filter);
                let options = record.mqtt5.options.remove(filter).unwrap_or_default();
                record.retained.snapshots.remove(filter);
                for (sid, _) in parts(filter) {
                    let Some(config) = record.cons.remove(&sid) else { continue };
                    if let Some(&last) = begun.get(&consumer_hash(&config.durable_name)) {
                        let qos = qos.unwrap_or(0);
                        record.ending.push(EndingConsumer { sid, config, last, qos, options });
                    } else {
                        let request = api::delete_consumer(MESSAGES, &config.durable_name);
                        self.ask(context, Purpose::Nothing, request);
                    }
                }
            }
            self.record = Some(record);
            if self.found.contains(&true) {
                self.save(context);
                return FlowStep::Continue;
            }
        }

        session.sequence = self.sequence;
        self.found.resize(filters.len(), false);
        if matches!(self.job.work, Task::Unsubscribe(..)) {
            context.notify(connection, Outcome::Unsubscribed(std::mem::take(&mut self.found)));
        }
        FlowStep::Done
    }

    /// Serves [`Task::Retire`]. The record is stored before the consumers are deleted, because a
    /// subscription whose record names a deleted consumer would miss messages.
    fn retire(
        &mut self,
        forced: &[String],
        session: &mut Session,
        context: &mut SessionContext,
    ) -> FlowStep {
        let mut retired = Vec::new();
        let may_continue = self.failure.is_none() && !self.has_moved(context);
        match (self.stage, &mut self.record) {
            (JobPhase::Loaded, Some(record)) if may_continue => {
                let presence = match (session.connection, &self.job.work) {
                    (Some(_), _) => Presence::Connected,
                    (None, Task::RetireOverdue) => Presence::Overdue,
                    (None, _) => Presence::Offline,
                };
                for (at, request) in self.retirement.begin(record, forced, presence) {
                    self.ask(context, Purpose::Progress(at), request);
                }
                self.stage = JobPhase::Prepared;
                return FlowStep::Continue;
            }
            (JobPhase::Prepared, Some(record)) => {
                let has_changed = self.retirement.remove_from(record);
                if has_changed {
                    self.save(context);
                    return FlowStep::Continue;
                }
            }
            (JobPhase::Saved, _) if may_continue => {
                session.sequence = self.sequence;
                retired = self.retirement.take_retired();
                for consumer in &retired {
                    let request = api::delete_consumer(MESSAGES, &consumer.name);
                    self.ask(context, Purpose::Nothing, request);
                }
            }
            _ => {}
        }
        if let Some(connection) = session.connection {
            context.notify(connection, Outcome::Retired(retired));
        }
        FlowStep::Done
    }

    // ---- held packet ids ----

    /// Serves [`Task::AckFloors`].
    fn ack_floors(&mut self, wanted: &BTreeSet<u64>, context: &mut SessionContext) -> FlowStep {
        let Some(record) = self.record.take() else {
            let floors = std::mem::take(&mut self.floors);
            context.notify(self.job.connection, Outcome::AckFloors(floors));
            return FlowStep::Done;
        };

        // A consumer or snapshot that the record does not name has ended, which the floor
        // `u64::MAX` reports.
        self.floors = wanted.iter().map(|consumer| (*consumer, u64::MAX)).collect();
        for snapshot in record.retained.snapshots.values() {
            self.floors.remove(&snapshot.id);
        }
        for config in record.own_consumers() {
            let consumer = consumer_hash(&config.durable_name);
            if self.floors.remove(&consumer).is_some() {
                let request = api::consumer_info(MESSAGES, &config.durable_name);
                self.ask(context, Purpose::AckFloor(consumer), request);
            }
        }
        FlowStep::Continue
    }

    /// Serves [`Task::DropIds`].
    fn drop_ids(&mut self, sequence: u64, context: &mut SessionContext) -> FlowStep {
        if self.stage != JobPhase::Loaded || self.record.is_some() || self.failure.is_some() {
            return FlowStep::Done;
        }
        self.stage = JobPhase::Prepared;
        self.ask(context, Purpose::Remove, api::delete_message(SESSIONS, sequence));
        FlowStep::Continue
    }

    // ---- sweeps ----

    /// Serves [`Task::Restore`].
    fn restore(&mut self, since: Option<DateTime>, context: &mut SessionContext) -> FlowStep {
        let Some(record) = self.record.take() else { return FlowStep::Done };
        if self.stage != JobPhase::Loaded {
            self.warn_of_lost(&record.id, context);
            return FlowStep::Done;
        }

        // The third field says whether the recreated consumer starts at `since`, and so receives
        // the session's backlog. That backlog may include messages that this session has already
        // acknowledged, so QoS 2 consumers must not receive it. Shared consumers do not receive it
        // either, because all members of a group must request the same configuration.
        let mut lost: Vec<(&ConsumerConfig, &'static str, bool)> = Vec::new();
        for (filter, qos) in &record.subs {
            let own = parts(filter).into_iter().filter_map(|(sid, _)| record.cons.get(&sid));
            lost.extend(own.map(|config| (config, MESSAGES, *qos < 2)));
        }
        lost.extend(record.pubrel.iter().map(|config| (config, RELEASES, true)));
        let shared = self.groups.rename(shared_consumers(&record, context.settings.consumers));
        // After a failed lookup, the next member that connects restores the shared consumers.
        if self.failure.is_none() {
            lost.extend(shared.iter().map(|config| (config, MESSAGES, false)));
        }

        lost.retain(|(config, ..)| config.mem_storage);
        for (config, stream, takes_backlog) in lost {
            let mut config = config.clone();
            if takes_backlog && since.is_some() {
                config.deliver_policy = DeliverPolicy::ByStartTime;
                config.opt_start_time = since;
            }
            self.verify(context, None, String::new(), config, stream);
        }
        self.record = Some(record);
        self.stage = JobPhase::Prepared;
        FlowStep::Continue
    }

    /// Serves [`Task::Adopt`]: continues as if the connection had ended on this server.
    fn adopt(&mut self, sequence: u64, context: &SessionContext) -> FlowStep {
        if self.sequence != sequence {
            return FlowStep::Done;
        }
        let Some(record) = self.record.as_mut() else { return FlowStep::Done };
        record.origin.clone_from(&context.settings.server);
        self.job.work = if record.clean {
            Task::End { has_consumers: true, has_staged: true }
        } else {
            Task::Rest { expiry: record.mqtt5.expiry }
        };
        FlowStep::Continue
    }

    /// Serves [`Task::Confirm`].
    fn confirm(&self, session: &mut Session, context: &mut SessionContext) -> FlowStep {
        if self.failure.is_none()
            && let Some(connection) = session.connection
        {
            if self.record.is_none() {
                let text = "Closing because the session record is gone".to_owned();
                context.effect(Effect::Expel(connection, Some(text)));
            } else if self.has_moved(context) && self.sequence > session.sequence {
                session.supersede(context);
            }
        }
        FlowStep::Done
    }

    // ---- the end of a session ----

    /// Serves a [`Takeover::Request`] of that server.
    fn yield_to(
        &mut self,
        server: String,
        resumes: bool,
        session: &mut Session,
        context: &mut SessionContext,
    ) -> FlowStep {
        match self.stage {
            JobPhase::Loaded if self.has_moved(context) => session.supersede(context),
            JobPhase::Loaded => {
                self.stage = JobPhase::Prepared;
                session.evicting = session.connection;
                return session
                    .connection
                    .map_or(FlowStep::Continue, |old| FlowStep::Evict(old, None));
            }
            JobPhase::Prepared => {
                session.settle_will(resumes, context);
                if self.apply_retained(session, context) {
                    self.save(context);
                }
                for stream in [MESSAGES, RETAINED] {
                    self.ask(context, Purpose::Barrier, api::stream_info(stream));
                }
                self.stage = JobPhase::Saved;
                return FlowStep::Continue;
            }
            _ => {}
        }

        context.effect(Effect::Takeover(server, self.hash, Takeover::Done));
        FlowStep::Done
    }

    fn end(&mut self, session: &mut Session, context: &mut SessionContext) -> FlowStep {
        session.sequence = 0;
        let has_ended = matches!(self.job.work, Task::End { .. }) && !self.has_moved(context);
        let Some(record) = self.record.take() else { return FlowStep::Done };
        if !has_ended && !record.mqtt5.is_expired(context.now) {
            return FlowStep::Done;
        }

        // Only the record names the consumers, so the record is deleted last, and remains for the
        // next sweep after a failure. A record that a client could still resume is deleted
        // immediately.
        if self.stage == JobPhase::Loaded {
            self.clear(&record, context);
            if record.clean || record.mqtt5.is_expired(context.now) {
                self.record = Some(record);
                self.stage = JobPhase::Prepared;
                return FlowStep::Continue;
            }
        } else if self.failure.is_some() {
            return FlowStep::Done;
        }
        let request = api::delete_message(SESSIONS, self.sequence);
        self.ask(context, Purpose::Remove, request);
        FlowStep::Continue
    }

    fn rest(
        &mut self,
        expiry: Option<u32>,
        session: &mut Session,
        context: &mut SessionContext,
    ) -> FlowStep {
        if self.has_moved(context) {
            session.supersede(context);
            return FlowStep::Done;
        }

        let ms = expiry.map(|seconds| u64::from(seconds) * 1000);
        match (self.stage, &mut self.record) {
            (JobPhase::Loaded, Some(record)) => {
                let at = ms.map(|ms| context.now.saturating_add(ms).div_ceil(1000));
                record.watched = false;
                let Mqtt5 { expiry: lasts, expires_at, has_will, .. } = &mut record.mqtt5;
                *has_will = session.will.is_some();
                *lasts = expiry;
                *expires_at = at.map(|at| i64::try_from(at).unwrap_or(i64::MAX));
                self.save(context);
                FlowStep::Continue
            }
            (JobPhase::Loaded, None) => FlowStep::Done,
            _ => {
                session.sequence = self.sequence;
                // Add one second, because the record stores whole seconds.
                ms.map_or(FlowStep::Done, |ms| FlowStep::ExpiresIn(ms + 1000))
            }
        }
    }
}
