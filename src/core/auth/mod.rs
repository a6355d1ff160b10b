//! Authentication: decides who may connect, and as which user.
//!
//! [`Authenticator`] is built from the options and evaluates one CONNECT at a time, without I/O or
//! blocking. If a password has to be hashed, the decision requests the hash, and the connection is
//! paused until the [`pool`] has computed the hash.
//!
//! The order in which authentication methods are tried is part of the protocol; see
//! [`Authenticator::decide`].

pub mod asker;
pub mod callout;
mod connect;
pub mod custom;
pub mod delivery_filter;
pub mod identity;
pub mod jwt_user;
pub(crate) mod key_cache;
pub mod login;
pub mod oidc;
pub mod operators;
pub mod password;
pub mod permission_cache;
pub mod permissions;
pub(crate) mod pool;
pub mod read_permissions;

pub use connect::ConnectOptions;

use crate::account::{Account, GLOBAL_ACCOUNT};
use crate::auth::callout::{CalloutTarget, Policy};
use crate::auth::jwt_user::{FetchResult, JwtUser};
use crate::auth::operators::Operators;
use custom::CustomAuthenticator;
use data_encoding::{BASE64, BASE64URL_NOPAD};
use identity::Credential;
use jetstream_api::rate_limit::RateLimit;
use jiff::Timestamp;
use key_cache::KeyCache;
use nats_base::closed::ClosedState;
use nats_base::config::options::Options;
use nats_base::config::options::auth::{
    AuthCallout, ConnectionType, ConnectionTypes, Permissions as Configured,
};
use nats_base::config::options::tls::TlsOptions;
use nats_base::config::secret::Secret;
use nats_base::config::text::quote;
use nats_base::nkey;
use nats_base::tls::dn::DistinguishedName;
use nats_base::tls::peer::{Candidate, Peer};
use nkeys::KeyPair;
use password::{Check, HashComparison};
use permissions::Permissions;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

/// A user, known by a name and password or by an nkey.
pub struct User {
    /// The name or the public nkey.
    pub name: String,
    password: Secret,
    /// The account that the user's connections belong to.
    pub account: Arc<Account>,
    /// `None` if nothing is restricted.
    pub permissions: Option<Arc<Permissions>>,
    connection_types: ConnectionTypes,
    proxy_required: bool,
    /// The publish rate limit of the user's connections, unless tags in the user's token set a
    /// limit.
    pub rate_limit: RateLimit,
    /// The user was authenticated by an OpenID Connect provider.
    pub is_oidc: bool,
    /// The claims of the user's token, if the user presented one.
    pub token: Option<Box<JwtUser>>,
}

impl User {
    /// Creates a user without a password or any restriction.
    fn new(name: String, account: Arc<Account>) -> User {
        User {
            name,
            password: Secret::default(),
            account,
            permissions: None,
            connection_types: ConnectionTypes::default(),
            proxy_required: false,
            rate_limit: RateLimit::default(),
            is_oidc: false,
            token: None,
        }
    }
}

/// The single token or user that applies if no users are configured.
#[derive(Clone)]
enum SingleLogin {
    None,
    Token(Secret),
    User { name: String, password: Secret },
}

impl SingleLogin {
    fn new(token: &Secret, name: &str, password: &Secret) -> SingleLogin {
        if !token.is_empty() {
            SingleLogin::Token(token.clone())
        } else if !name.is_empty() {
            SingleLogin::User { name: name.to_owned(), password: password.clone() }
        } else {
            SingleLogin::None
        }
    }
}

/// The authentication settings of one port.
#[derive(Clone)]
struct ListenerAuth {
    single: SingleLogin,
    no_auth_user: String,
    /// Users are found by certificate (`verify_and_map`).
    maps_certificates: bool,
    /// The port's block has its own credentials or `no_auth_user`.
    overrides: bool,
}

