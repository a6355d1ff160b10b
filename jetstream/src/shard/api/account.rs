//! Requests about a whole account: its usage, lists of its streams, its purge.
//!
//! The shard that receives such a request validates it, gathers the data from all shards
//! ([`Exchange::gather`]), and then answers. The shard serves other requests while it waits for the
//! data.
//!
//! Invariant: a reply covers all shards, and a purge does not delete the files of a stream that was
//! created after the purge had finished on the stream's shard.

use super::info::InfoOptions;
use super::request::{ApiResult, HandlerResult, PendingRequest, Request};
use crate::shard::accounts::account::StreamSums;
use crate::shard::assets::offline::{AssetList, MixedPage};
use crate::shard::catalog::Catalog;
use crate::shard::commit::pending_replies::SyncTarget;
use crate::shard::exchange::Exchange;
use crate::shard::recovery::paths;
use crate::shard::{Host, Level, Shard, ShardContext, StreamKey};
use jetstream_api::config::StreamConfig;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::requests::PageRequest;
use jetstream_api::responses::{
    InitiationResponse, LIST_LIMIT, List, NAMES_LIMIT, Page, StreamNames,
};
use jetstream_disk::{SCRATCH_DIR, hide_dir_in};
use jetstream_util::time::Now;
use std::collections::BTreeMap;
use std::sync::Arc;
use sublist::subject::Tokenized;

/// The purge of an account, which goes from shard to shard.
struct Purge {
    account: String,
    requester: PendingRequest,
    /// The shard that answers.
    origin: usize,
    /// The first failure.
    outcome: Result<(), ApiError>,
}

/// Calls `then` with the account's streams of all shards that overlap `subject`, ordered by name.
fn gather_names(
    request: &Request<'_>,
    subject: String,
    exchange: &mut Exchange,
    then: impl FnOnce(&mut Shard, PendingRequest, AssetList, Now, &mut dyn Host) + Send + 'static,
) -> HandlerResult {
    let pending = PendingRequest::new(request);
    let account = request.account.to_owned();
    let names =
        move |shard: &mut Shard, _, _: &mut dyn Host| shard.streams_with(&account, &subject);
    exchange.gather(pending.bytes(), names, move |shard, parts, now, out| {
        let mut all: AssetList = parts.into_iter().flatten().collect();
        all.sort_by(|(a, _), (b, _)| a.cmp(b));
        then(shard, pending, all, now, out);
    });
    Ok(None)
}

pub(super) fn info(request: &Request<'_>, exchange: &mut Exchange) -> HandlerResult {
    let pending = PendingRequest::new(request);
    let account = request.account.to_owned();
    let sums = move |shard: &mut Shard, _, _: &mut dyn Host| {
        let online =
            shard.accounts.get(&account).into_iter().flat_map(|it| shard.streams.of_account(it));
        let online = online.map(|entry| (entry.stream.config(), entry.consumers.len()));
        let offline = shard.offline.of_account(&account).map(|it| (&it.config, it.consumers.len()));
        StreamSums::of(online.chain(offline))
    };
    exchange.gather(pending.bytes(), sums, move |shard, parts, now, out| {
        let info = shard.accounts.account_info_with(pending.account(), &parts);
        let info = info.ok_or_else(|| ErrorKind::NotEnabledForAccount.into());
        pending.respond(info.map(|info| (info, None)), &mut shard.context(now, out));
    });
    Ok(None)
}

pub(super) fn stream_names(
    request: &Request<'_>,
    page: PageRequest,
    exchange: &mut Exchange,
) -> HandlerResult {
    gather_names(request, page.subject, exchange, move |shard, pending, all, now, out| {
        let (page, part) = Page::of(&all, page.offset, NAMES_LIMIT);
        let names: Vec<String> = part.iter().map(|(name, _)| name.clone()).collect();
        let names = StreamNames { page, streams: (!names.is_empty()).then_some(names) };
        pending.respond(Ok((names, None)), &mut shard.context(now, out));
    })
}

