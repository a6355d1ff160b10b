//! Requests about consumers.
//!
//! Invariant: the reply to a change of a durable consumer waits until the change is durable, and a
//! refused creation leaves no files.

use super::info::InfoOptions;
use super::request::{ApiResponse, ApiResult, HandlerResult, Request};
use crate::shard::assets::consumer_builder::ConsumerBuilder;
use crate::shard::assets::offline::{AssetList, MixedPage};
use crate::shard::commit::pending_replies::{PendingReply, SyncTarget};
use crate::shard::consumer_set::Handover;
use crate::shard::entry::consumers::{ConsumerPlan, not_created};
use crate::shard::entry::store_jobs::Cost;
use crate::shard::entry::{kept, source_consumers};
use crate::shard::recovery::files::has_files;
use crate::shard::scheduler::dispatch::resume_first;
use crate::shard::scheduler::store_queue::{StoreState, size};
use crate::shard::{ConsumerId, DirectoryError, Level, ShardContext, StreamEntry};
use jetstream_api::command::check_identity;
use jetstream_api::config::{ConsumerConfig, StorageType};
use jetstream_api::consumer::config::admission;
use jetstream_api::error::ErrorKind;
use jetstream_api::headers;
use jetstream_api::message::Incoming;
use jetstream_api::requests::{
    CreateConsumerRequest, PageRequest, PauseRequest, RedeliverRequest, UnackedRequest,
    UnpinRequest,
};
use jetstream_api::responses::{
    ConsumerNames, EmptyBody, LIST_LIMIT, List, NAMES_LIMIT, Page, PauseResponse, Success,
};
use jetstream_consumer::reset::sequence_of;
use jetstream_consumer::{Consumer, ConsumerInfo, CountResult, Redelivery};
use jetstream_disk::{FileName, remove_dir_if_exists};
use jetstream_store::Store;
use jetstream_store::error::StoreError;
use jetstream_store::lease::StoreRef;
use std::collections::BTreeMap;

/// The consumer that a request names.
fn named(entry: &StreamEntry, request: &Request<'_>) -> ApiResult<ConsumerId> {
    if let Some(reason) = entry.consumers.offline().get(request.call.consumer()) {
        return Err(ErrorKind::ConsumerOfflineReason.with(reason));
    }
    Ok(entry.consumers.id_of(request.call.consumer()).ok_or(ErrorKind::ConsumerNotFound)?)
}

/// The handlers of one request about the consumers of a running stream.
pub(super) struct ConsumerApi<'a, 'cx> {
    entry: &'a mut StreamEntry,
    request: &'a Request<'a>,
    cx: &'a mut ShardContext<'cx>,
}

impl<'a, 'cx> ConsumerApi<'a, 'cx> {
    pub(super) fn new(
        entry: &'a mut StreamEntry,
        request: &'a Request<'a>,
        cx: &'a mut ShardContext<'cx>,
    ) -> Self {
        ConsumerApi { entry, request, cx }
    }

    pub(super) fn names(self, page: &PageRequest) -> HandlerResult {
        names(self.request, page, &listed(self.entry))
    }

