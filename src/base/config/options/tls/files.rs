//! Reads and checks the files that a `tls {}` block names, once, while the configuration is loaded.
//! An unusable file is a configuration error.

use super::{CertificatePair, TlsOptions};
use crate::config::environment::{self, Environment, ReadError};
use crate::config::secret::Secret;
use crate::files::{self, UNDECODABLE};
use crate::tls::{KeyPairError, TlsError, TrustError, certificates};
use data_encoding::BASE64;

/// Reads certificates, keys and authorities.
///
/// # Errors
/// A file is missing or unusable. The caller adds the position in the configuration.
pub(in crate::config) fn read(
    environment: &dyn Environment,
    options: &mut TlsOptions,
) -> Result<(), TlsError> {
    match (options.cert_file.is_empty(), options.key_file.is_empty()) {
        (false, true) => return Err(TlsError::MissingKeyFile),
        (true, false) => return Err(TlsError::MissingCertFile),
        (false, false) => {
            let mut pair = CertificatePair {
                cert_file: options.cert_file.clone(),
                key_file: options.key_file.clone(),
                ..CertificatePair::default()
            };
            read_pair(environment, &mut pair).map_err(TlsError::KeyPair)?;
            options.certificates = vec![pair];
        }
        (true, true) => {
            let count = options.certificates.len();
            for (index, pair) in options.certificates.iter_mut().enumerate() {
                read_pair(environment, pair).map_err(|source| TlsError::ListedKeyPair {
                    number: index + 1,
                    count,
                    source,
                })?;
            }
        }
    }

    if !options.ca_file.is_empty() {
        let ca = read_pem(environment, &options.ca_file).map_err(TlsError::CaFile)?;
        if !block_types(&ca).iter().any(|kind| kind == CERTIFICATE) {
            return Err(TrustError::MalformedCaFile.into());
        }
        options.ca = Some(ca.into_bytes());
    }
    Ok(())
}

const CERTIFICATE: &str = "CERTIFICATE";

fn read_pair(
    environment: &dyn Environment,
    pair: &mut CertificatePair,
) -> Result<(), KeyPairError> {
    let chain = read_pem(environment, &pair.cert_file)?;
    let key = read_pem(environment, &pair.key_file)?;
    check_chain(&block_types(&chain))?;
    check_key(&block_types(&key))?;
    certificates::load(chain.as_bytes(), key.as_bytes())?;
    pair.chain = chain.into_bytes();
    pair.key = Secret::new(key);
    Ok(())
}

/// Reads a PEM file, and returns the lines of its blocks without padding.
fn read_pem(environment: &dyn Environment, path: &str) -> Result<String, ReadError> {
    let text = environment::read(environment, path, files::MAX_BYTES)?.text;
    let mut pem = String::with_capacity(text.len());
    let mut is_in_block = false;
    for (index, padded) in text.split('\n').enumerate() {
        for line in files::trimmed_lines(padded) {
            if line.starts_with("-----") {
                is_in_block = line.starts_with("-----BEGIN ");
            } else if !is_in_block {
                continue;
            }
            // The PEM parser would skip this block without an error.
            if is_in_block && line.contains(UNDECODABLE) {
                return Err(ReadError::undecodable(path, index + 1));
            }
            pem.push_str(line);
            pem.push('\n');
        }
    }
    Ok(pem)
}

fn is_key(kind: &str) -> bool {
    kind == "PRIVATE KEY" || kind.ends_with(" PRIVATE KEY")
}

fn check_chain(kinds: &[String]) -> Result<(), KeyPairError> {
    if kinds.iter().any(|kind| kind == CERTIFICATE) {
        return Ok(());
    }
    Err(KeyPairError::NoCertificate(kinds.to_vec()))
}

fn check_key(kinds: &[String]) -> Result<(), KeyPairError> {
    if kinds.iter().any(|kind| is_key(kind)) {
        return Ok(());
    }
    Err(KeyPairError::NoKey(kinds.to_vec()))
}

/// The types of the PEM blocks in a file, in order. Blocks that are not well formed do not count.
fn block_types(text: &str) -> Vec<String> {
    let mut kinds = Vec::new();
    let mut open: Option<(String, String)> = None;
    for line in text.lines() {
        let label = |prefix: &str| line.strip_prefix(prefix)?.strip_suffix("-----");
        if let Some(kind) = label("-----BEGIN ") {
            open = Some((kind.to_owned(), String::new()));
        } else if let Some(kind) = label("-----END ") {
            if let Some((begun, body)) = open.take()
                && begun == kind
                && BASE64.decode(body.as_bytes()).is_ok()
            {
                kinds.push(begun);
            }
        } else if let Some((_, body)) = &mut open
            && !line.contains(':')
        {
            body.push_str(line);
        }
    }
    kinds
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pem(kind: &str) -> String {
        format!("text before\n-----BEGIN {kind}-----\nAQID\nBAUG\n-----END {kind}-----\n")
    }

    #[test]
    fn pem_block_types_are_listed_and_malformed_blocks_are_skipped() {
        let both = format!("{}{}", pem("EC PARAMETERS"), pem("EC PRIVATE KEY"));
        assert_eq!(block_types(&both), ["EC PARAMETERS", "EC PRIVATE KEY"]);
        let broken = "-----BEGIN CERTIFICATE-----\n***\n-----END CERTIFICATE-----\n";
        assert!(block_types(broken).is_empty());
        assert!(block_types("-----BEGIN CERTIFICATE-----\nAQID\n").is_empty());
    }

    #[test]
    fn swapped_certificate_and_key_files_are_reported() {
        let certificate = block_types(&pem("CERTIFICATE"));
        let key = block_types(&pem("PRIVATE KEY"));
        assert!(check_chain(&certificate).is_ok() && check_key(&key).is_ok());
        assert!(
            check_chain(&key)
                .unwrap_err()
                .to_string()
                .ends_with("PEM inputs may have been switched")
        );
        assert!(
            check_key(&certificate)
                .unwrap_err()
                .to_string()
                .contains("a certificate rather than a key")
        );
        let text = check_chain(&[]).unwrap_err().to_string();
        assert!(text.starts_with("tls: failed to find any PEM data in certificate input; save it"));
        let other = ["A".to_owned(), "B".to_owned()];
        assert!(check_chain(&other).unwrap_err().to_string().ends_with("following types: [A B]"));
        assert!(check_key(&other).unwrap_err().to_string().ends_with("following types: [A B]"));
    }
}
