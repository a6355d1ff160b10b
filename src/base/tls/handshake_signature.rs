//! The signature by which a peer proves that it has the key of its certificate. The TLS library's
//! own checks would parse the certificate by the rules of the public web, and refuse version 1.

use crate::ocsp::signature::{self, PublicKey, SignatureKind};
use eventloop::rustls::client::danger::HandshakeSignatureValid;
use eventloop::rustls::crypto::{aws_lc_rs, verify_tls13_signature_with_raw_key};
use eventloop::rustls::{
    CertificateError, DigitallySignedStruct, Error, PeerMisbehaved, SignatureScheme,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;
use x509_parser::x509::SubjectPublicKeyInfo;

const SCHEMES: [(SignatureScheme, SignatureKind); 10] = [
    (SignatureScheme::ECDSA_NISTP384_SHA384, SignatureKind::Ecdsa(384)),
    (SignatureScheme::ECDSA_NISTP256_SHA256, SignatureKind::Ecdsa(256)),
    (SignatureScheme::ECDSA_NISTP521_SHA512, SignatureKind::Ecdsa(512)),
    (SignatureScheme::ED25519, SignatureKind::Ed25519),
    (SignatureScheme::RSA_PSS_SHA512, SignatureKind::RsaPss(512)),
    (SignatureScheme::RSA_PSS_SHA384, SignatureKind::RsaPss(384)),
    (SignatureScheme::RSA_PSS_SHA256, SignatureKind::RsaPss(256)),
    (SignatureScheme::RSA_PKCS1_SHA512, SignatureKind::Rsa(512)),
    (SignatureScheme::RSA_PKCS1_SHA384, SignatureKind::Rsa(384)),
    (SignatureScheme::RSA_PKCS1_SHA256, SignatureKind::Rsa(256)),
];

/// Returns the schemes with which a peer may sign, in the order of preference.
pub(super) fn schemes() -> Vec<SignatureScheme> {
    SCHEMES.iter().map(|(scheme, _)| *scheme).collect()
}

/// Checks a signature of TLS 1.2.
pub(super) fn check_tls12(
    message: &[u8],
    certificate: &[u8],
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let key = PublicKey::of(&key_of(certificate)?);
    signature::check(offered(signed.scheme)?, &key, message, signed.signature())
        .map_err(|_| CertificateError::BadSignature)?;
    Ok(HandshakeSignatureValid::assertion())
}

/// Checks a signature of TLS 1.3, where a scheme fixes the curve and PKCS #1 padding is forbidden.
pub(super) fn check_tls13(
    message: &[u8],
    certificate: &[u8],
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    offered(signed.scheme)?;
    let key = key_of(certificate)?.raw.into();
    let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms;
    verify_tls13_signature_with_raw_key(message, &key, signed, &algorithms)
}

fn offered(scheme: SignatureScheme) -> Result<SignatureKind, PeerMisbehaved> {
    let found = SCHEMES.iter().find(|(offered, _)| *offered == scheme);
    found.map(|(_, kind)| *kind).ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)
}

fn key_of(der: &[u8]) -> Result<SubjectPublicKeyInfo<'_>, CertificateError> {
    let (_, parsed) = X509Certificate::from_der(der).map_err(|_| CertificateError::BadEncoding)?;
    Ok(parsed.tbs_certificate.subject_pki)
}
