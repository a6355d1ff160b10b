//! `/ipqueuesz`: the lengths of the server's internal queues.

use super::jetstream::running;
use super::jsz::{RequestedDetails, account_details};
use crate::jetstream::Handle;
use crate::server::ServerServices;
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// A queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Queue {
    pending: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    in_progress: Option<usize>,
}

/// Queues of the Go server that are always empty here, because one thread does their work directly.
const EMPTY: [&str; 3] = ["SendQ", "System recvQ Pings", "delayed API responses"];

/// Returns the queues whose name contains `filter`. Empty queues are omitted unless all are
/// requested. A request that arrives as a NATS message is itself counted in the request queue.
pub(crate) fn queues(
    server: &ServerServices,
    all: bool,
    filter: &str,
    asked_by_message: bool,
) -> BTreeMap<String, Queue> {
    let mut queues: BTreeMap<String, Queue> = BTreeMap::new();
    if let Some(system) = server.system() {
        // The events that wait for the `system` thread correspond to the Go server's send queue.
        let events = Queue { pending: system.waiting(), in_progress: None };
        queues.insert("System sendQ".to_owned(), events);
        let requests = Queue { pending: 0, in_progress: asked_by_message.then_some(1) };
        queues.insert("System recvQ".to_owned(), requests);
        queues.extend(EMPTY.map(|name| (name.to_owned(), Queue::default())));
    }

    if let Some(handle) = running(server) {
        // The API requests and the messages for all streams share one inbox.
        let waiting = Queue { pending: handle.waiting(), in_progress: None };
        queues.insert("JetStream API queue".to_owned(), waiting);
        queues.insert("JetStream API info queue".to_owned(), Queue::default());
        if all {
            queues.extend(of_streams(server, &handle).map(|name| (name, Queue::default())));
        }
    }

    queues.retain(|name, queue| {
        name.contains(filter) && (all || queue.pending > 0 || queue.in_progress.is_some())
    });
    queues
}

/// Returns the names of the Go server's queues for each stream and consumer. Here their messages
/// wait in a shared inbox, so these queues are always empty.
fn of_streams(server: &ServerServices, handle: &Handle) -> impl Iterator<Item = String> {
    let requested = RequestedDetails {
        accounts: true,
        streams: true,
        consumers: true,
        direct_consumers: true,
        config: true,
        limit: -1,
        ..RequestedDetails::default()
    };

    let mut names = Vec::new();
    // If a shard does not answer, omit its empty queues: the length of the inbox matters more than
    // their names.
    let accounts = account_details(server, handle, &requested.into(), usize::MAX);
    for account in accounts.unwrap_or_default() {
        // Plain structures in memory always serialise.
        let detail = serde_json::to_value(&account).unwrap_or_default();
        let list = |value: &Value, key: &str| value[key].as_array().cloned().unwrap_or_default();
        let of = format!("[ACC:{}]", account.id);
        for stream in list(&detail, "stream_detail") {
            let name = stream["name"].as_str().unwrap_or_default();
            let mut queue = |what: &str| names.push(format!("{of} stream '{name}' {what}"));
            ["messages", "direct gets", "obs", "sendQ"].into_iter().for_each(&mut queue);
            if stream["config"]["retention"] != "limits" {
                queue("acks");
            }
            if let Some(origin) = stream["mirror"]["name"].as_str() {
                names.push(format!("{of} stream mirror '{name}' of '{origin}' msgs"));
            }
            if stream["sources"].is_array() {
                names.push(format!("{of} stream sources '{name}' msgs"));
            }

            let direct = list(&stream, "direct_consumer_detail");
            for consumer in list(&stream, "consumer_detail").into_iter().chain(direct) {
                let consumer_name = consumer["name"].as_str().unwrap_or_default();
                let queues = format!("{of} consumer '{consumer_name}' on stream '{name}'");
                names.push(format!("{queues} ackMsgs"));
                if consumer["config"]["deliver_subject"].is_null() {
                    names.push(format!("{queues} pull requests"));
                }
            }
        }
    }
    names.into_iter()
}
