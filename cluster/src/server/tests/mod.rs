//! Clusters in one thread.

mod consuming;
mod copying;
mod extensions;
mod net;
mod placing;
