//! Replacements for `memcpy`, `memmove` and `memcmp` of musl on x86-64.
//!
//! musl copies with string instructions, which take tens of cycles to start, and compares byte by
//! byte. A delivery copies four pieces of a few bytes each. The command installs these functions in
//! static builds; the library installs nothing.

#![expect(unsafe_code, reason = "these functions have the signatures of the C library")]

use std::arch::naked_asm;
use std::cmp::Ordering;
use std::ffi::c_int;
use std::slice;

/// Copies `len` bytes like `memmove`, and returns `to`. Needs only SSE2.
///
/// The function is in assembly, because a compiler may turn any loop that copies into a call of
/// `memcpy`.
///
/// # Safety
/// `from` must be readable and `to` writable for `len` bytes. The ranges may overlap.
#[unsafe(naked)]
pub unsafe extern "sysv64" fn copy(to: *mut u8, from: *const u8, len: usize) -> *mut u8 {
    // rdi is `to`, rsi is `from`, and rdx is `len`. Up to 64 bytes, all loads precede all stores,
    // and the pieces from the start and from the end may overlap.
    naked_asm!(
        "
        mov rax, rdi
        cmp rdx, 16
        jb 2f
        movups xmm0, [rsi]
        movups xmm3, [rsi + rdx - 16]
        cmp rdx, 32
        ja 6f
        movups [rdi], xmm0
        movups [rdi + rdx - 16], xmm3
        ret

    2:  # 8 to 15 bytes
        cmp edx, 8
        jb 3f
        mov rcx, [rsi]
        mov rsi, [rsi + rdx - 8]
        mov [rdi], rcx
        mov [rdi + rdx - 8], rsi
        ret

    3:  # 4 to 7 bytes
        cmp edx, 4
        jb 4f
        mov ecx, [rsi]
        mov esi, [rsi + rdx - 4]
        mov [rdi], ecx
        mov [rdi + rdx - 4], esi
        ret

    4:  # 0 to 3 bytes
        test edx, edx
        jz 5f
        movzx ecx, byte ptr [rsi]
        cmp edx, 1
        je 22f
        movzx esi, word ptr [rsi + rdx - 2]
        mov [rdi + rdx - 2], si
    22: mov [rdi], cl
    5:  ret

    6:  # More than 32 bytes: the first and the last 32 wait in registers, and are stored last.
        movups xmm1, [rsi + 16]
        movups xmm2, [rsi + rdx - 32]
        cmp rdx, 64
        ja 8f
    7:  movups [rdi], xmm0
        movups [rdi + 16], xmm1
        movups [rdi + rdx - 32], xmm2
        movups [rdi + rdx - 16], xmm3
        ret

    8:  # More than 64 bytes: r8 is the offset of the last 32.
        lea r8, [rdx - 32]
        mov rcx, rdi
        sub rcx, rsi
        cmp rcx, rdx
        jb 25f
        cmp rdx, {long}
        jb 23f
        # The string instruction is slow if the source begins just above the destination.
        neg rcx
        cmp rcx, 64
        jb 23f
        mov rcx, rdx
        rep movsb
        ret

    23: # Forward
        mov ecx, 32
    24: movups xmm4, [rsi + rcx]
        movups xmm5, [rsi + rcx + 16]
        movups [rdi + rcx], xmm4
        movups [rdi + rcx + 16], xmm5
        add rcx, 32
        cmp rcx, r8
        jb 24b
        jmp 7b

    25: # Backward, because the destination begins inside the source.
        movups xmm4, [rsi + r8 - 32]
        movups xmm5, [rsi + r8 - 16]
        movups [rdi + r8 - 32], xmm4
        movups [rdi + r8 - 16], xmm5
        sub r8, 32
        cmp r8, 32
        ja 25b
        jmp 7b
        ",
        long = const STRING_INSTRUCTION_BYTES,
    )
}

/// From this length, `rep movsb` is faster than a loop.
const STRING_INSTRUCTION_BYTES: usize = 2_048;

/// Compares `len` bytes like `memcmp`.
///
/// # Safety
/// `left` and `right` must be readable for `len` bytes.
pub unsafe extern "sysv64" fn compare(left: *const u8, right: *const u8, len: usize) -> c_int {
    if len == 0 {
        // C callers may pass null pointers.
        return 0;
    }
    // SAFETY: the caller guarantees both ranges.
    let (left, right) =
        unsafe { (slice::from_raw_parts(left, len), slice::from_raw_parts(right, len)) };
    order(left, right) as c_int
}

/// Orders two slices of equal length. Comparing slices or arrays here would call `memcmp`.
#[inline(always)]
fn order(left: &[u8], right: &[u8]) -> Ordering {
    let (left_words, left_rest) = left.as_chunks::<8>();
    let (right_words, right_rest) = right.as_chunks::<8>();
    for (left, right) in left_words.iter().zip(right_words) {
        let (left, right) = (u64::from_be_bytes(*left), u64::from_be_bytes(*right));
        if left != right {
            return left.cmp(&right);
        }
    }
    let mut orders = left_rest.iter().zip(right_rest).map(|(left, right)| left.cmp(right));
    orders.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_length_and_overlap_is_copied_as_by_memmove() {
        const LONG: usize = STRING_INSTRUCTION_BYTES;
        for len in (0..200).chain([LONG - 1, LONG, LONG + 33]) {
            let from = len + 70;
            let original: Vec<u8> = (0..3 * from).map(|at| (at % 251) as u8).collect();
            let near = |offset: usize| offset.saturating_sub(70)..offset + 70;
            for to in near(from - len).chain(near(from)).chain(near(from + len)) {
                let (mut expected, mut actual) = (original.clone(), original.clone());
                expected.copy_within(from..from + len, to);
                let start = actual.as_mut_ptr();
                // SAFETY: `copy_within` has checked both ranges.
                let returned = unsafe { copy(start.add(to), start.add(from), len) };
                assert!(actual == expected, "{len} bytes from {from} to {to}");
                assert_eq!(returned, start.wrapping_add(to));
            }
        }
    }

    #[test]
    fn the_first_differing_byte_determines_the_result_of_compare() {
        for len in 0..40 {
            for at in 0..=len {
                // Later bytes differ in the other direction. The byte at `len` must be ignored.
                let (mut lower, mut higher) = (vec![0x7f_u8; len + 1], vec![0x7f_u8; len + 1]);
                higher[at] = 0x80;
                lower[at + 1..].fill(0xff);
                // SAFETY: both vectors are longer than `len`.
                let signs = unsafe {
                    let (lower, higher) = (lower.as_ptr(), higher.as_ptr());
                    [compare(lower, higher, len), compare(higher, lower, len)]
                };
                assert_eq!(signs, if at < len { [-1, 1] } else { [0, 0] }, "byte {at} of {len}");
            }
        }
    }
}
