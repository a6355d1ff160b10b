//! List responses for streams and consumers, whose states are spread over the servers (spec 08b §11.4).
//!
//! The meta leader knows which assets exist, and asks each asset's leader for its info. Assets whose info does not
//! arrive in time are listed as missing.

use super::control::asset;
use super::requests::{Request, RequestInfo};
use super::{Cluster, Turn};
use crate::meta::convergence::Asset;
use crate::raft::Time;
use bytes::Bytes;
use jetstream::api::requests::PageRequest;
use jetstream::api::responses::{
    ClusterInfo, ConsumerNames, LIST_LIMIT, List, NAMES_LIMIT, Nothing, Page, Response, StreamNames,
};
use jetstream::api::shapes;
use jetstream::api::subjects::{Call, StreamCall};
use jetstream::api_error::{ApiError, ErrorKind};
use jetstream::random::Random;
use jetstream::server::{Answered, ClientId, Incoming, Level, Outgoing};
use jetstream::time::Timestamp;
use jetstream::types::StreamState;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use sublist::subject::subjects_collide;

/// How long a list waits for answers.
const PATIENCE: Time = Time::from_secs(4);
/// The most lists that wait for answers; further lists are sent at once, incomplete.
const MAX_LISTS: usize = 1_024;

/// A list that waits for answers.
struct Pending {
    request: Incoming,
    client: Value,
    /// Why assets do not run on servers of this version.
    offline: BTreeMap<String, String>,
    /// Assets whose peers are all offline; they are listed as they are assigned.
    unreachable: Vec<String>,
    kind: String,
    /// `streams` or `consumers`.
    assets: &'static str,
    page: Page,
    /// The info received so far, by asset name.
    found: BTreeMap<String, Option<Bytes>>,
    missing: usize,
    until: Time,
    account: String,
}

/// All lists that wait for answers.
pub(super) struct Lists {
    prefix: String,
    subject: String,
    last: u64,
    pending: BTreeMap<u64, Pending>,
}

/// The fields of an answer that name its asset.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Named {
    config: Config,
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Config {
    name: String,
}

impl Lists {
    pub fn new(random: &mut Random) -> Lists {
        let mut prefix = "$JSC.R.".to_owned();
        random.append_name(8, &mut prefix);
        prefix.push('.');
        let subject = format!("{prefix}*");
        Lists { prefix, subject, last: 0, pending: BTreeMap::new() }
    }

    /// The subject of all answers.
    pub fn subject(&self) -> &str {
        &self.subject
    }

    /// A subject for replies that belong to no list.
    pub fn new_inbox(&mut self) -> String {
        self.last += 1;
        format!("{}{}", self.prefix, self.last)
    }

    pub fn is_for(&self, subject: &str) -> bool {
        subject.starts_with(&self.prefix)
    }

    pub fn deadline(&self) -> Option<Time> {
        self.pending.values().map(|list| list.until).min()
    }
}

impl Cluster {
    /// The names of the streams that a request asks for, sorted.
    fn stream_names(
        &self,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) -> Result<(Vec<String>, PageRequest), ApiError> {
        request.admit(turn)?;
        let asked: PageRequest = request.read_optional(&shapes::STREAM_NAMES_REQUEST, turn)?;
        let collides = |own: &String| subjects_collide(own.as_bytes(), asked.subject.as_bytes());
        let streams = self.meta.assignments().streams(&request.account);
        let configs = streams.map(|stream| &stream.assignment.stream.config);
        let wanted = configs
            .filter(|config| asked.subject.is_empty() || config.subjects.iter().any(collides));
        Ok((wanted.map(|config| config.name.clone()).collect(), asked))
    }

    /// The names of a stream's consumers, sorted, if the stream exists.
    fn consumer_names(
        &self,
        stream: &str,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) -> Result<(Option<Vec<String>>, PageRequest), ApiError> {
        request.admit(turn)?;
        let asked = request.read_optional(&shapes::CONSUMERS_REQUEST, turn)?;
        let found = self.meta.assignments().stream(&request.account, stream);
        Ok((found.map(|found| found.consumers.keys().cloned().collect()), asked))
    }

    pub(super) fn name_streams(&self, request: &Request<'_>, turn: &mut Turn<'_>) {
        let names = self.stream_names(request, turn).map(|(names, asked)| {
            let (page, part) = Page::of(&names, asked.offset, NAMES_LIMIT);
            StreamNames { page, streams: (!part.is_empty()).then(|| part.to_vec()) }
        });
        self.answer(&Call::StreamNames, request, names, StreamNames::default(), turn);
    }

