//! `nats-server store` on the directories of real servers (docs/store.md).
//!
//! With `NATS_PEER_BIN`, exports are restored into that program too. With `NATS_PEERS=0,1,2`, that
//! program also writes the directories.

use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;
use support::Server;
use support::harness::{
    Client, Cluster, Layout, TIMEOUT, assert_contains, contains, error_code, eventually, payloads,
    peer_programs,
};

/// A server's store directory, and a working directory with its configuration.
pub struct Store {
    pub dir: PathBuf,
    pub work: tempfile::TempDir,
}

impl Store {
    pub fn of(cluster: &Cluster, n: usize) -> Store {
        let work = tempfile::tempdir().expect("a directory");
        fs::write(work.path().join("server.conf"), cluster.config(n)).expect("written");
        Store { dir: cluster.nodes[n].store.path().join("jetstream"), work }
    }

    /// Returns the standard output and error of a command that must end with `status`.
    #[track_caller]
    pub fn output(&self, status: i32, arguments: &str) -> [String; 2] {
        let mut command = Command::new(support::binary());
        command.arg("store").args(arguments.split(' ')).args(["-c", "server.conf"]);
        let output = command.current_dir(&self.work).output().expect("it runs");
        assert_eq!(output.status.code(), Some(status), "{arguments}: {output:?}");
        [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).expect("text"))
    }

    /// Returns the lines of JSON of a command, which must leave the directory as it is.
    #[track_caller]
    pub fn run(&self, status: i32, arguments: &str) -> Vec<Value> {
        let before = tree(&self.dir);
        let [lines, _] = self.output(status, &format!("{arguments} --json"));
        assert!(tree(&self.dir) == before, "{arguments} has changed the directory");
        lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
    }

    #[track_caller]
    pub fn report(&self, status: i32, arguments: &str) -> Value {
        self.run(status, arguments).remove(0)
    }

    #[track_caller]
    pub fn dumped(&self, arguments: &str) -> Vec<Value> {
        self.run(0, &format!("dump {arguments}")).iter().map(|it| it["seq"].clone()).collect()
    }

    /// Restores an export of the stream `S` into a new server of each kind.
    pub fn restore(&self, backup: &str, check: impl Fn(&mut Client)) {
        let read = |name| fs::read(self.work.path().join(backup).join(name)).expect("exported");
        let mut request: Value = serde_json::from_slice(&read("backup.json")).expect("JSON");
        request["config"]["num_replicas"] = json!(1);

        for program in peer_programs().into_iter().map(Some).chain([None]) {
            let mut server = plan_single("");
            server.nodes[0].program = program;
            server.launch(0);
            let mut client = server.client(0);
            let started = client.request("$JS.API.STREAM.RESTORE.S", &request.to_string()).json();
            let subject = started["deliver_subject"].as_str().expect("a subject");
            for chunk in read("stream.arc.s2").chunks(100_000).chain([&[][..]]) {
                let reply = client.try_request(subject, &[], chunk, TIMEOUT).expect("a reply");
                assert_eq!(error_code(&reply.json()), 0, "{}", reply.text());
            }
            check(&mut client);
        }
    }
}

/// Returns the modification times of everything at and below `path`, and the contents of the files.
pub fn tree(path: &Path) -> BTreeMap<PathBuf, (SystemTime, Vec<u8>)> {
    let modified = path.metadata().and_then(|it| it.modified()).expect("a time");
    if path.is_file() {
        return [(path.to_owned(), (modified, fs::read(path).expect("read")))].into();
    }
    let below = path.read_dir().expect("listed").flat_map(|it| tree(&it.expect("read").path()));
    below.chain([(path.to_owned(), (modified, Vec::new()))]).collect()
}

pub fn plan_single(jetstream: &str) -> Cluster {
    let mut server = Cluster::plan(Layout { jetstream: jetstream.to_owned(), ..Layout::of(1) });
    server.nodes[0].is_clustered = false;
    server
}

