//! The client protocol of a consumer: its configuration, its subjects, and pull requests.

pub mod config;
pub mod pull_owner;
pub mod pull_request;
pub mod pull_status;
pub mod pull_tag;
pub mod subjects;