impl ListenerAuth {
    /// Returns the settings of a port that has its own configuration block. If the block has
    /// credentials, they override the server's credentials.
    fn own(
        standard: &ListenerAuth,
        tls: &Option<TlsOptions>,
        single: SingleLogin,
        user: &str,
    ) -> ListenerAuth {
        let overrides = !(matches!(single, SingleLogin::None) && user.is_empty());
        let base = if overrides {
            ListenerAuth { single, no_auth_user: user.to_owned(), ..standard.clone() }
        } else {
            standard.clone()
        };
        // Never inherit `verify_and_map`: it always comes from the port's own TLS block.
        let maps_certificates = maps(tls);
        ListenerAuth { maps_certificates, overrides, ..base }
    }
}

fn maps(tls: &Option<TlsOptions>) -> bool {
    tls.as_ref().is_some_and(|tls| tls.verify_and_map)
}

/// Returns the warning for a CONNECT that names a user although the certificate determines the
/// user.
pub fn ignored_user_warning(sent: &str) -> Option<String> {
    let text = "found in connect proto, but user required from cert";
    (!sent.is_empty()).then(|| format!("User {} {text}", quote(sent)))
}

/// The kinds of connections for which a certificate can name one of the server's users.
fn certified_kinds(o: &Options) -> Vec<ConnectionType> {
    let (websocket, leaf) = (&o.websocket, &o.leafnode);
    let websocket_verifies = websocket.port.is_set()
        && websocket.tls.as_ref().is_some_and(|tls| tls.requests_certificates());
    let mqtt = o.mqtt.port.is_set() && maps(&o.mqtt.tls);
    let has_own_users =
        !(leaf.username.is_empty() && leaf.nkey.is_empty() && leaf.users.is_empty());
    let leafnode = leaf.port.is_set() && maps(&leaf.tls) && !has_own_users;
    let kinds = [
        (ConnectionType::Standard, maps(&o.tls)),
        (ConnectionType::Websocket, websocket.port.is_set() && maps(&websocket.tls)),
        (ConnectionType::Mqtt, mqtt),
        (ConnectionType::MqttWs, mqtt && websocket_verifies),
        (ConnectionType::Http, o.http_gateway.port.is_set() && maps(&o.http_gateway.tls)),
        (ConnectionType::Leafnode, leafnode),
        (ConnectionType::LeafnodeWs, leafnode && websocket_verifies),
    ];
    kinds.into_iter().filter_map(|(kind, maps)| maps.then_some(kind)).collect()
}

/// A connection that wants to authenticate.
pub struct Attempt<'a> {
    /// The connection's CONNECT options; the credentials of `no_auth_user` may be filled in.
    pub options: &'a mut ConnectOptions,
    /// The nonce that the server sent to the connection in INFO, or empty.
    pub nonce: &'a str,
    /// The type of the connection.
    pub kind: ConnectionType,
    /// The names in the connection's certificate, if it presented one.
    pub peer: Option<&'a Peer>,
    /// Output: the credential on which the decision rests.
    pub checked: Credential,
    /// Output: a warning to log.
    pub warning: Option<String>,
    /// Output: the key of the trusted proxy that vouches for the connection.
    pub proxy: Option<String>,
    /// Output: a debug line to log even if the connection is admitted.
    pub debug: Option<String>,
    /// The client's address.
    pub address: IpAddr,
    /// The current time.
    pub now: Timestamp,
    /// Finds accounts by name.
    pub find: &'a dyn Fn(&str) -> Option<Arc<Account>>,
    /// Output: the auth callout that applies.
    pub callout_target: Option<CalloutTarget>,
    /// The result of an earlier [`Decision::Fetch`] or [`Decision::FetchKeys`] for the same
    /// attempt.
    pub fetched: Option<FetchResult>,
}

impl Attempt<'_> {
    /// Records for the auth callout whether the user must connect through a trusted proxy.
    fn needs_proxy(&mut self, required: bool) {
        if let Some(callout_target) = &mut self.callout_target {
            callout_target.proxy_required = required;
        }
    }
}

