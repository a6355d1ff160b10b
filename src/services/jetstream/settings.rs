//! The settings of JetStream, from the options and the machine.

use super::default_store::{DefaultStore, named_directory};
use cluster::meta::placement::Rules;
use cluster::shard::{MetaCompaction, Settings as ClusterSettings};
use cluster_raft::storage::LOGS_DIR;
use jetstream::shard::accounts::usage;
use jetstream::shard::{AccountSpec, Settings};
use jetstream_api::consumer::subjects::AckFormat;
use jetstream_api::guarantees::{Commit, Guarantees};
use jetstream_api::responses::AccountLimits;
use jetstream_api::responses::Tiers;
use jetstream_api::working_memory::DEFAULT_MIN_BYTES;
use jetstream_store::age::ExpiryLimit;
use jetstream_store::file::encryption::Cipher;
use jetstream_store::keys::Keys;
use jetstream_store::memory_budget::{DEFAULT_LIMIT_BYTES, MemoryBudget};
use jetstream_stream::context::BatchLimits;
use nats_base::config::environment::{Environment, ProcessEnvironment};
use nats_base::config::options::Options;
use nats_base::config::options::jetstream::{
    DEFAULT_CATCHUP_RATE, JetStreamOptions, MAX_SHARDS, StoreCipher, SyncInterval,
};
use nats_base::format::nanos;
use nats_base::info::VERSION;
use nats_base::process::limits;
use nats_core::account::{Account, GLOBAL_ACCOUNT};
use nats_core::server::ServerCore;
use nix::unistd::{AccessFlags, access};
use platform::DiskSpace;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The memory and storage limits that apply if the machine's sizes are unknown.
const FALLBACK_MEMORY: i64 = 256 << 20;
const FALLBACK_STORE: i64 = 1 << 40;
/// The smallest default of `max_cache_memory`: two blocks of the largest size.
const MIN_CACHE_BYTES: u64 = 16 << 20;

/// The reason why JetStream did not start.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct StartError(pub String);

/// Returns the settings of this server. Also creates and checks the store directory.
pub(super) fn of(server: &ServerCore, options: &Options) -> Result<Settings, StartError> {
    let o = &options.jetstream;
    let default = DefaultStore::of(options);
    default.iter().try_for_each(DefaultStore::check)?;
    let store_dir = match store_dir(options) {
        StoreDir::Lasting(dir) => dir,
        StoreDir::Temporary(dir) => {
            log_warn!(
                server.log,
                "Temporary storage directory used, data could be lost on system reboot"
            );
            dir
        }
    };
    check_streams(options, &store_dir)?;
    prepare_store_dir(&store_dir)?;
    if let Some(default) = &default
        && let Some(lasting) = &default.lasting
        && let Err(error) = default.link(lasting)
    {
        let link = &default.temporary;
        log_notice!(server.log, "A Go server would not find this store at {link:?}: {error}");
    }
    if let Some(warning) = check_directory_sync(platform::sync_dir(&store_dir), commit(o))? {
        log_warn!(server.log, "{warning}");
    }
    super::relocation::relocate_accounts(server, &store_dir)?;

    let info = server.info();
    let of_machine = || match i64::try_from(limits::usable_memory_bytes()) {
        Ok(bytes @ 1..) => three_quarters(bytes),
        _ => FALLBACK_MEMORY,
    };
    let max_memory = o.memory_limit().unwrap_or_else(of_machine);
    let of_disk = || {
        // Data that is already stored counts as free space. Otherwise the limit would shrink with
        // each restart.
        let cache = o.remote_storage.as_ref().map_or(0, |remote| remote.cache_bytes);
        let room = |free: i64| {
            free.saturating_add(stored_bytes(&store_dir)).saturating_sub_unsigned(cache).max(0)
        };
        free_disk(&store_dir).map_or(FALLBACK_STORE, |free| three_quarters(room(free)))
    };
    let max_store = o.store_limit().unwrap_or_else(of_disk);

    let positive = |n: i64| u64::try_from(n).unwrap_or(0);
    let has_flag = |name: &str| options.feature_flags.get(name).copied().unwrap_or(false);
    let log = server.log.clone();
    let warn = move |text: &str| log_warn!(log, "{text}");
    let remote = o.remote_storage.as_ref().map(|it| super::remote::open(it, &store_dir, warn));
    Ok(Settings {
        remote: remote.transpose()?,
        store_dir,
        max_memory,
        max_store,
        domain: (!o.domain.is_empty()).then(|| o.domain.clone()),
        strict: !o.no_strict,
        guarantees: Guarantees {
            commit: commit(o),
            is_commit_enforced: o.sync_interval.is_configured() && !o.allow_sync_override,
            reads: o.read_consistency,
        },
        keys: keys(o),
        server_name: info.server_name.clone(),
        server_id: info.server_id.clone(),
        cluster: info.cluster.clone(),
        clustered: is_clustered(options).then(|| server.system_account_name().into()),
        max_payload: positive(i64::from(options.max_payload)),
        max_pending: server.settings().max_pending_bytes as u64,
        max_duplicate_window: nanos(o.limits.duplicate_window),
        max_ack_pending: o.limits.max_ack_pending,
        max_request_batch: o.limits.max_request_batch,
        default_max_consumers: o.limits.default_max_consumers,
        max_buffered_messages: positive(o.max_buffered_messages),
        max_buffered_bytes: positive(o.max_buffered_size),
        request_queue_limit: positive(o.request_queue_limit),
        info_queue_limit: positive(o.info_queue_limit),
        working_memory: working_memory(o),
        memory_budget: MemoryBudget::new(cache_bytes(server, o)),
        expiry_limit: ExpiryLimit::default(),
        policies: std::sync::Arc::new(o.policies.clone().into()),
        batches: batches(o),
        tar_backups: has_flag("js_tar_backups"),
        ack_format: if has_flag("js_ack_fc_v2") { AckFormat::V2 } else { AckFormat::V1 },
        api_reply_v2: has_flag("js_api_reply_v2"),
        snapshot_sources: has_flag("js_snapshot_sources"),
    })
}

