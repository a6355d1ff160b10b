//! Tests of several servers, written as scripts: one command a line, `#` begins a comment, and a
//! line that ends with `\` goes on in the next one.
//!
//! | Command | Meaning |
//! |---|---|
//! | `start A B words`, `reload A B words` | starts or reloads servers; see [`config`] for the words |
//! | `refuse A words => text`, `fail A words => text` | the reload is refused, or the start fails, with that text |
//! | `kill A`, `signal A TERM`, `restart A` | ends a server, or starts it again on the same ports |
//! | `let name text` | defines `%name` |
//! | `read name A /path json.path` | defines `%name` as what monitoring shows there |
//! | `each x y: command; command`, `each 1..9: …` | repeats commands, with the word or number as `%_` |
//! | `count A,B 2..5 text` | waits until their logs together have that many such lines |
//! | `carried P 10..99` | that many bytes have passed the proxy since the last such command |
//! | `peers A=2`, `routes A=8`, `leafs A=1`, `gateways A=1/2` | waits for these counts (outbound/inbound) |
//! | `see A /path checks`, `log A,B text`, `nolog A text` | looks at monitoring ([`json`]) or the log of one of them |
//! | `sockets A 4` | waits until `A` holds that many TCP sockets that do not listen |
//! | `fault A text` | the script provokes a parse error with that text on a link of `A` |
//! | `interest A subject 1` | waits until links have told `A` of that many such subscriptions |
//! | `remember A`, `same A`, `new A` | whether `A` has the same links as before, or only new ones |
//! | `sub`, `unsub`, `close`, `pub`, `ask`, `request`, `store`, `event`, `trace` | clients, see [`traffic`] |
//! | `line P A.route`, `cut P`, `hold P`, `pass P`, `delay P ms` | a proxy before a port, which stands for a server |
//! | `cut P 1` | cuts only that many of the proxy's connections, the oldest ones |
//! | `client a A/user`, `route r A {info}`, `gateway g A {info}`, `leaf l A {connect}`, `open x A.port` | actors |
//! | `listen P`, `accept x P {info}` | a server that the test plays, and an actor for its next connection |
//! | `a> …`, `a< …`, `a=`, `a!` | what actors say and hear, see [`crate::script`] |
//! | `answer a text` | the client or leafnode `a` answers the next request |
//! | `a: bytes`, `a~ text`, `a? checks`, `a.` | sends (`~` ends lines); reads up to a text, such JSON, or the end |
//! | `a* text checks` | the next INFO with that text passes these checks |
//! | `ours A,B command` | marks what Go servers do differently: skips the command if one of these is the peer program |
//! | `ours A,B` | the same for the rest of the script |
//!
//! Ranges include their end. The commands of [`PLURAL`] take lists: `pub A,B/user …` runs for
//! `A/user` and `B/user`.
//!
//! With `NATS_PEER_BIN`, every second server is that program; `NATS_PEER_FIRST` makes it begin with
//! the first, and `NATS_PEER_ALL` uses it for all servers.

mod config;
mod json;
mod ports;
mod traffic;

use crate::script::{Actor, play};
use config::Certificates;
use ports::Ports;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};
use support::harness::Proxy;
use support::{DEADLINE, Server, Wire};

/// Commands that run once for each name of a list.
const PLURAL: [&str; 7] = ["see", "nolog", "interest", "pub", "ask", "unsub", "close"];

/// Runs a script.
pub fn run(script: &str) {
    Topology::default().run(script);
}

/// Runs a script once for each row, in which `|` separates the values of `%1`, `%2` and so on.
pub fn for_each(rows: &[&str], script: &str) {
    for row in rows {
        println!("---- with {row}");
        let mut topology = Topology::default();
        for (at, value) in row.split('|').enumerate() {
            topology.set(&(at + 1).to_string(), value.trim());
        }
        topology.run(script);
    }
}