/// The decision on a login attempt.
pub enum Decision {
    /// The connection is admitted as this user. Without a user, the connection stays in the global
    /// account.
    Granted(Option<Arc<User>>),
    /// The connection is refused.
    Denied(Denial),
    /// The connection is admitted if the password matches the hash.
    Pending(Option<Arc<User>>, HashComparison),
    /// This account must be fetched first.
    Fetch(String),
    /// The keys of an OpenID Connect provider must be fetched first.
    FetchKeys(Arc<KeyCache>),
}

/// The reason why an attempt was refused. The peer always gets the same error text, or none if the
/// refusal [is temporary](Denial::is_temporary).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    /// The state in which the connection is closed.
    pub reason: ClosedState,
    /// The text to log at debug level.
    pub debug: Option<String>,
    /// The text to log at error level.
    pub error: Option<String>,
    /// The account is not among the pinned accounts.
    pub unpinned: bool,
}

impl Denial {
    /// Wrong credentials.
    pub fn plain() -> Denial {
        Denial {
            reason: ClosedState::AuthenticationViolation,
            debug: None,
            error: None,
            unpinned: false,
        }
    }

    /// Creates a denial for a reason other than wrong credentials.
    pub fn of(reason: ClosedState) -> Denial {
        Denial { reason, ..Denial::plain() }
    }

    /// Wrong credentials, with a text for the debug log.
    pub(crate) fn because(text: impl Into<String>) -> Denial {
        Denial { debug: Some(text.into()), ..Denial::plain() }
    }

    /// The credentials cannot be checked now, for a reason that is not the client's fault.
    pub(crate) fn temporary(text: String) -> Denial {
        Denial { debug: Some(text), ..Denial::of(ClosedState::AuthenticationTimeout) }
    }

    /// Whether the client should try again. Client libraries stop reconnecting after an
    /// authorization error, and some after any error, so such a connection is closed without one.
    pub fn is_temporary(&self) -> bool {
        self.reason == ClosedState::AuthenticationTimeout
    }

    /// The denial of a user who must connect through a trusted proxy.
    pub fn proxy_required() -> Denial {
        let debug = Some("proxy connection required".to_owned());
        Denial { debug, ..Denial::of(ClosedState::ProxyRequired) }
    }
}

/// Decides who may connect. Immutable; a reload creates a new authenticator.
pub struct Authenticator {
    users: HashMap<String, Arc<User>>,
    /// The users whose names are distinguished names. The first certificate login parses the names.
    distinguished_users: OnceLock<Vec<(DistinguishedName, Arc<User>)>>,
    nkeys: HashMap<String, Arc<User>>,
    /// The port for clients.
    standard: ListenerAuth,
    /// The port for clients over WebSocket.
    websocket: ListenerAuth,
    /// The port for clients of MQTT.
    mqtt: ListenerAuth,
    leafnode: ListenerAuth,
    leafnode_over_websocket: ListenerAuth,
    /// The kinds of connections for which a certificate can name a user.
    certified: Vec<ConnectionType>,
    /// The port of the HTTP gateway.
    http: ListenerAuth,
    oidc: oidc::Providers,
    /// The user for clients without credentials was generated by the server and is not announced.
    no_auth_user_is_internal: bool,
    proxy_required: bool,
    trusted_proxies: Vec<KeyPair>,
    /// Set in operator mode, where users authenticate with JWTs.
    operators: Option<Operators>,
    /// The configured auth callout.
    callout: Option<Arc<AuthCallout>>,
    /// A custom authenticator, which replaces all configured rules.
    custom: Option<CustomAuthenticator>,
    /// Errors from compiling the configuration, for the log.
    errors: Vec<String>,
}

