//! Streams that the server's configuration declares (docs/policies.md).

use super::{Policies, STREAM_POLICY_KEYS, keep_omitted};
use crate::config::StreamConfig;
use crate::decode::{DecodeError, decode};
use crate::error::ApiError;
use crate::stream::config::{ConfigContext, validate};
use crate::{level, shapes};
use serde_json::Value;
use std::collections::BTreeSet;
use std::sync::Arc;
use xxhash_rust::xxh64::xxh64;

/// The reason why a file declares no stream.
#[derive(Debug, thiserror::Error)]
pub enum DeclarationError {
    /// The file is not the JSON of a stream's configuration.
    #[error("invalid JSON: {0}")]
    Json(#[from] DecodeError),
    /// No server would accept the configuration.
    #[error("{}", .0.description)]
    Invalid(ApiError),
}

/// A stream that must exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeclaredStream {
    /// The stream's account.
    pub account: String,
    /// The stream's configuration, without defaults.
    pub config: StreamConfig,
    /// The body of the request that creates the stream.
    pub request: String,
}

impl DeclaredStream {
    /// Reads a stream's configuration, or a stream's info, which has the configuration as `config`.
    ///
    /// # Errors
    /// The text has an unknown field, or the configuration is invalid.
    pub fn parse(account: String, json: &[u8]) -> Result<DeclaredStream, DeclarationError> {
        let info = serde_json::from_slice::<Value>(json).unwrap_or_default();
        let inner = info.get("config").map(Value::to_string);
        let json = inner.as_ref().map_or(json, String::as_bytes);

        let config: StreamConfig = decode(json, &shapes::STREAM_CONFIG, true)?;
        validate(&config, &ConfigContext::default()).map_err(DeclarationError::Invalid)?;
        let request = decode::<Value>(json, &shapes::STREAM_CONFIG, true)?.to_string();
        Ok(DeclaredStream { account, config, request })
    }
}

/// Returns the names of the fields in which a stored configuration differs from a declared one that
/// has its defaults. The keys that a policy may have added do not count.
pub fn differences(mut declared: StreamConfig, stored: &StreamConfig) -> Vec<String> {
    level::copy_required(&stored.metadata, &mut declared.metadata);
    keep_omitted(&stored.metadata, &mut declared.metadata, STREAM_POLICY_KEYS);
    crate::remote::keep_setting(stored, &mut declared);
    if declared == *stored {
        return Vec::new();
    }

    let [declared, stored] = [&declared, stored].map(|config| match serde_json::to_value(config) {
        Ok(Value::Object(fields)) => fields,
        _ => unreachable!("a configuration is a JSON object"),
    });
    let names: BTreeSet<&String> = declared.keys().chain(stored.keys()).collect();
    names.into_iter().filter(|name| declared.get(*name) != stored.get(*name)).cloned().collect()
}

/// Returns a text by which servers compare their policies and declared streams. It is empty if there
/// are none.
pub fn digest(policies: &Policies, declared: &[Arc<DeclaredStream>]) -> String {
    if policies.as_slice().is_empty() && declared.is_empty() {
        return String::new();
    }
    let streams: BTreeSet<_> = declared.iter().map(|it| (&it.account, &it.request)).collect();
    let json = serde_json::to_vec(&(policies.as_slice(), streams));
    format!("{:016x}", xxh64(&json.expect("strings can be serialised"), 0))
}
