//! Masking: every payload byte from a client is combined with a key of four bytes (RFC 6455 §5.3).

/// Masks or unmasks `len` bytes at `from` and writes them at `to`, which must not exceed `from`;
/// the two ranges may overlap. Returns the key for the bytes that follow.
///
/// # Panics
/// Panics if a range is outside `bytes`.
pub fn mask_into(bytes: &mut [u8], from: usize, to: usize, len: usize, key: [u8; 4]) -> [u8; 4] {
    debug_assert!(to <= from);
    if key == [0; 4] {
        if from != to {
            bytes.copy_within(from..from + len, to);
        }
        return key;
    }
    let bytes = &mut bytes[to..from + len];
    let shift = from - to;
    let done = mask_blocks::<128>(bytes, shift, 0, key);
    let done = mask_blocks::<16>(bytes, shift, done, key);
    for at in done..len {
        bytes[at] = bytes[at + shift] ^ key[at % 4];
    }
    let mut next = key;
    next.rotate_left(len % 4);
    next
}

/// Masks `bytes[done + shift..]` into `bytes[done..]` in whole blocks of `N` bytes, which the
/// compiler turns into vector instructions. Returns the offset after the last block.
#[inline]
fn mask_blocks<const N: usize>(
    bytes: &mut [u8],
    shift: usize,
    mut done: usize,
    key: [u8; 4],
) -> usize {
    let key = u32::from_ne_bytes(key);
    // A block is read as a whole before it is written, so that it may overlap with its target.
    while let Some(mut block) = bytes[done + shift..].first_chunk::<N>().copied() {
        for word in block.as_chunks_mut().0 {
            *word = (u32::from_ne_bytes(*word) ^ key).to_ne_bytes();
        }
        bytes[done..done + N].copy_from_slice(&block);
        done += N;
    }
    done
}

/// Masks or unmasks all of `bytes` in place.
pub fn mask(bytes: &mut [u8], key: [u8; 4]) {
    mask_into(bytes, 0, 0, bytes.len(), key);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_masking_matches_bytewise_masking_for_any_length_shift_and_split() {
        let key = [1, 0x80, 0, 0xff];
        let plain: Vec<u8> = (0..200).map(|n| (n * 7) as u8).collect();
        let masked: Vec<u8> = plain.iter().enumerate().map(|(at, b)| b ^ key[at % 4]).collect();
        for len in [0, 1, 3, 15, 16, 17, 64, 127, 128, 129, 200] {
            for shift in [0, 1, 6, 14, 31, 32, 40] {
                for cut in [0, 1, 30, len / 2] {
                    let cut = cut.min(len);
                    let mut bytes = vec![0xee; shift];
                    bytes.extend_from_slice(&masked[..len]);
                    let next = mask_into(&mut bytes, shift, 0, cut, key);
                    mask_into(&mut bytes, shift + cut, cut, len - cut, next);
                    assert_eq!(bytes[..len], plain[..len], "{len} bytes by {shift}, cut at {cut}");
                }
            }
        }
        let mut bytes = plain.clone();
        mask(&mut bytes, key);
        assert_eq!(bytes, masked);
    }

    #[test]
    fn masking_with_a_zero_key_moves_the_bytes_without_changing_them() {
        let mut bytes = b"..hello".to_vec();
        assert_eq!(mask_into(&mut bytes, 2, 0, 5, [0; 4]), [0; 4]);
        assert_eq!(&bytes[..5], b"hello");
    }
}
