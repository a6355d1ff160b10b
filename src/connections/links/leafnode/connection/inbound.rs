//! The accepting side of a leafnode connection, which authenticates the peer.

use super::*;
use crate::links::tls::names_user;
use cluster_links::leafnodes::handshake::{check_cluster_name, check_permissions};
use nats_core::auth::identity::Credential;
use nats_core::server::Notice;

/// The maximum number of INFOs before the login. A real server sends only one, but with compression
/// an unauthenticated peer could send thousands in a few bytes.
const MAX_EARLY_INFOS: u8 = 8;

impl Leaf {
    /// Handles an INFO from an accepted peer, which asks for compression.
    pub(super) fn accepted_info(&mut self, io: &mut Io<'_>, info: &Info) {
        if self.stage == LeafPhase::AwaitsConnect {
            self.early_infos = self.early_infos.saturating_add(1);
            if self.early_infos > MAX_EARLY_INFOS {
                let text = "Authorization Violation";
                return self.link_state.refuse(io, text, ClosedState::ProtocolViolation);
            }
        }
        if let Err(refusal) = check_cluster_name(&info.cluster) {
            return self.link_state.refuse(io, &refusal.text, closed_state(refusal.reason));
        }

        // Only the first INFO counts.
        if self.stage != LeafPhase::AwaitsConnect || self.info.is_some() {
            if self.stage == LeafPhase::AwaitsConnect
                && (info.connect_info || !info.remote_account.is_empty())
            {
                let text = "Authorization Violation";
                self.link_state.refuse(io, text, ClosedState::ProtocolViolation);
            }
            return;
        }

        self.info = Some(Box::default());
        match self.configured_compression().negotiate(&info.compression) {
            Ok(committed) if committed.compresses() => {
                self.compress(io, committed);
                let mut own = self.own_info();
                own.nonce = self.login.nonce().to_owned();
                own.compression = committed.name().to_owned();
                self.send_info(io, &own);
            }
            Ok(_) => {}
            Err(error) => {
                self.link_state.refuse(io, &error.to_string(), ClosedState::ProtocolViolation)
            }
        }
    }

    /// Handles the peer's CONNECT and starts authentication.
    pub(super) fn connect(&mut self, io: &mut Io<'_>, connect: LeafConnect) {
        if self.stage != LeafPhase::AwaitsConnect || self.connect.is_some() {
            return self.link_state.close(io, ClosedState::ProtocolViolation);
        }

        self.shared.update_details(|details| {
            details.name = connect.name.as_str().into();
            details.version = connect.version.as_str().into();
        });
        let o = &mut self.login.options;
        o.user.clone_from(&connect.user);
        o.pass.clone_from(&connect.pass);
        o.auth_token.clone_from(&connect.auth_token);
        o.nkey.clone_from(&connect.nkey);
        o.sig.clone_from(&connect.sig);
        o.name = connect.name.as_str().into();
        o.version = connect.version.as_str().into();
        o.proxy_sig.clone_from(&connect.proxy_sig);
        let server = self.link_state.server.clone();
        if server.core().authenticator().operators().is_some() {
            o.jwt.clone_from(&connect.jwt);
        }
        self.connect = Some(Box::new(connect));
        self.login.report_identity(&self.shared);

        let options = server.core().options();
        let own = &options.leafnode;
        let account =
            |name: &str| server.core().account_or_global(Some(name).filter(|n| !n.is_empty()));
        let vouched = match server.core().authenticator().vouched_for(&self.login) {
            Ok(key) => key,
            Err(denial) => return self.denied_because(io, &denial),
        };
        if let Some(key) = &vouched {
            self.shared.set_proxy_key(key);
        }

        // Credentials in the leafnode block take precedence over the server's users.
        let o = &self.login.options;
        let is_own = !own.username.is_empty() || !own.nkey.is_empty();
        if is_own && own.proxy_required && vouched.is_none() {
            return self.denied_because(io, &Denial::proxy_required());
        }
        if !own.username.is_empty() {
            let found =
                (own.username == o.user).then(|| (own.password.clone(), account(&own.account)));
            return self.check(io, found);
        }
        if !own.nkey.is_empty() {
            let signed = o.nkey == own.nkey
                && verify_signature(&own.nkey, self.login.nonce(), &o.sig).is_ok();
            return if signed {
                self.granted_by_block(io, account(&own.account), Credential::Nkey)
            } else {
                self.denied(io)
            };
        }
        if !own.users.is_empty() {
            let by_certificate = own.tls.as_ref().is_some_and(|tls| tls.verify_and_map);
            let user = if by_certificate {
                let peer = self.shared.tls().and_then(|tls| tls.peer.as_ref());
                let mut names = peer.into_iter().flat_map(|peer| peer.candidates());
                names.find_map(|name| own.users.iter().find(|u| names_user(name, &u.username)))
            } else {
                own.users.iter().find(|user| user.username == o.user)
            };
            if user.is_some_and(|user| user.proxy_required || own.proxy_required)
                && vouched.is_none()
            {
                return self.denied_because(io, &Denial::proxy_required());
            }
            if by_certificate && let Some(user) = user {
                if let Some(text) = nats_core::auth::ignored_user_warning(&o.user) {
                    log_warn!(self.link_state, "{text}");
                }
                self.login.options.user.clone_from(&user.username);
            }
            let found = user.map(|user| {
                (user.password.clone(), account(user.account.as_deref().unwrap_or_default()))
            });
            return match found {
                Some((_, account)) if by_certificate => {
                    self.granted_by_block(io, account, Credential::UserName)
                }
                found => self.check(io, found),
            };
        }

        let step = self.login.begin(&self.shared, LoginTrigger::FirstConnect);
        self.resume(io, step);
    }

