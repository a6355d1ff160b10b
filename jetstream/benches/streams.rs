//! Measures the cost of a publish, from the subscription to the acknowledgement. The store is in
//! memory, so that its own cost is small.

use bytes::Bytes;
use criterion::{BatchSize, Criterion, Throughput, criterion_main};
use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_api::stream::config::{ConfigContext, validate};
use jetstream_store::memory::MemoryStore;
use jetstream_stream::{InboundMessage, Stream, StreamContext};
use jetstream_util::time::Now;
use std::hint::black_box;

const NOW: Now = Now::from_seconds(1_700_000_000);
const MESSAGES: usize = 100_000;
/// The number of messages between two syncs, as is typical for a worker under load.
const GROUP: usize = 256;

fn stream(config: StreamConfig) -> Stream {
    let requested = StreamConfig {
        name: "ORDERS".to_owned(),
        subjects: vec!["orders.>".to_owned()].into(),
        storage: StorageType::Memory,
        ..config
    };
    let config = validate(&requested, &ConfigContext::default()).expect("valid");
    let store = Box::new(MemoryStore::new(config.clone()).expect("memory storage"));
    Stream::new(config, NOW.wall, store, StreamContext::default())
}

fn publish_all(mut stream: Stream, messages: &[InboundMessage]) -> Stream {
    for group in messages.chunks(GROUP) {
        for message in group {
            black_box(stream.start_publish(message.clone(), NOW));
        }
        stream.sync().expect("in memory");
        while let Some(effect) = stream.poll_effect() {
            black_box(effect);
        }
    }
    stream
}

fn messages(header: impl Fn(usize) -> String) -> Vec<InboundMessage> {
    let payload = Bytes::from(vec![b'x'; 128]);
    (0..MESSAGES)
        .map(|number| InboundMessage {
            subject: Bytes::from(format!("orders.region.{}", number % 100)),
            reply: Bytes::from_static(b"_INBOX.abcdefghijklmnopqrstuv.12345678"),
            header: Bytes::from(header(number)),
            payload: payload.clone(),
            ..InboundMessage::default()
        })
        .collect()
}

fn publishing(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("publish");
    group.sample_size(10);
    group.throughput(Throughput::Elements(MESSAGES as u64));
    let plain = messages(|_| String::new());
    let with_id = messages(|number| format!("NATS/1.0\r\nNats-Msg-Id: order-{number}\r\n\r\n"));
    let expecting =
        messages(|number| format!("NATS/1.0\r\nNats-Expected-Last-Sequence: {number}\r\n\r\n"));
    for (name, messages) in
        [("plain", &plain), ("message_id", &with_id), ("expected_last_sequence", &expecting)]
    {
        group.bench_function(format!("{name}/size=128"), |bencher| {
            bencher.iter_batched(
                || stream(StreamConfig::default()),
                |stream| publish_all(stream, messages),
                BatchSize::PerIteration,
            );
        });
    }
    group.finish();
}

mod groups {
    // The macro makes a function that cannot carry a doc comment.
    #![allow(missing_docs)]
    use super::publishing;
    criterion::criterion_group!(benches, publishing);
}
criterion_main!(groups::benches);
