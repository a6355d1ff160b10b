//! How JetStream is configured on this server.

use super::recovery::paths::StorePaths;
use jetstream_api::consumer::subjects::AckFormat;
use jetstream_api::guarantees::Guarantees;
use jetstream_api::policy::Policies;
use jetstream_api::working_memory::DEFAULT_MIN_BYTES;
use jetstream_remote::RemoteStorage;
use jetstream_store::age::ExpiryLimit;
use jetstream_store::file::RemoteAccess;
use jetstream_store::file::encryption::EncryptionConfig;
use jetstream_store::keys::Keys;
use jetstream_store::memory_budget::MemoryBudget;
use jetstream_stream::QueueLimits;
use jetstream_stream::context::BatchLimits;
use parking_lot::RwLock;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

/// The settings of the server.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The directory of all accounts, which ends in `jetstream`.
    pub store_dir: PathBuf,
    /// Bytes streams may hold in memory.
    pub max_memory: i64,
    /// Bytes streams may hold in files.
    pub max_store: i64,
    /// The domain, if there is one.
    pub domain: Option<String>,
    /// Whether requests with unknown fields are refused.
    pub strict: bool,
    /// The default guarantees, for streams whose metadata does not override them.
    pub guarantees: Guarantees,
    /// Encryption at rest.
    pub keys: Option<Keys>,
    /// The server's name.
    pub server_name: String,
    /// The server's id.
    pub server_id: String,
    /// The cluster's name, or empty.
    pub cluster: String,
    /// The system account, if this server is in a JetStream cluster. API requests arrive and are
    /// answered in that account, and stored streams are recovered only when the cluster says so.
    pub clustered: Option<Arc<str>>,
    /// The largest payload a client may publish.
    pub max_payload: u64,
    /// Bytes that may wait for a client.
    pub max_pending: u64,
    /// The maximum duplicate window, in nanoseconds; 0 for no limit.
    pub max_duplicate_window: i64,
    /// The maximum number of unacknowledged messages of one consumer; 0 or less for no limit.
    pub max_ack_pending: i64,
    /// The maximum number of messages in one pull request; 0 or less for no limit.
    pub max_request_batch: i64,
    /// The consumer limit of a stream if neither the stream nor its account sets a limit; no limit
    /// if zero or less.
    pub default_max_consumers: i64,
    /// The maximum number of messages that may wait for one stream; 0 for no limit.
    pub max_buffered_messages: u64,
    /// The maximum total size of the messages that may wait for one stream; 0 for no limit.
    pub max_buffered_bytes: u64,
    /// The maximum number of waiting requests that change something; 0 for no limit.
    pub request_queue_limit: u64,
    /// The maximum number of waiting info and list requests; 0 for no limit.
    pub info_queue_limit: u64,
    /// The lowest and the highest limit of an account's [working memory](jetstream_api::working_memory).
    pub working_memory: RangeInclusive<u64>,
    /// The budget for the caches of all stores and RAFT logs. Clones of the settings share it.
    pub memory_budget: MemoryBudget,
    /// The limit for the expiry of all streams' messages. Clones of the settings share it.
    pub expiry_limit: ExpiryLimit,
    /// Where streams keep their old blocks. Clones of the settings share it.
    pub remote: Option<Arc<RemoteStorage>>,
    /// The operator's policies. Clones of the settings share them, and a reload replaces them.
    pub policies: Arc<RwLock<Policies>>,
    /// Bounds on batches.
    pub batches: BatchLimits,
    /// Whether backups are in the form of servers before 2.15.
    pub tar_backups: bool,
    /// The form of acknowledgement subjects.
    pub ack_format: AckFormat,
    /// See [`StreamContext::api_reply_v2`](jetstream_stream::StreamContext::api_reply_v2).
    pub api_reply_v2: bool,
    /// `js_snapshot_sources`: snapshots of replicated streams include each source's position.
    /// Servers before 2.15 refuse such a snapshot.
    pub snapshot_sources: bool,
}

impl Settings {
    /// A standalone server that stores everything in `store_dir`, with these byte limits for memory
    /// and files, and no other limits than the protocol's.
    pub fn new(store_dir: impl Into<PathBuf>, max_memory: i64, max_store: i64) -> Settings {
        Settings {
            store_dir: store_dir.into(),
            max_memory,
            max_store,
            domain: None,
            strict: true,
            guarantees: Guarantees::default(),
            keys: None,
            server_name: "server".to_owned(),
            server_id: "ID".to_owned(),
            cluster: String::new(),
            clustered: None,
            max_payload: 1 << 20,
            max_pending: 64 << 20,
            max_duplicate_window: 0,
            max_ack_pending: 0,
            max_request_batch: 0,
            default_max_consumers: 0,
            max_buffered_messages: 0,
            max_buffered_bytes: 0,
            request_queue_limit: 0,
            info_queue_limit: 0,
            working_memory: DEFAULT_MIN_BYTES..=u64::MAX,
            memory_budget: MemoryBudget::default(),
            expiry_limit: ExpiryLimit::default(),
            remote: None,
            policies: Arc::default(),
            batches: BatchLimits::default(),
            tar_backups: false,
            ack_format: AckFormat::V1,
            api_reply_v2: false,
            snapshot_sources: false,
        }
    }

    pub(crate) fn paths(&self) -> StorePaths<'_> {
        StorePaths::new(&self.store_dir)
    }

    /// The account in which an account's requests are answered.
    pub(super) fn replies_in<'a>(&'a self, account: &'a str) -> &'a str {
        self.clustered.as_deref().unwrap_or(account)
    }

    /// Whether the encryption key is being rotated.
    pub(crate) fn has_previous_key(&self) -> bool {
        self.keys.as_ref().is_some_and(|keys| !keys.previous.is_empty())
    }

    /// How the files of an account are encrypted, if they are.
    pub fn encryption(&self, account: &str) -> Option<EncryptionConfig> {
        let keys = self.keys.as_ref()?;
        let config = EncryptionConfig::new(&keys.current, account, keys.cipher);
        Some(if keys.previous.is_empty() {
            config
        } else {
            config.with_previous_key(&keys.previous)
        })
    }

    /// The remote storage for a stream of `account`. See [`RemoteAccess::is_offline`].
    pub(crate) fn remote_access(&self, account: &str, is_offline: bool) -> Option<RemoteAccess> {
        Some(RemoteAccess { storage: self.remote.clone()?, account: account.into(), is_offline })
    }

    /// The queue limits of a stream's leader: the operator's settings, or else the defaults.
    pub(crate) fn queue_limits(&self) -> QueueLimits {
        let usual = QueueLimits::default();
        let or = |set: u64, usual: u64| if set == 0 { usual } else { set };
        QueueLimits {
            messages: or(self.max_buffered_messages, usual.messages),
            bytes: or(self.max_buffered_bytes, usual.bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jetstream_store::file::encryption::Cipher;

    #[test]
    fn printed_settings_show_no_key() {
        let (current, previous) = ("s3cret".to_owned(), "s3cret before".to_owned());
        let keys = Some(Keys { current, previous, cipher: Cipher::ChaCha });
        let printed = format!("{:?}", Settings { keys, ..Settings::new("/js", 0, 0) });
        assert!(printed.contains("ChaCha") && !printed.contains("s3cret"), "{printed}");
    }
}
