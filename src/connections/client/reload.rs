//! Applies a reload to a connection, which may have to be authenticated again and get new
//! permissions.
//!
//! Where this differs from the Go server:
//! * A client that presented a user name stays connected while the name is valid, even if the
//!   configuration has a single user or no user. The Go server closes all such clients at every
//!   reload, whether or not the user has changed.
//! * A connection that has not sent CONNECT yet stays open, and logs in under the new rules.
//! * A password whose hash has not changed is not hashed again.
//! * Clients admitted by an auth callout stay connected; the Go server closes them if the
//!   configuration has no user of their name, which is the usual case.

use super::{Client, TIMER_AUTH};
use crate::server::ReloadDetails;
use ::sublist::Subscription as _;
use eventloop::Io;
use nats_base::closed::ClosedState;
use nats_core::auth::{Denial, User, callout};
use nats_core::subscription::{Destination, Subscription};
use parser::compat::quote::quote_bytes;
use std::sync::Arc;

impl Client {
    /// Applies reloaded options.
    pub fn reloaded(&mut self, io: &mut Io<'_>, reloaded: &ReloadDetails) {
        if self.reason.is_some() {
            return;
        }

        let server = self.shared.server.clone();
        let settings = server.settings();
        self.limits.max_control_line = settings.max_control_line;
        self.apply_limits();

        let authenticator = server.authenticator();
        if !self.login.has_begun() {
            self.limits.auth_pending = authenticator.needs_login(self.shared.kind);
            if self.limits.auth_pending && self.opening.is_none() {
                io.arm(TIMER_AUTH, settings.auth_timeout_of(self.shared.kind));
            }
            return;
        }
        if self.login.configuration_changed() {
            // A login is in progress; its result will be checked against the new rules.
            return;
        }

        let proxy = self.shared.proxy_key();
        if proxy.is_some_and(|key| reloaded.untrusted_proxies.iter().any(|gone| gone == key)) {
            let reason = ClosedState::ProxyNotTrusted;
            return self.auth_violation(io, &Denial::of(reason));
        }
        if self.login.user().is_some_and(|user| user.is_oidc) {
            // Verify the OIDC token again under the new configuration.
            let step = self.login.renew(&self.shared);
            return self.resume(io, step);
        }
        if self.login.options.jwt.is_empty()
            && let Some(user) = self.login.user().cloned()
        {
            // An auth callout admitted this client, so the configured users do not apply to it.
            let account = server.account(&user.account.name);
            if account.is_none_or(|a| a.id != user.account.id) {
                return self.close(io, ClosedState::ClientClosed);
            }
            return self.reauthenticated(io, Some(&user));
        }

        if self.user_has_moved() {
            return self.close(io, ClosedState::ClientClosed);
        }
        let step = self.login.renew(&self.shared);
        self.resume(io, step);
    }

    /// Returns whether the user is now configured in another account, or is missing from a
    /// non-empty list of users.
    fn user_has_moved(&self) -> bool {
        let authenticator = self.shared.server.authenticator();
        if !authenticator.has_users() {
            return false;
        }
        let account = if !self.login.options.nkey.is_empty() {
            authenticator.account_of_nkey(&self.login.options.nkey)
        } else if !self.login.options.user.is_empty() {
            authenticator.account_of_user(&self.login.options.user)
        } else {
            return false;
        };
        account.is_none_or(|account| account.id != self.account.id)
    }

    /// Applies the user's reloaded permissions and limits to a connection that passed
    /// authentication again.
    pub(super) fn reauthenticated(&mut self, io: &mut Io<'_>, user: Option<&User>) {
        let server = self.shared.server.clone();
        let account = user.map_or_else(|| server.global_account().id, |user| user.account.id);
        if account != self.account.id {
            // The user now belongs to another account. Close the connection, so that the client
            // reconnects and joins that account.
            return self.close(io, ClosedState::ClientClosed);
        }

        // If an auth callout gave the user the account's default permissions, look them up again,
        // because they may have changed since the login.
        let by_default =
            user.filter(|user| user.token.as_ref().is_some_and(|it| it.default_permissions));
        let permissions = match by_default.zip(self.account.trust()) {
            Some((user, trust)) => callout::default_permissions(user, &trust),
            None => user.and_then(|user| user.permissions.clone()),
        };
        self.set_permissions(permissions.as_ref());
        self.set_rate_limit(user);
        self.limits.auth_pending = false;
        self.mappings = self.account.mappings();
        self.memo = None;
        self.notify_connected();

        self.drop_denied_subscriptions(io);
        if self.account.has_stream_imports() || self.shared.traits().has_shadows() {
            self.renew_shadows();
        }
        self.check_subscriptions(io);
    }

    /// Removes the subscriptions that the permissions do not allow any longer.
    pub(super) fn drop_denied_subscriptions(&mut self, io: &mut Io<'_>) {
        let mut denied: Vec<Arc<Subscription>> = self.shared.subscriptions();
        // The deliver subjects of MQTT consumers are chosen by the server, so user permissions do
        // not remove them.
        let is_own = |sub: &Subscription| match &sub.to {
            Destination::Mqtt(receiver) => receiver.is_live(),
            _ => true,
        };
        denied.retain(|sub| is_own(sub) && !self.may_subscribe(sub.subject(), sub.queue()));
        denied.sort_by(|a, b| a.sid().cmp(b.sid()));

        for sub in denied {
            self.remove(&sub);
            let (subject, sid) = (quote_bytes(sub.subject()), quote_bytes(sub.sid()));
            let queue = match sub.queue() {
                Some(queue) if !queue.is_empty() => format!("using queue {} ", quote_bytes(queue)),
                _ => String::new(),
            };
            self.send_error(
                io,
                &format!("Permissions Violation for Subscription to {subject} {queue}(sid {sid})"),
            );
            log_notice!(
                self.shared.server.log,
                "Removed sub {subject} {queue}(sid {sid}) for {} - not authorized",
                self.login.identity()
            );
        }
    }
}
