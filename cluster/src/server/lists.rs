//! Lists of streams and consumers with their states, which each server has of its own (spec 08b §11.4).
//!
//! The leader of the meta group knows which there are, and asks whoever leads them. What does not come in time
//! is named as missing.

use super::requests::Request;
use super::{Cluster, Turn};
use crate::raft::Time;
use bytes::Bytes;
use jetstream::api::requests::PageRequest;
use jetstream::api::responses::{LIST_LIMIT, List, Nothing, Page, Response};
use jetstream::api::subjects::{Call, StreamCall};
use jetstream::api_error::ApiError;
use jetstream::random::Random;
use jetstream::server::{ClientId, Incoming, Level, Outgoing};
use serde::Deserialize;
use std::collections::BTreeMap;

/// How long answers are waited for.
const PATIENCE: Time = Time::from_secs(4);
/// Lists that are being made; further ones wait for nobody.
const MAX_LISTS: usize = 1_024;

/// A list that waits for answers.
struct Pending {
    reply: Bytes,
    kind: String,
    /// `streams` or `consumers`.
    assets: &'static str,
    page: Page,
    /// What came for each name, or nothing yet.
    found: BTreeMap<String, Option<Bytes>>,
    missing: usize,
    until: Time,
    account: String,
}

/// All lists that wait.
pub(super) struct Lists {
    prefix: String,
    subject: String,
    last: u64,
    pending: BTreeMap<u64, Pending>,
}

/// What is read of an answer.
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

    pub fn is_for(&self, subject: &str) -> bool {
        subject.starts_with(&self.prefix)
    }

    pub fn deadline(&self) -> Option<Time> {
        self.pending.values().map(|list| list.until).min()
    }
}

impl Cluster {
    pub(super) fn list_streams(&mut self, request: &Request<'_>, turn: &mut Turn<'_>) {
        let named = self.named_streams(request, turn);
        let subject = |name: &str| format!("$JSC.SI.{}.{name}", request.account);
        self.list(Call::StreamList, "streams", named, request, &subject, turn);
    }

    pub(super) fn list_consumers(
        &mut self,
        stream: &str,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) {
        let named = self.named_consumers(stream, request, turn);
        let named = named.map(|(names, asked)| (names.unwrap_or_default(), asked));
        let subject = |name: &str| format!("$JSC.CI.{}.{stream}.{name}", request.account);
        let call = Call::Stream { stream, call: StreamCall::ConsumerList };
        self.list(call, "consumers", named, request, &subject, turn);
    }

    fn list(
        &mut self,
        call: Call<'_>,
        assets: &'static str,
        named: Result<(Vec<String>, PageRequest), ApiError>,
        request: &Request<'_>,
        subject: &dyn Fn(&str) -> String,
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
            reply: request.message.reply.clone(),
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
            let subject = subject(name);
            let own = self.info_of(&subject, turn).map(Bytes::from);
            if own.is_none() {
                list.missing += 1;
                let message = Outgoing {
                    reply: inbox.as_bytes(),
                    ..Outgoing::plain(subject.as_bytes(), b"")
                };
                turn.out.send(&system, ClientId::API, message);
            }
            list.found.insert(name.clone(), own);
        }
        if list.missing == 0 || self.lists.pending.len() >= MAX_LISTS {
            return self.end_list(list, turn);
        }
        self.lists.pending.insert(id, list);
    }

    /// A stream or consumer that this server answers for, by the subject on which others ask for it.
    fn info_of(&mut self, subject: &str, turn: &mut Turn<'_>) -> Option<Vec<u8>> {
        let tokens: Vec<&str> = subject.split('.').collect();
        let assignments = self.meta.assignments();
        match *tokens.as_slice() {
            ["$JSC", "SI", account, name] => {
                let group = assignments.stream(account, name)?.assignment.group.clone();
                let id = turn.engine.hosted(account, name).filter(|_| self.leads(&group))?;
                turn.engine.listed_stream(id, turn.now)
            }
            ["$JSC", "CI", account, stream, name] => {
                let group = assignments.consumer(account, stream, name)?.group.clone();
                let stream = turn.engine.hosted(account, stream).filter(|_| self.leads(&group))?;
                let id = turn.engine.hosted_consumer(stream, name)?;
                turn.engine.listed_consumer(id, turn.now, turn.out)
            }
            _ => None,
        }
    }

    /// Another server makes a list.
    pub(super) fn asked_for_info(
        &mut self,
        subject: &str,
        message: &Incoming,
        turn: &mut Turn<'_>,
    ) {
        if let Some(json) = self.info_of(subject, turn) {
            self.send_answer(&message.reply, &json, turn);
        }
    }

    /// An answer came for a list.
    pub(super) fn listed(&mut self, message: &Incoming, turn: &mut Turn<'_>) {
        let number = message.subject.strip_prefix(self.lists.prefix.as_bytes());
        let number = number.and_then(|number| std::str::from_utf8(number).ok()?.parse().ok());
        let Some(id) = number else { return };
        let Some(list) = self.lists.pending.get_mut(&id) else { return };
        let Ok(named) = serde_json::from_slice::<Named>(&message.payload) else { return };
        let name = if list.assets == "streams" { &named.config.name } else { &named.name };
        if let Some(found @ None) = list.found.get_mut(name) {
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
        let Pending { reply, kind, assets, page, found, .. } = list;
        let is_missing =
            |(name, found): (&String, &Option<Bytes>)| found.is_none().then(|| name.clone());
        let missing: Vec<String> = found.iter().filter_map(is_missing).collect();
        let empty: List<Nothing> = List::empty(assets);
        let json = Response { kind, error: None, body: List { page, missing, ..empty } }.to_json();
        let found: Vec<Bytes> = found.into_values().flatten().collect();
        self.send_answer(&reply, &with_assets(&json, assets, &found), turn);
    }
}

/// Puts what other servers wrote into an empty list.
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
