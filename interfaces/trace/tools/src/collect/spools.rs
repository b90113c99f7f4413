//! Finds and drains the spools of a run's processes on this host.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;

use bb_health::text;
use bb_icf::{Icf, Run};
use bb_spool::{Event, Identity, LARGE_BYTES, Operation, Ring, SMALL_BYTES};
use rustix::fs::{FlockOperation, flock};

use super::batch::Batch;
use super::output::Output;
use super::starts::{Starts, is_gone};
use crate::clock::{SECOND_NS, now_ns};
use crate::format::{Chunk, Process, Spells};

/// A mapped spool.
struct Mapping {
    file: File,
    start: *mut libc::c_void,
    bytes: usize,
}

impl Mapping {
    /// `None` until the process has given the file its size.
    fn new(path: &Path) -> Option<Self> {
        // The close of a writable descriptor would wake the collector.
        let bytes = usize::try_from(path.symlink_metadata().ok()?.len()).ok();
        let bytes = bytes.filter(|size| [LARGE_BYTES, SMALL_BYTES].contains(size))?;
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .custom_flags(libc::O_NOFOLLOW)
            .open(path)
            .ok()?;
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: this creates a new mapping.
        let start = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                bytes,
                protection,
                libc::MAP_SHARED,
                file.as_raw_fd(),
                0,
            )
        };
        (start != libc::MAP_FAILED).then(|| Self { file, start, bytes })
    }

    fn ring(&self) -> Option<Ring<'_>> {
        // SAFETY: the mapping has this size and lives as long as `self`. All access to it is atomic.
        Ring::new(unsafe {
            std::slice::from_raw_parts(self.start.cast::<AtomicU64>(), self.bytes / 8)
        })
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: no reference into the mapping remains.
        unsafe { libc::munmap(self.start, self.bytes) };
    }
}

/// The part of a process's trace that is not written yet.
struct Pending {
    process: Process,
    batch: Batch,
    dropped: u64,
    /// Whether the trace has the process even if it has no event.
    is_listed: bool,
    is_counted: bool,
    stored_ns: u64,
}

impl Pending {
    fn store(&mut self, has_ended: bool, output: &mut Output<'_>) {
        let (events, dropped) = (self.batch.events, self.dropped);
        let is_new = self.is_listed && !self.is_counted;
        self.stored_ns = now_ns();
        if events + dropped > 0 || is_new || has_ended && self.is_counted {
            output.outcome.processes += u64::from(!std::mem::replace(&mut self.is_counted, true));
            let chunk = Chunk {
                process: Some(self.process.clone()),
                has_ended,
                dropped,
                ..self.batch.take()
            };
            self.dropped = if output.write(chunk, events) { 0 } else { dropped + events };
        }
    }

    fn count_dropped(&mut self, count: u64, output: &mut Output<'_>) {
        self.dropped += count;
        output.outcome.dropped += count;
    }

    /// Returns true if the process waits until its events are stored.
    fn add(
        &mut self,
        event: &Event,
        name: &[u8],
        starts: &mut Starts,
        output: &mut Output<'_>,
    ) -> bool {
        let pid = u32::try_from(event.offset).unwrap_or(0);
        match event.operation {
            Operation::Flush => return true,
            Operation::Forget => self.batch.forget(event.file),
            Operation::Exec if event.errno == 0 => starts.expect(pid, name, event.start_ns),
            Operation::Exec => starts.cancel(pid),
            Operation::Unseen => {
                let (program, interface) = (text::path(&self.process.program), text::path(name));
                output.note_missing_calls(format!(
                    "'{program}' uses {interface}, whose reads and writes the tracer cannot time"
                ));
            }
            _ if !self.batch.add(event, name) => self.count_dropped(1, output),
            _ if self.batch.is_full() => self.store(false, output),
            _ => {}
        }
        false
    }
}

struct Spool {
    mapping: Mapping,
    pending: Pending,
    /// When the ring was last empty, or its tail last moved.
    advanced_ns: u64,
    is_exiting: bool,
}

