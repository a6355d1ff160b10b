//! `/healthz`.

use super::jetstream::running;
use super::response::Status;
use crate::jetstream::{Handle, stored_accounts};
use crate::server::ServerServices;
use cluster::shard::{HealthCheck, ServerShard};
use jetstream::shard::{HealthProblem, StoredStreams};
use jetstream_disk::RealDisk;
use nats_core::server::ServerCore;
use serde::Serialize;
use std::sync::Arc;
use std::time::Instant;

/// The error when the engine is too busy for a check.
const NO_RESPONSE: &str = "JetStream does not answer";

/// The options of a `/healthz` request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthzOptions {
    /// Check only that JetStream is enabled.
    pub js_enabled_only: bool,
    /// Check only the server's own health.
    pub js_server_only: bool,
    /// Check only the server and the meta layer of the JetStream cluster.
    pub js_meta_only: bool,
    /// Check this account only.
    pub account: String,
    /// Check this stream only.
    pub stream: String,
    /// Check this consumer only.
    pub consumer: String,
    /// List all errors instead of only the first.
    pub details: bool,
}

/// The component that an error concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum ErrorType {
    /// A listener, or a thread that serves connections.
    Connection,
    /// The request.
    BadRequest,
    /// JetStream as a whole.
    #[serde(rename = "JETSTREAM")]
    JetStream,
    /// An account.
    Account,
    /// A stream.
    Stream,
    /// A consumer.
    Consumer,
}

/// An error that the health check has found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HealthError {
    /// The component that the error concerns.
    #[serde(rename = "type")]
    pub kind: ErrorType,
    /// The affected account, if any.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub account: String,
    /// The affected stream, if any.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stream: String,
    /// The affected consumer, if any.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub consumer: String,
    /// The error message.
    pub error: String,
}

impl HealthError {
    fn new(kind: ErrorType, error: String) -> HealthError {
        let none = String::new;
        HealthError { kind, account: none(), stream: none(), consumer: none(), error }
    }
}

impl From<HealthProblem> for HealthError {
    fn from(unhealthy: HealthProblem) -> HealthError {
        let kind = match (unhealthy.stream.is_empty(), unhealthy.consumer.is_empty()) {
            (true, _) => ErrorType::Account,
            (false, true) => ErrorType::Stream,
            (false, false) => ErrorType::Consumer,
        };
        let HealthProblem { account, stream, consumer, error, .. } = unhealthy;
        HealthError { kind, account, stream, consumer, error }
    }
}

/// The document at `/healthz`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Healthz {
    /// `ok`, `error` or `unavailable`.
    pub status: &'static str,
    /// The status code, for responses that are not sent over HTTP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status_code: Option<u16>,
    /// The first error.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
    /// All errors, if details were asked for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<HealthError>,
}

impl Healthz {
    /// Adds the status code to the document.
    #[must_use]
    pub(crate) fn with_code(self, status: Status) -> Healthz {
        Healthz { status_code: Some(status.code()), ..self }
    }
}

/// Checks the server's health.
pub fn healthz(server: &ServerServices, options: &HealthzOptions) -> (Status, Healthz) {
    let ok = Healthz { status: "ok", status_code: None, error: String::new(), errors: Vec::new() };
    let Err(HealthFailure { code, status, errors }) = check(server, options) else {
        return (Status::Ok, ok);
    };
    if options.details {
        return (code, Healthz { status: "error", errors, ..ok });
    }
    let error = errors.into_iter().next().map(|first| first.error).unwrap_or_default();
    (code, Healthz { status, error, ..ok })
}

struct HealthFailure {
    code: Status,
    status: &'static str,
    /// The errors that were found; never empty.
    errors: Vec<HealthError>,
}

