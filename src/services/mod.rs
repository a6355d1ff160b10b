//! The parts of the server that have threads of their own: JetStream, the system account,
//! monitoring.

pub(crate) mod callout;
#[allow(unreachable_pub)]
pub mod jetstream;
pub mod monitor;
pub(crate) mod operator;
pub(crate) mod profile;
pub(crate) mod server;
pub(crate) mod system;
