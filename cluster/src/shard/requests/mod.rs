//! API requests and their replies on the way between a client and the server that serves them.

pub(crate) mod forwarding;
pub(crate) mod held_requests;
pub(crate) mod inbox;
pub(crate) mod passed_requests;
pub(crate) mod relay;
