//! `meta.inf`, `meta.sum` and `meta.key` of a stream, and the block
//! size that follows from a configuration.

use super::FileStore;
use super::MAX_BLOCK_SIZE;
use super::files::disk_error;
use crate::error::{StoreError, StoreResult};
use jetstream_api::config::{RetentionPolicy, StreamConfig, StreamMeta};
use jetstream_disk::{
    DirEntry, remove_file_if_exists, replace_together, replace_with_key, stage_together,
};
use std::path::PathBuf;

pub(super) const MIN_BLOCK_SIZE: u64 = 32_000;
const MEDIUM_BLOCK_SIZE: u64 = 4 << 20;
const ENCRYPTED_BLOCK_SIZE: u64 = 2 << 20;
const DEFAULT_MAX_PAYLOAD: u64 = 1 << 20;
const ASSUMED_SUBJECT_LEN: u64 = 256;

/// The block size in bytes for a stream. `max_payload` is the account's
/// limit for one message, 0 for none.
pub fn block_size_for(config: &StreamConfig, max_payload: u64, encrypted: bool) -> u64 {
    let estimate = if config.max_bytes > 0 {
        config.max_bytes.unsigned_abs()
    } else if config.max_msgs > 0 {
        let literal = config
            .subjects
            .iter()
            .filter(|subject| !crate::filter::has_wildcard(subject.as_bytes()))
            .map(String::len)
            .max();
        let subject = literal.map_or(ASSUMED_SUBJECT_LEN, |len| len as u64);
        let message = match (u64::try_from(config.max_msg_size), max_payload) {
            (Ok(size), _) if size > 0 => size,
            (_, 0) => DEFAULT_MAX_PAYLOAD,
            (_, payload) => payload,
        };
        config.max_msgs.unsigned_abs().saturating_mul(34 + subject + message)
    } else if config.max_msgs_per_subject > 0 {
        return MEDIUM_BLOCK_SIZE;
    } else if encrypted {
        return ENCRYPTED_BLOCK_SIZE;
    } else if config.retention == RetentionPolicy::Limits {
        return MAX_BLOCK_SIZE;
    } else {
        return MEDIUM_BLOCK_SIZE;
    };

    match (estimate / 4 + 1).div_ceil(100).saturating_mul(100) {
        size if size <= MIN_BLOCK_SIZE => MIN_BLOCK_SIZE,
        size if size >= MAX_BLOCK_SIZE => MAX_BLOCK_SIZE,
        _ => MEDIUM_BLOCK_SIZE,
    }
}