fn start_single(jetstream: &str) -> Cluster {
    let mut server = plan_single(jetstream);
    server.launch(0);
    server
}

/// Creates `S` with the messages 1 to 6 except 4, and its consumer `c`, which has acknowledged one
/// of two deliveries.
fn fill(client: &mut Client, replicas: usize) {
    client.create_stream(json!({"name": "S", "subjects": ["s.*"], "num_replicas": replicas}));
    let config = json!({"durable_name": "c", "ack_policy": "explicit", "ack_wait": 1_u64 << 42});
    client.create_consumer("S", config);
    for n in 1..=5 {
        client.publish(&format!("s.{}", n % 2), &n.to_string());
    }

    // Pull only once, because a pull that is repeated on a slow machine could take a third message.
    client.pull("S", "c", json!({"batch": 2}));
    let first = client.next_message();
    assert_eq!([first.text(), client.next_message().text()], ["1", "2"]);
    client.ack(&first);
    client.wait_for("CONSUMER.INFO.S.c", json!({"ack_floor": {"stream_seq": 1}}));
    client.api_ok("STREAM.MSG.DELETE.S", json!({"seq": 4}));
    client.publish("s.0", "6");
}

fn assert_filled(client: &mut Client) {
    assert_eq!(payloads(client, "S"), [1, 2, 3, 5, 6].map(|n: u64| (n, n.to_string())).into());
    let position = json!({"ack_floor": {"stream_seq": 1}, "num_ack_pending": 1, "num_pending": 3});
    assert_contains(&client.api_ok("CONSUMER.INFO.S.c", Value::Null), position);
}

#[track_caller]
pub fn assert_any(rows: &Value, expected: Value) {
    let mut all = rows.as_array().expect("rows").iter();
    assert!(all.any(|row| contains(row, &expected)), "{expected} in {rows:#}");
}

#[test]
#[ignore = "long"]
fn plain_and_encrypted_stores_can_be_listed_dumped_and_exported() {
    for encryption in ["", "key: secret", "key: secret, cipher: aes"] {
        let mut server = start_single(encryption);
        fill(&mut server.client(0), 1);
        server.stop(0);

        let store = Store::of(&server, 0);
        let list = store.report(0, "list");
        assert_any(&list["accounts"], json!({"account": "A", "streams": 1, "consumers": 1}));
        assert_any(&list["streams"], json!({"stream": "S", "messages": 5, "last_seq": 6}));
        assert_any(&list["consumers"], json!({"consumer": "c", "delivered": 2, "ack_floor": 1}));
        assert_eq!(store.report(0, "verify")["findings"], json!([]));

        let third = store.report(0, "dump --from-seq 3");
        assert_contains(&third, json!({"seq": 3, "subject": "s.1", "data": "3"}));
        let time = third["time"].as_str().expect("a time");
        assert_eq!(store.dumped("--subject s.0"), [2, 6]);
        assert_eq!(store.dumped(&format!("--from-time {time} --to-seq 5")), [3, 5]);
        assert_eq!(store.dumped(&format!("--to-time {time}")), [1, 2, 3]);

        store.run(0, "export -o all");
        store.restore("all/A/S", assert_filled);
    }
}

#[test]
fn a_consumer_restored_from_a_partial_export_is_rewound_and_gets_the_next_new_message() {
    let mut server = start_single("");
    fill(&mut server.client(0), 1);
    server.stop(0);

    let store = Store::of(&server, 0);
    let at_gap = store.report(0, "export -o gap --to-seq 4");
    assert_any(&at_gap["streams"], json!({"messages": 3, "last_seq": 4}));
    let nothing = store.report(0, "export -o none --to-time 2001-01-01T00:00:00Z");
    assert_any(&nothing["streams"], json!({"messages": 0}));

    store.run(0, "export -o part --to-seq 1");
    store.restore("part/A/S", |client| {
        assert_eq!(client.publish("s.0", "new"), 2);
        assert_eq!(client.fetch("S", "c").text(), "new");
    });
}