    /// Creates or updates a consumer.
    pub(super) fn create(self, mut requested: CreateConsumerRequest) -> HandlerResult {
        let ConsumerApi { entry, request, cx } = self;
        if requested.config.is_internal() {
            check_identity(&entry.stream.identity(), request.header)?;
        }
        if requested.config.is_push() {
            requested.config.record_deliver_account(&request.requester.info());
        }

        let mut config = match entry.plan_requested_consumer(&requested, cx)? {
            ConsumerPlan::Create(config) => config,
            ConsumerPlan::Update(id, config) => {
                // An update that changes the filters first counts the consumer's pending messages.
                let count =
                    entry.consumers.get(id).and_then(|it| it.consumer.count_of_update(&config));
                let cost =
                    if count.is_some() { entry.cost_of_scan(Cost::Trivial) } else { Cost::Trivial };
                let count = move |store: &mut dyn Store| count.map(|count| count.of(store));
                return request.on_store(
                    entry,
                    cost,
                    count,
                    cx,
                    move |entry, request, counted, cx| {
                        entry.update_consumer(id, config, requested.action, counted, cx)?;
                        let info = entry.consumer_info(id, InfoOptions::REQUESTED, cx);
                        let header = origin_header(entry, id, &requested.config);
                        changed(request, info, SyncTarget::Consumer(id), header)
                    },
                );
            }
        };

        let mut name = config.given_name().to_owned();
        if name.is_empty() {
            name = admission::generated_name(cx.random.next());
        }
        if config.name.is_empty() && config.is_durable() {
            config.name.clone_from(&name);
        }
        // A corrupt consumer may be replaced, but an unreadable consumer's state may be intact.
        if let Some(reason @ DirectoryError::Unreadable(_)) = entry.consumers.offline().get(&name) {
            return Err(ErrorKind::ConsumerOfflineReason.with(reason));
        }

        let record = kept::before_consumer(entry, &config, cx);
        let waits = record.is_some() || has_files(entry.stream.config().storage, &config);
        let cost = if waits { Cost::Waits } else { Cost::Trivial };
        let cost =
            if Consumer::searches_at_start(&config) { entry.cost_of_scan(cost) } else { cost };
        let new = (name.as_str(), cx.now.wall.to_date_time());
        let disk = cx.files.disk().clone();
        let files = entry.consumer_files(new, config, cx);
        let builder = ConsumerBuilder::new(&entry.account, &entry.stream, new, cx);
        let builder = builder.map_err(|_| ErrorKind::NotEnabledForAccount)?;
        let create = move |messages: &mut dyn Store| {
            if let Some(Err(error)) = record.map(kept::FileChange::run) {
                return Err(StoreError::Io(error.to_string()));
            }
            // Remove the leftovers of an interrupted creation.
            if files.storage == StorageType::File {
                let dir = files.directory.path.join(FileName::of(&files.name));
                remove_dir_if_exists(disk.as_ref(), &dir)
                    .map_err(|error| StoreError::Io(error.to_string()))?;
            }
            builder.build(StoreRef::Free(messages), files.open()?, None)
        };

        request.on_store(entry, cost, create, cx, move |entry, request, mut made, cx| {
            // Limits may have changed while a job created the files.
            if cost != Cost::Trivial
                && let Err(refusal) = request
                    .check_enabled(cx.accounts)
                    .and_then(|()| entry.plan_requested_consumer(&requested, cx))
            {
                if let Ok(Err(error)) = made.as_mut().map(|made| made.delete(cx.now)) {
                    cx.out
                        .log(Level::Warn, &format!("Could not remove consumer '{name}': {error}"));
                }
                return Err(refusal);
            }

            let made = made.map_err(|error| {
                not_created(&format!("{} > {} > {name}", entry.account, entry.name), &error, cx.out)
            })?;
            let id = entry.add_consumer(made, Handover::None, cx);
            source_consumers::tell_epoch(entry, id);
            let header = origin_header(entry, id, &requested.config);
            changed(
                request,
                entry.consumer_info(id, InfoOptions::REQUESTED, cx),
                SyncTarget::Creation(id),
                header,
            )
        })
    }

    pub(super) fn info(self) -> HandlerResult {
        let ConsumerApi { entry, request, cx } = self;
        let info = entry.consumer_info(
            named(entry, request)?,
            InfoOptions::REQUESTED.measured(request.asks_for_measures()),
            cx,
        );
        let info = info.ok_or(ErrorKind::ConsumerNotFound)?;
        // A client that reads this info may conclude that it has received all messages.
        let is_done = info.num_pending == 0;
        let subject = info.config.as_ref().map(|config| &config.deliver_subject);
        let follows = subject.filter(|it| is_done && !it.is_empty()).cloned();
        Ok(Some(ApiResponse { follows, ..request.response(info) }))
    }

    pub(super) fn unacked(self, page: &UnackedRequest) -> HandlerResult {
        let ConsumerApi { entry, request, .. } = self;
        let id = named(entry, request)?;
        let consumer = &entry.consumers.get(id).ok_or(ErrorKind::ConsumerNotFound)?.consumer;
        Ok(Some(request.response(consumer.unacked(page))))
    }

