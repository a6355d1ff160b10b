//! A login: from what a connection presents to who it is let in as (spec 01 §4, spec 03 §3).
//!
//! Every connection that logs in owns a [`Login`], whatever it speaks. Most logins are decided at once.
//! Where somebody has to be asked, the connection is not read meanwhile ([`Step::Waits`]), and the answer
//! comes back through its reactor: a hashed password ([`Login::password_checked`]), an account that has to be
//! fetched ([`Login::account_fetched`]), an authorization service ([`Login::callout_answered`]).

use super::connect::ConnectOptions;
use super::{Attempt, Decision, Denial, User, who};
use crate::base::closed::ClosedState;
use crate::base::config::secret::Secret;
use crate::base::config::text::{quote, quote_list};
use crate::core::account::{Account, GLOBAL_ACCOUNT};
use crate::core::auth::callout::Presented;
use crate::core::auth::callout::{Ask, Outcome, Subjected};
use crate::core::auth::token_user::Fetched;
use crate::core::peers::ClientShared;
use crate::core::server::Notice;
use jiff::Timestamp;
use std::sync::Arc;

/// What made a connection authenticate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// It said who it is for the first time.
    FirstConnect,
    /// It did so again.
    LaterConnect,
    /// The configuration has changed.
    Reload,
    /// Another command than CONNECT, which the user without credentials allows.
    OtherCommand,
}

/// How far a login is.
enum Phase {
    /// The connection has not said who it is.
    Awaited,
    /// Its password is being compared with a hash.
    Hashing(Box<Hashing>),
    /// The account of its user, or the keys of its token's issuer, are being fetched.
    Fetching(Occasion),
    /// An authorization service is being asked. The server itself would have let it into that account.
    CallingOut(Occasion, Option<Arc<Account>>),
    /// It was let in or refused.
    Decided,
}

struct Hashing {
    user: Option<Arc<User>>,
    occasion: Occasion,
    hash: Secret,
    /// Who else has a say.
    subjected: Option<Subjected>,
    /// The configuration has changed meanwhile: the answer does not count.
    outdated: bool,
}

/// What came of comparing the password that was presented last with a hash.
struct Compared {
    hash: Secret,
    matches: bool,
}

/// What comes next.
pub enum Step {
    /// Somebody is being asked: the connection is not read until the answer is there.
    Waits,
    /// The connection is let in, as that user.
    Granted(Occasion, Option<Arc<User>>),
    /// The server itself refuses it. That account hears of it; the connection's own without one.
    Refused(Denial, Option<Arc<Account>>),
    /// An authorization service refuses it. It tried to get into that account, if that is known.
    RefusedByService(Denial, Option<Arc<Account>>),
}

/// One connection's login.
pub struct Login {
    /// What the connection has said of itself, and what was filled in for it.
    pub options: Box<ConnectOptions>,
    /// The challenge that it was sent, empty if there was none.
    nonce: Box<str>,
    phase: Phase,
    /// As whom it was let in, if that has to be known later.
    user: Option<Arc<User>>,
    /// User, password or nkey are those of the user without credentials or of a certificate, and were not
    /// presented.
    identity_filled_in: bool,
    compared: Option<Box<Compared>>,
}

impl Login {
    /// The login of a connection that was sent this challenge.
    pub fn new(nonce: String) -> Login {
        Login {
            options: Box::default(),
            nonce: nonce.into(),
            phase: Phase::Awaited,
            user: None,
            identity_filled_in: false,
            compared: None,
        }
    }

    /// The challenge that the connection was sent, empty if there was none.
    pub fn nonce(&self) -> &str {
        &self.nonce
    }

    /// Whether the connection has said who it is, or was let in without.
    pub fn has_begun(&self) -> bool {
        !matches!(self.phase, Phase::Awaited)
    }

    /// Whether somebody is being asked.
    pub fn waits(&self) -> bool {
        matches!(self.phase, Phase::Hashing(_) | Phase::Fetching(_) | Phase::CallingOut(..))
    }

    /// Whether its password is being compared with a hash.
    pub fn is_hashing(&self) -> bool {
        matches!(self.phase, Phase::Hashing(_))
    }

    /// As whom the connection was let in, if it came with a token or an authorization service let it in.
    pub fn user(&self) -> Option<&Arc<User>> {
        self.user.as_ref()
    }

    /// It is not that user after all: there was no room for it.
    pub fn forget_user(&mut self) {
        self.user = None;
    }

    /// The public key of the user of its token, if it was let in with one.
    pub fn token_user(&self) -> &str {
        // Users that a service has let in have a key nobody else knows.
        let user = self.user.as_ref().filter(|_| !self.options.jwt.is_empty());
        user.map_or("", |user| &user.name)
    }

    /// How the log names a connection that is refused.
    pub fn who(&self) -> String {
        who(&self.options, self.token_user())
    }

    /// The connection presents other credentials: what is known of those before does not count.
    pub fn presents_anew(&mut self) {
        self.identity_filled_in = false;
        self.compared = None;
    }

