//! Requests about streams.
//!
//! Invariant: the reply to a change waits until the change is durable.

use super::consumer::ConsumerApi;
use super::info::{InfoOptions, filter_of, page_of_subjects, subjects_per_page};
use super::request::{ApiResponse, ApiResult, HandlerResult, Request};
use crate::shard::assets::update::StreamUpdate;
use crate::shard::backup::snapshot;
use crate::shard::commit::pending_replies::SyncTarget;
use crate::shard::entry::await_download;
use crate::shard::entry::slow_read::arm_after_reads;
use crate::shard::entry::store_jobs::{Cost, cost_of_purge, is_quick_purge, may_become_quick};
use crate::shard::scheduler::store_queue::StoreState;
use crate::shard::{ShardContext, StreamEntry};
use data_encoding::BASE64;
use jetstream_api::error::ErrorKind;
use jetstream_api::headers;
use jetstream_api::requests::{
    MessageDeleteRequest, PurgeRequest, SnapshotRequest, StreamConfigRequest, StreamInfoRequest,
};
use jetstream_api::responses::{
    MessageBatch, MessageGet, Page, PagedStreamInfo, PurgeResponse, Response, StoredMessageJson,
    Success,
};
use jetstream_api::stream::get_request::GetRequest;
use jetstream_api::types::{StreamSequence, StreamState};
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::filter::SubjectFilter;
use jetstream_store::limits::LARGE;
use jetstream_store::message::StoredMessage;
use jetstream_store::read_budget::{ALLOWANCE, briefly, quickly};
use jetstream_store::{Access, Store};
use jetstream_stream::{FollowingMessages, PurgedStore, find_message, read_following};

/// A job lists subjects that may have more bytes than this, because JSON escaping may expand each
/// byte to six.
const MAX_LISTED_BYTES: u64 = 512 << 10;

/// The handlers of one request about a running stream.
pub(super) struct StreamApi<'a, 'cx> {
    entry: &'a mut StreamEntry,
    request: &'a Request<'a>,
    cx: &'a mut ShardContext<'cx>,
}

impl<'a, 'cx> StreamApi<'a, 'cx> {
    pub(super) fn new(
        entry: &'a mut StreamEntry,
        request: &'a Request<'a>,
        cx: &'a mut ShardContext<'cx>,
    ) -> Self {
        StreamApi { entry, request, cx }
    }

    /// The handlers for the stream's consumers.
    pub(super) fn consumers(self) -> ConsumerApi<'a, 'cx> {
        ConsumerApi::new(self.entry, self.request, self.cx)
    }

    pub(super) fn snapshot(self, body: SnapshotRequest) -> HandlerResult {
        snapshot::start(self.entry, self.request, body, self.cx)
    }

    pub(super) fn info(self, requested: StreamInfoRequest) -> HandlerResult {
        let StreamApi { entry, request, cx } = self;
        let mut info =
            entry.stream_info(InfoOptions::REQUESTED.measured(request.asks_for_measures()), cx);
        let kind = request.response_type();
        let response = move |page, info| {
            let body = PagedStreamInfo { page, info: Some(info) };
            ApiResponse::new(Response { kind, error: None, body }.to_json())
        };
        if requested.subjects_filter.is_empty() && !requested.deleted_details {
            return Ok(Some(response(Page::default(), info)));
        }

        let cost = cost_of_details(entry, &requested);
        let add_details = move |store: &mut dyn Store| -> StoreResult<ApiResponse> {
            if requested.deleted_details {
                let consumers = info.state.consumers;
                info.state = StreamState { consumers, ..store.state() };
            }
            let mut page = Page::default();
            let filter = requested.subjects_filter.as_bytes();
            let all = if filter.is_empty() { Vec::new() } else { store.subjects_totals(filter)? };
            // Without subjects there are no pages.
            if !all.is_empty() {
                let part;
                (page, part) = Page::of(&all, requested.offset, subjects_per_page(&all));
                // Unlike other lists, this list reports the requested offset for a page beyond the
                // end.
                page.offset = usize::try_from(requested.offset).unwrap_or(0);
                info.state.subjects = page_of_subjects(part);
            }
            Ok(response(page, info))
        };

        request.on_store(entry, cost, add_details, cx, |_, _, response, _| {
            response.map(Some).map_err(|error| ErrorKind::StreamGeneral.with(error))
        })
    }

