//! The owners of pull requests, driven as a client's connection drives them on a real server.

use super::{ACCOUNT, SentMessage, Subscriber, TestCluster, text};
use bytes::Bytes;
use jetstream_api::consumer::pull_owner::{
    OwnerEffect, PublishedPull, PullAction, PullOutcome, PullOwner, RECEIVERS_INTERVAL,
    ReceiverChange, StatusAction,
};
use jetstream_api::consumer::pull_tag::PULL_OWNER;
use jetstream_api::consumer::subjects::is_pull;
use jetstream_api::headers;
use jetstream_api::message::Incoming;
use jetstream_util::time::Timestamp;
use std::time::Duration;
use sublist::subject::match_literal;

/// The owner for one subscription of a client.
pub(super) struct Owner {
    pub(super) server: usize,
    engine: PullOwner,
    /// The numbers of the leaders' subscriptions at the last lookup.
    receivers: Vec<usize>,
    looked_up_at: Duration,
}

impl Owner {
    fn deadline(&self) -> Option<Duration> {
        let lookup = self.looked_up_at + RECEIVERS_INTERVAL;
        let is_open = self.engine.open_requests() > 0;
        is_open.then(|| self.engine.deadline().map_or(lookup, |due| due.min(lookup)))
    }
}

impl TestCluster {
    /// Sends a client's pull request through its owner. Returns `false` if the message is not a
    /// pull request, or has no owner.
    pub(super) fn own_pull(&mut self, sent: &SentMessage) -> bool {
        let Incoming { subject, reply, header, payload } = &sent.message;
        let server = sent.server;
        if sent.from.is_some() || !is_pull(subject) || !self.owns_pulls(server) {
            return false;
        }
        let own = self.router.subscriptions.iter().rev().find_map(|found| match found.to {
            Subscriber::Client(client)
                if found.server == server && match_literal(reply, found.subject.as_bytes()) =>
            {
                Some((client, found))
            }
            _ => None,
        });
        let Some((client, subscription)) = own else { return false };

        let now = self.owners_time();
        self.pull_owners.entry(client).or_insert_with(|| {
            // Include the time, so that the owners on successive connections of one client get
            // different numbers.
            let random = (client as u64) << 40 ^ (now.as_millis() as u64) << 16;
            let engine = PullOwner::new(ACCOUNT, subscription.subject.as_bytes(), random);
            Owner { server, engine, receivers: Vec::new(), looked_up_at: now }
        });
        self.look_up_receivers(client, subject);
        let pull = PublishedPull { subject, reply, header, body: payload };
        let mut effects = Vec::new();
        let action = self.owner(client).pull(pull, now, &mut effects);
        self.carry_out_for_owner(client, server, effects);
        match action {
            PullAction::Ignore => return false,
            PullAction::Defer => {}
            PullAction::Send(header) => {
                let request = Incoming { header: header.into(), ..sent.message.clone() };
                self.send_pulls(client, server, vec![request]);
            }
        }
        true
    }

    /// Gives a message to a client, unless the owner of its pull requests withholds the message.
    pub(super) fn arrive_at_client(&mut self, client: usize, mut sent: SentMessage) {
        let now = self.owners_time();
        if let Some(Owner { engine, .. }) = self.pull_owners.get_mut(&client) {
            let (to, message) = (sent.to.as_bytes(), &mut sent.message);
            if message.reply.starts_with(b"$JS.ACK.") {
                let parts = [&message.subject, &message.reply, &message.header, &message.payload];
                engine.delivered(to, &message.header, parts.map(Bytes::len).iter().sum(), now);
            } else if message.payload.is_empty() {
                match engine.status(to, &message.header, now) {
                    StatusAction::Deliver => {}
                    StatusAction::RemoveTag => {
                        let mut header = message.header.to_vec();
                        headers::remove(&mut header, PULL_OWNER);
                        message.header = header.into();
                    }
                    StatusAction::Replace(header) => message.header = header.into(),
                    StatusAction::Withhold => return,
                }
            }
        }
        self.router.arrived.entry(client).or_default().push_back((sent.to, sent.message));
    }

