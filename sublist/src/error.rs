//! Sublist errors.

/// The reason why a sublist refused a call. The texts are the Go server's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SublistError {
    /// The subject has an empty token or a `>` before the end, or a notification was requested for
    /// a wildcard subject. This is the caller's mistake.
    #[error("sublist: invalid subject")]
    InvalidSubject,
    /// The subscription to be removed is not in the sublist.
    #[error("sublist: no matches found")]
    NotFound,
    /// The listener is registered for this subject and queue group already.
    #[error("sublist: notification already registered")]
    AlreadyRegistered,
    /// The trie has 2³² tokens. In practice, memory runs out long before that.
    #[error("sublist: too many tokens")]
    Full,
}
