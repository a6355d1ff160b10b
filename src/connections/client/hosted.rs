//! What connections of other protocols use of a client connection: clients of MQTT log in, subscribe and
//! publish by the same rules, and are shown in the same way. They read and write for themselves.

use super::Client;
use crate::base::closed::ClosedState;
use crate::core::account::{Account, Mappings, TrafficBatch};
use crate::core::auth::ConnectOptions;
use crate::core::auth::login::Occasion;
use crate::core::delivery::Fanout;
use crate::core::subscription::{Destination, Subscription};
use ::sublist::Subscription as _;
use eventloop::Io;
use parser::quote::quote;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// How far a login has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// It is being decided.
    Waits,
    /// The client was let in.
    In,
    /// The connection ends.
    Ends(ClosedState),
}

impl Client {
    /// The account that it is in.
    pub(crate) fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// The account's subject mappings.
    pub(crate) fn current_mappings(&self) -> Option<Arc<Mappings>> {
        self.account.mappings()
    }

    /// The largest message that it may publish, headers included; negative for any.
    pub(crate) fn max_payload(&self) -> i64 {
        self.limits.max_payload
    }

    /// Takes PROXY header and TLS handshake from the front of `bytes`. `false` while these are not over.
    pub(crate) fn is_opened(&mut self, io: &mut Io<'_>, bytes: &[u8], pos: &mut usize) -> bool {
        self.opening.is_none() || self.opening_input(io, bytes, pos)
    }

    /// Logs in with these credentials; [`Client::standing`] tells what comes of it.
    pub(crate) fn present(&mut self, io: &mut Io<'_>, mut credentials: ConnectOptions) {
        if self.shared.server.authenticator().operators().is_none() {
            credentials.jwt.clear();
        }
        self.shared.set_rtt(self.accepted.elapsed());
        *self.login.options = credentials;
        self.update_details();
        let step = self.login.begin(&self.shared, Occasion::FirstConnect);
        self.go_on(io, step);
    }

    /// How far the login has come.
    pub(crate) fn standing(&self) -> Standing {
        match self.reason {
            Some(reason) => Standing::Ends(reason),
            None if self.login.waits() => Standing::Waits,
            None => Standing::In,
        }
    }

    /// The user's name, as it was presented; empty for one of OIDC. A reload removes the retained messages
    /// of names that the configuration does not know.
    pub(crate) fn user_name(&self) -> &str {
        if self.login.user().is_some_and(|user| user.is_oidc) {
            ""
        } else {
            &self.login.options.user
        }
    }

    /// Whether its user may publish to that subject. The log says so if not.
    #[inline]
    pub(crate) fn may_publish(&mut self, subject: &[u8]) -> bool {
        let reserved =
            matches!(subject.first(), Some(b'_' | b'$')) && self.is_reserved_subject(subject);
        let allowed = !reserved
            && match &mut self.permissions {
                Some(check) => check.allows(&self.shared, subject),
                None => true,
            };
        if !allowed {
            let quoted = quote(subject);
            self.shared.error_about(subject, format_args!("Publish Violation - Subject {quoted}"));
        }
        allowed
    }

    /// Subscribes. `is_own` says that the client has asked for that subject; others are only refused where
    /// they are denied.
    ///
    /// # Errors
    /// Why not, for the log; `true` if it is for want of permission.
    pub(crate) fn add_subscription(
        &mut self,
        subject: &[u8],
        queue: Option<&[u8]>,
        sid: &[u8],
        to: Destination,
        is_own: bool,
    ) -> Result<Arc<Subscription>, (bool, String)> {
        let allowed = match is_own {
            true => self.may_subscribe(subject, queue),
            false => !self.is_denied(subject),
        };
        let (quoted, shown) = (quote(subject), String::from_utf8_lossy(sid).into_owned());
        if !allowed {
            let text = format!("Subscription Violation - Subject {quoted}, SID {shown}");
            return Err((true, text));
        }
        let settings = self.shared.server.settings();
        let tokens = 1 + memchr::memchr_iter(b'.', subject).count();
        if is_own
            && settings.max_subscription_tokens > 0
            && tokens > settings.max_subscription_tokens
        {
            let violation = "Subscription Violation Too Many Tokens";
            return Err((true, format!("{violation} - Subject {quoted}, SID {shown}")));
        }
        if self.max_subscriptions >= 0
            && self.shared.subscription_count() as i64 >= self.max_subscriptions
        {
            return Err((false, "maximum subscriptions exceeded".to_owned()));
        }
        let sub = Arc::new(Subscription::new(subject, queue, sid, to));
        if self.insert(&sub) { Ok(sub) } else { Err((false, format!("Invalid Subject {quoted}"))) }
    }

    /// Whether its user must not subscribe to that subject, whoever wants it.
    pub(crate) fn is_denied(&self, subject: &[u8]) -> bool {
        self.permissions.as_ref().is_some_and(|check| check.permissions.denies(subject, b""))
    }

    /// Ends a subscription.
    pub(crate) fn end_subscription(&mut self, sub: &Arc<Subscription>) {
        debug_assert!(!sub.sid().is_empty() && !sub.subject().is_empty());
        self.remove(sub);
    }

    /// Counts what came with one read, and what was delivered for it.
    pub(crate) fn count_traffic(
        &mut self,
        fanout: &mut Fanout,
        own: &TrafficBatch,
        batch: &mut TrafficBatch,
        at: u64,
    ) {
        if own.in_messages > 0 {
            self.shared.in_messages.fetch_add(own.in_messages, Ordering::Relaxed);
            self.shared.in_bytes.fetch_add(own.in_bytes, Ordering::Relaxed);
            self.shared.touch(at);
        }
        let (out, elsewhere) = fanout.take_traffic();
        let mut all = *own;
        all.add(&out);
        self.account.traffic.add(&all);
        batch.add(&all);
        batch.add(&elsewhere);
    }
}
