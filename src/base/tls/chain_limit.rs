//! Certificates that could issue each other in more ways than anybody needs.
//!
//! A client may send authorities of its own making beside its certificate. The TLS library finds
//! out by trying which of them issued which, and where many have the same name there are many
//! orders to try: 30 of them kept a reactor busy for 80 ms. Here the ways are counted first, by
//! names alone.

use eventloop::rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;

/// So few certificates make no tangle.
const FEW: usize = 3;
/// Issuers that are tried for a client. Chains have one to three, a few more where authorities have
/// signed each other.
const MAX_TRIED: usize = 16;

/// Names of a certificate: its own, and its issuer's.
struct Names {
    subject: Vec<u8>,
    issuer: Vec<u8>,
}

fn names(der: &CertificateDer<'_>) -> Option<Names> {
    let (_, parsed) = X509Certificate::from_der(der).ok()?;
    let subject = parsed.subject().as_raw();
    let issuer = parsed.issuer().as_raw();
    Some(Names { subject: subject.to_vec(), issuer: issuer.to_vec() })
}

/// Whether finding the chain of a client's certificate among the others that it sent is too much
/// work.
#[must_use]
pub(crate) fn is_tangled(own: &CertificateDer<'_>, others: &[CertificateDer<'_>]) -> bool {
    if others.len() <= FEW {
        return false;
    }
    // What cannot be read here might still be tried by the library.
    let Some(own) = names(own) else { return true };
    let Some(others) = others.iter().map(names).collect::<Option<Vec<Names>>>() else {
        return true;
    };
    let mut tried = 0;
    let mut used = vec![false; others.len()];
    follow(&own.issuer, &others, &mut used, &mut tried);
    tried > MAX_TRIED
}

/// Tries all that could be called `issuer`, and then their issuers. Ends when that is too much.
fn follow(issuer: &[u8], others: &[Names], used: &mut [bool], tried: &mut usize) {
    for (at, other) in others.iter().enumerate() {
        if *tried > MAX_TRIED {
            return;
        }
        if other.subject != issuer || used.get(at) != Some(&false) {
            continue;
        }
        *tried += 1;
        if let Some(used) = used.get_mut(at) {
            *used = true;
        }
        follow(&other.issuer, others, used, tried);
        if let Some(used) = used.get_mut(at) {
            *used = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

    type Issuer = CertifiedIssuer<'static, KeyPair>;

    fn params(name: &str) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    }

    fn below(issuer: &Issuer, name: &str) -> Issuer {
        Issuer::signed_by(params(name), KeyPair::generate().unwrap(), issuer).unwrap()
    }

    #[test]
    fn only_authorities_that_could_issue_each_other_are_a_tangle() {
        let named =
            |name: &str| Issuer::self_signed(params(name), KeyPair::generate().unwrap()).unwrap();
        let root = named("X");
        let client = below(&root, "client");
        let fakes: Vec<_> = (0..30).map(|_| named("X").der().clone()).collect();
        assert!(is_tangled(client.der(), &fakes));
        assert!(is_tangled(client.der(), &fakes[..4]));
        assert!(!is_tangled(client.der(), &fakes[..3]));
        // Somebody may send all the authorities he knows.
        let bundle: Vec<_> = (0..30).map(|n| named(&format!("CA {n}")).der().clone()).collect();
        assert!(!is_tangled(client.der(), &bundle));
        let mut long = vec![root];
        for n in 0..8 {
            long.push(below(&long[n], &format!("level {n}")));
        }
        let (client, others) = long.split_last().unwrap();
        let others: Vec<_> = others.iter().rev().map(|issuer| issuer.der().clone()).collect();
        assert!(!is_tangled(client.der(), &others));
    }
}
