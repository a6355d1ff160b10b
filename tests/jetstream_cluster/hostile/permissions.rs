//! One login works on both the client port and the leafnode port. Tables list its permissions, and
//! the test tries each row in both roles. The leafnode is a raw socket that ignores the permissions
//! that it is sent.

use serde_json::{Value, json};
use support::{Server, Wire};

const ACCOUNTS: &str = r#"accounts { A {
  jetstream: enabled
  mappings: { "old.>": "secret.>" }
  users: [
    { user: owner, password: p }
    { user: narrow, password: p, permissions: { publish: "ok.>", subscribe: "ok.>" } }
    { user: replies, password: p, permissions: { publish: ["$JS.ACK.S.>", "_R_.>"], subscribe: ["ok.>", "_R_.>"] } }
    { user: domain, password: p, permissions: { publish: "$JS.hub.API.>" } }
    { user: parts, password: p, permissions: { publish: { deny: ["$JS.API.STREAM.DELETE.*", "$KV.b.>"] } } }
    { user: wholes, password: p, permissions: { publish: { deny: ["$JS.API.>", "$KV.>", "secret.>"] } } }
    { user: wide, password: p, permissions: { subscribe: [">", "work mine", "jobs.* mine"] } }
    { user: worker, password: p, permissions: { subscribe: ["ok.>", "work", "work mine"] } }
  ]
} }"#;

const ACK: &str = "$JS.ACK.S.c.1.1.1.1.0";
const DELETE: &str = "$JS.hub.API.STREAM.DELETE.S";

/// The kinds of connection that may publish a message.
#[derive(Clone, Copy)]
enum May {
    All,
    Nobody,
    /// Only leafnodes may publish. Their permissions apply to the subject before the account's
    /// mappings, and their JetStream uses reply subjects that no client may use.
    Leafnodes,
    LeafnodesWithoutReadPermissions,
}

/// Each row has the user, the subject (followed by the reply subject, if any), and the kinds of
/// connection whose message arrives.
const PUBLISHES: &[(&str, &str, May)] = &[
    ("narrow", "ok.x", May::All),
    ("narrow", "secret.x", May::Nobody),
    ("narrow", ACK, May::Nobody),
    ("narrow", "$JS.FC.S.c.x", May::Nobody),
    ("narrow", "_R_.a.b", May::Nobody),
    ("narrow", "_GR_.aaaaaa.bbbbbb._R_.a.b", May::Nobody),
    ("narrow", "$LDS.x", May::Nobody),
    ("narrow", "$MQTT.msgs.secret.x", May::Nobody),
    ("narrow", "ok.x $JSC.R.x", May::All),
    ("narrow", "ok.x $JS.FC.S.c.x", May::Leafnodes),
    ("narrow", "ok.x $JS.SNAPSHOT.ACK.S.x.1", May::Leafnodes),
    ("narrow", "ok.x $JS.API.STREAM.DELETE.S", May::Nobody),
    ("narrow", "ok.x $JS.hub.API.STREAM.DELETE.S", May::Nobody),
    ("narrow", "ok.x _GR_.aaaaaa.bbbbbb.$JS.API.STREAM.DELETE.S", May::Nobody),
    ("narrow", "ok.x $GR.aaaa.$JS.API.STREAM.DELETE.S", May::Nobody),
    ("narrow", "ok.x $SYS.REQ.USER.AUTH", May::Nobody),
    ("owner", "ok.x $JS.API.STREAM.DELETE.S", May::Nobody),
    ("replies", ACK, May::All),
    ("replies", "$JS.ACK.T.c.1.1.1.1.0", May::Nobody),
    ("replies", "_R_.a.b", May::All),
    ("domain", DELETE, May::Leafnodes),
    ("parts", DELETE, May::Nobody),
    ("parts", "$JS.hub.API.$KV.b.k", May::Nobody),
    ("parts", "$JS.hub.API.$KV.c.k", May::All),
    ("wholes", "secret.x", May::Nobody),
    ("wholes", "old.x", May::LeafnodesWithoutReadPermissions),
    ("wholes", DELETE, May::LeafnodesWithoutReadPermissions),
    ("wholes", "$JS.hub.API.$KV.b.k", May::LeafnodesWithoutReadPermissions),
];

/// Each row has the user, its subscription, the subject of a message, and whether the user receives
/// that message.
const SUBSCRIPTIONS: &[(&str, &str, &str, bool)] = &[
    ("narrow", "ok.*", "ok.x", true),
    ("narrow", "secret.x", "secret.x", false),
    ("narrow", ">", "secret.x", false),
    ("narrow", ">", ACK, false),
    ("narrow", ">", "_R_.a.b", false),
    ("narrow", "_R_.> group", "_R_.a.b", false),
    ("narrow", "$LDS.x", "$LDS.x", false),
    ("replies", "_R_.>", "_R_.a.b", true),
    ("wide", "work", "work", true),
    ("wide", "work mine", "work", true),
    ("wide", "work other", "work", false),
    ("wide", "jobs.* other", "jobs.a", false),
    ("wide", "* other", "work", true),
    ("worker", "work mine", "work", true),
    ("worker", "* other", "work", false),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Client,
    Spoke,
    Hub,
}