    pub(super) fn update(self, body: &StreamConfigRequest) -> HandlerResult {
        let StreamApi { entry, request, cx } = self;
        let old = entry.stream.config();
        let consumers = entry.consumers.configs();
        let now = cx.now;
        let planner = cx.catalog.planner(request.account);
        let mut config = planner.assign_update(old, consumers, &body.config, body.pedantic)?;
        jetstream_api::remote::keep_due_blocks(old, &mut config, now.wall);
        if jetstream_api::remote::recalls(old, &config)
            && let Err(error) = entry.check_recall(cx)
        {
            cx.catalog.assignments().assign(request.account, entry.stream.config());
            return Err(error);
        }
        entry.stream.expect_limits(&config);
        let update = StreamUpdate::new(&entry.stream, config, false);
        let update = move |store: &mut dyn Store| update.store_or_refuse(store, now);
        let cost = entry.cost_of_change();
        request.on_store(entry, cost, update, cx, |entry, request, updated, cx| {
            entry.adopt_config(updated, cx)?;
            let info = entry.stream_info(InfoOptions::UPDATED, cx);
            Ok(Some(request.response(info).once_durable(Some(SyncTarget::Stream))))
        })
    }

    pub(super) fn purge(self, body: &PurgeRequest) -> HandlerResult {
        let StreamApi { entry, request, cx } = self;
        let filter = filter_of(&body.filter);
        let below = StreamSequence::new(body.sequence);
        let purge = jetstream_store::PurgeRequest { filter, below, keep: body.keep };
        entry.stream.check_purge(&purge)?;
        let cost = cost_of_purge(entry, &purge);
        if cost == Cost::Trivial || !may_become_quick(entry, &purge) {
            return run_purge(entry, request, purge, cost, cx);
        }

        let short = move |store: &mut dyn Store| {
            briefly(store, |store| store.prefetch(&Access::Purge(purge.clone())));
            (is_quick_purge(store, &purge).then(|| PurgedStore::of(store, &purge)), purge)
        };
        request.on_store(entry, Cost::Waits, short, cx, |entry, request, (tried, purge), cx| {
            match tried {
                Some(purged) => end_purge(entry, request, purge, purged, cx),
                None => run_purge(entry, request, purge, Cost::Grows, cx),
            }
        })
    }

    pub(super) fn delete_message(self, body: MessageDeleteRequest) -> HandlerResult {
        let StreamApi { entry, request, cx } = self;
        entry.stream.check_delete()?;
        let sequence = StreamSequence::new(body.sequence);
        let mut random = cx.files.secrets()();
        let erase = !body.no_erase && entry.stream.erases();
        let remove = move |store: &mut dyn Store| match erase {
            true => store.erase(sequence, &mut *random),
            false => store.remove(sequence),
        };
        let cost = if erase { entry.cost_of_erasure() } else { cost_of_removal(entry) };
        request.on_store(entry, cost, remove, cx, move |entry, request, removed, cx| {
            let deleted =
                entry.write_stream(cx, |it, cx| it.stream.end_delete(sequence, removed, cx.now));
            removal_response(request, deleted.map(|()| Success { success: true }))
        })
    }

    /// Gets a message. The lookup is tried inline, then in a short job, and then in a long job.
    pub(super) fn get_message(self, get: GetRequest) -> HandlerResult {
        let StreamApi { entry, request, cx } = self;
        if let Some(count) = headers::value(&request.message.header, headers::GET_FOLLOWING) {
            let count = std::str::from_utf8(count).ok().and_then(|it| it.parse().ok());
            return match count {
                Some(count) if get.can_be_followed() => get_batch(entry, request, get, count, cx),
                _ => Err(ErrorKind::BadRequest.into()),
            };
        }

        let find =
            |store: &mut dyn Store| quickly(store, &mut { ALLOWANCE }, |it| find_message(&get, it));
        if let Some(found) = entry.stream.store().with(find) {
            arm_after_reads(entry, cx);
            return get_response(entry, request, get, found, cx);
        }
        let short = move |store: &mut dyn Store| (briefly(store, |it| find_message(&get, it)), get);
        request.on_store(entry, Cost::Waits, short, cx, move |entry, request, (tried, get), cx| {
            if let Some(found) = tried {
                return get_response(entry, request, get, found, cx);
            }
            let long = move |store: &mut dyn Store| (find_message(&get, store), get);
            request.on_store(entry, Cost::Grows, long, cx, |entry, request, (found, get), cx| {
                get_response(entry, request, get, found, cx)
            })
        })
    }
}

