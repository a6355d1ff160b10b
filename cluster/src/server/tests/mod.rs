//! Clusters in one thread.

mod consuming;
mod copying;
mod extensions;
mod net;
mod placing;
mod simulation;
mod transit;
mod features;
mod repairing;
mod scenarios;
mod script;
