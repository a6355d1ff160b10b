//! The parameters of `/statusz`, and the part of a snapshot that they select.
//!
//! The filters apply to all lists, so that the view of a server, stream or consumer needs only one
//! request. Order and paging apply to the list that `list` names; the other lists show their first
//! rows.

use super::assets::{AssetRow, ConsumerRow, StreamRow};
use super::clients::Client;
use super::links::LinkRow;
use super::servers::ServerRow;
use super::snapshot::{Snapshot, Summary, add};
use crate::monitor::history::INTERVAL;
use crate::monitor::parameters;
use crate::monitor::problems::Problem;
use nats_base::http::query::Query;
use parser::compat::quote::quoted;
use serde::Serialize;
use std::cmp::Ordering;

/// The number of rows shown for the list that a request names, and for the other lists.
const PAGE_ROWS: usize = 50;
const FIRST_ROWS: usize = 10;

/// The parameters of a request. An empty filter matches everything.
pub(super) struct Selection<'a> {
    /// Search words in lower case. Each must occur in a name or subject of the row.
    words: Vec<String>,
    server: &'a str,
    account: &'a str,
    stream: &'a str,
    consumer: &'a str,
    list: &'a str,
    sort: &'a str,
    descending: bool,
    offset: usize,
}

#[derive(Serialize)]
pub(super) struct Document<'a> {
    #[serde(flatten)]
    summary: &'a Summary,
    /// Seconds since the gathering of these figures started.
    age: f64,
    problems: Page<'a, Problem>,
    servers: Page<'a, ServerRow>,
    streams: Page<'a, StreamRow>,
    consumers: Page<'a, ConsumerRow>,
    links: Page<'a, LinkRow>,
    /// The busiest connections of this server.
    clients: &'a [Client],
    traffic: SelectedTraffic,
}

#[derive(Serialize)]
struct Page<'a, T> {
    /// The number of rows that match the filters. `rows` contains those from `offset` on.
    total: usize,
    offset: usize,
    limit: usize,
    rows: Vec<&'a T>,
}

/// The client traffic of the selected servers that keep a history.
#[derive(Serialize)]
struct SelectedTraffic {
    servers: usize,
    /// Seconds between two entries of `rates`.
    interval: u64,
    /// Per second, oldest first: messages and bytes in, messages and bytes out.
    rates: Vec<[f64; 4]>,
}

/// A row's value in a column.
#[derive(PartialEq, PartialOrd)]
enum Cell<'a> {
    Number(f64),
    Text(&'a str),
}

/// The name of a column, and how to read it; `None` is an unknown value.
type Column<T> = (&'static str, fn(&T) -> Option<Cell<'_>>);

fn text(text: &str) -> Option<Cell<'_>> {
    Some(Cell::Text(text))
}

fn count(count: u64) -> Option<Cell<'static>> {
    Some(Cell::Number(count as f64))
}

const SERVER_COLUMNS: [Column<ServerRow>; 10] = [
    ("name", |row| text(&row.name)),
    ("state", |row| count(row.state as u64)),
    ("connections", |row| count(row.figures.as_ref()?.connections)),
    ("in", |row| Some(Cell::Number(row.figures.as_ref()?.rates?[0]))),
    ("out", |row| Some(Cell::Number(row.figures.as_ref()?.rates?[2]))),
    ("cpu", |row| Some(Cell::Number(row.figures.as_ref()?.cpu))),
    ("memory", |row| count(row.figures.as_ref()?.memory)),
    ("stored", |row| count(row.storage.as_ref()?.bytes)),
    ("free_disk", |row| count(row.storage.as_ref()?.free_disk?)),
    ("sync", |row| row.storage.as_ref()?.sync_seconds.map(Cell::Number)),
];

const STREAM_COLUMNS: [Column<StreamRow>; 8] = [
    ("name", |row| text(&row.name)),
    ("account", |row| text(&row.account_name)),
    ("state", |row| count(row.state as u64)),
    ("leader", |row| text(row.leader.as_ref()?)),
    ("messages", |row| count(row.figures.as_ref()?.messages)),
    ("bytes", |row| count(row.figures.as_ref()?.bytes)),
    ("rate", |row| row.figures.as_ref()?.rate.map(Cell::Number)),
    ("consumers", |row| count(row.figures.as_ref()?.consumers as u64)),
];

const CONSUMER_COLUMNS: [Column<ConsumerRow>; 9] = [
    ("name", |row| text(&row.name)),
    ("stream", |row| text(&row.stream)),
    ("account", |row| text(&row.account_name)),
    ("state", |row| count(row.state as u64)),
    ("leader", |row| text(row.leader.as_ref()?)),
    ("pending", |row| count(row.figures.as_ref()?.pending)),
    ("unacknowledged", |row| count(row.figures.as_ref()?.unacknowledged)),
    ("redelivered", |row| count(row.figures.as_ref()?.redelivered)),
    ("rate", |row| row.figures.as_ref()?.rate.map(Cell::Number)),
];

const LINK_COLUMNS: [Column<LinkRow>; 8] = [
    ("name", |row| text(&row.name)),
    ("kind", |row| text(row.kind)),
    ("server", |row| text(&row.server)),
    ("account", |row| text(&row.account)),
    ("state", |row| count(row.state as u64)),
    ("rtt", |row| row.figures.as_ref()?.rtt_seconds.map(Cell::Number)),
    ("received", |row| count(row.figures.as_ref()?.received?)),
    ("sent", |row| count(row.figures.as_ref()?.sent)),
];

