//! Passes each message that arrives on the meta shard to the part that handles it.

use super::MetaShard;
use crate::meta::DecodeError;
use crate::meta::consumer_request::ConsumerRequest;
use crate::meta::convergence::ReconcileRequest;
use crate::meta::op::Op;
use crate::shard::api::consumer;
use crate::shard::api::router::Router;
use crate::shard::assets::{migration, start_over, watchers};
use crate::shard::driver_call::DriverCall;
use crate::shard::meta::foreign_cluster::Verdict;
use crate::shard::meta::results::Report;
use crate::shard::meta::{
    directories, evacuation_room, legacy_leaders, merge, move_queue, provisional, replacements,
    status,
};
use crate::shard::monitor::usage;
use crate::shard::requests::passed_requests;
use cluster_replication::{interest_barrier, publish_credit};
use jetstream::shard::{GroupId, Requester, Target};
use jetstream_api::message::Incoming;

impl MetaShard {
    /// Returns the subjects in the system account that the meta shard handles.
    pub(super) fn subjects(&self) -> Vec<String> {
        let own = self.services.facts.own;
        let [relay, lists] = self.router.subjects();
        let events =
            ["STATSZ", "SHUTDOWN", "LAMEDUCK"].map(|event| format!("$SYS.SERVER.*.{event}"));
        let others = [
            format!("{}>", usage::PREFIX),
            migration::inbox_subjects(&self.inbox),
            status::SUBJECT.to_owned(),
            directories::SUBJECT.to_owned(),
            merge::SUBJECT.to_owned(),
            interest_barrier::subject(own),
            provisional::message::subject(own),
            passed_requests::subjects(own),
            relay.to_owned(),
            lists.to_owned(),
            publish_credit::SUBJECT.to_owned(),
        ];
        [&events[..], &others].concat()
    }

    pub(crate) fn received(
        &mut self,
        target: Target,
        account: &str,
        message: Incoming,
        requester: &dyn Requester,
        call: &mut DriverCall<'_>,
    ) {
        match target {
            Target::Group(id) => self.raft_message(id, &message, call),
            Target::Cluster => self.system_message(&message, call),
            Target::Api => {
                let (router, mut handlers, mut cx) = self.api(call);
                router.request(account, message, requester, &mut handlers, &mut cx);
            }
            Target::Forwarded => Router::forwarded(&message, &mut self.services.leader(call)),
            Target::Fallback => {
                return self.held_requests.received(
                    account,
                    &message,
                    &mut self.services.local(call),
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

    fn raft_message(&mut self, id: GroupId, message: &Incoming, call: &mut DriverCall<'_>) {
        let Incoming { subject, reply, payload, .. } = message;
        // The message may be for the log that this server had before it joined another meta group.
        // Every member would stop at a proposal that it cannot decode, even after a restart.
        let mut proposal = None;
        let is_sound = || Op::decode(payload).map(|op| proposal = Some(op)).is_ok();
        if id != self.services.meta.id() || call.refuses_proposal(message, is_sound) {
            return;
        }
        match self.foreign_peers.judge(
            message,
            self.leadership.is_observer(),
            &mut self.services.membership(call),
        ) {
            Verdict::Take => {
                let needed = self.services.meta.offers.needed_before(proposal.as_slice());
                if !needed.is_empty() {
                    self.services.leader(call).propose_offers(needed);
                }
                self.services.groups.received(id, subject, reply, payload, call.time, call.out)
            }
            Verdict::Ignore => {}
            Verdict::JoinHub => self.join_hub(call),
        }
    }

    /// Dispatches an event, a request or a response from another server.
    fn system_message(&mut self, message: &Incoming, call: &mut DriverCall<'_>) {
        let Ok(subject) = std::str::from_utf8(&message.subject) else { return };
        let payload = &message.payload;
        if self.router.on_reply(subject, message, &mut self.services.local(call)) {
            return;
        }

        if subject.starts_with("$SYS.SERVER.") {
            self.server_event(subject, payload, call);
        } else if subject == status::SUBJECT {
            status::received(payload, &mut self.services.membership(call));
        } else if subject.starts_with(interest_barrier::PREFIX) {
            interest_barrier::answer(message, &mut self.services.local(call));
        } else if subject.starts_with(provisional::message::PREFIX) {
            self.provisional_message(payload, call);
        } else if let Some(copy) = passed_requests::unpack(subject, message) {
            let (router, mut handlers, mut cx) = self.api(call);
            router.passed(&copy, &mut handlers, &mut cx);
        } else if subject == directories::SUBJECT {
            self.directory_notice(payload, call);
        } else if subject == merge::SUBJECT {
            self.merge_notice(payload, call);
        } else if subject == publish_credit::SUBJECT {
            publish_credit::received(payload, &mut self.services.local(call));
        } else if let Some(source) = subject.strip_prefix(usage::PREFIX) {
            self.usage.received(source, payload, &mut self.services.leader(call));
        } else if let Some(source) = subject.strip_prefix(&self.inbox) {
            let cx = &mut self.services.leader(call);
            match source.split_once('.') {
                Some((legacy_leaders::REPLY_TOKEN, index)) => {
                    self.legacy_leaders.peer_replied(index, payload, &mut self.reconciler, cx);
                }
                Some((evacuation_room::REPLY_TOKEN, _)) => {
                    self.reconciler.room_mut().on_reply(subject, payload);
                    move_queue::start_due(&self.inbox, &mut self.reconciler, cx);
                }
                _ => {}
            }
        } else if subject.starts_with("$SYS.JSC.")
            && let Err(error) = self.assignment_message(subject, payload, call)
        {
            let text =
                format!("JetStream cluster ignored an invalid message on {subject}: {error}");
            call.out.warn_rate_limited(&text);
        }
    }

    /// Handles a request or report that another server sends to the meta leader.
    fn assignment_message(
        &mut self,
        subject: &str,
        payload: &[u8],
        call: &mut DriverCall<'_>,
    ) -> Result<(), DecodeError> {
        let cx = &mut self.services.leader(call);
        match subject.rsplit_once('.').unwrap_or_default() {
            (_, "RESULT") => {
                if let Ok(report) = serde_json::from_slice::<Report>(payload) {
                    report.handle(&mut self.failed_creations, cx);
                }
            }
            (_, "RECONCILE") => {
                let (asset, request) = ReconcileRequest::decode(payload)?;
                self.reconciler.reconcile(&asset, &request, cx);
            }
            _ if subject == watchers::SUBJECT => replacements::move_watcher(payload, cx)?,
            _ if subject == start_over::SUBJECT => replacements::replace_mirror(payload, cx)?,
            ("$SYS.JSC.CONSUMER.ASSIGNMENT", "CREATE") => {
                consumer::assign_restored_consumer(ConsumerRequest::decode(payload)?, cx);
            }
            ("$SYS.JSC.CONSUMER.ASSIGNMENT", "DELETE") => {
                consumer::remove_inactive_consumer(&ConsumerRequest::decode(payload)?, cx);
            }
            _ => return Err(DecodeError("unknown subject".to_owned())),
        }
        Ok(())
    }
}
