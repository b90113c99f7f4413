//! Notices the programs that were started and have left no trace.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use bb_health::text;

use super::output::Output;

/// Why a program has not loaded the tracer, as the predicate of a sentence. `None` if there is no such
/// program, so that its start has failed.
pub type Obstacle = fn(&OsStr) -> Option<&'static str>;

pub struct Starts {
    obstacle: Obstacle,
    /// By process id: the program, and the time of its exec.
    expected: BTreeMap<u32, (Vec<u8>, u64)>,
    /// By process id: the start of its last program with a spool. The kernel reuses the ids.
    arrived: BTreeMap<u32, u64>,
}

pub fn is_gone(pid: u32) -> bool {
    let pid = rustix::process::Pid::from_raw(pid.cast_signed().max(0));
    pid.is_none_or(|pid| rustix::process::test_kill_process(pid) == Err(rustix::io::Errno::SRCH))
}

impl Starts {
    pub fn new(obstacle: Obstacle) -> Self {
        Self { obstacle, expected: BTreeMap::new(), arrived: BTreeMap::new() }
    }

    pub fn expect(&mut self, pid: u32, program: &[u8], exec_ns: u64) {
        if self.arrived.get(&pid).is_none_or(|start_ns| *start_ns < exec_ns) {
            self.expected.insert(pid, (program.to_vec(), exec_ns));
        }
    }

    pub fn cancel(&mut self, pid: u32) {
        self.expected.remove(&pid);
    }

    pub fn arrive(&mut self, pid: u32, start_ns: u64) {
        let latest = self.arrived.entry(pid).or_default();
        *latest = start_ns.max(*latest);
        if self.expected.get(&pid).is_some_and(|(_, exec_ns)| *exec_ns <= start_ns) {
            self.cancel(pid);
        }
    }

    pub fn is_waiting(&self) -> bool {
        !self.expected.is_empty()
    }

    pub fn all(&self) -> Vec<u32> {
        self.expected.keys().copied().collect()
    }

    /// The processes that can no longer create a spool. A scan must follow before they are judged.
    pub fn gone(&self) -> Vec<u32> {
        self.expected.keys().copied().filter(|pid| is_gone(*pid)).collect()
    }

    /// Reports those of these processes that are still expected.
    pub fn judge(&mut self, pids: &[u32], output: &mut Output<'_>) {
        for (program, _) in pids.iter().filter_map(|pid| self.expected.remove(pid)) {
            if let Some(why) = (self.obstacle)(OsStr::from_bytes(&program)) {
                output.note_missing_calls(format!(
                    "'{}' was not traced: it {why}",
                    text::path(&program)
                ));
            }
        }
    }
}
