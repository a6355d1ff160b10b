//! Gossip: servers announce other servers and changes to their own INFO.

use super::{Command, ConnectionId, Dial, Effect, Endpoint, Phase, Routes};
use parser::link::{Info, encode};

/// The default gossip mode. The mode tells the receiver whether to forward another server's INFO.
const DEFAULT: u8 = 0;
/// Do not forward the INFO.
const DISABLED: u8 = 1;
/// Always forward the INFO.
pub(super) const OVERRIDE: u8 = 2;

/// The `host:port` of a server's `nats-route://host:port/`.
pub(super) fn address(info: &Info) -> &str {
    info.ip.split("//").nth(1).unwrap_or_default().trim_end_matches('/')
}

impl Routes {
    /// Announces a new server to the others.
    pub(super) fn notify_others(&mut self, info: &Info, dial: Option<&Dial>) {
        let told_of = dial.filter(|dial| !dial.explicit);
        let mode = told_of.and_then(|dial| self.terms(dial)).map(|(_, mode)| mode);
        if mode.is_some_and(|mode| mode != OVERRIDE) || info.gossip_mode == DISABLED {
            return;
        }

        let explicitly = dial.is_some_and(|dial| dial.explicit);
        let account = &info.route_account;
        let mut receivers = Vec::new();
        for (server_id, remote) in &self.remotes {
            if *server_id == info.server_id || (!account.is_empty() && remote.all_in_one) {
                continue;
            }
            let own = if account.is_empty() { None } else { remote.accounts.get(account) };
            let Some(connection) = own.or_else(|| remote.pool.values().next()) else { continue };
            let is_explicit = remote.reach.as_ref().is_some_and(|reach| reach.explicit);
            let mode = match dial {
                None if is_explicit => OVERRIDE,
                Some(_) if explicitly => OVERRIDE,
                None => DISABLED,
                Some(_) => DEFAULT,
            };
            receivers.push((*connection, mode));
        }

        for (connection, gossip_mode) in receivers {
            let told = Info { nonce: String::new(), gossip_mode, ..info.clone() };
            let mut line = Vec::new();
            encode::info_line(&mut line, &told.encode());
            self.command(connection, Command::Send(line));
        }
    }

    /// Announces all other servers to a server that may have missed gossip. A server is announced
    /// once, on one connection, so the announcement can be lost with that connection. The Go server
    /// does not repeat announcements.
    pub(super) fn resend(&mut self, server_id: &str, on: ConnectionId) {
        let Some(remote) = self.remotes.get_mut(server_id) else { return };
        if !std::mem::take(&mut remote.missed_events) {
            return;
        }
        let others = self.remotes.iter().filter(|(other, remote)| {
            *other != server_id && !remote.pool.is_empty() && !remote.info.ip.is_empty()
        });
        let mut lines = Vec::new();
        for (_, other) in others {
            let told = Info { nonce: String::new(), gossip_mode: DISABLED, ..other.info.clone() };
            encode::info_line(&mut lines, &told.encode());
        }
        if !lines.is_empty() {
            self.command(on, Command::Send(lines));
        }
    }

    /// Handles an INFO on a registered route.
    pub(super) fn update(&mut self, id: ConnectionId, info: Info) {
        let Some(Phase::Registered(registered)) = self.connections.get(&id).map(|c| &c.phase)
        else {
            return;
        };
        let server_id = registered.server_id.clone();
        if !info.route_acc_add_reqid.is_empty() {
            return self.move_account(id, info);
        }

        if !info.gateway.is_empty() {
            self.effects.push(Effect::Gateway(Box::new(info)));
        } else if info.server_id != server_id {
            self.told_of(&info);
        } else if info.ldm {
            if let Some(remote) = self.remotes.get_mut(&server_id) {
                let peer = remote.info.clone();
                // Withdraw the server's client URLs only once, and not again when the server
                // leaves.
                remote.info.connect_urls.clear();
                remote.info.ws_connect_urls.clear();
                self.effects.push(Effect::Leaving(Box::new(peer)));
            }
        } else {
            if let Some(remote) = self.remotes.get_mut(&server_id) {
                remote.info.import = info.import;
                remote.info.export = info.export;
            }
            // The peer may now accept interest that it has refused before.
            self.command(id, Command::Resend);
        }
    }

    /// Handles the peer's request for a dedicated connection for an account. This connection no
    /// longer carries that account.
    fn move_account(&mut self, id: ConnectionId, mut info: Info) {
        let account = std::mem::take(&mut info.route_account);
        if account.is_empty() {
            // This INFO is the reply to a request from this server.
            return;
        }
        self.moved_accounts.insert(account.clone());
        self.command(id, Command::ForgetAccount(account));
        self.command(id, Command::Send(super::spaced_info_line(&info)));
    }

    /// Adds a server announced by gossip as a target.
    fn told_of(&mut self, info: &Info) {
        if info.server_id == self.settings.info.server_id {
            return;
        }
        let known = self.remotes.get(&info.server_id);
        let known = match info.route_account.as_str() {
            "" => known.is_some_and(|remote| !remote.pool.is_empty()),
            // If this server can already dial the announced server, it needs no new target, because
            // it will dial the routes for pinned accounts anyway.
            account => {
                !self.pools()
                    || known.is_some_and(|remote| {
                        remote.accounts.contains_key(account) || remote.reach.is_some()
                    })
            }
        };

        let address = address(info);
        let host = address.rsplit_once(':').map_or("", |(host, _)| host);
        if known || host.is_empty() {
            return;
        }
        let places = [format!("{}:{}", info.host, info.port), format!("{host}:{}", info.port)];
        let is_known = |endpoint: &Endpoint| places.iter().any(|place| endpoint.is_at(place));
        if self.targets.values().any(|target| is_known(&target.endpoint)) {
            return;
        }

        let user = if info.auth_required { self.settings.user.clone() } else { None };
        let endpoint = Endpoint { address: address.to_owned(), user };
        self.add_target(endpoint, false, info.gossip_mode);
    }
}
