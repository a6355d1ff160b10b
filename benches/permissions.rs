//! The cost of a permission check for a previously checked subject and for a new one, and the cost
//! of delivering to a subscription that overlaps denied subjects.

#![allow(missing_docs)] // The functions that criterion's macros generate have no docs.

use criterion::{BenchmarkId, Criterion, criterion_group, criterion_main};
use nats_base::config::options::auth::{Permissions as Configured, SubjectPermission};
use nats_base::process::allocator::Allocator;
use nats_core::auth::delivery_filter::DeliveryFilter;
use nats_core::auth::permission_cache::PermissionCache;
use nats_core::auth::permissions::Permissions;
use std::hint::black_box;
use std::sync::Arc;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn permissions(entries: usize) -> Permissions {
    let allow = (0..entries).map(|n| format!("orders.{n}.>")).collect();
    let deny = vec!["orders.*.secret".to_owned()];
    let publish = Some(SubjectPermission { allow: Some(allow), deny });
    Permissions::compile(&Configured { publish, ..Configured::default() }).0
}

fn publish(c: &mut Criterion) {
    let mut group = c.benchmark_group("publish_check");
    for entries in [1, 10, 1000] {
        let permissions = permissions(entries);
        let subject = b"orders.0.created.eu".as_slice();
        let mut verdicts = PermissionCache::new(128);
        group.bench_function(BenchmarkId::new("cached/entries", entries), |b| {
            b.iter(|| verdicts.get(black_box(subject), b"", || permissions.may_publish(subject)));
        });
        group.bench_function(BenchmarkId::new("new/entries", entries), |b| {
            b.iter(|| permissions.may_publish(black_box(subject)));
        });
    }
    group.finish();
}

fn deliver(c: &mut Criterion) {
    let deny = vec!["orders.*.secret".to_owned()];
    let subscribe = Some(SubjectPermission { allow: None, deny });
    let permissions = Permissions::compile(&Configured { subscribe, ..Configured::default() }).0;
    let mut delivery_filter = DeliveryFilter::new(Arc::new(permissions));
    delivery_filter.hold_denied();
    let subject = b"orders.0.created".as_slice();
    c.bench_function("delivery_check", |b| {
        b.iter(|| delivery_filter.passes(black_box(subject), b""))
    });
}

criterion_group!(benches, publish, deliver);
criterion_main!(benches);
