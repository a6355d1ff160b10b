//! The part of `Client` that connections of other protocols use. MQTT clients log in, subscribe,
//! publish and appear in monitoring like NATS clients, but parse and write their own packets.

use super::Client;
use ::sublist::Subscription as _;
use eventloop::Io;
use nats_base::closed::ClosedState;
use nats_core::account::{Account, TrafficBatch};
use nats_core::auth::ConnectOptions;
use nats_core::auth::login::LoginTrigger;
use nats_core::auth::read_permissions::PublishedMessage;
use nats_core::delivery::Fanout;
use nats_core::shares::plain_name;
use nats_core::subscription::{Destination, Subscription};
use parser::compat::quote::quote_bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The state of a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoginState {
    /// Authentication is in progress.
    Pending,
    /// The client is logged in.
    LoggedIn,
    /// The connection is closing.
    Closing(ClosedState),
}

/// The reason why a subscription was refused. Each variant holds a message for the log.
pub(crate) enum SubscribeError {
    /// The user's permissions, or the limit on a subject's tokens, forbid the subscription.
    Forbidden(String),
    /// The subscription limit is reached, or the subject is invalid.
    Failed(String),
}

impl Client {
    /// The client's account.
    pub(crate) fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// The largest message that the client may publish, headers included; negative for no limit.
    pub(crate) fn max_payload(&self) -> i64 {
        self.limits.max_payload
    }

    /// Consumes the PROXY header and TLS handshake from the front of `bytes`. Returns `false` until
    /// both are complete.
    pub(crate) fn read_preamble(&mut self, io: &mut Io<'_>, bytes: &[u8], pos: &mut usize) -> bool {
        self.opening.is_none() || self.opening_input(io, bytes, pos)
    }

    /// Logs in with these credentials; [`Client::login_state`] reports the result.
    pub(crate) fn log_in(&mut self, io: &mut Io<'_>, mut credentials: ConnectOptions) {
        if self.shared.server.authenticator().operators().is_none() {
            credentials.jwt.clear();
        }
        self.shared.set_rtt(self.accepted.elapsed());
        self.has_connect = true;
        *self.login.options = credentials;
        self.update_details();
        let step = self.login.begin(&self.shared, LoginTrigger::FirstConnect);
        self.resume(io, step);
    }

    /// Returns the state of the login.
    pub(crate) fn login_state(&self) -> LoginState {
        match self.reason {
            Some(reason) => LoginState::Closing(reason),
            None if self.login.waits() => LoginState::Pending,
            None => LoginState::LoggedIn,
        }
    }

    /// Returns the user name that the client presented, or an empty name for an OIDC user. With a
    /// name, an OIDC user would lose its retained MQTT messages at the next reload, which removes
    /// those of all named users who are not in the configuration.
    pub(crate) fn user_name(&self) -> &str {
        if self.login.user().is_some_and(|user| user.is_oidc) {
            ""
        } else {
            &self.login.options.user
        }
    }

    /// Whether the client's user may publish a message: its subject, reply subject and content.
    #[inline]
    pub(crate) fn may_send(&mut self, message: PublishedMessage<'_>) -> bool {
        self.may_publish(message.subject) && self.may_send_content(message)
    }

    /// Like [`Client::may_send`], for a message whose subject has been allowed already.
    #[inline]
    pub(crate) fn may_send_content(&mut self, message: PublishedMessage<'_>) -> bool {
        !self.is_reserved_reply(message.reply) && self.check_request(message).is_ok()
    }

    /// Returns whether the client's user can publish to `subject` only through `allow_responses`.
    pub(crate) fn needs_grant(&self, subject: &[u8]) -> bool {
        self.permissions.as_ref().is_some_and(|check| {
            check.permissions.responses().is_some() && !check.permissions.may_publish(subject)
        })
    }

    /// Whether the client's user may publish to `subject`. Logs a violation if not.
    #[inline]
    fn may_publish(&mut self, subject: &[u8]) -> bool {
        let allowed = !self.is_reserved_subject(subject)
            && match &mut self.permissions {
                Some(check) => check.allows(&self.shared, subject),
                None => true,
            };
        if !allowed {
            let quoted = quote_bytes(subject);
            self.shared.error_about(subject, format_args!("Publish Violation - Subject {quoted}"));
        }
        allowed
    }

    /// Adds a subscription. If `is_own` is set, the client requested the subject and needs
    /// permission for it. Otherwise the server chose the subject, and only a deny rule can forbid
    /// it.
    ///
    /// # Errors
    /// A permission or a limit forbids the subscription, or its subject is invalid.
    pub(crate) fn add_subscription(
        &mut self,
        subject: &[u8],
        queue: Option<&[u8]>,
        sid: &[u8],
        to: Destination,
        is_own: bool,
    ) -> Result<Arc<Subscription>, SubscribeError> {
        self.check_subscription(subject, queue, sid, is_own)?;
        if self.is_at_subscription_limit() {
            return Err(SubscribeError::Failed("maximum subscriptions exceeded".to_owned()));
        }

        let sub = Arc::new(Subscription::new(subject, queue, sid, to));
        if !self.insert(&sub) {
            let quoted = quote_bytes(subject);
            return Err(SubscribeError::Failed(format!("Invalid Subject {quoted}")));
        }
        Ok(sub)
    }

    /// Checks the permission for [`Client::add_subscription`].
    ///
    /// # Errors
    /// A permission or the limit of tokens forbids the subscription.
    pub(crate) fn check_subscription(
        &self,
        subject: &[u8],
        queue: Option<&[u8]>,
        sid: &[u8],
        is_own: bool,
    ) -> Result<(), SubscribeError> {
        let allowed = match is_own {
            true => self.may_subscribe(subject, queue.map(plain_name)),
            false => !self.is_denied(subject),
        };
        let violation = if !allowed {
            "Subscription Violation"
        } else if is_own && self.has_too_many_tokens(subject) {
            "Subscription Violation Too Many Tokens"
        } else {
            return Ok(());
        };
        let (quoted, shown) = (quote_bytes(subject), String::from_utf8_lossy(sid));
        Err(SubscribeError::Forbidden(format!("{violation} - Subject {quoted}, SID {shown}")))
    }

    /// Whether a deny rule forbids the client's user to subscribe to `subject`.
    pub(crate) fn is_denied(&self, subject: &[u8]) -> bool {
        self.permissions.as_ref().is_some_and(|check| check.permissions.denies(subject, b""))
    }

    /// Ends a subscription.
    pub(crate) fn end_subscription(&mut self, sub: &Arc<Subscription>) {
        debug_assert!(!sub.sid().is_empty() && !sub.subject().is_empty());
        self.remove(sub);
    }

    /// Counts the messages of one read and the deliveries that they caused.
    #[inline]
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