/// Returns the cost of listing the subjects and deleted messages that an info request asks for.
fn cost_of_details(entry: &mut StreamEntry, requested: &StreamInfoRequest) -> Cost {
    let filter = requested.subjects_filter.as_bytes();
    // In the worst case, all the stream's bytes are in subjects.
    let is_long = !filter.is_empty() && entry.stream.state().bytes > MAX_LISTED_BYTES;
    let cost = entry.cost_of_scan(if is_long { Cost::Grows } else { Cost::Trivial });

    if cost != Cost::Trivial
        && !requested.deleted_details
        && let StoreState::Free(mut store) = entry.store_state()
        && matches_few_subjects(store.get(), filter)
    {
        return Cost::Trivial;
    }
    cost
}

/// Whether one turn can find and list the subjects that match `filter`.
fn matches_few_subjects(store: &mut dyn Store, filter: &[u8]) -> bool {
    let parsed = SubjectFilter::new(filter);
    if !matches!(parsed, SubjectFilter::Wildcard(_)) {
        return !parsed.is_all();
    }

    // Unlike the list, a count gives up before it visits too many subjects.
    let count = |store: &mut dyn Store| store.num_pending(StreamSequence::ZERO, &parsed, false);
    matches!(quickly(store, &mut { ALLOWANCE }, count), Some(Ok(_)))
        && store.subjects_totals(filter).is_ok_and(|all| {
            let bytes: usize = all.iter().map(|(subject, _)| subject.len()).sum();
            (all.len() as u64) < LARGE && bytes as u64 <= MAX_LISTED_BYTES
        })
}

fn run_purge(
    entry: &mut StreamEntry,
    request: &Request<'_>,
    purge: jetstream_store::PurgeRequest,
    cost: Cost,
    cx: &mut ShardContext<'_>,
) -> HandlerResult {
    let remove = move |store: &mut dyn Store| (PurgedStore::of(store, &purge), purge);
    request.on_store(entry, cost, remove, cx, |entry, request, (purged, purge), cx| {
        end_purge(entry, request, purge, purged, cx)
    })
}

fn end_purge(
    entry: &mut StreamEntry,
    request: &Request<'_>,
    purge: jetstream_store::PurgeRequest,
    purged: PurgedStore,
    cx: &mut ShardContext<'_>,
) -> HandlerResult {
    let purged = entry.write_stream(cx, |it, cx| it.stream.end_purge(purge, purged, cx.now));
    removal_response(request, purged.map(|purged| PurgeResponse { success: true, purged }))
}

/// Returns the cost of removing one message. The cost grows with the stream only if the removal
/// must first record the messages that limits have displaced.
fn cost_of_removal(entry: &mut StreamEntry) -> Cost {
    if entry.stream.store().free().is_none_or(|store| store.removal_waits()) {
        entry.cost_of_change()
    } else if entry.stream.config().storage == jetstream_api::config::StorageType::File {
        Cost::Waits
    } else {
        Cost::Trivial
    }
}

/// Returns the response to a removal, which waits until the removal is durable.
fn removal_response(
    request: &Request<'_>,
    outcome: ApiResult<impl serde::Serialize>,
) -> HandlerResult {
    Ok(Some(match outcome {
        Ok(body) => request.response(body).once_durable(Some(SyncTarget::Messages)),
        Err(error) => request.failure(error),
    }))
}

/// The response to a message get. Only an error is counted and audited.
fn get_response(
    entry: &mut StreamEntry,
    request: &Request<'_>,
    get: GetRequest,
    found: StoreResult<Option<StoredMessage>>,
    cx: &mut ShardContext<'_>,
) -> HandlerResult {
    if found.as_ref().is_err_and(StoreError::is_fetching) {
        return get_later(entry, request, get, cx);
    }
    let found = found.map_err(|error| ErrorKind::StreamGeneral.with(error))?;
    let found = found.ok_or(ErrorKind::NoMessageFound)?;
    let message = Some(message_json(&found, get.no_headers));
    read_response(entry, request, found.sequence(), MessageGet { message })
}

/// Repeats a get whose download is under way.
fn get_later(
    entry: &mut StreamEntry,
    request: &Request<'_>,
    get: GetRequest,
    cx: &mut ShardContext<'_>,
) -> HandlerResult {
    await_download(entry, request, cx, |entry, request, cx| {
        StreamApi { entry, request, cx }.get_message(get)
    })
}

