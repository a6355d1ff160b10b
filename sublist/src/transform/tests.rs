//! Behaviour of transforms and mappings.

use proptest::prelude::*;

use super::*;

fn make(source: &str, destination: &str) -> SubjectTransform {
    SubjectTransform::new(source.as_bytes(), destination.as_bytes())
        .unwrap_or_else(|error| panic!("{source} {destination}: {error}"))
        .unwrap_or_else(|| panic!("{source} {destination}: no transform"))
}

fn refusal(source: &str, destination: &str, strict: bool) -> String {
    let result = if strict {
        SubjectTransform::new_strict(source.as_bytes(), destination.as_bytes())
    } else {
        SubjectTransform::new(source.as_bytes(), destination.as_bytes())
    };
    match result {
        Ok(made) => panic!("{source} {destination} was accepted: {made:?}"),
        Err(error) => error.to_string(),
    }
}

fn apply(source: &str, destination: &str, subject: &str) -> Result<String, TransformError> {
    let out = make(source, destination).match_subject(subject.as_bytes(), || 0)?;
    Ok(String::from_utf8(out).unwrap())
}

#[test]
fn destination_tokens_are_read_with_their_arguments() {
    let wildcards = vec![4, 1];
    let cut = |wildcard, cut| Placeholder::Cut { wildcard, cut };
    for (token, expected) in [
        ("$1", Placeholder::Wildcard(1)),
        ("$12", Placeholder::Wildcard(12)),
        ("$foo", Placeholder::Literal),
        ("$", Placeholder::Literal),
        ("{{}}", Placeholder::Literal),
        ("bar", Placeholder::Literal),
        (
            "{{partition(64,4,1)}}",
            Placeholder::Partition { buckets: 64, wildcards: wildcards.clone() },
        ),
        (
            "{{ Partition (64,4,1) }}",
            Placeholder::Partition { buckets: 64, wildcards: wildcards.clone() },
        ),
        ("{{partition( 64 ,\t4, 1 )}}", Placeholder::Partition { buckets: 64, wildcards }),
        ("{{wildcard(2)}}", Placeholder::Wildcard(2)),
        ("{{Wildcard( 2 )}}", Placeholder::Wildcard(2)),
        ("{{SplitFromLeft(2,7)}}", cut(2, Cut::SplitFromLeft(7))),
        ("{{splitfromleft(2,7)}}", cut(2, Cut::SplitFromLeft(7))),
        ("{{SplitFromRight(3,5)}}", cut(3, Cut::SplitFromRight(5))),
        ("{{SliceFromLeft(2,5)}}", cut(2, Cut::SliceFromLeft(5))),
        ("{{sliceFromRight(2,5)}}", cut(2, Cut::SliceFromRight(5))),
        ("{{Left(3,5)}}", cut(3, Cut::Left(5))),
        ("{{Right(3,-2)}}", cut(3, Cut::Right(-2))),
        ("{{split(1, -)}}", cut(1, Cut::Split(b"-".to_vec()))),
        ("{{random(6)}}", Placeholder::Random { ceiling: 6 }),
        ("{{random(2147483647)}}", Placeholder::Random { ceiling: i32::MAX }),
    ] {
        assert_eq!(Placeholder::parse(token.as_bytes()), Ok(expected), "{token}");
    }
}

