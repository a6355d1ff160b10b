//! A batch holds the messages from one delivering thread to one inbox, packed into one buffer.
//!
//! Layout of a message in the buffer: subject, reply, header, body, without separators. A large
//! message keeps header and body in the read block in which they arrived.

use super::client::Endpoint;
use crate::account::Account;
use crate::delivery::{Kind, Message, Origin, SHARE_ABOVE_BYTES, Share};
use crate::message_trace::jetstream::Storage;
use crate::peers::ClientShared;
use crate::subscription::{Destination, Subscription};
use bytes::Bytes;
use jetstream_api::admission::Via;
use parser::headers;
use std::sync::Arc;

/// The header that identifies the requestor to a service.
const REQUEST_INFO: &[u8] = b"Nats-Request-Info";
/// The per-message overhead that counts towards queue limits.
const ITEM_BYTES: usize = 64;
/// A buffer that grew larger than this is not kept for the next batch.
const KEPT_BYTES: usize = 256 * 1024;
/// Marks an absent index.
const NONE: u32 = u32::MAX;

#[derive(Clone, Copy)]
struct Item {
    start: usize,
    subject_len: u32,
    reply_len: u32,
    header_len: u32,
    body_len: u32,
    /// Index of the large message's bytes, or [`NONE`].
    shared: u32,
    subscription: u32,
    /// Index of the client that sent it, or [`NONE`].
    client: u32,
    kind: Kind,
    via: Via,
}

/// Messages for one inbox, in the order in which they were delivered.
#[derive(Default)]
pub struct Batch {
    /// The buffer while the batch is being filled.
    data: Vec<u8>,
    /// The buffer after sealing, so that slices of it can outlive the batch.
    frozen: Bytes,
    items: Vec<Item>,
    shared: Vec<Bytes>,
    /// Subscriptions with the number of messages for each; a subscription may appear several times.
    subscriptions: Vec<(Arc<Subscription>, i64)>,
    /// See [`Batch::account`].
    account: Option<u32>,
    clients: Vec<Arc<ClientShared>>,
    shared_bytes: usize,
    /// See [`Batch::unpaused_bytes`].
    unpaused_bytes: usize,
    /// The trace handles of messages that will be stored, by ascending message index.
    traces: Vec<(usize, Storage)>,
}

/// A message that was received.
#[derive(Clone, Copy)]
pub struct ReceivedMessage<'a> {
    /// The subscription that matched. The subscription may have ended in the meantime.
    pub subscription: &'a Arc<Subscription>,
    /// The kind of connection or internal client that sent the message.
    pub kind: Kind,
    /// The client connection that sent the message, if the client is connected to this server.
    pub client: Option<&'a Arc<ClientShared>>,
    /// The subject; for a consumer's delivery, the subject that the delivery shows.
    pub subject: &'a [u8],
    /// Reply subject, or empty.
    pub reply: &'a [u8],
    /// The header block, including its version line and terminator, or empty.
    pub header: &'a [u8],
    /// The payload after the header.
    pub body: &'a [u8],
    /// The handle for reporting the storage result, if the message is traced.
    pub trace: Option<&'a Storage>,
    via: Via,
    shared: Option<&'a Bytes>,
    frozen: &'a Bytes,
}

impl<'a> ReceivedMessage<'a> {
    /// The tag given when subscribing.
    pub fn tag(&self) -> u64 {
        self.endpoint().map_or(0, |endpoint| endpoint.tag)
    }

