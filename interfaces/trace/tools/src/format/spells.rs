//! How long each thread waited for files. The collector records this for a trace with little detail,
//! and a report computes it for any other.

use bb_spool::{Event, Operation};
use prost::Message;
use rustc_hash::FxHashMap;

/// Beyond this number, the threads are forgotten at the end of a chunk.
const THREADS_MAX: usize = 1_024;
/// Threads take turns if they have followed each other this often, and hardly ever overlapped.
const CHANGES_MIN: u64 = 10;
const CHANGES_PER_OVERLAP_MIN: u64 = 50;

/// A period in the life of a thread, and its time in calls during that period.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Spell {
    /// The end of the thread's previous spell.
    #[prost(uint64, tag = "1")]
    pub start_ns: u64,
    /// The end of the last call.
    #[prost(uint64, tag = "2")]
    pub end_ns: u64,
    /// The time in writes, syncs and allocations.
    #[prost(uint64, tag = "3")]
    pub write_ns: u64,
    /// The time in reads.
    #[prost(uint64, tag = "4")]
    pub read_ns: u64,
    /// The time in other calls, except for locks.
    #[prost(uint64, tag = "5")]
    pub other_ns: u64,
}

impl Spell {
    /// A period without calls.
    pub fn idle(start_ns: u64, end_ns: u64) -> Self {
        Self { start_ns, end_ns, ..Self::default() }
    }

    /// The time in all calls.
    pub const fn waited_ns(&self) -> u64 {
        self.write_ns.saturating_add(self.read_ns).saturating_add(self.other_ns)
    }

    /// Adds the time of calls, if faster storage could shorten them.
    pub fn add(&mut self, operation: Operation, name: &[u8], ns: u64) {
        use Operation::{Allocate, Read, ReadWait, Sync, Write, WriteWait};
        if !waits_for_storage(operation, name) {
            return;
        }
        let sum = match operation {
            Write | WriteWait | Sync | Allocate => &mut self.write_ns,
            Read | ReadWait => &mut self.read_ns,
            _ => &mut self.other_ns,
        };
        *sum = sum.saturating_add(ns);
    }

    /// The period that covers both, with the sums of their times.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        Self {
            start_ns: self.start_ns.min(other.start_ns),
            end_ns: self.end_ns.max(other.end_ns),
            write_ns: self.write_ns.saturating_add(other.write_ns),
            read_ns: self.read_ns.saturating_add(other.read_ns),
            other_ns: self.other_ns.saturating_add(other.other_ns),
        }
    }
}

/// `/dev` includes the shared memory of MPI.
fn waits_for_storage(operation: Operation, name: &[u8]) -> bool {
    let is_special =
        ["/dev/", "/proc/", "/sys/"].iter().any(|top| name.starts_with(top.as_bytes()));
    !is_special && operation != Operation::Lock && !operation.is_of_cache()
}

/// Makes the spells of one process from its calls.
#[derive(Default)]
pub struct Spells {
    by_thread: FxHashMap<u32, Spell>,
    /// The thread and the end of the last call.
    last: Option<(u32, u64)>,
    /// The end of the spells that were taken last.
    taken_ns: u64,
    /// The calls that followed one of another thread, and those among them that overlapped it.
    changes: u64,
    overlaps: u64,
}

impl Spells {
    /// The main thread starts with the process, and any other with its first call.
    pub fn new(pid: u32, start_ns: u64) -> Self {
        let by_thread = FxHashMap::from_iter([(pid, Spell::idle(start_ns, start_ns))]);
        Self { by_thread, taken_ns: start_ns, ..Self::default() }
    }

    /// Adds a call on the named file. Calls come in the order of their ends.
    pub fn add(&mut self, event: &Event, name: &[u8]) {
        if !waits_for_storage(event.operation, name) {
            return;
        }
        let end_ns = event.start_ns.saturating_add(event.duration_ns);
        if let Some((thread, last_end_ns)) = self.last.replace((event.thread, end_ns))
            && thread != event.thread
        {
            self.changes += 1;
            self.overlaps += u64::from(event.start_ns < last_end_ns);
        }
        let mut call = Spell::idle(event.start_ns, end_ns);
        call.add(event.operation, name, event.duration_ns);
        self.by_thread
            .entry(event.thread)
            .and_modify(|spell| *spell = spell.join(call))
            .or_insert(call);
    }

    /// True if the chunk must end, to stay small.
    pub fn is_full(&self) -> bool {
        self.by_thread.len() > 2 * THREADS_MAX
    }

    /// Ends the spells of a chunk. Threads that take turns, as in a pool, count as one.
    pub fn take(&mut self) -> Vec<Spell> {
        let mut spells = Vec::new();
        for spell in self.by_thread.values_mut().filter(|spell| spell.waited_ns() > 0) {
            spells.push(*spell);
            *spell = Spell::idle(spell.end_ns, spell.end_ns);
        }
        if self.by_thread.len() > THREADS_MAX {
            self.by_thread = FxHashMap::default();
        }
        let Some(all) = spells.iter().copied().reduce(Spell::join) else { return spells };
        let previous_end_ns = std::mem::replace(&mut self.taken_ns, all.end_ns);
        if self.changes < CHANGES_MIN.max(self.overlaps * CHANGES_PER_OVERLAP_MIN) {
            return spells;
        }
        let latest_start_ns = all.end_ns.saturating_sub(all.waited_ns()).max(all.start_ns);
        vec![Spell { start_ns: previous_end_ns.min(latest_start_ns), ..all }]
    }
}
