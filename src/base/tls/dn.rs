//! Distinguished names: in certificates, in the configuration of users, and in printed form.
//!
//! Three forms of one subject are in use, because users have been configured with each of them:
//! * the relative names in reverse order, for matching ([`DistinguishedName`]);
//! * the standard attributes regrouped in a fixed order ([`regrouped`]);
//! * the regrouped form followed by all other attributes, as monitoring shows it ([`shown`]).

use crate::ocsp::request::element;
use data_encoding::HEXLOWER;
use std::fmt::Write;
use x509_parser::der_parser::asn1_rs::{Any, Tag};
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

/// The attributes that have a name, by their object identifiers.
const NAMES: [(&str, &str); 10] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.5", "SERIALNUMBER"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("2.5.4.17", "POSTALCODE"),
    ("0.9.2342.19200300.100.1.25", "DC"),
];

const DOMAIN_COMPONENT: &str = "DC";

/// The order in which [`regrouped`] goes through the standard attributes, before it is reversed.
const GROUPS: [&str; 9] = ["C", "ST", "L", "STREET", "POSTALCODE", "O", "OU", "CN", "SERIALNUMBER"];

fn name_of(oid: &str) -> Option<&'static str> {
    NAMES.iter().find(|(id, _)| *id == oid).map(|(_, name)| *name)
}

/// An attribute: a type and a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attribute {
    /// The attribute's name; case does not matter.
    pub kind: String,
    /// The attribute's value; case matters.
    pub value: String,
}

impl Attribute {
    /// Reads `kind=value`. If the text has no equals sign, the kind is empty. If it has several,
    /// the last equals sign is the separator.
    fn parse(symbols: &[Symbol]) -> Option<Attribute> {
        // A value that begins with `#` is encoded in BER, which is not supported.
        if symbols.windows(2).any(|pair| pair == b"=#".map(Symbol::Plain)) {
            return None;
        }

        let fields = symbols.split(|symbol| *symbol == Symbol::Plain(b'='));
        let mut fields = fields.map(trimmed).collect::<Option<Vec<_>>>()?;
        let value = fields.pop()?;
        Some(Attribute { kind: fields.pop().unwrap_or_default(), value })
    }

    fn matches(&self, other: &Attribute) -> bool {
        // The Go server folds case by Unicode's rules. ASCII folding is sufficient, because the
        // names of attributes are ASCII.
        self.kind.eq_ignore_ascii_case(&other.kind) && self.value == other.value
    }
}

/// A distinguished name, most specific part first; each part has one or more attributes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DistinguishedName {
    parts: Vec<Vec<Attribute>>,
}

impl DistinguishedName {
    /// Converts the subject of a certificate. Returns `None` if an attribute has no known name or
    /// is not text; such a certificate cannot be matched by distinguished name.
    #[must_use]
    pub fn from_subject(subject: &X509Name<'_>) -> Option<DistinguishedName> {
        let mut parts = Vec::new();
        for rdn in subject.iter_rdn() {
            let mut part = Vec::new();
            for attribute in rdn.iter() {
                let kind = name_of(&attribute.attr_type().to_id_string())?;
                let value = text(attribute.attr_value())?;
                part.push(Attribute { kind: kind.to_owned(), value });
            }
            if !part.is_empty() {
                parts.push(part);
            }
        }
        parts.reverse();
        Some(DistinguishedName { parts })
    }

    /// Parses a name in the notation of RFC 4514. Returns `None` if it is invalid.
    #[must_use]
    pub fn parse(name: &str) -> Option<DistinguishedName> {
        let symbols = symbols(name)?;
        let mut parts = Vec::new();
        for part in symbols.split(|symbol| *symbol == Symbol::Plain(b',')) {
            let attributes = part.split(|symbol| *symbol == Symbol::Plain(b'+'));
            parts.push(attributes.map(Attribute::parse).collect::<Option<Vec<_>>>()?);
        }

        // A name that ends without a value loses its last part, as it does in the Go server.
        let last = parts.last_mut()?.pop_if(|attribute| attribute.value.is_empty());
        if parts.iter().flatten().any(|attribute| attribute.kind.is_empty()) {
            return None;
        }
        if last.is_some() {
            parts.pop();
        }
        Some(DistinguishedName { parts })
    }

