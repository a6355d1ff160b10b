//! The dialing side of a leafnode connection: it sends CONNECT, and its configuration binds it to
//! an account.

use super::*;
use crate::links::dial;
use cluster_links::leafnodes::handshake::check_permissions;
use nats_base::credentials::credentials;

impl Leaf {
    /// Waits for the remote server's first INFO; over WebSocket, requests the upgrade first.
    pub(super) fn await_info(&mut self, io: &mut Io<'_>) {
        let Some(dialed) = &self.dialed else { return };
        let options = &dialed.remote.options;
        self.stage = LeafPhase::AwaitsInfo;
        let timeout = Some(options.first_info_timeout).filter(|time| !time.is_zero());
        io.arm(TIMER_INFO, millis(timeout.unwrap_or(FIRST_INFO)));

        let Some(url) = dialed.remote.websocket() else { return };
        let mut key = [0; 16];
        // The key only ties the response to this request, so a failure to randomize it is harmless.
        let _ = getrandom::fill(&mut key);
        let max_payload = self.link_state.server.core().options().max_payload;
        let request = Request {
            host: dialed.endpoint.address.clone(),
            path: url.path.clone(),
            compression: options.websocket_compression,
            no_masking: options.websocket_no_masking,
            max_message_bytes: Framing::message_limit(i64::from(max_payload)),
        };
        io.add_layer(Box::new(DialLayer::new(request, key)));
    }

    /// Handles an INFO from the dialed server.
    pub(super) fn dialed_info(&mut self, io: &mut Io<'_>, info: Info) {
        if let Err(refusal) = check_permissions([info.export.as_ref(), info.import.as_ref()]) {
            return self.link_state.refuse(io, &refusal.text, closed_state(refusal.reason));
        }

        let Some(dialed) = &self.dialed else { return };
        if dialed.is_probe {
            if validate_info(&info).is_ok() {
                self.info = Some(Box::new(info));
            }
            return self.link_state.close(io, ClosedState::ClientClosed);
        }

        let remote_id = dialed.remote.id;
        let is_websocket = self.websocket.is_some();
        let urls = if is_websocket { &info.ws_connect_urls } else { &info.leafnode_urls };
        if !urls.is_empty() {
            self.leafnodes.with(|remotes, _| remotes.discovered(remote_id, urls));
        }
        self.limit_payloads(&info);

        match self.stage {
            LeafPhase::AwaitsInfo => {
                if let Err(refusal) = validate_info(&info) {
                    return self.link_state.refuse(io, &refusal.text, closed_state(refusal.reason));
                }
                let mut tls = dialed.remote.tls.clone();
                if tls.is_none() && info.tls_required && !is_websocket {
                    let urls = &dialed.remote.options.urls;
                    match LinkTls::connecting(&self.link_state.server, None, urls, None) {
                        Ok(default) => tls = Some(Arc::new(default)),
                        Err(error) => {
                            let reason = ClosedState::TlsHandshakeError;
                            return self.link_state.refuse(io, &error.to_string(), reason);
                        }
                    }
                }
                match tls {
                    Some(tls) if self.link_state.secured.is_none() && !is_websocket => {
                        let name = dialed.endpoint.address.clone();
                        self.info = Some(Box::new(info));
                        self.link_state.start_tls(io, tls, Some(&name));
                    }
                    _ => self.negotiate_compression(io, info),
                }
            }
            LeafPhase::AwaitsCompressed => self.send_connect(io, info),
            LeafPhase::AwaitsWelcome if info.connect_info => self.welcome(io, &info),
            LeafPhase::Established if info.import.is_some() || info.export.is_some() => {
                self.change_permissions(io, &info)
            }
            _ => {}
        }
    }

