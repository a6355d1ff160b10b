//! What a copy of a stream lacks that is in no log any more comes from whoever leads the stream (spec 08b §9).
//!
//! The copy asks on a subject that its assignment names. Messages come one by one, and are confirmed, so that no
//! more are under way than a slow server can take. Nothing else is applied to the copy meanwhile.

use super::streams::Copy;
use super::{Cluster, Turn};
use crate::raft::Time;
use crate::replica::stream::StreamOp;
use bytes::Bytes;
use jetstream::deletes::ReplicatedState;
use jetstream::server::{ClientId, Incoming, Level, Missing, Outgoing, Target};
use jetstream::store::Lookup;
use jetstream::types::StreamSequence;
use serde::{Deserialize, Serialize};

/// How long the first message is waited for.
const FIRST_WITHIN: Time = Time::from_secs(5);
/// How long the next one is.
const NEXT_WITHIN: Time = Time::from_secs(30);
/// Bytes that may be under way to one copy.
const WINDOW_BYTES: usize = 8 << 20;
/// Bytes that are sent in one turn.
const SENT_AT_ONCE: usize = 1 << 20;
/// A message counts for so many bytes more than it has.
const COST: usize = 256;
/// Copies that are served at a time.
const MAX_SERVED: usize = 64;

/// What a copy waits for.
pub(super) struct CatchUp {
    inbox: String,
    /// The first sequence that is missing when it is asked for, and the last one.
    last: StreamSequence,
    /// The entry of the log that the sender must have applied.
    min_applied: u64,
    until: Time,
}

/// What is sent to a copy that lacks something.
pub(super) struct Served {
    group: u64,
    inbox: Bytes,
    /// Where it confirms what has come.
    confirms: String,
    next: StreamSequence,
    last: StreamSequence,
    under_way: usize,
    until: Time,
}

#[derive(Serialize, Deserialize)]
struct Ask {
    peer: String,
    first_seq: u64,
    last_seq: u64,
    #[serde(default)]
    delete_ranges: bool,
    #[serde(default)]
    min_applied: u64,
}

impl Cluster {
    /// The state of a stream is to be this. What is missing for it is fetched.
    pub(super) fn compare_with(&mut self, id: u64, state: &ReplicatedState, turn: &mut Turn<'_>) {
        let Some(copy) = self.copies.get(&id) else { return };
        let missing = turn.engine.follow_snapshot(copy.stream, state, turn.now, turn.out);
        match missing {
            Ok(Some(_)) => self.fetch_through(id, state.last, turn),
            Ok(None) => {
                self.end_catch_up(id, turn);
                self.groups.applied(id, turn.time, turn.out);
            }
            Err(error) => self.fail_copy(id, error.to_string(), turn),
        }
    }

    fn fetch_through(&mut self, id: u64, last: StreamSequence, turn: &mut Turn<'_>) {
        self.end_catch_up(id, turn);
        let mut inbox = "$JSC.R.".to_owned();
        self.random.append_name(8, &mut inbox);
        let system = &self.settings.system_account;
        turn.out.subscribe(system, ClientId(id), &inbox, None, Target::Cluster);
        let min_applied = self.groups.raft(id).map_or(0, |raft| raft.log_start().index.0);
        if let Some(copy) = self.copies.get_mut(&id) {
            copy.catch_up = Some(CatchUp { inbox, last, min_applied, until: turn.time });
        }
        self.ask_for_missing(id, turn);
    }

    fn ask_for_missing(&mut self, id: u64, turn: &mut Turn<'_>) {
        let own = self.own;
        let Some(copy) = self.copies.get_mut(&id) else { return };
        let Some(catch_up) = &mut copy.catch_up else { return };
        catch_up.until = turn.time + FIRST_WITHIN;
        let state = turn.engine.state_of_stream(copy.stream).unwrap_or_default();
        let ask = Ask {
            peer: own.to_string(),
            first_seq: state.last_seq.next().get(),
            last_seq: catch_up.last.get(),
            delete_ranges: true,
            min_applied: catch_up.min_applied,
        };
        // A plain structure is always written.
        let json = serde_json::to_vec(&ask).unwrap_or_default();
        let message = Outgoing {
            reply: catch_up.inbox.as_bytes(),
            ..Outgoing::plain(copy.sync.as_bytes(), &json)
        };
        turn.out.send(&self.settings.system_account, ClientId(id), message);
    }

