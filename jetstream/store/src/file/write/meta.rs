//! `meta.inf`, `meta.sum` and `meta.key` of a stream, and the block
//! size that follows from a configuration.

use std::path::PathBuf;

use crate::error::{StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::contents::block_size::MIN_BLOCK_SIZE;
use crate::file::directory::store_files::StoreFiles;
use crate::file::directory::store_keys::StoreKeys;
use crate::file::directory::sync_order::SyncOrder;
use crate::file::format::files::{MAX_BLOCK_SIZE, disk_error};
use crate::file::format::record::NamedHash;
use jetstream_api::config::{RetentionPolicy, StreamConfig, StreamMeta};
use jetstream_disk::{replace_together, replace_with_key, stage_together};
use jetstream_util::time::DateTime;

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
pub(in crate::file) fn sum_text(sum: &[u8]) -> String {
    sum.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the unencrypted JSON of `meta.inf`.
pub(in crate::file) fn meta_json(created: DateTime, config: &StreamConfig) -> StoreResult<Vec<u8>> {
    let meta = StreamMeta { created, config: config.clone() };
    serde_json::to_vec(&meta).map_err(|error| StoreError::Other(error.to_string()))
}

/// Writes `meta.inf`, `meta.sum` and `meta.key`.
pub(in crate::file) struct MetaWriter<'a> {
    files: &'a StoreFiles,
    keys: &'a mut StoreKeys,
    syncs: &'a mut SyncOrder,
    config: &'a StreamConfig,
    created: DateTime,
    name_hash: &'a NamedHash,
    has_remote_blocks: bool,
}

impl FileStore {
    /// Arranges for the next sync to replace the meta files.
    pub(in crate::file) fn change_meta(&mut self) -> StoreResult<()> {
        if self.syncs.has_staged_meta() {
            // Files staged for a sync must not change, so complete that sync first.
            self.sync_now()?;
        }
        self.meta_writer().stage()
    }

    pub(in crate::file) fn meta_writer(&mut self) -> MetaWriter<'_> {
        MetaWriter {
            files: &self.files,
            keys: &mut self.keys,
            syncs: &mut self.syncs,
            config: &self.config,
            created: self.created,
            name_hash: &self.name_hash,
            has_remote_blocks: self
                .maintenance
                .remote
                .as_ref()
                .is_some_and(|it| it.record.is_some()),
        }
    }
}

impl MetaWriter<'_> {
    /// Writes the meta files of a new stream, with a key if it is encrypted. The next sync makes
    /// the stream durable: the key is synced before `meta.inf` is renamed, so that no unreadable
    /// stream exists.
    pub(in crate::file) fn write_new(&mut self) -> StoreResult<()> {
        if let Some(file) = self.keys.renew_stream_key(&self.config.name) {
            let path = self.files.paths().meta_key();
            self.keys.write_key_file(self.files, self.syncs, &path, &file)?;
        }
        self.stage()
    }

    /// Writes the meta files under temporary names. The next sync renames the files into place.
    pub(super) fn stage(&mut self) -> StoreResult<()> {
        let files = self.contents()?;
        stage_together(self.files.disk().as_ref(), &files)
            .map_err(|error| disk_error("write", &self.files.paths().meta(), &error))?;
        let paths = files.into_iter().map(|(path, _)| path).collect();
        self.syncs.first_steps().journal_staged();
        self.syncs.stage_meta(self.files.disk().clone(), self.files.paths().dir.clone(), paths);
        Ok(())
    }

    /// Writes the meta files of a stream that is being opened, with a new key if the stream must be
    /// encrypted and has no key. A converted key keeps its seed, so that the files sealed with it
    /// stay readable regardless of which file becomes durable first.
    pub(in crate::file) fn replace(&mut self, convert_key: bool) -> StoreResult<()> {
        if (convert_key || self.keys.stream_key().is_none())
            && let Some(file) = self.keys.renew_stream_key(&self.config.name)
        {
            let path = self.files.paths().meta_key();
            let files = self.contents()?;
            return replace_with_key(
                self.files.disk().as_ref(),
                &self.files.paths().dir,
                &path,
                &file,
                &files,
            )
            .map_err(|error| disk_error("write", &path, &error));
        }

        let files = self.contents()?;
        replace_together(self.files.disk().as_ref(), &self.files.paths().dir, &files)
            .map_err(|error| disk_error("write", &self.files.paths().meta(), &error))
    }

    /// `meta.inf` as it is stored, and its checksum.
    fn contents(&mut self) -> StoreResult<Vec<(PathBuf, Vec<u8>)>> {
        let mut config = self.config.clone();
        jetstream_api::remote::set_mark(&mut config, self.has_remote_blocks);
        let stored = self.keys.seal(meta_json(self.created, &config)?);
        let sum = sum_text(&self.name_hash.sum(&stored));
        Ok(vec![
            (self.files.paths().meta(), stored),
            (self.files.paths().meta_sum(), sum.into_bytes()),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_size_is_chosen_from_retention_limits_and_encryption() {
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
