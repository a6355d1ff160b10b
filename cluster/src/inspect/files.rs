//! Checks the files that are not validated when a stream or a log is opened.
//!
//! Invariant: each file is checked here, is checked when its asset is opened and audited, or is
//! listed as unchecked. A new kind of file is therefore listed as unchecked until a check is
//! written for it.

use super::{Findings, Inspector, StreamPlace};
use cluster_raft::storage::{LOGS_DIR, check_file};
use jetstream_consumer::store::{change_log, codec};
use jetstream_disk::{Disk, SCRATCH_DIR, SideFile, WITNESS, if_exists, staging_path};
use jetstream_remote::{STATE_DIR, Stub};
use jetstream_store::file::audit::Verdict;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

/// The paths of the files that were not checked, by the pattern of their names and the reason.
pub type UncheckedFiles = BTreeMap<(String, &'static str), Vec<PathBuf>>;

const UNKNOWN: Verdict = Verdict::Unchecked("no check for this kind of file");

/// What a directory belongs to.
#[derive(Clone, Copy)]
enum Owner<'a> {
    Stream(&'a str),
    Log(&'a str),
    Nobody,
}

impl Inspector {
    /// Checks the files of `streams` and `logs`, and also all other files if `is_whole` is set.
    /// Reports corrupt files, and returns the files that cannot be checked.
    pub fn audit_files(
        &self,
        streams: &[&StreamPlace],
        logs: &[&str],
        is_whole: bool,
        findings: &mut Findings,
    ) -> UncheckedFiles {
        let root = &self.stored.store_dir;
        let mut owners = BTreeMap::new();
        for place in streams {
            // Errors are ignored here, because they were reported when the stream was opened.
            let usual = || Some(self.files(place).ok()?.dir().to_owned());
            let dir = place.set_aside.clone().or_else(usual);
            owners.extend(dir.map(|dir| (dir, Owner::Stream(&place.name))));
        }
        for group in logs {
            owners.extend(self.layout.logs.get(*group).map(|dir| (dir.clone(), Owner::Log(group))));
        }
        if is_whole {
            owners.insert(root.clone(), Owner::Nobody);
        }

        let mut unchecked = UncheckedFiles::new();
        for (dir, owner) in &owners {
            for path in files_below(&*self.disk, dir, |dir| owners.contains_key(dir), findings) {
                let shown = path.strip_prefix(root).unwrap_or(&path);
                let verdict = check(&*self.disk, *owner, dir, &path);
                let reason = match findings.ok(shown.display(), verdict) {
                    None | Some(Verdict::Intact) => continue,
                    Some(Verdict::Corrupt) => {
                        findings.damage(shown.display(), "the file fails its checksum");
                        continue;
                    }
                    Some(Verdict::Doubtful(text)) => {
                        findings.note(shown.display(), text);
                        continue;
                    }
                    Some(Verdict::Unchecked(reason)) => reason,
                };
                unchecked.entry((pattern(&path), reason)).or_default().push(shown.to_owned());
            }
        }
        unchecked
    }
}

/// Returns the files below `dir`, without the subdirectories that `is_left_out` selects. Does not
/// follow symbolic links.
fn files_below(
    disk: &dyn Disk,
    dir: &Path,
    is_left_out: impl Fn(&Path) -> bool,
    findings: &mut Findings,
) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        // Skip the file system's `lost+found` directory, which only root may list.
        if dir.ends_with("lost+found") {
            continue;
        }
        for entry in findings.ok(dir.display(), disk.list_if_exists(&dir)).into_iter().flatten() {
            let path = dir.join(entry.name);
            if !is_left_out(&path) {
                if entry.is_dir { dirs.push(path) } else { files.push(path) }
            }
        }
    }
    files
}

