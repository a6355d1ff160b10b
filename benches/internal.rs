//! The cost of delivering a message to an internal client: matching, staging, handing over in
//! batches, receiving and inspecting it, on one thread.

#![allow(missing_docs)] // The functions that criterion's macros generate have no docs.

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use eventloop::Stager;
use jetstream_util::base62::short_hash;
use nats_base::config::options::Options;
use nats_base::logging::Logger;
use nats_base::process::allocator::Allocator;
use nats_core::delivery::{Fanout, Kind, Message, Origin, RoutedSubject};
use nats_core::internal::{Client, Inbox};
use nats_server::server::Server;
use std::collections::VecDeque;
use std::hint::black_box;
use std::sync::Arc;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

const MESSAGES: usize = 1_000;

fn hand_over(c: &mut Criterion) {
    let options = Arc::new(Options::with_defaults());
    let server = Server::new(options, Arc::new(Logger::new())).expect("a server");
    let inbox = Inbox::new();
    let account = server.core().global_account();
    let client = Client::new(server.core(), Kind::JetStream, account, &inbox);
    client.subscribe(b"bench.>", None, 1).expect("a valid subject");
    let origin = Origin::client(u64::MAX, true);
    let mut group = c.benchmark_group("hand_over");
    group.throughput(Throughput::Elements(MESSAGES as u64));
    for (batch, size) in [(500, 128), (50, 128), (1, 128), (50, 1024)] {
        let mut payload = vec![b'x'; size];
        payload.extend_from_slice(b"\r\n");
        let (mut fanout, mut stager) = (Fanout::new(7, false), Stager::new(None));
        let mut batches = VecDeque::new();
        let mut round = || {
            for n in 0..MESSAGES {
                let message = Message {
                    routed: RoutedSubject(b"bench.subject"),
                    shown: None,
                    reply: b"_INBOX.abcdefghijklm.1",
                    header_len: 0,
                    digits: None,
                    payload_crlf: &payload,
                    tail: None,
                    far_reply: None,
                };
                let mut share = || bytes::Bytes::copy_from_slice(&payload);
                fanout.deliver(&mut stager, account, &origin, &message, &mut share);
                if n % batch == batch - 1 {
                    stager.hand_over(0, None, |_, _| {});
                }
            }
            inbox.receive(&mut batches, None);
            for batch in batches.drain(..) {
                batch.iter().for_each(|message| {
                    black_box((message.body, message.reply));
                });
                inbox.settle(batch);
            }
        };
        let name = format!("batch={batch}/size={size}");
        group.bench_function(BenchmarkId::from_parameter(name), |b| b.iter(&mut round));
    }
    group.finish();
}

/// The hash that stands for a server's name in subjects.
fn node_hashes(c: &mut Criterion) {
    let names: Vec<String> = (0..100).map(|n| format!("NDPFEVTEK2DHBTM6G7NHR{n}")).collect();
    let mut at = 0;
    c.bench_function("node_hash", |b| {
        b.iter(|| {
            at = (at + 1) % names.len();
            black_box(short_hash(&names[at]))
        });
    });
}

criterion_group!(benches, hand_over, node_hashes);
criterion_main!(benches);
