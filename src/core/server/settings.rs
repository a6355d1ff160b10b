//! The options that connections need, converted to the form in which they are used.

use nats_base::config::options::Options;
use nats_base::config::options::auth::ConnectionType;
use nats_base::config::options::listen::WriteTimeout;
use std::time::Duration;

/// The options as the connections use them; replaced as a whole by a reload.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// Time a client has to authenticate, in milliseconds.
    pub auth_timeout_ms: u64,
    /// Longest argument of a control line in bytes.
    pub max_control_line: u32,
    /// The authentication timeout of WebSocket clients, in milliseconds.
    websocket_auth_timeout_ms: u64,
    /// The authentication timeout of MQTT clients, in milliseconds.
    mqtt_auth_timeout_ms: u64,
    /// Largest payload in bytes, negative for no limit.
    pub max_payload: i64,
    /// Bytes pending above which a client is a slow consumer.
    pub max_pending_bytes: usize,
    /// The maximum number of subscriptions per connection, negative for no limit.
    pub max_subscriptions: i64,
    /// The maximum number of tokens in a subscription's subject, 0 for no limit.
    pub max_subscription_tokens: usize,
    /// How many clients may be connected.
    pub max_connections: usize,
    /// Time between PINGs in milliseconds.
    pub ping_interval_ms: u64,
    /// The ping interval of WebSocket clients, in milliseconds.
    websocket_ping_interval_ms: u64,
    /// The maximum number of unanswered PINGs.
    pub ping_max: i64,
    /// Write deadline in milliseconds.
    pub write_deadline_ms: u64,
    /// Keep a client that exceeds the write deadline but makes progress.
    pub retry_writes: bool,
    /// Whether headers are supported.
    pub headers: bool,
    /// Never hold a producer back for a slow consumer; drop its messages instead.
    pub drop_when_gated: bool,
    /// Bytes of a payload shown in traces, 0 for all.
    pub max_traced_bytes: usize,
    /// Trace only the headers of messages.
    pub trace_headers: bool,
    /// Client connections begin with a PROXY protocol header.
    pub proxy_protocol: bool,
    /// Clients may connect without TLS although TLS is configured.
    pub allow_non_tls: bool,
    /// Time a client has for the TLS handshake, in milliseconds.
    pub tls_timeout_ms: u64,
    /// The TLS handshake timeout of MQTT clients, in milliseconds.
    mqtt_tls_timeout_ms: u64,
    /// The TLS handshake timeout of the HTTP gateway, in milliseconds.
    http_tls_timeout_ms: u64,
    /// Reading from streams requires subscribe permission.
    pub read_permissions: bool,
}

/// Converts a duration to the milliseconds that timers take.
pub fn millis(d: Duration) -> u64 {
    u64::try_from(d.as_millis()).unwrap_or(u64::MAX / 4)
}

impl Settings {
    /// Derives the settings from options whose defaults are applied.
    pub(crate) fn from_options(o: &Options) -> Settings {
        let or = |own: Duration, general| millis(if own.is_zero() { general } else { own });
        Settings {
            websocket_auth_timeout_ms: or(o.websocket.auth_timeout, o.auth_timeout),
            mqtt_auth_timeout_ms: or(o.mqtt.auth_timeout, o.auth_timeout),
            websocket_ping_interval_ms: or(o.websocket.ping_interval, o.ping_interval),
            auth_timeout_ms: millis(o.auth_timeout),
            max_control_line: u32::try_from(o.max_control_line).unwrap_or(0),
            max_payload: i64::from(o.max_payload),
            max_pending_bytes: usize::try_from(o.max_pending).unwrap_or(0),
            max_subscriptions: if o.max_subscriptions == 0 { -1 } else { o.max_subscriptions },
            max_subscription_tokens: usize::from(o.max_sub_tokens),
            max_connections: o.max_connections.allowed(),
            ping_interval_ms: millis(o.ping_interval),
            ping_max: o.ping_max,
            write_deadline_ms: millis(o.write_deadline),
            retry_writes: o.write_timeout == WriteTimeout::Retry,
            headers: !o.no_header_support,
            drop_when_gated: o.no_fast_producer_stall,
            max_traced_bytes: usize::try_from(o.max_traced_msg_len).unwrap_or(0),
            trace_headers: o.trace_headers,
            proxy_protocol: o.proxy_protocol,
            allow_non_tls: o.allow_non_tls,
            tls_timeout_ms: millis(o.tls_timeout).max(1),
            http_tls_timeout_ms: or(
                o.http_gateway.tls.as_ref().map_or(Duration::ZERO, |tls| tls.timeout),
                o.tls_timeout,
            )
            .max(1),
            read_permissions: o.read_permissions,
            mqtt_tls_timeout_ms: millis(o.mqtt.tls_timeout).max(1),
        }
    }

    /// Time that a client of that kind has to authenticate, in milliseconds.
    pub fn auth_timeout_of(&self, kind: ConnectionType) -> u64 {
        match kind {
            ConnectionType::Websocket => self.websocket_auth_timeout_ms,
            ConnectionType::Mqtt | ConnectionType::MqttWs => self.mqtt_auth_timeout_ms,
            _ => self.auth_timeout_ms,
        }
    }

    /// Time that a client of that kind has for the TLS handshake, in milliseconds.
    pub fn tls_timeout_of(&self, kind: ConnectionType) -> u64 {
        match kind {
            ConnectionType::Mqtt => self.mqtt_tls_timeout_ms,
            ConnectionType::Http => self.http_tls_timeout_ms,
            _ => self.tls_timeout_ms,
        }
    }

    /// Time between PINGs to a client of that kind, in milliseconds.
    pub fn ping_interval_of(&self, kind: ConnectionType) -> u64 {
        match kind {
            ConnectionType::Websocket => self.websocket_ping_interval_ms,
            _ => self.ping_interval_ms,
        }
    }
}
