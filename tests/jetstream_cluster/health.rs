//! `/healthz` and `HEALTHZ` in a cluster.

use serde_json::{Value, json};
use support::harness::{Cluster, eventually};

/// Waits until a server is healthy.
#[track_caller]
pub fn wait_until_healthy(cluster: &Cluster, n: usize) {
    eventually("a healthy server", || match cluster[n].monitor("/healthz") {
        health if health["status"] == "ok" => Ok(()),
        health => Err(format!("S{n}: {health}")),
    });
}

/// Waits until a server's health error contains all these parts, and returns the error.
#[track_caller]
fn wait_for_error(cluster: &Cluster, n: usize, parts: &[&str]) -> String {
    eventually("an error of healthz", || {
        let health = cluster[n].monitor("/healthz");
        let error = health["error"].as_str().unwrap_or_default().to_owned();
        if parts.iter().all(|part| error.contains(part)) {
            Ok(error)
        } else {
            Err(health.to_string())
        }
    })
}

/// The reply of one server to `HEALTHZ`.
fn request(cluster: &Cluster, n: usize, options: &Value) -> Value {
    let varz = cluster[n].monitor("/varz");
    let subject = format!("$SYS.REQ.SERVER.{}.HEALTHZ", varz["server_id"].as_str().expect("an id"));
    cluster.system(n).request(&subject, &options.to_string()).json()["data"].clone()
}

#[test]
#[ignore = "long"]
fn healthz_finds_a_stream_or_consumer_only_on_the_servers_it_is_assigned_to() {
    let cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    client.create_stream(json!({ "name": "R3", "num_replicas": 3 }));
    client.create_stream(json!({ "name": "R1" }));
    client.create_consumer("R3", json!({ "durable_name": "c3" }));
    client.create_consumer("R3", json!({ "durable_name": "c1", "num_replicas": 1 }));
    let (stream_host, consumer_host) =
        (cluster.stream_leader("R1"), cluster.consumer_leader("R3", "c1"));
    let ok = json!({ "status": "ok", "status_code": 200 });
    for n in 0..3 {
        cluster[n].wait_for_monitor("/jsz", |jsz| jsz["ha_assets"] == 3);
        eventually("the last assignment", || {
            let jsz = cluster[n].monitor("/jsz");
            (jsz["consumers"] == 1 + u64::from(n == consumer_host))
                .then_some(())
                .ok_or(jsz.to_string())
        });
        wait_until_healthy(&cluster, n);
        for options in [
            json!({}),
            json!({ "js-enabled-only": true }),
            json!({ "js-server-only": true }),
            json!({ "js-meta-only": true, "account": "nobody" }),
            json!({ "account": "A" }),
            json!({ "account": "A", "stream": "R3" }),
            json!({ "account": "A", "stream": "R3", "consumer": "c3", "details": true }),
        ] {
            assert_eq!(request(&cluster, n, &options), ok, "{options}");
        }
        let stream = |name| format!("JetStream stream \"{name}\" not found on account \"A\"");
        let consumer = |name| {
            format!("JetStream consumer \"{name}\" not found for stream \"R3\" on account \"A\"")
        };
        for (mut options, is_here, kind, error) in [
            (
                json!({ "account": "B" }),
                false,
                "ACCOUNT",
                "JetStream account \"B\" not found".to_owned(),
            ),
            (json!({ "account": "A", "stream": "X" }), false, "STREAM", stream("X")),
            (json!({ "account": "A", "stream": "R1" }), n == stream_host, "STREAM", stream("R1")),
            (
                json!({ "account": "A", "stream": "R3", "consumer": "x" }),
                false,
                "CONSUMER",
                consumer("x"),
            ),
            (
                json!({ "account": "A", "stream": "R3", "consumer": "c1" }),
                n == consumer_host,
                "CONSUMER",
                consumer("c1"),
            ),
        ] {
            if is_here {
                assert_eq!(request(&cluster, n, &options), ok, "{options}");
                continue;
            }
            let expected = json!({ "status": "unavailable", "status_code": 404, "error": error });
            assert_eq!(request(&cluster, n, &options), expected);
            let mut detail = options.clone();
            (detail["type"], detail["error"], options["details"]) =
                (kind.into(), error.into(), true.into());
            let expected = json!({ "status": "error", "status_code": 404, "errors": [detail] });
            assert_eq!(request(&cluster, n, &options), expected);
        }
        let error = "\"account\" must not be empty when checking stream health";
        let expected = json!({ "status": "error", "status_code": 400, "error": error });
        assert_eq!(request(&cluster, n, &json!({ "stream": "R3" })), expected);
    }
}

