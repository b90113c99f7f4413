//! A fuzz target: a decoder, its corpus and the loop that runs them.

use std::path::PathBuf;

use fastrand::Rng;

use crate::count::peak_bytes;
use crate::mutate::mutate;

/// Number of mutations in a long test run.
const MUTATIONS: u32 = 4000;

/// Recomputes the checksums of a mutated input, if it is still long enough to have any.
type Repair<'a> = &'a dyn Fn(&mut Vec<u8>);

/// A decoder and its inputs.
pub struct Target<'a> {
    /// The target's name, which is also the name of its corpus directory.
    pub name: &'a str,
    /// `CARGO_MANIFEST_DIR` of the crate that holds the corpus.
    pub crate_dir: &'a str,
    /// File names and contents of the corpus. They are written only on request, so that inputs from
    /// earlier versions are preserved. Names that start with `good` must be accepted, and names
    /// that start with `bad` must be rejected.
    pub seeds: Vec<(&'a str, Vec<u8>)>,
    /// Fixes checksums after a mutation. Without it, no mutation would get past a checksum.
    pub repair: Option<Repair<'a>>,
    /// Memory limit per input: a base in bytes, plus a multiple of the input's length.
    pub memory_bytes_max: (usize, usize),
    /// Runs the decoder and returns true if it accepts the input. Must not panic.
    pub run: &'a dyn Fn(&[u8]) -> bool,
}

/// Prints the input if the decoder panics.
struct PrintOnPanic<'a> {
    name: &'a str,
    what: String,
    bytes: &'a [u8],
}

impl Drop for PrintOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let hex: String = self.bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            println!("{}, {}: {} bytes: {hex}", self.name, self.what, self.bytes.len());
        }
    }
}

impl Target<'_> {
    pub(crate) fn corpus_dir(&self) -> PathBuf {
        [self.crate_dir, "fuzz", "corpus", self.name].iter().collect()
    }

    pub(crate) fn run_one(&self, what: String, bytes: &[u8]) -> bool {
        let guard = PrintOnPanic { name: self.name, what, bytes };
        let (accepted, peak) = peak_bytes(|| (self.run)(bytes));
        let (base, times) = self.memory_bytes_max;
        let limit = base + times * bytes.len();
        assert!(
            peak <= limit,
            "{} bytes of input took {peak} of memory, limit {limit}",
            bytes.len()
        );
        drop(guard);
        accepted
    }

    /// Runs the corpus and then a fixed number of mutations of it. `BB_FUZZ_SEED` sets their first
    /// seed.
    ///
    /// # Panics
    /// If the decoder panics, exceeds the memory limit, or gives the wrong result for a corpus
    /// file.
    pub fn check(&self) {
        if std::env::var_os("BB_FUZZ_WRITE_CORPUS").is_some() {
            self.write_corpus();
        }
        let corpus = self.read_corpus();
        assert!(
            !corpus.is_empty(),
            "{} is empty (./x fuzz --write-corpus)",
            self.corpus_dir().display()
        );
        self.check_corpus(corpus);
    }

    fn check_corpus(&self, corpus: Vec<(String, Vec<u8>)>) {
        for (name, bytes) in &corpus {
            let accepted = self.run_one(format!("corpus file {name}"), bytes);
            assert!(!name.starts_with("good") || accepted, "corpus file {name} must be accepted");
            assert!(!name.starts_with("bad") || !accepted, "corpus file {name} must be rejected");
        }
        for (name, bytes) in &self.seeds {
            let accepted = self.run_one(format!("seed {name}"), bytes);
            assert!(!name.starts_with("good") || accepted, "seed {name} must be accepted");
        }
        let inputs: Vec<Vec<u8>> = corpus.into_iter().map(|(_, bytes)| bytes).collect();
        #[cfg(feature = "guided")]
        crate::guided::run_if_asked(self, &inputs);
        let (runs, accepted) = self.mutations(&inputs);
        println!("{}: {} files, {runs} mutations, {accepted} accepted", self.name, inputs.len());
        // Otherwise the mutations tested only the checksum.
        assert!(self.repair.is_none() || accepted > 0, "no mutation got past the checksums");
    }

    fn mutations(&self, inputs: &[Vec<u8>]) -> (u64, u64) {
        let first =
            std::env::var("BB_FUZZ_SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(1_u64);
        let (mut runs, mut accepted) = (0, 0);
        while runs < crate::cases(MUTATIONS).into() {
            let seed = first.wrapping_add(runs);
            let mut random = Rng::with_seed(seed);
            let mut bytes = inputs[random.usize(..inputs.len())].clone();
            mutate(&mut random, &mut bytes, inputs);
            if let Some(repair) = self.repair.filter(|_| random.u8(..8) > 0) {
                repair(&mut bytes);
            }
            accepted += u64::from(self.run_one(format!("BB_FUZZ_SEED={seed}"), &bytes));
            runs += 1;
        }
        (runs, accepted)
    }

    fn read_corpus(&self) -> Vec<(String, Vec<u8>)> {
        let mut corpus: Vec<_> = (std::fs::read_dir(self.corpus_dir()).into_iter().flatten())
            .map(|entry| {
                let path = entry.expect("readable").path();
                let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
                (name, std::fs::read(&path).expect("readable"))
            })
            .collect();
        corpus.sort();
        corpus
    }

    fn write_corpus(&self) {
        let dir = self.corpus_dir();
        std::fs::create_dir_all(&dir).expect("a folder for the corpus");
        for (name, bytes) in &self.seeds {
            std::fs::write(dir.join(name), bytes).expect("a file of the corpus");
        }
    }
}

