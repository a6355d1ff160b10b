//! Requests about streams.

use super::dispatch::{
    ApiResponse, ApiResult, PendingRequest, Request, respond, response_or_error,
};
use super::info::{InfoOptions, filter_of, page_of_subjects, subjects_of};
use crate::api::decode::is_empty;
use crate::api::error::{ApiError, ErrorKind};
use crate::api::requests::{
    MessageDeleteRequest, PageRequest, PurgeRequest, StreamConfigRequest, StreamInfoRequest,
};
use crate::api::responses::{
    ConsumerNames, EmptyBody, LIST_LIMIT, List, MessageGet, NAMES_LIMIT, Page, PagedStreamInfo,
    Purged, Response, RestoreStarted, SUBJECTS_LIMIT, StoredMessageJson, Success,
};
use crate::api::shapes;
use crate::api::subjects::{Call, StreamCall};
use crate::headers;
use crate::shard::assets::offline::{Listed, MixedPage, STREAM_CLOSED};
use crate::shard::catalog::Scope;
use crate::shard::commit::pending_replies::SyncTarget;
use crate::shard::scheduler::job::Cost;
use crate::shard::{Host, Shard, StreamEntry};
use crate::store::read_budget::{ALLOWANCE, briefly, quickly};
use crate::store::{self, Store};
use crate::stream::sourcing::StreamSourceInfo;
use crate::stream::{GetRequest, PurgedStore};
use crate::types::{StreamSequence, StreamState};
use crate::util::time::Timestamp;
use data_encoding::BASE64;
use std::collections::BTreeMap;

/// The reply to a stream's deletion, which is sent when that is durable.
fn deletion_response(deleted: ApiResult<Option<SyncTarget>>) -> ApiResponse {
    let awaited = deleted.as_ref().ok().copied().flatten();
    let call = Call::Stream { stream: "", call: StreamCall::Delete };
    respond(&call, deleted.map(|_| Success { success: true }), Success::default())
        .once_durable(awaited)
}

impl Shard {
    /// The stream of that name in the request's account.
    pub(crate) fn find_stream(&self, request: &Request<'_>, name: &str) -> Result<u64, ApiError> {
        self.stream_id(request.account, name).ok_or_else(|| ErrorKind::StreamNotFound.into())
    }

    /// The stream of that name in the account of the request.
    fn named_stream(
        &mut self,
        request: &Request<'_>,
        name: &str,
    ) -> ApiResult<(u64, &mut StreamEntry)> {
        let id = self.find_stream(request, name)?;
        let entry = self.streams.get_mut(&id);
        entry.map(|entry| (id, entry)).ok_or_else(|| ErrorKind::StreamNotFound.into())
    }

