//! Creating, updating and deleting consumers, and handling clients' messages to them.

use crate::api::error::{ApiError, ErrorKind};
use crate::api::requests::{ConsumerAction, CreateConsumerRequest};
use crate::config::{ConsumerConfig, RetentionPolicy};
use crate::consumer::config::{ConsumerLimits, admission};
use crate::consumer::index::filters as filters_of;
use crate::consumer::store::ConsumerStore;
use crate::consumer::store::files::ConsumerDirectory;
use crate::consumer::subjects::{ack_subscription, acked_consumer_v2, next_subscription};
use crate::consumer::{
    AlwaysInterested, Consumer, ConsumerContext, NewConsumer, ReplyInterest, Turn,
};
use crate::disk::remove_dir_if_exists;
use crate::headers;
use crate::shard::catalog::validate::{complete_consumer, is_wanted_as_it_is};
use crate::shard::commit::pending_replies::{PendingReply, SyncTarget};
use crate::shard::effects::Listeners;
use crate::shard::recovery::files::{Files, has_files, open_consumer};
use crate::shard::scheduler::store_jobs::Cost;
use crate::shard::scheduler::store_queue::Phase;
use crate::shard::timers::Asset;
use crate::shard::{
    ConsumerEntry, ConsumerId, Delivery, Handover, Host, Incoming, Level, Shard, StreamEntry,
    StreamId, Target, Watcher,
};
use crate::store::Store;
use crate::store::error::{StoreError, StoreResult};
use crate::stream::Stream;
use crate::types::StreamSequence;
use crate::util::time::{DateTime, Timestamp};
use crate::util::work_counter;
use std::sync::Arc;

/// The cost of adding or removing a consumer with its subscriptions, in subject comparisons.
const STEPS_OF_A_CONSUMER: usize = 2_000;

/// The prefix of the deliver subjects of consumers that MQTT sessions create.
const MQTT_DELIVERY_PREFIX: &str = "$MQTT.";

/// Ends the subscriptions of a consumer.
pub(crate) fn unsubscribe(id: ConsumerId, account: &str, out: &mut dyn Host) {
    for target in
        [Target::Ack(id), Target::FlowControl(id), Target::Next(id), Target::DeadLetter(id)]
    {
        out.unsubscribe_all(target);
    }
    out.watch(account, None, Watcher::Consumer(id));
}

/// What a valid request for a consumer comes to, with its complete configuration.
pub(crate) enum ConsumerPlan {
    Create(ConsumerConfig),
    Update(ConsumerId, ConsumerConfig),
}

/// The parts of a consumer other than its store.
pub(crate) struct Found {
    name: String,
    created: DateTime,
    context: Arc<ConsumerContext>,
    seed: u64,
    visible: StreamSequence,
    pub recovering: bool,
    /// Whether another server delivers.
    pub asleep: bool,
    stream_is_replicated: bool,
    now: Timestamp,
}

impl Found {
    /// Creates the consumer.
    pub fn start(
        self,
        messages: &mut dyn Store,
        store: ConsumerStore,
        interest: &dyn ReplyInterest,
    ) -> StoreResult<Consumer> {
        let Found { name, created, context, seed, visible, recovering, asleep, now, .. } = self;
        let mut turn = Turn { store: messages, interest, visible, now };
        // The interest watch reports later whether the consumer is active.
        let active = false;
        let new = NewConsumer {
            name,
            created,
            store,
            context,
            seed,
            active,
            recovering,
            asleep,
            stream_is_replicated: self.stream_is_replicated,
        };
        Consumer::new(&mut turn, new)
    }
}

impl StreamEntry {
    /// Tells the next consumer of a new retention policy, and the stream of that consumer's filters. Returns how many
    /// filters that were; `None` if all consumers know.
    pub(crate) fn notify_retention(&mut self) -> Option<usize> {
        let id = self.unaware.pop()?;
        let (retention, mut told) = (self.stream.config().retention, 1);
        let count = self.public_count() as u64;
        if let Some(entry) = self.consumers.get_mut(&id) {
            entry.consumer.follow_retention(retention);
            if retention == RetentionPolicy::Interest {
                for filter in filters_of(entry.consumer.config()) {
                    self.stream.record_interest(filter.as_bytes(), true, count);
                    told += 1;
                }
            }
        }
        if self.unaware.is_empty() {
            self.unaware = Vec::new();
            self.stream.complete_interest();
        }
        Some(told)
    }

