//! The swarm test: generated programs of client operations and faults, checked against a model
//! and a ledger.
//! `docs/internals/swarm.md` explains how to run the test, and what the test does not cover.
//!
//! 1. [`generate`] turns a seed into a [`Program`] that uses a random subset of the features.
//! 2. [`run`] executes the program on a [`Deployment`]. While the clients take turns, a reference
//!    model predicts every reply and delivery. While they race, the ledger bounds which messages
//!    must stay, which must go, and which are owed to each consumer.
//! 3. [`KnownDefect`] recognises the violations that are expected until an open defect is fixed.
//! 4. [`shrink`] reduces a failing program to the steps that the failure needs.
//!
//! Invariant: this library does not depend on the server or its simulator.

#![warn(unreachable_pub)]

mod deployment;
mod generate;
mod known;
mod ledger;
mod model;
pub mod mqtt;
mod program;
mod run;
mod shrink;
mod violation;

pub use deployment::{
    Account, Content, Deployment, Message, Problem, State, StoredMessage, Subscription,
};
pub use generate::{generate, generate_for_processes, generate_portable};
pub use known::KnownDefect;
pub use program::{Edge, Fault, Program, Setup};
pub use run::{Tally, run};
pub use shrink::shrink;
pub use violation::{Kind, Violation};

/// The time since the Unix epoch, on the clock of the [`Deployment`].
pub type Time = std::time::Duration;
