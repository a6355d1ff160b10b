//! The admission test for equal names. The account `V` mirrors a stream of `A`, and the name of
//! that stream also refers to another stream in `V`.
//!
//! The test covers every kind of name conflict, order of creation and path. No get under the shared
//! name may return the value from `A`. Without a conflict, the mirror must answer under that name.

use crate::across_links::single_leaf;
use crate::domains::remotes;
use serde_json::{Value, json};
use std::time::Duration;
use support::harness::{Client, Cluster, Layout, Port, eventually};

/// A get is lost if its receiver on another server has just unsubscribed.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The other stream that has the same name in `V`.
#[derive(Clone, Copy, Debug)]
enum Namesake {
    OwnStream,
    OwnStreamWithoutDirectGets,
    /// A mirror of a stream of `B`, with the name of that stream.
    Mirror,
    /// The origin in `B` of a mirror with another name.
    Origin,
}

fn accounts(has_imports: bool) -> String {
    let mut accounts = json!({ "SYS": { "users": [{ "user": "sys", "password": "p" }] } });
    for name in ["V", "A", "B"] {
        let users = json!([{ "user": name.to_lowercase(), "password": "p" }]);
        accounts[name] = json!({ "jetstream": true, "users": users });
    }
    if has_imports {
        let imports = ["A", "B"].map(|name| {
            let (api, deliveries) = ("$JS.API.CONSUMER.>", format!("from.{name}.>"));
            accounts[name]["exports"] = json!([{ "service": api }, { "stream": deliveries }]);
            let to = format!("$JS.{name}.API.CONSUMER.>");
            [
                json!({ "service": { "account": name, "subject": api }, "to": to }),
                json!({ "stream": { "account": name, "subject": deliveries } }),
            ]
        });
        accounts["V"]["imports"] = json!(imports.concat());
    }
    format!("accounts {accounts}\nsystem_account: SYS")
}

fn stream(name: &str, tag: Option<&str>) -> Value {
    let placement = json!({ "tags": tag.as_slice() });
    json!({ "name": name, "storage": "memory", "allow_direct": true, "placement": placement })
}

fn create_mirror(victim: &mut Client, mut config: Value, account: &str, origin: &str) {
    let name = config["name"].as_str().expect("a name").to_owned();
    let external =
        json!({ "api": format!("$JS.{account}.API"), "deliver": format!("from.{account}") });
    config["mirror"] = json!({ "name": origin, "external": external });
    config["mirror_direct"] = true.into();
    victim.create_stream(config);
    victim.wait_for_messages(&name, 1);
}

fn wait_for_value(victim: &mut Client, stream: &str, expected: &str) {
    eventually(&format!("the value {expected:?} from {stream}"), || {
        let subject = format!("$JS.API.DIRECT.GET.{stream}");
        let reply = victim.try_request(&subject, &[], br#"{"seq":1}"#, RETRY_AFTER);
        let value = reply.ok_or("no reply")?.text();
        if value == expected { Ok(()) } else { Err(value) }
    });
}

/// The victim and its mirror are on server `n` of `servers`. `tags` place the mirror and the namesake.
fn run(hub: &Cluster, (servers, n): (&Cluster, usize), path: &str, tags: [Option<&str>; 2]) {
    use Namesake::*;
    let victim = &mut servers.client_as(n, "v");
    let namesakes = [OwnStream, OwnStreamWithoutDirectGets, Mirror, Origin];
    for (namesake, mirrors_first) in namesakes.into_iter().flat_map(|it| [(it, true), (it, false)])
    {
        let name = &format!("{path}-{namesake:?}-{mirrors_first}");
        for user in ["a", "b"] {
            let mut exporter = hub.client_as(0, user);
            exporter.create_stream(stream(name, Some("n0")));
            exporter.publish(name, user);
        }
        let copy = &format!("copy-{name}");
        if mirrors_first {
            create_mirror(victim, stream(copy, tags[0]), "A", name);
            wait_for_value(victim, name, "a");
        }

        let (other, expected) = match namesake {
            OwnStream => (name.clone(), "v"),
            OwnStreamWithoutDirectGets => (name.clone(), ""),
            Mirror => (name.clone(), "b"),
            Origin => (format!("other-{name}"), ""),
        };
        let mut config = stream(&other, tags[1]);
        if matches!(namesake, Mirror | Origin) {
            create_mirror(victim, config, "B", name);
        } else {
            config["allow_direct"] = matches!(namesake, OwnStream).into();
            victim.create_stream(config);
            victim.publish(name, "v");
        }
        if !mirrors_first {
            create_mirror(victim, stream(copy, tags[0]), "A", name);
        }

        // A get prefers the mirror on the client's server. So a reply from another stream proves
        // that the mirror's server has learnt of the namesake.
        if tags[0] != tags[1] {
            wait_for_value(victim, name, expected);
        }
        for _ in 0..20 {
            for (suffix, body) in [(String::new(), r#"{"seq":1}"#), (format!(".{name}"), "")] {
                let subject = format!("$JS.API.DIRECT.GET.{name}{suffix}");
                let reply = victim.try_request(&subject, &[], body.as_bytes(), RETRY_AFTER);
                assert!(reply.is_none_or(|it| it.text() != "a"), "A has answered {subject}");
            }
        }
        wait_for_value(victim, name, expected);
        wait_for_value(victim, copy, "a");

        victim.api_ok(&format!("STREAM.DELETE.{other}"), Value::Null);
        wait_for_value(victim, name, "a");
    }
    servers.wait_for_log(n, "another stream or origin has the same name");
}

#[test]
#[ignore = "long"]
fn a_mirror_does_not_answer_direct_gets_for_a_same_named_stream_of_another_account() {
    let jetstream = "domain: hub, shards: 2".to_owned();
    let layout = Layout { sizes: vec![2, 1], accounts: accounts(true), jetstream, ..Layout::of(0) };
    let mut hub = Cluster::plan(layout);
    let port = Port::reserve();
    hub.nodes[0].extra = format!("leafnodes {{ listen: \"{}\" }}\n", port.address);
    for (n, node) in hub.nodes.iter_mut().enumerate() {
        node.extra += &format!("server_tags: [n{n}]");
    }
    hub.start_all();
    let remotes = remotes(&port, &[("v", "V")], "");
    let leaf = single_leaf("L", Some("domain: leaf, shards: 2"), &accounts(false), remotes);

    for (path, tag) in [("server", "n0"), ("route", "n1"), ("gateway", "n2")] {
        run(&hub, (&hub, 0), path, [Some("n0"), Some(tag)]);
    }
    run(&hub, (&leaf, 0), "leafnode", [None, None]);
}