    /// A copy that is given up needs nothing any more.
    pub(super) fn end_catch_up_of(&self, copy: &Copy, turn: &mut Turn<'_>) {
        if let Some(catch_up) = &copy.catch_up {
            let system = &self.settings.system_account;
            turn.out.unsubscribe(system, &catch_up.inbox, Target::Cluster);
        }
    }

    fn end_catch_up(&mut self, id: u64, turn: &mut Turn<'_>) {
        let Some(copy) = self.copies.get_mut(&id) else { return };
        if let Some(catch_up) = copy.catch_up.take() {
            let system = &self.settings.system_account;
            turn.out.unsubscribe(system, &catch_up.inbox, Target::Cluster);
        }
    }

    /// Something came that a copy lacks. Whether the subject was for that.
    pub(super) fn filled(&mut self, message: &Incoming, turn: &mut Turn<'_>) -> bool {
        let is_for = |copy: &Copy| {
            copy.catch_up.as_ref().is_some_and(|c| c.inbox.as_bytes() == message.subject)
        };
        let Some((id, copy)) = self.copies.iter_mut().find(|(_, copy)| is_for(copy)) else {
            return false;
        };
        let (id, stream) = (*id, copy.stream);
        let Some(catch_up) = &mut copy.catch_up else { return true };
        catch_up.until = turn.time + NEXT_WITHIN;
        let last = catch_up.last;
        if message.payload.is_empty() {
            let state = turn.engine.state_of_stream(stream).unwrap_or_default();
            if state.last_seq >= last {
                self.end_catch_up(id, turn);
                self.groups.applied(id, turn.time, turn.out);
            } else {
                catch_up.until = turn.time + Time::from_secs(1);
            }
            return true;
        }
        let missing = match StreamOp::decode(&message.payload) {
            Ok(StreamOp::Message(agreed)) => Missing::Message(agreed),
            Ok(StreamOp::Gap { first, count }) => Missing::Gap { first, count },
            Ok(_) => return true,
            Err(error) => {
                self.fail_copy(id, error.to_string(), turn);
                return true;
            }
        };
        match turn.engine.fill_stream(stream, &missing, turn.now, turn.out) {
            Ok(()) => self.send_answer(&message.reply, b"", turn),
            Err(error) => {
                let text = format!("Catchup for stream could not go on: {error}");
                turn.out.log(Level::Warn, &text);
                self.send_answer(&message.reply, error.to_string().as_bytes(), turn);
                if let Some(copy) = self.copies.get_mut(&id)
                    && let Some(catch_up) = &mut copy.catch_up
                {
                    catch_up.until = turn.time + Time::from_secs(1);
                }
            }
        }
        true
    }

    /// A copy of a stream that is led here asks for what it lacks.
    pub(super) fn asked_for_missing(
        &mut self,
        subject: &str,
        message: &Incoming,
        turn: &mut Turn<'_>,
    ) {
        let Ok(ask) = serde_json::from_slice::<Ask>(&message.payload) else { return };
        let is_it = |copy: &Copy| copy.sync == subject && copy.leads.is_some();
        let Some((id, copy)) = self.copies.iter().find(|(_, copy)| is_it(copy)) else { return };
        let applied = self.groups.raft(*id).map_or(0, |raft| raft.progress().1.0);
        let state = turn.engine.state_of_stream(copy.stream).unwrap_or_default();
        // It asks again.
        if applied < ask.min_applied || state.last_seq.get() < ask.last_seq {
            return;
        }
        if self.served.len() >= MAX_SERVED {
            return;
        }
        self.served.retain(|_, served| served.inbox != message.reply);
        let mut confirms = "$JSC.ACK.".to_owned();
        self.random.append_name(8, &mut confirms);
        let number = turn.engine.next_id();
        let system = &self.settings.system_account;
        let wildcard = format!("{confirms}.*");
        turn.out.subscribe(system, ClientId(number), &wildcard, None, Target::Cluster);
        let served = Served {
            group: *id,
            inbox: message.reply.clone(),
            confirms,
            next: StreamSequence::new(ask.first_seq),
            last: StreamSequence::new(ask.last_seq),
            under_way: 0,
            until: turn.time + NEXT_WITHIN,
        };
        self.served.insert(number, served);
        self.serve_some(number, turn);
    }

