//! Rate limits on a connection. A message that exceeds a limit stays in the input, and the
//! connection is not read until the limit allows the message (docs/extensions.md).
//!
//! A message reserves budget from the limiters of the user, the account and the stream, in that
//! order. It reserves from a limiter only after it has waited for the previous limiter. A user who
//! is waiting for the user limit therefore takes nothing from the budget of other users.

use super::{Client, TIMER_THROTTLE};
use eventloop::Io;
use jetstream_api::rate_limit::{MIN_CREDITED_BYTES, RateLimit};
use jetstream_api::spelling::{RATE_LIMIT_KEYS, mistaken_extension};
use nats_core::account::Mapped;
use nats_core::account::rate_limits::{Limiter, RateLimitInfo};
use nats_core::auth::User;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The minimum length of a pause. Shorter pauses would cause more wake-ups, and the budget that
/// accrues during a pause is not lost.
const MIN_PAUSE_MS: u64 = 5;
/// A paused connection checks this often whether the limits have changed.
const MAX_PAUSE_MS: u64 = 1_000;

/// The rate limiters of a connection. Allocated only if at least one applies.
pub(super) struct Throttle {
    user: Option<Arc<Limiter>>,
    account: Option<Arc<Limiter>>,
    /// The most recently published subject and the limiter of its stream, if streams have rate
    /// limits.
    stream: Option<(Vec<u8>, Option<Arc<Limiter>>)>,
    /// The time of the read that is being processed.
    now: Instant,
    /// The message at the front of the input, if it is being delayed.
    waiting: Option<ThrottledMessage>,
    /// The connection was paused since the last PING was due.
    was_paused: bool,
}

struct ThrottledMessage {
    /// The limiter that the message waits for; `requested` counts the limiters that it has already
    /// reserved from.
    limiter: Arc<Limiter>,
    requested: usize,
    until: Instant,
}

impl Client {
    /// Applies the rate limit of the user that the connection logged in as.
    pub(super) fn set_rate_limit(&mut self, user: Option<&User>) {
        let own = user.and_then(|user| {
            let tags = user.token.as_ref().map_or(&[][..], |token| &token.tags);
            let (tagged, invalid) = RateLimit::of_tags(tags);
            if let Some(key) = invalid {
                log_warn!(self.shared, "Ignoring tag {key}: not a positive number");
            }
            let keys = tags.iter().filter_map(|tag| Some(tag.split_once(':')?.0));
            if let Some(mistake) = mistaken_extension(keys, RATE_LIMIT_KEYS) {
                log_warn!(self.shared, "Tag {mistake}");
            }

            let limit = if tagged.is_unlimited() { user.rate_limit } else { tagged };
            if limit.is_unlimited() {
                return None;
            }

            // An auth callout generates a new key for each connection, so identify the user by
            // name.
            let token = if self.login.options.jwt.is_empty() { user.token.as_ref() } else { None };
            let name = token.map(|token| &token.name).filter(|name| !name.is_empty());
            // Users of different issuers may have the same name.
            let issuer = token.map_or("", |token| &token.issuer);
            let key = format!("{issuer} {}", name.unwrap_or(&user.name));
            self.account.rate_limits.of_user(&key, limit)
        });
        self.renew_throttle(own);
    }

    fn renew_throttle(&mut self, user: Option<Arc<Limiter>>) {
        let limits = &self.account.rate_limits;
        self.rate_generation = limits.generation();
        let account = limits.of_account();
        let stream = limits.limits_streams().then(Default::default);
        let before = self.throttle.take();

        if before.is_some() || user.is_some() || account.is_some() {
            let [user, account] = [&user, &account].map(|own| own.as_ref().map(|l| l.limit()));
            self.shared.update_details(|details| {
                let delays = details.rate_limit.as_ref().map_or(0, |shown| shown.delays);
                let shown = RateLimitInfo { user, account, delays };
                details.rate_limit = (shown != RateLimitInfo::default()).then(|| Box::new(shown));
            });
        }

        if user.is_some() || account.is_some() || stream.is_some() {
            let was_paused = before.as_ref().is_some_and(|before| before.was_paused);
            let now = Instant::now();
            let waiting = before.and_then(|before| before.waiting);
            self.throttle =
                Some(Box::new(Throttle { user, account, stream, now, waiting, was_paused }));
        }
    }

    /// Picks up changed limits and returns whether any apply. Call it once per read.
    #[inline]
    pub(crate) fn prepare_throttle(&mut self) -> bool {
        if self.rate_generation != self.account.rate_limits.generation() {
            let user = self.throttle.as_ref().and_then(|throttle| throttle.user.clone());
            self.renew_throttle(user);
        }
        let Some(throttle) = &mut self.throttle else { return false };
        throttle.now = Instant::now();
        true
    }

