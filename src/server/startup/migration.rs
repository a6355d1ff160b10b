//! `--migrate` reports what an operator should know before this server replaces a Go server, and
//! before a rollback (docs/replacing.md). The command reads the configuration and the store
//! directory, and changes neither. `--recover` prepares the directory for a Go server after a power
//! loss.

mod accounts;
mod links;
mod streams;

use super::{check, has_plaintext_password};
use crate::server::tpm;
use accounts::Flow;
use jetstream::shard::DirectoryError;
use jetstream_api::level;
use jetstream_api::metadata::Metadata;
use jetstream_api::spelling::{CONSUMER_KEYS, STREAM_KEYS};
use nats_base::config::cli::{Exit, Startup};
use nats_base::config::options::Options;
use nats_base::config::options::tls::TlsOptions;
use nats_base::config::report::KeyPositions;
use nats_base::files;
use nats_base::logging::Logger;
use nats_base::ocsp::Ocsp;
use nats_base::ocsp::certificate::Certificate;
use nats_base::ocsp::staple::Policy;
use nats_base::process::limits;
use nats_base::tls::server::expiry;
use nats_base::tls::{ServerTls, certificates};
use nats_connections::links::tls::NO_STAPLE_WHEN_DIALING;
use nats_services::jetstream::default_store::DefaultStore;
use nats_services::jetstream::recovery::recover_store;
use nats_services::jetstream::settings;
use nats_services::jetstream::survey::Survey;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Display, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

const DAY: Duration = Duration::from_secs(86_400);
/// A certificate that expires within this many days is reported.
const EXPIRY_DAYS: u64 = 30;
/// A hard limit of open files below this is reported, regardless of `max_connections`.
const FEW_FILES: u64 = 4096;
/// Free disk space is reported if it is below this size, or below a tenth of the stored data.
const LITTLE_DISK_BYTES: u64 = 1 << 30;
/// A Go server of 2.15 allows a stream this many consumers, unless a limit is configured.
const GO_MAX_CONSUMERS: usize = 1000;
/// The maximum number of affected users, accounts or assets named in a line about a breaking
/// difference.
const MAX_NAMED: usize = 20;
/// Directories that the operating system may clear.
const TEMPORARY: [&str; 4] = ["/tmp", "/var/tmp", "/dev/shm", "/run"];
const STORE_KEYS: &str = "jetstream.store_dir|store_dir|storedir|jetstream";

/// The kinds of notes, in the order in which they are printed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NoteKind {
    /// This server would not serve part of the existing deployment.
    Problem,
    /// A difference can break this deployment, depending on what its clients and peers do.
    MayBreak,
    /// This server behaves differently.
    Differs,
    /// The setting is risky with either server.
    Unwise,
    /// A Go server would refuse or ignore a setting or stored data after a rollback.
    WayBack,
}

impl NoteKind {
    fn label(self) -> &'static str {
        match self {
            NoteKind::Problem => "problem",
            NoteKind::MayBreak => "may break",
            NoteKind::Differs => "differs",
            NoteKind::Unwise => "unwise",
            NoteKind::WayBack => "way back",
        }
    }
}

/// The lines to print.
struct Notes {
    places: KeyPositions,
    lines: Vec<(NoteKind, String)>,
    /// The names affected by each breaking difference. Each difference is printed as one line.
    affected: BTreeMap<&'static str, BTreeSet<String>>,
}

impl Notes {
    /// Adds a line, with the location of the first of `keys` that appears in the configuration.
    fn add(&mut self, kind: NoteKind, keys: &str, text: &str) {
        let place = self.places.find(keys).map(|place| format!(" ({place})")).unwrap_or_default();
        self.lines.push((kind, format!("{text}{place}")));
    }

    /// Records that a breaking difference of docs/compatibility.md can affect `who`.
    fn may_break(&mut self, who: &str, difference: &'static str) {
        self.affected.entry(difference).or_default().insert(who.to_owned());
    }

    fn not_checked(&mut self, what: &str, error: impl Display) {
        self.add(NoteKind::MayBreak, "", &format!("{what} cannot be checked: {error}"));
    }

