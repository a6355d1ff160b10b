//! Converts PEM files to a certificate chain with its key.

use super::KeyPairError;
use eventloop::rustls::SignatureAlgorithm;
use eventloop::rustls::crypto::aws_lc_rs;
use eventloop::rustls::pki_types::pem::PemObject;
use eventloop::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use eventloop::rustls::sign::{CertifiedKey, SigningKey};
use std::sync::Arc;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;
use x509_parser::public_key::PublicKey;

/// The certificates of a PEM file, in order; blocks of other types are skipped.
pub fn chain(pem: &[u8]) -> Vec<CertificateDer<'static>> {
    // A malformed block is treated as text between blocks.
    CertificateDer::pem_slice_iter(pem).filter_map(Result::ok).collect()
}

/// Loads a chain and its key, and checks that they belong together.
///
/// # Errors
/// The certificate or the key is unusable, or they do not belong together.
pub(crate) fn load(chain_pem: &[u8], key_pem: &[u8]) -> Result<CertifiedKey, KeyPairError> {
    let chain = chain(chain_pem);
    let Some(leaf) = chain.first() else {
        return Err(KeyPairError::NoCertificate(Vec::new()));
    };
    let (_, parsed) =
        X509Certificate::from_der(leaf).map_err(|_| KeyPairError::MalformedCertificate)?;
    if let Some(text) = short_rsa_key(&parsed) {
        return Err(KeyPairError::ShortRsaKey(text));
    }
    let algorithm = parsed.public_key().algorithm.algorithm.to_id_string();

    let key = private_key(key_pem)?;
    let has_key = |certificate: &CertificateDer<'_>| {
        X509Certificate::from_der(certificate).is_ok_and(|(_, parsed)| {
            key.public_key().is_some_and(|own| own.as_ref() == parsed.public_key().raw)
        })
    };
    if let Some(index @ 1..) = chain.iter().position(has_key) {
        return Err(KeyPairError::LeafNotFirst { number: index + 1, count: chain.len() });
    }

    let expected = match algorithm.as_str() {
        "1.2.840.113549.1.1.1" => SignatureAlgorithm::RSA,
        "1.2.840.10045.2.1" => SignatureAlgorithm::ECDSA,
        "1.3.101.112" => SignatureAlgorithm::ED25519,
        _ => return Err(KeyPairError::UnknownAlgorithm),
    };
    if key.algorithm() != expected {
        return Err(KeyPairError::AlgorithmMismatch);
    }
    // A key that cannot provide its public part is assumed to match, as in the handshake.
    if key.public_key().is_some_and(|own| own.as_ref() != parsed.public_key().raw) {
        return Err(KeyPairError::KeyMismatch);
    }
    Ok(CertifiedKey::new(chain, key))
}

/// Loads the first key of a PEM file. The key's content decides its format, because some tools
/// write the wrong label.
fn private_key(pem: &[u8]) -> Result<Arc<dyn SigningKey>, KeyPairError> {
    let load = || {
        let labelled = PrivateKeyDer::from_pem_slice(pem).ok()?;
        let key = PrivateKeyDer::try_from(labelled.secret_der()).ok()?;
        aws_lc_rs::sign::any_supported_type(&key).ok()
    };
    load().ok_or_else(|| match memchr::memmem::find(pem, b"ENCRYPTED") {
        Some(_) => KeyPairError::EncryptedKey,
        None => KeyPairError::MalformedKey,
    })
}

/// RSA keys of fewer bits are refused.
const MIN_RSA_BITS: usize = 2048;