fn config(store: &tempfile::TempDir, read_permissions: bool) -> String {
    let dir = store.path().display();
    format!(
        "jetstream {{ store_dir: \"{dir}\", domain: hub }}\n\
         leafnodes {{ listen: \"127.0.0.1:-1\" }}\n\
         read_permissions: {read_permissions}\n{ACCOUNTS}"
    )
}

/// Sends a leafnode's CONNECT, and waits for nothing.
fn leafnode(server: &Server, connect: &Value) -> Wire {
    let line = server.wait_for_log("Listening for leafnode connections on ");
    let address = line.rsplit(' ').next().and_then(|it| it.parse().ok()).expect("an address");
    let mut wire = Wire::open(address);
    wire.reply_to_pings();
    wire.send(format!("CONNECT {connect}\r\n"));
    wire
}

fn login(server: &Server, role: Role, user: &str) -> Wire {
    if role == Role::Client {
        return server.client(&format!(r#""user":"{user}","pass":"p""#));
    }
    let connect = json!({ "user": user, "pass": "p", "is_hub": role == Role::Hub });
    let mut wire = leafnode(server, &connect);
    wire.sync();
    wire
}

/// The lines before `last`, or before the end of the connection.
fn lines_until(wire: &mut Wire, last: &str) -> Vec<String> {
    std::iter::from_fn(|| wire.try_line()).take_while(|line| line != last).collect()
}

/// Sends commands, and waits until they have taken effect or closed the connection.
fn execute(wire: &mut Wire, commands: &str) {
    // A link applies subscriptions at the end of a read, so only the second PONG proves that they
    // have been applied.
    for commands in [commands, ""] {
        wire.try_send(format!("{commands}PING\r\n"));
        lines_until(wire, "PONG");
    }
}

fn publishes(server: &Server, role: Role, user: &str, subject: &str) -> bool {
    let mut owner = login(server, Role::Client, "owner");
    execute(&mut owner, "SUB > 1\r\n");

    let verb = if role == Role::Client { "PUB" } else { "LMSG" };
    execute(&mut login(server, role, user), &format!("{verb} {subject} 5\r\nprobe\r\n"));
    owner.sync().iter().any(|line| line == "probe")
}

fn receives(server: &Server, role: Role, user: &str, interest: &str, subject: &str) -> bool {
    let (subscribe, unsubscribe) = if role == Role::Client {
        (format!("SUB ok.end 1\r\nSUB {interest} 2\r\n"), "UNSUB 2\r\n".to_owned())
    } else {
        let weight = if interest.contains(' ') { " 1" } else { "" };
        (format!("LS+ ok.end\r\nLS+ {interest}{weight}\r\n"), format!("LS- {interest}\r\n"))
    };
    let mut wire = login(server, role, user);
    execute(&mut wire, &subscribe);

    let messages = format!("PUB {subject} 5\r\nprobe\r\nPUB ok.end 3\r\nend\r\n");
    execute(&mut login(server, Role::Client, "owner"), &messages);
    let lines = lines_until(&mut wire, "end");

    // Unsubscribe, because a leftover member of a queue group could take a later message.
    execute(&mut wire, &unsubscribe);
    lines.iter().any(|line| line == "probe")
}

#[test]
#[ignore = "long"]
fn user_permissions_apply_to_both_client_and_leafnode_connections() {
    let mut findings = Vec::new();
    for read_permissions in [false, true] {
        let store = tempfile::tempdir().expect("a directory");
        let server = Server::start(&config(&store, read_permissions));
        for role in [Role::Client, Role::Spoke, Role::Hub] {
            let who = format!("{role:?}, read_permissions {read_permissions}");
            let is_leafnode = role != Role::Client;
            for &(user, subject, may) in PUBLISHES {
                let expected = match may {
                    May::All => true,
                    May::Nobody => false,
                    May::Leafnodes => is_leafnode,
                    May::LeafnodesWithoutReadPermissions => is_leafnode && !read_permissions,
                };
                if publishes(&server, role, user, subject) != expected {
                    findings.push(format!("{who}: {user} to {subject} should be {expected}"));
                }
            }
            for &(user, interest, subject, expected) in SUBSCRIPTIONS {
                if receives(&server, role, user, interest, subject) != expected {
                    let row = format!("{subject} to {user} by {interest}");
                    findings.push(format!("{who}: {row} should be {expected}"));
                }
            }
        }
    }
    assert!(findings.is_empty(), "{findings:#?}");
}

#[test]
fn enabling_read_permissions_disconnects_only_restricted_leafnodes() {
    let store = tempfile::tempdir().expect("a directory");
    let server = Server::start(&config(&store, false));
    let mut restricted = login(&server, Role::Spoke, "wholes");
    let mut unrestricted = login(&server, Role::Spoke, "owner");

    server.reload(&config(&store, true)).expect("reloads");
    while restricted.try_line().is_some() {}
    unrestricted.sync();
    assert!(!publishes(&server, Role::Spoke, "wholes", "old.x"));
}

#[test]
#[ignore = "long"]
fn log_lines_caused_by_a_leafnode_count_against_its_accounts_log_rate_limit() {
    let store = tempfile::tempdir().expect("a directory");
    let server = Server::start(&config(&store, false));
    let connect = json!({ "user": "narrow", "pass": "p", "domain": "x".repeat(9_000) });
    let is_spent = (0..1_000).any(|_| {
        leafnode(&server, &connect).sync();
        server.log_lines().iter().any(|line| line.ends_with("account \"A\": too many"))
    });
    assert!(is_spent);
}

/// Regression test: the list was searched for each subject of a request, which blocked a reactor
/// for seconds.
#[test]
#[ignore = "long"]
fn the_deny_list_of_a_user_does_not_block_a_reactor() {
    let store = tempfile::tempdir().expect("a directory");
    let long = "x".repeat(100);
    let deny: Vec<String> = (0..4_000).map(|n| format!("a.{n}.{long}")).collect();
    let user = json!({ "user": "costly", "password": "p", "permissions": { "subscribe": { "deny": deny } } });
    let users = format!("users: [\n{user}");
    let server = Server::start(&config(&store, true).replacen("users: [", &users, 1));
    let mut owner = login(&server, Role::Client, "owner");
    execute(&mut owner, "SUB $JS.API.DIRECT.GET.S 1\r\n");

    for (role, verb) in [(Role::Client, "PUB"), (Role::Spoke, "LMSG")] {
        let mut wire = login(&server, role, "costly");
        for (subject, arrives) in [("a.b.c", true), ("a.*.c", false)] {
            let subjects = vec![subject; 10_000];
            let body = json!({ "multi_last": subjects }).to_string();
            let size = body.len();
            execute(&mut wire, &format!("{verb} $JS.API.DIRECT.GET.S r {size}\r\n{body}\r\n"));
            assert_eq!(owner.sync().contains(&body), arrives, "{role:?} {subject}");
        }
    }
}

/// Regression test: the list was searched for each queue group, so each of these messages blocked a
/// reactor for seconds. Together they would exceed every deadline.
#[test]
#[ignore = "long"]
fn the_deny_list_of_a_leafnode_does_not_block_a_reactor() {
    const GROUPS: usize = 990;
    const MESSAGES: usize = 40;
    let store = tempfile::tempdir().expect("a directory");
    let server = Server::start(&config(&store, false));
    let denying = |list: &[String]| {
        leafnode(&server, &json!({ "user": "owner", "pass": "p", "deny_pub": list }))
    };

    let deep = "a.".repeat(2_000);
    let mut list: Vec<String> = (0..5_000).map(|n| format!("*.{n}")).collect();
    list.extend([format!("{deep}z"), "> q0".to_owned()]);
    let mut leaf = denying(&list);
    let joins: Vec<String> = (0..GROUPS).map(|n| format!("LS+ *.> q{n} 3\r\n")).collect();
    execute(&mut leaf, &joins.concat());

    let mut owner = login(&server, Role::Client, "owner");
    for subject in [format!("{}.b", "a".repeat(4_000)), format!("{deep}b")] {
        owner.send(format!("PUB a.7 0\r\n\r\nPUB {deep}z 0\r\n\r\n"));
        execute(&mut owner, &format!("PUB {subject} 0\r\n\r\n").repeat(MESSAGES));

        let lines = std::iter::repeat_with(|| leaf.line());
        for line in lines.filter(|line| line.starts_with("LMSG a")).take(MESSAGES) {
            assert!(line.contains(&subject) && !line.contains(" q0 "), "a denied message");
            assert_eq!(line.matches(" q").count(), GROUPS - 1);
        }
    }

    // This list is refused, because a single subject could take every branch of its index.
    let mixed = |n: usize| format!("{n:010b}z").replace('0', "a.").replace('1', "*.");
    let list: Vec<String> = (0..1_024).map(mixed).collect();
    denying(&list).expect_error("leafnode permissions have wildcards in too many different places");
}
