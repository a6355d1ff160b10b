//! Lets this server [stand by](crate::work::standby) as the successor of a stream's leader, or while
//! it scales a stream.

use super::Replicas;
use crate::context::LocalContext;
use crate::context::ReplicationContext;
use crate::stream::StreamReplica;
use crate::work::standby::{
    ACCEPTED, DUPLICATES_FOR, INTERVAL, MAX_DIGESTS, MAX_FINAL_WAIT, MAX_SCALE_DOWN_WAIT, Notice,
    Reason,
};
use cluster_raft::Raft;
use cluster_raft::types::Term;
use jetstream::shard::GroupId;
use jetstream::shard::StreamId;
use jetstream_api::message::Incoming;
use jetstream_stream::Stream;

impl Replicas {
    /// Handles a leader's standby message on the successor.
    pub(super) fn standby_received(&mut self, message: &Incoming, cx: &mut LocalContext<'_>) {
        let mut parts = message.payload.splitn(2, |byte| *byte == b'\n');
        let notice = parts.next().and_then(|json| serde_json::from_slice::<Notice>(json).ok());
        let (Some(notice), Some((digests, []))) =
            (notice, parts.next().map(<[u8]>::as_chunks::<8>))
        else {
            let text = "JetStream cluster received a malformed leadership transfer notice";
            return cx.out.warn_rate_limited(text);
        };
        if !cx.facts.shard.holds(&notice.account, &notice.stream) {
            return;
        }

        let term = Term(notice.term);
        let replica = cx.engine.hosted(&notice.account, &notice.stream);
        let replica = replica.and_then(|stream| Some((self.group_id(stream)?, stream)));
        if !notice.is_final {
            let accepts = replica.is_some_and(|(id, stream)| self.stand_by(id, stream, term, cx));
            return cx.send_response(&message.reply, if accepts { ACCEPTED } else { b"" });
        }

        let Some((_, stream)) = replica else { return };
        let standbys = &mut self.work.standbys;
        let Some(holding) =
            standbys.holding.get_mut(&stream).filter(|it| it.reason == Reason::Transfer(term))
        else {
            return;
        };
        if !std::mem::replace(&mut holding.is_handed_over, true) && !digests.is_empty() {
            let duplicates = standbys.duplicates.entry(stream).or_default();
            duplicates.until = cx.time + DUPLICATES_FOR;
            for digest in digests.iter().take(MAX_DIGESTS) {
                *duplicates.counts.entry(u64::from_le_bytes(*digest)).or_default() += 1;
            }
        }
    }

    /// Subscribes to a stream's subjects if this server would accept the leadership. Returns whether
    /// the server is now standing by.
    fn stand_by(
        &mut self,
        group: GroupId,
        stream: StreamId,
        term: Term,
        cx: &mut LocalContext<'_>,
    ) -> bool {
        let accepts = cx.groups.raft(group).is_some_and(|raft| {
            raft.hard_state().term == term
                && raft.leader().is_some_and(|leader| leader != cx.facts.own)
                && raft.accepts_transfer()
        });
        if !accepts || self.work.standbys.is_holding(stream) {
            return false;
        }
        self.work.standbys.start_holding(stream, Reason::Transfer(term), cx);
        true
    }

    /// Holds the publishes of a stream that only this server serves, if scaling requires the stream to
    /// create or delete its RAFT log. The caller must call [`Replicas::end_scaling`] afterwards.
    pub fn start_scaling(&mut self, stream: StreamId, needs_log: bool, cx: &mut LocalContext<'_>) {
        let scales = cx.engine.stream(stream).is_some_and(|it| {
            it.is_replicated() != needs_log && it.leads() && !it.config().subjects.is_empty()
        });
        let raft = self.group_id(stream).and_then(|group| cx.groups.raft(group));
        let is_alone = raft.is_none_or(|raft| raft.members().peers == [cx.facts.own]);
        if scales && is_alone && !self.work.standbys.is_holding(stream) {
            self.work.standbys.start_holding(stream, Reason::Scaling(cx.time), cx);
        }
    }

