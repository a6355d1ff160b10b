//! Checks that a request that passes the check of read permissions names only readable subjects
//! when JetStream decodes it. JetStream uses a different parser than the permission check.
#![no_main]

use jetstream_api::decode::decode;
use jetstream_api::requests::CreateConsumerRequest;
use jetstream_api::shapes;
use jetstream_api::stream::get_request::GetRequest;
use libfuzzer_sys::fuzz_target;
use nats_base::config::options::auth::{Permissions as Configured, SubjectPermission};
use nats_core::auth::permissions::Permissions;
use nats_core::auth::read_permissions::{PublishedMessage, check};
use std::sync::LazyLock;

static PERMISSIONS: LazyLock<Permissions> = LazyLock::new(|| {
    let subscribe = Some(SubjectPermission { allow: Some(vec!["ok.>".into()]), deny: Vec::new() });
    Permissions::compile(&Configured { subscribe, ..Configured::default() }).0
});

fn check_get(get: &GetRequest) {
    let named = [&get.last_for, &get.next_for].into_iter().filter(|subject| !subject.is_empty());
    let named: Vec<&String> = named.chain(&get.multi_last_for).collect();
    assert!(!named.is_empty() && named.iter().all(|subject| subject.starts_with("ok.")));
    assert!(get.last_for.is_empty() || (get.seq == 0 && get.start_time.is_none()));
}

fuzz_target!(|body: &[u8]| {
    let passes = |subject: &str| {
        let message =
            PublishedMessage { subject: subject.as_bytes(), body, ..PublishedMessage::default() };
        check(&PERMISSIONS, true, message).is_ok()
    };
    if passes("$JS.API.CONSUMER.CREATE.S")
        && let Ok(request) =
            decode::<CreateConsumerRequest>(body, &shapes::CREATE_CONSUMER_REQUEST, false)
    {
        let filters: Vec<&str> = request.config.filters().collect();
        assert!(!filters.is_empty() && filters.iter().all(|filter| filter.starts_with("ok.")));
    }
    if passes("$JS.API.STREAM.MSG.GET.S") {
        decode(body, &shapes::MSG_GET_REQUEST, false).iter().for_each(check_get);
    }
    if passes("$JS.API.DIRECT.GET.S") {
        serde_json::from_slice(body).iter().for_each(check_get);
        decode(body, &shapes::MSG_GET_REQUEST, false).iter().for_each(check_get);
    }
    passes("$JS.API.STREAM.CREATE.S");
});