#[test]
fn invalid_destination_tokens_are_reported_with_the_reason() {
    const UNKNOWN: &str = "unknown function";
    const FEW: &str = "not enough arguments passed to the function";
    const MANY: &str = "too many arguments passed to the function";
    const WRONG: &str = "function argument is invalid or in the wrong format";
    for (token, what) in [
        ("{{upper(1)}}", UNKNOWN),
        ("{{WILDCARD(1)}}", UNKNOWN),
        ("{{random 4)}}", UNKNOWN),
        ("{{left(1,4}}", UNKNOWN),
        ("{{wildcard()}}", FEW),
        ("{{wildcard(1,2)}}", MANY),
        ("{{wildcard(one)}}", WRONG),
        ("{{wildcard( )}}", WRONG),
        ("{{partition()}}", WRONG),
        ("{{partition(10,x)}}", WRONG),
        ("{{partition(2147483648)}}", WRONG),
        ("{{random()}}", WRONG),
        ("{{random(1,2)}}", FEW),
        ("{{random(2147483648)}}", WRONG),
        ("{{left(1)}}", FEW),
        ("{{right(1,2,3)}}", MANY),
        ("{{SliceFromLeft(x,2)}}", WRONG),
        ("{{SliceFromRight(1,2147483648)}}", WRONG),
        ("{{split(1)}}", FEW),
        ("{{split(1,-,-)}}", MANY),
        ("{{split(x,-)}}", WRONG),
        ("{{split(1,- )}}", WRONG),
    ] {
        let expected = format!("invalid mapping destination: {what} in {token}");
        assert_eq!(refusal("foo.*", &format!("bar.{token}"), false), expected);
    }
}

#[test]
fn invalid_subjects_and_mismatched_wildcards_are_refused() {
    for (source, destination) in [
        ("log.>", "archive"),
        ("log", "archive.>"),
        ("log.*", "$1.>"),
        ("log.*", "*"),
        (">.log", "archive"),
        (".log", "archive"),
        ("log", "archive."),
    ] {
        assert_eq!(
            refusal(source, destination, false),
            "invalid subject",
            "{source} {destination}"
        );
    }
    let range = |token: &str| {
        format!("invalid mapping destination: wildcard index out of range in {token}")
    };
    assert_eq!(refusal("log.*", "archive.$2", false), range("$2: [2]"));
    assert_eq!(refusal("log.*", "log.{{wildcard(2)}}", false), range("{{wildcard(2)}}: [2]"));
    assert_eq!(
        refusal("log.*", "x.{{partition(9,1,3)}}", false),
        range("{{partition(9,1,3)}}: [3]")
    );
    assert_eq!(refusal("log.>", "archive.$1.>", false), range("$1: [1]"));
    assert_eq!(refusal("log", "to.{{wildcard(1)}}", false), range("{{wildcard(1)}}"));
    assert_eq!(refusal("log", "to.{{left(1,4)}}", false), range("{{left(1,4)}}"));
}

#[test]
fn strict_transforms_use_all_wildcards_and_no_other_function() {
    let fail = "invalid mapping destination:";
    let unused = format!("{fail} not using all of the token wildcard(s)");
    assert_eq!(refusal("log.*.*", "archive.$2", true), format!("{unused} in archive.$2"));
    assert_eq!(refusal("log.*", "log.$log", true), format!("{unused} in log.$log"));
    assert_eq!(
        refusal("log.*", "archive.{{Partition(8,1)}}", true),
        format!(
            "{fail} the only mapping function allowed for import transforms is {{{{Wildcard()}}}} \
             in {{{{Partition(8,1)}}}}"
        )
    );
    assert!(SubjectTransform::new_strict(b"log.*", b"archive.{{Wildcard(1)}}").unwrap().is_some());
}

#[test]
fn a_destination_may_omit_or_repeat_wildcards_of_the_source() {
    // `partition` and `random` need no wildcard in the source, and a destination may leave the
    // source's wildcards unused.
    for source in ["log", "log.*", "*.log.*"] {
        make(source, "archive");
        for function in ["partition", "random"] {
            for count in [1, 64, i32::MAX] {
                make(source, &format!("{{{{{function}({count})}}}}.archive"));
            }
        }
    }
    for destination in ["$3", "$3.$1.$3", "{{partition(8,3,1)}}.{{wildcard(2)}}", "{{left(2,9)}}"] {
        make("*.*.log.*", destination);
        make("*.*.*.>", &format!("{destination}.>"));
    }
    make("", "archive.>");
    assert!(SubjectTransform::new(b"log", b"").unwrap().is_none());
}

