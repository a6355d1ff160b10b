//! Clusters in one thread.

mod acknowledging;
mod consuming;
mod copying;
mod entries;
mod extensions;
mod features;
mod garbage;
mod markers;
mod moving;
mod net;
mod operating;
mod operator;
mod origins;
mod placing;
mod repairing;
mod requesting;
mod returning;
mod scaling;
mod scenarios;
mod script;
mod simulation;
mod tiers;
mod transit;
mod volume;
