//! The single verifier of certificates, for peers that connect to this server and for servers that
//! this server dials. OCSP and auth callouts use the chains that the verifier returns.
//!
//! The rules are those of RFC 5280 as the Go server applies them. The TLS library's own verifier
//! follows the public web instead. It refuses certificates that private deployments use, such as
//! version 1, `CA:TRUE` on a server, or a peer's own certificate in `ca_file`, and it ignores the
//! expiry and most restrictions of a trusted certificate. `tests/security/tls/matrix.rs` lists the
//! cases, and passes on the Go server too.

use super::TrustError;
use super::names::{Name, NameConstraints};
use super::{certificates, policies};
use crate::ocsp::SignatureError;
use crate::ocsp::certificate::Certificate;
use eventloop::rustls::DistinguishedName;
use eventloop::rustls::pki_types::CertificateDer;
use jiff::Timestamp;
use std::sync::{Arc, OnceLock};

/// The maximum number of signatures that are checked with keys that the peer has sent. The limit is
/// needed because a reactor does this work before any login, and a peer can create authorities that
/// all issue each other.
const MAX_PRESENTED_SIGNATURES: usize = 16;
/// The maximum number of signatures that are checked with trusted keys. Several trusted authorities
/// may have the same name.
const MAX_TRUSTED_SIGNATURES: usize = 100;
/// The limit on the number of names in a chain multiplied by the number of the chain's name
/// constraints.
const MAX_NAME_COMPARISONS: usize = 250_000;
/// The maximum number of a certificate's names that an error shows.
const MAX_SHOWN_NAMES: usize = 10;

/// A verified chain: the peer's certificate first, a trusted certificate last.
pub(crate) type Chain<'a> = Vec<&'a Certificate>;

/// The purpose for which a certificate must be valid.
#[derive(Clone, Copy, Debug)]
pub enum Purpose<'a> {
    /// The side that has dialed.
    Client,
    /// The side that was dialed, under any of these host names or IP addresses.
    Server(&'a [&'a str]),
    /// Any purpose; only the issuers are checked.
    Any,
}

