//! `authorization { oidc {} }`, which the Go server does not have (docs/extensions.md).

use super::Options;
use super::account::{DEFAULT_SYSTEM_ACCOUNT, GLOBAL_ACCOUNT};
use super::auth::Permissions;
use super::tls::TlsOptions;
use super::tls::parse::TlsUse;
use crate::config::environment;
use crate::config::lang::Value;
use crate::config::literal::{self, url_text};
use crate::config::load::{Loader, any_text, array, string, table};
use crate::config::report::Diagnostic;
use crate::config::text::quote;
use crate::config::url::Url;
use crate::oidc::keys::KeySet;
use crate::oidc::template::is_well_formed;
use jetstream_api::rate_limit::RateLimit;
use std::net::IpAddr;
use std::time::Duration;

const DEFAULT_REFRESH: Duration = Duration::from_secs(600);
const MIN_REFRESH: Duration = Duration::from_secs(1);

/// An OpenID Connect provider whose tokens authenticate clients.
#[derive(Clone, Debug, PartialEq)]
pub struct OidcOptions {
    /// `issuer`, exactly as tokens name it.
    pub issuer: String,
    /// `audience`: a token must name one of them.
    pub audiences: Vec<String>,
    /// `audience_claim`: the claim that names the audience.
    pub audience_claim: String,
    /// The source of the provider's keys.
    pub keys: KeySource,
    /// `user_claim`: the claim that names the user.
    pub user_claim: String,
    /// `rules`; the first matching rule applies.
    pub rules: Vec<OidcRule>,
}

/// Where and how often the keys of a provider are fetched.
#[derive(Clone, Debug, PartialEq)]
pub struct KeySource {
    /// Where the key set is read from.
    pub location: KeyLocation,
    /// `tls`: the CAs to trust for the fetch, instead of the system's.
    pub tls: Option<TlsOptions>,
    /// `bearer_token_file`: the file with the token that each fetch presents.
    pub bearer_token_file: Option<String>,
    /// `refresh`.
    pub refresh: Duration,
}

/// Where a key set is read from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyLocation {
    /// The URL given in this issuer's discovery document.
    Discovery(String),
    /// `jwks_url`.
    Url(String),
    /// `jwks_file`, and the file's content at the time when the configuration was read.
    File(String, KeySet),
}

/// A rule that assigns an account and permissions to users with certain claims.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OidcRule {
    /// `match`: each claim must have one of its values.
    pub conditions: Vec<(String, Vec<String>)>,
    /// `account`, perhaps with placeholders.
    pub account: String,
    /// `permissions`, perhaps with placeholders; else the account's default permissions.
    pub permissions: Option<Permissions>,
    /// `rate_limit` of each user.
    pub rate_limit: RateLimit,
}

/// Returns whether keys may be fetched from this URL. An attacker who can modify the keys in
/// transit can log in as any user.
pub fn is_secure_url(text: &str) -> bool {
    Url::parse(text).is_ok_and(|url| {
        let host = url.hostname();
        let is_local = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        !host.is_empty() && (url.scheme == "https" || (url.scheme == "http" && is_local))
    })
}

