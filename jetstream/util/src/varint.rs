//! Variable-length integers, as used in the store's files. Each byte holds seven bits, least
//! significant bits first. Signed values use zigzag encoding.

/// The maximum length of an encoded 64-bit value, in bytes.
pub const MAX_LEN: usize = 10;

/// Appends an unsigned value.
pub fn put_uvarint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push((value as u8) | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Appends a signed value.
pub fn put_varint(out: &mut Vec<u8>, value: i64) {
    put_uvarint(out, ((value << 1) ^ (value >> 63)) as u64);
}

/// How many bytes [`put_uvarint`] appends.
pub const fn uvarint_len(value: u64) -> usize {
    (64 - (value | 1).leading_zeros() as usize).div_ceil(7)
}

/// Consumes an unsigned value from the front of `input`. Returns `None` and leaves `input`
/// unchanged if the value is truncated or exceeds 64 bits.
#[inline]
pub fn take_uvarint(input: &mut &[u8]) -> Option<u64> {
    let mut value = 0_u64;
    for (index, byte) in input.iter().enumerate().take(MAX_LEN) {
        let bits = u64::from(byte & 0x7f);
        if index == MAX_LEN - 1 && *byte > 1 {
            return None;
        }
        value |= bits << (7 * index);
        if byte & 0x80 == 0 {
            *input = input.get(index + 1..)?;
            return Some(value);
        }
    }
    None
}

/// Takes a signed value off the front of `input`, like [`take_uvarint`].
pub fn take_varint(input: &mut &[u8]) -> Option<i64> {
    let value = take_uvarint(input)?;
    Some((value >> 1) as i64 ^ -((value & 1) as i64))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn truncated_and_overlong_values_are_refused() {
        for bytes in [&[][..], &[0x80], &[0xff; 9], &[0xff; 11]] {
            let mut input = bytes;
            assert_eq!(take_uvarint(&mut input), None);
            assert_eq!(input, bytes);
        }
        let mut max = &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1, 7][..];
        assert_eq!(take_uvarint(&mut max), Some(u64::MAX));
        assert_eq!(max, [7]);
    }

    proptest! {
        #[test]
        fn varints_round_trip(unsigned in any::<u64>(), shift in 0_u32..64, signed in any::<i64>()) {
            let (unsigned, signed) = (unsigned >> shift, signed >> shift);
            let mut out = Vec::new();
            put_uvarint(&mut out, unsigned);
            prop_assert_eq!(out.len(), uvarint_len(unsigned));
            put_varint(&mut out, signed);
            let mut input = out.as_slice();
            prop_assert_eq!(take_uvarint(&mut input), Some(unsigned));
            prop_assert_eq!(take_varint(&mut input), Some(signed));
            prop_assert!(input.is_empty());
        }
    }
}