#[test]
fn matching_subjects_are_transformed_to_the_expected_destination() {
    for (source, destination, subject, expected) in [
        ("log", "archive", "log", "archive"),
        ("", "old.>", "log.eu", "old.log.eu"),
        (">", ">", "any.thing", "any.thing"),
        ("log.eu.>", "eu.>", "log.eu.db.warn", "eu.db.warn"),
        ("a.*.>", "b.$1.x.>", "a.1.2.3", "b.1.x.2.3"),
        ("*.to.*", "$2.from.$1", "oslo.to.rome", "rome.from.oslo"),
        ("*.to.*", "{{wildcard(2)}}.$1", "oslo.to.rome", "rome.oslo"),
        ("*", "at.$0.$-1", "oslo", "at.oslo.oslo"),
        // Splits by position. A position outside the token leaves the token whole.
        ("*", "{{left(1,4)}}", "20311027", "2031"),
        ("*", "{{left(1,1)}}", "20311027", "2"),
        ("*", "{{left(1,9)}}", "20311027", "20311027"),
        ("*", "{{right(1,2)}}", "20311027", "27"),
        ("*", "{{right(1,7)}}", "20311027", "0311027"),
        ("*", "{{right(1,9)}}", "20311027", "20311027"),
        ("*", "{{splitfromleft(1,6)}}", "20311027", "203110.27"),
        ("*", "{{splitfromleft(1,8)}}", "20311027", "20311027"),
        ("*", "{{SplitFromRight(1,6)}}", "20311027", "20.311027"),
        ("*", "{{SplitFromRight(1,0)}}", "20311027", "20311027"),
        ("*", "{{SliceFromLeft(1,2)}}", "c0ffee", "c0.ff.ee"),
        ("*", "{{SliceFromLeft(1,2)}}", "decaf", "de.ca.f"),
        ("*", "{{SliceFromRight(1,2)}}", "c0ffee", "c0.ff.ee"),
        ("*", "{{SliceFromRight(1,2)}}", "decaf", "d.ec.af"),
        ("*", "{{SliceFromRight(1,-1)}}", "decaf", "decaf"),
        // Splits at a delimiter.
        ("*", "{{split(1,/)}}", "/var/log/", "var.log"),
        ("*", "{{split(1,:)}}", "fe80::1:2", "fe80.1.2"),
        ("*", "{{split(1,)}}", "abé", "a.b.é"),
        ("*", "{{split(1,ab)}}", "1ab2aab3", "1.2a.3"),
        ("*.*", "{{left(2,4)}}.{{split(1,/)}}", "var/log.203110", "2031.var.log"),
        // The 32-bit FNV-1a hash of the subject, modulo the count.
        ("*", "p.{{partition(0)}}", "oslo", "p.0"),
        ("*", "p.{{partition(64)}}", "oslo", "p.10"),
        ("*", "p.{{partition(64, 0)}}", "oslo", "p.10"),
        ("*", "p.{{partition(64)}}", "rome", "p.52"),
        ("*", "p.{{partition(997)}}", "rome", "p.398"),
        ("*.*", "p.{{partition(997)}}", "log.eu", "p.599"),
        ("log.eu", "p.{{partition(997)}}", "log.eu", "p.599"),
    ] {
        let result = apply(source, destination, subject);
        assert_eq!(result.as_deref(), Ok(expected), "{source} {destination} {subject}");
    }
}

#[test]
fn subjects_that_do_not_match_are_refused() {
    let out_of_place = Err(TransformError::NoMatchingTransform);
    assert_eq!(apply("foo.*", "bar.$1", "foo"), out_of_place);
    assert_eq!(apply("foo.*", "bar.$1", "foo.a.b"), out_of_place);
    assert_eq!(apply("foo.*", "bar.$1", "foo.*"), Err(TransformError::InvalidSubject));
    assert_eq!(apply("foo.*", "bar.$1", "foo..a"), Err(TransformError::InvalidSubject));
    // The identity transform from `>` to `>` does not check the subject.
    assert_eq!(apply(">", ">", "foo..*").as_deref(), Ok("foo..*"));
    let text = TransformError::NoMatchingTransform.to_string();
    assert_eq!(text, "no matching transforms available");
}

