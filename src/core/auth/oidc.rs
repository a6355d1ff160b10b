//! Logins with tokens of OpenID Connect providers (docs/extensions.md).
//!
//! A token is verified here if it names a configured issuer; any other credentials are left to the
//! other methods. Signatures are checked on the reactor, like nkey signatures. A login waits only
//! while keys are fetched.

use super::jwt_user::JwtUser;
use super::key_cache::KeyCache;
use super::permissions::Permissions;
use super::{Attempt, Decision, Denial, User};
use nats_base::config::options::Options;
use nats_base::config::options::account::{DEFAULT_SYSTEM_ACCOUNT, GLOBAL_ACCOUNT};
use nats_base::config::options::auth::{ConnectionType, Permissions as Configured};
use nats_base::config::options::oidc::{OidcOptions, OidcRule};
use nats_base::config::text::quote;
use nats_base::logging::Logger;
use nats_base::oidc::template;
use nats_base::oidc::token::{Claims, TokenError, UnverifiedToken};
use serde::Serialize;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The longest user name, which appears in log lines and monitoring.
const MAX_NAME_BYTES: usize = 256;

/// The configured providers.
#[derive(Default)]
pub struct Providers {
    providers: Vec<Provider>,
    /// `default_permissions` by account, for rules without permissions.
    defaults: HashMap<String, Arc<Configured>>,
    /// The accounts that only a configured rule can select, and never a token's claim, because
    /// their users control the server.
    privileged: HashSet<String>,
    counters: Arc<Counters>,
}

struct Provider {
    options: OidcOptions,
    keys: Arc<KeyCache>,
}

#[derive(Default)]
struct Counters {
    accepted: AtomicU64,
    refused: AtomicU64,
}

/// OIDC counters, as monitoring shows them.
#[derive(Clone, Debug, Serialize)]
pub struct OidcStats {
    /// The configured issuers.
    pub issuers: Vec<String>,
    /// Keys in the caches.
    pub keys: usize,
    /// Fetches of keys that failed.
    pub failed_fetches: u64,
    /// Tokens that were accepted, at logins and reloads.
    pub accepted: u64,
    /// Tokens of these issuers that were refused.
    pub refused: u64,
}

impl Providers {
    pub(super) fn new(o: &Options) -> Providers {
        if o.oidc.is_empty() {
            return Providers::default();
        }
        let provider = |options: &OidcOptions| Provider {
            keys: Arc::new(KeyCache::new(options.keys.clone())),
            options: options.clone(),
        };
        let of_accounts = o.accounts.iter().map(|a| (a.name.as_str(), &a.default_permissions));
        let defaults = of_accounts.chain([(GLOBAL_ACCOUNT, &o.default_permissions)]);
        let callout = o.auth_callout.iter().map(|callout| callout.account.as_str());
        let privileged = callout.chain([o.system_account.as_str(), DEFAULT_SYSTEM_ACCOUNT]);
        Providers {
            providers: o.oidc.iter().map(provider).collect(),
            defaults: defaults
                .filter_map(|(name, p)| Some((name.to_owned(), p.clone()?)))
                .collect(),
            privileged: privileged.map(str::to_owned).collect(),
            counters: Arc::default(),
        }
    }

    /// Whether no provider is configured.
    pub fn is_empty(&self) -> bool {
        self.providers.is_empty()
    }

    /// Keeps the counters and the unchanged key caches of the configuration before a reload.
    pub(super) fn inherit(&mut self, before: &Providers) {
        self.counters = before.counters.clone();
        for provider in &mut self.providers {
            let is_same = |old: &&Provider| old.keys.source() == provider.keys.source();
            if let Some(old) = before.providers.iter().find(is_same) {
                provider.keys = old.keys.clone();
            }
        }
    }

    /// Begins to fetch and renew keys.
    pub fn start(&self, log: &Arc<Logger>) {
        for provider in &self.providers {
            provider.keys.start(log);
        }
    }

    /// Returns the issuers whose users cannot log in, because no key is known.
    pub fn issuers_without_keys(&self) -> impl Iterator<Item = &str> {
        let without = self.providers.iter().filter(|provider| provider.keys.keys().count() == 0);
        without.map(|provider| provider.options.issuer.as_str())
    }

    /// Returns the counters, or `None` without providers.
    pub fn stats(&self) -> Option<OidcStats> {
        let providers = self.providers.iter();
        (!self.is_empty()).then(|| OidcStats {
            issuers: providers.clone().map(|provider| provider.options.issuer.clone()).collect(),
            keys: providers.clone().map(|provider| provider.keys.keys().count()).sum(),
            failed_fetches: providers.map(|provider| provider.keys.failed_fetches()).sum(),
            accepted: self.counters.accepted.load(Ordering::Relaxed),
            refused: self.counters.refused.load(Ordering::Relaxed),
        })
    }

