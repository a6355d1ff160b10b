//! Configurations that a Go server starts with, although they cannot mean what it takes them for.
//! Each refusal is tested beside the similar configurations that stay valid.

use crate::config::helpers::Machine;
use nats_base::config::Options;
use nats_base::config::claims::UnverifiedClaims;
use nats_base::config::cli::{Action, evaluate};

fn machine() -> Machine {
    Machine::new()
        .variable("EMPTY", "")
        .variable("SECRET", "s3cret")
        .variable("ODD", "a${SECRET}$SECRET\\/“")
        .variable("_", "/bin/sh")
        .variable("HOME", "/home/nats")
        .variable("IN_HOME", "~/js")
        .file("base.conf", "accounts { A { users: [{ user: a, password: p }] } }")
}

fn valid(text: &str) -> Options {
    let loaded = machine().file("a.conf", text).load("a.conf");
    loaded.unwrap_or_else(|lines| panic!("{lines:#?} in {text}"))
}

#[track_caller]
fn refused_on(machine: Machine, text: impl AsRef<[u8]>, expected: &str) {
    let shown = String::from_utf8_lossy(text.as_ref()).into_owned();
    let Err(lines) = machine.file("a.conf", text).load("a.conf") else { panic!("valid: {shown}") };
    let printed = lines.join("\n");
    assert!(printed.contains(expected) && printed.contains("a.conf"), "{printed} in {shown}");
}

#[track_caller]
fn refused(text: &str, expected: &str) {
    refused_on(machine(), text, expected);
}

#[test]
fn an_empty_variable_is_refused_where_it_weakens_a_protection_or_moves_the_store() {
    for text in [
        "authorization { token: $EMPTY }",
        "authorization { user: a, password: $EMPTY }",
        "authorization { user: $EMPTY, password: p }",
        "P: $EMPTY\nauthorization { users: [{ user: a, password: $P }] }",
        "accounts { A { users: [{ user: a, pass: $EMPTY }] } }",
        "cluster { authorization { user: $EMPTY, password: $EMPTY } }",
        "gateway { authorization { user: a, password: $EMPTY } }",
        "leafnodes { authorization { user: a, password: $EMPTY } }",
        "leafnodes { authorization { users: [{ user: a, password: $EMPTY }] } }",
        "websocket { authorization { token: $EMPTY } }",
        "mqtt { authorization { user: a, password: $EMPTY } }",
        "jetstream { key: $EMPTY }",
        "jetstream { tpm { keys_file: $EMPTY } }",
        "jetstream { store_dir: $EMPTY }",
        "store_dir: $EMPTY, jetstream: on",
        "authorization { token: $EMPTY, users: [] }",
        "authorization { token: $EMPTY }\naccounts { $SYS { users: [{ user: a, pass: p }] } }",
        "authorization { token: t }\ncluster { authorization { user: $EMPTY, password: p } }",
        "tls { ca_file: $EMPTY, verify: true }",
    ] {
        refused(text, "the environment variable EMPTY is empty");
    }
    for text in [
        "authorization { token: \"\" }",
        "authorization { user: a, password: '' }",
        "authorization { user: a, password: p, token: $EMPTY }",
        "authorization { user: $EMPTY, password: $EMPTY, token: t }",
        "jetstream { key: k, prev_key: $EMPTY, domain: $EMPTY }",
        "tls { ca_file: $EMPTY }",
        "authorization { token: $EMPTY }\ninclude base.conf",
        "authorization { token: t }\nwebsocket { authorization { token: $EMPTY } }",
        "jetstream { enabled: false, store_dir: $EMPTY, key: $EMPTY }",
        "server_name: $EMPTY, log_file: $EMPTY",
    ] {
        valid(text);
    }
}

#[test]
fn a_placeholder_in_a_secret_a_url_or_a_path_is_refused() {
    for text in [
        "authorization { user: a, password: \"${SECRET}\" }",
        "authorization { token: \"$SECRET\" }",
        "authorization { token: \"${SECRET:-none}\" }",
        "jetstream { key: \"x-$SECRET\" }",
        "cluster { routes: [nats://a:$SECRET@hub] }",
        "cluster { routes: [nats://a:${SECRET}@hub] }",
        "leafnodes { remotes: [{ url: \"nats://a:${SECRET}@hub\" }] }",
        "gateway { gateways: [{ name: b, url: \"nats://a:$SECRET@hub\" }] }",
        "jetstream { store_dir: /data/${SECRET} }",
        "log_file: \"/var/log/$SECRET.log\"",
        "resolver { type: full, dir: \"${SECRET}/jwt\" }",
        "tls { cert_file: \"${SECRET}/a.pem\" }",
    ] {
        refused(text, "write $SECRET");
    }
    refused("OWN: x\nauthorization { token: \"$OWN\" }", "write $OWN");
    refused("authorization { token: \"${UNSET}\" }", "write $UNSET");

    for (written, token) in [
        ("\"$uperSecret\"", "$uperSecret"),
        ("'${SECRET}'", "${SECRET}"),
        ("\"a$_!${\"", "a$_!${"),
        ("\"$2a$11$SECRET.x\"", "$2a$11$SECRET.x"),
        ("$SECRET", "s3cret"),
        ("$ODD", "a${SECRET}$SECRET\\/“"),
    ] {
        let options = valid(&format!("authorization {{ token: {written} }}"));
        assert_eq!(options.authorization.expose(), token);
    }
    valid("server_name: n-${SECRET}");
    valid("accounts { SYS {}, A { default_permissions { publish: \"$SYS.>\" } } }");
    let options = valid("leafnodes { remotes: [{ url: nats://h, creds: \"~/${SECRET}.creds\" }] }");
    assert_eq!(options.leafnode.remotes[0].credentials, "/home/nats/s3cret.creds");
}

