//! Certificate status (OCSP): stapling for the server's own certificate, and checks of clients'
//! certificates.
//!
//! * [`certificate`], [`signature`]: the required parts of a certificate;
//! * [`request`], [`response`], [`fetch`]: querying a responder;
//! * [`responder_limiter`]: limits on waiting for responders;
//! * [`staple`]: the server's own certificate, and the thread that keeps its staple fresh;
//! * [`peer`]: checks of a client's certificates;
//! * [`cache`]: cached responses about those certificates.
//!
//! A reactor never waits: a handshake that may have to query a responder runs step by step on a
//! thread pool ([`eventloop::Handshake`]).

pub(crate) mod cache;
pub mod certificate;
pub(crate) mod fetch;
pub(crate) mod peer;
pub mod request;
pub(crate) mod responder_limiter;
pub mod response;
pub(crate) mod signature;
pub mod staple;

pub use signature::SignatureError;

use crate::config::options::Options;
use crate::config::options::tls::OcspPeerOptions;
use crate::logging::Logger;
use crate::thread_pool::{Order, ThreadPool};
use crate::tls::verifier::{self, Refusal};
use cache::Cache;
use certificate::Certificate;
use eventloop::Handshake;
use fetch::Fetcher;
use jiff::Timestamp;
use parking_lot::RwLock;
use peer::{PeerVerifier, REJECTED};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The responder timeout if none is configured, or if it is configured as zero.
const CA_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of handshake threads. Each may block on an unresponsive responder, while
/// other handshakes must continue.
const MAX_THREADS: usize = 64;

/// A step of a TLS handshake that may wait for a responder.
type HandshakeJob = Box<dyn FnOnce() + Send>;

/// A server's OCSP state: the response cache, and the threads on which handshakes wait.
pub struct Ocsp {
    log: Arc<Logger>,
    fetcher: Arc<Fetcher>,
    /// The cache of responses about clients' certificates. It stores nothing unless clients are
    /// checked.
    cache: RwLock<Option<Arc<Cache>>>,
    /// The threads on which handshakes may block. Each handshake has at most one step queued, which
    /// bounds the queue.
    pool: ThreadPool<HandshakeJob>,
    /// Publishes events about refused clients.
    events: OnceLock<Arc<dyn OcspEvents>>,
}

/// Publishes events about certificates whose status is not good.
pub trait OcspEvents: Send + Sync {
    /// A peer of that kind was refused because of its certificate's status.
    fn ocsp_peer_rejected(&self, kind: &'static str, peer: &Certificate, reason: &str);

    /// A certificate in the chain of a peer is not good.
    fn ocsp_link_invalid(&self, peer: &Certificate, link: &Certificate, reason: &str);
}

impl std::fmt::Debug for Ocsp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Ocsp({:?})", self.pool)
    }
}

impl Ocsp {
    /// Creates the state, without a cache until [`Ocsp::restart_cache`].
    #[must_use]
    pub fn new(log: Arc<Logger>) -> Arc<Ocsp> {
        Arc::new(Ocsp {
            log,
            fetcher: Arc::default(),
            cache: RwLock::new(None),
            pool: ThreadPool::new("ocsp", MAX_THREADS, Order::OldestFirst, |job: HandshakeJob| {
                job()
            }),
            events: OnceLock::new(),
        })
    }

    /// Sets the receiver of events about rejected clients.
    pub fn set_events(&self, events: Arc<dyn OcspEvents>) {
        // Only the first receiver is kept.
        let _ = self.events.set(events);
    }

    /// The cache, if there is one.
    #[must_use]
    pub fn cache(&self) -> Option<Arc<Cache>> {
        self.cache.read().clone()
    }

    /// Replaces the cache with the one that the options configure. The previous cache is saved
    /// first.
    pub fn restart_cache(&self, options: &Options, verifies_clients: bool) {
        let before = self.cache.write().take();
        if let Some(before) = before {
            before.stop();
        }
        if !verifies_clients {
            return;
        }
        let cache = Cache::new(options.ocsp_cache.clone().unwrap_or_default(), self.log.clone());
        // Install the cache before it logs that it is online, because a reader of that line may
        // query it immediately.
        *self.cache.write() = Some(cache.clone());
        if let Err(e) = cache.start() {
            log_error!(self.log, "OCSP peer cache is not saved at intervals: {e}");
        }
    }

    /// Cancels the waiting handshakes, and saves the cache.
    pub fn stop(&self) {
        self.pool.stop();
        if let Some(cache) = self.cache() {
            cache.stop();
        }
    }

    /// Checks whether a client with these verified chains is admitted. May block on responders.
    ///
    /// # Errors
    /// The reason, if the client is refused.
    pub(crate) fn check_client(
        &self,
        options: &OcspPeerOptions,
        chains: &[Vec<&Certificate>],
    ) -> Result<(), &'static str> {
        self.check_peer(("Client", REJECTED), options, chains)
    }

    /// Checks the OCSP status of a peer's certificates. May wait for responders. `kind` is the name
    /// for the peer in events.
    ///
    /// # Errors
    /// The text `rejected`, if the peer is refused.
    pub fn check_peer(
        &self,
        (kind, rejected): (&'static str, &'static str),
        options: &OcspPeerOptions,
        chains: &[Vec<&Certificate>],
    ) -> Result<(), &'static str> {
        let now = Timestamp::now();
        let timeout = if options.ca_timeout.is_zero() { CA_TIMEOUT } else { options.ca_timeout };
        let disabled_cache = || {
            let nothing = crate::config::options::ocsp::OcspCacheOptions {
                local: false,
                ..Default::default()
            };
            Cache::new(nothing, self.log.clone())
        };
        let cache = self.cache().unwrap_or_else(disabled_cache);

        let verifier = PeerVerifier {
            options,
            cache: &cache,
            log: &self.log,
            ask: &|responders, request| {
                let trying = |url: &str| {
                    log_debug!(self.log, "Trying OCSP responder url [{url}]");
                };
                self.fetcher.get_from_any(responders, request, timeout, &trying)
            },
            invalid: &|peer, link, reason| {
                if let Some(events) = self.events.get() {
                    events.ocsp_link_invalid(peer, link, reason);
                }
            },
            now,
        };

        if verifier.admits(chains) {
            return Ok(());
        }
        match (chains.first().and_then(|chain| chain.first()), self.events.get()) {
            (Some(peer), Some(events)) => events.ocsp_peer_rejected(kind, peer, rejected),
            (None, Some(_)) => {
                log_error!(self.log, "Peer certificate is nil, cannot send OCSP peer reject event")
            }
            _ => {}
        }
        Err(rejected)
    }

    /// Runs the next step of a handshake on a thread that may block. `done` receives the handshake
    /// and any refusal.
    ///
    /// # Errors
    /// No thread can be spawned; the handshake is dropped.
    pub fn step_handshake(
        &self,
        mut handshake: Handshake,
        done: impl FnOnce(Handshake, Refusal) + Send + 'static,
    ) -> std::io::Result<()> {
        let step = move || {
            handshake.step();
            done(handshake, verifier::take_refusal());
        };
        self.pool.submit(Box::new(step)).map(drop)
    }

    /// Returns the HTTP client for responders.
    #[must_use]
    pub fn fetcher(&self) -> &Arc<Fetcher> {
        &self.fetcher
    }

    /// The log.
    #[must_use]
    pub fn log(&self) -> &Arc<Logger> {
        &self.log
    }
}
