//! Telling a peer of the subscriptions here.
//!
//! A connection follows the accounts whose interest it tells. Whoever subscribes wakes it, once for all that
//! comes until it has looked. It tells a bounded number at a time, and goes on when the peer has taken them:
//! hundreds of thousands of subscriptions neither fill the output nor hold up the reactor.
//!
//! A message must not overtake the subscriptions that were made before it: the answer to a request would
//! find no interest. Publishers write to the link themselves, so waking it also raises the fence of its
//! output ([`Egress::raise_fence`]), and [`Telling::tell`] lets their messages go behind the interest. Only
//! behind a backlog of thousands of subscriptions do messages pass between two parts.

use super::common::TIMER_TELL;
use crate::connections::server::ServerConnections;
use crate::connections::worker::Message;
use crate::core::account::Account;
use crate::core::account::interest::Follower;
use crate::core::subscription::Subscription;
use ::sublist::Subscription as _;
use ::sublist::tally::Change;
use cluster::links::interest::Subscribed;
use eventloop::{Egress, Io};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// Subscriptions told of in one go.
const AT_A_TIME: usize = 4096;
/// Output of a connection that waits, above which nothing more is told.
const PENDING_BYTES: usize = 1024 * 1024;

/// Pause before more is told to a peer that has not taken what it was told.
const TELL_AGAIN_MS: u64 = 5;

/// A subscription as the engines see it.
pub fn subscribed(subscription: &Subscription) -> Subscribed<'_> {
    let (subject, queue) = (subscription.subject(), subscription.queue());
    Subscribed { subject, queue, origin: subscription.origin() }
}

/// Accounts with news for one connection.
struct News {
    accounts: Mutex<Vec<u32>>,
    server: Arc<ServerConnections>,
    reactor: usize,
    egress: Arc<Egress>,
}

impl News {
    fn add(&self, account: u32) {
        let first = {
            let mut accounts = self.accounts.lock();
            // Under the lock: whoever takes this news has the fence to lower.
            self.egress.raise_fence();
            accounts.push(account);
            accounts.len() == 1
        };
        if first {
            self.tell_again();
        }
    }

    fn tell_again(&self) {
        if let Some(reactor) = self.server.reactors.get(self.reactor) {
            reactor.send(Message::TellInterest(self.egress.token()));
        }
    }
}

/// What a connection tells.
pub struct Telling {
    news: Arc<News>,
    followed: HashMap<u32, (Arc<Account>, Follower)>,
    /// Accounts that were not read to the end.
    unread: Vec<u32>,
    /// Those of which everything is told again, until they are.
    repeated: HashSet<u32>,
}

impl Telling {
    /// A connection that follows no account yet.
    pub fn new(server: &Arc<ServerConnections>, reactor: usize, egress: Arc<Egress>) -> Telling {
        let news = News { accounts: Mutex::default(), server: server.clone(), reactor, egress };
        Telling {
            news: Arc::new(news),
            followed: HashMap::new(),
            unread: Vec::new(),
            repeated: HashSet::new(),
        }
    }

    /// From now on, the peer is told of the subscriptions of that account. `false` if it was before.
    pub fn follow(&mut self, account: &Arc<Account>) -> bool {
        if !account.definition().service_exports.is_empty() {
            // The first request must not overtake the interest in its answer.
            account.responses(self.news.server.random_below(u64::MAX));
        }
        if self.followed.contains_key(&account.id) {
            return false;
        }
        let (news, id) = (self.news.clone(), account.id);
        let follower = account.follow(Arc::new(move || news.add(id)));
        self.followed.insert(id, (account.clone(), follower));
        true
    }

    /// Follows those of the server's accounts that are wanted, and no others. Calls `begins` for each that is
    /// new.
    pub fn follow_all(
        &mut self,
        server: &ServerConnections,
        wanted: impl Fn(&Account) -> bool,
        mut begins: impl FnMut(&Account),
    ) {
        let stays = |account: &Arc<Account>| {
            wanted(account)
                && server.account(&account.name).is_some_and(|now| Arc::ptr_eq(&now, account))
        };
        for (_, (account, follower)) in self.followed.extract_if(|_, (account, _)| !stays(account))
        {
            account.unfollow(follower);
        }
        for account in server.accounts() {
            if wanted(&account) && self.follow(&account) {
                begins(&account);
            }
        }
    }

    /// Takes back all that the peer was told of the accounts that are not `wanted`, and stops following them.
    /// `say` appends the line for one subscription.
    pub fn retract(
        &mut self,
        wanted: impl Fn(&Account) -> bool,
        mut say: impl FnMut(&Account, &Arc<Subscription>),
    ) {
        for (_, (account, follower)) in self.followed.extract_if(|_, (account, _)| !wanted(account))
        {
            account.read_interest_again(&follower);
            account.read_interest(&follower, usize::MAX, |change| {
                if change.known {
                    say(&account, change.like);
                }
                false
            });
            account.unfollow(follower);
        }
    }

    /// Has everything told once more, to a peer that may have refused some of it.
    pub fn repeat(&mut self) {
        for (id, (account, follower)) in &self.followed {
            account.read_interest_again(follower);
            self.repeated.insert(*id);
            self.unread.push(*id);
        }
    }

    /// Tells what is new, a part at a time, and sees to it that the rest follows. `say` appends what the peer
    /// is told of a change, and returns whether it knows of the subscription from now on. Its last argument
    /// says that the peer is to hear of it again, see [`Telling::repeat`].
    pub fn tell(
        &mut self,
        io: &mut Io<'_>,
        mut say: impl FnMut(&mut Vec<u8>, &Account, Change<'_, Arc<Subscription>>, bool) -> bool,
    ) {
        let mark = io.egress().fence_mark();
        self.unread.append(&mut self.news.accounts.lock());
        let (mut out, mut more) = (Vec::new(), false);
        while let Some(id) = self.unread.last().copied() {
            if io.egress().pending_bytes() + out.len() > PENDING_BYTES {
                io.arm(TIMER_TELL, TELL_AGAIN_MS);
                break;
            }
            if let Some((account, follower)) = self.followed.get(&id) {
                let again = self.repeated.contains(&id);
                let say = |change: Change<'_, _>| say(&mut out, account, change, again);
                more = account.read_interest(follower, AT_A_TIME, say);
                if more {
                    // Other connections have their turn first.
                    break;
                }
                self.repeated.remove(&id);
            }
            self.unread.pop();
        }
        // What this connection has said in this turn comes first.
        io.hand_over_now();
        if io.egress().pass_fence(out, mark, io.now) || more {
            self.news.tell_again();
        }
    }

    /// Stops following all accounts.
    pub fn end(self) {
        for (account, follower) in self.followed.into_values() {
            account.unfollow(follower);
        }
    }
}