    /// Returns whether both names have the same parts in the same order.
    #[must_use]
    pub fn equals(&self, other: &DistinguishedName) -> bool {
        self.parts.len() == other.parts.len()
            && self.parts.iter().zip(&other.parts).all(|(a, b)| same_part(a, b))
    }

    /// Returns whether both names have the same parts, in any order.
    #[must_use]
    pub fn equals_in_any_order(&self, other: &DistinguishedName) -> bool {
        if self.parts.len() != other.parts.len() {
            return false;
        }
        let mut left: Vec<&Vec<Attribute>> = other.parts.iter().collect();
        self.parts.iter().all(|part| {
            let at = left.iter().position(|candidate| same_part(part, candidate));
            let Some(at) = at else { return false };
            left.swap_remove(at);
            true
        })
    }
}

fn same_part(a: &[Attribute], b: &[Attribute]) -> bool {
    let contains = |all: &[Attribute], one: &Attribute| all.iter().any(|o| o.matches(one));
    a.len() == b.len()
        && a.iter().all(|one| contains(b, one))
        && b.iter().all(|one| contains(a, one))
}

fn hex_digit(byte: u8) -> Option<u8> {
    char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok())
}

/// A byte of a name in text form. Only an unescaped byte can be punctuation.
#[derive(Clone, Copy, PartialEq)]
enum Symbol {
    Plain(u8),
    Escaped(u8),
}

/// Decodes the escapes of a name. `None` if one is malformed.
fn symbols(name: &str) -> Option<Vec<Symbol>> {
    let mut symbols = Vec::new();
    let mut rest = name.as_bytes();
    loop {
        let (symbol, tail) = match rest {
            [] => return Some(symbols),
            [b'\\', byte, tail @ ..] if b" \"#+,;<=>\\".contains(byte) => {
                (Symbol::Escaped(*byte), tail)
            }
            [b'\\', high, low, tail @ ..] => {
                (Symbol::Escaped(hex_digit(*high)? << 4 | hex_digit(*low)?), tail)
            }
            [b'\\', ..] => return None,
            [byte, tail @ ..] => (Symbol::Plain(*byte), tail),
        };
        symbols.push(symbol);
        rest = tail;
    }
}

/// Returns the text without the unescaped spaces around it. `None` if it is not UTF-8, since it
/// could then match no certificate.
fn trimmed(mut symbols: &[Symbol]) -> Option<String> {
    while let [Symbol::Plain(b' '), rest @ ..] | [rest @ .., Symbol::Plain(b' ')] = symbols {
        symbols = rest;
    }
    let bytes = symbols.iter().map(|&(Symbol::Plain(byte) | Symbol::Escaped(byte))| byte);
    String::from_utf8(bytes.collect()).ok()
}

/// The text of an attribute's value, if it is one of the kinds of text.
fn text(value: &Any<'_>) -> Option<String> {
    decode(value.tag().0, value.data)
}

/// Decodes a string with this ASN.1 tag. Returns `None` for an unsupported kind of string, or a
/// character that the kind cannot have. [`super::syntax`] then refuses the certificate.
pub(super) fn decode(tag: u32, bytes: &[u8]) -> Option<String> {
    let latin1 = |is_allowed: fn(&u8) -> bool| {
        bytes.iter().all(is_allowed).then(|| bytes.iter().copied().map(char::from).collect())
    };
    match Tag(tag) {
        Tag::Utf8String => String::from_utf8(bytes.to_vec()).ok(),
        // Certificate authorities use two characters that the standard does not allow, so accept
        // these characters too.
        Tag::PrintableString => latin1(|byte| is_printable(*byte) || b"*&".contains(byte)),
        Tag::Ia5String => latin1(u8::is_ascii),
        Tag::NumericString => latin1(|byte| matches!(byte, b'0'..=b'9' | b' ')),
        // The character sets of this obsolete string type are not distinguished; the Go server
        // reads it as Latin 1.
        Tag::T61String => latin1(|_| true),
        Tag::BmpString => {
            // A terminating zero is not part of the text.
            let (units, []) = bytes.strip_suffix(&[0, 0]).unwrap_or(bytes).as_chunks() else {
                return None;
            };
            let character = |unit: &[u8; 2]| match u16::from_be_bytes(*unit) {
                0xfdd0..=0xfdef | 0xfffe.. => None, // noncharacters
                code => char::from_u32(code.into()),
            };
            units.iter().map(character).collect()
        }
        _ => None,
    }
}

