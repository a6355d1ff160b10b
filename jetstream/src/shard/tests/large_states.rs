//! Large requests against large states: their costs must add up, not multiply.

use super::*;
use serde_json::json;

/// Regression test: the purge's long token was scanned twice for each filter, which would be
/// billions of bytes in this test.
#[test]
#[ignore = "long"]
fn purge_with_a_very_long_filter_works_with_consumers_that_have_many_filters() {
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

/// Regression test: the origin's subjects were collected for each of its sources.
#[test]
fn many_sources_of_an_origin_with_many_subjects_pass_the_deliver_prefix_overlap_check() {
    let mut bench = Bench::new();
    let subjects: Vec<String> = (0..1_000).map(|n| format!("o.{n}.>")).collect();
    assert_eq!(code(&bench.create("O", &format!(r#","subjects":{}"#, json!(subjects)))), 0);
    let source = |n| json!({ "name": "O", "filter_subject": format!("o.{n}.a") });
    let mut sources: Vec<Value> = (0..101).map(source).collect();
    sources.push(json!({ "name": "X", "external": { "api": "api", "deliver": "to" } }));
    assert_eq!(code(&bench.create("S", &format!(r#","sources":{}"#, json!(sources)))), 0);
}

/// Returns all combinations of `s` and `*` in `tokens` tokens, each followed by `tail` and a unique
/// token.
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
fn filter_size_limits_apply_to_every_kind_of_request() {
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

/// Regression test: forty consumers with long filters used 750 MB in an account that may store 64
/// MB.
#[test]
#[ignore = "long"]
fn total_filter_complexity_of_consumers_is_bounded_in_a_limited_account() {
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

/// Regression test: the allowance of a turn counted only subjects, regardless of the cost of
/// matching them.
#[test]
#[ignore = "long"]
fn searches_with_costly_filters_or_long_subjects_run_in_background_jobs() {
    let long = "s.".repeat(1_000) + "z";
    let cases = [
        ("a".to_owned(), json!({ "multi_last": mixes(8, "") })),
        ("a".to_owned(), json!({ "next_by_subj": "*.".to_owned() + &"x".repeat(60_000) })),
        ("a".to_owned(), json!({ "last_by_subj": "*.".to_owned() + &"x".repeat(60_000) })),
        (long.repeat(2), json!({ "multi_last": ["*.*.x"] })),
    ];
    for storage in ["memory", "file"] {
        for (tail, get) in &cases {
            let mut bench = Bench::with(
                Arc::new(SimDisk::new(1)),
                Settings::new("/js", 1 << 30, 1 << 30),
                &[("$G", tiers(AccountLimits::UNLIMITED))],
            );
            turn_budget::sized(&mut bench, "s", &format!(r#","storage":"{storage}""#), 0, 1);
            for number in 0..900 {
                bench.publish_in("$G", &format!("s.{number}.{tail}"), "", "", "");
            }
            bench.settle();

            bench.publish_in("$G", "$JS.API.DIRECT.GET.s", "got", "", get.to_string());
            assert!(bench.engine.has_jobs(), "{storage}: {:.40}", get.to_string());
            bench.settle();
            assert!(direct_status(&mut bench, get).contains("404"));
        }
    }
}

#[test]
fn num_pending_of_many_consumers_is_correct_after_a_background_recount() {
    let mut bench = Bench::new();
    turn_budget::sized(&mut bench, "s", "", 2_000, 40);
    for n in 0..40 {
        bench.consumer("s", &format!("c{n}"), &format!(r#","filter_subject":"*.{n}""#));
    }
    assert_eq!(bench.api("STREAM.PURGE.s", r#"{"keep":1200}"#)["purged"], 800);
    for n in 0..40 {
        assert_eq!(bench.api(&format!("CONSUMER.INFO.s.c{n}"), "")["num_pending"], 30);
    }
}

/// Regression test: one page of 15,000 long subjects used a gigabyte.
#[test]
fn long_subjects_lower_the_subjects_page_limit_to_the_same_value_on_every_page() {
    let mut server = test_server::TestServer::new();
    server.restart_with(Settings::new("/js", 1 << 30, 1 << 30));
    server.stream(json!({"name": "S", "subjects": ["s.*"], "storage": "memory"}));
    server.store_directly("S", (0..100).map(|n| format!("s.a{n}")));
    server.store_directly("S", (0..100).map(|n| format!("s.b{n}{}", "<".repeat(30_000))));

    // 93 of the long subjects fit into a page.
    for (offset, count) in [(0, 48), (192, 8)] {
        let info = server.api("STREAM.INFO.S", json!({"subjects_filter": ">", "offset": offset}));
        assert_eq!((&info["total"], &info["limit"]), (&json!(200), &json!(48)));
        assert_eq!(info["state"]["subjects"].as_object().map(serde_json::Map::len), Some(count));
    }
}

/// Regression test: the subjects of one stream used 20 MB.
#[test]
fn a_stream_is_refused_if_its_subjects_have_too_many_tokens_outside_shared_prefixes() {
    let mut bench = Bench::new();
    let long = "a.".repeat(1_000) + "a";
    let apart: Vec<String> = (0..70).map(|n| format!("{n}.{long}")).collect();
    let shared: Vec<String> = (0..70).map(|n| format!("{long}.{n}")).collect();
    for (subjects, error) in [(apart, 10052), (shared, 0)] {
        assert_eq!(code(&bench.create("S", &format!(r#","subjects":{}"#, json!(subjects)))), error);
    }
}
