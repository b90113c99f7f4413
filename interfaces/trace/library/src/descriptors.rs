//! The path and the offset of each descriptor. The table takes no lock and uses no heap. A program
//! that closes a descriptor while another thread uses it may get a wrong name in its trace.

use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicPtr, AtomicU8, AtomicU32, AtomicU64, AtomicUsize};

use bb_interpose::sys::call;
use bb_spool::{Event, Operation, PATH_BYTES_MAX};
use libc::c_int;

use crate::path::Path;
use crate::settings;
use crate::spool::{self, Spool};

const PAGE_ENTRIES: usize = 64;
/// After a longer pause between two calls, the kernel is asked for the offset. Another process may
/// have been started, and the question costs little in comparison.
const PAUSE_NS: u64 = 20_000;
/// The most calls in a row whose offset is computed without asking.
const UNCHECKED_MAX: u32 = 64;

const UNKNOWN: u8 = 0;
const UNNAMED: u8 = 1;
const NAMED: u8 = 2;
const TRACED: u8 = 3;

/// Zeros are an unknown descriptor.
struct Entry {
    state: AtomicU8,
    len: AtomicUsize,
    /// The file's number in the spool, or 0 until an event has carried its name.
    number: AtomicU32,
    /// The expected offset, or `u64::MAX`.
    offset: AtomicU64,
    last_call_ns: AtomicU64,
    /// The checks in a row that have confirmed the offset, and the calls until the next one.
    confirmed: AtomicU32,
    unchecked: AtomicU32,
}

/// Only the memory of the paths in use is touched.
#[repr(C)]
struct Page {
    entries: [Entry; PAGE_ENTRIES],
    paths: [[AtomicU8; PATH_BYTES_MAX]; PAGE_ENTRIES],
}

/// Room for the kernel's default maximum of 2^20 descriptors.
static PAGES: [AtomicPtr<Page>; 1 << 14] =
    [const { AtomicPtr::new(std::ptr::null_mut()) }; 1 << 14];
static PAGES_USED: AtomicUsize = AtomicUsize::new(0);

/// A place in the table.
#[derive(Clone, Copy)]
pub struct Descriptor {
    fd: c_int,
    entry: &'static Entry,
    path: &'static [AtomicU8; PATH_BYTES_MAX],
}

fn all() -> impl Iterator<Item = Descriptor> {
    let end = bb_interpose::sys::int(PAGES_USED.load(Acquire) * PAGE_ENTRIES);
    (0..end).filter_map(Descriptor::existing)
}

/// A child's spool has seen no name yet.
pub fn forget_numbers() {
    all().for_each(|descriptor| descriptor.entry.number.store(0, Relaxed));
    distrust_offsets();
}

/// After a fork, two processes move the offsets.
pub extern "C" fn distrust_offsets() {
    for Descriptor { entry, .. } in
        all().filter(|descriptor| descriptor.entry.state.load(Relaxed) == TRACED)
    {
        entry.confirmed.store(0, Relaxed);
        entry.unchecked.store(0, Relaxed);
    }
}

/// Forgets the descriptors from `first` to `last`, which were closed.
pub fn forget_range(first: u32, last: u32) {
    if spool::owns_memory() {
        all()
            .filter(|descriptor| (first..=last).contains(&descriptor.fd.cast_unsigned()))
            .for_each(Descriptor::forget);
    }
}

impl Descriptor {
    #[inline]
    pub fn existing(fd: c_int) -> Option<Self> {
        let number = usize::try_from(fd).ok()?;
        // SAFETY: a page is null or lives forever.
        let page = unsafe { PAGES.get(number / PAGE_ENTRIES)?.load(Acquire).as_ref() }?;
        let at = number % PAGE_ENTRIES;
        Some(Self { fd, entry: &page.entries[at], path: &page.paths[at] })
    }

    pub fn create(fd: c_int) -> Option<Self> {
        Self::existing(fd).or_else(|| {
            let index = usize::try_from(fd).ok()? / PAGE_ENTRIES;
            let (place, bytes) = (PAGES.get(index)?, size_of::<Page>());
            let address = spool::map(bytes, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS, -1).ok()?;
            let new = std::ptr::with_exposed_provenance_mut(address);
            if place.compare_exchange(std::ptr::null_mut(), new, AcqRel, Acquire).is_err() {
                let _ = call!(SYS_munmap, address, bytes);
            }
            PAGES_USED.fetch_max(index + 1, AcqRel);
            Self::existing(fd)
        })
    }

    /// The descriptor, if its calls are recorded. An inherited one gets its name here.
    #[inline]
    pub fn traced(fd: c_int) -> Option<Self> {
        if !settings::is_tracing() {
            return None;
        }
        let known =
            Self::existing(fd).filter(|descriptor| descriptor.entry.state.load(Acquire) != UNKNOWN);
        known.or_else(|| Self::adopt(fd)).filter(|descriptor| descriptor.is_traced())
    }