impl Spool {
    fn drain(&mut self, has_ended: bool, starts: &mut Starts, output: &mut Output<'_>) {
        let Some(ring) = self.mapping.ring() else { return };
        let (tail, now) = (ring.tail(), now_ns());
        // A signal handler can jump out of the tracer, and leave its event unfinished.
        let skips = has_ended || now - self.advanced_ns > SECOND_NS;
        ring.drain(has_ended, |event, name| {
            self.is_exiting |= self.pending.add(event, name, starts, output);
        });
        if skips && ring.tail() == tail && ring.head() != tail {
            ring.drain(true, |event, name| {
                self.is_exiting |= self.pending.add(event, name, starts, output);
            });
        }
        if ring.tail() != tail || ring.head() == tail {
            self.advanced_ns = now;
        }
        self.pending.count_dropped(ring.take_dropped(), output);
        if has_ended || now.saturating_sub(self.pending.stored_ns) >= SECOND_NS {
            self.pending.store(has_ended, output);
        }
    }
}

pub struct Spools<'a> {
    directory: &'a Path,
    detail: u32,
    all: BTreeMap<PathBuf, Spool>,
}

impl<'a> Spools<'a> {
    pub fn new(run: &'a Run, icf: &Icf) -> Self {
        use rustix::process::{Resource, getrlimit, setrlimit};
        // Each process takes a descriptor.
        let limit = getrlimit(Resource::Nofile);
        let _ = setrlimit(
            Resource::Nofile,
            rustix::process::Rlimit { current: limit.maximum, ..limit },
        );
        Self { directory: &run.spools, detail: icf.detail, all: BTreeMap::new() }
    }

    pub fn count(&self) -> usize {
        self.all.len()
    }

    pub fn pids(&self) -> BTreeSet<u32> {
        self.all.values().map(|spool| spool.pending.process.pid).collect()
    }

    fn open(&self, path: &Path) -> Option<(Identity, Spool)> {
        let mapping = Mapping::new(path)?;
        let (identity, program) = mapping.ring()?.identity()?;
        let Identity { pid, parent, rank, start_ns, .. } = identity;
        let pending = Pending {
            process: Process { pid, parent, rank, program, start_ns },
            batch: Batch::new(self.detail, Spells::new(pid, start_ns)),
            dropped: 0,
            is_listed: identity.is_traced && identity.is_exec,
            is_counted: false,
            stored_ns: now_ns(),
        };
        Some((identity, Spool { mapping, pending, advanced_ns: now_ns(), is_exiting: false }))
    }

    /// Opens new spools, and finishes those whose process has ended.
    pub fn scan(&mut self, starts: &mut Starts, output: &mut Output<'_>) {
        let paths =
            fs::read_dir(self.directory).into_iter().flatten().flatten().map(|entry| entry.path());
        for path in paths.filter(|path| !self.all.contains_key(path)).collect::<Vec<_>>() {
            let pid =
                path.file_name().and_then(|name| name.to_str()?.split('-').next()?.parse().ok());
            let was_gone = pid.is_none_or(is_gone);
            if let Some((identity, spool)) = self.open(&path) {
                if identity.is_exec {
                    starts.arrive(identity.pid, identity.start_ns);
                }
                self.all.insert(path, spool);
            } else if was_gone {
                let _ = fs::remove_file(path);
            }
        }
        let is_free = |_: &PathBuf, spool: &mut Spool| {
            flock(&spool.mapping.file, FlockOperation::NonBlockingLockExclusive).is_ok()
        };
        let mut ended: Vec<_> = self.all.extract_if(.., is_free).collect();
        ended.sort_by_key(|(_, spool)| spool.pending.process.start_ns);
        for (path, mut spool) in ended {
            spool.drain(true, starts, output);
            let _ = fs::remove_file(path);
        }
    }

    pub fn drain(&mut self, starts: &mut Starts, output: &mut Output<'_>) {
        self.all.values_mut().for_each(|spool| spool.drain(false, starts, output));
        if self.all.values().any(|spool| spool.is_exiting) {
            self.scan(starts, output);
            for (path, spool) in &mut self.all {
                spool.pending.store(spool.is_exiting, output);
                if spool.is_exiting {
                    // The collector may be killed before it sees the end.
                    let _ = fs::remove_file(path);
                }
            }
            output.flush(true);
            for spool in self.all.values_mut() {
                spool.is_exiting = false;
                spool.mapping.ring().inspect(Ring::mark_stored);
            }
        }
    }

    pub fn store_all(&mut self, output: &mut Output<'_>) {
        self.all.values_mut().for_each(|spool| spool.pending.store(false, output));
    }

    /// Returns false if a process has just created its spool. After a success, a further process
    /// starts a new collector.
    pub fn remove_directory(&self) -> bool {
        fs::remove_dir(self.directory)
            .err()
            .is_none_or(|error| error.kind() != std::io::ErrorKind::DirectoryNotEmpty)
    }
}
