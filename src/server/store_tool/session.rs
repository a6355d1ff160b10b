//! The directory that a command reads, and its progress bar.

use super::Error;
use super::arguments::StoreArguments;
use crate::server::tpm;
use cluster::inspect::{Entries, Findings, InspectedStream, Inspector, Progress, StreamPlace};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use jetstream_disk::STORE_DIR_NAME;
use jetstream_store::error::{RemoteError, StoreError};
use jetstream_util::text::printable;
use nats_base::config::Secret;
use nats_base::config::environment::ProcessEnvironment;
use nats_base::config::options::Options;
use nats_base::files;
use nats_base::jwt::VerifiedClaims;
use nats_services::jetstream::inspection::{check_unused, inspect, store_dir};
use nats_services::jetstream::remote;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

const BAR: &str = "{spinner} {prefix} {msg} {wide_bar} {percent}% {elapsed}";
const NO_REMOTE_STORAGE: &str = "that needs its blocks in remote storage, which `dump` and `export` \
                                 read if -c names a configuration with `remote_storage`";

/// How much of a stream is read when it is opened.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Depth {
    /// Only the data that is read at startup.
    Recover,
    /// Every block.
    Verify,
}

/// An open store directory.
///
/// Invariant: at most one of its streams is open at a time.
pub(super) struct OpenDirectory<'a> {
    source: &'a StoreArguments,
    dir: PathBuf,
    inspector: Inspector,
    /// Drawn on standard error, if that is a terminal.
    bar: ProgressBar,
}

impl<'a> OpenDirectory<'a> {
    /// Only a command that `reads_messages` uses the configuration's remote storage.
    pub(super) fn open(
        source: &'a StoreArguments,
        reads_messages: bool,
        findings: &mut Findings,
    ) -> Result<OpenDirectory<'a>, Error> {
        let options = options(source)?;
        let dir = match &source.dir {
            Some(dir) if is_store_dir(dir) => dir.join(STORE_DIR_NAME),
            Some(dir) => dir.clone(),
            None => store_dir(&options),
        };
        let dir = dir.canonicalize().map_err(|error| refused(&dir, error))?;
        dir.read_dir().map_err(|error| refused(&dir, error))?;
        check_unused(&dir).map_err(|error| Error::Refused(error.to_string()))?;

        let entries = if source.committed { Entries::Committed } else { Entries::All };
        let inspector = inspect(&dir, &options, entries, findings);
        let mut inspector = inspector.map_err(|error| refused(&dir, error))?;
        if reads_messages && let Some(storage) = &options.jetstream.remote_storage {
            // A failed read reports its cause itself.
            let opened = remote::open(storage, &dir, |_| {});
            inspector.read_remote_from(opened.map_err(|error| Error::Refused(error.to_string()))?);
        }
        let is_empty = inspector.streams().next().is_none() && inspector.logs().next().is_none();
        if is_empty && !dir.ends_with(STORE_DIR_NAME) {
            return Err(refused(&dir, "it is no store directory"));
        }
        if inspector.lacks_key() {
            return Err(refused(&dir, "it is encrypted; give its key with -c or --key-file"));
        }
        let is_selected = |it: &StreamPlace| source.selects(&it.account, &it.name);
        inspector.report_absent(&options.server_name, is_selected, findings);

