//! The calls of a chunk, in columns. Most values are differences from an expected one, so that a
//! regular program compresses well.

use bb_spool::{Event, Operation};
use prost::Message;

/// The columns. Each has one value per call.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Calls {
    /// The operation, plus the errno times 256.
    #[prost(uint32, repeated, tag = "1")]
    kinds: Vec<u32>,
    /// The index of the name.
    #[prost(uint32, repeated, tag = "2")]
    files: Vec<u32>,
    /// Less the previous call's thread.
    #[prost(sint32, repeated, tag = "3")]
    threads: Vec<i32>,
    /// Less the previous call's end.
    #[prost(sint64, repeated, tag = "4")]
    starts_ns: Vec<i64>,
    #[prost(uint64, repeated, tag = "5")]
    durations_ns: Vec<u64>,
    /// Less the offset and the bytes of the previous call with this name.
    #[prost(sint64, repeated, tag = "6")]
    offsets: Vec<i64>,
    #[prost(uint64, repeated, tag = "7")]
    requested: Vec<u64>,
    /// The requested bytes that were not transferred.
    #[prost(uint64, repeated, tag = "8")]
    shortfalls: Vec<u64>,
}

/// The expected values of the next call.
#[derive(Default)]
struct Expected {
    thread: u32,
    start_ns: u64,
    offsets: Vec<u64>,
}

impl Expected {
    fn follow(&mut self, event: &Event) {
        (self.thread, self.start_ns) =
            (event.thread, event.start_ns.wrapping_add(event.duration_ns));
        self.offsets[event.file as usize] = event.offset.wrapping_add(event.bytes);
    }
}

/// Builds [`Calls`].
#[derive(Default)]
pub struct CallsWriter {
    calls: Calls,
    expected: Expected,
}

impl CallsWriter {
    /// Adds a call, whose `file` is the index of its name.
    pub fn push(&mut self, event: &Event) {
        let (calls, expected, file) = (&mut self.calls, &mut self.expected, event.file as usize);
        expected.offsets.resize(expected.offsets.len().max(file + 1), 0);
        calls.kinds.push(event.operation as u32 | u32::from(event.errno) << 8);
        calls.files.push(event.file);
        calls.threads.push(event.thread.wrapping_sub(expected.thread).cast_signed());
        calls.starts_ns.push(event.start_ns.wrapping_sub(expected.start_ns).cast_signed());
        calls.durations_ns.push(event.duration_ns);
        calls.offsets.push(event.offset.wrapping_sub(expected.offsets[file]).cast_signed());
        calls.requested.push(event.requested);
        calls.shortfalls.push(event.requested.wrapping_sub(event.bytes));
        expected.follow(event);
    }

    /// The columns.
    pub fn finish(self) -> Calls {
        self.calls
    }
}

impl Calls {
    /// True if the columns have one length, and refer to no more than so many names.
    pub(super) fn is_valid(&self, names: usize) -> bool {
        let lengths = [
            self.files.len(),
            self.threads.len(),
            self.starts_ns.len(),
            self.durations_ns.len(),
            self.offsets.len(),
            self.requested.len(),
            self.shortfalls.len(),
        ];
        lengths == [self.kinds.len(); 7] && self.files.iter().all(|file| (*file as usize) < names)
    }

    /// The calls of a valid chunk with so many names, without the kinds of later releases.
    pub fn events(&self, names: usize) -> impl Iterator<Item = Event> {
        let mut expected = Expected { offsets: vec![0; names], ..Expected::default() };
        self.kinds.iter().enumerate().filter_map(move |(at, kind)| {
            let (file, operation) = (self.files[at], Operation::from_number(kind & 0xff));
            let event = Event {
                operation: operation.unwrap_or_default(),
                errno: u16::try_from(kind >> 8).unwrap_or(u16::MAX),
                thread: expected.thread.wrapping_add_signed(self.threads[at]),
                file,
                start_ns: expected.start_ns.wrapping_add_signed(self.starts_ns[at]),
                duration_ns: self.durations_ns[at],
                offset: expected.offsets[file as usize].wrapping_add_signed(self.offsets[at]),
                requested: self.requested[at],
                bytes: self.requested[at].wrapping_sub(self.shortfalls[at]),
            };
            expected.follow(&event);
            operation.map(|_| event)
        })
    }
}
