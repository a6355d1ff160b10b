//! Validation of the peer of a gateway connection.

use crate::Reason;
pub use crate::leafnodes::handshake::Refusal;
use parser::link::{Info, PeerConnect};

/// Validates the INFO on an outbound connection from cluster `own` to cluster `wanted`.
///
/// # Errors
/// The peer belongs to another cluster, or the port is not a gateway port.
pub fn validate_info(info: &Info, own: &str, wanted: &str) -> Result<(), Refusal> {
    let refuse = |text, reason| Err(Refusal { text, reason });
    let name = &info.gateway;
    if name.is_empty() {
        let text = format!("Attempt to connect to gateway \"{wanted}\" using wrong port");
        return refuse(text, Reason::WrongPort);
    }
    if name != wanted {
        let text = format!(
            "Connection from \"{own}\" rejected, wanted to connect to \"{wanted}\", this is \"{name}\""
        );
        return refuse(text, Reason::WrongGateway);
    }

    Ok(())
}

/// Validates the CONNECT of an authenticated server. `admitted` says whether its cluster may
/// connect to the cluster `own`.
///
/// # Errors
/// The peer is not a gateway, or its cluster is not admitted.
pub fn validate_connect(
    connect: &PeerConnect,
    own: &str,
    admitted: impl FnOnce(&str) -> bool,
) -> Result<(), Refusal> {
    if connect.gateway.is_empty() {
        let text = "attempted to connect to gateway port".to_owned();
        return Err(Refusal { text, reason: Reason::WrongPort });
    }
    if !admitted(&connect.gateway) {
        let text = format!("Connection to gateway \"{own}\" rejected");
        return Err(Refusal { text, reason: Reason::WrongGateway });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outbound_gateway_accepts_only_the_expected_cluster() {
        let good = Info { gateway: "B".into(), gateway_iom: true, ..Info::default() };
        let validate =
            |info: &Info| validate_info(info, "A", "B").map_err(|refusal| refusal.reason);
        assert_eq!(validate(&good), Ok(()));
        assert_eq!(validate(&Info::default()), Err(Reason::WrongPort));
        let other = Info { gateway: "C".into(), ..good.clone() };
        assert_eq!(validate(&other), Err(Reason::WrongGateway));
        assert_eq!(validate(&Info { gateway_iom: false, ..good }), Ok(()), "a server before 2.9");
    }

    #[test]
    fn unknown_clusters_are_refused_if_so_configured() {
        let connect = PeerConnect { gateway: "C".into(), ..PeerConnect::default() };
        assert!(validate_connect(&connect, "A", |name| name == "C").is_ok());
        assert!(validate_connect(&connect, "A", |name| name == "B").is_err());
        let client = validate_connect(&PeerConnect::default(), "A", |_| true);
        assert_eq!(client.unwrap_err().reason, Reason::WrongPort);
    }
}
