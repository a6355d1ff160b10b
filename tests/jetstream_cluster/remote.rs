//! What commands and monitoring say about remote storage, and the way back to a Go server
//! (docs/remote.md). A directory takes the place of the bucket.
//!
//! With `NATS_PEER_BIN`, that program must leave a marked stream alone, and open it after the recall.

use crate::store_tool::{Store, assert_any, plan_single, tree};
use serde_json::{Value, json};
use std::fs;
use std::path::PathBuf;
use support::Server;
use support::harness::{
    Client, Cluster, Layout, assert_contains, contains, error_code, eventually, payloads,
    peer_programs,
};

const MESSAGES: u64 = 10;
const LEVEL: &str = "_nats.req.level";

/// Servers with the stream `S`, most of whose blocks are remote.
struct Site {
    servers: Cluster,
    bucket: PathBuf,
    _parent: tempfile::TempDir,
}

impl Site {
    fn start(size: usize, jetstream: &str) -> Site {
        let parent = tempfile::tempdir().expect("a directory");
        let bucket = parent.path().join("bucket");
        fs::create_dir(&bucket).expect("made");
        let mut servers = if size == 1 { plan_single("") } else { Cluster::plan(Layout::of(size)) };
        servers.layout.jetstream = jetstream.to_owned();
        let mut site = Site { servers, bucket, _parent: parent };
        (0..size).for_each(|n| site.launch(n));
        if size > 1 {
            site.servers.wait_until_ready();
        }

        let mut client = site.servers.client(0);
        client.create_stream(config(size, "1s"));
        for n in 1..=MESSAGES {
            client.publish("s", &payload(n));
        }
        for n in 0..size {
            eventually("remote blocks", || {
                let stream = site.detail(n);
                if stream["remote"]["last_seq"] == 9 { Ok(()) } else { Err(stream.to_string()) }
            });
        }
        site
    }

    /// Starts our server with remote storage.
    fn launch(&mut self, n: usize) {
        self.servers.nodes[n].program = None;
        self.servers.nodes[n].jetstream = format!("remote_storage {{ url: {:?} }}", self.bucket);
        self.servers.launch(n);
    }

    fn launch_other(&mut self, n: usize, program: &std::path::Path) {
        self.servers.nodes[n].program = Some(program.to_owned());
        self.servers.nodes[n].jetstream.clear();
        self.servers.launch(n);
    }

    fn detail(&self, n: usize) -> Value {
        self.servers[n].monitor("/jsz?streams=true")["account_details"]
            .as_array()
            .and_then(|accounts| accounts.iter().find(|it| it["name"] == "A"))
            .map_or(Value::Null, |account| account["stream_detail"][0].clone())
    }

    fn stream_dir(&self, n: usize) -> PathBuf {
        self.servers.nodes[n].store.path().join("jetstream/A/streams/S")
    }

    /// Returns the status and the output of the server with a `flag` that makes it exit.
    fn run(&self, n: usize, flag: &str) -> (Option<i32>, String) {
        Server::launch(Some(&self.servers.config(n)), &[flag]).wait_for_exit()
    }

    /// Waits until `--migrate` prints `text`.
    fn wait_for_note(&self, n: usize, text: &str) {
        eventually(text, || {
            let (_, output) = self.run(n, "--migrate");
            if output.contains(text) { Ok(()) } else { Err(output) }
        });
    }

    fn take_bucket_down(&self) {
        fs::rename(&self.bucket, self.bucket.with_extension("down")).expect("renamed");
    }

    fn bring_bucket_back(&self) {
        fs::rename(self.bucket.with_extension("down"), &self.bucket).expect("renamed");
    }
}

/// The small `max_bytes` gives blocks of three messages. A block stays local while its message ids
/// are within the duplicate window.
fn config(replicas: usize, remote_after: &str) -> Value {
    json!({
        "name": "S", "subjects": ["s"], "num_replicas": replicas, "max_bytes": 120_000,
        "duplicate_window": 1_000_000_000, "metadata": { "remote_after": remote_after }
    })
}