impl Loader<'_> {
    /// Reads `oidc`: the block of one provider, or a list of such blocks.
    pub(super) fn oidc(&mut self, value: &Value) -> Vec<OidcOptions> {
        let mut providers: Vec<OidcOptions> = Vec::new();
        for block in value.as_array().unwrap_or(std::slice::from_ref(value)) {
            let provider = self.oidc_provider(block);
            let Some(provider) = self.ok(provider) else { continue };
            if providers.iter().any(|known| known.issuer == provider.issuer) {
                self.error(block, format!("Duplicate oidc issuer {}", quote(&provider.issuer)));
            }
            providers.push(provider);
        }
        providers
    }

    fn oidc_provider(&mut self, block: &Value) -> Result<OidcOptions, Diagnostic> {
        let mut issuer = String::new();
        let mut audiences = Vec::new();
        let mut rules = Vec::new();
        let mut locations = Vec::new();
        let mut tls = None;
        let mut bearer_token_file = None;
        let mut audience_claim = "aud".to_owned();
        let mut refresh = DEFAULT_REFRESH;
        let mut user_claim = "sub".to_owned();

        for (key, value) in table(block)?.iter() {
            match key.to_lowercase().as_str() {
                "issuer" => issuer = url_text(value)?,
                "audience" => audiences = texts(value)?,
                "audience_claim" => audience_claim = string(value)?,
                "bearer_token_file" => bearer_token_file = Some(literal::path(value)?),
                "jwks_url" => locations.push(KeyLocation::Url(url_text(value)?)),
                "jwks_file" => {
                    let path = literal::path(value)?;
                    let json = environment::read(self.environment, &path, crate::files::MAX_BYTES)
                        .map_err(|e| e.to_string());
                    let keys = json.and_then(|json| {
                        KeySet::parse(json.text.as_bytes()).map_err(|e| e.to_string())
                    });
                    let keys = keys.map_err(|error| {
                        Diagnostic::at(value, format!("oidc jwks_file {}: {error}", quote(&path)))
                    })?;
                    locations.push(KeyLocation::File(path, keys));
                }
                "tls" => tls = Some(TlsOptions::load(self, value, TlsUse::Plain)?),
                "refresh" => refresh = self.duration("refresh", value)?.max(MIN_REFRESH),
                "user_claim" => user_claim = string(value)?,
                "rules" => {
                    for rule in array(value)? {
                        rules.push(self.oidc_rule(rule)?);
                    }
                }
                _ => self.unknown(key, value),
            }
        }

        let fail = |text: &str| Err(Diagnostic::at(block, format!("oidc {text}")));
        if issuer.is_empty() || audiences.is_empty() || audiences.iter().any(String::is_empty) {
            return fail("requires an issuer and an audience");
        }
        if rules.is_empty() {
            return fail("requires rules that say who may connect");
        }

        let location = locations.pop().unwrap_or_else(|| KeyLocation::Discovery(issuer.clone()));
        if !locations.is_empty() {
            return fail("takes jwks_url or jwks_file, not both");
        }
        if let KeyLocation::Discovery(url) | KeyLocation::Url(url) = &location
            && !is_secure_url(url)
        {
            return fail("fetches keys over https only, or over http from this machine");
        }

        let keys = KeySource { location, tls, bearer_token_file, refresh };
        Ok(OidcOptions { issuer, audiences, audience_claim, keys, user_claim, rules })
    }

    fn oidc_rule(&mut self, block: &Value) -> Result<OidcRule, Diagnostic> {
        let mut rule = OidcRule { account: GLOBAL_ACCOUNT.to_owned(), ..OidcRule::default() };
        for (key, value) in table(block)?.iter() {
            match key.to_lowercase().as_str() {
                "match" => {
                    for (claim, values) in table(value)?.iter() {
                        rule.conditions.push((claim.to_owned(), texts(values)?));
                    }
                }
                "account" => rule.account = any_text(value)?,
                "permissions" => rule.permissions = self.permissions(value),
                "rate_limit" => rule.rate_limit = self.rate_limit(value)?,
                _ => self.unknown(key, value),
            }
        }

        let lists =
            rule.permissions.iter().flat_map(|all| [&all.publish, &all.subscribe]).flatten();
        let subjects = lists.flat_map(|list| list.allow.iter().flatten().chain(&list.deny));
        // Check each word separately. A placeholder must not contain a space, because a space
        // separates a subject from its queue group.
        let is_broken = |text: &&String| !text.split_whitespace().all(is_well_formed);
        if let Some(text) = subjects.chain([&rule.account]).find(is_broken) {
            let text =
                format!("oidc placeholder in {} is not of the form {{{{claim}}}}", quote(text));
            return Err(Diagnostic::at(block, text));
        }
        Ok(rule)
    }

    /// Checks the settings that depend on other blocks, after all blocks have been read.
    pub(super) fn check_oidc(&mut self, options: &Options) {
        let mut fail = |text: String| self.report.errors.push(Diagnostic::general(text));
        let is_operator_mode = !options.operators.is_empty() || !options.trusted_keys.is_empty();
        if !options.oidc.is_empty() && is_operator_mode {
            return fail("oidc cannot be used in operator mode".to_owned());
        }

        for OidcRule { account, .. } in options.oidc.iter().flat_map(|provider| &provider.rules) {
            let has_default_system =
                options.system_account.is_empty() && !options.no_system_account;
            let is_known = account == GLOBAL_ACCOUNT
                || (account == DEFAULT_SYSTEM_ACCOUNT && has_default_system)
                || options.accounts.iter().any(|known| known.name == *account);
            if !is_known && !account.contains("{{") {
                fail(format!("oidc account {} not found in configured accounts", quote(account)));
            }
        }
    }
}

/// Reads a string or a list of strings; numbers and booleans are taken as the text that was
/// written.
fn texts(value: &Value) -> Result<Vec<String>, Diagnostic> {
    value.as_array().unwrap_or(std::slice::from_ref(value)).iter().map(any_text).collect()
}
