//! The store's encryption key, sealed by a TPM (docs/tpm.md).
//!
//! The lower layers contain no TPM code: they get a copy of the options in which the unsealed key
//! is `encryption_key`. `device` talks to the TPM, and exists only with the feature `tpm`.
//!
//! Invariants: this module never writes to the store directory, never replaces a keys file, and
//! creates a key only for an empty store directory.

#[cfg(feature = "tpm")]
mod device;
mod keys_file;

use keys_file::SealedKey;
use nats_base::config::Secret;
use nats_base::config::options::Options;
use nats_base::config::options::jetstream::TpmOptions;
use nats_base::logging::Logger;
use nats_services::jetstream::inspection::store_dir;
use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The maximum length of a password. A TPM accepts no password that is longer than the digest of
/// the key's name algorithm, which is SHA-256.
const MAX_PASSWORD_BYTES: usize = 32;

/// Why the store's key is not available.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("JetStream encryption key may not be used with TPM options")]
    KeyIsConfiguredToo,
    #[error(
        "TPM functionality is not supported on this platform: this server was built without the \
         feature `tpm`"
    )]
    Unsupported,
    #[error("the TPM's `pcr` must be between 1 and 23, not {0}")]
    InvalidPcr(i64),
    #[error("the TPM's `{0}` is longer than {MAX_PASSWORD_BYTES} bytes")]
    LongPassword(&'static str),
    #[error(
        "the TPM keys file {file:?} is missing, and the store directory {dir:?} is not empty; \
         restore the file, because a new key could not decrypt the store"
    )]
    MissingKeysFile { file: PathBuf, dir: PathBuf },
    #[error(
        "the TPM keys file {file:?} is corrupt ({reason}); restore the file from a backup, or \
         delete it if this server has never stored anything"
    )]
    CorruptKeysFile { file: PathBuf, reason: String },
    #[error("could not {action} {path:?}: {error}")]
    Io { action: &'static str, path: PathBuf, error: io::Error },
    #[cfg(feature = "tpm")]
    #[error(transparent)]
    Device(#[from] device::Error),
}

/// Checks for problems that would prevent startup. The check does not contact the TPM, because a
/// TPM counts wrong passwords.
pub(super) fn check(options: &Options) -> Result<(), Error> {
    if options.jetstream.tpm.is_enabled() {
        find_sealed_key(options)?;
    }
    Ok(())
}

/// Returns `options` with the unsealed key. The options are unchanged if they configure no TPM, or
/// if there is neither a key nor data yet.
pub(super) fn unseal_key(options: &Options) -> Result<Cow<'_, Options>, Error> {
    let tpm = &options.jetstream.tpm;
    if tpm.is_enabled()
        && let Some(sealed) = find_sealed_key(options)?
    {
        return Ok(with_key(options, device::unseal(tpm, &sealed)?));
    }
    Ok(Cow::Borrowed(options))
}

/// Returns `options` with the unsealed key, which is created at the first startup. The options are
/// unchanged if JetStream is disabled, or if they configure no TPM.
pub(super) fn unseal_or_create_key<'a>(
    options: &'a Options,
    log: &Logger,
) -> Result<Cow<'a, Options>, Error> {
    let tpm = &options.jetstream.tpm;
    if !options.jetstream.enabled || !tpm.is_enabled() {
        return Ok(Cow::Borrowed(options));
    }

    let sealed = find_sealed_key(options)?;
    log_notice!(log, "Asking the TPM for the encryption key");
    let key = match sealed {
        Some(sealed) => {
            // A first startup that was killed may have left the file only in the page cache.
            if !has_entries(&store_dir(options))? {
                keys_file::sync(Path::new(&tpm.keys_file))?;
            }
            device::unseal(tpm, &sealed)?
        }
        None => {
            let key = create_key(tpm)?;
            log_notice!(log, "Sealed a new encryption key in {:?}; back it up", tpm.keys_file);
            key
        }
    };
    Ok(with_key(options, key))
}

fn with_key(options: &Options, key: Secret) -> Cow<'_, Options> {
    let mut options = options.clone();
    options.jetstream.key = key;
    Cow::Owned(options)
}

/// Checks the settings and reads the keys file. Returns `None` if a key may be created.
fn find_sealed_key(options: &Options) -> Result<Option<SealedKey>, Error> {
    let tpm = &options.jetstream.tpm;
    if !options.jetstream.key.is_empty() {
        return Err(Error::KeyIsConfiguredToo);
    }
    if cfg!(not(feature = "tpm")) {
        return Err(Error::Unsupported);
    }
    if !(1..=23).contains(&tpm.effective_pcr()) {
        return Err(Error::InvalidPcr(tpm.pcr));
    }
    for (name, password) in
        [("encryption_password", &tpm.key_password), ("srk_password", &tpm.srk_password)]
    {
        if password.expose().len() > MAX_PASSWORD_BYTES {
            return Err(Error::LongPassword(name));
        }
    }

    let sealed = SealedKey::read(Path::new(&tpm.keys_file))?;
    if sealed.is_none()
        && let Some(dir) = find_data(options)?
    {
        return Err(Error::MissingKeysFile { file: PathBuf::from(&tpm.keys_file), dir });
    }
    Ok(sealed)
}

/// Returns a directory with data that startup would open.
fn find_data(options: &Options) -> Result<Option<PathBuf>, Error> {
    let dir = store_dir(options);
    if has_entries(&dir)? {
        return Ok(Some(dir));
    }

    // If the store directory is empty, startup moves neighbouring account directories into it.
    // Other neighbours may be files or belong to other users, so a failed listing is not an error.
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten();
    let has_streams = |account: &Path| {
        entries(&account.join("streams")).any(|stream| stream.path().join("meta.inf").exists())
    };
    let parent = dir.parent().filter(|parent| entries(parent).any(|it| has_streams(&it.path())));
    Ok(parent.map(Path::to_owned))
}

/// Whether a directory has any entry other than the entry that a new file system contains.
fn has_entries(dir: &Path) -> Result<bool, Error> {
    use jetstream_disk::{Disk, RealDisk};
    let entries = RealDisk.list_if_exists(dir);
    let entries =
        entries.map_err(|error| Error::Io { action: "list", path: dir.to_owned(), error })?;
    Ok(entries.iter().any(|entry| entry.name != "lost+found"))
}

/// Seals a new key, and returns it when its keys file is durable. As in the Go server, the key is
/// the seed of a user nkey.
fn create_key(tpm: &TpmOptions) -> Result<Secret, Error> {
    let seed = nkeys::KeyPair::new_user().seed().expect("a new key pair has a seed");
    let sealed = device::seal(tpm, &Secret::new(seed))?;
    // No data must be encrypted with a key that the TPM cannot unseal.
    let key = device::unseal(tpm, &sealed)?;
    sealed.write_new(Path::new(&tpm.keys_file))?;
    Ok(key)
}

#[cfg(not(feature = "tpm"))]
mod device {
    use super::{Error, SealedKey, Secret, TpmOptions};

    pub(super) fn seal(_: &TpmOptions, _: &Secret) -> Result<SealedKey, Error> {
        Err(Error::Unsupported)
    }

    pub(super) fn unseal(_: &TpmOptions, _: &SealedKey) -> Result<Secret, Error> {
        Err(Error::Unsupported)
    }
}
