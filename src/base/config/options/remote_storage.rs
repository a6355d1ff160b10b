//! `jetstream.remote_storage`, which the Go server does not have.

use crate::config::lang::Value;
use crate::config::literal::path;
use crate::config::load::{Loader, table_or};
use crate::config::report::Diagnostic;
use std::collections::BTreeMap;

const DEFAULT_CACHE_BYTES: u64 = 256 << 20;
/// The smallest cache: two blocks of the largest size.
const MIN_CACHE_BYTES: u64 = 16 << 20;

/// Where streams keep their old blocks.
#[derive(Clone, Debug, PartialEq)]
pub struct RemoteStorageOptions {
    /// `url`: `s3://BUCKET/PREFIX`, or the absolute path of a directory.
    pub url: String,
    /// `cache`: the disk space for downloads.
    pub cache_bytes: u64,
    /// `max_per_account`: the bytes of an account's objects, for this server.
    pub max_per_account: Option<u64>,
    /// `accounts`: the limits of single accounts.
    pub accounts: BTreeMap<String, u64>,
}

impl Loader<'_> {
    pub(super) fn remote_storage(
        &mut self,
        block: &Value,
    ) -> Result<RemoteStorageOptions, Diagnostic> {
        let mut options = RemoteStorageOptions {
            url: String::new(),
            cache_bytes: DEFAULT_CACHE_BYTES,
            max_per_account: None,
            accounts: BTreeMap::new(),
        };
        for (key, value) in table_or(block, "Expected a map to define remote_storage")?.iter() {
            match key.to_lowercase().as_str() {
                "url" => options.url = url(value)?,
                "cache" => {
                    options.cache_bytes = self.remote_size("cache", value)?;
                    if options.cache_bytes < MIN_CACHE_BYTES {
                        return Err(Diagnostic::at(value, "cache must be at least 16MB"));
                    }
                }
                "max_per_account" => options.max_per_account = Some(self.remote_size(key, value)?),
                "accounts" => {
                    for (account, size) in
                        table_or(value, "Expected a map of accounts and sizes")?.iter()
                    {
                        options
                            .accounts
                            .insert(account.to_string(), self.remote_size(account, size)?);
                    }
                }
                _ => self.unknown(key, value),
            }
        }
        if options.url.is_empty() {
            return Err(Diagnostic::at(block, "remote_storage needs a url"));
        }
        Ok(options)
    }

    fn remote_size(&mut self, key: &str, value: &Value) -> Result<u64, Diagnostic> {
        u64::try_from(self.storage_size(key, value)?)
            .map_err(|_| Diagnostic::at(value, format!("{key} must not be negative")))
    }
}

/// Refuses a relative path, which may be a mistyped URL, and would depend on where the server starts.
fn url(value: &Value) -> Result<String, Diagnostic> {
    let url = path(value)?;
    if !url.starts_with("s3://") && !url.starts_with('/') {
        let text = "url must be like s3://BUCKET/PREFIX, or the absolute path of a directory";
        return Err(Diagnostic::at(value, text));
    }
    Ok(url)
}
