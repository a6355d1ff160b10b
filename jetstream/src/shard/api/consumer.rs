//! Requests about consumers.

use super::dispatch::{ApiResponse, ApiResult, Request, check_level, respond, response_or_error};
use crate::api::decode::is_empty;
use crate::api::error::{ApiError, ErrorKind};
use crate::api::requests::{CreateConsumerRequest, PauseRequest, UnpinRequest};
use crate::api::responses::{EmptyBody, Paused, Success};
use crate::api::shapes;
use crate::api::subjects::{Call, ConsumerCall};
use crate::config::ConsumerConfig;
use crate::consumer::Consumer;
use crate::consumer::ConsumerInfo;
use crate::consumer::config::request;
use crate::consumer::config::validate::is_valid_group;
use crate::headers;
use crate::shard::commit::pending_replies::SyncTarget;
use crate::shard::recovery::paths;
use crate::shard::{Commit, Host, Level, Shard};
use crate::store::error::StoreResult;
use crate::util::time::{DateTime, Timestamp};

/// A consumer that was created or changed.
struct Created {
    /// What its reply waits for.
    awaited: SyncTarget,
    info: ConsumerInfo,
    /// The stream's identity, for mirrors and sources.
    identity: Option<String>,
}

impl Shard {
    /// The consumer of that name.
    fn find_consumer(
        &self,
        request: &Request<'_>,
        stream: &str,
        consumer: &str,
    ) -> Result<u64, ApiError> {
        let stream = self.find_stream(request, stream)?;
        let found = self.streams.get(&stream).and_then(|entry| entry.consumer_ids.get(consumer));
        found.copied().ok_or_else(|| ErrorKind::ConsumerNotFound.into())
    }

    pub(crate) fn consumer_create(
        &mut self,
        call: &Call<'_>,
        stream: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ApiResponse> {
        match self.create_consumer_request(stream, request, now, out) {
            Ok(Created { awaited, info, identity }) => {
                let response = response_or_error(call, Ok(info)).once_durable(Some(awaited));
                Some(match identity {
                    Some(identity) => response.with_field(headers::STREAM_IDENTITY, &identity),
                    None => response,
                })
            }
            Err(error) => {
                // Limits may have changed while a task created the files.
                if let Some(Ok(mut made)) =
                    request.background.take_result::<StoreResult<Consumer>>()
                    && let Err(error) = made.delete(now)
                {
                    let text = format!("Could not remove consumer '{}': {error}", made.name());
                    out.log(Level::Warn, &text);
                }
                Some(respond(call, Err(error?), EmptyBody {}))
            }
        }
    }

    fn create_consumer_request(
        &mut self,
        stream: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Result<Created, Option<ApiError>> {
        let mut requested: CreateConsumerRequest =
            self.read(request, &shapes::CREATE_CONSUMER_REQUEST, out)?;
        self.admit(request)?;
        request::check(request.subject, &requested.stream_name, &mut requested.config)?;
        self.check_online(request.account, stream)?;
        let id = self.find_stream(request, stream)?;
        let identity = self.check_identity(request, id, &requested.config)?;
        let (id, is_new) = self.create_consumer(
            request,
            id,
            requested.config,
            requested.action,
            requested.pedantic,
            now,
            out,
        )?;
        let awaited = if is_new { SyncTarget::Creation(id) } else { SyncTarget::Consumer(id) };
        let info = self.consumer_info(id, true, now, out);
        let created = info.map(|info| Created { awaited, info, identity });
        created.ok_or_else(|| Some(ErrorKind::ConsumerNotFound.into()))
    }

    /// The stream's identity, for a mirror or source that asks for a consumer. Fails if the request means another
    /// stream of the same name.
    fn check_identity(
        &self,
        request: &Request<'_>,
        stream: u64,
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

    #[expect(clippy::too_many_arguments)] // The call is taken apart already.
    pub(crate) fn consumer_call(
        &mut self,
        call: &Call<'_>,
        stream: &str,
        consumer: &str,
        what: ConsumerCall,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ApiResponse> {
        let is_silent = matches!(what, ConsumerCall::Pause | ConsumerCall::Unpin);
        if is_silent && self.is_offline(request.account, stream) {
            return None;
        }
        Some(match what {
            ConsumerCall::Info => {
                let outcome = self.consumer_info_request(stream, consumer, request, now, out);
                response_or_error(call, outcome)
            }
            ConsumerCall::Delete => {
                match self.delete_consumer_request(stream, consumer, request, now, out) {
                    Ok(awaited) => {
                        let deleted =
                            respond(call, Ok(Success { success: true }), Success::default());
                        deleted.once_durable(awaited)
                    }
                    Err(error) => respond(call, Err(error), Success::default()),
                }
            }
            ConsumerCall::Pause => {
                let outcome = self.pause_request(stream, consumer, request, now, out);
                let empty =
                    Paused { paused: false, pause_until: DateTime::ZERO, pause_remaining: 0 };
                let changed = self.find_consumer(request, stream, consumer).ok();
                respond(call, outcome, empty).once_durable(changed.map(SyncTarget::Consumer))
            }
            ConsumerCall::Unpin => {
                let outcome = self.unpin_request(stream, consumer, request, now, out);
                respond(call, outcome, EmptyBody {})
            }
            ConsumerCall::LeaderStepdown | ConsumerCall::PeerEvacuate => {
                respond(call, Err(ErrorKind::ClusterRequired.into()), EmptyBody {})
            }
        })
    }

    fn consumer_info_request(
        &mut self,
        stream: &str,
        consumer: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> ApiResult<ConsumerInfo> {
        if !is_empty(request.body) {
            return Err(ErrorKind::NotEmptyRequest.into());
        }
        self.admit(request)?;
        if let Some(error) = self.offline_consumer(request.account, stream, consumer) {
            return Err(error);
        }
        let id = self.find_consumer(request, stream, consumer)?;
        let info = self.consumer_info(id, true, now, out);
        info.ok_or_else(|| ErrorKind::ConsumerNotFound.into())
    }

    /// Returns what the reply must wait for until the deletion is durable, if anything.
    fn delete_consumer_request(
        &mut self,
        stream: &str,
        consumer: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> ApiResult<Option<SyncTarget>> {
        self.admit(request)?;
        if !is_empty(request.body) {
            return Err(ErrorKind::NotEmptyRequest.into());
        }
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

    fn pause_request(
        &mut self,
        stream: &str,
        consumer: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> ApiResult<Paused> {
        let requested: PauseRequest =
            self.read_optional(request, &shapes::CONSUMER_PAUSE_REQUEST, out)?;
        check_level(request)?;
        self.admit(request)?;
        let id = self.find_consumer(request, stream, consumer)?;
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
        paused.unwrap_or_else(|| Err(ErrorKind::ConsumerNotFound.into()))
    }

    fn unpin_request(
        &mut self,
        stream: &str,
        consumer: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> ApiResult<EmptyBody> {
        check_level(request)?;
        if request.body.trim_ascii().is_empty() {
            return Err(ErrorKind::InvalidJson.with("unexpected end of JSON input"));
        }
        let requested: UnpinRequest =
            crate::api::decode::decode(request.body, &shapes::CONSUMER_UNPIN_REQUEST, false)
                .map_err(|error| ErrorKind::InvalidJson.with(error))?;
        if requested.group.is_empty() {
            return Err(ErrorKind::InvalidJson.with("consumer group not specified"));
        }
        if !is_valid_group(&requested.group) {
            return Err(ErrorKind::ConsumerInvalidGroupName.into());
        }
        self.admit(request)?;
        let id = self.find_consumer(request, stream, consumer)?;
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
