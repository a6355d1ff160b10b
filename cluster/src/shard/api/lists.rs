//! Builds list responses for streams and consumers, whose states are spread over the servers.
//!
//! The meta leader knows which assets exist, and asks each asset's leader for its info. Assets
//! whose info does not arrive in time are listed as missing.
//!
//! Invariant: each list request is answered exactly once, at the latest after the timeout.

use super::asset_infos::WITH_MEASURES;
use crate::meta::convergence::Asset;
use crate::meta::convergence::asset;
use crate::shard::assets::info::peer_info;
use crate::shard::meta::context::LeaderContext;
use crate::shard::requests::inbox::{Inbox, RequestId};
use bytes::Bytes;
use cluster_replication::context::LocalContext;
use cluster_replication::facts::ClusterFacts;
use cluster_replication::request::PendingRequest;
use cluster_replication::request::Request;
use jetstream::shard::Level;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::headers;
use jetstream_api::message::Incoming;
use jetstream_api::requests::PageRequest;
use jetstream_api::responses::{
    ClusterInfo, ConsumerNames, EmptyBody, LIST_LIMIT, List, NAMES_LIMIT, Page, Response,
    StreamNames,
};
use jetstream_api::subjects::{Call, StreamCall};
use jetstream_api::types::StreamState;
use jetstream_util::random::Random;
use jetstream_util::time::Time;
use serde::Deserialize;
use serde_json::json;
use std::collections::BTreeMap;
use sublist::subject::Tokenized;

/// How long a list waits for replies.
const TIMEOUT: Time = Time::from_secs(4);
/// The maximum number of lists that wait for replies. Further lists are sent immediately, and are
/// incomplete.
const MAX_LISTS: usize = 1_024;
/// Further list requests of an account are rejected when the configurations in its pending lists
/// reach this total size.
const MAX_ACCOUNT_BYTES: usize = 16 << 20;
/// The minimum size charged for a list, so that one account can use at most a quarter of
/// [`MAX_LISTS`].
const MIN_LIST_BYTES: usize = 4 * MAX_ACCOUNT_BYTES / MAX_LISTS;

/// A list that waits for replies.
struct PendingList {
    request: PendingRequest,
    /// The reasons why assets cannot run on servers of this version, by asset name.
    offline: BTreeMap<String, String>,
    /// The assets whose peers are all offline. The list shows the data from their assignments.
    unreachable: Vec<String>,
    kind: String,
    /// `streams` or `consumers`.
    assets: &'static str,
    page: Page,
    /// The info received so far, by asset name.
    found: BTreeMap<String, Option<Bytes>>,
    missing: usize,
    until: Time,
    /// The bytes that this list counts towards [`MAX_ACCOUNT_BYTES`].
    bytes: usize,
    account: String,
}

/// All lists that wait for replies.
pub(crate) struct Lists {
    inbox: Inbox,
    pending: BTreeMap<RequestId, PendingList>,
}

/// The fields of a reply that name its asset.
#[derive(Default, Deserialize)]
#[serde(default)]
struct AssetNames {
    config: Config,
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Config {
    name: String,
}

impl Lists {
    pub(crate) fn new(random: &mut Random) -> Lists {
        Lists { inbox: Inbox::new("$JSC.R.".to_owned(), random), pending: BTreeMap::new() }
    }

    /// Returns the wildcard subject that matches all replies.
    pub(crate) fn subject(&self) -> &str {
        self.inbox.subject()
    }

    /// Returns a new reply subject for a request that is not part of a list.
    pub(crate) fn new_inbox(&mut self) -> String {
        self.inbox.next().1
    }

    pub(crate) fn is_for(&self, subject: &str) -> bool {
        self.inbox.contains(subject.as_bytes())
    }

    fn check_room(&self, account: &str) -> Result<(), ApiError> {
        let own = self.pending.values().filter(|list| list.account == account);
        if own.map(|list| list.bytes).sum::<usize>() >= MAX_ACCOUNT_BYTES {
            let reason = "the account has too many lists in progress";
            return Err(ErrorKind::StreamTooManyRequests.because(reason));
        }
        Ok(())
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        self.pending.values().map(|list| list.until).min()
    }

    pub(crate) fn list_streams(
        &mut self,
        requested: &PageRequest,
        request: &Request<'_>,
        cx: &mut LeaderContext<'_>,
    ) -> Result<(), ApiError> {
        let named = (stream_names(requested, request, cx.facts), requested);
        let asset = |name: &str| asset(&request.account, name, None);
        self.list(Call::StreamList, "streams", named, request, &asset, cx)
    }

