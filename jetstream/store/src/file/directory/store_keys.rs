//! The encryption keys of one store: creating, opening and converting them, and writing their
//! files.

use std::path::Path;

use super::effects::Effects;
use super::store_files::StoreFiles;
use super::sync_order::SyncOrder;
use crate::RandomSource;
use crate::error::{StoreError, StoreResult};
use crate::file::format::encryption::{AssetKey, EncryptionConfig, EncryptionError};
use crate::file::format::files::disk_error;
use jetstream_disk::{Durability, write_new};

/// The encryption settings of a store, the stream's own key, and the randomness for new keys and
/// nonces. The key of a block is kept in its [`Block`](crate::file::block::Block).
pub(in crate::file) struct StoreKeys {
    encryption: Option<EncryptionConfig>,
    /// The key of the stream's meta file and index file, if the stream is encrypted.
    key: Option<AssetKey>,
    random: Box<dyn RandomSource + Send>,
    /// See [`FileStoreOptions::is_temporary`](crate::file::FileStoreOptions::is_temporary).
    is_temporary: bool,
}

impl StoreKeys {
    pub(in crate::file) fn new(
        encryption: Option<EncryptionConfig>,
        random: Box<dyn RandomSource + Send>,
        is_temporary: bool,
    ) -> StoreKeys {
        StoreKeys { encryption, key: None, random, is_temporary }
    }

    pub(in crate::file) fn encryption(&self) -> Option<&EncryptionConfig> {
        self.encryption.as_ref()
    }

    pub(in crate::file) fn is_encrypted(&self) -> bool {
        self.encryption.is_some()
    }

    pub(in crate::file) fn stream_key(&self) -> Option<&AssetKey> {
        self.key.as_ref()
    }

    /// Replaces the stream's key, and returns the previous key.
    pub(in crate::file) fn replace_stream_key(
        &mut self,
        key: Option<AssetKey>,
    ) -> Option<AssetKey> {
        std::mem::replace(&mut self.key, key)
    }

    pub(in crate::file) fn random(&mut self) -> &mut dyn RandomSource {
        self.random.as_mut()
    }

    /// Encrypts `content` with the stream's key. Returns `content` unchanged if the stream has no
    /// key.
    pub(in crate::file) fn seal(&mut self, content: Vec<u8>) -> Vec<u8> {
        match &self.key {
            None => content,
            Some(key) => key.seal(&content, &mut |bytes| self.random.fill(bytes)),
        }
    }

    /// Returns a key under the current encryption settings and the content of its key file, or
    /// `None` if the store is not encrypted. The key keeps the seed of `old`, if there is an old
    /// key.
    pub(in crate::file) fn renew_key(
        &mut self,
        context: &str,
        old: Option<&AssetKey>,
    ) -> Option<(AssetKey, Vec<u8>)> {
        let encryption = self.encryption.as_ref()?;
        let fill = &mut |bytes: &mut [u8]| self.random.fill(bytes);
        Some(match old {
            Some(old) => encryption.reseal(context, old, fill),
            None => encryption.generate(context, fill),
        })
    }

    /// Gives an encrypted stream a new or converted key. Returns the content of the key file, or
    /// `None` if the store is not encrypted.
    pub(in crate::file) fn renew_stream_key(&mut self, stream: &str) -> Option<Vec<u8>> {
        let old = self.key.clone();
        let (key, file) = self.renew_key(stream, old.as_ref())?;
        self.key = Some(key);
        Some(file)
    }

    /// Reads and decrypts the stream's key file. Returns `false` if the stream has no usable key
    /// file, or if the key must be converted to the current encryption settings.
    pub(in crate::file) fn open_key(
        &mut self,
        files: &StoreFiles,
        effects: &mut Effects,
        stream: &str,
    ) -> StoreResult<bool> {
        let path = files.paths().meta_key();
        let file = match files.disk().read(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(disk_error("read", &path, &error)),
        };

        let Some(encryption) = &self.encryption else { return Err(StoreError::NoMainKey) };
        let opened = encryption.open_key_file(stream, &file).map_err(encryption_error);
        if opened.is_err() && files.meta_is_missing()? {
            // Left over from an interrupted creation: `meta.inf` is renamed last.
            return Ok(false);
        }

        let (key, convert) = opened?;
        if convert {
            let cipher = encryption.cipher();
            let text = format!("Converting to {cipher} for stream '{stream}'");
            effects.warn(text);
        }
        self.key = Some(key);
        Ok(!convert)
    }

    /// Returns a key for a new block and the content of its key file, or `None` if the store is not
    /// encrypted.
    pub(in crate::file) fn generate_key(
        &mut self,
        stream: &str,
        index: u32,
    ) -> Option<(AssetKey, Vec<u8>)> {
        let context = format!("{stream}:{index}");
        let random = &mut self.random;
        Some(self.encryption.as_ref()?.generate(&context, &mut |bytes| random.fill(bytes)))
    }

    /// Writes and syncs the key file of a new block in `dir`, if the store is encrypted.
    pub(in crate::file) fn create_key_in(
        &mut self,
        files: &StoreFiles,
        syncs: &mut SyncOrder,
        stream: &str,
        dir: &Path,
        index: u32,
    ) -> StoreResult<Option<AssetKey>> {
        let Some((key, file)) = self.generate_key(stream, index) else { return Ok(None) };
        let path = dir.join(format!("{index}.key"));
        self.write_key_file(files, syncs, &path, &file)?;
        Ok(Some(key))
    }

    /// Writes a key file atomically with respect to power loss, because a Go server cannot open a
    /// store with an empty key file.
    pub(in crate::file) fn write_key_file(
        &self,
        files: &StoreFiles,
        syncs: &mut SyncOrder,
        path: &Path,
        file: &[u8],
    ) -> StoreResult<()> {
        let written = if self.is_temporary {
            write_new(files.disk().as_ref(), path, file)
                .inspect(|()| syncs.first_steps().sync_named(files.disk().clone(), path.to_owned()))
        } else {
            files.disk().write_atomic(path, file, Durability::Lazy)
        };
        written.map_err(|error| disk_error("write", path, &error))
    }
}

fn encryption_error(error: EncryptionError) -> StoreError {
    match error {
        EncryptionError::BadKeySize => StoreError::EncryptionBadKeySize,
        EncryptionError::UnableToRecoverKeys => StoreError::UnableToRecoverKeys,
        EncryptionError::Unauthentic => StoreError::Other(error.to_string()),
    }
}
