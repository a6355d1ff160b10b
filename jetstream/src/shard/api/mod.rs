//! The JetStream API of one server: from a request to its response.

pub(crate) mod account;
pub(crate) mod announce;
pub(crate) mod consumer;
pub(crate) mod dispatch;
pub(crate) mod info;
pub(crate) mod overload;
pub(crate) mod request;
pub(crate) mod stream;
