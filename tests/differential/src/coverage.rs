//! Counts what the programs did on the left side, because two servers that refuse everything would
//! also agree.

use crate::programs::Step;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The outcomes of the steps of all programs.
#[derive(Default)]
pub struct Coverage {
    calls: BTreeMap<String, Call>,
    error_codes: BTreeSet<u64>,
    advisories: BTreeMap<String, usize>,
    deliveries: usize,
    redeliveries: usize,
}

#[derive(Default)]
struct Call {
    successes: usize,
    errors: usize,
    unanswered: usize,
    /// The fields and headers that were sent, and whether a request with them ever succeeded.
    fields: BTreeMap<String, bool>,
}

impl Coverage {
    /// Counts a step.
    pub fn add(&mut self, step: &Step, observation: &Value) {
        let reply = &observation["reply"][0];
        let is_success = !reply.is_null() && !is_error(reply);
        let call = self.calls.entry(step.call().into()).or_default();
        match reply {
            Value::Null => call.unanswered += 1,
            _ if is_success => call.successes += 1,
            _ => call.errors += 1,
        }
        for (field, _) in step.fields().into_iter().flatten() {
            *call.fields.entry(field.clone()).or_default() |= is_success;
        }
        self.error_codes.extend(reply["body"]["error"]["err_code"].as_u64());

        let replies = observation["reply"].as_array().into_iter().flatten();
        for message in replies.chain(entries(&observation["messages"])) {
            if let Some(count) = message["reply_to"]["deliveries"].as_str() {
                self.deliveries += 1;
                self.redeliveries += usize::from(count != "1");
            }
        }
        let types = entries(&observation["events"]).filter_map(|event| event["type"].as_str());
        for kind in types.filter_map(|name| name.rsplit('.').next()) {
            *self.advisories.entry(kind.into()).or_default() += 1;
        }
    }
}

fn is_error(reply: &Value) -> bool {
    let status = reply["headers"]["status"].as_str();
    let is_protocol_error = reply["subject"] == "";
    is_protocol_error
        || reply["body"]["error"].is_object()
        || status.is_some_and(|it| it >= "NATS/1.0 400")
}

/// Returns the elements of all lists in an object.
fn entries(lists: &Value) -> impl Iterator<Item = &Value> {
    lists.as_object().into_iter().flatten().filter_map(|(_, list)| list.as_array()).flatten()
}

impl fmt::Display for Coverage {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        writeln!(out, "{:28} success   error no reply  fields  (never in a success)", "call")?;
        for (name, Call { successes, errors, unanswered, fields }) in &self.calls {
            write!(out, "{name:28}{successes:8}{errors:8}{unanswered:9}{:8} ", fields.len())?;
            for (field, _) in fields.iter().filter(|(_, has_succeeded)| !**has_succeeded) {
                write!(out, " {field}")?;
            }
            writeln!(out)?;
        }
        writeln!(out, "{} deliveries, of which {} again", self.deliveries, self.redeliveries)?;
        writeln!(out, "{} different error codes", self.error_codes.len())?;
        writeln!(out, "advisories: {:?}", self.advisories)
    }
}
