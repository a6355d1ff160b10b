//! The data for the monitoring endpoints.
//!
//! Invariant: each part of a report has a bounded size, and the parts together show every consumer
//! that existed while the report was being built.

use super::InfoOptions;
use super::StoredStreams;
use super::accounts::usage;
use super::accounts::usage::UNTIERED;
use super::{ConsumerId, Host, Shard, ShardContext, StreamEntry, StreamId};
use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_api::remote::RemoteInfo;
use jetstream_api::responses::ClusterInfo;
use jetstream_api::types::StreamState;
use jetstream_api::working_memory::WorkingMemoryReport;
use jetstream_consumer::ConsumerInfo;
use jetstream_stream::sourcing::StreamSourceInfo;
use jetstream_util::time::{Now, Timestamp};
use jetstream_util::work_counter;
use parser::compat::quote::quote;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The maximum number of streams and consumers that one call of [`Shard::account_detail`] shows.
const MAX_SHOWN_PER_TURN: usize = 128;
/// The cost of showing one stream or consumer, measured in subject comparisons.
const STEPS_OF_A_DETAIL: usize = 100;

/// All accounts together.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Totals {
    /// Accounts that may use JetStream.
    pub accounts: usize,
    /// The number of streams.
    pub streams: usize,
    /// The number of consumers, without those of mirrors and sources.
    pub consumers: usize,
    /// The number of stored messages.
    pub messages: u64,
    /// The bytes of the stored messages.
    pub bytes: u64,
}

/// Which accounts use JetStream.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AccountsInUse {
    /// How many have JetStream enabled.
    pub enabled: usize,
    /// The accounts that have streams.
    pub with_streams: BTreeSet<String>,
}

/// Which account details to show.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DetailOptions {
    /// Show only this account.
    pub account: Option<String>,
    /// All accounts.
    pub accounts: bool,
    /// Show the accounts' streams.
    pub streams: bool,
    /// The streams' consumers.
    pub consumers: bool,
    /// The consumers of mirrors and sources, too.
    pub direct_consumers: bool,
    /// Configurations.
    pub config: bool,
    /// The names of RAFT groups, and how many streams and consumers this server leads.
    pub raft: bool,
    /// Only the streams that this server leads.
    pub led_streams_only: bool,
    /// Where the page of accounts starts.
    pub offset: usize,
    /// The maximum number of accounts on the page; `None` for all accounts.
    pub limit: Option<usize>,
}

/// How the API was used.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct ApiDetail {
    level: u32,
    /// Requests that were answered.
    pub total: u64,
    /// Requests that were answered with an error.
    pub errors: u64,
}

/// An account.
#[derive(Debug, Serialize)]
pub struct AccountDetail {
    /// The name that is shown.
    pub name: String,
    /// The account's name.
    pub id: String,
    memory: u64,
    storage: u64,
    reserved_memory: u64,
    reserved_storage: u64,
    accounts: usize,
    ha_assets: usize,
    /// The account's requests to the API.
    pub api: ApiDetail,
    working_memory: WorkingMemoryReport,
    /// The account's streams by name, if they were asked for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stream_detail: Vec<StreamDetail>,
    /// Where the next part begins, if this part is incomplete.
    #[serde(skip)]
    pub rest: Option<DetailCursor>,
}

impl AccountDetail {
    /// Appends the next part of the same account's details.
    pub fn append(&mut self, part: AccountDetail) {
        for mut next in part.stream_detail {
            match self.stream_detail.last_mut().filter(|last| last.name == next.name) {
                Some(last) => {
                    last.consumer_detail.append(&mut next.consumer_detail);
                    last.direct_consumer_detail.append(&mut next.direct_consumer_detail);
                    last.consumer_raft_groups.append(&mut next.consumer_raft_groups);
                }
                None => self.stream_detail.push(next),
            }
        }
        self.rest = part.rest;
    }
}

/// A place among the streams and consumers of an account on one shard. The default is the
/// beginning.
#[derive(Clone, Debug, Default)]
pub struct DetailCursor {
    stream: String,
    /// The first consumer of that stream that is still to be shown.
    consumer: String,
}

/// A stream.
#[derive(Debug, Serialize)]
pub struct StreamDetail {
    /// The stream's name.
    pub name: String,
    created: Timestamp,
    /// The stream's leader and replicas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterInfo>,
    /// The stream's configuration, if that was asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config: Option<StreamConfig>,
    /// The stream's state.
    pub state: StreamState,
    #[serde(skip_serializing_if = "Option::is_none")]
    disk_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    remote: Option<RemoteInfo>,
    /// The stream's consumers, if they were asked for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub consumer_detail: Vec<ConsumerInfo>,
    /// The consumers of mirrors and sources, if they were asked for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub direct_consumer_detail: Vec<ConsumerInfo>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mirror: Option<StreamSourceInfo>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    sources: Vec<StreamSourceInfo>,
    /// In a cluster, the name of its RAFT group, if that was asked for.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stream_raft_group: String,
    /// In a cluster, the RAFT groups of the consumers that are shown, if they were asked for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub consumer_raft_groups: Vec<ConsumerRaftGroup>,
}