/// Gets a message and up to `count` following messages. A job reads and encodes the messages. The
/// job is a short job, unless the search for the first message takes long.
fn get_batch(
    entry: &mut StreamEntry,
    request: &Request<'_>,
    get: GetRequest,
    count: usize,
    cx: &mut ShardContext<'_>,
) -> HandlerResult {
    let short = move |store: &mut dyn Store| {
        let first = briefly(store, |it| find_message(&get, it));
        (first.map(|first| read_batch(store, &get, first, count)), get)
    };
    request.on_store(entry, Cost::Waits, short, cx, move |entry, request, (tried, get), cx| {
        if let Some(batch) = tried {
            return batch_or_later(entry, request, get, batch, cx);
        }
        let long = move |store: &mut dyn Store| {
            let first = find_message(&get, store);
            (read_batch(store, &get, first, count), get)
        };
        request.on_store(entry, Cost::Grows, long, cx, |entry, request, (batch, get), cx| {
            batch_or_later(entry, request, get, batch, cx)
        })
    })
}

fn batch_or_later(
    entry: &mut StreamEntry,
    request: &Request<'_>,
    get: GetRequest,
    batch: StoreResult<Option<MessageBatch>>,
    cx: &mut ShardContext<'_>,
) -> HandlerResult {
    match batch {
        Err(error) if error.is_fetching() => get_later(entry, request, get, cx),
        Err(error) => Err(ErrorKind::StreamGeneral.with(error)),
        Ok(batch) => batch_response(entry, request, batch.ok_or(ErrorKind::NoMessageFound)?),
    }
}

fn read_batch(
    store: &mut dyn Store,
    get: &GetRequest,
    first: StoreResult<Option<StoredMessage>>,
    count: usize,
) -> StoreResult<Option<MessageBatch>> {
    let Some(first) = first? else { return Ok(None) };
    let FollowingMessages { messages, through } = read_following(get, store, &first, count);
    Ok(Some(MessageBatch {
        message: message_json(&first, get.no_headers),
        following: messages.iter().map(|it| message_json(it, get.no_headers)).collect(),
        through: through.get(),
    }))
}

fn message_json(message: &StoredMessage, no_headers: bool) -> StoredMessageJson {
    StoredMessageJson {
        subject: String::from_utf8_lossy(message.subject()).into_owned(),
        seq: message.sequence().get(),
        hdrs: if no_headers { String::new() } else { BASE64.encode(message.header()) },
        data: BASE64.encode(message.payload()),
        time: message.timestamp(),
    }
}

fn batch_response(
    entry: &StreamEntry,
    request: &Request<'_>,
    batch: MessageBatch,
) -> HandlerResult {
    let newest = batch.following.last().unwrap_or(&batch.message).seq;
    read_response(entry, request, StreamSequence::new(newest), batch)
}

