//! Requests about streams.

use super::dispatch::{
    ApiResponse, ApiResult, Body, PendingRequest, Request, respond, response_or_error,
};
use super::info::{InfoOptions, filter_of, page_of_subjects, subjects_of};
use crate::api::decode::is_empty;
use crate::api::error::{ApiError, ErrorKind};
use crate::api::requests::{
    MessageDeleteRequest, PageRequest, PurgeRequest, StreamConfigRequest, StreamInfoRequest,
};
use crate::api::responses::{
    ConsumerNames, EmptyBody, LIST_LIMIT, List, MessageGet, NAMES_LIMIT, Page, PagedStreamInfo,
    Purged, Response, RestoreStarted, SUBJECTS_LIMIT, StoredMessageJson, StreamInfo, Success,
};
use crate::api::shapes;
use crate::api::subjects::{Call, StreamCall};
use crate::config::StreamConfig;
use crate::headers;
use crate::shard::assets::offline::{Listed, MixedPage, STREAM_CLOSED};
use crate::shard::catalog::Scope;
use crate::shard::commit::pending_replies::SyncTarget;
use crate::shard::scheduler::store_jobs::Cost;
use crate::shard::{ConsumerId, Host, Shard, StreamEntry, StreamId};
use crate::store::message::StoredMessage;
use crate::store::read_budget::{ALLOWANCE, briefly, quickly};
use crate::store::{self, Store};
use crate::stream::sourcing::StreamSourceInfo;
use crate::stream::{GetRequest, PurgedStore, Stream};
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

/// The response to a message get. Only an error is counted and audited.
fn get_response(found: ApiResult<Option<StoredMessage>>, no_headers: bool) -> Option<ApiResponse> {
    let found = found.and_then(|found| Ok(found.ok_or(ErrorKind::NoMessageFound)?));
    let outcome = found.map(|found| MessageGet {
        message: Some(StoredMessageJson {
            subject: String::from_utf8_lossy(found.subject()).into_owned(),
            seq: found.sequence().get(),
            hdrs: if no_headers { String::new() } else { BASE64.encode(found.header()) },
            data: BASE64.encode(found.payload()),
            time: found.timestamp(),
        }),
    });
    let (call, is_counted) =
        (Call::Stream { stream: "", call: StreamCall::MessageGet }, outcome.is_err());
    Some(ApiResponse { is_counted, ..response_or_error(&call, outcome) })
}

impl Shard {
    /// The stream of that name in the request's account.
    pub(crate) fn find_stream(
        &self,
        request: &Request<'_>,
        name: &str,
    ) -> Result<StreamId, ApiError> {
        self.stream_id(request.account, name).ok_or_else(|| ErrorKind::StreamNotFound.into())
    }

    /// The stream that a request names.
    fn named_stream(&mut self, request: &Request<'_>) -> ApiResult<(StreamId, &mut StreamEntry)> {
        let id = self.find_stream(request, request.stream())?;
        let entry = self.streams.get_mut(&id);
        entry.map(|entry| (id, entry)).ok_or_else(|| ErrorKind::StreamNotFound.into())
    }

