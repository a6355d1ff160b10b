//! What led to a comparison, and the questions that deliberate differences ask of it.

use super::Mismatch;
use crate::mode::Mode;
use crate::programs::Step;
use serde_json::Value;

/// A step, and what both sides show after it.
pub struct Context<'a> {
    pub mode: Mode,
    pub step: &'a Step,
    pub left: &'a Value,
    pub right: &'a Value,
    /// The steps before this one.
    pub earlier: &'a [Step],
    /// What the left side showed after each earlier step.
    pub history: &'a [Value],
}

impl Context<'_> {
    /// Returns whether the step's call begins with `call`.
    pub(super) fn is(&self, call: &str) -> bool {
        self.step.call().starts_with(call)
    }

    /// Returns whether the step sends a field or header.
    pub(super) fn sends(&self, field: &str) -> bool {
        self.step.fields().is_some_and(|fields| fields.contains_key(field))
    }

    /// Returns whether the step can purge. A rollup does, also that of a schedule or in a batch.
    pub(super) fn purges(&self) -> bool {
        let headers = ["Nats-Rollup", "Nats-Schedule", "Nats-Schedule-Next", "Nats-Batch-Commit"];
        self.is("STREAM.PURGE") || headers.iter().any(|header| self.sends(header))
    }

    /// Returns whether the step makes servers load consumers from their stored state.
    pub(super) fn reloads(&self) -> bool {
        self.is("restart")
            || self.is("backup")
            || self.is("CONSUMER.LEADER")
            || self.sends("num_replicas")
    }

    /// Returns whether an update ever made such a change to the consumer that a mismatch is about.
    pub(super) fn has_changed(&self, at: &Mismatch, is_such: fn(&Value, &Value) -> bool) -> bool {
        let replies = self.history.iter().chain([self.left]).map(|it| &it["reply"][0]["body"]);
        let infos =
            replies.filter(|info| info["name"].as_str().is_some_and(|name| at.is_about(name)));
        let configs: Vec<_> = infos.map(|info| &info["config"]).collect();
        configs.windows(2).any(|pair| is_such(pair[0], pair[1]))
    }

    /// Returns whether the left side has sent a message without headers or payload to a pull request.
    pub(super) fn has_pulled_empty_message(&self) -> bool {
        let lists = self.history.iter().chain([self.left]).flat_map(|observation| {
            let others = observation["messages"].as_object().into_iter().flatten();
            let pulls = others.filter(|(name, _)| name.contains("pull")).map(|(_, list)| list);
            pulls.chain([&observation["reply"]])
        });
        let mut messages = lists.filter_map(Value::as_array).flatten();
        messages.any(|it| it["reply_to"].is_object() && it["body"] == "" && it["headers"].is_null())
    }
}
