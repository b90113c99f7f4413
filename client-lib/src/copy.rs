//! Copies between the program's memory and ours.

/// The processor tells addresses apart by their place in a page first.
const PAGE_BYTES: usize = 4096;
/// AMD's Zen 3 does `rep movsb` at a tenth of its speed where, within their pages, the target lies so many
/// bytes behind the source. That is the usual case of a read: our buffers begin with a page, and a large
/// one from glibc's `malloc` 16 bytes behind one.
const SLOW_DISTANCES: std::ops::Range<usize> = 1..32;
/// glibc takes `rep movsb` for more than about 2 KiB, and vector instructions for less.
const PIECE_BYTES: usize = 1024;

/// As `to.copy_from_slice(from)`, and as fast wherever the two lie. The row `seq-read-malloc` of the
/// bench shows that.
///
/// # Panics
/// When their lengths differ.
pub(crate) fn copy(to: &mut [u8], from: &[u8]) {
    assert_eq!(to.len(), from.len());
    if is_slow(to.as_ptr().addr(), from.as_ptr().addr()) {
        for (to, from) in to.chunks_mut(PIECE_BYTES).zip(from.chunks(PIECE_BYTES)) {
            to.copy_from_slice(from);
        }
    } else {
        to.copy_from_slice(from);
    }
}

fn is_slow(to: usize, from: usize) -> bool {
    cfg!(target_arch = "x86_64") && SLOW_DISTANCES.contains(&(to.wrapping_sub(from) % PAGE_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_arch = "x86_64")]
    fn a_read_into_memory_from_malloc_goes_in_pieces_and_a_write_from_there_does_not() {
        for (ours, programs) in [(0x7000_0000, 0x5000_3010), (0x5000_3000, 0x7000_0010)] {
            assert!(is_slow(programs, ours) && !is_slow(ours, programs));
            assert!(!is_slow(programs - 16, ours) && !is_slow(programs + 16, ours));
        }
    }

    #[test]
    fn all_bytes_and_no_others_are_copied_at_each_distance() {
        let from: Vec<u8> = (1..=251).cycle().take(3 * PIECE_BYTES + 1).collect();
        for len in [0, 1, PIECE_BYTES, from.len()] {
            let mut to = vec![0; PAGE_BYTES + len];
            for at in 0..PAGE_BYTES {
                copy(&mut to[at..at + len], &from[..len]);
                assert_eq!(to[at..at + len], from[..len], "{len} at {at}");
                to[at..at + len].fill(0);
            }
            assert!(to.iter().all(|byte| *byte == 0));
        }
    }
}
