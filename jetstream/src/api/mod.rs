//! The JetStream API as bytes: subjects, requests, responses.
//!
//! Nothing here acts; [`crate::shard`] does. [`subjects`] says which call a request is, and
//! [`command`] decodes and checks it, with [`decode`] and [`shapes`]. [`requests`] and
//! [`responses`] have the types of the bodies.

pub mod command;
pub mod decode;
pub mod error;
pub mod level;
pub mod limits;
pub mod requests;
pub mod responses;
pub mod shapes;
pub mod subjects;

#[cfg(test)]
mod tests;
