//! Why a remote block cannot be read now.

use std::io;
use std::time::Duration;

/// A temporary failure to read a remote block. It never means that a message is absent or lost.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RemoteError {
    /// A download is under way. Repeat the read shortly.
    #[error("the message is being downloaded from remote storage")]
    Fetching,
    /// A download has been under way for so long that a client would soon stop waiting.
    #[error("remote storage is temporarily unavailable: the download is slow")]
    Slow,
    /// The download has failed, for this reason. Repeating the read repeats it.
    #[error("remote storage is temporarily unavailable: {0}")]
    Unavailable(String),
    /// The bucket has answered, and the object is missing or altered. The store must recall what is
    /// left of the block, and then treats it like any damaged file.
    #[error("remote storage is temporarily unavailable: a damaged object is being checked")]
    Damaged,
}

impl RemoteError {
    /// The error inside `error`, if a read of a remote block has caused it.
    pub fn of(error: &io::Error) -> Option<&RemoteError> {
        error.get_ref()?.downcast_ref()
    }

    /// Whether a download is under way, however slowly.
    pub fn is_downloading(&self) -> bool {
        matches!(self, RemoteError::Fetching | RemoteError::Slow)
    }

    /// How long a reader waits before it repeats the read.
    pub fn pause(&self) -> Duration {
        Duration::from_millis(if *self == RemoteError::Fetching { 5 } else { 250 })
    }

    pub(crate) fn not_configured() -> RemoteError {
        RemoteError::Unavailable("this server has no remote_storage".to_owned())
    }
}

impl From<RemoteError> for io::Error {
    fn from(error: RemoteError) -> io::Error {
        io::Error::other(error)
    }
}
