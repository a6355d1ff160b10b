//! TLS between servers. The handshake comes before everything else.

use crate::server::ServerConnections;
use eventloop::Io;
use eventloop::rustls::{ClientConfig, CommonState};
use nats_base::config::options::Options;
use nats_base::config::options::tls::{OcspPeerOptions, TlsOptions};
use nats_base::config::url::{Url, split_host_port};
use nats_base::tls::dn::DistinguishedName;
use nats_base::tls::peer::Candidate;
use nats_base::tls::server_verifier::ServerVerifier;
use nats_base::tls::{PinError, ServerTls, TlsError, TlsState, client};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// The TLS configuration of one kind of link, for accepting, dialing or both.
#[derive(Default)]
pub struct LinkTls {
    /// The configuration for accepted connections.
    server: Option<Arc<ServerTls>>,
    /// The configuration for dialed connections.
    client: Option<Arc<ClientConfig>>,
    /// Verifies the certificates of dialed servers.
    verifier: Option<ServerVerifier>,
    /// The server name to verify for a discovered server that is known only by IP address: a
    /// configured host name.
    name: Option<String>,
    /// The pinned keys. The peer must have one of these keys, unless the set is empty.
    pinned: BTreeSet<String>,
    /// The configured handshake timeout.
    pub timeout: Duration,
    /// The dialing side asks OCSP responders for the status of the peer's certificate.
    verifies_status: bool,
}

/// Returns whether the peer's certificate names the configured user or a known server, or `None` if
/// a password decides instead.
pub(crate) fn certificate_decides(
    tls: Option<&TlsOptions>,
    secured: Option<&TlsState>,
    user: &str,
    known: &[Url],
) -> Option<bool> {
    let tls = tls.filter(|tls| tls.verify_and_map || tls.check_known_urls)?;
    let Some(peer) = secured.and_then(|state| state.peer.as_ref()) else { return Some(false) };
    if tls.check_known_urls {
        let hosts: Vec<&str> =
            known.iter().filter_map(|url| Some(split_host_port(&url.host).ok()?.0)).collect();
        return Some(peer.dns_names.iter().any(|name| hosts.iter().any(|host| covers(name, host))));
    }
    Some(!user.is_empty() && peer.candidates().any(|candidate| names_user(candidate, user)))
}

/// Returns whether a name in a certificate identifies the user.
pub(crate) fn names_user(candidate: Candidate<'_>, user: &str) -> bool {
    match candidate {
        Candidate::Email(name)
        | Candidate::Dns(name)
        | Candidate::Uri(name)
        | Candidate::Subject(name) => name == user,
        Candidate::Name(name) => {
            DistinguishedName::parse(user).is_some_and(|user| user.equals_in_any_order(name))
        }
    }
}

/// Whether a DNS name of a certificate matches a host. Only the first label of the DNS name may be
/// `*`.
fn covers(name: &str, host: &str) -> bool {
    let (name, host) = (name.to_lowercase(), host.to_lowercase());
    let (mut names, mut hosts) = (name.split('.'), host.split('.'));
    if name.split('.').count() != host.split('.').count() {
        return false;
    }
    let first = (names.next(), hosts.next());
    (first.0 == Some("*") || first.0 == first.1) && names.eq(hosts)
}

/// The warning for routes and gateways with OCSP stapling. rustls has no way to put a staple into
/// the Certificate message of a TLS client: up to 0.24.0-dev.2, `client::tls13` builds it with
/// `None` for the OCSP response.
pub const NO_STAPLE_WHEN_DIALING: &str = "this server sends no OCSP staple on connections that it dials, so Go \
    servers that staple refuse them with \"peer missing OCSP Staple\"; set `ocsp { mode: never }` on all servers \
    while any of them is a Go server";

const NOT_CONFIGURED: &str = "TLS is not configured for this side";

