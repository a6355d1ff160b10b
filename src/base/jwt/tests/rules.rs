//! Templates and times in every form that the Go server knows.

use super::super::template::AccountSpec;
use super::super::user::{Permissions, SubjectLists, TimeRange};
use super::super::*;
use jiff::Timestamp;
use jiff::civil::Date;
use std::time::Duration;

fn texts(list: &[&str]) -> Option<Vec<String>> {
    (!list.is_empty()).then(|| list.iter().map(|&s| s.to_owned()).collect())
}

fn lists(allow: &[&str], deny: &[&str]) -> SubjectLists {
    SubjectLists { allow: texts(allow), deny: texts(deny) }
}

/// Fills a template for the user `ada` with tags, of the account `shop` with tags.
fn fill(
    publish: SubjectLists,
    subscribe: SubjectLists,
) -> Result<UserPermissions, template::TemplateError> {
    let mut user = UserClaims::new("UKEY");
    user.base.name = "ada".to_owned();
    user.issuer_account = "AKEY".to_owned();
    user.tags = ["site:oslo", "site:rome", "floor:1", "floor:2", "floor:3", "bucket:a"]
        .map(str::to_owned)
        .to_vec();
    let tags = ["plan:free", "plan:paid"].map(str::to_owned);
    let permissions = Permissions { publish, subscribe, ..Permissions::default() };
    let template = UserPermissions { permissions, ..UserPermissions::default() };
    template::expand(&template, &user, AccountSpec { name: "shop", tags: &tags })
}

#[test]
fn placeholders_are_expanded_in_every_permission_list_of_a_template() {
    let publish =
        lists(&["{{tag(site)}}.floor.{{tag(floor)}}"], &["{{tag(site)}}.{{account-tag(plan)}}"]);
    let who = "{{account-subject()}}.{{account-name()}}.user.{{subject()}}.{{name()}}";
    let subscribe = lists(&["{{tag(absent)}}"], &[who]);
    let filled = fill(publish.clone(), subscribe.clone()).unwrap().permissions;
    let sorted = |list: Option<Vec<String>>| {
        let mut list = list.unwrap_or_default();
        list.sort();
        list
    };
    let all = |first: [&str; 2], then: &[&str]| -> Vec<String> {
        first.iter().flat_map(|a| then.iter().map(move |b| format!("{a}.{b}"))).collect()
    };
    let both = ["oslo", "rome"];
    assert_eq!(sorted(filled.publish.allow), all(both, &["floor.1", "floor.2", "floor.3"]));
    assert_eq!(sorted(filled.publish.deny), all(both, &["free", "paid"]));
    assert_eq!(filled.subscribe.allow.unwrap_or_default(), Vec::<String>::new());
    // An allow list that has become empty must not allow everything.
    assert_eq!(filled.subscribe.deny, texts(&["AKEY.shop.user.UKEY.ada", ">"]));
    let mut publish = publish;
    publish.deny.get_or_insert_default().push("{{tag(absent)}}".to_owned());
    let error = fill(publish, subscribe).unwrap_err().to_string();
    assert!(error.contains("generated invalid subject"), "{error}");
    // A placeholder may be part of a token.
    let inline = lists(&["$JS.API.STREAM.INFO.KV_{{tag(bucket)}}"], &[]);
    let filled = fill(inline, SubjectLists::default()).unwrap();
    assert_eq!(filled.permissions.publish.allow, texts(&["$JS.API.STREAM.INFO.KV_a"]));
}

#[test]
fn a_template_subject_with_one_missing_tag_is_invalid_even_if_its_other_tag_exists() {
    for deny in ["{{tag(absent)}}.{{tag(site)}}", "{{tag(site)}}.{{tag(absent)}}"] {
        let error = fill(lists(&[], &[deny]), SubjectLists::default()).unwrap_err().to_string();
        assert!(error.contains("generated invalid subject"), "{error}");
        let filled = fill(lists(&[deny], &[]), SubjectLists::default()).unwrap();
        assert_eq!(filled.permissions.publish.deny, texts(&[">"]));
    }
}

#[test]
fn an_unknown_operation_anywhere_makes_the_template_invalid() {
    for subject in ["foo.{{x}}", "foo.{{unknown()}}", "{{tag(}}", "{{)}}", "{{ }}", "{{é()}}"] {
        for allowed in [false, true] {
            let list = if allowed { lists(&[subject], &[]) } else { lists(&[], &[subject]) };
            for error in [
                fill(list.clone(), SubjectLists::default()).unwrap_err().to_string(),
                fill(SubjectLists::default(), list.clone()).unwrap_err().to_string(),
            ] {
                assert!(error.ends_with(" is not defined"), "{subject}: {error}");
            }
        }
    }
}

