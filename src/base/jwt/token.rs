//! The outer form of a token: three parts in base64, of which the last signs the others.

use super::Base;
use super::json::Object;
use crate::nkey;
use data_encoding::{BASE32_NOPAD, BASE64URL_NOPAD, Encoding};
use nkeys::KeyPair;
use parser::compat::json_write;
use parser::compat::quote::quote;
use serde::Serialize;
use sha2::{Digest, Sha512_256};
use std::sync::LazyLock;

/// The longest token that is decoded, in bytes.
pub const MAX_TOKEN_BYTES: usize = 1024 * 1024;

/// The header of the tokens that are written.
const HEADER: &str = r#"{"typ":"JWT","alg":"ed25519-nkey"}"#;

/// The reason why a token was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DecodeError(String);

impl DecodeError {
    pub(super) fn other(text: impl Into<String>) -> DecodeError {
        DecodeError(text.into())
    }
}

/// A lenient decoder: trailing bits need not be zero, and line endings are ignored.
static BASE64: LazyLock<Encoding> = LazyLock::new(|| {
    let mut specification = BASE64URL_NOPAD.specification();
    specification.check_trailing_bits = false;
    specification.ignore.push_str("\r\n");
    // The fallback is never used, because the alphabet comes from a valid encoding.
    specification.encoding().unwrap_or(BASE64URL_NOPAD)
});

fn decode_base64(text: &str) -> Result<Vec<u8>, DecodeError> {
    BASE64.decode(text.as_bytes()).map_err(|error| {
        DecodeError(format!("illegal base64 data at input byte {}", error.position))
    })
}

/// The parts of a token, decoded.
pub(super) struct Parts<'a> {
    /// The claims, JSON.
    pub payload: Vec<u8>,
    /// The format version that the header indicates.
    pub header_version: i64,
    signature: Vec<u8>,
    /// The header and claims as they appear in the token.
    signed: &'a str,
    /// The claims alone.
    claims: &'a str,
}

/// Takes a token apart.
pub(super) fn split(token: &str) -> Result<Parts<'_>, DecodeError> {
    if token.len() > MAX_TOKEN_BYTES {
        let length = token.len();
        return Err(DecodeError(format!(
            "token size {length} exceeds maximum of {MAX_TOKEN_BYTES} bytes: token too large"
        )));
    }
    let mut chunks = token.split('.');
    let (Some(header), Some(claims), Some(signature), None) =
        (chunks.next(), chunks.next(), chunks.next(), chunks.next())
    else {
        return Err(DecodeError("expected 3 chunks".to_owned()));
    };
    let header_version = check_header(&decode_base64(header)?)?;
    let payload = decode_base64(claims)?;
    let signature = decode_base64(signature)?;
    let signed = token.get(..header.len() + claims.len() + 1).unwrap_or_default();
    Ok(Parts { payload, header_version, signature, signed, claims })
}

fn check_header(json: &[u8]) -> Result<i64, DecodeError> {
    let json = super::json::parse(json)?;
    let header = Object::of(&json, "Header")?;
    let kind = header.text("typ")?;
    let algorithm = header.text("alg")?;
    if !kind.eq_ignore_ascii_case("jwt") {
        return Err(DecodeError(format!("not supported type {}", quote(&kind))));
    }
    match algorithm.to_ascii_lowercase().as_str() {
        "ed25519" => Ok(1),
        "ed25519-nkey" => Ok(2),
        _ => Err(DecodeError(format!("unexpected {} algorithm", quote(&algorithm)))),
    }
}

impl Parts<'_> {
    /// Checks the signature; the first version of the format signs the claims alone.
    pub(super) fn verify(&self, issuer: &str, version: i64) -> Result<(), DecodeError> {
        let (signed, name) = if version <= 1 { (self.claims, 1) } else { (self.signed, 2) };
        let key = nkey::verifier(issuer);
        if key.is_some_and(|key| key.verify(signed.as_bytes(), &self.signature).is_ok()) {
            return Ok(());
        }
        Err(DecodeError(format!("claim failed V{name} signature verification")))
    }
}

/// Claims as they appear in a token.
#[derive(Serialize)]
pub(super) struct Token<'a, T> {
    #[serde(flatten)]
    pub base: &'a Base,
    pub nats: &'a T,
}

/// The reason why claims cannot be signed.
#[derive(Debug, thiserror::Error)]
pub enum EncodeError {
    /// The claims have no subject.
    #[error("subject is not set")]
    NoSubject,
    /// The subject is not the kind of key that the claims require. Holds the name of that kind.
    #[error("expected subject to be {0}")]
    WrongSubject(&'static str),
    /// The claims cannot be written as JSON.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// The key cannot sign.
    #[error(transparent)]
    Sign(#[from] nkeys::error::Error),
}

/// Signs claims. The key becomes the issuer, `now` (seconds since the epoch) becomes the issue
/// time, and the id is computed from the base claims.
///
/// # Errors
/// The key cannot sign, or the claims have no subject.
pub fn encode(
    base: &Base,
    nats: &impl Serialize,
    key: &KeyPair,
    now: i64,
) -> Result<String, EncodeError> {
    if base.subject.is_empty() {
        return Err(EncodeError::NoSubject);
    }

    let mut base = base.clone();
    base.issuer = key.public_key();
    base.issued_at = now;
    base.id = String::new();
    let json = json_write::to_vec(&base)?;
    base.id = BASE32_NOPAD.encode(&Sha512_256::digest(&json));

    let json = json_write::to_vec(&Token { base: &base, nats })?;
    let mut token = BASE64URL_NOPAD.encode(HEADER.as_bytes());
    token.push('.');
    BASE64URL_NOPAD.encode_append(&json, &mut token);

    let signature = key.sign(token.as_bytes())?;
    token.push('.');
    BASE64URL_NOPAD.encode_append(&signature, &mut token);
    Ok(token)
}