impl Authenticator {
    /// Builds an authenticator from options whose defaults are applied. `account` finds accounts by
    /// name; `None` stands for the global account. `internal_user` names the user that the server
    /// added for clients without credentials.
    pub fn new(
        o: &Options,
        account: impl Fn(Option<&str>) -> Arc<Account>,
        internal_user: Option<&str>,
    ) -> Authenticator {
        let mut compiled = PermissionsCompiler::default();
        let mut users = HashMap::new();
        for user in &o.users {
            let entry = Arc::new(User {
                password: user.password.clone(),
                permissions: compiled.permissions(user.permissions.as_ref()),
                connection_types: user.allowed_connection_types,
                proxy_required: user.proxy_required,
                rate_limit: user.rate_limit,
                ..User::new(user.username.clone(), account(user.account.as_deref()))
            });
            users.insert(user.username.clone(), entry);
        }

        let mut nkeys = HashMap::new();
        for user in &o.nkeys {
            let entry = Arc::new(User {
                permissions: compiled.permissions(user.permissions.as_ref()),
                connection_types: user.allowed_connection_types,
                proxy_required: user.proxy_required,
                rate_limit: user.rate_limit,
                ..User::new(user.nkey.clone(), account(user.account.as_deref()))
            });
            nkeys.insert(user.nkey.clone(), entry);
        }

        let single = SingleLogin::new(&o.authorization, &o.username, &o.password);
        let trusted = o.proxies.as_ref().map(|p| p.trusted.as_slice()).unwrap_or_default();
        let no_auth_user = internal_user.unwrap_or(&o.no_auth_user).to_owned();
        if let Some(name) = internal_user {
            let entry = User {
                // Give this generated user a password, so that it is handled like a configured
                // user. The password is the last seven characters of the name.
                password: name.get(INTERNAL_USER_PASSWORD_START..).unwrap_or_default().into(),
                ..User::new(name.to_owned(), account(None))
            };
            users.insert(name.to_owned(), Arc::new(entry));
        }

        let mut errors = compiled.errors;
        if let Some(callout) = &o.auth_callout {
            let account = &callout.account;
            if account != GLOBAL_ACCOUNT && !o.accounts.iter().any(|a| a.name == *account) {
                let account = quote(account);
                errors.push(format!("Authorization callout account {account} not valid"));
            }
            let known = |name: &String| users.contains_key(name) || nkeys.contains_key(name);
            let strangers = callout.auth_users.iter().filter(|name| !known(name));
            errors.extend(
                strangers
                    .map(|name| format!("Authorization callout user {} not valid", quote(name))),
            );
        }

        let standard = ListenerAuth {
            single,
            no_auth_user,
            maps_certificates: maps(&o.tls),
            overrides: false,
        };
        let (w, m) = (&o.websocket, &o.mqtt);
        let single = SingleLogin::new(&w.token, &w.username, &w.password);
        let websocket = ListenerAuth::own(&standard, &w.tls, single, &w.no_auth_user);
        let single = SingleLogin::new(&m.token, &m.username, &m.password);
        let mqtt = ListenerAuth::own(&standard, &m.tls, single, &m.no_auth_user);
        let leafnode =
            ListenerAuth { maps_certificates: maps(&o.leafnode.tls), ..standard.clone() };
        let mut leafnode_over_websocket = leafnode.clone();
        if !w.no_auth_user.is_empty() {
            leafnode_over_websocket.no_auth_user.clone_from(&w.no_auth_user);
        }
        let http = ListenerAuth::own(&standard, &o.http_gateway.tls, SingleLogin::None, "");

        Authenticator {
            users,
            distinguished_users: OnceLock::new(),
            nkeys,
            standard,
            websocket,
            mqtt,
            leafnode,
            leafnode_over_websocket,
            certified: certified_kinds(o),
            http,
            oidc: oidc::Providers::new(o),
            no_auth_user_is_internal: internal_user.is_some(),
            proxy_required: o.proxy_required,
            trusted_proxies: trusted.iter().filter_map(|key| nkey::verifier(key)).collect(),
            operators: Operators::of(o),
            callout: o.auth_callout.clone().map(Arc::new),
            custom: None,
            errors,
        }
    }

    /// Takes over the cached keys and counters of the authenticator that is being replaced.
    #[must_use]
    pub fn following(mut self, before: &Authenticator) -> Authenticator {
        self.oidc.inherit(&before.oidc);
        self.with_custom(before.custom.clone())
    }

