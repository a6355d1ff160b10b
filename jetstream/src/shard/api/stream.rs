//! Requests about streams.

use super::dispatch::{ApiResponse, ApiResult, PendingRequest, Request, Served};
use super::info::{InfoOptions, filter_of, page_of_subjects, subjects_of};
use crate::api::error::{ApiError, ErrorKind};
use crate::api::requests::{
    MessageDeleteRequest, PageRequest, PurgeRequest, StreamConfigRequest, StreamInfoRequest,
};
use crate::api::responses::{
    ConsumerNames, LIST_LIMIT, List, MessageGet, NAMES_LIMIT, Page, PagedStreamInfo, Purged,
    Response, SUBJECTS_LIMIT, StoredMessageJson, Success,
};
use crate::shard::assets::offline::{Listed, MixedPage, STREAM_CLOSED};
use crate::shard::commit::pending_replies::SyncTarget;
use crate::shard::scheduler::store_jobs::Cost;
use crate::shard::{ConsumerId, Host, Shard, StreamEntry, StreamId};
use crate::store::message::StoredMessage;
use crate::store::read_budget::{ALLOWANCE, briefly, quickly};
use crate::store::{self, Store};
use crate::stream::{GetRequest, PurgedStore, Stream};
use crate::types::{StreamSequence, StreamState};
use crate::util::time::Timestamp;
use data_encoding::BASE64;
use std::collections::BTreeMap;