#[test]
fn a_path_with_a_tilde_or_an_escape_is_refused_and_an_existing_store_is_named() {
    for (written, cause, directory) in [
        ("\"~/js\"", "\"~\" is not expanded", "~/js"),
        ("$IN_HOME", "\"~\" is not expanded", "~/js"),
        (r#""C:\temp\nats""#, r"control character '\t'", "C:\temp\nats"),
        ("\u{a0}js", "no-break space U+00A0", "\u{a0}js"),
        ("“js”", "typographic quote U+201C", "“js”"),
        ("/data/${POD}", "is not expanded", "/data/${POD"),
    ] {
        let text = format!("store_dir: {written}");
        refused(&text, cause);
        refused_on(
            machine().file(&format!("{directory}/jetstream"), ""),
            text,
            "A store exists in",
        );
    }
    for (written, directory) in
        [("'~/js'", "~/js"), ("./~/js", "./~/js"), ("\"a\u{a0}b\"", "a\u{a0}b")]
    {
        assert_eq!(valid(&format!("store_dir: {written}")).store_dir, directory);
    }
}

#[test]
fn flags_that_no_shell_has_expanded_are_refused() {
    let run = |argument: &str| evaluate(&[argument.to_owned()], &machine(), &UnverifiedClaims);
    for argument in ["--store_dir=~/js", "--auth=${TOKEN}", "--pass=$SECRET", "--log=${D}/a.log"] {
        let Action::Exit(exit) = run(argument) else { panic!("{argument} is accepted") };
        assert!(exit.code == 1 && exit.stderr.contains("is not expanded here"), "{exit:?}");
    }
    for argument in ["--store_dir=./~/js", "--auth=$uperSecret"] {
        assert!(matches!(run(argument), Action::Run(_)), "{argument}");
    }
}

#[test]
fn an_empty_flag_is_refused_where_it_weakens_a_protection_or_moves_the_store() {
    let machine = machine()
        .file("token.conf", "authorization { token: t }")
        .file("empty.conf", "authorization { token: $EMPTY }");
    let run = |line: &str| {
        let arguments: Vec<String> = line.split(' ').map(str::to_owned).collect();
        evaluate(&arguments, &machine, &UnverifiedClaims)
    };
    for line in
        ["--auth=", "-c token.conf --auth=", "--user= --pass=", "--user=a --pass=", "-js -sd="]
    {
        let Action::Exit(exit) = run(line) else { panic!("{line} is accepted") };
        assert!(exit.code == 1 && exit.stderr.contains(" is empty, so "), "{exit:?}");
    }
    for line in [
        "--auth= --user=a --pass=p",
        "-c token.conf --user= --pass=",
        "-c base.conf --auth=",
        "-c empty.conf --auth=t",
        "--user=a",
        "-sd=",
    ] {
        assert!(matches!(run(line), Action::Run(_)), "{line}");
    }
}

#[test]
fn a_refusal_names_the_store_in_the_default_directory() {
    for text in [
        "jetstream { store_dir: $EMPTY }",
        "jetstream { store_dir: js }\njetstream { max_mem: 1GB }",
    ] {
        let machine = machine().variable("TMPDIR", "/t").file("/t/nats/jetstream", "");
        refused_on(machine, text, "A store exists in \"/t/nats\"");
    }
}

#[test]
fn characters_that_only_look_like_syntax_are_refused_by_name() {
    refused("authorization { permissions { publish { deny: [“pay.>”] } } }", "quote U+201C");
    let denying = |it| format!("authorization {{ permissions {{ publish {{ deny: [{it}] }} }} }}");
    refused(&denying("\"pay.>\u{200b}\""), "invisible character U+200B");
    refused(&denying("`pay.>`"), "backtick");
    valid(&denying("'pay\u{a0}day', \"a`b\", \"l’eau\""));
    refused("accounts { ‘A’ {} }", "quote U+2018");
    refused("accounts {\n\u{feff}A {} }", "line 2: 'Unexpected byte order mark U+FEFF");
    refused("authorization { token: t\u{200b} }", "invisible character U+200B");
    refused("authorization { token: t\u{a0}}", "no-break space");
    assert_eq!(valid("authorization { token: l’eau }").authorization.expose(), "l’eau");
    assert_eq!(valid("authorization { token: \"“t”\" }").authorization.expose(), "“t”");
}

#[test]
fn an_undecodable_byte_is_refused_in_a_key_or_a_value() {
    for text in [&b"\ntoken: \"gr\xfcn\""[..], b"\ntoken: gr\xfcn", b"\n'gr\xfcn': 1"] {
        refused_on(
            machine(),
            text,
            "line 2: 'A key or a value in a.conf has a byte that is not UTF-8",
        );
    }
    assert_eq!(valid(r#"jetstream { key: "gr\ufffdn" }"#).jetstream.key.expose(), "gr\u{fffd}n");
}

#[test]
fn a_repeated_key_is_refused_if_it_discards_a_protection() {
    refused(
        "authorization { user: a, password: p }\nauthorization { timeout: 3 }",
        "a.conf:2:1: \"authorization\" replaces the entry at a.conf:1:0, and discards its password",
    );
    refused("include base.conf\naccounts { B {} }", "at base.conf:1:0, and discards its \"A\"");
    refused("accounts { B {} }\ninclude base.conf", "at a.conf:1:0, and discards its \"B\"");
    let user = |entries| format!("authorization {{ users: [{{ user: a, {entries} }}] }}");
    for (text, lost) in [
        ("authorization { token: t }\nAuthorization { timeout: 3 }".into(), "token"),
        ("authorization { users: [{user: a}], users: [{user: b}] }".into(), "\"a\""),
        ("accounts { A { users: [{user: a}] }, A { jetstream: on } }".into(), "users \"a\""),
        ("jetstream { store_dir: js }\njetstream { max_mem: 1GB }".into(), "store_dir"),
        ("jetstream { store_dir: js }\njetstream: enabled".into(), "store_dir"),
        ("jetstream { store_dir: a, key: k }\njetstream { store_dir: b }".into(), "encryption"),
        ("tls { verify: true }\ntls { timeout: 3 }".into(), "verify"),
        ("tls { verify_and_map: true }\ntls { verify: true }".into(), "verify_and_map"),
        ("tls { verify: true }\ntls { verify_and_map: false }".into(), "verify"),
        (
            "authorization { user: a, password: p }\ncluster { authorization: $authorization }\n\
             authorization { timeout: 3 }"
                .into(),
            "password",
        ),
        ("cluster { tls { timeout: 3 } }\ncluster { port: 1 }".into(), "tls"),
        ("mqtt { authorization { token: t } }\nmqtt { port: 1 }".into(), "authorization token"),
        (user("password: p, password: \"\""), "value"),
        (user("permissions { publish: a }, permissions { subscribe: a }"), "publish allow \"a\""),
        (user("permissions { pub { deny: a }, publish { allow: b } }"), "deny \"a\""),
        (user("permissions { publish { deny: a, deny: b } }"), "\"a\""),
    ] {
        refused(&text, &format!("discards its {lost}"));
    }
}

#[test]
fn any_other_override_is_valid() {
    for text in [
        "port: 1\nport: 2",
        "tls { verify: true }\ntls { verify: false }",
        "tls { verify: false }\ntls { timeout: 3 }",
        "tls { verify: true }\ntls { verify_and_map: true }",
        "authorization { user: a, password: p }\nauthorization { users: [{ user: a, pass: p }] }",
        "cluster { port: 1, name: a }\ncluster { port: 2 }",
        "authorization { timeout: 3 }\nauthorization { token: t }",
        "authorization { token: old }\nauthorization { token: new }",
        "authorization { user: a, password: old, password: new }",
        "authorization { users: [{user: a}] }\nAuthorization { timeout: 3 }",
        "include base.conf\ninclude base.conf",
        "include base.conf\naccounts { B {}, A { users: [{ user: a, pass: q }, { user: b }] } }",
        "jetstream { store_dir: a }\njetstream { store: b }",
        "jetstream { store_dir: a }\njetstream { max_mem: 1GB }\nstore_dir: b",
        "jetstream { store_dir: a, key: k }\njetstream: false",
        "store_dir: a\nstore_dir: b",
        "P { publish: a }\nU { user: a, permissions: $P }\nP { publish: b }\n\
         authorization { users: [$U, { user: b, permissions: $P }] }",
    ] {
        valid(text);
    }
}