/// The text of a `meta.sum`: sixteen lower-case hexadecimal digits.
pub(super) fn sum_text(sum: &[u8]) -> String {
    sum.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl FileStore {
    /// Returns the unencrypted JSON of `meta.inf`.
    pub(super) fn meta_json(&self) -> StoreResult<Vec<u8>> {
        let meta = StreamMeta { created: self.created, config: self.config.clone() };
        serde_json::to_vec(&meta).map_err(|error| StoreError::Other(error.to_string()))
    }

    /// Opens the stream's key file. `false` when a key is configured but the stream has none yet.
    pub(super) fn open_key(&mut self) -> StoreResult<bool> {
        let path = self.paths.meta_key();
        let file = match self.disk.read(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(disk_error("read", &path, &error)),
        };

        let Some(encryption) = &self.encryption else { return Err(StoreError::NoMainKey) };
        let opened = encryption
            .open_key_file(&self.config.name, &file)
            .map_err(super::recovery::encryption_error);
        if opened.is_err() && self.meta_is_missing()? {
            // Left over from an interrupted creation: `meta.inf` is renamed last.
            return Ok(false);
        }

        let (key, convert) = opened?;
        if convert {
            let cipher = encryption.cipher();
            let name = &self.config.name;
            let text = format!("Converting to {cipher} for stream '{name}'");
            self.warn(text);
        }
        self.key = Some(key);
        Ok(!convert)
    }

    /// Writes the meta files of a new stream, with a key if it is encrypted. The next sync makes
    /// the stream durable: the key is synced before `meta.inf` is renamed, so that no unreadable
    /// stream exists.
    pub(super) fn write_new_meta(&mut self) -> StoreResult<()> {
        if let Some(encryption) = &self.encryption {
            let random = &mut self.random;
            let (key, file) =
                encryption.generate(&self.config.name, &mut |bytes| random.fill(bytes));
            self.key = Some(key);
            let path = self.paths.meta_key();
            self.write_key_file(&path, &file)?;
        }
        self.stage_meta()
    }

    /// Arranges for the next sync to replace the meta files.
    pub(super) fn change_meta(&mut self) -> StoreResult<()> {
        if self.syncs.has_staged_meta() {
            // Files staged for a sync must not change, so complete that sync first.
            self.sync_now()?;
        }
        self.stage_meta()
    }

    fn stage_meta(&mut self) -> StoreResult<()> {
        let files = self.meta_files()?;
        stage_together(self.disk.as_ref(), &files)
            .map_err(|error| disk_error("write", &self.paths.meta(), &error))?;
        let paths = files.into_iter().map(|(path, _)| path).collect();
        self.syncs.stage_meta(self.disk.clone(), self.paths.dir.clone(), paths);
        Ok(())
    }

    /// Writes the meta files of a stream that is being opened, with a new key if the stream must be
    /// encrypted and has no key. A converted key keeps its seed, so that the files sealed with it
    /// stay readable regardless of which file becomes durable first.
    pub(super) fn write_meta(&mut self, convert_key: bool) -> StoreResult<()> {
        if let Some(encryption) = &self.encryption
            && (convert_key || self.key.is_none())
        {
            let random = &mut self.random;
            let fill = &mut |bytes: &mut [u8]| random.fill(bytes);
            let (key, file) = match &self.key {
                Some(old) => encryption.reseal(&self.config.name, old, fill),
                None => encryption.generate(&self.config.name, fill),
            };
            let path = self.paths.meta_key();
            self.key = Some(key);
            let files = self.meta_files()?;
            return replace_with_key(self.disk.as_ref(), &self.paths.dir, &path, &file, &files)
                .map_err(|error| disk_error("write", &path, &error));
        }

        let files = self.meta_files()?;
        replace_together(self.disk.as_ref(), &self.paths.dir, &files)
            .map_err(|error| disk_error("write", &self.paths.meta(), &error))
    }

    /// `meta.inf` as it is stored, and its checksum.
    fn meta_files(&mut self) -> StoreResult<Vec<(PathBuf, Vec<u8>)>> {
        let mut stored = self.meta_json()?;
        if let Some(key) = &self.key {
            let random = &mut self.random;
            stored = key.seal(&stored, &mut |bytes| random.fill(bytes));
        }
        let sum = sum_text(&self.name_hash.sum(&stored));
        Ok(vec![(self.paths.meta(), stored), (self.paths.meta_sum(), sum.into_bytes())])
    }

    /// Whether `meta.inf` has to be written at open: it is missing or empty.
    pub(super) fn meta_is_missing(&self) -> StoreResult<bool> {
        Ok(self.file_len(&self.paths.meta())? == 0)
    }

    /// Removes obsolete files of servers before 2.10, and the staged files of interrupted rewrites.
    pub(super) fn remove_leftovers(&self, entries: &[DirEntry]) {
        for entry in entries {
            let is_unfinished_rewrite = super::files::numbered(&entry.name, ".blk.tmp")
                .is_some_and(|index| self.position_of_block(index).is_some());
            let is_old = [".idx", ".fss"].iter().any(|suffix| entry.name.ends_with(suffix))
                && !entry.name.ends_with(super::files::SUMMARY_SUFFIX);
            // Nothing reads these files, so a failed removal costs only space.
            if is_unfinished_rewrite || is_old {
                let _ =
                    remove_file_if_exists(self.disk.as_ref(), &self.paths.msgs.join(&entry.name));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_sizes_follow_the_limits() {
        let sized = |edit: &dyn Fn(&mut StreamConfig), encrypted| {
            let mut config =
                StreamConfig { subjects: vec!["foo".into()].into(), ..Default::default() };
            edit(&mut config);
            block_size_for(&config, 0, encrypted)
        };
        assert_eq!(sized(&|_| {}, false), 8 << 20);
        assert_eq!(sized(&|_| {}, true), 2 << 20);
        assert_eq!(sized(&|c| c.retention = RetentionPolicy::Interest, false), 4 << 20);
        assert_eq!(sized(&|c| c.max_msgs_per_subject = 1, true), 4 << 20);
        assert_eq!(sized(&|c| c.max_bytes = 10_000, false), 32_000);
        assert_eq!(sized(&|c| c.max_bytes = 1 << 20, false), 4 << 20);
        assert_eq!(sized(&|c| c.max_bytes = 1 << 40, true), 8 << 20);
        assert_eq!(sized(&|c| c.max_msgs = 1, false), 4 << 20);
        assert_eq!(
            sized(
                &|c| {
                    c.max_msgs = 10;
                    c.max_msg_size = 100;
                },
                false
            ),
            32_000
        );
    }
}