/// Regression test: a user named `*` was allowed `d.*.>`, which covers the subjects of all other
/// users.
#[test]
fn a_wildcard_in_a_user_name_grants_no_access() {
    for name in ["*", ">", "a.*", "*.b", "a.>"] {
        let mut user = UserClaims::new("UKEY");
        user.base.name = name.to_owned();
        user.tags = vec![format!("t:{name}"), "t:x".to_owned()];
        let account = AccountSpec { name: "", tags: &[] };
        let expand = |publish: SubjectLists| {
            let permissions = Permissions { publish, ..Permissions::default() };
            let template = UserPermissions { permissions, ..UserPermissions::default() };
            template::expand(&template, &user, account).map(|filled| filled.permissions.publish)
        };
        let allowed = expand(lists(&["d.{{name()}}.>", "t.{{tag(t)}}"], &[])).unwrap();
        assert_eq!((allowed.allow, allowed.deny), (texts(&["t.x"]), None), "{name}");
        assert!(expand(lists(&[], &["d.{{name()}}"])).is_err());
    }
}

#[test]
fn a_template_whose_tags_expand_to_too_many_subjects_is_refused() {
    let mut user = UserClaims::new("UKEY");
    for n in 0..128 {
        user.tags.extend([format!("a:v{n}"), format!("b:v{n}")]);
    }
    let publish = lists(&["foo.{{tag(a)}}.{{tag(b)}}"], &[]);
    let template = UserPermissions {
        permissions: Permissions { publish, ..Permissions::default() },
        ..UserPermissions::default()
    };
    let account = AccountSpec { name: "", tags: &[] };
    let error = template::expand(&template, &user, account).unwrap_err().to_string();
    assert_eq!(error, "template expansion exceeds limit: 4096");
}

/// The subjects that one entry allows a user of that name, who has two values of the tag `t`.
fn allowed_for(name: &str, entry: &str) -> Result<Vec<String>, template::TemplateError> {
    let mut user = UserClaims::new("UKEY");
    user.base.name = name.to_owned();
    user.tags = vec!["t:a".to_owned(), "t:b".to_owned()];
    let permissions = Permissions { publish: lists(&[entry], &[]), ..Permissions::default() };
    let template = UserPermissions { permissions, ..UserPermissions::default() };
    let filled = template::expand(&template, &user, AccountSpec { name: "", tags: &[] })?;
    Ok(filled.permissions.publish.allow.unwrap_or_default())
}

/// Regression test: placeholders inside a user's name were expanded too, so the result grew with
/// each placeholder in the template.
#[test]
fn a_template_is_filled_in_one_pass() {
    for (name, entry, expected) in [
        ("x{{name()}}", "{{name()}}.{{name()}}", "x{{name()}}.x{{name()}}"),
        ("{{subject()}}", "{{name()}}.{{subject()}}", "{{subject()}}.UKEY"),
        ("n", "{{tag(t)}}.{{name()}}.{{tag(t)}}", "a.n.a b.n.b"),
        ("n", "{{tag(t)}}.{{ tag(t) }}.z", "a.a.z a.b.z b.a.z b.b.z"),
        ("n", "{{}}.{{x}.{{name()}}.{{", "{{}}.{{x}.n.{{"),
    ] {
        assert_eq!(allowed_for(name, entry).unwrap().join(" "), expected, "{entry}");
    }
}

#[test]
fn a_template_that_expands_to_too_many_bytes_is_refused() {
    let long = "x".repeat(4_000);
    let doublings: String =
        (0..12).map(|blanks| ["{{tag(t)", " ".repeat(blanks).as_str(), "}}"].concat()).collect();
    assert_eq!(allowed_for(&long, &doublings).unwrap().len(), 4_096);
    for entry in
        ["{{name()}}".repeat(2_000), doublings.clone() + "{{name()}}", doublings + long.as_str()]
    {
        let error = allowed_for(&long, &entry).unwrap_err().to_string();
        assert_eq!(error, "template expansion exceeds limit: 4194304 bytes");
    }
}

fn time_range((start, end): &(&str, &str)) -> TimeRange {
    TimeRange { start: (*start).to_owned(), end: (*end).to_owned() }
}

#[test]
fn a_user_may_stay_connected_until_the_last_active_time_range_ends() {
    let at = |hour: i8, minute: i8| -> Timestamp {
        let day: Date = "2026-03-04".parse().unwrap();
        day.at(hour, minute, 0, 0).in_tz("UTC").unwrap().timestamp()
    };
    let (day, night) = (("09:00:00", "17:00:00"), ("22:00:00", "06:00:00"));
    let early = ("00:00:00", "08:00:00");
    for (now, ranges, minutes) in [
        (at(14, 30), &[day][..], Some(150)),
        (at(8, 0), &[day], None),
        (at(18, 0), &[day], None),
        (at(23, 30), &[night], Some(390)),
        (at(5, 0), &[night], Some(60)),
        (at(21, 0), &[night], None),
        (at(7, 0), &[night], None),
        (at(1, 0), &[night, early], Some(420)),
        (at(1, 0), &[early, night], Some(420)),
        (at(12, 0), &[early, night], None),
        (at(12, 0), &[("15:00:00", "16:00:00"), day], Some(300)),
    ] {
        let user = UserPermissions {
            times: Some(ranges.iter().map(time_range).collect()),
            times_location: "UTC".to_owned(),
            ..UserPermissions::default()
        };
        let left = times::allows_time(&user, now).ok();
        assert_eq!(left, minutes.map(|m| Some(Duration::from_secs(m * 60))), "{now} {ranges:?}");
    }
}
