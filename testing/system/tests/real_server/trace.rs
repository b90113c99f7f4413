//! Checks in a kernel trace that no acknowledgement precedes the flush: invariant 13 (volatile
//! caches).
//!
//! strace cannot see the operations of an `io_uring`, but the kernel's tracepoints can. They show
//! direct writes and flushes per inode, and sends on sockets. A write with `RWF_DSYNC` ends in the
//! same flush as an fdatasync.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bb_testkit::{ClusterSpec, Kernel};
use rustix::mount::{self, MountFlags, UnmountFlags};

use crate::support::cluster::{server, spec};
use crate::support::{TestCluster, bytes, not_run};

const EVENTS: [&str; 5] = [
    "iomap/iomap_dio_rw_begin",
    "iomap/iomap_dio_complete",
    "ext4/ext4_sync_file_enter",
    "ext4/ext4_sync_file_exit",
    "sock/sock_send_length",
];
const BLOCK: usize = 64 << 10;
const ROUNDS: usize = 25;

/// A private trace buffer. It is removed on drop.
struct Tracing {
    mount: PathBuf,
    instance: PathBuf,
}

impl Tracing {
    fn start(parent: &Path) -> Result<Self, String> {
        let mount = parent.join("tracefs");
        fs::create_dir_all(&mount).map_err(|error| error.to_string())?;
        mount::mount("tracefs", &mount, "tracefs", MountFlags::empty(), None)
            .map_err(|error| format!("cannot mount tracefs: {error}"))?;
        let instance = mount.join(format!("instances/bb-{}", std::process::id()));
        let tracing = Self { mount, instance };
        fs::create_dir(&tracing.instance).map_err(|error| format!("no trace buffer: {error}"))?;
        tracing.set("buffer_size_kb", "16384")?;
        for event in EVENTS {
            tracing.set(&format!("events/{event}/enable"), "1")?;
        }
        tracing.set("tracing_on", "1")?;
        Ok(tracing)
    }

    fn set(&self, file: &str, value: &str) -> Result<(), String> {
        fs::write(self.instance.join(file), value).map_err(|error| format!("{file}: {error}"))
    }

    fn mark(&self, text: &str) {
        self.set("trace_marker", text).expect("a mark in the trace");
    }

    fn stop(&self) -> String {
        self.set("tracing_on", "0").expect("stops");
        fs::read_to_string(self.instance.join("trace")).expect("the trace")
    }
}

impl Drop for Tracing {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.instance);
        let _ = mount::unmount(&self.mount, UnmountFlags::DETACH);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    /// Inode, and offset.
    WriteBegins(u64, u64),
    /// Inode, offset, and whether it was a write with `RWF_DSYNC`.
    WriteEnds(u64, u64, bool),
    /// Inode, and the id of the task that flushes.
    FlushBegins(u64, u64),
    FlushEnds(u64, u64),
    /// Bytes.
    Sent(u64),
    Mark,
}

/// Parses the decimal or hexadecimal number after `key`.
fn number(line: &str, key: &str) -> Option<u64> {
    let word = line.split_once(key)?.1.split([' ', ',']).next()?;
    match word.strip_prefix("0x") {
        Some(digits) => u64::from_str_radix(digits, 16).ok(),
        None => word.parse().ok(),
    }
}

/// The task id of a trace line, which ends its first word.
fn task(line: &str) -> u64 {
    let word = line.split_whitespace().next().unwrap_or_default();
    word.rsplit('-').next().and_then(|digits| digits.parse().ok()).unwrap_or(0)
}

/// The events of these inodes and of this server, in time order.
fn events(trace: &str, inodes: &BTreeMap<u64, String>, server: u32) -> Vec<Event> {
    let of = |line: &str| number(line, " ino ").filter(|inode| inodes.contains_key(inode));
    let by_server = format!("-{server} ");
    let event = |line: &str| {
        if line.contains("tracing_mark_write:") {
            return Some(Event::Mark);
        }
        if line.contains(" sock_send_length:") {
            let bytes = number(line, "length = ").unwrap_or(0);
            return (line.contains(&by_server) && bytes > 0).then_some(Event::Sent(bytes));
        }
        // The kernel flags only asynchronous writes. The workload causes no reads.
        let write = line.contains("WRITE") || line.contains(" aio 0");
        if line.contains(" iomap_dio_rw_begin:") && write {
            return of(line)
                .and_then(|inode| Some(Event::WriteBegins(inode, number(line, " offset ")?)));
        }
        if line.contains(" iomap_dio_complete:") && write && line.contains(" error 0 ") {
            // The event has the write's end offset. A DSYNC write has been flushed by then.
            let start = number(line, " offset ")?.checked_sub(number(line, " ret ")?)?;
            let durable = line.contains("DSYNC");
            return of(line).map(|inode| Event::WriteEnds(inode, start, durable));
        }
        if line.contains(" ext4_sync_file_enter:") {
            return of(line).map(|inode| Event::FlushBegins(inode, task(line)));
        }
        if line.contains(" ext4_sync_file_exit:") && line.contains(" ret 0") {
            return of(line).map(|inode| Event::FlushEnds(inode, task(line)));
        }
        None
    };
    trace.lines().filter_map(event).collect()
}

