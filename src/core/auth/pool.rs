//! The threads that check hashed passwords, so that no reactor waits for a hash function.
//!
//! A connection whose password is being checked is not read meanwhile, so the queue holds at most
//! one job per connection. The reply goes back to the connection's reactor as a message.
//!
//! Any client or peer can trigger a hash, which takes 100 ms or more. So client addresses are
//! served round robin, a closed connection's job is dropped, and the job of a client that has hung
//! up runs only when no other job is waiting (see [`Turns`]).

use super::password::HashComparison;
use crate::peers::ClientShared;
use crate::server::Notice;
use eventloop::Egress;
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

/// The number of threads is small, so that a flood of logins leaves processors free for the
/// reactors.
const THREADS: usize = 2;

struct AuthJob {
    /// The connection's output, which shows whether it has closed.
    egress: Arc<Egress>,
    hashed: HashComparison,
    /// Sends the result to the connection.
    notify: Box<dyn FnOnce(Notice) + Send>,
}

/// The queued jobs, served round robin by client address.
///
/// Within one address, the newest connection is served first. Clients give up after a few seconds,
/// so in FIFO order every client could time out.
struct Turns<J> {
    /// The jobs by address. An address in `order` has at least one job, unless its jobs were
    /// removed.
    waiting: HashMap<IpAddr, BTreeMap<u64, J>>,
    /// Each address in `waiting`, exactly once.
    order: VecDeque<IpAddr>,
    /// Jobs of clients that have hung up.
    deferred: BTreeMap<u64, J>,
}

impl<J> Default for Turns<J> {
    fn default() -> Turns<J> {
        Turns { waiting: HashMap::new(), order: VecDeque::new(), deferred: BTreeMap::new() }
    }
}

/// The unit of fairness: an IPv4 address, or the /64 network of an IPv6 address.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => {
            let [a, b, c, d, ..] = v6.segments();
            IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0))
        }
        v4 => v4,
    }
}

impl<J> Turns<J> {
    fn push(&mut self, address: IpAddr, id: u64, job: J) {
        let address = network(address);
        let order = &mut self.order;
        let jobs = self.waiting.entry(address).or_insert_with(|| {
            order.push_back(address);
            BTreeMap::new()
        });
        jobs.insert(id, job);
    }

    fn next(&mut self) -> Option<J> {
        while let Some(address) = self.order.pop_front() {
            let job = self.waiting.get_mut(&address).and_then(BTreeMap::pop_last);
            if self.waiting.get(&address).is_some_and(|jobs| !jobs.is_empty()) {
                self.order.push_back(address);
            } else {
                self.waiting.remove(&address);
            }
            if let Some((_, job)) = job {
                return Some(job);
            }
        }
        self.deferred.pop_last().map(|(_, job)| job)
    }

    /// Removes a queued job.
    fn remove(&mut self, address: IpAddr, id: u64) -> Option<J> {
        let jobs = self.waiting.get_mut(&network(address));
        jobs.and_then(|jobs| jobs.remove(&id)).or_else(|| self.deferred.remove(&id))
    }

    /// Defers a job until no other job is waiting.
    fn defer(&mut self, address: IpAddr, id: u64) {
        if let Some(job) = self.remove(address, id) {
            self.deferred.insert(id, job);
        }
    }
}

struct JobQueue<J> {
    clients: Turns<J>,
    /// Routes and gateways get every other turn, so that a flood of clients cannot prevent a
    /// cluster from forming.
    peers: Turns<J>,
    is_turn_of_peers: bool,
    ended: bool,
}

impl<J> Default for JobQueue<J> {
    fn default() -> JobQueue<J> {
        JobQueue {
            clients: Turns::default(),
            peers: Turns::default(),
            is_turn_of_peers: false,
            ended: false,
        }
    }
}

impl<J> JobQueue<J> {
    fn next(&mut self) -> Option<J> {
        self.is_turn_of_peers = !self.is_turn_of_peers;
        if self.is_turn_of_peers {
            self.peers.next().or_else(|| self.clients.next())
        } else {
            self.clients.next().or_else(|| self.peers.next())
        }
    }
}

/// The pool of hashing threads. It has no threads until it is started.
#[derive(Default)]
pub struct HashPool {
    queue: Mutex<JobQueue<AuthJob>>,
    changed: Condvar,
}

impl HashPool {
    /// Starts the threads.
    ///
    /// # Errors
    /// Returns an error if a thread cannot be spawned.
    pub fn start(self: &Arc<Self>) -> io::Result<()> {
        for number in 0..THREADS {
            let pool = self.clone();
            std::thread::Builder::new()
                .name(format!("login-{number}"))
                .spawn(move || pool.run())?;
        }
        Ok(())
    }

