//! The state machines that reactors run, one for each kind of connection.
//!
//! Much of their logic needs no socket. This example drives the send window of an MQTT connection:
//!
//! ```
//! use nats_connections::mqtt::deliveries::{Deliveries, DeliveryId, Offer};
//! use parser::mqtt::QoS;
//!
//! // The client accepts one unacknowledged message at a time.
//! let mut window = Deliveries::new(1, true);
//! let message = |sequence| DeliveryId { consumer: 1, sequence };
//!
//! let Offer::Send(packet_id) = window.offer(message(1), QoS::AtLeastOnce, 1, b"ack.1") else {
//!     panic!("an empty window has room");
//! };
//! assert_eq!(window.offer(message(2), QoS::AtLeastOnce, 1, b"ack.2"), Offer::Wait);
//!
//! // The client's PUBACK yields the subject on which to acknowledge the message to JetStream.
//! assert_eq!(window.acked(packet_id).as_deref(), Some(&b"ack.1"[..]));
//! ```
//!
//! Start with [`worker`], which passes a reactor's events to the state machines, and then read
//! `client`. [`links`] has routes, gateways and leafnodes.

#![warn(unreachable_pub)]

#[macro_use]
extern crate nats_base;

pub(crate) mod client;
pub mod http;
pub mod links;
pub mod mqtt;
pub(crate) mod reactors;
pub mod server;
#[cfg(test)]
mod tests;
pub mod websocket;
pub mod worker;

/// Runs a permission check, and counts its cost towards the connection's turn on its reactor. With
/// expensive permission lists, even a short command can take a long time.
#[inline]
fn in_turn<R>(io: &mut eventloop::Io<'_>, check: impl FnOnce() -> R) -> R {
    let (spent, result) = ::sublist::steps::of(check);
    io.stager.charge(spent);
    result
}

pub use client::pulls::LAST_STATUS_PAUSE;
