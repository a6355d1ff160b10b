//! The authorization request that describes a connection to the service.

use data_encoding::BASE64;
use jiff::Timestamp;
use nats_base::config::options::auth::ConnectionType;
use nats_base::jwt::authorization::{
    AuthorizationRequest, ClientInformation, ConnectInformation, ServerId, TlsInformation,
};
use nats_base::jwt::{Base, decode_user};
use nats_base::tls::trust::{self, Purpose, TrustStore};
use nats_core::auth::ConnectOptions;
use nats_core::auth::callout::LoginDetails;
use nats_core::peers::ClientShared;
use nats_core::server::ServerCore;

/// Builds the request for a connection. `subject` is the expected issuer of the response,
/// `user_key` the key generated for the user, and `expires` is in seconds since the epoch.
#[must_use]
pub(crate) fn build(
    server: &ServerCore,
    client: &ClientShared,
    presented: &LoginDetails,
    subject: &str,
    user_key: &str,
    expires: i64,
    sealed: bool,
) -> AuthorizationRequest {
    let info = server.info();
    let o = &presented.options;
    let text_if = |is_sent: bool, text: &str| if is_sent { text.to_owned() } else { String::new() };

    AuthorizationRequest {
        base: Base {
            subject: subject.to_owned(),
            audience: "nats-authorization-request".to_owned(),
            expires,
            ..Base::default()
        },
        server_id: ServerId {
            name: info.server_name.clone(),
            host: info.host.clone(),
            id: info.server_id.clone(),
            version: info.version.to_owned(),
            cluster: info.cluster.clone(),
            tags: server.options().server_tags.clone(),
            xkey: text_if(sealed, server.identity.xkey_public()),
        },
        user_nkey: user_key.to_owned(),
        client_info: ClientInformation {
            host: client.peer().ip().to_canonical().to_string(),
            id: client.cid,
            user: presented.user.clone(),
            name: o.name.to_string(),
            tags: presented.tags.clone(),
            name_tag: presented.name_tag.clone(),
            kind: client.kind_name().to_owned(),
            client_type: client.client_type().to_owned(),
            mqtt_id: client.with_details(|details| details.mqtt_client.clone()),
            nonce: text_if(!o.sig.is_empty(), &presented.nonce),
        },
        connect_opts: ConnectInformation {
            jwt: token_of(client, o),
            nkey: o.nkey.clone(),
            sig: o.sig.clone(),
            auth_token: o.auth_token.clone(),
            user: o.user.clone(),
            pass: o.pass.clone(),
            name: o.name.to_string(),
            lang: o.lang.to_string(),
            version: o.version.to_string(),
            protocol: o.protocol,
        },
        client_tls: tls(server, client),
    }
}

/// Returns the JWT to report. MQTT clients send it as their password, and the service may use it
/// even if the server does not.
fn token_of(client: &ClientShared, o: &ConnectOptions) -> String {
    let is_token = || !client.speaks_nats() && decode_user(&o.pass).is_ok();
    if o.jwt.is_empty() && is_token() { o.pass.clone() } else { o.jwt.clone() }
}

fn tls(server: &ServerCore, client: &ClientShared) -> Option<TlsInformation> {
    let state = client.tls()?;
    let options = server.options();
    // Each port has its own TLS block.
    let block = match client.kind {
        ConnectionType::Websocket | ConnectionType::MqttWs | ConnectionType::LeafnodeWs => {
            &options.websocket.tls
        }
        ConnectionType::Leafnode => &options.leafnode.tls,
        ConnectionType::Mqtt => &options.mqtt.tls,
        ConnectionType::Http => &options.http_gateway.tls,
        _ => &options.tls,
    };
    let verifying = block.as_ref().filter(|tls| tls.requests_certificates());

    let mut information = TlsInformation {
        version: state.version.to_owned(),
        cipher: state.cipher_suite.clone(),
        ..TlsInformation::default()
    };
    match verifying.and_then(|tls| verified_chains(&state.presented, tls.ca.as_deref())) {
        Some(chains) => information.verified_chains = chains,
        None => information.certs = state.presented.iter().map(|der| pem(der)).collect(),
    }
    Some(information)
}

/// Returns the chains from the client's certificate to a trusted certificate, in PEM. There is no
/// chain if the certificate has expired or its CA is no longer trusted since the handshake.
fn verified_chains(presented: &[Box<[u8]>], ca: Option<&[u8]>) -> Option<Vec<Vec<String>>> {
    let presented = trust::parse_all(presented).ok()?;
    let trust = TrustStore::new(ca).ok()?;
    let chains = trust.verify(&presented, Purpose::Client, Timestamp::now().as_second()).ok()?;
    Some(chains.iter().map(|chain| chain.iter().map(|link| pem(&link.der)).collect()).collect())
}

fn pem(der: &[u8]) -> String {
    const LINE: usize = 64;
    let mut text = "-----BEGIN CERTIFICATE-----\n".to_owned();
    let encoded = BASE64.encode(der);
    let mut rest = encoded.as_str();
    while !rest.is_empty() {
        let (line, more) = rest.split_at(rest.len().min(LINE));
        text.push_str(line);
        text.push('\n');
        rest = more;
    }
    text.push_str("-----END CERTIFICATE-----\n");
    text
}

#[cfg(test)]
mod tests {
    use super::pem;

    #[test]
    fn certificates_are_written_in_lines_of_64_characters() {
        let text = pem(&[0; 49]);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 4);
        assert_eq!((lines[1].len(), lines[2].len()), (64, 4));
        assert_eq!(lines[2], "AA==");
    }
}