/// Lists streams. The shards are asked twice: first for their stream names, which determine the
/// page, and then for the infos on that page.
pub(super) fn stream_list(
    request: &Request<'_>,
    page: PageRequest,
    exchange: &mut Exchange,
) -> HandlerResult {
    let shown = InfoOptions::LISTED.measured(request.asks_for_measures());
    gather_names(request, page.subject, exchange, move |shard, pending, all, _, _| {
        let named = all.into_iter().map(|(name, it)| (name.clone(), it.map(|_| name)));
        let page = MixedPage::of(named.collect(), page.offset, LIST_LIMIT);
        list_page(pending, page, shown, &mut shard.exchange);
    })
}

/// Gathers the infos of a page. A stream that was deleted since its name was gathered is left out.
fn list_page(
    pending: PendingRequest,
    page: MixedPage<String>,
    shown: InfoOptions,
    exchange: &mut Exchange,
) {
    let MixedPage { mut page, online, missing, offline } = page;
    let account = pending.account().to_owned();
    let bytes = pending.bytes() + online.iter().map(|name| name.len() + 24).sum::<usize>();

    let infos = move |shard: &mut Shard, now, out: &mut dyn Host| {
        let info = |name: &String| {
            let id = shard.hosted(&account, name)?;
            shard.with_stream(id, now, out, |entry, cx| entry.stream_info(shown, cx))
        };
        online.iter().filter_map(info).collect::<Vec<_>>()
    };

    exchange.gather(bytes, infos, move |shard, parts, now, out| {
        let mut infos: Vec<_> = parts.into_iter().flatten().collect();
        infos.sort_by(|a, b| a.config.name.cmp(&b.config.name));
        page.fit(infos.iter().map(|info| &info.config));
        infos.truncate(page.limit);
        let list = List { page, assets: BTreeMap::from([("streams", infos)]), missing, offline };
        pending.respond(Ok((list, None)), &mut shard.context(now, out));
    });
}

impl Shard {
    /// This shard's streams of an account whose subjects overlap `subject`, each with its id or
    /// offline reason.
    fn streams_with(&self, account: &str, subject: &str) -> AssetList {
        let Some(state) = self.accounts.get(account) else { return Vec::new() };
        let filter = Tokenized::new(subject.as_bytes());
        let collides = |own: &String| filter.collides_with(own.as_bytes());
        let wanted =
            |config: &StreamConfig| subject.is_empty() || config.subjects.iter().any(collides);
        let online = self.streams.of_account(state).filter(|entry| wanted(entry.stream.config()));
        let offline = self.offline.of_account(account).filter(|stream| wanted(&stream.config));
        let offline =
            offline.map(|stream| (stream.config.name.clone(), Err(stream.reason.clone())));
        online.map(|entry| (entry.name.clone(), Ok(entry.id))).chain(offline).collect()
    }

    /// Removes all streams of an account and its directory, and replies later. For an unknown
    /// account, only the directory may be left to remove.
    pub(crate) fn purge_account(
        &mut self,
        account: &str,
        request: &Request<'_>,
        out: &mut dyn Host,
    ) -> HandlerResult {
        let has_account = self.accounts.get(account).is_some();
        let count = self.catalog.assignments().configs(account).count();
        let text = format!(
            "Purge request for account {account} (streams: {count}, hasAccount: {has_account})"
        );
        out.log(Level::Info, &text);

        let requester = PendingRequest::new(request);
        self.exchange.add_waiting(requester.bytes());
        let account = account.to_owned();
        let origin = self.shard.index;
        let purge = Purge { account, requester, origin, outcome: Ok(()) };
        self.exchange.send(0, |shard, now, out| shard.purge_shard(purge, now, out));
        Ok(None)
    }

    /// Deletes this shard's streams of an account, one in each turn, and then passes the purge to
    /// the next shard.
    fn purge_shard(&mut self, mut purge: Purge, now: Now, out: &mut dyn Host) {
        // Fail if streams of the account are still being opened, because the purge would miss those
        // streams.
        let is_settled = check_not_opening(&self.catalog, &purge.account);
        let state = if is_settled.is_ok() { self.accounts.get(&purge.account) } else { None };
        purge.outcome = purge.outcome.and(is_settled);
        let names = state.into_iter().flat_map(|state| {
            state
                .streams
                .keys()
                .chain(self.offline.of_account(&purge.account).map(|it| &it.config.name))
        });
        let mut names: Vec<String> =
            names.chain(self.creations.of_account(&purge.account)).cloned().collect();
        names.reverse();
        self.purge_streams(purge, names, now, out);
    }

