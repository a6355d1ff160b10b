//! Requests about a whole account: its usage, lists of its streams, its purge.
//!
//! The shard that receives such a request validates it, gathers the data from all shards ([`Shard::gather`]), and
//! then answers. It serves other requests meanwhile.

use super::dispatch::{ApiResult, PendingRequest, Request, Served};
use super::info::InfoOptions;
use crate::api::error::{ApiError, ErrorKind};
use crate::api::requests::PageRequest;
use crate::api::responses::{Initiated, LIST_LIMIT, List, NAMES_LIMIT, Page, StreamNames};
use crate::config::StreamConfig;
use crate::disk::hide_dir;
use crate::shard::accounts::account::StreamSums;
use crate::shard::assets::offline::{Listed, MixedPage};
use crate::shard::commit::pending_replies::SyncTarget;
use crate::shard::recovery::paths;
use crate::shard::{Host, Level, Shard, StreamKey};
use crate::util::time::Timestamp;
use std::collections::BTreeMap;
use std::sync::Arc;
use sublist::subject::subjects_collide;

/// The purge of an account, which goes from shard to shard.
struct Purge {
    account: String,
    requester: PendingRequest,
    /// The shard that answers.
    origin: usize,
    /// The first failure.
    outcome: Result<(), ApiError>,
}

/// The streams of all shards in the order of their names.
fn merged(parts: Vec<Listed>) -> Listed {
    let mut all: Listed = parts.into_iter().flatten().collect();
    all.sort_by(|(a, _), (b, _)| a.cmp(b));
    all
}

impl Shard {
    /// The reply is sent once all shards have replied.
    pub(crate) fn account_info_request(
        &mut self,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        let (waiting, account) = (PendingRequest::new(request), request.account.to_owned());
        self.gather(
            waiting.bytes(),
            move |shard, _, _| shard.stream_sums(&account),
            move |engine, parts: Vec<StreamSums>, now, out| {
                let info = engine.account_info_with(&waiting.account, &parts);
                let outcome = info.ok_or_else(|| ErrorKind::NotEnabledForAccount.into());
                waiting.respond(engine, outcome.map(|info| (info, None)), now, out);
            },
            now,
            out,
        );
        Ok(None)
    }

    /// This shard's streams of an account whose subjects overlap `subject`, each with its id or offline reason.
    fn streams_with(&self, account: &str, subject: &str) -> Listed {
        let Some(state) = self.accounts.get(account) else { return Vec::new() };
        let collides = |own: &String| subjects_collide(own.as_bytes(), subject.as_bytes());
        let wanted =
            |config: &StreamConfig| subject.is_empty() || config.subjects.iter().any(collides);
        let online = state.streams.values().filter_map(|id| Some((*id, self.streams.get(id)?)));
        let online = online
            .filter(|(_, entry)| wanted(entry.stream.config()))
            .map(|(id, entry)| (entry.name.clone(), Ok(id)));
        let offline = state.offline.iter().filter(|(_, stream)| wanted(&stream.config));
        let offline = offline.map(|(name, stream)| (name.clone(), Err(stream.reason.clone())));
        online.chain(offline).collect()
    }

    /// Answers like [`Shard::account_info_request`].
    pub(crate) fn stream_names(
        &mut self,
        request: &Request<'_>,
        PageRequest { offset, subject }: PageRequest,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        let (waiting, account) = (PendingRequest::new(request), request.account.to_owned());
        self.gather(
            waiting.bytes(),
            move |shard, _, _| shard.streams_with(&account, &subject),
            move |engine, parts, now, out| {
                let all = merged(parts);
                let (page, part) = Page::of(&all, offset, NAMES_LIMIT);
                let names: Vec<String> = part.iter().map(|(name, _)| name.clone()).collect();
                let names = StreamNames { page, streams: (!names.is_empty()).then_some(names) };
                waiting.respond(engine, Ok((names, None)), now, out);
            },
            now,
            out,
        );
        Ok(None)
    }

    /// Answers like [`Shard::account_info_request`]. The shards are asked twice: for their names, which
    /// decide the page, and for the infos of that page.
    pub(crate) fn stream_list(
        &mut self,
        request: &Request<'_>,
        PageRequest { offset, subject }: PageRequest,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        let (waiting, account) = (PendingRequest::new(request), request.account.to_owned());
        self.gather(
            waiting.bytes(),
            move |shard, _, _| shard.streams_with(&account, &subject),
            move |engine, parts, now, out| {
                let named = merged(parts).into_iter();
                let named = named.map(|(name, found)| (name.clone(), found.map(|_| name)));
                let page = MixedPage::of(named.collect(), offset, LIST_LIMIT);
                engine.list_page(waiting, page, now, out);
            },
            now,
            out,
        );
        Ok(None)
    }