/// The reason why a certificate is refused. The texts are those that operators know from the Go
/// server's log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the texts describe the variants")]
pub enum Rejection {
    #[error("malformed certificate")]
    Malformed,
    #[error("certificate has expired or is not yet valid: {0}")]
    Expired(String),
    #[error("unhandled critical extension")]
    CriticalExtension,
    #[error("{0}")]
    ShortKey(String),
    #[error("unsupported public key")]
    UnsupportedKey,
    #[error("certificate is valid for {names}, not {host}")]
    WrongHost { names: String, host: String },
    #[error("certificate is not valid for any names, but wanted to match {0}")]
    NoHost(String),
    #[error("certificate signed by unknown authority")]
    UnknownAuthority,
    #[error("certificate signed by unknown authority (possibly because of {0:?})")]
    WrongAuthority(&'static str),
    #[error("certificate signed by unknown authority (possibly because of {:?})", .0.to_string())]
    WrongSignature(#[source] SignatureError),
    #[error("too many intermediates for path length constraint")]
    PathLength,
    #[error("certificate specifies an incompatible key usage")]
    Usage,
    #[error("a root or intermediate certificate is not authorized to sign for this name: {0}")]
    ConstrainedName(Name),
    #[error("too many names to compare with name constraints")]
    TooManyNames,
    #[error("no valid chains built: invalid policies")]
    Policies,
    #[error("signature check attempts limit reached while verifying certificate chain")]
    TooManyIssuers,
}

/// The certificates that a `tls {}` block trusts.
#[derive(Clone, Debug)]
pub struct TrustStore {
    trusted: Arc<[Certificate]>,
}

impl TrustStore {
    /// Trusts the certificates of a CA file, or else those of the system, which are read once.
    /// Malformed certificates are left out.
    ///
    /// # Errors
    /// There is no certificate, so no peer could ever be verified.
    pub fn new(ca: Option<&[u8]>) -> Result<TrustStore, TrustError> {
        static SYSTEM: OnceLock<TrustStore> = OnceLock::new();
        if let Some(pem) = ca {
            let store = TrustStore::of(&certificates::chain(pem));
            return store.ok_or(TrustError::MalformedCaFile);
        }
        if let Some(system) = SYSTEM.get() {
            return Ok(system.clone());
        }
        let system = TrustStore::of(&rustls_native_certs::load_native_certs().certs)
            .ok_or(TrustError::NoSystemRoots)?;
        Ok(SYSTEM.get_or_init(|| system).clone())
    }

    fn of(all: &[CertificateDer<'_>]) -> Option<TrustStore> {
        let trusted: Arc<[_]> = all.iter().filter_map(|der| Certificate::parse(der)).collect();
        (!trusted.is_empty()).then_some(TrustStore { trusted })
    }

    /// Returns the subjects of the trusted certificates, by which a client picks its certificate.
    pub(super) fn subjects(&self) -> Vec<DistinguishedName> {
        self.trusted.iter().map(|trusted| trusted.subject.clone().into()).collect()
    }

    /// Returns the valid chains, at least one, from the first of the `presented` certificates to a
    /// trusted certificate. `now` is in seconds since the epoch.
    ///
    /// # Errors
    /// There is no valid chain.
    pub fn verify<'a>(
        &'a self,
        presented: &'a [Certificate],
        purpose: Purpose<'_>,
        now: i64,
    ) -> Result<Vec<Chain<'a>>, Rejection> {
        let (own, intermediates) = presented.split_first().ok_or(Rejection::Malformed)?;
        check_alone(own, purpose, now)?;
        if let Purpose::Server(hosts) = purpose {
            check_host(own, hosts)?;
        }
        if self.trusted.iter().any(|trusted| trusted.der == own.der) {
            return Ok(vec![vec![own]]);
        }

        let mut found = Vec::new();
        let mut rejection = Rejection::UnknownAuthority;
        let mut trusted_left = MAX_TRUSTED_SIGNATURES;
        let mut presented_left = MAX_PRESENTED_SIGNATURES;
        let mut unfinished = vec![vec![own]];
        while let Some(below) = unfinished.pop() {
            for (candidates, left, is_trusted) in [
                (&*self.trusted, &mut trusted_left, true),
                (intermediates, &mut presented_left, false),
            ] {
                for issuer in candidates.iter().filter(|issuer| could_extend(&below, issuer)) {
                    if *left == 0 {
                        rejection = Rejection::TooManyIssuers;
                        break;
                    }
                    *left -= 1;

                    let chain = [&below[..], &[issuer]].concat();
                    let checked = check_last_issuer(&chain, is_trusted)
                        .and_then(|()| check_alone(issuer, purpose, now))
                        .and_then(|()| if is_trusted { check_constraints(&chain) } else { Ok(()) });
                    match checked {
                        Ok(()) if is_trusted => found.push(chain),
                        Ok(()) => unfinished.push(chain),
                        Err(reason) => rejection = reason,
                    }
                }
            }
        }
        if found.is_empty() { Err(rejection) } else { Ok(found) }
    }
}

/// Parses the certificates that a peer has sent.
///
/// # Errors
/// Any of the certificates is malformed.
pub fn parse_all(
    presented: impl IntoIterator<Item = impl AsRef<[u8]>>,
) -> Result<Vec<Certificate>, Rejection> {
    let parsed = presented.into_iter().map(|der| Certificate::parse(der.as_ref()));
    parsed.collect::<Option<_>>().ok_or(Rejection::Malformed)
}

/// Checks that a certificate is for one of the host names or IP addresses.
///
/// # Errors
/// The certificate is for none of the hosts.
pub(crate) fn check_host(certificate: &Certificate, hosts: &[&str]) -> Result<(), Rejection> {
    let names = &certificate.extensions.names;
    if names.iter().any(|name| hosts.iter().any(|host| name.matches_host(host))) {
        return Ok(());
    }
    let shown = names.iter().filter(|name| matches!(name, Name::Dns(_) | Name::Ip(_)));
    let shown: Vec<String> = shown.take(MAX_SHOWN_NAMES).map(Name::to_string).collect();
    let host = hosts.join(" or ");
    if shown.is_empty() {
        return Err(Rejection::NoHost(host));
    }
    Err(Rejection::WrongHost { names: shown.join(", "), host })
}

/// Checks the rules that apply to every certificate of a chain, including the trusted certificate.
fn check_alone(certificate: &Certificate, purpose: Purpose<'_>, now: i64) -> Result<(), Rejection> {
    check_key(certificate)?;
    if certificate.extensions.has_unhandled_critical {
        return Err(Rejection::CriticalExtension);
    }
    if !certificate.is_valid_at(now) {
        let (start, end) = certificate.validity;
        let (relation, bound) = if now < start { ("before", start) } else { ("after", end) };
        let text = format!("current time {} is {relation} {}", date(now), date(bound));
        return Err(Rejection::Expired(text));
    }
    match purpose {
        Purpose::Client if certificate.extensions.forbids_clients => Err(Rejection::Usage),
        Purpose::Server(_) if certificate.extensions.forbids_servers => Err(Rejection::Usage),
        _ => Ok(()),
    }
}

fn check_key(certificate: &Certificate) -> Result<(), Rejection> {
    if !certificate.key.is_supported() {
        return Err(Rejection::UnsupportedKey);
    }
    certificate.short_key.clone().map_or(Ok(()), |text| Err(Rejection::ShortKey(text)))
}

/// Returns whether `issuer` has the name that the chain's last certificate refers to, and would not
/// make a loop.
fn could_extend(chain: &[&Certificate], issuer: &Certificate) -> bool {
    let is_same = |other: &&Certificate| {
        other.subject == issuer.subject
            && other.key == issuer.key
            && other.extensions.names == issuer.extensions.names
    };
    chain.last().is_some_and(|last| last.issuer == issuer.subject) && !chain.iter().any(is_same)
}

/// Checks that the chain's last certificate has issued the preceding certificate, and was allowed
/// to do so.
fn check_last_issuer(chain: &[&Certificate], is_trusted: bool) -> Result<(), Rejection> {
    let [below @ .., issued, issuer] = chain else { return Err(Rejection::UnknownAuthority) };
    // A certificate before version 3 cannot declare that it is an authority. It counts as an
    // authority only if the operator trusts it.
    let is_authority = issuer.is_ca || (is_trusted && issuer.is_before_version_3);
    if !is_authority || issuer.extensions.forbids_issuing {
        return Err(Rejection::WrongAuthority("the issuer may not sign certificates"));
    }
    check_key(issuer)?;
    issued.check_signed_by(issuer).map_err(Rejection::WrongSignature)?;

    // Of all certificates below the issuer, one is the peer's and the others are intermediates.
    let intermediates = u32::try_from(below.len()).unwrap_or(u32::MAX);
    if issuer.extensions.max_intermediates.is_some_and(|max| intermediates > max) {
        return Err(Rejection::PathLength);
    }
    Ok(())
}

/// Checks the constraints on names and policies. This work grows with the size of the certificates,
/// so it is done only for a chain that has reached a trusted certificate.
fn check_constraints(chain: &[&Certificate]) -> Result<(), Rejection> {
    let extensions = || chain.iter().map(|certificate| &certificate.extensions);
    let names: usize = extensions().map(|own| own.names.len()).sum();
    let constraints = extensions().filter_map(|own| own.name_constraints.as_ref());
    if names.saturating_mul(constraints.map(NameConstraints::count).sum()) > MAX_NAME_COMPARISONS {
        return Err(Rejection::TooManyNames);
    }

    for (position, issuer) in extensions().enumerate() {
        let Some(constraints) = &issuer.name_constraints else { continue };
        let mut below = extensions().take(position).flat_map(|own| &own.names);
        if let Some(name) = below.find(|name| !constraints.allow(name)) {
            return Err(Rejection::ConstrainedName(name.clone()));
        }
    }
    if policies::are_met(chain) { Ok(()) } else { Err(Rejection::Policies) }
}

/// Formats seconds since the epoch as in RFC 3339.
fn date(seconds: i64) -> String {
    Timestamp::from_second(seconds).map_or_else(|_| seconds.to_string(), |time| time.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

    const NOW: i64 = 1_800_000_000;

    #[test]
    fn verification_returns_a_chain_for_each_path_to_a_trusted_certificate() {
        let params = |name: &str| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params
        };
        let key = || KeyPair::generate().unwrap();
        let root = CertifiedIssuer::self_signed(params("root"), key()).unwrap();
        let middle = CertifiedIssuer::signed_by(params("middle"), key(), &root).unwrap();
        let own = params("own").signed_by(&key(), &middle).unwrap();
        let presented = parse_all([own.der(), middle.der(), root.der()]).unwrap();
        let lengths = |ca: String| -> Vec<usize> {
            let trust = TrustStore::new(Some(ca.as_bytes())).unwrap();
            trust.verify(&presented, Purpose::Client, NOW).unwrap().iter().map(Vec::len).collect()
        };
        assert_eq!(lengths(root.pem()), [3]);
        assert_eq!(lengths(root.pem() + &middle.pem()), [2, 3]);
        assert_eq!(lengths(own.pem()), [1]);
    }

    #[test]
    fn a_short_rsa_key_is_given_as_the_reason() {
        let pem = include_bytes!("short_rsa.pem");
        let presented = parse_all(certificates::chain(pem)).unwrap();
        let trust = TrustStore::new(Some(pem)).unwrap();
        let text = trust.verify(&presented, Purpose::Client, NOW).unwrap_err().to_string();
        assert_eq!(text, "RSA key of 1024 bits is too short: it needs 2048 at least");
    }

    #[test]
    fn a_ca_file_needs_at_least_one_certificate() {
        for bad in ["", "-----BEGIN CERTIFICATE-----\nAQID\n-----END CERTIFICATE-----\n"] {
            let error = TrustStore::new(Some(bad.as_bytes())).unwrap_err().to_string();
            assert_eq!(error, "failed to parse root ca certificate");
        }
    }
}
