//! The subscription to `$JS.API.>`. An account has only one such subscription, regardless of the
//! number of shards.
//!
//! The thread that delivers a request puts it into the inbox of the stream's shard, where the
//! stream's messages go too. So a connection's publishes and requests for one stream arrive in the
//! order in which it sent them. In a cluster all requests go to the meta shard, which relays them
//! to the other servers.

use jetstream::shard::shard_of_request;
use nats_core::account::Account;
use nats_core::delivery::Kind;
use nats_core::internal::{Client, Inbox, Router};
use nats_core::server::ServerCore;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// The inboxes of all shards.
pub(super) struct ApiRouter {
    /// By shard; at least one.
    inboxes: Vec<Arc<Inbox>>,
    is_clustered: bool,
    /// The API's client id in each account, shared by all shards. This ensures that the API never
    /// mistakes its own reply for a request, whatever reply subject a client has chosen.
    client_ids: Mutex<HashMap<String, u64>>,
}

impl ApiRouter {
    /// Creates a router with an empty inbox for each shard.
    pub fn new(shards: usize, is_clustered: bool) -> Arc<ApiRouter> {
        let inboxes = (0..shards.max(1)).map(|_| Inbox::with_priority()).collect();
        Arc::new(ApiRouter { inboxes, is_clustered, client_ids: Mutex::default() })
    }

    /// The inboxes, by shard.
    pub fn inboxes(&self) -> &[Arc<Inbox>] {
        &self.inboxes
    }

    /// The API's client in an account, for the shard with that inbox.
    pub fn client(
        self: &Arc<ApiRouter>,
        server: &ServerCore,
        account: &Arc<Account>,
        inbox: &Arc<Inbox>,
    ) -> Arc<Client> {
        let mut ids = self.client_ids.lock();
        let id = *ids.entry(account.name.clone()).or_insert_with(|| server.next_cid());
        Client::with_router(id, Kind::System, account, inbox, self.clone())
    }
}

impl Router for ApiRouter {
    fn inbox(&self, account: &Account, subject: &[u8]) -> &Arc<Inbox> {
        match self.inboxes.as_slice() {
            [first, others @ ..] if others.is_empty() || self.is_clustered => first,
            all => &all[shard_of_request(&account.name, subject, all.len())],
        }
    }
}
