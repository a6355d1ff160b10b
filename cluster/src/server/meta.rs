//! The meta group: which streams and consumers there are, and which of them this server has (spec 08b §2, §5,
//! §14).

use super::groups::{Groups, News};
use super::work::Opening;
use super::{Cluster, Settings, Turn};
use crate::meta::assignment::{ConsumerAssignment, StreamAssignment};
use crate::meta::op::Op;
use crate::meta::{Assignments, Change};
use crate::raft::storage::LogOptions;
use crate::raft::types::{EntryKind, Index, PeerId, Record, Term};
use crate::raft::{Config, Time};
use bytes::Bytes;
use jetstream::api_error::ApiError;
use jetstream::config::StorageType;
use jetstream::metadata::Metadata;
use jetstream::random::Random;
use jetstream::server::{Asked, ClientId, JetStream, Level, Target};
use jetstream::time::Timestamp;
use serde_json::Value;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use xxhash_rust::xxh64::xxh64;

/// The name of the meta group.
pub(super) const NAME: &str = "_meta_";
/// On these, servers tell the leader that they could not make what was assigned to them.
const RESULTS: [&str; 2] =
    ["$SYS.JSC.STREAM.ASSIGNMENT.RESULT", "$SYS.JSC.CONSUMER.ASSIGNMENT.RESULT"];
/// A server that hears of no leader runs after so long what it knows to be there.
const START_ALONE: Time = Time::from_secs(10);
/// A stream that cannot be made within this time is given up.
const NEW: Time = Time::from_secs(5);
/// How often the log is replaced by a snapshot, if anything has changed.
const BETWEEN_SNAPSHOTS: Time = Time::from_secs(60);
/// Entries of the log after which a snapshot takes their place at once.
const MANY_ENTRIES: u64 = 10_000;

/// The meta group as this server sees it.
pub(super) struct Meta {
    /// The number of its RAFT group.
    pub id: u64,
    assignments: Assignments,
    /// The same with everything that was proposed and is not agreed on yet; only its leader has it.
    proposed: Option<Assignments>,
    /// Where these stand in the log.
    in_flight: VecDeque<Index>,
    /// The term in which this server leads.
    pub leads: Option<Term>,
    pub leader: Option<PeerId>,
    /// When the log was opened.
    opened: Option<Time>,
    snapshot_due: Time,
    /// What is told now was there when the server started.
    pub is_starting: bool,
    /// Why nothing is applied any more.
    pub failure: Option<String>,
}

impl Meta {
    pub fn start(
        engine: &mut JetStream,
        groups: &mut Groups,
        settings: &Settings,
        dir: PathBuf,
        random: &mut Random,
        now: Timestamp,
    ) -> Meta {
        let id = engine.next_id();
        let own = crate::meta::nodes::peer_id(&settings.server_name);
        let options = LogOptions {
            disk: engine.disk().clone(),
            dir: dir.join(NAME),
            group: NAME.to_owned(),
            storage: StorageType::File,
            keys: engine.settings().keys.clone(),
            metadata: Metadata::default(),
            secrets: engine.secrets().clone(),
            bootstrap: Some(settings.first_members(own)),
            // Whether an empty directory is a new server or a lost disk, nobody can tell.
            was_member: true,
        };
        let mut config = Config::new(own, xxh64(NAME.as_bytes(), 0), random.next());
        config.managed = false;
        config.parameters = settings.raft.clone();
        groups.open(id, config, Opening::new(id, options, now));
        let mut assignments = Assignments::default();
        assignments.recover();
        Meta {
            id,
            assignments,
            proposed: None,
            in_flight: VecDeque::new(),
            leads: None,
            leader: None,
            opened: None,
            snapshot_due: BETWEEN_SNAPSHOTS,
            is_starting: false,
            failure: None,
        }
    }

    /// What there is.
    pub fn assignments(&self) -> &Assignments {
        &self.assignments
    }

    /// What there is and what was proposed: new requests are judged by it.
    pub fn planned(&self) -> &Assignments {
        self.proposed.as_ref().unwrap_or(&self.assignments)
    }

