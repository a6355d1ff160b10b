//! Creating, updating and deleting consumers, and handling clients' messages to them.

use crate::api::error::{ApiError, ErrorKind};
use crate::api::requests::{ConsumerAction, CreateConsumerRequest};
use crate::config::{ConsumerConfig, RetentionPolicy};
use crate::consumer::config::admission;
use crate::consumer::index::filters as filters_of;
use crate::consumer::store::ConsumerStore;
use crate::consumer::store::files::ConsumerDirectory;
use crate::consumer::subjects::{ack_subscription, next_subscription};
use crate::consumer::{
    AlwaysInterested, Consumer, ConsumerContext, NewConsumer, ReplyInterest, Turn,
};
use crate::disk::remove_dir_if_exists;
use crate::headers;
use crate::shard::catalog::validate::{complete_consumer, is_wanted_as_it_is};
use crate::shard::commit::pending_replies::{PendingReply, SyncTarget};
use crate::shard::effects::Listeners;
use crate::shard::recovery::files::{has_files, open_consumer};
use crate::shard::scheduler::store_jobs::Cost;
use crate::shard::scheduler::store_queue::Phase;
use crate::shard::timers::Asset;
use crate::shard::{
    ConsumerEntry, ConsumerId, Delivery, Handover, Host, Incoming, Level, ShardContext,
    StreamEntry, Target, Watcher,
};
use crate::store::Store;
use crate::store::error::{StoreError, StoreResult};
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
    /// Completes a client's request for a consumer, and checks it against the stream and its limits.
    pub(crate) fn plan_requested_consumer(
        &mut self,
        requested: &CreateConsumerRequest,
        cx: &mut ShardContext<'_>,
    ) -> Result<ConsumerPlan, ApiError> {
        let name = admission::generated_name(cx.random.next());
        let (stream, mut config) = (self.stream.config(), requested.config.clone());
        let limits = cx.accounts.consumer_limits(&self.account, stream.num_replicas);
        let known = self.consumers.id_of(config.given_name());
        let known = known.filter(|_| !config.given_name().is_empty());
        let current = known.and_then(|id| self.consumers.get(id));
        let current = current.map(|current| current.consumer.config());
        complete_consumer(&mut config, current, stream, &limits, &name, requested.pedantic)?;
        if let Some(id) = known {
            return Ok(ConsumerPlan::Update(id, config));
        }
        if requested.action == ConsumerAction::Update {
            return Err(ErrorKind::ConsumerDoesNotExist.into());
        }
        admission::check_new(&config, stream, &limits, self.consumers.configs())?;
        Ok(ConsumerPlan::Create(config))
    }

    /// Returns the name of a new consumer, and the work that creates it with its files, and its cost.
    pub(crate) fn consumer_creator(
        &mut self,
        mut config: ConsumerConfig,
        cx: &mut ShardContext<'_>,
    ) -> Option<(String, Cost, impl CreateConsumer + use<>)> {
        let mut name = config.given_name().to_owned();
        if name.is_empty() {
            name = admission::generated_name(cx.random.next());
        }
        let created = cx.now.to_date_time();
        if config.name.is_empty() && config.is_durable() {
            config.name.clone_from(&name);
        }
        let directory = self.consumer_directory(cx);
        let (storage, disk) = (self.stream.config().storage, cx.files.disk().clone());
        let found = self.new_consumer(&name, created, cx)?;
        let searches = Consumer::searches_at_start(&config);
        let cost = self.cost_on(searches, has_files(storage, &config));
        Some((name, cost, move |store: &mut dyn Store| {
            // Remove the leftovers of an interrupted creation.
            let left = directory.path.join(&found.name);
            remove_dir_if_exists(disk.as_ref(), &left)
                .map_err(|error| StoreError::Io(error.to_string()))?;
            let own = open_consumer(&directory, storage, &found.name, created, config)?;
            found.start(store, own, &AlwaysInterested)
        }))
    }

    pub(crate) fn update_consumer(
        &mut self,
        id: ConsumerId,
        mut config: ConsumerConfig,
        action: ConsumerAction,
        cx: &mut ShardContext<'_>,
    ) -> Result<(), ApiError> {
        let Some(entry) = self.consumers.get(id) else {
            return Err(ErrorKind::ConsumerDoesNotExist.into());
        };
        let old = entry.consumer.config().clone();
        if is_wanted_as_it_is(&mut config, &old, action)? && action == ConsumerAction::Create {
            return Ok(());
        }
        if self.stream.config().retention == RetentionPolicy::WorkQueue {
            admission::check_partition(&config, self.consumers.configs())?;
        }
        self.change_consumer(id, config, Consumer::update_config, cx)
    }

    /// Changes a consumer by `apply`: [`Consumer::update_config`] for a request, [`Consumer::follow_config`] for a
    /// decision of the meta group.
    pub(crate) fn change_consumer(
        &mut self,
        id: ConsumerId,
        config: ConsumerConfig,
        apply: fn(&mut Consumer, &mut Turn<'_>, ConsumerConfig) -> Result<(), ApiError>,
        cx: &mut ShardContext<'_>,
    ) -> Result<(), ApiError> {
        let old = self.consumers.get(id).map(|entry| entry.consumer.config().clone());
        let old = old.ok_or(ErrorKind::ConsumerDoesNotExist)?;
        let updated =
            self.with_consumer(id, cx, |entry, turn| apply(&mut entry.consumer, turn, config));
        updated.unwrap_or(Ok(()))?;
        self.refresh_consumer(id, &old, cx);
        Ok(())
    }

    /// Updates the filter index, stream interest and delivery watch after a consumer's configuration has changed.
    fn refresh_consumer(
        &mut self,
        id: ConsumerId,
        old: &ConsumerConfig,
        cx: &mut ShardContext<'_>,
    ) {
        let Some(entry) = self.consumers.get(id) else { return };
        let config = entry.consumer.config().clone();
        self.consumers.reindex(id, old);
        self.record_interest(old);
        self.record_interest(&config);
        if self.consumers.get(id).is_some_and(|entry| entry.consumer.is_asleep()) {
            // A follower does not request this itself, and this server may lead the stream.
            if !old.filters().eq(config.filters()) {
                self.release_from(StreamSequence::ZERO, cx);
            }
        } else if old.deliver_subject != config.deliver_subject
            || old.deliver_group != config.deliver_group
        {
            self.watch_delivery(id, cx);
        }
    }

    /// Where the consumers of a stream keep their files.
    pub(crate) fn consumer_directory(&mut self, cx: &ShardContext<'_>) -> Arc<ConsumerDirectory> {
        let make = || cx.files.consumer_directory(&self.account, &self.name);
        self.consumer_directory.get_or_insert_with(make).clone()
    }

    /// Collects the parts of a new consumer other than its store.
    pub(crate) fn new_consumer(
        &mut self,
        name: &str,
        created: DateTime,
        cx: &mut ShardContext<'_>,
    ) -> Option<Found> {
        let seed = cx.random.next();
        let context = cx.accounts.get(&self.account)?.context.clone();
        let visible = self.stream.committed_sequence();
        let name = name.to_owned();
        let (recovering, asleep) = (false, false);
        let stream_is_replicated =
            self.stream.is_replicated() || self.stream.config().num_replicas > 1;
        Some(Found {
            name,
            created,
            context,
            seed,
            visible,
            recovering,
            asleep,
            stream_is_replicated,
            now: cx.now,
        })
    }

    /// Recovers a stored consumer from its open store.
    pub(crate) fn restore_consumer(
        &mut self,
        name: &str,
        own: ConsumerStore,
        created: DateTime,
        cx: &mut ShardContext<'_>,
    ) -> StoreResult<()> {
        let found = self.new_consumer(name, created, cx).ok_or(StoreError::Closed)?;
        let interest = Listeners { out: cx.out, account: &self.account };
        let found = Found { recovering: true, ..found };
        let consumer = found.start(self.stream.store(), own, &interest)?;
        let id = self.add_consumer(consumer, Handover::None, cx);
        self.consumers.record_refiltered(id);
        Ok(())
    }

    /// Registers a new or recovered consumer, and subscribes for it.
    pub(crate) fn add_consumer(
        &mut self,
        consumer: Consumer,
        handover: Handover,
        cx: &mut ShardContext<'_>,
    ) -> ConsumerId {
        let id = cx.ids.next(ConsumerId::new);
        work_counter::count(STEPS_OF_A_CONSUMER);
        let (is_asleep, config) = (consumer.is_asleep(), consumer.config().clone());
        self.consumers.insert(ConsumerEntry::new(id, consumer, handover));
        cx.parents.insert(id, self.id);
        self.record_interest(&config);
        if !is_asleep {
            self.subscribe_consumer(id, cx);
            self.watch_delivery(id, cx);
            self.pump_consumer(id, cx);
        }
        id
    }

    /// Subscribes to a consumer's acknowledgements, flow control and pull requests.
    pub(crate) fn subscribe_consumer(&mut self, id: ConsumerId, cx: &mut ShardContext<'_>) {
        let Some(entry) = self.consumers.get(id) else { return };
        let (name, config) = (entry.consumer.name(), entry.consumer.config());
        let Some(account) = cx.accounts.get(&self.account) else { return };
        let from = self.id.client();
        let (owner, stream_name) = (&self.account, &self.name);
        let mut subscribe =
            |subject: &str, target| cx.out.subscribe(owner, from, subject, None, target);
        if config.takes_acks() {
            subscribe(&ack_subscription(stream_name, name), Target::Ack(id));
            if !std::mem::replace(&mut self.takes_acks, true) {
                let subject = account.context.ack_subscription_v2(stream_name);
                subscribe(&subject, Target::StreamAck(self.id));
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
    pub(crate) fn watch_delivery(&mut self, id: ConsumerId, cx: &mut ShardContext<'_>) {
        let Some(entry) = self.consumers.get(id) else { return };
        let config = entry.consumer.config();
        let subject = config.deliver_subject.as_str();
        let queue = (!config.deliver_group.is_empty()).then_some(&*config.deliver_group);
        let delivery = config.is_push().then_some(Delivery { subject, queue });
        let active = cx.out.watch(&self.account, delivery, Watcher::Consumer(id));
        if delivery.is_some() {
            self.interest_changed(id, active, cx);
        }
    }

    /// The interest in a consumer's deliver subject may have changed. A wildcard subscriber does not
    /// count: its messages would be treated as delivered.
    pub(crate) fn interest_changed(
        &mut self,
        id: ConsumerId,
        active: bool,
        cx: &mut ShardContext<'_>,
    ) {
        self.with_consumer(id, cx, |it, turn| it.consumer.interest_changed(active, turn.now));
    }

    /// Updates a stream's interest in the filters of one consumer that was added, changed or removed.
    pub(crate) fn record_interest(&mut self, config: &ConsumerConfig) {
        let count = self.consumers.public_count() as u64;
        // Only interest streams use the filters.
        if self.stream.config().retention != RetentionPolicy::Interest {
            return self.stream.set_interest([], count);
        }
        for filter in filters_of(config) {
            let wanted = self.consumers.has_filter(filter);
            self.stream.record_interest(filter.as_bytes(), wanted, count);
        }
    }

    /// Deletes a consumer whose stream still exists.
    pub(crate) fn remove_consumer(&mut self, id: ConsumerId, cx: &mut ShardContext<'_>) {
        let Some(entry) = self.consumers.get_mut(id) else { return };
        // The messages that it still needed are above its ack floor, except those that it gave up on.
        let needed_from =
            entry.consumer.store().state().map_or(StreamSequence::default(), |state| {
                let floor = state.ack_floor.stream.next();
                state.redelivered.keys().next().map_or(floor, |given_up| floor.min(*given_up))
            });
        if let Err(error) = entry.consumer.delete(cx.now) {
            let name = entry.consumer.name();
            cx.out.log(Level::Warn, &format!("Could not remove consumer '{name}': {error}"));
        }
        // Carry out its last effects before removing it.
        self.pump_consumer(id, cx);
        let Some(entry) = self.take_consumer(id, cx) else { return };
        self.record_interest(entry.consumer.config());
        self.release(entry.responses, None, cx);
        // A stream that is starting has consumers that are not open yet.
        let empty = self.consumers.is_empty() && self.phase() == Phase::Running;
        let retention = self.stream.config().retention;
        if retention == RetentionPolicy::Interest {
            if empty && !self.stream.is_replicated() {
                if let Err(error) = self.stream.purge_all(cx.now) {
                    let text = format!("Could not purge stream {}: {error}", self.label());
                    cx.out.log(Level::Warn, &text);
                }
                self.mark_dirty(cx);
                self.pump_stream(cx);
            } else {
                self.release_from(needed_from, cx);
            }
        }
    }

    /// Takes a consumer out of the engine, and ends its subscriptions.
    pub(crate) fn take_consumer(
        &mut self,
        id: ConsumerId,
        cx: &mut ShardContext<'_>,
    ) -> Option<Box<ConsumerEntry>> {
        let entry = self.consumers.remove(id)?;
        cx.parents.remove(&id);
        work_counter::count(STEPS_OF_A_CONSUMER);
        cx.schedule.forget(Asset::Consumer(id));
        unsubscribe(id, &self.account, cx.out);
        if self.consumers.is_empty() && std::mem::take(&mut self.takes_acks) {
            cx.out.unsubscribe_all(Target::StreamAck(self.id));
        }
        Some(entry)
    }

    pub(crate) fn reset_consumer(
        &mut self,
        id: ConsumerId,
        message: &Incoming,
        cx: &mut ShardContext<'_>,
    ) {
        let response = self.with_consumer(id, cx, |entry, turn| {
            entry.consumer.reply_to_reset(turn, &message.header, &message.payload)
        });
        if let Some((json, is_done)) = response.filter(|_| !message.reply.is_empty()) {
            let mut header = Vec::new();
            let asks = headers::value(&message.header, headers::STREAM_IDENTITY).is_some();
            if asks && is_done {
                let identity = self.stream.identity();
                headers::append(&mut header, headers::STREAM_IDENTITY, &identity);
            }
            let response = PendingReply::to_reset(
                cx.settings.replies_in(&self.account),
                message.reply.clone(),
                json,
            );
            let response = response.with_header(header);
            match self.consumers.get_mut(id).and_then(|entry| entry.unsent.as_mut()) {
                Some(unsent) => unsent.reply_when_committed(response, cx.out),
                None => self.hold(SyncTarget::Consumer(id), response, cx),
            }
        }
    }
}

/// The work that creates a consumer, with its files, on its stream's store.
pub(crate) trait CreateConsumer:
    FnOnce(&mut dyn Store) -> StoreResult<Consumer> + Send
{
}

impl<F: FnOnce(&mut dyn Store) -> StoreResult<Consumer> + Send> CreateConsumer for F {}
