//! This process's spool. The process keeps no descriptor for it: its mapping holds a lock on the
//! file, which tells the collector when the process has ended or called exec.

use std::cell::Cell;
use std::ffi::{CStr, CString, OsString};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicPtr, AtomicU32, AtomicU64, AtomicUsize};
use std::time::Duration;

use bb_interpose::detached::{self, Inherited};
use bb_interpose::sys::{self, Fd, call};
use bb_interpose::{Errno, Result};
use bb_spool::{Event, Identity, LARGE_BYTES, Operation, Ring, SMALL_BYTES};
use libc::{c_int, c_void};

use crate::settings::{self, Settings};

/// How long a process waits for a collector that makes no progress. It then drops events until the
/// collector continues.
const PATIENCE_NS: u64 = 2_000_000_000;
const PAUSE: Duration = Duration::from_micros(200);
/// The launcher limits the path of the spools' directory.
const PATH_BYTES: usize = 512;

const NEW: u32 = 0;
const STARTING: u32 = 1;
const READY: u32 = 2;
const FAILED: u32 = 3;

/// The kernel zeroes this in any child that has its own memory, however that was created.
#[repr(C)]
struct Process {
    state: AtomicU32,
    pid: AtomicU32,
    files: AtomicU32,
    words: AtomicPtr<AtomicU64>,
    bytes: AtomicUsize,
    start_ns: AtomicU64,
    /// The reader's position plus one, when the process last gave up waiting.
    stalled_at: AtomicU64,
}

static PROCESS: AtomicPtr<Process> = AtomicPtr::new(std::ptr::null_mut());
/// The last id of a process that has used this memory.
static LAST_PID: AtomicU32 = AtomicU32::new(0);

thread_local! {
    /// The ids of the process and of this thread.
    static THREAD: Cell<(u32, u32)> = const { Cell::new((0, 0)) };
}

unsafe extern "C" {
    fn on_exit(function: extern "C" fn(c_int, *mut c_void), argument: *mut c_void) -> c_int;
    fn fcloseall() -> c_int;
}

#[inline]
pub fn now_ns() -> u64 {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer is writable.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut now) };
    (now.tv_sec * 1_000_000_000 + now.tv_nsec).cast_unsigned()
}

pub fn map(bytes: usize, flags: c_int, fd: c_int) -> Result<usize> {
    call!(SYS_mmap, 0, bytes, libc::PROT_READ | libc::PROT_WRITE, flags, fd, 0)
}

#[inline]
fn process() -> Option<&'static Process> {
    // SAFETY: the pointer is null, or a page that is never unmapped. Zeros are a valid value.
    unsafe { PROCESS.load(Acquire).as_ref() }
}

/// Creates the spool of a new program.
pub fn start() {
    let (bytes, Some(settings)) = (sys::page_bytes(), settings::get()) else { return };
    let Ok(page) = map(bytes, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS, -1) else { return };
    // Before Linux 4.14, only the fork handler resets the page.
    let _ = call!(SYS_madvise, page, bytes, libc::MADV_WIPEONFORK);
    PROCESS.store(std::ptr::with_exposed_provenance_mut(page), Release);
    Spool::of(settings.section.is_some());
    settings::begin();
    if host_name() != settings.run.host {
        // SAFETY: the function has the right type. It runs after the program's destructors.
        unsafe { on_exit(at_exit, std::ptr::null_mut()) };
    }
}

fn host_name() -> OsString {
    // SAFETY: zeros are a valid `utsname`, whose fields the kernel ends with a NUL.
    unsafe {
        let mut names: libc::utsname = std::mem::zeroed();
        libc::uname(&raw mut names);
        std::ffi::OsStr::from_bytes(CStr::from_ptr(names.nodename.as_ptr()).to_bytes()).into()
    }
}

/// Makes a forked child create its own spool at its first event.
pub fn leave_to_parent() {
    if let Some(process) = process() {
        process.state.store(NEW, Release);
        process.pid.store(std::process::id(), Relaxed);
    }
}

/// False in the child of vfork(2), which shares the parent's memory but not its descriptors.
pub fn owns_memory() -> bool {
    let pid = process().map_or(0, |process| process.pid.load(Relaxed));
    pid == 0 || pid == std::process::id()
}

/// A batch system kills the collector of another host as soon as the last rank has exited.
extern "C" fn at_exit(_: c_int, _: *mut c_void) {
    // SAFETY: glibc's function only flushes the streams, as exit(3) is about to.
    unsafe { fcloseall() };
    let Some(spool) = Spool::of(false) else { return };
    let (position, deadline) = (spool.ring.head(), now_ns() + PATIENCE_NS);
    if spool.push(Event { operation: Operation::Flush, ..Event::default() }, b"") {
        spool.process.wake_collector();
        while spool.ring.stored() <= position && now_ns() < deadline {
            pause();
        }
    }
}