    pub(crate) fn stream_call(
        &mut self,
        call: &Call<'_>,
        name: &str,
        what: StreamCall,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ApiResponse> {
        Some(match what {
            StreamCall::Create => {
                let created = self.create_request(name, request, now, out).transpose()?;
                self.creation_response(created, now)
            }
            StreamCall::Update => {
                let outcome = self.update_request(name, request, now, out);
                let awaited = self.stream_id(request.account, name).map(SyncTarget::Stream);
                response_or_error(call, outcome).once_durable(awaited)
            }
            StreamCall::Info => {
                let create =
                    headers::value(request.header, headers::RESPONSE_TYPE) == Some(b"create");
                let create =
                    create.then_some(Call::Stream { stream: name, call: StreamCall::Create });
                let call = create.as_ref().unwrap_or(call);
                match self.info_request(call.response_type(), name, request, now, out) {
                    Ok(json) => ApiResponse::new(json),
                    Err(error) => {
                        let empty: PagedStreamInfo<StreamSourceInfo> =
                            PagedStreamInfo { page: Page::default(), info: None };
                        respond(call, Err(error), empty)
                    }
                }
            }
            StreamCall::Delete => return self.delete_request(name, request, now, out),
            StreamCall::Purge => {
                let executed = self.purge_request(name, request, now, out);
                let removed = self.removed_of(request, name, executed.is_ok());
                let (outcome, late) = late_failure(executed);
                let mut response = respond(call, outcome, Purged::default());
                response.is_error &= !late;
                response.once_durable(removed)
            }
            StreamCall::MessageGet if self.is_offline(request.account, name) => return None,
            StreamCall::MessageGet => {
                let outcome = self.message_get(name, request, out);
                let is_counted = outcome.is_err();
                let mut response = response_or_error(call, outcome);
                response.is_counted = is_counted;
                response
            }
            StreamCall::MessageDelete => {
                let executed = self.message_delete(name, request, now, out);
                let removed = self.removed_of(request, name, executed.is_ok());
                let (outcome, late) = late_failure(executed);
                let mut response = respond(call, outcome, Success::default());
                response.is_error &= !late;
                response.once_durable(removed)
            }
            StreamCall::PeerRemove
            | StreamCall::LeaderStepdown
            | StreamCall::CancelMove
            | StreamCall::PeerEvacuate => {
                respond(call, Err(ErrorKind::ClusterRequired.into()), EmptyBody {})
            }
            StreamCall::Snapshot => {
                let outcome = self.snapshot_request(name, request, now, out).transpose()?;
                response_or_error(call, outcome)
            }
            StreamCall::Restore => {
                let outcome = self.restore_request(name, request, now, out);
                respond(call, outcome, RestoreStarted::default())
            }
            StreamCall::ConsumerNames => self.consumer_names(call, name, request, out),
            StreamCall::ConsumerList => self.consumer_list(call, name, request, now, out),
        })
    }

    /// What the reply of a removal waits for, if something was removed.
    fn removed_of(&self, request: &Request<'_>, name: &str, removed: bool) -> Option<SyncTarget> {
        self.stream_id(request.account, name).filter(|_| removed).map(SyncTarget::Messages)
    }

    fn create_request(
        &mut self,
        name: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> ApiResult<Option<u64>> {
        self.admit(request)?;
        let requested: StreamConfigRequest =
            self.read(request, &shapes::STREAM_CONFIG_REQUEST, out)?;
        if requested.config.name != name {
            return Err(ErrorKind::StreamMismatch.into());
        }
        if name.contains(['/', '\\']) {
            return Err(ErrorKind::StreamNameContainsPathSeparators.into());
        }
        self.create_stream(request, &requested.config, requested.pedantic, now, out)
    }

    fn update_request(
        &mut self,
        name: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> ApiResult<impl serde::Serialize + use<>> {
        self.admit(request)?;
        let requested: StreamConfigRequest =
            self.read(request, &shapes::STREAM_CONFIG_REQUEST, out)?;
        if requested.config.name != name {
            // Errors in the configuration itself are reported first.
            let planner = self.catalog.planner(request.account);
            let assignments = self.catalog.assignments();
            planner.validate(Scope::Server(&assignments), &requested.config, requested.pedantic)?;
            return Err(ErrorKind::StreamMismatch.into());
        }
        let id = self.update_stream(request, &requested.config, requested.pedantic, now, out)?;
        let shown = InfoOptions { versions: true, domain: true, ..InfoOptions::default() };
        self.stream_info(id, shown, now).ok_or_else(|| ErrorKind::StreamNotFound.into())
    }

    /// The JSON of the reply.
    fn info_request(
        &mut self,
        kind: String,
        name: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> ApiResult<Vec<u8>> {
        self.admit(request)?;
        let requested: StreamInfoRequest =
            self.read_optional(request, &shapes::STREAM_INFO_REQUEST, out)?;
        self.check_online(request.account, name)?;
        let id = self.find_stream(request, name)?;
        let shown =
            InfoOptions { versions: true, domain: true, cluster: true, ..InfoOptions::default() };
        let Some(mut info) = self.stream_info(id, shown, now) else {
            return Err(ErrorKind::StreamNotFound.into());
        };
        let json = |page, info| {
            let body = PagedStreamInfo { page, info: Some(info) };
            Response { kind, error: None, body }.to_json()
        };
        if requested.subjects_filter.is_empty() && !requested.deleted_details {
            return Ok(json(Page::default(), info));
        }
        self.on_store(request, id, move |store| {
            if requested.deleted_details {
                let consumers = info.state.consumers;
                info.state = StreamState { consumers, ..store.state() };
            }
            let mut page = Page::default();
            let filter = &requested.subjects_filter;
            let all = if filter.is_empty() { Vec::new() } else { subjects_of(store, filter) };
            // Without subjects there are no pages.
            if !all.is_empty() {
                let part;
                (page, part) = Page::of(&all, requested.offset, SUBJECTS_LIMIT);
                // Only here is a page beyond the end shown with the requested offset.
                page.offset = usize::try_from(requested.offset).unwrap_or(0);
                info.state.subjects = page_of_subjects(part);
            }
            json(page, info)
        })
    }

    /// Returns the reply, unless it is sent when the stream is gone.
    fn delete_request(
        &mut self,
        name: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ApiResponse> {
        if let Err(error) = self.admit(request) {
            return Some(deletion_response(Err(error)));
        }
        if !is_empty(request.body) {
            return Some(deletion_response(Err(ErrorKind::NotEmptyRequest.into())));
        }
        if let Some(deleted) = self.delete_offline(request.account, name) {
            return Some(deletion_response(deleted.map(Some)));
        }
        let id = match self.find_stream(request, name) {
            Ok(id) => id,
            Err(error) => return Some(deletion_response(Err(error))),
        };
        let requester = PendingRequest::of(request);
        let then = move |engine: &mut Shard, deleted, now, out: &mut dyn Host| {
            requester.respond(engine, deletion_response(deleted), now, out);
        };
        self.delete_stream(id, then, now, out);
        None
    }

    fn purge_request(
        &mut self,
        name: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Result<Purged, Failure> {
        self.admit(request)?;
        let requested: PurgeRequest =
            self.read_optional(request, &shapes::STREAM_PURGE_REQUEST, out)?;
        if requested.sequence > 0 && requested.keep > 0 {
            return Err(Failure::Early(ErrorKind::BadRequest.into()));
        }
        if self.is_offline(request.account, name) {
            return Err(Failure::Late(ErrorKind::StreamGeneral.with(STREAM_CLOSED)));
        }
        let (id, entry) = self.named_stream(request, name)?;
        let config = entry.stream.config();
        let denied = config.sealed || config.deny_purge;
        let purge = store::PurgeRequest {
            filter: filter_of(&requested.filter),
            below: StreamSequence::new(requested.sequence),
            keep: requested.keep,
        };
        if let Err(error) = entry.stream.check_purge(&purge) {
            return Err(if denied { Failure::Early(error) } else { Failure::Late(error) });
        }
        let requested = purge.clone();
        let purged =
            self.change_store(request, id, move |store| PurgedStore::of(store, &requested))?;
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
        out: &mut dyn Host,
    ) -> ApiResult<MessageGet> {
        self.admit(request)?;
        if is_empty(request.body) {
            return Err(ErrorKind::BadRequest.into());
        }
        let requested: GetRequest = self.read(request, &shapes::MSG_GET_REQUEST, out)?;
        // A contradictory request fails as such, whether or not the stream exists.
        requested.check_single()?;
        let (id, entry) = self.named_stream(request, name)?;
        let no_headers = requested.no_headers;
        let find = move |store: &mut dyn Store| requested.find(store);
        // It is tried here, then in a short task, then in a long one.
        let found = match request.background.take_result() {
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
        out: &mut dyn Host,
    ) -> Result<Success, Failure> {
        self.admit(request)?;
        if is_empty(request.body) {
            return Err(Failure::Early(ErrorKind::BadRequest.into()));
        }
        let requested: MessageDeleteRequest =
            self.read(request, &shapes::MSG_DELETE_REQUEST, out)?;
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
        let sequence = StreamSequence::new(requested.sequence);
        let removed = self.change_store(request, id, move |store| match requested.no_erase {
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
        out: &mut dyn Host,
    ) -> ApiResponse {
        let outcome = self.consumers_of(name, request, out).map(|(requested, all)| {
            let (page, part) = Page::of(&all, requested.offset, NAMES_LIMIT);
            ConsumerNames { page, consumers: part.iter().map(|(name, _)| name.clone()).collect() }
        });
        respond(call, outcome, ConsumerNames::default())
    }

    fn consumer_list(
        &mut self,
        call: &Call<'_>,
        name: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> ApiResponse {
        let outcome = self.consumers_of(name, request, out).map(|(requested, all)| {
            let MixedPage { mut page, mut online, missing, offline } =
                MixedPage::of(all, requested.offset, LIST_LIMIT);
            let entries = online.iter().filter_map(|id| self.streams.consumer(*id));
            page.fit(entries.map(|entry| entry.consumer.config()));
            online.truncate(page.limit);
            let infos = online.into_iter().filter_map(|id| self.consumer_info(id, false, now, out));
            let assets = BTreeMap::from([("consumers", infos.collect())]);
            List { page, assets, missing, offline }
        });
        respond(call, outcome, List::empty("consumers"))
    }

    /// A stream's consumers by name, except those of mirrors and sources, each with its id or offline reason.
    fn consumers_of(
        &mut self,
        name: &str,
        request: &Request<'_>,
        out: &mut dyn Host,
    ) -> ApiResult<(PageRequest, Listed)> {
        self.admit(request)?;
        let requested: PageRequest =
            self.read_optional(request, &shapes::CONSUMERS_REQUEST, out)?;
        if let Some(all) = self.offline_consumers(request.account, name) {
            // Consumers that are offline only because of their stream are not shown.
            let with_reason = all.iter().filter_map(|(n, reason)| Some((n, reason.clone()?)));
            let all = with_reason.map(|(name, reason)| (name.clone(), Err(reason))).collect();
            return Ok((requested, all));
        }
        let id = self.find_stream(request, name)?;
        let Some(entry) = self.streams.get(&id) else {
            return Err(ErrorKind::StreamNotFound.into());
        };
        let shown =
            entry.consumer_ids.iter().filter(|(_, id)| !entry.direct_consumers.contains(id));
        Ok((requested, shown.map(|(name, id)| (name.clone(), Ok(*id))).collect()))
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

fn late_failure<T>(executed: Result<T, Failure>) -> (ApiResult<T>, bool) {
    match executed {
        Ok(done) => (Ok(done), false),
        Err(Failure::Early(error)) => (Err(error), false),
        Err(Failure::Late(error)) => (Err(error), true),
    }
}