fn values<'a>(subject: &'a X509Name<'_>, name: &str) -> Vec<String> {
    let named =
        |a: &&AttributeTypeAndValue<'a>| name_of(&a.attr_type().to_id_string()) == Some(name);
    subject.iter_attributes().filter(named).filter_map(|a| text(a.attr_value())).collect()
}

/// The standard attributes of a subject, regrouped: `SERIALNUMBER=…,CN=…,OU=…,O=…,…,C=…`. Several
/// values of one attribute are joined by `+`, except that only the last common name and the last
/// serial number are used. Other attributes are left out.
#[must_use]
pub fn regrouped(subject: &X509Name<'_>) -> String {
    let mut out = String::new();
    for name in GROUPS.into_iter().rev() {
        let mut values = values(subject, name);
        if matches!(name, "CN" | "SERIALNUMBER") {
            values = values.pop().filter(|value| !value.is_empty()).into_iter().collect();
        }
        if values.is_empty() {
            continue;
        }
        if !out.is_empty() {
            out.push(',');
        }
        push_values(&mut out, name, &values);
    }
    out
}

fn push_values(out: &mut String, name: &str, values: &[String]) {
    for (n, value) in values.iter().enumerate() {
        if n > 0 {
            out.push('+');
        }
        out.push_str(name);
        out.push('=');
        push_escaped(out, value);
    }
}

/// Returns [`regrouped`] followed by the domain components, in the certificate's order, or `None`
/// if the subject has none.
#[must_use]
pub fn regrouped_with_domain_components(subject: &X509Name<'_>) -> Option<String> {
    let components = values(subject, DOMAIN_COMPONENT);
    if components.is_empty() {
        return None;
    }
    let components: Vec<String> = components.iter().map(|dc| format!("DC={dc}")).collect();
    Some(format!("{},{}", regrouped(subject), components.join(",")))
}

/// Formats a subject for monitoring and logs: [`regrouped`], followed by all other attributes in
/// reverse order, each as its object identifier and encoded value.
#[must_use]
pub fn shown(subject: &X509Name<'_>) -> String {
    let mut out = regrouped(subject);
    let others: Vec<_> = subject
        .iter_attributes()
        .filter(|a| {
            let name = name_of(&a.attr_type().to_id_string());
            name.is_none_or(|name| name == DOMAIN_COMPONENT)
        })
        .collect();
    for attribute in others.into_iter().rev() {
        if !out.is_empty() {
            out.push(',');
        }
        let _ = write!(out, "{}=#", attribute.attr_type().to_id_string());
        push_encoded(&mut out, attribute.attr_value());
    }
    out
}

/// Appends a value in DER as hexadecimal digits. Text is re-encoded in the simplest string type
/// that can hold it.
fn push_encoded(out: &mut String, value: &Any<'_>) {
    let text = text(value);
    let (tag, content) = match &text {
        Some(text) if text.bytes().all(is_printable) => (0x13, text.as_bytes()),
        Some(text) => (0x0c, text.as_bytes()),
        None => (value.tag().0, value.data),
    };
    HEXLOWER.encode_append(&element(u8::try_from(tag).unwrap_or(0), content), out);
}

fn is_printable(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b" '()+,-./:=?".contains(&byte)
}