#[test]
#[ignore = "long"]
fn messages_older_than_max_age_are_still_exported() {
    let mut server = start_single("");
    server.client(0).create_stream(json!({"name": "S", "max_age": 5_000_000_000_u64}));
    server.client(0).publish("S", "old");
    server.kill(0);

    // The export reports when the message has exceeded `max_age`.
    let store = Store::of(&server, 0);
    eventually("a note on the age", || {
        let report = store.report(0, "export -o saved");
        assert_any(&report["streams"], json!({"messages": 1}));
        fs::remove_dir_all(store.work.path().join("saved")).expect("removed");
        report.to_string().contains("max_age").then_some(()).ok_or(report.to_string())
    });
}

#[test]
fn harmful_or_misleading_commands_are_refused() {
    let mut server = start_single("key: secret");
    fill(&mut server.client(0), 1);
    let store = Store::of(&server, 0);
    let says = |status, arguments: &str, text| {
        let output = store.output(status, arguments).concat();
        assert!(output.contains(text), "{arguments}: {output}");
    };
    says(2, "list", "is in use");
    server.kill(0);

    std::os::unix::fs::symlink(&store.dir, store.work.path().join("link")).expect("linked");
    says(2, "export -o link/saved", "inside the store directory");
    says(0, "export -o saved", "saved/A/S");
    says(2, "export -o saved", "has a backup already");
    says(2, "verify --stream OTHER", "no such stream");
    says(2, "verify saved", "no store directory");
    says(1, "verify --key-file server.conf", "decrypting");
    says(2, "verify --key-file /dev/null", "give its key");
    says(0, "--help", "Exit status");
}

#[test]
#[ignore = "long"]
fn corruption_is_reported_by_sequence_and_the_rest_is_exported() {
    let mut server = start_single("");
    let mut client = server.client(0);
    // A stream this small has blocks of 32,000 bytes, which hold three messages each.
    client.create_stream(json!({"name": "S", "max_bytes": 127_000}));
    for _ in 0..12 {
        client.publish("S", &"x".repeat(10_000));
    }
    server.stop(0);

    let store = Store::of(&server, 0);
    let msgs = store.dir.join("A/streams/S/msgs");
    let is_found = |runs: Value| {
        let damage = json!({"severity": "damage", "asset": "A > S", "sequences": runs});
        assert_any(&store.report(1, "verify")["findings"], damage);
        let (code, said) = Server::launch(Some(&server.config(0)), &["--recover"]).wait_for_exit();
        assert!(code == Some(1) && said.contains("damage: A > S"), "{said}");
    };
    for block in 1..=4 {
        let path = msgs.join(format!("{block}.blk"));
        let content = fs::read(&path).expect("read");
        fs::remove_file(&path).expect("removed");
        is_found(json!([[3 * block - 2, 3 * block]]));
        fs::write(&path, content).expect("written");
    }

    let mut first = fs::read(msgs.join("1.blk")).expect("read");
    first[15_000] ^= 1;
    fs::write(msgs.join("1.blk"), first).expect("written");
    is_found(json!([[2, 2]]));
    assert_eq!(store.run(1, "dump").len(), 11);

    for name in ["3.blk", "index.db"] {
        fs::remove_file(msgs.join(name)).expect("removed");
    }
    is_found(json!([[7, 9]]));

    fs::write(msgs.with_file_name("meta.inf"), "garbage").expect("written");
    store.run(1, "export -o saved");
    store.restore("saved/A/S", |client| {
        assert_eq!(Vec::from_iter(payloads(client, "S").into_keys()), [1, 3, 4, 5, 6, 10, 11, 12]);
    });
}

