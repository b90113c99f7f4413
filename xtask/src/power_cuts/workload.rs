//! The data that the client writes, as a function of the seed, and the check of what survived.

use crate::Outcome;

/// Number of files, each with its own writer thread.
pub const FILES: usize = 4;
/// Each round is a few writes and an fsync. In sum they exceed the data devices' capacity.
pub const ROUNDS: usize = 150;
/// Writes start below this offset, so most of them overwrite earlier ones.
const OFFSET_MAX: usize = 3 << 20;

/// One `pwrite`.
pub struct Write {
    /// Position in the file.
    pub offset: usize,
    /// Random bytes.
    pub data: Vec<u8>,
}

/// The name of a file in the buffer.
pub fn name(file: usize) -> String {
    format!("file{file}")
}

/// The rounds of one file.
pub fn rounds(seed: u64, file: usize) -> Vec<Vec<Write>> {
    let mut random = fastrand::Rng::with_seed(seed.wrapping_add(file as u64));
    let round = |_| (0..random.usize(1..=3)).map(|_| write(&mut random)).collect();
    (0..ROUNDS).map(round).collect()
}

fn write(random: &mut fastrand::Rng) -> Write {
    // Small writes travel in the commit log, large ones in blocks on the data devices.
    let bytes_max = [1 << 10, 32 << 10, 256 << 10, 768 << 10][random.usize(..4)];
    let mut data = vec![0; random.usize(1..=bytes_max)];
    random.fill(&mut data);
    Write { offset: random.usize(..OFFSET_MAX), data }
}

/// Checks a file after a power cut. Each byte must have the value that the `acknowledged` rounds
/// left, or one from a later round that may have `started`.
pub fn check(found: &[u8], rounds: &[Vec<Write>], acknowledged: usize, started: usize) -> Outcome {
    let mut expected = Vec::new();
    for Write { offset, data } in rounds[..acknowledged].iter().flatten() {
        expected.resize(expected.len().max(offset + data.len()), 0);
        expected[*offset..][..data.len()].copy_from_slice(data);
    }
    let possible = || rounds[acknowledged..started.min(rounds.len())].iter().flatten();
    let ends = possible().map(|write| write.offset + write.data.len());
    let sizes = expected.len()..=ends.fold(expected.len(), usize::max);
    if !sizes.contains(&found.len()) {
        return Err(format!("the size is {}, expected {sizes:?}", found.len()));
    }
    expected.resize(found.len(), 0);
    let wrote = |write: &Write, at: usize| write.data.get(at.checked_sub(write.offset)?).copied();
    let mut wrong = (0..found.len()).filter(|&at| {
        found[at] != expected[at] && possible().all(|write| wrote(write, at) != Some(found[at]))
    });
    match wrong.next() {
        None => Ok(()),
        Some(first) => Err(format!("{} wrong bytes, the first at {first}", wrong.count() + 1)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unacknowledged_bytes_may_appear_and_acknowledged_ones_must() {
        let rounds = [(0, "aaaa"), (1, "bb"), (2, "cccc"), (0, "d")]
            .map(|(offset, text)| vec![Write { offset, data: text.into() }]);
        let passes = |found: &str| check(found.as_bytes(), &rounds, 2, 3).is_ok();
        for found in ["abba", "abcccc", "abbc\0c"] {
            assert!(passes(found), "{found}");
        }
        for found in ["aaaa", "abb", "abcccc\0", "dbba", "abba\0x", "a\0\0a"] {
            assert!(!passes(found), "{found}");
        }
    }
}
