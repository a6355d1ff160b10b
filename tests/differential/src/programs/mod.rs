//! Programs of client operations. As text, a program has one step on each line, in JSON.
//!
//! Every step makes sense in every state, if only to get an error, so a program can lose any of
//! its steps. What is known only at run time has a placeholder:
//!
//! | Placeholder | Stands for |
//! |---|---|
//! | `@account` | the owner's account |
//! | `@pin` | the latest `Nats-Pin-Id` |
//! | `@recently` | the time at which the fifth step before this one began |

mod steps;
mod themes;
mod vocabulary;

pub use themes::{Theme, generate};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::fmt;
use std::str::FromStr;

/// The fields of a JSON object, or headers.
pub type Fields = serde_json::Map<String, Value>;

/// Steps that begin in empty accounts.
#[derive(Clone, PartialEq, Debug)]
pub struct Program {
    pub steps: Vec<Step>,
}

/// One operation, after which the sides are compared.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Step {
    #[serde(flatten)]
    pub action: Action,
    #[serde(default, skip_serializing_if = "is_default")]
    pub by: User,
    /// How long the server's timers get before the comparison.
    #[serde(default, skip_serializing_if = "is_default")]
    pub wait_ms: u64,
}

/// The user who performs a step.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub enum User {
    /// May do anything in the program's account.
    #[default]
    Owner,
    /// A user of the same account with permissions.
    Limited,
    /// A user of another account, who reaches the owner's streams through imports.
    Guest,
    /// A user of the guest's account, who uses that account's own JetStream.
    Neighbour,
    /// A user of the system account.
    System,
}

/// What a step does. A `call` is a part of an API subject, and `on` the names that follow it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Creates a stream, or changes these fields of its configuration.
    Stream { call: String, on: String, config: Fields },
    /// Creates a consumer, or changes these fields if the request's action is `update`.
    Consumer { call: String, on: String, config: Fields, request: Fields },
    /// Any other API request. The field `raw` replaces the body, and `Nats-` fields are headers.
    Api { call: String, on: String, body: Fields },
    /// Publishes with a reply subject, which ends with `fast` in a fast batch.
    Publish {
        subject: String,
        payload: String,
        #[serde(default, skip_serializing_if = "is_default")]
        headers: Fields,
        #[serde(default, skip_serializing_if = "is_default")]
        fast: String,
    },
    /// Acknowledges a delivery. A `back` of 0 selects the latest delivery.
    Ack { back: usize, body: String },
    /// Subscribes to a subject, which a queue group may follow.
    Subscribe(String),
    /// Ends the subscriptions whose subjects begin with this prefix, at once or after the given
    /// number of messages.
    Unsubscribe(String, Option<u64>),
    /// Takes a snapshot of a stream, deletes the stream, and restores it.
    Backup { on: String, body: Fields },
    /// Stops all servers with SIGTERM, and starts them again. Subscriptions end.
    Restart,
    /// Reads the monitoring values of the account's connections.
    Connections,
    /// Reads all messages of all streams, from every replica. It is the last step.
    ReadAll,
}

impl Step {
    /// Makes an API request of the owner, without a body.
    pub fn api(call: &str, on: &str) -> Step {
        let action = Action::Api { call: call.into(), on: on.into(), body: Fields::new() };
        Step { action, by: User::Owner, wait_ms: 0 }
    }

    /// Returns the names in the subject of an API request, such as `A.C`.
    pub fn target(&self) -> Option<&str> {
        match &self.action {
            Action::Stream { on, .. } | Action::Consumer { on, .. } | Action::Api { on, .. } => {
                Some(on)
            }
            _ => None,
        }
    }

    /// Returns the kind of the step, without names and values.
    pub fn call(&self) -> &str {
        match &self.action {
            Action::Consumer { request, .. } if is_update(request) => "CONSUMER.CREATE (update)",
            Action::Stream { call, .. }
            | Action::Consumer { call, .. }
            | Action::Api { call, .. } => call,
            Action::Publish { fast, .. } if fast.is_empty() => "publish",
            Action::Publish { .. } => "publish (fast)",
            Action::Ack { .. } => "ack",
            Action::Subscribe(_) => "subscribe",
            Action::Unsubscribe(..) => "unsubscribe",
            Action::Backup { .. } => "backup",
            Action::Restart => "restart",
            Action::Connections => "connections",
            Action::ReadAll => "read all",
        }
    }

    /// Returns whether the step sends a field or header.
    pub fn sends(&self, field: &str) -> bool {
        self.fields().is_some_and(|fields| fields.contains_key(field))
    }

    /// Returns whether the step can purge messages. A rollup purges too, including a rollup in a
    /// schedule or in a batch.
    pub fn purges(&self) -> bool {
        let headers = ["Nats-Rollup", "Nats-Schedule", "Nats-Schedule-Next", "Nats-Batch-Commit"];
        self.call() == "STREAM.PURGE" || headers.iter().any(|header| self.sends(header))
    }

    /// Returns whether the step makes servers load consumers from their stored state.
    pub fn reloads(&self) -> bool {
        matches!(self.call(), "restart" | "backup" | "CONSUMER.LEADER.STEPDOWN")
    }

    /// Returns whether a reply confirms the whole step. Timers, elections and an account's purge
    /// continue after the reply, and the first reply in a fast batch only sets the flow.
    pub fn is_complete_at_reply(&self) -> bool {
        let continues =
            ["STEPDOWN", "ACCOUNT.", "(fast)"].iter().any(|word| self.call().contains(word));
        self.wait_ms == 0 && !continues
    }

    /// Returns the configuration, body or headers that the step sends.
    pub fn fields(&self) -> Option<&Fields> {
        match &self.action {
            Action::Stream { config, .. } | Action::Consumer { config, .. } => Some(config),
            Action::Api { body, .. } | Action::Backup { body, .. } => Some(body),
            Action::Publish { headers, .. } => Some(headers),
            _ => None,
        }
    }
}

/// Returns whether a request for a consumer asks for an update.
pub fn is_update(request: &Fields) -> bool {
    request.get("action").is_some_and(|action| action == "update")
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl fmt::Display for Step {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        out.write_str(&serde_json::to_string(self).map_err(|_| fmt::Error)?)
    }
}

impl fmt::Display for Program {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        self.steps.iter().try_for_each(|step| writeln!(out, "{step}"))
    }
}

impl FromStr for Program {
    type Err = serde_json::Error;

    /// Reads the lines that begin with a brace, so a report is a program too.
    fn from_str(text: &str) -> Result<Program, Self::Err> {
        let lines = text.lines().filter(|line| line.starts_with('{'));
        Ok(Program { steps: lines.map(serde_json::from_str).collect::<Result<_, _>>()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mode::Mode;

    #[test]
    fn a_printed_program_can_be_read_again() {
        for seed in 0..30 {
            let program = generate(seed, Mode::Go).current();
            let report = format!("seed {seed}\n{program}");
            assert_eq!(report.parse::<Program>().expect("a program"), program);
        }
    }
}