    /// Returns all lines, in the order of their kinds.
    fn into_lines(mut self) -> Vec<(NoteKind, String)> {
        for (difference, affected) in self.affected {
            let unnamed = affected.len().saturating_sub(MAX_NAMED);
            let mut names: Vec<String> = affected.into_iter().take(MAX_NAMED).collect();
            if unnamed > 0 {
                names.push(format!("and {unnamed} more"));
            }
            self.lines.push((NoteKind::MayBreak, format!("{difference} ({})", names.join(", "))));
        }
        self.lines.sort_by_key(|(kind, _)| *kind);
        self.lines
    }
}

/// Makes the checks of `-t`, and prints a line for each note. The status is 1 if `-t` fails or a
/// note is a problem.
pub fn check_migration(mut startup: Startup) -> Exit {
    let mut options = startup.options.clone();
    let mut notes = Notes {
        places: startup.report.places.clone(),
        lines: Vec::new(),
        affected: BTreeMap::new(),
    };
    let reinterpreted = std::mem::take(&mut startup.report.reinterpreted);
    for (lead, settings) in
        [("a Go server does not accept ", &startup.report.extensions), ("", &reinterpreted)]
    {
        for setting in settings {
            let place = setting.position().map(|place| format!(" ({place})")).unwrap_or_default();
            notes.add(NoteKind::WayBack, "", &format!("{lead}{}{place}", setting.text()));
        }
    }

    let mut exit = check(startup);
    options.apply_defaults();
    check_configuration(&options, &mut notes);
    for (keys, tls) in tls_blocks(&options) {
        check_tls_block(keys, tls, &options, &mut notes);
    }
    links::check(&options, &mut notes);
    let flows = accounts::check(&options, &mut notes);
    if options.jetstream.enabled {
        let survey = survey_store(&options, &mut notes);
        check_jetstream(&options, &mut notes);
        check_store(&survey, &options, &mut notes);
        check_assets(&survey, &options, &flows, &mut notes);
        let dir = survey.dir.display();
        let streams = survey.streams.len();
        let consumers: usize = survey.streams.values().map(|stream| stream.consumers.len()).sum();
        exit.stdout = format!("store: {dir}, streams: {streams}, consumers: {consumers}\n");
    }

    let lines = notes.into_lines();
    for (kind, text) in &lines {
        // Writing to a string cannot fail.
        let _ = writeln!(exit.stdout, "{}: {text}", kind.label());
    }
    if lines.iter().any(|(kind, _)| *kind == NoteKind::Problem) {
        exit.code = 1;
    }
    exit
}

/// Recovers the store directory, and prints what was done. The exit status is 1 unless a Go server
/// can safely take the directory over.
pub fn recover(startup: Startup) -> Exit {
    let mut options = startup.options;
    let mut lines = Vec::new();
    options.apply_defaults();
    let options = match tpm::unseal_key(&options) {
        Ok(options) => options,
        Err(error) => return Exit::failure(&error.to_string()),
    };
    let exit = match recover_store(&options, &mut lines) {
        Ok(()) => Exit::default(),
        Err(error) => Exit::failure(&error.to_string()),
    };
    Exit { stdout: lines.into_iter().map(|line| line + "\n").collect(), ..exit }
}

/// Reads the store directory, with the key of the TPM if one is configured.
fn survey_store(options: &Options, notes: &mut Notes) -> Survey {
    if options.jetstream.tpm.is_enabled() {
        let text = "a Go server on Linux cannot use a TPM, and needs the key as `encryption_key`";
        notes.add(NoteKind::WayBack, "jetstream.tpm", text);
    }
    match tpm::unseal_key(options) {
        Ok(unsealed) => Survey::of(&unsealed),
        Err(error) => {
            notes.add(NoteKind::Problem, "jetstream.tpm", &error.to_string());
            Survey::of(options)
        }
    }
}