/// The limit of the server's caches. The default is a quarter of the memory that is available
/// within the limits of the machine, the cgroup and `GOMEMLIMIT`.
fn cache_bytes(server: &ServerCore, options: &JetStreamOptions) -> u64 {
    if let Some(bytes) = options.max_cache_memory {
        return bytes;
    }

    let variable = ProcessEnvironment.variable("GOMEMLIMIT").unwrap_or_default();
    let of_variable = match limits::parse_go_memory_limit(&String::from_utf8_lossy(&variable)) {
        Ok(bytes) => bytes,
        Err(error) => {
            log_warn!(server.log, "`GOMEMLIMIT` has no effect: {error}");
            None
        }
    };
    let of_machine = Some(limits::usable_memory_bytes()).filter(|bytes| *bytes > 0);
    let memory = of_variable.into_iter().chain(of_machine).min();
    memory.map_or(DEFAULT_LIMIT_BYTES, |bytes| (bytes / 4).max(MIN_CACHE_BYTES))
}

/// The lowest and the highest limit of an account's working memory. By default, an account without
/// storage limits may use half of the machine's memory.
fn working_memory(options: &JetStreamOptions) -> RangeInclusive<u64> {
    match (options.max_working_memory, limits::usable_memory_bytes()) {
        (Some(bytes), _) => bytes..=bytes,
        // The size of the machine is unknown.
        (None, 0) => DEFAULT_MIN_BYTES..=u64::MAX,
        (None, machine) => DEFAULT_MIN_BYTES.min(machine / 2)..=machine / 2,
    }
}

/// Whether JetStream runs in clustered mode.
pub(crate) fn is_clustered(options: &Options) -> bool {
    options.is_clustered() || options.may_extend_domain()
}

/// Returns the number of shards: the configured number, otherwise one shard for each processor.
pub(super) fn shards(options: &Options) -> usize {
    let processors = || std::thread::available_parallelism().map_or(1, usize::from);
    options.jetstream.shards.unwrap_or_else(processors).clamp(1, MAX_SHARDS)
}

