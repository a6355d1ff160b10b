//! Every call, field, header, acknowledgement and extension that the server knows is drawn by some
//! program, or is listed in `not_drawn.txt` with a reason. The names come from the server's source.

use std::collections::BTreeSet;

/// The runner's source files. They are searched too, because the runner adds calls, fields and
/// headers of its own to a program's requests.
const RUNNER: [&str; 4] = [
    include_str!("../../src/run/operator.rs"),
    include_str!("../../src/run/producers.rs"),
    include_str!("../../src/run/readers.rs"),
    include_str!("../../src/run/workers.rs"),
];

fn source_of(path: &str) -> String {
    let text = std::fs::read_to_string(format!("{}/../../{path}", env!("CARGO_MANIFEST_DIR")));
    text.expect(path).split("#[cfg(test)]").next().expect("a start").to_owned()
}

fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('"').skip(1).step_by(2)
}

/// Each name that the server knows, and whether the name is drawn.
fn names(steps: &BTreeSet<String>) -> Vec<(String, bool)> {
    let sent_by = |is_wanted: &dyn Fn(&str) -> bool| {
        let steps =
            steps.iter().filter(|step| is_wanted(step.split(' ').next().unwrap_or_default()));
        Vec::from_iter(steps.map(String::as_str).chain(RUNNER)).join("\n")
    };
    let all = sent_by(&|_| true);
    let mut names = Vec::new();

    for path in ["jetstream/api/src/subjects.rs", "cluster/src/shard/api/admin.rs"] {
        let source = source_of(path);
        let arms = source.lines().map(str::trim).filter(|line| line.starts_with("[\""));
        for (pattern, _) in arms.filter_map(|line| line.split_once(']')) {
            let call = Vec::from_iter(quoted(pattern)).join(".");
            names.push((call.clone(), all.contains(&format!("\"{call}"))));
        }
    }

    // The shapes from `LOST` on describe files, and the state in a restore.
    let shapes = source_of("jetstream/api/src/shapes.rs");
    let (shapes, _) = shapes.split_once("static LOST").expect("the end of the requests");
    let of_streams = sent_by(&|verb| verb.ends_with("stream") || verb == "call");
    let of_consumers = sent_by(&|verb| verb == "consumer");
    let of_requests = sent_by(&|verb| !verb.ends_with("stream") && verb != "consumer");
    for shape in shapes.replace("'static", "").split("static ").skip(1) {
        let (object, body) = shape.split_once(':').expect("a type");
        let sent = match object {
            "CONSUMER_CONFIG" => &of_consumers,
            _ if object.ends_with("_REQUEST") => &of_requests,
            _ => &of_streams,
        };
        let body: String = body.split_whitespace().collect();
        let fields = body.split("(\"").filter_map(|rest| Some(rest.split_once("\",")?.0));
        for field in
            fields.filter(|name| name.chars().all(|it| it.is_ascii_lowercase() || it == '_'))
        {
            let is_drawn = sent.contains(&format!("\"{field}\":"))
                || sent.contains(&format!("[\"{field}\"] = "));
            names.push((format!("{object}.{field}"), is_drawn));
        }
    }

    for path in [
        "jetstream/api/src/headers.rs",
        "jetstream/consumer/src/acks.rs",
        "jetstream/api/src/consumer/config/extensions.rs",
        "jetstream/api/src/guarantees.rs",
        "jetstream/api/src/rate_limit.rs",
        "jetstream/api/src/stream/start_over.rs",
    ] {
        for constant in source_of(path).split("const ").skip(1) {
            let (definition, _) = constant.split_once(';').unwrap_or_default();
            if definition.contains(": &str =") || definition.contains(": &[u8] = b\"") {
                let words = quoted(definition).filter(|name| !name.contains(' '));
                names.extend(
                    words.map(|name| (name.to_owned(), all.contains(&format!("\"{name}\"")))),
                );
            }
        }
    }
    names
}

#[test]
fn every_api_feature_is_generated_or_listed_as_excluded() {
    // Some features occur only in racing programs, and all programs for processes race.
    let racing = (0..400).map(swarm::generate_for_processes);
    let programs = racing.chain((0..2_000).map(swarm::generate)).map(|program| program.to_string());
    let steps = programs.flat_map(|text| Vec::from_iter(text.lines().map(str::to_owned))).collect();
    let names = names(&steps);
    assert!(names.len() > 150, "only {} names were found in the server's source", names.len());

    let undrawn: BTreeSet<&str> =
        names.iter().filter(|(_, is_drawn)| !is_drawn).map(|(name, _)| name.as_str()).collect();
    let list = source_of("tests/swarm/not_drawn.txt");
    let lines = list.lines().filter(|line| !line.starts_with('#'));
    let listed: BTreeSet<&str> = lines.flat_map(str::split_whitespace).collect();
    let unlisted = Vec::from_iter(undrawn.difference(&listed));
    assert!(unlisted.is_empty(), "draw these, or list them with a reason: {unlisted:?}");
    let stale = Vec::from_iter(listed.difference(&undrawn));
    assert!(stale.is_empty(), "these are listed, but are drawn or unknown: {stale:?}");
}