    /// Returns the account in which the message was delivered.
    pub fn account(&self) -> Option<&'a Arc<Account>> {
        self.endpoint().map(|endpoint| endpoint.client.account())
    }

    fn endpoint(&self) -> Option<&'a Endpoint> {
        endpoint_of(self.subscription)
    }

    /// The subject as a slice that outlives the batch. Nothing is copied.
    pub fn subject_bytes(&self) -> Bytes {
        self.frozen.slice_ref(self.subject)
    }

    /// The reply subject as a slice that outlives the batch.
    pub fn reply_bytes(&self) -> Bytes {
        self.frozen.slice_ref(self.reply)
    }

    /// The header as a slice that outlives the batch.
    pub fn header_bytes(&self) -> Bytes {
        self.shared.unwrap_or(self.frozen).slice_ref(self.header)
    }

    /// The body as a slice that outlives the batch.
    pub fn body_bytes(&self) -> Bytes {
        self.shared.unwrap_or(self.frozen).slice_ref(self.body)
    }

    /// The requestor's details as JSON, if the message came through a service import on this
    /// server.
    pub fn request_info(&self) -> Option<&'a [u8]> {
        if self.via == Via::ServiceImport { self.claimed_request_info() } else { None }
    }

    /// Returns the requestor's details as JSON, regardless of who wrote the header. The details can
    /// be trusted only in the system account.
    pub fn claimed_request_info(&self) -> Option<&'a [u8]> {
        headers::get(self.header, REQUEST_INFO)
    }
}

fn endpoint_of(subscription: &Subscription) -> Option<&Endpoint> {
    match &subscription.to {
        Destination::Internal(endpoint) => Some(endpoint),
        _ => None,
    }
}

