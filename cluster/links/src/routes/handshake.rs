//! The handshake of a route, from a new connection to the INFO that registers it.

use super::{
    Command, Connection, ConnectionId, Dial, Effect, Level, Phase, Reason, Routes, resolve,
    spaced_info_line,
};
use crate::compression::Mode;
use jetstream_util::time::Time;
use parser::link::{Info, PeerConnect, encode};

impl Routes {
    fn add_connection(&mut self, id: ConnectionId, address: &str, dial: Option<Dial>, now: Time) {
        let phase = if dial.is_some() { Phase::AwaitsInfo } else { Phase::AwaitsConnect };
        let connection = Connection {
            dial,
            address: address.to_owned(),
            phase,
            takes_headers: true,
            compression: None,
            opened: now,
            commands: Vec::new(),
            woken: false,
        };
        self.connections.insert(id, connection);
    }

    /// Begins the handshake with a server that has connected from `address`.
    pub fn accepted(&mut self, id: ConnectionId, address: &str, now: Time) {
        self.add_connection(id, address, None, now);
        let mode = self.settings.compression.name();
        let info = self.own_info(mode, None, 0, 0);
        self.command(id, Command::Send(spaced_info_line(&info)));
    }

    /// Begins the handshake on the connection that [`Effect::Dial`] asked for.
    pub fn dialed(&mut self, id: ConnectionId, dial: Dial, address: &str, now: Time) {
        let Some((endpoint, gossip_mode)) = self.terms(&dial) else {
            self.add_connection(id, address, None, now);
            return self.command(id, Command::Close(Reason::RouteRemoved));
        };

        let (user, pass) = endpoint.user.clone().unwrap_or_default();
        let own = &self.settings.info;
        let connect = PeerConnect {
            echo: true,
            user,
            pass,
            tls_required: own.tls_required,
            headers: own.headers,
            name: own.server_id.clone(),
            cluster: own.cluster.clone(),
            cluster_dynamic: own.cluster_dynamic,
            lnoc: true,
            ..PeerConnect::default()
        };
        let mut line = Vec::new();
        encode::connect_line(&mut line, &connect.encode());

        let account = dial.account().cloned();
        self.add_connection(id, address, Some(dial), now);
        self.command(id, Command::Send(line));
        // The pool index is known only after the peer has identified itself.
        if !self.settings.compression.compresses() && (account.is_some() || !self.pools()) {
            let mode = self.settings.compression.name();
            let info = self.own_info(mode, account.as_ref(), 0, gossip_mode);
            self.command(id, Command::Send(spaced_info_line(&info)));
        }
    }

    /// This server's INFO for one connection.
    pub(super) fn own_info(
        &mut self,
        compression: &str,
        account: Option<&String>,
        index: u32,
        gossip_mode: u8,
    ) -> Info {
        let auto = self.settings.compression == Mode::Auto;
        Info {
            nonce: self.nonce(),
            compression: if auto { Mode::Auto.name() } else { compression }.to_owned(),
            route_account: account.cloned().unwrap_or_default(),
            route_pool_idx: index.into(),
            gossip_mode,
            ..self.settings.info.clone()
        }
    }

    /// Returns a random nonce. Routes send a nonce, but peers never sign it.
    fn nonce(&mut self) -> String {
        const LETTERS: &[u8; 64] =
            b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
        let mut letter =
            || LETTERS.get(self.random.below(64) as usize).map_or('A', |b| char::from(*b));
        (0..15).map(|_| letter()).collect()
    }

    /// Handles the CONNECT of an accepted connection. `authorized` says whether its credentials are
    /// right.
    pub fn connect(
        &mut self,
        id: ConnectionId,
        connect: &PeerConnect,
        authorized: bool,
        now: Time,
    ) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if connection.phase == Phase::Closing {
            return;
        }
        connection.takes_headers = connect.headers;

        if !authorized || connect.new_account || !connect.account.is_empty() {
            let text = "Authorization Violation".to_owned();
            return self.fail(id, text, Reason::AuthenticationViolation);
        }
        if !connect.lang.is_empty() {
            let text = "attempted to connect to route port".to_owned();
            return self.fail(id, text, Reason::WrongPort);
        }
        if !connect.gateway.is_empty() {
            let name = &connect.gateway;
            let text = format!("Rejecting connection from gateway \"{name}\" on the Route port");
            return self.fail(id, text, Reason::WrongGateway);
        }