/// Returns an error for each account that has stored data but is not configured. Skipped in
/// operator mode, where accounts are loaded on demand.
fn unknown_accounts(server: &ServerCore, handle: &Handle) -> Vec<HealthError> {
    if server.authenticator().operators().is_some() {
        return Vec::new();
    }
    let mut names = match stored_accounts(handle) {
        Ok(names) => names,
        Err(error) => return vec![HealthError::new(ErrorType::JetStream, error)],
    };
    // An account name with slashes is stored as nested directories, so the directory with the first
    // part of such a name is not an unknown account.
    let is_parent =
        |dir: &str| server.accounts().iter().any(|it| it.name.split('/').next() == Some(dir));
    names.retain(|name| server.account(name).is_none() && !is_parent(name));
    let error = |account: String| {
        let error = format!("JetStream account '{account}' could not be resolved");
        HealthError { account, ..HealthError::new(ErrorType::Account, error) }
    };
    names.into_iter().map(error).collect()
}

/// Returns the name of a stuck thread. The liveness probe ignores the thread `system`, which may
/// wait for a long reload, and the thread `mqtt`, which other clients do not need.
fn stuck_thread(server: &ServerServices, options: &HealthzOptions, now: Instant) -> Option<String> {
    if let Some(index) = server.connections().reactors.stuck(now) {
        return Some(format!("reactor-{index}"));
    }
    if options.js_enabled_only {
        return None;
    }
    if server.connections().mqtt().is_some_and(|mqtt| mqtt.is_stuck(now)) {
        return Some("mqtt".to_owned());
    }
    server.system().is_some_and(|system| system.is_stuck(now)).then(|| "system".to_owned())
}

