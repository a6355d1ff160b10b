//! The alternative names of a certificate: which hosts the names match (RFC 6125), and which names
//! an authority may issue (RFC 5280, 4.2.1.10). The common name never matches a host.

use crate::config::url::Url;
use std::fmt;
use std::mem::discriminant;
use std::net::IpAddr;
use x509_parser::der_parser::asn1_rs::{Any, Class};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;

/// An alternative name of a subject, or the subtree of names in a constraint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Name {
    Dns(String),
    /// The bytes of an address. In a constraint, the bytes of a mask follow.
    Ip(Vec<u8>),
    Email(String),
    /// A URI. In a constraint, the domain of the URI's host.
    Uri(String),
    /// A kind of name that the server does not use.
    Other,
}

impl Name {
    fn of(name: &GeneralName<'_>) -> Option<Name> {
        let ascii = |text: &str| text.is_ascii().then(|| text.to_owned());
        match name {
            GeneralName::DNSName(text) => ascii(text).map(Name::Dns),
            GeneralName::RFC822Name(text) => ascii(text).map(Name::Email),
            GeneralName::URI(text) => ascii(text).map(Name::Uri),
            GeneralName::IPAddress(bytes) => Some(Name::Ip(bytes.to_vec())),
            _ => Some(Name::Other),
        }
    }

    /// Reads a name of a subject. Returns `None` if the name is malformed.
    pub(super) fn of_subject(name: &GeneralName<'_>) -> Option<Name> {
        Name::of(name).filter(|name| match name {
            Name::Ip(bytes) => address(bytes).is_some(),
            Name::Uri(uri) => {
                !uri.contains(|c: char| c.is_ascii_control())
                    && Url::parse(uri).is_ok_and(|url| url.host.is_empty() || is_domain(&url.host))
            }
            _ => true,
        })
    }

    fn of_constraint(name: &GeneralName<'_>) -> Option<Name> {
        Name::of(name).filter(|name| match name {
            Name::Ip(bytes) => is_network(bytes),
            Name::Email(text) if text.contains('@') => split_email(text).is_some(),
            Name::Dns(text) | Name::Email(text) | Name::Uri(text) => {
                text.is_empty() || is_domain(text.strip_prefix('.').unwrap_or(text))
            }
            Name::Other => true,
        })
    }

    /// Returns whether a certificate with this name is valid for a host name or an IP address.
    ///
    /// A wildcard stands for exactly the first label. Unlike on the public web, a single label may
    /// follow the wildcard, as in `*.nats-headless`.
    pub(crate) fn matches_host(&self, host: &str) -> bool {
        match (self, host.parse::<IpAddr>()) {
            (Name::Ip(bytes), Ok(host)) => {
                address(bytes).is_some_and(|own| own.to_canonical() == host.to_canonical())
            }
            (Name::Dns(name), Err(_)) => {
                let relative = host.strip_suffix('.').unwrap_or(host);
                match name.strip_prefix("*.") {
                    Some(parent) => is_child(relative, parent),
                    None => name.eq_ignore_ascii_case(relative) || name.eq_ignore_ascii_case(host),
                }
            }
            _ => false,
        }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // A peer chooses the text, and must not be able to insert a line break into the log.
            Name::Dns(text) | Name::Email(text) | Name::Uri(text) => text.escape_debug().fmt(f),
            Name::Ip(bytes) => match address(bytes) {
                Some(address) => address.fmt(f),
                None => write!(f, "{bytes:?}"),
            },
            Name::Other => f.write_str("another kind of name"),
        }
    }
}

/// The names that the certificates below an authority may have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NameConstraints {
    permitted: Vec<Name>,
    excluded: Vec<Name>,
}

impl NameConstraints {
    /// Reads the value of the extension. Returns `None` if the value is malformed or empty. The
    /// X.509 library would report a malformed list as absent, which permits every name.
    pub(super) fn parse(value: &[u8]) -> Option<NameConstraints> {
        let mut found = NameConstraints::default();
        let ([], sequence) = Any::from_der(value).ok()? else { return None };
        for list in elements(sequence.data)? {
            let names = match (list.class(), list.tag().0) {
                (Class::ContextSpecific, 0) => &mut found.permitted,
                (Class::ContextSpecific, 1) => &mut found.excluded,
                _ => return None,
            };
            for subtree in elements(list.data)? {
                let (_, base) = GeneralName::from_der(subtree.data).ok()?;
                names.push(Name::of_constraint(&base)?);
            }
        }
        (found.count() > 0).then_some(found)
    }

    /// Returns the number of permitted and excluded subtrees.
    pub(super) fn count(&self) -> usize {
        self.permitted.len() + self.excluded.len()
    }

