//! The ways in which a run can fail.

use std::collections::BTreeSet;
use std::fmt::{self, Display};

/// The rule that the servers have broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A stream lacks a message that must stay.
    Lost,
    /// A stream has a message that must go, or that nobody has published.
    Kept,
    /// A stream has a message twice, or two messages with one id within the duplicate window.
    Duplicated,
    /// A message has another sequence, subject, header or payload than before.
    Changed,
    /// A stream has accepted a message whose expected sequence was wrong.
    ExpectationIgnored,
    /// A copy has the messages of an origin in another order than the origin.
    Reordered,
    /// Healthy replicas of a stream hold different messages, or healthy replicas of a consumer have
    /// different states.
    ReplicasDiffer,
    /// The existence or the settings of a stream or consumer contradict the replies.
    WrongAsset,
    /// A reply is not the reply that the model has predicted, or does not come.
    WrongReply,
    /// A stream does not hold the messages that the model has predicted.
    WrongContent,
    /// A get has returned the wrong message, or has not found a message that must stay.
    WrongRead,
    /// A consumer has delivered a message outside its filters, beyond its `max_deliver` or out of
    /// the order of its key, or another message than the model has predicted.
    WrongDelivery,
    /// A consumer has delivered a message after it had confirmed the acknowledgement.
    Redelivered,
    /// A consumer has nothing left to deliver, although the consumer owes a message.
    NotDelivered,
    /// The info of a stream or consumer contradicts the messages, deliveries or acknowledgements.
    WrongCount,
    /// A mirror or source lacks a message of its origin.
    NotCopied,
    /// A schedule has not produced its message.
    NotFired,
    /// A server stays unhealthy, or a stream or consumer stays unavailable, after the faults.
    NotHealed,
    /// A consumer does not finish its work, or its `num_waiting` does not match its worker.
    Stalled,
    /// The list of problems has an entry that nothing in the program explains.
    FalseProblem,
    /// Files or usage remain after their messages or streams have gone.
    Leak,
    /// The model has lost track of servers that had no fault.
    Uncertain,
    /// The server or the test has panicked.
    Panic,
}

/// A broken rule, with what is needed to recognise a known defect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The rule.
    pub kind: Kind,
    /// The stream that breaks the rule; empty if the violation concerns a whole server.
    pub stream: String,
    /// What was expected and what was found.
    pub text: String,
    /// The destructive faults and operations that have hit the stream or its origins.
    pub history: BTreeSet<&'static str>,
}

impl Violation {
    /// A violation whose history the runner has yet to add.
    pub fn new(kind: Kind, stream: &str, text: impl Display) -> Violation {
        let (stream, text) = (stream.to_owned(), text.to_string());
        Violation { kind, stream, text, history: BTreeSet::new() }
    }
}

impl Display for Violation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:?} {}: {}", self.kind, self.stream, self.text)?;
        if !self.history.is_empty() {
            write!(out, ", after {:?}", self.history)?;
        }
        Ok(())
    }
}

/// The result of a check.
pub(crate) type Checked<T = ()> = Result<T, Violation>;

/// Returns a [`Violation`] from the enclosing function unless the condition holds.
macro_rules! require {
    ($condition:expr, $kind:ident, $stream:expr, $($text:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            let text = format!($($text)+);
            return Err($crate::Violation::new($crate::Kind::$kind, $stream, text).into());
        }
    };
}
pub(crate) use require;
