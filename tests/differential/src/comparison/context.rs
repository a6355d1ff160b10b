//! The history of a comparison, and the predicates that the rules for deliberate differences use.

use super::Mismatch;
use crate::mode::Mode;
use crate::programs::{Action, Step, User};
use serde_json::Value;

/// A step, and what both sides show after it.
pub struct Context<'a> {
    pub mode: Mode,
    pub step: &'a Step,
    /// The step's number in the program, from 1. A repair has the number of the step before it.
    pub number: usize,
    pub left: &'a Value,
    pub right: &'a Value,
    /// The steps before this one, including those of repairs.
    pub earlier: &'a [Step],
    /// What the left side showed after each earlier step.
    pub history: &'a [Value],
}

impl Context<'_> {
    /// Returns whether the step's call begins with `call`.
    pub(super) fn is(&self, call: &str) -> bool {
        self.step.call().starts_with(call)
    }

    /// Returns whether the step creates or updates a consumer.
    pub(super) fn creates_consumer(&self) -> bool {
        matches!(self.step.action, Action::Consumer { .. })
    }

    /// Returns the steps so far, with this one.
    pub(super) fn steps(&self) -> impl DoubleEndedIterator<Item = &Step> {
        self.earlier.iter().chain([self.step])
    }

    /// Returns the codes with which the left side has refused earlier calls with this header.
    pub(super) fn errors_of(&self, call: &str, header: &str) -> impl Iterator<Item = u64> {
        let steps = self.earlier.iter().zip(self.history);
        let calls = steps.filter(move |(step, _)| step.call() == call && step.sends(header));
        calls.filter_map(|(_, seen)| seen["reply"][0]["body"]["error"]["err_code"].as_u64())
    }

    /// Returns the codes with which the left and the right side have refused this step.
    pub(super) fn error_codes(&self) -> [Option<u64>; 2] {
        [self.left, self.right].map(|side| side["reply"][0]["body"]["error"]["err_code"].as_u64())
    }

    /// Returns whether any step so far could purge.
    pub(super) fn has_purged(&self) -> bool {
        self.steps().any(Step::purges)
    }

    /// Returns the object on the left side that contains the mismatched `field`. If the mismatch is
    /// on a follower, returns the leader's object.
    pub(super) fn holder_of(&self, at: &Mismatch, field: &str) -> &Value {
        let path = at.before(field).trim_end_matches("/follower");
        self.left.pointer(&format!("/{path}")).unwrap_or(&Value::Null)
    }

    /// Returns whether any update of the mismatch's consumer made a change that `is_such` accepts.
    pub(super) fn has_changed(&self, at: &Mismatch, is_such: fn(&Value, &Value) -> bool) -> bool {
        self.configs(|name| at.is_about(name)).windows(2).any(|pair| is_such(pair[0], pair[1]))
    }

    /// Returns the configuration of the consumer that a mismatch is about, or null.
    pub(super) fn config(&self, at: &Mismatch) -> &Value {
        self.configs(|name| at.is_about(name)).pop().unwrap_or(&Value::Null)
    }

    /// Returns whether a mismatch is about a consumer that starts with each subject's last message.
    pub(super) fn is_last_per_subject(&self, at: &Mismatch) -> bool {
        self.config(at)["deliver_policy"] == "last_per_subject"
    }

    /// Returns whether a mismatch is about a consumer whose acknowledgements cover earlier messages.
    pub(super) fn has_cumulative_acks(&self, at: &Mismatch) -> bool {
        self.config(at)["ack_policy"] == "all" || at.is_about_copy_consumer()
    }

    /// Returns what the left side had at the place of a mismatch before this step.
    pub(super) fn previous(&self, at: &Mismatch) -> Option<&Value> {
        self.history.last()?.pointer(&format!("/{}", at.path))
    }

    /// Returns whether the left side's reply about a consumer agrees with that side's state before
    /// or after the step.
    pub(super) fn replies_with_own_state(&self, at: &Mismatch) -> bool {
        let Action::Consumer { on, .. } = &self.step.action else { return false };
        let parts = at.path.split_once("/body").or(at.path.split_once("/response"));
        let Some((_, field)) = parts else { return false };
        let mut states = self.history.last().into_iter().chain([self.left]);
        states.any(|seen| seen["state"][on].pointer(field) == at.left.as_ref())
    }

    /// Returns whether the step is the first to update its consumer since the consumer was loaded.
    pub(super) fn is_first_update_since_reload(&self) -> bool {
        let Action::Consumer { on, .. } = &self.step.action else { return false };
        let Some(reload) = self.earlier.iter().rposition(Step::reloads) else { return false };
        self.earlier.iter().zip(self.history).skip(reload).all(|(step, seen)| {
            let configures =
                matches!(&step.action, Action::Consumer { on: other, .. } if other == on);
            seen["state"][on].is_object() && !(configures && has_config(seen))
        })
    }

    /// Returns whether the pending count in the left side's delivery equals the messages that the
    /// step delivered after it, plus those that remain pending.
    pub(super) fn has_exact_pending_count(&self, at: &Mismatch) -> bool {
        let delivery = self.holder_of(at, "/pending");
        let state = &self.left["state"][consumer_of(delivery)];
        let announced = number(&delivery["consumer_seq"]).zip(number(&delivery["pending"]));
        let actual = state["delivered"]["consumer_seq"].as_u64().zip(state["num_pending"].as_u64());
        let [announced, actual] = [announced, actual].map(|it| it.map(|(sent, rest)| sent + rest));
        announced.is_some() && announced == actual
    }

    /// Returns whether only the left side delivers a message that had a NAK before the consumer
    /// was last loaded.
    pub(super) fn redelivers_nak_after_reload(&self, consumer: &str) -> bool {
        let reloads = self.steps().enumerate().filter(|(_, step)| step.reloads());
        let before = reloads.map(|(index, _)| index).max().unwrap_or(0);
        let subject = format!("ADVISORY.CONSUMER.MSG_NAKED.{consumer}");
        let lists =
            self.history.iter().take(before).filter_map(|it| it["events"][&subject].as_array());
        lists.flatten().any(|nak| {
            let [ours, theirs] = [self.left, self.right].map(|side| {
                deliveries(side).any(|it| {
                    consumer_of(it) == consumer
                        && number(&it["stream_seq"]) == nak["stream_seq"].as_u64()
                        && number(&it["deliveries"]) > nak["deliveries"].as_u64()
                })
            });
            ours && !theirs
        })
    }

    /// Returns the configuration of a stream, or null.
    pub(super) fn stream_config(&self, stream: &str) -> &Value {
        self.configs(|name| name == stream).pop().unwrap_or(&Value::Null)
    }

    /// Returns whether an update ever changed this setting of a stream or consumer.
    pub(super) fn has_updated(&self, asset: &str, setting: &str) -> bool {
        let configs = self.configs(|name| name == asset);
        configs.windows(2).any(|pair| pair[0][setting] != pair[1][setting])
    }

    /// Returns whether an update changed the start position of `M`'s first source before that
    /// source had copied any message.
    pub(super) fn has_moved_unused_start(&self) -> bool {
        let mut old = &Value::Null;
        let mut has_copied = false;
        for (step, seen) in self.observed_steps() {
            let config = &seen["reply"][0]["body"]["config"];
            if step.by != User::Neighbour && config["name"] == "M" {
                let new = &config["sources"][0];
                // Normalisation turns every recent time into `<time>`, which would hide a change.
                // So a step that sends such a start time always counts as changing it.
                let is_moved = old["opt_start_seq"] != new["opt_start_seq"]
                    || (step.sends("sources") && new["opt_start_time"] == "<time>")
                    || old["opt_start_time"] != new["opt_start_time"];
                if is_moved && !has_copied && old["name"] == new["name"] {
                    return true;
                }
                old = new;
            }
            has_copied = !seen["state"]["M"]["sources"][0]["seq"].is_null();
        }
        false
    }

    /// Returns whether any user has asked for a mirror or a source so far.
    pub(super) fn has_copy(&self) -> bool {
        self.steps().any(|step| {
            matches!(&step.action, Action::Stream { on, .. } if on == "M")
                && (step.sends("mirror") || step.sends("sources"))
        })
    }

    /// Returns whether the retention of `A` changed while a mirror or source existed.
    pub(super) fn has_changed_retention_under_copy(&self) -> bool {
        let own = self.observed_steps().filter(|(step, _)| step.by != User::Neighbour);
        let configs = own.map(|(_, seen)| (&seen["reply"][0]["body"]["config"], seen));
        let configs: Vec<_> = configs.filter(|(config, _)| config["name"] == "A").collect();
        configs.windows(2).any(|pair| {
            let [(old, _), (new, seen)] = [pair[0], pair[1]];
            old["retention"] != new["retention"]
                && (seen["state"]["M"].is_object() || seen["neighbour"]["M"].is_object())
        })
    }

    /// Returns a numeric field of a stream's state: before the step, on the left and on the right.
    pub(super) fn stream_numbers(&self, stream: &str, field: &str) -> [Option<u64>; 3] {
        let sides = [self.history.last(), Some(self.left), Some(self.right)];
        sides.map(|side| side?["state"][stream]["state"][field].as_u64())
    }

    /// Returns whether the step left the messages of a stream on the left side as they were.
    pub(super) fn has_kept(&self, stream: &str) -> bool {
        let numbers =
            ["messages", "first_seq", "last_seq"].map(|it| self.stream_numbers(stream, it));
        numbers.iter().all(|[before, left, _]| before == left)
    }

    /// Returns whether the mismatch is a lower message count of `A` on the left side, while every
    /// consumer has the same backlog on both sides.
    pub(super) fn lacks_only_unneeded(&self, at: &Mismatch) -> bool {
        at.path == "state/A/state/messages" && !at.is_left_ahead() && self.has_same_backlogs()
    }

    /// Returns whether every consumer has as much left to do on both sides.
    pub(super) fn has_same_backlogs(&self) -> bool {
        let counts = ["num_pending", "num_ack_pending", "num_redelivered"];
        let mut states = self.right["state"].as_object().into_iter().flatten();
        states
            .all(|(name, right)| counts.iter().all(|it| self.left["state"][name][it] == right[it]))
    }

    /// Returns whether a consumer of `A` with `ack_policy: none` has delivered in this step.
    pub(super) fn has_delivered_without_acks(&self) -> bool {
        let configs = self.configs(|_| true).into_iter().filter(|it| it["ack_policy"] == "none");
        configs.filter_map(|it| it["name"].as_str()).any(|name| {
            let path = format!("/state/A.{name}/delivered/consumer_seq");
            let [before, now] =
                [self.history.last(), Some(self.left)].map(|side| side?.pointer(&path)?.as_u64());
            now > before.or(Some(0))
        })
    }

    /// Returns whether the step left its stream's configuration as it was.
    pub(super) fn is_idle_update(&self) -> bool {
        let Action::Stream { on, .. } = &self.step.action else { return false };
        matches!(self.configs(|name| name == on)[..], [.., old, new] if old == new)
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

    /// Returns whether the mismatch's consumer has given up on a message whose sequence is at or
    /// above the stream's first sequence.
    pub(super) fn holds_exhausted_message(&self, at: &Mismatch) -> bool {
        let Some(consumer) = at.path.split('/').nth(1) else { return false };
        let Some((stream, _)) = consumer.split_once('.') else { return false };
        let first = self.left["state"][stream]["state"]["first_seq"].as_u64();

        let subject = format!("ADVISORY.CONSUMER.MAX_DELIVERIES.{consumer}");
        let lists = self.history.iter().filter_map(|it| it["events"][&subject].as_array());
        lists.flatten().any(|advisory| advisory["stream_seq"].as_u64() >= first)
    }

    /// Returns whether the left side keeps messages of `A` that no consumer needs, and the right
    /// side has removed them. The removal can also happen during the leader changes of the final
    /// step, `read all`.
    pub(super) fn keeps_unneeded(&self, at: &Mismatch) -> bool {
        if self.is("read all") {
            let stream = &self.right["reply"][0]["body"][0]["A"];
            let [first, later] =
                ["messages", "follower"].map(|it| stream[it].as_array().map(Vec::len));
            return at.path == "reply/0/body/0/A/follower" && at.left.is_none() && later < first;
        }
        at.path == "state/A/state/messages" && at.is_left_ahead() && self.has_same_backlogs()
    }

    /// Returns the configuration of a consumer such as `A.C`, or null.
    pub(super) fn consumer_config(&self, consumer: &str) -> &Value {
        self.configs(|name| consumer.strip_prefix("A.") == Some(name)).pop().unwrap_or(&Value::Null)
    }

    /// Returns the steps after the one in which a consumer first had a message past `max_deliver`.
    pub(super) fn steps_after_exhaustion(&self, consumer: &str) -> Vec<&Step> {
        let subject = format!("ADVISORY.CONSUMER.MAX_DELIVERIES.{consumer}");
        let index = self.history.iter().position(|it| {
            let state = &it["state"][consumer];
            it["events"][&subject].is_array()
                || state["num_redelivered"].as_u64() > state["num_ack_pending"].as_u64()
        });
        index.map_or_else(Vec::new, |index| self.steps().skip(index + 1).collect())
    }

    /// Returns the steps at whose start a `last_per_subject` consumer had not passed its initial
    /// messages, each with what the left side showed before it.
    fn initial_steps(&self, consumer: &str) -> Vec<(&Step, &Value)> {
        let absent = self.history.iter().rposition(|it| it["state"][consumer].is_null());
        let is_wanted = self.consumer_config(consumer)["deliver_policy"] == "last_per_subject";
        if !is_wanted {
            return Vec::new();
        }
        let Some(absent) = absent else { return Vec::new() };

        let end = self.history[absent]["state"]["A"]["state"]["last_seq"].as_u64();
        let position = |it: &Value| it["state"][consumer]["delivered"]["stream_seq"].as_u64();
        let steps = self.steps().skip(1).zip(self.history).skip(absent + 1);
        steps.filter(|(_, before)| position(before) < end).collect()
    }

    /// Returns whether a `last_per_subject` consumer was reloaded while it was delivering its
    /// initial messages.
    pub(super) fn has_reloaded_initial(&self, consumer: &str) -> bool {
        self.initial_steps(consumer).iter().any(|(step, _)| step.reloads())
    }

    /// Returns whether the step changes a `last_per_subject` consumer that is still delivering its
    /// initial messages.
    pub(super) fn passes_initial(&self, consumer: &str) -> bool {
        self.initial_steps(consumer).last().is_some_and(|&(step, before)| {
            std::ptr::eq(step, self.step)
                && before["state"][consumer] != self.left["state"][consumer]
        })
    }

    /// Returns whether `consumer` disappeared in a step with this `call`, and `A` still held
    /// messages from before that step when the current step began.
    pub(super) fn has_backlog_of_lost(&self, consumer: &str, call: &str) -> bool {
        let [first, ..] = self.stream_numbers("A", "first_seq");
        self.observed_steps().skip(1).zip(self.history).any(|((step, after), before)| {
            step.call() == call
                && before["state"][consumer].is_object()
                && after["state"][consumer].is_null()
                && first <= after["state"]["A"]["state"]["last_seq"].as_u64()
        })
    }

    /// Returns the steps so far, each with what the left side showed after it.
    pub(super) fn observed_steps(&self) -> impl Iterator<Item = (&Step, &Value)> {
        self.steps().zip(self.history.iter().chain([self.left]))
    }

    /// Returns the configurations that the left side has returned for a stream or consumer of the
    /// owner's account. The neighbour's account has different streams and consumers with the same
    /// names.
    fn configs(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<&Value> {
        let own = self.observed_steps().filter(|(step, _)| step.by != User::Neighbour);
        let configs = own.map(|(_, it)| &it["reply"][0]["body"]["config"]);
        configs.filter(|config| config["name"].as_str().is_some_and(&is_wanted)).collect()
    }
}

/// Returns whether a step's reply shows the configuration of a stream or consumer.
pub(super) fn has_config(observation: &Value) -> bool {
    observation["reply"][0]["body"]["config"].is_object()
}

/// Returns the parsed reply subjects of a step's deliveries.
pub(super) fn deliveries(observation: &Value) -> impl Iterator<Item = &Value> {
    let others = observation["messages"].as_object().into_iter().flat_map(|lists| lists.values());
    let messages = others.chain([&observation["reply"]]).filter_map(Value::as_array).flatten();
    messages.map(|message| &message["reply_to"]).filter(|it| it.is_object())
}

/// Returns the name that the consumer of a delivery has in the state.
pub(super) fn consumer_of(delivery: &Value) -> String {
    ["stream", "consumer"].map(|name| delivery[name].as_str().unwrap_or_default()).join(".")
}

/// Parses a token of a reply subject.
pub(super) fn number(token: &Value) -> Option<u64> {
    token.as_str()?.parse().ok()
}