    pub(crate) fn list_consumers(
        &mut self,
        stream: &str,
        requested: &PageRequest,
        request: &Request<'_>,
        cx: &mut LeaderContext<'_>,
    ) -> Result<(), ApiError> {
        let named = (consumer_names(stream, request, cx.facts).unwrap_or_default(), requested);
        let asset = |name: &str| asset(&request.account, stream, Some(name));
        let call = Call::Stream { stream, call: StreamCall::ConsumerList };
        self.list(call, "consumers", named, request, &asset, cx)
    }

    fn list(
        &mut self,
        call: Call<'_>,
        assets: &'static str,
        (names, requested): (Vec<String>, &PageRequest),
        request: &Request<'_>,
        asset: &dyn Fn(&str) -> Asset,
        cx: &mut LeaderContext<'_>,
    ) -> Result<(), ApiError> {
        self.check_room(&request.account)?;
        let (mut page, part) = Page::of(&names, requested.offset, LIST_LIMIT);
        if part.is_empty() {
            page.total = 0;
        }
        let assignments = &cx.facts.assignments;
        let account = &request.account;
        let bytes = if let Call::Stream { stream, .. } = call {
            let found = part.iter().filter_map(|name| assignments.consumer(account, stream, name));
            page.fit(found.map(|found| &found.consumer.config))
        } else {
            let found = part.iter().filter_map(|name| assignments.stream(account, name));
            page.fit(found.map(|found| &found.assignment.stream.config))
        };
        let part = part.get(..page.limit).unwrap_or(part);

        let measures = headers::asks_for_measures(&request.message.header);
        let (id, inbox) = self.inbox.next();
        let mut list = PendingList {
            request: PendingRequest::new(request),
            offline: BTreeMap::new(),
            unreachable: Vec::new(),
            kind: call.response_type(),
            assets,
            page,
            found: BTreeMap::new(),
            missing: 0,
            until: cx.time + TIMEOUT,
            bytes: bytes.max(MIN_LIST_BYTES),
            account: request.account.clone(),
        };

        for name in part {
            let asset = asset(name);
            if let Some(reason) = offline_reason(&asset, cx.facts) {
                list.offline.insert(name.clone(), reason);
                list.found.insert(name.clone(), None);
                continue;
            }

            let mut known = None;
            if cx.check_available(&asset).is_err() {
                list.unreachable.push(name.clone());
                known = assigned_info(&asset, cx).map(Bytes::from);
            }
            if known.is_none() {
                list.missing += 1;
                let Asset { account, stream, consumer } = &asset;
                let subject = match consumer {
                    None => format!("$JSC.SI.{account}.{stream}"),
                    Some(name) => format!("$JSC.CI.{account}.{stream}.{name}"),
                };
                cx.local().send_request(
                    &subject,
                    &inbox,
                    if measures { WITH_MEASURES } else { b"" },
                );
            }
            list.found.insert(name.clone(), known);
        }

        if list.missing == 0 || self.pending.len() >= MAX_LISTS {
            end_list(list, &mut cx.local());
        } else {
            self.pending.insert(id, list);
        }
        Ok(())
    }

    /// Adds a received info to its list, and sends the list if it is now complete.
    pub(crate) fn listed(&mut self, message: &Incoming, cx: &mut LocalContext<'_>) {
        let Some(id) = self.inbox.request_of(&message.subject) else { return };
        let Some(list) = self.pending.get_mut(&id) else { return };
        let Ok(named) = serde_json::from_slice::<AssetNames>(&message.payload) else { return };
        let name = if list.assets == "streams" { &named.config.name } else { &named.name };
        if let Some(found @ None) = list.found.get_mut(name)
            && !list.offline.contains_key(name)
        {
            *found = Some(message.payload.clone());
            list.missing -= 1;
            if list.missing == 0
                && let Some(list) = self.pending.remove(&id)
            {
                end_list(list, cx);
            }
        }
    }

