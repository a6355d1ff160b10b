//! Why a remote block cannot be read now.

use std::io;

/// A temporary failure to read a remote block. It never means that a message is absent or lost.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RemoteError {
    /// A download is under way. Repeat the read shortly.
    #[error("the message is being downloaded from remote storage")]
    Fetching,
    /// The download has failed or is slow, for this reason. Repeating the read continues it.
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

    pub(crate) fn not_configured() -> RemoteError {
        RemoteError::Unavailable("this server has no remote_storage".to_owned())
    }
}

impl From<RemoteError> for io::Error {
    fn from(error: RemoteError) -> io::Error {
        io::Error::other(error)
    }
}