    /// Admits the peer to the account if its password matches.
    pub(super) fn check(&mut self, io: &mut Io<'_>, found: Option<(Secret, Arc<Account>)>) {
        let Some((configured, account)) = found else { return self.denied(io) };
        match password::check(&configured, &self.login.options.pass) {
            Check::Done(true) => self.granted_by_block(io, account, Credential::UserName),
            Check::Done(false) => self.denied(io),
            Check::Slow(hashed) => {
                self.checking = Some(account);
                io.pause();
                self.link_state.server.core().hash_pool.check(self.shared.clone(), hashed);
            }
        }
    }

    /// Handles a notice from another thread. If the notice is the result that the login waits for,
    /// the login resumes.
    pub fn notice(&mut self, io: &mut Io<'_>, notice: Notice) {
        let step = match notice {
            Notice::Close(reason) => return self.link_state.close(io, reason),
            Notice::Expel(reason, text) => return self.link_state.refuse(io, text, reason),
            Notice::Refuse | Notice::PullsInterrupted => None,
            Notice::AccountChanged => return self.account_changed(io),
            Notice::PasswordChecked(matches) => {
                if let Some(account) = self.checking.take() {
                    io.resume();
                    return if matches {
                        self.granted_by_block(io, account, Credential::UserName)
                    } else {
                        self.denied(io)
                    };
                }
                self.login.password_checked(&self.shared, matches)
            }
            Notice::AccountFetched(fetched) => self.login.account_fetched(&self.shared, fetched),
            Notice::CalloutReplied(outcome) => self.login.callout_replied(&self.shared, *outcome),
        };
        if let Some(step) = step {
            io.resume();
            self.resume(io, step);
        }
    }

    pub(super) fn resume(&mut self, io: &mut Io<'_>, step: LoginStep) {
        match step {
            LoginStep::Waits => io.pause(),
            LoginStep::Granted(_, user) => {
                let server = self.link_state.server.core();
                let account = match &user {
                    Some(user) => user.account.clone(),
                    None => {
                        let options = server.options();
                        let name = &options.leafnode.account;
                        server
                            .account_or_global(Some(name.as_str()).filter(|name| !name.is_empty()))
                    }
                };
                self.granted(io, account, user.as_deref());
            }
            LoginStep::Refused(denial, _) | LoginStep::RefusedByService(denial, _) => {
                self.denied_because(io, &denial);
            }
        }
    }

    pub(super) fn denied(&mut self, io: &mut Io<'_>) {
        self.denied_because(io, &Denial::plain());
    }

    pub(super) fn denied_because(&mut self, io: &mut Io<'_>, denial: &Denial) {
        for text in denial.debug.iter().chain(&denial.error) {
            log_debug!(self.link_state, "{text}");
        }
        let who = self.login.who();
        log_error!(self.link_state, "authentication error{who}");
        self.link_state.send_error(io, "Authorization Violation");
        let server = self.link_state.server.core();
        if let Some(events) = server.events() {
            let account = server.global_account();
            events.refused(&self.shared, account, denial.reason);
        }
        self.link_state.close(io, denial.reason);
    }

    /// Admits a peer for a credential of the `leafnodes` block.
    fn granted_by_block(&mut self, io: &mut Io<'_>, account: Arc<Account>, checked: Credential) {
        self.login.authenticate(&self.shared, checked);
        self.granted(io, account, None);
    }