fn payload(n: u64) -> String {
    format!("{n:010}").repeat(1000)
}

fn assert_whole(client: &mut Client) {
    assert!(payloads(client, "S") == (1..=MESSAGES).map(|n| (n, payload(n))).collect());
}

#[track_caller]
fn assert_says(output: &str, text: &str) {
    assert!(output.contains(text), "{text:?} in {output}");
}

#[test]
fn store_commands_show_remote_blocks_and_read_them_only_from_their_bucket() {
    for encryption in ["", "key: secret"] {
        let mut site = Site::start(1, encryption);
        site.servers.kill(0);
        let store = Store::of(&site.servers, 0);
        let objects = tree(&site.bucket);
        assert_eq!(store.dumped("--stream S"), Vec::from_iter(1..=MESSAGES));
        store.run(0, "export -o all");
        store.restore("all/A/S", assert_whole);
        let part = store.report(0, "export -o part --to-seq 5");
        assert_any(&part["streams"], json!({ "messages": 5 }));
        assert!(tree(&site.bucket) == objects, "a command has changed the bucket");

        site.take_bucket_down();
        let remote = json!({ "messages": 10, "remote_blocks": 3, "remote_last_seq": 9 });
        assert_any(&store.report(0, "list")["streams"], remote.clone());
        let verified = store.report(0, "verify");
        assert_any(&verified["streams"], remote);
        assert!(!verified["unchecked"].to_string().contains("no check for"), "{verified:#}");

        site.servers.nodes[0].jetstream.clear();
        let bare = Store::of(&site.servers, 0);
        assert_eq!(bare.dumped("--from-seq 10"), [10]);
        for (store, cause) in [(&store, "unavailable"), (&bare, "with `remote_storage`")] {
            for command in ["dump", "export -o failed"] {
                let [lines, error] = store.output(2, command);
                assert_says(&error, cause);
                assert!(lines.is_empty() && !error.contains("damage"), "{lines}{error}");
            }
            assert!(!store.work.path().join("failed/A/S/backup.json").exists());
        }
    }
}

#[test]
fn store_commands_report_damage_to_a_stub_a_summary_and_an_object() {
    let mut site = Site::start(1, "");
    site.servers.stop(0);
    let store = Store::of(&site.servers, 0);
    let objects = tree(&site.bucket).into_iter().filter(|(_, (_, bytes))| bytes.len() > 10_000);
    let object = objects.map(|(path, _)| path).next().expect("an object");

    let msgs = site.stream_dir(0).join("msgs");
    for (path, commands, finding) in [
        (msgs.join("2.blk"), &["verify"][..], "1 bytes of 2.blk fail"),
        (msgs.join("2.summary.fss"), &["verify"], "summary of the remote block 2.blk"),
        (object, &["dump", "export -o part"], "messages are lost"),
    ] {
        let intact = fs::read(&path).expect("read");
        let mut damaged = intact.clone();
        damaged[30] ^= 1;
        fs::write(&path, damaged).expect("written");
        for command in commands {
            assert_says(&store.output(1, command).concat(), finding);
        }
        fs::write(&path, intact).expect("written");
    }

    // The export has all that is left, and says how much that is.
    store.restore("part/A/S", |client| {
        client.wait_for_messages("S", MESSAGES - 3);
    });
}

