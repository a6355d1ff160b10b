//! Carries the messages of one RAFT group as NATS messages, on subjects that contain the group's
//! name.
//!
//! Invariant: messages are sent in order, even when they wait behind a large append entry that a
//! job is encoding. Only a leader subscribes to proposals.

use super::cluster_id::ClusterId;
use bytes::Bytes;
use cluster_meta as meta;
use cluster_raft::types::{
    AppendEntryResponse, Extension, Inbox, PeerId, Record, VoteRequest, VoteResponse,
};
use cluster_raft::wire::{EXTENSION_LEN, WireError};
use cluster_raft::{Incoming, Outgoing, Raft};
use jetstream::shard::{GroupId, Host, Target};
use jetstream_api::message::Outgoing as Message;
use jetstream_util::time::Time;
use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;

/// How long messages wait for an encoding job. After this time, the group's next step encodes and
/// sends the messages without the job. The limit is needed because all threads may be waiting for
/// the disk, and followers that miss heartbeats elect another leader.
const LONGEST_HOLD: Time = Time::from_millis(100);
/// The maximum number of a group's large append entries that may wait for jobs. A catch-up reads
/// such entries as fast as it can.
const MAX_HELD_RECORDS: usize = 2;
/// The subjects of every member: vote requests and append entries.
const MEMBER_KINDS: [&str; 2] = ["V", "AE"];
/// The subjects of the leader: proposals and removals of peers.
const LEADER_KINDS: [&str; 2] = ["P", "RP"];
/// The prefix of the inboxes on which a member receives votes and confirmations.
const RESPONSE_PREFIX: &[u8] = b"$NRG.R.";
/// The prefix of the inboxes on which a member receives the entries of a catch-up.
pub(super) const CATCH_UP_PREFIX: &[u8] = b"$NRG.CR.";

/// Sends and decodes the NATS messages of one RAFT group.
pub(super) struct Transport {
    id: GroupId,
    name: String,
    account: Arc<str>,
    leads: bool,
    /// See [`Thresholds`](crate::settings::Thresholds).
    large_record_bytes: usize,
    entries_subject: String,
    /// A large append entry that a job is encoding, followed by the messages that must not overtake
    /// the entry.
    unsent: VecDeque<Outgoing>,
    /// See [`LONGEST_HOLD`].
    held_until: Time,
    /// The id to append to the inbox in reply subjects. The reply subject is the only place where
    /// Go servers accept arbitrary data.
    cluster_id: Option<ClusterId>,
}

impl Transport {
    /// Creates the transport for the group `name`, and subscribes as a follower.
    pub(super) fn new(
        id: GroupId,
        name: String,
        account: Arc<str>,
        large_record_bytes: usize,
        out: &mut dyn Host,
    ) -> Transport {
        let entries_subject = format!("$NRG.AE.{name}");
        let unsent = VecDeque::new();
        let held_until = Time::ZERO;
        let new = Transport {
            id,
            name,
            account,
            large_record_bytes,
            leads: false,
            entries_subject,
            unsent,
            held_until,
            cluster_id: None,
        };
        new.subscribe_to(&MEMBER_KINDS, out);
        new
    }

    /// Returns the group's name.
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the account that carries the messages.
    pub(super) fn account(&self) -> &Arc<str> {
        &self.account
    }

    pub(super) fn set_cluster_id(&mut self, id: Option<ClusterId>) {
        self.cluster_id = id;
    }

    /// Returns whether a cluster id may be appended to `inbox`.
    fn takes_cluster_id(&self, inbox: &[u8]) -> bool {
        self.name == meta::NAME && inbox.starts_with(RESPONSE_PREFIX)
    }