fn check_configuration(options: &Options, notes: &mut Notes) {
    if has_plaintext_password(options) {
        let text = "passwords stand in the configuration as plain text; use bcrypt hashes or nkeys";
        notes.add(NoteKind::Unwise, "*.password|*.pass", text);
    }
    // Raise the limit of open files as startup does, and check the limit that results.
    if let Ok(files) = limits::raise_open_files() {
        let configured = notes.places.find("max_connections|max_conn").is_some();
        let wanted =
            Some(options.max_connections.allowed() as u64).filter(|&max| configured && max > 0);
        let needed = wanted.unwrap_or(0).max(FEW_FILES);
        if files.soft < needed {
            let text = format!(
                "this process may open {} files, and each connection takes one; allow at least {needed}",
                files.soft
            );
            notes.add(NoteKind::Unwise, "max_connections|max_conn", &text);
        }
    }
    for setting in &options.without_effect {
        notes.add(NoteKind::Differs, setting.key, &setting.to_string());
    }
}

fn tls_blocks(options: &Options) -> impl Iterator<Item = (&'static str, &TlsOptions)> {
    let ports = [
        ("tls", &options.tls),
        ("cluster.tls", &options.cluster.tls),
        ("gateway.tls", &options.gateway.tls),
        ("leafnodes.tls|leaf.tls", &options.leafnode.tls),
        ("websocket.tls|ws.tls", &options.websocket.tls),
        ("mqtt.tls", &options.mqtt.tls),
        ("http_gateway.tls", &options.http_gateway.tls),
        ("resolver_tls", &options.account_resolver_tls),
    ];
    let gateways = options.gateway.remotes.iter().map(|remote| ("gateway.gateways", &remote.tls));
    let hubs = options.leafnode.remotes.iter().map(|remote| ("leafnodes.remotes", &remote.tls));
    let all = ports.into_iter().chain(gateways).chain(hubs);
    all.filter_map(|(keys, tls)| Some((keys, tls.as_ref()?)))
}

fn check_tls_block(keys: &str, tls: &TlsOptions, options: &Options, notes: &mut Notes) {
    // Disable stapling, so that no OCSP responder is contacted.
    let alone = Options { ocsp: None, ..options.clone() };
    if let Ok(made) = ServerTls::new(tls, &alone, &Ocsp::new(Arc::new(Logger::new()))) {
        for warning in &made.warnings {
            notes.add(NoteKind::Differs, keys, warning);
        }
    }

    let pairs = tls.certificates.iter().flat_map(|pair| [&pair.cert_file, &pair.key_file]);
    for file in pairs.chain([&tls.ca_file]) {
        check_armour(keys, file, notes);
    }

    for pair in &tls.certificates {
        let chain = certificates::chain(&pair.chain);
        let leaf = chain.first().and_then(|leaf| Certificate::parse(leaf));
        let policy = Policy::of(options.ocsp.as_ref(), leaf.is_some_and(|leaf| leaf.must_staple));
        if matches!(policy, Policy::Staple | Policy::StapleOrStop)
            && matches!(keys, "cluster.tls" | "gateway.tls")
        {
            notes.add(NoteKind::Problem, keys, NO_STAPLE_WHEN_DIALING);
        }

        let Some(end) = chain.iter().filter_map(|link| expiry(link)).min() else { continue };
        let when = match end.duration_since(SystemTime::now()) {
            Err(_) => "has expired".to_owned(),
            Ok(left) => match left.as_secs() / DAY.as_secs() {
                days @ ..EXPIRY_DAYS => format!("expires in {days} days"),
                _ => continue,
            },
        };
        notes.add(NoteKind::Unwise, keys, &format!("the certificate {} {when}", pair.cert_file));
    }
}

/// Reports a PEM file in which a Go server would not find every block.
fn check_armour(keys: &str, file: &str, notes: &mut Notes) {
    // A file that cannot be read is reported elsewhere.
    let Ok(content) = files::read_bytes(file, files::MAX_BYTES) else { return };
    let blocks = files::decode(&content).matches("-----BEGIN ").count();
    let lines = content.split(|byte| *byte == b'\n');
    let begins =
        |line: &&[u8]| line.starts_with(b"-----BEGIN ") && !line.trim_ascii_end().contains(&b'\r');
    if lines.filter(begins).count() < blocks {
        let text = format!(
            "a Go server needs {file} in UTF-8 with line feeds, without byte order marks and \
                 indentation"
        );
        notes.add(NoteKind::WayBack, keys, &text);
    }
}

