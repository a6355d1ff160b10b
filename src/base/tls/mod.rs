//! TLS for connections of all kinds: from a `tls {}` block to what a handshake needs, and from a
//! handshake to what is known of the peer.
//!
//! * [`certificates`]: PEM files to a certificate chain with its key;
//! * [`client`]: the other side: connecting to servers;
//! * [`server`]: a block to the configuration of a listener, and its replacement while it is used;
//! * [`cert_resolver`]: which of several certificates a peer gets;
//! * [`syntax`]: whether every part of a certificate is readable;
//! * [`trust`]: whether a peer's certificate is valid, by its [`extensions`], [`names`] and
//!   [`policies`];
//! * [`handshake_signature`]: whether the peer has the certificate's key;
//! * [`verifier`], [`server_verifier`]: these checks and OCSP in the handshakes of accepted and of
//!   dialed connections;
//! * [`resumption`]: clients that come back with a ticket instead of a certificate;
//! * [`peer`]: what the other side presented: names, fingerprints, pins;
//! * [`dn`]: distinguished names as certificates have them and as users are configured;
//! * [`p521`]: a curve for the exchange of keys;
//! * [`failure`]: what a failed handshake is called in the log;
//! * [`rate`]: the limit of handshakes per second.
//!
//! The records themselves are the event loop's work. Nothing here opens a file or a socket, apart
//! from the system's authorities, which are read where no `ca_file` is configured.

pub(crate) mod cert_resolver;
pub mod certificates;
pub mod client;
pub mod dn;
mod error;
pub(crate) mod extensions;
pub mod failure;
pub(crate) mod handshake_signature;
pub(crate) mod names;
pub mod p521;
pub mod peer;
pub mod plain_http;
pub(crate) mod policies;
pub(crate) mod rate;
pub(crate) mod resumption;
pub mod secp384_mlkem;
pub mod server;
pub mod server_verifier;
pub(crate) mod syntax;
#[doc(hidden)]
pub mod test_subjects;
pub mod trust;
pub mod verifier;

pub use error::{KeyPairError, PinError, TlsError, TrustError};
pub use peer::{Peer, PeerCertificate, TlsState};
pub use rate::RateLimit;
pub use server::ServerTls;
pub use trust::{Purpose, TrustStore};