/// The response to a message get. Only an error is counted and audited.
fn get_response(request: &Request<'_>, found: Option<StoredMessage>, no_headers: bool) -> Served {
    let found = found.ok_or(ErrorKind::NoMessageFound)?;
    let message = Some(StoredMessageJson {
        subject: String::from_utf8_lossy(found.subject()).into_owned(),
        seq: found.sequence().get(),
        hdrs: if no_headers { String::new() } else { BASE64.encode(found.header()) },
        data: BASE64.encode(found.payload()),
        time: found.timestamp(),
    });
    Ok(Some(ApiResponse { is_counted: false, ..request.response(MessageGet { message }) }))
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
        let id = self.find_stream(request, request.call.stream())?;
        let entry = self.streams.get_mut(&id);
        entry.map(|entry| (id, entry)).ok_or_else(|| ErrorKind::StreamNotFound.into())
    }

    pub(crate) fn update_request(
        &mut self,
        request: &Request<'_>,
        body: StreamConfigRequest,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        let (id, config) =
            self.plan_update(request.account, request.call.stream(), &body.config, body.pedantic)?;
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
                Ok(Some(request.response(outcome?).once_durable(Some(SyncTarget::Stream(id)))))
            },
            now,
            out,
        )
    }

    pub(crate) fn info_request(
        &mut self,
        request: &Request<'_>,
        requested: StreamInfoRequest,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        self.check_online(request.account, request.call.stream())?;
        let id = self.find_stream(request, request.call.stream())?;
        let shown = InfoOptions { versions: true, domain: true, cluster: true, did_create: false };
        let mut info = self.stream_info(id, shown, now).ok_or(ErrorKind::StreamNotFound)?;
        let kind = request.response_type();
        let response = move |page, info| {
            let body = PagedStreamInfo { page, info: Some(info) };
            ApiResponse::new(Response { kind, error: None, body }.to_json())
        };
        if requested.subjects_filter.is_empty() && !requested.deleted_details {
            return Ok(Some(response(Page::default(), info)));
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

            response(page, info)
        };
        let cost = self.cost_on(id, true, false);
        self.serve_on_store(
            request,
            id,
            cost,
            add_details,
            move |_, _, response, _, _| response.map(Some),
            now,
            out,
        )
    }

    /// Returns the reply, unless it is sent when the stream is gone.
    pub(crate) fn delete_request(
        &mut self,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        let success = Success { success: true };
        if let Some(deleted) = self.delete_offline(request.account, request.call.stream()) {
            return Ok(Some(request.response(success).once_durable(Some(deleted?))));
        }
        let id = self.find_stream(request, request.call.stream())?;
        let pending = PendingRequest::new(request);
        let then = move |shard: &mut Shard, deleted: ApiResult<_>, now, out: &mut dyn Host| {
            pending.respond(shard, deleted.map(|awaited| (success, awaited)), now, out);
        };
        self.delete_stream(id, then, now, out);
        Ok(None)
    }

    pub(crate) fn purge_request(
        &mut self,
        request: &Request<'_>,
        body: PurgeRequest,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        if self.is_offline(request.account, request.call.stream()) {
            return Ok(Some(request.failure(ErrorKind::StreamGeneral.with(STREAM_CLOSED))));
        }
        let (id, entry) = self.named_stream(request)?;
        let purge = store::PurgeRequest {
            filter: filter_of(&body.filter),
            below: StreamSequence::new(body.sequence),
            keep: body.keep,
        };
        entry.stream.check_purge(&purge)?;
        let remove = move |store: &mut dyn Store| (PurgedStore::of(store, &purge), purge);
        self.serve_on_store(
            request,
            id,
            self.cost_of_change(id),
            remove,
            move |shard, request, result, now, out| {
                shard.end_removal(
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
                )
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
    ) -> Served {
        let removed = result?;
        let outcome = account(self.replica(id).ok_or(ErrorKind::StreamNotFound)?, removed);
        self.mark_dirty(id);
        self.pump_stream(id, now, out);
        Ok(Some(match outcome {
            Ok(body) => request.response(body).once_durable(Some(SyncTarget::Messages(id))),
            Err(error) => request.failure(error),
        }))
    }

    /// The lookup is tried here, then in a short job, then in a long one.
    pub(crate) fn message_get(
        &mut self,
        request: &Request<'_>,
        get: GetRequest,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        let (id, entry) = self.named_stream(request)?;
        let no_headers = get.no_headers;
        if let Some(found) = quickly(entry.stream.store(), &mut { ALLOWANCE }, |it| get.find(it)) {
            return get_response(request, found, no_headers);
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
                Ok(Ok(found)) => get_response(request, found, no_headers),
                Ok(Err(get)) => {
                    let long = move |store: &mut dyn Store| get.find(store);
                    shard.serve_on_store(
                        request,
                        id,
                        Cost::Grows,
                        long,
                        move |_, request, found, _, _| get_response(request, found?, no_headers),
                        now,
                        out,
                    )
                }
                Err(error) => Err(error),
            },
            now,
            out,
        )
    }

    pub(crate) fn message_delete(
        &mut self,
        request: &Request<'_>,
        requested: MessageDeleteRequest,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        if self.is_offline(request.account, request.call.stream()) {
            return Ok(Some(request.failure(ErrorKind::StreamMsgDeleteFailed.with(STREAM_CLOSED))));
        }
        let (id, entry) = self.named_stream(request)?;
        entry.stream.check_delete()?;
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
                shard.end_removal(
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
                )
            },
            now,
            out,
        )
    }

    pub(crate) fn consumer_names(
        &mut self,
        request: &Request<'_>,
        requested: PageRequest,
    ) -> Served {
        let all = self.consumers_of(request)?;
        let (page, part) = Page::of(&all, requested.offset, NAMES_LIMIT);
        let consumers = part.iter().map(|(name, _)| name.clone()).collect();
        Ok(Some(request.response(ConsumerNames { page, consumers })))
    }

    pub(crate) fn consumer_list(
        &mut self,
        request: &Request<'_>,
        requested: PageRequest,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        let outcome = self.consumers_of(request).map(|all| {
            let MixedPage { mut page, mut online, missing, offline } =
                MixedPage::of(all, requested.offset, LIST_LIMIT);
            let entries = online.iter().filter_map(|id| self.streams.consumer(*id));
            page.fit(entries.map(|entry| entry.consumer.config()));
            online.truncate(page.limit);
            let infos = online.into_iter().filter_map(|id| self.consumer_info(id, false, now, out));
            let assets = BTreeMap::from([("consumers", infos.collect())]);
            List { page, assets, missing, offline }
        });
        Ok(Some(request.response(outcome?)))
    }

    /// A stream's consumers by name, except those of mirrors and sources, each with its id or offline reason.
    fn consumers_of(&mut self, request: &Request<'_>) -> ApiResult<Listed<ConsumerId>> {
        let name = request.call.stream();
        if let Some(all) = self.offline_consumers(request.account, name) {
            // Consumers that are offline only because of their stream are not shown.
            let with_reason = all.iter().filter_map(|(n, reason)| Some((n, reason.clone()?)));
            let all = with_reason.map(|(name, reason)| (name.clone(), Err(reason))).collect();
            return Ok(all);
        }
        let id = self.find_stream(request, name)?;
        let Some(entry) = self.streams.get(&id) else {
            return Err(ErrorKind::StreamNotFound.into());
        };
        let shown =
            entry.consumer_ids.iter().filter(|(_, id)| !entry.direct_consumers.contains(id));
        Ok(shown.map(|(name, id)| (name.clone(), Ok(*id))).collect())
    }
}