    pub(super) fn name_consumers(&self, stream: &str, request: &Request<'_>, turn: &mut Turn<'_>) {
        let names = self.consumer_names(stream, request, turn).and_then(|(names, asked)| {
            let names = names.ok_or(ErrorKind::StreamNotFound)?;
            let (page, part) = Page::of(&names, asked.offset, NAMES_LIMIT);
            Ok(ConsumerNames { page, consumers: part.to_vec() })
        });
        let call = Call::Stream { stream, call: StreamCall::ConsumerNames };
        self.answer(&call, request, names, ConsumerNames::default(), turn);
    }

    pub(super) fn list_streams(&mut self, request: &Request<'_>, turn: &mut Turn<'_>) {
        let named = self.stream_names(request, turn);
        let asset = |name: &str| asset(&request.account, name, None);
        self.list(Call::StreamList, "streams", named, request, &asset, turn);
    }

    pub(super) fn list_consumers(
        &mut self,
        stream: &str,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) {
        let named = self.consumer_names(stream, request, turn);
        let named = named.map(|(names, asked)| (names.unwrap_or_default(), asked));
        let asset = |name: &str| asset(&request.account, stream, Some(name));
        let call = Call::Stream { stream, call: StreamCall::ConsumerList };
        self.list(call, "consumers", named, request, &asset, turn);
    }

    fn list(
        &mut self,
        call: Call<'_>,
        assets: &'static str,
        named: Result<(Vec<String>, PageRequest), ApiError>,
        request: &Request<'_>,
        asset: &dyn Fn(&str) -> Asset,
        turn: &mut Turn<'_>,
    ) {
        let (names, asked) = match named {
            Ok(named) => named,
            Err(error) => {
                let empty: List<Nothing> = List::empty(assets);
                return self.answer(&call, request, Err(error), empty, turn);
            }
        };
        let (mut page, part) = Page::of(&names, asked.offset, LIST_LIMIT);
        if part.is_empty() {
            page.total = 0;
        }
        self.lists.last += 1;
        let id = self.lists.last;
        let mut list = Pending {
            request: request.message.clone(),
            client: request.info.clone(),
            offline: BTreeMap::new(),
            unreachable: Vec::new(),
            kind: call.response_type(),
            assets,
            page,
            found: BTreeMap::new(),
            missing: 0,
            until: turn.time + PATIENCE,
            account: request.account.clone(),
        };
        let inbox = format!("{}{id}", self.lists.prefix);
        let system = self.settings.system_account.clone();
        for name in part {
            let asset = asset(name);
            if let Some(reason) = self.offline_reason(&asset) {
                list.offline.insert(name.clone(), reason);
                list.found.insert(name.clone(), None);
                continue;
            }
            let mut known = None;
            if self.check_available(&asset).is_err() {
                list.unreachable.push(name.clone());
                known = self.assigned_info(&asset, turn.now).map(Bytes::from);
            }
            if known.is_none() {
                list.missing += 1;
                let Asset { account, stream, consumer } = &asset;
                let subject = match consumer {
                    None => format!("$JSC.SI.{account}.{stream}"),
                    Some(name) => format!("$JSC.CI.{account}.{stream}.{name}"),
                };
                let message = Outgoing {
                    reply: inbox.as_bytes(),
                    ..Outgoing::plain(subject.as_bytes(), b"")
                };
                turn.out.send(&system, ClientId::API, message);
            }
            list.found.insert(name.clone(), known);
        }
        if list.missing == 0 || self.lists.pending.len() >= MAX_LISTS {
            return self.end_list(list, turn);
        }
        self.lists.pending.insert(id, list);
    }

    fn offline_reason(&self, asset: &Asset) -> Option<String> {
        let stream = self.meta.assignments().stream(&asset.account, &asset.stream)?;
        match &asset.consumer {
            None => stream.offline_reason(),
            Some(name) => stream.consumer_offline_reason(stream.consumers.get(name)?),
        }
    }

    /// The info of an asset that no server can answer for: its assignment, and no state.
    fn assigned_info(&self, asset: &Asset, now: Timestamp) -> Option<Vec<u8>> {
        let stream = self.meta.assignments().stream(&asset.account, &asset.stream)?;
        let (mut info, group) = match &asset.consumer {
            None => {
                let state = StreamState {
                    consumers: stream.consumers.len() as u64,
                    ..StreamState::default()
                };
                let found = &stream.assignment;
                (
                    json!({ "config": found.stream.config, "created": found.created, "state": state }),
                    &found.group,
                )
            }
            Some(name) => {
                let found = stream.consumers.get(name)?;
                let start = json!({ "consumer_seq": 0, "stream_seq": 0 });
                let info = json!({
                    "stream_name": asset.stream, "name": name, "created": found.created,
                    "config": found.consumer.config, "delivered": start, "ack_floor": start,
                    "num_ack_pending": 0, "num_redelivered": 0, "num_waiting": 0, "num_pending": 0,
                });
                (info, &found.group)
            }
        };
        info["ts"] = json!(now);
        info["cluster"] = json!(ClusterInfo {
            name: group.cluster.clone(),
            raft_group: group.name.clone(),
            replicas: group.peers.iter().map(|peer| self.peer_info(*peer)).collect(),
            ..ClusterInfo::default()
        });
        Some(info.to_string().into_bytes())
    }

