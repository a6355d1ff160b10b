//! TLS for connections of all kinds: from a `tls {}` block to what a handshake needs, and from a
//! handshake to what is known of the peer.
//!
//! * [`certificates`]: PEM files to a certificate chain with its key, and authorities;
//! * [`client`]: the other side: connecting to servers;
//! * [`server`]: a block to the configuration of a listener, and its replacement while it is used;
//! * [`cert_resolver`]: which of several certificates a client gets;
//! * [`verifier`]: checking clients' certificates, and remembering why one was refused;
//! * [`chain_limit`]: clients' certificates that take too long to verify;
//! * [`resumption`]: clients that come back with a ticket instead of a certificate;
//! * [`legacy`]: clients' certificates that only old tools make;
//! * [`peer`]: what the other side presented: names, fingerprints, pins;
//! * [`dn`]: distinguished names as certificates have them and as users are configured;
//! * [`p521`]: a curve for the exchange of keys;
//! * [`failure`]: what a failed handshake is called in the log;
//! * [`unverified`]: connecting to servers without looking at who they are;
//! * [`rate`]: the limit of handshakes per second.
//!
//! The records themselves are the event loop's work. Nothing here opens a file or a socket, apart
//! from the system's authorities, which are read where no `ca_file` is configured.

pub(crate) mod cert_resolver;
pub(crate) mod certificates;
pub(crate) mod chain_limit;
pub(crate) mod client;
pub mod dn;
pub(crate) mod failure;
pub(crate) mod legacy;
pub mod p521;
pub(crate) mod peer;
pub(crate) mod plain_http;
pub(crate) mod rate;
pub(crate) mod resumption;
pub mod secp384_mlkem;
pub(crate) mod server;
pub(crate) mod server_verifier;
pub(crate) mod unverified;
pub(crate) mod verifier;

pub use peer::{Peer, PeerCertificate, TlsState};
pub use rate::RateLimit;
pub use server::ServerTls;