    /// When this server stops waiting for a leader.
    pub fn deadline(&self) -> Option<Time> {
        let waits = self.opened.filter(|_| self.assignments.is_recovering());
        Some(waits.map_or(self.snapshot_due, |opened| opened + START_ALONE))
    }

    /// Whether there is no leader, and there should have been one for a while.
    pub fn is_leaderless(&self, now: Time) -> bool {
        self.leader.is_none() && self.opened.is_some_and(|opened| opened + START_ALONE < now)
    }
}

impl Cluster {
    /// Proposes a change of what there is. Only the leader can; nobody is answered if it cannot.
    pub(super) fn propose(&mut self, op: Op, turn: &mut Turn<'_>) -> bool {
        let Some(term) = self.meta.leads else { return false };
        let operations = vec![Bytes::from(op.encode())];
        let id = self.meta.id;
        let proposed = self.groups.propose(id, term, operations, turn.time, turn.out);
        if proposed.is_err() {
            return false;
        }
        let meta = &mut self.meta;
        let planned = meta.proposed.get_or_insert_with(|| meta.assignments.clone());
        planned.apply(op);
        meta.in_flight.extend(self.groups.raft(id).map(|raft| raft.last().index));
        true
    }

    pub(super) fn news(&mut self, id: u64, news: News, turn: &mut Turn<'_>) {
        if id != self.meta.id {
            return if self.consumers.contains_key(&id) {
                self.consumer_news(id, news, turn)
            } else {
                self.stream_news(id, news, turn)
            };
        }
        match news {
            News::Opened(snapshot) => {
                self.meta.opened = Some(turn.time);
                if let Some(snapshot) = snapshot {
                    self.restore(&snapshot.data, turn);
                }
            }
            News::Restore(snapshot) => {
                self.restore(&snapshot.data, turn);
                self.groups.applied(id, turn.time, turn.out);
                self.check_recovered(turn);
            }
            News::Leads(term) => {
                self.meta.leads = Some(term);
                self.meta.leader = Some(self.own);
                turn.out.log(Level::Info, "Self is new JetStream cluster metadata leader");
                self.check_recovered(turn);
                let (system, id) = (&self.settings.system_account, self.meta.id);
                for subject in RESULTS {
                    turn.out.subscribe(system, ClientId(id), subject, None, Target::Cluster);
                }
                turn.out.send_system("$SYS.REQ.SERVER.PING", b"");
            }
            News::Follows => {
                self.meta.leads = None;
                for subject in RESULTS {
                    turn.out.unsubscribe(&self.settings.system_account, subject, Target::Cluster);
                }
                self.meta.proposed = None;
                self.meta.in_flight.clear();
            }
            News::Leader(leader) => {
                self.meta.leader = leader;
                match leader {
                    Some(leader) if leader != self.own => {
                        let name = self.nodes.name(leader);
                        let text = format!("JetStream cluster new metadata leader: {name}");
                        turn.out.log(Level::Info, &text);
                    }
                    Some(_) => {}
                    None => turn.out.log(Level::Info, "JetStream cluster no metadata leader"),
                }
                self.check_recovered(turn);
            }
            News::Removed => {
                let text = "JetStream being DISABLED, our server was removed from the cluster";
                turn.out.log(Level::Warn, text);
                self.fail("this server was removed from the cluster".to_owned(), turn);
            }
            News::Failed(error) => self.fail(error, turn),
        }
    }

    /// Nothing more is applied: what would come next may build on what is missing.
    fn fail(&mut self, error: String, turn: &mut Turn<'_>) {
        let text = format!("JetStream cluster meta group critical write error: {error}");
        turn.out.log(Level::Error, &text);
        self.meta.failure.get_or_insert(error);
        (self.meta.leads, self.meta.leader) = (None, None);
        let (id, time) = (self.meta.id, turn.time);
        self.groups.call(id, time, turn.out, |raft, effects| {
            // Who does not lead need not hand over.
            let _refused = raft.step_down(None, time, effects);
            raft.set_observer(true, time);
        });
    }

