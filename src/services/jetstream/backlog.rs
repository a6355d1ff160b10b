//! Messages that a shard has taken from an inbox and not yet handed to its engine.
//!
//! An inbox holds up to 8 MiB, which is tens of milliseconds of work, and seconds if they are requests. So a pass
//! hands in only what fits into a slice of time, and the next pass goes on in the same place.

use crate::core::internal::{Batch, Inbox, Received};
use std::collections::VecDeque;
use std::sync::Arc;

/// The cost, in bytes stored, after which the clock is read again: some 20 small messages.
pub(super) const COST_BETWEEN_CHECKS: usize = 8 << 10;

/// The batches that were taken from one inbox.
pub(super) struct Backlog {
    inbox: Arc<Inbox>,
    batches: VecDeque<Box<Batch>>,
    /// Messages of the first batch that were handed in.
    done: usize,
}

impl Backlog {
    pub fn new(inbox: Arc<Inbox>) -> Backlog {
        Backlog { inbox, batches: VecDeque::new(), done: 0 }
    }

    pub fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    /// Takes everything that the inbox has.
    pub fn refill(&mut self) {
        self.inbox.take(&mut self.batches);
    }

    /// Hands in messages until none are left or `is_over` says so; at least one. `hand_in` returns the cost of a
    /// message. A finished batch goes back to the inbox, which then has room for more.
    pub fn serve(
        &mut self,
        mut is_over: impl FnMut() -> bool,
        mut hand_in: impl FnMut(Received<'_>) -> usize,
    ) {
        let mut cost = 0;
        while let Some(batch) = self.batches.front() {
            for message in batch.iter_from(self.done) {
                if cost >= COST_BETWEEN_CHECKS {
                    if is_over() {
                        return;
                    }
                    cost = 0;
                }
                self.done += 1;
                cost += hand_in(message);
            }
            self.done = 0;
            if let Some(batch) = self.batches.pop_front() {
                self.inbox.settle(batch);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::config::options::Options;
    use crate::base::logging::Logger;
    use crate::core::delivery::Kind;
    use crate::core::internal::{Client, Outgoing, Publisher};
    use crate::core::server::ServerCore;

    #[test]
    fn a_pass_that_is_over_leaves_the_rest_to_the_next_one() {
        let options = Arc::new(Options::with_defaults());
        let server = ServerCore::new(options, Arc::new(Logger::new())).expect("a server");
        let inbox = Inbox::new();
        let [from, to] = [(); 2]
            .map(|()| Client::new(&server, Kind::JetStream, server.global_account(), &inbox));
        to.subscribe(b"a", None, 1).expect("subscribes");
        let mut publisher = Publisher::new(server.clone());
        for batch in [&[1, 2, 3][..], &[4, 5]] {
            for number in batch {
                publisher.publish(
                    &from,
                    &Outgoing { subject: b"a", body: &[*number], ..Outgoing::default() },
                );
            }
            publisher.hand_over();
        }
        let mut backlog = Backlog::new(inbox.clone());
        backlog.refill();
        let mut passes = Vec::new();
        while !backlog.is_empty() {
            assert!(inbox.pending_bytes() > 0, "a backlog still holds publishers back");
            let mut pass = Vec::new();
            let hand_in = |message: Received<'_>| {
                pass.push(message.body[0]);
                COST_BETWEEN_CHECKS / 2
            };
            backlog.serve(|| true, hand_in);
            passes.push(pass);
        }
        assert_eq!(passes, [vec![1, 2], vec![3, 4], vec![5]]);
        assert_eq!(inbox.pending_bytes(), 0);
    }
}
