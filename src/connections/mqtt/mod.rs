//! MQTT 3.1.1 and 5.
//!
//! * [`connection`]: a connection on its reactor; [`publish`] and [`subscribe`] are parts of it;
//! * [`receiver`]: turns NATS messages into packets, on the delivering thread;
//! * [`service`]: the thread that drives the [`sessions`] engine, which tracks the owner of each session and issues its
//!   JetStream requests;
//! * [`session`] and the [`deliveries`] engine: packets that a client has not acknowledged yet;
//! * [`record`], [`message`], [`retained`]: the stored formats, compatible with the reference;
//! * [`api`], [`names`]: JetStream requests, and the names of streams, consumers and subjects;
//! * [`sparkplug`]: births and deaths of Sparkplug B.

pub mod api;
pub mod connection;
pub mod deliveries;
pub mod message;
pub mod names;
mod publish;
pub mod receiver;
pub mod record;
mod releases;
pub mod retained;
pub mod service;
pub mod session;
pub mod sessions;
pub mod sparkplug;
mod subscribe;
mod trace;

pub use connection::{Connection, Event, ReactorContext};
pub use service::MqttService;