#[test]
fn a_source_that_returns_finds_its_position_in_a_remote_block() {
    let mut site = Site::start(1, "");
    let sourcing = |sources: Value| {
        let mut config = config(1, "1s");
        config["sources"] = sources;
        config
    };
    let mut client = site.servers.client(0);
    client.create_stream(json!({ "name": "T", "subjects": ["t"] }));
    client.api_ok("STREAM.UPDATE.S", sourcing(json!([{ "name": "T" }])));
    client.publish("t", "old");
    client.wait_for_messages("S", MESSAGES + 1);
    for n in 1..=8 {
        client.publish("s", &payload(n));
    }
    eventually("a remote block with that message", || {
        let stream = site.detail(0);
        let is_remote = stream["remote"]["last_seq"].as_u64() > Some(MESSAGES);
        if is_remote { Ok(()) } else { Err(stream.to_string()) }
    });
    client.api_ok("STREAM.UPDATE.S", sourcing(json!([])));

    site.servers.restart(0);
    let mut client = site.servers.client(0);
    client.publish("t", "new");
    client.api_ok("STREAM.UPDATE.S", sourcing(json!([{ "name": "T" }])));
    eventually("the next message of the source", || {
        let last = client.api("STREAM.INFO.S", Value::Null)["state"]["last_seq"].clone();
        if last == MESSAGES + 10 { Ok(()) } else { Err(last.to_string()) }
    });
    assert_eq!(payloads(&mut client, "S").remove(&(MESSAGES + 10)).as_deref(), Some("new"));
    assert!(!site.servers[0].log_lines().concat().contains("cannot find where its sources resume"));
}

#[test]
#[ignore = "long"]
fn killed_replicas_replay_their_logs_without_the_bucket() {
    for sync_interval in ["", "sync_interval: \"2m\""] {
        let mut site = Site::start(3, sync_interval);
        (0..3).for_each(|n| site.servers.kill(n));
        site.take_bucket_down();
        (0..3).for_each(|n| site.launch(n));
        site.servers.wait_until_ready();
        eventually("the stream", || {
            let info = site.servers.client(0).api("STREAM.INFO.S", Value::Null);
            if info["state"]["messages"] == MESSAGES { Ok(()) } else { Err(info.to_string()) }
        });
        site.servers.client(0).publish("s", "new");
    }
}

#[test]
fn a_new_encryption_key_is_refused_before_it_changes_any_file() {
    let mut site = Site::start(1, "");
    site.servers.stop(0);
    site.servers.layout.jetstream = "key: secret".to_owned();
    let files = tree(site.servers.nodes[0].store.path());
    for flag in ["-t", "-D"] {
        let (status, output) = site.run(0, flag);
        assert_eq!(status, Some(1), "{output}");
        assert_says(&output, "has remote blocks, which cannot be encrypted");
    }
    assert!(tree(site.servers.nodes[0].store.path()) == files);

    site.servers.layout.jetstream.clear();
    site.launch(0);
    site.servers.client(0).api_ok("STREAM.UPDATE.S", config(1, "never"));
    site.wait_for_note(0, "the recall of A > S has finished");
    site.servers.stop(0);
    site.servers.layout.jetstream = "key: secret".to_owned();
    site.launch(0);
    assert_whole(&mut site.servers.client(0));
}

#[test]
fn an_outage_is_a_problem_and_a_metric_but_fails_no_probe() {
    let mut site = Site::start(1, "");
    let metric = |server: &Server, name: &str| {
        let metrics = server.monitor_text("/metrics");
        let line = metrics.lines().find(|it| it.starts_with(&format!("{name}{{"))).expect(name);
        line.rsplit(' ').next().and_then(|it| it.parse::<u64>().ok()).expect("a number")
    };
    let server = &site.servers[0];
    let remote_bytes = site.detail(0)["remote"]["bytes"].as_u64().expect("a size");
    assert_eq!(metric(server, "jetstream_stream_remote_bytes"), remote_bytes);
    assert_eq!(metric(server, "jetstream_remote_uploaded_bytes_total"), remote_bytes);
    assert_eq!(metric(server, "jetstream_remote_failing"), 0);
    eventually("the size of the stubs", || {
        let measured = site.detail(0)["disk_bytes"].as_u64();
        measured.filter(|it| *it < remote_bytes / 3).ok_or(format!("{measured:?}"))
    });

    // The restart empties the caches.
    site.take_bucket_down();
    site.servers.restart(0);
    let server = &site.servers[0];
    let mut client = site.servers.client(0);
    assert_ne!(error_code(&client.api("STREAM.MSG.GET.S", json!({ "seq": 1 }))), 0);
    for stream in [Value::Null, json!("S")] {
        eventually("the problem", || {
            let page = server.monitor("/statusz?list=problems");
            let mut rows = page["problems"]["rows"].as_array().into_iter().flatten();
            let is_it =
                |it: &Value| it["kind"] == "remote_storage_failing" && it["stream"] == stream;
            if rows.any(is_it) { Ok(()) } else { Err(page.to_string()) }
        });
    }
    assert_eq!(metric(server, "jetstream_remote_failing"), 1);
    assert_contains(&server.monitor("/healthz"), json!({ "status": "ok" }));
}

