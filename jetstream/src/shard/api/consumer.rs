//! Requests about consumers.

use super::dispatch::{ApiResult, Request, Served};
use crate::api::error::{ApiError, ErrorKind};
use crate::api::requests::{ConsumerAction, CreateConsumerRequest, PauseRequest, UnpinRequest};
use crate::api::responses::{EmptyBody, Paused};
use crate::config::ConsumerConfig;
use crate::consumer::reset::sequence_of;
use crate::consumer::{ConsumerInfo, Counted};
use crate::headers;
use crate::shard::assets::assignments::not_created;
use crate::shard::assets::consumers::ConsumerPlan;
use crate::shard::commit::pending_replies::SyncTarget;
use crate::shard::recovery::paths;
use crate::shard::scheduler::job::Continuation;
use crate::shard::scheduler::store_jobs::Cost;
use crate::shard::scheduler::store_queue::size;
use crate::shard::{Commit, ConsumerId, Host, Incoming, Level, Shard, StreamId};
use crate::store::Store;
use crate::util::time::{DateTime, Timestamp};

impl Shard {
    /// The consumer of that name.
    fn find_consumer(
        &self,
        request: &Request<'_>,
        stream: &str,
        consumer: &str,
    ) -> Result<ConsumerId, ApiError> {
        let stream = self.find_stream(request, stream)?;
        let found = self.streams.get(&stream).and_then(|entry| entry.consumer_ids.get(consumer));
        found.copied().ok_or_else(|| ErrorKind::ConsumerNotFound.into())
    }

    /// Creates or updates a consumer.
    pub(crate) fn consumer_create(
        &mut self,
        request: &Request<'_>,
        requested: CreateConsumerRequest,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        self.check_online(request.account, request.call.stream())?;
        let stream = self.find_stream(request, request.call.stream())?;
        let identity = self.check_identity(request, stream, &requested.config)?;
        match self.plan_requested_consumer(stream, &requested)? {
            ConsumerPlan::Create(config) => {
                self.create_planned(request, stream, config, requested, identity, now, out)
            }
            ConsumerPlan::Update(id, config) => self.update_planned(
                request,
                (stream, id),
                config,
                requested.action,
                identity,
                now,
                out,
            ),
        }
    }

    #[expect(clippy::too_many_arguments, reason = "`now` and `out` come with every call")]
    fn create_planned(
        &mut self,
        request: &Request<'_>,
        stream: StreamId,
        config: ConsumerConfig,
        requested: CreateConsumerRequest,
        identity: Option<String>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        let Some((name, cost, create)) = self.consumer_creator(stream, config, now) else {
            return Err(self.stream_gone(request));
        };
        self.serve_on_store(
            request,
            stream,
            cost,
            create,
            move |shard, request, made, now, out| {
                let id = made.and_then(|mut made| {
                    // Limits may have changed while a job created the files.
                    if cost != Cost::Trivial
                        && let Err(refusal) = shard
                            .admit(request)
                            .and_then(|()| shard.plan_requested_consumer(stream, &requested))
                    {
                        if let Ok(Err(error)) = made.as_mut().map(|made| made.delete(now)) {
                            out.log(
                                Level::Warn,
                                &format!("Could not remove consumer '{name}': {error}"),
                            );
                        }
                        return Err(refusal);
                    }
                    made.and_then(|made| shard.add_consumer(stream, made, now, out)).map_err(
                        |error| {
                            not_created(
                                &format!(
                                    "{} > {} > {name}",
                                    request.account,
                                    request.call.stream()
                                ),
                                &error,
                                out,
                            )
                        },
                    )
                });
                shard.consumer_response(request, id, SyncTarget::Creation, identity, now, out)
            },
            now,
            out,
        )
    }

    /// An update that changes the filters first counts the consumer's pending messages.
    #[expect(clippy::too_many_arguments, reason = "`now` and `out` come with every call")]
    fn update_planned(
        &mut self,
        request: &Request<'_>,
        (stream, id): (StreamId, ConsumerId),
        config: ConsumerConfig,
        action: ConsumerAction,
        identity: Option<String>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        let count = self.streams.consumer(id).and_then(|it| it.consumer.count_of_update(&config));
        let cost = self.cost_on(stream, count.is_some(), false);
        let count = move |store: &mut dyn Store| count.map(|count| count.of(store));
        self.serve_on_store(
            request,
            stream,
            cost,
            count,
            move |shard, request, counted, now, out| {
                let updated = counted.and_then(|counted| {
                    shard.with_count(id, counted, |shard| {
                        shard.update_consumer(id, config, action, now, out)
                    })
                });
                shard.consumer_response(
                    request,
                    updated.map(|()| id),
                    SyncTarget::Consumer,
                    identity,
                    now,
                    out,
                )
            },
            now,
            out,
        )
    }

    /// The info of a consumer that was created or updated, to be sent once that is durable. `identity`
    /// is the stream's, for mirrors and sources.
    fn consumer_response(
        &mut self,
        request: &Request<'_>,
        id: ApiResult<ConsumerId>,
        awaited: fn(ConsumerId) -> SyncTarget,
        identity: Option<String>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        let awaited = id.as_ref().ok().copied().map(awaited);
        let info = id.and_then(|id| {
            Ok(self.consumer_info(id, true, now, out).ok_or(ErrorKind::ConsumerNotFound)?)
        });
        let response = request.response(info?).once_durable(awaited);
        Ok(Some(match identity {
            Some(identity) => response.with_field(headers::STREAM_IDENTITY, &identity),
            None => response,
        }))
    }

