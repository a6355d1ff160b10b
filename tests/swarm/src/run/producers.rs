//! Clients that publish.

use super::lockstep::{Reply, reply_of};
use super::{REQUEST_TIMEOUT, Requester, Runner, classify, timestamp};
use crate::ledger::{FIRED, MessageId, Outcome, Published, padding};
use crate::model::{Body, Request, Window};
use crate::program::Publish;
use crate::violation::{Checked, require};
use crate::{Account, Message, Time};
use serde_json::json;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

/// The maximum number of a step's messages that lockstep sends one by one.
const MAX_SINGLES: u64 = 4;

/// A message to publish, with the ledger's records for the message and, if it is a schedule, for
/// the message that it produces.
struct Draft {
    message: Message,
    records: Vec<Published>,
    wants_reply: bool,
}

/// A `publish` step that has messages left.
pub(super) struct Producer {
    step: Publish,
    sent: u64,
    due: Time,
}

impl Producer {
    pub(super) fn due(&self) -> Time {
        self.due
    }

    pub(super) fn is_steady(&self) -> bool {
        self.step.steady
    }
}

impl Runner<'_> {
    pub(super) fn start_producer(&mut self, step: &Publish) -> Checked {
        if self.lockstep.is_active {
            return self.publish_in_turns(step);
        }
        self.producers.push(Producer { step: step.clone(), sent: 0, due: self.now() });
        self.run_producers();
        Ok(())
    }

    pub(super) fn run_producers(&mut self) {
        for mut producer in std::mem::take(&mut self.producers) {
            let Producer { step, sent, due } = &mut producer;
            if *due <= self.now() {
                let count =
                    if step.atomic || step.every == 0 { step.count } else { step.count.min(1) };
                if let Some(server) = self.next_server() {
                    let drafts = self.compose(step, *sent..*sent + count);
                    self.publish(server, drafts);
                }
                *sent += count;
                *due = self.now() + Duration::from_millis(step.every);
            }
            if producer.sent < producer.step.count {
                self.producers.push(producer);
            }
        }
    }

    /// Publishes a step's messages in lockstep: all at once, unless their effect on copies would
    /// depend on a race, or a fault could hit any of them.
    fn publish_in_turns(&mut self, step: &Publish) -> Checked {
        let whole = request_of(&self.compose(step, 0..step.count), step.atomic);
        let (mut trial, when) =
            (self.lockstep.model.clone(), Window::new(self.now(), self.lockstep.slack));
        let patterns = trial.apply(&whole, when);
        let is_orderly = patterns.is_ok()
            && (trial.displaced == self.lockstep.model.displaced || !self.ledger.has_copies())
            && (step.is_plain() || trial.streams.values().all(|it| it.keeps_what_it_stores()));
        let is_burst = step.atomic || (step.every == 0 && is_orderly && self.lockstep.is_calm());
        let stream = trial.streams.get(&step.subject[..1]);
        // As on the Go server, `discard: new` may refuse a fast batch that replaces messages.
        let may_be_full = trial.displaced != self.lockstep.model.displaced
            && stream.is_some_and(|it| it.rules.discards_new);
        let is_fast = step.flow > 0
            && !may_be_full
            && is_burst
            && !step.atomic
            && step.is_plain()
            && step.schedule == 0
            && stream.is_some_and(|it| it.config["allow_batched"] == true)
            && patterns.is_ok_and(|all| all.iter().all(|it| it["error"].is_null()));
        let (rounds, size) = if is_burst {
            (step.count.min(1), step.count)
        } else {
            (step.count.min(MAX_SINGLES), 1)
        };

        for round in 0..rounds {
            let drafts = self.compose(step, round * size..(round + 1) * size);
            let request = request_of(&drafts, step.atomic);
            let send = |runner: &mut Self| match is_fast && runner.lockstep.is_calm() {
                true => runner.publish_fast(drafts, step.flow),
                false => runner.publish_and_wait(drafts),
            };
            if self.exchange(&request, send)?.is_none() {
                break;
            }
            if self.lockstep.is_calm() {
                let settled = self.settle();
                self.or_leave(settled)?;
            } else if !self.outage_takes(&step.subject[..1]) {
                break;
            }
        }
        Ok(())
    }

    fn publish_and_wait(&mut self, drafts: Vec<Draft>) -> Checked<Vec<Reply>> {
        let Some(server) = self.next_server() else {
            return Ok(vec![(Outcome::Refused, json!({ "status": "no server" }))]);
        };
        let (awaited, deadline) = (self.publish(server, drafts), self.now() + REQUEST_TIMEOUT);
        while self.now() < deadline
            && !awaited.iter().all(|id| self.lockstep.acknowledgements.contains_key(id))
        {
            self.tick(REQUEST_TIMEOUT)?;
        }
        let mut replies = std::mem::take(&mut self.lockstep.acknowledgements);
        let missing = || (Outcome::Unknown, json!({ "status": "none" }));
        Ok(awaited.iter().map(|id| replies.remove(id).unwrap_or_else(missing)).collect())
    }

    /// Publishes a fast batch, and checks its flow control. Returns the acknowledgement that the end
    /// of the batch implies for each message.
    fn publish_fast(&mut self, drafts: Vec<Draft>, flow: u64) -> Checked<Vec<Reply>> {
        let server = self.next_server().expect("no fault is under way");
        let (first, count, sent) = (self.ledger.next_id(), drafts.len() as u64, self.now());
        let stream = drafts[0].message.subject[..1].to_owned();
        let mut messages = Vec::new();
        for (Draft { message, records, .. }, number) in drafts.into_iter().zip(1..) {
            records.into_iter().for_each(|it| self.ledger.publish(Published { sent, ..it }));
            // The operations 0, 1 and 2 start, continue and commit a batch.
            let operation = if number == count { 2 } else { u8::from(number > 1) };
            let reply = format!(".{first}.{flow}.fail.{number}.{operation}.$FI");
            messages.push(Message { reply, ..message });
        }

        let replies = self.converse(server, messages, |it| classify(it).1["type"].is_null())?;
        let mut acks = Vec::from_iter(replies.iter().map(|it| classify(it).1));
        let end = acks.pop().unwrap_or_default();
        let due = (0..count).step_by(flow as usize).filter(|_| count > 1);
        let due = Vec::from_iter(due.map(|it| json!({ "type": "ack", "seq": it, "msgs": flow })));
        require!(
            acks == due && end["count"] == count,
            WrongReply,
            &stream,
            "a fast batch of {count} with the interval {flow} gets {} and {end}",
            json!(acks)
        );
        self.tally.add("fast batches", 1);

        let last = end["seq"].as_u64().unwrap_or(0);
        let implied = (0..count).map(|position| {
            let ack = json!({ "seq": (last + position + 1).saturating_sub(count) });
            let reply = Message::new("", ack.to_string());
            self.publish_answered(first + position as usize, &reply).map(|()| reply_of(&reply))
        });
        let replies = implied.collect();
        self.lockstep.acknowledgements.clear();
        replies
    }

    /// Returns the messages that get a reply.
    fn publish(&mut self, server: usize, drafts: Vec<Draft>) -> Vec<MessageId> {
        let mut awaited = Vec::new();
        for Draft { message, records, wants_reply } in drafts {
            let (id, sent) = (self.ledger.next_id(), self.now());
            records.into_iter().for_each(|it| self.ledger.publish(Published { sent, ..it }));
            awaited.extend(wants_reply.then_some(id));
            let requester = if wants_reply { Requester::Producer(id) } else { Requester::Nobody };
            self.send(server, Account::Application, message, requester);
        }
        awaited
    }

    /// The messages at these positions of a step. They must be the next to be published.
    fn compose(&self, step: &Publish, positions: Range<u64>) -> Vec<Draft> {
        // An atomic batch has at most one schedule, because a schedule takes two ids and the ledger
        // needs consecutive ids for a batch.
        let count = if step.atomic && step.schedule > 0 { step.count.min(1) } else { step.count };
        let first = self.ledger.next_id();
        let batch = if step.atomic { first..first + count as usize } else { 0..0 };
        let stream = step.subject.split('.').next().unwrap_or_default();

        let (mut drafts, mut id) = (Vec::new(), first);
        for position in positions.filter(|position| *position < count) {
            let is_last = position + 1 == count;
            let mut subject = step.subject.replace('*', ["x", "y", "z"][position as usize % 3]);
            let mut headers = self.fill_in_headers(stream, step, position);
            if step.atomic {
                headers.insert("Nats-Batch-Id".into(), first.to_string());
                headers.insert("Nats-Batch-Sequence".into(), (position + 1).to_string());
                if is_last {
                    headers.insert("Nats-Batch-Commit".into(), "1".into());
                }
            }
            let mut cancels = None;
            if step.cancels
                && step.schedule == 0
                && let Some((schedule, its_subject)) = self.ledger.last_schedule(stream)
            {
                cancels = Some(schedule);
                subject = its_subject;
            }
            if step.schedule > 0 {
                // Give each schedule its own subject, because it would replace an earlier schedule
                // with the same subject.
                subject = format!("{stream}.schedule.{id}");
                let time = timestamp(self.now() + Duration::from_millis(step.schedule));
                headers.retain(|name, _| name.starts_with("Nats-Batch-"));
                headers.insert("Nats-Schedule".into(), format!("@at {time}"));
                headers.insert("Nats-Schedule-Target".into(), format!("{stream}{FIRED}"));
            }

            let payload = [id.to_string().into_bytes(), padding(step.padding)].concat();
            let published = Published { payload_bytes: payload.len(), ..Published::default() };
            let message =
                Message { header: header_block(&headers), ..Message::new(&subject, payload) };
            let batch = batch.clone();
            let mut records =
                vec![Published { subject, headers, batch, cancels, ..published.clone() }];
            if step.schedule > 0 {
                let subject = format!("{stream}{FIRED}");
                records.push(Published { subject, schedule: Some(id), ..published });
            }
            id += records.len();
            drafts.push(Draft { message, records, wants_reply: is_last || !step.atomic });
        }
        drafts
    }

    fn fill_in_headers(
        &self,
        stream: &str,
        step: &Publish,
        position: u64,
    ) -> BTreeMap<String, String> {
        let mut headers = step.headers.clone();
        for (name, value) in &mut headers {
            if name == "Nats-Msg-Id" {
                *value += &position.to_string();
            } else if value == "last" {
                let filter = if name.contains("Subject") { step.subject.as_str() } else { "" };
                *value = self.ledger.last_sequence(stream, filter).to_string();
            }
        }
        if let Some(scope) = step.rollups.get(position as usize).filter(|it| !it.is_empty()) {
            headers.insert("Nats-Rollup".into(), scope.clone());
        }
        headers
    }

    pub(super) fn publish_answered(&mut self, id: MessageId, reply: &Message) -> Checked {
        let (mut outcome, ack) = classify(reply);
        if self.lockstep.busy_since.is_some() {
            self.lockstep.acknowledgements.entry(id).or_insert_with(|| reply_of(reply));
        }
        self.ledger.publish_answered(id, &ack);
        if ack["duplicate"] == true {
            self.ledger.verify_duplicate(id)?;
            outcome = Outcome::Refused;
        }
        self.tally.add(format!("publish: {outcome:?}"), 1);
        self.deployment.note(&format!("  message {id}: {ack} {}", reply.header.trim()));
        match (outcome, ack["seq"].as_u64()) {
            (Outcome::Confirmed, Some(sequence)) => {
                self.ledger.acknowledged(id, sequence, self.deployment.now())
            }
            (Outcome::Refused, _) => self.ledger.refused(id),
            _ => Ok(()),
        }
    }

    /// Publishes a message, and waits for the reply. Returns whether the stream has either stored
    /// or refused the message.
    pub(super) fn probe(&mut self, stream: &str) -> Checked<bool> {
        if self.lockstep.is_active {
            let subject = format!("{stream}.x");
            self.publish_in_turns(&Publish { subject, count: 1, ..Publish::default() })?;
            return Ok(true);
        }
        let Some(server) = self.next_server() else { return Ok(false) };
        let (id, subject) = (self.ledger.next_id(), format!("{stream}.x"));
        let message = Message::new(&subject, id.to_string());
        let payload_bytes = message.payload.len();
        self.ledger.publish(Published {
            subject,
            payload_bytes,
            sent: self.now(),
            ..Published::default()
        });

        let Some(reply) = self.request_at(server, Account::Application, message)? else {
            return Ok(false);
        };
        self.publish_answered(id, &reply)?;
        Ok(reply.status().is_none() && classify(&reply).0 != Outcome::Unknown)
    }
}

fn request_of(drafts: &[Draft], is_atomic: bool) -> Request {
    let messages = drafts.iter().map(|draft| Rc::new(Body::of(&draft.message))).collect();
    Request::Publish { messages, is_atomic }
}

fn header_block(headers: &BTreeMap<String, String>) -> String {
    if headers.is_empty() {
        return String::new();
    }
    let lines: Vec<String> =
        headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    format!("NATS/1.0\r\n{}\r\n", lines.concat())
}
