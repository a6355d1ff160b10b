//! Applies each command to the selected streams. The failure of one stream does not stop the others.

mod read;
mod save;

use crate::StartServer;
use crate::arguments::{Arguments, Choice, Command, ServerArguments};
use crate::error::{Error, Result};
use crate::nats::Client;
use crate::output::{Output, Status};
use crate::repository::Repository;
use crate::repository::directory::Directory;
use crate::repository::names::PointName;
use crate::verify::{TrialServer, private_directory};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The state that all commands share.
struct Context<'a> {
    arguments: &'a Arguments,
    output: Output,
}

pub(crate) fn run(arguments: &Arguments, start_server: StartServer) -> Status {
    let cx = Context { arguments, output: Output::new(arguments.json) };
    let status = match &arguments.command {
        Command::Save(wanted) => save::run(&cx, wanted),
        Command::List { from } => read::list(&cx, from),
        Command::Verify(choice) => cx.open(&choice.from).and_then(|repository| {
            let mut server = TrialServer::start(start_server, arguments.timeout)?;
            read::verify(&cx, &repository, choice, &mut server)
        }),
        Command::Export { choice, output } => read::export(&cx, choice, output),
        Command::Restore { choice, replicas, no_placement, server } => {
            read::restore(&cx, choice, server, *replicas, *no_placement)
        }
        Command::Rehearse(server) => rehearse(&cx, server, start_server),
    };
    status.unwrap_or_else(|error| cx.output.cannot_run(error))
}

impl Context<'_> {
    fn open(&self, location: &str) -> Result<Repository> {
        Repository::open(location, self.arguments.key_file.as_deref(), self.arguments.timeout)
    }

    fn client(&self, server: &ServerArguments) -> Result<Client> {
        Client::new(server, self.arguments.timeout)
    }
}

/// Saves and verifies one stream at a time, so that the temporary files hold only one stream.
fn rehearse(
    cx: &Context<'_>,
    server: &ServerArguments,
    start_server: StartServer,
) -> Result<Status> {
    let mut client = cx.client(server)?;
    let streams = save::selected_streams(cx, &mut client)?;
    if streams.is_empty() {
        return Err(Error::Refused(
            "this account has no streams, so there is nothing to rehearse".into(),
        ));
    }
    let mut trial = TrialServer::start(start_server, cx.arguments.timeout)?;

    let mut statuses = Vec::new();
    for stream in &streams {
        let dir = private_directory()?;
        let repository = Repository::new(Box::new(Directory(dir.path().into())), None);
        let status =
            save::once(cx, &repository, &mut client, stream, None).and_then(|(saved, _)| {
                let choice = Choice { allow_incomplete: true, ..Choice::default() };
                let point = read::choose(cx, &repository, &choice, stream)?;
                Ok(saved.and(read::verify_point(cx, &repository, &point, &mut trial)?))
            });
        statuses.push(status.unwrap_or_else(|error| cx.output.failed(stream, error)));
    }

    let status = statuses.iter().fold(Status::Success, |all, one| all.and(*one));
    let (total, passed) =
        (streams.len(), statuses.iter().filter(|it| **it == Status::Success).count());
    let (verdict, advice) = match status {
        Status::Success => ("passed", ""),
        Status::Incomplete => ("inconclusive", " The other snapshots were incomplete: see above."),
        _ => ("failed", " See the errors above."),
    };
    let text = format!(
        "Verdict: {verdict}. {passed} of {total} streams have the same messages and consumer \
         positions on this server.{advice}"
    );
    cx.output.result(text, json!({"verdict": verdict, "streams": total, "passed": passed}));
    Ok(status)
}

/// The JSON that describes a point.
fn row(stream: &str, status: &str, name: &PointName) -> Value {
    let PointName { object, time, messages, .. } = name;
    json!({"stream": stream, "status": status, "time": time, "messages": messages, "object": object})
}

/// The streams that a stream with this configuration mirrors or sources.
fn origins(config: &Value) -> BTreeSet<String> {
    let sources = config["sources"].as_array().into_iter().flatten();
    sources
        .chain([&config["mirror"]])
        .filter_map(|it| Some(it["name"].as_str()?.to_owned()))
        .collect()
}

/// Orders streams so that each origin precedes its mirrors and sources.
fn origins_first(origins: &BTreeMap<String, BTreeSet<String>>) -> Vec<String> {
    let mut left: Vec<&String> = origins.keys().collect();
    let mut ordered = Vec::new();
    while !left.is_empty() {
        let waits = |stream: &&String| {
            origins[*stream].iter().any(|origin| origin != *stream && left.contains(&origin))
        };
        let (waiting, ready): (Vec<&String>, Vec<&String>) = left.iter().copied().partition(waits);
        if ready.is_empty() {
            // Streams that source from each other cannot be ordered.
            ordered.extend(waiting.into_iter().cloned());
            break;
        }
        ordered.extend(ready.into_iter().cloned());
        left = waiting;
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_streams_are_sorted_before_their_mirrors_and_sourcing_streams() {
        let configs = json!({
            "A": {"mirror": {"name": "B"}},
            "B": {"sources": [{"name": "C"}, {"name": "ELSEWHERE"}]},
            "C": null,
            "X": {"sources": [{"name": "Y"}]},
            "Y": {"sources": [{"name": "X"}]},
        });
        let configs = configs.as_object().expect("a map").iter();
        let origins = configs.map(|(name, config)| (name.clone(), origins(config))).collect();
        assert_eq!(origins_first(&origins), ["C", "B", "A", "X", "Y"]);
    }
}
