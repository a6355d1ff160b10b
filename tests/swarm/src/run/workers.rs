//! Clients that consume. Like the client libraries, a worker sends long pulls with heartbeats, and
//! pulls again only when its pull has ended, its connection has closed, or two heartbeats are missing.

use super::turns::PULL_LASTS;
use super::{Requester, Runner};
use crate::ledger::MessageId;
use crate::program::{Answer, Work};
use crate::violation::Checked;
use crate::{Account, Message, Subscription, Time};
use serde_json::json;
use std::collections::VecDeque;
use std::time::Duration;

/// The pause after a pull that was refused or has found no responder.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// How long a worker takes for [`Answer::AckLate`].
const LATE_BY: Duration = Duration::from_millis(300);

#[derive(Default)]
pub(super) struct Worker {
    pub behaviour: Work,
    inbox: Option<Inbox>,
    pull: Option<Pull>,
    next_pull: Time,
    /// The pulls that the worker has sent with its present behaviour.
    pulls: u64,
    /// The id under which a priority group has pinned the worker.
    pin: Option<String>,
    deliveries: usize,
    /// The acknowledgements that the worker has yet to send, with their times.
    late_answers: VecDeque<(Time, Received)>,
    /// The worker has given up a pull that may still be waiting.
    has_given_up: bool,

    /// In lockstep, since when the consumer can deliver to the worker.
    pub present_since: Option<Time>,
    /// In lockstep, the deliveries that the model has yet to judge.
    pub arrived: VecDeque<Message>,
    /// In lockstep, the answers that wait for the worker's turn.
    pub held: Vec<(Received, Answer)>,
}

/// What a worker needs to answer a delivery.
pub(super) struct Received {
    server: usize,
    reply: String,
    /// `None` for a delete marker.
    pub id: Option<MessageId>,
    /// The delivery count, the stream sequence, the consumer sequence, the timestamp, and the
    /// number of remaining messages.
    pub numbers: [u64; 5],
}

impl Received {
    pub(super) fn sequence(&self) -> u64 {
        self.numbers[1]
    }
}

struct Inbox {
    server: usize,
    subject: String,
    subscription: Subscription,
    since: Time,
}

struct Pull {
    messages_left: u64,
    last_heard: Time,
}

impl Worker {
    /// When the next late acknowledgement is due.
    pub(super) fn due(&self) -> Option<Time> {
        self.late_answers.front().map(|(due, _)| *due)
    }

    /// Whether more than one pull may be waiting. A worker that keeps its inbox cannot withdraw a
    /// pull that it has given up.
    pub(super) fn may_have_extra_pulls(&self) -> bool {
        self.has_given_up && self.behaviour.keeps_inbox
    }

    pub(super) fn has_pulls_left(&self) -> bool {
        self.behaviour.pulls == 0 || self.pulls < self.behaviour.pulls
    }

    fn wants_pull(&self, now: Time) -> bool {
        self.pull.is_none() && now >= self.next_pull && self.has_pulls_left()
    }

    pub(super) fn wants_to_return(&self) -> bool {
        self.present_since.is_none() && self.has_pulls_left()
    }

    fn expires(&self) -> Duration {
        Duration::from_millis(if self.behaviour.expires == 0 {
            30_000
        } else {
            self.behaviour.expires
        })
    }

    fn heartbeat(&self) -> Duration {
        self.expires() / 2
    }
}

