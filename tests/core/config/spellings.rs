//! Files, sizes and durations mean the same however people save and spell them, and `--migrate`
//! knows the forms that a Go server does not share.

use crate::config::helpers::{Machine, load, problems};
use jetstream_api::rate_limit::{BYTES_KEY, RateLimit};
use jetstream_util::random::Random;
use jetstream_util::seeds;
use nats_base::config::Options;
use nats_base::config::claims::UnverifiedClaims;
use nats_base::config::cli::{Action, evaluate};
use std::time::Duration;
use support::certificates::Authority;
use support::realm::Realm;

fn pick<'a, T>(random: &mut Random, choices: &'a [T]) -> &'a T {
    &choices[random.below(choices.len() as u64) as usize]
}

/// Saves a text as some editor might. `comment` is the start of a line that is ignored.
fn saved(random: &mut Random, text: &str, comment: Option<&str>) -> Vec<u8> {
    let indent = pick(random, &["", "  ", "\t"]);
    let end = pick(random, &["\n", "\r\n", "\r", " \n", "\n\n"]);
    let lines: String = text.lines().map(|line| format!("{indent}{line}{end}")).collect();
    let marked = format!("\u{feff}{lines}");
    match (random.below(5), comment) {
        (0, _) => marked.into_bytes(),
        (1, _) => marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        (2, _) => marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        (3, Some(comment)) => {
            [comment.as_bytes(), b"f\xfcr M\xfcller\n", lines.as_bytes()].concat()
        }
        _ => lines.trim_end().into(),
    }
}

#[test]
fn files_mean_the_same_however_they_are_saved() {
    let authority = Authority::new();
    let (cert, key) = authority.write("server", &authority.server("localhost"));
    let [cert, key] = [cert, key].map(|path| std::fs::read_to_string(path).unwrap());
    let realm = Realm::new();
    let files = [
        ("a.conf", "server_name: café\naccounts {\ninclude b.conf\n}\ntls {\ncert_file: c\nkey_file: k\nca_file: ca\n}".into(), Some("# ")),
        ("b.conf", "SHOP {\nusers: [{ user: a, password: \"grün\" }]\n}".into(), Some("// ")),
        ("c", cert + &authority.pem(), Some("")),
        ("k", key, Some("")),
        ("ca", authority.pem(), Some("")),
        ("operator.conf", "operator: operator.jwt".into(), Some("# ")),
        ("operator.jwt", realm.claims.encode(&realm.operator, realm.born).unwrap(), None),
    ];
    let loaded = |save: &mut dyn FnMut(&str, Option<&str>) -> Vec<u8>| {
        let add = |machine: Machine, (name, text, comment): &(&str, String, _)| {
            machine.file(name, save(text, *comment))
        };
        let machine = files.iter().fold(Machine::new(), add);
        ["a.conf", "operator.conf"].map(|name| machine.load(name))
    };

    let clean = loaded(&mut |text, _| text.into());
    assert_eq!(clean[0].as_ref().unwrap().accounts[0].name, "SHOP");
    assert_eq!(clean[1].as_ref().unwrap().operators.len(), 1);
    for seed in seeds::chosen(0..20_u64) {
        let mut random = Random::new(seed);
        assert_eq!(loaded(&mut |text, comment| saved(&mut random, text, comment)), clean, "{seed}");
    }
}

#[test]
fn a_size_has_one_value_in_every_key_flag_and_metadata() {
    for seed in seeds::chosen(0..100_u64) {
        let mut random = Random::new(seed);
        let quarters = 1 + random.below(4_000);
        let (letter, shift) = *pick(&mut random, &[("k", 10), ("K", 10), ("m", 20), ("M", 20)]);
        let suffix = pick(&mut random, &["B", "b", "i", "iB"]);
        let blank = pick(&mut random, &["", " "]);
        let quote = pick(&mut random, &["", "\"", "'"]);
        let size = format!("{}{blank}{letter}{suffix}", quarters as f64 / 4.0);
        let bytes = (quarters << shift) / 4;

        let config = |it: &str| {
            let mut options = load(&format!(
                "max_payload: {it}\nmax_pending: {it}\nmax_control_line: {it}\nlog_size_limit: {it}\n\
                 rate_limit {{ bytes: {it} }}\njetstream {{ max_file: {it}, max_buffered_size: {it} }}\n\
                 accounts {{ A {{ jetstream {{ max_mem: {it} }}, limits {{ max_payload: {it} }} }} }}"
            ));
            options.without_effect.clear();
            options
        };
        assert_eq!(config(&format!("{quote}{size}{quote}")), config(&bytes.to_string()), "{size}");

        let flag = [format!("--log_size_limit={size}")];
        let Action::Run(startup) = evaluate(&flag, &Machine::new(), &UnverifiedClaims) else {
            panic!("{size}")
        };
        assert_eq!(startup.options.log_size_limit, bytes.cast_signed(), "{size}");
        let way_back: Vec<_> = startup.report.extensions.iter().map(|it| it.text()).collect();
        assert_eq!(way_back, [format!("the size {size:?} of --log_size_limit; write {bytes}")]);
        let (limit, _) = RateLimit::parse([(BYTES_KEY, size.as_str())].into_iter());
        assert_eq!(limit.bytes.map(u64::from), Some(bytes), "{size}");
    }
}

