//! The layer `cache`: puts the process's page cache in front of the files that the icf file selects.

use std::ffi::{CStr, CString};
use std::ops::Range;
use std::os::fd::{FromRawFd, OwnedFd};
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU64};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use bb_cache::{ALIGNMENT, Access, Activity, Cache, Device, Handle, Host, Settings, Stamp};
use bb_client::Consistency;
use bb_client::private_fd::{GuardedFd, is_private};
use bb_hosted::mpi;
use bb_icf::{CacheSettings, Section};
use bb_intercept::{Errno, File, Layer, Lock, LockOwner, Opening, Result};
use bb_interpose::sys::{self, call};
use bb_spool::Operation;
use libc::c_int;

use crate::mount::BUFFER;

/// The cache's descriptors leave this share of the process's limit to the program.
const DESCRIPTORS_DIVISOR: u64 = 8;
/// A write from here on may exceed the largest file, which only the kernel knows.
const OFFSET_MAX: u64 = 1 << 43;

/// Null until the first use, and again in a forked child. The values are never freed.
static CACHE: AtomicPtr<Cache> = AtomicPtr::new(std::ptr::null_mut());
static DESCRIPTORS: AtomicU64 = AtomicU64::new(0);
/// The address of the tracer's `bb_trace_cache`, or 0.
// SAFETY: the name is a C string.
static TRACER: LazyLock<usize> = LazyLock::new(|| unsafe {
    libc::dlsym(libc::RTLD_DEFAULT, c"bb_trace_cache".as_ptr()) as usize
});

pub struct CacheLayer {
    section: &'static Section,
    settings: CacheSettings,
}

impl CacheLayer {
    pub fn new(section: &'static Section, settings: CacheSettings) -> Self {
        LazyLock::force(&TRACER);
        Self { section, settings }
    }
}

fn existing_cache() -> Option<&'static Cache> {
    // SAFETY: the pointer is null or lives forever.
    unsafe { CACHE.load(Acquire).as_ref() }
}

fn cache(settings: CacheSettings) -> &'static Cache {
    loop {
        if let Some(cache) = existing_cache() {
            return cache;
        }
        let count = |value: u64| usize::try_from(value).unwrap_or(usize::MAX);
        let settings = Settings {
            pages: count(settings.bytes / settings.page_bytes),
            page_bytes: count(settings.page_bytes),
            prefetch_pages: settings.prefetch_pages.into(),
            threads: settings.threads,
        };
        // The loser of a race leaks a few bytes.
        let new = Box::into_raw(Box::new(Cache::new(settings, Box::new(ThisProcess))));
        let _ = CACHE.compare_exchange(std::ptr::null_mut(), new, AcqRel, Acquire);
    }
}

/// True if other processes must see the transfers of an open with these flags at once.
fn is_shared_at_once(flags: libc::c_int) -> bool {
    match BUFFER.consistency {
        Consistency::Auto => flags & libc::O_ACCMODE != libc::O_RDONLY && mpi::has_launcher(),
        chosen => chosen == Consistency::Strict,
    }
}

impl Layer for CacheLayer {
    fn wants(&self, opening: &Opening<'_>) -> bool {
        // The size of these files says nothing about their contents.
        let is_generated = [&b"/proc/"[..], b"/sys/"].iter().any(|it| opening.path.starts_with(it));
        !is_generated
            && self.section.rule(opening.path).is_some_and(|rule| rule.is_cached)
            && !is_shared_at_once(opening.flags)
    }

    fn attach(&self, opening: &Opening<'_>, below: Box<dyn File>) -> Box<dyn File> {
        Box::new(CachedFile {
            below: below.into(),
            name: CString::new(opening.path).unwrap_or_default(),
            flags: opening.flags,
            is_kernel_file: opening.is_kernel_file,
            settings: self.settings,
            handle: OnceLock::new(),
            has_written: AtomicBool::new(false),
        })
    }

    fn settle(&self) {
        existing_cache().inspect(|cache| cache.settle());
    }

    fn owns_descriptor(&self, fd: c_int) -> bool {
        existing_cache().is_some() && is_private(fd)
    }