impl Runner<'_> {
    pub(super) fn set_worker(&mut self, work: &Work) -> Checked {
        if !work.answers.is_empty() {
            let worker = self.workers.entry(work.consumer.clone()).or_default();
            worker.behaviour = work.clone();
            worker.pulls = 0;
        } else if let Some(mut worker) = self.workers.remove(&work.consumer) {
            if !self.lockstep.is_active {
                self.ledger.disturb();
            }
            self.close_inbox(&mut worker);
        }
        self.run_workers()
    }

    /// Drops the late answers of a stream's or consumer's workers, so that the answers do not reach
    /// a new stream or consumer of the same name.
    pub(super) fn drop_late_answers(&mut self, asset: &str) {
        let workers = self.workers.iter_mut().filter(|(name, _)| name.starts_with(asset));
        workers.for_each(|(_, worker)| worker.late_answers.clear());
    }

    pub(super) fn run_workers(&mut self) -> Checked {
        let mut workers = std::mem::take(&mut self.workers);
        let outcome = workers.values_mut().try_for_each(|worker| self.run_worker(worker));
        self.workers = workers;
        outcome
    }

    fn run_worker(&mut self, worker: &mut Worker) -> Checked {
        if self.lockstep.is_active {
            return self.watch(worker);
        }
        let Some(config) = self.configs.get(&worker.behaviour.consumer) else { return Ok(()) };
        let push_subject = config["deliver_subject"].as_str().map(str::to_owned);
        let group = config["priority_groups"][0].as_str().map(str::to_owned);

        for message in self.receive_for(worker) {
            self.handle(worker, &message)?;
        }
        while worker.due().is_some_and(|due| due <= self.now())
            && let Some((_, received)) = worker.late_answers.pop_front()
        {
            self.answer(&worker.behaviour.consumer, received, Answer::AckSync);
        }
        if worker
            .pull
            .as_ref()
            .is_some_and(|pull| self.now() > pull.last_heard + 2 * worker.heartbeat() + RETRY_AFTER)
        {
            self.tally.add("pulls without heartbeats", 1);
            self.deployment.note(&format!("  {} misses heartbeats", worker.behaviour.consumer));
            worker.pull = None;
            worker.has_given_up = true;
        }

        match push_subject {
            Some(subject) if worker.inbox.is_none() => self.open_inbox(worker, subject),
            None if worker.wants_pull(self.now()) => self.pull(worker, group, None),
            _ => {}
        }
        Ok(())
    }

    /// Takes the messages that have arrived for a worker.
    pub(super) fn receive_for(&mut self, worker: &mut Worker) -> Vec<Message> {
        let Some(inbox) = &worker.inbox else { return Vec::new() };
        self.deployment.receive(inbox.subscription).unwrap_or_else(|| {
            worker.late_answers.clear();
            self.close_inbox(worker);
            Vec::new()
        })
    }

    /// Lets a consumer deliver to its worker in lockstep. `batch` replaces the worker's own size.
    pub(super) fn present(&mut self, worker: &mut Worker, batch: Option<u64>) {
        let consumer = self.lockstep.model.consumer(&worker.behaviour.consumer);
        let config = consumer.expect("the caller has found the consumer").1.config.clone();
        match config["deliver_subject"].as_str() {
            Some(subject) => self.open_inbox(worker, subject.to_owned()),
            None => {
                self.pull(worker, config["priority_groups"][0].as_str().map(str::to_owned), batch)
            }
        }
        worker.present_since = Some(self.now());
    }

    fn open_inbox(&mut self, worker: &mut Worker, subject: String) {
        let Some(server) = self.next_server() else { return };
        let subscription = self.deployment.subscribe(server, Account::Application, &subject);
        worker.inbox = Some(Inbox { server, subject, subscription, since: self.now() });
    }

    pub(super) fn close_inbox(&mut self, worker: &mut Worker) {
        let was_pulling = worker.pull.take().is_some();
        if worker.present_since.take().is_some() || was_pulling {
            self.lockstep.last_departure = self.now();
        }
        if let Some(inbox) = worker.inbox.take() {
            self.deployment.unsubscribe(inbox.subscription);
            let config = self.configs.get(&worker.behaviour.consumer);
            let has_few_places =
                self.lockstep.is_active && config.is_some_and(|it| it["max_waiting"].is_u64());
            if was_pulling && (has_few_places || self.deployment.is_go()) {
                // Send an info request, which makes a server drop the abandoned pull. Otherwise
                // such pulls would count towards `max_waiting`. The Go server would also assign a
                // redelivery to the pull, and then put the redelivery at the end of the queue again.
                let subject = format!("$JS.API.CONSUMER.INFO.{}", worker.behaviour.consumer);
                self.send(
                    inbox.server,
                    Account::Application,
                    Message::new(&subject, ""),
                    Requester::Unread,
                );
            }
        }
    }

    fn pull(&mut self, worker: &mut Worker, group: Option<String>, batch: Option<u64>) {
        let consumer = worker.behaviour.consumer.clone();
        if !worker.behaviour.keeps_inbox || self.lockstep.is_active {
            self.close_inbox(worker);
            self.open_inbox(worker, format!("_INBOX.pull.{}", self.turn));
        } else if worker.inbox.is_none() {
            self.open_inbox(worker, format!("_INBOX.{consumer}.{}", self.turn));
        }
        let Some(inbox) = &worker.inbox else { return };

        let batch =
            batch.unwrap_or(if worker.behaviour.batch == 0 { 100 } else { worker.behaviour.batch });
        let nanos = |duration: Duration| duration.as_nanos() as u64;
        let mut request = json!({ "batch": batch, "expires": nanos(worker.expires()), "idle_heartbeat": nanos(worker.heartbeat()) });
        if self.lockstep.is_active {
            request = json!({ "batch": batch, "expires": nanos(PULL_LASTS) });
        }
        if let Some(group) = group {
            request["group"] = group.into();
        }
        if let Some(pin) = &worker.pin {
            request["id"] = pin.as_str().into();
        }
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{consumer}");
        let message =
            Message { reply: inbox.subject.clone(), ..Message::new(&subject, request.to_string()) };
        self.send(inbox.server, Account::Application, message, Requester::Nobody);
        worker.pulls += 1;
        worker.pull = Some(Pull { messages_left: batch, last_heard: self.now() });
    }

    pub(super) fn handle(&mut self, worker: &mut Worker, message: &Message) -> Checked {
        let Some(server) = worker.inbox.as_ref().map(|it| it.server) else { return Ok(()) };
        if let Some(pull) = &mut worker.pull {
            pull.last_heard = self.now();
        }
        match message.status() {
            None => return self.process(worker, message),
            Some(100) => {
                let flow_control =
                    message.header_value("Nats-Consumer-Stalled").unwrap_or(&message.reply);
                if !flow_control.is_empty() {
                    self.send(
                        server,
                        Account::Application,
                        Message::new(flow_control, ""),
                        Requester::Nobody,
                    );
                }
            }
            Some(status) => {
                worker.pull = None;
                if status == 423 {
                    worker.pin = None;
                }
                if status != 408 {
                    worker.next_pull = self.now() + RETRY_AFTER;
                    // A 408 may follow, which the worker would mistake for the end of its next
                    // pull.
                    worker.has_given_up = true;
                }
            }
        }
        Ok(())
    }

    /// Records a delivery, and answers now or later.
    fn process(&mut self, worker: &mut Worker, message: &Message) -> Checked {
        let (received, answer) = self.record(worker, message)?;
        if answer == Answer::AckLate {
            // Acknowledge a redelivery sooner than a first delivery, so that acknowledgements
            // overtake each other.
            let due = self.now() + if received.numbers[0] > 1 { LATE_BY / 6 } else { LATE_BY };
            let position = worker.late_answers.partition_point(|(other, _)| *other <= due);
            worker.late_answers.insert(position, (due, received));
        } else {
            self.answer(&worker.behaviour.consumer, received, answer);
        }
        Ok(())
    }

    /// Records a delivery, and chooses the answer.
    pub(super) fn record(
        &mut self,
        worker: &mut Worker,
        message: &Message,
    ) -> Checked<(Received, Answer)> {
        let Inbox { server, since, .. } = *worker.inbox.as_ref().expect("a message has arrived");
        if let Some(pull) = &mut worker.pull {
            pull.messages_left -= 1;
        }
        if worker.pull.take_if(|pull| pull.messages_left == 0).is_some() {
            worker.present_since = None;
        }
        if let Some(pin) = message.header_value("Nats-Pin-Id") {
            worker.pin = Some(pin.to_owned());
        }

        // The subject ends with COUNT.SEQUENCE.CONSUMER_SEQUENCE.TIME.PENDING.
        let token =
            |from_end| message.reply.rsplit('.').nth(from_end).and_then(|it| it.parse().ok());
        let numbers = [4, 3, 2, 1, 0]
            .map(|it| token(it).unwrap_or_else(|| panic!("not a delivery: {message:?}")));
        let [count, sequence, ..] = numbers;
        let (consumer, now) = (&worker.behaviour.consumer, self.now());
        let is_repeated = worker.behaviour.repeats_answers && count <= 3;
        let turn = if is_repeated { sequence as usize } else { worker.deliveries };
        let answer = worker.behaviour.answers[turn % worker.behaviour.answers.len()];
        worker.deliveries += 1;
        self.tally.add(format!("answer: {answer:?}"), 1);
        self.deployment
            .note(&format!("  {consumer} delivers sequence {sequence}, count {count}: {answer:?}"));
        let id = self.ledger.delivered(consumer, message, (sequence, count), since, now)?;
        Ok((Received { server, reply: message.reply.clone(), id, numbers }, answer))
    }

    pub(super) fn answer(&mut self, consumer: &str, received: Received, answer: Answer) {
        let (sequence, now) = (received.sequence(), self.now());
        let Received { server, reply, id, .. } = received;
        if answer.is_final() {
            self.ledger.finished(consumer, id, now);
        }
        if answer == Answer::Term {
            self.ledger.terminated(consumer);
        }
        let requester = match (answer, id) {
            (Answer::AckSync | Answer::AckLate, Some(id)) => {
                Requester::Worker { consumer: consumer.to_owned(), id, sequence, sent: now }
            }
            _ if answer != Answer::Ack && self.lockstep.is_active => Requester::Answer,
            _ => Requester::Nobody,
        };
        self.lockstep.unconfirmed += usize::from(!matches!(requester, Requester::Nobody));
        let body = match answer {
            Answer::Ack | Answer::AckSync | Answer::AckLate => "+ACK",
            Answer::Nak => "-NAK",
            Answer::NakWithDelay => {
                &format!(r#"-NAK {{"delay": {}}}"#, Answer::NAK_DELAY.as_nanos())
            }
            Answer::InProgress => "+WPI",
            Answer::Term => "+TERM",
            Answer::Ignore => return,
        };
        self.send(server, Account::Application, Message::new(&reply, body), requester);
    }
}
