//! Clients that get single messages.

use super::{Requester, Runner, classify};
use crate::ledger::Outcome;
use crate::violation::Checked;
use crate::{Account, Message, Time};
use serde_json::Value;
use std::time::Duration;

/// The time between two gets of a `poll` step.
const POLL_EVERY: Duration = Duration::from_millis(200);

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
    fn new_get(&self, stream: &str, is_direct: bool, request: &Value) -> Get {
        let request = self.with_sequence(stream, request);
        Get { stream: stream.to_owned(), is_direct, request, time: self.now() }
    }

    pub(super) fn get(&mut self, stream: &str, is_direct: bool, request: &Value) -> Checked {
        let Some(server) = self.next_server() else { return Ok(()) };
        let get = self.new_get(stream, is_direct, request);
        let reply = self.request_at(server, Account::Application, get.message())?;
        reply.map_or(Ok(()), |reply| self.get_answered(&get, &reply))
    }

    pub(super) fn start_poll(&mut self, stream: &str, is_direct: bool, request: &Value) -> Checked {
        self.polls.push(self.new_get(stream, is_direct, request));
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
        const NO_MESSAGE: u64 = 10037;
        let (_, response) = classify(reply);
        let stored = &response["message"];
        let found = if let Some(sequence) = reply.header_value("Nats-Sequence") {
            let subject = reply.header_value("Nats-Subject").unwrap_or_default();
            Some((sequence.parse().expect("a sequence"), subject, Some(&reply.payload[..])))
        } else if let Some((sequence, subject)) =
            stored["seq"].as_u64().zip(stored["subject"].as_str())
        {
            Some((sequence, subject, None))
        } else if reply.status() == Some(404) || response["error"]["err_code"] == NO_MESSAGE {
            None
        } else {
            return Ok(());
        };
        self.count_call(get.api(), Outcome::Confirmed);
        let now = self.now();
        self.ledger.verify_read(&get.stream, (&get.request, get.is_direct), found, get.time, now)
    }
}
