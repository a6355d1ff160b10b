//! Clients that get messages.

use super::lockstep::{Reply, reply_of};
use super::{Requester, Runner};
use crate::ledger::{Outcome, id_of};
use crate::model::{Request, asks_for_many};
use crate::violation::Checked;
use crate::{Account, Message, Time};
use serde_json::{Value, json};
use std::time::Duration;

/// The time between two gets of a `poll` step.
const POLL_EVERY: Duration = Duration::from_millis(200);

const NO_MESSAGE: u64 = 10037;

/// The reply to any get, in the form of the reply to `STREAM.MSG.GET`.
fn as_response(reply: &Message) -> Reply {
    if let Some(sequence) = reply.header_value("Nats-Sequence") {
        let (sequence, subject) =
            (sequence.parse::<u64>().ok(), reply.header_value("Nats-Subject"));
        (Outcome::Confirmed, json!({ "message": { "seq": sequence, "subject": subject } }))
    } else if reply.status() == Some(404) {
        (Outcome::Refused, json!({ "error": { "err_code": NO_MESSAGE } }))
    } else {
        reply_of(reply)
    }
}

/// The replies to a direct get of several messages, in the form that the model predicts.
fn as_list(replies: &[Message]) -> Reply {
    let describe = |reply: &Message| {
        let number = |name| reply.header_value(name).and_then(|it| it.parse::<u64>().ok());
        let subject = reply.header_value("Nats-Subject").unwrap_or_default();
        json!({
            "seq": number("Nats-Sequence"),
            "subject": subject,
            "id": id_of(subject, &reply.payload),
            "length": reply.payload.len(),
            "pending": number("Nats-Num-Pending"),
            "previous": number("Nats-Last-Sequence"),
        })
    };
    match replies.split_last() {
        Some((end, messages)) if end.status() == Some(204) => {
            let messages = Vec::from_iter(messages.iter().map(describe));
            (Outcome::Confirmed, json!({ "messages": messages, "end": describe(end) }))
        }
        Some((status, [])) => reply_of(status),
        _ => (Outcome::Unknown, json!({ "status": "none" })),
    }
}

/// A get, with the time at which the get was sent or is due.
#[derive(Clone)]
pub(super) struct Get {
    stream: String,
    is_direct: bool,
    request: Value,
    pub time: Time,
}

impl Get {
    fn api(&self) -> &'static str {
        if self.is_direct { "DIRECT.GET" } else { "STREAM.MSG.GET" }
    }

    fn message(&self) -> Message {
        Message::new(&format!("$JS.API.{}.{}", self.api(), self.stream), self.request.to_string())
    }
}

impl Runner<'_> {
    fn new_get(&mut self, stream: &str, is_direct: bool, request: &Value) -> Checked<Get> {
        let request = self.resolve(stream, request)?;
        Ok(Get { stream: stream.to_owned(), is_direct, request, time: self.now() })
    }

    pub(super) fn get(&mut self, stream: &str, is_direct: bool, request: &Value) -> Checked {
        if asks_for_many(request) && !self.lockstep.is_calm() {
            return Ok(());
        }
        let get = self.new_get(stream, is_direct, request)?;
        let call = Request::Call(format!("{}.{stream}", get.api()), get.request.clone());
        let send = |runner: &mut Self| {
            let Some(server) = runner.next_server() else { return Ok(Vec::new()) };
            if asks_for_many(request) {
                let replies =
                    runner.converse(server, vec![get.message()], |it| it.status().is_some())?;
                return Ok(vec![as_list(&replies)]);
            }
            let get = Get { time: runner.now(), ..get };
            let Some(reply) = runner.request_at(server, Account::Application, get.message())?
            else {
                return Ok(vec![(Outcome::Unknown, json!({ "status": "none" }))]);
            };
            runner.get_answered(&get, &reply)?;
            Ok(vec![as_response(&reply)])
        };
        self.exchange(&call, send).map(drop)
    }

    pub(super) fn start_poll(&mut self, stream: &str, is_direct: bool, request: &Value) -> Checked {
        let get = self.new_get(stream, is_direct, request)?;
        self.polls.push(get);
        Ok(())
    }

    pub(super) fn run_polls(&mut self) {
        let now = self.now();
        for index in 0..self.polls.len() {
            if now < self.polls[index].time {
                continue;
            }
            self.polls[index].time = now + POLL_EVERY;
            let get = Get { time: now, ..self.polls[index].clone() };
            if let Some(server) = self.next_server() {
                self.send(server, Account::Application, get.message(), Requester::Reader(get));
            }
        }
    }

    pub(super) fn get_answered(&mut self, get: &Get, reply: &Message) -> Checked {
        let (_, response) = as_response(reply);
        let stored = &response["message"];
        let payload = get.is_direct.then_some(&reply.payload[..]);
        let found = stored["seq"].as_u64().zip(stored["subject"].as_str());
        let found = found.map(|(sequence, subject)| (sequence, subject, payload));
        if found.is_none() && response["error"]["err_code"] != NO_MESSAGE {
            self.ledger.called(&response, self.deployment.now());
            return Ok(());
        }
        self.count_call(get.api(), Outcome::Confirmed);
        let now = self.now();
        self.ledger.verify_read(&get.stream, (&get.request, get.is_direct), found, get.time, now)
    }
}
