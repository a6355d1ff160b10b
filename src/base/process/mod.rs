//! The server as an operating system process: its pid and ports files, the signals that it handles
//! and sends, its startup banner, and its resource usage.
//!
//! * [`banner`]: the lines logged at start;
//! * [`pid_file`], [`ports_file`]: the files that name the process and its ports;
//! * [`signals`]: delivery of signals to the server;
//! * [`signal_command`]: the flag `--signal`;
//! * [`notify`]: telling systemd that the server is ready;
//! * [`panic`](mod@panic): ending the process when a thread panics;
//! * [`usage`]: processor and memory use, as `/varz` shows them;
//! * [`limits`]: the open-files limit and the size of memory;
//! * [`scheduling`]: long work that other threads may preempt;
//! * [`host`], [`errno`], [`version`]: information and texts that the other modules use.

pub mod allocator;
pub mod banner;
pub mod errno;
pub mod host;
pub mod limits;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
pub mod memory_functions;
pub mod notify;
pub mod panic;
pub mod pid_file;
pub mod ports_file;
pub mod scheduling;
pub mod signal_command;
pub mod signals;
pub mod usage;
pub(crate) mod version;
