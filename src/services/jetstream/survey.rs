//! What is in a store directory, for `--migrate`. The survey only reads, so another server may be
//! running on the directory.

use super::settings::{self, StoreDir};
use super::store_lock;
use crate::base::config::options::Options;
use jetstream::disk::{JOURNAL_DIR, OLD_JOURNAL_DIR};
use jetstream::metadata::Metadata;
use serde::Deserialize;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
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
    /// The directories that could not be listed, and why. The other fields lack their contents.
    pub unreadable: Vec<(PathBuf, io::Error)>,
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
        let free = dir.ancestors().find_map(settings::free_disk);
        let mut survey = Survey {
            used_by: store_lock::user(&dir),
            stored_bytes: u64::try_from(settings::stored_bytes(&dir)).unwrap_or(0),
            free_bytes: free.and_then(|bytes| u64::try_from(bytes).ok()),
            has_journal: false,
            streams: Vec::new(),
            unreadable: Vec::new(),
            dir: dir.clone(),
        };

        for journal in [JOURNAL_DIR, OLD_JOURNAL_DIR] {
            survey.has_journal |= !survey.children(&dir.join(journal)).is_empty();
        }
        // The file system's own directory is closed to all but root.
        for account in survey.children(&dir).iter().filter(|it| !it.ends_with("lost+found")) {
            survey.add_streams(account);
        }
        survey
    }

    fn add_streams(&mut self, account: &Path) {
        for dir in self.children(&account.join("streams")) {
            let Some(stream) = asset(&name_of(account), &dir) else { continue };
            let consumers = self.children(&dir.join("obs"));
            let consumers = consumers.iter().filter_map(|dir| asset(&stream.name, dir)).collect();
            self.streams.push(StoredStream { asset: stream, consumers });
        }
    }

    /// The entries of a directory by name; none if it is missing, or is noted as unreadable.
    fn children(&mut self, dir: &Path) -> Vec<PathBuf> {
        let listed: io::Result<Vec<PathBuf>> =
            fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        match listed {
            Ok(mut paths) => {
                paths.sort();
                paths
            }
            Err(error) => {
                if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) {
                    self.unreadable.push((dir.to_owned(), error));
                }
                Vec::new()
            }
        }
    }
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
