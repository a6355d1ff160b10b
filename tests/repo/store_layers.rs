//! The folders of the file store use each other in one direction, so they have no cycle.

use std::collections::BTreeMap;
use std::path::Path;

/// The layers of `jetstream/store/src/file`, from the bottom up. `mod.rs` defines `FileStore`: the
/// folders below it are its parts, and the folders above it are its operations.
const LAYERS: [&str; 17] = [
    "format",
    "block",
    "contents",
    "directory",
    "summary",
    "cache",
    "cold",
    "pending",
    ROOT,
    "write",
    "read",
    "removal",
    "upkeep",
    "backup",
    "open",
    "api",
    "tests",
];
const ROOT: &str = "mod.rs";

/// A source file of the file store.
struct Source {
    /// The path below `file/`.
    name: String,
    layer: usize,
    /// The text without comment lines and unit tests.
    code: String,
}

impl Source {
    fn new(name: &str, text: &str) -> Source {
        let top = name.split('/').next().unwrap_or(name);
        let layer = layer_of(top).unwrap_or_else(|| panic!("{name} belongs to no layer"));
        let lines = text.lines().take_while(|line| *line != "mod tests {");
        let code = lines.filter(|line| !line.trim_start().starts_with("//"));
        Source { name: name.to_owned(), layer, code: code.flat_map(|line| [line, "\n"]).collect() }
    }

    /// Resolves `path` to its segments below `crate::file`, if it leads there.
    fn resolve<'a>(&'a self, path: &[&'a str]) -> Option<Vec<&'a str>> {
        let file = self.name.trim_end_matches(".rs").split('/').filter(|it| *it != "mod");
        let mut resolved: Vec<&str> = ["crate", "file"].into_iter().chain(file).collect();
        let is_child = self.name == ROOT && layer_of(path[0]).is_some();
        if !is_child && !["crate", "super", "self"].contains(&path[0]) {
            return None;
        }
        for &segment in path {
            match segment {
                "crate" => resolved.truncate(1),
                "super" => resolved.truncate(resolved.len() - 1),
                "self" => {}
                _ => resolved.push(segment),
            }
        }
        resolved.strip_prefix(&["crate", "file"]).map(<[_]>::to_vec)
    }

    /// The text of each `impl` block of `FileStore`.
    fn store_impls(&self) -> impl Iterator<Item = &str> {
        let blocks = self.code.split("\nimpl").skip(1);
        let blocks =
            blocks.filter(|it| it.lines().next().is_some_and(|it| it.ends_with(" FileStore {")));
        blocks.map(|block| block.split("\n}\n").next().unwrap_or(block))
    }
}

fn layer_of(name: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| *layer == name)
}

fn sources() -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("jetstream/store/src/file");
    let source = |path: &Path| {
        let name = path.strip_prefix(&root).expect("a path below the root").to_string_lossy();
        Source::new(&name.replace('\\', "/"), &std::fs::read_to_string(path).expect("text"))
    };
    super::files_below(&root).iter().map(|path| source(path)).collect()
}

/// Splits code into words, `::` and single punctuation characters.
fn tokens(code: &str) -> Vec<&str> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut tokens = Vec::new();
    let mut rest = code.trim_start();
    while let Some(first) = rest.chars().next() {
        let len = match first {
            _ if is_word(first) => rest.find(|c| !is_word(c)).unwrap_or(rest.len()),
            _ if rest.starts_with("::") => 2,
            _ => first.len_utf8(),
        };
        tokens.push(&rest[..len]);
        rest = rest[len..].trim_start();
    }
    tokens
}

/// Returns all paths with several segments in `code`. A list in braces yields one path for each of
/// its members.
fn paths(code: &str) -> Vec<Vec<&str>> {
    let mut found = Vec::new();
    let mut prefixes: Vec<Vec<&str>> = Vec::new();
    let mut path = Vec::new();
    let mut is_continued = false;
    for token in tokens(code) {
        match token {
            "::" => {}
            "{" if is_continued => prefixes.push(std::mem::take(&mut path)),
            _ if is_continued => path.push(token),
            _ => {
                found.push(std::mem::take(&mut path));
                if token == "}" {
                    prefixes.pop();
                } else if token != "," {
                    path.extend(prefixes.last().into_iter().flatten());
                    path.push(token);
                }
            }
        }
        is_continued = token == "::";
    }
    found.push(path);
    found.retain(|path| path.len() > 1);
    found
}