/// The progress of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Write {
    Begun,
    Ended,
    Durable,
}

/// The durability of a file's writes at one instant.
#[derive(Default, Clone, Debug)]
struct Inode {
    /// Keyed by offset, so a write that the kernel reissues because it would have blocked counts
    /// once.
    writes: BTreeMap<u64, Write>,
    /// For each task, the offsets that its flush makes durable when it completes.
    flushes: BTreeMap<u64, Vec<u64>>,
}

impl Inode {
    fn apply(&mut self, event: Event) {
        match event {
            Event::WriteBegins(_, offset) => {
                self.writes.insert(offset, Write::Begun);
            }
            Event::WriteEnds(_, offset, durable) => {
                let write = if durable { Write::Durable } else { Write::Ended };
                self.writes.insert(offset, write);
            }
            Event::FlushBegins(_, task) => {
                let ended = self.writes.iter().filter(|(_, write)| **write == Write::Ended);
                self.flushes.insert(task, ended.map(|(offset, _)| *offset).collect());
            }
            Event::FlushEnds(_, task) => {
                for offset in self.flushes.remove(&task).unwrap_or_default() {
                    self.writes.insert(offset, Write::Durable);
                }
            }
            Event::Sent(_) | Event::Mark => {}
        }
    }
}

/// Applies an event to the state of its inode.
fn apply(state: &mut BTreeMap<u64, Inode>, event: Event) {
    if let Event::WriteBegins(inode, _)
    | Event::WriteEnds(inode, _, _)
    | Event::FlushBegins(inode, _)
    | Event::FlushEnds(inode, _) = event
    {
        state.entry(inode).or_default().apply(event);
    }
}

/// For rounds that put one block and then commit it: checks that the block and its log record are
/// durable before the first reply, which is the put's. Only replies whose length occurs in nearly
/// all rounds count, which excludes the occasional session renewal. Returns the number of puts
/// seen, and the violations.
fn early_puts(events: &[Event], inodes: &BTreeMap<u64, String>) -> (usize, Vec<String>) {
    let rounds: Vec<&[Event]> =
        events.split(|event| *event == Event::Mark).skip(1).step_by(2).collect();
    let has = |round: &[Event], bytes: u64| round.contains(&Event::Sent(bytes));
    let usual = |bytes: u64| {
        let often = rounds.iter().filter(|round| has(round, bytes)).count();
        often * 10 > rounds.len() * 8
    };
    let (mut puts, mut found) = (0, Vec::new());
    for (number, round) in rounds.iter().enumerate() {
        let is_reply = |event: &Event| matches!(event, Event::Sent(bytes) if usual(*bytes));
        let Some(first) = round.iter().position(is_reply) else { continue };
        puts += 1;
        let mut state: BTreeMap<u64, Inode> = BTreeMap::new();
        round[..first].iter().for_each(|event| apply(&mut state, *event));
        for (inode, name) in inodes {
            let durable = |of: &Inode| of.writes.values().any(|write| *write == Write::Durable);
            if !state.get(inode).is_some_and(durable) {
                found.push(format!("put {number}: {name} {:?}", state.get(inode)));
            }
        }
    }
    (puts, found)
}

/// Checks the last reply before each fsync returns. By then, all writes to data devices since the
/// previous mark must be durable, and so must a log record. Returns the violations.
fn violations(events: &[Event], inodes: &BTreeMap<u64, String>) -> Vec<String> {
    let mut found = Vec::new();
    for (round, window) in events.split(|event| *event == Event::Mark).enumerate() {
        let Some(last) = window.iter().rposition(|event| matches!(event, Event::Sent(_))) else {
            continue;
        };
        let mut state: BTreeMap<u64, Inode> = BTreeMap::new();
        for event in &window[..last] {
            apply(&mut state, *event);
        }
        for (inode, name) in inodes {
            let of = state.get(inode).cloned().unwrap_or_default();
            let mut durable = of.writes.values().map(|write| *write == Write::Durable);
            // Background writes to the log, for ticks and checkpoints, may be in flight at any
            // time.
            let good = if name == "log" { durable.any(|is| is) } else { durable.all(|is| is) };
            if !good {
                found.push(format!("round {round}: {name} {of:?}"));
            }
        }
        let written = |name: &str| {
            let inode = inodes.iter().find(|(_, n)| *n == name).map(|(inode, _)| inode);
            inode.and_then(|inode| state.get(inode)).is_some_and(|of| !of.writes.is_empty())
        };
        if round % 2 == 1 && !inodes.values().any(|name| name != "log" && written(name)) {
            found.push(format!("round {round}: no data device was written to"));
        }
    }
    found
}