    /// Evaluates a login whose token or password was issued by one of the providers. Returns `None`
    /// for any other attempt. `lacks_proxy` means that the connection should have come through a
    /// trusted proxy, but did not.
    pub(super) fn decide(&self, attempt: &mut Attempt<'_>, lacks_proxy: bool) -> Option<Decision> {
        let is_leaf = matches!(attempt.kind, ConnectionType::Leafnode | ConnectionType::LeafnodeWs);
        if self.is_empty() || is_leaf {
            return None;
        }

        let options = &*attempt.options;
        let text = if options.auth_token.is_empty() { &options.pass } else { &options.auth_token };
        let token = UnverifiedToken::parse(text)?;
        let is_issuer = |provider: &&Provider| Some(&*provider.options.issuer) == token.issuer();
        let Some(Provider { options, keys }) = self.providers.iter().find(is_issuer) else {
            let issuer: String = token.issuer()?.chars().take(MAX_NAME_BYTES).collect();
            attempt.debug = Some(format!("OIDC token of the unknown issuer {}", quote(&issuer)));
            return None;
        };
        if lacks_proxy {
            return Some(Decision::Denied(Denial::proxy_required()));
        }

        let is_current = keys.is_current() && attempt.fetched == Some(Ok(()));
        let OidcOptions { audience_claim, audiences, .. } = options;
        let now = attempt.now.as_second();
        let user = match token.verify(&keys.keys(), audience_claim, audiences, now) {
            Ok(claims) => self.user(options, &claims, attempt),
            Err(TokenError::UnknownKey) if attempt.fetched.is_none() => {
                return Some(Decision::FetchKeys(keys.clone()));
            }
            Err(TokenError::UnknownKey) if !is_current => {
                let text =
                    format!("the keys of OIDC issuer {} are unavailable", quote(&options.issuer));
                return Some(Decision::Denied(Denial::temporary(text)));
            }
            Err(TokenError::UnknownKey) => Err("no key of the issuer has signed it".to_owned()),
            Err(TokenError::Invalid(reason)) => Err(reason.to_owned()),
        };

        Some(match user {
            Ok(user) => {
                self.counters.accepted.fetch_add(1, Ordering::Relaxed);
                // Log and monitoring name the token's user, whatever name the client has sent.
                attempt.options.auth_token = text.clone();
                attempt.options.user.clone_from(&user.name);
                attempt.options.nkey.clear();
                attempt.options.pass.clear();
                // The provider has decided, so an authorization service is not asked.
                attempt.callout_target = None;
                Decision::Granted(Some(Arc::new(user)))
            }
            Err(reason) => {
                self.counters.refused.fetch_add(1, Ordering::Relaxed);
                Decision::Denied(Denial::because(format!("OIDC token refused: {reason}")))
            }
        })
    }

    fn user(
        &self,
        provider: &OidcOptions,
        claims: &Claims,
        attempt: &Attempt<'_>,
    ) -> Result<User, String> {
        let is_name = |name: &String| {
            (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.contains(char::is_control)
        };
        let name = only(claims.values(&provider.user_claim)).filter(is_name);
        let name = name.ok_or_else(|| format!("claim {} is no name", provider.user_claim))?;

        let matches = |rule: &&OidcRule| {
            rule.conditions.iter().all(|(claim, wanted)| {
                claims.values(claim).iter().any(|value| wanted.contains(value))
            })
        };
        let rule = provider.rules.iter().find(matches);
        let rule = rule.ok_or_else(|| format!("no rule matches user {}", quote(&name)))?;

        let expansion =
            template::expand(&rule.account, claims).map_err(|error| error.to_string())?;
        let is_by_claim = rule.account.contains("{{");
        let account = only(expansion.texts)
            .filter(|name| {
                expansion.is_complete && !(is_by_claim && self.privileged.contains(name))
            })
            .and_then(|name| (attempt.find)(&name))
            .ok_or_else(|| format!("the claims of {} name no account for it", quote(&name)))?;

        let permissions = match &rule.permissions {
            Some(own) => {
                let own = template::permissions(own, claims).map_err(|error| error.to_string())?;
                Some(Permissions::compile(&own).0)
            }
            None => self.defaults.get(&account.name).map(|default| Permissions::compile(default).0),
        };
        let token = JwtUser {
            name: String::new(),
            tags: Vec::new(),
            issuer: provider.issuer.clone(),
            scope: None,
            issued_at: 0,
            bearer: true,
            default_permissions: false,
            max_subscriptions: -1,
            max_payload: -1,
            valid_for: Some(claims.valid_for),
        };
        let permissions = permissions.map(Arc::new);
        let token = Some(Box::new(token));
        let user = User::new(name, account);
        Ok(User { permissions, rate_limit: rule.rate_limit, is_oidc: true, token, ..user })
    }
}

fn only(texts: Vec<String>) -> Option<String> {
    <[String; 1]>::try_from(texts).ok().map(|[text]| text)
}
