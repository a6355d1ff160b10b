//! Requests about streams.

use super::info::{InfoOptions, filter_of, page_of_subjects, subjects_of};
use super::request::{ApiResponse, ApiResult, Request, Served};
use crate::api::error::ErrorKind;
use crate::api::requests::{
    MessageDeleteRequest, PurgeRequest, StreamConfigRequest, StreamInfoRequest,
};
use crate::api::responses::{
    MessageGet, Page, PagedStreamInfo, Purged, Response, SUBJECTS_LIMIT, StoredMessageJson, Success,
};
use crate::shard::assets::update::store_config;
use crate::shard::commit::pending_replies::SyncTarget;
use crate::shard::entry::store_jobs::Cost;
use crate::shard::{ShardContext, StreamEntry};
use crate::store::message::StoredMessage;
use crate::store::read_budget::{ALLOWANCE, briefly, quickly};
use crate::store::{self, Store};
use crate::stream::{GetRequest, PurgedStore};
use crate::types::{StreamSequence, StreamState};
use data_encoding::BASE64;

pub(super) fn info(
    entry: &mut StreamEntry,
    request: &Request<'_>,
    requested: StreamInfoRequest,
    cx: &mut ShardContext<'_>,
) -> Served {
    let shown = InfoOptions { versions: true, domain: true, cluster: true, did_create: false };
    let mut info = entry.stream_info(shown, cx);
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
    let cost = entry.cost_on(true, false);
    request.on_store(entry, cost, add_details, cx, |_, _, response, _| Ok(Some(response)))
}

pub(super) fn update(
    entry: &mut StreamEntry,
    request: &Request<'_>,
    body: &StreamConfigRequest,
    cx: &mut ShardContext<'_>,
) -> Served {
    let (old, consumers, now) = (entry.stream.config(), entry.consumers.configs(), cx.now);
    let planner = cx.catalog.planner(request.account);
    let config = planner.assign_update(old, consumers, &body.config, body.pedantic)?;
    let update = store_config(&entry.stream, config, false, now);
    let cost = entry.cost_of_change();
    request.on_store(entry, cost, update, cx, |entry, request, updated, cx| {
        entry.adopt_config(updated, cx)?;
        let shown = InfoOptions { versions: true, domain: true, ..InfoOptions::default() };
        let info = entry.stream_info(shown, cx);
        Ok(Some(request.response(info).once_durable(Some(SyncTarget::Stream))))
    })
}

pub(super) fn purge(
    entry: &mut StreamEntry,
    request: &Request<'_>,
    body: &PurgeRequest,
    cx: &mut ShardContext<'_>,
) -> Served {
    let (filter, below) = (filter_of(&body.filter), StreamSequence::new(body.sequence));
    let purge = store::PurgeRequest { filter, below, keep: body.keep };
    entry.stream.check_purge(&purge)?;
    let remove = move |store: &mut dyn Store| (PurgedStore::of(store, &purge), purge);
    let cost = entry.cost_of_change();
    request.on_store(entry, cost, remove, cx, |entry, request, (purged, purge), cx| {
        let purged = entry.stream.end_purge(purge, purged, cx.now);
        end_removal(entry, request, purged.map(|purged| Purged { success: true, purged }), cx)
    })
}

pub(super) fn delete_message(
    entry: &mut StreamEntry,
    request: &Request<'_>,
    body: MessageDeleteRequest,
    cx: &mut ShardContext<'_>,
) -> Served {
    entry.stream.check_delete()?;
    let (sequence, mut random) = (StreamSequence::new(body.sequence), cx.files.secrets()());
    let remove = move |store: &mut dyn Store| match body.no_erase {
        true => store.remove(sequence),
        false => store.erase(sequence, &mut *random),
    };
    let cost = if body.no_erase { entry.cost_of_change() } else { entry.cost_of_erasure() };
    request.on_store(entry, cost, remove, cx, move |entry, request, removed, cx| {
        let deleted = entry.stream.end_delete(sequence, removed, cx.now);
        end_removal(entry, request, deleted.map(|()| Success { success: true }), cx)
    })
}

/// Carries out the effects of a removal. The response waits until that is durable.
fn end_removal(
    entry: &mut StreamEntry,
    request: &Request<'_>,
    outcome: ApiResult<impl serde::Serialize>,
    cx: &mut ShardContext<'_>,
) -> Served {
    entry.mark_dirty(cx);
    entry.pump_stream(cx);
    Ok(Some(match outcome {
        Ok(body) => request.response(body).once_durable(Some(SyncTarget::Messages)),
        Err(error) => request.failure(error),
    }))
}

/// The lookup is tried here, then in a short job, then in a long one.
pub(super) fn get_message(
    entry: &mut StreamEntry,
    request: &Request<'_>,
    get: GetRequest,
    cx: &mut ShardContext<'_>,
) -> Served {
    let no_headers = get.no_headers;
    if let Some(found) = quickly(entry.stream.store(), &mut { ALLOWANCE }, |it| get.find(it)) {
        return get_response(request, found, no_headers);
    }
    let short = move |store: &mut dyn Store| (briefly(store, |it| get.find(it)), get);
    request.on_store(entry, Cost::Waits, short, cx, move |entry, request, (tried, get), cx| {
        if let Some(found) = tried {
            return get_response(request, found, no_headers);
        }
        let long = move |store: &mut dyn Store| get.find(store);
        request.on_store(entry, Cost::Grows, long, cx, move |_, request, found, _| {
            get_response(request, found, no_headers)
        })
    })
}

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
