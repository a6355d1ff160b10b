//! The rules of docs/grammar.md. Each form of a token is tried in every place where it may stand.

use super::loader::MAX_DEPTH;
use super::{Kind, LanguageError, Table, Value, parse_text};
use crate::config::environment::Environment;
use std::io;

/// A test environment. Every file has one entry, `from`, with the file's path. The file `loop` and
/// the variables `D`, `DD` and so on nest endlessly, eight maps at a time.
struct Files;

impl Environment for Files {
    fn read_file(&self, path: &str, _: u64) -> io::Result<Vec<u8>> {
        Ok(match path {
            "loop" => ("m {".repeat(8) + "include loop").into(),
            _ => format!("from '{path}'").into(),
        })
    }

    fn variable(&self, name: &str) -> Option<Vec<u8>> {
        match name {
            "ZONE" => Some("west".into()),
            _ if name.starts_with('D') => Some(format!("{}${name}D", "{m ".repeat(8)).into()),
            _ => None,
        }
    }

    fn is_writable_directory(&self, _: &str) -> Option<bool> {
        None
    }

    fn create_directory(&self, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

fn table(text: &str) -> Table {
    parse_text(&Files, text.as_bytes()).unwrap_or_else(|error| panic!("{text:?}: {error}")).table
}

fn error(text: &str) -> LanguageError {
    parse_text(&Files, text.as_bytes()).expect_err(text)
}

/// The entries as `key=value`, with strings between `<` and `>`.
fn entries(table: &Table) -> String {
    let all: Vec<_> = table.iter().map(|(key, value)| format!("{key}={}", shown(value))).collect();
    all.join(" ")
}

fn shown(value: &Value) -> String {
    match &value.kind {
        Kind::String(_) => format!("<{value}>"),
        Kind::Table(table) => format!("{{{}}}", entries(table)),
        Kind::Array(array) => {
            format!("[{}]", array.items().iter().map(shown).collect::<Vec<_>>().join(" "))
        }
        _ => value.to_string(),
    }
}

fn reads(text: &str, expected: &str) {
    assert_eq!(entries(&table(text)), expected, "{text:?}");
}

/// Checks entries at the top level, in a group and in a map.
fn reads_everywhere(text: &str, expected: &str) {
    reads(text, expected);
    reads(&format!("{{{text}}}"), expected);
    reads(&format!("m {{{text}}}"), &format!("m={{{expected}}}"));
}

/// Checks a value before each kind of separator, and in an array.
fn means(text: &str, expected: &str) {
    for end in ["", " ", "\t", "\n", "\r\n", ",", ";", " # why\n", "\t// why\r\n"] {
        reads_everywhere(&format!("v: {text}{end}"), &format!("v={expected}"));
    }
    reads(&format!("v [{text},{text} ]"), &format!("v=[{expected} {expected}]"));
}

fn refuses(text: &str, line: usize, reason: &str) {
    let error = error(text);
    assert_eq!(error.to_string(), format!("Parse error on line {line}: '{reason}'"), "{text:?}");
    assert_eq!(error.line(), Some(line));
}

#[test]
fn keys_are_bare_or_quoted_before_any_separator() {
    let keys = [("né.w-1", "né.w-1"), ("' a: 1.x'", " a: 1.x"), (r#"" it's=\n""#, r" it's=\n")];
    for (written, key) in keys {
        for separator in ["=", ":", " ", "\t\t", " =  ", "\t: ", "\n", "\n= "] {
            reads_everywhere(&format!("{written}{separator}7"), &format!("{key}=7"));
        }
    }
    reads_everywhere("'tls'{on:on}", "tls={on=true}");
}

#[test]
fn an_entry_needs_a_key_and_a_value() {
    refuses("v 1\n= 2", 2, "Unexpected key separator '='");
    refuses("m {v 1, : 2}", 1, "Unexpected key separator ':'.");
    refuses("v:\n1", 2, "Expected value but found new line");
    refuses("m {v:, w: 1}", 1, "Unexpected map value terminator \",\".");
    assert_eq!(error("jetstream").to_string(), "config is invalid (:1:9)");
    reads("m {v:\n1}", "m={v=1}");
}

#[test]
fn separators_and_comments_separate_entries() {
    for gap in [";", ", ", "\r", ";\n\n", " # x 0\n", " //\r\n", "\n\t# {\n// '\n"] {
        reads_everywhere(&format!("u 'x'{gap}v 0.5{gap}w no{gap}"), "u=<x> v=0.5 w=false");
    }
    reads("// first\nv 1 # last", "v=1");
    reads("#v 1", "");
}

#[test]
fn a_missing_separator_is_reported_with_its_context() {
    for (text, expected) in [
        ("name my server", "a top-level value to end with a new line, comment or EOF"),
        ("{name my server}", "a block-level value to end with a new line, comment or EOF"),
        ("{{} server}", "a block-level to end with a '}'"),
        ("m {name my server}", r#"a map value terminator "," or a map terminator "}""#),
        ("tags [my server]", r#"an array value terminator "," or an array terminator "]""#),
    ] {
        refuses(text, 1, &format!("Expected {expected}, but got 's' instead."));
        assert!(error(text).hint().unwrap().contains("needs quotes"));
    }
    assert!(error("tags [ssd; eu]").to_string().contains("but got ';'"));
}

#[test]
fn any_quoted_text_is_a_string() {
    for text in ["", "yes", "64", "$ZONE", " a, b; ] } # c", "two\nlines"] {
        means(&format!("'{text}'"), &format!("<{text}>"));
        means(&format!("\"{text}\""), &format!("<{text}>"));
    }
    means(r#"'C:\new\"table"'"#, r#"<C:\new\"table">"#);
}

#[test]
fn words_are_booleans_variables_or_strings() {
    for word in ["true", "Yes", "ON"] {
        means(word, "true");
    }
    for word in ["FALSE", "no", "oFf"] {
        means(word, "false");
    }
    means("$ZONE", "<west>");
    for word in ["online", "f", "tru", "eu-$ZONE", "tls://me:p!#@hub:7/x", "null", "a=b"] {
        means(word, &format!("<{word}>"));
    }

    // A word with an escape or a trailing quote is a string, never a boolean or a variable.
    means(r"\x6fn", "<on>");
    means(r"\x24ZONE", "<$ZONE>");
    means("on'", "<on>");
}

#[test]
fn numbers_have_signs_units_and_fractions() {
    for (text, value) in [
        ("0640", "640"),
        ("-17", "-17"),
        ("3K", "3000"),
        ("-3kB", "-3072"),
        ("5m", "5000000"),
        ("2Gi", "2147483648"),
        ("0.250", "0.25"),
        ("-19.5", "-19.5"),
        ("2031-10-27T06:15:09Z", "2031-10-27 06:15:09 +0000 UTC"),
    ] {
        means(text, value);
    }
}

#[test]
fn words_that_only_begin_like_numbers_are_strings() {
    let addresses = ["10.4.0.9", "10.4.0.9:7422", "10.4.0.9:-1", "hub:-1", ":7422", "1.12.3"];
    let others = ["7up", "10Gbit", "6pm", "9Kč", "-v", "24-7", "2031-10-27", "2031-10-27T06h"];
    for word in addresses.into_iter().chain(others) {
        means(word, &format!("<{word}>"));
    }
}

#[test]
fn incomplete_numbers_are_refused() {
    refuses("timeout .75", 1, "Floats must start with a digit");
    refuses("timeout -.75", 1, "Floats must start with a digit, not '.'.");
    refuses("timeout -;", 1, "Expected a digit but got ';'.");
    refuses("timeout 30.\n", 2, r"Floats must have a digit after the '.', but got '\n' instead.");
}

#[test]
fn escapes_are_decoded_in_any_sequence() {
    let pieces = [
        ("", ""),
        ("zz", "zz"),
        (r"\\", "\\"),
        (r#"\""#, "\""),
        (r"\r\n", "\r\n"),
        (r"\t", "\t"),
        (r"\x2c\x7D", ",}"),
    ];
    for (a, first) in pieces {
        for (b, second) in pieces {
            for (c, third) in pieces {
                let text = format!("{first}{second}{third}");
                reads(&format!("v={a}{b}{c};w=\"{a}{b}{c}\""), &format!("v=<{text}> w=<{text}>"));
            }
        }
    }

    let table = table(r"key \xfe\x00");
    assert!(matches!(&table.get("key").unwrap().kind, Kind::String(key) if **key == [0xfe, 0]));
}

#[test]
fn malformed_escapes_are_refused() {
    let allowed = r#"Only the following escape characters are allowed: \xXX, \t, \n, \r, \", \\."#;
    refuses(r#"dir "C:\data""#, 1, &format!("Invalid escape character 'd'. {allowed}"));
    refuses(r"pass 5a\$", 1, &format!("Invalid escape character '$'. {allowed}"));

    for (rest, line, found) in [
        ("ml", 1, "got 'ml'"),
        ("5g", 1, "got '5g'"),
        ("+5", 1, "got '+5'"),
        ("\n", 2, "hit end of line"),
        ("5\n", 2, "hit end of line"),
    ] {
        let reason = format!(r"Expected two hexadecimal digits after '\x', but {found}");
        refuses(&format!(r"dir C:\x{rest}"), line, &reason);
    }
}

#[test]
fn a_parenthesized_block_string_ends_only_at_a_closing_parenthesis_on_its_own_line() {
    for text in ["\n", "one\n", "\nf(x)\n )\n) \n'\\q # \n"] {
        reads_everywhere(&format!("v ({text})\nw 1"), &format!("v=<{text}> w=1"));
    }
    reads("v: (last\n)", "v=<last\n)>");
    refuses("v (inline)\nw 1\n", 3, "Unexpected EOF processing block.");
}

#[test]
fn arrays_and_maps_nest() {
    means("[]", "[]");
    means("{}", "{}");
    for gap in [",", " , ", "\n", ",\r\n\t", " # ]\n", ", // ]\n\n"] {
        means(&format!("[8{gap}'eu'{gap}[no]{gap}]"), "[8 <eu> [false]]");
        means(&format!("[{{id 1}}{gap}{{id 2{gap}up on}}]"), "[{id=1} {id=2 up=true}]");
        means(&format!("{{a {{b = {{c 1}}}}{gap}d [2]}}"), "{a={b={c=1}} d=[2]}");
    }
    refuses("tags [\n,ssd]", 2, "Unexpected array value terminator ','.");
    refuses("users [{user ada\n]", 2, "Unexpected array end ']' processing map.");
}

#[test]
fn unnamed_braces_add_no_nesting_level() {
    reads(r#"{"tags":["ssd",4],"ws":{"no_tls":true}}"#, "tags=[<ssd> 4] ws={no_tls=true}");
    reads("u 1\n{{v 2},{w 3}\n}{x 4}", "u=1 v=2 w=3 x=4");
}

#[test]
fn an_include_takes_a_path() {
    for entry in ["include acl/eu", "Include\t'acl/eu' ", "INCLUDE  \"./acl/eu\";"] {
        reads_everywhere(entry, "from=<acl/eu>");
    }
    reads_everywhere("include=acl", "include=<acl>");
    reads_everywhere("'include' acl", "include=<acl>");

    for (path, found) in [
        ("10-acl", "start of a number"),
        ("-", "start of a number"),
        ("[eu, us]", "start of an array"),
        ("{file: eu}", "start of a map"),
        ("(eu)", "start of a block"),
        (r"\\share", "escape sequence"),
        ("\r\n", "new line"),
    ] {
        refuses(
            &format!("include {path}"),
            1,
            &format!("Expected include value but found {found}"),
        );
    }
}

#[test]
fn unclosed_delimiters_are_errors() {
    for (quote, style) in [('\'', "quoted"), ('"', "double quoted")] {
        let rest = format!("{quote}edge\nport 1\n");
        refuses(&rest, 3, "Unexpected EOF.");
        refuses(&format!("name {rest}"), 3, "Unexpected EOF.");
        refuses(&format!("m {{{rest}"), 3, &format!("Unexpected EOF processing {style} map key."));
        refuses(&format!("include {rest}"), 3, &format!("Unexpected EOF in {style} include"));
    }
    refuses("mqtt {port", 1, "Unexpected EOF processing map key.");
    refuses("mqtt {port 1\n", 2, "Unexpected EOF processing map.");
}

#[test]
fn an_unclosed_quote_is_reported_at_its_opening_line_even_if_escapes_follow() {
    let error = error("name \"edge\npass a\\\\b\nport 1\n");
    assert_eq!(error.hint(), Some("What begins on line 1 does not end: is a quote missing?"));
}

#[test]
fn the_first_error_in_the_text_is_reported() {
    assert_eq!(error("v $UNSET\nw 1 2").line(), Some(1));
    assert_eq!(error("w 1 2\nv $UNSET").line(), Some(1));
}

#[test]
fn map_entries_have_the_position_of_their_key_and_array_elements_of_their_value() {
    let at = |value: &Value| value.position.as_ref().unwrap().to_string();
    let keys: Vec<_> =
        table("é 1, v 2\nw\n3\n  'x' 4").iter().map(|(_, value)| at(value)).collect();
    assert_eq!(keys, [":1:0", ":1:6", ":2:1", ":4:4"]);

    for (element, position) in [
        ("-4", ":2:1"),
        ("  word", ":2:3"),
        ("'text'", ":2:2"),
        ("$ZONE", ":2:2"),
        (r"a\x62c", ":2:4"),
        ("'two\nlines'", ":3:2"),
        (" (\nblock\n)", ":4:3"),
        ("{v 1\n  }", ":3:4"),
    ] {
        let table = table(&format!("v [\n{element}\n]"));
        assert_eq!(at(&table.get("v").unwrap().as_array().unwrap()[0]), position, "{element}");
    }
}

#[test]
fn nesting_is_bounded_across_includes_and_variables() {
    let too_deep = "Arrays and maps are nested too deeply.";
    let nested = |levels| "m {".repeat(levels) + &"}".repeat(levels);
    assert_eq!(table(&nested(MAX_DEPTH)).len(), 1);
    refuses(&nested(MAX_DEPTH + 1), 1, too_deep);
    refuses(&(nested(MAX_DEPTH) + "\nv [$m]"), 2, too_deep);
    for text in ["include loop", "v $D"] {
        assert!(error(text).to_string().contains(too_deep), "{text}");
    }
}

#[test]
fn edge_cases_parse_as_in_the_go_server() {
    reads("v 1 /\nm {/w 2 / x [3 / 4 ]}", "v=1 m={w=2 x=[3 4]}");
    reads("outer { inner { v: } }", "inner={v={}}");
    reads("v 1\nm { w 2, x ['", "v=1");
    reads("{ v 1\n", "v=1");
    reads(r"v 4\n", r"v=<4\n>");
    reads("v 1\n, w", "v=1 ,=<w>");
}
