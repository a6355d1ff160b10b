//! The account resolvers. Only the loader uses the resolvers, so they may block on the disk. A URL
//! resolver is queried through [`fetches`], and other NATS servers by the loader itself.

pub(crate) mod directory;
pub(crate) mod fetches;
mod http;

use directory::Directory;
use http::{Fetcher, UrlFetchError};
use nats_base::config::options::Options;
use nats_base::config::options::operator::AccountResolver;
use nats_base::config::url::UrlError;
use nats_base::jwt::DecodeError;
use nats_base::logging::Logger;
use nats_base::process::errno::error_text;
use nats_base::tls::TlsError;
use parser::compat::quote::quote;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Where claims come from.
pub enum Resolver {
    /// Only configured or pushed claims.
    Memory(BTreeMap<String, String>),
    /// An HTTP server.
    Url(Arc<Fetcher>),
    /// All accounts' claims, in a directory.
    Full(Directory),
    /// The claims of the accounts in use, in a directory.
    Cache(Directory),
}

/// The reason why claims could not be fetched.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The claims are not stored here; other servers may have them.
    #[error("account missing")]
    NotHere,
    /// The memory resolver has no claims of the account, and asks no other server.
    #[error("account missing")]
    UnknownAccount,
    /// The request to the resolver's URL failed.
    #[error(transparent)]
    Url(#[from] UrlFetchError),
}

/// The reason why the configured resolver cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ResolverError {
    /// The resolver's URL is invalid.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// `resolver_tls` cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The server at the resolver's URL does not respond properly.
    #[error(transparent)]
    Unreachable(#[from] UrlFetchError),
    /// The path of the directory cannot be made absolute.
    #[error("{}", error_text(.0))]
    Path(#[source] io::Error),
    /// The directory cannot be created.
    #[error("mkdir {}: {}", .0.display(), error_text(.1))]
    CreateDirectory(PathBuf, #[source] io::Error),
    /// The directory cannot be listed.
    #[error("open {}: {}", .0.display(), error_text(.1))]
    ListDirectory(PathBuf, #[source] io::Error),
    /// `resolver_preload` is set for a URL resolver.
    #[error("resolver preloads only available for writeable resolver types MEM/DIR/CACHE_DIR")]
    ReadOnly,
    /// The preloaded JWT of this account is invalid.
    #[error("preload account error for {}: {}", quote(.0), .1)]
    Preload(String, #[source] DecodeError),
}

/// Warns about preloaded claims with validation issues now, rather than at the first login.
pub fn warn_of_claims(tokens: &BTreeMap<String, String>, log: &Logger) {
    let now = jiff::Timestamp::now().as_second();
    for (account, token) in tokens {
        let claims = nats_base::jwt::decode_account(token);
        let issues = claims.map(|claims| claims.validate(now)).unwrap_or_default();
        if issues.blocking(true) {
            log_warn!(log, "Account [{account}] has validation issues:");
            for issue in issues.iter() {
                log_warn!(log, "  - {}", issue.text);
            }
        }
    }
}

impl Resolver {
    /// Opens the configured resolver and stores the preloaded claims. `now` is in seconds since the
    /// epoch.
    ///
    /// # Errors
    /// The resolver cannot be created or reached, or the preloaded claims cannot be stored.
    pub fn open(o: &Options, now: i64) -> Result<Option<Resolver>, ResolverError> {
        let Some(mut resolver) = Resolver::configured(o, now)? else { return Ok(None) };
        if let Resolver::Url(fetcher) = &resolver {
            fetcher.fetch("")?;
        }
        resolver.preload(&o.resolver_preload, now)?;
        Ok(Some(resolver))
    }

    /// Creates the configured resolver, without preloading claims or checking that its server
    /// responds.
    ///
    /// # Errors
    /// The URL, the TLS options or the directory cannot be used.
    pub fn configured(o: &Options, now: i64) -> Result<Option<Resolver>, ResolverError> {
        let Some(configured) = &o.account_resolver else { return Ok(None) };
        let trusted = || o.trusted_keys.iter().cloned().collect();
        Ok(Some(match configured {
            AccountResolver::Memory => Resolver::Memory(BTreeMap::new()),
            AccountResolver::Url(url) => {
                Resolver::Url(Arc::new(Fetcher::new(url, o.account_resolver_tls.as_ref())?))
            }
            AccountResolver::Full(d) => Resolver::Full(Directory::open(d, false, trusted(), now)?),
            AccountResolver::Cache(d) => Resolver::Cache(Directory::open(d, true, trusted(), now)?),
        }))
    }

    /// Stores the claims of `resolver_preload`.
    ///
    /// # Errors
    /// A JWT is invalid, or the resolver is read-only.
    pub fn preload(
        &mut self,
        tokens: &BTreeMap<String, String>,
        now: i64,
    ) -> Result<(), ResolverError> {
        if tokens.is_empty() {
            return Ok(());
        }
        if matches!(self, Resolver::Url(_)) {
            return Err(ResolverError::ReadOnly);
        }
        for (account, token) in tokens {
            if let Err(error) = nats_base::jwt::decode_account(token) {
                return Err(ResolverError::Preload(account.clone(), error));
            }
            // A directory keeps its stored claims if they are newer, which is not an error.
            let _ = self.store(account, token, now);
        }
        Ok(())
    }

    /// Returns an account's claims from local storage, or from the URL resolver, which blocks.
    ///
    /// # Errors
    /// The claims are not stored here, or the fetch failed.
    pub fn fetch(&mut self, account: &str, now: i64) -> Result<String, FetchError> {
        match self {
            Resolver::Memory(tokens) => {
                tokens.get(account).cloned().ok_or(FetchError::UnknownAccount)
            }
            Resolver::Url(fetcher) => fetcher.fetch(account).map_err(FetchError::Url),
            Resolver::Full(directory) | Resolver::Cache(directory) => {
                directory.load(account, now).ok_or(FetchError::NotHere)
            }
        }
    }

    /// Stores explicitly pushed claims, regardless of their age. Returns whether they differ from
    /// the existing claims.
    ///
    /// # Errors
    /// Returns a message for the sender.
    pub(crate) fn update(&mut self, account: &str, token: &str, now: i64) -> Result<bool, String> {
        match self {
            Resolver::Full(directory) | Resolver::Cache(directory) => {
                directory.save(account, token, now)
            }
            Resolver::Memory(_) | Resolver::Url(_) => self.store(account, token, now),
        }
    }

    /// Stores claims; a directory accepts only newer claims. Returns whether they differ from the
    /// existing claims.
    ///
    /// # Errors
    /// Returns a message for the sender.
    pub(crate) fn store(&mut self, account: &str, token: &str, now: i64) -> Result<bool, String> {
        match self {
            Resolver::Memory(tokens) => {
                let before = tokens.insert(account.to_owned(), token.to_owned());
                Ok(before.as_deref() != Some(token))
            }
            Resolver::Url(_) => Err("store operation not supported for URL Resolver".to_owned()),
            Resolver::Full(directory) | Resolver::Cache(directory) => {
                directory.save_if_newer(account, token, now)
            }
        }
    }

    /// The directory, if there is one.
    pub fn directory(&mut self) -> Option<&mut Directory> {
        match self {
            Resolver::Full(directory) | Resolver::Cache(directory) => Some(directory),
            Resolver::Memory(_) | Resolver::Url(_) => None,
        }
    }

    /// Returns how long to wait for other servers.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        match self {
            Resolver::Full(directory) | Resolver::Cache(directory) => directory.fetch_timeout,
            Resolver::Memory(_) | Resolver::Url(_) => http::TIMEOUT,
        }
    }
}