/// Flips one bit at a time in each file of a stopped server. Returns a line for each flip that
/// `verify` does not detect, unless `verify` lists the file as unchecked.
fn unnoticed_flips(store: &Store) -> Vec<String> {
    let verify = || {
        let mut command = Command::new(support::binary());
        command.args(["store", "verify", "--json", "-c", "server.conf"]).current_dir(&store.work);
        let output = command.output().expect("it runs");
        (output.status.code(), serde_json::from_slice::<Value>(&output.stdout).expect("a report"))
    };
    let (status, sound) = verify();
    assert_eq!(status, Some(0), "{sound}");
    let rows = sound["unchecked"].as_array().into_iter().flatten();
    let unchecked: Vec<&Value> =
        rows.flat_map(|row| row["paths"].as_array().expect("paths")).collect();

    let mut unnoticed = Vec::new();
    for (path, (_, content)) in tree(&store.dir).into_iter().filter(|(_, (_, it))| !it.is_empty()) {
        let name = path.strip_prefix(&store.dir).expect("inside").to_string_lossy();
        let ends = |endings: &[&str]| endings.iter().any(|ending| name.ends_with(ending));
        if unchecked.iter().any(|it| **it == *name) {
            let is_vital = ends(&[".blk", ".idx", "meta.key", "/1.key", "index.db"])
                || name.contains("/snap.");
            assert!(!is_vital || ends(&["cache.idx"]), "{name} is not checked");
            continue;
        }

        for at in [0, content.len().saturating_sub(10), content.len() - 1] {
            let mut flipped = content.clone();
            flipped[at] ^= 1 << (at % 8);
            fs::write(&path, flipped).expect("written");
            let (status, report) = verify();
            // For these two files, a changed finding is enough and `verify` need not fail. A Go
            // server changes them too, so a difference does not prove corruption.
            let is_noted =
                ends(&["tav.idx", "peers.idx"]) && report["findings"] != sound["findings"];
            if status != Some(1) && !is_noted {
                unnoticed.push(format!(
                    "{name}, byte {at} of {}: {}",
                    content.len(),
                    report["findings"]
                ));
            }
        }
        fs::write(&path, content).expect("written");
    }
    unnoticed
}

/// Regression test: `verify` accepted flipped bits in snapshots, logs and `index.db`.
#[test]
#[ignore = "long"]
fn verify_detects_a_flipped_bit_in_every_file_except_those_it_lists_as_unchecked() {
    let mut unnoticed = Vec::new();
    for (servers, encryption) in [(1, "key: secret"), (2, "")] {
        let layout = Layout { jetstream: encryption.to_owned(), ..Layout::of(servers) };
        let mut cluster =
            if servers == 1 { start_single(encryption) } else { Cluster::start_with(layout) };
        let mut client = cluster.client(0);
        fill(&mut client, servers);
        // The last block of this stream ends with a tombstone.
        let config = json!({"name": "T", "max_bytes": 127_000, "allow_msg_ttl": true, "num_replicas": servers});
        client.create_stream(config);
        (0..5).for_each(|_| _ = client.publish("T", &"x".repeat(10_000)));
        client.api_ok("STREAM.MSG.DELETE.T", json!({"seq": 2, "no_erase": true}));
        client.create_stream(json!({"name": "M", "storage": "memory", "num_replicas": servers}));
        (0..servers).for_each(|n| cluster.stop(n));
        unnoticed.extend(unnoticed_flips(&Store::of(&cluster, 0)));
    }
    assert!(unnoticed.is_empty(), "{}", unnoticed.join("\n"));
}

#[test]
fn a_missing_first_block_without_an_index_is_corruption_unless_the_stream_has_limits() {
    let mut server = start_single("");
    let mut client = server.client(0);
    for name in ["S", "LIMITED"] {
        client.create_stream(json!({"name": name, "max_bytes": 127_000}));
        for _ in 0..4 {
            client.publish(name, &"x".repeat(10_000));
        }
    }
    client.api_ok("STREAM.UPDATE.S", json!({"name": "S"}));
    server.stop(0);

    let store = Store::of(&server, 0);
    for file in ["S/msgs/1.blk", "S/msgs/index.db", "LIMITED/msgs/1.blk", "LIMITED/msgs/index.db"] {
        fs::remove_file(store.dir.join("A/streams").join(file)).expect("removed");
    }
    store.run(0, "verify --stream LIMITED");
    assert_any(&store.report(1, "verify")["findings"], json!({"sequences": [[1, 3]]}));
}

