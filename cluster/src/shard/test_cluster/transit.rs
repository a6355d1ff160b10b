//! Makes a simulated cluster slow and unreliable: messages can take time, overtake each other or
//! get lost, and jobs can take time. By default, nothing is delayed or lost.

use crate::shard::{ShardCommand, Work};
use jetstream_util::random::Random;
use jetstream_util::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The number of connections between two servers. Each connection delivers in order; different
/// accounts and kinds of subjects use different connections.
const CONNECTIONS: usize = 3;

/// An operation that completes at a later time.
pub(crate) enum PendingOperation<M> {
    Message(M),
    /// A shard's job that no thread has begun.
    Job(usize, Work),
    /// A finished job whose shard has not been told yet.
    Done(usize, Work),
    /// A command that its shard has not read yet.
    Order(usize, ShardCommand),
}

/// The messages and jobs that are under way, and what delays them.
pub struct Transit<M> {
    /// Chooses delays and losses.
    pub random: Random,
    /// The longest time that a message takes.
    pub delay: Duration,
    /// The longest time that a job takes, for each server.
    pub job_time: BTreeMap<usize, Duration>,
    /// The time that a job takes for each of its syncs. By default, those of different jobs overlap.
    pub sync_time: Duration,
    /// Whether a server syncs like its journal: the syncs that begin during another sync wait for
    /// its end, and then share the next one.
    pub has_serial_syncs: bool,
    /// When the last sync of each server begins.
    last_sync: BTreeMap<usize, Timestamp>,
    /// No job of these servers runs or ends before that time.
    pub hung_until: BTreeMap<usize, Timestamp>,
    /// The servers whose drivers say that the disk hangs.
    pub stalled_disks: BTreeSet<usize>,
    /// Whether shard commands take time too, which lets forwarded requests overtake them. A real
    /// shard reads the commands first.
    pub delays_commands: bool,
    /// The number of lost messages per thousand.
    pub loss: u64,
    /// Pairs of servers without a link, with the lower server number first.
    pub cuts: BTreeSet<(usize, usize)>,
    /// Pairs of servers whose link carries only the system account. Only the first server of a pair
    /// notices that.
    pub stalls: BTreeSet<(usize, usize)>,
    /// The bytes per second that these servers can receive. Needs a `delay`.
    pub bandwidth: BTreeMap<usize, u64>,
    /// The bytes that the link of each server with a limited bandwidth has taken.
    pub carried: BTreeMap<usize, u64>,
    /// The time at which the link of each server with a limited bandwidth will have transmitted its
    /// backlog.
    busy_until: BTreeMap<usize, Timestamp>,
    pending: BTreeMap<(Timestamp, u64), (usize, PendingOperation<M>)>,
    last_arrival: BTreeMap<(usize, usize, usize), Timestamp>,
    count: u64,
}

impl<M> Default for Transit<M> {
    fn default() -> Self {
        Transit {
            random: Random::new(0),
            delay: Duration::ZERO,
            job_time: BTreeMap::new(),
            sync_time: Duration::ZERO,
            has_serial_syncs: false,
            last_sync: BTreeMap::new(),
            hung_until: BTreeMap::new(),
            stalled_disks: BTreeSet::new(),
            delays_commands: true,
            loss: 0,
            cuts: BTreeSet::new(),
            stalls: BTreeSet::new(),
            bandwidth: BTreeMap::new(),
            carried: BTreeMap::new(),
            busy_until: BTreeMap::new(),
            pending: BTreeMap::new(),
            last_arrival: BTreeMap::new(),
            count: 0,
        }
    }
}

impl<M> Transit<M> {
    fn add(&mut self, at: Timestamp, server: usize, pending: PendingOperation<M>) {
        self.count += 1;
        self.pending.insert((at, self.count), (server, pending));
    }