/// Lists the paths that lead to a higher layer.
fn upward_paths(sources: &[Source]) -> Vec<String> {
    // The re-exports of `mod.rs` are the crate's interface, and no use of their targets. A path
    // through a re-export counts as a path to its target.
    let root = sources.iter().find(|source| source.name == ROOT).expect("a root");
    let is_export = |statement: &&str| statement.trim_start().starts_with("pub use ");
    let exports = root.code.split(';').filter(is_export).flat_map(paths);
    let exported: BTreeMap<&str, usize> = exports
        .filter_map(|path| Some((*path.last()?, layer_of(root.resolve(&path)?.first()?)?)))
        .collect();

    let mut wrong = Vec::new();
    for source in sources {
        let code = source.code.replace("pub(in crate::file)", "");
        let statements = code.split(';').filter(|it| source.name != ROOT || !is_export(it));
        for path in statements.flat_map(paths) {
            let Some(target) = source.resolve(&path) else { continue };
            let top = target.first().copied().unwrap_or(ROOT);
            let layer = layer_of(top).or(exported.get(top).copied()).unwrap_or(root.layer);
            if layer > source.layer {
                wrong.push(format!("{} uses {}", source.name, path.join("::")));
            }
        }
    }
    wrong
}

/// Lists the calls of a method of `FileStore` that a higher layer defines. Such a call needs no
/// import. It is recognised if its receiver is named `self` or `store`.
fn upward_calls(sources: &[Source]) -> Vec<String> {
    let mut defined: BTreeMap<&str, usize> = BTreeMap::new();
    for source in sources {
        for pair in source.store_impls().map(tokens).collect::<Vec<_>>().concat().windows(2) {
            if let ["fn", name] = *pair {
                // An inherent method hides the method of `Store` that has the same name.
                let layer = defined.entry(name).or_insert(source.layer);
                *layer = source.layer.min(*layer);
            }
        }
    }

    let mut wrong = Vec::new();
    for source in sources {
        let own = source.store_impls().map(|code| (code, ["self", "Self"]));
        for (code, [value, type_name]) in own.chain([(&*source.code, ["store", "FileStore"])]) {
            for call in tokens(code).windows(4) {
                let name = match *call {
                    [receiver, ".", name, "("] if receiver == value => name,
                    [receiver, "::", name, _] if receiver == type_name => name,
                    _ => continue,
                };
                if defined.get(name).is_some_and(|layer| *layer > source.layer) {
                    wrong.push(format!("{} calls {name}", source.name));
                }
            }
        }
    }
    wrong
}

#[test]
fn no_folder_of_the_file_store_imports_a_higher_folder() {
    let wrong = upward_paths(&sources());
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn no_method_of_the_file_store_calls_a_method_in_a_higher_folder() {
    let wrong = upward_calls(&sources());
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn an_upward_import_is_found_in_any_spelling() {
    let root = "mod block;\npub use self::open::audit;\n";
    for (name, code, is_upward) in [
        ("block/a.rs", "use crate::file::format::record;", false),
        ("block/a.rs", "use super::{Block, b::{self, C}};", false),
        ("block/a.rs", "pub(in crate::file) fn a() {}", false),
        ("block/a.rs", "use crate::file::cache::BlockCache;", true),
        ("block/a.rs", "use crate::file::{\n    format::{a, b},\n    cache::C,\n};", true),
        ("block/a.rs", "use crate::{error::E, file::read::R};", true),
        ("block/a.rs", "fn a() { super::super::write::b() }", true),
        ("block/mod.rs", "use super::FileStore;", true),
        ("block/mod.rs", "use super::*;", true),
        ("write/a.rs", "use crate::file::FileStore;", false),
        ("write/a.rs", "use crate::file::audit::Verdict;", true),
        ("mod.rs", "struct A(removal::B);", true),
    ] {
        let sources = [Source::new(ROOT, root), Source::new(name, code)];
        assert_eq!(!upward_paths(&sources).is_empty(), is_upward, "{name}: {code}");
    }
}

#[test]
fn an_upward_call_is_found() {
    let method = |name, body| format!("\nimpl FileStore {{\n    fn {name}() {{ {body} }}\n}}\n");
    let sources = [
        Source::new("write/a.rs", &method("low", "self\n.high()")),
        Source::new("read/b.rs", &method("high", "self.low()")),
    ];
    assert_eq!(upward_calls(&sources), ["write/a.rs calls high"]);
}