    fn reply_subject<'a>(&self, inbox: &'a [u8]) -> Cow<'a, [u8]> {
        match self.cluster_id {
            Some(id) if self.takes_cluster_id(inbox) => {
                Cow::Owned([inbox, format!(".{id}").as_bytes()].concat())
            }
            _ => Cow::Borrowed(inbox),
        }
    }

    /// Returns the subjects to subscribe to for an inbox. The subjects do not depend on the cluster
    /// id, so no response is lost when the group gets its id.
    fn subscriptions(&self, inbox: &Inbox) -> impl Iterator<Item = String> {
        let plain = String::from_utf8_lossy(&inbox.0).into_owned();
        let with_id = self.takes_cluster_id(&inbox.0).then(|| format!("{plain}.*"));
        std::iter::once(plain).chain(with_id)
    }

    fn subject(&self, kind: &str) -> String {
        format!("$NRG.{kind}.{}", self.name)
    }

    fn subscribe_to(&self, kinds: &[&str], out: &mut dyn Host) {
        kinds.iter().for_each(|kind| self.subscribe(&Inbox(self.subject(kind).into()), out));
    }

    pub(super) fn subscribe(&self, inbox: &Inbox, out: &mut dyn Host) {
        for subject in self.subscriptions(inbox) {
            out.subscribe(&self.account, self.id.client(), &subject, None, Target::Group(self.id));
        }
    }

    pub(super) fn unsubscribe(&self, inbox: &Inbox, out: &mut dyn Host) {
        for subject in self.subscriptions(inbox) {
            out.unsubscribe(&self.account, &subject, Target::Group(self.id));
        }
    }

    pub(super) fn set_leads(&mut self, leads: bool, out: &mut dyn Host) {
        self.leads = leads;
        let change = if leads { Transport::subscribe } else { Transport::unsubscribe };
        LEADER_KINDS.iter().for_each(|kind| change(self, &Inbox(self.subject(kind).into()), out));
    }

    /// Moves the group's messages to another account. The engine must then subscribe to its inboxes
    /// again.
    pub(super) fn move_to(&mut self, account: &str, out: &mut dyn Host) {
        out.unsubscribe_all(Target::Group(self.id));
        self.account = account.into();
        self.subscribe_to(&MEMBER_KINDS, out);
        if self.leads {
            self.subscribe_to(&LEADER_KINDS, out);
        }
    }

    /// Sends a message, or holds it if it is a large append entry or must wait behind such an
    /// entry. Returns `Some` with a record that a job must now encode for
    /// [`Transport::send_encoded`].
    pub(super) fn send(
        &mut self,
        message: Outgoing,
        now: Time,
        out: &mut dyn Host,
    ) -> Option<Arc<Record>> {
        let mut to_encode = None;
        if self.unsent.is_empty() {
            let Some(record) = large_record(&message, self.large_record_bytes) else {
                self.send_now(&message, out);
                return None;
            };
            to_encode = Some(record.clone());
            self.held_until = now + LONGEST_HOLD;
        }
        self.unsent.push_back(message);
        to_encode
    }

    /// Sends an encoded large append entry, and the messages that waited behind it. Returns the
    /// next record to encode, if any.
    pub(super) fn send_encoded(
        &mut self,
        record: &Arc<Record>,
        payload_crlf: Option<Bytes>,
        now: Time,
        out: &mut dyn Host,
    ) -> Option<Arc<Record>> {
        // The record may already have been sent without waiting for the job.
        let Outgoing::AppendEntry { to, record: first, reply } = self.unsent.front()? else {
            return None;
        };
        if !Arc::ptr_eq(first, record) {
            return None;
        }

        if let Some(payload_crlf) = payload_crlf {
            let to = to.as_ref().map_or(self.entries_subject.as_bytes(), |to| &to.0);
            let reply = self.reply_subject(&reply.0);
            out.send_shared(&self.account, self.id.client(), to, &reply, &payload_crlf);
        }
        let rest = std::mem::take(&mut self.unsent).into_iter().skip(1);
        rest.fold(None, |next, message| self.send(message, now, out).or(next))
    }

    /// Returns whether the caller must send the held messages now, without a job, because the
    /// encoding jobs are not keeping up.
    pub(super) fn holds_too_much(&self, now: Time) -> bool {
        !self.unsent.is_empty()
            && (now >= self.held_until
                || self
                    .unsent
                    .iter()
                    .filter_map(|it| large_record(it, self.large_record_bytes))
                    .count()
                    > MAX_HELD_RECORDS)
    }

    /// Sends the held messages without waiting for a job.
    pub(super) fn send_held(&mut self, out: &mut dyn Host) {
        std::mem::take(&mut self.unsent).iter().for_each(|message| self.send_now(message, out));
    }

    fn send_now(&self, message: &Outgoing, out: &mut dyn Host) {
        let none = Bytes::new();
        let mut deliver = |to: &[u8], reply: &Bytes, payload: &[u8]| {
            let reply = self.reply_subject(reply);
            let message = Message { reply: &reply, ..Message::to_peer(to, payload) };
            out.send(&self.account, self.id.client(), message);
        };

        match message {
            Outgoing::VoteRequest { request, reply } => {
                deliver(self.subject("V").as_bytes(), &reply.0, &request.encode());
            }
            Outgoing::VoteResponse { to, response } => deliver(&to.0, &none, &response.encode()),
            Outgoing::AppendEntry { to, record, reply } => {
                // A record that is too long to encode was not accepted into the log either.
                let Ok(bytes) = record.bytes() else { return };
                match to {
                    Some(to) => deliver(&to.0, &reply.0, bytes),
                    None => deliver(self.entries_subject.as_bytes(), &reply.0, bytes),
                }
            }
            Outgoing::AppendEntryResponse { to, response, reply } => {
                let reply = reply.as_ref().map_or(&none, |reply| &reply.0);
                deliver(&to.0, reply, &response.encode());
            }
            Outgoing::Taken(to) => deliver(&to.0, &none, b""),
            Outgoing::Extension { to, message, reply } => match to {
                Some(to) => deliver(&to.0, &reply.0, &message.encode()),
                None => deliver(self.subject("V").as_bytes(), &reply.0, &message.encode()),
            },
        }
    }

    /// Decodes a message. Returns `None` for a message to ignore, for example on a subject that the
    /// group no longer uses.
    pub(super) fn read(
        &self,
        raft: &Raft,
        to: &Bytes,
        reply: &Bytes,
        payload: &Bytes,
    ) -> Result<Option<Incoming>, WireError> {
        let with_id = if self.takes_cluster_id(to) { ClusterId::split_off(to) } else { None };
        let inbox = with_id.map(|(inbox, _)| to.slice_ref(inbox));
        let to = inbox.as_ref().unwrap_or(to);

        let reply = (!reply.is_empty()).then(|| Inbox(reply.clone()));
        let is_of = |kind: &str| {
            let name =
                to.strip_prefix(b"$NRG.").and_then(|rest| rest.strip_prefix(kind.as_bytes()));
            name.and_then(|rest| rest.strip_prefix(b".")) == Some(self.name.as_bytes())
        };
        let is_inbox = || [raft.vote_inbox(), raft.append_inbox()].iter().any(|it| it.0 == to);

        Ok(Some(if payload.len() == EXTENSION_LEN && (is_of("V") || is_inbox()) {
            let Some(reply) = reply else { return Ok(None) };
            Incoming::Extension { message: Extension::decode(payload)?, reply, shard: None }
        } else if is_of("AE") {
            Incoming::AppendEntry {
                record: Arc::new(Record::decode(payload.clone())?),
                reply,
                by: None,
            }
        } else if *to == raft.append_inbox().0 {
            let response = AppendEntryResponse::decode(payload)?;
            Incoming::AppendEntryResponse { response, reply }
        } else if is_of("V") {
            let Some(reply) = reply else { return Ok(None) };
            Incoming::VoteRequest { request: VoteRequest::decode(payload)?, reply }
        } else if *to == raft.vote_inbox().0 {
            Incoming::VoteResponse(VoteResponse::decode(payload)?)
        } else if to.starts_with(CATCH_UP_PREFIX) {
            let record = Arc::new(Record::decode(payload.clone())?);
            let by = Some(Inbox(to.clone()));
            Incoming::AppendEntry { record, reply, by }
        } else if is_of("P") {
            Incoming::Proposal { data: payload.clone(), reply }
        } else if is_of("RP") {
            let Ok(peer) = <[u8; 8]>::try_from(&**payload) else { return Ok(None) };
            Incoming::Removal(PeerId(peer))
        } else {
            return Ok(None);
        }))
    }
}

fn large_record(message: &Outgoing, large_bytes: usize) -> Option<&Arc<Record>> {
    let Outgoing::AppendEntry { record, .. } = message else { return None };
    let size: usize = record.entry.entries.iter().map(|entry| entry.data.len()).sum();
    (size >= large_bytes).then_some(record)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::Recorder;

    #[test]
    fn only_a_leader_subscribes_to_proposals_in_any_traffic_account() {
        let out = &mut Recorder::default();
        let mut transport = Transport::new(GroupId::new(1), "g".to_owned(), "SYS".into(), 0, out);
        assert_eq!(out.subscriptions, ["SYS $NRG.V.g", "SYS $NRG.AE.g"]);
        transport.set_leads(true, out);
        transport.move_to("A", out);
        assert_eq!(out.subscriptions, ["A $NRG.V.g", "A $NRG.AE.g", "A $NRG.P.g", "A $NRG.RP.g"]);
        transport.set_leads(false, out);
        transport.move_to("SYS", out);
        assert_eq!(out.subscriptions, ["SYS $NRG.V.g", "SYS $NRG.AE.g"]);
    }
}
