//! What is in a store directory, for `--migrate`. The survey only reads, so another server may be
//! running on the directory.

use super::settings::{self, StoreDir};
use super::store_lock;
use crate::base::config::options::Options;
use jetstream::disk::{JOURNAL_DIR, OLD_JOURNAL_DIR};
use jetstream::metadata::Metadata;
use serde::Deserialize;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

/// The most that is read of one `meta.inf`.
const MAX_META_BYTES: u64 = 64 << 20;

/// A store directory.
pub struct Survey {
    /// Where it is.
    pub dir: PathBuf,
    /// The process that uses it now.
    pub used_by: Option<u32>,
    /// Bytes that its files take on the disk.
    pub stored_bytes: u64,
    /// Bytes that can still be written there, if the file system tells.
    pub free_bytes: Option<u64>,
    /// Whether there is a journal, whose records the files may lack; a Go server does not read it.
    pub has_journal: bool,
    /// The streams, by account and name.
    pub streams: Vec<StoredStream>,
}

/// A stream in files.
pub struct StoredStream {
    /// The stream itself; its name is `account > stream`.
    pub asset: Asset,
    /// Its consumers; their names are `account > stream > consumer`.
    pub consumers: Vec<Asset>,
}

/// A stream or a consumer.
pub struct Asset {
    /// Its name in logs.
    pub name: String,
    /// Its configuration.
    pub config: Config,
}

/// What `meta.inf` says.
pub enum Config {
    /// The fields that matter for a change of servers.
    Plain(Fields),
    /// The file is encrypted.
    Encrypted,
    /// The file cannot be read, for this reason.
    Unreadable(String),
}

/// Fields that streams and consumers have in common. A newer server may have written others.
#[derive(Deserialize)]
pub struct Fields {
    /// The configured number of replicas.
    #[serde(default)]
    pub num_replicas: i64,
    /// The metadata, with the required API level.
    #[serde(default)]
    pub metadata: Metadata,
}

impl Survey {
    /// Looks at the directory that a server with these options uses. It need not exist.
    pub fn of(options: &Options) -> Survey {
        let (StoreDir::Lasting(dir) | StoreDir::Temporary(dir)) = settings::store_dir(options);
        let accounts = children(&dir);
        let free = dir.ancestors().find_map(settings::free_disk);
        Survey {
            used_by: store_lock::user(&dir),
            stored_bytes: u64::try_from(settings::stored_bytes(&dir)).unwrap_or(0),
            free_bytes: free.and_then(|bytes| u64::try_from(bytes).ok()),
            has_journal: [JOURNAL_DIR, OLD_JOURNAL_DIR]
                .iter()
                .any(|it| !children(&dir.join(it)).is_empty()),
            streams: accounts.iter().flat_map(|account| streams(account)).collect(),
            dir,
        }
    }
}

fn streams(account: &Path) -> Vec<StoredStream> {
    let stream = |dir: &PathBuf| {
        let stream = asset(&name_of(account), dir)?;
        let consumers = children(&dir.join("obs"));
        let consumers = consumers.iter().filter_map(|dir| asset(&stream.name, dir)).collect();
        Some(StoredStream { asset: stream, consumers })
    };
    children(&account.join("streams")).iter().filter_map(stream).collect()
}

/// `None` for what neither server takes for an asset: files, and directories that are being
/// deleted.
fn asset(owner: &str, dir: &Path) -> Option<Asset> {
    let name = name_of(dir);
    if name.starts_with('.') || !dir.is_dir() {
        return None;
    }
    let config = if dir.join("meta.key").exists() {
        Config::Encrypted
    } else {
        fields(&dir.join("meta.inf")).map_or_else(Config::Unreadable, Config::Plain)
    };
    Some(Asset { name: format!("{owner} > {name}"), config })
}

fn fields(path: &Path) -> Result<Fields, String> {
    let mut json = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_META_BYTES).read_to_end(&mut json));
    read.map_err(|error| crate::base::process::errno::error_text(&error))?;
    serde_json::from_slice(&json).map_err(|error| error.to_string())
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// The entries of a directory by name; none if it cannot be read.
fn children(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}
