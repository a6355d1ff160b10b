//! Requests about a whole account: its usage, lists of its streams, its purge (spec 07c §C2, §C3).
//!
//! The shard that gets such a request checks it, gathers what all shards have ([`JetStream::gather`]) and answers
//! then. It serves other requests meanwhile.

use super::account::StreamSums;
use super::api::{Answer, Request, answer, answer_or_error};
use super::beside::{Noted, size};
use super::info::Shown;
use super::offline::{Listed, MixedPage};
use super::{Incoming, JetStream, Level, Outside, layout};
use crate::api::requests::PageRequest;
use crate::api::responses::{Initiated, LIST_LIMIT, List, NAMES_LIMIT, Page, StreamNames};
use crate::api::shapes;
use crate::api::subjects::Call;
use crate::api_error::{ApiError, ErrorKind};
use crate::config::StreamConfig;
use crate::disk::remove_dir_if_exists;
use crate::time::Timestamp;
use std::collections::BTreeMap;
use sublist::subject::subjects_collide;

/// What the description of a waiting request's client takes, roughly.
const REQUESTER_BYTES: usize = 1 << 10;

/// A request that waits for the other shards.
struct Waiting {
    account: String,
    message: Incoming,
    requester: Noted,
}

impl Waiting {
    fn of(request: &Request<'_>) -> Waiting {
        Waiting {
            account: request.account.to_owned(),
            message: request.message.clone(),
            requester: Noted(request.requester.info()),
        }
    }

    fn bytes(&self) -> usize {
        size(&self.message) + REQUESTER_BYTES
    }

    fn answer(
        &self,
        engine: &mut JetStream,
        answer: Answer,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        engine.send_answer(&self.account, &self.message, &self.requester, answer, now, out);
    }
}

/// The streams of all shards in the order of their names.
fn merged(parts: Vec<Listed>) -> Listed {
    let mut all: Listed = parts.into_iter().flatten().collect();
    all.sort_by(|(a, _), (b, _)| a.cmp(b));
    all
}

