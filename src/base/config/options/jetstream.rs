//! `jetstream`.

use super::limits::StorageLimit;
use super::remote_storage::RemoteStorageOptions;
use super::{Options, defaults};
use crate::config::lang::{Kind, Table, Value};
use crate::config::literal::path;
use crate::config::load::{Loader, boolean, integer, string, table_or};
use crate::config::report::Diagnostic;
use crate::config::secret::Secret;
use crate::config::text::quote;
use jetstream_api::guarantees::ReadConsistency;
use jetstream_api::policy::Policies;
use jetstream_api::policy::declared::DeclaredStream;
use std::sync::Arc;
use std::time::Duration;

/// JetStream of the server.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct JetStreamOptions {
    /// `enabled`.
    pub enabled: bool,
    /// `strict: false`: accept unknown fields in API requests.
    pub no_strict: bool,
    /// `max_memory_store`.
    pub max_memory: StorageLimit,
    /// `max_file_store`.
    pub max_store: StorageLimit,
    /// `sync_interval`.
    pub sync_interval: SyncInterval,
    /// `allow_sync_override`. The Go server does not have this option.
    pub allow_sync_override: bool,
    /// `read_consistency`. The Go server does not have this option.
    pub read_consistency: ReadConsistency,
    /// `domain`.
    pub domain: String,
    /// `encryption_key`.
    pub key: Secret,
    /// `prev_encryption_key`.
    pub previous_key: Secret,
    /// `cipher`.
    pub cipher: StoreCipher,
    /// `extension_hint`.
    pub extension_hint: String,
    /// `unique_tag`, in lower case.
    pub unique_tag: String,
    /// `limits`.
    pub limits: JetStreamLimits,
    /// `tpm`.
    pub tpm: TpmOptions,
    /// `max_outstanding_catchup` in bytes; zero takes the default of 32 MiB.
    pub max_catchup: i64,
    /// `max_catchup_rate` in bytes a second; zero is no limit. The Go server does not have this
    /// option.
    pub max_catchup_rate: Option<usize>,
    /// `max_working_memory`: the limit of each account in bytes. The Go server does not have this
    /// option.
    pub max_working_memory: Option<u64>,
    /// `max_cache_memory`: the server's budget for caches in bytes. The Go server does not have
    /// this option.
    pub max_cache_memory: Option<u64>,
    /// `remote_storage`. The Go server does not have this option.
    pub remote_storage: Option<RemoteStorageOptions>,
    /// `max_buffered_size` in bytes; zero takes the default of 128 MiB.
    pub max_buffered_size: i64,
    /// `max_buffered_msgs`; zero takes the default of 100,000.
    pub max_buffered_messages: i64,
    /// `request_queue_limit`.
    pub request_queue_limit: i64,
    /// `info_queue_limit`.
    pub info_queue_limit: i64,
    /// `meta_compact`: entries before the meta log is compacted, 0 by size alone.
    pub meta_compact: u64,
    /// `meta_compact_size` in bytes.
    pub meta_compact_size: u64,
    /// `meta_compact_sync`.
    pub meta_compact_sync: bool,
    /// `max_concurrent_io`.
    pub max_concurrent_io: i64,
    /// `shards`, from 1 to [`MAX_SHARDS`]; `None` means one shard for each processor. The Go server
    /// does not have this option.
    pub shards: Option<usize>,
    /// `policies`. The Go server does not have this option.
    pub policies: Policies,
    /// `declared`, with the contents of the files. The Go server does not have this option.
    pub declared: Vec<Arc<DeclaredStream>>,
    /// `--no-declared`: the server creates no declared stream.
    pub no_declared: bool,
}

/// The default of `max_catchup_rate`. At this rate, two servers that rebuild a third use half of a
/// gigabit link.
pub const DEFAULT_CATCHUP_RATE: usize = 32 << 20;

/// The maximum number of JetStream shards. Each shard has at least two threads, and every request
/// that lists streams queries all shards.
pub const MAX_SHARDS: usize = 256;

impl JetStreamOptions {
    /// Returns the bytes that streams may hold in memory, or `None` if the limit is derived from
    /// the machine's memory.
    pub fn memory_limit(&self) -> Option<i64> {
        self.max_memory.bytes()
    }

    /// Returns the bytes that streams may hold in files, or `None` if the limit is derived from the
    /// disk.
    pub fn store_limit(&self) -> Option<i64> {
        self.max_store.bytes()
    }
}

/// When stores are synced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SyncInterval {
    /// Not configured.
    #[default]
    Unset,
    /// `always`: before every acknowledgement.
    Always {
        /// The interval that monitoring shows beside `always`, as the Go server does.
        shown: Duration,
    },
    /// At this interval.
    Every(Duration),
}

