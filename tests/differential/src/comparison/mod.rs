//! Compares the observations of one step.

mod context;
mod deliberate;
mod normalise;
mod redeliveries;
mod repair;
#[cfg(test)]
mod rule_tests;
mod stale_reads;

pub use context::Context;
pub use normalise::Normaliser;
pub use repair::Repair;
pub use stale_reads::StaleReads;

use crate::programs::Step;
use deliberate::{Deliberate, Effect};
use serde_json::Value;
use std::collections::BTreeSet;
use std::{fmt, io};

/// The parts of an observation, with causes before their consequences.
const PARTS: [&str; 5] = ["reply", "state", "neighbour", "messages", "events"];

/// The cause of a divergence that is not deliberate.
pub const UNEXPLAINED: &str = "a difference that no rule explains";

/// The result of one comparison.
#[derive(Default)]
pub struct Verdict {
    /// The part of the difference that no deliberate difference explains.
    pub difference: Option<Difference>,
    /// The other places that differ, each with its explanation.
    pub explained: Vec<(String, &'static Deliberate)>,
    /// Whether waiting would change nothing.
    pub is_final: bool,
    /// Set if the sides have different states, so that later steps would only show consequences.
    pub divergence: Option<Divergence>,
    /// How the program can continue after a deliberate difference.
    pub repair: Option<Repair>,
}

/// The cause and location of a divergence between the sides.
pub struct Divergence {
    /// The sentence of the deliberate difference, or [`UNEXPLAINED`].
    pub cause: &'static str,
    /// The places in which the sides have diverged.
    pub difference: Difference,
}

/// How the sides differ after one step.
#[derive(Clone)]
pub struct Difference {
    /// The number of the step, from 1.
    pub step: usize,
    /// The kind of step, and the first place that differs. A single cause produces only a few
    /// signatures.
    pub signature: String,
    mismatches: Vec<Mismatch>,
    /// The logs of both sides, if a server failed.
    logs: Option<[String; 2]>,
}

/// One place of the observations, with the value of each side that has it.
#[derive(Clone, PartialEq, Debug)]
struct Mismatch {
    path: String,
    left: Option<Value>,
    right: Option<Value>,
}

/// Compares the two observations of a step. `previous` is the verdict on the step before it.
pub fn judge(context: &Context, previous: &Verdict) -> Verdict {
    let mut mismatches = Vec::new();
    for part in PARTS {
        compare(part, context.left.get(part), context.right.get(part), &mut mismatches);
    }

    let mut explained = Vec::new();
    mismatches.retain(|mismatch| {
        let entry = deliberate::explain(context, mismatch, &previous.explained);
        explained.extend(entry.map(|entry| (mismatch.path.clone(), entry)));
        entry.is_none_or(|entry| entry.effect == Effect::Diverges)
    });
    let rule_with =
        |effect| explained.iter().map(|(_, entry)| *entry).find(|entry| entry.effect == effect);
    let difference = Difference::of_step(context, mismatches.clone());
    let diverge = |cause| difference.clone().map(|difference| Divergence { cause, difference });
    if let Some(entry) = rule_with(Effect::Diverges) {
        let divergence = diverge(entry.sentence);
        let repair = repair::recreation(context, &mismatches);
        return Verdict { difference: None, explained, is_final: false, divergence, repair };
    }

    let is_final = mismatches.iter().all(Mismatch::is_within_message);
    let mut divergence = None;
    let mut repair = None;
    if mismatches.iter().any(Mismatch::is_lasting) {
        divergence = diverge(UNEXPLAINED);
    } else if rule_with(Effect::Misinforms).is_some() {
        repair = context.step.target().map(|consumer| Repair::Reread(consumer.into()));
    }
    Verdict { difference, explained, is_final, divergence, repair }
}

fn compare(path: &str, left: Option<&Value>, right: Option<&Value>, found: &mut Vec<Mismatch>) {
    if left == right {
        return;
    }
    let is_error = |value: Option<&Value>| value.is_some_and(|it| it.get("error").is_some());
    let is_object = |value: Option<&Value>| value.is_some_and(Value::is_object);
    // These objects are left out when they are empty.
    let is_optional =
        PARTS[1..].contains(&path) || (path.starts_with("state") && path.ends_with("/follower"));

    if let (Some(Value::Array(left)), Some(Value::Array(right))) = (left, right) {
        for index in 0..left.len().max(right.len()) {
            compare(&format!("{path}/{index}"), left.get(index), right.get(index), found);
        }
    } else if is_optional || (is_object(left) && is_object(right)) {
        let objects = left.into_iter().chain(right).filter_map(Value::as_object);
        let mut names: BTreeSet<_> = objects.flat_map(|object| object.keys()).collect();
        if is_error(left) != is_error(right) {
            names.retain(|name| *name == "error");
        }
        for name in names {
            let [left, right] = [left, right].map(|side| side?.get(name));
            compare(&format!("{path}/{name}"), left, right, found);
        }
    } else {
        found.push(Mismatch { path: path.into(), left: left.cloned(), right: right.cloned() });
    }
}

impl Mismatch {
    /// Returns whether the path contains these words.
    fn has(&self, words: &str) -> bool {
        self.path.contains(words)
    }

    /// Returns the path up to these words.
    fn before(&self, words: &str) -> &str {
        self.path.split_once(words).map_or(&self.path, |(start, _)| start)
    }

    /// Returns the second part of the path: a stream, a consumer, or the subject of events.
    fn asset(&self) -> &str {
        self.path.split('/').nth(1).unwrap_or_default()
    }

    /// Returns by how much the left side's number is larger.
    fn excess(&self) -> Option<i64> {
        self.left.as_ref()?.as_i64()?.checked_sub(self.right.as_ref()?.as_i64()?)
    }