/// Each server is restarted as soon as the one before reports that it is ready.
#[test]
#[ignore = "long"]
fn a_restarted_server_is_ready_only_after_catching_up() {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    client.create_stream(json!({ "name": "S", "subjects": ["s"], "num_replicas": 3 }));
    client.create_stream(
        json!({ "name": "M", "subjects": ["m"], "num_replicas": 3, "storage": "memory" }),
    );
    client.create_stream(json!({ "name": "R1" }));
    client.create_consumer("S", json!({ "durable_name": "c" }));
    client.create_consumer("R1", json!({ "durable_name": "c" }));
    (0..3).for_each(|n| wait_until_healthy(&cluster, n));
    let mut published = 0;
    for n in 0..3 {
        cluster.stop(n);
        let mut client = cluster.client(cluster.other_than(&[]));
        for _ in 0..50 {
            published += 1;
            assert_eq!(
                (client.publish("s", "x"), client.publish("m", "x")),
                (published, published)
            );
        }
        cluster.launch(n);
        wait_until_healthy(&cluster, n);
        assert_eq!(
            cluster[n].monitor("/jsz")["messages"],
            2 * published,
            "S{n} is ready too early"
        );
    }
}

#[test]
#[ignore = "long"]
fn healthz_names_missing_servers_but_liveness_does_not_depend_on_them() {
    let mut cluster = Cluster::start(3);
    cluster.client(0).create_stream(json!({ "name": "R2", "num_replicas": 2 }));
    let peers = cluster.settled_peers("R2", 2);
    let (stays, lost, third) = (peers[0], peers[1], cluster.other_than(&peers));
    (0..3).for_each(|n| wait_until_healthy(&cluster, n));

    // The meta group keeps its quorum, and the stream does not.
    cluster.kill(lost);
    let error = format!(
        "JetStream stream 'A > R2' is not current: group node unhealthy: no leader; missing: S{lost}"
    );
    wait_for_error(&cluster, stays, &[&error]);
    let expected = json!([{ "type": "STREAM", "account": "A", "stream": "R2", "error": error }]);
    eventually("the details", || {
        let health = cluster[stays].monitor("/healthz?details=true");
        (health["errors"] == expected).then_some(()).ok_or(health.to_string())
    });
    cluster[stays]
        .wait_for_monitor("/healthz?js-meta-only=true", |health| health["status"] == "ok");
    wait_until_healthy(&cluster, third);

    cluster.kill(third);
    let (lost_name, third_name) = (format!("S{lost}"), format!("S{third}"));
    let missing = ["1 of 3 servers available, 2 needed; missing: ", &lost_name, &third_name];
    let error = wait_for_error(&cluster, stays, &missing);
    assert!(
        error.starts_with("JetStream has not established contact with a meta leader: "),
        "{error}"
    );

    cluster.restart(stays);
    let error = wait_for_error(&cluster, stays, &missing);
    assert!(error.starts_with("JetStream is still recovering meta layer: "), "{error}");
    for probe in ["js-enabled-only", "js-server-only"] {
        assert_eq!(cluster[stays].monitor(&format!("/healthz?{probe}=true"))["status"], "ok");
    }
    cluster.start_all();
    (0..3).for_each(|n| wait_until_healthy(&cluster, n));
}

#[test]
fn an_assignment_that_failed_is_reported_until_an_update_succeeds() {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    let mut stream = json!({ "name": "S", "subjects": ["s"], "num_replicas": 3 });
    let mut consumer = json!({ "durable_name": "c", "num_replicas": 1 });
    client.create_stream(stream.clone());
    client.create_consumer("S", consumer.clone());
    client.publish("s", "x");
    let n = cluster.consumer_leader("S", "c");
    for (directory, error) in [
        ("S/obs/c", "JetStream consumer 'A > S > c' is not current: consumer assignment error: "),
        ("S", "JetStream stream 'A > S' is not current: stream assignment error: "),
    ] {
        // A file in the place of its directory keeps the server from opening the asset.
        wait_until_healthy(&cluster, n);
        cluster.stop(n);
        let path = cluster.nodes[n].store.path().join("jetstream/A/streams").join(directory);
        std::fs::remove_dir_all(&path).expect("the directory of the asset");
        std::fs::write(&path, "").expect("a file");
        cluster.launch(n);
        wait_for_error(&cluster, n, &[error]);

        std::fs::remove_file(&path).expect("the file");
        let mut client = cluster.client(n);
        if directory == "S" {
            stream["description"] = "updated".into();
            client.api_ok("STREAM.UPDATE.S", stream.clone());
        } else {
            consumer["description"] = "updated".into();
            client.create_consumer("S", consumer.clone());
        }
        wait_until_healthy(&cluster, n);
        cluster[n].wait_for_monitor("/jsz", |jsz| jsz["messages"] == 1 && jsz["consumers"] == 1);
    }
}