/// Rejects a cluster configuration in which the servers could not find each other or communicate.
pub(super) fn check_cluster(server: &ServerCore, options: &Options) -> Result<(), StartError> {
    let has_others = !options.routes.is_empty()
        || options.gateway.port.is_set()
        || options.shares_system_account_with_hub();
    let problem = if !is_clustered(options) {
        return Ok(());
    } else if server.system_account().is_none() {
        "JetStream cluster requires a system account"
    } else if !has_others {
        "JetStream cluster requires configured routes or solicited leafnode for the system account"
    } else {
        return Ok(());
    };
    Err(StartError(problem.to_owned()))
}

/// Returns JetStream's cluster settings, or `None` if the server is not clustered.
pub(super) fn of_cluster(server: &ServerCore, options: &Options) -> Option<ClusterSettings> {
    if !is_clustered(options) {
        return None;
    }
    let info = server.info();
    Some(ClusterSettings {
        server_name: info.server_name.clone(),
        server_id: info.server_id.clone(),
        version: VERSION.to_owned(),
        // A leafnode without a cluster name uses its server name as the cluster name.
        cluster: if info.cluster.is_empty() { &info.server_name } else { &info.cluster }.clone(),
        domain: options.jetstream.domain.clone(),
        is_observer: options.may_extend_domain(),
        tags: options.server_tags.clone(),
        system_account: server.system_account_name(),
        expected_servers: expected_servers(options),
        rules: Rules {
            unique_tag: options.jetstream.unique_tag.clone(),
            max_ha_assets: usize::try_from(options.jetstream.limits.max_ha_assets).unwrap_or(0),
        },
        meta_compaction: meta_compaction(&options.jetstream),
        max_catch_up_bytes: usize::try_from(options.jetstream.max_catchup).unwrap_or(0),
        max_catch_up_rate: options.jetstream.max_catchup_rate.unwrap_or(DEFAULT_CATCHUP_RATE),
        disk_reserve_bytes: disk_reserve_bytes(options),
        ..ClusterSettings::default()
    })
}

/// Returns the disk space to reserve: enough for a stream's proposals in flight, in both its log
/// and its store, but at most a sixteenth of the disk.
fn disk_reserve_bytes(options: &Options) -> u64 {
    const MAX_BYTES: u64 = 64 << 20;
    let (StoreDir::Lasting(dir) | StoreDir::Temporary(dir)) = store_dir(options);
    DiskSpace::of(&dir).map_or(0, |disk| MAX_BYTES.min(disk.total_bytes / 16))
}

pub(super) fn meta_compaction(o: &JetStreamOptions) -> MetaCompaction {
    MetaCompaction { entries: o.meta_compact, bytes: o.meta_compact_size }
}

/// The size of a new meta group: one server for each configured route, and for each URL of another
/// cluster's gateway. Names are not resolved.
fn expected_servers(options: &Options) -> u32 {
    let own = &options.gateway.name;
    let others = options.gateway.remotes.iter().filter(|remote| remote.name != *own);
    let known: usize = others.map(|remote| remote.urls.len()).sum::<usize>() + options.routes.len();
    u32::try_from(known).unwrap_or(u32::MAX).max(2)
}

fn batches(o: &JetStreamOptions) -> BatchLimits {
    let defaults = BatchLimits::default();
    let count = |n: i64, default: usize| match usize::try_from(n) {
        Ok(n) if n > 0 => n,
        _ => default,
    };
    let limits = &o.limits;
    BatchLimits {
        atomic_per_stream: count(limits.max_batch_inflight_per_stream, defaults.atomic_per_stream),
        atomic_total: count(limits.max_batch_inflight_total, defaults.atomic_total),
        fast_per_stream: count(limits.max_batch_inflight_per_stream, defaults.fast_per_stream),
        fast_total: count(limits.max_batch_inflight_total, defaults.fast_total),
        max_messages: u64::try_from(limits.max_batch_messages)
            .ok()
            .filter(|n| *n > 0)
            .unwrap_or(defaults.max_messages),
        timeout: if limits.max_batch_timeout.is_zero() {
            defaults.timeout
        } else {
            limits.max_batch_timeout
        },
    }
}

pub(super) fn keys(o: &JetStreamOptions) -> Option<Keys> {
    let key = o.key.expose();
    (!key.is_empty()).then(|| Keys {
        current: key.to_owned(),
        previous: o.previous_key.expose().to_owned(),
        cipher: match o.cipher {
            StoreCipher::ChaCha => Cipher::ChaCha,
            StoreCipher::Aes => Cipher::Aes,
        },
    })
}

