//! Notices that other threads send to one connection.

use crate::auth::callout::Outcome;
use crate::auth::jwt_user::FetchResult;
use eventloop::Token;
use nats_base::closed::ClosedState;

/// An event that a connection handles on its own reactor.
pub enum Notice {
    /// Close the connection.
    Close(ClosedState),
    /// Send this error, then close the connection.
    Expel(ClosedState, &'static str),
    /// Close the connection because the server has more than `max_connections`.
    Refuse,
    /// Whether the connection's password matches its hash.
    PasswordChecked(bool),
    /// The result of fetching the account that the login waits for.
    AccountFetched(FetchResult),
    /// The authorization service has decided about the login.
    CalloutReplied(Box<Outcome>),
    /// The connection's account has changed.
    AccountChanged,
    /// A status message requires the connection's pull requests to be resent.
    PullsInterrupted,
}

/// Carries notices to reactors.
pub trait Notices: Send + Sync {
    /// Queues a notice for the connection `token` of that reactor. The notice is dropped if the
    /// connection has closed.
    fn send(&self, reactor: usize, token: Token, notice: Notice);
}
