//! From certificates to the chains that lead to a trusted one.
//!
//! The handshake has found one chain valid by then, with all the rules there are. Here all of them
//! are listed, with their certificates, since a peer is good if any of its chains is.

use super::certificate::Certificate;

/// Signatures looked at for one peer; a tangle of certificates that sign each other ends there.
const MAX_SIGNATURES: usize = 100;
/// Certificates in one chain.
const MAX_LENGTH: usize = 10;

/// The chains from the first of the presented certificates to one of the trusted, each with the
/// former at its beginning. `now` is in seconds since the epoch.
#[must_use]
pub(crate) fn chains<'a>(
    presented: &'a [Certificate],
    trusted: &'a [Certificate],
    now: i64,
) -> Vec<Vec<&'a Certificate>> {
    let Some((leaf, intermediates)) = presented.split_first() else { return Vec::new() };
    if trusted.iter().any(|root| root.der == leaf.der) {
        return vec![vec![leaf]];
    }
    let mut search = Search { intermediates, trusted, now, signatures: 0, found: Vec::new() };
    search.extend(&[leaf]);
    search.found
}

struct Search<'a> {
    intermediates: &'a [Certificate],
    trusted: &'a [Certificate],
    now: i64,
    signatures: usize,
    found: Vec<Vec<&'a Certificate>>,
}

impl<'a> Search<'a> {
    fn extend(&mut self, chain: &[&'a Certificate]) {
        let Some(last) = chain.last() else { return };
        for root in self.trusted {
            if self.signs(root, last) && !contains(chain, root) {
                self.found.push([chain, &[root]].concat());
            }
        }
        if chain.len() + 1 >= MAX_LENGTH {
            return;
        }
        for intermediate in self.intermediates {
            if self.signs(intermediate, last) && !contains(chain, intermediate) {
                self.extend(&[chain, &[intermediate]].concat());
            }
        }
    }

    fn signs(&mut self, issuer: &Certificate, certificate: &Certificate) -> bool {
        if issuer.subject != certificate.issuer || !issuer.is_ca || !issuer.is_valid_at(self.now) {
            return false;
        }
        self.signatures += 1;
        self.signatures <= MAX_SIGNATURES && certificate.check_signed_by(issuer).is_ok()
    }
}

/// Whether a chain has that authority already, in whatever certificate.
fn contains(chain: &[&Certificate], one: &Certificate) -> bool {
    chain.iter().any(|other| other.subject == one.subject && other.key == one.key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

    type Issuer = CertifiedIssuer<'static, KeyPair>;

    fn params(name: &str, is_ca: bool) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        if is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        params
    }

    fn root(name: &str) -> Issuer {
        Issuer::self_signed(params(name, true), KeyPair::generate().unwrap()).unwrap()
    }

    fn parsed(issuer: &Issuer) -> Certificate {
        Certificate::parse(issuer.der()).unwrap()
    }

    fn leaf(issuer: &Issuer) -> Certificate {
        let made = params("leaf", false).signed_by(&KeyPair::generate().unwrap(), issuer).unwrap();
        Certificate::parse(made.der()).unwrap()
    }

    fn now() -> i64 {
        jiff::Timestamp::now().as_second()
    }

    #[test]
    fn every_way_to_a_trusted_certificate_is_a_chain() {
        let root = root("root");
        let key = KeyPair::generate().unwrap();
        let middle = Issuer::signed_by(params("middle", true), key, &root).unwrap();
        let (top, between) = (parsed(&root), parsed(&middle));
        let own = leaf(&middle);
        let presented = [own.clone(), between.clone()];
        let both = [top.clone(), between.clone()];
        let lengths = |presented: &[Certificate], trusted: &[Certificate]| -> Vec<usize> {
            chains(presented, trusted, now()).iter().map(Vec::len).collect()
        };
        assert_eq!(lengths(&presented, &both[..1]), [3]);
        assert_eq!(lengths(&presented, &both), [2, 3]);
        assert_eq!(lengths(&presented[..1], &both[..1]), [0; 0]);
        assert_eq!(lengths(&presented[..1], &both), [2]);
        assert_eq!(lengths(&presented, std::slice::from_ref(&own)), [1]);
        assert_eq!(lengths(&[], &both), [0; 0]);
        let found = chains(&presented, &both[..1], now());
        assert_eq!(found, [[&own, &between, &top]]);
    }

    #[test]
    fn names_alone_make_no_chain_and_neither_do_certificates_out_of_time() {
        let (one, two) = (root("root"), root("root"));
        let own = leaf(&one);
        let trusted = [parsed(&two)];
        assert!(chains(std::slice::from_ref(&own), &trusted, now()).is_empty());
        let trusted = [parsed(&one)];
        assert_eq!(chains(std::slice::from_ref(&own), &trusted, now()).len(), 1);
        assert!(chains(std::slice::from_ref(&own), &trusted, i64::MAX).is_empty());
    }
}
