//! Sums of calls. The collector makes them for a trace with little detail, and a report for any other.

use bb_spool::{Event, Operation};
use prost::Message;
use rustc_hash::FxHashMap;

/// A read or a write below this size is small.
pub const SMALL_BYTES: u64 = 64 << 10;
const SIZE_CLASSES: usize = 33;

/// The sums of one kind of call.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Count {
    /// The number of the [`Operation`].
    #[prost(uint32, tag = "1")]
    pub operation: u32,
    /// All calls, also those that failed.
    #[prost(uint64, tag = "2")]
    pub calls: u64,
    /// The bytes that they transferred.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// Their time.
    #[prost(uint64, tag = "4")]
    pub ns: u64,
    /// The calls that failed.
    #[prost(uint64, tag = "5")]
    pub failed: u64,
    /// Those among them with `ENOENT`.
    #[prost(uint64, tag = "6")]
    pub missing: u64,
    /// The errno of the last other failure.
    #[prost(uint32, tag = "7")]
    pub errno: u32,
}

/// The shape of the reads, or of the writes, that transferred data.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Access {
    /// At `n`, the number of calls with at least 2^n bytes and fewer than twice that.
    #[prost(uint64, repeated, tag = "1")]
    pub sizes: Vec<u64>,
    /// The calls that began where the one before had ended.
    #[prost(uint64, tag = "2")]
    pub sequential: u64,
    /// The calls that skipped as far as the one before.
    #[prost(uint64, tag = "3")]
    pub strided: u64,
    /// The lowest offset.
    #[prost(uint64, tag = "4")]
    pub start: u64,
    /// The highest end.
    #[prost(uint64, tag = "5")]
    pub end: u64,
    /// The time of the calls below [`SMALL_BYTES`]. Older sums lack it.
    #[prost(uint64, tag = "6")]
    pub small_ns: u64,
}

/// The sums of a file or a process.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Totals {
    /// For each kind that occurs.
    #[prost(message, repeated, tag = "1")]
    pub counts: Vec<Count>,
    /// The reads.
    #[prost(message, optional, boxed, tag = "2")]
    pub reads: Option<Box<Access>>,
    /// The writes.
    #[prost(message, optional, boxed, tag = "3")]
    pub writes: Option<Box<Access>>,
}

/// Where a process's last read and last write of a file ended, and how far each had skipped.
#[derive(Clone, Copy, Debug, Default)]
pub struct Walk {
    thread: u32,
    read: Option<(u64, u64)>,
    write: Option<(u64, u64)>,
}

/// The walks that another thread has interrupted during a chunk, by file and thread.
#[derive(Default)]
pub struct ThreadWalks(FxHashMap<(u32, u32), Walk>);

impl ThreadWalks {
    /// Makes a file's `walk` that of the event's thread, unless the event continues it.
    pub fn switch(&mut self, event: &Event, walk: &mut Walk) {
        if walk.thread == event.thread || event.bytes == 0 {
            return;
        }
        self.0.insert((event.file, walk.thread), *walk);
        let last = if event.operation == Operation::Read { walk.read } else { walk.write };
        if last.is_some_and(|(end, _)| end != event.offset)
            && let Some(own) = self.0.get(&(event.file, event.thread))
        {
            *walk = *own;
        }
        walk.thread = event.thread;
    }
}

/// A damaged trace may have any number.
const fn add(sum: &mut u64, more: u64) {
    *sum = sum.saturating_add(more);
}

impl Count {
    /// Adds the other's sums.
    pub fn merge(&mut self, other: &Self) {
        add(&mut self.calls, other.calls);
        add(&mut self.bytes, other.bytes);
        add(&mut self.ns, other.ns);
        add(&mut self.failed, other.failed);
        add(&mut self.missing, other.missing);
        self.errno = if other.errno == 0 { self.errno } else { other.errno };
    }
}

impl Access {
    /// The calls below [`SMALL_BYTES`].
    pub fn small(&self) -> u64 {
        self.sizes
            .iter()
            .take(SMALL_BYTES.ilog2() as usize)
            .fold(0, |sum, calls| sum.saturating_add(*calls))
    }

