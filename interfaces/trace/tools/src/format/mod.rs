//! The trace format: a series of gzip members, each of which holds one [`Chunk`] and needs no other.
//! docs/internals/trace-format.md specifies it.

mod calls;
mod member;
mod spells;
#[cfg(test)]
mod tests;
mod totals;

pub use calls::{Calls, CallsWriter};
pub use member::{Reader, VERSION, encode};
use prost::Message;
pub use spells::{Spell, Spells};
pub use totals::{Access, Count, SMALL_BYTES, ThreadWalks, Totals, Walk};

/// The events of one process for a short time, or the samples and notes of one host.
#[derive(Clone, PartialEq, Message)]
pub struct Chunk {
    /// The id of the run.
    #[prost(string, tag = "1")]
    pub run: String,
    /// The host's name.
    #[prost(bytes, tag = "2")]
    pub host: Vec<u8>,
    /// Added to a time of this chunk, it gives nanoseconds since 1970.
    #[prost(sint64, tag = "3")]
    pub clock_offset_ns: i64,
    /// When the chunk was completed.
    #[prost(uint64, tag = "4")]
    pub end_ns: u64,
    /// The process.
    #[prost(message, optional, tag = "5")]
    pub process: Option<Process>,
    /// The process has exited, was killed, or has called exec.
    #[prost(bool, tag = "6")]
    pub has_ended: bool,
    /// The events that were lost since the process's previous chunk.
    #[prost(uint64, tag = "7")]
    pub dropped: u64,
    /// The paths that the calls and totals refer to. An empty one stands for all files.
    #[prost(bytes, repeated, tag = "8")]
    pub names: Vec<Vec<u8>>,
    /// With detail 2.
    #[prost(message, optional, tag = "9")]
    pub calls: Option<Calls>,
    /// With less detail: the sums of this chunk's time for each name.
    #[prost(message, repeated, tag = "10")]
    pub totals: Vec<Totals>,
    /// The samples of probes.
    #[prost(message, repeated, tag = "11")]
    pub samples: Vec<Sample>,
    /// Reasons why the trace is incomplete.
    #[prost(string, repeated, tag = "12")]
    pub notes: Vec<String>,
    /// Extents of the file with the first name.
    #[prost(message, repeated, tag = "13")]
    pub extents: Vec<Extent>,
    /// This is a collector's first chunk. Its last one has no process, and has ended.
    #[prost(bool, tag = "14")]
    pub is_first: bool,
    /// One of the notes is about calls that the trace lacks.
    #[prost(bool, tag = "15")]
    pub lacks_calls: bool,
    /// Beside `totals`: how long each thread waited.
    #[prost(message, repeated, tag = "16")]
    pub spells: Vec<Spell>,
    /// The bytes that the kernel has read from storage for the host's processes, beyond those in
    /// earlier chunks.
    #[prost(uint64, tag = "17")]
    pub kernel_read_bytes: u64,
    /// The same for writes.
    #[prost(uint64, tag = "18")]
    pub kernel_write_bytes: u64,
}

impl Chunk {
    /// Converts a time of this chunk to nanoseconds since 1970.
    pub const fn wall_ns(&self, time_ns: u64) -> u64 {
        time_ns.saturating_add_signed(self.clock_offset_ns)
    }
}

/// A program in a process. Its host, id and start identify it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Process {
    /// The process id.
    #[prost(uint32, tag = "1")]
    pub pid: u32,
    /// The parent's id.
    #[prost(uint32, tag = "2")]
    pub parent: u32,
    /// The MPI rank.
    #[prost(uint32, optional, tag = "3")]
    pub rank: Option<u32>,
    /// The program's path.
    #[prost(bytes, tag = "4")]
    pub program: Vec<u8>,
    /// The start of the program, or a forked child's first event.
    #[prost(uint64, tag = "5")]
    pub start_ns: u64,
}

/// A figure of a probe for one interval.
#[derive(Clone, PartialEq, Message)]
pub struct Sample {
    /// The probe's directive.
    #[prost(string, tag = "1")]
    pub probe: String,
    /// The figure, after its device if it has one.
    #[prost(string, tag = "2")]
    pub name: String,
    /// `B`, `B/s`, `1/s` or `%`.
    #[prost(string, tag = "3")]
    pub unit: String,
    /// The start of the interval.
    #[prost(uint64, tag = "4")]
    pub start_ns: u64,
    /// Its end.
    #[prost(uint64, tag = "5")]
    pub end_ns: u64,
    /// A mean over the interval, or a level at its end.
    #[prost(double, tag = "6")]
    pub value: f64,
}

/// A range of a file that is contiguous on a device.
#[derive(Clone, Copy, PartialEq, Eq, Message, serde::Serialize)]
pub struct Extent {
    /// The offset in the file, or on Lustre in the object.
    #[prost(uint64, tag = "1")]
    pub logical: u64,
    /// The offset on the device.
    #[prost(uint64, tag = "2")]
    pub physical: u64,
    /// The length.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// The `FIEMAP_EXTENT_*` flags.
    #[prost(uint32, tag = "4")]
    pub flags: u32,
    /// Lustre's object storage target, and otherwise 0.
    #[prost(uint32, tag = "5")]
    pub device: u32,
}
