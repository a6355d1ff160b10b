//! `/jsz`.

use super::jetstream::{Config, Limits, Stats, config, limits, running, stats};
use crate::jetstream::Handle;
use crate::server::ServerServices;
use cluster::shard::MetaReport;
use jetstream::shard::{AccountDetail, DetailCursor, DetailOptions, StreamDetail};
use nats_base::format::{Time, is_default};
use nats_core::server::ServerCore;
use parser::compat::quote::quoted;
use serde::Serialize;
use std::time::SystemTime;

/// The options of a `/jsz` request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JszOptions {
    /// Answer only as the leader of the JetStream cluster.
    pub leader_only: bool,
    /// The account details to show.
    pub wanted: DetailOptions,
}

/// The reason why no document can be returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JszError {
    /// The request is only for the meta leader, and this server is not the leader.
    #[error("filtered response: not leader")]
    NotLeader,
    /// A shard has not answered in time, so its streams would be missing.
    #[error("JetStream does not answer")]
    SilentShard,
}

/// Accounts on a page.
const DEFAULT_ACCOUNTS: usize = 1024;

/// The requested account details, as given in the request.
#[derive(Clone, Debug, Default)]
pub struct RequestedDetails {
    /// Show only this account, unless empty.
    pub account: String,
    /// Show all accounts.
    pub accounts: bool,
    /// Show the streams of each account.
    pub streams: bool,
    /// Show the consumers of each stream.
    pub consumers: bool,
    /// Also show the direct consumers of mirrors and sources.
    pub direct_consumers: bool,
    /// Show the configurations of streams and consumers.
    pub config: bool,
    /// The names of RAFT groups, and how many streams and consumers this server leads.
    pub raft: bool,
    /// Only the streams that this server leads.
    pub stream_leader_only: bool,
    /// Where the page starts.
    pub offset: i64,
    /// The page size in accounts: 0 for the default, negative for all accounts.
    pub limit: i64,
}

impl From<RequestedDetails> for DetailOptions {
    fn from(requested: RequestedDetails) -> DetailOptions {
        let streams = requested.streams || requested.consumers;
        let account = Some(requested.account).filter(|name| !name.is_empty());
        let offset =
            if requested.limit >= 0 { usize::try_from(requested.offset).ok() } else { None };
        DetailOptions {
            accounts: requested.accounts || (streams && account.is_none()),
            account,
            streams,
            consumers: requested.consumers,
            direct_consumers: requested.direct_consumers,
            config: requested.config,
            raft: requested.raft,
            led_streams_only: requested.stream_leader_only,
            offset: offset.unwrap_or(0),
            limit: match requested.limit {
                0 => Some(DEFAULT_ACCOUNTS),
                limit => usize::try_from(limit).ok(),
            },
        }
    }
}

/// The document at `/jsz`.
#[derive(Debug, Serialize)]
pub struct Jsz {
    #[serde(flatten)]
    stats: Stats,
    server_id: String,
    now: Time,
    #[serde(skip_serializing_if = "is_default")]
    disabled: bool,
    config: Config,
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<Limits>,
    streams: usize,
    #[serde(skip_serializing_if = "is_default")]
    streams_leader: usize,
    consumers: usize,
    #[serde(skip_serializing_if = "is_default")]
    consumers_leader: usize,
    messages: u64,
    bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    meta_cluster: Option<MetaReport>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) account_details: Vec<AccountDetail>,
    total: usize,
}

/// Takes the snapshot.
///
/// # Errors
/// The request is only for the meta leader and this server is not the leader, or a shard does not
/// answer.
pub fn jsz(server: &ServerServices, options: &JszOptions) -> Result<Jsz, JszError> {
    let mut document = Jsz {
        stats: Stats::default(),
        server_id: server.core().info().server_id.clone(),
        now: Time::utc(SystemTime::now()),
        disabled: true,
        config: Config::default(),
        limits: None,
        streams: 0,
        streams_leader: 0,
        consumers: 0,
        consumers_leader: 0,
        messages: 0,
        bytes: 0,
        meta_cluster: None,
        account_details: Vec::new(),
        total: 0,
    };
    let Some(handle) = running(server) else {
        if options.leader_only {
            return Err(JszError::NotLeader);
        }
        return Ok(document);
    };

    let handle = &*handle;
    let raft = options.wanted.raft;
    let responses = handle.call_all(move |member, now, _| {
        let led = if raft { member.leader_counts() } else { (0, 0) };
        (member.engine().totals(), led, member.meta_report(now))
    });
    let response =
        responses.into_iter().flatten().reduce(|(totals, led, meta), (more, also_led, _)| {
            (totals.with_shard(more), (led.0 + also_led.0, led.1 + also_led.1), meta)
        });
    let meta = response.as_ref().map_or_else(|| handle.meta(), |(_, _, meta)| meta.clone());
    if options.leader_only && meta.as_ref().is_some_and(|meta| !meta.is_leader) {
        return Err(JszError::NotLeader);
    }
    let (totals, led, _) = response.ok_or(JszError::SilentShard)?;

    document.disabled = false;
    document.stats = stats(handle, totals.accounts, meta.as_ref());
    document.meta_cluster = meta;
    document.config = config(server.core(), handle);
    document.limits = Some(limits(server.core()));
    document.streams = totals.streams;
    document.consumers = totals.consumers;
    (document.streams_leader, document.consumers_leader) = led;
    document.messages = totals.messages;
    document.bytes = totals.bytes;
    document.total = totals.accounts;
    document.account_details = account_details(server, handle, &options.wanted, usize::MAX)?;
    Ok(document)
}