    /// All calls.
    pub fn calls(&self) -> u64 {
        self.sizes.iter().fold(0, |sum, calls| sum.saturating_add(*calls))
    }

    fn include(&mut self, start: u64, end: u64, classes: usize) {
        self.start = if self.sizes.is_empty() { start } else { self.start.min(start) };
        self.end = self.end.max(end);
        self.sizes.resize(self.sizes.len().max(classes.min(SIZE_CLASSES)), 0);
    }
}

impl Totals {
    fn count_mut(&mut self, operation: u32) -> &mut Count {
        let at = self.counts.iter().position(|count| count.operation == operation).unwrap_or_else(
            || {
                self.counts.reserve_exact(1);
                self.counts.push(Count { operation, ..Count::default() });
                self.counts.len() - 1
            },
        );
        &mut self.counts[at]
    }

    /// Adds a call, which follows `walk`.
    pub fn add(&mut self, event: &Event, walk: &mut Walk) {
        let is_missing = i32::from(event.errno) == libc::ENOENT;
        self.count_mut(event.operation as u32).merge(&Count {
            operation: 0,
            calls: 1,
            bytes: event.bytes,
            ns: event.duration_ns,
            failed: (event.errno != 0).into(),
            missing: is_missing.into(),
            errno: if is_missing { 0 } else { event.errno.into() },
        });
        let (access, last) = match event.operation {
            Operation::Read if event.bytes > 0 => (&mut self.reads, &mut walk.read),
            Operation::Write if event.bytes > 0 => (&mut self.writes, &mut walk.write),
            _ => return,
        };
        let (access, end) =
            (access.get_or_insert_default(), event.offset.saturating_add(event.bytes));
        let class = (event.bytes.ilog2() as usize).min(SIZE_CLASSES - 1);
        access.include(event.offset, end, class + 1);
        add(&mut access.sizes[class], 1);
        if event.bytes < SMALL_BYTES {
            add(&mut access.small_ns, event.duration_ns);
        }
        let gap = last.map_or(0, |(end, _)| event.offset.wrapping_sub(end));
        add(&mut access.sequential, (gap == 0).into());
        add(
            &mut access.strided,
            (gap != 0 && last.is_some_and(|(_, last_gap)| last_gap == gap)).into(),
        );
        *last = Some((end, gap));
    }

    /// Adds the other's sums, without the kinds of later releases.
    pub fn merge(&mut self, other: &Self) {
        for count in
            other.counts.iter().filter(|count| Operation::from_number(count.operation).is_some())
        {
            self.count_mut(count.operation).merge(count);
        }
        for (own, other) in [(&mut self.reads, &other.reads), (&mut self.writes, &other.writes)] {
            let Some(other) = other else { continue };
            let own = own.get_or_insert_default();
            own.include(other.start, other.end, other.sizes.len());
            own.sizes.iter_mut().zip(&other.sizes).for_each(|(sum, more)| add(sum, *more));
            add(&mut own.sequential, other.sequential);
            add(&mut own.strided, other.strided);
            add(&mut own.small_ns, other.small_ns);
        }
    }

    /// The sum of the selected kinds.
    pub fn sum(&self, is_selected: impl Fn(Operation) -> bool) -> Count {
        let mut sum = Count::default();
        let is_selected =
            |count: &&Count| Operation::from_number(count.operation).is_some_and(&is_selected);
        self.counts.iter().filter(is_selected).for_each(|count| sum.merge(count));
        sum
    }

    /// The sums of one kind.
    pub fn of(&self, operation: Operation) -> Count {
        self.sum(|other| other == operation)
    }

    /// The sum of the program's own calls.
    pub fn all(&self) -> Count {
        self.sum(|operation| !operation.is_of_cache())
    }

    /// The sum of the program's calls other than reads and writes.
    pub fn other(&self) -> Count {
        self.sum(|operation| {
            !operation.is_of_cache() && !matches!(operation, Operation::Read | Operation::Write)
        })
    }
}
