//! Requests about streams (spec 07c §C3).

use super::api::{Answer, Asker, Outcome, Request, answer, answer_or_error};
use super::beside::Cost;
use super::control::Scope;
use super::held::Awaited;
use super::info::{Shown, filter_of, page_of_subjects, subjects_of};
use super::offline::{Listed, MixedPage, STREAM_CLOSED};
use super::{JetStream, Outside, Unit};
use crate::api::decode::is_empty;
use crate::api::requests::{
    MessageDeleteRequest, PageRequest, PurgeRequest, StreamConfigRequest, StreamInfoRequest,
};
use crate::api::responses::{
    ConsumerNames, LIST_LIMIT, List, MessageGet, NAMES_LIMIT, Nothing, Page, PagedStreamInfo,
    Purged, Response, RestoreStarted, SUBJECTS_LIMIT, StoredMessageJson, Success,
};
use crate::api::shapes;
use crate::api::subjects::{Call, StreamCall};
use crate::api_error::{ApiError, ErrorKind};
use crate::headers;
use crate::quick::{ALLOWANCE, briefly, quickly};
use crate::store::{self, Store};
use crate::stream::sourcing::StreamSourceInfo;
use crate::stream::{GetRequest, PurgedStore};
use crate::time::Timestamp;
use crate::types::{StreamSequence, StreamState};
use data_encoding::BASE64;
use std::collections::BTreeMap;

/// The answer to a stream's deletion, which is sent when that is durable.
fn deletion_answer(deleted: Outcome<Option<Awaited>>) -> Answer {
    let awaited = deleted.as_ref().ok().copied().flatten();
    let call = Call::Stream { stream: "", call: StreamCall::Delete };
    answer(&call, deleted.map(|_| Success { success: true }), Success::default())
        .once_durable(awaited)
}

impl JetStream {
    /// The stream of that name in the request's account.
    pub(super) fn find_stream(&self, request: &Request<'_>, name: &str) -> Result<u64, ApiError> {
        self.stream_id(request.account, name).ok_or_else(|| ErrorKind::StreamNotFound.into())
    }

    /// The stream of that name in the account of the request.
    fn named_stream(&mut self, request: &Request<'_>, name: &str) -> Outcome<(u64, &mut Unit)> {
        let id = self.find_stream(request, name)?;
        let entry = self.streams.get_mut(&id);
        entry.map(|entry| (id, entry)).ok_or_else(|| ErrorKind::StreamNotFound.into())
    }