    /// A snapshot that cannot be read says nothing about what there is.
    fn restore(&mut self, snapshot: &[u8], turn: &mut Turn<'_>) {
        match self.meta.assignments.restore(snapshot) {
            Ok(changes) => changes.into_iter().for_each(|change| self.follow(change, turn)),
            Err(error) => {
                let text = format!("Error applying JetStream cluster entries: {error}");
                turn.out.log(Level::Error, &text);
                self.fail(error.to_string(), turn);
            }
        }
    }

    /// Applies an entry that a group has agreed on. Whether all of it is applied.
    pub(super) fn apply(&mut self, id: u64, record: &Arc<Record>, turn: &mut Turn<'_>) -> bool {
        if id == self.meta.id {
            self.apply_meta(record, turn);
            return true;
        }
        if self.consumers.contains_key(&id) {
            self.apply_to_consumer(id, record, turn);
            return true;
        }
        self.apply_to_stream(id, record, 0, turn)
    }

    fn apply_meta(&mut self, record: &Arc<Record>, turn: &mut Turn<'_>) {
        if self.meta.failure.is_some() {
            return;
        }
        let is_own = self.meta.in_flight.front() == Some(&record.entry.position().index);
        for entry in record.entry.entries.iter().filter(|entry| entry.kind == EntryKind::Normal) {
            let op = match Op::decode(&entry.data) {
                Ok(op) => op,
                Err(error) => return self.fail(error.to_string(), turn),
            };
            if let Some(planned) = self.meta.proposed.as_mut().filter(|_| !is_own) {
                planned.apply(op.clone());
            }
            for change in self.meta.assignments.apply(op) {
                self.follow(change, turn);
            }
        }
        if is_own {
            self.meta.in_flight.pop_front();
            if self.meta.in_flight.is_empty() {
                self.meta.proposed = None;
            }
        }
        self.check_recovered(turn);
    }

    /// Begins to run what is assigned to this server, once it is known from the leader that it still is.
    fn check_recovered(&mut self, turn: &mut Turn<'_>) {
        let meta = &self.meta;
        let Some(opened) = meta.opened.filter(|_| meta.assignments.is_recovering()) else { return };
        let Some(raft) = self.groups.raft(meta.id) else { return };
        let is_current = meta.leader.is_some() && raft.current(turn.time);
        if is_current || opened + START_ALONE <= turn.time {
            self.meta.is_starting = true;
            for change in self.meta.assignments.recovered() {
                self.follow(change, turn);
            }
            self.meta.is_starting = false;
        }
    }

    pub(super) fn tick_meta(&mut self, turn: &mut Turn<'_>) {
        self.check_recovered(turn);
        self.nodes.look(self.own, turn.time);
        let Some(raft) = self.groups.raft(self.meta.id) else { return };
        let entries = raft.progress().1.0.saturating_sub(raft.log_start().index.0);
        let is_due = self.meta.snapshot_due <= turn.time;
        if is_due {
            self.meta.snapshot_due = turn.time + BETWEEN_SNAPSHOTS;
        }
        if entries >= MANY_ENTRIES || (is_due && entries > 0) {
            self.snapshot_meta(turn);
        }
    }

    fn snapshot_meta(&mut self, turn: &mut Turn<'_>) {
        if self.meta.failure.is_some() || self.meta.opened.is_none() {
            return;
        }
        let data = Bytes::from(self.meta.assignments.snapshot());
        self.groups.call(self.meta.id, turn.time, turn.out, |raft, effects| {
            let applied: Index = raft.progress().1;
            // There may be nothing new.
            let _refused = raft.snapshot(applied, data, effects);
        });
    }

    /// Hands over, and keeps what it knows.
    pub(super) fn stop_meta(&mut self, turn: &mut Turn<'_>) {
        self.snapshot_meta(turn);
        let time = turn.time;
        self.groups.call(self.meta.id, time, turn.out, |raft, effects| {
            // Who does not lead need not hand over.
            let _refused = raft.step_down(None, time, effects);
        });
    }

