//! Dependencies inside `src` point one way (ARCHITECTURE.md, "Layers"): a file names no module of a
//! layer above its own, and adds no methods to a type of a layer below.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

/// From the bottom up.
const LAYERS: [&str; 5] = ["base", "core", "connections", "services", "server"];

fn source() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

/// Every Rust file below `dir`, with its text.
pub fn files(dir: &Path) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&path).expect("text");
            found.push((path, text));
        }
    }
    found
}

/// The identifier that `text` begins with.
pub fn identifier(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
    &text[..end]
}

/// The lines of code in `text` that name a layer above `layer`. `crate::{…}` would hide the name,
/// so it counts too.
fn upward_lines(text: &str, layer: usize) -> Vec<&str> {
    let points_up = |path: &str| {
        LAYERS.iter().position(|name| *name == identifier(path)).is_none_or(|at| at > layer)
    };
    let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
    code.filter(|line| line.split("crate::").skip(1).any(points_up)).collect()
}

#[test]
fn every_module_is_in_a_layer() {
    for entry in std::fs::read_dir(source()).expect("src") {
        let name = entry.expect("an entry").file_name().into_string().expect("a name");
        assert!(LAYERS.contains(&&*name) || name == "lib.rs" || name == "main.rs", "src/{name}");
    }
}

#[test]
fn no_file_names_a_layer_above_its_own() {
    let mut wrong = Vec::new();
    for (layer, name) in LAYERS.iter().enumerate() {
        for (path, text) in files(&source().join(name)) {
            let lines = upward_lines(&text, layer);
            wrong.extend(lines.iter().map(|line| format!("{}: {line}", path.display())));
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

/// A lower layer could call such a method without naming the layer that has it.
#[test]
fn methods_of_a_type_are_in_the_layer_of_the_type() {
    for name in LAYERS {
        let files = files(&source().join(name));
        let declared: HashSet<&str> = ["struct ", "enum "]
            .iter()
            .flat_map(|keyword| files.iter().flat_map(move |(_, text)| text.split(keyword).skip(1)))
            .map(identifier)
            .collect();
        for (path, text) in &files {
            let blocks = text.lines().filter_map(|line| line.strip_prefix("impl "));
            for block in blocks.filter(|block| block.ends_with('{') && !block.contains(" for ")) {
                assert!(declared.contains(identifier(block)), "{}: impl {block}", path.display());
            }
        }
    }
}

#[test]
fn a_reference_against_the_direction_is_noticed() {
    let text = "use crate::base::json;\nuse crate::core::peers;\n// crate::server\n\
                let a = crate::services::start();\nuse crate::{server::Server};";
    let found = upward_lines(text, 1);
    assert_eq!(found, ["let a = crate::services::start();", "use crate::{server::Server};"]);
}

/// The folders of `cluster/src/shard`, from the bottom up.
const SHARD_LAYERS: [&str; 7] =
    ["groups", "requests", "replica", "assets", "meta", "monitor", "api"];

#[test]
fn the_folders_of_a_clustered_shard_depend_on_each_other_in_one_direction() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("cluster/src/shard");
    let mut wrong = Vec::new();
    for (layer, name) in SHARD_LAYERS.iter().enumerate() {
        for (path, text) in files(&root.join(name)) {
            let product = text.lines().take_while(|line| !line.ends_with("mod tests {"));
            for line in product.filter(|line| !line.trim_start().starts_with("//")) {
                let paths = ["crate::shard::", "super::"].map(|start| line.split(start).skip(1));
                let points_up = paths.into_iter().flatten().any(|rest| {
                    let mut items = rest.split(['{', ',']).map(|item| identifier(item.trim()));
                    items.any(|item| SHARD_LAYERS[layer + 1..].contains(&item))
                });
                wrong.extend(points_up.then(|| format!("{}: {line}", path.display())));
            }
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

/// Otherwise links would not learn of the subscription (docs/internals/connections.md).
#[test]
fn only_the_account_changes_its_subscriptions() {
    for (path, text) in files(&source()) {
        let code: String = text.split_whitespace().collect();
        let is_door = path.ends_with("account/interest.rs");
        assert!(is_door || !code.contains(".sublist."), "{} uses the field", path.display());
        for after in code.split(".sublist()").skip(1) {
            // A sublist that is bound to a name could be changed unseen.
            let method = after.strip_prefix('.').map(identifier);
            let changes = ["insert", "remove", "update_remote_queue_sub"];
            let reads = method.is_some_and(|name| !changes.iter().any(|it| name.starts_with(it)));
            assert!(reads, "{} may change a sublist: {method:?}", path.display());
        }
    }
}
