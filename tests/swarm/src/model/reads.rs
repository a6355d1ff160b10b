//! The reads that list messages or subjects of a stream.

use super::pattern::{exactly, success};
use super::{Predicted, Stream};
use crate::ledger::id_of;
use crate::ledger::rules::{elements, limit, text};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Whether a direct get asks for a list of messages.
pub(crate) fn asks_for_many(request: &Value) -> bool {
    request["batch"].as_u64() > Some(0) || request["multi_last"].is_array()
}

impl Stream {
    /// The pattern of `state` in the stream's info, with the details that the request asks for.
    pub(super) fn detailed_state(&self, request: &Value) -> Value {
        let mut state = self.state();
        if let Some(filter) = request["subjects_filter"].as_str() {
            let mut counts = BTreeMap::<_, u64>::new();
            for sequence in self.matching(filter) {
                *counts.entry(&self.messages[&sequence].body.subject).or_default() += 1;
            }
            state["subjects"] = exactly(json!(counts));
        }
        if request["deleted_details"] == true
            && self.highest_sequence() == self.last_sequence
            && let Some(first) = self.messages.keys().next()
        {
            let gaps = (*first..=self.last_sequence).filter(|it| !self.messages.contains_key(it));
            state["deleted"] = exactly(gaps.collect());
        }
        state
    }

    /// The pattern of the messages that a direct get returns, and of the status that follows them.
    pub(super) fn get_many(&self, request: &Value) -> Predicted<Value> {
        let selected = self.selected_by(request)?;
        if selected.is_empty() {
            return Ok(json!({ "status": 404 }));
        }

        let (mut messages, mut previous, mut bytes) = (Vec::new(), 0, 0);
        for sequence in &selected {
            let count = messages.len();
            if count as u64 >= limit(&request["batch"]) || bytes >= limit(&request["max_bytes"]) {
                break;
            }
            let body = &self.messages[sequence].body;
            messages.push(json!({
                "seq": sequence,
                "subject": body.subject,
                "id": id_of(&body.subject, &body.payload),
                "length": body.payload.len(),
                "pending": selected.len() - count - 1,
                "previous": previous,
            }));
            bytes += body.subject.len() as u64 + body.size();
            previous = *sequence;
        }
        let end = json!({ "pending": selected.len() - messages.len(), "previous": previous });
        Ok(success(json!({ "messages": messages, "end": end })))
    }

    /// The sequences that a direct get would return without its limits.
    fn selected_by(&self, request: &Value) -> Predicted<BTreeSet<u64>> {
        if request["multi_last"].is_null() {
            let first = match &request["start_time"] {
                Value::Null => request["seq"].as_u64().unwrap_or(0),
                time => self.sequence_at(time)?,
            };
            let matching = self.matching(&text(&request["next_by_subj"])).into_iter();
            return Ok(matching.filter(|it| *it >= first).collect());
        }

        let last = match &request["up_to_time"] {
            Value::Null => limit(&request["up_to_seq"]),
            time => self.sequence_at(time)? - 1,
        };
        let mut latest = BTreeMap::new();
        for filter in elements(&request["multi_last"]) {
            let matching = self.matching(&text(filter)).into_iter().filter(|it| *it <= last);
            latest.extend(matching.map(|it| (&self.messages[&it].body.subject, it)));
        }
        Ok(latest.into_values().collect())
    }
}