    /// The configuration has changed. `true` if the login is under way, and will be judged by the new rules
    /// when the answer is there.
    pub fn configuration_changed(&mut self) -> bool {
        if let Phase::Hashing(hashing) = &mut self.phase {
            // The password is being compared with what was configured before.
            hashing.outdated = true;
        }
        self.waits()
    }

    /// Logs in again, after a change of the configuration.
    pub fn renew(&mut self, client: &Arc<ClientShared>) -> Step {
        if std::mem::take(&mut self.identity_filled_in) {
            self.options.user.clear();
            self.options.pass.clear();
            self.options.nkey.clear();
        }
        self.begin(client, Occasion::Reload)
    }

    /// Logs in with what the connection presents.
    pub fn begin(&mut self, client: &Arc<ClientShared>, occasion: Occasion) -> Step {
        self.decide(client, occasion, None)
    }

    fn decide(
        &mut self,
        client: &Arc<ClientShared>,
        occasion: Occasion,
        fetched: Option<Fetched>,
    ) -> Step {
        self.phase = Phase::Decided;
        let server = client.server.clone();
        let nobody = |o: &ConnectOptions| o.user.is_empty() && o.nkey.is_empty();
        let came_as_nobody = nobody(&self.options);
        let mut attempt = Attempt {
            options: &mut self.options,
            nonce: &self.nonce,
            kind: client.kind,
            peer: client.tls().and_then(|tls| tls.peer.as_ref()),
            warning: None,
            proxy: None,
            debug: None,
            address: client.peer().ip().to_canonical(),
            now: Timestamp::now(),
            find: &|name| server.account(name),
            subjected: None,
            fetched,
        };
        let decision = server.authenticator().decide(&mut attempt);
        let Attempt { warning, proxy, debug, subjected, .. } = attempt;
        if let Some(text) = debug {
            client.debug(format_args!("{text}"));
        }
        if let Some(warning) = warning {
            client.warn(format_args!("{warning}"));
        }
        if let Some(key) = proxy {
            client.set_proxy_key(&key);
        }
        self.identity_filled_in |= came_as_nobody && !nobody(&self.options);
        match decision {
            Decision::Granted(user) => self.decided(client, occasion, Ok(user), subjected),
            Decision::Denied(denial) => self.decided(client, occasion, Err(denial), subjected),
            Decision::Fetch(account) => {
                if server.fetch_account(account, client.clone()) {
                    self.phase = Phase::Fetching(occasion);
                    return Step::Waits;
                }
                self.decide(client, occasion, Some(Err("account missing".to_owned())))
            }
            Decision::FetchKeys(keys) => {
                // Not the client itself: those who hang up must not be kept until the fetch ends.
                let (owner, reactor, token) = (server.clone(), client.reactor, client.token());
                let done = move || owner.notify(reactor, token, Notice::AccountFetched(Ok(())));
                if keys.refresh(&server.log, Box::new(done)) {
                    self.phase = Phase::Fetching(occasion);
                    return Step::Waits;
                }
                self.decide(client, occasion, Some(Ok(())))
            }
            Decision::Pending(user, hashed) => {
                if let Some(compared) = &self.compared
                    && compared.hash == *hashed.hash()
                {
                    let result = if compared.matches { Ok(user) } else { Err(Denial::plain()) };
                    return self.decided(client, occasion, result, subjected);
                }
                let hash = hashed.hash().clone();
                let hashing = Hashing { user, occasion, hash, outdated: false, subjected };
                self.phase = Phase::Hashing(Box::new(hashing));
                server.hash_pool.check(client.clone(), hashed);
                Step::Waits
            }
        }
    }

    /// The account that was waited for is there, or the reason why it is not. `None` if nobody waits for it.
    pub fn account_fetched(
        &mut self,
        client: &Arc<ClientShared>,
        fetched: Fetched,
    ) -> Option<Step> {
        let Phase::Fetching(occasion) = self.phase else { return None };
        Some(self.decide(client, occasion, Some(fetched)))
    }

    /// The password has been compared with the hash. `None` if nobody waits for that.
    pub fn password_checked(&mut self, client: &Arc<ClientShared>, matches: bool) -> Option<Step> {
        if !self.is_hashing() {
            return None;
        }
        let Phase::Hashing(hashing) = std::mem::replace(&mut self.phase, Phase::Decided) else {
            return None;
        };
        let hashing = *hashing;
        self.compared = Some(Box::new(Compared { hash: hashing.hash, matches }));
        if hashing.outdated {
            // Only if the hash is another by now, the password has to be hashed again.
            return Some(self.begin(client, hashing.occasion));
        }
        let result = if matches { Ok(hashing.user) } else { Err(Denial::plain()) };
        Some(self.decided(client, hashing.occasion, result, hashing.subjected))
    }

