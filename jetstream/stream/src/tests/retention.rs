use super::*;
use jetstream_api::config::RetentionPolicy;
use std::collections::BTreeSet;

struct View {
    filter: SubjectFilter,
    floor: u64,
    acknowledged: BTreeSet<u64>,
}

impl View {
    fn needs(&self, sequence: StreamSequence, subject: &[u8]) -> bool {
        let number = sequence.get();
        self.filter.matches(subject) && number > self.floor && !self.acknowledged.contains(&number)
    }
}

fn view(subject: &str, floor: u64, acknowledged: &[u64]) -> View {
    View { filter: filter(subject), floor, acknowledged: acknowledged.iter().copied().collect() }
}

fn interest() -> Bench {
    Bench::new(StreamConfig { retention: RetentionPolicy::Interest, ..config(&["foo.*"]) })
}

#[test]
fn interest_stream_assigns_sequences_to_messages_without_interest() {
    let mut bench = interest();
    assert_eq!(bench.ack("foo.a", &[("Nats-Msg-Id", "x")], ""), r#"{"stream":"S","seq":1}"#);
    bench.wait(seconds(1));
    assert_eq!(bench.ack("foo.a", &[], ""), r#"{"stream":"S","seq":2}"#);
    let state = bench.stream.state();
    assert_eq!((state.messages, state.last_seq), (0, sequence(2)));
    assert_eq!(state.last_time, bench.now.wall);
    let (published, _) = bench.publish_all("foo.b", &[("Nats-Msg-Id", "x")], "", "");
    assert_eq!(published, PublishOutcome::Duplicate(sequence(1)), "the id is remembered");
    bench.interested_in(&["foo.b"]);
    assert_eq!(bench.publish_all("foo.a", &[], "", "").0, PublishOutcome::NoInterest(sequence(3)));
    bench.put("foo.b");
    assert_eq!(bench.held(), [4]);
    bench.interested_in(&[]);
    assert_eq!(bench.publish_all("foo.b", &[], "", "").0, PublishOutcome::NoInterest(sequence(5)));
}

#[test]
fn unfiltered_consumer_has_interest_in_every_subject() {
    let mut bench = interest();
    bench.interested_in(&[""]);
    bench.put("foo.a");
    assert_eq!(bench.held(), [1]);
}

#[test]
fn message_is_removed_when_the_last_consumer_that_needs_it_acknowledges() {
    let mut bench = interest();
    bench.interested_in(&["foo.*", "foo.a"]);
    bench.put("foo.a");
    bench.put("foo.b");
    let (all, a) = (view("foo.*", 0, &[1]), view("foo.a", 0, &[]));
    let is_needed =
        |subject: &[u8]| all.needs(sequence(1), subject) || a.needs(sequence(1), subject);
    assert_eq!(bench.stream.acknowledged(sequence(1), is_needed, START), Ok(false));
    let (all, a) = (view("foo.*", 2, &[]), view("foo.a", 1, &[]));
    for message in [1, 2] {
        let sequence = sequence(message);
        let is_needed = |subject: &[u8]| all.needs(sequence, subject) || a.needs(sequence, subject);
        assert_eq!(bench.stream.acknowledged(sequence, is_needed, START), Ok(true));
    }
    let gone = bench.stream.acknowledged(sequence(1), |_| unreachable!("it is gone"), START);
    assert_eq!(gone, Ok(false));
    assert_eq!(bench.held(), [] as [u64; 0]);
}

#[test]
fn limits_stream_keeps_acknowledged_messages() {
    let mut bench = Bench::new(config(&["foo"]));
    bench.put("foo");
    assert_eq!(bench.stream.acknowledged_by_all(sequence(1), START), Ok(false));
    assert_eq!(bench.held(), [1]);
}

#[test]
fn work_queue_removes_acknowledged_messages() {
    let work_queue = RetentionPolicy::WorkQueue;
    let mut bench = Bench::new(StreamConfig { retention: work_queue, ..config(&["foo"]) });
    bench.put("foo");
    bench.put("foo");
    assert_eq!(bench.stream.acknowledged_by_all(sequence(2), START), Ok(true));
    assert_eq!(bench.held(), [1]);
}

#[test]
fn interest_stream_is_emptied_with_its_last_consumer() {
    let mut bench = interest();
    bench.interested_in(&[""]);
    bench.put("foo.a");
    bench.interested_in(&[]);
    assert_eq!(bench.stream.purge_all(START), Ok(()));
    assert_eq!(bench.stream.state().messages, 0);
}