    pub(crate) fn stream_call(
        &mut self,
        call: StreamCall,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ApiResponse> {
        use shapes::*;
        match call {
            StreamCall::Create => {
                self.with_body(request, &STREAM_CONFIG_REQUEST, Shard::create_request, now, out)
            }
            StreamCall::Update => {
                self.with_body(request, &STREAM_CONFIG_REQUEST, Shard::update_request, now, out)
            }
            StreamCall::Info => self.with_optional_body(
                request,
                &STREAM_INFO_REQUEST,
                Shard::info_request,
                now,
                out,
            ),
            StreamCall::Delete => self.delete_request(request.stream(), request, now, out),
            StreamCall::Purge => self.with_optional_body(
                request,
                &STREAM_PURGE_REQUEST,
                Shard::purge_request,
                now,
                out,
            ),
            StreamCall::MessageGet if self.is_offline(request.account, request.stream()) => None,
            StreamCall::MessageGet => {
                self.with_body(request, &MSG_GET_REQUEST, Shard::message_get, now, out)
            }
            StreamCall::MessageDelete => {
                self.with_body(request, &MSG_DELETE_REQUEST, Shard::message_delete, now, out)
            }
            StreamCall::PeerRemove
            | StreamCall::LeaderStepdown
            | StreamCall::CancelMove
            | StreamCall::PeerEvacuate => {
                Some(respond(&request.call, Err(ErrorKind::ClusterRequired.into()), EmptyBody {}))
            }
            StreamCall::Snapshot => {
                self.with_body(request, &SNAPSHOT_REQUEST, Shard::snapshot_request, now, out)
            }
            StreamCall::Restore => self.with_body(
                request,
                &RESTORE_REQUEST,
                |shard, request, body, now, out| {
                    let outcome = shard.restore_request(request, body, now, out);
                    Some(respond(&request.call, outcome, RestoreStarted::default()))
                },
                now,
                out,
            ),
            StreamCall::ConsumerNames => self.with_optional_body(
                request,
                &CONSUMERS_REQUEST,
                Shard::consumer_names,
                now,
                out,
            ),
            StreamCall::ConsumerList => {
                self.with_optional_body(request, &CONSUMERS_REQUEST, Shard::consumer_list, now, out)
            }
        }
    }

    fn create_request(
        &mut self,
        request: &Request<'_>,
        body: Body<StreamConfigRequest>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ApiResponse> {
        let created = self.admit(request).and_then(|()| {
            let (name, requested) = (request.stream(), body.get(request, out)?);
            if requested.config.name != name {
                return Err(ErrorKind::StreamMismatch.into());
            }
            if name.contains(['/', '\\']) {
                return Err(ErrorKind::StreamNameContainsPathSeparators.into());
            }
            self.create_stream(request, &requested.config, requested.pedantic, now, out)
        });
        Some(self.creation_response(created.transpose()?, now))
    }

    fn check_update(
        &self,
        request: &Request<'_>,
        body: Body<StreamConfigRequest>,
        out: &mut dyn Host,
    ) -> ApiResult<(StreamId, StreamConfig)> {
        self.admit(request)?;
        let requested = body.get(request, out)?;
        if requested.config.name != request.stream() {
            // Errors in the configuration itself are reported first.
            let planner = self.catalog.planner(request.account);
            let assignments = self.catalog.assignments();
            planner.validate(Scope::Server(&assignments), &requested.config, requested.pedantic)?;
            return Err(ErrorKind::StreamMismatch.into());
        }
        self.plan_update(request.account, &requested.config, requested.pedantic)
    }

    fn update_request(
        &mut self,
        request: &Request<'_>,
        body: Body<StreamConfigRequest>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ApiResponse> {
        let (id, config) = match self.check_update(request, body, out) {
            Ok(planned) => planned,
            Err(error) => return Some(response_or_error::<()>(&request.call, Err(error))),
        };
        let update =
            move |store: &mut dyn Store| (config.clone(), store.update_config(config, now));
        self.serve_on_store(
            request,
            id,
            self.cost_of_change(id),
            update,
            move |shard, request, result, now, out| {
                let outcome = result.and_then(|(config, updated)| {
                    // Once the store has the configuration, it is too late to refuse it.
                    shard.adopt_config(id, config, now, out);
                    updated.map_err(|error| ErrorKind::StreamUpdate.with(error))?;
                    let shown =
                        InfoOptions { versions: true, domain: true, ..InfoOptions::default() };
                    shard
                        .stream_info(id, shown, now)
                        .ok_or_else(|| ErrorKind::StreamNotFound.into())
                });
                Some(
                    response_or_error(&request.call, outcome)
                        .once_durable(Some(SyncTarget::Stream(id))),
                )
            },
            now,
            out,
        )
    }

    fn info_request(
        &mut self,
        request: &Request<'_>,
        body: Body<StreamInfoRequest>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ApiResponse> {
        let is_create = headers::value(request.header, headers::RESPONSE_TYPE) == Some(b"create");
        let call = if is_create { StreamCall::Create } else { StreamCall::Info };
        let call = Call::Stream { stream: "", call };
        let response = move |json: ApiResult<Vec<u8>>| {
            let empty: PagedStreamInfo<StreamSourceInfo> =
                PagedStreamInfo { page: Page::default(), info: None };
            Some(json.map_or_else(|error| respond(&call, Err(error), empty), ApiResponse::new))
        };
        let json = move |page, info: StreamInfo<StreamSourceInfo>| {
            let body = PagedStreamInfo { page, info: Some(info) };
            Response { kind: call.response_type(), error: None, body }.to_json()
        };
        let found = self.admit(request).and_then(|()| {
            let requested = body.get(request, out)?;
            self.check_online(request.account, request.stream())?;
            let id = self.find_stream(request, request.stream())?;
            let shown = InfoOptions {
                versions: true,
                domain: true,
                cluster: true,
                ..InfoOptions::default()
            };
            Ok((id, requested, self.stream_info(id, shown, now).ok_or(ErrorKind::StreamNotFound)?))
        });
        let (id, requested, mut info) = match found {
            Ok(found) => found,
            Err(error) => return response(Err(error)),
        };
        if requested.subjects_filter.is_empty() && !requested.deleted_details {
            return response(Ok(json(Page::default(), info)));
        }
        let add_details = move |store: &mut dyn Store| {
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
        };
        let cost = self.cost_on(id, true, false);
        self.serve_on_store(
            request,
            id,
            cost,
            add_details,
            move |_, _, json, _, _| response(json),
            now,
            out,
        )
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
        let requester = PendingRequest::new(request);
        let then = move |engine: &mut Shard, deleted, now, out: &mut dyn Host| {
            requester.respond(engine, deletion_response(deleted), now, out);
        };
        self.delete_stream(id, then, now, out);
        None
    }

    fn check_purge(
        &mut self,
        request: &Request<'_>,
        body: Body<PurgeRequest>,
        out: &mut dyn Host,
    ) -> Result<(StreamId, store::PurgeRequest), Failure> {
        self.admit(request)?;
        let requested = body.get(request, out)?;
        if requested.sequence > 0 && requested.keep > 0 {
            return Err(Failure::Early(ErrorKind::BadRequest.into()));
        }
        if self.is_offline(request.account, request.stream()) {
            return Err(Failure::Late(ErrorKind::StreamGeneral.with(STREAM_CLOSED)));
        }
        let (id, entry) = self.named_stream(request)?;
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
        Ok((id, purge))
    }

    fn purge_request(
        &mut self,
        request: &Request<'_>,
        body: Body<PurgeRequest>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ApiResponse> {
        let (id, purge) = match self.check_purge(request, body, out) {
            Ok(checked) => checked,
            Err(failure) => return Some(failure.response::<Purged>(&request.call)),
        };
        let remove = move |store: &mut dyn Store| (PurgedStore::of(store, &purge), purge);
        self.serve_on_store(
            request,
            id,
            self.cost_of_change(id),
            remove,
            move |shard, request, result, now, out| {
                Some(shard.end_removal(
                    request,
                    id,
                    result,
                    |stream, (purged, purge)| {
                        stream
                            .end_purge(purge, purged, now)
                            .map(|purged| Purged { success: true, purged })
                    },
                    now,
                    out,
                ))
            },
            now,
            out,
        )
    }

    /// Has a stream account for what its store has removed. The response waits until that is durable.
    fn end_removal<T, B: serde::Serialize + Default>(
        &mut self,
        request: &Request<'_>,
        id: StreamId,
        result: ApiResult<T>,
        account: impl FnOnce(&mut Stream, T) -> ApiResult<B>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> ApiResponse {
        let outcome = match (result, self.streams.get_mut(&id)) {
            (Ok(removed), Some(entry)) => {
                account(&mut entry.stream, removed).map_err(Failure::Late)
            }
            (Ok(_), None) => Err(Failure::Early(ErrorKind::StreamNotFound.into())),
            (Err(error), _) => Err(Failure::Early(error)),
        };
        self.mark_dirty(id);
        self.pump_stream(id, now, out);
        match outcome {
            Ok(body) => response_or_error(&request.call, Ok(body))
                .once_durable(Some(SyncTarget::Messages(id))),
            Err(failure) => failure.response::<B>(&request.call),
        }
    }

    /// The lookup is tried here, then in a short job, then in a long one.
    fn message_get(
        &mut self,
        request: &Request<'_>,
        body: Body<GetRequest>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ApiResponse> {
        let checked = self.admit(request).and_then(|()| {
            if is_empty(request.body) {
                return Err(ErrorKind::BadRequest.into());
            }
            let requested = body.get(request, out)?;
            // A contradictory request fails as such, whether or not the stream exists.
            requested.check_single()?;
            Ok((requested, self.named_stream(request)?))
        });
        let (get, (id, entry)) = match checked {
            Ok(checked) => checked,
            Err(error) => return get_response(Err(error), false),
        };
        let no_headers = get.no_headers;
        if let Some(found) = quickly(entry.stream.store(), &mut { ALLOWANCE }, |it| get.find(it)) {
            return get_response(Ok(found), no_headers);
        }
        let short = move |store: &mut dyn Store| {
            briefly(store, |it| get.find(it)).ok_or_else(|| Box::new(get))
        };
        self.serve_on_store(
            request,
            id,
            Cost::Waits,
            short,
            move |shard, request, tried, now, out| match tried {
                Ok(Ok(found)) => get_response(Ok(found), no_headers),
                Ok(Err(get)) => {
                    let long = move |store: &mut dyn Store| get.find(store);
                    shard.serve_on_store(
                        request,
                        id,
                        Cost::Grows,
                        long,
                        move |_, _, found, _, _| get_response(found, no_headers),
                        now,
                        out,
                    )
                }
                Err(error) => get_response(Err(error), no_headers),
            },
            now,
            out,
        )
    }

    fn check_message_delete(
        &mut self,
        request: &Request<'_>,
        body: Body<MessageDeleteRequest>,
        out: &mut dyn Host,
    ) -> Result<(StreamId, MessageDeleteRequest), Failure> {
        self.admit(request)?;
        if is_empty(request.body) {
            return Err(Failure::Early(ErrorKind::BadRequest.into()));
        }
        let requested = body.get(request, out)?;
        if self.is_offline(request.account, request.stream()) {
            return Err(Failure::Late(ErrorKind::StreamMsgDeleteFailed.with(STREAM_CLOSED)));
        }
        let (id, entry) = self.named_stream(request)?;
        let config = entry.stream.config();
        let denied = config.sealed || config.deny_delete;
        if let Err(error) = entry.stream.check_delete() {
            return Err(if denied { Failure::Early(error) } else { Failure::Late(error) });
        }
        Ok((id, requested))
    }

    fn message_delete(
        &mut self,
        request: &Request<'_>,
        body: Body<MessageDeleteRequest>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ApiResponse> {
        let (id, requested) = match self.check_message_delete(request, body, out) {
            Ok(checked) => checked,
            Err(failure) => return Some(failure.response::<Success>(&request.call)),
        };
        let (sequence, mut random) = (StreamSequence::new(requested.sequence), (self.secrets)());
        let remove = move |store: &mut dyn Store| match requested.no_erase {
            true => store.remove(sequence),
            false => store.erase(sequence, &mut *random),
        };
        self.serve_on_store(
            request,
            id,
            self.cost_of_change(id),
            remove,
            move |shard, request, result, now, out| {
                Some(shard.end_removal(
                    request,
                    id,
                    result,
                    |stream, removed| {
                        stream
                            .end_delete(sequence, removed, now)
                            .map(|()| Success { success: true })
                    },
                    now,
                    out,
                ))
            },
            now,
            out,
        )
    }

    fn consumer_names(
        &mut self,
        request: &Request<'_>,
        body: Body<PageRequest>,
        _: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ApiResponse> {
        let outcome = self.consumers_of(request, body, out).map(|(requested, all)| {
            let (page, part) = Page::of(&all, requested.offset, NAMES_LIMIT);
            ConsumerNames { page, consumers: part.iter().map(|(name, _)| name.clone()).collect() }
        });
        Some(respond(&request.call, outcome, ConsumerNames::default()))
    }

    fn consumer_list(
        &mut self,
        request: &Request<'_>,
        body: Body<PageRequest>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ApiResponse> {
        let outcome = self.consumers_of(request, body, out).map(|(requested, all)| {
            let MixedPage { mut page, mut online, missing, offline } =
                MixedPage::of(all, requested.offset, LIST_LIMIT);
            let entries = online.iter().filter_map(|id| self.streams.consumer(*id));
            page.fit(entries.map(|entry| entry.consumer.config()));
            online.truncate(page.limit);
            let infos = online.into_iter().filter_map(|id| self.consumer_info(id, false, now, out));
            let assets = BTreeMap::from([("consumers", infos.collect())]);
            List { page, assets, missing, offline }
        });
        Some(respond(&request.call, outcome, List::empty("consumers")))
    }

    /// A stream's consumers by name, except those of mirrors and sources, each with its id or offline reason.
    fn consumers_of(
        &mut self,
        request: &Request<'_>,
        body: Body<PageRequest>,
        out: &mut dyn Host,
    ) -> ApiResult<(PageRequest, Listed<ConsumerId>)> {
        self.admit(request)?;
        let (name, requested) = (request.stream(), body.get(request, out)?);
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

impl Failure {
    /// The response, with an empty body of type `B`.
    fn response<B: serde::Serialize + Default>(self, call: &Call<'_>) -> ApiResponse {
        let is_error = matches!(self, Failure::Early(_));
        let (Failure::Early(error) | Failure::Late(error)) = self;
        ApiResponse { is_error, ..respond(call, Err(error), B::default()) }
    }
}
