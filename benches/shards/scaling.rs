//! How storing scales with processors: 1, 2 and 8 threads each publish to a memory stream of their
//! own, and wait for the acknowledgements.
//!
//! The speed of a shared machine drifts by more than the effect that is measured. Three servers
//! therefore take short turns in one process: one on the first processor, one on the second, and
//! one on both. Each round divides the rate of the two-processor server by the mean rate of the
//! single-processor servers. The round then runs both single-processor servers at the same time,
//! which shows what the machine allows when nothing is shared.

use super::{BURST, Fallible, PAYLOAD, Publisher, WINDOW, start};
use jetstream::shard::shard_of_stream;
use nats_server::server::Server;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A server whose threads, and those of its publishers, run on certain processors.
struct Confined {
    processors: Vec<usize>,
    server: Arc<Server>,
    publishers: Vec<Publisher>,
    _store: tempfile::TempDir,
}

#[cfg(target_os = "linux")]
mod affinity {
    use super::Fallible;
    use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
    use nix::unistd::Pid;

    /// The processors that this thread may use.
    pub fn allowed() -> Fallible<Vec<usize>> {
        let set = sched_getaffinity(Pid::from_raw(0))?;
        Ok((0..CpuSet::count()).filter(|processor| set.is_set(*processor) == Ok(true)).collect())
    }

    /// Restricts this thread, and the threads that it starts, to the given processors.
    pub fn confine(processors: &[usize]) -> Fallible<()> {
        let mut set = CpuSet::new();
        processors.iter().try_for_each(|processor| set.set(*processor))?;
        Ok(sched_setaffinity(Pid::from_raw(0), &set)?)
    }
}

#[cfg(not(target_os = "linux"))]
mod affinity {
    pub fn allowed() -> super::Fallible<Vec<usize>> {
        Ok(Vec::new())
    }

    pub fn confine(_: &[usize]) -> super::Fallible<()> {
        Err("only Linux confines threads to processors".into())
    }
}

impl Publisher {
    /// Publishes until `end`, and waits for the last acknowledgement. Returns the number of
    /// messages.
    fn publish_until(&mut self, end: Instant) -> Fallible<usize> {
        let (subject, mut sent, mut acknowledged) = (self.name.clone(), 0, 0);
        loop {
            while sent == 0 || (sent - acknowledged + BURST <= WINDOW && Instant::now() < end) {
                (0..BURST).try_for_each(|_| self.send(&subject, &PAYLOAD))?;
                self.context.publisher.hand_over();
                sent += BURST;
            }
            if acknowledged == sent {
                return Ok(sent);
            }
            acknowledged += self.receive()?;
        }
    }
}

impl Confined {
    fn start(processors: &[usize], streams: usize) -> Fallible<Confined> {
        let (store, before) = (tempfile::tempdir()?, affinity::allowed()?);
        affinity::confine(processors)?;
        let server = start(store.path(), "")?;
        affinity::confine(&before)?;
        let shards = server.services().jetstream().ok_or("JetStream does not run")?.shard_count();
        let account = server.core().global_account();
        let publisher = |stream: usize| {
            // A few streams could all hash to one shard, so choose names that use the shards in
            // turn.
            let is_fit =
                |name: &String| shard_of_stream(&account.name, name, shards) == stream % shards;
            let name = (0..).map(|n| format!("B{stream}-{n}")).find(is_fit).ok_or("no name")?;
            let mut publisher = Publisher::new(&server, account, &name)?;
            let config = format!(r#"{{"name":"{name}","storage":"memory","max_msgs":10000}}"#);
            publisher.request("CREATE", &config).map(|()| publisher)
        };
        let publishers = (0..streams).map(publisher).collect::<Fallible<_>>()?;
        Ok(Confined { processors: processors.to_vec(), server, publishers, _store: store })
    }
}

/// Publishes to these servers at the same time, for one turn. Returns messages a second.
fn rate(servers: &mut [Confined], turn: Duration) -> Fallible<f64> {
    let began = Instant::now();
    let messages = std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for Confined { processors, publishers, .. } in servers {
            let processors = &*processors;
            threads.extend(publishers.iter_mut().map(|publisher| {
                scope.spawn(move || {
                    affinity::confine(processors)?;
                    publisher.publish_until(began + turn)
                })
            }));
        }
        let counts =
            threads.into_iter().map(|one| one.join().map_err(|_| "a publisher panicked")?);
        counts.sum::<Fallible<usize>>()
    })?;
    Ok(messages as f64 / began.elapsed().as_secs_f64())
}

/// The median, and the quartiles in brackets.
fn summary(values: impl Iterator<Item = f64>) -> String {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    let [low, median, high] = [1, 2, 3].map(|quarter| values[values.len() * quarter / 4]);
    format!("{median:.2} ({low:.2}–{high:.2})")
}

fn compare(pair: [usize; 2], streams: usize, rounds: usize, turn: Duration) -> Fallible<()> {
    let mut singles =
        [Confined::start(&pair[..1], streams)?, Confined::start(&pair[1..], streams)?];
    let mut double = [Confined::start(&pair, streams)?];
    let mut round = || -> Fallible<[f64; 3]> {
        let first = rate(&mut singles[..1], turn)?;
        let (both, apart) = (rate(&mut double, turn)?, rate(&mut singles, turn)?);
        Ok([f64::midpoint(first, rate(&mut singles[1..], turn)?), both, apart])
    };
    // The first round fills the streams.
    round()?;
    let rounds = (0..rounds).map(|_| round()).collect::<Fallible<Vec<_>>>()?;
    let of = |figure: fn(&[f64; 3]) -> f64| summary(rounds.iter().map(figure));
    println!(
        "scaling/streams={streams}: one processor {} M/s, two {} M/s, ratio {}; two servers {}",
        of(|[one, ..]| one / 1e6),
        of(|[_, both, _]| both / 1e6),
        of(|[one, both, _]| both / one),
        of(|[one, _, apart]| apart / one),
    );
    singles.iter().chain(&double).for_each(|confined| confined.server.shutdown());
    Ok(())
}

pub fn run(is_test: bool) -> Fallible<()> {
    let Some(pair) = affinity::allowed()?.first_chunk().copied() else {
        println!("scaling: not measured, it needs two processors and Linux");
        return Ok(());
    };
    let (rounds, turn) =
        if is_test { (1, Duration::ZERO) } else { (41, Duration::from_millis(150)) };
    [1, 2, 8].into_iter().try_for_each(|streams| compare(pair, streams, rounds, turn))
}
