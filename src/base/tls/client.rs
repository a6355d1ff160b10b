//! Connecting to servers over TLS.

use super::TlsError;
use super::server::{algorithms, load};
use super::server_verifier::ServerVerifier;
use crate::config::options::tls::TlsOptions;
use crate::config::url::split_host_port;
use eventloop::rustls::client::UnbufferedClientConnection;
use eventloop::rustls::crypto::aws_lc_rs;
use eventloop::rustls::pki_types::ServerName;
use eventloop::rustls::{ClientConfig, DEFAULT_VERSIONS};
use std::sync::Arc;

/// Builds the client configuration for a `tls {}` block. Without a block, the system's CAs are
/// trusted.
///
/// # Errors
/// Certificates cannot be used.
pub fn config(options: Option<&TlsOptions>) -> Result<Arc<ClientConfig>, TlsError> {
    let (provider, versions) = match options {
        // Discard the warnings about cipher suites that are not offered. Listeners and `--migrate`
        // report those warnings.
        Some(options) => algorithms(options, &mut Vec::new()),
        None => (Arc::new(aws_lc_rs::default_provider()), DEFAULT_VERSIONS.to_vec()),
    };
    let builder = ClientConfig::builder_with_provider(provider);
    let builder = builder.with_protocol_versions(&versions).map_err(TlsError::Client)?;
    let verifier = Arc::new(ServerVerifier::new(options)?);
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);

    // The server may request a client certificate.
    Ok(Arc::new(match options {
        Some(options) => builder.with_client_cert_resolver(Arc::new(load(options)?)),
        None => builder.with_no_client_auth(),
    }))
}

/// Creates a session with the server at `address`, a `host:port`. If the address has no host name,
/// `name` is used as the server name, and the certificate may be for either. A `verifier` replaces
/// the default verifier.
///
/// # Errors
/// The address or the name is invalid.
pub fn session(
    config: &Arc<ClientConfig>,
    verifier: Option<&ServerVerifier>,
    address: &str,
    name: Option<&str>,
) -> Result<UnbufferedClientConnection, TlsError> {
    let (host, _) = split_host_port(address)?;
    let ip = host.parse::<std::net::IpAddr>().ok();
    let name = if ip.is_some() { name.unwrap_or(host) } else { host };
    let name = ServerName::try_from(name.to_owned())?;
    let mut config = config.clone();
    if let Some(verifier) = verifier {
        let verifier = Arc::new(verifier.for_address(ip));
        Arc::make_mut(&mut config).dangerous().set_certificate_verifier(verifier);
    }
    UnbufferedClientConnection::new(config, name).map_err(TlsError::Client)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::options::tls::{CipherSuite, Curve, TlsVersion};
    use crate::tls::certificates;
    use eventloop::rustls::sign::SingleCertAndKey;
    use eventloop::rustls::version::TLS12;
    use eventloop::rustls::{ClientConnection, ServerConfig, ServerConnection};

    /// Whether a server with only TLS 1.2, X25519 and an ECDSA key accepts the block's ClientHello.
    fn has_common_algorithms(options: TlsOptions) -> bool {
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let key = made.signing_key.serialize_pem();
        let certified = certificates::load(made.cert.pem().as_bytes(), key.as_bytes()).unwrap();
        let mut provider = aws_lc_rs::default_provider();
        provider.kx_groups = vec![aws_lc_rs::kx_group::X25519];
        let accepting = ServerConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[&TLS12])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
        let mut server = ServerConnection::new(Arc::new(accepting)).unwrap();

        let dialing = config(Some(&TlsOptions { insecure: true, ..options })).unwrap();
        let name = ServerName::try_from("localhost").unwrap();
        let mut hello = Vec::<u8>::new();
        ClientConnection::new(dialing, name).unwrap().write_tls(&mut hello).unwrap();
        assert_eq!(server.read_tls(&mut hello.as_slice()).unwrap(), hello.len());
        server.process_new_packets().is_ok()
    }

    #[test]
    fn the_tls_client_offers_only_the_configured_ciphers_curves_and_versions() {
        let all = TlsOptions::default;
        assert!(has_common_algorithms(all()));

        let mut cipher_suites = CipherSuite::defaults();
        cipher_suites.retain(|suite| suite.name.starts_with("TLS_ECDHE_RSA_"));
        let curve_preferences = vec![Curve::P384];
        assert!(!has_common_algorithms(TlsOptions { cipher_suites, ..all() }));
        assert!(!has_common_algorithms(TlsOptions { curve_preferences, ..all() }));
        assert!(!has_common_algorithms(TlsOptions { min_version: TlsVersion::Tls13, ..all() }));
    }
}
