//! Telling a peer of the subscriptions here.
//!
//! A connection follows the accounts whose interest it tells. Whoever subscribes wakes it, once for all that
//! comes until it has looked. It tells a bounded number at a time, and goes on when the peer has taken them:
//! hundreds of thousands of subscriptions neither fill the output nor hold up the reactor.

use super::common::TIMER_TELL;
use crate::connections::server::ServerConnections;
use crate::connections::worker::Message;
use crate::core::account::Account;
use crate::core::account::interest::Follower;
use crate::core::subscription::Subscription;
use ::sublist::tally::Change;
use eventloop::{Io, Token};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// Subscriptions told of in one go.
const AT_A_TIME: usize = 4096;
/// Output of a connection that waits, above which nothing more is told.
const PENDING_BYTES: usize = 1024 * 1024;

/// Pause before more is told to a peer that has not taken what it was told.
const TELL_AGAIN_MS: u64 = 5;

/// Accounts with news for one connection.
struct News {
    accounts: Mutex<Vec<u32>>,
    server: Arc<ServerConnections>,
    reactor: usize,
    token: Token,
}

impl News {
    fn add(&self, account: u32) {
        let first = {
            let mut accounts = self.accounts.lock();
            accounts.push(account);
            accounts.len() == 1
        };
        if first {
            self.tell_again();
        }
    }

    fn tell_again(&self) {
        if let Some(reactor) = self.server.reactors.get(self.reactor) {
            reactor.send(Message::TellInterest(self.token));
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
    pub fn new(server: &Arc<ServerConnections>, reactor: usize, token: Token) -> Telling {
        let news = News { accounts: Mutex::default(), server: server.clone(), reactor, token };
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

    /// Has everything told once more, to a peer that may have refused some of it.
    pub fn repeat(&mut self) {
        for (id, (account, follower)) in &self.followed {
            account.read_interest_again(follower);
            self.repeated.insert(*id);
            self.unread.push(*id);
        }
    }

    /// Tells what is new, a part at a time, and sees to it that the rest follows. `say` appends what the peer
    /// is told of a change, and returns whether it knows of the subscription from now on.
    pub fn tell(
        &mut self,
        io: &mut Io<'_>,
        mut say: impl FnMut(&mut Vec<u8>, &Account, Change<'_, Arc<Subscription>>) -> bool,
    ) {
        self.unread.append(&mut self.news.accounts.lock());
        while let Some(id) = self.unread.last().copied() {
            if io.egress().pending_bytes() > PENDING_BYTES {
                return io.arm(TIMER_TELL, TELL_AGAIN_MS);
            }
            if let Some((account, follower)) = self.followed.get(&id) {
                let out = io.reply();
                let repeats = self.repeated.contains(&id);
                let more = account.read_interest(follower, AT_A_TIME, |change| {
                    let known = change.known && !(repeats && change.counts.total() > 0);
                    say(out, account, Change { known, ..change })
                });
                if more {
                    // Others have their turn first.
                    return self.news.tell_again();
                }
                self.repeated.remove(&id);
            }
            self.unread.pop();
        }
    }

    /// Stops following all accounts.
    pub fn end(self) {
        for (account, follower) in self.followed.into_values() {
            account.unfollow(follower);
        }
    }
}