#[test]
fn a_single_letter_is_binary_only_in_quotes() {
    for (written, bytes) in
        [("1G", 1_000_000_000), ("\"1G\"", 1 << 30), ("1.5G", 1_500_000_000), ("'1.5G'", 3 << 29)]
    {
        let options = load(&format!("max_pending: {written}, jetstream {{ max_file: {written} }}"));
        assert_eq!((options.max_pending, options.jetstream.store_limit()), (bytes, Some(bytes)));
    }
}

#[test]
fn a_duration_has_one_value_in_every_key() {
    let config = |it: &str| {
        load(&format!(
            "ping_interval: {it}\nlame_duck_duration: {it}\nwrite_deadline: {it}\n\
             jetstream {{ sync_interval: {it}, limits {{ duplicate_window: {it} }} }}\n\
             tls {{ timeout: {it}, handshake_first: {it}, ocsp_peer {{ ca_timeout: {it} }} }}\n\
             websocket {{ handshake_timeout: {it}, authorization {{ timeout: {it} }} }}\n\
             mqtt {{ ack_wait: {it} }}\nocsp_cache {{ save_interval: {it} }}\n\
             resolver {{ type: cache, dir: jwt, ttl: {it} }}\n\
             accounts {{ A {{ exports: [{{ service: a, response_threshold: {it} }}]\n\
             default_permissions {{ allow_responses {{ expires: {it} }} }} }} }}"
        ))
    };
    let units = [("m", 60), ("min", 60), ("h", 3_600), ("d", 86_400), ("w", 604_800)];
    for seed in seeds::chosen(0..60_u64) {
        let mut random = Random::new(seed);
        let halves = 1 + random.below(20);
        let (unit, scale) = pick(&mut random, &units);
        let blank = pick(&mut random, &["", " "]);
        let quote = pick(&mut random, &["", "\"", "'"]);
        let written = format!("{quote}{}{blank}{unit}{quote}", halves as f64 / 2.0);
        assert_eq!(config(&written), config(&format!("\"{}s\"", halves * scale / 2)), "{written}");
    }

    let options = config("2m");
    assert_eq!(options, config("\"120s\""));
    assert_eq!(options.ping_interval, Duration::from_secs(120));
    assert_eq!(options.websocket.auth_timeout, Duration::from_secs(120));
    assert!(problems("ping_interval: 2M")[0].ends_with("write \"m\" for minutes"));
}

#[test]
fn json_escapes_and_brackets_without_a_blank_are_read() {
    let plain = load(r#"mappings { "a/b.>": "c/😀.>" }"#);
    assert_eq!(load(r#"{"mappings":{"a\/b.\u003e":"c\/\ud83d\ude00.\u003E"}}"#), plain);
    assert!(problems(r#"server_name: "\ud83d""#)[0].contains(r"after '\u'"));

    let plain = load("accounts { A { users [ {user: a} ] }, B {} }");
    assert_eq!(load("accounts{A{users[{user:a}]},B{}}"), plain);
    let options = load("server_metadata { a{1}: x, b[2]: y, \"c\\d\": z }");
    assert_eq!(Vec::from_iter(options.server_metadata.keys()), ["a{1}", "b[2]", "c\\d"]);
}

#[test]
fn an_absolute_include_is_read_unless_the_go_server_finds_another_file() {
    let machine = Machine::new()
        .file("/etc/a.conf", "include /srv/b.conf")
        .file("/srv/b.conf", "ping_max: 1");
    assert_eq!(machine.load("/etc/a.conf").unwrap().ping_max, 1);
    let machine = machine.file("/etc/srv/b.conf", "ping_max: 2");
    assert_eq!(machine.load("/etc/a.conf").unwrap().ping_max, 2);
}

#[test]
fn each_form_that_the_go_server_does_not_share_is_declared() {
    let declared = |text: &str| {
        let machine = Machine::new().file("x/a.conf", text).file("/b.conf", "ping_max: 1");
        let report = Options::default().load_file(&machine, &UnverifiedClaims, "x/a.conf").unwrap();
        (report.extensions.len(), report.reinterpreted.len())
    };
    for text in [
        "max_payload: \"1M\"",
        "jetstream { max_file: 1.5Gi }",
        "jetstream { max_file: \"1GB\" }",
        "ping_interval: \"1d\"",
        "write_deadline: 2.5s",
        "server_name: \"\\u0061\"",
        "jetstream{ }",
        "include /b.conf",
    ] {
        assert_eq!(declared(text), (1, 0), "{text}");
    }
    for text in [
        "ping_interval: 2m",
        "\u{feff}port: 1",
        "server_metadata { \"\\u0061\": b }",
        "mqtt { authorization { timeout: \"5s\" } }",
    ] {
        assert_eq!(declared(text), (0, 1), "{text}");
    }
    let shared = "max_payload: 1MB, ping_interval: 90s, write_deadline: \"2.5s\", jetstream { max_file: \"1G\" }";
    assert_eq!(declared(shared), (0, 0));
}
