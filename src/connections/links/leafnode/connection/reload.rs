//! Changes to an established leafnode connection: reloaded options, the cluster's hub URLs, and the
//! permissions that a hub announces.

use super::Leaf;
use crate::links::route::manager::thresholds;
use cluster_links::compression::{AfterReload, Mode, after_reload};
use eventloop::Io;
use nats_base::closed::ClosedState;
use nats_core::auth::callout;
use nats_core::auth::permissions::Permissions;
use nats_core::peers::filter;
use parser::link::Info;
use std::hash::{DefaultHasher, Hash, Hasher};

/// Hashes the hub URLs and the payload limit in an INFO.
pub(super) fn urls_hash(info: &Info) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&info.leafnode_urls, &info.ws_connect_urls, info.max_payload).hash(&mut hasher);
    hasher.finish()
}

impl Leaf {
    /// Applies reloaded options and authenticates the peer again.
    pub fn reloaded(&mut self, io: &mut Io<'_>) {
        if self.established.is_none() {
            return;
        }
        if self.has_stale_rules() {
            return self.link_state.close(io, ClosedState::ClientClosed);
        }

        let (tls, compression) = match &self.dialed {
            None => {
                let tls = if self.websocket.is_none() {
                    self.leafnodes.tls().accepted.clone()
                } else {
                    None
                };
                (tls, self.link_state.server.core().options().leafnode.compression.clone())
            }
            Some(dialed) => {
                // The remote was removed, and its connection is already being closed.
                let Some(remote) = self.leafnodes.remote(dialed.remote.id) else { return };
                (remote.tls.clone(), remote.options.compression.clone())
            }
        };

        self.link_state.check_pins(io, tls);
        if compression != self.compression_options {
            self.compression_options = compression;
            self.change_compression(io);
        }
        self.apply_account(io);

        // Log the peer in again, unless an auth callout admitted it: the callout has replaced the
        // peer's credentials, so a second login would fail. A peer behind a proxy always logs in
        // again, because only a login checks whether the proxy is still trusted.
        let is_from_callout = self.login.user().is_some() && self.login.options.jwt.is_empty();
        if self.login.has_begun() && (!is_from_callout || self.shared.proxy_key().is_some()) {
            let step = self.login.renew(&self.shared);
            self.resume(io, step);
        }
    }

    /// Whether an accepted peer has logged in with these permissions.
    pub(super) fn has_permissions(&self, permissions: Option<&Permissions>) -> bool {
        self.permissions.as_deref().map(Permissions::configured)
            == permissions.map(Permissions::configured)
    }

    /// Returns whether the reload has changed the rules for the logged-in user. Both sides build
    /// their rules at login, so the peer must then reconnect.
    pub(super) fn has_stale_rules(&self) -> bool {
        let is_strict = self.link_state.server.core().options().read_permissions;
        if self.permissions.is_some() && is_strict != self.is_strict {
            return true;
        }

        let Some(user) = self.login.user() else { return false };
        let Some(trust) = user.account.trust() else { return false };
        user.token.as_ref().is_some_and(|token| token.default_permissions)
            && !self.has_permissions(callout::default_permissions(user, &trust).as_deref())
    }

    fn change_compression(&mut self, io: &mut Io<'_>) {
        let mode = self.configured_compression();
        match after_reload(self.negotiated_compression.unwrap_or(Mode::Off), mode) {
            AfterReload::Keep => {}
            AfterReload::ChangeLevel => {
                let thresholds =
                    (mode == Mode::Auto).then(|| thresholds(&self.compression_options));
                self.link_state.change_level(mode, thresholds);
            }
            AfterReload::Reconnect => self.link_state.close(io, ClosedState::ClientClosed),
        }
    }

    /// Sends a new INFO to an accepted leafnode if this cluster's URLs or its payload limit have
    /// changed.
    pub(crate) fn peers_changed(&mut self, io: &mut Io<'_>) {
        if self.established.is_some() && self.dialed.is_none() {
            let info = self.own_info();
            if urls_hash(&info) != self.advertised_urls {
                self.send_info(io, &info);
            }
        }
    }

    /// Applies new permissions announced by the dialed server.
    pub(super) fn change_permissions(&mut self, io: &mut Io<'_>, info: &Info) {
        let Some(established) = &mut self.established else { return };
        let rules = &mut established.rules;
        rules.out.set_lists(info.export.as_ref());
        rules.told.set_lists(info.import.as_ref());
        rules.taken.set_lists(info.import.as_ref());
        established.link.filter.set(filter::Rules::Leaf(rules.out.clone()));
        established.encoder.set_rules(rules.told.clone());
        established.interest_sender.repeat();
        self.notify(io);
    }
}
