//! The server's log: what a line looks like, where it goes, and what is held back.
//!
//! A [`Logger`] is a value shared as `Arc<Logger>` by every thread; there is no global one.
//! A line is formatted by the calling thread, then prefixed and written with one `write(2)`
//! by the thread `log`, or by the caller if there is none. Errors of a destination never reach the
//! caller: a log that cannot be written must not stop a server that can still serve.
//!
//! * `macros`: `log_notice!` and its like, with which lines are written;
//! * [`logger`]: the shared handle, level switches, configuration and re-opening;
//! * `queue`: the lines that wait for that thread;
//! * [`line`](mod@line): the text of a line;
//! * [`file`](mod@file): the rotating file;
//! * [`syslog`]: local and remote syslog;
//! * [`label`]: how a connection is named in a line;
//! * [`trace`]: protocol and payload trace texts;
//! * [`rate_limit`]: suppression of repeated statements.

#[macro_use]
mod macros;

pub(crate) mod file;
pub mod label;
pub mod line;
pub(crate) mod logger;
mod queue;
pub mod rate_limit;
pub(crate) mod syslog;
pub mod trace;

pub use label::{ConnectIdentity, ConnectionKind, ConnectionLabel};
pub use line::{Level, LineContext};
pub use logger::{LogError, LogOptions, LogSink, Logger, OpenedLog};
pub use rate_limit::StatementLimiter;