    fn purge_streams(
        &mut self,
        mut purge: Purge,
        mut names: Vec<String>,
        now: Now,
        out: &mut dyn Host,
    ) {
        let Some(name) = names.pop() else {
            let next = self.shard.index + 1;
            if next < self.shard.count {
                self.exchange.send(next, |shard, now, out| shard.purge_shard(purge, now, out));
            } else {
                self.exchange
                    .send(purge.origin, |shard, now, out| shard.end_purge(purge, now, out));
            }
            return self.run_exchange(now, out);
        };

        self.end_creation(StreamKey::new(&purge.account, &name), now, out);
        self.delete_by_name(&purge.account.clone(), &name, now, out, |shard, deleted, _, _| {
            // Another request may have deleted the stream first.
            let failure = deleted.err().filter(|error| !error.is(ErrorKind::StreamNotFound));
            purge.outcome = purge.outcome.and(failure.map_or(Ok(()), Err));
            shard.ready.push_call(|shard, now, out| shard.purge_streams(purge, names, now, out));
        });
    }

    fn end_purge(&mut self, purge: Purge, now: Now, out: &mut dyn Host) {
        let Purge { account, requester, outcome, .. } = purge;
        self.exchange.remove_waiting(requester.bytes());
        let cx = &mut self.context(now, out);
        let removed = outcome.and_then(|()| remove_account_directory(&account, cx));
        requester
            .respond(removed.map(|awaited| (InitiationResponse { initiated: true }, awaited)), cx);
    }
}

fn check_not_opening(catalog: &Catalog, account: &str) -> ApiResult<()> {
    if catalog.is_opening(account) {
        return Err(ErrorKind::StreamGeneral.with("the streams of the account are being opened"));
    }
    Ok(())
}

