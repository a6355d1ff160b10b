//! The status of certificates (OCSP): stapling the server's own, and asking for that of clients'.
//!
//! * [`certificate`], [`signature`]: what has to be known of a certificate;
//! * [`request`], [`response`], [`fetch`]: asking a responder;
//! * [`responder_limiter`]: how long responders are waited for;
//! * [`staple`]: the server's own certificate, and the thread that keeps its staple fresh;
//! * [`peer`]: whether a client's certificates are good;
//! * [`cache`]: what responders said of them.
//!
//! A reactor never waits: a handshake that may have to ask a responder is carried out by a thread
//! pool ([`eventloop::Handshake`]), one step after the other.

pub(crate) mod cache;
pub mod certificate;
pub(crate) mod fetch;
pub(crate) mod peer;
pub mod request;
pub(crate) mod responder_limiter;
pub mod response;
pub(crate) mod signature;
pub mod staple;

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

/// The time for a responder where none is configured, or none at all.
const CA_TIMEOUT: Duration = Duration::from_secs(2);
/// Each may wait for a responder that does not answer, and the others must go on.
const MAX_THREADS: usize = 64;

/// A step of a TLS handshake that may wait for a responder.
type HandshakeJob = Box<dyn FnOnce() + Send>;

/// A server's OCSP state: the response cache, and the threads on which handshakes wait.
pub struct Ocsp {
    log: Arc<Logger>,
    fetcher: Arc<Fetcher>,
    /// What is known of clients' certificates. Keeps nothing until clients are to be checked.
    cache: RwLock<Option<Arc<Cache>>>,
    /// Where handshakes wait. Each has at most one step here, which bounds the queue.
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

    /// Says whom to tell of refused clients.
    pub fn set_events(&self, events: Arc<dyn OcspEvents>) {
        // There is one at most.
        let _ = self.events.set(events);
    }

    /// The cache, if there is one.
    #[must_use]
    pub fn cache(&self) -> Option<Arc<Cache>> {
        self.cache.read().clone()
    }

    /// Puts the cache in force that the options ask for; the one before is saved first.
    pub fn restart_cache(&self, options: &Options, verifies_clients: bool) {
        let before = self.cache.write().take();
        if let Some(before) = before {
            before.stop();
        }
        if !verifies_clients {
            return;
        }
        let cache = Cache::new(options.ocsp_cache.clone().unwrap_or_default(), self.log.clone());
        // In its place before it says that it is online: who reads that asks for it at once.
        *self.cache.write() = Some(cache.clone());
        if let Err(e) = cache.start() {
            log_error!(self.log, "OCSP peer cache is not saved at intervals: {e}");
        }
    }

    /// Ends: handshakes that wait are given up, and the cache is saved.
    pub fn stop(&self) {
        self.pool.stop();
        if let Some(cache) = self.cache() {
            cache.stop();
        }
    }

    /// Whether a client with these verified chains is let in. May wait for responders.
    ///
    /// # Errors
    /// The reason, if the client is refused.
    pub fn check_client(
        &self,
        options: &OcspPeerOptions,
        chains: &[Vec<&Certificate>],
    ) -> Result<(), &'static str> {
        self.check_peer(("Client", REJECTED), options, chains)
    }

    /// Checks the OCSP status of a peer's certificates. May wait for responders. Events call the
    /// peer `kind`.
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

    /// Runs the next step of a handshake on a thread that may wait. `done` gets the handshake and
    /// what was refused.
    ///
    /// # Errors
    /// When the system has no thread to give: the handshake is lost.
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

    /// Asks responders.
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