    /// Returns whether this is in the step's reply, or in an audit advisory's copy of it.
    fn is_in_reply(&self) -> bool {
        self.path.starts_with("reply/")
            || (self.asset() == "ADVISORY.API" && self.has("/response/"))
    }

    /// Returns whether the path names a consumer.
    fn is_about(&self, consumer: &str) -> bool {
        self.path.split('/').any(|part| part.rsplit_once('.').is_some_and(|(_, it)| it == consumer))
    }

    /// Returns whether this is the state of a mirror or source, or about its consumer.
    fn is_about_copy(&self) -> bool {
        self.asset() == "M" || self.is_about_copy_consumer()
    }

    /// Returns whether this is about the consumer of a mirror or source.
    fn is_about_copy_consumer(&self) -> bool {
        self.has("JS_SRC") || self.has("JS_MIRROR")
    }

    /// Returns whether this is a consumer's ack floor or last stream sequence.
    fn is_position(&self) -> bool {
        (self.has("/ack_floor/") || self.has("/delivered/stream")) && self.has("_seq")
    }

    /// Returns whether the left side has the larger number.
    fn is_left_ahead(&self) -> bool {
        let [left, right] = [&self.left, &self.right].map(|side| side.as_ref()?.as_u64());
        left > right
    }

    /// Returns whether the mismatch is inside a reply or API advisory that both sides have already
    /// sent, so that waiting cannot resolve it.
    fn is_within_message(&self) -> bool {
        let depth = self.path.split('/').count();
        (self.path.starts_with("reply") && depth > 2)
            || (self.path.starts_with("events/ADVISORY.API") && depth > 3)
    }

    fn is_state(&self) -> bool {
        self.path.starts_with("state") || self.path.starts_with("neighbour")
    }

    fn is_lasting(&self) -> bool {
        self.is_state()
            || self.path.ends_with("/error")
            || self.has("/config/")
            || self.has("messages/")
    }

    /// Returns the path without names and numbers, together with the errors at that path.
    fn kind(&self) -> String {
        let is_word = |token: &&str| token.len() > 1 && token.parse::<u64>().is_err();
        let mut kind = self.path.split(['/', '.']).filter(is_word).collect::<Vec<_>>().join(".");
        for (side, value) in [("left", &self.left), ("right", &self.right)] {
            match value {
                None => kind += &format!(", not {side}"),
                Some(error) if self.path.ends_with("/error") => {
                    kind += &format!(", {}", error["err_code"])
                }
                Some(Value::String(text)) if self.path.ends_with("/description") => {
                    kind += &format!(", {:.40}", text.replace(|it: char| it.is_ascii_digit(), ""));
                }
                Some(_) => {}
            }
        }
        kind
    }
}

impl Difference {
    /// Describes the mismatches of a step, if there are any.
    fn of_step(context: &Context, mismatches: Vec<Mismatch>) -> Option<Difference> {
        let signature = format!("{}: {}", context.step.call(), mismatches.first()?.kind());
        Some(Difference { step: context.number, signature, mismatches, logs: None })
    }

    /// Describes a server that died or hung in the last of `steps`.
    pub fn of_failure(steps: &[Step], error: &io::Error, logs: [String; 2]) -> Difference {
        let signature = format!("{}: {error}", steps.last().map_or("connect", Step::call));
        Difference { step: steps.len(), signature, mismatches: Vec::new(), logs: Some(logs) }
    }

    /// Returns whether each side behaved the same way in `other`, which comes from another run.
    pub fn repeats(&self, other: &Difference) -> bool {
        let is_same_place = self.step == other.step && self.signature == other.signature;
        is_same_place && self.mismatches.first() == other.mismatches.first()
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        const SHOWN: usize = 8;
        writeln!(out, "step {}, {}", self.step, self.signature)?;
        for Mismatch { path, left, right } in self.mismatches.iter().take(SHOWN) {
            let [left, right] =
                [left, right].map(|it| it.as_ref().map_or("nothing".into(), Value::to_string));
            writeln!(out, "  {path}: {left:.400} | {right:.400}")?;
        }
        if self.mismatches.len() > SHOWN {
            writeln!(out, "  and {} more", self.mismatches.len() - SHOWN)?;
        }
        match &self.logs {
            Some([left, right]) => write!(out, "left:\n{left}right:\n{right}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mode::Mode;
    use crate::programs::{Action, User};
    use serde_json::json;

    fn verdict(left: Value, right: Value) -> Verdict {
        let step = Step { action: Action::Connections, by: User::Owner, wait_ms: 0 };
        let context = Context {
            mode: Mode::Go,
            step: &step,
            number: 1,
            left: &left,
            right: &right,
            earlier: &[],
            history: &[],
        };
        judge(&context, &Verdict::default())
    }

    #[test]
    fn a_state_difference_is_provisional_and_marks_the_servers_as_diverged() {
        let state = |pending| json!({"state": {"A.C": {"num_pending": pending}}});
        assert!(verdict(state(1), state(1)).difference.is_none());

        let verdict = verdict(state(1), state(2));
        assert!(!verdict.is_final);
        assert_eq!(verdict.divergence.expect("diverged").cause, UNEXPLAINED);
        assert_eq!(verdict.difference.expect("one").signature, "connections: state.num_pending");
    }

    #[test]
    fn a_missing_reply_is_provisional_but_a_wrong_reply_is_final() {
        let reply = |body| json!({"reply": [{"body": body}]});
        assert!(!verdict(reply(json!({})), json!({})).is_final);

        let verdict = verdict(reply(json!({"streams": null})), reply(json!({})));
        assert!(verdict.is_final && verdict.divergence.is_none() && verdict.difference.is_some());
    }
}