#[test]
#[ignore = "long"]
fn missing_stream_files_are_reported_as_damage_only_on_the_assigned_server() {
    let mut cluster = Cluster::start(2);
    cluster.client(0).create_stream(json!({"name": "S"}));
    cluster.client(0).publish("S", "one");
    let peer = cluster.stream_leader("S");
    (0..2).for_each(|n| cluster.stop(n));

    let report = Store::of(&cluster, 1 - peer).report(0, "export -o saved");
    assert_any(&report["findings"], json!({"severity": "note", "asset": "A > S"}));

    let store = Store::of(&cluster, peer);
    fs::remove_dir_all(store.dir.join("A/streams/S")).expect("removed");
    let report = store.report(1, "verify");
    assert_any(&report["findings"], json!({"severity": "damage", "asset": "A > S"}));
    let (code, said) = Server::launch(Some(&cluster.config(peer)), &["--recover"]).wait_for_exit();
    assert!(code == Some(1) && said.contains("its files are missing"), "{said}");
}

#[test]
#[ignore = "long"]
fn recover_reports_a_consumer_ahead_of_its_stream_after_power_loss_but_not_after_a_kill() {
    let mut cluster = Cluster::start(2);
    let mut client = cluster.client(0);
    client.create_stream(json!({"name": "S", "num_replicas": 2}));
    client.publish("S", "one");
    let config = json!({"durable_name": "c", "ack_policy": "explicit", "num_replicas": 1});
    client.create_consumer("S", config);
    client.pull("S", "c", json!({"batch": 1}));
    let message = client.next_message();
    client.ack(&message);
    let host = cluster.consumer_leader("S", "c");
    cluster.kill(host);

    let recover = || Server::launch(Some(&cluster.config(host)), &["--recover"]).wait_for_exit();
    let (code, said) = recover();
    assert_eq!(code, Some(0), "{said}");

    // Simulate a power loss. This counts as corruption if a timer has already replaced the log with
    // a snapshot.
    fs::write(Store::of(&cluster, host).dir.join("A/streams/S/msgs/1.blk"), "").expect("emptied");
    let (code, said) = recover();
    let is_named =
        said.contains("rewind the consumers A > S > c") || said.contains("damage: A > S");
    assert!(code == Some(1) && is_named, "{said}");
}

#[test]
#[ignore = "long"]
fn recover_finishes_a_rollup_and_reports_a_purge_that_a_go_server_would_skip() {
    const TOMBSTONE_BYTES: usize = 30;
    let mut cluster = Cluster::start(2);
    let mut client = cluster.client(0);
    client.create_stream(json!({"name": "R", "allow_rollup_hdrs": true}));
    client.create_stream(json!({"name": "S", "num_replicas": 2}));
    let host = cluster.stream_leader("R");
    for stream in ["R", "S"] {
        client.fill_stream(stream, 4);
    }
    client.ask("R", &[("Nats-Rollup", "all")], b"total");
    client.api_ok("STREAM.PURGE.S", json!({"keep": 1}));
    let blocks = ["R", "S"]
        .map(|it| Store::of(&cluster, host).dir.join(format!("A/streams/{it}/msgs/1.blk")));
    cluster.kill(host);

    let recover = || Server::launch(Some(&cluster.config(host)), &["--recover"]).wait_for_exit();
    recover();
    // Simulate a crash before the rollup's removals, and a power loss that leaves only the log.
    let rolled_up = fs::read(&blocks[0]).expect("a block");
    fs::write(&blocks[0], &rolled_up[..rolled_up.len() - 4 * TOMBSTONE_BYTES]).expect("cut");
    fs::write(&blocks[1], "").expect("emptied");
    let (code, said) = recover();
    assert!(said.contains("A > R: removed 4 messages"), "{said}");
    assert!(code == Some(1) && said.contains("keep purged messages of A > S;"), "{said}");
    assert!(!recover().1.contains("A > R"));
}