#[test]
fn match_into_appends_on_a_match_and_otherwise_leaves_the_buffer_unchanged() {
    let transform = make("foo.*", "bar.$1");
    let mut out = b"keep:".to_vec();
    transform.match_into(b"foo.x", || 0, &mut out).unwrap();
    assert_eq!(out, b"keep:bar.x");
    transform.match_into(b"other", || 0, &mut out).unwrap_err();
    assert_eq!(out, b"keep:bar.x");
}

#[test]
fn the_random_function_returns_a_value_below_its_argument() {
    let transform = make("*", "lane.{{random(9)}}");
    let drawn = |bits: u32| transform.match_subject(b"car", || bits).unwrap();
    assert_eq!(drawn(0), b"lane.0");
    assert_eq!(drawn(17), b"lane.8");
    assert_eq!(drawn(18), b"lane.0");
    assert_eq!(drawn(u32::MAX), format!("lane.{}", (i32::MAX) % 9).into_bytes());
    assert_eq!(apply("*", "lane.{{random(0)}}", "car").as_deref(), Ok("lane.0"));
    assert_eq!(apply("*", "lane.{{random(-9)}}", "car").as_deref(), Ok("lane.0"));
}

#[test]
fn missing_subject_tokens_expand_to_empty_strings() {
    assert_eq!(make("foo.*", "id.{{wildcard(1)}}").transform(b"foo", || 0), b"id.");
    assert_eq!(make("foo.*", "a.{{left(1,2)}}.b").transform(b"foo", || 0), b"a..b");
    assert_eq!(make("foo.*.>", "a.$1.>").transform(b"foo", || 0), b"a..");
}

#[test]
fn placeholders_convert_to_wildcards_and_back() {
    let untokenized = |destination: &str| {
        let (filter, placeholders) = transform_untokenize(destination.as_bytes());
        let texts = placeholders.into_iter().map(|p| String::from_utf8(p).unwrap());
        (String::from_utf8(filter).unwrap(), texts.collect::<Vec<_>>())
    };

    assert_eq!(
        untokenized("$3.to.{{wildcard(1)}}.$2"),
        ("*.to.*.*".into(), vec!["$3".into(), "{{wildcard(1)}}".into(), "$2".into()])
    );
    for literal in ["log", "log.$0.{{wildcard()}}"] {
        assert_eq!(untokenized(literal), (literal.into(), vec![]));
    }
    assert_eq!(transform_tokenize(b"*.to.*.>"), b"$1.to.$2.>");
}

#[test]
fn the_reverse_transform_restores_the_original_subject() {
    for (source, destination, subject) in [
        ("*.to.*", "{{Wildcard(2)}}.from.$1", "oslo.to.rome"),
        ("foo.*.*.*", "bar.$2.$3.$1", "foo.a.b.c"),
        ("foo", "bar.baz", "foo"),
        ("foo.*.>", "bar.x.$1.>", "foo.a.b.c"),
    ] {
        let transform = make(source, destination);
        let there = transform.match_subject(subject.as_bytes(), || 0).unwrap();
        let back = transform.reverse().unwrap().match_subject(&there, || 0).unwrap();
        assert_eq!(back, subject.as_bytes(), "{source} {destination}");
    }
    for (source, destination) in
        [("*.*", "a.$1"), ("*", "a.$1.$1"), ("*", "{{left(1,2)}}"), ("*", "a.{{partition(2)}}")]
    {
        assert!(make(source, destination).reverse().is_none(), "{source} {destination}");
    }
}

