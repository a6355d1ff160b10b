//! Large requests against large states: their costs must add up, not multiply.

use super::*;
use serde_json::json;

/// The purge's long token was once scanned twice for each filter: billions of bytes here.
#[test]
fn a_purge_with_a_long_token_reaches_consumers_with_many_filters_in_turns() {
    let mut bench = Bench::new();
    turn_budget::sized(&mut bench, "s", "", 1, 1);
    let filters: Vec<String> = (0..10_000).map(|n| format!("*.{n}")).collect();
    let filters = format!(r#","filter_subjects":{}"#, json!(filters));
    for name in ["a", "b", "c"] {
        assert_eq!(code(&bench.consumer("s", name, &filters)), 0);
    }
    for filter in ["x".repeat(60_000) + ".0", "s.".to_owned() + &"x".repeat(60_000)] {
        let purged = bench.api("STREAM.PURGE.s", &json!({ "filter": filter }).to_string());
        assert_eq!(purged["purged"], 0);
        assert_eq!(bench.api("CONSUMER.INFO.s.a", "")["num_pending"], 1);
    }
}

/// The origin's subjects were once collected for each of its sources.
#[test]
fn an_origin_with_many_sources_is_compared_with_a_prefix_once() {
    let mut bench = Bench::new();
    let subjects: Vec<String> = (0..1_000).map(|n| format!("o.{n}.>")).collect();
    assert_eq!(code(&bench.create("O", &format!(r#","subjects":{}"#, json!(subjects)))), 0);
    let source = |n| json!({ "name": "O", "filter_subject": format!("o.{n}.a") });
    let mut sources: Vec<Value> = (0..101).map(source).collect();
    sources.push(json!({ "name": "X", "external": { "api": "api", "deliver": "to" } }));
    assert_eq!(code(&bench.create("S", &format!(r#","sources":{}"#, json!(sources)))), 0);
}
