//! Message tracing: reports the path of a message, and publishes the report on the subject that a
//! header of the message names.
//!
//! [`trigger`] reads the headers; a [`Tracer`] accompanies the message through the delivery path
//! and records what happens to it; [`events`] defines the report. An untraced message costs one
//! scan of its header names, and a message without headers has no overhead.

pub(crate) mod events;
pub(crate) mod jetstream;
pub mod trigger;

use crate::account::Account;
use crate::delivery::{Kind, Origin};
use crate::events::ServerInfo;
use crate::internal::{OutgoingMessage, Publisher};
use crate::latency::sampling::header_bytes;
use crate::peers::ClientShared;
use crate::peers::Link;
use crate::server::ServerCore;
use crate::shares::plain_name;
use crate::subscription::Subscription;
use ::sublist::{Matches, Subscription as _};
use events::{Detail, Event, ServerTrace, TracedRequest};
use jetstream::{Storage, StorageTrace};
use jetstream_api::admission::Cause;
use nats_base::config::text::quote;
use nats_base::encoding::Encoding;
use parser::compat::json_write;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use trigger::Headers;

/// The header that names the subject for a message's traces.
pub const DESTINATION: &str = "Nats-Trace-Dest";
/// The header that records a message's path from server to server.
pub(crate) const HOP: &str = "Nats-Trace-Hop";
/// The value of the destination header that stops further tracing.
pub const DISABLED: &str = "trace disabled";
/// The maximum JSON size of a trace's events for subscriptions and imports, which is enough for
/// over a thousand events. Further events are only counted.
const MAX_EVENT_BYTES: usize = 256 * 1024;
/// No trace is sent to a link with more pending output than this. A small message can have a large
/// trace, and its publisher on another server gets no backpressure.
const MAX_LINK_PENDING_BYTES: usize = 8 * 1024 * 1024;

/// Returns the header block with tracing disabled, if it names a destination.
#[inline]
pub fn disabled_in(header: &[u8]) -> Option<Vec<u8>> {
    let key = DESTINATION.as_bytes();
    parser::headers::key_index(header, key)?;
    Some(parser::headers::set_unique(header, key, DISABLED.as_bytes()))
}

/// An account's trace destination, for messages with an external trace header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccountDestination {
    /// The subject; empty if the account wants no traces.
    pub subject: String,
    /// The percentage of such messages that are traced.
    pub sampling: u8,
}

impl AccountDestination {
    /// Whether a message is sampled; `random` is below 100. As in the Go server, the actual
    /// sampling rate is one percentage point higher than configured.
    pub fn samples(&self, random: u64) -> bool {
        matches!(self.sampling, 0 | 100..) || random <= u64::from(self.sampling)
    }
}

/// The reason why a message was not delivered to a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryFailure {
    /// The subscription belongs to the publisher, which has disabled echo.
    NoEcho,
    /// The subscriber's permissions deny the message.
    Denied,
    /// The subscription has ended.
    Closed,
    /// The connection is closed.
    ClientClosed,
    /// The subscription has reached its auto-unsubscribe limit.
    AutoUnsubscribe,
    /// The connection is too slow.
    Slow,
}

impl DeliveryFailure {
    fn text(self) -> &'static str {
        match self {
            DeliveryFailure::NoEcho => "Not delivered because of no echo",
            DeliveryFailure::Denied => "Not delivered because subscription denies this subject",
            DeliveryFailure::Closed => "Not delivered because subscription is closed",
            DeliveryFailure::ClientClosed => "Not delivered because client is closed",
            DeliveryFailure::AutoUnsubscribe => "Not delivered because auto-unsubscribe exceeded",
            DeliveryFailure::Slow => {
                "Not delivered because fast producer not stalled and consumer is slow"
            }
        }
    }
}

/// The result of checking a message's trace headers.
pub enum TraceDecision {
    /// The message is not traced.
    Untraced,
    /// The message is not traced, and its header must be changed so that later servers do not trace
    /// it either.
    Disabled,
    /// The message is neither delivered nor traced.
    Dropped,
    /// The publisher may not publish to this trace destination; the message is dropped.
    Forbidden(String),
    /// The message is traced.
    Traced(Box<Tracer>),
}