    /// Leaves all decisions to a program that embeds the server.
    #[must_use]
    pub fn with_custom(self, custom: Option<CustomAuthenticator>) -> Authenticator {
        Authenticator { custom, ..self }
    }

    /// The OpenID Connect providers.
    pub fn oidc(&self) -> &oidc::Providers {
        &self.oidc
    }

    /// Returns the account of the configured auth callout service.
    pub(crate) fn callout_account(&self) -> Option<&str> {
        self.callout.as_ref().map(|callout| callout.account.as_str())
    }

    /// The trusted operators, in operator mode.
    pub fn operators(&self) -> Option<&Operators> {
        self.operators.as_ref()
    }

    /// Whether a connection must authenticate.
    pub fn required(&self) -> bool {
        self.operators.is_some()
            || self.custom.is_some()
            || !self.oidc.is_empty()
            || !self.users.is_empty()
            || !self.nkeys.is_empty()
            || !matches!(self.standard.single, SingleLogin::None)
    }

    /// Whether a client of that kind must authenticate.
    pub fn required_for(&self, kind: ConnectionType) -> bool {
        self.required() || self.listener_auth(kind).overrides
    }

    /// Returns whether a client of this kind must wait for its login to be decided before doing
    /// anything else. An auth callout applies even if no user is configured.
    pub fn needs_login(&self, kind: ConnectionType) -> bool {
        self.required_for(kind) || self.callout.is_some()
    }

    fn listener_auth(&self, kind: ConnectionType) -> &ListenerAuth {
        match kind {
            ConnectionType::Websocket => &self.websocket,
            ConnectionType::Mqtt | ConnectionType::MqttWs => &self.mqtt,
            ConnectionType::Leafnode => &self.leafnode,
            ConnectionType::LeafnodeWs => &self.leafnode_over_websocket,
            ConnectionType::Http => &self.http,
            _ => &self.standard,
        }
    }

    /// Whether configured users apply, by name or by nkey.
    pub fn has_users(&self) -> bool {
        self.custom.is_none() && (!self.users.is_empty() || !self.nkeys.is_empty())
    }

    /// The account of the user of that name.
    pub fn account_of_user(&self, name: &str) -> Option<&Arc<Account>> {
        self.users.get(name).map(|user| &user.account)
    }

    /// Returns whether the named user exists and may publish to `subject`.
    pub fn may_user_publish(&self, name: &str, subject: &[u8]) -> bool {
        self.users.get(name).is_some_and(|user| {
            user.permissions.as_ref().is_none_or(|permissions| permissions.may_publish(subject))
        })
    }

    /// The account of the user with that nkey.
    pub fn account_of_nkey(&self, nkey: &str) -> Option<&Arc<Account>> {
        self.nkeys.get(nkey).map(|user| &user.account)
    }

    /// Returns whether INFO contains `auth_required`. The field is omitted if a `no_auth_user` is
    /// configured.
    pub fn announced(&self) -> bool {
        self.required() && (self.standard.no_auth_user.is_empty() || self.no_auth_user_is_internal)
    }

    /// Whether connections get a challenge to sign.
    pub fn needs_nonce(&self) -> bool {
        self.operators.is_some()
            || self.custom.is_some()
            || !self.nkeys.is_empty()
            || !self.trusted_proxies.is_empty()
    }

    /// Errors in the configured permissions and auth callout, to be logged.
    pub fn errors(&self) -> &[String] {
        &self.errors
    }

    /// Returns whether a connection of this kind may continue without CONNECT.
    /// [`decide`](Self::decide) is then called with the default options.
    pub fn may_skip_connect(&self, kind: ConnectionType) -> bool {
        self.users
            .get(&self.listener_auth(kind).no_auth_user)
            .is_some_and(|user| !user.proxy_required && user.connection_types.allows(kind))
    }

