//! The parts of the server that have threads of their own: JetStream, the system account, monitoring.

pub mod callout;
pub mod jetstream;
pub mod monitor;
pub mod operator;
pub mod profile;
pub mod server;
pub mod system;