    /// Returns whether a scale-down must wait for accepted publishes, which would be lost with the log.
    pub fn is_draining(&mut self, stream: StreamId, cx: &mut ReplicationContext<'_>) -> bool {
        let reason = self.work.standbys.holding.get(&stream).map(|holding| holding.reason);
        let (Some(Reason::Scaling(since)), Some(id)) = (reason, self.group_id(stream)) else {
            return false;
        };
        self.propose(id, None, cx);
        let has_queue = cx.engine.stream(stream).is_some_and(|it| it.queued_bytes() > 0);
        let holding = self.work.standbys.holding.get_mut(&stream);
        let Some((raft, holding)) = cx.groups.raft(id).zip(holding) else { return false };
        let is_drained = !has_queue
            && *holding.last_publish.get_or_insert(raft.last().index) <= raft.progress().1;
        !is_drained && cx.time < since + MAX_SCALE_DOWN_WAIT
    }

    /// Lets successors that now lead store their held publishes, and ends the leadership transfers that
    /// have failed.
    pub(super) fn tick_standbys(&mut self, cx: &mut LocalContext<'_>) {
        let standbys = &mut self.work.standbys;
        if cx.time < standbys.due {
            return;
        }
        standbys.due = cx.time + INTERVAL;
        standbys.duplicates.retain(|_, duplicates| cx.time < duplicates.until);

        let mut released = 0;
        for stream in standbys.holding.keys().copied().collect::<Vec<_>>() {
            let Some(holding) = self.work.standbys.holding.get_mut(&stream) else { continue };
            let replica = self.groups_of.get(&stream.into()).and_then(|id| self.streams.get(id));
            let raft = replica.and_then(|replica| cx.groups.raft(replica.id()));
            let leads = replica.is_none_or(StreamReplica::leads);
            let is_serving = leads && cx.engine.stream(stream).is_some_and(Stream::leads);
            let is_uncontested =
                raft.and_then(Raft::leader).is_none_or(|leader| leader == cx.facts.own);

            let may_succeed = match holding.reason {
                Reason::Transfer(former) => {
                    if is_serving {
                        holding.until = holding.until.min(cx.time + MAX_FINAL_WAIT);
                    }
                    raft.map(|raft| raft.hard_state().term).is_some_and(|term| {
                        term == former || (term.0 == former.0.saturating_add(1) && is_uncontested)
                    })
                }
                Reason::Scaling(_) => {
                    // Stop waiting for the scaling assignment at the deadline, because the stream can
                    // store the held publishes even if its assignment is stuck.
                    holding.is_handed_over |= holding.until <= cx.time;
                    is_uncontested
                }
            };
            holding.is_releasing = is_serving && may_succeed && holding.is_handed_over;

            if holding.is_releasing {
                while !cx.out.is_turn_over_after(released)
                    && self.work.standbys.release_next(stream, cx)
                {
                    released += 1;
                }
                if self.work.standbys.is_holding(stream) {
                    self.work.standbys.due = cx.time;
                }
            } else if !may_succeed || holding.until <= cx.time {
                self.work.standbys.stop_holding(stream, cx);
                if !leads {
                    self.work.standbys.ignored.insert(stream);
                }
            }
        }
    }

    /// Handles a publish for a stream. Returns the publish if the stream must get it now, or `None` if
    /// the publish is held or dropped.
    pub fn admit(
        &mut self,
        stream: StreamId,
        publish: Incoming,
        cx: &mut LocalContext<'_>,
    ) -> Option<Incoming> {
        self.work.standbys.admit(stream, publish, cx)
    }

    /// Releases the publishes held since [`Replicas::start_scaling`] as soon as this server leads.
    pub fn end_scaling(&mut self, stream: StreamId) {
        self.work.standbys.end_scaling(stream);
    }
}