    pub(super) fn redeliver(self, body: RedeliverRequest) -> HandlerResult {
        let ConsumerApi { entry, request, cx } = self;
        let id = named(entry, request)?;
        let redelivery = Redelivery::new(body)?;
        let cost = entry.cost_by_size();
        let look_up = move |store: &mut dyn Store| redelivery.look_up(store);
        request.on_store(entry, cost, look_up, cx, move |entry, request, looked_up, cx| {
            let served = entry.with_consumer(id, cx, |it, turn| {
                let is_replica = it.consumer.is_replica();
                let awaited =
                    if is_replica { SyncTarget::Proposals(id) } else { SyncTarget::Consumer(id) };
                it.consumer.redeliver(turn, looked_up).map(|reply| (reply, awaited))
            });
            let (reply, awaited) = served.ok_or(ErrorKind::ConsumerNotFound)??;
            Ok(Some(request.response(reply).once_durable(Some(awaited))))
        })
    }

    pub(super) fn delete(self) -> HandlerResult {
        if self.entry.consumers.offline().contains_key(self.request.call.consumer()) {
            return self.delete_offline();
        }
        let ConsumerApi { entry, request, cx } = self;
        let id = named(entry, request)?;
        // The deletion of a consumer with files must be synced before the reply. This holds even
        // with a `sync_interval`, because otherwise the journal would restore the consumer after a
        // process kill. It also holds for a consumer without a durable name, whose
        // `inactive_threshold` may be arbitrarily long.
        let outlives = entry.consumers.get(id).is_some_and(|it| it.consumer.store().is_in_files());
        if let Err(error) = entry.remove_consumer(id, cx) {
            // A restart may restore the consumer, so keep it as offline. The request can then be
            // retried.
            let reason = DirectoryError::Unreadable(format!("its deletion has failed: {error}"));
            entry.set_consumer_offline(request.call.consumer(), Some(reason), cx);
            return Err(ErrorKind::StreamGeneral.with(error));
        }

        let dir = cx.settings.paths().consumers(&entry.account, &entry.name);
        let awaited = outlives.then(|| cx.sync_removal(&entry.account, dir));
        Ok(Some(request.response(Success { success: true }).once_durable(awaited)))
    }

    fn delete_offline(self) -> HandlerResult {
        let ConsumerApi { entry, request, cx } = self;
        let name = request.call.consumer();
        let dir = cx.settings.paths().consumers(&entry.account, &entry.name);
        remove_dir_if_exists(cx.files.disk().as_ref(), &dir.join(FileName::of(name)))
            .map_err(|error| ErrorKind::StreamGeneral.with(error))?;
        entry.set_consumer_offline(name, None, cx);
        let awaited = cx.sync_removal(&entry.account, dir);
        Ok(Some(request.response(Success { success: true }).once_durable(Some(awaited))))
    }

    pub(super) fn pause(self, body: &PauseRequest) -> HandlerResult {
        let ConsumerApi { entry, request, cx } = self;
        let id = named(entry, request)?;
        let paused = entry.with_consumer(id, cx, |it, turn| {
            it.consumer.pause(turn, body.pause_until)?;
            ApiResult::Ok(PauseResponse::new(it.consumer.config(), turn.now.wall))
        });
        let paused = paused.ok_or(ErrorKind::ConsumerNotFound)??;
        Ok(Some(request.response(paused).once_durable(Some(SyncTarget::Consumer(id)))))
    }

    pub(super) fn unpin(self, body: &UnpinRequest) -> HandlerResult {
        let ConsumerApi { entry, request, cx } = self;
        let id = named(entry, request)?;
        let unpinned = entry.with_consumer(id, cx, |it, turn| {
            let is_known = it.consumer.config().priority_groups.contains(&body.group);
            if !is_known {
                return None;
            }
            it.consumer.unpin(&body.group, turn.now);
            Some(())
        });
        unpinned.flatten().ok_or(ErrorKind::ConsumerInvalidPriorityGroup)?;
        Ok(Some(request.response(EmptyBody {}).once_durable(Some(SyncTarget::Proposals(id)))))
    }

