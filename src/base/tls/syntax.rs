//! The syntax of a certificate and of its known extensions (RFC 5280, appendix A), in DER.
//!
//! The X.509 library is lenient: it ignores many tags, and ends a list at the first element that it
//! cannot read. A subject would then name another user, or a certificate would lose its OCSP
//! responder. The server therefore checks the syntax before it trusts the library's result.

use super::dn;
use Syntax::{Any, Fields, OneOf, Optional, Repeated, Text, Value};

const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;

const BOOLEAN: Syntax = Value(1, |content| matches!(content, [0 | 0xff]));
const INTEGER: Syntax = Value(2, is_integer);
const BITS: Syntax = Value(3, is_bit_string);
const OCTETS: Syntax = opaque(4);
const OID: Syntax = Value(6, is_object_identifier);
const TIME: Syntax = OneOf(&[opaque(23), opaque(24)]);
/// Further fields, which the server does not use.
const UNUSED: Syntax = Repeated(&Any);

const ALGORITHM: Syntax = Fields(SEQUENCE, &[OID, Optional(&Any)]);
const ATTRIBUTE: Syntax = Fields(SEQUENCE, &[OID, Text]);
const NAME_PART: Syntax = Fields(SET, &[ATTRIBUTE, Repeated(&ATTRIBUTE)]);
/// A distinguished name. The X.509 library stops parsing at the first empty part, so empty parts
/// are accepted only at the end.
const NAME: Syntax = Fields(SEQUENCE, &[Repeated(&NAME_PART), Repeated(&Fields(SET, &[]))]);
const EXTENSION: Syntax = Fields(SEQUENCE, &[OID, Optional(&BOOLEAN), OCTETS]);
const SIGNED_FIELDS: &[Syntax] = &[
    Optional(&Fields(0xa0, &[INTEGER])),  // version
    INTEGER,                              // serial number
    ALGORITHM,                            // of the signature
    NAME,                                 // issuer
    Fields(SEQUENCE, &[TIME, TIME]),      // validity
    NAME,                                 // subject
    Fields(SEQUENCE, &[ALGORITHM, BITS]), // public key
    Optional(&opaque(0x81)),              // unique identifier of the issuer
    Optional(&opaque(0x82)),              // unique identifier of the subject
    Optional(&Fields(0xa3, &[Fields(SEQUENCE, &[Repeated(&EXTENSION)])])),
];
const CERTIFICATE: Syntax = Fields(SEQUENCE, &[Fields(SEQUENCE, SIGNED_FIELDS), ALGORITHM, BITS]);

const GENERAL_NAME: Syntax = OneOf(&[
    Value(0x81, is_utf8), // e-mail address
    Value(0x82, is_utf8), // DNS name
    Value(0x86, is_utf8), // URI
    opaque(0x87),         // IP address
    // The kinds that the server does not use may be primitive or constructed.
    OneOf(&[opaque(0x80), opaque(0x83), opaque(0x84), opaque(0x85), opaque(0x88)]),
    OneOf(&[opaque(0xa0), opaque(0xa3), opaque(0xa4), opaque(0xa5), opaque(0xa8)]),
]);

const ALTERNATIVE_NAMES: Syntax = Fields(SEQUENCE, &[Repeated(&GENERAL_NAME)]);
const BASIC_CONSTRAINTS: Syntax = Fields(SEQUENCE, &[Optional(&BOOLEAN), Optional(&INTEGER)]);
const SUBTREES: &[Syntax] = &[Repeated(&Fields(SEQUENCE, &[GENERAL_NAME, UNUSED]))];
const NAME_CONSTRAINTS: Syntax =
    Fields(SEQUENCE, &[Optional(&Fields(0xa0, SUBTREES)), Optional(&Fields(0xa1, SUBTREES))]);
const CRL_LOCATION: &[Syntax] = &[
    Optional(&Fields(0xa0, &[Fields(0xa0, &[UNUSED])])), // full names
    Optional(&opaque(0x81)),                             // reasons
    Optional(&opaque(0xa2)),                             // issuer
];
const CRL_LOCATIONS: Syntax = Fields(SEQUENCE, &[Repeated(&Fields(SEQUENCE, CRL_LOCATION))]);
const POLICIES: Syntax = Fields(SEQUENCE, &[Repeated(&Fields(SEQUENCE, &[OID, UNUSED]))]);
const POLICY_MAPPINGS: Syntax = Fields(SEQUENCE, &[Repeated(&Fields(SEQUENCE, &[OID, OID]))]);
const AUTHORITY_KEY: Syntax = Fields(SEQUENCE, &[UNUSED]);
const POLICY_CONSTRAINTS: Syntax =
    Fields(SEQUENCE, &[Optional(&Value(0x80, is_integer)), Optional(&Value(0x81, is_integer))]);
const PURPOSES: Syntax = Fields(SEQUENCE, &[Repeated(&OID)]);
const AUTHORITY_ACCESS: Syntax =
    Fields(SEQUENCE, &[Repeated(&Fields(SEQUENCE, &[OID, GENERAL_NAME]))]);

/// Returns whether the bytes are exactly one certificate, whatever the values of its extensions.
pub(crate) fn is_certificate(der: &[u8]) -> bool {
    CERTIFICATE.skip(der).is_some_and(<[u8]>::is_empty)
}

