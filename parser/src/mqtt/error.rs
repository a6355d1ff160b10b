//! Packet errors and reason codes.

/// Reason codes of MQTT 5 (its §2.4).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
#[allow(missing_docs)] // The names are those of the standard.
pub enum Reason {
    Success = 0x00,
    GrantedQoS1 = 0x01,
    GrantedQoS2 = 0x02,
    DisconnectWithWill = 0x04,
    NoMatchingSubscribers = 0x10,
    NoSubscriptionExisted = 0x11,
    ContinueAuthentication = 0x18,
    ReAuthenticate = 0x19,
    UnspecifiedError = 0x80,
    MalformedPacket = 0x81,
    ProtocolError = 0x82,
    ImplementationSpecificError = 0x83,
    UnsupportedProtocolVersion = 0x84,
    ClientIdentifierNotValid = 0x85,
    BadUserNameOrPassword = 0x86,
    NotAuthorized = 0x87,
    ServerUnavailable = 0x88,
    ServerBusy = 0x89,
    Banned = 0x8a,
    ServerShuttingDown = 0x8b,
    BadAuthenticationMethod = 0x8c,
    KeepAliveTimeout = 0x8d,
    SessionTakenOver = 0x8e,
    TopicFilterInvalid = 0x8f,
    TopicNameInvalid = 0x90,
    PacketIdentifierInUse = 0x91,
    PacketIdentifierNotFound = 0x92,
    ReceiveMaximumExceeded = 0x93,
    TopicAliasInvalid = 0x94,
    PacketTooLarge = 0x95,
    MessageRateTooHigh = 0x96,
    QuotaExceeded = 0x97,
    AdministrativeAction = 0x98,
    PayloadFormatInvalid = 0x99,
    RetainNotSupported = 0x9a,
    QoSNotSupported = 0x9b,
    UseAnotherServer = 0x9c,
    ServerMoved = 0x9d,
    SharedSubscriptionsNotSupported = 0x9e,
    ConnectionRateExceeded = 0x9f,
    MaximumConnectTime = 0xa0,
    SubscriptionIdentifiersNotSupported = 0xa1,
    WildcardSubscriptionsNotSupported = 0xa2,
}

/// A packet that violates the protocol. The connection must be closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct PacketError {
    /// The text for the log.
    pub text: String,
    /// The reason code for an MQTT 5 client.
    pub reason: Reason,
    /// The return code of the CONNACK that an MQTT 3.1.1 client is sent before the close, if any.
    pub connack: Option<u8>,
}

impl PacketError {
    /// Bytes that do not form a packet.
    pub(super) fn malformed(text: impl Into<String>) -> PacketError {
        PacketError::new(Reason::MalformedPacket, text)
    }

    /// A well-formed packet that is not allowed.
    pub(super) fn protocol(text: impl Into<String>) -> PacketError {
        PacketError::new(Reason::ProtocolError, text)
    }

    /// An error with its reason, and without a CONNACK for clients of 3.1.1.
    pub fn new(reason: Reason, text: impl Into<String>) -> PacketError {
        PacketError { text: text.into(), reason, connack: None }
    }

    /// Sets the return code of the CONNACK that a client of 3.1.1 gets before the close.
    #[must_use]
    pub fn with_connack(mut self, return_code: u8) -> PacketError {
        self.connack = Some(return_code);
        self
    }
}