/// The RAFT group of a consumer.
#[derive(Debug, Serialize)]
pub struct ConsumerRaftGroup {
    /// The name of the consumer.
    pub name: String,
    /// The name of the group.
    pub raft_group: String,
}

/// A problem that a health check has found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HealthProblem {
    /// The account, stream or consumer does not exist. If false, it exists but does not work.
    pub missing: bool,
    /// The account.
    pub account: String,
    /// The stream; empty if the problem concerns the account.
    pub stream: String,
    /// The consumer; empty if the problem concerns the stream.
    pub consumer: String,
    /// The error text.
    pub error: String,
}

impl HealthProblem {
    /// Reports that the last non-empty name among account, stream and consumer is unknown.
    pub fn not_found(names: [&str; 3]) -> HealthProblem {
        let [account, stream, consumer] = names.map(quote);
        let text = match names {
            [_, "", _] => format!("JetStream account {account} not found"),
            [_, _, ""] => format!("JetStream stream {stream} not found on account {account}"),
            _ => format!(
                "JetStream consumer {consumer} not found for stream {stream} on account {account}"
            ),
        };
        HealthProblem::new(true, names, text)
    }

    /// Creates a problem. `names` has the account, the stream and the consumer, in this order.
    pub fn new(missing: bool, names: [&str; 3], error: String) -> HealthProblem {
        let [account, stream, consumer] = names.map(str::to_owned);
        HealthProblem { missing, account, stream, consumer, error }
    }
}

impl Totals {
    /// Adds the totals of another shard, which has the same accounts.
    #[must_use]
    pub fn with_shard(self, other: Totals) -> Totals {
        Totals {
            accounts: self.accounts.max(other.accounts),
            streams: self.streams + other.streams,
            consumers: self.consumers + other.consumers,
            messages: self.messages + other.messages,
            bytes: self.bytes + other.bytes,
        }
    }
}

impl Shard {
    /// All accounts together, on this shard.
    pub fn totals(&self) -> Totals {
        let mut totals = Totals::default();
        for (_, account) in self.accounts.iter().filter(|(_, account)| account.enabled) {
            totals.accounts += 1;
            for entry in self.streams.of_account(account) {
                let state = entry.stream.state();
                totals.streams += 1;
                totals.consumers += entry.consumers.public_count();
                totals.messages += state.messages;
                totals.bytes += state.bytes;
            }
        }
        totals
    }

    /// Which accounts use JetStream, if that has changed since the last call.
    pub fn changed_accounts(&mut self) -> Option<AccountsInUse> {
        self.accounts.take_changed()
    }

    /// The names of the accounts that are wanted, in order.
    pub fn wanted_accounts(&self, wanted: &DetailOptions) -> Vec<String> {
        let enabled = self.accounts.iter().filter(|(_, account)| account.enabled);
        let names: Vec<String> = enabled.map(|(name, _)| name.clone()).collect();
        let found = wanted.account.as_ref().filter(|name| names.contains(name));
        match (found, wanted.accounts) {
            (Some(name), _) => vec![name.clone()],
            (None, false) => Vec::new(),
            (None, true) => match wanted.limit {
                None => names,
                Some(limit) => names.into_iter().skip(wanted.offset).take(limit).collect(),
            },
        }
    }

    /// The requested details of an account, with a bounded part of its streams and consumers on
    /// this shard, beginning at `from`. The caller requests the [`rest`](AccountDetail::rest) in
    /// further calls, so that the engine can serve other clients in between.
    pub fn account_detail(
        &mut self,
        name: &str,
        wanted: &DetailOptions,
        from: &DetailCursor,
        now: Now,
        out: &mut dyn Host,
    ) -> Option<AccountDetail> {
        let account = self.accounts.get(name).filter(|account| account.enabled)?;
        let used = |storage| {
            let tiers = account.usage.tiers().into_iter();
            tiers.map(|tier| tier.used.everywhere(storage)).fold(0, i64::saturating_add)
        };
        let limit = |storage| {
            let limits = account.limits.get(UNTIERED);
            // An absent limit is shown as the largest number.
            limits.map_or(0, |limits| usage::storage_limit(limits, storage)).cast_unsigned()
        };

        let (total, errors) = account.api_counts();
        let mut detail = AccountDetail {
            name: name.to_owned(),
            id: name.to_owned(),
            memory: u64::try_from(used(StorageType::Memory)).unwrap_or(0),
            storage: u64::try_from(used(StorageType::File)).unwrap_or(0),
            reserved_memory: limit(StorageType::Memory),
            reserved_storage: limit(StorageType::File),
            accounts: 0,
            ha_assets: 0,
            api: ApiDetail { level: 0, total, errors },
            working_memory: account.counters.memory.report(),
            stream_detail: Vec::new(),
            rest: None,
        };

        if wanted.streams {
            let (page, rest) = self.page_of_details(&account.streams, wanted, from);
            let details = page.into_iter().filter_map(|(id, consumers)| {
                self.with_stream(id, now, out, |it, cx| {
                    StreamDetail::new(it, &consumers, wanted, cx)
                })
            });
            detail.stream_detail = details.collect();
            detail.rest = rest;
        }
        Some(detail)
    }

