//! The state machines that reactors run, one for each kind of connection.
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
