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

use crate::base::identity::node_hash;
use crate::core::server::ServerCore;

/// A new reply subject for a request of this server, below `$SYS._INBOX.<its hash>`.
fn reply_subject(server: &ServerCore) -> String {
    format!("$SYS._INBOX.{}.{}", node_hash(&server.info().server_name), server.random_text(8))
}