    /// Whether a message may be published now. If not, the connection is paused, and the caller
    /// must leave the message in the input and ask again after the pause.
    pub(crate) fn within_rate(&mut self, io: &mut Io<'_>, subject: &[u8], bytes: usize) -> bool {
        let Some(throttle) = self.throttle.as_deref_mut() else { return true };
        if let Some((last, limiter)) = &mut throttle.stream
            && last != subject
        {
            // Find the stream by the mapped subject. For a weighted mapping, assume the first
            // destination.
            let mut mapped = Vec::new();
            let stored =
                match self.account.mappings().map(|m| m.map_into(subject, || 0, &mut mapped)) {
                    None | Some(Mapped::Unchanged) => subject,
                    Some(Mapped::Changed | Mapped::Dropped) => &mapped,
                };
            // A user who may not publish to a stream must not use up the stream's budget.
            let may_publish =
                self.permissions.as_ref().is_none_or(|check| check.permissions.may_publish(stored));
            *limiter = if may_publish { self.account.rate_limits.of_subject(stored) } else { None };
            subject.clone_into(last);
        }

        let stream = throttle.stream.as_ref().and_then(|(_, limiter)| limiter.as_ref());
        let limiters = [throttle.user.as_ref(), throttle.account.as_ref(), stream];
        let now = throttle.now;
        let mut requested = 0;
        if let Some(waiting) = throttle.waiting.take() {
            // Stop waiting for a limit that was changed or removed.
            let holds = limiters.iter().flatten().any(|own| Arc::ptr_eq(own, &waiting.limiter));
            if holds && waiting.until > now {
                pause(io, waiting.until - now);
                throttle.waiting = Some(waiting);
                throttle.was_paused = true;
                return false;
            }
            requested = waiting.requested - usize::from(!holds);
        }

        for (at, limiter) in limiters.into_iter().enumerate().skip(requested) {
            let Some(limiter) = limiter else { continue };
            let wait = limiter.reserve(bytes, now);
            if !wait.is_zero() {
                pause(io, wait);
                let until = now.checked_add(wait).unwrap_or(now);
                throttle.waiting =
                    Some(ThrottledMessage { limiter: limiter.clone(), requested: at + 1, until });
                throttle.was_paused = true;
                self.shared.update_details(|details| {
                    details.rate_limit.get_or_insert_default().delays += 1
                });
                self.shared.server.stats.rate_limit_delays.fetch_add(1, Ordering::Relaxed);
                return false;
            }
        }
        true
    }

    /// Charges a published payload to the window of its stream, and pauses the connection if the
    /// window is full.
    #[cold]
    pub(super) fn use_credit(&mut self, io: &mut Io<'_>, subject: &[u8], bytes: usize) {
        if bytes >= MIN_CREDITED_BYTES
            && let Some(window) = self.account.rate_limits.window_of(subject)
        {
            window.record(bytes);
            self.full_window = Some(window);
            self.awaits_credit(io);
        }
    }

    /// Pauses the connection if its publish window is still full, and returns whether the window is
    /// full.
    fn awaits_credit(&mut self, io: &mut Io<'_>) -> bool {
        self.full_window.take_if(|window| !window.is_full(Instant::now()));
        if self.full_window.is_some() {
            pause(io, Duration::ZERO);
        }
        self.full_window.is_some()
    }

    /// Whether a rate limit has paused the connection since the last call. The client's PONGs are
    /// then queued behind its messages, so missing PONGs do not make the connection stale.
    pub(crate) fn take_was_throttled(&mut self) -> bool {
        let was_rate_limited = self.throttle.as_mut().is_some_and(|throttle| {
            std::mem::replace(&mut throttle.was_paused, false) || throttle.waiting.is_some()
        });
        was_rate_limited || self.full_window.is_some()
    }

    /// Resumes the connection after a rate limit pause.
    pub(super) fn throttle_timer(&mut self, io: &mut Io<'_>) {
        // After a reload, a login may also have paused the connection. In that case the login
        // resumes the connection.
        if !self.awaits_credit(io) && !self.login.waits() {
            io.resume();
        }
    }
}

fn pause(io: &mut Io<'_>, wait: Duration) {
    let millis = u64::try_from(wait.as_millis()).unwrap_or(u64::MAX).saturating_add(1);
    io.pause();
    io.arm(TIMER_THROTTLE, millis.clamp(MIN_PAUSE_MS, MAX_PAUSE_MS));
}