/// The connection on which a possibly traced message arrives.
pub struct Ingress<'a> {
    /// The kind of connection.
    pub kind: Kind,
    /// The connection's id.
    pub cid: u64,
    /// The name of the client, or of the server at the other end.
    pub name: String,
    /// The name of the system account.
    pub system: String,
    /// Writes an error about the connection to the log.
    pub error: &'a dyn Fn(fmt::Arguments<'_>),
}

/// The trace of one message.
pub struct Tracer {
    /// Trace only: the message is not delivered to applications.
    pub only: bool,
    destination: String,
    account: Arc<Account>,
    /// The name of the system account.
    system: String,
    encoding: Encoding,
    request: TracedRequest,
    events: Vec<Event>,
    /// The unused part of [`MAX_EVENT_BYTES`].
    room_bytes: usize,
    /// The number of events that were omitted because of the size limit.
    omitted_events: usize,
    /// The subject of the subscription in the exporter's account, while the message is being
    /// delivered in an importing account.
    imported: Option<String>,
    /// The hop id of this server, such as `1.2`; empty on the first server.
    hop: String,
    /// The number of servers to which this server has forwarded the message.
    hops: u32,
    /// The state of the reports from the streams that store the message.
    storing: Option<Arc<StorageTrace>>,
}

impl Tracer {
    /// Begins the trace of a message, if the message's headers request a trace. `may_publish`
    /// returns whether the sender may publish to a subject; `random` is below 100.
    pub fn begin(
        from: Ingress<'_>,
        account: &Arc<Account>,
        header: &[u8],
        subject: &[u8],
        size: usize,
        may_publish: impl FnOnce(&str) -> bool,
        random: u64,
    ) -> TraceDecision {
        let Some(headers) = Headers::parse(header) else { return TraceDecision::Untraced };
        let only = !headers.external && headers.asks_for_trace_only();
        let give_up = if only { TraceDecision::Dropped } else { TraceDecision::Untraced };
        if let Some(value) = headers.first("Nats-Trace-Origin-Account") {
            (from.error)(format_args!(
                "Message tracing disabled because of header \"Nats-Trace-Origin-Account\" with value={}",
                quote(value)
            ));
            return if only { TraceDecision::Dropped } else { TraceDecision::Disabled };
        }

        let destination = if headers.external {
            let wanted = account.trace_destination();
            if wanted.subject.is_empty() {
                return TraceDecision::Untraced;
            }
            if !wanted.samples(random) {
                return TraceDecision::Disabled;
            }
            wanted.subject
        } else {
            headers.first(DESTINATION).unwrap_or_default().to_owned()
        };

        if !::sublist::subject::is_valid_publish_subject(destination.as_bytes()) {
            (from.error)(format_args!(
                "Destination {} is not valid, won't be able to trace events",
                quote(&destination)
            ));
            return give_up;
        }
        if !may_publish(&destination) {
            return TraceDecision::Forbidden(destination);
        }

        let encoding = Encoding::of(header);
        let ingress = Detail::Ingress {
            kind: kind_number(from.kind),
            cid: from.cid,
            name: from.name,
            acc: account.name.clone(),
            subj: text(subject),
            error: String::new(),
        };
        // A hop header from a client is not trusted.
        let hop =
            if from.kind == Kind::Client { "" } else { headers.first(HOP).unwrap_or_default() };
        TraceDecision::Traced(Box::new(Tracer {
            hop: hop.to_owned(),
            hops: 0,
            only,
            destination,
            account: account.clone(),
            system: from.system,
            encoding,
            request: TracedRequest { header: headers.into_map(), msgsize: size },
            events: vec![Event::now(ingress)],
            room_bytes: MAX_EVENT_BYTES,
            omitted_events: 0,
            imported: None,
            storing: None,
        }))
    }