/// Removes the directory of a purged account. The directory stays if a shard has created a stream
/// after finishing its part of the purge, because that stream's messages have been acknowledged.
fn remove_account_directory(
    account: &str,
    cx: &mut ShardContext<'_>,
) -> ApiResult<Option<SyncTarget>> {
    check_not_opening(cx.catalog, account)?;
    let dir = cx.settings.paths().account(account);
    // The Go server would mistake a hidden directory among the account directories for an account.
    let place = cx.settings.store_dir.join(SCRATCH_DIR);
    let hide = || hide_dir_in(cx.files.disk(), &dir, &place, paths::PURGED.as_ref());
    let hidden = cx.catalog.remove_unused_directories(account, hide).transpose();
    let removal = hidden.map_err(|error| ErrorKind::StreamGeneral.with(error))?;
    Ok(removal.map(|removal| cx.start_removal(account, Arc::new(removal))))
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::sharding::{SHARDS, Server, names, nth_name_on, stream};
    use crate::shard::tests::*;
    use serde_json::json;

    #[test]
    #[ignore = "long"]
    fn lists_and_account_info_are_the_same_with_one_shard_or_several() {
        let responses = |count| {
            let disk = Arc::new(SimDisk::new(1));
            let mut server = Server::with(count, disk, &settings(), AccountLimits::UNLIMITED);
            for n in 0..300 {
                let rest = format!(
                    r#","storage":"memory","max_bytes":1000,"subjects":["s.{}.{n}"]"#,
                    n % 7
                );
                assert_eq!(server.create(&format!("S{n}"), &rest), 0);
            }
            for n in 0..20 {
                server.publish(&format!("s.{}.{n}", n % 7), "x");
                let consumer =
                    format!(r#"{{"stream_name":"S{n}","config":{{"durable_name":"c"}}}}"#);
                assert_eq!(code(&server.api(&format!("CONSUMER.CREATE.S{n}.c"), &consumer)), 0);
                assert_eq!(code(&server.api(&format!("STREAM.INFO.T{n}"), "")), 10059);
            }
            let mut responses = vec![server.api("INFO", "")];
            for body in
                ["", r#"{"offset":290}"#, r#"{"offset":900}"#, r#"{"subject":"s.3.*"}"#, "{"]
            {
                responses
                    .extend(["STREAM.NAMES", "STREAM.LIST"].map(|call| server.api(call, body)));
            }
            responses
        };
        let sharded = responses(SHARDS);
        assert_eq!((&sharded[0]["streams"], &sharded[0]["consumers"]), (&json!(300), &json!(20)));
        assert_eq!(sharded[2]["streams"].as_array().map(Vec::len), Some(256));
        assert!(sharded == responses(1));
    }

    #[test]
    fn lists_that_wait_for_other_shards_are_answered_in_order() {
        let (mut server, [a, ..]) = (Server::new(), names());
        server.create(&a, "");
        let replies: Vec<String> = (0..100).map(|_| server.send("STREAM.LIST", "")).collect();
        server.settle();
        let sent = server.shards.iter().flat_map(|(_, world)| &world.sent);
        let replied: Vec<&String> =
            sent.map(|(to, ..)| to).filter(|to| replies.contains(to)).collect();
        assert_eq!(replied, replies.iter().collect::<Vec<_>>());
    }

    #[test]
    fn a_stream_that_is_deleted_while_it_is_listed_is_left_out() {
        let mut server = Server::new();
        let requested = shard_of_request("$G", b"$JS.API.STREAM.LIST", SHARDS);
        let (kept, deleted) = (nth_name_on(requested, 0), nth_name_on((requested + 1) % SHARDS, 0));
        server.create(&kept, "");
        server.create(&deleted, "");
        let list = server.send("STREAM.LIST", "");
        assert!(server.deliver_from(requested), "the other shards tell their names");
        server.send(&format!("STREAM.DELETE.{deleted}"), "");
        let list = server.respond(&list);
        assert_eq!(list["streams"].as_array().map(Vec::len), Some(1));
        assert_eq!(list["streams"][0]["config"]["name"], kept);
    }

    #[test]
    fn an_account_is_purged_on_all_shards() {
        let disk = Arc::new(SimDisk::new(1));
        let mut server = Server::with(SHARDS, disk.clone(), &settings(), AccountLimits::UNLIMITED);
        for name in names() {
            assert_eq!(server.create(&name, r#","max_bytes":1000"#), 0);
        }
        let purge = server.send_in("$SYS", "$JS.API.ACCOUNT.PURGE.$G", "");
        assert_eq!(server.respond(&purge)["initiated"], true);
        assert_eq!(server.api("STREAM.NAMES", "")["total"], 0);
        assert_eq!(server.reserved(), 0);
        assert!(!disk.exists(std::path::Path::new("/js/$G")));
    }

    #[test]
    fn a_stream_that_is_created_while_its_account_is_purged_keeps_its_files() {
        let disk = Arc::new(SimDisk::new(1));
        let mut server = Server::with(SHARDS, disk.clone(), &settings(), AccountLimits::UNLIMITED);
        let subject = "$JS.API.ACCOUNT.PURGE.$G";
        let requested = shard_of_request("$SYS", subject.as_bytes(), SHARDS);
        let (old, new) = (nth_name_on(0, 0), nth_name_on(0, 1));
        server.create(&old, "");
        let purge = server.send_in("$SYS", subject, "");
        server.deliver_from(requested);
        assert!(!server.shards[0].0.has_streams("$G"), "the first shard has deleted its stream");
        server.send(&format!("STREAM.CREATE.{new}"), &stream(&new, ""));
        // Let the purge end at a moment when a job has created the new stream's files, but the
        // stream does not run yet.
        let jobs: Vec<Job> = std::iter::from_fn(|| server.shards[0].0.next_job()).collect();
        jobs.iter().for_each(Job::run);
        while (0..SHARDS).any(|shard| server.deliver_from(shard)) {}
        let (engine, world) = &mut server.shards[0];
        jobs.iter().for_each(|job| engine.finish(job, server.now, world));
        let published = server.send_in("$G", &new, "x");
        assert_eq!(server.respond(&purge)["initiated"], true);
        assert_eq!(server.respond(&published)["seq"], 1);
        drop(server);
        disk.power_loss();
        let mut server = Server::with(SHARDS, disk, &settings(), AccountLimits::UNLIMITED);
        assert_eq!(server.api("STREAM.NAMES", "")["streams"], json!([new]));
        assert_eq!(server.api(&format!("STREAM.INFO.{new}"), "")["state"]["messages"], 1);
    }
}
