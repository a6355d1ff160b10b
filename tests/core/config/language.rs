//! The configuration language beyond single items: variables, includes, digests, limits.

use crate::config::helpers::Machine;
use nats_base::config::lang::{Kind, Table, Value, digest, parse_file, parse_text};

/// A table as text, keys in the order of the file.
fn shown(table: &Table) -> String {
    let parts: Vec<String> =
        table.iter().map(|(key, value)| format!("{key}={}", shown_value(value))).collect();
    format!("{{{}}}", parts.join(" "))
}

fn shown_value(value: &Value) -> String {
    match &value.kind {
        Kind::String(_) => format!("{:?}", value.as_text().unwrap()),
        Kind::Array(array) => {
            let items: Vec<String> = array.items().iter().map(shown_value).collect();
            format!("[{}]", items.join(" "))
        }
        Kind::Table(table) => shown(table),
        _ => value.to_string(),
    }
}

fn parse_on(machine: &Machine, text: &str) -> Result<String, String> {
    parse_text(machine, text.as_bytes()).map(|t| shown(&t.table)).map_err(|e| e.to_string())
}

fn parse(text: &str) -> String {
    parse_on(&Machine::new(), text).unwrap_or_else(|error| panic!("{error} in {text}"))
}

fn error(text: &str) -> String {
    parse_on(&Machine::new(), text).expect_err(text)
}

