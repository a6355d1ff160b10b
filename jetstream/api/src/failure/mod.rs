//! Counting refusals, failures and gaps, which are events that leave no state behind, and deciding
//! when their counts are problems (docs/runbook.md).
//!
//! The part that produces a [`Failure`] counts it in the [`Counters`] of its consumer, stream,
//! account or server. Counting reads no clock; the periodic search for problems judges the counts.
//!
//! Invariant: an error is counted unless [`exemptions`] has a reason to ignore the error.

mod counters;
pub mod exemptions;

pub use counters::Counters;

use crate::problem::Kind;
use std::time::Duration;

/// The conditions under which the failures of one kind are a problem.
#[derive(Clone, Copy, Debug)]
struct Rule {
    /// The minimum number of recent failures.
    min_count: u32,
    /// Whether the failures must continue for some time, so that a single burst is not a problem.
    must_last: bool,
    /// How long the problem outlasts the last failure.
    kept: Duration,
}

/// A single event is a problem.
const ANY: Rule = Rule { min_count: 1, must_last: false, kept: Duration::from_secs(10 * 60) };
/// Like other data losses, the event stays listed long enough to span a weekend.
const LOSS: Rule = Rule { kept: Duration::from_secs(3 * 24 * 3600), ..ANY };
/// Several failures show a broken service rather than a bad message.
const SEVERAL: Rule = Rule { min_count: 3, ..ANY };
/// Attempts keep failing, possibly with a long backoff between them.
const REPEATED: Rule = Rule { must_last: true, ..SEVERAL };
/// The rule for errors that occur occasionally in any deployment. These errors are a problem only
/// at a sustained rate.
const SUSTAINED: Rule = Rule { kept: Duration::from_secs(60), ..REPEATED };

macro_rules! failures {
    ($($(#[$doc:meta])* $name:ident = $kind:ident, $rule:ident, $label:literal;)*) => {
        /// A kind of failure that is counted.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Failure {
            $($(#[$doc])* $name,)*
        }

        impl Failure {
            /// The kind of the problem, its rule, and the words before the count in its cause.
            fn description(self) -> (Kind, Rule, &'static str) {
                match self {
                    $(Failure::$name => (Kind::$kind, $rule, $label),)*
                }
            }
        }
    };
}

failures! {
    /// A consumer has delivered a message again. An acknowledged message is a success.
    Redelivery = DeliveriesFailing, REPEATED, "Redeliveries after a NAK or a timeout";
    /// A message has reached `max_deliver`, or a client has terminated it. An acknowledged message
    /// is a success.
    MessageGivenUp = MessagesExhausted, SEVERAL,
        "Messages that reached max_deliver or were terminated";
    /// A stream has refused a message at its own limit.
    StreamLimit = StreamLimit, ANY, "Messages refused at its max_msgs or max_bytes";
    /// A stream has refused a message at a limit of its account.
    AccountLimit = AccountLimit, ANY, "Messages refused at a limit of its account";
    /// A stream has refused a message at the storage limit of the server.
    ServerLimit = ServerLimit, ANY, "Messages refused at the storage limit of the server";
    /// A stream has refused a message for another reason.
    PublishRefused = PublishesRefused, SUSTAINED, "Refused messages";
    /// A limit or a time to live has removed a message of a work queue.
    JobDiscarded = JobsDiscarded, ANY, "Unacknowledged jobs that its limits have removed";
    /// An origin has removed a message before a mirror or source had copied the message.
    MessageNotCopied = MessagesNotCopied, LOSS,
        "Sequences that the origin removed before they were copied";
    /// The JetStream API has replied with an error, or dropped a request at a queue limit.
    RequestRefused = RequestsRefused, SUSTAINED, "Refused JetStream requests";
    /// No authorization service has received the request of a login. Any answer is a success.
    CalloutUnanswered = CalloutUnanswered, SEVERAL,
        "Logins refused because the authorization service did not answer";
    /// The server has refused a client at its `max_connections`.
    ConnectionLimit = ConnectionLimit, ANY, "Clients refused at max_connections";
    /// The server has refused a client at the connection limit of the client's account.
    AccountConnectionLimit = AccountConnectionLimit, ANY, "Clients refused at max_connections";
    /// The server has closed a connection, or refused a command, because of an error.
    ClientError = ClientErrors, SUSTAINED, "Errors of this kind";
    /// An [intervention](crate::intervention) has dropped or refused a message.
    MessageDropped = MessagesDropped, SUSTAINED, "Messages that this rule dropped or refused";
}
