//! The workers in lockstep. A worker is *present* while its consumer can deliver: while a pull
//! waits, or the deliver subject has a subscription.
//!
//! A present worker must get exactly the deliveries that the model names. The worker leaves before
//! any timer could cause or prevent a delivery, and returns afterwards. A worker stays only to
//! check the time of a redelivery, and then pulls a single message.

use super::check::DELIVERS_WITHIN;
use super::lockstep::{OVERRUN, SHOWS_WITHIN, Stepped};
use super::workers::Worker;
use super::{BUSY_TICK, REQUEST_TIMEOUT, Runner};
use crate::model::{Body, Delivery, Model, Request, SOURCE_LAG, Unpredictable, Window};
use crate::program::Answer;
use crate::violation::{Checked, require};
use crate::{Kind, Time, Violation};
use std::time::Duration;

/// The lifetime of a pull. The worker leaves before the pull expires.
pub(super) const PULL_LASTS: Duration = Duration::from_secs(60);
/// The number of turns that each worker gets after a step. The rest of a backlog waits for later
/// steps.
const TURNS: usize = 4;

impl Runner<'_> {
    fn with_worker<T>(&mut self, asset: &str, act: impl FnOnce(&mut Self, &mut Worker) -> T) -> T {
        let mut worker = self.workers.remove(asset).expect("the caller has found the worker");
        let result = act(self, &mut worker);
        self.workers.insert(asset.to_owned(), worker);
        result
    }

    fn worker_names(&self, is_wanted: impl Fn(&Worker) -> bool) -> Vec<String> {
        self.workers.iter().filter(|(_, it)| is_wanted(it)).map(|(name, _)| name.clone()).collect()
    }

    /// When the next timer of a consumer may fire, except for the timer `ignored`.
    fn next_timeout(&self, model: &Model, asset: &str, ignored: Option<Window>) -> Option<Time> {
        let Some((_, consumer)) = model.consumer(asset) else { return Some(Time::ZERO) };
        let open = consumer.timers().filter(|it| it.latest > self.now() && Some(*it) != ignored);
        open.map(|it| it.earliest).min()
    }

    /// Returns the time by which the consumer must know that its present worker has left.
    fn last_moment(&self, worker: &Worker) -> Option<Time> {
        let since = worker.present_since?;
        let timeout = self.next_timeout(&self.lockstep.model, &worker.behaviour.consumer, None);
        let timers = self.lockstep.timers.map(|it| it.earliest);
        [timeout, timers, Some(since + PULL_LASTS / 2)].into_iter().flatten().min()
    }

    /// When the next worker must leave.
    pub(super) fn next_departure(&self) -> Option<Time> {
        if !self.lockstep.is_active || self.lockstep.busy_since.is_some() {
            return None;
        }
        let moments = self.workers.values().filter_map(|worker| self.last_moment(worker));
        moments.min().map(|time| time.saturating_sub(self.lockstep.notice))
    }

    /// Collects a worker's deliveries, and makes the worker leave in time. No delivery may arrive
    /// between requests.
    pub(super) fn watch(&mut self, worker: &mut Worker) -> Checked {
        let asset = worker.behaviour.consumer.clone();
        for message in self.receive_for(worker) {
            match message.status() {
                None => worker.arrived.push_back(message),
                Some(100) => self.handle(worker, &message)?,
                Some(_) => {
                    let text =
                        format!("a pull of {asset} has ended with {}", message.header.trim());
                    return Err(Violation::new(Kind::WrongReply, &asset[..1], text));
                }
            }
        }
        if self.lockstep.busy_since.is_none() {
            let is_overdue =
                self.last_moment(worker).is_some_and(|it| it <= self.now() + BUSY_TICK);
            if is_overdue && self.deployment.has_real_time() {
                self.lockstep.is_late = true;
                worker.arrived.clear();
            }
            let extra = worker.arrived.front().map(|it| &it.reply);
            require!(
                extra.is_none(),
                WrongDelivery,
                &asset[..1],
                "{asset} has delivered {extra:?} without a cause"
            );
            if self.last_moment(worker).is_some_and(|it| it <= self.now() + self.lockstep.notice) {
                self.close_inbox(worker);
            }
        }
        Ok(())
    }

    pub(super) fn dismiss_workers(&mut self) -> Stepped {
        for asset in self.worker_names(|_| true) {
            self.with_worker(&asset, Runner::close_inbox);
        }
        self.sleep_until(self.lockstep.last_departure + self.lockstep.notice)
    }

    /// Makes each worker leave whose deliveries could race with a request. `trial` is the model
    /// after that request. Returns whether any worker has left.
    pub(super) fn dismiss_endangered_workers(
        &mut self,
        request: &Request,
        trial: &Model,
        when: Window,
    ) -> bool {
        let end = when.latest + self.lockstep.notice;
        let races_with_itself = match request {
            Request::Publish { messages, .. } => {
                messages.len() > 1 && trial.displaced > self.lockstep.model.displaced
            }
            // Whether a redelivery overtakes a new message depends on when each answer arrives.
            Request::Answers(_, answers) => {
                answers.len() > 1 && answers.iter().any(|it| it.1 == Answer::Nak)
            }
            // A new source may copy so fast that the stream's limits remove messages before they
            // are delivered.
            Request::Call(_, body) => body["sources"].is_array(),
        };
        let endangers_all =
            races_with_itself || trial.next_timers().is_some_and(|it| it.earliest <= end);

        let endangered = self.worker_names(|worker| {
            let asset = &worker.behaviour.consumer;
            let after = self.next_timeout(trial, asset, Some(when));
            let end_in = |model: &Model| model.streams.get(&asset[..1]).map(|it| it.last_sequence);
            let awaits_copy = end_in(trial) != end_in(&self.lockstep.model)
                && trial.consumer(asset).is_some_and(|(it, _)| !it.rules.limits.origins.is_empty());
            let end = if awaits_copy { end + SOURCE_LAG } else { end };
            self.last_moment(worker)
                .is_some_and(|it| endangers_all || it.min(after.unwrap_or(it)) <= end)
        });
        endangered.iter().for_each(|asset| self.with_worker(asset, Runner::close_inbox));
        !endangered.is_empty()
    }

    /// Lets the workers continue outside lockstep, beginning with the deliveries that they have
    /// already received.
    pub(super) fn release_workers(&mut self) -> Checked {
        for asset in self.worker_names(|_| true) {
            self.with_worker(&asset, |runner, worker| {
                for (received, answer) in std::mem::take(&mut worker.held) {
                    runner.answer(&asset, received, answer);
                }
                std::mem::take(&mut worker.arrived)
                    .iter()
                    .try_for_each(|it| runner.handle(worker, it))
            })?;
        }
        Ok(())
    }

    /// Waits for the deliveries that the request under way causes.
    pub(super) fn receive_deliveries(&mut self) -> Stepped {
        self.receive_due(self.worker_names(|it| it.present_since.is_some()), false)
    }

    /// Waits until these workers have all that their consumers can deliver. `is_at_rest` says that
    /// the streams are not changing.
    fn receive_due(&mut self, mut awaited: Vec<String>, is_at_rest: bool) -> Stepped {
        let deadline = self.now() + SHOWS_WITHIN;
        loop {
            for asset in std::mem::take(&mut awaited) {
                if self.judge_arrived(&asset, is_at_rest, deadline)? {
                    awaited.push(asset);
                }
            }
            if awaited.is_empty() {
                return Ok(());
            }

            // A copy may take seconds. Meanwhile, the workers that have all their deliveries must
            // leave in time.
            let end = self.now() + BUSY_TICK + self.lockstep.notice;
            for asset in self.worker_names(|it| self.last_moment(it).is_some_and(|it| it <= end)) {
                if !awaited.contains(&asset) && self.workers[&asset].arrived.is_empty() {
                    self.with_worker(&asset, Runner::close_inbox);
                }
            }
            let earliest = self.now() - self.lockstep.slack;
            self.lockstep.busy_since = self.lockstep.busy_since.max(Some(earliest));
            self.tick(BUSY_TICK)?;
        }
    }

    /// Checks the deliveries that a worker has received. Returns whether the worker must wait longer.
    fn judge_arrived(&mut self, asset: &str, is_at_rest: bool, deadline: Time) -> Stepped<bool> {
        let now = self.now();
        loop {
            let worker = &self.workers[asset];
            if self.last_moment(worker).is_some_and(|it| it <= now + BUSY_TICK) {
                return Err(OVERRUN.into());
            }
            if worker.arrived.is_empty() {
                break;
            }
            self.judge_delivery(asset, is_at_rest)?;
        }
        let Some(since) = self.workers[asset].present_since else { return Ok(false) };

        let (stream, consumer) = self.lockstep.model.consumer(asset).expect("a worker is present");
        let choices = consumer.choices(stream, now);
        require!(
            choices.is_empty() || now < deadline,
            NotDelivered,
            &asset[..1],
            "{asset} has delivered none of {choices:?}"
        );
        // The consumer gives up on a message only once the consumer has noticed the worker.
        let may_be_unnoticed = consumer.has_spent(now) && now < since + self.lockstep.notice;
        if !choices.is_empty() || may_be_unnoticed {
            return Ok(true);
        }
        self.lockstep.model.idle(asset, now);
        Ok(false)
    }

    /// Checks the next delivery that has arrived, and chooses the answer.
    fn judge_delivery(&mut self, asset: &str, is_at_rest: bool) -> Checked {
        let when =
            Window { earliest: self.lockstep.busy_since.expect("a cause"), latest: self.now() };
        self.with_worker(asset, |runner, worker| {
            let message = worker.arrived.pop_front().expect("the caller has seen a delivery");
            require!(
                worker.present_since.is_some(),
                WrongDelivery,
                &asset[..1],
                "{asset} exceeds its batch"
            );
            let (received, answer) = runner.record(worker, &message)?;
            let [count, sequence, consumer_sequence, _, left] = received.numbers;
            let left = is_at_rest.then_some(left);
            let delivery =
                Delivery { body: Body::of(&message), count, sequence, consumer_sequence, left };
            runner.lockstep.model.deliver(asset, &delivery, when)?;
            runner.tally.add("deliveries predicted", 1);

            let (_, consumer) = runner.lockstep.model.consumer(asset).expect("it has delivered");
            if consumer.rules.needs_no_acks {
                runner.ledger.finished(asset, received.id, when.latest);
                runner.lockstep.refresh_timers();
            } else if answer != Answer::Ignore {
                worker.held.push((received, answer));
            }
            Ok(())
        })
    }

    /// Gives the workers their turns, and compares streams and consumers with the model after each.
    pub(super) fn settle(&mut self) -> Stepped {
        for turn in 0.. {
            self.await_match(SHOWS_WITHIN, Runner::compare_states)?;
            self.await_match(SHOWS_WITHIN, Runner::compare_infos)?;
            let mut has_acted = false;
            for asset in self.worker_names(|_| true) {
                has_acted |= self.take_turn(&asset, turn < TURNS)?;
            }
            if !has_acted {
                break;
            }
        }
        Ok(())
    }

    /// Lets a worker answer or pull. Returns whether the worker has done anything.
    fn take_turn(&mut self, asset: &str, wants_more: bool) -> Stepped<bool> {
        let worker = &self.workers[asset];
        let has_prompt_answer = worker.held.iter().any(|(_, answer)| *answer != Answer::AckLate);
        if !has_prompt_answer && wants_more && worker.wants_to_return() && self.enter(asset)? {
            return Ok(true);
        }

        // Late acknowledgements wait until the worker has nothing else to do.
        let answers = self.with_worker(asset, |runner, worker| {
            if !wants_more && !worker.held.is_empty() {
                runner.close_inbox(worker);
            }
            let now =
                worker.held.extract_if(.., |it| !has_prompt_answer || it.1 != Answer::AckLate);
            Vec::from_iter(now)
        });
        if answers.is_empty() {
            return Ok(false);
        }

        let numbered = answers.iter().map(|(received, answer)| (received.sequence(), *answer));
        let request = Request::Answers(asset.to_owned(), numbered.collect());
        self.exchange(&request, |runner| {
            runner.lockstep.unconfirmed = 0;
            answers
                .into_iter()
                .for_each(|(received, answer)| runner.answer(asset, received, answer));
            let deadline = runner.now() + REQUEST_TIMEOUT;
            while runner.lockstep.unconfirmed > 0 {
                require!(
                    runner.now() < deadline,
                    WrongReply,
                    &asset[..1],
                    "{asset} does not confirm an answer"
                );
                runner.tick(REQUEST_TIMEOUT)?;
            }
            Ok(Vec::new())
        })?;
        if self.lockstep.is_active { Ok(true) } else { Err(OVERRUN.into()) }
    }

    /// Makes a worker present, unless a timer is about to fire. Returns whether the worker has
    /// become present.
    fn enter(&mut self, asset: &str) -> Stepped<bool> {
        self.sleep_until(self.lockstep.last_departure + self.lockstep.notice)?;
        let end = self.now() + self.lockstep.slack + self.lockstep.notice;
        let timeout = self.next_timeout(&self.lockstep.model, asset, None);
        if self.lockstep.has_timer_by(end) || timeout.is_some_and(|it| it <= end) {
            return Ok(false);
        }
        for other in self.worker_names(|it| self.last_moment(it).is_some_and(|it| it <= end)) {
            self.with_worker(&other, Runner::close_inbox);
        }

        self.lockstep.busy_since = Some(self.now());
        self.with_worker(asset, |runner, worker| runner.present(worker, None));
        self.receive_due(vec![asset.to_owned()], true)?;
        self.lockstep.busy_since = None;
        Ok(true)
    }

    /// Lets a worker wait for the next redelivery, or for the end of a pause, if either can come by
    /// `end`. Returns whether a worker has waited.
    fn await_wake_up(&mut self, end: Time) -> Stepped<bool> {
        let wake_ups =
            self.workers.iter().filter(|(_, it)| it.has_pulls_left()).filter_map(|(asset, _)| {
                let (stream, consumer) = self.lockstep.model.consumer(asset)?;
                let is_pull = consumer.config["deliver_subject"].is_null();
                let wake_up = consumer.next_wake_up(stream, self.now())?;
                if is_pull { Some((wake_up, asset.clone())) } else { None }
            });
        let Some((window, asset)) = wake_ups.min() else { return Ok(false) };
        let deadline = window.latest + self.lockstep.slack;
        if window.earliest > end || self.lockstep.has_timer_by(deadline + self.lockstep.notice) {
            return Ok(false);
        }

        self.dismiss_workers()?;
        let sent = self.now();
        self.lockstep.busy_since = Some(window.earliest.max(sent));
        self.with_worker(&asset, |runner, worker| runner.present(worker, Some(1)));
        // Use short ticks, so that an early delivery is observed before the time at which it was
        // due.
        while self.workers[&asset].arrived.is_empty() {
            let (_, consumer) = self.lockstep.model.consumer(&asset).expect("it has a wake-up");
            if consumer.timers().all(|it| it != window) {
                return Err(Unpredictable("a leader has moved while a worker waited").into());
            }
            let is_late = self.now() > deadline.max(sent + self.lockstep.slack);
            require!(
                !is_late,
                NotDelivered,
                &asset[..1],
                "{asset} has delivered nothing within {window:?}"
            );
            self.tick(5 * BUSY_TICK)?;
        }
        self.judge_delivery(&asset, true)?;
        self.lockstep.busy_since = None;
        self.tally.add("deliveries predicted in time", 1);
        Ok(true)
    }

    /// Lets time pass, and gives the workers a turn after every timer.
    pub(super) fn pass_time(&mut self, duration: Duration) -> Stepped {
        let end = self.now() + duration;
        while self.now() < end {
            if !self.await_wake_up(end)? {
                let consumers =
                    self.workers.keys().filter_map(|it| self.lockstep.model.consumer(it));
                let timeouts = consumers.flat_map(|(_, it)| it.timers()).map(|it| it.latest);
                let next = timeouts.filter(|it| *it > self.now()).fold(end, Time::min);
                if self.lockstep.has_timer_by(next) {
                    self.outlast_timers()?;
                } else {
                    self.sleep_until(next)?;
                }
            }
            self.settle()?;
        }
        Ok(())
    }

    /// Lets the workers, who acknowledge everything by now, finish all that their consumers owe.
    pub(super) fn drain_in_turns(&mut self) -> Stepped {
        let (mut before, mut deadline) = (usize::MAX, Time::MAX);
        loop {
            self.settle()?;
            let model = &self.lockstep.model;
            let mut open = Vec::new();
            for asset in model.consumer_names() {
                let (stream, consumer) = model.consumer(&asset).expect("listed");
                open.extend(consumer.owed(stream).map(|sequence| (asset.clone(), sequence)));
            }
            let owed = open.len();
            if owed == 0 {
                return self.await_contents();
            }
            if owed < before {
                (before, deadline) = (owed, self.now() + DELIVERS_WITHIN);
            } else {
                require!(
                    self.now() < deadline,
                    Stalled,
                    "",
                    "the workers cannot finish {owed} messages, such as {:?}",
                    open[0]
                );
                self.pass_time(Duration::from_secs(1))?;
            }
        }
    }
}