    /// Evaluates a login attempt. Only the first rule that applies is used, in this order: a
    /// proxy's signature, a custom authenticator, OIDC tokens, nkeys, users, then the single token
    /// or user.
    pub fn decide(&self, attempt: &mut Attempt<'_>) -> Decision {
        let trusted_proxy = match self.proxy(attempt) {
            Ok(trusted) => trusted,
            Err(denial) => return Decision::Denied(denial),
        };
        if let Some(custom) = &self.custom {
            attempt.checked = Credential::External;
            return custom::decide(custom, attempt);
        }

        if let Some(callout) = &self.callout {
            attempt.callout_target = Some(CalloutTarget {
                policy: Policy::Configured(callout.clone()),
                single_user: None,
                kind: attempt.kind,
                proxy_required: false,
                trusted_proxy,
                expires: None,
            });
        }
        if !self.required_for(attempt.kind) {
            return Decision::Granted(None);
        }

        if let Some(operators) = &self.operators {
            attempt.checked = Credential::Jwt;
            return jwt_user::decide(operators, attempt, trusted_proxy)
                .unwrap_or_else(Decision::Denied);
        }
        if let Some(decision) = self.oidc.decide(attempt, self.proxy_required && !trusted_proxy) {
            attempt.checked = Credential::UserName;
            return decision;
        }

        let anonymous = attempt.options.user.is_empty()
            && attempt.options.pass.is_empty()
            && attempt.options.auth_token.is_empty();
        match self.nkey_user(attempt, anonymous) {
            Ok(Some(user)) => return self.decide_nkey(attempt, user, trusted_proxy),
            Ok(None) => {}
            Err(denial) => return Decision::Denied(denial),
        }

        if !self.users.is_empty() {
            let listener_auth = self.listener_auth(attempt.kind);
            if listener_auth.maps_certificates {
                return self.decide_by_certificate(attempt, trusted_proxy);
            }
            if anonymous && let Some(user) = self.users.get(&listener_auth.no_auth_user) {
                attempt.options.user.clone_from(&user.name);
                user.password.expose().clone_into(&mut attempt.options.pass);
            }
            if !attempt.options.user.is_empty() {
                if let Some(denial) = self.needs_certificate(attempt) {
                    return Decision::Denied(denial);
                }
                return self.decide_user(attempt, trusted_proxy);
            }
        }

        self.decide_single(attempt, trusted_proxy)
    }

    /// Refuses a user who has no password and is identified by certificate on another port, because
    /// anybody can present an empty password. The user for clients without credentials is exempt.
    fn needs_certificate(&self, attempt: &Attempt<'_>) -> Option<Denial> {
        let user = self.users.get(&attempt.options.user)?;
        let types = &user.connection_types;
        let mapped = self.certified.iter().any(|kind| types.allows(*kind));
        let certificate_only = user.password.is_empty()
            && user.name != self.listener_auth(attempt.kind).no_auth_user
            && types.allows(attempt.kind)
            && mapped;
        let name = quote(&user.name);
        certificate_only
            .then(|| Denial::because(format!("User {name} requires a client certificate")))
    }

    /// Returns the key of the trusted proxy that vouches for a login, for ports with their own
    /// authentication rules.
    ///
    /// # Errors
    /// The proxy signature is not that of a trusted proxy.
    pub fn vouched_for(&self, login: &login::Login) -> Result<Option<String>, Denial> {
        self.trusted(&login.options.proxy_sig, login.nonce())
    }

    /// Whether a trusted proxy vouches for the connection.
    fn proxy(&self, attempt: &mut Attempt<'_>) -> Result<bool, Denial> {
        attempt.proxy = self.trusted(&attempt.options.proxy_sig, attempt.nonce)?;
        Ok(attempt.proxy.is_some())
    }

    fn trusted(&self, signature: &str, nonce: &str) -> Result<Option<String>, Denial> {
        if signature.is_empty() || self.trusted_proxies.is_empty() {
            return Ok(None);
        }
        let untrusted = |text: &str| Denial {
            debug: Some(text.to_owned()),
            ..Denial::of(ClosedState::ProxyNotTrusted)
        };
        let Ok(signature) = BASE64URL_NOPAD.decode(signature.as_bytes()) else {
            return Err(untrusted("Proxy signature not valid base64"));
        };
        let nonce = nonce.as_bytes();
        let mut trusted = self.trusted_proxies.iter();
        match trusted.find(|key| key.verify(nonce, &signature).is_ok()) {
            Some(key) => Ok(Some(key.public_key())),
            None => Err(untrusted("proxy is not trusted")),
        }
    }