/// Returns the name of the cipher for the startup banner.
pub(super) fn encryption_name(settings: &Settings) -> Option<&'static str> {
    settings.keys.as_ref().map(|keys| match keys.cipher {
        Cipher::ChaCha => "ChaCha20-Poly1305",
        Cipher::Aes => "AES-GCM",
    })
}

/// Where streams are stored.
pub(super) enum StoreDir {
    Lasting(PathBuf),
    /// The operating system may clear this directory.
    Temporary(PathBuf),
}

pub(super) fn store_dir(options: &Options) -> StoreDir {
    match DefaultStore::of(options) {
        Some(DefaultStore { lasting: Some(dir), .. }) => StoreDir::Lasting(dir),
        Some(DefaultStore { temporary, .. }) => StoreDir::Temporary(temporary),
        None => {
            let named = named_directory(options).unwrap_or_default();
            StoreDir::Lasting(named.join(jetstream_disk::STORE_DIR_NAME))
        }
    }
}

/// Checks the options and the store directory for errors that would prevent JetStream from
/// starting. Changes nothing.
pub fn check(options: &Options) -> Result<(), StartError> {
    DefaultStore::of(options).iter().try_for_each(DefaultStore::check)?;
    let (StoreDir::Lasting(dir) | StoreDir::Temporary(dir)) = store_dir(options);
    check_streams(options, &dir)?;
    if let Some(remote) = &options.jetstream.remote_storage {
        super::remote::open(remote, &dir, |_| {})?;
    }
    // The missing directories would be created in their closest existing ancestor.
    let existing = dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."));
    if !existing.is_dir() {
        return Err(StartError("storage directory is not a directory".to_owned()));
    }
    access(existing, AccessFlags::W_OK | AccessFlags::X_OK)
        .map_err(|_| StartError("storage directory is not writable".to_owned()))
}

/// Refuses options with which streams in the store directory `dir` would be out of reach.
fn check_streams(options: &Options, dir: &Path) -> Result<(), StartError> {
    check_marked_accounts(options, dir)?;
    if keys(&options.jetstream).is_some() { super::remote::check_encryption(dir) } else { Ok(()) }
}

/// Refuses to leave streams behind in an account whose name begins with a byte order mark. The Go
/// server and releases before 0.5 give that name to the first account of a file with such a mark.
fn check_marked_accounts(options: &Options, dir: &Path) -> Result<(), StartError> {
    for account in &options.accounts {
        let marked = format!("{}{}", nats_base::files::BYTE_ORDER_MARK, account.name);
        let streams = dir.join(&marked).join("streams");
        let has_streams = std::fs::read_dir(&streams).is_ok_and(|mut all| all.next().is_some());
        if has_streams && options.accounts.iter().all(|other| other.name != marked) {
            let name = &account.name;
            return Err(StartError(format!(
                "{streams:?} has streams of account {name}, whose name was read with a byte order \
                 mark; to keep them, write the name as \"\\ufeff{name}\", or else move that directory away"
            )));
        }
    }
    Ok(())
}

/// Creates the directory if it is missing, and verifies that files can be created in it.
fn prepare_store_dir(dir: &Path) -> Result<(), StartError> {
    let text = |error: &std::io::Error| {
        let path = dir.display();
        format!("mkdir {path}: {}", nats_base::process::errno::error_text(error))
    };
    match std::fs::metadata(dir) {
        Ok(found) if !found.is_dir() => {
            return Err(StartError("storage directory is not a directory".to_owned()));
        }
        Ok(_) => {}
        Err(_) => create_durably(dir).map_err(|error| {
            StartError(format!("could not create storage directory - {}", text(&error)))
        })?,
    }

    let probe = dir.join(format!("_test_{}", std::process::id()));
    // On a full disk the server must start, so that its streams can be purged.
    if std::fs::File::create(&probe).is_err_and(|error| !jetstream_disk::is_full(&error)) {
        return Err(StartError("storage directory is not writable".to_owned()));
    }
    // A leftover probe file does no harm at the next startup.
    let _ = std::fs::remove_file(&probe);
    Ok(())
}