/// The body of [`crate::parser`]. The corpus directory has only the inputs that once failed.
///
/// # Panics
/// As [`Target::check`].
pub fn check_parser(
    name: &str,
    crate_dir: &str,
    seeds: &[impl AsRef<[u8]>],
    run: &dyn Fn(&[u8]) -> bool,
) {
    // A short range can expand to the most hosts that a list may have, with the longest names.
    let memory_bytes_max = (256 << 20, 1_000);
    let target = Target { name, crate_dir, seeds: Vec::new(), repair: None, memory_bytes_max, run };
    let seeds = seeds
        .iter()
        .enumerate()
        .map(|(at, seed)| (format!("good-seed-{at}"), seed.as_ref().to_vec()));
    target.check_corpus(seeds.chain(target.read_corpus()).collect());
}

/// Zeroes the four bytes at `at`, computes `checksum` over `bytes`, and stores the result there.
/// Does nothing if `bytes` is too short.
pub fn crc_slot(bytes: &mut [u8], at: usize, checksum: impl Fn(&[u8]) -> u32) {
    if let Some(slot) = bytes.get_mut(at..at + 4) {
        slot.fill(0);
        let crc = checksum(bytes).to_le_bytes();
        bytes[at..at + 4].copy_from_slice(&crc);
    }
}

#[cfg(test)]
mod tests {
    use super::Target;

    fn target<'a>(run: &'a dyn Fn(&[u8]) -> bool, dir: &'a str) -> Target<'a> {
        let seeds = vec![("good-three", vec![3, 1, 2, 3])];
        let memory_bytes_max = (1000, 16);
        Target { name: "self", crate_dir: dir, seeds, repair: None, memory_bytes_max, run }
    }

    /// Decodes a length byte followed by that many bytes.
    fn decode(bytes: &[u8], checked: bool) -> bool {
        let Some((len, rest)) = bytes.split_first() else { return false };
        let len = usize::from(*len);
        if checked { rest.len() == len } else { rest[..len].len() == rest.len() }
    }

    #[test]
    fn panicking_decoder_fails_and_correct_one_passes() {
        let dir = env!("CARGO_MANIFEST_DIR");
        target(&|bytes| decode(bytes, true), dir).check();
        let unchecked = std::panic::catch_unwind(|| {
            target(&|bytes| decode(bytes, false), env!("CARGO_MANIFEST_DIR")).check();
        });
        assert!(unchecked.is_err(), "the slice is out of range");
    }

    #[test]
    fn decoder_that_trusts_a_length_exceeds_memory_limit() {
        let greedy = |bytes: &[u8]| {
            let len = bytes.first().copied().unwrap_or_default();
            std::hint::black_box(vec![0_u8; usize::from(len) << 10]);
            true
        };
        let caught = std::panic::catch_unwind(|| {
            target(&greedy, env!("CARGO_MANIFEST_DIR")).check();
        });
        assert!(caught.is_err(), "255 KiB for a few bytes");
    }
}
