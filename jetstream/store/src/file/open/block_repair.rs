//! Repairing single block files during recovery: truncating torn writes, dropping corrupt records,
//! converting the encryption, and setting unusable files aside.

use std::io;
use std::path::Path;

use bytes::Bytes;

use crate::error::StoreResult;
use crate::file::FileStore;
use crate::file::block::block_scan::{BlockScan, Findings};
use crate::file::block::{Block, Mark};
use crate::file::contents::subject_totals::SubjectTotals;
use crate::file::directory::effects::Effects;
use crate::file::directory::store_files::{BlockKey, StoreFiles};
use crate::file::directory::store_keys::StoreKeys;
use crate::file::directory::sync_order::SyncOrder;
use crate::file::format::encryption::AssetKey;
use crate::file::format::files::{BlockContent, disk_error, numbered, read_block, replace_block};
use crate::file::format::index_db::IndexFile;
use crate::file::format::length_sums::{LengthCheck, LengthSums, restored_text};
use crate::file::format::record::{MAX_RECORD_LEN, NamedHash, NewRecord, RecordKind, find_next};
use crate::file::format::salvage::{damaged_messages, mend_tombstones};
use crate::file::format::scan::{
    each_record, find_unwritten, highest, is_never_written, last_before_damage, scan_verified,
};
use crate::file::summary::summaries::Summaries;
use jetstream_api::types::MAX_SEQUENCE;
use jetstream_disk::{
    DirEntry, Disk, Durability, OpenMode, if_exists, remove_file_if_exists, staging_path,
    written_len,
};

/// Repairs the file of one block at a time. It has no access to the store's other blocks, totals or
/// subjects.
pub(super) struct BlockRepair<'a> {
    files: &'a StoreFiles,
    keys: &'a mut StoreKeys,
    syncs: &'a mut SyncOrder,
    effects: &'a mut Effects,
    summaries: &'a Summaries,
    stream: &'a str,
    is_log: bool,
    now: i64,
}

impl FileStore {
    pub(super) fn block_repair(&mut self) -> BlockRepair<'_> {
        BlockRepair {
            files: &self.files,
            keys: &mut self.keys,
            syncs: &mut self.syncs,
            effects: &mut self.effects,
            summaries: &self.maintenance.summaries,
            stream: &self.config.name,
            is_log: self.is_log,
            now: self.now.wall.nanos(),
        }
    }
}