#[test]
fn a_single_server_is_ready_for_a_go_server_only_after_the_recall() {
    let mut site = Site::start(1, "");
    site.servers.stop(0);
    assert_says(&site.run(0, "--migrate").1, "server: 3); recall them first");
    let (status, output) = site.run(0, "--recover");
    assert_eq!(status, Some(1));
    assert_says(&output, "a Go server would keep the streams A > S offline");

    for program in peer_programs() {
        let files = tree(&site.stream_dir(0));
        site.launch_other(0, &program);
        let mut client = site.servers.client(0);
        assert_ne!(error_code(&client.api("STREAM.INFO.S", Value::Null)), 0);
        // A Go server confirms an equal declaration, and still keeps the stream offline.
        client.api("STREAM.CREATE.S", config(1, "1s"));
        assert_ne!(error_code(&client.api("STREAM.UPDATE.S", config(1, "never"))), 0);
        site.servers.stop(0);
        assert!(tree(&site.stream_dir(0)) == files, "{program:?} has changed the stream");
    }

    site.take_bucket_down();
    site.launch(0);
    site.servers.client(0).api_ok("STREAM.UPDATE.S", config(1, "never"));
    site.wait_for_note(0, "its recall has not finished (remote blocks of this server: 3)");
    site.bring_bucket_back();
    site.wait_for_note(0, "the recall of A > S has finished");
    site.servers.stop(0);
    assert_says(&site.run(0, "--recover").1, "is ready for a Go server");

    for program in peer_programs() {
        site.launch_other(0, &program);
        assert_whole(&mut site.servers.client(0));
        site.servers.stop(0);
    }
}

#[test]
#[ignore = "long"]
fn a_cluster_is_ready_for_a_go_server_only_after_all_replicas_have_recalled() {
    let mut site = Site::start(3, "");
    site.servers.stop(2);
    for program in peer_programs() {
        let files = tree(&site.stream_dir(2));
        site.launch_other(2, &program);
        site.servers.wait_for_log(2, "unsupported stream");
        site.servers.move_meta_leader_to(0);
        let mut client = site.servers.client(0);
        let other = json!({ "name": "T", "metadata": { "remote_after": "1s" } });
        eventually("a refusal that names the server", || {
            let refusal = client.api("STREAM.CREATE.T", other.clone()).to_string();
            if refusal.contains("needs version 0.5") {
                return Ok(());
            }
            // The meta leader may not have noticed the new process yet.
            client.api("STREAM.DELETE.T", Value::Null);
            Err(refusal)
        });
        client.create_stream(config(3, "1s"));
        site.servers.move_meta_leader_to(2);
        assert_whole(&mut client);
        site.servers.stop(2);
        assert!(tree(&site.stream_dir(2)) == files, "{program:?} has changed the stream");
    }

    let mut client = site.servers.client(0);
    client.api_ok("STREAM.UPDATE.S", config(3, "never"));
    site.wait_for_note(0, "its recall has not finished on all replicas");
    let info = client.api_ok("STREAM.INFO.S", Value::Null);
    assert!(!contains(&info["config"]["metadata"], &json!({ LEVEL: "0" })), "{info}");

    site.launch(2);
    for n in 0..3 {
        site.wait_for_note(n, "the recall of A > S has finished");
    }
    for program in peer_programs() {
        site.servers.stop(2);
        assert_says(&site.run(2, "--recover").1, "is ready for a Go server");
        site.launch_other(2, &program);
        site.servers.settled_peers("S", 3);
        site.servers.make_leader("S", 2);
        assert_whole(&mut site.servers.client(2));
    }
}
