//! Orders the commands of all devices and the client's acknowledgements in time.
//!
//! Each device has its own write log, and the client appends a byte to a file for each fsync that
//! returns. The host samples the sizes of these files while the guest runs. They only grow, so two
//! equal readings in a row show a state that existed at one instant.

use std::path::PathBuf;

use super::workload::FILES;
use super::write_log::Entry;

/// The sizes of all write logs, then of the acknowledgement file, at one instant.
pub type Sample = Vec<usize>;

/// The first byte of the acknowledgement file. Each later byte is the index of a workload file.
pub const READY: u8 = 0xff;

/// An instant at which the power can fail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cut {
    /// The number of completed commands of each device.
    pub completed: Vec<usize>,
    /// The device whose next command is in flight.
    pub interrupted: usize,
    /// The number of rounds of each file whose fsync had returned.
    pub acknowledged: [usize; FILES],
    /// An upper bound of the rounds of each file that had started.
    pub started: [usize; FILES],
}

/// Samples `files` until `done` returns true.
#[expect(clippy::disallowed_methods, reason = "samples a real process")]
pub fn sample(files: &[PathBuf], done: impl Fn() -> bool) -> Vec<Sample> {
    let size = |path: &PathBuf| path.metadata().ok()?.len().try_into().ok();
    let read = || -> Sample { files.iter().map(|path| size(path).unwrap_or(0)).collect() };
    let mut samples = vec![vec![0; files.len()]];
    while !done() {
        let sample = read();
        if samples.last() != Some(&sample) && read() == sample {
            samples.push(sample);
        }
        std::thread::sleep(std::time::Duration::from_micros(100));
    }
    samples
}

/// All usable cuts during the workload. If two samples differ by more than one command, the order
/// of those commands is unknown, and there is no cut between them.
pub fn cuts(samples: &[Sample], devices: &[Vec<Entry>], acknowledgements: &[u8]) -> Vec<Cut> {
    let completed = |sample: &Sample| -> Vec<usize> {
        let logs = devices.iter().zip(sample);
        logs.map(|(log, &bytes)| log.partition_point(|entry| entry.log_bytes <= bytes)).collect()
    };
    let rounds = |sample: &Sample| -> [usize; FILES] {
        let known = &acknowledgements[..sample[devices.len()]];
        std::array::from_fn(|file| known.iter().filter(|&&byte| usize::from(byte) == file).count())
    };
    let cut = |pair: &[Sample]| {
        let (before, after) = (completed(&pair[0]), completed(&pair[1]));
        let ready = pair[0][devices.len()] > 0;
        let single = after.iter().sum::<usize>() == before.iter().sum::<usize>() + 1;
        let interrupted = (0..devices.len()).find(|&device| after[device] > before[device])?;
        (ready && single).then(|| Cut {
            completed: before,
            interrupted,
            acknowledged: rounds(&pair[0]),
            started: rounds(&pair[1]).map(|count| count + 1),
        })
    };
    samples.windows(2).filter_map(cut).collect()
}

#[cfg(test)]
mod tests {
    use super::super::write_log::Action;
    use super::*;

    #[test]
    fn cuts_need_a_running_workload_and_exactly_one_new_command() {
        let log =
            [10, 20, 30].map(|end| Entry { action: Action::Flush, blocks: 0..0, log_bytes: end });
        let samples = [
            [0, 0, 0],
            [10, 0, 1],  // during setup
            [20, 10, 2], // two commands
            [20, 15, 2], // part of an entry
            [20, 20, 3],
        ];
        let found = cuts(&samples.map(Vec::from), &[log.to_vec(), log.to_vec()], &[READY, 1, 0]);
        let expected = Cut {
            completed: vec![2, 1],
            interrupted: 1,
            acknowledged: [0, 1, 0, 0],
            started: [2, 2, 1, 1],
        };
        assert_eq!(found, [expected]);
    }
}
