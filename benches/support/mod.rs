//! A server process and a small blocking client, for the benches.

#![allow(dead_code, reason = "each bench uses a part")]

use rig::ServerProcess;
use std::fmt::Write as _;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

pub type Fallible<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

pub struct Server {
    process: ServerProcess,
    pub address: SocketAddr,
    /// How long it took to be ready.
    pub start: Duration,
    own_dir: Option<tempfile::TempDir>,
}

impl Server {
    /// A single server with JetStream.
    pub fn start(dir: &Path) -> Fallible<Server> {
        Server::start_with(dir, rig::reserved_address(), "")
    }

    /// A server with JetStream and more configuration. Returns when it listens.
    pub fn start_with(dir: &Path, address: SocketAddr, config: &str) -> Fallible<Server> {
        let sync = std::env::var("BENCH_SYNC").map(|sync| format!("sync_interval: {sync:?}"));
        let store = format!("store_dir: {dir:?}, {}", sync.unwrap_or_default());
        Server::launch(
            dir,
            address,
            &format!("listen: \"{address}\"\njetstream {{ {store} }}\n{config}"),
        )
    }

    /// A server without JetStream, in a directory of its own.
    pub fn without_jetstream(config: &str) -> Fallible<Server> {
        let (address, dir) = (rig::reserved_address(), tempfile::tempdir()?);
        let mut server =
            Server::launch(dir.path(), address, &format!("listen: \"{address}\"\n{config}"))?;
        server.own_dir = Some(dir);
        Ok(server)
    }

    /// A server with exactly this configuration. Returns when it listens on `address`.
    pub fn launch(dir: &Path, address: SocketAddr, config: &str) -> Fallible<Server> {
        let binary = std::env::var("NATS_SERVER_BIN")
            .unwrap_or_else(|_| env!("CARGO_BIN_EXE_nats-server").to_owned());
        let file = dir.join("server.conf");
        std::fs::write(&file, config)?;
        let began = Instant::now();
        let process = ServerProcess::spawn(Command::new(binary).arg("-c").arg(file))?;
        let mut server = Server { process, address, start: Duration::ZERO, own_dir: None };
        server.wait_for_listener(address)?;
        server.start = began.elapsed();
        Ok(server)
    }

    /// Returns when the server accepts connections on `address`.
    pub fn wait_for_listener(&mut self, address: SocketAddr) -> Fallible<()> {
        let began = Instant::now();
        while TcpStream::connect(address).is_err() {
            self.check_running()?;
            if began.elapsed() > Duration::from_secs(600) {
                return Err("the server does not listen".into());
            }
            thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Fails if the process has ended.
    pub fn check_running(&mut self) -> Fallible<()> {
        self.process
            .try_wait()?
            .map_or(Ok(()), |status| Err(format!("the server has ended: {status}").into()))
    }

    /// The user and system time in seconds.
    pub fn cpu(&self) -> f64 {
        let path = format!("/proc/{}/stat", self.process.pid());
        let stat = std::fs::read_to_string(path).unwrap_or_default();
        let fields = stat.rsplit(')').next().unwrap_or_default().split_ascii_whitespace();
        fields.skip(11).take(2).filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>() / 100.0
    }

    /// Resident KiB, or 0 if the process has ended.
    pub fn resident(&self) -> u64 {
        self.process.resident_bytes().unwrap_or(0) / 1024
    }

    /// Sends a signal that is named without its prefix, such as `TERM`.
    pub fn signal(&self, name: &str) -> Fallible<()> {
        Ok(self.process.signal(name)?)
    }

    pub fn stop(mut self) -> Fallible<()> {
        self.signal("TERM")?;
        self.process.wait()?;
        Ok(())
    }
}

/// A message without its header.
pub struct Message {
    pub reply: String,
    pub payload: Vec<u8>,
}

pub struct Client {
    pub stream: TcpStream,
    reader: BufReader<TcpStream>,
}

impl Client {
    pub fn open(address: SocketAddr, subscriptions: &str) -> Fallible<Client> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(120)))?;
        let reader = BufReader::with_capacity(1 << 20, stream.try_clone()?);
        let mut client = Client { stream, reader };
        let options = r#"{"verbose":false,"headers":true,"no_responders":true}"#;
        write!(client.stream, "CONNECT {options}\r\n{subscriptions}PING\r\n")?;
        while client.line()? != "PONG" {}
        Ok(client)
    }

    pub fn line(&mut self) -> Fallible<String> {
        let mut line = String::new();
        if self.reader.read_line(&mut line)? == 0 {
            return Err("closed".into());
        }
        Ok(line.trim_end().to_owned())
    }

    pub fn message(&mut self) -> Fallible<Message> {
        loop {
            let line = self.line()?;
            if line == "PING" {
                self.stream.write_all(b"PONG\r\n")?;
            }
            let mut fields: Vec<&str> = line.split(' ').collect();
            let has_header = fields[0] == "HMSG";
            if fields[0] != "MSG" && !has_header {
                continue;
            }
            let size: usize = fields.pop().unwrap_or_default().parse()?;
            let header = if has_header { fields.pop().unwrap_or_default().parse()? } else { 0 };
            let reply = fields.get(3).copied().unwrap_or_default().to_owned();
            let mut payload = vec![0; size + 2];
            self.reader.read_exact(&mut payload)?;
            return Ok(Message { reply, payload: payload.split_off(header) });
        }
    }

    /// Sends requests with a bounded number in flight, and fails on any error.
    pub fn requests(
        &mut self,
        window: usize,
        requests: impl Iterator<Item = (String, String)>,
    ) -> Fallible<()> {
        let (mut waiting, mut batch) = (0, String::new());
        for (subject, body) in requests {
            write!(batch, "PUB {subject} inbox {}\r\n{body}\r\n", body.len())?;
            waiting += 1;
            if waiting == window {
                self.stream.write_all(batch.as_bytes())?;
                batch.clear();
                while waiting > window / 2 {
                    self.respond()?;
                    waiting -= 1;
                }
            }
        }
        self.stream.write_all(batch.as_bytes())?;
        for _ in 0..waiting {
            self.respond()?;
        }
        Ok(())
    }

    /// Receives the given number of messages, and acknowledges each.
    pub fn acknowledge(&mut self, messages: usize) -> Fallible<()> {
        let mut acks = String::new();
        for _ in 0..messages {
            write!(acks, "PUB {} 4\r\n+ACK\r\n", self.message()?.reply)?;
            if self.reader.buffer().is_empty() {
                self.stream.write_all(acks.as_bytes())?;
                acks.clear();
            }
        }
        self.stream.write_all(acks.as_bytes())?;
        Ok(())
    }

    /// Returns when the server has read everything that was sent.
    pub fn flush(&mut self) -> Fallible<()> {
        self.stream.write_all(b"PING\r\n")?;
        while self.line()? != "PONG" {}
        Ok(())
    }

    pub fn respond(&mut self) -> Fallible<()> {
        let response = String::from_utf8(self.message()?.payload)?;
        // A reply without a payload is a status: no responders.
        if response.trim().is_empty() || response.contains("\"error\"") {
            Err(response.into())
        } else {
            Ok(())
        }
    }
}

/// The request that creates a stream. `config` is empty or begins with a comma.
pub fn stream(name: &str, storage: &str, config: &str) -> (String, String) {
    let subjects = format!(r#""name":"{name}","subjects":["{name}.>"]"#);
    let body = format!(r#"{{{subjects},"storage":"{storage}"{config}}}"#);
    (format!("$JS.API.STREAM.CREATE.{name}"), body)
}