    fn reset_after_fork(&self) {
        CACHE.store(std::ptr::null_mut(), Release);
    }
}

struct ThisProcess;

fn clock(id: libc::clockid_t) -> Duration {
    let mut now = sys::timespec(Duration::ZERO);
    // SAFETY: the pointer is writable.
    unsafe { libc::clock_gettime(id, &raw mut now) };
    Duration::new(now.tv_sec.cast_unsigned(), now.tv_nsec.try_into().unwrap_or(0))
}

impl Host for ThisProcess {
    fn now_ns(&self) -> u64 {
        clock(libc::CLOCK_MONOTONIC).as_nanos().try_into().unwrap_or(u64::MAX)
    }

    fn spawn(&self, run: Box<dyn FnOnce() + Send>) -> bool {
        bb_intercept::spawn("burstbay-paio", run).is_ok()
    }

    fn note(&self, activity: Activity, name: &CStr, start_ns: u64, bytes: Range<u64>) {
        type Note = extern "C-unwind" fn(u32, *const libc::c_char, u64, u64, u64);
        let operation = match activity {
            Activity::Load => Operation::CacheLoad,
            Activity::Prefetch => Operation::CachePrefetch,
            Activity::Store => Operation::CacheStore,
            Activity::Evict => Operation::CacheEvict,
        };
        if *TRACER != 0 {
            // SAFETY: this is the function's type.
            let note = unsafe { std::mem::transmute::<usize, Note>(*TRACER) };
            note(operation as u32, name.as_ptr(), start_ns, bytes.start, bytes.end - bytes.start);
        }
    }
}

/// A descriptor of the cache. Its threads cannot use the program's, which may be replaced at any time.
struct Reopened(GuardedFd);

impl Reopened {
    fn new(fd: c_int, flags: c_int) -> Option<Self> {
        let mut limit = libc::rlimit64 { rlim_cur: 0, rlim_max: 0 };
        call!(SYS_prlimit64, 0, libc::RLIMIT_NOFILE, 0, &raw mut limit).ok()?;
        if DESCRIPTORS.load(Relaxed) >= limit.rlim_cur / DESCRIPTORS_DIVISOR {
            return None;
        }
        let opened = sys::open(&sys::proc_path(fd), flags | libc::O_CLOEXEC, 0).ok()?;
        // SAFETY: the descriptor is new and has no other owner.
        let guarded = GuardedFd::private(unsafe { OwnedFd::from_raw_fd(opened.release()) }).ok()?;
        DESCRIPTORS.fetch_add(1, Relaxed);
        Some(Self(guarded))
    }

    fn number(&self) -> Result<c_int> {
        self.0.checked().map_err(|_| Errno(libc::EIO))
    }
}

impl Drop for Reopened {
    fn drop(&mut self) {
        DESCRIPTORS.fetch_sub(1, Relaxed);
    }
}

/// The file below the cache. A file of the buffer needs no descriptor.
struct Below {
    file: Arc<dyn File>,
    buffered: Option<Reopened>,
    direct: Option<Reopened>,
}

impl Below {
    /// Uses `O_DIRECT` if the transfer is aligned and the file system accepts it.
    fn transfer(
        &self,
        aligned: [u64; 3],
        mut call: impl FnMut(c_int) -> Result<usize>,
    ) -> Result<usize> {
        let is_aligned = aligned.iter().all(|it| it.is_multiple_of(ALIGNMENT as u64));
        match self.direct.as_ref().filter(|_| is_aligned).map(|it| call(it.number()?)) {
            None | Some(Err(Errno(libc::EINVAL))) => {
                call(self.buffered.as_ref().map_or(Ok(-1), Reopened::number)?)
            }
            Some(result) => result,
        }
    }
}

impl Device for Below {
    fn read_at(&self, out: &mut [u8], offset: u64) -> bb_cache::Result<usize> {
        let shape = [out.as_ptr().addr() as u64, out.len() as u64, offset];
        self.transfer(shape, |fd| self.file.read_at(fd, &mut [&mut *out], offset))
            .map_err(|it| it.0)
    }

