//! Background sweeps over an account's streams. They remove sessions that should have ended while
//! the server was down, and retained messages whose publishers have lost the permission to publish
//! them. Periodic sweeps remove what has expired, whichever server stored it: timers are lost with
//! their server.

use super::context::Purpose;
use super::flow::shared_consumers;
use super::retained::expires_at;
use super::{ApiResponse, Due, Effect, Failure, IdHash, Job, Sessions, Task};
use crate::connections::mqtt::api;
use crate::connections::mqtt::names::{MESSAGES, RETAINED, RETAINED_PREFIX, SESSIONS};
use crate::connections::mqtt::record::{Record, SHARED_CONSUMER_PREFIX};
use crate::connections::mqtt::retained::Retained;
use jetstream::config::ConsumerConfig;
use parser::line::has_no_separator;
use std::collections::{BTreeSet, VecDeque};

/// The most sweep requests in flight; low, so that clients come first.
const MAX_OPEN: usize = 16;
/// The interval of the periodic sweeps; long, because they read whole streams.
pub(super) const INTERVAL_MS: u64 = 15 * 60 * 1000;
/// The inactive threshold of a shared subscription's consumer without members, in nanoseconds. A
/// sweep misses a member that joins meanwhile, so it deletes nothing, and leaves the next sweeps
/// an hour to take the threshold back.
const ABANDONED_THRESHOLD: i64 = 3_600_000_000_000;

/// Returns whether a user (first argument) may publish to a subject (second).
pub type PublishCheck = Box<dyn Fn(&str, &str) -> bool + Send>;

/// What is looked for.
enum SweepTarget {
    /// Sessions that have ended.
    Ended,
    /// Sessions that have expired.
    ExpiredSessions,
    /// Consumers of shared subscriptions; follows [`SweepTarget::ExpiredSessions`].
    SharedConsumers,
    /// Retained messages that have expired.
    ExpiredRetained,
    /// Retained messages that are not allowed.
    Forbidden(PublishCheck),
}

/// One pass over a stream.
pub(super) struct Sweep {
    target: SweepTarget,
    /// The offset of the next page of subjects; `None` after the last page.
    offset: Option<u64>,
    /// The subjects, or names of consumers, that are still to be loaded.
    subjects: VecDeque<String>,
    open: usize,
    /// The consumers of the shared subscriptions in the records that were read.
    shared: BTreeSet<String>,
    /// A request has failed, so `shared` may be incomplete.
    has_failed: bool,
}

impl Sweep {
    fn new(target: SweepTarget) -> Sweep {
        Sweep {
            target,
            offset: Some(0),
            subjects: VecDeque::new(),
            open: 0,
            shared: BTreeSet::new(),
            has_failed: false,
        }
    }

    /// The request for a page of subjects or names.
    fn list(&self, domain: &str, offset: u64) -> api::Request {
        match self.target {
            SweepTarget::Ended | SweepTarget::ExpiredSessions => {
                api::stream_subjects(SESSIONS, &format!("$MQTT.sess.{domain}*"), offset)
            }
            SweepTarget::Forbidden(_) | SweepTarget::ExpiredRetained => {
                api::stream_subjects(RETAINED, &format!("{RETAINED_PREFIX}>"), offset)
            }
            SweepTarget::SharedConsumers => api::consumer_names(MESSAGES, offset),
        }
    }

    /// The request for one entry of a page.
    fn load(&self, entry: &str) -> api::Request {
        match self.target {
            SweepTarget::Ended | SweepTarget::ExpiredSessions => api::load_last(SESSIONS, entry),
            SweepTarget::Forbidden(_) | SweepTarget::ExpiredRetained => {
                api::load_last(RETAINED, entry)
            }
            SweepTarget::SharedConsumers => api::consumer_info(MESSAGES, entry),
        }
    }

    /// The request that corrects the inactive threshold of a shared subscription's consumer, if it
    /// is wrong. `configured` is the threshold of all MQTT consumers, or 0.
    fn correct_threshold(
        &self,
        config: serde_json::Value,
        configured: i64,
    ) -> Option<api::Request> {
        let mut config: ConsumerConfig = serde_json::from_value(config).ok()?;
        let is_abandoned = !self.shared.contains(&config.durable_name);
        if !is_shared(&config.durable_name) || (is_abandoned && self.has_failed) {
            return None;
        }
        let wanted = if is_abandoned && configured == 0 { ABANDONED_THRESHOLD } else { configured };
        if config.inactive_threshold == wanted {
            return None;
        }
        config.inactive_threshold = wanted;
        Some(api::create_consumer(MESSAGES, &config))
    }
}

/// Whether a name from a response is that of a shared subscription's consumer, and fits a subject.
fn is_shared(name: &str) -> bool {
    name.starts_with(SHARED_CONSUMER_PREFIX) && has_no_separator(name.as_bytes())
}

impl Sessions {
    /// Ends the sessions of this server that a crash has left behind.
    pub(super) fn sweep_sessions(&mut self) {
        self.sweeps.push_back(Sweep::new(SweepTarget::Ended));
        self.due.set(Due::Sweep, self.context.now.saturating_add(INTERVAL_MS));
        self.sweep();
    }

