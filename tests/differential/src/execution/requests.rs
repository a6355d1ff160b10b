//! Turns steps into messages, with what a client remembers of earlier replies.

use super::inspection::text;
use super::wire::Message;
use crate::mode::Side;
use crate::programs::{Action, Fields, Step, User, is_update};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// A message to publish.
pub struct Request {
    pub subject: String,
    pub headers: String,
    pub payload: String,
    pub answer: Answer,
}

/// The kind of response that a request gets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// A reply is certain, but may wait for an election.
    Certain,
    /// A prompt reply, or none.
    Likely,
    /// Deliveries, now or in later steps. They do not show the reply subject.
    Deliveries,
}

/// What the clients of one program have learnt.
#[derive(Default)]
pub struct Requests {
    /// The latest configuration of each stream and consumer.
    configs: BTreeMap<String, Fields>,
    /// Step, consumer, consumer sequence and reply subject of each delivery. That order does not
    /// depend on which of two consumers was faster.
    deliveries: BTreeSet<(usize, String, u64, String)>,
    pin: String,
}

impl Requests {
    /// Notes what later steps need of a message that arrived during step `number`.
    pub fn learn(&mut self, number: usize, message: &Message, body: &Value) {
        let tokens: Vec<_> = message.reply.split('.').collect();
        if let ["$JS", "ACK", _, consumer, _, _, sequence, ..] = tokens[..]
            && let Ok(sequence) = sequence.parse()
        {
            self.deliveries.insert((number, consumer.into(), sequence, message.reply.clone()));
        }
        if let Some(pin) = message.headers.lines().find_map(|it| it.strip_prefix("Nats-Pin-Id: ")) {
            self.pin = pin.into();
        }
        if let Some(config) = body["config"].as_object() {
            let name = match body["stream_name"].as_str() {
                Some(stream) => format!("{stream}.{}", text(&body["name"])),
                None => text(&body["config"]["name"]).into(),
            };
            self.configs.insert(name, config.clone());
        }
    }

    /// Forgets what a deleted consumer, such as `A.C`, has told the clients.
    pub fn forget(&mut self, consumer: &str) {
        self.deliveries.retain(|(_, name, ..)| consumer.strip_prefix("A.") != Some(name));
        self.configs.remove(consumer);
        self.pin.clear();
    }

    /// Returns the message of a step, if it has one. An acknowledgement needs a delivery.
    pub fn of(&self, step: &Step, side: &Side) -> Option<Request> {
        match &step.action {
            Action::Stream { call, on, config } => {
                let new =
                    json!({"name": on, "storage": side.storage, "num_replicas": side.replicas});
                let config = self.config(on, call == "STREAM.UPDATE", new, config);
                Some(self.api(step.by, call, on, config))
            }
            Action::Consumer { call, on, config, request } => {
                let mut names = on.split('.');
                let mut body = request.clone();
                body.entry("stream_name").or_insert(json!(names.next()));
                let new = json!({"durable_name": names.next()});
                let config = self.config(on, is_update(request), new, config);
                body.entry("config").or_insert(config.into());
                Some(self.api(step.by, call, on, body))
            }
            Action::Api { call, on, body } => Some(self.api(step.by, call, on, body.clone())),
            Action::Publish { subject, payload, headers, .. } => Some(Request {
                subject: subject.clone(),
                headers: header_block(headers),
                payload: payload.clone(),
                answer: Answer::Likely,
            }),
            Action::Ack { back, body } => {
                let (.., subject) = self.deliveries.iter().rev().cycle().nth(*back)?;
                let answer =
                    if body.starts_with("+NXT") { Answer::Deliveries } else { Answer::Likely };
                Some(Request {
                    subject: subject.clone(),
                    headers: String::new(),
                    payload: body.clone(),
                    answer,
                })
            }
            _ => None,
        }
    }

    fn config(&self, name: &str, is_update: bool, new: Value, changes: &Fields) -> Fields {
        let current = if is_update { self.configs.get(name) } else { None };
        let base = current.or(new.as_object()).into_iter().flatten();
        base.chain(changes).map(|(field, value)| (field.clone(), value.clone())).collect()
    }

    fn api(&self, user: User, call: &str, on: &str, fields: Fields) -> Request {
        let prefix = if user == User::Guest { "owner.api" } else { "$JS.API" };
        let subject = format!("{prefix}.{call}.{on}").trim_end_matches('.').to_owned();

        let (headers, body): (Fields, Fields) =
            fields.into_iter().partition(|(name, _)| name.starts_with("Nats-"));
        let payload = match body.get("raw") {
            Some(raw) => text(raw).into(),
            None if body.is_empty() => String::new(),
            None => Value::Object(body).to_string().replace("@pin", &self.pin),
        };

        let answer = match call {
            "CONSUMER.MSG.NEXT" => Answer::Deliveries,
            "CONSUMER.RESET" | "DIRECT.GET" => Answer::Likely,
            _ => Answer::Certain,
        };
        Request { subject, headers: header_block(&headers), payload, answer }
    }
}

fn header_block(headers: &Fields) -> String {
    if headers.is_empty() {
        return String::new();
    }
    let lines: Vec<_> =
        headers.iter().map(|(name, value)| format!("{name}: {}", text(value))).collect();
    format!("NATS/1.0\r\n{}\r\n\r\n", lines.join("\r\n"))
}
