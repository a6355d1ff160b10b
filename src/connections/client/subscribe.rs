//! Handles SUB and UNSUB: permissions, limits, and the shadow subscriptions of stream imports.

use super::Client;
use crate::in_turn;
use ::sublist::Subscription as _;
use eventloop::Io;
use nats_base::closed::ClosedState;
use nats_core::account::StreamImport;
use nats_core::account::imports::shadows;
use nats_core::subscription::{Destination, Subscription, is_too_deep};
use parser::compat::quote::{quote, quote_bytes};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Instant;

impl Client {
    pub(super) fn subscribe(
        &mut self,
        io: &mut Io<'_>,
        subject: &[u8],
        queue: Option<&[u8]>,
        sid: &[u8],
    ) {
        if !in_turn(io, || self.may_subscribe(subject, queue)) {
            return self.subscribe_violation(io, subject, queue, sid);
        }
        if self.has_too_many_tokens(subject) {
            let s = quote_bytes(subject);
            let sid = String::from_utf8_lossy(sid);
            let text = format!("Permissions Violation for Subscription to {s}, too many tokens");
            self.send_error(io, &text);
            let violation = "Subscription Violation Too Many Tokens";
            return log_error!(self.shared, "{violation} - Subject {s}, SID {sid}");
        }
        if self.is_at_subscription_limit() {
            return self.too_many_subscriptions(io);
        }

        if self.shared.subscription(sid).is_none() {
            let to = Destination::Client(self.shared.clone());
            if !self.insert(&Arc::new(Subscription::new(subject, queue, sid, to))) {
                return self.send_error(io, "Invalid Subject");
            }
        }
        if self.login.options.verbose {
            self.send_ok(io);
        }
    }

    pub(super) fn has_too_many_tokens(&self, subject: &[u8]) -> bool {
        let max = self.shared.server.settings().max_subscription_tokens;
        (max > 0 && memchr::memchr_iter(b'.', subject).count() >= max) || is_too_deep(subject)
    }

    pub(super) fn is_at_subscription_limit(&self) -> bool {
        usize::try_from(self.max_subscriptions)
            .is_ok_and(|max| self.shared.subscription_count() >= max)
    }

    /// Adds a subscription to the account. Returns `false` if its subject is invalid.
    pub(super) fn insert(&self, sub: &Arc<Subscription>) -> bool {
        self.shared.remember(sub);
        if self.account.subscribe(sub).is_err() {
            self.shared.forget(sub);
            return false;
        }
        if self.account.has_stream_imports() {
            self.add_shadows(sub, &self.account.stream_imports());
        }
        true
    }

    /// Adds shadow subscriptions in the accounts from which the client's account imports streams.
    #[cold]
    fn add_shadows(&self, sub: &Arc<Subscription>, imports: &[Arc<StreamImport>]) {
        for (exporter, shadow) in shadows(&self.account, sub, imports) {
            log_debug!(
                self.shared,
                "Creating import subscription on {} from account {}",
                quote_bytes(shadow.subject()),
                quote(&exporter.name)
            );
            if exporter.subscribe(&shadow).is_ok() {
                self.shared.remember_shadow(sub, shadow);
            } else {
                log_error!(
                    self.shared,
                    "Could not add shadow import subscription for account {}",
                    quote(&exporter.name)
                );
            }
        }
    }

    /// Updates shadow subscriptions after the account's stream imports changed. The shadow
    /// subscriptions of unchanged imports are kept.
    pub(crate) fn renew_shadows(&self) {
        let imports = self.account.stream_imports();
        for sub in self.shared.subscriptions() {
            let present = self.shared.retain_shadows(&sub, &imports);
            let present: HashSet<_> = present.iter().map(Arc::as_ptr).collect();
            let is_new = |import: &&Arc<StreamImport>| !present.contains(&Arc::as_ptr(import));
            let new: Vec<_> = imports.iter().filter(is_new).cloned().collect();
            self.add_shadows(&sub, &new);
        }
    }

    pub(super) fn may_subscribe(&self, subject: &[u8], queue: Option<&[u8]>) -> bool {
        if queue == Some(b"_sys_") {
            return false;
        }
        let Some(check) = &self.permissions else { return true };
        if !check.permissions.may_subscribe(subject, queue.unwrap_or_default()) {
            return false;
        }
        if check.permissions.reaches_denied(subject, queue.is_some_and(|q| !q.is_empty())) {
            self.shared.hold_denied();
        }
        true
    }

    #[cold]
    fn subscribe_violation(&self, io: &mut Io<'_>, raw: &[u8], queue: Option<&[u8]>, sid: &[u8]) {
        let subject = quote_bytes(raw);
        let sid = String::from_utf8_lossy(sid);
        let (using, of_queue) = match queue.map(quote_bytes) {
            Some(queue) => (format!(" using queue {queue}"), format!(", Queue: {queue}")),
            None => Default::default(),
        };
        self.send_error(io, &format!("Permissions Violation for Subscription to {subject}{using}"));
        self.shared.server.stats.failures.count_client_error("Subscription Violation");
        let line = format_args!("Subscription Violation - Subject {subject}{of_queue}, SID {sid}");
        self.shared.error_about(raw, line);
    }

    pub(super) fn too_many_subscriptions(&self, io: &mut Io<'_>) {
        if self.account.logs_subscription_limit(Instant::now()) {
            log_error!(self.shared, "maximum subscriptions exceeded");
        }
        self.send_error(io, "maximum subscriptions exceeded");
        self.shared
            .server
            .stats
            .failures
            .count_client_error(ClosedState::MaxSubscriptionsExceeded.text());
    }

    pub(super) fn unsubscribe(&mut self, io: &mut Io<'_>, sid: &[u8], max: Option<i64>) {
        let sub = self.shared.subscription(sid);
        if self.login.options.verbose {
            self.send_ok(io);
        }
        let Some(sub) = sub else { return };
        let max = max.unwrap_or(0);
        if max > 0 && max > sub.delivered() {
            sub.set_max(max);
        } else {
            sub.set_max(0);
            self.remove(&sub);
        }
    }

    pub(super) fn remove(&mut self, sub: &Arc<Subscription>) {
        if self.shared.server.log.trace_enabled() {
            self.shared.trace_removal(sub);
        }
        sub.close();
        self.shared.forget(sub);
        self.account.unsubscribe(sub);
    }

    pub(super) fn drop_subscriptions(&mut self) {
        let subs = self.shared.forget_all();
        // Do not trace each removal during shutdown.
        let log = &self.shared.server.log;
        let trace = log.trace_enabled() && !self.shared.server.is_shutting_down();
        for sub in &subs {
            sub.close();
            if trace {
                self.shared.trace_removal(sub);
            }
        }
        self.account.unsubscribe_many(&subs);
        self.memo = None;
    }
}