/// Checks the file at `path`, which is below the directory `dir` of its owner.
fn check(disk: &dyn Disk, owner: Owner<'_>, dir: &Path, path: &Path) -> io::Result<Verdict> {
    let below = path.strip_prefix(dir).unwrap_or(path);
    let parts: Vec<&str> = below.iter().filter_map(|part| part.to_str()).collect();
    let is_remote_state = below.starts_with(STATE_DIR);
    let is_block = |file: &str| {
        let number = file.strip_suffix(".blk").or_else(|| file.strip_suffix(".key"));
        number.is_some_and(|number| number.parse::<u32>().is_ok())
    };

    Ok(match (owner, &parts[..]) {
        // An in-memory group keeps only these files on disk.
        (Owner::Nobody, [.., LOGS_DIR, group, _] | [.., LOGS_DIR, group, "snapshots", _]) => {
            let own =
                path.ancestors().find(|it| it.parent().is_some_and(|it| it.ends_with(LOGS_DIR)));
            return check(disk, Owner::Log(group), own.unwrap_or(dir), path);
        }
        (Owner::Nobody, _) if below == Path::new(WITNESS) => {
            Verdict::Unchecked("only its presence matters")
        }
        (Owner::Nobody, _) if below == Path::new(jetstream_disk::LOCK_FILE) => {
            Verdict::Unchecked("it has no content")
        }
        (Owner::Nobody, [_, _, "deleted", file]) if is_remote_state && !file.ends_with(".tmp") => {
            Verdict::of(SideFile::Remote.decode(&disk.read(path)?).is_ok())
        }
        (Owner::Nobody, [_, _, "owners.json"]) if is_remote_state => Verdict::NO_CHECKSUM,
        (Owner::Nobody, [_, _, "adopt"]) if is_remote_state => {
            Verdict::Unchecked("only its presence matters")
        }
        (Owner::Nobody, [SCRATCH_DIR, "remote", _]) => {
            Verdict::Unchecked("a download from remote storage, which startup removes")
        }
        (Owner::Nobody, _) => UNKNOWN,

        // These files are checked when the asset is opened and audited.
        (
            Owner::Stream(_),
            ["meta.inf" | "meta.sum"] | ["obs", _, "meta.inf" | "meta.sum" | "meta.key"],
        )
        | (_, ["meta.key"]) => Verdict::Intact,
        (_, ["msgs", file]) if is_block(file) => {
            // A key file without its block is normal, because the key of the next block is written
            // in advance.
            let is_used = disk.try_exists(&path.with_extension("blk"))?;
            if is_used { Verdict::Intact } else { Verdict::Unchecked("no block uses the key") }
        }
        (Owner::Stream(_), ["obs", _, "o.dat"]) => {
            // Decrypting the file authenticates it.
            let is_sealed = disk.try_exists(&path.with_file_name("meta.key"))?;
            if is_sealed { Verdict::Intact } else { codec::check_file(&disk.read(path)?) }
        }
        (Owner::Stream(_), ["obs", _, file]) if change_log::FILES.contains(file) => {
            change_log::check(&disk.read(path)?)
        }

        (Owner::Stream(name) | Owner::Log(name), ["msgs", "index.db"]) => {
            Verdict::of_summed(&disk.read(path)?, name)
        }
        (_, ["msgs", file]) if file.ends_with(".summary.fss") => {
            // The summary of a remote block is checked when the stream is audited.
            let block = path.with_file_name(file.replace(".summary.fss", ".blk"));
            match if_exists(Stub::read(disk, &block))?.flatten() {
                Some(_) => Verdict::Intact,
                None => Verdict::Unchecked("the server checks a summary when it reads the summary"),
            }
        }
        (Owner::Stream(_), [jetstream_store::file::LENGTHS_FILE]) => {
            Verdict::Unchecked("the server checks each entry when it reads the file")
        }
        (Owner::Stream(_), [file] | ["obs", _, file]) => check_side_file(disk, path, file)?,
        (Owner::Log(group), ["snapshots", file]) if !file.ends_with(".tmp") => {
            Verdict::of_summed(&disk.read(path)?, group)
        }
        (Owner::Log(group), ["meta.inf" | "meta.sum"]) => check_log_meta(disk, dir, group)?,
        (Owner::Log(group), [file]) => check_file(disk, dir, group, file)?.unwrap_or(UNKNOWN),
        _ => UNKNOWN,
    })
}

fn check_side_file(disk: &dyn Disk, path: &Path, name: &str) -> io::Result<Verdict> {
    let Some(kind) = SideFile::named(name) else {
        return Ok(UNKNOWN);
    };
    let file = disk.read(path)?;
    Ok(match kind.decode(&file) {
        // Version 0.2 wrote the content without a checksum.
        Ok(content) if content == file => Verdict::NO_CHECKSUM,
        decoded => Verdict::of(decoded.is_ok()),
    })
}

fn check_log_meta(disk: &dyn Disk, dir: &Path, group: &str) -> io::Result<Verdict> {
    let (meta, sum) = (dir.join("meta.inf"), dir.join("meta.sum"));
    let is_changing =
        disk.try_exists(&staging_path(&meta))? || disk.try_exists(&staging_path(&sum))?;
    Ok(match disk.read_if_exists(&meta)?.zip(disk.read_if_exists(&sum)?) {
        Some((meta, sum)) if !is_changing => Verdict::of_meta(&meta, &sum, group),
        _ => Verdict::Unchecked("its writing was cut short"),
    })
}

/// The name of a file, with `N` for each number.
fn pattern(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let parts = name.split('.').map(|part| if part.parse::<u64>().is_ok() { "N" } else { part });
    parts.collect::<Vec<_>>().join(".")
}
