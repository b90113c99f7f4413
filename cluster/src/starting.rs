//! The progress of a server's start, and the decision whether it still advances.

use std::fmt;
use std::time::Duration;

// These words are part of the protocol: a starting server refuses handshakes with them.
const STARTING: &str = "the server is starting: ";
const WAITING: &str = "waiting for the backing file system";
const LOG: &str = "replaying the commit log";
const BFS: &str = "checking the backing file system";
const DEVICES: &str = "recovering the data devices";

/// How far a start has got. A later point compares as greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum StartProgress {
    /// The backing file system refuses the node's lock file, for a cause that can pass. The node
    /// keeps trying, and all its progress afterwards is new.
    Waiting {
        /// The error of the last attempt.
        errno: i32,
    },
    /// The shards replay their rings.
    Log {
        /// MiB read.
        done: u64,
        /// An estimate of the MiB to read.
        total: u64,
    },
    /// The node checks the backing file system, and takes its lock there.
    Bfs,
    /// The shards build their block tables, and verify the blocks that may be torn.
    Devices {
        /// Devices recovered.
        done: u64,
        /// All devices.
        total: u64,
        /// Blocks verified.
        blocks: u64,
    },
}

impl fmt::Display for StartProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Waiting { errno } => {
                // The transport cuts the words "(os error" and all after them from a refusal.
                let cause = std::io::Error::from_raw_os_error(*errno).to_string();
                write!(f, "{WAITING}: {}", cause.replace("os error", "errno"))
            }
            Self::Log { done, total } => write!(f, "{LOG}, {done} of {total} MiB"),
            Self::Bfs => f.write_str(BFS),
            Self::Devices { done, total, blocks } => {
                write!(f, "{DEVICES}, {done} of {total}, {blocks} blocks verified")
            }
        }
    }
}

impl StartProgress {
    /// The reason with which the server refuses a connection.
    pub fn refusal(self) -> String {
        format!("{STARTING}{self}")
    }

    /// Finds a [`Self::refusal`] in the text of a connection error.
    pub fn from_refusal(error: &str) -> Option<Self> {
        let (_, text) = error.split_once(STARTING)?;
        let mut numbers = text.split([' ', ',', ')']).filter_map(|word| word.parse::<u64>().ok());
        let mut next = || numbers.next();
        if text.starts_with(WAITING) {
            Some(Self::Waiting { errno: i32::try_from(next()?).ok()? })
        } else if text.starts_with(LOG) {
            Some(Self::Log { done: next()?, total: next()? })
        } else if text.starts_with(DEVICES) {
            Some(Self::Devices { done: next()?, total: next()?, blocks: next()? })
        } else {
            text.starts_with(BFS).then_some(Self::Bfs)
        }
    }
}

/// Tells a start that advances from one that is stuck. Only a point beyond all earlier ones counts,
/// so a server that keeps crashing during its start is stuck too. One that waits for the backing
/// file system is never stuck, because the fault is not its own.
#[derive(Clone, Copy, Debug, Default)]
pub struct StartWatch {
    furthest: Option<(StartProgress, Duration)>,
}

impl StartWatch {
    /// Notes the progress at the time `now`.
    pub fn observe(&mut self, progress: StartProgress, now: Duration) {
        let is_waiting = matches!(progress, StartProgress::Waiting { .. });
        if is_waiting || self.furthest.is_none_or(|(furthest, _)| progress > furthest) {
            self.furthest = Some((progress, now));
        }
    }

    /// The progress at the latest advance.
    pub fn progress(&self) -> Option<StartProgress> {
        self.furthest.map(|(progress, _)| progress)
    }

    /// Whether the start has advanced in the `period` before `now`.
    pub fn has_advanced(&self, period: Duration, now: Duration) -> bool {
        self.furthest.is_some_and(|(_, at)| now.saturating_sub(at) < period)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_keep_their_words_and_their_order() {
        let points = [
            "waiting for the backing file system: No space left on device (errno 28)",
            "replaying the commit log, 9 of 900 MiB",
            "replaying the commit log, 10 of 70 MiB",
            "checking the backing file system",
            "recovering the data devices, 0 of 10, 7 blocks verified",
            "recovering the data devices, 0 of 10, 8 blocks verified",
            "recovering the data devices, 1 of 10, 8 blocks verified",
        ]
        .map(|text| {
            let refusal = format!("the server is starting: {text}");
            let progress = StartProgress::from_refusal(&format!("node 3 ({refusal})")).unwrap();
            assert_eq!(progress.refusal(), refusal);
            progress
        });
        assert!(points.is_sorted_by(|a, b| a < b));
        for other in ["Connection refused", "the server is starting: replaying the commit log, 1"] {
            assert_eq!(StartProgress::from_refusal(other), None);
        }
    }

    #[test]
    fn start_that_repeats_its_progress_is_stuck() {
        let (mut watch, seconds) = (StartWatch::default(), Duration::from_secs);
        assert!(!watch.has_advanced(seconds(10), seconds(0)));
        for now in 0..40 {
            watch.observe(StartProgress::Log { done: now % 20, total: 50 }, seconds(now));
            assert_eq!(watch.has_advanced(seconds(10), seconds(now)), now < 29, "{now}");
        }
    }
}