    /// Negotiates compression, then sends CONNECT.
    pub(super) fn negotiate_compression(&mut self, io: &mut Io<'_>, info: Info) {
        let configured = self.configured_compression();
        // A hub that deflates WebSocket messages offers no S2 compression.
        let deflates = self.dialed.as_ref().is_some_and(|d| d.remote.options.websocket_compression)
            && self.websocket.is_some()
            && info.compression.is_empty();
        let offered = if deflates { Mode::Off.name() } else { &info.compression };
        let committed = match configured.negotiate(offered) {
            Ok(committed) => committed,
            Err(error) => {
                return self.link_state.refuse(
                    io,
                    &error.to_string(),
                    ClosedState::ProtocolViolation,
                );
            }
        };
        self.negotiated_compression = Some(committed);
        if !committed.compresses() {
            return self.send_connect(io, info);
        }

        let own = Info { compression: committed.name().to_owned(), ..Info::default() };
        self.send_info(io, &own);
        self.compress(io, committed);
        self.stage = LeafPhase::AwaitsCompressed;
    }

    pub(super) fn compress(&mut self, io: &mut Io<'_>, committed: Mode) {
        self.negotiated_compression = Some(committed);
        let thresholds = (committed == Mode::Auto).then(|| thresholds(&self.compression_options));
        self.link_state.compress(io, committed, thresholds);
    }

    /// Sends CONNECT.
    pub(super) fn send_connect(&mut self, io: &mut Io<'_>, info: Info) {
        let Some(dialed) = &self.dialed else { return };
        let server = &self.link_state.server;
        let options = &dialed.remote.options;
        let own = server.core().info();
        let local = server.core().account(&options.local_account);
        let has_jetstream = |account: &Arc<Account>| {
            server.has_jetstream.get().is_some_and(|has| has(&account.name))
        };
        let level = self
            .link_state
            .level
            .as_ref()
            .map(nats_core::peers::compression::CompressionLevel::get);
        let mut connect = LeafConnect {
            version: VERSION.to_owned(),
            server_id: own.server_id.clone(),
            name: own.server_name.clone(),
            domain: server.core().options().jetstream.domain.clone(),
            cluster: own_cluster(server),
            is_hub: options.hub,
            headers: own.headers && info.headers,
            jetstream: local.as_ref().is_some_and(has_jetstream),
            deny_pub: options.deny_imports.clone(),
            isolate: options.request_isolation,
            compress_mode: level
                .or(self.negotiated_compression)
                .unwrap_or(Mode::Off)
                .name()
                .to_owned(),
            remote_account: options.local_account.clone(),
            protocol: crate::links::route::manager::LINK_PROTOCOL,
            link_extensions: true,
            mqtt_shares: true,
            ..LeafConnect::default()
        };
        if let Err(error) = self.sign(&mut connect, &info.nonce) {
            log_error!(self.link_state, "{error}");
            return self.link_state.close(io, ClosedState::ProtocolViolation);
        }

        link::encode::connect_line(io.reply(), &connect.encode());
        self.link_state.log_created(format_args!(
            "Leafnode connection created for account: {}",
            options.local_account
        ));

        let welcomes = info.info_on_connect;
        self.stage = LeafPhase::AwaitsWelcome;
        self.info = Some(Box::new(info));
        if !welcomes {
            let info = Info::default();
            self.welcome(io, &info);
        }
    }