    /// When [`TestCluster::tick_pull_owners`] has something to do.
    pub(super) fn pull_owners_deadline(&self) -> Option<Timestamp> {
        let running = self.pull_owners.values().filter(|it| !self.paused.contains_key(&it.server));
        Some(Timestamp::ZERO.saturating_add(running.filter_map(Owner::deadline).min()?))
    }

    pub(super) fn tick_pull_owners(&mut self) {
        let now = self.owners_time();
        let is_due = |owner: &Owner| {
            owner.deadline().is_some_and(|due| due <= now)
                && !self.paused.contains_key(&owner.server)
        };
        let due = self.pull_owners.iter().filter(|(_, owner)| is_due(owner));
        let due: Vec<_> = due.map(|(client, owner)| (*client, owner.server)).collect();
        for (client, server) in due {
            let subject = self.owner(client).subject().clone();
            self.look_up_receivers(client, &subject);
            let mut effects = Vec::new();
            self.owner(client).tick(now, &mut effects);
            self.carry_out_for_owner(client, server, effects);
        }
    }

    /// Returns whether a server owns its clients' pull requests. Go servers and single servers do
    /// not. A server number beyond the cluster stands for a server without JetStream.
    fn owns_pulls(&self, server: usize) -> bool {
        self.servers() > 1
            && (server >= self.servers()
                || (self.runs(server) && !self.profiles[server].is_like_go))
    }

    fn owners_time(&self) -> Duration {
        self.now.saturating_since(Timestamp::ZERO)
    }

    fn owner(&mut self, client: usize) -> &mut PullOwner {
        &mut self.pull_owners.get_mut(&client).expect("an owner").engine
    }

    fn look_up_receivers(&mut self, client: usize, subject: &[u8]) {
        let now = self.owners_time();
        let owner = self.pull_owners.get_mut(&client).expect("an owner");
        let leaders = self.router.subscriptions.iter().filter(|found| {
            found.subject.as_bytes() == subject && self.router.knows(owner.server, found)
        });
        let receivers: Vec<usize> = leaders.map(|found| found.number).collect();

        if receivers.iter().any(|number| !owner.receivers.contains(number)) {
            owner.engine.receivers_changed(ReceiverChange::Appeared, now);
        } else if receivers.is_empty() && !owner.receivers.is_empty() {
            owner.engine.receivers_changed(ReceiverChange::Gone, now);
        }
        owner.receivers = receivers;
        owner.looked_up_at = now;
    }

    fn send_pulls(&mut self, client: usize, server: usize, requests: Vec<Incoming>) {
        let mut outcome = PullOutcome::Taken;
        for request in requests {
            if !self.route(&of_client(server, request)) {
                let has_jetstream = server < self.servers();
                outcome = if has_jetstream {
                    PullOutcome::UnknownConsumer
                } else {
                    PullOutcome::Unreachable
                };
            }
        }
        let (now, mut effects) = (self.owners_time(), Vec::new());
        self.owner(client).sent(outcome, now, &mut effects);
        self.carry_out_for_owner(client, server, effects);
    }

    fn carry_out_for_owner(&mut self, client: usize, server: usize, effects: Vec<OwnerEffect>) {
        let subject = self.owner(client).subject().clone();
        let mut requests = Vec::new();
        for effect in effects {
            match effect {
                OwnerEffect::Resend { reply, header, body } => {
                    let (header, payload) = (header.into(), body.into());
                    requests.push(Incoming { subject: subject.clone(), reply, header, payload });
                }
                OwnerEffect::Status { reply, header } => {
                    let to = text(&reply);
                    let status =
                        Incoming { subject: reply, header: header.into(), ..Incoming::default() };
                    self.router.arrived.entry(client).or_default().push_back((to, status));
                }
                OwnerEffect::NoResponders(reply) => {
                    let request =
                        Incoming { subject: subject.clone(), reply, ..Incoming::default() };
                    self.report_no_responders(&of_client(server, request));
                }
            }
        }
        if !requests.is_empty() {
            self.send_pulls(client, server, requests);
        }
    }
}

fn of_client(server: usize, message: Incoming) -> SentMessage {
    SentMessage {
        server,
        from: None,
        account: ACCOUNT.to_owned(),
        to: text(&message.subject),
        message,
    }
}
