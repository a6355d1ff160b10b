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

/// All mixes of `s` and `*` in so many tokens, each followed by `tail` and a token of its own.
fn mixes(tokens: usize, tail: &str) -> Vec<String> {
    let mix = |n: usize| -> String {
        (0..tokens).map(|bit| if (n >> bit) & 1 == 1 { "*." } else { "s." }).collect()
    };
    (0..1_usize << tokens).map(|n| format!("{}{tail}z{n}", mix(n))).collect()
}

/// The header of the last reply to a direct get.
fn direct_status(bench: &mut Bench, body: &Value) -> String {
    bench.longest_turn("$JS.API.DIRECT.GET.s", "", &body.to_string());
    String::from_utf8_lossy(&bench.world.sent.last().expect("a reply").2).into_owned()
}

#[test]
fn every_filter_of_a_request_has_the_same_limits() {
    let mut bench = Bench::new();
    turn_budget::sized(&mut bench, "s", "", 1, 1);
    let mut lists = vec![mixes(10, ""), (0..10_001).map(|n| format!("s.{n}")).collect()];
    let mut gets = vec![json!({ "seq": 1, "unknown": "x".repeat(600_000) })];
    for filter in ["x".repeat(70_000), "*.".repeat(1_024) + "z"] {
        for (call, field) in [
            ("STREAM.PURGE.s", "filter"),
            ("STREAM.INFO.s", "subjects_filter"),
            ("STREAM.MSG.GET.s", "last_by_subj"),
            ("STREAM.MSG.GET.s", "next_by_subj"),
        ] {
            let reply = bench.api(call, &json!({ field: filter }).to_string());
            assert_eq!(code(&reply), 10003, "{call} {field}");
        }
        gets.extend([json!({ "last_by_subj": filter }), json!({ "next_by_subj": filter })]);
        lists.push(vec![filter]);
    }
    for list in lists {
        let filters = format!(r#","filter_subjects":{}"#, json!(list));
        assert_eq!(code(&bench.consumer("s", "c", &filters)), 10052);
        gets.push(json!({ "multi_last": list }));
    }
    for get in gets {
        assert!(direct_status(&mut bench, &get).contains("408 Request Too Large"));
    }
}

/// Forty consumers with long filters once took 750 MB of an account that may store 64.
#[test]
fn the_consumers_of_a_limited_account_have_a_total_weight() {
    let limits = AccountLimits { max_consumers: 100, ..AccountLimits::UNLIMITED };
    let deep: Vec<String> = (0..9).map(|n| format!("s.{n}{}", ".a".repeat(30_000))).collect();
    for filters in [deep, mixes(4, &"*.".repeat(1_000))] {
        let mut bench =
            Bench::with(Arc::new(SimDisk::new(1)), settings(), &[("$G", tiers(limits))]);
        turn_budget::sized(&mut bench, "s", "", 0, 1);
        let mut create = |name: usize, filter: &str| {
            let filter = format!(r#","filter_subject":"{filter}""#);
            code(&bench.consumer("s", &format!("c{name}"), &filter))
        };
        for (name, filter) in filters.iter().enumerate().take(8) {
            assert_eq!(create(name, filter), 0);
        }
        assert_eq!(create(8, &filters[8]), 10012);
        assert_eq!(create(8, "s.*"), 0, "a light one");
        assert_eq!(create(8, &filters[8]), 10012, "its update");
        assert_eq!(create(0, &filters[8]), 0, "an update replaces its former weight");
    }
}
