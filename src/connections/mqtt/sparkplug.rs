//! Sparkplug B support: birth messages are retained as certificates, and death messages are stamped
//! with their delivery time.

/// The Sparkplug message type of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Certificate {
    /// NBIRTH or DBIRTH.
    Birth,
    /// NDEATH or DDEATH.
    Death,
    /// A birth message on the topics under which the server retains births.
    KeptBirth,
}

/// The topic prefix under which birth certificates are retained.
pub(crate) const KEPT_TOPIC: &str = "$sparkplug/certificates/";
/// The subject prefix under which birth certificates are retained.
pub(crate) const KEPT_SUBJECT: &str = "$sparkplug.certificates.";
/// The namespace, `spBv1.0/` as a topic.
const NAMESPACE: &[u8] = b"spBv1//0.";

/// Returns the Sparkplug message type of a subject, or `None` for any other subject.
#[inline]
pub(crate) fn certificate(subject: &[u8]) -> Option<Certificate> {
    match subject.first() {
        Some(b's') => parse(subject, false),
        Some(b'$') => parse(subject.strip_prefix(KEPT_SUBJECT.as_bytes())?, true),
        _ => None,
    }
}

fn parse(subject: &[u8], is_kept: bool) -> Option<Certificate> {
    let rest = subject.strip_prefix(NAMESPACE)?;
    let mut levels = rest.split(|byte| *byte == b'.');
    let count = levels.clone().count();
    if !(3..=4).contains(&count) {
        return None;
    }
    match (levels.nth(1)?, is_kept) {
        (b"NBIRTH" | b"DBIRTH", false) => Some(Certificate::Birth),
        (b"NBIRTH" | b"DBIRTH", true) => Some(Certificate::KeptBirth),
        (b"NDEATH" | b"DDEATH", false) => Some(Certificate::Death),
        _ => None,
    }
}

/// Returns the payload of a death message with its timestamp set to `now` (milliseconds since the
/// epoch). A payload that is not a Protocol Buffers message is returned unchanged.
pub(crate) fn with_time(payload: &[u8], now: u64) -> Vec<u8> {
    /// The Protocol Buffers key of field 1 as a varint.
    const TIMESTAMP: u64 = 1 << 3;
    let mut out = Vec::with_capacity(payload.len() + 11);
    let put_time = |out: &mut Vec<u8>| {
        put_varint(out, TIMESTAMP);
        put_varint(out, now);
    };

    let mut rest = payload;
    while !rest.is_empty() {
        let Some((key, len)) = field(rest) else { return payload.to_vec() };
        let (this, behind) = rest.split_at(len);
        if key == TIMESTAMP {
            put_time(&mut out);
            out.extend_from_slice(behind);
            return out;
        }
        out.extend_from_slice(this);
        rest = behind;
    }
    put_time(&mut out);
    out
}

/// Key and length of the field at the beginning.
fn field(bytes: &[u8]) -> Option<(u64, usize)> {
    let (key, key_len) = varint(bytes)?;
    let value = bytes.get(key_len..)?;
    let value_len = match key & 7 {
        0 => varint(value)?.1,
        1 => 8,
        2 => {
            let (len, len_len) = varint(value)?;
            usize::try_from(len).ok()?.checked_add(len_len)?
        }
        5 => 4,
        _ => return None,
    };
    (key >> 3 != 0 && value.len() >= value_len).then_some((key, key_len + value_len))
}

fn varint(bytes: &[u8]) -> Option<(u64, usize)> {
    let mut value = 0;
    for (at, byte) in bytes.iter().take(10).enumerate() {
        value |= u64::from(byte & 0x7f).checked_shl(7 * at as u32)?;
        if byte & 0x80 == 0 {
            return Some((value, at + 1));
        }
    }
    None
}

fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

#[cfg(test)]
mod tests {
    use super::*;
    use parser::mqtt::topic::to_subject;

    #[test]
    fn birth_and_death_messages_are_recognised_by_their_topics() {
        for (topic, expected) in [
            ("spBv1.0/plant/NBIRTH/edge", Some(Certificate::Birth)),
            ("spBv1.0/plant/DBIRTH/edge/device", Some(Certificate::Birth)),
            ("spBv1.0/plant/NDEATH/edge", Some(Certificate::Death)),
            ("$sparkplug/certificates/spBv1.0/plant/NBIRTH/edge", Some(Certificate::KeptBirth)),
            ("$sparkplug/certificates/spBv1.0/plant/NDEATH/edge", None),
            ("spBv1.0/plant/NDATA/edge", None),
            ("spBv1.0/plant/NBIRTH", None),
            ("spBv1.0/plant/NBIRTH/a/b/c", None),
            ("spBv2.0/plant/NBIRTH/edge", None),
            ("sport", None),
        ] {
            let subject = to_subject(topic).unwrap();
            assert_eq!(certificate(subject.as_bytes()), expected, "{topic}");
        }
        assert_eq!(to_subject(KEPT_TOPIC).unwrap(), format!("{KEPT_SUBJECT}/"));
    }

    #[test]
    fn death_messages_are_stamped_with_their_delivery_time() {
        // Time 5, then sequence (field 3) 7.
        assert_eq!(with_time(&[0x08, 5, 0x18, 7], 300), [0x08, 0xac, 0x02, 0x18, 7]);
        assert_eq!(with_time(&[0x12, 1, b'x', 0x08, 5], 1), [0x12, 1, b'x', 0x08, 1]);
        assert_eq!(with_time(&[0x18, 7], 1), [0x18, 7, 0x08, 1], "there was none");
        assert_eq!(with_time(&[], 1), [0x08, 1]);
        for broken in [&b"hello"[..], &[0x12, 200], &[0x0f], &[0xff; 12]] {
            assert_eq!(with_time(broken, 1), broken);
        }
    }
}