impl<'a> Selection<'a> {
    /// # Errors
    /// Returns the body of the 400 response.
    pub(super) fn from_query(query: &'a Query) -> Result<Selection<'a>, String> {
        const MAX_WORDS: usize = 8;
        let list = query.get("list");
        if !["", "problems", "servers", "streams", "consumers", "links"].contains(&list) {
            return Err(format!("unknown list {}", quoted(list)));
        }
        let words: Vec<String> = query.get("q").split_whitespace().map(str::to_lowercase).collect();
        if words.len() > MAX_WORDS {
            return Err(format!("a search has at most {MAX_WORDS} words"));
        }
        Ok(Selection {
            words,
            server: query.get("server"),
            account: query.get("account"),
            stream: query.get("stream"),
            consumer: query.get("consumer"),
            list,
            sort: query.get("sort"),
            descending: parameters::bool(query, "desc")?,
            offset: usize::try_from(parameters::uint64(query, "offset")?).unwrap_or(usize::MAX),
        })
    }

    /// # Errors
    /// The list has no column of the name in `sort`.
    pub(super) fn document<'s>(&self, snapshot: &'s Snapshot) -> Result<Document<'s>, String> {
        let is_on_server = |name: &str| passes(self.server, name);
        let servers = snapshot.servers.iter().filter(|row| is_on_server(&row.name));
        let traffic = SelectedTraffic::of(servers.clone());
        let servers = servers.filter(|row| self.finds([row.name.as_str()].into_iter()));
        let streams = snapshot.streams.iter().filter(|row| self.selects(row));
        let consumers = snapshot.consumers.iter();
        let consumers =
            consumers.filter(|row| passes(self.consumer, &row.name) && self.selects(row));
        let links = snapshot.links.iter().filter(|row| {
            let names = [row.kind, &row.name, &row.server, &row.account];
            is_on_server(&row.server) && self.finds(names.into_iter())
        });
        let problems = snapshot.problems.iter().filter(|problem| self.selects_problem(problem));

        Ok(Document {
            summary: &snapshot.summary,
            age: snapshot.at.elapsed().as_secs_f64(),
            problems: self.page("problems", problems.collect(), &[])?,
            servers: self.page("servers", servers.collect(), &SERVER_COLUMNS)?,
            streams: self.page("streams", streams.collect(), &STREAM_COLUMNS)?,
            consumers: self.page("consumers", consumers.collect(), &CONSUMER_COLUMNS)?,
            links: self.page("links", links.collect(), &LINK_COLUMNS)?,
            clients: &snapshot.clients.busiest,
            traffic,
        })
    }

    fn selects_problem(&self, problem: &Problem) -> bool {
        let Problem { kind, title, server, place, .. } = problem;
        let texts =
            [kind, title, server, &place.account, &place.stream, &place.consumer, &place.item];
        passes(self.account, &place.account)
            && passes(self.stream, &place.stream)
            && passes(self.consumer, &place.consumer)
            && (passes(self.server, server) || self.server == place.item)
            && self.finds(texts.into_iter().map(String::as_str))
    }

    fn selects<F>(&self, row: &AssetRow<F>) -> bool {
        let names = [&row.name, &row.stream, &row.account_name];
        let subjects = row.settings.iter().flat_map(|settings| &settings.subjects);
        passes(self.account, &row.account)
            && passes(self.stream, &row.stream)
            && (self.server.is_empty() || row.replicas.iter().any(|it| it.name == self.server))
            && self.finds(names.into_iter().chain(subjects).map(String::as_str))
    }

    fn finds<'t>(&self, texts: impl Iterator<Item = &'t str>) -> bool {
        if self.words.is_empty() {
            return true;
        }
        let all = texts.collect::<Vec<_>>().join(" ").to_lowercase();
        self.words.iter().all(|word| all.contains(word))
    }

    fn page<'s, T>(
        &self,
        list: &str,
        mut rows: Vec<&'s T>,
        columns: &[Column<T>],
    ) -> Result<Page<'s, T>, String> {
        let is_named = list == self.list;
        if is_named && !self.sort.is_empty() {
            let column = columns.iter().find(|(name, _)| *name == self.sort);
            let (_, cell) =
                column.ok_or_else(|| format!("{list} have no column {}", quoted(self.sort)))?;
            rows.sort_by(|a, b| match (cell(a), cell(b)) {
                (Some(a), Some(b)) => {
                    // No figure is NaN.
                    let order = a.partial_cmp(&b).unwrap_or(Ordering::Equal);
                    if self.descending { order.reverse() } else { order }
                }
                // Unknown values come last in both directions.
                (a, b) => a.is_none().cmp(&b.is_none()),
            });
        }

        let (offset, limit) = if is_named { (self.offset, PAGE_ROWS) } else { (0, FIRST_ROWS) };
        let total = rows.len();
        Ok(Page { total, offset, limit, rows: rows.into_iter().skip(offset).take(limit).collect() })
    }
}

fn passes(filter: &str, name: &str) -> bool {
    filter.is_empty() || filter == name
}

impl SelectedTraffic {
    /// Sums the histories, aligned at their newest entries, because a server that started later has
    /// a shorter history.
    fn of<'s>(servers: impl Iterator<Item = &'s ServerRow>) -> SelectedTraffic {
        let histories: Vec<_> = servers.map(|it| &it.traffic).filter(|it| !it.is_empty()).collect();
        let mut rates = vec![[0.0; 4]; histories.iter().map(|it| it.len()).max().unwrap_or(0)];
        for history in &histories {
            for (sum, own) in rates.iter_mut().rev().zip(history.iter().rev()) {
                *sum = add(*sum, *own);
            }
        }
        SelectedTraffic { servers: histories.len(), interval: INTERVAL.as_secs(), rates }
    }
}