impl JetStream {
    /// Returns the answer if the request is refused. Otherwise the answer is sent when all shards have told.
    pub(super) fn account_info_request(
        &mut self,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Option<Answer> {
        let call = Call::AccountInfo;
        if let Err(error) = self.admit(request) {
            let mut refusal = answer_or_error::<()>(&call, Err(error));
            refusal.is_error &= self.is_enabled(request.account);
            return Some(refusal);
        }
        let (waiting, account) = (Waiting::of(request), request.account.to_owned());
        self.gather(
            waiting.bytes(),
            move |shard, _, _| shard.stream_sums(&account),
            move |engine, parts: Vec<StreamSums>, now, out| {
                let info = engine.account_info_with(&waiting.account, &parts);
                let outcome = info.ok_or_else(|| ErrorKind::NotEnabledForAccount.into());
                waiting.answer(engine, answer_or_error(&call, outcome), now, out);
            },
            now,
            out,
        );
        None
    }

    /// This shard's streams of an account that have a subject in common with the given one: their ids, or why
    /// they do not work.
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

    /// Answers like [`JetStream::account_info_request`].
    pub(super) fn stream_names(
        &mut self,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Option<Answer> {
        let call = Call::StreamNames;
        let asked = self
            .admit(request)
            .and_then(|()| self.read_optional(request, &shapes::STREAM_NAMES_REQUEST, out));
        let PageRequest { offset, subject } = match asked {
            Ok(asked) => asked,
            Err(error) => return Some(answer(&call, Err(error), StreamNames::default())),
        };
        let (waiting, account) = (Waiting::of(request), request.account.to_owned());
        self.gather(
            waiting.bytes(),
            move |shard, _, _| shard.streams_with(&account, &subject),
            move |engine, parts, now, out| {
                let all = merged(parts);
                let (page, part) = Page::of(&all, offset, NAMES_LIMIT);
                let names: Vec<String> = part.iter().map(|(name, _)| name.clone()).collect();
                let names = StreamNames { page, streams: (!names.is_empty()).then_some(names) };
                waiting.answer(engine, answer_or_error(&call, Ok(names)), now, out);
            },
            now,
            out,
        );
        None
    }

    /// Answers like [`JetStream::account_info_request`]. The shards are asked twice: for their names, which
    /// decide the page, and for the infos of that page.
    pub(super) fn stream_list(
        &mut self,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Option<Answer> {
        let asked = self
            .admit(request)
            .and_then(|()| self.read_optional(request, &shapes::STREAM_LIST_REQUEST, out));
        let PageRequest { offset, subject } = match asked {
            Ok(asked) => asked,
            Err(error) => {
                return Some(answer(&Call::StreamList, Err(error), List::<()>::empty("streams")));
            }
        };
        let (waiting, account) = (Waiting::of(request), request.account.to_owned());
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
        None
    }

    /// Gathers the infos of a page. A stream that was deleted since its name was told is left out.
    fn list_page(
        &mut self,
        waiting: Waiting,
        page: MixedPage<String>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        let MixedPage { page, online, missing, offline } = page;
        let account = waiting.account.clone();
        let bytes = waiting.bytes() + online.iter().map(|name| name.len() + 24).sum::<usize>();
        self.gather(
            bytes,
            move |shard, now, _| {
                let shown = Shown { domain: true, ..Shown::default() };
                let info = |name: &String| {
                    let id = shard.stream_id(&account, name)?;
                    shard.stream_info(id, shown, now)
                };
                online.iter().filter_map(info).collect::<Vec<_>>()
            },
            move |engine, parts, now, out| {
                let mut infos: Vec<_> = parts.into_iter().flatten().collect();
                infos.sort_by(|a, b| a.config.name.cmp(&b.config.name));
                let assets = BTreeMap::from([("streams", infos)]);
                let list = List { page, assets, missing, offline };
                waiting.answer(engine, answer_or_error(&Call::StreamList, Ok(list)), now, out);
            },
            now,
            out,
        );
    }

    /// Removes all streams of an account and its directory; answers like [`JetStream::account_info_request`].
    /// An account that is not known has nothing but perhaps a directory.
    pub(super) fn purge_account(
        &mut self,
        account: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Option<Answer> {
        if account.contains(['/', '\\']) {
            let text = "account name can not contain path separators";
            let refused = Err(ErrorKind::StreamGeneral.with(text));
            return Some(answer_or_error::<()>(&Call::AccountPurge { account }, refused));
        }
        let has_account = self.accounts.contains_key(account);
        let count = self.control.assignments().configs(account).count();
        let text = format!(
            "Purge request for account {account} (streams: {count}, hasAccount: {has_account})"
        );
        out.log(Level::Info, &text);
        let (waiting, account, purged) =
            (Waiting::of(request), account.to_owned(), account.to_owned());
        self.gather(
            waiting.bytes(),
            move |shard, now, out| shard.delete_all_streams(&purged, now, out),
            move |engine, parts, now, out| {
                let deleted: Result<(), ApiError> = parts.into_iter().collect();
                let removed = deleted.and_then(|()| engine.remove_account_directory(&account));
                let outcome = removed.map(|()| Initiated { initiated: true });
                let call = Call::AccountPurge { account: &account };
                waiting.answer(engine, answer_or_error(&call, outcome), now, out);
            },
            now,
            out,
        );
        None
    }

    /// Deletes this shard's streams of an account.
    fn delete_all_streams(
        &mut self,
        account: &str,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Result<(), ApiError> {
        let Some(state) = self.accounts.get(account) else { return Ok(()) };
        let streams: Vec<u64> = state.streams.values().copied().collect();
        for name in state.offline.keys().cloned().collect::<Vec<_>>() {
            self.delete_offline(account, &name, out).transpose()?;
        }
        streams.into_iter().try_for_each(|id| self.delete_stream(id, now, out).map(drop))
    }

    /// Removes the directory of a purged account. It stays if a shard has created a stream since its part of
    /// the purge: that stream's messages are acknowledged.
    fn remove_account_directory(&self, account: &str) -> Result<(), ApiError> {
        if self.control.is_opening(account) {
            return Err(
                ErrorKind::StreamGeneral.with("the streams of the account are being opened")
            );
        }
        let dir = layout::account(&self.settings.store_dir, account);
        let remove = || remove_dir_if_exists(self.disk.as_ref(), &dir);
        let removed = self.control.remove_unused_directories(account, remove).transpose();
        removed.map(drop).map_err(|error| ErrorKind::StreamGeneral.with(error))
    }
}