    /// Starts the periodic sweeps, unless earlier ones are still running.
    pub(super) fn sweep_periodically(&mut self) {
        self.due.set(Due::Sweep, self.context.now.saturating_add(INTERVAL_MS));
        if self.has_streams() && self.sweeps.is_empty() && !self.is_stopping {
            self.sweeps.push_back(Sweep::new(SweepTarget::ExpiredSessions));
            self.sweeps.push_back(Sweep::new(SweepTarget::ExpiredRetained));
            self.sweep();
        }
    }

    /// The permissions of users have changed: removes retained messages of this server whose
    /// publishers may not publish them any more.
    pub fn review_retained(&mut self, validate: PublishCheck, now: u64) {
        self.context.now = now;
        if self.has_streams() {
            self.sweeps.push_back(Sweep::new(SweepTarget::Forbidden(validate)));
            self.sweep();
        }
    }

    /// Resumes the first sweep.
    fn sweep(&mut self) {
        while let Some(sweep) = self.sweeps.front_mut() {
            while sweep.open < MAX_OPEN
                && let Some(subject) = sweep.subjects.pop_front()
            {
                sweep.open += 1;
                let request = sweep.load(&subject);
                self.context.ask(None, Purpose::Swept, request);
            }

            if sweep.open == 0
                && let Some(offset) = sweep.offset.take()
            {
                sweep.open += 1;
                let request = sweep.list(&self.context.settings.session_domain, offset);
                self.context.ask(None, Purpose::SweptList(offset), request);
            }

            if sweep.open > 0 {
                return;
            }
            if matches!(sweep.target, SweepTarget::ExpiredSessions) {
                sweep.target = SweepTarget::SharedConsumers;
                sweep.offset = Some(0);
            } else {
                self.sweeps.pop_front();
            }
        }
    }

    /// Handles a response for the running sweep.
    pub(super) fn swept(&mut self, purpose: Purpose, response: Result<ApiResponse, Failure>) {
        let Some(sweep) = self.sweeps.front_mut() else { return };
        sweep.open -= 1;
        sweep.has_failed |=
            response.as_ref().is_err_and(|failure| !failure.is(api::code::NO_MESSAGE));
        // What cannot be read is left for the next time.
        let Ok(response) = response else { return self.sweep() };

        if let Purpose::SweptList(offset) = purpose {
            let subjects = response.state.and_then(|state| state.subjects).unwrap_or_default();
            let names = response.consumers.unwrap_or_default();
            let next = offset + (subjects.len() + names.len()) as u64;
            sweep.offset = (next < response.total && next > offset).then_some(next);
            sweep.subjects.extend(subjects.into_keys());
            sweep.subjects.extend(names.into_iter().filter(|name| is_shared(name)));
        } else if let (Purpose::Swept, Some(config)) = (purpose, response.config) {
            let configured = self.context.settings.consumers.inactive_threshold;
            if matches!(sweep.target, SweepTarget::SharedConsumers)
                && let Some(request) = sweep.correct_threshold(config, configured)
            {
                sweep.open += 1;
                self.context.ask(None, Purpose::Nothing, request);
            }
        } else if let Some(message) = response.message {
            match &sweep.target {
                SweepTarget::Ended => self.end_if_left(&message),
                SweepTarget::SharedConsumers => {}
                SweepTarget::ExpiredSessions => {
                    if let Ok(record) = Record::decode(&message.payload()) {
                        if record.mqtt5.is_expired(self.context.now) {
                            self.come_due(Due::Expiry(IdHash::of(&record.id)));
                        } else {
                            let shared = shared_consumers(&record, self.context.settings.consumers);
                            sweep.shared.extend(shared.into_iter().map(|it| it.durable_name));
                        }
                    }
                }
                SweepTarget::ExpiredRetained => {
                    let deadline = expires_at(&message.header(), &message);
                    if deadline.is_some_and(|at| at <= self.context.now) {
                        // By sequence, which spares a newer message of the topic.
                        self.context.delete_marker_later(message.seq);
                    }
                }
                SweepTarget::Forbidden(validate) => {
                    let subject = message.subject.strip_prefix(RETAINED_PREFIX).unwrap_or_default();
                    let retained = Retained::decode(message.header(), message.payload());
                    let is_forbidden = retained.is_ok_and(|retained| {
                        retained.origin == self.context.settings.server
                            && !retained.source.is_empty()
                            && !retained.payload.is_empty()
                            && !validate(&retained.source, subject)
                    });
                    if is_forbidden {
                        self.context.effect(Effect::Forget(subject.to_owned()));
                    }
                }
            }
        }
        self.sweep();
    }

    /// Takes up a session whose timer or connection was lost with its server: it ends, or will
    /// expire.
    fn end_if_left(&mut self, message: &api::StoredMessage) {
        let Ok(record) = Record::decode(&message.payload()) else { return };
        let hash = IdHash::of(&record.id);
        if self.sessions.contains_key(&hash) {
            return;
        }

        let work = match (record.mqtt5.deadline(), record.mqtt5.expiry) {
            (Some(at), _) if at <= self.context.now => Task::Expire,
            _ if record.origin != self.context.settings.server => return,
            _ if record.clean => Task::End { has_consumers: true, has_staged: true },
            (Some(at), _) => {
                // Clients can write any time into a record.
                let latest = self.context.now.saturating_add(u64::from(u32::MAX) * 1000);
                return self.due.set(Due::Expiry(hash), at.min(latest));
            }
            (None, Some(expiry)) => Task::Rest { expiry },
            (None, None) => return,
        };
        self.sessions.entry(hash).or_default().jobs.push_back(Job { connection: 0, work });
        self.advance(hash);
    }
}
