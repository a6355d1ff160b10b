//! The extensions of a certificate that decide whether the certificate is valid (RFC 5280, 4.2).

use super::names::{Name, NameConstraints};
use super::policies::Policies;
use super::syntax;
use std::collections::BTreeSet;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;

/// The encoded prefix 2.5.29, under which the standard extensions are numbered.
const STANDARD: [u8; 2] = [0x55, 0x1d];
/// The numbers of the standard extensions that restrict a certificate: key usage, alternative
/// names, basic constraints, name constraints, policies, policy mappings, policy constraints,
/// extended key usage and "inhibit anyPolicy". The X.509 library can fail to parse such an
/// extension despite a valid syntax, for example on a negative count. The certificate is then
/// refused, because ignoring the extension would lift its restriction.
const RESTRICTING: [u8; 9] = [15, 17, 19, 30, 32, 33, 36, 37, 54];

/// The information in a certificate's extensions. The default value describes a certificate without
/// extensions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extensions {
    /// The subject's alternative names.
    pub names: Vec<Name>,
    /// The names for which this authority may issue certificates.
    pub name_constraints: Option<NameConstraints>,
    /// How many intermediate authorities may be below this authority.
    pub max_intermediates: Option<u32>,
    /// The key usage does not include the signing of certificates.
    pub forbids_issuing: bool,
    /// The extended key usage does not include TLS servers.
    pub forbids_servers: bool,
    /// The extended key usage does not include TLS clients.
    pub forbids_clients: bool,
    /// The certificate policies and their constraints.
    pub policies: Policies,
    /// A critical extension has a meaning that this server does not enforce.
    pub has_unhandled_critical: bool,
}

impl Extensions {
    /// Returns `None` if an extension is repeated, or a known extension is malformed.
    pub(crate) fn of(certificate: &X509Certificate<'_>) -> Option<Extensions> {
        let mut found = Extensions::default();
        let mut seen = BTreeSet::new();
        for extension in certificate.extensions() {
            let id = extension.oid.as_bytes();
            if !seen.insert(id) || syntax::is_malformed_extension(id, extension.value) {
                return None;
            }

            let mut is_handled = true;
            match extension.parsed_extension() {
                ParsedExtension::SubjectAlternativeName(names) => {
                    for name in &names.general_names {
                        found.names.push(Name::of_subject(name)?);
                    }
                    is_handled = found.names.iter().any(|name| *name != Name::Other);
                }
                ParsedExtension::NameConstraints(_) => {
                    let constraints = NameConstraints::parse(extension.value)?;
                    is_handled = constraints.are_all_enforced();
                    found.name_constraints = Some(constraints);
                }
                ParsedExtension::BasicConstraints(basic) => {
                    found.max_intermediates = basic.path_len_constraint;
                }
                ParsedExtension::KeyUsage(usage) => {
                    found.forbids_issuing = usage.flags != 0 && !usage.key_cert_sign();
                }
                ParsedExtension::ExtendedKeyUsage(usage) => {
                    // The Go server treats an empty list like an absent extension.
                    let allows_all = usage.any || extension.value == [0x30, 0];
                    found.forbids_servers = !(allows_all || usage.server_auth);
                    found.forbids_clients = !(allows_all || usage.client_auth);
                }
                ParsedExtension::CertificatePolicies(policies) => {
                    for policy in policies {
                        if !found.policies.asserted.insert(policy.policy_id.as_bytes().to_vec()) {
                            return None;
                        }
                    }
                }
                ParsedExtension::PolicyMappings(list) => {
                    for mapping in &list.mappings {
                        let from = mapping.issuer_domain_policy.as_bytes().to_vec();
                        let to = mapping.subject_domain_policy.as_bytes().to_vec();
                        found.policies.mappings.push((from, to));
                    }
                }
                ParsedExtension::PolicyConstraints(constraints) => {
                    found.policies.required_after = constraints.require_explicit_policy;
                    found.policies.no_mapping_after = constraints.inhibit_policy_mapping;
                }
                ParsedExtension::InhibitAnyPolicy(inhibit) => {
                    found.policies.no_wildcard_after = Some(inhibit.skip_certs);
                }
                // Like the Go server, accept this extension and read no revocation list.
                ParsedExtension::CRLDistributionPoints(_) => {}
                _ => match id.strip_prefix(&STANDARD) {
                    Some([number]) if RESTRICTING.contains(number) => return None,
                    _ => is_handled = false,
                },
            }
            found.has_unhandled_critical |= extension.critical && !is_handled;
        }
        Some(found)
    }
}