#[test]
fn mapping_destinations_are_validated_more_strictly_than_transforms() {
    let check = |destination: &str| {
        validate_mapping(b"foo.*", destination.as_bytes()).map_err(|error| error.to_string())
    };
    let fail = |text: &str| Err(format!("invalid mapping destination: {text}"));
    assert_eq!(check(""), Ok(()));
    assert_eq!(check("bar.$1"), Ok(()));
    assert_eq!(check("bar.{{ SliceFromLeft (1, 2) }}"), Ok(()));
    assert_eq!(check("bar.{{left(1,2)}}"), Ok(()));
    assert_eq!(check("bar.{{right(1,2)}}"), Ok(()));
    assert_eq!(check("bar.{{mid(1,2)}}"), fail("unknown function in {{mid(1,2)}}"));
    assert_eq!(check("bar..x"), fail("invalid transform"));
    assert_eq!(check("bar.>.x"), fail("invalid transform in x"));
    assert_eq!(check("bar.x y"), fail("invalid transform"));
    assert_eq!(check("bar.$3"), fail("wildcard index out of range in $3: [3]"));
    assert_eq!(check("bar.*"), Err("invalid subject".into()));
    for (source, destination) in [
        ("log", "log.old"),
        ("log.>", ">"),
        ("*.log.>", "{{ wildcard( 1 ) }}.>"),
        ("log.*.*", "{{wildcard(2)}}.by.{{partition(8,1)}}"),
        ("*.*", "{{SplitFromRight(1,4)}}.{{SplitFromLeft(2,4)}}"),
    ] {
        let checked = validate_mapping(source.as_bytes(), destination.as_bytes());
        assert!(checked.is_ok(), "{source} {destination}: {checked:?}");
    }
}

fn mapping(source: &str, destinations: &[(&str, u8, &str)]) -> Result<SubjectMapping, String> {
    let destinations: Vec<MapDestination> = destinations
        .iter()
        .map(|&(subject, weight, cluster)| MapDestination {
            cluster: cluster.into(),
            ..MapDestination::new(subject, weight)
        })
        .collect();
    SubjectMapping::new(source.as_bytes(), &destinations).map_err(|error| error.to_string())
}

/// Returns the percentage of messages on `subject` for each destination. Dropped messages are
/// counted under `-`.
fn spread(
    mapping: SubjectMapping,
    cluster: &str,
    subject: &str,
) -> std::collections::BTreeMap<String, u32> {
    let mut mappings = SubjectMappings::default();
    mappings.insert(mapping);
    let mut counts = std::collections::BTreeMap::new();
    for percent in 0..100u64 {
        let bits = u32::try_from(((percent << 32) + (1 << 31)) / 100).unwrap();
        let mut out = Vec::new();
        let name = match mappings.map_into(subject.as_bytes(), cluster, || bits, &mut out) {
            Mapped::Changed => String::from_utf8(out).unwrap(),
            Mapped::Dropped => "-".into(),
            Mapped::Unchanged => panic!("{subject} is not mapped"),
        };
        *counts.entry(name).or_default() += 1;
    }
    counts
}

