//! Tests of the stream as a whole, on stores in memory and on simulated disks.

mod direct_get;
mod durable;
mod publish;
mod reach;
mod removal;
mod retention;
mod rollup;
mod schedules;
mod tracing;
mod update;
use super::*;
use jetstream_api::config::StorageType;
use jetstream_api::error::ApiError;
use jetstream_api::stream::config::{ConfigContext, check_update, validate};
use jetstream_store::filter::SubjectFilter;
use jetstream_store::memory::MemoryStore;
use jetstream_store::message::StoredMessage;
use jetstream_store::{PurgeRequest, RandomSource};
use std::time::Duration;

/// The moment at which tests start.
pub(super) const START: Now = Now::from_seconds(1_700_000_000);

pub(super) fn sequence(number: u64) -> StreamSequence {
    StreamSequence::new(number)
}

pub(super) fn config(subjects: &[&str]) -> StreamConfig {
    StreamConfig {
        name: "S".to_owned(),
        subjects: subjects.iter().map(|subject| (*subject).to_owned()).collect(),
        storage: StorageType::Memory,
        ..StreamConfig::default()
    }
}

/// A header block of these fields.
pub(super) fn header(fields: &[(&str, &str)]) -> Bytes {
    if fields.is_empty() {
        return Bytes::new();
    }
    let mut block = "NATS/1.0\r\n".to_owned();
    for (name, value) in fields {
        block.push_str(&format!("{name}: {value}\r\n"));
    }
    block.push_str("\r\n");
    block.into()
}

/// Whole operations, which a shard carries out in steps so that it never waits for the store.
impl Stream {
    /// Handles a message published on one of the stream's subjects, waiting for the disk if
    /// necessary.
    pub(crate) fn publish(&mut self, message: InboundMessage, now: Now) -> PublishOutcome {
        let mut published = self.start_publish(message, now);
        while self.awaited().is_some() || self.has_more() {
            published = self.next_step(now).unwrap_or(published);
        }
        published
    }

    /// Stores a message that has passed [`check`](Stream::check), replies to its publisher, and
    /// carries out the actions that its header requests.
    pub(crate) fn apply(
        &mut self,
        proposal: &Proposal,
        place: StorePosition,
        now: Now,
    ) -> PublishOutcome {
        let fields = PublishHeaders::parse(&proposal.header);
        let published = self.apply_as(proposal, place, BatchMember::of(&fields), now);
        self.settle(now);
        published
    }

    /// Deletes one message for a client. With `erase`, its bytes are overwritten with random data.
    pub(crate) fn delete_message(
        &mut self,
        sequence: StreamSequence,
        erase: Option<&mut dyn RandomSource>,
        now: Now,
    ) -> Result<(), ApiError> {
        self.check_delete()?;
        let removed = match erase {
            Some(random) => self.store.with(|store| store.erase(sequence, random)),
            None => self.store.with(|store| store.remove(sequence)),
        };
        self.end_delete(sequence, removed, now)
    }

    /// Removes one message; false when there was none.
    pub(crate) fn remove(&mut self, sequence: StreamSequence, now: Now) -> StoreResult<bool> {
        let removed = self.store.with(|store| store.remove(sequence));
        self.settle(now);
        removed
    }

    /// Purges for a client; returns how many messages that removed.
    pub(crate) fn purge(&mut self, request: PurgeRequest, now: Now) -> Result<u64, ApiError> {
        self.check_purge(&request)?;
        let purged = self.store.with(|store| PurgedStore::of(store, &request));
        self.end_purge(request, purged, now)
    }

    /// How many message ids are remembered.
    pub(crate) fn message_ids(&self) -> usize {
        self.ids.recent().len()
    }

    /// How many atomic and fast batches are open.
    pub(crate) fn open_batches(&self) -> (usize, usize) {
        (self.atomic.len(), self.fast.len())
    }

    /// Gives the store a configuration, then the stream.
    pub(crate) fn update_config(&mut self, config: StreamConfig, now: Now) -> StoreResult<()> {
        let updated = self.store.with(|store| store.update_config(config.clone(), now));
        self.adopt_config(config, now);
        updated
    }
}

/// A stream with a clock and a store that is always durable. It records all the stream's output.
pub(super) struct Bench {
    pub(super) stream: Stream,
    pub(super) now: Now,
}

impl Bench {
    pub(super) fn new(config: StreamConfig) -> Self {
        Self::with(config, StreamContext::default())
    }

    pub(super) fn with(requested: StreamConfig, context: StreamContext) -> Self {
        let config = validate(&requested, &ConfigContext::default()).expect("valid");
        let store = Box::new(MemoryStore::new(config.clone()).expect("memory storage"));
        let mut stream = Stream::new(config, START.wall, store, context);
        stream.start(START);
        Bench { stream, now: START }
    }

    /// The replies and other effects since the last time.
    pub(super) fn effects(&mut self) -> Vec<StreamEffect> {
        let last = self.stream.last_sequence();
        self.stream.committed(last);
        std::iter::from_fn(|| self.stream.poll_effect()).collect()
    }