fn pause() {
    let time = sys::timespec(PAUSE);
    let _ = call!(SYS_nanosleep, &raw const time, 0);
}

fn start_collector(settings: &Settings) -> std::io::Result<()> {
    let join = |(name, value): &(OsString, OsString)| {
        CString::new([name.as_bytes(), b"=", value.as_bytes()].concat())
    };
    let environment =
        settings.environment.iter().filter(|(name, _)| name != "LD_PRELOAD").map(join);
    let error = |Errno(errno)| std::io::Error::from_raw_os_error(errno);
    let null = sys::open(c"/dev/null", libc::O_RDWR | libc::O_CLOEXEC, 0).map_err(error)?;
    let null = Fd(sys::fcntl(null.0, libc::F_DUPFD_CLOEXEC, 3).map_err(error)?);
    let program = CString::new(settings.run.bbctl.as_os_str().as_bytes())?;
    let environment = environment.collect::<std::result::Result<Vec<_>, _>>()?;
    let words = [c"bbctl", c"trace", c"collect"];
    detached::start(&program, &words, &environment, Inherited::Streams([null.0; 3])).map(drop)
}

impl Process {
    /// Runs `call` with the path of the spool, or of its directory.
    fn with_path<T>(&self, is_directory: bool, call: impl FnOnce(&CStr) -> Result<T>) -> Result<T> {
        let (mut bytes, too_long) = ([0; PATH_BYTES], Errno(libc::ENAMETOOLONG));
        let mut rest = &mut bytes[..];
        let directory = settings::get().ok_or(too_long)?.run.spools.as_os_str().as_bytes();
        rest.write_all(directory).map_err(|_| too_long)?;
        if !is_directory {
            let (pid, start_ns) = (self.pid.load(Relaxed), self.start_ns.load(Relaxed));
            write!(rest, "/{pid}-{start_ns}").map_err(|_| too_long)?;
        }
        call(CStr::from_bytes_until_nul(&bytes).map_err(|_| too_long)?)
    }

    fn wake_collector(&self) {
        let _ =
            self.with_path(false, |path| call!(SYS_utimensat, libc::AT_FDCWD, path.as_ptr(), 0, 0));
    }

    /// The process that creates the directory starts the collector, which exits only after it has
    /// removed that directory.
    fn create_file(&self, settings: &Settings) -> Result<Fd> {
        let flags = libc::O_RDWR | libc::O_CREAT | libc::O_EXCL | libc::O_CLOEXEC;
        let create = || self.with_path(false, |path| sys::open(path, flags, 0o600));
        let change_mode = |path: &CStr| call!(SYS_fchmodat, libc::AT_FDCWD, path.as_ptr(), 0o700);
        loop {
            // The directory's name is visible to all users, and another may have taken it.
            let found = self.with_path(true, |path| {
                sys::stat_at(libc::AT_FDCWD, path, libc::AT_SYMLINK_NOFOLLOW)
            });
            // SAFETY: the call has no preconditions.
            if found.is_ok_and(|stat| stat.st_uid != unsafe { libc::geteuid() }) {
                return Err(Errno(libc::EACCES));
            }
            match found.and_then(|_| create()) {
                Err(Errno(libc::ENOENT)) => {}
                file => return file,
            }
            match self
                .with_path(true, |path| call!(SYS_mkdirat, libc::AT_FDCWD, path.as_ptr(), 0o700))
            {
                Err(Errno(libc::EEXIST)) => continue,
                made => made.and_then(|_| self.with_path(true, change_mode))?,
            };
            let file = create();
            return match start_collector(settings) {
                Ok(()) => file,
                Err(error) => {
                    self.remove();
                    let text = format!("burstbay: cannot start the trace's collector: {error}\n");
                    let _ = call!(SYS_write, libc::STDERR_FILENO, text.as_ptr(), text.len());
                    Err(Errno(libc::ECHILD))
                }
            };
        }
    }

    fn remove(&self) {
        for (is_directory, flags) in [(false, 0), (true, libc::AT_REMOVEDIR)] {
            let _ = self.with_path(is_directory, |path| {
                call!(SYS_unlinkat, libc::AT_FDCWD, path.as_ptr(), flags)
            });
        }
    }