    pub(crate) fn tick(&mut self, cx: &mut LocalContext<'_>) {
        while let Some((id, _)) = self.pending.iter().find(|(_, list)| list.until <= cx.time) {
            let id = *id;
            if let Some(list) = self.pending.remove(&id) {
                let what = if list.assets == "streams" { "stream" } else { "consumer" };
                let text =
                    format!("Did not receive all {what} info results for {:?}", list.account);
                cx.out.log(Level::Warn, &text);
                end_list(list, cx);
            }
        }
    }
}

/// Returns the sorted names of the streams that a request asks for.
fn stream_names(
    requested: &PageRequest,
    request: &Request<'_>,
    facts: &ClusterFacts,
) -> Vec<String> {
    let filter = Tokenized::new(requested.subject.as_bytes());
    let collides = |own: &String| filter.collides_with(own.as_bytes());
    let streams = facts.assignments.streams(&request.account);
    let configs = streams.map(|stream| &stream.assignment.stream.config);
    let wanted = configs
        .filter(|config| requested.subject.is_empty() || config.subjects.iter().any(collides));
    wanted.map(|config| config.name.clone()).collect()
}

/// Returns the sorted names of a stream's consumers, or `None` if the stream does not exist.
fn consumer_names(
    stream: &str,
    request: &Request<'_>,
    facts: &ClusterFacts,
) -> Option<Vec<String>> {
    let found = facts.assignments.stream(&request.account, stream)?;
    Some(found.consumers.keys().cloned().collect())
}

pub(crate) fn name_streams(
    requested: &PageRequest,
    request: &Request<'_>,
    cx: &mut LocalContext<'_>,
) {
    let names = stream_names(requested, request, cx.facts);
    let (page, part) = Page::of(&names, requested.offset, NAMES_LIMIT);
    let names = StreamNames { page, streams: (!names.is_empty()).then(|| part.to_vec()) };
    request.respond(Call::StreamNames.response_type(), None, names, cx);
}

pub(crate) fn name_consumers(
    stream: &str,
    requested: &PageRequest,
    request: &Request<'_>,
    cx: &mut LocalContext<'_>,
) -> Result<(), ApiError> {
    let names = consumer_names(stream, request, cx.facts).ok_or(ErrorKind::StreamNotFound)?;
    let (page, part) = Page::of(&names, requested.offset, NAMES_LIMIT);
    let kind = Call::Stream { stream, call: StreamCall::ConsumerNames }.response_type();
    request.respond(kind, None, ConsumerNames { page, consumers: part.to_vec() }, cx);
    Ok(())
}

fn offline_reason(asset: &Asset, facts: &ClusterFacts) -> Option<String> {
    let stream = facts.assignments.stream(&asset.account, &asset.stream)?;
    match &asset.consumer {
        None => stream.offline_reason(),
        Some(name) => stream.consumer_offline_reason(stream.consumers.get(name)?),
    }
}

/// Builds the info of an asset for which no server can reply: the asset's assignment with an empty
/// state.
fn assigned_info(asset: &Asset, cx: &LeaderContext<'_>) -> Option<Vec<u8>> {
    let stream = cx.facts.assignments.stream(&asset.account, &asset.stream)?;
    let (mut info, group) = match &asset.consumer {
        None => {
            let state =
                StreamState { consumers: stream.consumers.len() as u64, ..StreamState::default() };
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

    info["ts"] = json!(cx.now.wall);
    info["cluster"] = json!(ClusterInfo {
        name: cx.facts.nodes.cluster_of(&group.cluster, &group.peers).to_owned(),
        raft_group: group.name.clone(),
        replicas: group.peers.iter().map(|peer| peer_info(*peer, &cx.facts.nodes)).collect(),
        ..ClusterInfo::default()
    });
    Some(info.to_string().into_bytes())
}

fn end_list(list: PendingList, cx: &mut LocalContext<'_>) {
    let PendingList { request, kind, assets, page, found, offline, unreachable, .. } = list;
    let is_missing =
        |(name, found): (&String, &Option<Bytes>)| found.is_none().then(|| name.clone());
    let missing: Vec<String> = found.iter().filter_map(is_missing).chain(unreachable).collect();
    let empty: List<EmptyBody> = List::empty(assets);
    let json =
        Response { kind, error: None, body: List { page, missing, offline, ..empty } }.to_json();
    let found: Vec<Bytes> = found.into_values().flatten().collect();
    let json = with_assets(&json, assets, &found);
    request.resume(|it| it.send_and_record(&json, false, cx));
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
    fn encoded_stream_infos_are_inserted_into_the_json_of_a_list_response() {
        let assets = [Bytes::from_static(b"{\"a\":1}"), Bytes::from_static(b"{}")];
        let json = with_assets(b"{\"total\":2,\"streams\":[]}", "streams", &assets);
        assert_eq!(json, b"{\"total\":2,\"streams\":[{\"a\":1},{}]}");
    }
}