/// Returns the requested details of accounts, with at most `max_streams` streams in all. Each shard
/// is queried in several small steps, so that its other work is not delayed.
///
/// # Errors
/// A shard does not answer.
pub fn account_details(
    server: &ServerServices,
    handle: &Handle,
    wanted: &DetailOptions,
    max_streams: usize,
) -> Result<Vec<AccountDetail>, JszError> {
    let accounts = {
        let wanted = wanted.clone();
        handle
            .ask(move |engine, _, _| engine.engine().wanted_accounts(&wanted))
            .ok_or(JszError::SilentShard)?
    };

    let mut streams_left = max_streams;
    let mut details = Vec::new();
    for name in accounts {
        let mut whole: Option<AccountDetail> = None;
        // Without streams, one shard is enough, because every shard knows the account's totals.
        let shards = if wanted.streams { handle.shard_count() } else { 1 };
        for shard in 0..shards {
            let part = detail_of_shard(handle, shard, &name, wanted, streams_left)
                .ok_or(JszError::SilentShard)?;
            add_part(&mut whole, part);
        }

        if let Some(mut detail) = whole {
            detail.stream_detail.sort_by(|a, b| a.name.cmp(&b.name));
            detail.stream_detail.truncate(streams_left);
            streams_left -= detail.stream_detail.len();
            set_name_tag(server.core(), &mut detail);
            if wanted.led_streams_only && handle.settings().clustered.is_some() {
                let own = &server.core().info().server_name;
                let is_led = |stream: &StreamDetail| {
                    stream.cluster.as_ref().is_some_and(|c| c.leader == *own)
                };
                detail.stream_detail.retain(is_led);
            }
            details.push(detail);
        }
    }
    Ok(details)
}

/// Returns an account with at least its first `max_streams` streams on one shard. Returns `None` if
/// the shard does not answer, and `Some(None)` if the account has no JetStream.
fn detail_of_shard(
    handle: &Handle,
    shard: usize,
    account: &str,
    wanted: &DetailOptions,
    max_streams: usize,
) -> Option<Option<AccountDetail>> {
    let mut whole: Option<AccountDetail> = None;
    let mut next = Some(DetailCursor::default());
    while let Some(from) = next {
        let account = account.to_owned();
        let wanted = wanted.clone();
        let part = handle.call_shard(shard, move |engine, now, out| {
            let mut part =
                engine.engine_mut().account_detail(&account, &wanted, &from, now, out)?;
            engine.add_cluster_details(&mut part, wanted.raft, now);
            Some(part)
        })?;
        add_part(&mut whole, part);
        // The last stream of a partial reply may still lack some of its consumers, so it is not
        // counted yet.
        let unfinished = whole.as_mut().filter(|whole| whole.stream_detail.len() <= max_streams);
        next = unfinished.and_then(|whole| whole.rest.take());
    }
    Some(whole)
}

/// Adds more streams of the same account.
fn add_part(whole: &mut Option<AccountDetail>, part: Option<AccountDetail>) {
    match (whole, part) {
        (Some(whole), Some(part)) => whole.append(part),
        (whole @ None, part) => *whole = part,
        (Some(_), None) => {}
    }
}

/// Sets the account's human-readable name, if it has one.
fn set_name_tag(server: &ServerCore, detail: &mut AccountDetail) {
    if let Some(account) = server.account(&detail.id) {
        detail.name = account.name_tag();
    }
}

/// Returns the `/jsz` details of one account.
///
/// # Errors
/// Returns the error text if JetStream is disabled, does not respond, or is not enabled for the
/// account.
pub(crate) fn jsz_of_account(
    server: &ServerServices,
    name: &str,
    requested: RequestedDetails,
) -> Result<AccountDetail, String> {
    let Some(handle) = running(server) else { return Err("jetstream not enabled".to_owned()) };
    if server.core().account(name).is_none() {
        return Err(format!("account {} not found", quoted(name)));
    }

    // As in the Go server, consumers are shown only if streams are requested too.
    let streams = requested.streams;
    let account = name.to_owned();
    let wanted = RequestedDetails { account, ..requested }.into();
    let wanted = DetailOptions { streams, accounts: false, ..wanted };
    let details =
        account_details(server, &handle, &wanted, usize::MAX).map_err(|e| e.to_string())?;
    let detail = details.into_iter().find(|detail| detail.id == name);
    detail.ok_or_else(|| format!("account {} not jetstream enabled", quoted(name)))
}