/// Creates a directory and its parents, and syncs their directory entries, because a store syncs
/// only the entries that it creates itself.
fn create_durably(dir: &Path) -> std::io::Result<()> {
    let dir = std::path::absolute(dir)?;
    let missing = dir.ancestors().take_while(|above| !above.exists()).count();
    std::fs::create_dir_all(&dir)?;
    dir.ancestors().skip(1).take(missing).try_for_each(platform::sync_dir_if_supported)
}

/// Refuses a file system that cannot sync a directory, unless the configuration accepts losses. In
/// that case, returns a warning. The stores report other errors when they meet them.
fn check_directory_sync(
    synced: std::io::Result<()>,
    commit: Commit,
) -> Result<Option<&'static str>, StartError> {
    if !synced.is_err_and(|error| error.kind() == std::io::ErrorKind::Unsupported) {
        return Ok(None);
    }
    let text = "the file system of the storage directory cannot sync a directory, so a power loss \
                may lose whole files";
    match commit {
        Commit::Lazy(_) => Ok(Some(text)),
        Commit::Durable => Err(StartError(format!(
            "{text}: choose another `store_dir`, or accept that risk with `sync_interval: \"2m\"`"
        ))),
    }
}

fn three_quarters(bytes: i64) -> i64 {
    bytes / 4 * 3
}

/// Returns the bytes that unprivileged users can still write on the file system of `dir`.
pub(super) fn free_disk(dir: &Path) -> Option<i64> {
    i64::try_from(DiskSpace::of(dir).ok()?.free_bytes).ok()
}

/// Returns the disk space used by the accessible files of a store directory. Consumer files are
/// skipped: they count towards no limit, and visiting them would lengthen startup by a third on a
/// server with many consumers.
pub(super) fn stored_bytes(dir: &Path) -> i64 {
    const BLOCK_BYTES: u64 = 512;
    let is_of_consumers = |path: &Path| {
        let rest = path.strip_prefix(dir).unwrap_or(path);
        match rest.iter().filter_map(|name| name.to_str()).collect::<Vec<_>>()[..] {
            [_account, "streams", _stream, "obs"] => true,
            [_account, LOGS_DIR, group] => group.starts_with("C-"),
            _ => false,
        }
    };

    let mut bytes = 0_u64;
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(_) if is_of_consumers(&entry.path()) => {}
                Ok(found) if found.is_dir() => dirs.push(entry.path()),
                Ok(found) => bytes = bytes.saturating_add(found.blocks() * BLOCK_BYTES),
                Err(_) => {}
            }
        }
    }
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// Returns the description of an account that JetStream needs.
pub(crate) fn account_spec(
    account: &Account,
    options: &Options,
    limits: Option<Tiers>,
    is_system: bool,
) -> AccountSpec {
    let has_default_domain = options.default_js_domain.contains_key(&account.name);
    let asks_elsewhere =
        !is_system && (has_default_domain || account.imports_service(b"$JS.API.INFO"));
    let owns_cluster_traffic = account.trust().is_some_and(|trust| trust.owns_cluster_traffic);
    AccountSpec {
        name: account.name.clone(),
        limits,
        is_system,
        asks_elsewhere,
        owns_cluster_traffic,
    }
}

/// Returns all accounts, with or without JetStream. The system account is listed without JetStream.
pub(super) fn accounts(server: &ServerCore, options: &Options) -> Vec<AccountSpec> {
    let system = server.system_account_name();
    // The global account may be listed in the options only because it has mappings, so it does not
    // count as a configured account.
    let is_configured = |name: &str| name != system && name != GLOBAL_ACCOUNT;
    let configured: Vec<_> = options.accounts.iter().filter(|a| is_configured(&a.name)).collect();
    let everybody = |limits| Tiers::from([(usage::UNTIERED.to_owned(), limits)]);

    let mut all: Vec<AccountSpec> = Vec::new();
    let with_operators = server.authenticator().operators().is_some();
    for account in server.accounts() {
        let is_system = account.name == system;
        let found = configured.iter().find(|a| a.name == account.name);
        let limits = if is_system {
            None
        } else if with_operators {
            account.trust().and_then(|trust| trust.jetstream.clone())
        } else if configured.is_empty() {
            Some(everybody(AccountLimits::UNLIMITED))
        } else {
            found.and_then(|a| a.jetstream.as_ref()).map(|l| {
                everybody(AccountLimits {
                    max_memory: l.max_memory.number(),
                    max_storage: l.max_store.number(),
                    max_streams: l.max_streams.number(),
                    max_consumers: l.max_consumers.number(),
                    max_ack_pending: l.max_ack_pending.number(),
                    memory_max_stream_bytes: l.memory_max_stream_bytes.number(),
                    storage_max_stream_bytes: l.store_max_stream_bytes.number(),
                    max_bytes_required: l.max_bytes_required,
                })
            })
        };

        let mut spec = account_spec(&account, options, limits, is_system);
        spec.owns_cluster_traffic |= found.is_some_and(|a| a.owns_cluster_traffic);
        all.push(spec);
    }

    all.sort_by(|a, b| a.name.cmp(&b.name));
    all
}