    pub(super) fn list(self, page: &PageRequest) -> HandlerResult {
        let ConsumerApi { entry, request, cx } = self;
        let MixedPage { mut page, mut online, missing, offline } =
            MixedPage::of(listed(entry), page.offset, LIST_LIMIT);
        page.fit(online.iter().filter_map(|id| Some(entry.consumers.get(*id)?.consumer.config())));
        online.truncate(page.limit);
        let infos = online.into_iter().filter_map(|id| {
            entry.consumer_info(id, InfoOptions::REPORTED.measured(request.asks_for_measures()), cx)
        });
        let assets = BTreeMap::from([("consumers", infos.collect())]);
        Ok(Some(request.response(List { page, assets, missing, offline })))
    }
}

/// Returns the header that describes the origin stream to a mirror or source. The header is part of
/// the reply to the mirror's or source's request for the consumer `id`.
fn origin_header(entry: &mut StreamEntry, id: ConsumerId, requested: &ConsumerConfig) -> Vec<u8> {
    if requested.sourcing {
        source_consumers::tell_history(entry, id)
    } else if requested.is_internal() {
        entry.stream.identity_header()
    } else {
        Vec::new()
    }
}

/// The reply for a consumer that was created or updated.
fn changed(
    request: &Request<'_>,
    info: Option<ConsumerInfo>,
    awaited: SyncTarget,
    header: Vec<u8>,
) -> HandlerResult {
    let response =
        request.response(info.ok_or(ErrorKind::ConsumerNotFound)?).once_durable(Some(awaited));
    Ok(Some(response.with_header(header)))
}

/// A stream's consumers by name, except those of mirrors and sources.
fn listed(entry: &StreamEntry) -> AssetList<ConsumerId> {
    let (all, direct) = (entry.consumers.by_name().iter(), entry.consumers.direct());
    let running = all.filter(|(_, id)| !direct.contains(id));
    let mut listed: AssetList<ConsumerId> =
        running.map(|(name, id)| (name.clone(), Ok(*id))).collect();
    let offline = entry.consumers.offline().iter();
    listed.extend(offline.map(|(name, reason)| (name.clone(), Err(reason.to_string()))));
    listed.sort_by(|(a, _), (b, _)| a.cmp(b));
    listed
}

pub(crate) fn names<Id>(
    request: &Request<'_>,
    page: &PageRequest,
    all: &AssetList<Id>,
) -> HandlerResult {
    let (page, part) = Page::of(all, page.offset, NAMES_LIMIT);
    let consumers = part.iter().map(|(name, _)| name.clone()).collect();
    Ok(Some(request.response(ConsumerNames { page, consumers })))
}

/// Resets a consumer. A job counts its pending messages first, if that takes long.
pub(super) fn reset(
    entry: &mut StreamEntry,
    id: ConsumerId,
    message: Incoming,
    cx: &mut ShardContext<'_>,
) {
    // Only the consumer's leader replies.
    let consumer = entry.consumers.get(id).map(|it| &it.consumer);
    let Some(consumer) = consumer.filter(|it| !it.is_asleep()) else { return };

    let sequence = sequence_of(&message.payload).ok();
    let work =
        sequence.map(|it| (consumer.count_of_reset(it), it.and(consumer.time_of_reset_check())));
    let is_large = entry.is_large();
    let cost = entry.cost_by_size();
    let StoreState::Free(mut store) = entry.store_state() else {
        return end_reset(entry, id, &message, None, cx);
    };
    let slow = work.filter(|(count, time)| {
        count.takes_long(&StoreRef::Free(store.get())) || (time.is_some() && is_large)
    });
    let Some((count, time)) = slow else { return end_reset(entry, id, &message, None, cx) };

    let prepare = move |store: &mut dyn Store| {
        let counted = count.of(store);
        // The result is ignored. The reset repeats this lookup, and then either finds the block
        // already loaded or gets the same error.
        if let Some(time) = time {
            let _ = store.sequence_from_time(time);
        }
        counted
    };
    let charge = cx.backlog.charge(size(&message));
    store.spawn(cost, prepare, cx, move |entry, counted, cx| {
        resume_first(Some(entry), cx, move |entry, cx| {
            drop(charge);
            if let Some(entry) = entry {
                end_reset(entry, id, &message, Some(counted), cx);
            }
        });
    });
}