impl SyncInterval {
    /// Whether the configuration has the key.
    pub fn is_configured(self) -> bool {
        self != SyncInterval::Unset
    }

    /// Whether the configuration says `always`.
    pub fn is_always(self) -> bool {
        matches!(self, SyncInterval::Always { .. })
    }

    /// Returns the interval that monitoring shows and a reload compares.
    pub fn duration(self) -> Duration {
        match self {
            SyncInterval::Unset => defaults::SYNC_INTERVAL,
            SyncInterval::Always { shown } => shown,
            SyncInterval::Every(interval) => interval,
        }
    }
}

/// The cipher of encrypted stores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StoreCipher {
    /// ChaCha20-Poly1305.
    #[default]
    ChaCha,
    /// AES-GCM.
    Aes,
}

impl StoreCipher {
    /// The cipher's name in the log.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            StoreCipher::ChaCha => "ChaCha20-Poly1305",
            StoreCipher::Aes => "AES-GCM",
        }
    }
}

/// `limits {}`. Depending on the field, zero means no limit or selects the default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JetStreamLimits {
    /// `max_request_batch`.
    pub max_request_batch: i64,
    /// `max_ack_pending`.
    pub max_ack_pending: i64,
    /// `default_max_consumers`: the limit for a stream that has no other consumer limit.
    pub default_max_consumers: i64,
    /// `max_ha_assets`.
    pub max_ha_assets: i64,
    /// `duplicate_window`.
    pub duplicate_window: Duration,
    /// `batch { max_inflight_per_stream }`.
    pub max_batch_inflight_per_stream: i64,
    /// `batch { max_inflight_total }`.
    pub max_batch_inflight_total: i64,
    /// `batch { max_msgs }`.
    pub max_batch_messages: i64,
    /// `batch { timeout }`.
    pub max_batch_timeout: Duration,
}

/// `tpm {}`: keeping the encryption key in a trusted platform module.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TpmOptions {
    /// `keys_file`.
    pub keys_file: String,
    /// `encryption_password`.
    pub key_password: Secret,
    /// `srk_password`.
    pub srk_password: Secret,
    /// `pcr`; zero takes the default of 22.
    pub pcr: i64,
}

impl TpmOptions {
    /// Whether the store's key is sealed by a TPM.
    pub fn is_enabled(&self) -> bool {
        !self.keys_file.is_empty()
    }

    /// The register to which the key is bound.
    pub fn effective_pcr(&self) -> i64 {
        if self.pcr == 0 { 22 } else { self.pcr }
    }
}

/// The description of the values that the key `jetstream` accepts, for the server or an account.
pub(super) const EXPECTED_JETSTREAM: &str = "Expected map, bool or string to define JetStream";

/// The effect of an empty key.
const UNENCRYPTED: &str = "the store would not be encrypted";

/// Bounds of `max_concurrent_io`.
const CONCURRENT_IO: std::ops::RangeInclusive<i64> = 4..=8192;