    /// The account in which the trace is published.
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Returns the approximate memory use of the tracer.
    pub fn bytes(&self) -> usize {
        // Plain structures in memory always serialise.
        let events = json_write::to_vec(&self.events).map_or(0, |json| json.len());
        size_of::<Tracer>() + self.destination.len() + header_bytes(&self.request.header) + events
    }

    /// Records an event of a kind that can occur any number of times per message, if the size limit
    /// allows.
    fn record(&mut self, detail: impl FnOnce(&Tracer) -> Detail) {
        if self.room_bytes == 0 {
            self.omitted_events += 1;
            return;
        }
        let event = Event::now(detail(self));
        let json = json_write::to_vec_within(&event, self.room_bytes);
        self.room_bytes = json.map_or(0, |json| self.room_bytes - json.len());
        self.events.push(event);
    }

    /// Records that the message was refused.
    pub fn refused(&mut self, why: &str) {
        if let Some(Event { detail: Detail::Ingress { error, .. }, .. }) = self.events.first_mut() {
            why.clone_into(error);
        }
    }

    /// Records a subject mapping.
    pub fn mapped(&mut self, to: &[u8]) {
        self.events.push(Event::now(Detail::SubjectMapping { to: text(to) }));
    }

    /// Records that the message crosses into an importing account, through a subscription to `of`.
    pub fn exported(&mut self, importer: &str, to: &[u8], of: &[u8]) {
        self.record(|_| Detail::StreamExport { acc: importer.to_owned(), to: text(to) });
        self.imported = (self.room_bytes > 0).then(|| text(of));
    }

    /// Records that delivery has returned to the exporting account.
    pub(crate) fn left_export(&mut self) {
        self.imported = None;
    }

    /// Records a request to a service of another account.
    pub fn requested(&mut self, exporter: &str, from: &[u8], to: &[u8]) {
        self.record(|_| Detail::ServiceImport {
            acc: exporter.to_owned(),
            from: text(from),
            to: text(to),
        });
    }

    /// Records a request to a service of the system account, which does not allow tracing. Returns
    /// whether the message must not be delivered any further.
    pub(crate) fn requested_of_system(&mut self, subject: &[u8]) -> bool {
        let system = self.system.clone();
        self.requested(&system, subject, subject);
        self.only
    }

    /// Records a delivery to a client in that account, or why it failed.
    pub fn reached(
        &mut self,
        client: &ClientShared,
        account: &Account,
        subscription: &Subscription,
        undelivered: Option<DeliveryFailure>,
    ) {
        let other = account.id != self.account.id;
        self.record(|tracer| Detail::Egress {
            kind: kind_number(Kind::Client),
            cid: client.cid,
            name: client.with_details(|d| d.name.to_string()),
            hop: String::new(),
            acc: if other { account.name.clone() } else { String::new() },
            sub: tracer.imported.clone().unwrap_or_else(|| text(subscription.subject())),
            queue: subscription.queue().map(plain_name).map(text).unwrap_or_default(),
            error: undelivered.map_or("", DeliveryFailure::text),
        });
    }

    /// Allocates the hop id of the next server that gets the message.
    pub(crate) fn next_hop(&mut self) -> String {
        self.hops += 1;
        if self.hop.is_empty() {
            self.hops.to_string()
        } else {
            format!("{}.{}", self.hop, self.hops)
        }
    }

    /// Where the trace goes.
    pub fn destination(&self) -> &str {
        &self.destination
    }

    /// The number of servers that the message was forwarded to from here.
    pub fn hops(&self) -> u32 {
        self.hops
    }

    /// Records forwarding to another server, or why it failed.
    pub fn forwarded(&mut self, link: &Link, account: &Account, hop: String, error: &'static str) {
        let other = link.kind == Kind::Leaf && account.id != self.account.id;
        self.events.push(Event::now(Detail::Egress {
            kind: kind_number(link.kind),
            cid: link.id,
            name: link.shown.name_or_id().to_owned(),
            hop,
            acc: if other { account.name.clone() } else { String::new() },
            sub: String::new(),
            queue: String::new(),
            error,
        }));
    }