    fn create(&self, is_large: bool) -> Result<()> {
        let settings = settings::get().ok_or(Errno(libc::EINVAL))?;
        let (pid, start_ns) = (std::process::id(), now_ns());
        self.pid.store(pid, Relaxed);
        self.start_ns.store(start_ns, Relaxed);
        let file = self.create_file(settings)?;
        // A mapping without storage could raise SIGBUS, and a size above the limit SIGXFSZ.
        let mut limit = libc::rlimit64 { rlim_cur: 0, rlim_max: 0 };
        call!(SYS_prlimit64, 0, libc::RLIMIT_FSIZE, 0, &raw mut limit)?;
        let allocate = |bytes: &usize| {
            *bytes as u64 <= limit.rlim_cur && call!(SYS_fallocate, file.0, 0, 0, *bytes).is_ok()
        };
        let sizes =
            [LARGE_BYTES, SMALL_BYTES].into_iter().skip(usize::from(!is_large)).find(allocate);
        let bytes = sizes.ok_or(Errno(libc::ENOSPC)).inspect_err(|_| {
            let _ =
                self.with_path(false, |path| call!(SYS_unlinkat, libc::AT_FDCWD, path.as_ptr(), 0));
        })?;
        call!(SYS_fchmod, file.0, 0o600)?;
        call!(SYS_flock, file.0, libc::LOCK_EX)?;
        let address = map(bytes, libc::MAP_SHARED, file.0)?;
        if call!(SYS_madvise, PROCESS.load(Relaxed), sys::page_bytes(), libc::MADV_WIPEONFORK)
            .is_ok()
        {
            // A child must not keep the lock.
            call!(SYS_madvise, address, bytes, libc::MADV_DONTFORK)?;
        }
        self.words.store(std::ptr::with_exposed_provenance_mut(address), Relaxed);
        self.bytes.store(bytes, Relaxed);
        let identity = Identity {
            pid,
            parent: std::os::unix::process::parent_id(),
            rank: settings.rank,
            is_traced: settings.section.is_some(),
            is_exec: LAST_PID.swap(pid, Relaxed) == 0,
            start_ns,
        };
        self.ring().ok_or(Errno(libc::EINVAL))?.initialize(&identity, &settings.program);
        Ok(())
    }

    /// Returns true if the process has a spool afterwards.
    #[cold]
    fn attach(&self, is_large: bool) -> bool {
        if !owns_memory() {
            return false;
        }
        sys::without_signals(|| {
            if self.state.compare_exchange(NEW, STARTING, Acquire, Acquire).is_ok() {
                crate::descriptors::forget_numbers();
                crate::mappings::forget_all();
                self.state
                    .store(if self.create(is_large).is_ok() { READY } else { FAILED }, Release);
            }
        });
        while self.state.load(Acquire) == STARTING {
            pause();
        }
        self.state.load(Acquire) == READY
    }

    #[inline]
    fn ring(&self) -> Option<Ring<'static>> {
        // SAFETY: the mapping has this size, and is never unmapped.
        Ring::new(unsafe {
            std::slice::from_raw_parts(self.words.load(Relaxed), self.bytes.load(Relaxed) / 8)
        })
    }
}

/// The right to record events.
#[derive(Clone, Copy)]
pub struct Spool {
    process: &'static Process,
    ring: Ring<'static>,
}

impl Spool {
    /// A forked child that only calls exec does not need a large spool.
    #[inline]
    pub fn of(is_large: bool) -> Option<Self> {
        let process = process()?;
        let state = process.state.load(Acquire);
        if state == READY || state != FAILED && process.attach(is_large) {
            return Some(Self { process, ring: process.ring()? });
        }
        None
    }

    /// A number for a file that this process has not used before.
    pub fn new_file_number(&self) -> u32 {
        self.process.files.fetch_add(1, Relaxed) % u32::MAX + 1
    }

    /// Records an event of this thread. Returns false if it was dropped.
    #[inline]
    pub fn push(&self, event: Event, name: &[u8]) -> bool {
        let (pid, mut ids) = (self.process.pid.load(Relaxed), THREAD.get());
        if ids.0 != pid {
            ids = (pid, call!(SYS_gettid).map_or(0, |id| sys::int(id).cast_unsigned()));
            if owns_memory() {
                THREAD.set(ids);
            }
        }
        let event = Event { thread: ids.1, ..event };
        match self.ring.push(&event, name) {
            Some(false) => true,
            pushed => self.push_slowly(pushed.is_some(), &event, name),
        }
    }

    #[cold]
    fn push_slowly(&self, is_pushed: bool, event: &Event, name: &[u8]) -> bool {
        let (tail, deadline) = (self.ring.tail(), now_ns() + PATIENCE_NS);
        if is_pushed || self.process.stalled_at.load(Relaxed) != tail + 1 {
            self.process.wake_collector();
            while !is_pushed && self.ring.push(event, name).is_none() {
                if now_ns() > deadline {
                    self.process.stalled_at.store(self.ring.tail() + 1, Relaxed);
                    self.ring.count_dropped();
                    return false;
                }
                pause();
            }
            return true;
        }
        self.ring.count_dropped();
        false
    }
}
