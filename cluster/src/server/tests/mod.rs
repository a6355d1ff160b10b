//! Clusters in one thread.

mod consuming;
mod copying;
mod deliveries;
mod departures;
mod extensions;
mod features;
mod foreign_entries;
mod messages;
mod net;
mod operator;
mod outages;
mod placing;
mod reconfiguring;
mod repairing;
mod resources;
mod scenarios;
mod script;
mod simulation;
mod stream_api;
mod transit;