/// Returns whether the extension with this encoded identifier is known, and its value is malformed.
/// As in the Go server, bytes may follow the value.
pub(super) fn is_malformed_extension(id: &[u8], value: &[u8]) -> bool {
    let syntax = match id {
        [0x55, 0x1d, 14] => OCTETS, // identifier of the subject's key
        [0x55, 0x1d, 15] => BITS,   // key usage
        [0x55, 0x1d, 17] => ALTERNATIVE_NAMES,
        [0x55, 0x1d, 19] => BASIC_CONSTRAINTS,
        [0x55, 0x1d, 30] => NAME_CONSTRAINTS,
        [0x55, 0x1d, 31] => CRL_LOCATIONS,
        [0x55, 0x1d, 32] => POLICIES,
        [0x55, 0x1d, 33] => POLICY_MAPPINGS,
        [0x55, 0x1d, 35] => AUTHORITY_KEY,
        [0x55, 0x1d, 36] => POLICY_CONSTRAINTS,
        [0x55, 0x1d, 37] => PURPOSES,
        [0x55, 0x1d, 54] => INTEGER, // inhibit anyPolicy
        [0x2b, 6, 1, 5, 5, 7, 1, 1] => AUTHORITY_ACCESS,
        _ => return false,
    };
    syntax.skip(value).is_none()
}

/// A pattern of DER elements. No pattern contains itself, so a peer cannot deepen the recursion.
enum Syntax {
    /// One element of any kind.
    Any,
    /// One element that [`dn::decode`] can read.
    Text,
    /// One element with this tag, whose content passes the check.
    Value(u8, fn(&[u8]) -> bool),
    /// One element with this tag, which contains these fields and nothing else.
    Fields(u8, &'static [Syntax]),
    OneOf(&'static [Syntax]),
    Optional(&'static Syntax),
    /// Any number of matches of a pattern, which must consume an element.
    Repeated(&'static Syntax),
}

impl Syntax {
    /// Matches the start of the input, and returns the remaining bytes. A malformed optional or
    /// repeated element remains, and so fails the enclosing [`Syntax::Fields`].
    fn skip<'a>(&self, mut input: &'a [u8]) -> Option<&'a [u8]> {
        match self {
            Any => skip_element(input, |_, _| true),
            Text => skip_element(input, |tag, content| dn::decode(tag.into(), content).is_some()),
            Value(own, check) => skip_element(input, |tag, content| tag == *own && check(content)),
            Fields(own, fields) => skip_element(input, |tag, content| {
                let left = || fields.iter().try_fold(content, |rest, field| field.skip(rest));
                tag == *own && left().is_some_and(<[u8]>::is_empty)
            }),
            OneOf(choices) => choices.iter().find_map(|choice| choice.skip(input)),
            Optional(syntax) => syntax.skip(input).or(Some(input)),
            Repeated(syntax) => {
                while let Some(rest) = syntax.skip(input) {
                    input = rest;
                }
                Some(input)
            }
        }
    }
}

/// One element with this tag and any content.
const fn opaque(tag: u8) -> Syntax {
    Value(tag, |_| true)
}

/// Returns the bytes after the first element, if its tag and content pass the check. The tag must
/// have one byte, and the length its shortest form. TLS limits lengths to three bytes.
fn skip_element(input: &[u8], check: impl FnOnce(u8, &[u8]) -> bool) -> Option<&[u8]> {
    let (&tag, rest) = input.split_first().filter(|(tag, _)| **tag & 0x1f != 0x1f)?;
    let (length, rest) = match rest {
        [low @ ..=0x7f, rest @ ..] | [0x81, low @ 0x80..=0xff, rest @ ..] => {
            ([0, 0, 0, *low], rest)
        }
        [0x82, high @ 1..=0xff, low, rest @ ..] => ([0, 0, *high, *low], rest),
        [0x83, high @ 1..=0xff, middle, low, rest @ ..] => ([0, *high, *middle, *low], rest),
        _ => return None,
    };
    let (content, rest) = rest.split_at_checked(u32::from_be_bytes(length).try_into().ok()?)?;
    check(tag, content).then_some(rest)
}

fn is_utf8(content: &[u8]) -> bool {
    str::from_utf8(content).is_ok()
}

/// An integer has no redundant leading byte.
fn is_integer(content: &[u8]) -> bool {
    !matches!(content, [] | [0, ..0x80, ..] | [0xff, 0x80..=0xff, ..])
}

/// The first byte counts the unused bits of the last byte, which must be zero.
fn is_bit_string(content: &[u8]) -> bool {
    match content {
        [unused @ ..8, .., last] => last.trailing_zeros() >= u32::from(*unused),
        _ => content == [0],
    }
}

/// Each number ends with a byte below 0x80, and has no leading zero. A padded identifier would
/// disguise a known extension as an unknown extension.
fn is_object_identifier(content: &[u8]) -> bool {
    let mut numbers = content.split_inclusive(|byte| *byte < 0x80);
    matches!(content, [.., ..0x80]) && numbers.all(|number| !number.starts_with(&[0x80]))
}