    /// Accepts a message from one server to another. Returns the message if it arrives immediately.
    pub(crate) fn send(
        &mut self,
        (from, to): (usize, usize),
        kind: usize,
        message: M,
        bytes: usize,
        now: Timestamp,
    ) -> Option<M> {
        if from == to || self.delay.is_zero() {
            return Some(message);
        }
        if self.random.below(1_000) >= self.loss {
            let at = self.transmit(to, bytes, now).saturating_add(self.random.duration(self.delay));
            let last = self.last_arrival.entry((from, to, kind % CONNECTIONS)).or_default();
            *last = at.max(*last);
            let at = *last;
            self.add(at, to, PendingOperation::Message(message));
        }
        None
    }

    /// Returns the time at which a server's link will have transmitted one more message.
    fn transmit(&mut self, to: usize, bytes: usize, now: Timestamp) -> Timestamp {
        let Some(rate) = self.bandwidth.get(&to) else { return now };
        *self.carried.entry(to).or_default() += bytes as u64;
        let busy_until = self.busy_until.entry(to).or_default();
        let duration = Duration::from_micros(bytes as u64 * 1_000_000 / rate);
        *busy_until = now.max(*busy_until).saturating_add(duration);
        *busy_until
    }

    /// Accepts a command for a shard. Returns the command if messages take no time; otherwise the
    /// shard reads it after a delay.
    pub(crate) fn command(
        &mut self,
        server: usize,
        shard: usize,
        command: ShardCommand,
        now: Timestamp,
    ) -> Option<ShardCommand> {
        if self.delay.is_zero() || !self.delays_commands {
            return Some(command);
        }
        let at = now.saturating_add(self.random.duration(self.delay));
        let last = self.last_arrival.entry((server, server, shard)).or_default();
        *last = at.max(*last);
        let at = *last;
        self.add(at, server, PendingOperation::Order(shard, command));
        None
    }

    /// Accepts a job or its completion. Returns the argument if the server's jobs take no time.
    pub(crate) fn defer(
        &mut self,
        server: usize,
        job: PendingOperation<M>,
        now: Timestamp,
    ) -> Option<PendingOperation<M>> {
        if let Some(until) = self.hung_until.get(&server).copied().filter(|until| now < *until) {
            self.add(until, server, job);
            return None;
        }
        let Some(longest) = self.job_time.get(&server) else { return Some(job) };
        let at = now.saturating_add(self.random.duration(*longest / 2));
        self.add(at, server, job);
        None
    }

    /// Accepts the completion of a job that has made `syncs` syncs. Returns the completion if it
    /// takes no time.
    pub(crate) fn complete(
        &mut self,
        server: usize,
        done: PendingOperation<M>,
        syncs: u32,
        now: Timestamp,
    ) -> Option<PendingOperation<M>> {
        let time = self.sync_time * syncs;
        if time.is_zero() {
            return self.defer(server, done, now);
        }
        let mut start = now;
        if self.has_serial_syncs {
            let last = self.last_sync.entry(server).or_default();
            start = if now < *last { *last } else { now.max(last.saturating_add(self.sync_time)) };
            *last = start.saturating_add(time - self.sync_time);
        }
        self.add(start.saturating_add(time), server, done);
        None
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        self.pending.keys().next().map(|(at, _)| *at)
    }

    pub(crate) fn take_due(&mut self, now: Timestamp) -> Option<(usize, PendingOperation<M>)> {
        Some(self.pending.first_entry().filter(|first| first.key().0 <= now)?.remove())
    }

    /// Takes everything that is in transit to a server, or pending within the server.
    pub(crate) fn take_all(&mut self, server: usize) -> Vec<PendingOperation<M>> {
        let all = std::mem::take(&mut self.pending).into_iter();
        let (own, others): (BTreeMap<_, _>, _) = all.partition(|(_, (to, _))| *to == server);
        self.pending = others;
        own.into_values().map(|(_, pending)| pending).collect()
    }
}