    /// Runs `change` while a consumer has a count that was made for it, which is valid only that long.
    fn with_count<R>(
        &mut self,
        id: ConsumerId,
        counted: Option<Counted>,
        change: impl FnOnce(&mut Shard) -> R,
    ) -> R {
        let prepare = |shard: &mut Shard, counted| {
            if let Some(entry) = shard.streams.consumer_mut(id) {
                entry.consumer.prepare_count(counted);
            }
        };
        prepare(self, counted);
        let result = change(self);
        prepare(self, None);
        result
    }

    /// Resets a consumer. A job counts its pending messages first, if that takes long.
    pub(crate) fn reset_request(
        &mut self,
        id: ConsumerId,
        message: Incoming,
        account: &str,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let slow = sequence_of(&message.payload).ok().and_then(|sequence| {
            let entry = self.streams.consumer(id)?;
            let (stream, count) = (entry.stream, entry.consumer.count_of_reset(sequence));
            let time = sequence.and(entry.consumer.time_of_reset_check());
            let entry = self.streams.get_mut(&stream).filter(|entry| !entry.is_busy())?;
            let takes_long =
                count.takes_long(entry.stream.store()) || (time.is_some() && entry.is_large());
            takes_long.then_some((stream, count, time))
        });
        let Some((stream, count, time)) = slow else {
            return self.reset_consumer(id, &message, account, now, out);
        };
        let prepare = move |store: &mut dyn Store| {
            let counted = count.of(store);
            // The reset repeats this lookup, and finds its block loaded.
            if let Some(time) = time {
                store.sequence_from_time(time);
            }
            counted
        };
        let (charge, account) = (self.backlog.charge(size(&message)), account.to_owned());
        let done = move |shard: &mut Shard, counted, now, out: &mut dyn Host| {
            let reset: Continuation = Box::new(move |shard, now, out| {
                drop(charge);
                shard.with_count(id, Some(counted), |shard| {
                    shard.reset_consumer(id, &message, &account, now, out)
                });
            });
            shard.resume_first(stream, reset, now, out);
        };
        self.spawn_on_store(stream, self.cost_by_size(stream), prepare, done);
    }

    /// The stream's identity, for a mirror or source that asks for a consumer. Fails if the request means another
    /// stream of the same name.
    fn check_identity(
        &self,
        request: &Request<'_>,
        stream: StreamId,
        config: &ConsumerConfig,
    ) -> ApiResult<Option<String>> {
        let entry = self.streams.get(&stream).filter(|_| config.is_internal());
        let Some(identity) = entry.map(|entry| entry.stream.identity()) else { return Ok(None) };
        match headers::value(request.header, headers::STREAM_IDENTITY) {
            Some(meant) if !meant.is_empty() && meant != identity.as_bytes() => {
                Err(ErrorKind::ConsumerStreamIdentityMismatch.with(identity))
            }
            _ => Ok(Some(identity)),
        }
    }

    pub(crate) fn consumer_info_request(
        &mut self,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> ApiResult<ConsumerInfo> {
        let (stream, consumer) = (request.call.stream(), request.call.consumer());

        if let Some(error) = self.offline_consumer(request.account, stream, consumer) {
            return Err(error);
        }
        let id = self.find_consumer(request, stream, consumer)?;
        let info = self.consumer_info(id, true, now, out);
        info.ok_or_else(|| ErrorKind::ConsumerNotFound.into())
    }

    /// Returns what the reply must wait for until the deletion is durable, if anything.
    pub(crate) fn delete_consumer_request(
        &mut self,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> ApiResult<Option<SyncTarget>> {
        let (stream, consumer) = (request.call.stream(), request.call.consumer());
        if let Some(deleted) = self.delete_offline_consumer(request.account, stream, consumer) {
            return deleted.map(Some);
        }
        let id = self.find_consumer(request, stream, consumer)?;
        // An ephemeral consumer needs no sync: if it reappears, it soon expires.
        let outlives = self.settings.commit == Commit::Durable
            && self.streams.consumer(id).is_some_and(|entry| {
                entry.consumer.config().is_durable() && entry.consumer.store().is_in_files()
            });
        self.remove_consumer(id, now, out);
        let dir = paths::stream(&self.settings.store_dir, request.account, stream);
        let dir = paths::consumers(&dir);
        Ok(outlives.then(|| self.keep_removed(request.account, dir)))
    }

    pub(crate) fn pause(
        &mut self,
        request: &Request<'_>,
        requested: PauseRequest,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        let id = self.find_consumer(request, request.call.stream(), request.call.consumer())?;
        let paused = self.with_consumer(id, now, out, |entry, turn| {
            entry.consumer.pause(turn, requested.pause_until)?;
            let remaining = entry.consumer.pause_remaining(turn.now);
            let until = entry.consumer.config().pause_until;
            Ok(Paused {
                paused: remaining.is_some(),
                pause_until: until.unwrap_or(DateTime::ZERO),
                pause_remaining: remaining
                    .map_or(0, |left| i64::try_from(left.as_nanos()).unwrap_or(i64::MAX)),
            })
        });
        let paused: ApiResult<_> = paused.ok_or(ErrorKind::ConsumerNotFound)?;
        Ok(Some(request.response(paused?).once_durable(Some(SyncTarget::Consumer(id)))))
    }

    pub(crate) fn unpin_request(
        &mut self,
        request: &Request<'_>,
        requested: UnpinRequest,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> ApiResult<EmptyBody> {
        let id = self.find_consumer(request, request.call.stream(), request.call.consumer())?;
        let unpinned = self.with_consumer(id, now, out, |entry, turn| {
            if !entry.consumer.config().priority_groups.contains(&requested.group) {
                return Err(ErrorKind::ConsumerInvalidPriorityGroup.into());
            }
            entry.consumer.unpin(&requested.group, turn.now);
            Ok(EmptyBody {})
        });
        unpinned.unwrap_or_else(|| Err(ErrorKind::ConsumerNotFound.into()))
    }
}
