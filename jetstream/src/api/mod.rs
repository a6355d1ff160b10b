//! The JetStream API as bytes: subjects, requests, answers.
//!
//! Nothing here acts: [`subjects`] tells what is asked for, [`decode`] and [`shapes`] read
//! requests, [`requests`] and [`responses`] are their types. Who acts is [`crate::shard`].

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