    /// Returns the streams of one part, each with those of its consumers that belong to the part.
    /// Also returns where the next part begins.
    fn page_of_details(
        &self,
        streams: &BTreeMap<String, StreamId>,
        wanted: &DetailOptions,
        from: &DetailCursor,
    ) -> (Vec<(StreamId, Vec<ConsumerId>)>, Option<DetailCursor>) {
        let mut page = Vec::new();
        let mut room = MAX_SHOWN_PER_TURN;
        for (name, id) in
            streams.range::<str, _>((Bound::Included(&*from.stream), Bound::Unbounded))
        {
            let rest = |consumer: &str| DetailCursor {
                stream: name.clone(),
                consumer: consumer.to_owned(),
            };
            if room == 0 {
                return (page, Some(rest("")));
            }

            let first = if *name == from.stream { &*from.consumer } else { "" };
            let entry = if wanted.consumers { self.entry(*id) } else { None };
            let mut consumers = entry.into_iter().flat_map(|entry| {
                entry
                    .consumers
                    .by_name()
                    .range::<str, _>((Bound::Included(first), Bound::Unbounded))
            });
            let shown: Vec<ConsumerId> = consumers.by_ref().take(room).map(|(_, id)| *id).collect();
            room = room.saturating_sub(1 + shown.len());
            page.push((*id, shown));
            if let Some((next, _)) = consumers.next() {
                return (page, Some(rest(next)));
            }
        }
        (page, None)
    }

    /// Checks that all of this shard's stored assets are present and working. An empty name selects
    /// all.
    ///
    /// # Errors
    /// The problems, in the order in which they were found.
    pub fn check_assets(
        &self,
        [account, stream, consumer]: [&str; 3],
        stored: &StoredStreams,
    ) -> Result<(), Vec<HealthProblem>> {
        let mut wrong = Vec::new();
        if !account.is_empty() && !self.accounts.is_enabled(account) {
            return Err(vec![HealthProblem::not_found([account, "", ""])]);
        }

        for (name, state) in self.accounts.iter() {
            if !account.is_empty() && name != account {
                continue;
            }
            if !state.enabled {
                // Report a stream that still needs the previous encryption key, because an operator
                // may discard that key once the server is healthy.
                let mut own = stored.of(name).iter().filter(|it| self.shard.holds(name, it));
                if let Some(old) = own.find(|it| self.files.needs_previous_key(name, it)) {
                    let text = format!(
                        "JetStream stream '{name} > {old}' needs prev_encryption_key until its account has JetStream"
                    );
                    wrong.push(HealthProblem::new(false, [name, old, ""], text));
                }
                continue;
            }
            if !stream.is_empty() && !self.shard.holds(name, stream) {
                continue;
            }

            if let Some(reason) = self.offline.unlisted(name) {
                let text = format!("JetStream account '{name}' could not be recovered: {reason}");
                wrong.push(HealthProblem::new(false, [name, "", ""], text));
                continue;
            }
            let is_known =
                state.streams.contains_key(stream) || self.offline.contains(name, stream);
            if !stream.is_empty() && !is_known {
                wrong.push(HealthProblem::not_found([name, stream, ""]));
                continue;
            }

            let failed = self.offline.of_account(name).filter(|offline| offline.has_failed);
            for lost in failed.map(|offline| &offline.config.name) {
                if stream.is_empty() || lost == stream {
                    wrong.push(not_recovered(name, lost));
                }
            }

            for lost in stored.of(name) {
                let is_wanted =
                    (stream.is_empty() || lost == stream) && self.shard.holds(name, lost);
                // Check that the directory still exists, because the stream may have been deleted
                // since the directories were listed.
                if is_wanted
                    && !self.is_taken(name, lost)
                    && self.files.exists(&self.files.stream_dir(name, lost)) != Ok(false)
                {
                    wrong.push(not_recovered(name, lost));
                }
            }

            for (known, id) in &state.streams {
                if !stream.is_empty() && known != stream {
                    continue;
                }
                let Some(entry) = self.entry(*id) else { continue };
                let offline = entry.consumers.offline();
                for (lost, why) in
                    offline.iter().filter(|(it, _)| consumer.is_empty() || *it == consumer)
                {
                    let label = format!("'{name} > {known} > {lost}'");
                    let text = format!("JetStream consumer {label} could not be recovered: {why}");
                    wrong.push(HealthProblem::new(false, [name, known, lost], text));
                }
                if !consumer.is_empty()
                    && !entry.consumers.by_name().contains_key(consumer)
                    && !offline.contains_key(consumer)
                {
                    wrong.push(HealthProblem::not_found([name, known, consumer]));
                }
                if let Some(error) = entry.stream.trouble() {
                    let text = format!("JetStream stream '{name} > {known}' write error: {error}");
                    wrong.push(HealthProblem::new(false, [name, known, ""], text));
                }
            }
        }
        if wrong.is_empty() { Ok(()) } else { Err(wrong) }
    }
}

