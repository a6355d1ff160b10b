//! The errors of setting up TLS. Where the Go server has the same error, the text is the same.

use crate::config::environment::ReadError;
use crate::config::url::AddressError;
use crate::ocsp::staple::StapleError;
use eventloop::rustls;
use eventloop::rustls::pki_types::InvalidDnsNameError;

/// The reason why a `tls {}` block cannot be used, or a session cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The block has a certificate, but no key.
    #[error("missing 'key_file' in TLS configuration")]
    MissingKeyFile,
    /// The block has a key, but no certificate.
    #[error("missing 'cert_file' in TLS configuration")]
    MissingCertFile,
    /// The pair of `cert_file` and `key_file` is unusable.
    #[error("error parsing X509 certificate/key pair: {0}")]
    KeyPair(#[source] KeyPairError),
    /// A pair in the list `certs` is unusable.
    #[error("error parsing X509 certificate/key pair {number}/{count}: {source}")]
    ListedKeyPair {
        /// The position in the list, starting at 1.
        number: usize,
        /// The length of the list.
        count: usize,
        /// The reason why the pair is unusable.
        source: KeyPairError,
    },
    /// The `ca_file` cannot be read.
    #[error(transparent)]
    CaFile(ReadError),
    /// No certificate authority is trusted.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// `ocsp_peer` is enabled, but clients need not present a certificate.
    #[error(
        "OCSP peer verification for client connections requires TLS verify (mTLS) to be enabled"
    )]
    OcspPeerWithoutVerify,
    /// A required OCSP staple is not available.
    #[error(transparent)]
    Staple(#[from] StapleError),
    /// The TLS library has refused the configuration or a session of the accepting side.
    #[error("tls: {0}")]
    Server(#[source] rustls::Error),
    /// The TLS library has refused the configuration or a session of the dialing side.
    #[error(transparent)]
    Client(rustls::Error),
    /// The dialed address is not a `host:port`.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The dialed host is neither a DNS name nor an IP address.
    #[error(transparent)]
    ServerName(#[from] InvalidDnsNameError),
}

/// The reason why a certificate chain and its private key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeyPairError {
    /// One of the two files cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The certificate file has no certificate. Holds the types of its PEM blocks.
    #[error("{}", no_certificate_text(.0))]
    NoCertificate(Vec<String>),
    /// The key file has no private key. Holds the types of its PEM blocks.
    #[error("{}", no_key_text(.0))]
    NoKey(Vec<String>),
    /// The first certificate cannot be parsed.
    #[error("x509: malformed certificate")]
    MalformedCertificate,
    /// The private key cannot be parsed.
    #[error("tls: failed to parse private key")]
    MalformedKey,
    /// The certificate's RSA key is too short. Holds the text that states both lengths.
    #[error("tls: {0}")]
    ShortRsaKey(String),
    /// The certificate's key is not an RSA, ECDSA or Ed25519 key.
    #[error("tls: unknown public key algorithm")]
    UnknownAlgorithm,
    /// The private key and the certificate use different algorithms.
    #[error("tls: private key type does not match public key type")]
    AlgorithmMismatch,
    /// The private key belongs to another certificate.
    #[error("tls: private key does not match public key")]
    KeyMismatch,
    /// The private key belongs to a certificate that is not the first of the chain.
    #[error(
        "tls: the chain is in the wrong order: the key belongs to certificate {number} of {count}; \
         put that certificate first, and its issuers after it"
    )]
    LeafNotFirst {
        /// The position of the key's certificate, starting at 1.
        number: usize,
        /// The length of the chain.
        count: usize,
    },
    /// The private key needs a passphrase.
    #[error("tls: failed to parse private key: it is encrypted; decrypt it with `openssl pkey`")]
    EncryptedKey,
}

const WHAT_PEM_IS: &str = "save it as UTF-8 text in which `-----BEGIN` and `-----END` each have their own \
                           line, or convert a DER file with `openssl`";

fn no_certificate_text(kinds: &[String]) -> String {
    match kinds {
        [] => format!("tls: failed to find any PEM data in certificate input; {WHAT_PEM_IS}"),
        [kind] if kind.ends_with("PRIVATE KEY") => {
            "tls: failed to find certificate PEM data in certificate input, but did find a \
             private key; PEM inputs may have been switched"
                .to_owned()
        }
        _ => format!(
            "tls: failed to find \"CERTIFICATE\" PEM block in certificate input after skipping \
             PEM blocks of the following types: [{}]",
            kinds.join(" ")
        ),
    }
}

fn no_key_text(kinds: &[String]) -> String {
    match kinds {
        [] => format!("tls: failed to find any PEM data in key input; {WHAT_PEM_IS}"),
        [kind] if kind == "CERTIFICATE" => {
            "tls: found a certificate rather than a key in the PEM for the private key".to_owned()
        }
        _ => format!(
            "tls: failed to find PEM block with type ending in \"PRIVATE KEY\" in key input after \
             skipping PEM blocks of the following types: [{}]",
            kinds.join(" ")
        ),
    }
}

/// The reason why no certificate authority is trusted, so that no peer could be verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrustError {
    /// The `ca_file` has no usable certificate.
    #[error("failed to parse root ca certificate")]
    MalformedCaFile,
    /// There is no `ca_file`, and the system has no root certificates.
    #[error("no 'ca_file' is configured and the system has no root certificates")]
    NoSystemRoots,
}

/// The reason why a peer does not match `pinned_certs`. The text is for the debug log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PinError {
    /// The peer has presented no certificate.
    #[error("Failed pinned cert test as client did not provide a certificate")]
    NoCertificate,
    /// The peer's key is not pinned. Holds the key's SHA-256 fingerprint.
    #[error("Failed pinned cert test for key id: {0}")]
    UnknownKey(String),
}