    /// Makes what this server has like what it should have.
    fn follow(&mut self, change: Change, turn: &mut Turn<'_>) {
        // Publishers are limited where they are connected, whichever servers have the stream.
        if let Change::Stream(stream, _) | Change::NoStream(stream, _) = &change {
            let config = matches!(change, Change::Stream(..)).then_some(&stream.stream.config);
            turn.out.limit_rate(stream.account(), stream.name(), config);
        }
        match change {
            Change::Stream(new, old) => self.follow_stream(&new, old.as_deref(), turn),
            Change::NoStream(gone, reply) => {
                let Some(id) = turn.engine.hosted(gone.account(), gone.name()) else { return };
                let system = self.settings.system_account.clone();
                // Whoever leads answers; where nobody does, all do.
                let answers = self.groups_of.get(&id).and_then(|group| self.copies.get(group));
                let answers =
                    answers.is_none_or(|copy| copy.leads.is_some() || copy.leader.is_none());
                let asked = asked(&system, &reply).filter(|_| answers);
                self.leave_group(id, turn);
                turn.engine.remove_hosted_stream(id, asked, turn.now, turn.out);
            }
            Change::Consumer(new, old) => self.follow_consumer(&new, old.as_deref(), turn),
            Change::NoConsumer(gone, reply) => {
                let stream = turn.engine.hosted(gone.account(), &gone.stream);
                let id = stream.and_then(|id| turn.engine.hosted_consumer(id, &gone.name));
                let Some(id) = id else { return };
                let system = self.settings.system_account.clone();
                let answers = self.groups_of.get(&id).and_then(|group| self.consumers.get(group));
                let answers =
                    answers.is_none_or(|copy| copy.leads.is_some() || copy.leader.is_none());
                let asked = asked(&system, &reply).filter(|_| answers);
                self.leave_consumer_group(id, turn);
                turn.engine.remove_hosted_consumer(id, asked, turn.now, turn.out);
            }
        }
    }

    fn follow_stream(
        &mut self,
        new: &Arc<StreamAssignment>,
        old: Option<&StreamAssignment>,
        turn: &mut Turn<'_>,
    ) {
        let (account, name) = (new.account().to_owned(), new.name().to_owned());
        let hosted = turn.engine.hosted(&account, &name);
        if !new.group.has(self.own) || new.stream.unsupported().is_some() {
            if let Some(id) = hosted {
                self.leave_group(id, turn);
                turn.engine.remove_hosted_stream(id, None, turn.now, turn.out);
            }
            return;
        }
        let is_copy = new.group.peers.len() > 1;
        let config = new.stream.config.clone();
        let made = match hosted {
            Some(id) => {
                let changed = turn.engine.change_hosted_stream(id, config, turn.now, turn.out);
                changed.map(|()| id)
            }
            None => {
                let (created, now) = (new.created, turn.now);
                let made =
                    turn.engine.host_stream(&account, config, created, is_copy, now, turn.out);
                made.map(|(id, _)| id)
            }
        };
        match made {
            Ok(id) if is_copy => {
                let asked = (!new.reply.is_empty()).then(|| (new.reply.clone(), old.is_some()));
                if self.groups_of.contains_key(&id) {
                    self.follow_group(id, new, asked, turn);
                } else {
                    self.join_group(id, new, asked, turn);
                }
            }
            Ok(id) => {
                let system = self.settings.system_account.clone();
                if let Some(asked) = asked(&system, &new.reply) {
                    let is_update = old.is_some();
                    turn.engine.announce_stream(id, asked, is_update, turn.now, turn.out);
                }
            }
            Err(error) => self.report_stream(new, error, old.is_some(), turn),
        }
    }

