//! Certificate policies (RFC 5280, 6.1). The server asks for no particular policy, so policies
//! matter only if an authority requires that some policy holds along the whole chain. To decide
//! that, the lowest level of the RFC's policy tree is enough.

use crate::ocsp::certificate::Certificate;
use std::collections::BTreeSet;

/// The encoded identifier 2.5.29.32.0 (anyPolicy), which stands for all policies.
const WILDCARD: &[u8] = &[0x55, 0x1d, 0x20, 0];

/// The policy extensions of one certificate. A policy is an encoded object identifier.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Policies {
    /// The policies under which the certificate was issued.
    pub asserted: BTreeSet<Vec<u8>>,
    /// Each pair has a policy of the issuer, and the equivalent policy in the certificates below.
    pub mappings: Vec<(Vec<u8>, Vec<u8>)>,
    /// After this many further certificates, a policy is required.
    pub required_after: Option<u32>,
    /// After this many further certificates, mapping is inhibited: a mapped policy becomes invalid
    /// instead of being replaced by its equivalent.
    pub no_mapping_after: Option<u32>,
    /// After this many further certificates, anyPolicy is ignored.
    pub no_wildcard_after: Option<u32>,
}

/// Returns whether a chain, with the peer's certificate first, meets its own policy constraints.
pub(super) fn are_met(chain: &[&Certificate]) -> bool {
    let mut valid = BTreeSet::from([WILDCARD]);
    let mut until_required = u32::MAX;
    let mut until_no_mapping = u32::MAX;
    let mut until_no_wildcard = u32::MAX;

    // The policies of the trusted certificate do not count.
    for (position, certificate) in chain.iter().enumerate().rev().skip(1) {
        let own = &certificate.extensions.policies;
        let is_peer = position == 0;
        let is_key_rollover = !is_peer && certificate.subject == certificate.issuer;

        let mut asserted: BTreeSet<&[u8]> = own.asserted.iter().map(Vec::as_slice).collect();
        let inherits = asserted.remove(WILDCARD) && (until_no_wildcard > 0 || is_key_rollover);
        asserted.retain(|policy| valid.contains(policy) || valid.contains(WILDCARD));
        if !inherits {
            valid.clear();
        }
        valid.extend(asserted);

        if !is_peer {
            let mut renamed = Vec::new();
            for (from, to) in &own.mappings {
                if from == WILDCARD || to == WILDCARD {
                    return false;
                }
                if until_no_mapping > 0 && (valid.contains(&**from) || valid.contains(WILDCARD)) {
                    renamed.push(to.as_slice());
                }
            }
            for (from, _) in &own.mappings {
                valid.remove(from.as_slice());
            }
            valid.extend(renamed);
        }

        let count_down = |left: u32, limit: Option<u32>| {
            left.saturating_sub(u32::from(!is_key_rollover)).min(limit.unwrap_or(u32::MAX))
        };
        until_required = count_down(until_required, own.required_after);
        until_no_mapping = count_down(until_no_mapping, own.no_mapping_after);
        until_no_wildcard = count_down(until_no_wildcard, own.no_wildcard_after);
    }
    until_required > 0 || !valid.is_empty()
}