/// Converts a length to `u32`; the payload limit keeps message lengths in range.
fn length(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

impl Batch {
    /// A sealed batch with a copy of one message, without its trace. The batch belongs to no inbox,
    /// so keeping it causes no backpressure.
    pub fn copy_of(message: &ReceivedMessage<'_>) -> Batch {
        let item = Item {
            start: 0,
            subject_len: length(message.subject.len()),
            reply_len: length(message.reply.len()),
            header_len: length(message.header.len()),
            body_len: length(message.body.len()),
            shared: NONE,
            subscription: 0,
            client: if message.client.is_some() { 0 } else { NONE },
            kind: message.kind,
            via: message.via,
        };
        Batch {
            frozen: Bytes::from(
                [message.subject, message.reply, message.header, message.body].concat(),
            ),
            items: vec![item],
            subscriptions: vec![(message.subscription.clone(), 1)],
            clients: message.client.into_iter().cloned().collect(),
            ..Batch::default()
        }
    }

    /// Appends a message for `subscription`.
    #[inline]
    pub(crate) fn push(
        &mut self,
        subscription: &Arc<Subscription>,
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
    ) {
        let start = self.data.len();
        let len = message.len();
        let header_len = message.header_len.min(len);
        let large = len > SHARE_ABOVE_BYTES;
        let copied = if large { 0 } else { len };

        self.data.reserve(message.shown_as().len() + message.reply.len() + copied);
        self.data.extend_from_slice(message.shown_as());
        self.data.extend_from_slice(message.reply);
        let mut shared = NONE;
        if large {
            shared = length(self.shared.len());
            self.shared_bytes += len;
            self.shared.push(share().slice(..len));
        } else {
            self.data.extend_from_slice(&message.payload_crlf[..len]);
        }

        if !matches!(origin.kind, Kind::Client | Kind::Leaf) {
            self.unpaused_bytes +=
                message.shown_as().len() + message.reply.len() + len + ITEM_BYTES;
        }

        let subscription = self.subscription_index(subscription);
        let client = origin.client.map_or(NONE, |client| self.client_index(client));
        self.items.push(Item {
            start,
            subject_len: length(message.shown_as().len()),
            reply_len: length(message.reply.len()),
            header_len: length(header_len),
            body_len: length(len - header_len),
            shared,
            subscription,
            client,
            kind: origin.kind,
            via: origin.via,
        });
    }

    /// Attaches a trace handle to the last appended message.
    pub(super) fn trace_last(&mut self, storage: Storage) {
        if let Some(last) = self.items.len().checked_sub(1) {
            self.traces.push((last, storage));
        }
    }

    /// Returns the index of a subscription in the batch. Only the last entry is compared, because
    /// most messages of a batch are for the same subscription.
    #[inline]
    fn subscription_index(&mut self, subscription: &Arc<Subscription>) -> u32 {
        match self.subscriptions.last_mut() {
            Some((last, count)) if Arc::ptr_eq(last, subscription) => *count += 1,
            _ => {
                let account = endpoint_of(subscription).map(|to| to.client.account().id);
                let is_only = self.subscriptions.is_empty() || self.account == account;
                self.account = if is_only { account } else { None };
                self.subscriptions.push((subscription.clone(), 1));
            }
        }
        length(self.subscriptions.len() - 1)
    }

    #[inline]
    fn client_index(&mut self, client: &Arc<ClientShared>) -> u32 {
        match self.clients.last() {
            Some(last) if Arc::ptr_eq(last, client) => {}
            _ => self.clients.push(client.clone()),
        }
        length(self.clients.len() - 1)
    }

    /// The number of messages.
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Whether the batch has no messages.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Returns the id of the account in which all messages of the batch were delivered, or `None`
    /// if the batch covers several accounts.
    pub fn account(&self) -> Option<u32> {
        self.account
    }

    /// The batch's memory use, for the bounds of queues.
    pub fn bytes(&self) -> usize {
        self.data.len() + self.frozen.len() + self.shared_bytes + self.items.len() * ITEM_BYTES
    }

    /// The part of [`Batch::bytes`] from senders that a full inbox does not pause: all senders
    /// except clients and leafnodes.
    pub(super) fn unpaused_bytes(&self) -> usize {
        self.unpaused_bytes
    }

    /// Freezes the batch and counts the deliveries on their subscriptions. Call it before reading
    /// any message; later calls do nothing.
    pub(super) fn seal(&mut self) {
        if !self.frozen.is_empty() {
            return;
        }
        self.frozen = Bytes::from(std::mem::take(&mut self.data));
        for (subscription, messages) in &self.subscriptions {
            subscription.count_many(*messages);
        }
    }

    /// Returns the messages in order. The iterator is empty until the batch is sealed.
    pub fn iter(&self) -> impl Iterator<Item = ReceivedMessage<'_>> {
        self.iter_from(0)
    }

    /// The messages after the first `skipped`.
    pub fn iter_from(&self, skipped: usize) -> impl Iterator<Item = ReceivedMessage<'_>> {
        self.items.iter().enumerate().skip(skipped).filter_map(|(at, item)| self.received(at, item))
    }

    fn trace_of(&self, at: usize) -> Option<&Storage> {
        if self.traces.is_empty() {
            return None;
        }
        let found = self.traces.binary_search_by_key(&at, |(item, _)| *item).ok()?;
        self.traces.get(found).map(|(_, storage)| storage)
    }

    fn received(&self, at: usize, item: &Item) -> Option<ReceivedMessage<'_>> {
        let rest = self.frozen.get(item.start..)?;
        let (subject, rest) = rest.split_at_checked(item.subject_len as usize)?;
        let (reply, rest) = rest.split_at_checked(item.reply_len as usize)?;
        let shared = self.shared.get(item.shared as usize);
        let payload = shared.map_or(rest, |shared| &shared[..]);
        let (header, rest) = payload.split_at_checked(item.header_len as usize)?;
        Some(ReceivedMessage {
            subscription: &self.subscriptions.get(item.subscription as usize)?.0,
            kind: item.kind,
            via: item.via,
            client: self.clients.get(item.client as usize),
            subject,
            reply,
            header,
            body: rest.get(..item.body_len as usize)?,
            trace: self.trace_of(at),
            shared,
            frozen: &self.frozen,
        })
    }

    /// Empties the batch. Returns whether its buffers are small enough to reuse.
    pub(super) fn clear(&mut self) -> bool {
        // If slices of the buffer are still held, the next batch needs a new buffer.
        let frozen = std::mem::take(&mut self.frozen);
        self.data = frozen.try_into_mut().map(Vec::from).unwrap_or_default();
        self.data.clear();
        self.items.clear();
        self.shared.clear();
        self.subscriptions.clear();
        self.account = None;
        self.clients.clear();
        self.traces.clear();
        self.shared_bytes = 0;
        self.unpaused_bytes = 0;
        self.data.capacity() <= KEPT_BYTES
    }
}
