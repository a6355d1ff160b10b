//! Clients that publish.

use super::{Requester, Runner, classify, timestamp};
use crate::ledger::{FIRED, MessageId, Outcome, Published, padding};
use crate::program::Publish;
use crate::violation::Checked;
use crate::{Account, Message, Time};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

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
                    self.publish(server, step, *sent..*sent + count);
                }
                *sent += count;
                *due = self.now() + Duration::from_millis(step.every);
            }
            if producer.sent < producer.step.count {
                self.producers.push(producer);
            }
        }
    }

    /// Publishes the messages at these positions of a step.
    fn publish(&mut self, server: usize, step: &Publish, positions: Range<u64>) {
        // A schedule takes two ids, and the ledger needs consecutive ids for a batch.
        let count = if step.atomic && step.schedule > 0 { step.count.min(1) } else { step.count };
        let first = self.ledger.next_id();
        let batch = if step.atomic { first..first + count as usize } else { 0..0 };
        let stream = step.subject.split('.').next().unwrap_or_default();

        for position in positions.filter(|position| *position < count) {
            let (id, is_last) = (self.ledger.next_id(), position + 1 == count);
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
                // A schedule replaces an earlier schedule with the same subject.
                subject = format!("{stream}.schedule.{id}");
                let time = timestamp(self.now() + Duration::from_millis(step.schedule));
                headers.retain(|name, _| name.starts_with("Nats-Batch-"));
                headers.insert("Nats-Schedule".into(), format!("@at {time}"));
                headers.insert("Nats-Schedule-Target".into(), format!("{stream}{FIRED}"));
            }

            let payload = [id.to_string().into_bytes(), padding(step.padding)].concat();
            let published = Published {
                payload_bytes: payload.len(),
                sent: self.now(),
                ..Published::default()
            };
            let message =
                Message { header: header_block(&headers), ..Message::new(&subject, payload) };
            self.ledger.publish(Published {
                subject,
                headers,
                batch: batch.clone(),
                cancels,
                ..published.clone()
            });
            if step.schedule > 0 {
                let subject = format!("{stream}{FIRED}");
                self.ledger.publish(Published { subject, schedule: Some(id), ..published });
            }

            let requester =
                if is_last || !step.atomic { Requester::Producer(id) } else { Requester::Nobody };
            self.send(server, Account::Application, message, requester);
        }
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
        headers
    }

    pub(super) fn publish_answered(&mut self, id: MessageId, reply: &Message) -> Checked {
        let (mut outcome, ack) = classify(reply);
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

    /// Publishes a message, and waits for the reply. Returns whether the stream has decided.
    pub(super) fn probe(&mut self, stream: &str) -> Checked<bool> {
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

fn header_block(headers: &BTreeMap<String, String>) -> String {
    if headers.is_empty() {
        return String::new();
    }
    let lines: Vec<String> =
        headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    format!("NATS/1.0\r\n{}\r\n", lines.concat())
}