#[test]
#[ignore = "long"]
fn each_store_of_a_killed_cluster_can_be_verified_and_exported() {
    let mut cluster =
        Cluster::start_with(Layout { jetstream: "key: secret".to_owned(), ..Layout::of(2) });
    // In a group of two, both members have all acknowledged data.
    let mut client = cluster.client(0);
    fill(&mut client, 2);
    let metadata = json!({"dead_letter_subject": "dead"});
    let config = json!({"durable_name": "d", "ack_policy": "explicit", "metadata": metadata});
    client.create_consumer("S", config);
    (0..2).for_each(|n| cluster.kill(n));

    for n in 0..2 {
        let store = Store::of(&cluster, n);
        store.run(0, "verify");
        store.run(0, "export -o saved");
        store.restore("saved/A/S", assert_filled);

        let assignments = store.run(0, "dump --assignments").into();
        assert_any(&assignments, json!({"stream": "S", "consumer": "c"}));
        // The stream is either in a log entry or in a snapshot, depending on when a timer compacts
        // the log.
        let has_stream = |line: &Value| line["op"] == "assign_stream" || line["streams"] == 1;
        assert!(store.run(0, "dump --log _meta_").iter().any(has_stream));

        let (_, said) = Server::launch(Some(&cluster.config(n)), &["--migrate"]).wait_for_exit();
        assert!(said.contains("`dead_letter_subject` of A > S > d"), "{said}");
    }
}

#[test]
#[ignore = "long"]
fn an_uncommitted_message_is_reported_and_can_be_excluded() {
    const PAYLOAD: &[u8] = b"never acknowledged";
    let mut cluster = Cluster::start_proxied(2);
    fill(&mut cluster.client(0), 2);
    let leader = cluster.stream_leader("S");
    let (store, mut client) = (Store::of(&cluster, leader), cluster.client(leader));
    let info = client.api_ok("STREAM.INFO.S", Value::Null);
    let log = info["cluster"]["raft_group"].as_str().expect("a group");

    cluster.stall(&[leader]);
    client.send("s.1", "", &[], PAYLOAD);
    eventually("the entry is written", || {
        let files = store.dir.join(format!("SYS/_js_/{log}/msgs")).read_dir();
        let files = files.map_err(|error| error.to_string())?.flatten();
        let all: Vec<u8> = files.filter_map(|file| fs::read(file.path()).ok()).flatten().collect();
        all.windows(PAYLOAD.len()).position(|it| it == PAYLOAD).ok_or(String::new())
    });
    cluster.kill(leader);

    let doubt = json!({"severity": "uncommitted", "asset": "A > S", "sequences": [[7, 7]]});
    assert_any(&store.report(0, "export -o saved")["findings"], doubt);
    assert_eq!(store.dumped("--from-seq 6"), [6, 7]);
    assert_eq!(store.dumped("--from-seq 6 --committed"), [6]);
    let entry = json!({"op": "message", "data": "never acknowledged", "known_committed": false});
    assert_any(&store.run(0, &format!("dump --log {log}")).into(), entry);
}

#[test]
fn an_orphaned_stream_is_exported_separately_from_a_new_stream_of_the_same_name() {
    let mut single = start_single("key: secret");
    fill(&mut single.client(0), 1);
    single.stop(0);
    let store = Store::of(&single, 0);
    let orphans = store.dir.join("SYS/.orphans");
    fs::create_dir_all(&orphans).expect("made");
    fs::rename(store.dir.join("A/streams/S"), orphans.join("1700000000.A.S")).expect("moved");

    single.launch(0);
    single.client(0).create_stream(json!({"name": "S"}));
    single.stop(0);

    let report = store.report(0, "export -o saved");
    assert_any(&report["streams"], json!({"backup": "saved/A/S", "messages": 0}));
    store.restore("saved/orphans/1700000000.A.S", assert_filled);
}
