//! MQTT 3.1.1 and 5 (spec 09, part B and C).
//!
//! * [`connection`]: a connection on its reactor; [`publishing`] and [`subscribing`] are parts of it;
//! * [`receiver`]: how messages of NATS become packets, on whatever thread delivers them;
//! * [`hub`]: the thread that drives [`sessions`], an engine: who has which session, and what JetStream has to
//!   do for it;
//! * [`session`] with [`deliveries`], an engine: what a client has not acknowledged yet;
//! * [`record`], [`message`], [`retained`]: what is stored, in the reference's form;
//! * [`api`], [`names`]: how JetStream is asked, and what everything is called there;
//! * [`sparkplug`]: births and deaths of Sparkplug B.

pub mod api;
pub mod connection;
pub mod deliveries;
pub mod hub;
pub mod message;
pub mod names;
mod publishing;
pub mod receiver;
pub mod record;
pub mod retained;
pub mod session;
pub mod sessions;
pub mod sparkplug;
mod subscribing;
mod trace;

pub use connection::{Connection, Event, Tools};
pub use hub::Hub;