fn not_recovered(account: &str, stream: &str) -> HealthProblem {
    let text = format!("JetStream stream '{account} > {stream}' could not be recovered");
    HealthProblem::new(false, [account, stream, ""], text)
}

impl StreamDetail {
    fn new(
        entry: &mut StreamEntry,
        consumers: &[ConsumerId],
        wanted: &DetailOptions,
        cx: &mut ShardContext<'_>,
    ) -> StreamDetail {
        let info = entry.stream_info(InfoOptions::REPORTED.measured(true), cx);
        let name = entry.name.clone();
        // Show only this server's consumers. In a cluster, `info` counts the consumers of all
        // servers.
        let public = entry.consumers.public_count();
        let state = StreamState { consumers: public as u64, ..info.state };

        let (mut shown, mut direct) = (Vec::new(), Vec::new());
        work_counter::count((1 + consumers.len()) * STEPS_OF_A_DETAIL);
        for &consumer in consumers {
            let is_direct =
                entry.consumers.get(consumer).is_some_and(|c| c.consumer.config().direct);
            let Some(mut info) =
                entry.consumer_info(consumer, InfoOptions::REPORTED.measured(true), cx)
            else {
                continue;
            };
            if !wanted.config {
                info.config = None;
            }
            if is_direct { direct.push(info) } else { shown.push(info) }
        }

        StreamDetail {
            name,
            created: info.created,
            cluster: info.cluster,
            config: wanted.config.then_some(info.config),
            state,
            disk_bytes: info.disk_bytes,
            remote: info.remote,
            consumer_detail: shown,
            direct_consumer_detail: if wanted.direct_consumers { direct } else { Vec::new() },
            mirror: info.mirror,
            sources: info.sources,
            stream_raft_group: String::new(),
            consumer_raft_groups: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::deletion::{CONSUMERS, crowded};
    use crate::shard::tests::*;
    use jetstream_util::work_counter;

    #[test]
    #[ignore = "long"]
    fn monitoring_shows_many_consumers_in_short_turns() {
        let mut bench = crowded(&Arc::new(SimDisk::new(1)));
        for number in 0..200 {
            bench.create(&format!("t{number:03}"), r#","storage":"memory""#);
        }
        bench.consumer("t199", "last", "");
        let wanted = DetailOptions { streams: true, consumers: true, ..DetailOptions::default() };
        let mut part = |from: &DetailCursor| {
            let Bench { engine, world, now, .. } = &mut bench;
            let (steps, part) =
                work_counter::of(|| engine.account_detail("$G", &wanted, from, *now, world));
            assert!(steps < 100 * CONSUMERS as u64, "{steps} steps in one turn");
            part.expect("an account")
        };
        let mut whole = part(&DetailCursor::default());
        while let Some(from) = whole.rest.take() {
            whole.append(part(&from));
        }
        assert_eq!(whole.stream_detail.len(), 201);
        let shown = whole.stream_detail.iter().flat_map(|stream| &stream.consumer_detail);
        let all = (0..CONSUMERS).map(|number| format!("c{number:03}")).chain(["last".to_owned()]);
        assert!(shown.map(|info| info.name.clone()).eq(all));
    }

    #[test]
    fn stream_deleted_during_a_health_check_is_not_reported_as_lost() {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = Bench::on(disk.clone());
        bench.create("s", "");
        let stored = StoredStreams::list(&*disk, &settings().store_dir, "");
        bench.api("STREAM.DELETE.s", "");
        assert_eq!(bench.engine.check_assets(["", "", ""], &stored), Ok(()));
    }
}