    fn follow_consumer(
        &mut self,
        new: &Arc<ConsumerAssignment>,
        _old: Option<&ConsumerAssignment>,
        turn: &mut Turn<'_>,
    ) {
        let Some(stream) = turn.engine.hosted(new.account(), &new.stream) else { return };
        let hosted = turn.engine.hosted_consumer(stream, &new.name);
        if !new.group.has(self.own) || new.consumer.unsupported().is_some() {
            if let Some(id) = hosted {
                self.leave_consumer_group(id, turn);
                turn.engine.remove_hosted_consumer(id, None, turn.now, turn.out);
            }
            return;
        }
        let is_copy = new.group.peers.len() > 1;
        let (config, created, now) = (new.consumer.config.clone(), new.created, turn.now);
        let name = &new.name;
        let made = turn.engine.host_consumer(stream, name, config, created, is_copy, now, turn.out);
        match made {
            Ok((id, is_new)) if is_copy => self.follow_consumer_group(id, new, is_new, turn),
            Ok((id, is_new)) => {
                let system = self.settings.system_account.clone();
                if let Some(asked) = asked(&system, &new.reply) {
                    turn.engine.announce_consumer(id, asked, is_new, turn.now, turn.out);
                }
            }
            Err(error) => self.report_consumer(new, error, turn),
        }
    }

    /// A server could not make what was assigned to it: who asked for that is told, and a new stream goes.
    pub(super) fn not_made(&mut self, result: &[u8], turn: &mut Turn<'_>) {
        let Ok(result) = serde_json::from_slice::<Value>(result) else { return };
        let text = |name: &str| result.get(name).and_then(Value::as_str).unwrap_or_default();
        let (account, stream, consumer) = (text("account"), text("stream"), text("consumer"));
        let response = ["response", "create_response", "restore_response"];
        let response = response.iter().find_map(|name| result.get(name));
        let Some(found) = self.meta.assignments().stream(account, stream) else { return };
        let assignment = (*found.assignment).clone();
        let reply = match found.consumers.get(consumer) {
            Some(consumer) => consumer.reply.clone(),
            None => assignment.reply.clone(),
        };
        if let Some(response) = response {
            let json = response.to_string();
            self.send_answer(&Bytes::from(reply), json.as_bytes(), turn);
        }
        let is_update = result.get("is_update").and_then(Value::as_bool).unwrap_or(false);
        let age = turn.now.saturating_since(assignment.created.to_timestamp());
        if consumer.is_empty() && !is_update && age < NEW {
            let removal = StreamAssignment { reply: String::new(), ..assignment };
            self.propose(Op::RemoveStream(removal), turn);
        }
    }

    /// Tells the leader that a stream could not be made here.
    fn report_stream(
        &mut self,
        stream: &StreamAssignment,
        error: ApiError,
        is_update: bool,
        turn: &mut Turn<'_>,
    ) {
        let (account, name) = (stream.account(), stream.name());
        let text = format!("JetStream cluster failed to make stream '{account} > {name}': {error}");
        turn.out.log(Level::Warn, &text);
        let kind = "io.nats.jetstream.api.v1.stream_create_response";
        let result = serde_json::json!({
            "account": account, "stream": name, "is_update": is_update,
            "create_response": { "type": kind, "error": error },
        });
        turn.out.send_system("$SYS.JSC.STREAM.ASSIGNMENT.RESULT", result.to_string().as_bytes());
    }

    fn report_consumer(
        &mut self,
        consumer: &ConsumerAssignment,
        error: ApiError,
        turn: &mut Turn<'_>,
    ) {
        let (account, stream, name) = (consumer.account(), &consumer.stream, &consumer.name);
        let text = format!(
            "JetStream cluster failed to make consumer '{account} > {stream} > {name}': {error}"
        );
        turn.out.log(Level::Warn, &text);
        let kind = "io.nats.jetstream.api.v1.consumer_create_response";
        let result = serde_json::json!({
            "account": account, "stream": stream, "consumer": name,
            "response": { "type": kind, "error": error },
        });
        turn.out.send_system("$SYS.JSC.CONSUMER.ASSIGNMENT.RESULT", result.to_string().as_bytes());
    }
}

fn asked<'a>(account: &'a str, reply: &'a str) -> Option<Asked<'a>> {
    (!reply.is_empty()).then_some(Asked { account, reply })
}