    /// Records a consumer that was updated or recovered with deliveries in flight: these may not match its current
    /// filters.
    fn record_refiltered(&mut self, id: ConsumerId) {
        if self.consumers.get(&id).is_some_and(|entry| entry.consumer.holds_deliveries()) {
            self.refiltered.insert(id);
        }
    }
}

/// The work that creates a consumer, with its files, on its stream's store.
pub(crate) trait CreateConsumer:
    FnOnce(&mut dyn Store) -> StoreResult<Consumer> + Send
{
}

impl<F: FnOnce(&mut dyn Store) -> StoreResult<Consumer> + Send> CreateConsumer for F {}

impl Shard {
    pub(crate) fn consumer_limits(&self, account: &str, replicas: i64) -> ConsumerLimits {
        let limits = self
            .accounts
            .get(account)
            .and_then(|state| state.usage.tier(replicas).map(|tier| tier.limits));
        ConsumerLimits {
            server_max_ack_pending: self.settings.max_ack_pending,
            server_max_request_batch: self.settings.max_request_batch,
            server_max_consumers: self.usage.max_consumers(),
            account_max_ack_pending: limits.map_or(0, |l| l.max_ack_pending),
            account_max_consumers: limits.map_or(0, |l| l.max_consumers),
        }
    }

    /// Completes a client's request for a consumer, and checks it against the stream and its limits.
    pub(crate) fn plan_requested_consumer(
        &mut self,
        stream_id: StreamId,
        requested: &CreateConsumerRequest,
    ) -> Result<ConsumerPlan, ApiError> {
        let name = admission::generated_name(self.random.next());
        let entry = self.streams.get(&stream_id).ok_or(ErrorKind::StreamNotFound)?;
        let (stream, mut config) = (entry.stream.config(), requested.config.clone());
        let limits = self.consumer_limits(&entry.account, stream.num_replicas);
        let known = entry.consumer_ids.get(config.given_name()).copied();
        let known = known.filter(|_| !config.given_name().is_empty());
        let current = known.and_then(|id| self.streams.consumer(id));
        let current = current.map(|current| current.consumer.config());
        complete_consumer(&mut config, current, stream, &limits, &name, requested.pedantic)?;
        if let Some(id) = known {
            return Ok(ConsumerPlan::Update(id, config));
        }
        if requested.action == ConsumerAction::Update {
            return Err(ErrorKind::ConsumerDoesNotExist.into());
        }
        admission::check_new(&config, stream, &limits, self.consumer_configs(stream_id))?;
        Ok(ConsumerPlan::Create(config))
    }

    /// Returns the name of a new consumer, and the work that creates it with its files, and its cost.
    pub(crate) fn consumer_creator(
        &mut self,
        stream_id: StreamId,
        mut config: ConsumerConfig,
        now: Timestamp,
    ) -> Option<(String, Cost, impl CreateConsumer + use<>)> {
        let mut name = config.given_name().to_owned();
        if name.is_empty() {
            name = admission::generated_name(self.random.next());
        }
        let created = now.to_date_time();
        if config.name.is_empty() && config.is_durable() {
            config.name.clone_from(&name);
        }
        let directory = self.consumer_directory(stream_id)?;
        let (storage, disk) = (self.stream(stream_id)?.config().storage, self.disk.clone());
        let found = self.new_consumer(stream_id, &name, created, now)?;
        let searches = Consumer::searches_at_start(&config);
        let cost = self.cost_on(stream_id, searches, has_files(storage, &config));
        Some((name, cost, move |store: &mut dyn Store| {
            // Remove the leftovers of an interrupted creation.
            let left = directory.path.join(&found.name);
            remove_dir_if_exists(disk.as_ref(), &left)
                .map_err(|error| StoreError::Io(error.to_string()))?;
            let own = open_consumer(&directory, storage, &found.name, created, config)?;
            found.start(store, own, &AlwaysInterested)
        }))
    }

