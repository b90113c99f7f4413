//! CRC32C (Castagnoli), as in iSCSI and ext4: reflected, with initial and final inversion.

// Only a build without ISA-L calls this crate, and cargo cannot express that.
#[cfg(feature = "isal")]
use ::crc32c as _;

/// CRC32C of `bytes`.
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc32c_append(0, bytes)
}

/// Extends the CRC32C `crc` with `bytes`. The CRC32C of an empty input is 0.
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    // ISA-L folds with carry-less multiplication: 70 GB/s on cached data, against 9 GB/s for one
    // CRC instruction at a time.
    #[cfg(feature = "isal")]
    return crate::isal::crc32c_append(crc, bytes);
    #[cfg(not(feature = "isal"))]
    ::crc32c::crc32c_append(crc, bytes)
}

/// Chunks up to this size are prefetched.
const PREFETCH_BYTES_MAX: usize = 8 << 10;
#[cfg(target_arch = "x86_64")]
const CACHE_LINE_BYTES: usize = 64;

/// CRC32C of each `chunk_bytes` of `bytes`, in order; the last chunk may be short.
///
/// # Panics
/// When `chunk_bytes` is 0.
pub fn crc32c_chunks(bytes: &[u8], chunk_bytes: usize) -> impl Iterator<Item = u32> + '_ {
    chunks(bytes, chunk_bytes).map(crc32c)
}

/// Like `bytes.chunks(chunk_bytes)`, but prefetches the next chunk. For callers that read every
/// chunk. The last chunk may be short.
///
/// # Panics
/// If `chunk_bytes` is 0.
pub fn chunks(bytes: &[u8], chunk_bytes: usize) -> impl Iterator<Item = &[u8]> {
    let mut chunks = bytes.chunks(chunk_bytes).peekable();
    std::iter::from_fn(move || {
        let chunk = chunks.next()?;
        if let Some(next) = chunks.peek() {
            prefetch(next);
        }
        Some(chunk)
    })
}

/// Prefetches memory that is read next. The hardware prefetcher works only within a page, and only
/// after it has detected a stream. Without this, uncached 4 KiB chunks were processed at less than
/// half the throughput of 16 KiB chunks.
pub(crate) fn prefetch(bytes: &[u8]) {
    if bytes.len() > PREFETCH_BYTES_MAX {
        return;
    }
    #[cfg(target_arch = "x86_64")]
    for line in 0..bytes.len().div_ceil(CACHE_LINE_BYTES) {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        let at = bytes.as_ptr().wrapping_add(line * CACHE_LINE_BYTES);
        // SAFETY: a prefetch never faults, and the address is within a live slice.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(at.cast()) };
    }
}

/// CRC32C of A followed by B, computed from their CRCs and the length of B.
///
/// Appending B shifts A's remainder by B's length, which is a multiplication by x^(8 * length)
/// modulo the polynomial. The inversions on both sides cancel out. The same operation also recovers
/// the CRC of B from the CRCs of A and of A followed by B.
pub fn crc32c_combined(crc_a: u32, crc_b: u32, shift: Shift) -> u32 {
    product(crc_a, shift.0) ^ crc_b
}

/// x^(8 * length): the factor that appending `length` bytes applies to the preceding CRC.
#[derive(Clone, Copy, Debug)]
pub struct Shift(u32);

impl Shift {
    /// The shift for `len_bytes` bytes. Costs one multiplication per set bit after the first.
    pub fn of_bytes(len_bytes: usize) -> Self {
        let bits = len_bytes.trailing_zeros()..usize::BITS - len_bytes.leading_zeros();
        let factors =
            bits.filter(|bit| (len_bytes >> bit) & 1 == 1).map(|bit| POWERS[bit as usize]);
        Self(factors.reduce(product).unwrap_or(ONE))
    }
}

/// x^0, which is bit 31 because the CRC is reflected.
const ONE: u32 = 1 << 31;

/// x^(8 * 2^i). Each entry is the square of the previous one.
static POWERS: [u32; usize::BITS as usize] = {
    let mut powers = [ONE >> 8; usize::BITS as usize];
    let mut i = 1;
    while i < powers.len() {
        powers[i] = product(powers[i - 1], powers[i - 1]);
        i += 1;
    }
    powers
};

/// Product of two polynomials modulo the CRC32C polynomial, reflected.
const fn product(a: u32, mut b: u32) -> u32 {
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let (mut sum, mut bit) = (0, 32);
    while bit > 0 {
        bit -= 1;
        // A mask of all ones or all zeros avoids an unpredictable branch.
        sum ^= b & ((a >> bit) & 1).wrapping_neg();
        b = (b >> 1) ^ (POLYNOMIAL & (b & 1).wrapping_neg());
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The definition, bit by bit.
    fn reference(bytes: &[u8]) -> u32 {
        let mut state = !0_u32;
        for &byte in bytes {
            state ^= u32::from(byte);
            for _ in 0..8 {
                state = (state >> 1) ^ if state & 1 == 1 { 0x82f6_3b78 } else { 0 };
            }
        }
        !state
    }

    #[test]
    fn crc_check_value_is_castagnoli() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        assert_eq!(crc32c(b""), 0);
        // RFC 3720, B.4: 32 bytes of zeros, of ones.
        assert_eq!(crc32c(&[0; 32]), 0x8a91_36aa);
        assert_eq!(crc32c(&[0xff; 32]), 0x62a8_ab43);
    }

    #[test]
    fn crc_combine_handles_empty_and_multi_block_lengths() {
        let bytes = vec![0x5a; 4 << 20];
        for len in (0..=22).flat_map(|log2| [(1 << log2) - 1, 1 << log2]) {
            let (first, rest) = (crc32c(b"first"), &bytes[..len]);
            let combined = crc32c_combined(first, crc32c(rest), Shift::of_bytes(len));
            assert_eq!(combined, crc32c_append(first, rest), "{len}");
        }
    }

    proptest! {
        #[test]
        fn crc_matches_bitwise_definition_and_crc32c_crate(
            bytes in proptest::collection::vec(any::<u8>(), 0..5000),
            skip in 0_usize..64,
        ) {
            let bytes = &bytes[skip.min(bytes.len())..];
            prop_assert_eq!(crc32c(bytes), reference(bytes));
            prop_assert_eq!(crc32c(bytes), ::crc32c::crc32c(bytes));
        }

        #[test]
        fn chunk_crcs_match_individual_crcs(
            bytes in proptest::collection::vec(any::<u8>(), 0..5000),
            chunk_bytes in 1_usize..2000,
        ) {
            let each: Vec<u32> = bytes.chunks(chunk_bytes).map(reference).collect();
            prop_assert_eq!(crc32c_chunks(&bytes, chunk_bytes).collect::<Vec<_>>(), each);
        }

        #[test]
        fn crc_of_two_parts_equals_crc_of_the_whole(
            bytes in proptest::collection::vec(any::<u8>(), 0..5000),
            cut in any::<prop::sample::Index>(),
        ) {
            let (a, b) = bytes.split_at(cut.index(bytes.len() + 1));
            prop_assert_eq!(crc32c_append(crc32c(a), b), crc32c(&bytes));
            let shift = Shift::of_bytes(b.len());
            let by_shift = crc32c_combined(crc32c(a), crc32c(b), shift);
            prop_assert_eq!(crc32c_combined(crc32c(a), crc32c(&bytes), shift), crc32c(b));
            prop_assert_eq!(by_shift, crc32c(&bytes));
        }
    }
}