#[test]
fn messages_are_distributed_according_to_the_weights() {
    let counts = |mapping: Result<SubjectMapping, String>, cluster, subject| {
        spread(mapping.unwrap(), cluster, subject).into_iter().collect::<Vec<_>>()
    };
    let to = |name: &str, percent| (name.to_owned(), percent);
    let all = mapping("foo.*", &[("bar.$1", 100, "")]);
    assert_eq!(counts(all, "", "foo.x"), [to("bar.x", 100)]);
    let shared = mapping("foo.*", &[("a.$1", 60, ""), ("b.$1", 40, "")]);
    assert_eq!(counts(shared, "", "foo.x"), [to("a.x", 60), to("b.x", 40)]);
    let remainder_stays = mapping("foo.*", &[("a.$1", 30, ""), ("b", 20, "")]);
    let expected = [to("a.x", 30), to("b", 20), to("foo.x", 50)];
    assert_eq!(counts(remainder_stays, "", "foo.x"), expected);
    let remainder_is_lost = mapping("foo", &[("bar", 30, ""), ("foo", 20, "")]);
    let expected = [to("-", 50), to("bar", 30), to("foo", 20)];
    assert_eq!(counts(remainder_is_lost, "", "foo"), expected);
    assert_eq!(counts(mapping("foo", &[]), "", "foo"), [to("foo", 100)]);
    let scoped = mapping("foo", &[("east", 100, "E"), ("west", 10, "W"), ("any", 70, "")]);
    let scoped = scoped.unwrap();
    assert_eq!(counts(Ok(scoped.clone()), "E", "foo"), [to("east", 100)]);
    assert_eq!(counts(Ok(scoped.clone()), "W", "foo"), [to("foo", 90), to("west", 10)]);
    assert_eq!(counts(Ok(scoped), "X", "foo"), [to("any", 70), to("foo", 30)]);
    let only_scoped = mapping("foo", &[("east", 100, "E")]);
    assert_eq!(counts(only_scoped, "", "foo"), [to("foo", 100)]);
}

#[test]
fn wrong_mappings_are_refused() {
    let fails = |source: &str, destinations: &[(&str, u8, &str)], text: &str| {
        assert_eq!(mapping(source, destinations).unwrap_err(), text);
    };
    fails("foo..", &[("bar", 100, "")], "invalid subject");
    fails("foo", &[("", 100, "")], "invalid subject");
    fails("foo", &[("bar", 50, ""), ("bar", 50, "E")], "duplicate entry for \"bar\"");
    fails("foo", &[("bar", 101, "")], "individual weights need to be <= 100");
    fails("foo", &[("bar", 60, ""), ("baz", 41, "")], "total weight needs to be <= 100");
    fails(
        "foo",
        &[("{{mid(1,1)}}", 1, "")],
        "invalid mapping destination: unknown function in {{mid(1,1)}}",
    );
    assert!(mapping("foo", &[("bar", 60, "E"), ("baz", 41, "W"), ("x", 100, "")]).is_ok());
}

#[test]
fn first_matching_mapping_applies_and_can_be_replaced() {
    let mut mappings = SubjectMappings::default();
    let map = |mappings: &SubjectMappings, subject: &str| {
        let mut out = Vec::new();
        let mapped = mappings.map_into(subject.as_bytes(), "", || 0, &mut out);
        (mapped, String::from_utf8(out).unwrap())
    };
    assert!(mappings.is_empty());
    assert_eq!(map(&mappings, "foo.a"), (Mapped::Unchanged, String::new()));
    mappings.insert(mapping("foo.*", &[("wild.$1", 100, "")]).unwrap());
    mappings.insert(mapping("foo.a", &[("exact", 100, "")]).unwrap());
    assert_eq!(map(&mappings, "foo.a"), (Mapped::Changed, "wild.a".into()));
    mappings.insert(mapping("foo.*", &[("other.$1", 100, "")]).unwrap());
    assert_eq!(mappings.iter().count(), 2);
    assert_eq!(map(&mappings, "foo.a"), (Mapped::Changed, "other.a".into()));
    assert!(mappings.remove(b"foo.*"));
    assert!(!mappings.remove(b"foo.*"));
    assert_eq!(map(&mappings, "foo.a"), (Mapped::Changed, "exact".into()));
    assert_eq!(map(&mappings, "foo.b"), (Mapped::Unchanged, String::new()));
}