    /// Records that the message reaches a stream, which reports the result through the returned
    /// [`Storage`].
    pub fn stored(&mut self) -> Storage {
        let storing = self.storing.get_or_insert_default();
        let event = self.events.len();
        self.events.push(Event::now(Detail::JetStream {
            stream: String::new(),
            subject: String::new(),
            nointerest: false,
            error: String::new(),
        }));
        storing.expect(event, self.only)
    }

    /// Withdraws the stream's event, because the message was not accepted after all.
    pub(crate) fn not_stored(&mut self, storage: &Storage) {
        if let Some(storing) = &self.storing {
            storing.forget(storage);
            self.events.truncate(storage.event());
        }
    }

    /// Ends the delivery. Returns the tracer, unless streams still have to report; in that case the
    /// last stream to report gets the tracer.
    pub fn delivered(mut self: Box<Tracer>) -> Option<Box<Tracer>> {
        match self.storing.take() {
            None => Some(self),
            Some(storing) => storing.park(self),
        }
    }

    /// Builds the trace for the account's internal client to publish. Returns `None` without a
    /// system account, which disables tracing, and if the trace cannot be delivered.
    pub fn finish(self, server: &ServerCore) -> Option<Trace> {
        if !self.is_deliverable() {
            return None;
        }

        let stamp = ServerInfo::stamp(server, server.events()?.next_seq());
        let message = ServerTrace {
            server: stamp,
            request: self.request,
            hops: self.hops,
            events: self.events,
            omitted_events: self.omitted_events,
        };
        // Plain structures in memory always serialise.
        let body = json_write::to_vec(&message).unwrap_or_default();
        let (header, body) = self.encoding.encode(body);
        Some(Trace { account: self.account, destination: self.destination, header, body })
    }

    /// Returns whether the destination has at least one receiver, and no receiver is behind a
    /// congested link.
    fn is_deliverable(&self) -> bool {
        let mut matches: Matches<Arc<Subscription>> = Matches::new();
        self.account.sublist().match_into(self.destination.as_bytes(), &mut matches);
        let members = matches.queues().iter().flat_map(|group| group.members());
        let mut links = matches.plain().iter().chain(members).filter_map(|found| found.link());

        (!matches.is_empty() || self.account.gateway_replies.any())
            && links.all(|link| link.egress.pending_bytes() <= MAX_LINK_PENDING_BYTES)
    }
}

/// A trace as it is published.
pub struct Trace {
    /// The account.
    pub account: Arc<Account>,
    /// The subject.
    pub destination: String,
    /// The header block, or empty if the trace needs no header.
    pub header: Vec<u8>,
    /// The body.
    pub body: Vec<u8>,
}

impl Trace {
    /// The origin to deliver a trace with.
    pub fn origin() -> Origin<'static> {
        Origin::internal(Kind::Account, 0, Cause::Event)
    }
}

/// Publishes a trace from a thread of this server.
pub fn publish(publisher: &mut Publisher, tracer: Tracer) {
    let Some(trace) = tracer.finish(publisher.server()) else { return };
    let subject = trace.destination.as_bytes();
    let message = OutgoingMessage {
        subject,
        header: &trace.header,
        body: &trace.body,
        ..OutgoingMessage::default()
    };
    publisher.publish_in(&trace.account, &Trace::origin(), &message);
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The number of a kind of connection in traces.
fn kind_number(kind: Kind) -> u8 {
    match kind {
        Kind::Client => 0,
        Kind::Router => 1,
        Kind::Gateway => 2,
        Kind::System => 3,
        Kind::Leaf => 4,
        Kind::JetStream => 5,
        Kind::Account => 6,
    }
}

/// Headers by name, in the order of the names.
type HeaderMap = BTreeMap<String, Vec<String>>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sampling_percentage_is_inclusive_and_zero_traces_every_message() {
        let samples = |sampling: u8, random: u64| {
            AccountDestination { subject: "d".to_owned(), sampling }.samples(random)
        };
        assert!(samples(100, 99) && samples(0, 99));
        assert!(samples(10, 0) && samples(10, 10) && !samples(10, 11));
    }
}