impl BlockRepair<'_> {
    /// Scans a block, and repairs or re-encrypts its file if necessary. Returns `None` if the block
    /// is unusable and was set aside. `before` is the last message of the earlier blocks, and
    /// `sums` are the saved sums of the block's lengths.
    pub(super) fn recover_block(
        &mut self,
        number: u32,
        is_last: bool,
        before: Mark,
        sums: LengthSums,
        findings: &mut Findings,
        totals: &SubjectTotals,
    ) -> StoreResult<Option<Block>> {
        let path = self.files.paths().block(number);
        let Some(BlockKey { mut key, convert }) =
            self.files.block_key(self.keys.encryption(), self.stream, number)?
        else {
            findings.lost_bytes += self.files.file_len(&path)?;
            return self.set_aside(number, "its key file cannot be opened").map(|()| None);
        };

        let hash = NamedHash::for_block(self.stream, number);
        let mut content = read_block(self.files.disk().as_ref(), &path, key.as_ref(), &hash)
            .map_err(|error| disk_error("read", &path, &error))?;
        let converted = self
            .finish_conversion(number, &content, &key, &hash)
            .map_err(|error| disk_error("convert", &path, &error))?;
        if let Some((staged_key, staged)) = converted {
            content = staged;
            key = staged_key;
        }

        // A block whose key file is missing looks corrupt, but is not.
        let is_readable = !convert || key.is_some() || has_record(&content.data, &hash);
        if self.is_log && is_readable && !content.compressed {
            self.skip_damaged_end(number, key.as_ref(), findings.last.seq, &mut content.data)
                .map_err(|error| disk_error("write", &path, &error))?;
        }

        // A log has no tombstones that a snapshot does not repeat, and no subjects.
        let is_mended = !self.is_log
            && self
                .salvage(number, &mut content, &hash, sums, findings)
                .map_err(|error| disk_error("read", &path, &error))?;

        let known_repeats = findings.repeated.len();
        let mut scan = BlockScan::new(&content.data, number, hash.clone(), before);
        scan_verified(&content.data, &hash, &mut |item| scan.take(item, findings));
        let is_plain = !content.compressed && content.damage.is_none();
        let only_end = is_plain && scan.damaged_bytes > 0 && scan.is_sound_to_its_end();
        let ends_in_torn_record = only_end && is_last && {
            let file = self.files.disk().read(&path);
            let written = written_len(&file.map_err(|error| disk_error("read", &path, &error))?);
            is_never_written(&content.data, scan.end, written, &hash)
        };
        if ends_in_torn_record {
            scan.pass_over_end();
        }
        scan.cut_off(content.missing);
        scan.finish(findings);

        let is_unreadable = !content.data.is_empty() || content.missing > 0;
        if scan.records == 0 && is_unreadable && !ends_in_torn_record {
            return self.set_aside(number, "no record of it can be proved").map(|()| None);
        }

        totals.add(&scan.subjects, number);
        let BlockScan { mut block, damaged_bytes, end, .. } = scan;
        block.describe(&content, key);
        let damaged = damaged_bytes > 0 || content.damage.is_some();
        let converts = convert || (self.keys.is_encrypted() && block.file().key().is_none());
        if damaged {
            self.effects.warn(format!(
                "Message block {number}.blk is damaged: {damaged_bytes} bytes hold no provable \
                 record"
            ));
        }

        // Drop the records that repeat a sequence of an earlier block. Otherwise recovery would
        // accept them as messages once that earlier block is gone.
        let drops_repeats = findings.repeated.len() > known_repeats
            && self.keep_copy(number, "it repeats sequences of an earlier block");
        if only_end && !converts && !drops_repeats && !is_mended {
            self.cut_end(&mut block, &content.data, end);
        } else if damaged || converts || drops_repeats || is_mended {
            let sound = sound_records(
                &content.data,
                block.file().hash(),
                drops_repeats.then_some(before.seq),
            );
            self.replace_recovered(&mut block, sound, converts)?;
        }

        if self.files.has_file(&staging_path(&path))? {
            // The block is intact, so a failed removal costs only space.
            let _ = remove_file_if_exists(self.files.disk().as_ref(), &staging_path(&path));
        }
        Ok(Some(block))
    }

    /// Restores the corrupt tombstones and lengths in `content`, and adds its corrupt messages to
    /// `findings`. Returns whether `content` has changed.
    fn salvage(
        &mut self,
        number: u32,
        content: &mut BlockContent,
        hash: &NamedHash,
        sums: LengthSums,
        findings: &mut Findings,
    ) -> io::Result<bool> {
        let path = self.files.paths().block(number);
        let file = if content.compressed { None } else { Some(self.files.disk().read(&path)?) };
        let written = file.as_deref().map_or(content.data.len(), written_len);
        let mended = mend_tombstones(&content.data, written, hash);
        let mut is_mended = mended.is_some();
        if let Some(data) = mended {
            content.data = data.into();
            self.effects.warn(format!(
                "Message block {number}.blk is damaged: the record of a deletion was restored"
            ));
        }
        if let LengthCheck::Restored(seq) = sums.restore(content, hash)? {
            is_mended = true;
            self.effects.warn(restored_text(number, seq));
        }
        findings.damaged.extend(damaged_messages(&content.data, file.as_deref(), hash));
        Ok(is_mended)
    }

    /// Truncates the last block if a power loss has kept a later write and lost an earlier write.
    /// Otherwise the stream would resume after the gap. `before` is the highest sequence of the
    /// earlier blocks.
    pub(super) fn cut_at_unwritten(
        &mut self,
        number: u32,
        before: u64,
        prior: Option<&IndexFile>,
    ) -> StoreResult<()> {
        let Some(BlockKey { key, .. }) =
            self.files.block_key(self.keys.encryption(), self.stream, number)?
        else {
            return Ok(());
        };
        let (path, hash) =
            (self.files.paths().block(number), NamedHash::for_block(self.stream, number));
        let unreadable = |error: io::Error| disk_error("read", &path, &error);
        let content = read_block(self.files.disk().as_ref(), &path, key.as_ref(), &hash)
            .map_err(unreadable)?;
        if content.compressed {
            return Ok(());
        }
        let file = self.files.disk().read(&path).map_err(unreadable)?;
        let Some((offset, last)) = find_unwritten(&content.data, &file, &hash) else {
            return Ok(());
        };

        // An index file lists only synced messages. If it lists messages after `last`, the zeros
        // are corruption and not a lost write, so the block is not truncated.
        let last = last.max(before);
        if prior.is_some_and(|prior| prior.last_seq > last) {
            return Ok(());
        }
        self.effects.warn(format!(
            "Message block {number}.blk has an incomplete write after sequence {last}: discarding \
             the last {} bytes",
            file.len() - offset
        ));
        truncate(self.files.disk().as_ref(), &path, offset)
            .map_err(|error| disk_error("truncate", &path, &error))
    }

    /// If a block ends in damage, appends a skip of the next sequence to its file and to `data`.
    /// `before` is the highest sequence of the earlier blocks.
    fn skip_damaged_end(
        &self,
        number: u32,
        key: Option<&AssetKey>,
        before: u64,
        data: &mut Bytes,
    ) -> io::Result<()> {
        let path = self.files.paths().block(number);
        let hash = NamedHash::for_block(self.stream, number);
        let written = written_len(&self.files.disk().read(&path)?);
        let Some(last) = last_before_damage(data, written, &hash) else { return Ok(()) };

        let mut skip = Vec::new();
        let offset = data.len() as u64;
        let seq = last.max(before).saturating_add(1).min(MAX_SEQUENCE);
        NewRecord::skip(seq, self.now).encode(&mut skip, &hash);
        // A scan does not look inside a torn record, so the skip must follow that record's end.
        while skip.len() <= MAX_RECORD_LEN && highest(&[&data[..], &skip].concat(), &hash) < seq {
            skip.splice(..0, vec![0; skip.len()]);
        }
        *data = [&data[..], &skip[..]].concat().into();
        if let Some(key) = key {
            key.apply_keystream(&mut skip, offset);
        }

        let file = self.files.disk().open(&path, OpenMode::ReadWrite)?;
        file.write_at(&skip, offset)?;
        file.sync_data()
    }

    /// Truncates a block after its last record. Truncating needs no disk space.
    fn cut_end(&mut self, block: &mut Block, content: &Bytes, end: usize) {
        let path = self.files.paths().block(block.index());
        if let Err(error) = truncate(self.files.disk().as_ref(), &path, end) {
            // The trailing bytes are skipped whenever the block is read. Nothing can be appended
            // after them.
            block.file_mut().seal();
            self.effects.warn(format!("Could not cut {}: {error}", path.display()));
            return;
        }
        block.set_written(&content[..end]);
    }

    /// An encryption conversion interrupted between its two renames leaves a key that does not fit
    /// the block. Uses the staged block instead, or reads the block as unencrypted.
    fn finish_conversion(
        &mut self,
        number: u32,
        content: &BlockContent,
        key: &Option<AssetKey>,
        hash: &NamedHash,
    ) -> io::Result<Option<(Option<AssetKey>, BlockContent)>> {
        if key.is_none() || content.data.is_empty() || has_record(&content.data, hash) {
            return Ok(None);
        }
        let path = self.files.paths().block(number);
        let staged = staging_path(&path);
        if let Some(found) =
            if_exists(read_block(self.files.disk().as_ref(), &staged, key.as_ref(), hash))?
            && has_record(&found.data, hash)
        {
            self.files.disk().rename(&staged, &path)?;
            self.syncs.names_changed();
            return Ok(Some((key.clone(), found)));
        }
        let plain = read_block(self.files.disk().as_ref(), &path, None, hash)?;
        Ok(has_record(&plain.data, hash).then_some((None, plain)))
    }

    /// Rewrites a block that is corrupt or must be re-encrypted.
    fn replace_recovered(
        &mut self,
        block: &mut Block,
        content: Vec<u8>,
        convert: bool,
    ) -> StoreResult<()> {
        let path = self.files.paths().block(block.index());
        let context = format!("{}:{}", self.stream, block.index());
        let staged_key =
            if convert { self.keys.renew_key(&context, block.file().key()) } else { None };

        let result = match &staged_key {
            None => replace_block(
                self.files.disk().as_ref(),
                &path,
                block.file().key(),
                content.clone(),
            ),
            Some((key, file)) => self.convert_files(block.index(), key, file, content.clone()),
        };
        self.syncs.names_changed();

        match result {
            Ok(()) => {
                if let Some((key, _)) = staged_key {
                    block.file_mut().learn_key(Some(key));
                }
                block.set_repaired(&content);
                Ok(())
            }
            Err(error) if staged_key.is_some() => Err(disk_error("convert", &path, &error)),
            Err(error) => {
                // The corrupt bytes stay in place and are skipped whenever the block is read.
                // Nothing can be appended after them.
                block.file_mut().seal();
                self.effects.warn(format!("Could not rewrite {}: {error}", path.display()));
                Ok(())
            }
        }
    }

    /// Installs a new key and the block encrypted with that key. The block is staged before the key
    /// is replaced, so that either the staged block or the old block always matches the key.
    fn convert_files(
        &self,
        index: u32,
        key: &AssetKey,
        key_file: &[u8],
        mut content: Vec<u8>,
    ) -> io::Result<()> {
        let path = self.files.paths().block(index);
        let staged = staging_path(&path);
        key.apply_keystream(&mut content, 0);
        let file = self.files.disk().open(&staged, OpenMode::CreateTruncate)?;
        file.write_at(&content, 0)?;
        file.sync_data()?;
        drop(file);
        self.files.disk().sync_dir(&self.files.paths().msgs)?;
        self.files.disk().write_atomic(
            &self.files.paths().block_key(index),
            key_file,
            Durability::Lazy,
        )?;
        self.files.disk().rename(&staged, &path)?;
        self.files.disk().sync_dir(&self.files.paths().msgs)
    }

    /// Renames an unusable block to `.bad`, so that no server deletes data that an operator might
    /// still recover.
    pub(super) fn set_aside(&mut self, number: u32, reason: &str) -> StoreResult<()> {
        self.effects.warn(format!("Message block {number}.blk is set aside: {reason}"));
        for path in [self.files.paths().block(number), self.files.paths().block_key(number)] {
            let mut aside = path.clone().into_os_string();
            aside.push(".bad");
            if_exists(self.files.disk().rename(&path, Path::new(&aside)))
                .map_err(|error| disk_error("rename", &path, &error))?;
        }
        self.syncs.names_changed();
        Ok(())
    }

    /// Creates a hard link with the suffix `.bad` to a block's file, before a rewrite drops valid
    /// records. Returns whether the link was created.
    fn keep_copy(&mut self, number: u32, reason: &str) -> bool {
        let paths = [self.files.paths().block(number), self.files.paths().block_key(number)];
        let kept = paths.iter().try_for_each(|path| {
            let mut aside = path.clone().into_os_string();
            aside.push(".bad");
            remove_file_if_exists(self.files.disk().as_ref(), Path::new(&aside))?;
            if_exists(self.files.disk().hard_link(path, Path::new(&aside))).map(drop)
        });
        self.syncs.names_changed();
        self.effects.warn(match &kept {
            Ok(()) => format!("Message block {number}.blk is kept as {number}.blk.bad: {reason}"),
            Err(error) => {
                format!("Could not keep a copy of {number}.blk, although {reason}: {error}")
            }
        });
        kept.is_ok()
    }

    /// Removes the key files that belong to neither a block nor a summary.
    pub(super) fn remove_orphan_keys(&mut self, entries: &[DirEntry], numbers: &[u32]) {
        for entry in entries {
            if let Some(number) = numbered(&entry.name, ".key")
                && numbers.binary_search(&number).is_err()
                && !self.summaries.has(number)
            {
                let path = self.files.paths().msgs.join(&entry.name);
                let _ = remove_file_if_exists(self.files.disk().as_ref(), &path);
                self.syncs.names_changed();
            }
        }
    }
}

/// Shortens a file durably.
pub(super) fn truncate(disk: &dyn Disk, path: &Path, len: usize) -> io::Result<()> {
    let file = disk.open(path, OpenMode::ReadWrite)?;
    file.set_len(len as u64)?;
    file.sync_data()
}

fn has_record(data: &Bytes, hash: &NamedHash) -> bool {
    find_next(data, 0, hash, &|_| true).is_some()
}

/// The valid records of a block, concatenated.
/// With `after`, the messages up to that sequence are left out.
fn sound_records(data: &Bytes, hash: &NamedHash, after: Option<u64>) -> Vec<u8> {
    let mut sound = Vec::with_capacity(data.len());
    each_record(data, hash, |record, bytes| {
        if record.kind != RecordKind::Message || Some(record.seq) > after {
            sound.extend_from_slice(bytes);
        }
    });
    sound
}