        let style = ProgressStyle::with_template(BAR).expect("the template is valid");
        let bar = ProgressBar::new(1).with_style(style).with_finish(ProgressFinish::AndClear);
        bar.enable_steady_tick(Duration::from_millis(200));
        Ok(OpenDirectory { source, dir, inspector, bar })
    }

    pub(super) fn source(&self) -> &StoreArguments {
        self.source
    }

    /// The canonical path of the directory of the accounts.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn inspector(&self) -> &Inspector {
        &self.inspector
    }

    pub(super) fn bar(&self) -> &ProgressBar {
        &self.bar
    }

    /// The streams that the command line selects.
    pub(super) fn selected(&self) -> Vec<&StreamPlace> {
        let is_selected =
            |it: &&StreamPlace| self.source.selects(&it.account, it.orphan().unwrap_or(&it.name));
        self.inspector.streams().filter(is_selected).collect()
    }

    /// Opens and visits each selected stream. An unreadable stream is recorded as a finding.
    pub(super) fn each_stream(
        &self,
        depth: Depth,
        findings: &mut Findings,
        mut visit: impl FnMut(&mut InspectedStream<'_>, &mut Findings) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let selected = self.selected();
        if selected.is_empty() && !self.source.selects_all() {
            return Err(refused(&self.dir, "it has no such stream; `list` shows what it has"));
        }

        let progress: Progress<'_> = &|done, total| {
            self.bar.set_length(total);
            self.bar.set_position(done);
        };
        let verify = (depth == Depth::Verify).then_some(progress);
        for (number, place) in (1..).zip(&selected) {
            self.bar.set_prefix(printable(format!("{number}/{} {place}", selected.len())));
            self.bar.set_message("reading");
            progress(0, 1);

            let opened = InspectedStream::open(&self.inspector, place, verify, findings);
            if let Err(error) = &opened
                && let Some(StoreError::Remote(error)) = error.downcast_ref()
            {
                return Err(Error::Refused(format!(
                    "{place} cannot be opened: {}",
                    self.cause(error)
                )));
            }
            let Some(mut stream) = findings.ok(place, opened).flatten() else { continue };
            match visit(&mut stream, findings) {
                Err(Error::Unreadable(error)) => findings.damage(place, error),
                Err(Error::Remote(error)) => {
                    return Err(Error::Refused(format!(
                        "{place} cannot be read: {}",
                        self.cause(&error)
                    )));
                }
                visited => visited?,
            }
            stream.close(findings);
        }
        Ok(())
    }

    /// Explains why a remote block cannot be read.
    fn cause(&self, error: &RemoteError) -> String {
        if self.inspector.reads_remote() { error.to_string() } else { NO_REMOTE_STORAGE.to_owned() }
    }

    /// Fails if a server has started on the directory in the meantime. The tool does not prevent
    /// that.
    pub(super) fn close(self, findings: &mut Findings) -> Result<(), Error> {
        self.bar.finish_and_clear();
        self.inspector.finish(findings);
        check_unused(&self.dir).map_err(|it| Error::Refused(format!("the result is void: {it}")))
    }
}

pub(super) fn refused(path: &Path, why: impl Display) -> Error {
    Error::Refused(format!("{}: {why}", path.display()))
}

/// Returns whether the account directories are one level below `dir`. An account may also be named
/// `jetstream`.
fn is_store_dir(dir: &Path) -> bool {
    let inner = dir.join(STORE_DIR_NAME);
    inner.is_dir() && !(dir.ends_with(STORE_DIR_NAME) && inner.join("streams").is_dir())
}

fn options(source: &StoreArguments) -> Result<Options, Error> {
    let mut options = Options::default();
    if let Some(file) = &source.config {
        let loaded = options.load_file(&ProcessEnvironment, &VerifiedClaims, file);
        loaded.map_err(|error| Error::Refused(error.to_string()))?;
    }
    if let Some(file) = &source.key_file {
        let bytes = files::read_bytes(file, files::MAX_BYTES).map_err(|it| refused(file, it))?;
        let key = |text: &str| Secret::new(text.trim_end_matches(['\r', '\n']));
        // A server may have received the file's bytes, through a variable, or its text.
        let (raw, text) = (key(&String::from_utf8_lossy(&bytes)), key(&files::decode(&bytes)));
        if text != raw {
            options.jetstream.previous_key = text;
        }
        options.jetstream.key = raw;
        return Ok(options);
    }
    let unsealed = tpm::unseal_key(&options).map_err(|error| Error::Refused(error.to_string()))?;
    Ok(unsealed.into_owned())
}