    pub(super) fn sent(&mut self) -> Vec<OutboundMessage> {
        let effects = self.effects().into_iter();
        effects
            .filter_map(|effect| match effect {
                StreamEffect::Send(message) => Some(message),
                _ => None,
            })
            .collect()
    }

    /// Publishes with a reply subject, and returns the outcome and the messages that were sent.
    pub(super) fn publish_all(
        &mut self,
        subject: &str,
        fields: &[(&str, &str)],
        payload: &str,
        reply: &str,
    ) -> (PublishOutcome, Vec<OutboundMessage>) {
        let message = InboundMessage {
            subject: Bytes::copy_from_slice(subject.as_bytes()),
            reply: Bytes::copy_from_slice(reply.as_bytes()),
            header: header(fields),
            payload: Bytes::copy_from_slice(payload.as_bytes()),
            from: Origin::Client,
        };
        let published = self.stream.publish(message, self.now);
        (published, self.sent())
    }

    /// Publishes, and returns the text of the only reply, or an empty text if there is none.
    pub(super) fn ack(&mut self, subject: &str, fields: &[(&str, &str)], payload: &str) -> String {
        let (_, sent) = self.publish_all(subject, fields, payload, "reply");
        let mut responses = sent.into_iter().filter(|message| message.subject == "reply");
        let response = responses.next().map(|message| message.payload).unwrap_or_default();
        assert_eq!(responses.next(), None, "one answer");
        String::from_utf8(response.to_vec()).expect("text")
    }

    /// Publishes a message that must be stored.
    pub(super) fn put_with(
        &mut self,
        subject: &str,
        fields: &[(&str, &str)],
        payload: &str,
    ) -> u64 {
        match self.publish_all(subject, fields, payload, "").0 {
            PublishOutcome::Stored(sequence) => sequence.get(),
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn put(&mut self, subject: &str) -> u64 {
        self.put_with(subject, &[], "")
    }

    /// Publishes a message that must be refused.
    pub(super) fn error(
        &mut self,
        subject: &str,
        fields: &[(&str, &str)],
        payload: &str,
    ) -> ApiError {
        let before = self.stream.state();
        let (published, sent) = self.publish_all(subject, fields, payload, "reply");
        let PublishOutcome::Refused(error) = published else { panic!("{published:?}") };
        let json = jetstream_api::gojson::to_vec(&error).expect("plain value");
        let json = String::from_utf8(json).expect("text");
        let expected = format!(r#"{{"error":{json},"stream":"S","seq":0}}"#);
        assert_eq!(sent.len(), 1);
        assert_eq!(sent[0].payload, expected);
        assert_eq!(self.stream.state(), before, "nothing is stored");
        error
    }

    pub(super) fn code(&mut self, subject: &str, fields: &[(&str, &str)]) -> u16 {
        self.error(subject, fields, "").err_code
    }

    pub(super) fn load(&mut self, number: u64) -> StoredMessage {
        self.stream
            .store()
            .with(|store| store.load(sequence(number)))
            .expect("readable")
            .expect("stored")
    }

    pub(super) fn header_of(&mut self, number: u64) -> String {
        String::from_utf8(self.load(number).header().to_vec()).expect("text")
    }

    pub(super) fn payload_of(&mut self, number: u64) -> String {
        String::from_utf8(self.load(number).payload().to_vec()).expect("text")
    }

    /// Returns the sequences of the stored messages.
    pub(super) fn held(&mut self) -> Vec<u64> {
        let state = self.stream.store().with(|store| store.state());
        (state.first_seq.get().max(1)..=state.last_seq.get())
            .filter(|number| !state.deleted.contains(number))
            .collect()
    }

    /// Advances the clock, and runs each timer at its deadline.
    pub(super) fn wait(&mut self, time: Duration) {
        let end = self.now.steady.saturating_add(time);
        while let Some(deadline) =
            self.stream.next_deadline(self.now).filter(|deadline| *deadline <= end)
        {
            self.now = self.now.advanced_to(deadline);
            self.stream.tick(self.now);
            assert!(
                self.stream.next_deadline(self.now).is_none_or(|next| next > self.now.steady),
                "what is due is done"
            );
        }
        self.now = self.now.advanced_to(end);
    }

    pub(super) fn update(&mut self, config: StreamConfig) -> Result<(), ApiError> {
        let new = check_update(self.stream.config(), &config, &ConfigContext::default())?;
        self.stream.update_config(new, self.now).expect("open");
        Ok(())
    }

    pub(super) fn interested_in(&mut self, filters: &[&str]) {
        let filters = filters.iter().map(|filter| filter.as_bytes());
        let consumers = filters.len() as u64;
        self.stream.set_interest(filters, consumers);
    }
}

pub(super) fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub(super) fn filter(subject: &str) -> SubjectFilter {
    SubjectFilter::new(subject)
}

/// Makes erased messages predictable.
struct Zeros;

impl jetstream_store::RandomSource for Zeros {
    fn fill(&mut self, buffer: &mut [u8]) {
        buffer.fill(0);
    }
}