    fn write_at(&self, mut data: &[u8], mut offset: u64) -> bb_cache::Result<()> {
        while !data.is_empty() {
            let shape = [data.as_ptr().addr() as u64, data.len() as u64, offset];
            match self.transfer(shape, |fd| self.file.write_at(fd, &[data], offset)) {
                Ok(0) => return Err(libc::EIO),
                Ok(len) => (data, offset) = (&data[len..], offset + len as u64),
                Err(Errno(libc::EINTR)) => {}
                Err(Errno(errno)) => return Err(errno),
            }
        }
        Ok(())
    }

    fn stamp(&self) -> bb_cache::Result<Stamp> {
        let fd = self.buffered.as_ref().map_or(Ok(-1), Reopened::number);
        let stat = fd.and_then(|fd| self.file.stat(fd)).map_err(|it| it.0)?;
        let changed = Duration::new(
            stat.st_ctime.cast_unsigned(),
            stat.st_ctime_nsec.try_into().unwrap_or(0),
        );
        // Lustre's times have only seconds, and those of other file systems advance in ticks.
        let tick = Duration::from_millis(if stat.st_ctime_nsec == 0 { 2_000 } else { 20 });
        let is_recent = clock(libc::CLOCK_REALTIME).saturating_sub(changed) < tick;
        Ok(Stamp {
            size: stat.st_size.cast_unsigned(),
            changed: (stat.st_ctime, stat.st_ctime_nsec),
            is_recent,
        })
    }
}

struct CachedFile {
    below: Arc<dyn File>,
    name: CString,
    flags: c_int,
    is_kernel_file: bool,
    settings: CacheSettings,
    /// Set at the first use, because a forked child must not block before it.
    handle: OnceLock<Handle>,
    has_written: AtomicBool,
}

/// Makes an invalid buffer fault before the cache is locked. The other files can then still be
/// written back.
fn touch(buffer: &[u8]) {
    // SAFETY: the pointer comes from a reference.
    let read = |byte: &u8| _ = unsafe { std::ptr::read_volatile(byte) };
    buffer.iter().step_by(ALIGNMENT).chain(buffer.last()).for_each(read);
}

impl CachedFile {
    fn device(&self, fd: c_int) -> Option<(Arc<dyn Device>, Access)> {
        let mode = self.flags & libc::O_ACCMODE;
        let mut below = Below { file: self.below.clone(), buffered: None, direct: None };
        if self.is_kernel_file {
            let flags = mode | self.flags & libc::O_NOATIME;
            below.buffered = Some(Reopened::new(fd, flags)?);
            let is_direct = self.settings.is_direct || self.flags & libc::O_DIRECT != 0;
            below.direct = is_direct.then(|| Reopened::new(fd, flags | libc::O_DIRECT)).flatten();
        }
        Some((
            Arc::new(below),
            Access { reads: mode != libc::O_WRONLY, writes: mode != libc::O_RDONLY },
        ))
    }

    fn handle(&self, fd: c_int, may_cache: bool) -> Result<&Handle> {
        if let Some(handle) = self.handle.get() {
            return Ok(handle);
        }
        let (stat, may_cache) =
            (self.below.stat(fd)?, may_cache && self.flags & libc::O_DSYNC == 0);
        let device = || may_cache.then(|| self.device(fd)).flatten();
        Ok(self.handle.get_or_init(|| {
            Handle::open(cache(self.settings), (stat.st_dev, stat.st_ino), &self.name, device)
        }))
    }

    /// Runs a call below, after the dirty data has arrived there.
    fn flushed<T>(&self, fd: c_int, call: impl FnOnce(&dyn File) -> Result<T>) -> Result<T> {
        self.handle(fd, true)?.flush().map_err(Errno).and_then(|()| call(&*self.below))
    }

    /// Like [`Self::flushed`], for a call after which the clean data may be outdated.
    fn changing<T>(&self, fd: c_int, call: impl FnOnce(&dyn File) -> Result<T>) -> Result<T> {
        let result = self.flushed(fd, call);
        self.handle(fd, true)?.invalidate().map_err(Errno).and(result)
    }

    fn bypassed(&self, fd: c_int, is_mapped: bool) -> Result<&dyn File> {
        self.handle(fd, false)?.bypass(is_mapped);
        Ok(&*self.below)
    }
}

