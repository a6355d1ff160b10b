//! Scripted conversations with a server: what each actor sends and must receive.
//!
//! Each line begins with the letter of an actor. `a> SUB foo 1` sends a command, and waits until it
//! is processed; a payload follows `|`, and `~` is a line ending in it. `a< MSG foo 1 2|ok` is the
//! line that must come next; several such lines of one actor may come in any order. `a=` asserts
//! that nothing more arrives, and `a!` that the connection is closed. Actors are clients, or
//! servers that the test plays. Played servers do not see INFO lines, or any traffic of the system
//! account.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::time::{Duration, Instant};
use support::{Server, Wire, wait_until};

/// How long an expected line may take.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A client or played server that talks with the server under test.
pub struct Actor {
    wire: Wire,
    /// Lines that have arrived, and that the script has not matched yet.
    last_seen: Vec<String>,
    /// Lines that scripts ignore unless they ask for them. See [`is_noise`].
    noise: Vec<String>,
    is_server: bool,
}

/// Returns whether scripts ignore this line. The system account and the servers' INFO are tested
/// elsewhere.
fn is_noise(line: &str) -> bool {
    let about_servers = ["$SYS", "$LDS.", "$GR.", "_GR_.>", "$JS.API", "gateway_cmd"];
    let responses = !line.contains("MSG ") && line.contains("_R_.");
    responses || line.starts_with("INFO ") || about_servers.iter().any(|text| line.contains(text))
}

impl Actor {
    /// A client.
    pub fn client(server: &Server, options: &str) -> Actor {
        let mut wire = server.connect();
        let headers = wire.info["headers"] == true;
        let comma = if options.is_empty() { "" } else { "," };
        wire.reply_to_pings();
        wire.send(format!("CONNECT {{\"verbose\":false,\"headers\":true,\"no_responders\":{headers}{comma}{options}}}\r\nPING\r\n"));
        wire.until_pong();
        Actor { wire, last_seen: Vec::new(), noise: Vec::new(), is_server: false }
    }

    /// A server that the test plays on this connection.
    pub fn server(mut wire: Wire) -> Actor {
        wire.reply_to_pings();
        Actor { wire, last_seen: Vec::new(), noise: Vec::new(), is_server: true }
    }

    /// Connects to the route port as a server of the cluster `C`. `info` has additional fields for
    /// its INFO.
    pub fn route(at: SocketAddr, info: &str) -> Actor {
        let mut wire = Wire::open(at);
        let comma = if info.is_empty() { "" } else { "," };
        wire.send(format!(
            "CONNECT {{\"name\":\"RTR\",\"cluster\":\"C\",\"headers\":true}}\r\n\
             INFO {{\"server_id\":\"RTR\",\"headers\":true{comma}{info}}}\r\n"
        ));
        let mut actor = Actor::server(wire);
        actor.sync();
        actor
    }

    /// A server of the cluster `name` that connects to the port for gateways.
    pub fn gateway(at: SocketAddr, name: &str) -> Actor {
        let mut wire = Wire::open(at);
        wire.send(format!("CONNECT {{\"gateway\":\"{name}\"}}\r\n"));
        wire.send(format!(
            "INFO {{\"gateway\":\"{name}\",\"server_id\":\"G\",\"headers\":true}}\r\n"
        ));
        let mut actor = Actor::server(wire);
        actor.sync();
        actor
    }

    /// A leafnode; `connect` are the members of its CONNECT.
    pub fn leaf(at: SocketAddr, connect: &str) -> Actor {
        let mut wire = Wire::open(at);
        wire.send(format!("CONNECT {{{connect}}}\r\n"));
        let mut actor = Actor::server(wire);
        actor.sync();
        actor
    }

    /// A server that waits to be connected to, and speaks first.
    pub fn accepted(listener: &TcpListener, info: &str) -> Actor {
        let (stream, _) = listener.accept().expect("the server connects");
        let mut wire = Wire::over(stream);
        wire.send(format!("INFO {{{info}}}\r\n"));
        Actor::server(wire)
    }

    /// Sends bytes as they are, and waits for nothing.
    pub fn say(&mut self, bytes: impl AsRef<[u8]>) {
        self.wire.send(bytes);
    }

    /// The next line, whatever it is.
    pub fn any_line(&mut self) -> String {
        self.wire.line()
    }

    /// Reads until a line is `wanted`, and forgets the lines before it.
    pub fn skip_to(&mut self, wanted: impl Fn(&str) -> bool) -> String {
        for lines in [&mut self.noise, &mut self.last_seen] {
            if let Some(at) = lines.iter().position(|line| wanted(line)) {
                return lines.drain(..=at).next_back().expect("the line");
            }
        }
        loop {
            let line = self.line_with_payload().expect("the line");
            println!("    {line}");
            if wanted(&line) {
                return line;
            }
        }
    }

    /// Reads until the connection ends.
    pub fn skip_to_end(&mut self) {
        while self.wire.try_line().is_some() {}
    }

