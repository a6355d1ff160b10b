//! Passes each message that arrives on a stream shard to the part that handles it.

use super::StreamShard;
use crate::shard::api::{asset_infos, recalls};
use crate::shard::assets::{consumer_barrier, migration, startup_interest};
use crate::shard::driver_call::DriverCall;
use cluster_replication::groups::partners;
use cluster_replication::stream::{dispute, repair};
use cluster_replication::work::reads::{Read, is_linearizable};
use cluster_replication::work::{drains, pull_requests, standby};
use jetstream::shard::{Requester, Target};
use jetstream_api::message::Incoming;
use jetstream_api::rate_limit::MIN_CREDITED_BYTES;
use jetstream_stream::sourcing::Withdrawal;

impl StreamShard {
    /// Subscribes to the subjects in the system account that a stream shard handles.
    pub(crate) fn start(&self, call: &mut DriverCall<'_>) {
        let facts = &self.services.facts;
        let others = [
            consumer_barrier::subjects(facts.own),
            drains::subjects(facts),
            "$JSC.SI.>".to_owned(),
            "$JSC.CI.>".to_owned(),
            self.router.subject().to_owned(),
            self.services.groups.heartbeat_subject(),
            pull_requests::WAKE_SUBJECT.to_owned(),
            pull_requests::subject(facts.own),
            recalls::subject(facts.own),
            repair::subject(facts.own),
            standby::subject(facts.own),
            Withdrawal::SUBJECT.to_owned(),
            dispute::SUBJECT.to_owned(),
        ];
        call.subscribe(
            &[&self.assets.migrations().subjects(facts.own)[..], &others].concat(),
            facts,
        );
    }

    pub(crate) fn received(
        &mut self,
        target: Target,
        account: &str,
        message: Incoming,
        requester: &dyn Requester,
        call: &mut DriverCall<'_>,
    ) {
        let replicas = self.assets.replicas_mut();
        match target {
            // Changes caused by these messages are proposed at the end of the turn.
            Target::Publish(stream) => {
                let bytes = message.header.len() + message.payload.len();
                if bytes >= MIN_CREDITED_BYTES {
                    self.owed_credit.received(stream, bytes, call.time);
                }
                // Never store RAFT traffic. A stream on `$NRG.>` would store its own replication
                // messages, and replicate those again in an endless loop.
                if !message.subject.starts_with(b"$NRG.")
                    && let Some(message) =
                        replicas.admit(stream, message, &mut self.services.local(call))
                {
                    call.engine.received(target, account, message, requester, call.now, call.out);
                }
                return;
            }
            Target::Group(id) => {
                let Incoming { subject, reply, payload, .. } = &message;
                if let Some(stream) = replicas.delays_index(id, payload, call.engine) {
                    let read = Read::IndexRequest(message);
                    return replicas.read(stream, read, &mut self.services.replication(call));
                }
                if !call.refuses_proposal(&message, || replicas.accepts_forwarded(id, payload)) {
                    self.services.groups.received(id, subject, reply, payload, call.time, call.out);
                }
            }
            Target::Cluster => self.system_message(&message, call),
            Target::Forwarded => self.router.forwarded(
                &message,
                &mut self.assets,
                self.hosting.failures(),
                &mut self.services.replication(call),
            ),
            Target::Api => {
                return debug_assert!(false, "only the meta shard subscribes to the API");
            }
            Target::Fallback => {
                return self.held_requests.received(
                    account,
                    &message,
                    &mut self.services.local(call),
                );
            }
            Target::DirectGet(id) | Target::DirectGetLast(id)
                if replicas.group_id(id).is_some()
                    && !message.reply.is_empty()
                    && is_linearizable(id, call.engine) =>
            {
                return replicas.read(
                    id,
                    Read::DirectGet(target, message),
                    &mut self.services.replication(call),
                );
            }
            _ => {
                return call
                    .engine
                    .received(target, account, message, requester, call.now, call.out);
            }
        }
        self.resume(call);
    }

    /// Dispatches an event, a request or a response from another server.
    fn system_message(&mut self, message: &Incoming, call: &mut DriverCall<'_>) {
        let Ok(subject) = std::str::from_utf8(&message.subject) else { return };
        if self.router.on_reply(subject, message) {
            return;
        }

        let (payload, assets) = (&message.payload, &mut self.assets);
        let cx = &mut self.services.replication(call);
        if subject.starts_with(drains::PREFIX) {
            assets.replicas_mut().drain_replied(subject, payload);
        } else if subject.starts_with(consumer_barrier::PREFIX) {
            assets.confirmation_message(subject, message, cx);
        } else if subject.starts_with(recalls::PREFIX) {
            recalls::answer(message, cx);
        } else if subject.starts_with(migration::CHECK_PREFIX) {
            migration::reply_to_check(message, assets.replicas_mut(), cx);
        } else if let Some(source) = subject.strip_prefix(assets.migrations().inbox()) {
            match source.split_once('.') {
                Some((startup_interest::REPLY_TOKEN, number)) => {
                    self.hosting.startup_interest_mut().confirm(number, payload);
                }
                _ => assets.migrations_mut().peer_replied(source, payload, cx),
            }
        } else if subject.starts_with(partners::PREFIX) {
            self.services.groups.heartbeat_received(payload, call.time);
        } else if !assets.replicas_mut().on_message(subject, message, cx) {
            asset_infos::info_requested(subject, message, assets, cx);
        }
    }
}