/// Returns an error text if the certificate's key is an RSA key that is too short. Such a key is
/// never used for signing, and its signatures are not accepted.
#[must_use]
pub(crate) fn short_rsa_key(certificate: &X509Certificate<'_>) -> Option<String> {
    let Ok(PublicKey::RSA(key)) = certificate.public_key().parsed() else { return None };
    let start = key.modulus.iter().position(|byte| *byte != 0)?;
    let modulus = key.modulus.get(start..)?;
    let unused = usize::try_from(modulus.first()?.leading_zeros()).ok()?;
    let bits = (modulus.len() * 8).saturating_sub(unused);
    (bits < MIN_RSA_BITS)
        .then(|| format!("RSA key of {bits} bits is too short: it needs {MIN_RSA_BITS} at least"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384, PKCS_ED25519};

    fn made(algorithm: &'static rcgen::SignatureAlgorithm) -> (String, String) {
        let key = KeyPair::generate_for(algorithm).unwrap();
        let params = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
        (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
    }

    fn error(chain: &str, key: &str) -> String {
        load(chain.as_bytes(), key.as_bytes()).map(|_| ()).unwrap_err().to_string()
    }

    #[test]
    fn ecdsa_and_ed25519_key_pairs_are_loaded() {
        for algorithm in [&PKCS_ECDSA_P256_SHA256, &PKCS_ECDSA_P384_SHA384, &PKCS_ED25519] {
            let (chain, key) = made(algorithm);
            let loaded = load(chain.as_bytes(), key.as_bytes()).unwrap();
            assert_eq!(loaded.cert.len(), 1);
        }
    }

    /// Regression test: old devices have short RSA keys, and were refused with the misleading error
    /// that the certificate authority is unknown.
    #[test]
    fn a_short_rsa_key_is_reported_as_too_short() {
        let (chain, key) = (include_bytes!("short_rsa.pem"), made(&PKCS_ED25519).1);
        let error = load(chain, key.as_bytes()).map(|_| ()).unwrap_err().to_string();
        assert_eq!(error, "tls: RSA key of 1024 bits is too short: it needs 2048 at least");
    }

    #[test]
    fn the_content_of_a_key_decides_its_format() {
        let (chain, pkcs8) = made(&PKCS_ECDSA_P256_SHA256);
        let der = PrivateKeyDer::from_pem_slice(pkcs8.as_bytes()).unwrap();
        // PKCS #8 wraps the SEC1 form of a P-256 key in 29 bytes.
        let sec1 = &der.secret_der()[29..];
        assert!(matches!(PrivateKeyDer::try_from(sec1), Ok(PrivateKeyDer::Sec1(_))));
        for key in [sec1, der.secret_der()] {
            for label in ["PRIVATE KEY", "EC PRIVATE KEY", "RSA PRIVATE KEY"] {
                let body = data_encoding::BASE64.encode(key);
                let pem = format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n");
                assert!(load(chain.as_bytes(), pem.as_bytes()).is_ok(), "{label}");
            }
        }
        let encrypted = pkcs8.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY");
        assert!(error(&chain, &encrypted).contains("it is encrypted"));
    }

    #[test]
    fn a_reversed_chain_is_reported_as_reversed() {
        let (leaf, key) = made(&PKCS_ECDSA_P256_SHA256);
        for algorithm in [&PKCS_ECDSA_P256_SHA256, &PKCS_ED25519] {
            let error = error(&(made(algorithm).0 + &leaf), &key);
            assert!(error.contains("the key belongs to certificate 2 of 2"), "{error}");
        }
    }

    #[test]
    fn a_key_that_does_not_match_its_certificate_is_refused() {
        let (chain, _) = made(&PKCS_ECDSA_P256_SHA256);
        let (_, other) = made(&PKCS_ECDSA_P256_SHA256);
        assert_eq!(error(&chain, &other), "tls: private key does not match public key");
        let (_, other) = made(&PKCS_ED25519);
        assert_eq!(error(&chain, &other), "tls: private key type does not match public key type");
        assert_eq!(error(&chain, &chain), "tls: failed to parse private key");
        let garbage = "-----BEGIN PRIVATE KEY-----\nAQID\n-----END PRIVATE KEY-----\n";
        assert_eq!(error(&chain, garbage), "tls: failed to parse private key");
        let garbage = "-----BEGIN CERTIFICATE-----\nAQID\n-----END CERTIFICATE-----\n";
        assert_eq!(error(garbage, &other), "x509: malformed certificate");
    }
}
