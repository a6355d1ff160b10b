//! Connecting to servers over TLS.

use super::certificates;
use super::server_verifier::ServerVerifier;
use super::unverified::AnyServer;
use crate::base::config::options::tls::TlsOptions;
use crate::base::config::url::split_host_port;
use eventloop::rustls::ClientConfig;
use eventloop::rustls::client::UnbufferedClientConnection;
use eventloop::rustls::crypto::aws_lc_rs;
use eventloop::rustls::pki_types::ServerName;
use eventloop::rustls::sign::SingleCertAndKey;
use std::sync::Arc;

/// What a block asks for on the side that connects; without one, servers that the system's
/// authorities vouch for are believed.
///
/// # Errors
/// Certificates cannot be used.
pub(crate) fn config(options: Option<&TlsOptions>) -> Result<Arc<ClientConfig>, String> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider.clone());
    let builder = builder.with_safe_default_protocol_versions().map_err(|e| e.to_string())?;
    let builder = if options.is_some_and(|o| o.insecure) {
        // The operator asks for it.
        let anybody = Arc::new(AnyServer(provider));
        builder.dangerous().with_custom_certificate_verifier(anybody)
    } else {
        builder.with_root_certificates(certificates::roots(options.and_then(|o| o.ca.as_deref()))?)
    };

    // The other side may want to know who connects.
    let own = options.and_then(|o| o.certificates.first());
    Ok(Arc::new(match own {
        Some(pair) => {
            let certified = certificates::load(&pair.chain, pair.key.expose().as_bytes())?;
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certified)))
        }
        None => builder.with_no_client_auth(),
    }))
}

/// A session with the server at `address`, a `host:port`. It is to be called `name` where the
/// address has none; its certificate may then be for either. A `verifier` takes the place of the
/// usual one.
///
/// # Errors
/// The address or the name is invalid.
pub(crate) fn session(
    config: &Arc<ClientConfig>,
    verifier: Option<&ServerVerifier>,
    address: &str,
    name: Option<&str>,
) -> Result<UnbufferedClientConnection, String> {
    let (host, _) = split_host_port(address)?;
    let ip = host.parse::<std::net::IpAddr>().ok();
    let name = name.filter(|_| ip.is_some()).unwrap_or(host);
    let name = ServerName::try_from(name.to_owned()).map_err(|e| e.to_string())?;
    let mut config = config.clone();
    if let Some(verifier) = verifier {
        let verifier = Arc::new(verifier.for_address(ip));
        Arc::make_mut(&mut config).dangerous().set_certificate_verifier(verifier);
    }
    UnbufferedClientConnection::new(config, name).map_err(|e| e.to_string())
}
