//! The reasons why connections close: the closed states with their numbers and texts.

macro_rules! closed_states {
    ($($number:literal $name:ident $text:literal,)*) => {
        /// The reason for which a connection was closed. If several reasons occur, the first is
        /// kept.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum ClosedState {
            $(#[doc = $text] $name = $number,)*
        }

        impl ClosedState {
            /// All states, in the order of their numbers.
            pub const ALL: &[ClosedState] = &[$(ClosedState::$name,)*];

            /// The text shown in logs, `/connz` and events.
            pub fn text(self) -> &'static str {
                match self { $(ClosedState::$name => $text,)* }
            }
        }
    };
}

closed_states! {
    1 ClientClosed "Client Closed",
    2 AuthenticationTimeout "Authentication Timeout",
    3 AuthenticationViolation "Authentication Failure",
    4 TlsHandshakeError "TLS Handshake Failure",
    5 SlowConsumerPendingBytes "Slow Consumer (Pending Bytes)",
    6 SlowConsumerWriteDeadline "Slow Consumer (Write Deadline)",
    7 WriteError "Write Error",
    8 ReadError "Read Error",
    9 ParseError "Parse Error",
    10 StaleConnection "Stale Connection",
    11 ProtocolViolation "Protocol Violation",
    12 BadClientProtocolVersion "Bad Client Protocol Version",
    13 WrongPort "Incorrect Port",
    14 MaxAccountConnectionsExceeded "Maximum Account Connections Exceeded",
    15 MaxConnectionsExceeded "Maximum Connections Exceeded",
    16 MaxPayloadExceeded "Maximum Message Payload Exceeded",
    17 MaxControlLineExceeded "Maximum Control Line Exceeded",
    18 MaxSubscriptionsExceeded "Maximum Subscriptions Exceeded",
    19 DuplicateRoute "Duplicate Route",
    20 RouteRemoved "Route Removed",
    21 ServerShutdown "Server Shutdown",
    22 AuthenticationExpired "Authentication Expired",
    23 WrongGateway "Wrong Gateway",
    24 MissingAccount "Missing Account",
    25 Revocation "Credentials Revoked",
    26 InternalClient "Internal Client",
    27 MsgHeaderViolation "Message Header Violation",
    28 NoRespondersRequiresHeaders "No Responders Requires Headers",
    29 ClusterNameConflict "Cluster Name Conflict",
    30 DuplicateRemoteLeafnodeConnection "Duplicate Remote LeafNode Connection",
    31 DuplicateClientId "Duplicate Client ID",
    32 DuplicateServerName "Duplicate Server Name",
    33 MinimumVersionRequired "Minimum Version Required",
    34 ClusterNamesIdentical "Cluster Names Identical",
    35 Kicked "Kicked",
    36 ProxyNotTrusted "Proxy Not Trusted",
    37 ProxyRequired "Proxy Required",
}

impl ClosedState {
    /// Returns whether pending output is dropped, because it cannot be delivered after this kind of
    /// close.
    pub fn skips_flush(self) -> bool {
        matches!(
            self,
            ClosedState::TlsHandshakeError
                | ClosedState::SlowConsumerPendingBytes
                | ClosedState::SlowConsumerWriteDeadline
                | ClosedState::WriteError
                | ClosedState::ReadError
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_have_the_numbers_and_texts_of_the_protocol() {
        assert_eq!(ClosedState::ClientClosed as u8, 1);
        assert_eq!(ClosedState::ServerShutdown as u8, 21);
        assert_eq!(ClosedState::ProxyRequired as u8, 37);
        assert_eq!(ClosedState::AuthenticationViolation.text(), "Authentication Failure");
        assert!(ClosedState::WriteError.skips_flush());
        assert!(!ClosedState::StaleConnection.skips_flush());
    }
}