/// A response with stored messages up to `newest`, which waits until they are durable.
fn read_response(
    entry: &StreamEntry,
    request: &Request<'_>,
    newest: StreamSequence,
    body: impl serde::Serialize,
) -> HandlerResult {
    let response = ApiResponse { is_counted: false, ..request.response(body) };
    let awaited = entry.stream.reply_awaits_sync(newest).then_some(SyncTarget::Stream);
    Ok(Some(response.once_durable(awaited)))
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::queries::subjects;
    use crate::shard::tests::test_server::{TestServer, both};
    use crate::shard::tests::*;
    use serde_json::json;

    /// Clients that page through the subjects assume that the reply has the offset of their
    /// request.
    #[test]
    fn subjects_page_beyond_the_end_reports_the_requested_offset() {
        both(|server, storage| {
            server.stream(json!({"name": "TEST", "subjects": ["*"], "storage": storage}));
            server.publish("foo", "OK");
            let page = json!({"subjects_filter": ">", "offset": 4});
            let info = server.api("STREAM.INFO.TEST", page);
            assert_eq!((&info["total"], &info["offset"]), (&json!(1), &json!(4)));
            assert!(info["state"].get("subjects").is_none());
        });
    }

    #[test]
    fn subjects_are_counted_through_deletes_purges_and_restarts() {
        both(|server, storage| {
            server.stream(json!({"name": "TEST", "subjects": ["*"], "storage": storage}));
            for (subject, count) in [("foo", 2), ("bar", 1), ("baz", 2), ("bar", 2)] {
                server.publish_many(subject, count);
            }
            let check = |server: &mut TestServer, expected: Value| {
                assert_eq!(subjects(server, ">"), expected);
                assert_eq!(subjects(server, "*"), expected);
                let count = expected.as_object().map_or(0, serde_json::Map::len);
                assert_eq!(
                    server.state("TEST")["num_subjects"].as_u64().unwrap_or(0),
                    count as u64
                );
            };
            check(server, json!({"foo": 2, "bar": 3, "baz": 2}));
            assert_eq!(subjects(server, "foo"), json!({"foo": 2}));
            server.delete_message("TEST", 6);
            check(server, json!({"foo": 2, "bar": 2, "baz": 2}));
            server.delete_message("TEST", 5);
            server.publish("baz", "ok");
            check(server, json!({"foo": 2, "bar": 2, "baz": 2}));
            server.purge("TEST", json!({"filter": "bar"}));
            check(server, json!({"foo": 2, "baz": 2}));
            if storage == "file" {
                server.restart();
                check(server, json!({"foo": 2, "baz": 2}));
            }
            let info = server.api("STREAM.INFO.TEST", json!({"subjects_filter": ">"}));
            assert_eq!((&info["total"], &info["limit"]), (&json!(2), &json!(100_000)));
            server.purge("TEST", "");
            check(server, json!(null));
            let info = server.api("STREAM.INFO.TEST", json!({"subjects_filter": ">"}));
            assert_eq!((&info["total"], &info["limit"]), (&json!(0), &json!(0)));
        });
    }

    #[test]
    fn purge_past_the_end_leaves_no_subjects() {
        both(|server, storage| {
            server.stream(json!({"name": "TEST", "subjects": ["foo"], "storage": storage}));
            server.publish("foo", "");
            assert_eq!(subjects(server, ">"), json!({"foo": 1}));
            server.purge("TEST", json!({"seq": 100}));
            assert_eq!(subjects(server, ">"), json!(null));
        });
    }

    #[test]
    #[ignore = "long"]
    fn purge_with_seq_sets_first_seq_to_that_sequence_and_leaves_no_interior_deletes() {
        both(|server, storage| {
            server.stream(json!({"name": "TEST", "subjects": ["test"], "storage": storage}));
            let body = "x".repeat(100);
            for _ in 0..2000 {
                server.publish("test", &body);
            }
            assert_eq!(server.purge("TEST", json!({"seq": 1800})), 1799);
            let state = server.state("TEST");
            for (field, value) in [("messages", 201), ("first_seq", 1800), ("last_seq", 2000)] {
                assert_eq!(state[field], value, "{field}");
            }
            assert!(state["num_deleted"].is_null());
        });
    }

    #[test]
    #[ignore = "long"]
    fn purge_with_seq_inside_a_deleted_range_sets_first_seq_to_the_next_remaining_message() {
        both(|server, storage| {
            server.stream(json!({"name": "TEST", "subjects": ["film.*"], "storage": storage}));
            let body = "x".repeat(100);
            server.publish("film.title", &body);
            for _ in 0..2100 {
                server.publish("film.cut", &body);
            }
            server.publish("film.fin", &body);
            server.purge("TEST", json!({"filter": "film.cut"}));
            let state = server.state("TEST");
            assert_eq!((&state["messages"], &state["num_deleted"]), (&json!(2), &json!(2100)));
            server.purge("TEST", json!({"seq": 1650}));
            let state = server.state("TEST");
            for (field, value) in [("messages", 1), ("first_seq", 2102), ("last_seq", 2102)] {
                assert_eq!(state[field], value, "{field}");
            }
            assert!(state["num_deleted"].is_null());
        });
    }

    #[test]
    fn a_removal_is_durable_before_it_is_answered() {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = Bench::on(disk.clone());
        bench.create("S", "");
        for n in 0..3 {
            bench.request("S", &n.to_string());
        }
        bench.world.listeners.push("inbox".to_owned());
        let body = r#"{"seq":2,"no_erase":true}"#;
        bench.publish_in("$G", "$JS.API.STREAM.MSG.DELETE.S", "inbox", "", body);
        assert_eq!(bench.got("inbox"), [""; 0]);
        bench.settle();
        assert!(bench.got("inbox").concat().contains(r#""success":true"#));
        drop(bench);
        disk.power_loss();
        let mut bench = Bench::on(disk);
        assert_eq!(bench.api("STREAM.INFO.S", "")["state"]["messages"], 2);
    }
}
