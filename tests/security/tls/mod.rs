//! TLS for clients and monitoring, seen from the sockets.

mod bad_input;
mod client_certificates;
mod handshake;
mod load;
mod matrix;
mod monitoring;
mod mutations;
mod ocsp_cache;
mod ocsp_peer;
mod pre_connect;
mod reload;
mod stapling;
mod start;
