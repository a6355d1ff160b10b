//! Operator mode: accounts and users come as signed claims (spec 03 §7 and §22 to §25).
//!
//! * [`claims`]: making an account what its claims say;
//! * [`resolver`]: where the claims of accounts come from;
//! * [`desk`]: the thread that fetches and applies them, watches their time, and answers requests
//!   about them. No other thread changes accounts in this mode;
//! * [`updates`]: what is said about claims that are sent to a server.
//!
//! A reactor only ever looks at accounts that are there; for others the connection is paused until
//! the desk has found out (`Decision::Fetch`).

pub mod claims;
pub mod desk;
pub mod resolver;
pub mod updates;
