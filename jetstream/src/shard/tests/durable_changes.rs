//! Requests that change stored data: the engine keeps running while they wait for the disk, and an
//! answered change survives a power loss.

use super::*;
use crate::shard::scheduler::job::JobClass;

/// A server with a stream in files that has messages and a consumer, and one in memory.
pub(crate) fn bench(disk: &Arc<SimDisk>) -> Bench {
    let mut bench = Bench::on(disk.clone());
    bench.create("S", r#","subjects":["s.*"]"#);
    bench.create("M", r#","storage":"memory""#);
    bench.consumer("S", "c", "");
    for subject in ["s.a", "s.b", "s.a"] {
        bench.request(subject, "x");
    }
    bench
}

/// How many syncs there were.
pub(crate) fn syncs(disk: &SimDisk) -> u64 {
    disk.sync_counts().files + disk.sync_counts().directories
}

#[test]
fn requests_wait_for_the_disk_without_blocking_the_engine() {
    let update = r#"{"name":"S","subjects":["s.*"],"description":"new"}"#;
    let durable = |name: &str, rest: &str| {
        let config = format!(r#"{{"durable_name":"{name}","ack_policy":"explicit"{rest}}}"#);
        format!(r#"{{"stream_name":"S","config":{config}}}"#)
    };
    let (new, changed) = (durable("d", ""), durable("c", r#","description":"new""#));
    // Each case has the request, a query to send after a power loss, and a part of the expected
    // reply.
    let requests = [
        ("STREAM.CREATE.N", r#"{"name":"N"}"#, "STREAM.INFO.N", r#""name":"N""#),
        ("STREAM.UPDATE.S", update, "STREAM.INFO.S", r#""description":"new""#),
        ("STREAM.PURGE.S", "", "STREAM.INFO.S", r#""messages":0"#),
        ("STREAM.PURGE.S", r#"{"filter":"s.a"}"#, "STREAM.INFO.S", r#""messages":1"#),
        ("STREAM.PURGE.S", r#"{"seq":3}"#, "STREAM.INFO.S", r#""first_seq":3"#),
        ("STREAM.MSG.DELETE.S", r#"{"seq":2,"no_erase":true}"#, "STREAM.INFO.S", r#""messages":2"#),
        ("STREAM.DELETE.S", "", "STREAM.INFO.S", r#""err_code":10059"#),
        ("CONSUMER.CREATE.S.d", &new, "CONSUMER.INFO.S.d", r#""name":"d""#),
        ("CONSUMER.CREATE.S.c", &changed, "CONSUMER.INFO.S.c", r#""description":"new""#),
        (
            "CONSUMER.PAUSE.S.c",
            r#"{"pause_until":"2099-01-01T00:00:00Z"}"#,
            "CONSUMER.INFO.S.c",
            r#""pause_until":"2099"#,
        ),
    ];
    for (number, (call, body, question, expected)) in requests.into_iter().enumerate() {
        let disk = Arc::new(SimDisk::new(number as u64));
        let mut bench = bench(&disk);
        let before = syncs(&disk);
        bench.publish_in("$G", &format!("$JS.API.{call}"), "answer", "", body);
        let mut jobs = bench.start_commit();
        assert_eq!(syncs(&disk), before, "{call} {body}: the engine waited for the disk");
        assert!(!jobs.is_empty(), "{call} {body}: nothing is made durable");
        bench.publish_in("$G", "M", "other", "", "x");
        bench.start_commit();
        assert_eq!(bench.got("other").len(), 1, "{call} {body}: others wait");
        while !jobs.is_empty() {
            assert_eq!(
                bench.got("answer"),
                [""; 0],
                "{call} {body}: answered before it is durable"
            );
            bench.finish(&jobs);
            jobs = bench.start_commit();
            // The power fails before the files of a deleted stream are unlinked.
            jobs.retain(|job| job.class() != JobClass::Unlink);
        }
        let response = bench.got("answer").concat();
        assert!(
            response.contains("response") && !response.contains("error"),
            "{call} {body}: {response}"
        );
        drop(bench);
        disk.power_loss();
        let found = Bench::on(disk).request(&format!("$JS.API.{question}"), "");
        assert!(found.contains(expected), "{call} {body}: {found}");
    }
}

#[test]
fn ephemeral_consumers_are_created_without_a_sync() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = bench(&disk);
    let before = syncs(&disk);
    let body = r#"{"stream_name":"S","config":{"name":"e","ack_policy":"explicit"}}"#;
    let response = bench.api("CONSUMER.CREATE.S.e", body);
    assert_eq!(response["name"], "e");
    assert_eq!(syncs(&disk), before);
    // The consumer still survives a kill of the server.
    drop(bench);
    let mut bench = Bench::on(disk);
    assert_eq!(bench.api("CONSUMER.INFO.S.e", "")["name"], "e");
}

#[test]
fn consumer_creation_is_answered_only_when_its_stream_is_durable() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = Bench::on(disk.clone());
    bench.publish_in("$G", "$JS.API.STREAM.CREATE.N", "stream", "", r#"{"name":"N"}"#);
    let of_stream = bench.start_commit();
    let body = r#"{"stream_name":"N","config":{"durable_name":"d","ack_policy":"explicit"}}"#;
    bench.publish_in("$G", "$JS.API.CONSUMER.CREATE.N.d", "consumer", "", body);
    let of_consumer = bench.start_commit();
    bench.finish(&of_consumer);
    assert_eq!(bench.got("consumer"), [""; 0]);
    bench.finish(&of_stream);
    bench.settle();
    assert_eq!((bench.got("stream").len(), bench.got("consumer").len()), (1, 1));
}

/// Regression test: a client that deleted hundreds of consumers waited for a separate sync for
/// each.
#[test]
fn deletions_of_consumers_share_a_sync() {
    let disk = Arc::new(SimDisk::new(1));
    let mut bench = bench(&disk);
    for number in 0..50 {
        bench.consumer("S", &format!("c{number}"), "");
    }
    let before = syncs(&disk);
    for number in 0..50 {
        let subject = format!("$JS.API.CONSUMER.DELETE.S.c{number}");
        bench.publish_in("$G", &subject, "deleted", "", "");
    }
    bench.settle();
    assert_eq!(bench.got("deleted").len(), 50);
    let took = syncs(&disk) - before;
    assert!(took <= 5, "{took} syncs");
}

/// Regression test: the account's directory was listed for each deleted stream.
#[test]
#[ignore = "long"]
fn cost_of_deleting_a_stream_does_not_grow_with_the_number_of_streams() {
    let steps_beside = |others: usize| {
        let mut bench = Bench::new();
        for number in 0..others {
            bench.create(&format!("other{number}"), "");
        }
        bench.create("gone", "");
        jetstream_util::work_counter::of(|| bench.api("STREAM.DELETE.gone", "")).0
    };
    let (few, many) = (steps_beside(2), steps_beside(200));
    assert!(many < few + 100, "{few} and {many} steps");
}