    pub(super) fn stream_call(
        &mut self,
        call: &Call<'_>,
        name: &str,
        what: StreamCall,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Option<Answer> {
        Some(match what {
            StreamCall::Create => {
                let created = self.create_request(name, request, now, out).transpose()?;
                self.creation_answer(created, now)
            }
            StreamCall::Update => {
                let outcome = self.update_request(name, request, now, out);
                let awaited = self.stream_id(request.account, name).map(Awaited::Stream);
                answer_or_error(call, outcome).once_durable(awaited)
            }
            StreamCall::Info => {
                let create =
                    headers::value(request.header, headers::RESPONSE_TYPE) == Some(b"create");
                let create =
                    create.then_some(Call::Stream { stream: name, call: StreamCall::Create });
                let call = create.as_ref().unwrap_or(call);
                match self.info_request(call.response_type(), name, request, now, out) {
                    Ok(json) => Answer::new(json),
                    Err(error) => {
                        let empty: PagedStreamInfo<StreamSourceInfo> =
                            PagedStreamInfo { page: Page::default(), info: None };
                        answer(call, Err(error), empty)
                    }
                }
            }
            StreamCall::Delete => return self.delete_request(name, request, now, out),
            StreamCall::Purge => {
                let executed = self.purge_request(name, request, now, out);
                let removed = self.removed_of(request, name, executed.is_ok());
                let (outcome, late) = late_failure(executed);
                let mut answer = answer(call, outcome, Purged::default());
                answer.is_error &= !late;
                answer.once_durable(removed)
            }
            StreamCall::MessageGet if self.is_offline(request.account, name) => return None,
            StreamCall::MessageGet => {
                let outcome = self.message_get(name, request, out);
                let is_counted = outcome.is_err();
                let mut answer = answer_or_error(call, outcome);
                answer.is_counted = is_counted;
                answer
            }
            StreamCall::MessageDelete => {
                let executed = self.message_delete(name, request, now, out);
                let removed = self.removed_of(request, name, executed.is_ok());
                let (outcome, late) = late_failure(executed);
                let mut answer = answer(call, outcome, Success::default());
                answer.is_error &= !late;
                answer.once_durable(removed)
            }
            StreamCall::PeerRemove
            | StreamCall::LeaderStepdown
            | StreamCall::CancelMove
            | StreamCall::PeerEvacuate => {
                answer(call, Err(ErrorKind::ClusterRequired.into()), Nothing {})
            }
            StreamCall::Snapshot => {
                let outcome = self.snapshot_request(name, request, now, out).transpose()?;
                answer_or_error(call, outcome)
            }
            StreamCall::Restore => {
                let outcome = self.restore_request(name, request, now, out);
                answer(call, outcome, RestoreStarted::default())
            }
            StreamCall::ConsumerNames => self.consumer_names(call, name, request, out),
            StreamCall::ConsumerList => self.consumer_list(call, name, request, now, out),
        })
    }

    /// What the answer of a removal waits for, if something was removed.
    fn removed_of(&self, request: &Request<'_>, name: &str, removed: bool) -> Option<Awaited> {
        self.stream_id(request.account, name).filter(|_| removed).map(Awaited::Messages)
    }

    fn create_request(
        &mut self,
        name: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Outcome<Option<u64>> {
        self.admit(request)?;
        let asked: StreamConfigRequest = self.read(request, &shapes::STREAM_CONFIG_REQUEST, out)?;
        if asked.config.name != name {
            return Err(ErrorKind::StreamMismatch.into());
        }
        if name.contains(['/', '\\']) {
            return Err(ErrorKind::StreamNameContainsPathSeparators.into());
        }
        self.create_stream(request, &asked.config, asked.pedantic, now, out)
    }

    fn update_request(
        &mut self,
        name: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Outcome<impl serde::Serialize + use<>> {
        self.admit(request)?;
        let asked: StreamConfigRequest = self.read(request, &shapes::STREAM_CONFIG_REQUEST, out)?;
        if asked.config.name != name {
            // Errors in the configuration itself are reported first.
            let planner = self.control.planner(request.account);
            let assignments = self.control.assignments();
            planner.validate(Scope::Server(&assignments), &asked.config, asked.pedantic)?;
            return Err(ErrorKind::StreamMismatch.into());
        }
        let id = self.update_stream(request, &asked.config, asked.pedantic, now, out)?;
        let shown = Shown { versions: true, domain: true, ..Shown::default() };
        self.stream_info(id, shown, now).ok_or_else(|| ErrorKind::StreamNotFound.into())
    }

    /// The JSON of the answer.
    fn info_request(
        &mut self,
        kind: String,
        name: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Outcome<Vec<u8>> {
        self.admit(request)?;
        let asked: StreamInfoRequest =
            self.read_optional(request, &shapes::STREAM_INFO_REQUEST, out)?;
        self.check_online(request.account, name)?;
        let id = self.find_stream(request, name)?;
        let shown = Shown { versions: true, domain: true, cluster: true, ..Shown::default() };
        let Some(mut info) = self.stream_info(id, shown, now) else {
            return Err(ErrorKind::StreamNotFound.into());
        };
        let json = |page, info| {
            let body = PagedStreamInfo { page, info: Some(info) };
            Response { kind, error: None, body }.to_json()
        };
        if asked.subjects_filter.is_empty() && !asked.deleted_details {
            return Ok(json(Page::default(), info));
        }
        self.on_store(request, id, move |store| {
            if asked.deleted_details {
                let consumers = info.state.consumers;
                info.state = StreamState { consumers, ..store.state() };
            }
            let mut page = Page::default();
            let filter = &asked.subjects_filter;
            let all = if filter.is_empty() { Vec::new() } else { subjects_of(store, filter) };
            // Without subjects there are no pages.
            if !all.is_empty() {
                let part;
                (page, part) = Page::of(&all, asked.offset, SUBJECTS_LIMIT);
                // Only here is a page beyond the end shown with the requested offset.
                page.offset = usize::try_from(asked.offset).unwrap_or(0);
                info.state.subjects = page_of_subjects(part);
            }
            json(page, info)
        })
    }

    /// Returns the answer, unless it is sent when the stream is gone.
    fn delete_request(
        &mut self,
        name: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Option<Answer> {
        if let Err(error) = self.admit(request) {
            return Some(deletion_answer(Err(error)));
        }
        if !is_empty(request.body) {
            return Some(deletion_answer(Err(ErrorKind::NotEmptyRequest.into())));
        }
        if let Some(deleted) = self.delete_offline(request.account, name) {
            return Some(deletion_answer(deleted.map(Some)));
        }
        let id = match self.find_stream(request, name) {
            Ok(id) => id,
            Err(error) => return Some(deletion_answer(Err(error))),
        };
        let asker = Asker::of(request);
        let then = move |engine: &mut JetStream, deleted, now, out: &mut dyn Outside| {
            asker.answer(engine, deletion_answer(deleted), now, out);
        };
        self.delete_stream(id, then, now, out);
        None
    }

    fn purge_request(
        &mut self,
        name: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Result<Purged, Failure> {
        self.admit(request)?;
        let asked: PurgeRequest =
            self.read_optional(request, &shapes::STREAM_PURGE_REQUEST, out)?;
        if asked.sequence > 0 && asked.keep > 0 {
            return Err(Failure::Early(ErrorKind::BadRequest.into()));
        }
        if self.is_offline(request.account, name) {
            return Err(Failure::Late(ErrorKind::StreamGeneral.with(STREAM_CLOSED)));
        }
        let (id, entry) = self.named_stream(request, name)?;
        let config = entry.stream.config();
        let denied = config.sealed || config.deny_purge;
        let purge = store::PurgeRequest {
            filter: filter_of(&asked.filter),
            below: StreamSequence::new(asked.sequence),
            keep: asked.keep,
        };
        if let Err(error) = entry.stream.check_purge(&purge) {
            return Err(if denied { Failure::Early(error) } else { Failure::Late(error) });
        }
        let asked = purge.clone();
        let purged = self.change_store(request, id, move |store| PurgedStore::of(store, &asked))?;
        let (_, entry) = self.named_stream(request, name)?;
        let purged = entry.stream.end_purge(purge, purged, now);
        self.mark_dirty(id);
        self.pump_stream(id, now, out);
        purged.map(|purged| Purged { success: true, purged }).map_err(Failure::Late)
    }

    fn message_get(
        &mut self,
        name: &str,
        request: &Request<'_>,
        out: &mut dyn Outside,
    ) -> Outcome<MessageGet> {
        self.admit(request)?;
        if is_empty(request.body) {
            return Err(ErrorKind::BadRequest.into());
        }
        let asked: GetRequest = self.read(request, &shapes::MSG_GET_REQUEST, out)?;
        // A contradictory request fails as such, whether or not the stream exists.
        asked.check_single()?;
        let (id, entry) = self.named_stream(request, name)?;
        let no_headers = asked.no_headers;
        let find = move |store: &mut dyn Store| asked.find(store);
        // It is tried here, then in a short task, then in a long one.
        let found = match request.beside.take_result() {
            Some(Some(found)) => Some(found),
            Some(None) => {
                self.on_store_at(Cost::Grows, request, id, move |store| Some(find(store)))?
            }
            None => match quickly(entry.stream.store(), &mut { ALLOWANCE }, &find) {
                None => self.on_store_at(Cost::Waits, request, id, |store| briefly(store, find))?,
                found => found,
            },
        };
        let found = found.flatten().ok_or(ErrorKind::NoMessageFound)?;
        let hdrs = if no_headers { String::new() } else { BASE64.encode(found.header()) };
        Ok(MessageGet {
            message: Some(StoredMessageJson {
                subject: String::from_utf8_lossy(found.subject()).into_owned(),
                seq: found.sequence().get(),
                hdrs,
                data: BASE64.encode(found.payload()),
                time: found.timestamp(),
            }),
        })
    }

    fn message_delete(
        &mut self,
        name: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Result<Success, Failure> {
        self.admit(request)?;
        if is_empty(request.body) {
            return Err(Failure::Early(ErrorKind::BadRequest.into()));
        }
        let asked: MessageDeleteRequest = self.read(request, &shapes::MSG_DELETE_REQUEST, out)?;
        if self.is_offline(request.account, name) {
            let closed = ErrorKind::StreamMsgDeleteFailed.with(STREAM_CLOSED);
            return Err(Failure::Late(closed));
        }
        let mut random = (self.secrets)();
        let (id, entry) = self.named_stream(request, name)?;
        let config = entry.stream.config();
        let denied = config.sealed || config.deny_delete;
        if let Err(error) = entry.stream.check_delete() {
            return Err(if denied { Failure::Early(error) } else { Failure::Late(error) });
        }
        let sequence = StreamSequence::new(asked.sequence);
        let removed = self.change_store(request, id, move |store| match asked.no_erase {
            true => store.remove(sequence),
            false => store.erase(sequence, &mut *random),
        })?;
        let (_, entry) = self.named_stream(request, name)?;
        let deleted = entry.stream.end_delete(sequence, removed, now);
        self.mark_dirty(id);
        self.pump_stream(id, now, out);
        deleted.map(|()| Success { success: true }).map_err(Failure::Late)
    }

    fn consumer_names(
        &mut self,
        call: &Call<'_>,
        name: &str,
        request: &Request<'_>,
        out: &mut dyn Outside,
    ) -> Answer {
        let outcome = self.consumers_of(name, request, out).map(|(asked, all)| {
            let (page, part) = Page::of(&all, asked.offset, NAMES_LIMIT);
            ConsumerNames { page, consumers: part.iter().map(|(name, _)| name.clone()).collect() }
        });
        answer(call, outcome, ConsumerNames::default())
    }

    fn consumer_list(
        &mut self,
        call: &Call<'_>,
        name: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Answer {
        let outcome = self.consumers_of(name, request, out).map(|(asked, all)| {
            let MixedPage { page, online, missing, offline } =
                MixedPage::of(all, asked.offset, LIST_LIMIT);
            let infos = online.into_iter().filter_map(|id| self.consumer_info(id, false, now, out));
            let assets = BTreeMap::from([("consumers", infos.collect())]);
            List { page, assets, missing, offline }
        });
        answer(call, outcome, List::empty("consumers"))
    }

    /// A stream's consumers by name, except those of mirrors and sources, each with its id or offline reason.
    fn consumers_of(
        &mut self,
        name: &str,
        request: &Request<'_>,
        out: &mut dyn Outside,
    ) -> Outcome<(PageRequest, Listed)> {
        self.admit(request)?;
        let asked: PageRequest = self.read_optional(request, &shapes::CONSUMERS_REQUEST, out)?;
        if let Some(all) = self.offline_consumers(request.account, name) {
            // Consumers that are offline only because of their stream are not shown.
            let with_reason = all.iter().filter_map(|(n, reason)| Some((n, reason.clone()?)));
            let all = with_reason.map(|(name, reason)| (name.clone(), Err(reason))).collect();
            return Ok((asked, all));
        }
        let id = self.find_stream(request, name)?;
        let Some(entry) = self.streams.get(&id) else {
            return Err(ErrorKind::StreamNotFound.into());
        };
        let shown =
            entry.consumer_ids.iter().filter(|(_, id)| !entry.direct_consumers.contains(id));
        Ok((asked, shown.map(|(name, id)| (name.clone(), Ok(*id))).collect()))
    }
}

/// An error from validation (`Early`) or from the operation itself (`Late`). Only the former counts as an API error.
enum Failure {
    Early(ApiError),
    Late(ApiError),
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Failure {
        Failure::Early(error)
    }
}

fn late_failure<T>(executed: Result<T, Failure>) -> (Outcome<T>, bool) {
    match executed {
        Ok(done) => (Ok(done), false),
        Err(Failure::Early(error)) => (Err(error), false),
        Err(Failure::Late(error)) => (Err(error), true),
    }
}