    /// Returns the nkey user that the attempt refers to, if any.
    fn nkey_user(
        &self,
        attempt: &mut Attempt<'_>,
        anonymous: bool,
    ) -> Result<Option<&Arc<User>>, Denial> {
        if self.nkeys.is_empty() {
            return Ok(None);
        }
        let no_auth_user = &self.listener_auth(attempt.kind).no_auth_user;
        if anonymous && attempt.options.nkey.is_empty() && self.nkeys.contains_key(no_auth_user) {
            attempt.options.nkey.clone_from(no_auth_user);
        }
        if attempt.options.nkey.is_empty() {
            return Ok(None);
        }
        let user = self.nkeys.get(&attempt.options.nkey);
        let user = user.filter(|user| user.connection_types.allows(attempt.kind));
        user.map(Some).ok_or_else(Denial::plain)
    }

    fn decide_nkey(&self, attempt: &mut Attempt<'_>, user: &Arc<User>, trusted: bool) -> Decision {
        attempt.checked = Credential::Nkey;
        attempt.needs_proxy(user.proxy_required);
        if user.proxy_required && !trusted {
            return Decision::Denied(Denial::proxy_required());
        }
        if user.name == self.listener_auth(attempt.kind).no_auth_user {
            return Decision::Granted(Some(user.clone()));
        }
        match verify_signature(&user.name, attempt.nonce, &attempt.options.sig) {
            Ok(()) => Decision::Granted(Some(user.clone())),
            Err(error) => Decision::Denied(Denial::because(error.to_string())),
        }
    }

    /// Evaluates an attempt in which the certificate names the user. If that user has a password,
    /// the password is still required.
    fn decide_by_certificate(&self, attempt: &mut Attempt<'_>, trusted: bool) -> Decision {
        let kind = attempt.kind;
        let peer = attempt.peer.filter(|peer| !peer.is_nameless());
        let found = peer.and_then(|peer| {
            peer.candidates().find_map(|candidate| match candidate {
                Candidate::Email(name)
                | Candidate::Dns(name)
                | Candidate::Uri(name)
                | Candidate::Subject(name) => {
                    self.users.get(name).filter(|user| user.connection_types.allows(kind))
                }
                Candidate::Name(name) => self.user_of_name(name, kind),
            })
        });

        let Some(user) = found else {
            let text = match peer {
                Some(peer) => format!("User in cert [{}], not found", quote(&peer.subject)),
                None => "User required in cert, none found".to_owned(),
            };
            return Decision::Denied(Denial::because(text));
        };

        attempt.warning = ignored_user_warning(&attempt.options.user);
        attempt.options.user.clone_from(&user.name);
        self.decide_user(attempt, trusted)
    }

    /// Finds the user whose name is that distinguished name. An exact match takes precedence.
    /// Otherwise the parts may be in any order, and the matching user whose name sorts first is
    /// chosen.
    fn user_of_name(&self, name: &DistinguishedName, kind: ConnectionType) -> Option<&Arc<User>> {
        let users = self.distinguished_users.get_or_init(|| {
            let parse =
                |user: &Arc<User>| Some((DistinguishedName::parse(&user.name)?, user.clone()));
            self.users.values().filter_map(parse).collect()
        });

        let mut in_any_order: Option<&Arc<User>> = None;
        for (own, user) in users.iter().filter(|(_, user)| user.connection_types.allows(kind)) {
            if own.equals(name) {
                return Some(user);
            }
            if own.equals_in_any_order(name)
                && in_any_order.is_none_or(|other| user.name < other.name)
            {
                in_any_order = Some(user);
            }
        }
        in_any_order
    }