    /// The next line and its payload; nothing at the end.
    fn line_with_payload(&mut self) -> Option<String> {
        let line = self.wire.try_line()?;
        if !["MSG ", "HMSG ", "RMSG ", "LMSG "].iter().any(|verb| line.starts_with(verb)) {
            return Some(line);
        }
        let size: usize = line.rsplit(' ').next()?.parse().expect("a size");
        let payload = self.wire.try_bytes(size + 2)?;
        let payload = String::from_utf8_lossy(&payload[..size]).replace("\r\n", "~");
        Some(if size > 200 { format!("{line}|…") } else { format!("{line}|{payload}") })
    }

    /// Returns the next line and its payload, skipping noise.
    fn next(&mut self) -> Option<String> {
        loop {
            let line = self.line_with_payload()?;
            if !(line.is_empty() || (self.is_server && is_noise(&line))) {
                return Some(line);
            }
            self.noise.push(line);
        }
    }

    /// Waits until everything sent so far has been processed. Returns `false` if the connection has
    /// closed.
    pub fn sync(&mut self) -> bool {
        self.wire.try_send("PING\r\n");
        while let Some(line) = self.next() {
            if line == "PONG" {
                return true;
            }
            self.last_seen.push(line);
        }
        false
    }

    fn send(&mut self, line: &str) {
        let text = match line.rsplit_once('|').filter(|(_, payload)| !payload.starts_with(' ')) {
            Some((line, payload)) => format!("{line}\r\n{}\r\n", payload.replace('~', "\r\n")),
            None => format!("{line}\r\n"),
        };
        self.wire.try_send(text);
        self.sync();
    }

    fn expect(&mut self, mut expected: Vec<&str>, context: &str) {
        let until = Instant::now() + TIMEOUT;
        while self.last_seen.len() < expected.len() && Instant::now() < until && self.sync() {
            std::thread::sleep(Duration::from_millis(2));
        }
        let count = self.last_seen.len().min(expected.len());
        let mut got: Vec<String> = self.last_seen.drain(..count).collect();
        expected.sort_unstable();
        got.sort_unstable();
        assert_eq!(got, expected, "{context}");
    }
}

/// Plays a script with these actors.
pub fn play(name: &str, actors: &mut [(char, &mut Actor)], script: &str) {
    let mut actors: BTreeMap<char, &mut Actor> =
        actors.iter_mut().map(|(letter, actor)| (*letter, &mut **actor)).collect();
    let lines: Vec<&str> = script.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let mut at = 0;
    while let Some(line) = lines.get(at) {
        let context = format!("{name}: line {}: {line}", at + 1);
        let letter = line.chars().next().expect("a letter");
        let actor = actors.get_mut(&letter).unwrap_or_else(|| panic!("{context}: who?"));
        let rest = line[2..].trim();
        match &line[1..2] {
            ">" => actor.send(rest),
            "<" => {
                let head = &line[..2];
                let more = lines[at..].iter().take_while(|line| line.starts_with(head));
                let expected: Vec<&str> = more.map(|line| line[2..].trim()).collect();
                at += expected.len() - 1;
                actor.expect(expected, &context);
            }
            "=" => {
                actor.sync();
                assert_eq!(actor.last_seen, Vec::<String>::new(), "{context}");
            }
            "!" => {
                while let Some(line) = actor.next() {
                    actor.last_seen.push(line);
                }
                actor.last_seen.retain(|line| line != "PONG");
                assert_eq!(actor.last_seen, Vec::<String>::new(), "{context}");
            }
            other => panic!("{context}: {other:?}"),
        }
        at += 1;
    }
}

/// Where a server listens for something, as its log says.
pub fn listening(server: &Server, what: &str) -> SocketAddr {
    let line = server.wait_for_log(&format!("Listening for {what} connections on "));
    line.rsplit(' ').next().and_then(|at| at.parse().ok()).expect("an address")
}

/// Waits until messages from a client that logs in with `options` reach `to`, which has subscribed
/// to `subject`. On return, `to` has read all those messages.
pub fn wait_until_reached(from: &Server, options: &str, subject: &str, to: &mut Wire) {
    let mut wire = from.client(options);
    wait_until(&format!("{subject} to be reached"), || {
        wire.send(format!("PUB {subject} 5\r\nprobe\r\n"));
        wire.sync();
        to.sync().iter().any(|line| line == "probe").then_some(())
    });
    wire.send(format!("PUB {subject} 4\r\nlast\r\n"));
    while to.message().1 != b"last" {}
    to.sync();
}

/// Waits until a client's request has a responder.
pub fn wait_for_taker(from: &Server, options: &str, subject: &str) {
    let comma = if options.is_empty() { "" } else { "," };
    let mut wire = from.client(&format!("\"headers\":true,\"no_responders\":true{comma}{options}"));
    wire.send("SUB probe.* 1\r\n");
    let mut n = 0;
    wait_until(&format!("interest in {subject}"), || {
        n += 1;
        wire.send(format!("PUB {subject} probe.{n} 0\r\n\r\n"));
        let nobody = wire.sync().iter().any(|line| line.starts_with("HMSG probe."));
        (!nobody).then_some(())
    });
}