/// The commit mode of the server. With a configured sync interval, nothing waits for a sync, as in
/// the Go server. An interval of zero allows no loss.
pub fn commit(o: &JetStreamOptions) -> Commit {
    match o.sync_interval {
        SyncInterval::Every(interval) if !interval.is_zero() => Commit::Lazy(interval),
        _ => Commit::Durable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nats_base::config::options::gateway::RemoteGatewayOptions;
    use nats_base::config::url::Url;

    #[test]
    fn a_store_that_cannot_sync_directories_needs_a_sync_interval() {
        let unsupported = || Err(std::io::ErrorKind::Unsupported.into());
        let StartError(text) = check_directory_sync(unsupported(), Commit::Durable).unwrap_err();
        assert!(text.contains("cannot sync a directory") && text.contains("sync_interval"));
        let lazy = Commit::Lazy(std::time::Duration::from_secs(120));
        assert!(check_directory_sync(unsupported(), lazy).unwrap().is_some());
        assert_eq!(check_directory_sync(Ok(()), Commit::Durable).unwrap(), None);
    }

    #[test]
    fn only_a_positive_sync_interval_allows_acks_before_fsync() {
        let minute = std::time::Duration::from_secs(60);
        let of = |sync_interval| {
            commit(&JetStreamOptions { sync_interval, ..JetStreamOptions::default() })
        };
        assert_eq!(of(SyncInterval::Every(minute)), Commit::Lazy(minute));
        assert_eq!(of(SyncInterval::Every(std::time::Duration::ZERO)), Commit::Durable);
        assert_eq!(of(SyncInterval::Always { shown: minute }), Commit::Durable);
        assert_eq!(of(SyncInterval::Unset), Commit::Durable);
    }

    #[test]
    fn the_expected_meta_group_size_counts_routes_and_remote_gateway_urls() {
        let three = |host: &str| -> Vec<Url> {
            let url = |port| Url::parse(&format!("nats://{host}:{port}")).expect("a URL");
            (6222..6225).map(url).collect()
        };
        for (host, clusters, expected) in [
            ("127.0.0.1", &["own"][..], 3),
            ("127.0.0.1", &["own", "B"], 6),
            ("localhost", &["own", "B"], 6),
            ("localhost", &["own", "B", "C"], 9),
        ] {
            let mut options = Options { routes: three("127.0.0.1"), ..Options::default() };
            options.gateway.name = "own".to_owned();
            options.gateway.remotes.extend(clusters.iter().map(|name| RemoteGatewayOptions {
                name: (*name).to_owned(),
                tls: None,
                tls_timeout: std::time::Duration::ZERO,
                urls: three(host),
            }));
            assert_eq!(expected_servers(&options), expected, "{host} {clusters:?}");
        }
    }

    /// Regression test: the limit derived from free disk space shrank with every restart, until
    /// streams could no longer be updated.
    #[test]
    fn stored_data_counts_as_free_disk_space() {
        let store = tempfile::tempdir().expect("a directory");
        assert_eq!(stored_bytes(store.path()), 0);
        let blocks = store.path().join("$G/streams/S/msgs");
        std::fs::create_dir_all(&blocks).expect("made");
        std::fs::write(blocks.join("1.blk"), vec![1; 1 << 20]).expect("written");
        assert!(stored_bytes(store.path()) >= 1 << 20);
    }
}