    fn decide_user(&self, attempt: &mut Attempt<'_>, trusted: bool) -> Decision {
        attempt.checked = Credential::UserName;
        let user = self.users.get(&attempt.options.user);
        let Some(user) = user.filter(|user| user.connection_types.allows(attempt.kind)) else {
            return Decision::Denied(Denial::plain());
        };
        attempt.needs_proxy(user.proxy_required);
        if user.proxy_required && !trusted {
            return Decision::Denied(Denial::proxy_required());
        }
        compare(&user.password, &attempt.options.pass, Some(user.clone()))
    }

    fn decide_single(&self, attempt: &mut Attempt<'_>, trusted: bool) -> Decision {
        attempt.needs_proxy(self.proxy_required);
        if self.proxy_required && !trusted {
            return Decision::Denied(Denial::proxy_required());
        }
        match &self.listener_auth(attempt.kind).single {
            SingleLogin::None => Decision::Denied(Denial::plain()),
            SingleLogin::Token(token) => {
                attempt.checked = Credential::Token;
                compare(token, &attempt.options.auth_token, None)
            }
            SingleLogin::User { name, password } => {
                attempt.checked = Credential::UserName;
                if *name == attempt.options.user {
                    if let Some(callout_target) = &mut attempt.callout_target {
                        callout_target.single_user = Some(name.clone());
                    }
                    compare(password, &attempt.options.pass, None)
                } else {
                    Decision::Denied(Denial::plain())
                }
            }
        }
    }
}

/// The offset of the password within the name of the server-generated user.
const INTERNAL_USER_PASSWORD_START: usize = 6;

fn compare(configured: &Secret, presented: &str, user: Option<Arc<User>>) -> Decision {
    match password::check(configured, presented) {
        Check::Done(true) => Decision::Granted(user),
        Check::Done(false) => Decision::Denied(Denial::plain()),
        Check::Slow(hashed) => Decision::Pending(user, hashed),
    }
}

/// The reason why the signature of a nonce is refused. The text is for the debug log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    /// There is no signature, or the server has sent no nonce.
    #[error("Signature missing")]
    Missing,
    /// The signature is not Base64.
    #[error("Signature not valid base64")]
    Encoding,
    /// The nkey is not a public key.
    #[error("User nkey not valid: nkeys: invalid public key")]
    InvalidKey,
    /// The nkey has not signed this nonce.
    #[error("Signature not verified")]
    Mismatch,
}

/// Verifies that `signature` is the nkey's signature of the nonce.
pub fn verify_signature(nkey: &str, nonce: &str, signature: &str) -> Result<(), SignatureError> {
    // Without a challenge a signature would prove nothing.
    if signature.is_empty() || nonce.is_empty() {
        return Err(SignatureError::Missing);
    }
    let decoded = BASE64URL_NOPAD.decode(signature.as_bytes());
    let Ok(signature) = decoded.or_else(|_| BASE64.decode(signature.as_bytes())) else {
        return Err(SignatureError::Encoding);
    };
    let Some(key) = nkey::verifier(nkey) else {
        return Err(SignatureError::InvalidKey);
    };
    key.verify(nonce.as_bytes(), &signature).map_err(|_| SignatureError::Mismatch)
}

/// Compiles permissions. Permissions that several users share are compiled only once.
#[derive(Default)]
struct PermissionsCompiler {
    known: Vec<(Arc<Configured>, Arc<Permissions>)>,
    errors: Vec<String>,
}

impl PermissionsCompiler {
    fn permissions(&mut self, configured: Option<&Arc<Configured>>) -> Option<Arc<Permissions>> {
        let configured = configured?;
        if let Some((_, same)) = self.known.iter().find(|(c, _)| Arc::ptr_eq(c, configured)) {
            return Some(same.clone());
        }
        let (permissions, errors) = Permissions::compile(configured);
        self.errors.extend(errors);
        let permissions = Arc::new(permissions);
        self.known.push((configured.clone(), permissions.clone()));
        Some(permissions)
    }
}

#[cfg(test)]
mod tests;
