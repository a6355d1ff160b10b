//! Background sweeps over an account's streams. They remove sessions that should have ended while
//! the server was down, and retained messages whose publishers have lost the permission to publish
//! them. Periodic sweeps remove what has expired, whichever server stored it: timers are lost with
//! their server.

use super::context::Purpose;
use super::retained::expires_at;
use super::{ApiResponse, Due, Effect, Failure, IdHash, Job, Sessions, Task};
use crate::connections::mqtt::api;
use crate::connections::mqtt::names::{RETAINED, RETAINED_PREFIX, SESSIONS};
use crate::connections::mqtt::record::Record;
use crate::connections::mqtt::retained::Retained;
use std::collections::VecDeque;

/// The most sweep requests in flight; low, so that clients come first.
const MAX_OPEN: usize = 16;
/// The interval of the periodic sweeps; long, because they read whole streams.
pub(super) const INTERVAL_MS: u64 = 15 * 60 * 1000;

/// Returns whether a user (first argument) may publish to a subject (second).
pub type PublishCheck = Box<dyn Fn(&str, &str) -> bool + Send>;

/// What is looked for.
enum SweepTarget {
    /// Sessions that have ended.
    Ended,
    /// Sessions that have expired.
    ExpiredSessions,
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
    subjects: VecDeque<String>,
    open: usize,
}

impl Sweep {
    fn new(target: SweepTarget) -> Sweep {
        Sweep { target, offset: Some(0), subjects: VecDeque::new(), open: 0 }
    }

    fn stream(&self) -> &'static str {
        match self.target {
            SweepTarget::Ended | SweepTarget::ExpiredSessions => SESSIONS,
            SweepTarget::Forbidden(_) | SweepTarget::ExpiredRetained => RETAINED,
        }
    }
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
                let request = api::load_last(sweep.stream(), &subject);
                self.context.ask(None, Purpose::Swept, request);
            }

            if sweep.open == 0
                && let Some(offset) = sweep.offset.take()
            {
                sweep.open += 1;
                let filter = match sweep.target {
                    SweepTarget::Ended | SweepTarget::ExpiredSessions => {
                        format!("$MQTT.sess.{}*", self.context.settings.session_domain)
                    }
                    SweepTarget::Forbidden(_) | SweepTarget::ExpiredRetained => {
                        format!("{RETAINED_PREFIX}>")
                    }
                };
                let request = api::stream_subjects(sweep.stream(), &filter, offset);
                self.context.ask(None, Purpose::SweptList(offset), request);
            }

            if sweep.open > 0 {
                return;
            }
            self.sweeps.pop_front();
        }
    }

    /// Handles a response for the running sweep.
    pub(super) fn swept(&mut self, purpose: Purpose, response: Result<ApiResponse, Failure>) {
        let Some(sweep) = self.sweeps.front_mut() else { return };
        sweep.open -= 1;
        // What cannot be read is left for the next time.
        let Ok(response) = response else { return self.sweep() };

        if let Purpose::SweptList(offset) = purpose {
            let subjects = response.state.and_then(|state| state.subjects).unwrap_or_default();
            let next = offset + subjects.len() as u64;
            sweep.offset = (next < response.total && !subjects.is_empty()).then_some(next);
            sweep.subjects.extend(subjects.into_keys());
        } else if let Some(message) = response.message {
            match &sweep.target {
                SweepTarget::Ended => self.end_if_left(&message),
                SweepTarget::ExpiredSessions => {
                    if let Ok(record) = Record::decode(&message.payload()) {
                        if record.mqtt5.is_expired(self.context.now) {
                            self.come_due(Due::Expiry(IdHash::of(&record.id)));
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
