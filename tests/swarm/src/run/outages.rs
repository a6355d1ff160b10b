//! Faults and moves in lockstep.
//!
//! The workers leave before an outage. Publishes and removals go on, one at a time, until a request
//! has no clear reply. The model then has two states, with and without that request, and the
//! recovered servers must show one of them. Everything else must be as before the outage.

use super::Runner;
use super::check::{HEALS_WITHIN, REQUESTS_END_WITHIN};
use super::lockstep::{Halt, Reply, Stepped};
use crate::ledger::{Outcome, id_of};
use crate::model::pattern::fits;
use crate::model::{Model, Request, SOURCE_LAG, Unpredictable, Window};
use crate::program::Step;
use crate::violation::Checked;
use crate::{Account, Time};
use std::collections::BTreeSet;
use std::time::Duration;

/// After this time, a consumer has in practice stored its unconfirmed state, although that is not
/// guaranteed.
const REST: Duration = Duration::from_millis(300);
/// The interval of RAFT's heartbeats.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// No outage, with its recovery, lasts this long.
const LONGEST: Duration = Duration::from_secs(200);

pub(super) struct Outage {
    start: Time,
    /// [`Ledger::losses`](crate::ledger::Ledger::losses) at the start.
    losses: usize,
    /// No request has an unknown outcome, and no mirror or source has messages left to copy.
    takes_requests: bool,
    /// The state of the model if the request with the unknown outcome has taken effect.
    alternative: Option<Model>,
}

