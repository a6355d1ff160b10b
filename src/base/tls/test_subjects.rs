//! Builds the subjects of certificates in DER, for the tests of names and of logins.

pub const CN: &[u8] = &[0x55, 4, 3];
pub const C: &[u8] = &[0x55, 4, 6];
pub const L: &[u8] = &[0x55, 4, 7];
pub const ST: &[u8] = &[0x55, 4, 8];
pub const O: &[u8] = &[0x55, 4, 10];
pub const OU: &[u8] = &[0x55, 4, 11];
pub const DC: &[u8] = &[0x09, 0x92, 0x26, 0x89, 0x93, 0xf2, 0x2c, 0x64, 0x01, 0x19];

pub(crate) fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = u16::try_from(content.len()).unwrap();
    let mut out = vec![tag];
    match u8::try_from(length) {
        Ok(short) if short < 128 => out.push(short),
        _ => {
            out.push(0x82);
            out.extend_from_slice(&length.to_be_bytes());
        }
    }
    out.extend_from_slice(content);
    out
}

/// A subject of parts, each of attributes.
pub fn subject(parts: &[&[(&[u8], &str)]]) -> Vec<u8> {
    let attribute = |(oid, value): &(&[u8], &str)| {
        der(0x30, &[der(0x06, oid), der(0x0c, value.as_bytes())].concat())
    };
    let part = |attributes: &&[(&[u8], &str)]| {
        der(0x31, &attributes.iter().map(attribute).collect::<Vec<_>>().concat())
    };
    der(0x30, &parts.iter().map(part).collect::<Vec<_>>().concat())
}