fn check(server: &ServerServices, options: &HealthzOptions) -> Result<(), HealthFailure> {
    let bad_request = |error: &str| HealthFailure {
        code: Status::BadRequest,
        status: "error",
        errors: vec![HealthError::new(ErrorType::BadRequest, error.to_owned())],
    };
    if options.account.is_empty() && !options.stream.is_empty() {
        return Err(bad_request("\"account\" must not be empty when checking stream health"));
    }
    if options.stream.is_empty() && !options.consumer.is_empty() {
        return Err(bad_request("\"stream\" must not be empty when checking consumer health"));
    }

    if !server.core().is_ready() {
        return Err(HealthFailure {
            code: Status::InternalServerError,
            status: "error",
            errors: vec![HealthError::new(
                ErrorType::Connection,
                "failed to be ready for connections after 1ms: server".to_owned(),
            )],
        });
    }

    let unavailable =
        |errors| HealthFailure { code: Status::ServiceUnavailable, status: "unavailable", errors };
    if let Some(name) = stuck_thread(server, options, Instant::now()) {
        let error = format!("thread '{name}' is stuck");
        return Err(unavailable(vec![HealthError::new(ErrorType::Connection, error)]));
    }
    if options.js_server_only || !server.core().options().jetstream.enabled {
        return Ok(());
    }

    let jetstream_error =
        |error: &str| vec![HealthError::new(ErrorType::JetStream, error.to_owned())];
    let Some(handle) = running(server) else {
        return Err(unavailable(jetstream_error("JetStream not enabled (10076)")));
    };
    if handle.has_lost_store() {
        return Err(unavailable(jetstream_error("JetStream has lost its store directory")));
    }
    if options.js_enabled_only {
        // Report a disk error here only for `js_enabled_only`. The full checks report it later,
        // with the name of the affected stream or consumer.
        if handle.needs_restart() {
            return Err(unavailable(jetstream_error(
                "JetStream needs a restart after a disk error",
            )));
        }
        if let Some(shard) = handle.stuck_shard(Instant::now()) {
            let error = format!("thread 'jetstream-{shard}' is stuck");
            return Err(unavailable(jetstream_error(&error)));
        }
        return Ok(());
    }

    // Check this before querying the shards, because they may hang on the disk too.
    if handle.has_stalled_disk() {
        return Err(unavailable(jetstream_error("JetStream cannot write: its disk has stalled")));
    }

    let is_clustered = handle.settings().clustered.is_some();
    if is_clustered {
        let problem = handle.ask(|member, now, _| member.meta_problem(now));
        if let Some(problem) = problem.unwrap_or_else(|| Some(NO_RESPONSE.to_owned())) {
            return Err(unavailable(jetstream_error(&problem)));
        }
    }
    if options.js_meta_only {
        return Ok(());
    }

    // A healthy meta group does not prove that all routes are up, because it needs only the system
    // account's route to its leader.
    if let Some(cluster) = server.connections().cluster()
        && cluster.with(server.connections(), |routes, now| routes.is_joining(now))
    {
        return Err(unavailable(jetstream_error(
            "JetStream waits for the routes to other servers",
        )));
    }
    if server.core().account(&options.account).is_some_and(|account| account.is_expired()) {
        let account = options.account.clone();
        let error = format!("JetStream account '{account}' is expired");
        let error = HealthError { account, ..HealthError::new(ErrorType::Account, error) };
        return Err(unavailable(vec![error]));
    }

    let account = options.account.clone();
    let stream = options.stream.clone();
    let consumer = options.consumer.clone();
    // In a cluster, the assignments determine which assets should exist, not the directories.
    let mut errors = if account.is_empty() && !is_clustered {
        unknown_accounts(server.core(), &handle)
    } else {
        Vec::new()
    };
    let stored = Arc::new(if stream.is_empty() && !is_clustered {
        StoredStreams::list(&RealDisk, &handle.settings().store_dir, &account)
    } else {
        StoredStreams::default()
    });

    // A call checks only a part of a shard's assets, so each shard is called until it is done.
    let part = move |member: &ServerShard, mut check: HealthCheck, now| {
        member.check_assets([&account, &stream, &consumer], &stored, &mut check, now);
        check
    };
    let first = part.clone();
    let checks = handle.call_all(move |member, now, _| first(member, HealthCheck::default(), now));
    let no_response = || unavailable(jetstream_error(NO_RESPONSE));
    let mut unhealthy = Vec::new();
    for (shard, mut check) in checks.ok_or_else(no_response)?.into_iter().enumerate() {
        while !check.is_done {
            let next = part.clone();
            check = handle
                .call_shard(shard, move |member, now, _| next(member, check, now))
                .ok_or_else(no_response)?;
        }
        unhealthy.append(&mut check.problems);
    }

    if handle.shard_count() > 1 {
        unhealthy.sort_by(|a, b| (&a.account, &a.stream).cmp(&(&b.account, &b.stream)));
        // Remove duplicates, because every shard reports the same missing account.
        unhealthy.dedup();
    }
    // An account that has expired must not keep the whole server from being ready.
    unhealthy.retain(|unhealthy| {
        !server.core().account(&unhealthy.account).is_some_and(|account| account.is_expired())
    });

    let missing = errors.is_empty() && unhealthy.first().is_some_and(|first| first.missing);
    errors.extend(unhealthy.into_iter().map(HealthError::from));
    if errors.is_empty() {
        let Some(system_account) = handle.settings().clustered.as_deref() else { return Ok(()) };
        let routes = server.core().links.routes(system_account);
        let problems = handle.call_all(move |member, _, _| member.interest_problem(&routes));
        let problem = problems.ok_or_else(no_response)?.into_iter().flatten().next();
        return problem.map_or(Ok(()), |problem| Err(unavailable(jetstream_error(&problem))));
    }
    let failure = unavailable(errors);
    Err(if missing { HealthFailure { code: Status::NotFound, ..failure } } else { failure })
}

#[cfg(test)]
mod tests {
    use super::*;
    use nats_base::config::options::Options;
    use nats_base::logging::Logger;
    use nats_connections::server::ServerConnections;
    use std::time::Duration;

    #[test]
    fn a_reactor_is_reported_as_stuck_during_a_long_pass_but_not_while_it_waits_for_events() {
        let options = Arc::new(Options { no_system_account: true, ..Options::with_defaults() });
        let core = ServerCore::new(options, Arc::new(Logger::new())).expect("a server");
        let server = ServerServices::new(ServerConnections::new(core).unwrap());
        let start = Instant::now();
        let stuck_after = |seconds| {
            stuck_thread(&server, &HealthzOptions::default(), start + Duration::from_secs(seconds))
        };

        server.connections().reactors.begin_pass(0, start);
        assert_eq!(stuck_after(9), None);
        assert_eq!(stuck_after(11).as_deref(), Some("reactor-0"));
        server.connections().reactors.record_pass(0, 1);
        assert_eq!(stuck_after(3_600), None);
    }
}
