//! HighwayHash-64 of records, one or several at a time.
//!
//! The hashed part of a record is in two or three pieces: 16 bytes, then the body, which a header
//! splits in two. The `highway` crate buffers each piece and selects its instructions for each,
//! which costs several times the hash itself for typical records. This module reads packets
//! directly from the record, and interleaves several records, because each round depends on the
//! previous one and leaves most of the processor idle.
//!
//! This needs AVX2, which is detected at run time. Without it the crate is used; the tests compare
//! both.
//!
//! The unsafe code calls AVX2 functions after detecting AVX2, and loads from slices of sufficient
//! length, for which there is no safe intrinsic.

use highway::{HighwayHash, HighwayHasher, Key};

/// The hashed bytes of one record.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pieces<'a> {
    pub head: &'a [u8; 16],
    /// The hashed bytes after the first 16. The second piece is empty if the bytes are contiguous.
    pub body: &'a [u8],
    pub rest: &'a [u8],
}

impl Pieces<'_> {
    pub(super) const NONE: Pieces<'static> = Pieces { head: &[0; 16], body: &[], rest: &[] };
}

/// The number of records that are hashed in parallel, which is as many as fit into the registers.
pub(super) const LANES: usize = 2;

/// The hash of one record.
#[inline]
pub(super) fn sum(key: &[u64; 4], pieces: Pieces<'_>) -> u64 {
    #[cfg(target_arch = "x86_64")]
    if std::arch::is_x86_feature_detected!("avx2") {
        // SAFETY: the processor supports AVX2, which is the function's only requirement.
        return unsafe { avx2::sum(key, pieces) };
    }
    portable(key, pieces)
}

