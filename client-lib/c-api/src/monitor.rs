//! I/O counters for `IM_MONITOR_FILE`.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};

use bb_client::blocking::Client;
use bb_hosted::monitor_file;

/// A named counter.
pub struct Counter {
    name: &'static str,
    value: AtomicU64,
}

impl Counter {
    const fn new(name: &'static str) -> Self {
        Self { name, value: AtomicU64::new(0) }
    }

    /// Adds `count`.
    pub fn add(&self, count: u64) {
        self.value.fetch_add(count, Ordering::Relaxed);
    }
}

/// Files opened.
pub static OPENS: Counter = Counter::new("opens");
/// Those of them that were strict.
pub static STRICT_OPENS: Counter = Counter::new("strict_opens");
/// Successful reads of all kinds.
pub static READS: Counter = Counter::new("reads");
/// Bytes read.
pub static READ_BYTES: Counter = Counter::new("read_bytes");
/// Successful writes of all kinds.
pub static WRITES: Counter = Counter::new("writes");
/// Bytes written.
pub static WRITE_BYTES: Counter = Counter::new("write_bytes");
/// Calls of fsync.
pub static FSYNCS: Counter = Counter::new("fsyncs");
/// Reads, writes and fsyncs that failed.
pub static FAILURES: Counter = Counter::new("failures");

/// Counts a transfer.
pub fn transferred(write: bool, result: Result<usize, i32>) {
    let Ok(bytes) = result else { return FAILURES.add(1) };
    let (count, total) = if write { (&WRITES, &WRITE_BYTES) } else { (&READS, &READ_BYTES) };
    count.add(1);
    total.add(bytes as u64);
}

/// Totals of closed connections. They are atomics, because a fork could leave a lock held.
static RETRIES: Counter = Counter::new("requests_repeated");
static BLOCK_READS: Counter = Counter::new("block_reads");
static BLOCK_WRITES: Counter = Counter::new("block_writes");
static READ_AHEAD: Counter = Counter::new("read_ahead_pieces");
static COPIED_BYTES: Counter = Counter::new("copied_bytes");
static CACHED_MAX: Counter = Counter::new("kept_bytes_max");
static UNACKNOWLEDGED_MAX: Counter = Counter::new("unacknowledged_bytes_max");

/// Adds the counters of a connection that is closing.
pub fn ended(client: &Client) {
    let done = client.counters();
    COPIED_BYTES.add(client.copied_bytes());
    RETRIES.add(done.repeated);
    BLOCK_READS.add(done.gets);
    BLOCK_WRITES.add(done.puts);
    READ_AHEAD.add(done.read_ahead);
    CACHED_MAX.value.fetch_max(done.kept_bytes_max, Ordering::Relaxed);
    UNACKNOWLEDGED_MAX.value.fetch_max(done.unacknowledged_bytes_max, Ordering::Relaxed);
}

/// Writes all counters to `path`, including those of the `present` connection. `%p` in the path is
/// replaced by the process id.
pub fn write(path: &str, present: Option<&Client>) {
    let copied =
        COPIED_BYTES.value.load(Ordering::Relaxed) + present.map_or(0, Client::copied_bytes);
    let present = present.map(Client::counters).unwrap_or_default();
    let mut text = String::new();
    for counter in [&OPENS, &READS, &READ_BYTES, &WRITES, &WRITE_BYTES, &FSYNCS, &FAILURES] {
        let _ = writeln!(text, "{} {}", counter.name, counter.value.load(Ordering::Relaxed));
    }
    for (ended, more) in [
        (&RETRIES, present.repeated),
        (&BLOCK_READS, present.gets),
        (&BLOCK_WRITES, present.puts),
        (&READ_AHEAD, present.read_ahead),
    ] {
        let _ = writeln!(text, "{} {}", ended.name, ended.value.load(Ordering::Relaxed) + more);
    }
    for (ended, other) in [
        (&CACHED_MAX, present.kept_bytes_max),
        (&UNACKNOWLEDGED_MAX, present.unacknowledged_bytes_max),
    ] {
        let most = ended.value.load(Ordering::Relaxed).max(other);
        let _ = writeln!(text, "{} {most}", ended.name);
    }
    let _ = writeln!(text, "{} {}", STRICT_OPENS.name, STRICT_OPENS.value.load(Ordering::Relaxed));
    let _ = writeln!(text, "{} {copied}", COPIED_BYTES.name);
    monitor_file::write(path, &text, libc::O_TRUNC);
}