#[test]
fn partition_hashes_an_empty_key_only_for_the_first_literal_mapping() {
    let mut mappings = SubjectMappings::default();
    mappings.insert(mapping("foo.bar", &[("x.{{partition(10)}}", 100, "")]).unwrap());
    mappings.insert(mapping("foo.baz", &[("x.{{partition(10)}}", 100, "")]).unwrap());
    let map = |subject: &str| {
        let mut out = Vec::new();
        assert_eq!(mappings.map_into(subject.as_bytes(), "", || 0, &mut out), Mapped::Changed);
        String::from_utf8(out).unwrap()
    };
    // The hash of the empty key is 2166136261.
    assert_eq!(map("foo.bar"), "x.1");
    assert_eq!(map("foo.baz"), "x.4");
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 256,
        failure_persistence: None,
        rng_seed: proptest::test_runner::RngSeed::Fixed(14),
        ..ProptestConfig::default()
    })]

    #[test]
    fn arbitrary_transforms_and_subjects_cause_no_panic(
        source in "([a*]\\.){0,3}[a*>]?",
        function in "(wildcard|Partition|split|random|left|sliceFromRight|right|x)",
        arguments in "[-0-9, )(}\\{é]{0,8}",
        tail in "(\\.>)?",
        subject in prop::collection::vec(any::<u8>(), 0..20),
        bits: u32,
    ) {
        let destination = format!("b.{{{{{function}({arguments})}}}}{tail}");
        for strict in [false, true] {
            let made = SubjectTransform::build(source.as_bytes(), destination.as_bytes(), strict);
            if let Ok(Some(transform)) = made {
                transform.transform(&subject, || bits);
                let result = transform.match_subject(&subject, || bits);
                prop_assert_eq!(
                    result.is_ok(),
                    subject::is_valid_literal_subject(&subject)
                        && subject::is_subset_match(&subject, transform.source())
                );
                transform.reverse();
            }
        }
        let _ = validate_mapping(source.as_bytes(), destination.as_bytes());
    }

    #[test]
    fn the_reverse_transform_restores_the_subject_for_any_order_of_wildcards(
        order in Just((1..=5).collect::<Vec<_>>()).prop_shuffle(),
        tokens in prop::collection::vec("[a-z]{1,3}", 5),
    ) {
        let destination: Vec<String> = order.iter().map(|n| format!("${n}")).collect();
        let transform = make("in.*.*.*.*.*", &format!("out.{}", destination.join(".")));
        let subject = format!("in.{}", tokens.join("."));
        let there = transform.match_subject(subject.as_bytes(), || 0).unwrap();
        let back = transform.reverse().unwrap().match_subject(&there, || 0).unwrap();
        prop_assert_eq!(back, subject.into_bytes());
    }
}

/// Stored configurations have no length limit. This destination used to take minutes to parse.
#[test]
fn unclosed_functions_are_parsed_in_linear_time() {
    let destination = "{{split(".repeat(60_000) + &")".repeat(400_000) + "x}}";
    assert!(validate_mapping(b"*", destination.as_bytes()).is_err());
    assert_eq!(apply("*", "{{wildcard(\n{{wildcard(1)}}", "a"), Ok("a".to_owned()));
}

#[test]
fn a_transform_whose_result_is_too_long_fails_with_bounded_memory() {
    let subject = "a".repeat(30_000);
    let repeated = |token: &str| [token].repeat(1_000).join(".");
    let one_partition = format!("{{{{partition(2{})}}}}", ",1".repeat(1_000));
    for destination in
        [repeated("$1"), repeated("{{partition(2)}}"), repeated("{{split(1,a)}}"), one_partition]
    {
        assert!(apply("*", &destination, &subject) == Err(TransformError::ResultTooLong));
        let (mut mappings, mut out) = (SubjectMappings::default(), Vec::new());
        let mapping = SubjectMapping::new(b"*", &[MapDestination::new(destination, 100)]);
        mappings.insert(mapping.expect("a valid mapping"));
        assert_eq!(mappings.map_into(subject.as_bytes(), "", || 0, &mut out), Mapped::Dropped);
        assert!(out.is_empty() && out.capacity() < 8 * MAX_RESULT_BYTES);
    }
    assert!(apply("*", "$1", &"a".repeat(MAX_RESULT_BYTES)).is_ok());
    assert!(refusal("*", &repeated("$1"), true).ends_with("too many wildcards"));
}
