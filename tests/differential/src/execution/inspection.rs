//! Reading what servers hold. The state comes from the system account, so that polling it causes
//! no advisories and changes no counters in the program's account.

use super::poll;
use super::wire::{Message, REQUEST_TIMEOUT, Wire};
use crate::programs::Fields;
use serde_json::{Value, json};
use std::io;
use std::time::{Duration, Instant};

/// What the replicas of a stream or of a consumer must agree on.
const REPLICATED: [&str; 12] = [
    "/state/messages",
    "/state/bytes",
    "/state/first_seq",
    "/state/last_seq",
    "/state/num_subjects",
    "/state/num_deleted",
    "/delivered/consumer_seq",
    "/delivered/stream_seq",
    "/ack_floor/consumer_seq",
    "/ack_floor/stream_seq",
    "/num_ack_pending",
    "/num_redelivered",
];

/// The API calls, with their bodies, by which a client checks the effect of a confirmed step.
const CLIENT_READS: [(&str, &str); 8] = [
    ("DIRECT.GET.A", r#"{"last_by_subj": "a.>"}"#),
    ("STREAM.INFO.A", ""),
    ("CONSUMER.INFO.A.C", ""),
    ("CONSUMER.INFO.A.D", ""),
    ("CONSUMER.INFO.A.P", ""),
    ("STREAM.MSG.GET.A", r#"{"last_by_subj": "a.>"}"#),
    ("CONSUMER.NAMES.A", ""),
    ("STREAM.NAMES", ""),
];

/// An account as all servers report it.
pub struct Account {
    /// Its streams and consumers by name, such as `A` and `A.C`, as their leaders see them. Where
    /// another replica disagrees, its values are under `follower`.
    pub assets: Fields,
    /// The servers' time.
    pub now: String,
}

/// Asks every server for the streams and consumers of an account.
pub fn account(system: &mut Wire, servers: usize, name: &str) -> io::Result<Account> {
    let options = json!({"account": name, "streams": true, "consumer": true}).to_string();
    let timeout = Duration::from_secs(6);
    let mut reports = poll("JSZ of all servers", || {
        let mut replies =
            system.gather("$SYS.REQ.SERVER.PING.JSZ", options.as_bytes(), servers, timeout)?;
        replies.retain(|reply| reply["data"].is_object());
        Ok((replies.len() == servers).then_some(replies))
    })?;

    let mut assets = Fields::new();
    let mut followers = Vec::new();
    for report in &mut reports {
        let Some(mut usage) = take_list(&mut report["data"], "account_details").pop() else {
            continue;
        };
        for (name, mut asset) in take_assets(&mut usage) {
            // Ignore the consumer count in a cluster, because each server counts only the consumers
            // that were placed on it.
            if servers > 1
                && let Some(count) = asset.pointer_mut("/state/consumer_count")
            {
                count.take();
            }
            if servers == 1 || asset["cluster"]["leader"] == report["server"]["name"] {
                assets.insert(name, asset);
            } else {
                followers.push((name, asset));
            }
        }
        // Compare usage only on a single server, because the servers of a cluster exchange their
        // usage only every few seconds.
        if servers == 1 {
            // Ignore `working_memory`, which the Go server does not report.
            if let Some(fields) = usage.as_object_mut() {
                fields.remove("working_memory");
            }
            assets.insert("usage".into(), usage);
        }
    }

    for (name, follower) in followers {
        let leader = assets.entry(name).or_insert(json!({"leaderless": true}));
        for field in REPLICATED {
            if follower.pointer(field) != leader.pointer(field) {
                leader["follower"][&field[1..]] = json!(follower.pointer(field));
            }
        }
    }
    Ok(Account { assets, now: text(&reports[0]["data"]["now"]).into() })
}

/// Sends all of [`CLIENT_READS`] before it waits, and returns each answered call with its reply.
pub fn client_reads(client: &mut Wire) -> io::Result<Vec<(&'static str, Message)>> {
    let mut awaited = Vec::new();
    for (call, body) in CLIENT_READS {
        awaited.push((call, client.send_request(&format!("$JS.API.{call}"), body.as_bytes())?));
    }

    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let allows_direct = |(_, reply): &(_, Message)| reply.body()["config"]["allow_direct"] == true;
    let mut replies = Vec::new();
    for (call, inbox) in awaited.into_iter().rev() {
        // The stream's info tells whether the direct get will have a reply.
        if call.starts_with("DIRECT") && !replies.iter().any(allows_direct) {
            continue;
        }
        replies.extend(client.take(&inbox, deadline)?.map(|reply| (call, reply)));
    }
    Ok(replies)
}

/// Returns the counters and subscriptions of an account's connections, by their names.
pub fn connections(system: &mut Wire, account: &str) -> io::Result<Value> {
    let options = json!({"acc": account, "subscriptions": true, "auth": true, "server_name": "n0"});
    let reply = system.request("$SYS.REQ.SERVER.PING.CONNZ", options.to_string())?;

    if !reply["data"]["connections"].is_array() {
        return Err(io::Error::other("CONNZ has no connections"));
    }

    let mut found = json!({});
    for connection in
        list(&reply["data"]["connections"]).iter().filter(|it| it["name"] != "observer")
    {
        let shown = &mut found[text(&connection["name"])];
        for field in ["kind", "type", "account", "authorized_user", "in_msgs", "subscriptions"] {
            shown[field] = connection[field].clone();
        }
        let mut subjects: Vec<_> =
            list(&connection["subscriptions_list"]).iter().map(text).collect();
        subjects.sort_unstable();
        shown["subscriptions_list"] = json!(subjects);
    }
    Ok(found)
}

/// Returns the configuration and the messages of each stream. Every replica leads once to be read;
/// if it has other messages than the first leader, those are under `follower`.
pub fn contents(client: &mut Wire) -> io::Result<Value> {
    let mut found = json!({});
    for info in list(&client.request("$JS.API.STREAM.LIST", "")?["streams"]) {
        let stream = text(&info["config"]["name"]);
        found[stream] = json!({"config": info["config"], "messages": messages(client, stream)?});
        for replica in list(&info["cluster"]["replicas"]) {
            elect(client, stream, &replica["name"])?;
            let copy = messages(client, stream)?;
            if copy != found[stream]["messages"] {
                found[stream]["follower"] = copy;
            }
        }
    }
    Ok(found)
}

/// Returns the elements of a list, which servers leave out when it is empty.
pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns a string, which servers leave out when it is empty.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn elect(client: &mut Wire, stream: &str, server: &Value) -> io::Result<()> {
    let placement = json!({"placement": {"preferred": server}}).to_string();
    let mut ask = |call, body: &str| {
        let subject = format!("$JS.API.STREAM.{call}.{stream}");
        client.gather(&subject, body.as_bytes(), 1, Duration::from_secs(2))
    };
    poll("a replica to lead", || {
        let Some(info) = ask("INFO", "")?.pop() else { return Ok(None) };
        let leader = &info["cluster"]["leader"];
        if leader.is_string() && leader != server {
            ask("LEADER.STEPDOWN", &placement)?;
        }
        Ok((leader == server).then_some(()))
    })
}

/// Returns all messages of a stream, and then the error that ended the reading.
fn messages(client: &mut Wire, stream: &str) -> io::Result<Value> {
    let subject = format!("$JS.API.STREAM.MSG.GET.{stream}");
    let mut found = Vec::new();
    let mut next = 1;
    loop {
        let reply =
            client.request(&subject, json!({"seq": next, "next_by_subj": ">"}).to_string())?;
        let sequence = reply["message"]["seq"].as_u64();
        found.push(reply);
        match sequence {
            Some(sequence) if sequence >= next => next = sequence + 1,
            _ => return Ok(found.into()),
        }
    }
}

fn take_assets(account: &mut Value) -> Vec<(String, Value)> {
    let mut assets = Vec::new();
    for mut stream in take_list(account, "stream_detail") {
        let name = text(&stream["name"]).to_owned();
        for consumer in take_list(&mut stream, "consumer_detail") {
            assets.push((format!("{name}.{}", text(&consumer["name"])), consumer));
        }
        assets.push((name, stream));
    }
    assets
}

fn take_list(object: &mut Value, field: &str) -> Vec<Value> {
    match object.as_object_mut().and_then(|object| object.remove(field)) {
        Some(Value::Array(list)) => list,
        _ => Vec::new(),
    }
}
