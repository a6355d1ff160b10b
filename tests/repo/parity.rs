//! Keeps the ledger `tests/parity.csv` honest: every test of the Go server in a started area has
//! one row, and every test of ours that a row names exists, is a test, and is run by `tests/all`.
//!
//! A row is `mapped` if our tests have the layout and the assertions of the Go server's, and
//! `partial` if they have only some; its note then says what is missing.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};

/// Started areas, with the number of tests, benchmarks and fuzz targets the Go server has there.
const AREAS: [(&str, usize); 20] = [
    ("client", 305),
    ("server", 68),
    ("config", 277),
    ("logging", 35),
    ("subjects", 184),
    ("util", 48),
    ("monitoring", 230),
    ("security", 426),
    ("storage", 415),
    ("jetstream", 686),
    ("websocket", 121),
    ("mqtt", 181),
    ("platform", 13),
    ("other", 8),
    ("raft", 144),
    ("routes", 159),
    ("gateways", 103),
    ("leafnodes", 232),
    ("jetstream-cluster", 695),
    ("stress", 150),
];

struct Row {
    line: usize,
    area: String,
    go_file: String,
    go_test: String,
    status: String,
    rust_test: String,
    note: String,
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// The fields of a line; quotes are doubled inside quoted fields.
fn fields(line: &str) -> Vec<String> {
    let mut out = vec![String::new()];
    let mut quoted = false;
    let mut chars = line.chars().peekable();
    while let Some(c) = chars.next() {
        let field = out.last_mut().expect("never empty");
        match c {
            '"' if quoted && chars.peek() == Some(&'"') => {
                chars.next();
                field.push('"');
            }
            '"' => quoted = !quoted,
            ',' if !quoted => out.push(String::new()),
            c => field.push(c),
        }
    }
    out
}

fn ledger() -> Vec<Row> {
    let text = std::fs::read_to_string(root().join("tests/parity.csv")).expect("the ledger");
    let mut lines = text.lines();
    assert_eq!(lines.next(), Some("area,go_file,go_test,status,rust_test,note"));
    lines
        .enumerate()
        .map(|(n, line)| {
            let f = fields(line);
            let Ok([area, go_file, go_test, status, rust_test, note]) = <[String; 6]>::try_from(f)
            else {
                panic!("line {}: not six fields: {line}", n + 2);
            };
            Row { line: n + 2, area, go_file, go_test, status, rust_test, note }
        })
        .collect()
}

/// The file a test's path leads to, and the test's name.
fn locate(path: &str) -> Option<(PathBuf, String)> {
    let (place, name) = path.rsplit_once("::")?;
    if let Some(file) = place.strip_suffix(".rs") {
        return Some((root().join(format!("{file}.rs")), name.to_owned()));
    }
    let mut segments: Vec<&str> = place.split("::").collect();
    let package = segments.remove(0);
    let source = super::layers::source_of(package);
    // The last segments may be modules inside a file.
    for inline in 0..=segments.len() {
        let path = segments[..segments.len() - inline].join("/");
        let candidates = if path.is_empty() {
            vec![source.join("lib.rs")]
        } else {
            vec![source.join(format!("{path}.rs")), source.join(path).join("mod.rs")]
        };
        if let Some(file) = candidates.into_iter().find(|f| f.is_file()) {
            return Some((file, name.to_owned()));
        }
    }
    None
}

/// Names of the tests of a file that `tests/all` runs. In benches every function counts; a fuzz
/// target is called `fuzz_target`.
fn tests_in(file: &Path) -> HashSet<String> {
    let Ok(text) = std::fs::read_to_string(file) else { return HashSet::new() };
    let bench = file.components().any(|c| c.as_os_str() == "benches");
    let mut found = HashSet::new();
    if file.components().any(|c| c.as_os_str() == "fuzz_targets") && text.contains("fuzz_target!(")
    {
        found.insert("fuzz_target".to_owned());
    }
    let (mut is_test, mut ignored) = (false, false);
    for line in text.lines().map(str::trim) {
        if line.starts_with("#[test]") {
            is_test = true;
        } else if line.starts_with("#[ignore") {
            ignored = line != r#"#[ignore = "long"]"#;
        } else if let Some(rest) = line.trim_start_matches("pub ").strip_prefix("fn ") {
            let name: String =
                rest.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
            if (is_test || bench) && !ignored {
                found.insert(name);
            }
            (is_test, ignored) = (false, false);
        } else if !line.starts_with("#[") && !line.starts_with("//") && !line.is_empty() {
            (is_test, ignored) = (false, false);
        }
    }
    found
}

#[test]
fn the_parity_table_has_exactly_one_row_per_go_test() {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    let mut seen = HashSet::new();
    for row in ledger() {
        *counts.entry(row.area.clone()).or_default() += 1;
        let key = (row.go_file.clone(), row.go_test.clone());
        assert!(seen.insert(key), "line {}: {} stands twice", row.line, row.go_test);
    }
    let started: BTreeMap<String, usize> =
        AREAS.iter().map(|(area, n)| ((*area).to_owned(), *n)).collect();
    assert_eq!(counts, started);
}

#[test]
fn every_row_has_its_required_fields() {
    for row in ledger() {
        let at = format!("line {} ({})", row.line, row.go_test);
        match row.status.as_str() {
            "mapped" => assert!(!row.rust_test.is_empty(), "{at}: no test named"),
            "partial" => {
                assert!(!row.rust_test.is_empty(), "{at}: no test named");
                assert!(!row.note.is_empty(), "{at}: does not say what is missing");
            }
            "todo" | "not_applicable" => {
                assert!(row.rust_test.is_empty(), "{at}: names a test");
                assert!(!row.note.is_empty(), "{at}: no reason");
            }
            other => panic!("{at}: status {other:?}"),
        }
    }
}

/// Returns the named tests that do not exist or are not run, each with the line that names it.
fn missing<'a>(named: impl Iterator<Item = (usize, &'a str)>) -> String {
    let mut files: HashMap<PathBuf, HashSet<String>> = HashMap::new();
    let mut missing = String::new();
    // Several of our tests may together cover one test of the Go server.
    for (line, path) in
        named.flat_map(|(line, paths)| paths.split(' ').map(move |path| (line, path)))
    {
        let exists = locate(path).is_some_and(|(file, name)| {
            files.entry(file.clone()).or_insert_with(|| tests_in(&file)).contains(&name)
        });
        if !exists {
            missing.push_str(&format!("line {line}: {path}\n"));
        }
    }
    missing
}