fn push_escaped(out: &mut String, value: &str) {
    let last = value.chars().count().saturating_sub(1);
    for (n, c) in value.chars().enumerate() {
        let escape = match c {
            ',' | '+' | '"' | '\\' | '<' | '>' | ';' => true,
            ' ' => n == 0 || n == last,
            '#' => n == 0,
            _ => false,
        };
        if escape {
            out.push('\\');
        }
        out.push(c);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::test_subjects::*;
    use x509_parser::prelude::FromDer;

    fn parsed(name: &str) -> DistinguishedName {
        DistinguishedName::parse(name).unwrap_or_else(|| panic!("{name:?} is no name"))
    }

    const EMAIL: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x09, 0x01];

    #[test]
    fn certificate_subject_attributes_are_printed_in_a_fixed_order_and_escaped() {
        let made = subject(&[
            &[(CN, "*.server")],
            &[(OU, "a+b")],
            &[(C, "US")],
            &[(DC, "x")],
            &[(O, " o ")],
        ]);
        let (_, name) = X509Name::from_der(&made).unwrap();
        assert_eq!(regrouped(&name), r"CN=*.server,OU=a\+b,O=\ o\ ,C=US");
        assert_eq!(
            regrouped_with_domain_components(&name).unwrap(),
            r"CN=*.server,OU=a\+b,O=\ o\ ,C=US,DC=x"
        );
        assert_eq!(
            shown(&name),
            r"CN=*.server,OU=a\+b,O=\ o\ ,C=US,0.9.2342.19200300.100.1.25=#130178"
        );
        let made = subject(&[&[(CN, "#x")], &[(EMAIL, "a@b")]]);
        let (_, name) = X509Name::from_der(&made).unwrap();
        assert_eq!(regrouped(&name), r"CN=\#x");
        assert!(regrouped_with_domain_components(&name).is_none());
        assert_eq!(shown(&name), r"CN=\#x,1.2.840.113549.1.9.1=#0c03614062");
        assert_eq!(DistinguishedName::from_subject(&name), None);
    }

    #[test]
    fn a_printed_subject_joins_repeated_attributes_and_keeps_the_last_common_name() {
        let made = subject(&[&[(OU, "b"), (OU, "a")], &[(CN, "first")], &[(CN, "last")]]);
        let (_, name) = X509Name::from_der(&made).unwrap();
        assert_eq!(regrouped(&name), "CN=last,OU=b+OU=a");
        let full = DistinguishedName::from_subject(&name).unwrap();
        assert!(full.equals(&parsed("CN=last,CN=first,OU=a+OU=b")));
    }

    #[test]
    fn a_certificate_subject_equals_a_dn_that_lists_its_rdns_in_reverse_order() {
        let made = subject(&[&[(DC, "com")], &[(DC, "example")], &[(O, "x")], &[(CN, "Jim")]]);
        let (_, name) = X509Name::from_der(&made).unwrap();
        let name = DistinguishedName::from_subject(&name).unwrap();
        let equal = ["CN=Jim,O=x,DC=example,DC=com", "cn=Jim, o = x ,dc=example, dc=com"];
        for text in equal {
            assert!(name.equals(&parsed(text)), "{text}");
            assert!(name.equals_in_any_order(&parsed(text)), "{text}");
        }
        let reordered = parsed("DC=com,DC=example,O=x,CN=Jim");
        assert!(!name.equals(&reordered) && name.equals_in_any_order(&reordered));
        for other in ["CN=jim,O=x,DC=example,DC=com", "CN=Jim,O=x,DC=example", "CN=Jim"] {
            assert!(!name.equals_in_any_order(&parsed(other)), "{other}");
        }
        assert!(!parsed("DC=a,DC=a,DC=b").equals_in_any_order(&parsed("DC=a,DC=b,DC=b")));
    }

    #[test]
    fn distinguished_names_are_compared_rdn_by_rdn() {
        // Two names are equal exactly if they are in the same row.
        let rows: [&[&str]; 11] = [
            &["", "  "],
            &["CN=pump 4", "cn=pump 4", r" Cn = pump\204"],
            &["CN=Pump 4"],
            &["CN=pump  4"],
            &["OU=pump 4"],
            &["CN=pump 4,L=Oslo", "cn=pump 4 , l=Oslo"],
            &["CN=pump 4,L=oslo"],
            &["CN=pump 4+L=Oslo", "l=Oslo + cn=pump 4"],
            &["CN=pump 4+L=oslo"],
            &["CN=pump 4+L=Oslo+L=Oslo"],
            &["CN=pump 4+L=Oslo+C=NO"],
        ];
        for row in rows {
            for a in row {
                for b in rows.concat() {
                    assert_eq!(parsed(a).equals(&parsed(b)), row.contains(&b), "{a} and {b}");
                }
            }
        }

        let repeated = parsed("L=Oslo,C=NO,L=Oslo");
        let distinct = parsed("L=Oslo,C=NO,CN=pump 4");
        assert!(!repeated.equals_in_any_order(&distinct));
        assert!(!distinct.equals_in_any_order(&repeated));
    }

    #[test]
    fn names_are_parsed_into_parts_and_attributes() {
        type Row = (&'static str, &'static [&'static [(&'static str, &'static str)]]);
        let read = |text: &str| -> Vec<Vec<(String, String)>> {
            let parts = parsed(text).parts.into_iter();
            parts.map(|part| part.into_iter().map(|a| (a.kind, a.value)).collect()).collect()
        };
        let table: &[Row] = &[
            ("L=Tromsø+ST=Troms , C=NO", &[&[("L", "Tromsø"), ("ST", "Troms")], &[("C", "NO")]]),
            (r" l = Troms\C3\b8 ", &[&[("l", "Tromsø")]]),
            (r"O=Salt \2b Ice\, \22AS\22", &[&[("O", "Salt + Ice, \"AS\"")]]),
            (r" \ x\= = \#7\  + y\20 =\ ", &[&[(" x=", "#7 "), ("y ", " ")]]),
            ("OU=,badge=71", &[&[("OU", "")], &[("badge", "71")]]),
            ("C=NO,", &[&[("C", "NO")]]),
            ("C=NO,L=Oslo+OU=", &[&[("C", "NO")]]),
        ];
        for (text, parts) in table {
            let want: Vec<Vec<(String, String)>> = parts
                .iter()
                .map(|part| part.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect())
                .collect();
            assert_eq!(read(text), want, "{text}");
        }
        for bad in
            ["ada@plant.test", r"L=\4z", r"L=Oslo\4", "L=Oslo+ =NO", "Oslo+C=NO", "=Oslo,C=NO"]
        {
            assert_eq!(DistinguishedName::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn attribute_order_within_an_rdn_is_ignored() {
        assert!(parsed("CN=a+OU=b,O=c").equals(&parsed("OU=b+CN=a,O=c")));
        assert!(!parsed("CN=a+OU=b").equals_in_any_order(&parsed("CN=a,OU=b")));
    }

    #[test]
    fn escapes_and_blanks_are_read_as_rfc_4514_says() {
        let one =
            |value: &str| vec![vec![Attribute { kind: "CN".to_owned(), value: value.to_owned() }]];
        let table = [
            (r"CN=Olsen\, Jim", "Olsen, Jim"),
            (r"CN=  a  ", "a"),
            (r"CN=\ a\ ", " a "),
            (r"CN=L\c3\a9o", "Léo"),
            (r"CN=a\\b\+c", r"a\b+c"),
            ("CN=a=b", "b"),
        ];
        for (text, value) in table {
            let mut want = one(value);
            if text == "CN=a=b" {
                want[0][0].kind = "a".to_owned();
            }
            assert_eq!(parsed(text).parts, want, "{text}");
        }
        assert_eq!(parsed("").parts, Vec::<Vec<Attribute>>::new());
        for bad in ["CN", "CN=a,b", r"CN=a\", r"CN=\zz", "CN=#0401", ",CN=a", "=a", r"CN=\c3"] {
            assert_eq!(DistinguishedName::parse(bad), None, "{bad}");
        }
    }
}
