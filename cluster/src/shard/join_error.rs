//! The reasons why a server refuses to join its cluster at startup.

use jetstream::shard::DirectoryError;
use std::io;
use std::path::PathBuf;

/// The reason why [`ServerShard::join_cluster`](super::ServerShard::join_cluster) has failed. In
/// each case, starting the server could lose stored streams. The text is meant for the operator.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// A file or directory that shows the owner of the store directory cannot be read.
    #[error("cannot check that the store directory belongs to this server: {0}")]
    UnreadableStore(#[source] DirectoryError),
    /// The store directory was used under another server name.
    #[error(
        "the store directory belongs to the server {old:?}, not to {new:?}: {loss}. Correct \
         server_name or the volume. To rename a server, first move its streams away under its \
         old name. To start as {new:?} anyway, delete {record}"
    )]
    OtherServerName {
        /// The recorded server name.
        old: String,
        /// The configured server name.
        new: String,
        /// A description of the data that would be lost.
        loss: String,
        /// The file that records the old name.
        record: PathBuf,
    },
    /// The logs of the configured system account lack the changes that were made under a later
    /// system account.
    #[error(
        "the store directory was used with the system account {successor:?} after {own:?}: newer \
         streams would be lost. Correct system_account. To change it, stop all servers, and on each \
         delete '{logs}' and move '{successor_logs}' there. To use the old logs anyway, delete \
         {marker}"
    )]
    SupersededLogs {
        /// The configured system account.
        own: String,
        /// The later system account.
        successor: String,
        /// The directory of the outdated logs.
        logs: PathBuf,
        /// The directory of the later system account's logs.
        successor_logs: PathBuf,
        /// The file that marks the logs as superseded.
        marker: PathBuf,
    },
    /// The logs of the stored replicas are in the directory of another system account.
    #[error(
        "the store directory was used with the system account {old:?}, not with {new:?}: \
         replicated streams such as {stream} would be lost. Correct system_account. To change \
         it, stop all servers, and on each move '{old_logs}' to '{new_logs}'"
    )]
    OtherSystemAccount {
        /// The system account that has the logs.
        old: String,
        /// The configured system account.
        new: String,
        /// An affected stream, in the form `'account > name'`.
        stream: String,
        /// The directory that has the logs.
        old_logs: PathBuf,
        /// The directory in which this server looks for the logs.
        new_logs: PathBuf,
    },
    /// The configured encryption key opens none of the encrypted streams.
    #[error(
        "the encryption key opens none of the encrypted streams, such as '{account} > {stream}'. \
         Correct it, or set prev_encryption_key. To start without them, move them out of \
         {store_dir}"
    )]
    WrongKey {
        /// The account of an encrypted stream.
        account: String,
        /// The name of that stream.
        stream: String,
        /// The store directory.
        store_dir: PathBuf,
    },
    /// The file that marks the stored streams as new to the meta group cannot be written.
    #[error("cannot offer the stored streams to the cluster: {file}: {source}")]
    Adoption {
        /// The path of the file.
        file: PathBuf,
        /// The error of the disk.
        source: io::Error,
    },
}