    /// Checks the password of a connection; its reactor gets [`Notice::PasswordChecked`].
    pub fn check(&self, client: Arc<ClientShared>, hashed: HashComparison) {
        let address = client.peer().ip();
        let id = client.cid;
        let egress = client.egress.clone();
        let notify = Box::new(move |notice| client.notify(notice));
        self.queue.lock().clients.push(address, id, AuthJob { egress, hashed, notify });
        self.changed.notify_one();
    }

    /// Like [`HashPool::check`] for a route or gateway, which has no [`ClientShared`]. `id` is the
    /// connection's id.
    pub fn check_peer(
        &self,
        address: IpAddr,
        id: u64,
        egress: Arc<Egress>,
        hashed: HashComparison,
        notify: impl FnOnce(Notice) + Send + 'static,
    ) {
        self.queue.lock().peers.push(
            address,
            id,
            AuthJob { egress, hashed, notify: Box::new(notify) },
        );
        self.changed.notify_one();
    }

    /// The number of queued jobs that are not deferred.
    pub fn waiting(&self) -> usize {
        let queue = self.queue.lock();
        queue.clients.waiting.values().chain(queue.peers.waiting.values()).map(BTreeMap::len).sum()
    }

    /// Defers the job of a client that has hung up until no other connection waits. The job is not
    /// dropped, because commands that the client sent may still have to run.
    pub fn defer(&self, client: &ClientShared) {
        self.queue.lock().clients.defer(client.peer().ip(), client.cid);
    }

    /// Cancels the password check of a closed connection, unless the check is already running.
    pub fn forget(&self, address: IpAddr, id: u64) {
        let mut queue = self.queue.lock();
        queue.clients.remove(address, id);
        queue.peers.remove(address, id);
    }

    /// Ends the threads after their current jobs, without waiting for them: a hash may take
    /// minutes, and its result is no longer needed.
    pub fn stop(&self) {
        *self.queue.lock() = JobQueue { ended: true, ..JobQueue::default() };
        self.changed.notify_all();
    }

    fn next(&self) -> Option<AuthJob> {
        let mut queue = self.queue.lock();
        loop {
            if queue.ended {
                return None;
            }
            if let Some(job) = queue.next() {
                return Some(job);
            }
            self.changed.wait(&mut queue);
        }
    }

    fn run(&self) {
        while let Some(AuthJob { egress, hashed, notify }) = self.next() {
            if !egress.is_closed() {
                notify(Notice::PasswordChecked(hashed.verify()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    fn all(turns: &mut Turns<u64>) -> Vec<u64> {
        std::iter::from_fn(|| turns.next()).collect()
    }

    #[test]
    fn addresses_are_served_round_robin_and_the_newest_connection_first() {
        let mut turns = Turns::default();
        for id in 0..300 {
            turns.push(address("10.0.0.1"), id, id);
        }
        turns.push(address("10.0.0.2"), 300, 300);
        turns.push(address("::ffff:10.0.0.2"), 301, 301);
        let order = all(&mut turns);
        assert_eq!(order[..5], [299, 301, 298, 300, 297]);
        assert_eq!(order.len(), 302);
    }

    #[test]
    fn password_checks_of_servers_alternate_with_those_of_clients_at_the_same_address() {
        let mut queue = JobQueue::default();
        queue.peers.push(address("10.0.0.1"), 0, 0);
        queue.peers.push(address("10.0.0.1"), 1, 1);
        for id in 2..6 {
            queue.clients.push(address("10.0.0.1"), id, id);
        }
        assert_eq!(std::iter::from_fn(|| queue.next()).collect::<Vec<_>>(), [1, 5, 0, 4, 3, 2]);
    }

    #[test]
    fn addresses_in_one_ipv6_network_count_as_one_address_for_round_robin() {
        let mut turns = Turns::default();
        turns.push(address("2001:db8::1"), 1, 1);
        turns.push(address("2001:db8::2"), 2, 2);
        turns.push(address("2001:db8:0:1::1"), 3, 3);
        assert_eq!(all(&mut turns), [2, 3, 1]);
    }

    #[test]
    fn removed_jobs_are_not_served_and_deferred_jobs_are_served_last() {
        let mut turns = Turns::default();
        let (one, other) = (address("10.0.0.1"), address("10.0.0.2"));
        for id in 0..4 {
            turns.push(one, id, id);
        }
        turns.push(other, 4, 4);
        turns.defer(one, 3);
        turns.defer(one, 2);
        turns.remove(one, 1);
        turns.remove(one, 3);
        turns.remove(other, 4);
        turns.push(other, 5, 5);
        assert_eq!(all(&mut turns), [0, 5, 2]);
        assert!(turns.waiting.is_empty() && turns.order.is_empty() && turns.deferred.is_empty());
    }
}