impl Runner<'_> {
    /// Whether a step may move a leader or a replica.
    pub(super) fn is_move(&self, step: &Step) -> bool {
        match step {
            Step::UpdateStream { config, .. } => {
                config["num_replicas"].is_u64() || config["placement"].is_object()
            }
            Step::Consumer { name, config } => {
                config["num_replicas"].is_u64() && self.configs.contains_key(name)
            }
            Step::Call { api, .. } | Step::Admin { api, .. } => !super::operator::is_read(api),
            _ => false,
        }
    }

    /// Begins the outage of a fault or a move. Returns `false` for a move that must be skipped,
    /// because the model cannot predict its effect. Only a fault may make a verdict uncertain.
    pub(super) fn begin_outage(&mut self, is_fault: bool) -> Stepped<bool> {
        self.faults.has_crashed = false;
        self.dismiss_workers()?;
        self.sleep_until(self.now() + REST)?;
        // Let all schedules fire first, because an outage would change the order of firings and
        // other timers.
        while self.lockstep.model.last_firing().is_some() {
            self.outlast_timers()?;
        }
        self.keep_clear(Duration::ZERO)?;
        if !is_fault && let Err(reason) = self.lockstep.model.clone().reopen(self.now()) {
            self.skip(reason);
            return Ok(false);
        }

        let takes_requests = !self.lockstep.has_timer_by(self.now() + LONGEST);
        let (start, losses) = (self.now(), self.ledger.losses);
        self.lockstep.outage = Some(Outage { start, losses, takes_requests, alternative: None });
        self.lockstep.model.reopen(self.deployment.now())?;
        Ok(true)
    }

    /// Tells the model of each new consumer leader. Leaders also move between outages, because the
    /// servers spread their leaders for a minute after a restart.
    pub(super) fn watch_elections(&mut self) {
        const ELECTED: &str = "$JS.EVENT.ADVISORY.CONSUMER.LEADER_ELECTED.";
        if self.servers == 1 || !self.lockstep.is_active {
            return;
        }
        let Some(advisories) = self.lockstep.elections.and_then(|it| self.deployment.receive(it))
        else {
            let server = (0..self.servers).find(|it| self.deployment.accepts_clients(*it));
            self.lockstep.elections = server.map(|server| {
                self.deployment.subscribe(server, Account::Application, &format!("{ELECTED}>"))
            });
            return;
        };
        for advisory in advisories {
            self.lockstep.model.elect(&advisory.subject[ELECTED.len()..], self.deployment.now());
        }
    }

    /// Whether a fault of this outage is documented to lose data.
    fn may_have_lost(&self) -> bool {
        self.lockstep.outage.as_ref().is_some_and(|it| it.losses != self.ledger.losses)
    }

    /// Whether a request to this stream can be sent while the faults last.
    pub(super) fn outage_takes(&self, stream: &str) -> bool {
        let is_open = self.lockstep.outage.as_ref().is_some_and(|it| it.takes_requests);
        let stream = self.lockstep.model.streams.get(stream);
        let is_timeless = |name: &String| self.lockstep.model.streams[name].max_age() > LONGEST;
        is_open
            && !self.may_have_lost()
            && self.faults.due().is_some()
            && stream.is_some()
            && self.lockstep.model.streams.keys().all(is_timeless)
    }

    /// Whether a step takes place before the servers have recovered.
    pub(super) fn belongs_to_outage(&self, step: &Step) -> bool {
        match step {
            Step::Wait { .. } | Step::Fault(_) => self.faults.due().is_some(),
            Step::Purge { stream, .. } | Step::DeleteMessage { stream, .. } => {
                self.outage_takes(stream)
            }
            Step::Publish(it) => {
                let has_timer = it.schedule > 0 || it.headers.contains_key("Nats-TTL");
                !has_timer && !it.steady && self.outage_takes(&it.subject[..1])
            }
            _ => false,
        }
    }

    pub(super) fn judge_in_outage(
        &mut self,
        request: &Request,
        replies: &[Reply],
        when: Window,
    ) -> Stepped {
        let mut changed = self.lockstep.model.clone();
        let patterns = changed.apply(request, when)?;
        changed.reopen(when.latest)?;
        let (outcome, reply) = replies.first().expect("one request at a time");
        let has_losses = self.may_have_lost();
        let outage = self.lockstep.outage.as_mut().expect("an outage");
        outage.takes_requests &= !self.ledger.has_copies();

        if (*outcome == Outcome::Confirmed && !has_losses) || fits(reply, &patterns[0]) {
            self.lockstep.model = changed;
            self.lockstep.refresh_timers();
            return Ok(self.compare_replies(request, replies, &patterns)?);
        }
        if *outcome == Outcome::Refused {
            return Ok(());
        }
        let in_flight = &mut self.ledger.exact.in_flight;
        match request {
            Request::Publish { messages, .. } => {
                in_flight.extend(messages.iter().filter_map(|it| id_of(&it.subject, &it.payload)))
            }
            Request::Call(api, _) if api.contains("PURGE") || api.contains("MSG.DELETE") => {}
            _ => return Err(Unpredictable("a change of settings has had no reply").into()),
        }
        in_flight.extend(
            stored(&self.lockstep.model).symmetric_difference(&stored(&changed)).map(|it| it.1),
        );
        outage.takes_requests = false;
        outage.alternative = Some(changed);
        Ok(())
    }

    /// Lets the faults end, and checks that the servers recover in time and without a change.
    pub(super) fn end_outage(&mut self) -> Checked {
        if self.lockstep.outage.is_none() {
            return Ok(());
        }
        let outcome = self.recover();
        self.or_leave(outcome)?;
        self.lockstep.outage = None;
        if self.lockstep.is_active {
            self.tally.add("outages: resolved", 1);
            let settled = self.settle();
            self.or_leave(settled)?;
        }
        Ok(())
    }

    fn recover(&mut self) -> Stepped {
        self.outlast_faults()?;
        let ended = self.now();
        let outage = self.lockstep.outage.as_mut().expect("an outage");
        let (start, mut alternative) = (outage.start, outage.alternative.take());
        if alternative.is_some() {
            self.sleep_until(ended + REQUESTS_END_WITHIN)?;
        } else if self.servers > 1 {
            // A server looks recovered until the server learns of a move or of a new leader.
            self.sleep_until(ended + HEARTBEAT + self.lockstep.slack)?;
        }
        self.eventually(|runner| {
            if !runner.may_have_lost() {
                runner.require_health()?;
                for name in Vec::from_iter(runner.lockstep.model.streams.keys().cloned()) {
                    runner.require_origins(&name, ended)?;
                    runner.consumers_of(&name, false)?;
                }
            }
            Ok(())
        })?;
        if self.may_have_lost() {
            return Err(Unpredictable("the durability setting permits a loss").into());
        }
        // Such a replica fails with its next message. See `docs/limitations.md`.
        let mut streams = self.lockstep.model.streams.iter().filter(|it| it.1.rules.replicas > 1);
        if streams.any(|(name, _)| self.deployment.has_only_logged_write_error(name)) {
            return Err(Unpredictable("a replica has yet to act on a failed write").into());
        }
        // A copy that has just connected may need `SOURCE_LAG` for its first message. Do not publish
        // yet if that message would expire first. See `docs/limitations.md`.
        let mut origins = self.lockstep.model.streams.values().filter(|it| !it.readers.is_empty());
        if origins.any(|it| it.max_age() <= SOURCE_LAG + self.lockstep.slack) {
            self.sleep_until(self.now() + SOURCE_LAG)?;
        }

        let now = self.now();
        for model in alternative.iter_mut().chain([&mut self.lockstep.model]) {
            model.reopen(now)?;
            model
                .resume_sources(Window { earliest: start, latest: now }, self.faults.has_crashed)?;
        }
        self.lockstep.refresh_timers();
        let before = stored(&self.lockstep.model);
        let removes = alternative.as_ref().is_some_and(|it| !stored(it).is_superset(&before));
        let mut has_taken_effect = false;
        let found = self.await_match(HEALS_WITHIN, |runner| {
            let outcome = runner.compare_contents();
            if let (Err(_), Some(other)) = (&outcome, &mut alternative) {
                std::mem::swap(other, &mut runner.lockstep.model);
                has_taken_effect = !has_taken_effect;
                return runner.compare_contents();
            }
            outcome
        });
        self.excuse(found, alternative.is_some())?;
        self.lockstep.verified.clear();
        let found = self.await_match(HEALS_WITHIN, Runner::compare_infos);
        // A disk error or a power loss can undo a removal that consumers have already passed. See
        // `docs/limitations.md`.
        let may_undo =
            |name| self.ledger.has_failed_disk(name) || self.ledger.has_lost_power_alone(name);
        let is_undone = removes
            && !has_taken_effect
            && matches!(&found, Err(Halt::Broken(it)) if may_undo(&it.stream));
        self.excuse(found, is_undone)
    }

    /// If an operation in flight explains a difference from the model, lets the ledger judge that
    /// difference instead.
    fn excuse(&mut self, outcome: Stepped, is_partial: bool) -> Stepped {
        let Err(Halt::Broken(violation)) = &outcome else { return outcome };
        let stream = self.lockstep.model.streams.get(&violation.stream);
        let may_forget =
            stream.is_some_and(|it| it.consumers.values().any(|it| it.has_unconfirmed));
        if self.has_client_failed || !(is_partial || (may_forget && self.faults.has_crashed)) {
            return outcome;
        }
        self.deployment.note(&format!("  {violation}"));
        Err(Unpredictable(if is_partial {
            "a request has had a partial effect"
        } else {
            "a crash has undone what was not confirmed"
        })
        .into())
    }
}

/// The messages of a model, with their streams.
fn stored(model: &Model) -> BTreeSet<(&str, usize)> {
    let streams = model.streams.iter();
    let entries =
        streams.flat_map(|(name, it)| it.messages.values().map(move |it| (name.as_str(), it)));
    entries
        .filter_map(|(name, it)| Some((name, id_of(&it.body.subject, &it.body.payload)?)))
        .collect()
}
