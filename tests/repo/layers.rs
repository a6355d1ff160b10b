//! The rules of ARCHITECTURE.md on dependencies that Cargo does not enforce.

use std::path::{Path, PathBuf};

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

/// The source folder of a library, such as `jetstream/store/src` for `jetstream_store`.
pub fn source_of(library: &str) -> PathBuf {
    match library.strip_prefix("nats_") {
        Some("server") => source(),
        Some(layer) => source().join(layer),
        None => Path::new(env!("CARGO_MANIFEST_DIR")).join(library.replace('_', "/")).join("src"),
    }
}

#[test]
fn messaging_depends_on_neither_the_store_nor_raft() {
    let allowed = ["jetstream-util", "jetstream-api", "cluster-links"];
    for dir in [
        "src/connections",
        "src/core",
        "src/base",
        "cluster/links",
        "jetstream/api",
        "jetstream/util",
    ] {
        for line in super::read(&format!("{dir}/Cargo.toml")).lines() {
            let name = line.split(['.', ' ']).next().unwrap_or(line);
            let is_engine = name.starts_with("jetstream") || name.starts_with("cluster");
            assert!(!is_engine || allowed.contains(&name), "{dir} depends on {name}");
        }
    }
}

/// Other systems have neither directory, so each use needs a fallback in `platform`.
#[test]
fn only_the_platform_crate_reads_proc_and_sys() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    for dir in ["src", "eventloop", "jetstream", "cluster"] {
        for (path, text) in files(&root.join(dir)) {
            let is_bench = path.components().any(|part| part.as_os_str() == "benches");
            let has_path = ["\"/proc/", "\"/proc\"", "\"/sys/"].iter().any(|it| text.contains(it));
            assert!(is_bench || !has_path, "{}", path.display());
        }
    }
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

/// Links would not learn of a subscription that other code adds to a sublist directly
/// (docs/internals/connections.md).
#[test]
fn only_the_account_interest_module_modifies_a_sublist() {
    for (path, text) in files(&source()) {
        let code: String = text.split_whitespace().collect();
        let is_door = path.ends_with("account/interest.rs");
        assert!(is_door || !code.contains(".sublist."), "{} uses the field", path.display());
        for after in code.split(".sublist()").skip(1) {
            // A sublist that is bound to a variable could be changed without this test noticing.
            let method = after.strip_prefix('.').map(identifier);
            let changes = ["insert", "remove", "update_remote_queue_sub"];
            let reads = method.is_some_and(|name| !changes.iter().any(|it| name.starts_with(it)));
            assert!(reads, "{} may change a sublist: {method:?}", path.display());
        }
    }
}