/// Polls until `look` succeeds. On timeout, fails with its last error.
fn eventually<T>(mut look: impl FnMut() -> Result<T, String>) -> T {
    let (until, mut pause) = (Instant::now() + DEADLINE, Duration::from_millis(1));
    loop {
        match look() {
            Ok(found) => return found,
            Err(wrong) => assert!(Instant::now() < until, "{wrong}"),
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(Duration::from_millis(40));
    }
}

/// Servers, and everything that is connected to them.
#[derive(Default)]
pub struct Topology {
    servers: BTreeMap<String, Server>,
    /// The last configuration of each server, in the order of their first starts.
    configs: Vec<(String, String)>,
    /// The cluster of each server that has a gateway.
    clusters: BTreeMap<String, String>,
    variables: BTreeMap<String, String>,
    certificates: Option<Certificates>,
    ports: Ports,
    lines: BTreeMap<String, Proxy>,
    listeners: BTreeMap<String, TcpListener>,
    actors: BTreeMap<char, Actor>,
    remembered: BTreeMap<String, BTreeSet<u64>>,
    clients: traffic::Clients,
}

impl Topology {
    /// Defines `%name`.
    pub fn set(&mut self, name: &str, value: impl Into<String>) -> &mut Topology {
        self.variables.insert(name.to_owned(), value.into());
        self
    }

    /// A server that is running.
    pub fn server(&self, name: &str) -> &Server {
        self.servers.get(name).unwrap_or_else(|| panic!("{name} is not running"))
    }

    /// The address of a port, such as `A.route`.
    pub fn address(&mut self, name: &str) -> std::net::SocketAddr {
        self.ports.address(name)
    }

    /// Runs a script; the servers stay for the next one.
    pub fn run(&mut self, script: &str) -> &mut Topology {
        let script = script.split("\\\n").map(str::trim).collect::<Vec<_>>().join(" ");
        let lines = script.lines().map(str::trim);
        let mut lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#')).peekable();
        while let Some(line) = lines.next() {
            println!("{line}");
            let mut line = self.expand(line);
            if let ("ours", rest) = split(&line) {
                let (names, command) = split(rest);
                let is_skipped = names.split(',').any(|name| self.peer_program(name).is_some());
                match (is_skipped, command) {
                    (true, "") => break,
                    (true, _) => continue,
                    (false, _) => line = command.to_owned(),
                }
            }
            // Consecutive lines that one actor expects may arrive in any order.
            while line.get(1..2) == Some("<")
                && let Some(more) = lines.next_if(|next| next.starts_with(&line[..2]))
            {
                line = format!("{line}\n{}", self.expand(more));
            }
            self.command(&line);
        }
        self.clients.check_strays();
        self
    }

    fn command(&mut self, line: &str) {
        let (word, rest) = split(line);
        let (name, more) = split(rest);
        if PLURAL.contains(&word) && name.contains(',') {
            let (names, user) = name.split_at(name.find('/').unwrap_or(name.len()));
            return names
                .split(',')
                .for_each(|name| self.command(&format!("{word} {name}{user} {more}")));
        }
        match word {
            "" => {}
            "each" => self.repeat(rest),
            "read" => {
                let (server, paths) = split(more);
                let (page, path) = split(paths);
                let value = eventually(|| {
                    let document = self.server(server).monitor(page);
                    json::select(&document, path).pop().map(json::text).ok_or(format!("no {path}"))
                });
                self.set(name, value);
            }
            "count" => eventually(|| {
                let (wanted, text) = split(more);
                let lines = name.split(',').flat_map(|name| self.server(name).log_lines());
                within(lines.filter(|line| line.contains(text)).count(), wanted)
            }),
            "carried" => within(self.lines[name].take_carried_bytes(), more).expect("bytes"),
            "size" => self.clients.set_size(name.parse().expect("bytes")),
            "let" => drop(self.set(name, more)),
            "start" | "reload" => {
                let (names, words) = config::names(rest);
                for name in names {
                    let config = self.configure(name, words);
                    if word == "start" {
                        self.start(name, config);
                    } else {
                        self.reload(name, config).expect("a reload");
                    }
                }
            }
            "refuse" | "fail" => {
                let (words, text) = more.rsplit_once("=>").expect("a text");
                let config = self.configure(name, words);
                let said = if word == "refuse" {
                    self.reload(name, config).expect_err("a refusal")
                } else {
                    let (code, output) = Server::launch(Some(&config), &[]).wait_for_exit();
                    assert_eq!(code, Some(1), "{output}");
                    output
                };
                assert!(said.contains(text.trim()), "{said}");
            }
            "kill" => rest.split(' ').for_each(|name| self.kill(name)),
            "signal" => {
                self.clients.forget_server(name);
                self.server(name).signal(more);
            }
            "restart" => {
                self.kill(name);
                let known = self.configs.iter().find(|(known, _)| known == name);
                self.start(name, known.expect("a server").1.clone());
            }
            "peers" | "routes" | "leafs" | "gateways" => self.wait_for_counts(word, rest),
            "see" => {
                let (path, checks) = split(more);
                eventually(|| json::check(&self.server(name).monitor(path), checks));
            }
            "log" => eventually(|| {
                let mut lines = name.split(',').flat_map(|name| self.server(name).log_lines());
                lines.any(|line| line.contains(more)).then_some(()).ok_or("no such line".to_owned())
            }),
            "fault" => self.server(name).allow_fault(more),
            "nolog" => {
                let lines = self.server(name).log_lines();
                assert_eq!(lines.iter().find(|line| line.contains(more)), None);
            }
            "interest" => {
                let (subject, count) = split(more);
                eventually(|| differs(&self.interest(name, subject).to_string(), count));
            }
            "remember" => {
                // `/varz` counts a peer a moment before its link is listed.
                eventually(|| {
                    if self.link_ids(name).is_empty() { Err("no link".to_owned()) } else { Ok(()) }
                });
                self.remembered.insert(name.to_owned(), self.link_ids(name));
            }
            "same" => assert_eq!(self.link_ids(name), self.remembered[name]),
            "new" => eventually(|| {
                let now = self.link_ids(name);
                let is_new = !now.is_empty() && now.is_disjoint(&self.remembered[name]);
                is_new.then_some(()).ok_or(format!("links {now:?}"))
            }),
            "line" => {
                let line = Proxy::to(self.ports.address(more));
                self.ports.stand_in(name, line.address);
                self.lines.insert(name.to_owned(), line);
            }
            "cut" if more.is_empty() => self.lines[name].close_oldest(usize::MAX),
            "cut" => self.lines[name].close_oldest(more.parse().expect("a count")),
            "sockets" => {
                eventually(|| differs(&self.server(name).tcp_connections().to_string(), more))
            }
            "hold" => self.lines[name].stall(),
            "pass" => self.lines[name].heal(),
            "delay" => {
                let delay = more.parse().expect("milliseconds");
                self.lines[name].throttle(std::time::Duration::from_millis(delay));
            }
            "listen" => {
                let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
                listener.set_nonblocking(true).expect("non-blocking");
                self.ports.stand_in(name, listener.local_addr().expect("an address"));
                self.listeners.insert(name.to_owned(), listener);
            }
            "client" | "route" | "gateway" | "leaf" | "open" | "accept" => {
                let actor = self.actor(word, more);
                self.actors.insert(name.chars().next().expect("a letter"), actor);
            }
            "answer" => {
                let actor = self.actors.get_mut(&name.chars().next().expect("a letter"));
                let actor = actor.expect("an actor");
                let request = actor.skip_to(|line| line.contains("MSG "));
                let (verb, at) = if request.starts_with("LMSG") { ("LMSG", 2) } else { ("PUB", 3) };
                let reply = request.split(' ').nth(at).expect("a reply subject");
                actor.say(format!("{verb} {reply} {}\r\n{more}\r\n", more.len()));
            }
            _ if word.len() == 2 => self.act(line),
            _ => self.clients.command(&self.servers, word, rest),
        }
    }

    fn repeat(&mut self, text: &str) {
        let (values, commands) = text.split_once(": ").expect("commands");
        let values: Vec<String> = match range(values) {
            Some(numbers) => numbers.map(|number| number.to_string()).collect(),
            None => values.split_whitespace().map(str::to_owned).collect(),
        };
        for value in values {
            for command in commands.replace("%_", &value).split("; ") {
                println!("  {command}");
                let command = self.expand(command.trim());
                self.command(&command);
            }
        }
    }

    /// The other server binary, if the server of that name runs it or will run it.
    fn peer_program(&self, name: &str) -> Option<std::path::PathBuf> {
        let known = self.configs.iter().position(|(known, _)| known == name);
        let is_set = |variable| std::env::var_os(variable).is_some();
        let is_even = known.unwrap_or(self.configs.len()).is_multiple_of(2);
        let is_peer = is_even == is_set("NATS_PEER_FIRST") || is_set("NATS_PEER_ALL");
        if is_peer { std::env::var_os("NATS_PEER_BIN").map(Into::into) } else { None }
    }

    fn start(&mut self, name: &str, config: String) {
        let known = self.configs.iter().position(|(known, _)| known == name);
        let at = known.unwrap_or(self.configs.len());
        let program = self.peer_program(name);
        self.kill(name);
        let server = Server::start_program(program.as_deref(), &config);
        if program.is_some() && config.contains("\ncluster {") {
            // A Go server says that it is ready before it listens for routes.
            server.wait_for_log("Listening for route connections");
        }
        self.servers.insert(name.to_owned(), server);
        self.configs.splice(at..at + usize::from(known.is_some()), [(name.to_owned(), config)]);
    }

    fn reload(&mut self, name: &str, config: String) -> Result<(), String> {
        let server = self.server(name);
        std::fs::write(server.path("server.conf"), &config).expect("written");
        server.reload_file()?;
        self.configs.iter_mut().find(|(known, _)| known == name).expect("a server").1 = config;
        Ok(())
    }

    fn kill(&mut self, name: &str) {
        self.clients.forget_server(name);
        self.servers.remove(name);
    }

    fn wait_for_counts(&self, what: &str, counts: &str) {
        for (names, count) in counts.split(' ').map(|word| word.split_once('=').expect("a count")) {
            for server in names.split(',').map(|name| self.server(name)) {
                let now = || match what {
                    "peers" => server.monitor("/varz")["remotes"].to_string(),
                    "routes" => server.monitor("/routez")["num_routes"].to_string(),
                    "leafs" => server.monitor("/leafz")["leafnodes"].to_string(),
                    _ => {
                        let gatewayz = server.monitor("/gatewayz");
                        let outbound = json::select(&gatewayz, "outbound_gateways.*").len();
                        let inbound = json::select(&gatewayz, "inbound_gateways.*.*").len();
                        let both = count.contains('/');
                        if both { format!("{outbound}/{inbound}") } else { outbound.to_string() }
                    }
                };
                eventually(|| differs(&now(), count));
            }
        }
    }

    /// Returns the values at these paths in the monitoring pages of routes, gateways and leafnodes.
    fn of_links(&self, name: &str, query: &str, paths: [&str; 3]) -> Vec<Value> {
        let pages = ["routez", "leafz", "gatewayz"].into_iter().zip(paths);
        let found = pages.flat_map(|(page, path)| {
            let document = self.server(name).monitor(&format!("/{page}{query}"));
            json::select(&document, path).into_iter().cloned().collect::<Vec<_>>()
        });
        found.collect()
    }

    fn interest(&self, name: &str, subject: &str) -> usize {
        let paths = [
            "routes.*.subscriptions_list.*",
            "leafs.*.subscriptions_list.*",
            "outbound_gateways.*.accounts.*.subscriptions_list.*",
        ];
        self.of_links(name, "?subs=1&accs=1", paths).iter().filter(|told| *told == subject).count()
    }

    fn link_ids(&self, name: &str) -> BTreeSet<u64> {
        let paths = ["routes.*.rid", "leafs.*.id", "outbound_gateways.*.connection.cid"];
        self.of_links(name, "", paths).iter().filter_map(Value::as_u64).collect()
    }

    fn actor(&mut self, kind: &str, rest: &str) -> Actor {
        let (at, members) = split(rest);
        let members = members.strip_prefix('{').and_then(|rest| rest.strip_suffix('}'));
        let members = members.unwrap_or_default();
        let mut port = |kind: &str| self.ports.address(&format!("{at}.{kind}"));
        match kind {
            "route" => Actor::route(port("route"), members),
            "leaf" => Actor::leaf(port("leaf"), members),
            "gateway" => {
                let mut actor = Actor::server(Wire::open(port("gateway")));
                let name = r#""gateway":"PLAYED""#;
                actor.say(format!("CONNECT {{{name}}}\r\nINFO {{{name},{members}}}\r\n"));
                actor.sync();
                actor
            }
            "open" => {
                let address = self.ports.address(at);
                let connect = || TcpStream::connect(address).map_err(|e| e.to_string());
                Actor::server(Wire::over(eventually(connect)))
            }
            "accept" => {
                let listener = &self.listeners[at];
                let (stream, _) = eventually(|| listener.accept().map_err(|e| e.to_string()));
                let mut actor = Actor::server(Wire::over(stream));
                if !members.is_empty() {
                    actor.say(format!("INFO {{{members}}}\r\n"));
                }
                actor
            }
            _ => {
                let (server, login) = traffic::login(at);
                Actor::client(self.server(server), login.trim_start_matches(','))
            }
        }
    }

    fn act(&mut self, line: &str) {
        let letter = line.chars().next().expect("a letter");
        let actor = self.actors.get_mut(&letter).unwrap_or_else(|| panic!("who is {letter}?"));
        let rest = line[2..].trim();
        match &line[1..2] {
            ":" => actor.say(rest.replace('~', "\r\n")),
            "~" => drop(actor.skip_to(|line| line.contains(rest))),
            "." => actor.skip_to_end(),
            "*" => {
                let (text, checks) = split(rest);
                let line = actor.skip_to(|line| line.starts_with("INFO ") && line.contains(text));
                json::check(&serde_json::from_str(split(&line).1).expect("JSON"), checks)
                    .expect("INFO");
            }
            "?" => drop(actor.skip_to(|line| {
                let object = line.find("{\"").and_then(|at| {
                    serde_json::Deserializer::from_str(&line[at..])
                        .into_iter::<Value>()
                        .next()?
                        .ok()
                });
                object.is_some_and(|object| json::check(&object, rest).is_ok())
            })),
            _ => play("actor", &mut [(letter, actor)], line),
        }
    }
}

impl Drop for Topology {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for (name, server) in self.servers.iter() {
            let lines = server.log_lines();
            for line in &lines[lines.len().saturating_sub(15)..] {
                println!("{name} | {line}");
            }
        }
    }
}

fn range(text: &str) -> Option<std::ops::RangeInclusive<usize>> {
    let (first, last) = text.split_once("..")?;
    Some(first.parse().ok()?..=if last.is_empty() { usize::MAX } else { last.parse().ok()? })
}

fn within(found: usize, wanted: &str) -> Result<(), String> {
    let holds = range(wanted).expect("a range").contains(&found);
    holds.then_some(()).ok_or(format!("{found} instead of {wanted}"))
}

fn differs(found: &str, wanted: &str) -> Result<(), String> {
    if found == wanted { Ok(()) } else { Err(format!("{found} instead of {wanted}")) }
}

/// The first word, and the rest.
fn split(text: &str) -> (&str, &str) {
    let (word, rest) = text.trim().split_once(' ').unwrap_or((text.trim(), ""));
    (word, rest.trim())
}
