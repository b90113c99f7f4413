//! Copies between application memory and the client's buffers.

/// The CPU first compares addresses by their offset within a page.
const PAGE_BYTES: usize = 4096;
/// On AMD Zen 3, `rep movsb` runs at a tenth of its speed if the destination's page offset exceeds
/// the source's by this many bytes. Reads usually hit this case: pool buffers are page-aligned, and
/// a large buffer from glibc's `malloc` starts 16 bytes into a page.
const SLOW_DISTANCES: std::ops::Range<usize> = 1..32;
/// glibc uses `rep movsb` above about 2 KiB, and vector instructions below.
const CHUNK_BYTES: usize = 1024;

/// Like `to.copy_from_slice(from)`, but equally fast at any alignment. The benchmark
/// `seq-read-malloc` measures this.
///
/// # Panics
/// If the lengths differ.
pub(crate) fn copy(to: &mut [u8], from: &[u8]) {
    assert_eq!(to.len(), from.len());
    if is_slow(to.as_ptr().addr(), from.as_ptr().addr()) {
        for (to, from) in to.chunks_mut(CHUNK_BYTES).zip(from.chunks(CHUNK_BYTES)) {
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
    fn only_reads_into_malloc_buffers_are_chunked() {
        for (ours, programs) in [(0x7000_0000, 0x5000_3010), (0x5000_3000, 0x7000_0010)] {
            assert!(is_slow(programs, ours) && !is_slow(ours, programs));
            assert!(!is_slow(programs - 16, ours) && !is_slow(programs + 16, ours));
        }
    }

    #[test]
    fn copy_is_exact_at_every_alignment() {
        let from: Vec<u8> = (1..=251).cycle().take(3 * CHUNK_BYTES + 1).collect();
        for len in [0, 1, CHUNK_BYTES, from.len()] {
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