    /// A copy has stored what it was sent. Whether the subject was for that.
    pub(super) fn confirmed(
        &mut self,
        subject: &str,
        message: &Incoming,
        turn: &mut Turn<'_>,
    ) -> bool {
        let Some((confirms, size)) = subject.rsplit_once('.') else { return false };
        let found = self.served.iter_mut().find(|(_, served)| served.confirms == confirms);
        let Some((number, served)) = found else { return false };
        let number = *number;
        served.until = turn.time + NEXT_WITHIN;
        served.under_way = served.under_way.saturating_sub(size.parse().unwrap_or(0));
        if !message.payload.is_empty() {
            self.stop_serving(number, turn);
        } else if served.under_way < WINDOW_BYTES / 2 {
            self.serve_some(number, turn);
        }
        true
    }

    fn stop_serving(&mut self, number: u64, turn: &mut Turn<'_>) {
        if let Some(served) = self.served.remove(&number) {
            let system = &self.settings.system_account;
            let subject = format!("{}.*", served.confirms);
            turn.out.unsubscribe(system, &subject, Target::Cluster);
        }
    }

    /// Sends a bounded part of what a copy lacks.
    pub(super) fn serve_some(&mut self, number: u64, turn: &mut Turn<'_>) {
        let system = self.settings.system_account.clone();
        let Some(served) = self.served.get_mut(&number) else { return };
        let stream = self.copies.get(&served.group).filter(|copy| copy.leads.is_some());
        let Some(stream) = stream.map(|copy| copy.stream) else {
            return self.stop_serving(number, turn);
        };
        let mut left = SENT_AT_ONCE;
        while served.next <= served.last && served.under_way < WINDOW_BYTES && left > 0 {
            let found = match turn.engine.next_of_stream(stream, served.next) {
                Ok(found) => found,
                Err(error) => {
                    let text = format!("A copy of a stream cannot be served: {error}");
                    turn.out.log(Level::Warn, &text);
                    return self.stop_serving(number, turn);
                }
            };
            let next = match &found {
                Lookup::Found(message) => message.sequence().min(served.last.next()),
                Lookup::Exhausted(_) => served.last.next(),
            };
            if next > served.next {
                let (first, count) = (served.next.get(), next.get() - served.next.get());
                let gap = StreamOp::Gap { first, count }.encode().unwrap_or_default();
                turn.out.send(&system, ClientId::API, Outgoing::plain(&served.inbox, &gap));
                served.next = next;
            }
            let Lookup::Found(message) = found else { break };
            if message.sequence() > served.last {
                break;
            }
            let Missing::Message(agreed) = Missing::of(&message) else { break };
            let Ok(op) = StreamOp::Message(agreed).encode() else { break };
            let size = op.len() + COST;
            let reply = format!("{}.{size}", served.confirms);
            let message =
                Outgoing { reply: reply.as_bytes(), ..Outgoing::plain(&served.inbox, &op) };
            turn.out.send(&system, ClientId::API, message);
            served.under_way += size;
            served.next = served.next.next();
            left = left.saturating_sub(size);
        }
        if served.next > served.last {
            let inbox = served.inbox.clone();
            turn.out.send(&system, ClientId::API, Outgoing::plain(&inbox, b""));
            self.stop_serving(number, turn);
        }
    }

    pub(super) fn catch_up_deadline(&self) -> Option<Time> {
        let waiting = self.copies.values().filter_map(|copy| Some(copy.catch_up.as_ref()?.until));
        waiting.chain(self.served.values().map(|served| served.until)).min()
    }

    /// Asks again for what has not come.
    pub(super) fn tick_catch_ups(&mut self, turn: &mut Turn<'_>) {
        let is_due = |copy: &Copy| {
            copy.catch_up.as_ref().is_some_and(|catch_up| catch_up.until <= turn.time)
        };
        let due: Vec<u64> =
            self.copies.iter().filter(|(_, copy)| is_due(copy)).map(|(id, _)| *id).collect();
        for id in due {
            self.ask_for_missing(id, turn);
        }
        let silent = self.served.iter().filter(|(_, served)| served.until <= turn.time);
        let silent: Vec<u64> = silent.map(|(number, _)| *number).collect();
        silent.into_iter().for_each(|number| self.stop_serving(number, turn));
    }
}