    #[inline]
    pub fn is_traced(self) -> bool {
        self.entry.state.load(Acquire) == TRACED
    }

    #[cold]
    #[inline(never)]
    fn adopt(fd: c_int) -> Option<Self> {
        bb_interpose::sys::fcntl(fd, libc::F_GETFD, 0).ok().filter(|_| spool::owns_memory())?;
        let (descriptor, errno, mut path) = (Self::create(fd)?, bb_interpose::errno(), Path::new());
        if path.read_link(fd) {
            descriptor.name(path.bytes());
        } else {
            descriptor.entry.state.store(UNNAMED, Release);
        }
        bb_interpose::set_errno(errno);
        Some(descriptor)
    }

    /// Takes the path without symbolic links instead, if only that is selected.
    #[inline(never)]
    pub fn resolve(self) {
        let mut path = Path::new();
        if !self.is_traced() && path.read_link(self.fd) && settings::selects(path.bytes()) {
            self.name(path.bytes());
        }
    }

    /// Enters a new descriptor.
    pub fn name(self, path: &[u8]) {
        self.forget();
        self.path.iter().zip(path).for_each(|(to, byte)| to.store(*byte, Relaxed));
        self.entry.len.store(path.len(), Relaxed);
        self.entry.offset.store(u64::MAX, Relaxed);
        self.entry.confirmed.store(0, Relaxed);
        self.entry.unchecked.store(0, Relaxed);
        // The time in a FIFO or on a terminal is that of waiting for another process.
        let is_pipe =
            || crate::calls::position(self.fd) < 0 && bb_interpose::errno() == libc::ESPIPE;
        self.entry
            .state
            .store(if settings::selects(path) && !is_pipe() { TRACED } else { NAMED }, Release);
    }

    /// Copies the path into an empty `path`. Returns false if it is not known.
    pub fn copy_path(self, path: &mut Path) -> bool {
        let is_named = self.entry.state.load(Acquire) >= NAMED;
        if is_named {
            path.push(
                self.path.iter().take(self.entry.len.load(Relaxed)).map(|byte| byte.load(Relaxed)),
            );
        }
        is_named
    }

    /// Removes the entry, and returns the number that the collector knows it by.
    pub fn remove(self) -> u32 {
        self.entry.state.store(UNKNOWN, Release);
        self.entry.number.swap(0, Relaxed)
    }

    pub fn forget(self) {
        let has_number = self.entry.number.load(Relaxed) != 0;
        // A forked child resets its parent's numbers when it gets its own spool.
        let spool = has_number.then(|| Spool::of(true)).flatten();
        if let (Some(spool), file @ 1..) = (spool, self.remove()) {
            spool.push(Event { operation: Operation::Forget, file, ..Event::default() }, b"");
        }
    }

    #[inline]
    pub fn record(self, spool: Spool, event: Event) {
        match self.entry.number.load(Acquire) {
            0 => self.record_with_name(spool, event),
            file => drop(spool.push(Event { file, ..event }, b"")),
        }
    }

    #[cold]
    #[inline(never)]
    fn record_with_name(self, spool: Spool, event: Event) {
        let (mut path, file) = (Path::new(), spool.new_file_number());
        if self.copy_path(&mut path) && spool.push(Event { file, ..event }, path.bytes()) {
            self.entry.number.store(file, Release);
        }
    }

    pub fn note_seek(self, offset: u64) {
        self.entry.offset.store(offset, Relaxed);
    }

    /// The offset at which a call has just transferred `bytes`. A system call for each would double
    /// the tracer's cost, so an offset that the kernel keeps confirming is checked less often.
    #[inline]
    pub fn advance(self, bytes: u64, start_ns: u64, end_ns: u64) -> u64 {
        let entry = self.entry;
        let (expected, unchecked) = (entry.offset.load(Relaxed), entry.unchecked.load(Relaxed));
        let is_soon = end_ns.wrapping_sub(entry.last_call_ns.load(Relaxed)) < PAUSE_NS;
        entry.last_call_ns.store(start_ns, Relaxed);
        let start = if unchecked > 0 && is_soon {
            entry.unchecked.store(unchecked - 1, Relaxed);
            expected
        } else {
            self.check(expected, bytes)
        };
        entry.offset.store(start.wrapping_add(bytes), Relaxed);
        start
    }

    fn check(self, expected: u64, bytes: u64) -> u64 {
        let end = crate::calls::position(self.fd);
        // A device may stay at 0, or have no offset. Its bytes are counted instead.
        let found = u64::try_from(end).ok().and_then(|end| end.checked_sub(bytes));
        let start = found.unwrap_or(if expected == u64::MAX { 0 } else { expected });
        let confirmed = if start == expected {
            self.entry.confirmed.load(Relaxed).saturating_add(1)
        } else {
            0
        };
        self.entry.confirmed.store(confirmed, Relaxed);
        self.entry
            .unchecked
            .store(confirmed.saturating_sub(UNCHECKED_MAX).min(UNCHECKED_MAX), Relaxed);
        start
    }
}