#[test]
fn top_level_values_have_their_types() {
    let text = r#"
        rack '12', weight 0.75; slots 48
        since: 2031-10-27T06:15:09Z
        switches [On, OFF, yes, No, TRUE, false]
        leafnodes {
            # Dialed in turn.
            remotes = [
                { urls: [tls://edge:pw@hub-1:7422, "tls://hub-2"] }  // preferred
                { via { address: 10.4.0.9:3128 } }
            ]
        }
    "#;
    let expected = [
        r#"{rack="12" weight=0.75 slots=48 since=2031-10-27 06:15:09 +0000 UTC"#,
        "switches=[true false true false true false]",
        r#"leafnodes={remotes=[{urls=["tls://edge:pw@hub-1:7422" "tls://hub-2"]}"#,
        r#"{via={address="10.4.0.9:3128"}}]}}"#,
    ];
    assert_eq!(parse(text), expected.join(" "));

    for (text, table) in [
        ("motd 'Say \"hi\"\n(twice)'", r#"{motd="Say \"hi\"\n(twice)"}"#),
        ("a = 1\na = 2", "{a=2}"),
        ("a = ''", r#"{a=""}"#),
        ("a = ", r#"{a=""}"#),
    ] {
        assert_eq!(parse(text), table, "{text}");
    }
}

#[test]
fn size_suffixes_multiply() {
    for (power, unit) in (1..).zip("kmgtpe".chars()) {
        for (suffix, base) in [("", 1000_i64), ("b", 1024), ("i", 1024), ("iB", 1024)] {
            for count in [7, -3] {
                let size = format!("{count}{unit}{suffix}");
                let bytes = count * base.pow(power);
                let text = format!("a {size}, b {}", size.to_uppercase());
                assert_eq!(parse(&text), format!("{{a={bytes} b={bytes}}}"), "{size}");
            }
        }
    }
    assert_eq!(parse("a = 8eb"), format!("{{a={}}}", i64::MIN));
}

/// Generated passwords and tokens can have any form. Regression test: those that begin like a
/// number failed startup with `Expected a top-level value to end with a new line`, and `1kbb` was
/// not a value at all.
#[test]
fn text_that_only_begins_like_a_number_is_a_string() {
    for word in [
        "4e2secret",
        "0K1abc",
        "1kbb",
        "1m30s",
        "-5k3x",
        "-secret",
        "--x",
        "1.5s",
        "3.14.x",
        "3.x",
        ".secret",
        "555-1234",
        "2031-05",
        "2031-13-27T06:15:09Z",
        "2031-05-27T06:15:09Zx",
        "9223372036854775808",
        "٣",
    ] {
        assert_eq!(parse(&format!("a = {word}\nb = 2")), format!("{{a={word:?} b=2}}"));
        assert_eq!(parse(&format!("m {{ a: {word}, b: 2 }}")), format!("{{m={{a={word:?} b=2}}}}"));
        let machine = Machine::new().variable("A", word);
        assert_eq!(parse_on(&machine, "a = $A"), Ok(format!("{{a={word:?}}}")));
    }
    // A YAML-style list is an error, and so is an incomplete number.
    assert!(error("a:\n - b").contains("Expected value but found new line"));
    assert!(error("a = - b").contains("Expected a digit but got ' '."));
    assert!(error("a = 1.").contains("Floats must have a digit"));
}

/// Regression test: a variable's text was parsed as if it were in the file, so `a,b` gave `a`, and
/// `a b` gave an error.
#[test]
fn environment_variables_that_do_not_parse_as_a_value_are_strings() {
    for text in
        ["a,b", "a;b=c", "a b", "a}", "a]", "don't", "[a", "(a", "\"a", "{a", "a\\d", "1 2", "a ,"]
    {
        let machine = Machine::new().variable("A", text);
        assert_eq!(parse_on(&machine, "a = $A"), Ok(format!("{{a={text:?}}}")));
    }
    for (text, value) in [(" 7 # seven\n", "7"), ("'a,b'", "\"a,b\""), ("a\\\\b", "\"a\\\\b\"")] {
        let machine = Machine::new().variable("A", text);
        assert_eq!(parse_on(&machine, "a = $A"), Ok(format!("{{a={value}}}")));
    }
}

#[test]
fn a_map_whose_last_key_lacks_a_value_becomes_an_empty_map_named_after_that_key() {
    assert_eq!(parse("m { a = }"), "{a={}}");
}

#[test]
fn a_closing_bracket_ends_a_number() {
    assert_eq!(parse("a = [1, 2 ]"), "{a=[1 2]}");
    // The Go server treats the bracket as a part of the number, and then reports that the closing
    // bracket is missing.
    assert_eq!(parse("a = [1, 2]"), "{a=[1 2]}");
    assert_eq!(parse("a = [-1]"), "{a=[-1]}");
    assert_eq!(parse("a = [1.5]"), "{a=[1.5]}");
    assert_eq!(parse("a = [8k]"), "{a=[\"8k\"]}");
}

#[test]
fn variables_come_from_enclosing_maps_and_keep_their_type() {
    for (text, table) in [
        ("T 5; a { b $T, T 0.5, c { d $T } }; e $T", "{T=5 a={b=5 T=0.5 c={d=0.5}} e=5}"),
        ("a = [x, y]\nb = $a", r#"{a=["x" "y"] b=["x" "y"]}"#),
        ("m = {k: 1}\nn { o = $m }", "{m={k=1} n={o={k=1}}}"),
        ("v = 1\na = [$v, { b = $v }]", "{v=1 a=[1 {b=1}]}"),
    ] {
        assert_eq!(parse(text), table, "{text}");
    }
}

#[test]
fn an_undefined_variable_is_reported_with_its_name_and_line() {
    assert_eq!(
        error("a = 1\nport=$PORT"),
        "variable reference for 'PORT' on line 2 can not be found"
    );
    assert_eq!(error("A: $A"), "variable reference for 'A' on line 1 can not be found");
    assert_eq!(error("foo = $%s"), "variable reference for '%s' on line 1 can not be found");
    assert_eq!(
        error("n { x = 1 }\na = $x"),
        "variable reference for 'x' on line 2 can not be found"
    );
}

#[test]
fn environment_variables_are_parsed_as_values() {
    for (value, table) in [
        ("7422", "{a=7422}"),
        ("'7422'", r#"{a="7422"}"#),
        ("edge", r#"{a="edge"}"#),
        ("7up", r#"{a="7up"}"#),
        ("\"7up\"", r#"{a="7up"}"#),
        ("10Gbit", r#"{a="10Gbit"}"#),
        ("[a, b]", r#"{a=["a" "b"]}"#),
        ("{c: 1}", "{a={c=1}}"),
        ("", r#"{a=""}"#),
        ("true", "{a=true}"),
    ] {
        let machine = Machine::new().variable("UNDER_TEST", value);
        assert_eq!(parse_on(&machine, "a = $UNDER_TEST").as_deref(), Ok(table), "{value}");
    }
}

#[test]
fn environment_variables_refer_to_each_other_but_not_in_cycles() {
    let machine = Machine::new().variable("A", "$B").variable("B", "7");
    assert_eq!(parse_on(&machine, "a = $A").as_deref(), Ok("{a=7}"));
    // An environment variable cannot refer to a key of the configuration.
    let machine = Machine::new().variable("A", "$key");
    assert_eq!(
        parse_on(&machine, "key = 1\na = $A"),
        Err("variable reference for 'A' on line 2 could not be parsed: variable reference for \
             'key' on line 1 can not be found"
            .to_owned())
    );
    let machine = Machine::new().variable("A", "$A");
    assert_eq!(
        parse_on(&machine, "a = $A"),
        Err(
            "variable reference for 'A' on line 1 could not be parsed: variable reference for 'A' \
             on line 1 could not be parsed: variable reference cycle for 'A'"
                .to_owned()
        )
    );
    let machine = Machine::new().variable("A", "$B").variable("B", "$A");
    assert!(parse_on(&machine, "a = $A").unwrap_err().ends_with("reference cycle for 'A'"));
    // Only a configuration file can include files; a variable cannot.
    let machine = Machine::new().variable("A", "include x");
    assert_eq!(
        parse_on(&machine, "port = 4222\na = $A"),
        Err("variable reference for 'A' on line 2 could not be parsed: Parse error on line 1: \
             'Expected a top-level value to end with a new line, comment or EOF, but got 'x' \
             instead.'"
            .to_owned())
    );
    // A key that is defined wins over a variable of that name.
    let machine = Machine::new().variable("A", "7");
    assert_eq!(parse_on(&machine, "A = 1\nb = $A").as_deref(), Ok("{A=1 b=1}"));
}

#[test]
fn bcrypt_hash_needs_no_quotes() {
    for hash in ["$2a$09$N.x/7", "$2b$09$N.x/7", "$2y$09$N.x/7"] {
        assert_eq!(parse(&format!("password: {hash}")), format!("{{password={hash:?}}}"));
    }
}

#[test]
fn json_is_accepted_as_configuration() {
    let json = serde_json::json!({
        "accounts": {"SHOP": {"users": [{"user": "ada"}, {}]}},
        "debug": true,
        "ping_max": 4,
        "server_tags": ["az:1", "ssd"],
    });
    let expected = concat!(
        r#"{accounts={SHOP={users=[{user="ada"} {}]}} "#,
        r#"debug=true ping_max=4 server_tags=["az:1" "ssd"]}"#
    );
    assert_eq!(parse(&json.to_string()), expected);

    // A comma at the end of a line is optional, and a trailing comma is allowed.
    let pretty = format!("\n{json:#}\n");
    for text in [pretty.replace(',', ""), pretty.replace("]\n", "],\n"), pretty] {
        assert_eq!(parse(&text), expected, "{text}");
    }
}

#[test]
fn json_may_be_included_in_maps() {
    let machine = Machine::new()
        .file("a.conf", "mqtt { include none.json }, ws { port 80, include web.json }")
        .file("none.json", "{ }\n")
        .file("web.json", r#"{"origins": ["shop.test"]}"#);
    let table = parse_file(&machine, "a.conf").unwrap().table;
    assert_eq!(shown(&table), r#"{mqtt={} ws={port=80 origins=["shop.test"]}}"#);
}

#[test]
fn blocks_without_a_name_belong_to_the_top_level() {
    for gap in ["", " ", "\n\t", " // note\n", "\n\n# note\n"] {
        let mut text = format!("\"trace\": Off\n{gap}http: 10.4.0.9:80");
        for _ in 0..3 {
            text = format!("{gap}{{{gap}{text}{gap}}}{gap}");
            assert_eq!(parse(&text), r#"{trace=false http="10.4.0.9:80"}"#, "{text}");
        }
    }
}

#[test]
fn a_key_without_a_value_is_refused_but_one_stray_closing_brace_is_accepted() {
    for (text, message) in [
        ("foo", "config is invalid (:1:3)"),
        ("\nmqtt\n", "config is invalid (:3:1)"),
        ("listen = \"", "config is invalid (:1:10)"),
        ("http: 8222\n\nlisten", "config is invalid (:3:7)"),
        ("# c\nfoo ", "config is invalid (:2:5)"),
        ("\n debug;trace\n ", "config is invalid (:3:2)"),
    ] {
        assert_eq!(error(text), message, "{text}");
    }
    for text in ["a = 1\n}", "a = 1\n}\n", "a = 1 }", "cluster { a = 1 }\n}\n\n"] {
        assert!(parse(text).contains("a=1"), "{text}");
    }
    assert_eq!(error("a = 1\n}}"), "config is invalid (:2:3)");
}

#[test]
fn a_file_without_entries_parses_as_an_empty_map() {
    for text in ["", "# port: 1", "# a\n\n// b\n", "\n\n", "{}", "{\n}\n"] {
        assert_eq!(parse(text), "{}", "{text}");
    }
}

#[test]
fn truncated_input_does_not_hang_the_parser() {
    for text in ["größe={日本", "include \"ü/", "{,\"", "[", "a = [", "a = {", "a = (", "$"] {
        assert!(parse_on(&Machine::new(), text).is_err(), "{text}");
    }
    for text in ["größe={日本", "include \"ü/"] {
        assert!(error(text).contains("Unexpected EOF"), "{text}");
    }
    // A quote opened by the last character ends the text without an error, as it always has.
    assert_eq!(parse("a = 1\nb = [ \""), "{a=1}");
}

#[test]
fn includes_are_merged_and_relative_to_their_file() {
    let machine = Machine::new()
        .file(
            "etc/main.conf",
            "ping_max: 4\nauthorization { include 'sub/users.conf' }\ntimeout: 5\n",
        )
        .file(
            "etc/sub/users.conf",
            "include \"pass.conf\"\nusers = [{user: ada, password: $PASS}]\n",
        )
        .file("etc/sub/pass.conf", "PASS: 'x'\n");
    let table = parse_file(&machine, "etc/main.conf").unwrap().table;
    assert_eq!(
        shown(&table),
        r#"{ping_max=4 authorization={PASS="x" users=[{user="ada" password="x"}]} timeout=5}"#
    );
    let authorization = table.get("authorization").and_then(Value::as_table).unwrap();
    let position =
        |key: &str| authorization.get(key).unwrap().position.clone().unwrap().to_string();
    assert_eq!(position("PASS"), "etc/sub/pass.conf:1:0");
    assert_eq!(position("users"), "etc/sub/users.conf:2:1");
    assert!(authorization.get("PASS").unwrap().used_as_variable);
    assert!(!authorization.get("users").unwrap().used_as_variable);
}

#[test]
fn included_files_do_not_see_variables_of_the_includer() {
    let machine =
        Machine::new().file("a.conf", "X = 1\ninclude b.conf\n").file("b.conf", "y = $X\n");
    assert_eq!(
        parse_file(&machine, "a.conf").unwrap_err().to_string(),
        "error parsing include file 'b.conf', variable reference for 'X' on line 1 can not be found"
    );
    let machine = machine.variable("X", "2");
    assert_eq!(shown(&parse_file(&machine, "a.conf").unwrap().table), "{X=1 y=2}");
}

#[test]
fn broken_includes_name_the_file() {
    let machine = Machine::new()
        .file("a.conf", "include ./missing.conf\n")
        .file("b.conf", "include 'bad.conf'\n")
        .file("bad.conf", "\nfoo\n")
        .file("d.conf", "a { include empty.conf }\nb { include comments.conf }\n")
        .file("empty.conf", "")
        .file("comments.conf", "\n# port: 1\n");
    assert_eq!(shown(&parse_file(&machine, "d.conf").unwrap().table), "{a={} b={}}");
    assert_eq!(
        parse_file(&machine, "a.conf").unwrap_err().to_string(),
        "error parsing include file './missing.conf', open missing.conf: no such file or directory"
    );
    assert_eq!(
        parse_file(&machine, "b.conf").unwrap_err().to_string(),
        "error parsing include file 'bad.conf', config is invalid (bad.conf:3:1)"
    );
    assert_eq!(
        parse_file(&machine, "c.conf").unwrap_err().to_string(),
        "open c.conf: no such file or directory"
    );
}

#[test]
fn file_that_includes_itself_is_refused() {
    let machine = Machine::new().file("a.conf", "include a.conf\n");
    let error = parse_file(&machine, "a.conf").unwrap_err().to_string();
    assert!(error.ends_with("includes are nested too deeply"), "{error}");
}

#[test]
fn exponentially_growing_includes_are_refused() {
    // Without a limit on files these 40 would be read 2^40 times.
    let mut machine = Machine::new();
    for i in 0..40 {
        let next = i + 1;
        let text = format!("include f{next}.conf\ninclude f{next}.conf\n");
        machine = machine.file(&format!("f{i}.conf"), text);
    }
    let machine = machine.file("f40.conf", "a = 1\n");
    let error = parse_file(&machine, "f0.conf").unwrap_err().to_string();
    assert!(error.ends_with("too many included files"));
}

#[test]
#[ignore = "long"]
fn excessive_variable_expansion_and_nesting_are_refused() {
    let mut text = "a0 = [0123456789 , 0123456789 ]\n".to_owned();
    for i in 1..64 {
        let before = i - 1;
        text.push_str(&format!("a{i} = [$a{before}, $a{before}, $a{before}, $a{before}]\n"));
    }
    assert!(error(&text).ends_with("'Values expand to too much data.'"));
    let nested = "a = ".to_owned() + &"[".repeat(100_000);
    assert_eq!(error(&nested), "Parse error on line 1: 'Arrays and maps are nested too deeply.'");
    let mut machine = Machine::new();
    for i in 0..40 {
        let next = i + 1;
        machine = machine.variable(&format!("V{i}"), &format!("[$V{next}, $V{next}]"));
    }
    let machine = machine.variable("V40", "1");
    assert!(parse_on(&machine, "a = $V0").unwrap_err().ends_with("too many variables"));
}

#[test]
fn the_config_digest_ignores_formatting_and_comments() {
    let of = |text: &str| digest::of(&parse_text(&Machine::new(), text.as_bytes()).unwrap().table);
    for same in ["zone: eu", "# c\nzone eu", "'zone'=\"eu\" # c", "{ zone eu }", "zone us; zone eu"]
    {
        assert_eq!(of(same), of("zone = eu"), "{same}");
    }
    assert_ne!(of("zone = eu"), of("zone = EU"));
    assert_eq!(
        of("a = 1\nb = 1.5\nc = [x, true]\nd { e: 2031-10-27T06:15:09Z }\nf = \"<&>\\x01\\xff\""),
        of("{ f: \"<&>\\x01\\xff\", d: {e: 2031-10-27T06:15:09Z}, c: [x, yes], b: 1.5, a: 1 }")
    );

    // A variable affects the digest both where it is defined and where it is used.
    assert_ne!(of("Z = eu\nzone = $Z"), of("zone = eu"));

    // The digests are those that `-t` of the Go server prints.
    for (text, digest) in [
        (
            "server_name: edge",
            "sha256:a0bfd93c0a1d767cf1521dec85d230915a9d60e86fdf89a3249a7dc3f9c903ca",
        ),
        (
            "ping_max 4, debug on, authorization { timeout 0.5, token '<&>' }",
            "sha256:1ba52e61b0f16402ed5cd3c399e29cb979e06384117445ef71c82640deaf2c93",
        ),
        (
            "P { publish [a, b] }\nauthorization { U ada, users [{user $U, permissions $P}] }",
            "sha256:a9193612788c317cb32f0ea796a13e3d5e2f77b8ed0042372dbae906e773f21e",
        ),
    ] {
        assert_eq!(of(text), digest, "{text}");
    }
}

#[test]
fn digest_inlines_includes_and_variables() {
    let machine = Machine::new()
        .file("a.conf", "include b.conf\nfoo = $V\n")
        .file("b.conf", "bar = [ 1 , 2 ]\n")
        .file("c.conf", "bar: [1, 2 ]; foo: 22")
        .variable("V", "22");
    assert_eq!(
        digest::of(&parse_file(&machine, "a.conf").unwrap().table),
        digest::of(&parse_file(&machine, "c.conf").unwrap().table)
    );

    let machine = machine
        .file("d.conf", "m { n { include b.conf }, include a.conf }")
        .file("e.conf", "m { foo 22, bar [1, 2], n { bar [1, 2] } }");
    assert_eq!(
        digest::of(&parse_file(&machine, "d.conf").unwrap().table),
        digest::of(&parse_file(&machine, "e.conf").unwrap().table)
    );
}

#[test]
fn an_option_used_as_a_variable_still_takes_effect() {
    let machine =
        Machine::new().file("a.conf", "WEB = 9080\nhttp_port = $WEB\nhttp = $http_port\n");
    let options = machine.load("a.conf").unwrap();
    assert_eq!(options.http_port.configured(), 9080);
    assert!(options.config_digest.starts_with("sha256:"));
}