fn check_jetstream(options: &Options, notes: &mut Notes) {
    const SYNC_KEYS: &str = "jetstream.sync_interval|jetstream.sync|jetstream";
    let o = &options.jetstream;
    if !o.sync_interval.is_configured() {
        let text = "a publish is acknowledged after it is synced, so a client that sends one at a time waits \
                    for the disk; `sync_interval: \"2m\"` acknowledges before, as a Go server does";
        notes.add(NoteKind::Differs, SYNC_KEYS, text);
    } else if options.is_clustered() && settings::commit(o).interval().is_some() {
        let text = "replicated messages are acknowledged before they are synced, as by a Go server; a \
                    replica that is killed with unsynced ones votes in full only when it has caught up";
        notes.add(NoteKind::Differs, SYNC_KEYS, text);
    }

    if options.is_clustered() && !o.sync_interval.is_always() {
        let text = "Go servers confirm replicated messages before they sync them; restart them with \
                    `sync_interval: always` if a power loss must lose nothing while the cluster is mixed";
        notes.add(NoteKind::Unwise, SYNC_KEYS, text);
    }

    if options.is_clustered() && o.read_consistency.is_linearizable() {
        let text = "a get needs a quorum of its stream's replicas, which a stream with two replicas \
                    loses at every restart; with `read_consistency: eventual`, a lone replica \
                    answers, and gets can be stale as on a Go server";
        notes.add(NoteKind::Differs, "jetstream.read_consistency|jetstream", text);
    }

    if let Some(DefaultStore { temporary, lasting: Some(lasting) }) = DefaultStore::of(options) {
        let (temporary, dir) =
            (temporary.display(), lasting.parent().unwrap_or(&lasting).display());
        let text = format!(
            "`store_dir` is not set: streams are kept in {dir}, so deleting {temporary} no longer resets them"
        );
        notes.add(NoteKind::Differs, "jetstream", &text);
        let text = format!(
            "a Go server finds the streams through the link {temporary}, which a reboot may remove; \
             set `store_dir` to {dir}"
        );
        notes.add(NoteKind::WayBack, "jetstream", &text);
    } else if options.store_dir.is_empty() {
        let text = "`store_dir` is not set: under systemd this server stores streams in the unit's \
                    state directory, such as /var/lib/nats, where a Go server would not find them";
        notes.add(NoteKind::WayBack, "jetstream", text);
    }
    if options.feature_flags.get("js_tar_backups") != Some(&true) {
        let text = "a Go server before 2.15 restores only backups that were taken with \
                    `feature_flags { js_tar_backups: true }`";
        notes.add(NoteKind::WayBack, "", text);
    }
}

fn check_store(survey: &Survey, options: &Options, notes: &mut Notes) {
    // The files of a running server may change while they are read, and its journal changes
    // constantly.
    for finding in survey.findings.damages() {
        if survey.used_by.is_some() && finding.asset == cluster::inspect::JOURNAL {
            continue;
        }
        let advice = if survey.used_by.is_some() { " (in use: check again)" } else { "" };
        let text = format!("{} cannot be read: {}{advice}", finding.asset, finding.text);
        notes.add(NoteKind::Problem, "", &text);
    }

    let dir = survey.dir.display();
    let temporary = std::env::temp_dir();
    let mut temporary = TEMPORARY.iter().map(Path::new).chain([temporary.as_path()]);
    if temporary.any(|temporary| survey.dir.starts_with(temporary)) {
        let text = format!("the system may empty {dir}; move it, and set `store_dir`");
        notes.add(NoteKind::Unwise, STORE_KEYS, &text);
    }
    if let Some(process) = survey.used_by {
        let text = format!("process {process} uses {dir}; stop it before the other server starts");
        notes.add(NoteKind::Unwise, STORE_KEYS, &text);
    }

    if let Some(free) = survey.free_bytes {
        let limit = options.jetstream.store_limit().and_then(|limit| u64::try_from(limit).ok());
        let allowed = limit.unwrap_or(0).saturating_sub(survey.stored_bytes);
        let wanted = allowed.max(LITTLE_DISK_BYTES).max(survey.stored_bytes / 10);
        if free < wanted {
            let (free, wanted) = (free >> 20, wanted >> 20);
            let text =
                format!("the disk has {free} MiB free, and streams may need {wanted} MiB more");
            notes.add(
                NoteKind::Unwise,
                "jetstream.max_file_store|jetstream.max_file|jetstream",
                &text,
            );
        }
    }

    if survey.has_journal {
        let text = "a Go server does not read the journal; if the machine lost power or crashed while this \
                    server ran, or since it was killed, run `--recover` first";
        notes.add(NoteKind::WayBack, STORE_KEYS, text);
    }
}

