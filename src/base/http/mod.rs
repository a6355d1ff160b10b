//! HTTP as the server speaks it outside its ports: a blocking client, and query strings.

pub mod client;
pub mod query;