/// The hashes of several records.
#[inline]
pub(super) fn sum_lanes(key: &[u64; 4], records: &[Pieces<'_>; LANES]) -> [u64; LANES] {
    #[cfg(target_arch = "x86_64")]
    if std::arch::is_x86_feature_detected!("avx2") {
        // SAFETY: the processor supports AVX2, which is the function's only requirement.
        return unsafe { avx2::sum_lanes(key, records) };
    }
    records.map(|pieces| portable(key, pieces))
}

fn portable(key: &[u64; 4], pieces: Pieces<'_>) -> u64 {
    let mut hasher = HighwayHasher::new(Key(*key));
    hasher.append(pieces.head);
    hasher.append(pieces.body);
    hasher.append(pieces.rest);
    hasher.finalize64()
}

#[cfg(target_arch = "x86_64")]
mod avx2 {
    use super::{LANES, Pieces};
    use std::arch::x86_64::{
        __m128i, __m256i, _mm_add_epi64, _mm_cmpgt_epi32, _mm_cvtsi32_si128, _mm_cvtsi128_si64,
        _mm_insert_epi32, _mm_movemask_epi8, _mm_set_epi32, _mm_set1_epi32, _mm256_add_epi64,
        _mm256_castsi256_si128, _mm256_mul_epu32, _mm256_or_si256, _mm256_permutevar8x32_epi32,
        _mm256_set_epi64x, _mm256_set_m128i, _mm256_set1_epi32, _mm256_shuffle_epi8,
        _mm256_shuffle_epi32, _mm256_sllv_epi32, _mm256_srli_epi64, _mm256_srlv_epi32,
        _mm256_xor_si256,
    };

    const PACKET: usize = 32;

    #[derive(Clone, Copy)]
    struct State {
        v0: __m256i,
        v1: __m256i,
        mul0: __m256i,
        mul1: __m256i,
    }

    #[target_feature(enable = "avx2")]
    #[inline]
    fn words(words: [u64; 4]) -> __m256i {
        let [a, b, c, d] = words.map(u64::cast_signed);
        _mm256_set_epi64x(d, c, b, a)
    }

    #[target_feature(enable = "avx2")]
    #[inline]
    fn load(packet: &[u8; PACKET]) -> __m256i {
        // SAFETY: the array has the 32 bytes that are read, and they need no alignment.
        unsafe { std::arch::x86_64::_mm256_loadu_si256(packet.as_ptr().cast()) }
    }

    #[target_feature(enable = "avx2")]
    #[inline]
    fn start(key: &[u64; 4]) -> State {
        let mul0 = words([
            0xdbe6_d5d5_fe4c_ce2f,
            0xa409_3822_299f_31d0,
            0x1319_8a2e_0370_7344,
            0x243f_6a88_85a3_08d3,
        ]);
        let mul1 = words([
            0x3bd3_9e10_cb0e_f593,
            0xc0ac_f169_b5f1_8a8c,
            0xbe54_66cf_34e9_0c6c,
            0x4528_21e6_38d0_1377,
        ]);
        let key = words(*key);
        let halves_swapped = _mm256_shuffle_epi32::<0b10_11_00_01>(key);
        State {
            v0: _mm256_xor_si256(mul0, key),
            v1: _mm256_xor_si256(mul1, halves_swapped),
            mul0,
            mul1,
        }
    }

    #[target_feature(enable = "avx2")]
    #[inline]
    fn zipper(v: __m256i) -> __m256i {
        let (low, high) = (0x000f_010e_0502_0c03, 0x0708_0609_0d0a_040b);
        _mm256_shuffle_epi8(v, _mm256_set_epi64x(high, low, high, low))
    }

    #[target_feature(enable = "avx2")]
    #[inline]
    fn update(state: &mut State, packet: __m256i) {
        let State { v0, v1, mul0, mul1 } = state;
        *v1 = _mm256_add_epi64(*v1, _mm256_add_epi64(*mul0, packet));
        *mul0 = _mm256_xor_si256(*mul0, _mm256_mul_epu32(*v1, _mm256_srli_epi64::<32>(*v0)));
        *v0 = _mm256_add_epi64(*v0, *mul1);
        *mul1 = _mm256_xor_si256(*mul1, _mm256_mul_epu32(*v0, _mm256_srli_epi64::<32>(*v1)));
        *v0 = _mm256_add_epi64(*v0, zipper(*v1));
        *v1 = _mm256_add_epi64(*v1, zipper(*v0));
    }

    /// Hashes the last bytes, which are fewer than a packet.
    #[target_feature(enable = "avx2")]
    #[inline]
    fn update_remainder(state: &mut State, bytes: &[u8]) {
        let len = bytes.len();
        let size = _mm256_set1_epi32(len as i32);
        // Add 64-bit words, because a carry from the lower half belongs to the upper half.
        state.v0 = _mm256_add_epi64(state.v0, size);
        let left = _mm256_sllv_epi32(state.v1, size);
        let right = _mm256_srlv_epi32(state.v1, _mm256_set1_epi32(PACKET as i32 - len as i32));
        state.v1 = _mm256_or_si256(left, right);
        update(state, last_packet(bytes));
    }

    /// Builds a packet from fewer bytes than a full packet. Whole words go to the front. The bytes
    /// of an incomplete last word are repeated at the end, or are spread in the middle if the
    /// packet is less than half full.
    #[target_feature(enable = "avx2")]
    #[inline]
    fn last_packet(bytes: &[u8]) -> __m256i {
        let size = _mm_set1_epi32(bytes.len() as i32);
        let odd = bytes.len() & 3;
        let (low, high) = match bytes.split_first_chunk::<16>() {
            Some((first, more)) => {
                let held = _mm_cmpgt_epi32(size, _mm_set_epi32(31, 27, 23, 19));
                let last = bytes.last_chunk().copied().unwrap_or_default();
                let high = load_words(more, held);
                (load_half(first), _mm_insert_epi32::<3>(high, i32::from_le_bytes(last)))
            }
            None => {
                let held = _mm_cmpgt_epi32(size, _mm_set_epi32(15, 11, 7, 3));
                let spread = match &bytes[bytes.len() - odd..] {
                    [a] => [*a, *a, *a, 0],
                    [a, b] => [*a, *b, *b, 0],
                    [a, b, c] => [*a, *b, *c, 0],
                    _ => [0; 4],
                };
                (load_words(bytes, held), _mm_cvtsi32_si128(i32::from_le_bytes(spread)))
            }
        };
        _mm256_set_m128i(high, low)
    }

    /// Loads up to three whole words. `held` must mask exactly the words that `bytes` has.
    #[target_feature(enable = "avx2")]
    #[inline]
    fn load_words(bytes: &[u8], held: __m128i) -> __m128i {
        debug_assert!(bytes.len() < 16);
        debug_assert_eq!(_mm_movemask_epi8(held).count_ones() as usize, bytes.len() & !3);
        // SAFETY: only the words selected by `held` are read, and `held` selects only words within
        // `bytes`.
        unsafe { std::arch::x86_64::_mm_maskload_epi32(bytes.as_ptr().cast(), held) }
    }

    #[target_feature(enable = "avx2")]
    #[inline]
    fn load_half(half: &[u8; 16]) -> __m128i {
        // SAFETY: the array has the 16 bytes that are read, and they need no alignment.
        unsafe { std::arch::x86_64::_mm_loadu_si128(half.as_ptr().cast()) }
    }

    #[target_feature(enable = "avx2")]
    #[inline]
    fn final_round(state: &mut State) {
        let order = words([0x4_0000_0005, 0x6_0000_0007, 0x0_0000_0001, 0x2_0000_0003]);
        let permuted = _mm256_permutevar8x32_epi32(state.v0, order);
        update(state, permuted);
    }

    #[target_feature(enable = "avx2")]
    #[inline]
    fn result(state: &State) -> u64 {
        let low = |v: __m256i| -> __m128i { _mm256_castsi256_si128(v) };
        let first = _mm_add_epi64(low(state.v0), low(state.mul0));
        let second = _mm_add_epi64(low(state.v1), low(state.mul1));
        _mm_cvtsi128_si64(_mm_add_epi64(first, second)).cast_unsigned()
    }

    #[target_feature(enable = "avx2")]
    #[inline]
    fn first_packet(head: &[u8; 16], body: &[u8; 16]) -> __m256i {
        _mm256_set_m128i(load_half(body), load_half(head))
    }

    #[target_feature(enable = "avx2")]
    pub(super) fn sum(key: &[u64; 4], pieces: Pieces<'_>) -> u64 {
        let mut state = start(key);
        match pieces.body.split_first_chunk::<16>() {
            Some((body, more)) if pieces.rest.is_empty() => {
                update(&mut state, first_packet(pieces.head, body));
                let (packets, last) = more.as_chunks::<PACKET>();
                for packet in packets {
                    update(&mut state, load(packet));
                }
                if !last.is_empty() {
                    update_remainder(&mut state, last);
                }
            }
            _ => take_pieces(&mut state, &[pieces.head, pieces.body, pieces.rest]),
        }
        for _ in 0..4 {
            final_round(&mut state);
        }
        result(&state)
    }

    /// Hashes pieces of any length, and assembles the packets that span two pieces.
    #[target_feature(enable = "avx2")]
    fn take_pieces(state: &mut State, pieces: &[&[u8]; 3]) {
        let mut cut = [0u8; PACKET];
        let mut held = 0;
        for piece in pieces {
            let mut piece = *piece;
            if held > 0 {
                let (now, later) = piece.split_at(piece.len().min(PACKET - held));
                cut[held..held + now.len()].copy_from_slice(now);
                held += now.len();
                piece = later;
                if held < PACKET {
                    continue;
                }
                update(state, load(&cut));
            }
            let (packets, last) = piece.as_chunks::<PACKET>();
            for packet in packets {
                update(state, load(packet));
            }
            held = last.len();
            cut[..held].copy_from_slice(last);
        }
        if held > 0 {
            update_remainder(state, &cut[..held]);
        }
    }

    #[target_feature(enable = "avx2")]
    pub(super) fn sum_lanes(key: &[u64; 4], records: &[Pieces<'_>; LANES]) -> [u64; LANES] {
        let mut states = [start(key); LANES];
        let mut packets: [std::slice::Iter<'_, [u8; PACKET]>; LANES] =
            std::array::from_fn(|_| [].iter());
        let mut lasts: [&[u8]; LANES] = [&[]; LANES];
        let mut common = usize::MAX;
        for (lane, pieces) in records.iter().enumerate() {
            let Some((body, more)) = pieces.body.split_first_chunk::<16>() else {
                return records.map(|pieces| sum(key, pieces));
            };
            if !pieces.rest.is_empty() {
                return records.map(|pieces| sum(key, pieces));
            }
            update(&mut states[lane], first_packet(pieces.head, body));
            let (whole, last) = more.as_chunks::<PACKET>();
            packets[lane] = whole.iter();
            lasts[lane] = last;
            common = common.min(whole.len());
        }

        for _ in 0..common {
            for (state, packets) in states.iter_mut().zip(&mut packets) {
                if let Some(packet) = packets.next() {
                    update(state, load(packet));
                }
            }
        }

        for (state, (packets, last)) in states.iter_mut().zip(packets.into_iter().zip(lasts)) {
            for packet in packets {
                update(state, load(packet));
            }
            if !last.is_empty() {
                update_remainder(state, last);
            }
        }

        for _ in 0..4 {
            for state in &mut states {
                final_round(state);
            }
        }
        states.map(|state| result(&state))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(len: usize, salt: usize) -> Vec<u8> {
        (0..len).map(|at| (at * 167 + salt * 31 + (at >> 3)) as u8).collect()
    }

    const KEY: [u64; 4] = [
        0x0706_0504_0302_0100,
        0x8f0e_0d0c_0b0a_0908,
        0x1716_1514_1312_9110,
        0xff1e_1d1c_1b1a_1918,
    ];

    #[test]
    fn every_length_in_one_or_two_pieces_matches_the_portable_hash() {
        let head: [u8; 16] = std::array::from_fn(|at| at as u8 * 3 + 200);
        for len in 0..200 {
            let data = bytes(len, 1);
            for cut in [0, 1, 3, len / 2, len.saturating_sub(17), len] {
                let (body, rest) = data.split_at(cut.min(len));
                let pieces = Pieces { head: &head, body, rest };
                assert_eq!(sum(&KEY, pieces), portable(&KEY, pieces), "{len} cut at {cut}");
            }
        }
    }

    #[test]
    fn parallel_hashing_matches_hashing_each_record_alone() {
        let head: [u8; 16] = std::array::from_fn(|at| at as u8 * 7 + 1);
        let data: Vec<Vec<u8>> = (0..300).map(|len| bytes(len, len)).collect();
        for first in 0..130 {
            for step in [0, 1, 13, 32, 50] {
                let lengths: [usize; LANES] = std::array::from_fn(|lane| first + lane * step);
                let records =
                    lengths.map(|len| Pieces { head: &head, body: &data[len], rest: &[] });
                let expected = records.map(|pieces| portable(&KEY, pieces));
                assert_eq!(sum_lanes(&KEY, &records), expected, "{lengths:?}");
            }
        }
        let mut records = [Pieces { head: &head, body: &data[100], rest: &[] }; LANES];
        records[LANES - 1].rest = &data[9];
        assert_eq!(sum_lanes(&KEY, &records), records.map(|pieces| portable(&KEY, pieces)));
    }
}