fn check_assets(survey: &Survey, options: &Options, flows: &[Flow], notes: &mut Notes) {
    for (name, stream) in &survey.streams {
        if stream.config.as_ref().is_ok_and(|it| it.num_replicas > 1) && !options.is_clustered() {
            let text = format!("a single Go server does not open {name} with several replicas");
            notes.add(NoteKind::WayBack, "", &text);
        }
        if stream.consumers.len() > GO_MAX_CONSUMERS {
            let text = format!(
                "{name} has {} consumers; Go 2.15 adds none beyond {GO_MAX_CONSUMERS} unless \
                 `max_consumers` allows it",
                stream.consumers.len()
            );
            notes.add(NoteKind::WayBack, "", &text);
        }

        check_asset(name, stream.config.as_ref().map(|it| &it.metadata), STREAM_KEYS, notes);
        if let Ok(config) = &stream.config {
            streams::check_reads(name, config, options, notes);
            streams::check_remote(name, config, stream.remote_blocks, options, notes);
            for problem in jetstream_api::stream::config::unusable_transforms(config) {
                notes.add(NoteKind::Problem, "", &format!("in {name}, {problem}"));
            }
            if config.discard_new_per_subject {
                let text = format!(
                    "a Go server deletes the oldest messages of each subject of {name} that has more \
                     than `max_msgs_per_subject`; if you have lowered that limit, raise it first"
                );
                notes.add(NoteKind::WayBack, "", &text);
            }
            streams::check_stream(name, &stream.account, config, flows, notes);
        }

        for (consumer, count) in &stream.redeliveries {
            let text = format!(
                "a Go server and version 0.4 drop the requested redeliveries of {name} > {consumer} \
                 (unacknowledged: {count}); let its workers finish them first"
            );
            notes.add(NoteKind::WayBack, "", &text);
        }
        for (consumer, config) in &stream.consumers {
            let name = format!("{name} > {consumer}");
            check_asset(&name, config.as_ref().map(|it| &it.metadata), CONSUMER_KEYS, notes);
            let Ok(config) = config else { continue };
            streams::check_consumer(&name, &stream.account, config, flows, notes);
            if config.max_ack_pending_per_subject().is_some() && config.go_skips_held() {
                let text = format!(
                    "a Go server skips the held messages of {name}; raise its `max_deliver` to 2 first"
                );
                notes.add(NoteKind::WayBack, "", &text);
            }
        }
    }
}

fn check_asset(
    name: &str,
    metadata: Result<&Metadata, &DirectoryError>,
    extensions: &[&str],
    notes: &mut Notes,
) {
    let metadata = match metadata {
        Ok(metadata) => metadata,
        Err(reason) => {
            let text = format!("meta.inf of {name} cannot be read: {reason}");
            return notes.add(NoteKind::Problem, "", &text);
        }
    };
    if !level::supports(metadata) {
        let text = format!("{name} needs a newer server, and stays offline here");
        notes.add(NoteKind::Problem, "", &text);
    }
    for key in extensions.iter().filter(|key| metadata.get(key).is_some()) {
        notes.add(NoteKind::WayBack, "", &format!("a Go server ignores `{key}` of {name}"));
    }
}
