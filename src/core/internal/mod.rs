//! Internal clients: the server components that send and receive messages themselves, such as
//! system services, JetStream and the account resolver.
//!
//! Each component is a thread with one [`Inbox`]. It subscribes as an internal [`Client`] in any
//! number of accounts, with its own tag for each subscription. The delivering thread copies
//! matching messages into a [`Batch`], which reaches the inbox at the end of the read batch, at the
//! cost of one lock and at most one wake-up. The component publishes through its [`Publisher`]. As
//! on a reactor, messages are staged first, and handed over before the thread waits again.
//!
//! All queues are bounded. A full inbox pauses the clients and leafnodes that filled it until its
//! owner has caught up ([`INBOX_HOLD_BYTES`]); a JetStream shard's inbox does not pause accounts
//! that have little queued. The server's own threads cannot wait, since they might deadlock: their
//! messages are accepted up to [`INBOX_REFUSE_BYTES`] and dropped beyond that, as if there were no
//! subscription. The protocols between them retry unanswered requests. Routes and gateways carry
//! all accounts and RAFT, so only a priority inbox pauses them; other inboxes treat them like the
//! server's own threads, but refuse their messages for streams above [`INBOX_REFUSE_LINKS_BYTES`].
//!
//! Invariants: messages of one publisher arrive in the order in which it sent them; messages that
//! were accepted before [`Inbox::close`] can still be received; an inbox's lock is never held while
//! another lock is taken.

mod batch;
mod client;
mod inbox;
mod link_shares;
mod publisher;
mod service;
mod tenants;

pub use batch::{Batch, ReceivedMessage};
pub use client::{Client, Endpoint, Interest, Router, SubscribeOptions};
pub(crate) use inbox::InboxRefusal;
pub use inbox::{
    INBOX_HOLD_BYTES, INBOX_REFUSE_BYTES, INBOX_REFUSE_LINKS_BYTES, Inbox, Turn, Wake, Watch,
};
pub use publisher::{OutgoingMessage, Publisher};
pub use service::{CommandQueue, Context, spawn, spawn_owner};
pub use tenants::TenantQueues;

#[cfg(test)]
mod tests;