impl LinkTls {
    /// Builds the configuration for both sides from a TLS block. `urls` are the configured servers,
    /// and `kind` names the link in errors.
    ///
    /// If this server staples its OCSP status, its peers must also have a good status. A dialed
    /// peer must staple its status. The TLS library accepts no staple from a TLS client, so the
    /// server queries the OCSP responder for an accepted peer.
    ///
    /// # Errors
    /// TLS cannot be used as configured.
    pub fn new(
        server: &ServerConnections,
        kind: &'static str,
        tls: &TlsOptions,
        all: &Options,
        urls: &[Url],
    ) -> Result<LinkTls, TlsError> {
        let mut accepting = LinkTls::accepting(server, tls, all)?;
        let staples = accepting.staples();
        if staples {
            log_warn!(server.core().log, "{kind} TLS: {NO_STAPLE_WHEN_DIALING}");
            // Query the OCSP responder for accepted peers, as a substitute for their staples. Like
            // a staple, the check covers only the peer's own certificate and not its issuers.
            let ocsp_peer = Some(OcspPeerOptions {
                verify: true,
                checks_issuers: false,
                ..OcspPeerOptions::default()
            });
            accepting = LinkTls::accepting(server, &TlsOptions { ocsp_peer, ..tls.clone() }, all)?;
        }
        let connecting = LinkTls::connecting(server, Some(tls), urls, staples.then_some(kind))?;
        Ok(LinkTls { server: accepting.server, ..connecting })
    }

    /// Keeps the host name of an earlier configuration if the new configuration has no host name,
    /// so that discovered servers can still be verified.
    #[must_use]
    pub fn following(self, earlier: Option<Arc<LinkTls>>) -> LinkTls {
        LinkTls { name: self.name.or_else(|| earlier?.name.clone()), ..self }
    }

    /// The configuration of the accepting side.
    pub fn accepts(&self) -> Option<Arc<ServerTls>> {
        self.server.clone()
    }

    /// Whether this server staples the OCSP status of its certificate.
    pub fn staples(&self) -> bool {
        self.server.as_ref().is_some_and(|tls| tls.staple.is_some())
    }

    /// Whether the dialing side checks the OCSP status of the peer's certificate.
    pub fn verifies_status(&self) -> bool {
        self.verifies_status
    }

    /// Returns whether the peer's key is pinned, or no keys are pinned.
    pub(crate) fn accepts_key(&self, state: &TlsState) -> bool {
        state.check_pins(&self.pinned).is_ok()
    }

    /// Builds the configuration for accepted connections.
    ///
    /// # Errors
    /// TLS cannot be used as configured.
    pub fn accepting(
        server: &ServerConnections,
        tls: &TlsOptions,
        all: &Options,
    ) -> Result<LinkTls, TlsError> {
        let made = ServerTls::new(tls, all, &server.ocsp)?;
        if let Some(error) = made.staple_error {
            return Err(error.into());
        }
        for warning in &made.warnings {
            log_warn!(server.core().log, "{warning}");
        }
        let server = Some(Arc::new(made));
        let pinned = tls.pinned_certs.clone();
        Ok(LinkTls { server, pinned, timeout: tls.timeout, ..LinkTls::default() })
    }

    /// Builds the configuration for dialing `urls`. If `needs_staple` is set, the dialed servers
    /// must staple a good OCSP status. Its value names the kind of link.
    ///
    /// # Errors
    /// TLS cannot be used as configured.
    pub fn connecting(
        server: &ServerConnections,
        tls: Option<&TlsOptions>,
        urls: &[Url],
        needs_staple: Option<&'static str>,
    ) -> Result<LinkTls, TlsError> {
        let hosts = urls.iter().filter_map(|url| split_host_port(&url.host).ok());
        let name = hosts.map(|(host, _)| host.to_owned()).find(|h| h.parse::<IpAddr>().is_err());
        let pinned = tls.map(|tls| tls.pinned_certs.clone()).unwrap_or_default();
        let client = Some(client::config(tls)?);
        let verifier = Some(ServerVerifier::for_links(tls, &server.ocsp, needs_staple)?);
        let timeout = tls.map(|tls| tls.timeout).unwrap_or_default();
        let verifies_status =
            tls.and_then(|tls| tls.ocsp_peer.as_ref()).is_some_and(|peer| peer.verify);
        Ok(LinkTls { server: None, client, verifier, name, pinned, timeout, verifies_status })
    }