    /// Adds the remote's credentials to a CONNECT, and signs the nonce if the remote has a seed.
    pub(super) fn sign(&self, connect: &mut LeafConnect, nonce: &str) -> Result<(), String> {
        let Some(DialedLeaf { remote, endpoint, .. }) = self.dialed.as_deref() else {
            return Ok(());
        };
        let options = &remote.options;
        let of_others = || options.urls.iter().find_map(|url| dial::endpoint(url).user);
        if let Some((name, password)) = endpoint.user.clone().or_else(of_others) {
            if password.is_empty() {
                connect.auth_token.clone_from(&name);
            }
            connect.user = name;
            connect.pass = password;
        }

        let content;
        let seed = if options.credentials.is_empty() {
            options.nkey.expose()
        } else {
            let path = &options.credentials;
            content = nats_base::files::read_text(path)
                .map_err(|e| format!("Unable to read credentials {path:?}: {e}"))?;
            let found = credentials(&content);
            let (token, seed) = found.ok_or_else(|| format!("No credentials in {path:?}"))?;
            token.clone_into(&mut connect.jwt);
            seed
        };
        if seed.is_empty() {
            return Ok(());
        }

        let key = nkeys::KeyPair::from_seed(seed).map_err(|e| format!("Remote nkey: {e}"))?;
        let signature = key.sign(nonce.as_bytes()).map_err(|e| format!("Remote nkey: {e}"))?;
        connect.sig = BASE64URL_NOPAD.encode(&signature);
        if connect.jwt.is_empty() {
            connect.nkey = key.public_key();
        }
        Ok(())
    }

    /// Binds the connection to the local account once the dialed server has accepted the login.
    pub(super) fn welcome(&mut self, io: &mut Io<'_>, welcome: &Info) {
        let (Some(dialed), Some(first)) = (&self.dialed, &self.info) else { return };
        let server = &self.link_state.server;
        let options = &dialed.remote.options;
        let Some(account) = server.core().account(&options.local_account) else {
            let name = &options.local_account;
            log_error!(
                self.link_state,
                "Unable to lookup account {name} for solicited leafnode connection"
            );
            // Ask the account resolver, if there is one, so that the account is available for the
            // next connection attempt.
            server.core().fetch_account(name.clone(), self.shared.clone());
            return self.link_state.close(io, ClosedState::MissingAccount);
        };

        let (export, import) = (welcome.export.as_ref(), welcome.import.as_ref());
        let (deny_exports, deny_imports) = (&options.deny_exports, &options.deny_imports);
        let mut rules = rules::Rules::of_dialer(export, import, deny_exports, deny_imports);
        if options.hub {
            rules.taken.deny(deny_exports.iter().map(String::as_str));
        }
        let bound = AccountBinding {
            rules,
            responses: None,
            responses_to_hub: responses::announced_grants(welcome),
            hub: options.hub,
            isolated: options.local_isolation || server.core().options().leafnode.isolate_interest,
            headers: first.headers && server.core().info().headers,
            protocol: first.proto,
            has_extensions: first.link_extensions,
            knows_shares: first.mqtt_shares,
            cluster: first.cluster.clone(),
            server_id: first.server_id.clone(),
            server_name: first.server_name.clone(),
            remote_account: welcome.remote_account.clone(),
            account,
        };
        let remote_id = dialed.remote.id;
        let domain = first.domain.clone();
        if !bound.account.takes_leafnode() {
            let text = "maximum account active connections exceeded";
            return self.link_state.refuse(io, text, ClosedState::MaxAccountConnectionsExceeded);
        }

        self.shared.update_details(|details| {
            details.name = first.server_name.as_str().into();
            details.version = first.version.as_str().into();
        });
        self.bind(io, bound, &domain);
        self.leafnodes.with(|remotes, _| remotes.connected(remote_id));
        self.limit_payloads(welcome);
    }

    /// While the hub is silent on a dialed connection, has the hub probed with new connections.
    /// Closes this connection once a new connection can replace it.
    pub(super) fn review_suspicion(&mut self, io: &mut Io<'_>) {
        let Some(dialed) = &self.dialed else { return };
        if self.leafnodes.review(dialed.remote.id, self.link_state.is_suspect()) {
            self.link_state.close_stale(io);
        }
    }

    /// Stops sending messages that exceed the dialed server's size limit, because that server would
    /// close the link.
    fn limit_payloads(&self, info: &Info) {
        if let Some(established) = &self.established
            && let Some(limit) = cluster_links::leafnodes::handshake::payload_limit(info)
        {
            established.link.limits.set_max_payload(limit, info.go.starts_with("go"));
        }
    }
}