#[test]
fn real_server_acknowledges_only_after_device_flushes() {
    let usual = Kernel::from_environment();
    for (geometry, devices, kernel) in
        [("1+0", 1, usual), ("2+1", 4, usual), ("1+0", 1, Kernel::Rhel8)]
    {
        let cluster = TestCluster::started(ClusterSpec {
            geometry: geometry.to_owned(),
            kernel,
            ..spec(vec![server(devices, 64)])
        });
        let mut inodes = BTreeMap::new();
        for name in (0..devices).map(|n| format!("device{n}")).chain(["log".to_owned()]) {
            let inode = fs::metadata(cluster.server_file(&name)).expect("is there").ino();
            inodes.insert(inode, name);
        }
        let client = cluster.client(30);
        let file = client.open(b"/f", libc::O_WRONLY | libc::O_CREAT, 0o644).expect("opens");
        file.pwrite(&bytes(0, BLOCK), 0).expect("writes");
        file.fsync().expect("fsyncs");
        let tracing = match Tracing::start(cluster.directory()) {
            Ok(tracing) => tracing,
            Err(why) => {
                // The file system or the kernel is unsuitable, or the user is not root.
                return not_run(&format!("needs root, tracefs, and ext4 under target/: {why}"));
            }
        };
        for round in 1..=ROUNDS {
            let offset = (round * BLOCK) as u64;
            tracing.mark("begin");
            file.pwrite(&bytes(offset, BLOCK), offset).expect("writes");
            file.fsync().expect("fsyncs");
            tracing.mark("acknowledged");
        }
        let trace = tracing.stop();
        let events = events(&trace, &inodes, cluster.pid());
        let sent = events.iter().filter(|event| matches!(event, Event::Sent(_))).count();
        // The kernel traces a send when the call returns, so the trace may miss the last one.
        assert!(sent + 1 >= 2 * ROUNDS, "{sent} replies seen in {} events:\n{trace}", events.len());
        let found = violations(&events, &inodes);
        assert!(found.is_empty(), "{geometry}: {found:#?}\n{trace}");
        if devices == 1 {
            let (puts, found) = early_puts(&events, &inodes);
            assert!(puts * 10 >= ROUNDS * 9, "the replies to only {puts} puts were seen:\n{trace}");
            assert!(found.is_empty(), "replied before the flush: {found:#?}\n{trace}");
        }
        file.close().expect("closes");
    }
}

#[test]
fn a_missing_or_early_flush_is_found_in_a_trace() {
    use Event::{FlushBegins, FlushEnds, Mark, Sent, WriteBegins, WriteEnds};
    let inodes = BTreeMap::from([(1, "device0".to_owned()), (2, "log".to_owned())]);
    let log = [WriteBegins(2, 0), WriteEnds(2, 0, true)];
    let check = |device: &[Event], log: &[Event]| {
        let all = [&[Mark], device, log, &[Sent(64), Mark]].concat();
        violations(&all, &inodes).len()
    };
    let good = [WriteBegins(1, 8), WriteEnds(1, 8, false), FlushBegins(1, 7), FlushEnds(1, 7)];
    assert_eq!(check(&good, &log), 0);
    assert_eq!(check(&good[..3], &log), 1, "the flush had not ended");
    assert_eq!(check(&[good[0], good[2], good[1], good[3]], &log), 1, "it began before the end");
    let other = [good[0], FlushBegins(1, 8), good[1], good[2], FlushEnds(1, 8)];
    assert_eq!(check(&other, &log), 1, "the one that began after the end of the write is not over");
    assert_eq!(check(&[WriteBegins(1, 8), WriteEnds(1, 8, true)], &log), 0, "written durably");
    assert_eq!(check(&good, &[log[0], WriteEnds(2, 0, false)]), 1, "the log was not flushed");
    assert_eq!(check(&[], &log), 1, "nothing was written");
    let put = |events: &[Event]| {
        let round = [&[Mark], events, &[Sent(96), Mark, Sent(32)]].concat();
        early_puts(&round.repeat(3), &inodes)
    };
    let durable = [&good[..], &log, &[Sent(80)]].concat();
    assert_eq!(put(&durable), (3, Vec::new()));
    let early = [&good[..3], &log, &[Sent(80)], &good[3..]].concat();
    assert_eq!(put(&early).1.len(), 3, "the put was acknowledged before the flush had ended");
    let without = [&good[..], &[Sent(80)], &log].concat();
    assert_eq!(put(&without).1.len(), 3, "the put was acknowledged before its record was durable");
}
