//! Operator mode: accounts and users come as signed claims.
//!
//! * [`claims`]: converts an account's claims to its settings;
//! * [`resolver`]: where the claims of accounts come from;
//! * [`loader`]: the thread that fetches and applies them, handles their expiry, and answers
//!   requests about them. No other thread applies claims;
//! * [`updates`]: checks of pushed claims, and the responses.
//!
//! A reactor uses only loaded accounts; for any other account, the connection is paused until the
//! loader has fetched the account (`Decision::Fetch`).

pub mod claims;
pub mod loader;
pub mod resolver;
pub(crate) mod updates;
