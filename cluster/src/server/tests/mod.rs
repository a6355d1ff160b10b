//! Clusters in one thread.

mod consuming;
mod copying;
mod extensions;
mod features;
mod mixed;
mod net;
mod placing;
mod repairing;
mod scenarios;
mod script;
mod simulation;
mod transit;