    /// When this server's certificate expires.
    pub fn not_after(&self) -> Option<SystemTime> {
        self.server.as_ref()?.not_after
    }

    /// Begins the handshake of a connection that was accepted.
    ///
    /// # Errors
    /// Returns the TLS library's error as text.
    pub(crate) fn accept(&self, io: &mut Io<'_>) -> Result<(), String> {
        let tls = self.server.as_ref().ok_or(NOT_CONFIGURED)?;
        let made = tls.session().map_err(|error| error.to_string())?;
        if made.may_wait {
            io.start_tls_elsewhere(made.session);
        } else {
            io.start_tls(made.session);
        }
        Ok(())
    }

    /// Begins the handshake of a connection that was dialed to `address`.
    ///
    /// # Errors
    /// The address is invalid, or the TLS library fails.
    pub(crate) fn connect(&self, io: &mut Io<'_>, address: &str) -> Result<(), String> {
        let config = self.client.as_ref().ok_or(NOT_CONFIGURED)?;
        let session =
            client::session(config, self.verifier.as_ref(), address, self.name.as_deref())
                .map_err(|error| error.to_string())?;
        if self.verifies_status {
            io.start_tls_elsewhere(session);
        } else {
            io.start_tls(session);
        }
        Ok(())
    }

    /// Checks the peer's key against the pins and returns the state of the session.
    ///
    /// # Errors
    /// The peer's key is not pinned.
    pub(crate) fn secured(&self, session: &CommonState) -> Result<TlsState, PinError> {
        let state = TlsState::of(session, false);
        state.check_pins(&self.pinned)?;
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nats_base::tls::peer::Peer;

    #[test]
    fn a_wildcard_name_matches_only_hosts_with_the_same_number_of_labels() {
        for (name, host, expected) in [
            ("foo", "foo", true),
            ("foo", ".foo", false),
            ("foo", "bar", false),
            ("*", "foo", true),
            ("*.example.com", "a.example.com", true),
            ("*.EXAMPLE.com", "A.example.COM", true),
            ("*.example.com", "example.com", false),
            ("*.example.com", "a.b.example.com", false),
            ("a.*.com", "a.example.com", false),
            ("*.*.com", "a.example.com", false),
        ] {
            assert_eq!(covers(name, host), expected, "{name} {host}");
        }
    }

    #[test]
    fn a_certificate_authenticates_a_link_only_with_verify_and_map_or_the_known_urls_check() {
        let peer = Peer {
            dns_names: vec!["route-b".to_owned()],
            subject: "CN=b".to_owned(),
            ..Peer::default()
        };
        let secured = TlsState { peer: Some(peer), ..TlsState::default() };
        let url = |text: &str| Url::parse(text).expect("a URL");
        let known = [url("nats://route-a:1"), url("nats://route-b:1")];
        let maps = TlsOptions { verify_and_map: true, ..TlsOptions::default() };
        let checks = TlsOptions { check_known_urls: true, ..TlsOptions::default() };
        let plain = TlsOptions::default();
        let decides = |tls, user, known| certificate_decides(tls, Some(&secured), user, known);
        assert_eq!(decides(Some(&plain), "b", &known), None);
        assert_eq!(decides(Some(&maps), "route-b", &known), Some(true));
        assert_eq!(decides(Some(&maps), "CN=b", &known), Some(true));
        assert_eq!(decides(Some(&maps), "route-a", &known), Some(false));
        assert_eq!(decides(Some(&maps), "", &known), Some(false));
        assert_eq!(decides(Some(&checks), "", &known), Some(true));
        assert_eq!(decides(Some(&checks), "", &known[..1]), Some(false));
        assert_eq!(certificate_decides(Some(&maps), None, "route-b", &known), Some(false));
    }
}
