//! The rules of ARCHITECTURE.md on dependencies that Cargo does not enforce.

use super::paths::paths;
use std::collections::{BTreeMap, BTreeSet};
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

/// Returns the module path of a file below a crate's `src`.
fn module_of(file: &str) -> Vec<&str> {
    file.trim_end_matches(".rs").split('/').filter(|it| !["mod", "lib"].contains(it)).collect()
}

/// Returns the files whose items each file of a crate names. `sources` has the text of each file, by
/// its path below `src`. A path through a re-export counts for the file that has the re-export.
fn imports(sources: &BTreeMap<String, String>) -> BTreeMap<&str, BTreeSet<&str>> {
    let modules: BTreeMap<_, _> = sources.keys().map(|it| (module_of(it), it.as_str())).collect();
    // `lib.rs` re-exports modules of lower crates, which cannot lead back into this crate.
    let lower = sources["lib.rs"].lines().filter_map(|line| line.strip_prefix("pub use cluster_"));
    let lower: Vec<&str> =
        lower.filter_map(|it| it.rsplit([' ', ':']).next()).map(identifier).collect();
    let target = |file: &str, path: &[&str]| {
        let mut module = module_of(file);
        let is_child = modules.contains_key(&[&module[..], &path[..1]].concat());
        if !is_child && !["crate", "super", "self"].contains(&path[0]) {
            return None;
        }
        for segment in path {
            match *segment {
                "crate" => module.clear(),
                "super" => drop(module.pop()),
                "self" => {}
                name => module.push(name),
            }
        }
        if module.first().is_some_and(|top| lower.contains(top)) {
            return None;
        }
        let mut prefixes = (0..=module.len()).rev().map(|len| &module[..len]);
        prefixes
            .find_map(|prefix| modules.iter().find(|(it, _)| *it == prefix))
            .map(|(_, file)| *file)
    };

    let mut found = BTreeMap::new();
    for (file, text) in sources {
        let product = text.lines().take_while(|line| *line != "mod tests {");
        let code: Vec<&str> = product.filter(|line| !line.trim_start().starts_with("//")).collect();
        let code = code.join("\n").replace("pub(in crate::shard)", "");
        found.insert(
            file.as_str(),
            paths(&code).iter().filter_map(|path| target(file, path)).collect(),
        );
    }
    found
}

/// Lists the imports from one folder into another that are part of a cycle.
fn cycles_across_folders(sources: &BTreeMap<String, String>) -> Vec<String> {
    let imports = imports(sources);
    let leads_to = |from: &str, to: &str| {
        let (mut seen, mut open) = (BTreeSet::new(), vec![from]);
        while let Some(file) = open.pop() {
            open.extend(imports[file].iter().filter(|next| seen.insert(**next)));
        }
        seen.contains(to)
    };

    let mut wrong = Vec::new();
    for (file, targets) in &imports {
        let outside =
            targets.iter().filter(|it| Path::new(it).parent() != Path::new(file).parent());
        wrong.extend(outside.filter(|it| leads_to(it, file)).map(|it| format!("{file} uses {it}")));
    }
    wrong
}

#[test]
fn no_import_cycle_of_the_cluster_spans_two_folders() {
    for dir in ["cluster/src", "cluster/meta/src", "cluster/replication/src"] {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join(dir);
        let name =
            |path: &Path| path.strip_prefix(&root).expect("a file below").display().to_string();
        let mut sources: BTreeMap<_, _> =
            files(&root).into_iter().map(|(path, text)| (name(&path), text)).collect();
        sources.retain(|file, _| !module_of(file).contains(&"tests"));
        let wrong = cycles_across_folders(&sources);
        assert!(wrong.is_empty(), "{dir}:\n{}", wrong.join("\n"));
    }
}

#[test]
fn a_cycle_is_found_through_a_shared_file_and_through_a_re_export() {
    for (lib, context, is_cycle) in [
        ("", "", false),
        ("", "use crate::{other::A, replica::{self, Work}};", true),
        ("", "fn a() { super::replica::b() }", true),
        ("pub use replica::Work;", "use crate::Work;", true),
        ("pub use replica::Work;", "// use crate::Work;\nmod tests {\nuse crate::Work;", false),
    ] {
        let replica = "use crate::context::Context;";
        let sources = [("lib.rs", lib), ("context.rs", context), ("replica/mod.rs", replica)];
        let sources = sources.map(|(file, text)| (file.to_owned(), text.to_owned())).into();
        assert_eq!(!cycles_across_folders(&sources).is_empty(), is_cycle, "{context}");
    }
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