fn end_reset(
    entry: &mut StreamEntry,
    id: ConsumerId,
    message: &Incoming,
    counted: Option<CountResult>,
    cx: &mut ShardContext<'_>,
) {
    let Incoming { reply, header, payload, .. } = message;
    let response = entry.with_consumer(id, cx, |it, turn| {
        let cluster = it.cluster.clone();
        it.consumer.with_count(counted, |it| it.reply_to_reset(turn, header, payload, cluster))
    });
    if reply.is_empty() {
        return;
    }
    let Some((json, is_done)) = response else { return };

    let is_wanted = headers::value(header, headers::STREAM_IDENTITY).is_some();
    let identity =
        if is_done && is_wanted { source_consumers::tell_history(entry, id) } else { Vec::new() };
    let account = cx.settings.replies_in(&entry.account);
    let response = PendingReply::to_reset(account, reply.clone(), json).with_header(identity);
    match entry.consumers.get_mut(id).and_then(|it| it.unsent.as_mut()) {
        Some(unsent) => unsent.reply_when_committed(response, cx.out),
        None => entry.hold(SyncTarget::Consumer(id), response, cx),
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::disk_jobs::WatchedBench;
    use crate::shard::tests::durable_changes::{bench, syncs};
    use crate::shard::tests::sharding::spec;
    use crate::shard::tests::*;

    #[test]
    fn create_and_update_actions_are_checked_against_existing_consumers() {
        let mut bench = Bench::new();
        bench.create("S", r#","subjects":["one","two"]"#);
        let both = r#""durable_name":"d","ack_policy":"explicit","filter_subjects":["one","two"]"#;
        let one = r#""durable_name":"d","ack_policy":"explicit","filter_subjects":["one"]"#;
        for (name, action, config, expected) in [
            ("d", "update", both, 10149),
            ("d", "create", both, 0),
            ("d", "create", both, 0),
            ("d", "create", one, 10148),
            ("d", "update", one, 0),
            ("d", "", both, 0),
            ("new", "update", r#""durable_name":"new","ack_policy":"explicit""#, 10149),
            ("e", "create", r#""name":"e","ack_policy":"explicit","filter_subject":"one""#, 0),
            // An ephemeral consumer is reported as already existing even if its configuration is
            // the same.
            ("e", "create", r#""name":"e","ack_policy":"explicit","filter_subject":"one""#, 10148),
            ("e", "unknown", r#""name":"e","ack_policy":"explicit""#, 10025),
        ] {
            let response = bench.consumer_action("S", name, action, config);
            assert_eq!(code(&response), expected, "{action} {config}: {response}");
        }
    }

    #[test]
    fn pending_and_exhausted_messages_are_listed_in_pages_and_can_be_terminated() {
        for max_deliver in [1, 2] {
            let mut bench = Bench::new();
            bench.create("S", "");
            bench.consumer(
                "S",
                "c",
                &format!(r#","max_deliver":{max_deliver},"ack_wait":1000000000"#),
            );
            bench.request("S", "fails");
            for _ in 0..max_deliver {
                assert_eq!(bench.request("$JS.API.CONSUMER.MSG.NEXT.S.c", ""), "fails");
                bench.after(2);
            }
            for payload in ["terminated", "pending"] {
                bench.request("S", payload);
                assert_eq!(bench.request("$JS.API.CONSUMER.MSG.NEXT.S.c", ""), payload);
            }

            let page = bench.api("CONSUMER.UNACKED.S.c", r#"{"limit":2}"#);
            assert_eq!(page["messages"][0]["state"], "exhausted", "{page}");
            assert_eq!(page["messages"][1]["state"], "pending");
            assert_eq!(page["messages"][1]["deliveries"], 1);
            assert_eq!(page["next_seq"], 3);

            for message in page["messages"].as_array().unwrap() {
                bench.request(message["ack_subject"].as_str().unwrap(), "+TERM");
            }
            let page = bench.api("CONSUMER.UNACKED.S.c", "");
            assert_eq!(page["messages"][0]["seq"], 3, "{page}");
            assert!(page["messages"][1].is_null() && page["next_seq"].is_null());
            assert_eq!(code(&bench.api("CONSUMER.UNACKED.S.none", "")), 10014);
        }
    }

    #[test]
    fn invalid_unpin_requests_are_refused() {
        let mut bench = Bench::new();
        bench.create("S", "");
        bench.consumer("S", "c", r#","priority_groups":["A"],"priority_policy":"pinned_client","priority_timeout":10000000000"#);
        for (call, body, expected) in [
            ("S.c", r#"{"group":"B"}"#, 10160),
            ("NONE.c", r#"{"group":"A"}"#, 10059),
            ("S.none", r#"{"group":"A"}"#, 10014),
            ("S.c", r#"{"group":""}"#, 10025),
            ("S.c", r#"{"group":"group    name\r\n"}"#, 10162),
            ("S.c", r#"{"group":"A"}"#, 0),
        ] {
            assert_eq!(
                code(&bench.api(&format!("CONSUMER.UNPIN.{call}"), body)),
                expected,
                "{body}"
            );
        }
    }

    #[test]
    fn pausing_through_the_api_outlives_a_restart() {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = Bench::on(disk.clone());
        bench.create("S", "");
        // The bench's time is the end of 2023.
        let until = "2023-11-14T23:00:00Z";
        let created = bench.consumer("S", "created", &format!(r#","pause_until":"{until}""#));
        assert_eq!(created["config"]["pause_until"], until);
        bench.consumer("S", "plain", "");
        let updated = bench.consumer("S", "plain", &format!(r#","pause_until":"{until}""#));
        assert_eq!(updated["config"]["pause_until"], Value::Null, "an update does not pause");
        assert_ne!(bench.consumer_info("S", "plain")["paused"], true);
        let paused =
            bench.api("CONSUMER.PAUSE.S.plain", &format!(r#"{{"pause_until":"{until}"}}"#));
        assert_eq!((&paused["paused"], &paused["pause_until"]), (&true.into(), &until.into()));
        assert_eq!(bench.consumer_info("S", "plain")["paused"], true);
        bench.request("S", "x");
        let next = "$JS.API.CONSUMER.MSG.NEXT.S.plain";
        let rest = r#"{"batch":1,"expires":1000000000}"#;
        assert!(bench.request_in("$G", next, "", rest).is_empty(), "paused");
        bench.after(2);
        let mut bench = bench.restarted(&disk);
        for name in ["created", "plain"] {
            assert_eq!(bench.consumer_info("S", name)["paused"], true, "{name}");
        }
        let resumed = bench.api("CONSUMER.PAUSE.S.plain", "");
        assert_eq!(resumed["paused"], false);
        assert_ne!(bench.consumer_info("S", "plain")["paused"], true);
        assert_eq!(bench.request_in("$G", next, "", rest), ["x"]);
        // A pause ends by itself.
        bench.after(7200);
        assert_ne!(bench.consumer_info("S", "created")["paused"], true);
        let next = "$JS.API.CONSUMER.MSG.NEXT.S.created";
        assert_eq!(bench.request_in("$G", next, "", rest), ["x"]);
    }

    #[test]
    fn consumer_refused_after_creating_its_files_leaves_no_directory() {
        let mut watched = WatchedBench::new();
        watched.bench.create("S", "");
        watched.bench.consumer("S", "first", "");
        watched.ask("CONSUMER.CREATE.S.c", r#"{"stream_name":"S","config":{"durable_name":"c"}}"#);
        let limits = AccountLimits { max_consumers: 1, ..AccountLimits::UNLIMITED };
        let Bench { engine, world, now, .. } = &mut watched.bench;
        engine.set_account(spec("$G", tiers(limits)), *now, world).expect("admitted");
        watched.settle();
        assert!(watched.bench.got("answer").concat().contains("10026"));
        assert!(!watched.disk.exists("/js/$G/streams/S/obs/c".as_ref()));
    }

    #[test]
    fn reset_is_answered_only_after_the_new_state_is_durable() {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = bench(&disk);
        let before = syncs(&disk);
        bench.publish_in("$G", "$JS.API.CONSUMER.RESET.S.c", "answer", "", r#"{"seq":3}"#);
        assert_eq!((syncs(&disk), bench.got("answer").len()), (before, 0));
        bench.settle();
        assert!(bench.got("answer").concat().contains(r#""reset_seq":3"#));
        drop(bench);
        disk.power_loss();
        assert_eq!(Bench::on(disk).api("CONSUMER.INFO.S.c", "")["num_pending"], 1);
    }
}