        let own = &self.settings.info.cluster;
        if connect.cluster != *own {
            if !self.yields_name(&connect.cluster, connect.cluster_dynamic) {
                let text = format!(
                    "Rejecting connection, cluster name \"{}\" does not match \"{own}\"",
                    connect.cluster
                );
                return self.fail(id, text, Reason::ClusterNameConflict);
            }
            self.take_name(&connect.cluster, &connect.name, now);
            // If this server adopts a name that is configured on the peer, the name counts as
            // configured on this server too.
            self.settings.info.cluster_dynamic = connect.cluster_dynamic;
        }

        if let Some(connection) = self.connections.get_mut(&id)
            && connection.phase == Phase::AwaitsConnect
        {
            connection.phase = Phase::AwaitsInfo;
        }
    }

    /// Returns whether this server adopts the cluster name of the other server.
    fn yields_name(&self, theirs: &str, dynamic: bool) -> bool {
        let own = &self.settings.info;
        own.cluster_dynamic && (!dynamic || own.cluster.as_str() < theirs)
    }

    fn take_name(&mut self, name: &str, from: &str, now: Time) {
        name.clone_into(&mut self.settings.info.cluster);
        self.effects.push(Effect::Named(name.to_owned()));
        let others: Vec<ConnectionId> = self
            .remotes
            .iter()
            .filter(|(server_id, _)| *server_id != from)
            .flat_map(|(_, remote)| remote.pool.values().chain(remote.accounts.values()))
            .copied()
            .collect();
        for other in others {
            self.command(other, Command::Close(Reason::ClusterNameConflict));
            self.unregister(other, now);
        }
    }

    /// Handles an INFO that a connection has received.
    pub fn info(&mut self, id: ConnectionId, info: Info, now: Time) {
        self.process_info(id, info, now);
        self.dial_missing(now);
        self.check_invariants();
    }

    fn process_info(&mut self, id: ConnectionId, info: Info, now: Time) {
        let Some(connection) = self.connections.get(&id) else { return };
        let first = match &connection.phase {
            Phase::AwaitsConnect | Phase::Closing => return,
            Phase::AwaitsInfo => true,
            Phase::Registered(_) => false,
        };

        let dial = connection.dial.clone();
        if info.server_id == self.settings.info.server_id {
            if let Some(dial) = &dial {
                self.log(id, Level::Debug, "Detected route to self, ignoring".to_owned());
                self.reached_itself(dial, now);
                if let Some(connection) = self.connections.get_mut(&id) {
                    connection.dial = None;
                }
            }
            return self.command(id, Command::Close(Reason::DuplicateRoute));
        }

        if !info.cluster.is_empty() && info.cluster != self.settings.info.cluster {
            if !self.yields_name(&info.cluster, info.cluster_dynamic) {
                return self.command(id, Command::Close(Reason::ClusterNameConflict));
            }
            self.take_name(&info.cluster, &info.server_id, now);
        }

        if !first {
            return self.update(id, info);
        }
        if dial.is_none() && info.server_name == self.settings.info.server_name {
            let text = format!("Remote server has a duplicate name: \"{}\"", info.server_name);
            self.log(id, Level::Error, text);
            return self.command(id, Command::Close(Reason::DuplicateServerName));
        }
        if self.negotiate(id, &info, now) {
            self.register(id, info, now);
        }
    }

    /// Negotiates compression, unless that is done. Returns whether the handshake continues now
    /// rather than with another INFO.
    fn negotiate(&mut self, id: ConnectionId, info: &Info, now: Time) -> bool {
        let connection = self.connections.get_mut(&id).filter(|c| c.compression.is_none());
        let Some(connection) = connection else { return true };
        let mode = match self.settings.compression.negotiate(&info.compression) {
            Ok(mode) => mode,
            Err(error) => {
                self.fail(id, error.to_string(), Reason::ProtocolViolation);
                return false;
            }
        };

        let round_trip = now.saturating_sub(connection.opened);
        let mode = resolve(mode, round_trip, &self.settings.thresholds);
        connection.compression = Some(mode);
        if !mode.compresses() {
            return true;
        }

        let dialed = connection.dial.clone();
        let account = dialed.as_ref().and_then(|dial| dial.account().cloned());
        let line = spaced_info_line(&self.own_info(mode.name(), account.as_ref(), 0, 0));
        if dialed.is_some() {
            // This is the last uncompressed line from this server. The peer's next bytes are
            // already compressed.
            self.command(id, Command::Send(line));
            self.command(id, Command::Compress(mode));
        } else {
            self.command(id, Command::Compress(mode));
            self.command(id, Command::Send(line));
        }
        false
    }
}