impl Loader<'_> {
    pub(super) fn jetstream(
        &mut self,
        options: &mut Options,
        value: &Value,
    ) -> Result<(), Diagnostic> {
        options.jetstream.enabled = match &value.kind {
            Kind::Bool(on) => *on,
            Kind::String(_) => enabled_word(value)?,
            Kind::Table(fields) => {
                self.jetstream_block(options, fields).map_err(|e| e.wrong_type_of_block(value))?
            }
            _ => return Err(Diagnostic::got_type(value, EXPECTED_JETSTREAM)),
        };
        Ok(())
    }

    /// Returns whether the block enables JetStream.
    fn jetstream_block(
        &mut self,
        options: &mut Options,
        fields: &Table,
    ) -> Result<bool, Diagnostic> {
        let mut enabled = true;
        for (key, value) in fields.iter() {
            let jetstream = &mut options.jetstream;
            let name = key.to_lowercase();
            match name.as_str() {
                "strict" => match value.kind {
                    Kind::Bool(strict) => jetstream.no_strict = !strict,
                    _ => {
                        let text = format!(
                            "Expected 'true' or 'false' for bool value, got '{}'",
                            value.as_verb_s()
                        );
                        return Err(Diagnostic::at(value, text));
                    }
                },
                "store" | "store_dir" | "storedir" => {
                    if !options.store_dir.is_empty() {
                        let text = "Duplicate 'store_dir' configuration";
                        return Err(Diagnostic::at(value, text));
                    }
                    options.store_dir = self.store_dir(value)?;
                }
                "sync" | "sync_interval" => {
                    let is_always =
                        value.as_text().is_some_and(|text| text.eq_ignore_ascii_case("always"));
                    jetstream.sync_interval = if is_always {
                        SyncInterval::Always { shown: defaults::SYNC_INTERVAL }
                    } else if jetstream.sync_interval.is_always() {
                        // If the block has both `sync` and `sync_interval`, a later duration does
                        // not override an earlier `always`.
                        SyncInterval::Always { shown: self.duration(key, value)? }
                    } else {
                        SyncInterval::Every(self.duration(key, value)?)
                    };
                }
                "max_memory_store" | "max_mem_store" | "max_mem" => {
                    jetstream.max_memory =
                        StorageLimit::new(self.storage_size("max_mem_store", value)?);
                }
                "max_file_store" | "max_file" => {
                    jetstream.max_store =
                        StorageLimit::new(self.storage_size("max_file_store", value)?);
                }
                "domain" => jetstream.domain = self.free_text(value)?,
                "enable" | "enabled" => enabled = boolean(value)?,
                "key" | "ek" | "encryption_key" => {
                    jetstream.key = self.secret(value)?;
                    let has_tpm = fields.iter().any(|(key, _)| key.eq_ignore_ascii_case("tpm"));
                    if !has_tpm {
                        self.check_store_setting(value, UNENCRYPTED);
                    }
                }
                "prev_key" | "prev_ek" | "prev_encryption_key" => {
                    jetstream.previous_key = self.secret(value)?;
                }
                "cipher" => jetstream.cipher = cipher(value)?,
                "extension_hint" => jetstream.extension_hint = string(value)?,
                "limits" => self.jetstream_limits(&mut jetstream.limits, value)?,
                "tpm" => self.jetstream_tpm(jetstream, value)?,
                "unique_tag" => {
                    jetstream.unique_tag = self.free_text(value)?.trim().to_lowercase();
                }
                "max_outstanding_catchup" => {
                    jetstream.max_catchup = self.storage_size(&name, value)?
                }
                "max_catchup_rate" => {
                    self.extension(key, value);
                    let rate = usize::try_from(self.storage_size(&name, value)?);
                    jetstream.max_catchup_rate =
                        Some(rate.map_err(|_| not_absolute(key, value, ""))?);
                }
                "max_working_memory" | "max_cache_memory" => {
                    self.extension(key, value);
                    let bytes = u64::try_from(self.storage_size(&name, value)?)
                        .ok()
                        .filter(|bytes| *bytes > 0);
                    let bytes = Some(bytes.ok_or_else(|| not_absolute(key, value, " above 0"))?);
                    if name == "max_cache_memory" {
                        jetstream.max_cache_memory = bytes;
                    } else {
                        jetstream.max_working_memory = bytes;
                    }
                }
                "remote_storage" => {
                    self.extension(key, value);
                    jetstream.remote_storage = Some(self.remote_storage(value)?);
                }
                "max_buffered_size" => {
                    jetstream.max_buffered_size = self.storage_size(&name, value)?
                }
                "max_buffered_msgs" => jetstream.max_buffered_messages = count(key, value)?,
                "request_queue_limit" => jetstream.request_queue_limit = count(key, value)?,
                "info_queue_limit" => jetstream.info_queue_limit = count(key, value)?,
                "allow_sync_override" => {
                    jetstream.allow_sync_override = boolean(self.extension(key, value))?
                }
                "read_consistency" => {
                    self.extension(key, value);
                    let choices = ReadConsistency::CHOICES;
                    let text = || format!("Expected {choices} for {}, got {value}", quote(key));
                    let parsed = value.as_text().and_then(|text| ReadConsistency::parse(&text));
                    jetstream.read_consistency =
                        parsed.ok_or_else(|| Diagnostic::at(value, text()))?;
                }
                "shards" => {
                    self.extension(key, value);
                    let number = integer(value).ok().and_then(|n| usize::try_from(n).ok());
                    let number = number.filter(|n| (1..=MAX_SHARDS).contains(n));
                    let range = format!(" between 1 and {MAX_SHARDS}");
                    jetstream.shards =
                        Some(number.ok_or_else(|| not_absolute(key, value, &range))?);
                }
                "policies" => {
                    self.extension(key, value);
                    jetstream.policies = self.policies(value)?;
                }
                "declared" => {
                    self.extension(key, value);
                    jetstream.declared = self.declared(value)?;
                }
                "meta_compact" => {
                    let number = integer(value).ok().and_then(|n| u64::try_from(n).ok());
                    jetstream.meta_compact = number.ok_or_else(|| not_absolute(key, value, ""))?;
                }
                "meta_compact_size" => {
                    let number = u64::try_from(self.storage_size(&name, value)?);
                    jetstream.meta_compact_size =
                        number.map_err(|_| not_absolute(key, value, ""))?;
                }
                "meta_compact_sync" => jetstream.meta_compact_sync = boolean(value)?,
                "max_concurrent_io" => {
                    let number = integer(value).ok().filter(|n| CONCURRENT_IO.contains(n));
                    jetstream.max_concurrent_io =
                        number.ok_or_else(|| not_absolute(key, value, " between 4 and 8192"))?;
                }
                _ => self.unknown(key, value),
            }
        }
        Ok(enabled)
    }

    fn jetstream_limits(
        &mut self,
        limits: &mut JetStreamLimits,
        block: &Value,
    ) -> Result<(), Diagnostic> {
        *limits = JetStreamLimits::default();
        let fields = table_or(block, "Expected a map to define JetStreamLimits")?;
        for (key, value) in fields.iter() {
            match key.to_lowercase().as_str() {
                "max_ack_pending" => limits.max_ack_pending = integer(value)?,
                "default_max_consumers" => limits.default_max_consumers = integer(value)?,
                "max_ha_assets" => limits.max_ha_assets = integer(value)?,
                "max_request_batch" => limits.max_request_batch = integer(value)?,
                "duplicate_window" => limits.duplicate_window = self.bare_duration(value)?,
                "batch" => {
                    let fields = table_or(value, "Expected a map to define batch limits")?;
                    for (key, value) in fields.iter() {
                        match key.to_lowercase().as_str() {
                            "max_inflight_per_stream" => {
                                limits.max_batch_inflight_per_stream = integer(value)?;
                            }
                            "max_inflight_total" => {
                                limits.max_batch_inflight_total = integer(value)?;
                            }
                            "max_msgs" => limits.max_batch_messages = integer(value)?,
                            "timeout" => limits.max_batch_timeout = self.bare_duration(value)?,
                            _ => self.unknown(key, value),
                        }
                    }
                }
                _ => self.unknown(key, value),
            }
        }
        Ok(())
    }

    /// A duration whose error is reported without a position, as the Go server does here.
    fn bare_duration(&mut self, value: &Value) -> Result<Duration, Diagnostic> {
        let duration = self.duration_text(value)?.map_err(Diagnostic::general);
        Ok(self.ok(duration).unwrap_or_default().clamp_to_zero())
    }

    fn jetstream_tpm(
        &mut self,
        jetstream: &mut JetStreamOptions,
        block: &Value,
    ) -> Result<(), Diagnostic> {
        let fields = table_or(block, "Expected a map to define JetStreamLimits")?;
        let tpm = &mut jetstream.tpm;
        *tpm = TpmOptions::default();
        for (key, value) in fields.iter() {
            match key.to_lowercase().as_str() {
                "keys_file" => {
                    tpm.keys_file = path(value)?;
                    self.check_store_setting(value, UNENCRYPTED);
                }
                "encryption_password" => tpm.key_password = self.secret(value)?,
                "srk_password" => tpm.srk_password = self.secret(value)?,
                "pcr" => tpm.pcr = integer(value)?,
                "cipher" => jetstream.cipher = cipher(value)?,
                _ => self.unknown(key, value),
            }
        }
        Ok(())
    }
}

