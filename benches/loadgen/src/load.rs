//! The arguments of a scenario, and the measurement of its clients.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// Any error ends a benchmark.
pub type Fallible<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// How long each request of a client has waited for its reply.
pub type Latencies = Vec<Duration>;

pub(crate) struct Arguments {
    pub address: String,
    /// The options that the scenario has not taken yet.
    options: RefCell<BTreeMap<String, String>>,
}

impl Arguments {
    pub fn parse<'a>(address: &str, options: impl Iterator<Item = &'a str>) -> Fallible<Arguments> {
        let split = |option: &str| match option.split_once('=') {
            Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
            None => Err(format!("{option:?} is not key=value")),
        };
        Ok(Arguments {
            address: address.to_owned(),
            options: RefCell::new(options.map(split).collect::<Result<_, _>>()?),
        })
    }

    /// Takes an option. A scenario takes each of them once.
    pub fn take<T: FromStr>(&self, key: &str, default: T) -> Fallible<T> {
        let Some(value) = self.options.borrow_mut().remove(key) else { return Ok(default) };
        value.parse().map_err(|_| format!("{key}={value} is not valid").into())
    }

    /// Takes an option that counts something, and cannot be zero.
    pub fn count(&self, key: &str, default: usize) -> Fallible<usize> {
        Some(self.take(key, default)?).filter(|n| *n > 0).ok_or(format!("{key} is 0").into())
    }

    /// Fails if an option is unused, so that a misspelt option does not silently change the
    /// measurement.
    pub fn check_all_used(&self) -> Fallible<()> {
        let options = self.options.borrow();
        options.keys().next().map_or(Ok(()), |key| Err(format!("unknown option {key}").into()))
    }
}

/// Clients that are already connected and subscribed. The measurement excludes that setup.
pub struct Load {
    operations: usize,
    clients: Vec<Box<dyn FnOnce() -> Fallible<Latencies> + Send>>,
}

impl Load {
    pub(crate) fn new(operations: usize) -> Load {
        Load { operations, clients: Vec::new() }
    }

    pub(crate) fn add(&mut self, client: impl FnOnce() -> Fallible<()> + Send + 'static) {
        self.add_timed(|| client().map(|()| Vec::new()));
    }

    pub(crate) fn add_timed(
        &mut self,
        client: impl FnOnce() -> Fallible<Latencies> + Send + 'static,
    ) {
        self.clients.push(Box::new(client));
    }

    /// Runs each client on a thread of its own. The first failure ends the run. `pids` are the
    /// servers whose use of processors and memory is added up.
    pub fn run(self, pids: &[u32]) -> Fallible<Outcome> {
        let (sender, results) = mpsc::channel();
        let (cpu_before, began) = (cpu_seconds(pids)?, Instant::now());
        for client in self.clients {
            let sender = sender.clone();
            thread::spawn(move || sender.send(client()));
        }
        drop(sender);
        let mut latencies = Vec::new();
        for result in results {
            latencies.extend(result?);
        }
        let (time, cpu_seconds) = (began.elapsed(), cpu_seconds(pids)? - cpu_before);
        let (operations, resident_kib) = (self.operations, resident_kib(pids)?);
        latencies.sort_unstable();
        Ok(Outcome { operations, time, cpu_seconds, resident_kib, latencies })
    }
}

/// What a run of a [`Load`] has measured.
pub struct Outcome {
    /// The workload says what an operation is.
    pub operations: usize,
    /// The time until the last client has finished.
    pub time: Duration,
    /// The user and system time of the servers.
    pub cpu_seconds: f64,
    /// The resident memory of the servers at the end.
    pub resident_kib: u64,
    /// Sorted.
    latencies: Latencies,
}

impl Outcome {
    /// Returns a percentile below 100, or `None` if no client has waited for replies.
    pub fn latency(&self, percent: usize) -> Option<Duration> {
        self.latencies.get(self.latencies.len() * percent / 100).copied()
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operations = self.operations as f64;
        let rate = operations / self.time.as_secs_f64();
        let micros = self.cpu_seconds * 1e6 / operations;
        write!(out, "{rate:>10.0} a second, {micros:.3} µs of CPU each")?;
        self.latency(50).map_or(Ok(()), |median| write!(out, ", median latency {median:.0?}"))
    }
}

/// The user and system time of processes. `proc_pid_stat(5)` gives it in hundredths of a second.
pub fn cpu_seconds(pids: &[u32]) -> Fallible<f64> {
    let mut ticks = 0.0;
    for pid in pids {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
        let after_name = stat.rsplit(')').next().unwrap_or_default();
        for field in after_name.split_ascii_whitespace().skip(11).take(2) {
            ticks += field.parse::<f64>()?;
        }
    }
    Ok(ticks / 100.0)
}

fn resident_kib(pids: &[u32]) -> Fallible<u64> {
    let one = |pid: &u32| -> Fallible<u64> {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = line.and_then(|line| line.split_ascii_whitespace().next());
        Ok(kib.ok_or("a server has ended")?.parse()?)
    };
    pids.iter().map(one).sum()
}

/// Numbers that look random, and are the same in every run: Knuth's linear congruential generator.
pub fn random_numbers() -> impl Iterator<Item = usize> {
    let next = |x: &u64| Some(x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
    std::iter::successors(Some(12_345), next).skip(1).map(|x| (x >> 33) as usize)
}

/// A payload that does not compress.
pub fn payload(size: usize) -> Vec<u8> {
    random_numbers().map(|n| (n >> 16) as u8).take(size).collect()
}

/// Sends `count` requests, at most `window` of them without a reply, and times each. The window
/// is refilled when it is half empty. `receive` waits for a reply and returns its request's number.
pub fn pipeline<C>(
    client: &mut C,
    (count, window): (usize, usize),
    mut send: impl FnMut(&mut C, std::ops::Range<usize>) -> Fallible<()>,
    mut receive: impl FnMut(&mut C) -> Fallible<usize>,
) -> Fallible<Latencies> {
    let (mut sent, mut latencies) = (Vec::with_capacity(count), Vec::with_capacity(count));
    while latencies.len() < count {
        if sent.len() < count && sent.len() - latencies.len() <= window / 2 {
            let numbers = sent.len()..count.min(latencies.len() + window);
            sent.resize(numbers.end, Instant::now());
            send(client, numbers)?;
        }
        let number = receive(client)?;
        latencies.push(sent.get(number).ok_or("a reply without a request")?.elapsed());
    }
    Ok(latencies)
}