    /// The info of an asset, if this server leads it or its stream has no leader.
    fn info_of(&mut self, asset: &Asset, turn: &mut Turn<'_>) -> Option<Vec<u8>> {
        let stands_in = asset.consumer.is_none() && self.is_leaderless_member(asset, turn);
        if !self.leads_asset(asset, turn.engine) && !stands_in {
            return None;
        }
        self.show_asset(asset, None, turn);
        let stream = turn.engine.hosted(&asset.account, &asset.stream)?;
        match &asset.consumer {
            None => turn.engine.listed_stream(stream, turn.now),
            Some(name) => {
                let id = turn.engine.hosted_consumer(stream, name)?;
                turn.engine.listed_consumer(id, turn.now, turn.out)
            }
        }
    }

    /// Answers the meta leader's request for an asset's info, which it needs for a list.
    pub(super) fn asked_for_info(
        &mut self,
        subject: &str,
        message: &Incoming,
        turn: &mut Turn<'_>,
    ) {
        let asset = match *subject.split('.').collect::<Vec<_>>() {
            ["$JSC", "SI", account, stream] => asset(account, stream, None),
            ["$JSC", "CI", account, stream, name] => asset(account, stream, Some(name)),
            _ => return,
        };
        if let Some(json) = self.info_of(&asset, turn) {
            self.send_answer(&message.reply, &json, turn);
        }
    }

    /// Adds a received answer to its list.
    pub(super) fn listed(&mut self, message: &Incoming, turn: &mut Turn<'_>) {
        let number = message.subject.strip_prefix(self.lists.prefix.as_bytes());
        let number = number.and_then(|number| std::str::from_utf8(number).ok()?.parse().ok());
        let Some(id) = number else { return };
        let Some(list) = self.lists.pending.get_mut(&id) else { return };
        let Ok(named) = serde_json::from_slice::<Named>(&message.payload) else { return };
        let name = if list.assets == "streams" { &named.config.name } else { &named.name };
        if let Some(found @ None) =
            list.found.get_mut(name).filter(|_| !list.offline.contains_key(name))
        {
            *found = Some(message.payload.clone());
            list.missing -= 1;
            if list.missing == 0
                && let Some(list) = self.lists.pending.remove(&id)
            {
                self.end_list(list, turn);
            }
        }
    }

    pub(super) fn tick_lists(&mut self, turn: &mut Turn<'_>) {
        while let Some((id, _)) =
            self.lists.pending.iter().find(|(_, list)| list.until <= turn.time)
        {
            let id = *id;
            if let Some(list) = self.lists.pending.remove(&id) {
                let what = if list.assets == "streams" { "stream" } else { "consumer" };
                let text =
                    format!("Did not receive all {what} info results for {:?}", list.account);
                turn.out.log(Level::Warn, &text);
                self.end_list(list, turn);
            }
        }
    }

    fn end_list(&mut self, list: Pending, turn: &mut Turn<'_>) {
        let Pending {
            request,
            client,
            kind,
            assets,
            page,
            found,
            offline,
            unreachable,
            account,
            ..
        } = list;
        let is_missing =
            |(name, found): (&String, &Option<Bytes>)| found.is_none().then(|| name.clone());
        let missing: Vec<String> = found.iter().filter_map(is_missing).chain(unreachable).collect();
        let empty: List<Nothing> = List::empty(assets);
        let json = Response { kind, error: None, body: List { page, missing, offline, ..empty } }
            .to_json();
        let found: Vec<Bytes> = found.into_values().flatten().collect();
        let json = with_assets(&json, assets, &found);
        self.send_answer(&request.reply, &json, turn);
        let answered = Answered {
            account: &account,
            subject: &String::from_utf8_lossy(&request.subject),
            request: &request.payload,
            response: &json,
            is_error: false,
            requester: &RequestInfo(&client),
        };
        turn.engine.record_answer(&answered, turn.now, turn.out);
    }
}

/// Splices the assets' JSON into an empty list response.
fn with_assets(json: &[u8], name: &str, assets: &[Bytes]) -> Vec<u8> {
    let place = format!("\"{name}\":[");
    let at = json.windows(place.len()).position(|part| part == place.as_bytes());
    let Some(at) = at else { return json.to_vec() };
    let (before, after) = json.split_at(at + place.len());
    [before, &assets.join(&b","[..]), after].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assets_stand_in_their_list() {
        let assets = [Bytes::from_static(b"{\"a\":1}"), Bytes::from_static(b"{}")];
        let json = with_assets(b"{\"total\":2,\"streams\":[]}", "streams", &assets);
        assert_eq!(json, b"{\"total\":2,\"streams\":[{\"a\":1},{}]}");
    }
}