/// `enabled` or `disabled` as a word.
pub(super) fn enabled_word(value: &Value) -> Result<bool, Diagnostic> {
    let word = string(value)?;
    match word.to_lowercase().as_str() {
        "enabled" | "enable" => Ok(true),
        "disabled" | "disable" => Ok(false),
        _ => {
            let text = format!("Expected 'enabled' or 'disabled' for string value, got '{word}'");
            Err(Diagnostic::at(value, text))
        }
    }
}

fn cipher(value: &Value) -> Result<StoreCipher, Diagnostic> {
    let name = string(value)?;
    match name.to_lowercase().as_str() {
        "chacha" | "chachapoly" => Ok(StoreCipher::ChaCha),
        "aes" => Ok(StoreCipher::Aes),
        _ => Err(Diagnostic::at(value, format!("Unknown cipher type: {}", quote(&name)))),
    }
}

fn count(key: &str, value: &Value) -> Result<i64, Diagnostic> {
    integer(value).map_err(|_| {
        let text = format!("Expected a parseable size for {}, got {value}", quote(key));
        Diagnostic::at(value, text)
    })
}

fn not_absolute(key: &str, value: &Value, range: &str) -> Diagnostic {
    let key = quote(key);
    Diagnostic::at(value, format!("Expected an absolute size for {key}{range}, got {value}"))
}