    /// The consumers of a stream with their configurations, by name.
    pub(crate) fn consumer_configs(
        &self,
        stream: StreamId,
    ) -> impl Iterator<Item = (&str, &ConsumerConfig)> + Clone {
        let consumers = self.streams.get(&stream).into_iter().flat_map(|entry| &entry.consumer_ids);
        consumers.filter_map(|(name, id)| {
            Some((name.as_str(), self.streams.consumer(*id)?.consumer.config()))
        })
    }

    pub(crate) fn update_consumer(
        &mut self,
        id: ConsumerId,
        mut config: ConsumerConfig,
        action: ConsumerAction,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Result<(), ApiError> {
        let Some(entry) = self.streams.consumer(id) else {
            return Err(ErrorKind::ConsumerDoesNotExist.into());
        };
        let old = entry.consumer.config().clone();
        let stream_id = entry.stream;
        if is_wanted_as_it_is(&mut config, &old, action)? && action == ConsumerAction::Create {
            return Ok(());
        }
        let Some(stream) = self.streams.get(&stream_id) else {
            return Err(ErrorKind::StreamNotFound.into());
        };
        if stream.stream.config().retention == RetentionPolicy::WorkQueue {
            admission::check_partition(&config, self.consumer_configs(stream_id))?;
        }
        self.change_consumer(id, config, Consumer::update_config, now, out)
    }

    /// Changes a consumer by `apply`: [`Consumer::update_config`] for a request, [`Consumer::follow_config`] for a
    /// decision of the meta group.
    pub(crate) fn change_consumer(
        &mut self,
        id: ConsumerId,
        config: ConsumerConfig,
        apply: fn(&mut Consumer, &mut Turn<'_>, ConsumerConfig) -> Result<(), ApiError>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Result<(), ApiError> {
        let old = self.streams.consumer(id).map(|entry| entry.consumer.config().clone());
        let old = old.ok_or(ErrorKind::ConsumerDoesNotExist)?;
        let updated = self
            .with_consumer(id, now, out, |entry, turn| apply(&mut entry.consumer, turn, config));
        updated.unwrap_or(Ok(()))?;
        self.refresh_consumer(id, &old, now, out);
        Ok(())
    }

    /// Updates the filter index, stream interest and delivery watch after a consumer's configuration has changed.
    fn refresh_consumer(
        &mut self,
        id: ConsumerId,
        old: &ConsumerConfig,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let Some(entry) = self.streams.consumer(id) else { return };
        let config = entry.consumer.config().clone();
        let stream_id = entry.stream;
        if let Some(stream) = self.streams.get_mut(&stream_id) {
            stream.filters.remove(id, old);
            stream.filters.insert(id, &config);
            stream.record_refiltered(id);
        }
        self.record_interest(stream_id, old);
        self.record_interest(stream_id, &config);
        if self.streams.consumer(id).is_some_and(|entry| entry.consumer.is_asleep()) {
            // A follower does not request this itself, and this server may lead the stream.
            if !old.filters().eq(config.filters()) {
                self.release_from(stream_id, StreamSequence::ZERO, now, out);
            }
        } else if old.deliver_subject != config.deliver_subject
            || old.deliver_group != config.deliver_group
        {
            self.watch_delivery(id, now, out);
        }
    }

    /// Where the consumers of a stream keep their files.
    pub(crate) fn consumer_directory(
        &mut self,
        stream_id: StreamId,
    ) -> Option<Arc<ConsumerDirectory>> {
        let files = Files {
            disk: &self.disk,
            settings: &self.settings,
            secrets: &self.secrets,
            parallel_for: &self.parallel_for,
            is_serving: false,
        };
        let stream = self.streams.get_mut(&stream_id)?;
        let make = || files.consumer_directory(&stream.account, &stream.name);
        Some(stream.consumer_directory.get_or_insert_with(make).clone())
    }

    /// Collects the parts of a new consumer other than its store.
    pub(crate) fn new_consumer(
        &mut self,
        stream_id: StreamId,
        name: &str,
        created: DateTime,
        now: Timestamp,
    ) -> Option<Found> {
        let seed = self.random.next();
        let stream = self.streams.get(&stream_id)?;
        let context = self.accounts.get(&stream.account)?.context.clone();
        let visible = stream.stream.committed_sequence();
        let name = name.to_owned();
        let (recovering, asleep) = (false, false);
        let stream_is_replicated =
            stream.stream.is_replicated() || stream.stream.config().num_replicas > 1;
        Some(Found {
            name,
            created,
            context,
            seed,
            visible,
            recovering,
            asleep,
            stream_is_replicated,
            now,
        })
    }

    /// Opens the files of a stored consumer.
    pub(crate) fn open_stored(
        &mut self,
        stream_id: StreamId,
        name: &str,
        created: DateTime,
        config: ConsumerConfig,
    ) -> StoreResult<ConsumerStore> {
        let directory = self.consumer_directory(stream_id).ok_or(StoreError::Closed)?;
        let storage = self.stream(stream_id).ok_or(StoreError::Closed)?.config().storage;
        open_consumer(&directory, storage, name, created, config)
    }

    /// Recovers a stored consumer from its open store.
    pub(crate) fn restore_consumer(
        &mut self,
        stream_id: StreamId,
        name: &str,
        own: ConsumerStore,
        created: DateTime,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> StoreResult<()> {
        let found = self.new_consumer(stream_id, name, created, now).ok_or(StoreError::Closed)?;
        let stream = self.streams.get_mut(&stream_id).ok_or(StoreError::Closed)?;
        let interest = Listeners { out, account: &stream.account };
        let found = Found { recovering: true, ..found };
        let consumer = found.start(stream.stream.store(), own, &interest)?;
        let id = self.add_consumer(stream_id, consumer, now, out)?;
        if let Some(stream) = self.streams.get_mut(&stream_id) {
            stream.record_refiltered(id);
        }
        Ok(())
    }

    /// Registers a new or recovered consumer, and subscribes for it.
    pub(crate) fn add_consumer(
        &mut self,
        stream_id: StreamId,
        consumer: Consumer,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> StoreResult<ConsumerId> {
        self.add_consumer_as(stream_id, consumer, Handover::None, now, out)
    }

    /// Like [`Shard::add_consumer`], for one that may have to wait for the cluster.
    pub(crate) fn add_consumer_as(
        &mut self,
        stream_id: StreamId,
        consumer: Consumer,
        handover: Handover,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> StoreResult<ConsumerId> {
        let id = self.next_id(ConsumerId::new);
        work_counter::count(STEPS_OF_A_CONSUMER);
        let (is_asleep, config) = (consumer.is_asleep(), consumer.config().clone());
        let entry = ConsumerEntry {
            cluster: None,
            stream: stream_id,
            consumer,
            queued: false,
            responses: Default::default(),
            unannounced: false,
            handover,
            unsent: None,
        };
        self.streams.insert_consumer(id, entry).ok_or(StoreError::Closed)?;
        self.record_interest(stream_id, &config);
        if !is_asleep {
            self.subscribe_consumer(id, out);
            self.watch_delivery(id, now, out);
            self.pump_consumer(id, now, out);
        }
        Ok(id)
    }

    /// Subscribes to a consumer's acknowledgements, flow control and pull requests.
    pub(crate) fn subscribe_consumer(&mut self, id: ConsumerId, out: &mut dyn Host) {
        let Some(entry) = self.streams.consumer(id) else { return };
        let (stream_id, name) = (entry.stream, entry.consumer.name().to_owned());
        let config = entry.consumer.config().clone();
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        let Some(account) = self.accounts.get(&stream.account) else { return };
        let name = name.as_str();
        let from = stream_id.client();
        let (owner, stream_name) = (&stream.account, &stream.name);
        let mut subscribe =
            |subject: &str, target| out.subscribe(owner, from, subject, None, target);
        if config.takes_acks() {
            subscribe(&ack_subscription(stream_name, name), Target::Ack(id));
            if !std::mem::replace(&mut stream.takes_acks, true) {
                let subject = account.context.ack_subscription_v2(stream_name);
                subscribe(&subject, Target::StreamAck(stream_id));
            }
        }
        if config.flow_control {
            for subject in account.context.flow_control_subscriptions(stream_name, name) {
                subscribe(&subject, Target::FlowControl(id));
            }
        }
        // A pull request to a push consumer gets an error. Nobody pulls from the consumers of MQTT sessions, and
        // there may be one for every device, so they do without this subscription.
        if !config.deliver_subject.starts_with(MQTT_DELIVERY_PREFIX) {
            subscribe(&next_subscription(stream_name, name), Target::Next(id));
        }
    }

    /// Watches the interest in a push consumer's deliver subject.
    pub(crate) fn watch_delivery(&mut self, id: ConsumerId, now: Timestamp, out: &mut dyn Host) {
        let Some(entry) = self.streams.consumer(id) else { return };
        let Some(stream) = self.streams.get(&entry.stream) else { return };
        let config = entry.consumer.config();
        let subject = config.deliver_subject.as_str();
        let queue = (!config.deliver_group.is_empty()).then_some(&*config.deliver_group);
        let delivery = config.is_push().then_some(Delivery { subject, queue });
        let active = out.watch(&stream.account, delivery, Watcher::Consumer(id));
        if delivery.is_some() {
            self.interest_changed(Watcher::Consumer(id), active, now, out);
        }
    }

    /// The interest in the deliver subject of a consumer or a snapshot may have changed.
    pub fn interest_changed(
        &mut self,
        watcher: Watcher,
        active: bool,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let consumer = match watcher {
            Watcher::Consumer(id) => id,
            Watcher::Snapshot(id) => return self.snapshot_interest(id, active, now, out),
        };
        // A wildcard subscriber does not count as a receiver: its messages would be treated as delivered.
        self.with_consumer(consumer, now, out, |entry, turn| {
            entry.consumer.interest_changed(active, turn.now);
        });
    }

    /// Updates a stream's interest in the filters of one consumer that was added, changed or removed.
    pub(crate) fn record_interest(&mut self, stream_id: StreamId, config: &ConsumerConfig) {
        let Some(stream) = self.streams.get_mut(&stream_id) else { return };
        let count = stream.public_count() as u64;
        // Only interest streams use the filters.
        if stream.stream.config().retention != RetentionPolicy::Interest {
            return stream.stream.set_interest([], count);
        }
        for filter in filters_of(config) {
            let wanted = stream.filters.has_filter(filter);
            stream.stream.record_interest(filter.as_bytes(), wanted, count);
        }
    }

    /// Has [`Shard::pump_stream`] update a stream's consumers after its retention has changed.
    pub(crate) fn adopt_retention(&mut self, stream_id: StreamId) {
        if let Some(stream) = self.streams.get_mut(&stream_id) {
            stream.unaware = stream.consumer_ids.values().copied().collect();
            stream.stream.restart_interest(stream.unaware.is_empty());
        }
    }

    /// Deletes a consumer whose stream still exists.
    pub(crate) fn remove_consumer(&mut self, id: ConsumerId, now: Timestamp, out: &mut dyn Host) {
        let Some(entry) = self.streams.consumer_mut(id) else { return };
        let stream_id = entry.stream;
        // The messages that it still needed are above its ack floor, except those that it gave up on.
        let needed_from =
            entry.consumer.store().state().map_or(StreamSequence::default(), |state| {
                let floor = state.ack_floor.stream.next();
                state.redelivered.keys().next().map_or(floor, |given_up| floor.min(*given_up))
            });
        if let Err(error) = entry.consumer.delete(now) {
            let name = entry.consumer.name();
            out.log(Level::Warn, &format!("Could not remove consumer '{name}': {error}"));
        }
        // Carry out its last effects before removing it.
        self.pump_consumer(id, now, out);
        let Some(entry) = self.take_consumer(id, out) else { return };
        self.record_interest(stream_id, entry.consumer.config());
        self.release(entry.responses, None, out);
        let Some(stream) = self.streams.get(&stream_id) else { return };
        // A stream that is starting has consumers that are not open yet.
        let empty = stream.consumers.is_empty() && stream.phase() == Phase::Running;
        let retention = stream.stream.config().retention;
        if retention == RetentionPolicy::Interest {
            if empty && !self.stream(stream_id).is_some_and(Stream::is_replicated) {
                if let Some(stream) = self.streams.get_mut(&stream_id)
                    && let Err(error) = stream.stream.purge_all(now)
                {
                    let text = format!("Could not purge stream {}: {error}", stream.label());
                    out.log(Level::Warn, &text);
                }
                self.mark_dirty(stream_id);
                self.pump_stream(stream_id, now, out);
            } else {
                self.release_from(stream_id, needed_from, now, out);
            }
        }
    }

    /// Takes a consumer out of the engine, and ends its subscriptions.
    pub(crate) fn take_consumer(
        &mut self,
        id: ConsumerId,
        out: &mut dyn Host,
    ) -> Option<Box<ConsumerEntry>> {
        let entry = self.streams.remove_consumer(id)?;
        work_counter::count(STEPS_OF_A_CONSUMER);
        self.schedule.forget(Asset::Consumer(id));
        let stream = self.streams.get_mut(&entry.stream)?;
        unsubscribe(id, &stream.account, out);
        if stream.consumers.is_empty() && std::mem::take(&mut stream.takes_acks) {
            out.unsubscribe_all(Target::StreamAck(entry.stream));
        }
        Some(entry)
    }

    // ---- what clients send ----

    pub(crate) fn ack(
        &mut self,
        id: ConsumerId,
        message: &Incoming,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        self.with_consumer(id, now, out, |entry, turn| {
            entry.consumer.ack(turn, &message.subject, &message.reply, &message.payload);
        });
    }

    /// An acknowledgement for one of a stream's consumers, which its subject names.
    pub(crate) fn ack_by_name(
        &mut self,
        stream: StreamId,
        message: &Incoming,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let found = self.streams.get(&stream).and_then(|entry| {
            let id = entry.consumer_ids.get(acked_consumer_v2(&message.subject)?)?;
            self.streams.consumer(*id)?.consumer.config().takes_acks().then_some(*id)
        });
        if let Some(id) = found {
            self.ack(id, message, now, out);
        }
    }

    pub(crate) fn pull(
        &mut self,
        id: ConsumerId,
        message: &Incoming,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        self.with_consumer(id, now, out, |entry, turn| {
            let Incoming { reply, header, payload, .. } = message;
            entry.consumer.pull(turn, reply, header, payload);
            if let Some(unsent) = &mut entry.unsent {
                unsent.has_new_requests = true;
            }
        });
    }

    pub(crate) fn flow_control(
        &mut self,
        id: ConsumerId,
        message: &Incoming,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        self.with_consumer(id, now, out, |entry, turn| {
            entry.consumer.flow_control_reply(turn, &message.subject, &message.header);
        });
    }

    pub(crate) fn reset_consumer(
        &mut self,
        id: ConsumerId,
        message: &Incoming,
        account: &str,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let response = self.with_consumer(id, now, out, |entry, turn| {
            entry.consumer.reply_to_reset(turn, &message.header, &message.payload)
        });
        if let Some((json, is_done)) = response.filter(|_| !message.reply.is_empty()) {
            let mut header = Vec::new();
            let asks = headers::value(&message.header, headers::STREAM_IDENTITY).is_some();
            let stream = self.streams.consumer(id).and_then(|c| self.streams.get(&c.stream));
            if let Some(entry) = stream.filter(|_| asks && is_done) {
                let identity = entry.stream.identity();
                headers::append(&mut header, headers::STREAM_IDENTITY, &identity);
            }
            let response = PendingReply::to_reset(
                self.settings.replies_in(account),
                message.reply.clone(),
                json,
            );
            let response = response.with_header(header);
            match self.streams.consumer_mut(id).and_then(|entry| entry.unsent.as_mut()) {
                Some(unsent) => unsent.reply_when_committed(response, out),
                None => self.hold(SyncTarget::Consumer(id), response, out),
            }
        }
    }
}