    /// Returns `false` if a constraint is about a kind of name that the server does not compare.
    pub(super) fn are_all_enforced(&self) -> bool {
        !self.permitted.contains(&Name::Other) && !self.excluded.contains(&Name::Other)
    }

    /// Returns whether the authority may issue a name. A name that cannot be compared, such as a URI
    /// without a host name, is never allowed.
    pub(super) fn allow(&self, name: &Name) -> bool {
        let host;
        let (mailbox, domain) = match name {
            Name::Other => return true,
            Name::Ip(_) => ("", ""),
            Name::Dns(domain) => ("", domain.as_str()),
            Name::Email(email) => match split_email(email) {
                Some(parts) => parts,
                None => return false,
            },
            Name::Uri(uri) => match uri_host_name(uri) {
                Some(found) => {
                    host = found;
                    ("", host.as_str())
                }
                None => return false,
            },
        };
        if !matches!(name, Name::Ip(_)) && !is_domain(domain) {
            return false;
        }

        let contains = |subtree: &Name| match (subtree, name) {
            (Name::Ip(network), Name::Ip(address)) => is_in_network(address, network),
            (Name::Email(base), Name::Email(_)) => match base.split_once('@') {
                Some((user, host)) => user == mailbox && host.eq_ignore_ascii_case(domain),
                None => is_in_domain(domain, base),
            },
            (Name::Dns(base), Name::Dns(_)) | (Name::Uri(base), Name::Uri(_)) => {
                is_in_domain(domain, base)
            }
            _ => false,
        };
        // Also refuse a wildcard name that could match an excluded host. A partial wildcard such as
        // `*a` is treated like `*`.
        let overlaps = |subtree: &Name| match (subtree, name, domain.split_once('.')) {
            (Name::Dns(host), Name::Dns(_), Some((first, parent))) if first.starts_with('*') => {
                contains(subtree) || is_child(host, parent)
            }
            _ => contains(subtree),
        };
        let is_limited = self.permitted.iter().any(|base| discriminant(base) == discriminant(name));
        (!is_limited || self.permitted.iter().any(contains)) && !self.excluded.iter().any(overlaps)
    }
}

/// Splits the content of a DER sequence into its values.
fn elements(mut content: &[u8]) -> Option<Vec<Any<'_>>> {
    let mut values = Vec::new();
    while !content.is_empty() {
        let (rest, value) = Any::from_der(content).ok()?;
        values.push(value);
        content = rest;
    }
    Some(values)
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Returns whether the bytes are an address and the mask of a prefix.
fn is_network(bytes: &[u8]) -> bool {
    let mut mask = bytes.iter().skip(bytes.len() / 2).skip_while(|byte| **byte == 0xff);
    matches!(bytes.len(), 8 | 32)
        && mask.next().is_none_or(|byte| byte.leading_ones() == byte.count_ones())
        && mask.all(|byte| *byte == 0)
}

fn is_in_network(address: &[u8], network: &[u8]) -> bool {
    let (base, mask) = network.split_at(network.len() / 2);
    base.len() == address.len()
        && address.iter().zip(base).zip(mask).all(|((own, base), mask)| (own ^ base) & mask == 0)
}

fn is_domain(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_graphic()) && !text.split('.').any(str::is_empty)
}

/// Returns whether `host` is `parent` with one more label.
fn is_child(host: &str, parent: &str) -> bool {
    host.split_once('.')
        .is_some_and(|(first, rest)| !first.is_empty() && rest.eq_ignore_ascii_case(parent))
}

/// Returns whether `name` is `base` or below `base`. A base with a leading dot contains only the
/// names below, and an empty base contains all names.
fn is_in_domain(name: &str, base: &str) -> bool {
    let parts = name.len().checked_sub(base.len()).and_then(|at| name.split_at_checked(at));
    parts.is_some_and(|(head, tail)| {
        let is_at_label = head.is_empty() || head.ends_with('.') || base.starts_with('.');
        base.is_empty() || (is_at_label && tail.eq_ignore_ascii_case(base))
    })
}

/// Splits an e-mail address into mailbox and domain. Quoting is refused, because an excluded mailbox
/// could then be spelled in another way.
fn split_email(email: &str) -> Option<(&str, &str)> {
    let is_plain =
        |part: &str| is_domain(part) && !part.contains(|c| r#""(),:;<>@[\]"#.contains(c));
    email.split_once('@').filter(|(mailbox, domain)| is_plain(mailbox) && is_plain(domain))
}

/// Returns the host of a URI without the port, unless the host is an IP address or is ambiguous.
fn uri_host_name(uri: &str) -> Option<String> {
    let url = Url::parse(uri).ok()?;
    let host = url.hostname();
    (!host.contains(['[', ']', ':', '%']) && host.parse::<IpAddr>().is_err())
        .then(|| host.to_owned())
}
