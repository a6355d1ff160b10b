//! One server without JetStream: protocols, configuration, logging and monitoring.

mod behaviour;
mod config;
mod embedding;
mod internal;
mod logging;
mod monitoring;
mod reload;
mod system;
mod unix_socket;
mod websocket;
