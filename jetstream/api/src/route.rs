//! What JetStream learns about the routes of its server.

/// The route connections to one other server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// The id of the other server's process.
    pub server_id: String,
    /// The other server's name.
    pub server_name: String,
    /// The connection that carries the system account is open and not suspect.
    pub is_responsive: bool,
    /// One connection is suspect while another responds, so some accounts do not reach the server.
    pub is_stalling: bool,
}