impl File for CachedFile {
    fn below(&self) -> Option<&dyn File> {
        Some(&*self.below)
    }

    fn read_at(&self, fd: c_int, buffers: &mut [&mut [u8]], offset: u64) -> Result<usize> {
        let (handle, mut done) = (self.handle(fd, true)?, 0);
        for at in 0..buffers.len() {
            touch(buffers[at]);
            match handle.read(buffers[at], offset + done as u64) {
                Ok(None) => return self.below.read_at(fd, buffers, offset),
                Ok(Some(len)) if len == buffers[at].len() => done += len,
                Err(errno) if done == 0 => return Err(Errno(errno)),
                short => return Ok(done + short.ok().flatten().unwrap_or(0)),
            }
        }
        Ok(done)
    }

    fn write_at(&self, fd: c_int, buffers: &[&[u8]], offset: u64) -> Result<usize> {
        let (handle, mut done) = (self.handle(fd, true)?, 0);
        if offset >= OFFSET_MAX {
            handle.bypass(false);
        } else if !self.has_written.swap(true, Relaxed) {
            // A shell does not check its close, and most of its files get one write.
            return self
                .write_at(fd, buffers, offset)
                .and_then(|len| handle.flush().map(|()| len).map_err(Errno));
        }
        for buffer in buffers {
            touch(buffer);
            match handle.write(buffer, offset + done as u64).map_err(Errno)? {
                Some(len) => done += len,
                None => return self.below.write_at(fd, buffers, offset),
            }
        }
        Ok(done)
    }

    fn append(&self, fd: c_int, buffers: &[&[u8]]) -> Result<(usize, u64)> {
        self.bypassed(fd, false)?.append(fd, buffers)
    }

    fn size(&self, fd: c_int) -> Result<u64> {
        let _ = self.flushed(fd, |_| Ok(()));
        self.below.size(fd)
    }

    fn stat(&self, fd: c_int) -> Result<libc::stat> {
        existing_cache().inspect(|cache| cache.settle());
        self.below.stat(fd)
    }

    fn truncate(&self, fd: c_int, size: u64) -> Result<()> {
        self.changing(fd, |below| below.truncate(fd, size))
    }

    fn allocate(&self, fd: c_int, mode: c_int, offset: u64, len: u64) -> Result<()> {
        self.changing(fd, |below| below.allocate(fd, mode, offset, len))
    }

    fn find_extent(&self, fd: c_int, offset: u64, is_hole: bool) -> Result<u64> {
        self.flushed(fd, |below| below.find_extent(fd, offset, is_hole))
    }

    /// MPI-IO relies on seeing the other ranks' writes after a sync.
    fn sync(&self, fd: c_int) -> Result<()> {
        self.changing(fd, |below| below.sync(fd))
    }

    fn write_back(&self, fd: c_int) -> Result<()> {
        self.handle
            .get()
            .map_or(Ok(()), Handle::flush)
            .map_err(Errno)
            .and(self.below.write_back(fd))
    }

    fn invalidate(&self, fd: c_int) -> Result<()> {
        self.below.invalidate(fd)?;
        self.handle.get().map_or(Ok(()), Handle::invalidate).map_err(Errno)
    }

    fn bypass(&self, fd: c_int, is_mapped: bool) -> Result<()> {
        self.bypassed(fd, is_mapped).map(drop)
    }

    fn set_lock(&self, fd: c_int, owner: LockOwner, lock: &Lock, patience: Duration) -> Result<()> {
        if lock.kind != bb_intercept::LockKind::Unlocked {
            self.bypass(fd, false)?;
        }
        self.below.set_lock(fd, owner, lock, patience)
    }

    fn map(
        &self,
        fd: c_int,
        is_shared: bool,
        mmap: &dyn Fn(c_int) -> Result<usize>,
    ) -> Result<usize> {
        self.bypassed(fd, true)?.map(fd, is_shared, mmap)
    }

    fn close(&self, fd: c_int) -> Result<()> {
        self.handle.get().map_or(Ok(()), Handle::close).map_err(Errno).and(self.below.close(fd))
    }
}