    /// Gathers the infos of a page. A stream that was deleted since its name was gathered is left out.
    fn list_page(
        &mut self,
        waiting: PendingRequest,
        page: MixedPage<String>,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let MixedPage { mut page, online, missing, offline } = page;
        let account = waiting.account.clone();
        let bytes = waiting.bytes() + online.iter().map(|name| name.len() + 24).sum::<usize>();
        self.gather(
            bytes,
            move |shard, now, _| {
                let shown = InfoOptions { domain: true, ..InfoOptions::default() };
                let info = |name: &String| {
                    let id = shard.stream_id(&account, name)?;
                    shard.stream_info(id, shown, now)
                };
                online.iter().filter_map(info).collect::<Vec<_>>()
            },
            move |engine, parts, now, out| {
                let mut infos: Vec<_> = parts.into_iter().flatten().collect();
                infos.sort_by(|a, b| a.config.name.cmp(&b.config.name));
                page.fit(infos.iter().map(|info| &info.config));
                infos.truncate(page.limit);
                let assets = BTreeMap::from([("streams", infos)]);
                let list = List { page, assets, missing, offline };
                waiting.respond(engine, Ok((list, None)), now, out);
            },
            now,
            out,
        );
    }

    /// Removes all streams of an account and its directory; answers like [`Shard::account_info_request`]. An
    /// unknown account has at most a directory.
    pub(crate) fn purge_account(
        &mut self,
        account: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        let has_account = self.accounts.contains_key(account);
        let count = self.catalog.assignments().configs(account).count();
        let text = format!(
            "Purge request for account {account} (streams: {count}, hasAccount: {has_account})"
        );
        out.log(Level::Info, &text);
        let requester = PendingRequest::new(request);
        self.exchange.add_waiting(requester.bytes());
        let (account, origin) = (account.to_owned(), self.shard.index);
        let purge = Purge { account, requester, origin, outcome: Ok(()) };
        self.on_shard(0, |engine, now, out| engine.purge_shard(purge, now, out), now, out);
        Ok(None)
    }

    /// Deletes this shard's streams of an account, one in each turn. Then the next shard follows.
    fn purge_shard(&mut self, mut purge: Purge, now: Timestamp, out: &mut dyn Host) {
        // Streams that do not run yet would be missed.
        let is_settled = self.check_not_opening(&purge.account);
        let state = self.accounts.get(&purge.account).filter(|_| is_settled.is_ok());
        purge.outcome = purge.outcome.and(is_settled);
        let names =
            state.into_iter().flat_map(|state| state.streams.keys().chain(state.offline.keys()));
        let mut names: Vec<String> =
            names.chain(self.being_created(&purge.account)).cloned().collect();
        names.reverse();
        self.purge_streams(purge, names, now, out);
    }

    fn purge_streams(
        &mut self,
        mut purge: Purge,
        mut names: Vec<String>,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let Some(name) = names.pop() else {
            let next = self.shard.index + 1;
            if next < self.shard.count {
                let resume = |engine: &mut Shard, now, out: &mut dyn Host| {
                    engine.purge_shard(purge, now, out);
                };
                return self.on_shard(next, resume, now, out);
            }
            let origin = purge.origin;
            return self.on_shard(
                origin,
                |engine, now, out| engine.end_purge(purge, now, out),
                now,
                out,
            );
        };
        self.end_creation(StreamKey::new(&purge.account, &name), now, out);
        let (id, offline) =
            (self.stream_id(&purge.account, &name), self.delete_offline(&purge.account, &name));
        let next = move |engine: &mut Shard, deleted: ApiResult<_>, _, _: &mut dyn Host| {
            // Another request may have deleted it first.
            let failure = deleted.err().filter(|error| !error.is(ErrorKind::StreamNotFound));
            purge.outcome = purge.outcome.and(failure.map_or(Ok(()), Err));
            engine.in_next_turn(|engine, now, out| engine.purge_streams(purge, names, now, out));
        };
        match id {
            Some(id) => self.delete_stream(id, next, now, out),
            None => next(self, offline.transpose(), now, out),
        }
    }

    fn end_purge(&mut self, purge: Purge, now: Timestamp, out: &mut dyn Host) {
        let Purge { account, requester, outcome, .. } = purge;
        self.exchange.remove_waiting(requester.bytes());
        let removed = outcome.and_then(|()| self.remove_account_directory(&account));
        requester.respond(
            self,
            removed.map(|awaited| (Initiated { initiated: true }, awaited)),
            now,
            out,
        );
    }

    fn check_not_opening(&self, account: &str) -> ApiResult<()> {
        if self.catalog.is_opening(account) {
            return Err(
                ErrorKind::StreamGeneral.with("the streams of the account are being opened")
            );
        }
        Ok(())
    }

    /// Removes the directory of a purged account. It stays if a shard has created a stream since its part of
    /// the purge: that stream's messages are acknowledged.
    fn remove_account_directory(&mut self, account: &str) -> ApiResult<Option<SyncTarget>> {
        self.check_not_opening(account)?;
        let dir = paths::account(&self.settings.store_dir, account);
        let hide = || hide_dir(&self.disk, &dir, paths::PURGED.as_ref());
        let hidden = self.catalog.remove_unused_directories(account, hide).transpose();
        let removal = hidden.map_err(|error| ErrorKind::StreamGeneral.with(error))?;
        Ok(removal.map(|removal| self.start_removal(account, Arc::new(removal))))
    }
}