#[test]
fn every_mapped_test_exists_and_is_run() {
    let ledger = ledger();
    let named = ledger.iter().filter(|row| !row.rust_test.is_empty());
    let missing = missing(named.map(|row| (row.line, row.rust_test.as_str())));
    assert!(missing.is_empty(), "no such tests:\n{missing}");
}

/// Both standards number what servers and clients must do: `[MQTT-3.1.0-1]`.
#[test]
fn every_clause_of_mqtt_has_its_tests() {
    let text = std::fs::read_to_string(root().join("tests/jetstream/mqtt/clauses.csv"))
        .expect("the table");
    let rows: Vec<Vec<String>> = text.lines().skip(1).map(fields).collect();
    for (version, count) in [("3.1.1", 141), ("5", 254)] {
        let clauses: HashSet<&String> =
            rows.iter().filter(|row| row[0] == version).map(|row| &row[1]).collect();
        assert_eq!(clauses.len(), count, "clauses of MQTT {version}");
    }
    let untested = rows.iter().find(|row| row[2].is_empty() && row[3].is_empty());
    assert_eq!(untested, None, "neither a test nor a reason");
    let tests = (2..).zip(&rows).filter(|(_, row)| !row[2].is_empty());
    let missing = missing(tests.map(|(line, row)| (line, row[2].as_str())));
    assert!(missing.is_empty(), "no such tests:\n{missing}");
}

#[test]
fn manual_tests_and_helper_functions_are_not_counted_as_tests() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("x.rs");
    let text = concat!(
        "#[test]\nfn runs() {}\n#[test]\n#[ignore]\nfn ignored() {}\nfn helper() {}\n",
        "#[test]\n#[ignore = \"long\"]\nfn long() {}\n",
        "#[test]\n#[ignore = \"needs root\"]\nfn manual() {}\n",
    );
    std::fs::write(&file, text).expect("a file");
    assert_eq!(tests_in(&file), HashSet::from(["runs".to_owned(), "long".to_owned()]));
}