    /// The server itself has decided; an authorization service may have to confirm, or to know better
    /// (spec 03 §26).
    fn decided(
        &mut self,
        client: &Arc<ClientShared>,
        occasion: Occasion,
        result: Result<Option<Arc<User>>, Denial>,
        subjected: Option<Subjected>,
    ) -> Step {
        let user = result.as_ref().ok().and_then(Option::as_ref);
        // The account that hears of it if the server itself refuses the connection.
        let server = &client.server;
        let hears = subjected.as_ref().and_then(|subjected| subjected.policy.account(server));
        let asked = subjected.filter(|subjected| {
            let account = user.map(|user| user.account.name.as_str());
            let account = account.filter(|name| *name != GLOBAL_ACCOUNT);
            // Who is let in counts. What else the connection presents proves nothing: it could name a
            // user of the service, and the service would not be asked.
            let known_as = match (&result, user) {
                (Ok(_), Some(user)) => user.name.clone(),
                (Ok(_), None) => subjected.single_user.clone().unwrap_or_default(),
                (Err(_), _) => self.presents_as(None),
            };
            subjected.policy.delegates(&known_as, account)
        });
        if let Some(subjected) = asked {
            let token = user.and_then(|user| user.token.as_ref());
            let presented = Presented {
                options: (*self.options).clone(),
                nonce: self.nonce.to_string(),
                user: self.presents_as(user),
                name_tag: token.map(|token| token.name.clone()).unwrap_or_default(),
                tags: token.map(|token| token.tags.clone()).unwrap_or_default(),
            };
            let account = user.map(|user| user.account.clone());
            let ask = Ask { client: client.clone(), presented, subjected };
            if server.call_out(ask) {
                self.phase = Phase::CallingOut(occasion, account);
                return Step::Waits;
            }
            let denial = Denial::of(ClosedState::AuthenticationViolation);
            return Step::RefusedByService(denial, account);
        }
        match result {
            Ok(user) => self.granted(client, occasion, user),
            Err(denial) => Step::Refused(denial, hears),
        }
    }

    /// As whom the connection presents itself.
    fn presents_as(&self, user: Option<&Arc<User>>) -> String {
        let o = &self.options;
        if !o.nkey.is_empty() {
            o.nkey.clone()
        } else if !o.user.is_empty() {
            o.user.clone()
        } else if !o.jwt.is_empty() {
            user.map(|user| user.name.clone()).unwrap_or_default()
        } else if !o.auth_token.is_empty() {
            "[REDACTED]".to_owned()
        } else {
            String::new()
        }
    }

    /// The authorization service has answered, or not in time. `None` if nobody waits for that.
    pub fn callout_answered(
        &mut self,
        client: &Arc<ClientShared>,
        outcome: Outcome,
    ) -> Option<Step> {
        let Phase::CallingOut(occasion, account) = &mut self.phase else { return None };
        let (occasion, account) = (*occasion, account.take());
        self.phase = Phase::Decided;
        Some(match outcome {
            Outcome::Refused(reason) => Step::RefusedByService(Denial::of(reason), account),
            Outcome::Granted(user, name) => {
                self.options.jwt.clear();
                if !name.is_empty() {
                    self.options.user = name;
                    self.options.nkey.clear();
                    self.options.auth_token.clear();
                }
                self.granted(client, occasion, Some(user))
            }
        })
    }

    fn granted(
        &mut self,
        client: &ClientShared,
        occasion: Occasion,
        user: Option<Arc<User>>,
    ) -> Step {
        if let Some(user) = &user
            && user.token.is_none()
            && user.name != self.options.nkey
        {
            // Nobody has checked that key.
            self.options.nkey.clear();
        }
        self.user = user.as_ref().filter(|user| user.token.is_some()).cloned();
        let issuer = match user.as_ref().map(|user| (&user.token, user)) {
            Some((Some(token), _)) => token.issuer.clone(),
            // For a user that is a key and has no token, its account stands.
            Some((None, user)) if !user.name.is_empty() && user.name == self.options.nkey => {
                user.account.name.clone()
            }
            _ => String::new(),
        };
        client.update_details(|d| d.update_token(|token| token.shown.issuer_key = issuer));
        self.say_authenticated(client);
        Step::Granted(occasion, user)
    }

    /// A line for the debug log about a user that came with a token.
    fn say_authenticated(&self, client: &ClientShared) {
        if self.options.jwt.is_empty() || !client.server.log.debug_enabled() {
            return;
        }
        let Some(user) = &self.user else { return };
        let (Some(token), Some(trust)) = (&user.token, user.account.trust()) else { return };
        let tags = |tags: &[String]| quote_list(tags);
        client.debug(format_args!(
            "Authenticated JWT: Client {} (claim-name: {}, claim-tags: {}) signed with {} by \
             Account {} (claim-name: {}, claim-tags: {}) signed with {} has mappings {}",
            quote(&user.name),
            quote(&token.name),
            tags(&token.tags),
            quote(&token.issuer),
            quote(&user.account.name),
            quote(&trust.name),
            tags(&trust.tags),
            quote(&trust.issuer),
            user.account.mappings().is_some()
        ));
        let denied = user.permissions.as_ref().map(|permissions| permissions.denied_jetstream());
        if let Some([publish, subscribe]) = denied
            && !(publish.is_empty() && subscribe.is_empty())
        {
            client.debug(format_args!(
                "Connected Client has JetStream denied on pub: [{}] sub: [{}]",
                publish.join(" "),
                subscribe.join(" ")
            ));
        }
    }
}