    /// After successful authentication, validates the rest of the CONNECT and binds the peer to the
    /// account.
    pub(super) fn granted(&mut self, io: &mut Io<'_>, account: Arc<Account>, user: Option<&User>) {
        let permissions = user.and_then(|user| user.permissions.clone());
        let Some(connect) = self.connect.take() else {
            // This is a repeated login of a connected peer. If the peer's account or permissions
            // have changed, close the connection so that the peer reconnects.
            let same = self.has_permissions(permissions.as_deref())
                && self
                    .established
                    .as_ref()
                    .is_some_and(|established| established.account.id == account.id);
            if !same {
                self.link_state.close(io, ClosedState::ClientClosed);
            }
            return;
        };

        self.link_state.log.charge_to(&account.trace_label());
        self.permissions.clone_from(&permissions);
        if let Some(time) = user.and_then(|user| user.token.as_ref()?.valid_for) {
            io.arm(TIMER_EXPIRY, millis(time));
        }

        let server = self.link_state.server.clone();
        let options = server.core().options();
        if !connect.account.is_empty() || connect.new_account {
            return self.denied(io);
        }
        if let Err(refusal) =
            validate_connect(&connect, &named_cluster(&server), &options.leafnode.min_version)
        {
            return self.link_state.refuse(io, &refusal.text, closed_state(refusal.reason));
        }
        if !account.takes_leafnode() {
            let text = "maximum account active connections exceeded";
            return self.link_state.refuse(io, text, ClosedState::MaxAccountConnectionsExceeded);
        }

        if self.negotiated_compression.is_none() {
            let unknown = Mode::NotSupported;
            let knows = self.configured_compression() != unknown
                && !["", unknown.name()].contains(&&*connect.compress_mode);
            self.negotiated_compression = Some(if knows { Mode::Off } else { unknown });
        }

        let configured = permissions.as_ref().map(|permissions| permissions.configured());
        let publish = lists(configured.and_then(|c| c.publish.as_ref()), true);
        let subscribe = lists(configured.and_then(|c| c.subscribe.as_ref()), false);
        if let Err(refusal) = check_permissions([publish.as_ref(), subscribe.as_ref()]) {
            return self.link_state.refuse(io, &refusal.text, closed_state(refusal.reason));
        }

        let mut welcome = Info {
            connect_info: true,
            max_payload: max_payload(server.core(), &account, &self.login),
            remote_account: account.name.clone(),
            acc_is_sys: server.core().is_system_account(&account),
            export: publish.clone(),
            import: subscribe.clone(),
            ..self.own_info()
        };
        if let Some(limits) = permissions.as_deref().and_then(Permissions::responses) {
            responses::announce_limits(limits, &mut welcome);
        }
        self.send_info(io, &welcome);

        let mut rules =
            rules::Rules::of_acceptor(publish.as_ref(), subscribe.as_ref(), &connect.deny_pub);
        if !self.may_request_callouts(&account) {
            rules.told.deny([callout::SUBJECT]);
        }
        self.is_strict = options.read_permissions;
        if self.is_strict {
            rules.restrict_mqtt();
        }
        let responses = permissions.filter(|permissions| permissions.responses().is_some());
        let bound = AccountBinding {
            rules,
            responses,
            responses_to_hub: None,
            hub: !connect.is_hub,
            isolated: connect.isolate || options.leafnode.isolate_interest,
            headers: connect.headers && server.core().info().headers,
            protocol: connect.protocol,
            has_extensions: connect.link_extensions,
            knows_shares: connect.mqtt_shares,
            cluster: connect.cluster.clone(),
            server_id: connect.server_id.clone(),
            server_name: connect.name.clone(),
            remote_account: connect.remote_account.clone(),
            account,
        };
        self.link_state.rules.connect_pending = false;
        self.bind(io, bound, &connect.domain);
        self.replace_others();
    }

    /// Returns whether the peer may publish auth callout requests. As on the client port, a peer
    /// that logged in as a user may not. A dialed hub is not a user, and neither is a peer that
    /// logged in with the credentials of the leafnode block.
    pub(super) fn may_request_callouts(&self, account: &Account) -> bool {
        !self.login.has_begun() || !self.link_state.server.core().has_callout_service(account)
    }

    /// Closes older connections of the same leafnode after it has reconnected.
    pub(super) fn replace_others(&self) {
        let Some(own) = &self.link_state.link else { return };
        let server = &self.link_state.server;
        let is_same = |other: &Arc<Link>| {
            let (own, other) = (&own.shown, &other.shown);
            other.accepted
                && !other.remote_account.is_empty()
                && (&own.server_name, &own.account, &own.remote_account)
                    == (&other.server_name, &other.account, &other.remote_account)
        };
        for other in server.core().links.of_kind(Kind::Leaf) {
            if other.id < own.id && other.cluster == own.cluster && is_same(&other) {
                let text = "Duplicate Remote LeafNode Connection";
                log_warn!(self.link_state, "Replacing connection from same server");
                let notice = Notice::Expel(ClosedState::DuplicateRemoteLeafnodeConnection, text);
                server.core().notify(other.reactor, other.egress.token(), notice);
            }
        }
    }
}
