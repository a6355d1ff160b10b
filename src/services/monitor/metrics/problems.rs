//! The metrics of the list of problems, and of the consumers with the largest backlogs. The number
//! of these metrics does not grow with the number of streams or consumers.

use super::families::labelled;
use super::jetstream::PREFIX;
use super::{SERVER_PREFIX, Scrape};
use crate::monitor::problems::Report;
use jetstream_api::problem::Kind;

/// The maximum number of problems of one kind that have a series of their own.
const MAX_OF_KIND: usize = 50;

pub(super) fn all(figures: &mut Scrape, report: &Report) {
    let Scrape { families, name: server, .. } = figures;
    let server = server.as_str();
    for kind in Kind::ALL {
        let name = kind.description().name;
        let problems = report.problems.iter().filter(|problem| problem.is(*kind));
        let labels = labelled(&[("kind", name), ("server_name", server)]);
        families.gauge(SERVER_PREFIX, "problems", &labels, problems.clone().count());

        for problem in problems.take(MAX_OF_KIND) {
            let labels = labelled(&[
                ("account", problem.place.account.as_str()),
                ("consumer_name", problem.place.consumer.as_str()),
                ("item", problem.place.item.as_str()),
                ("kind", name),
                ("server_name", server),
                ("stream_name", problem.place.stream.as_str()),
            ]);
            let since = problem.since.seconds();
            families.gauge(SERVER_PREFIX, "problem_start_time_seconds", &labels, since);
        }
    }

    for (figure, top) in ["pending", "ack_pending", "redelivered"].iter().zip(&report.top) {
        for (value, [account, stream, consumer]) in top.entries() {
            let labels = labelled(&[
                ("account", account.as_str()),
                ("consumer_name", consumer.as_str()),
                ("server_name", server),
                ("stream_name", stream.as_str()),
            ]);
            families.gauge(PREFIX, &format!("top_consumer_num_{figure}"), &labels, value);
        }
    }
}
