//! Closes a file once its last descriptor is gone, whether the library or libc closed it.
//!
//! | event | action |
//! |---|---|
//! | the library closes a descriptor | A [`LastCloseProbe`] tells whether it was the last. If not, the file is written back. |
//! | libc closes a descriptor | The background thread notices within [`CHECK_INTERVAL`], and writes the file back. |
//! | a file is unreferenced | A scan of all descriptors finds its duplicates, or proves that it can be closed. |
//! | the process exits | All files are written back. A keeper takes those that children have inherited. |
//!
//! Only calls of the program scan. A scan needs a descriptor, and the background thread must not
//! take a number that the program is about to use.

use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, Ordering};
use std::sync::{Arc, Condvar, PoisonError};
use std::time::Duration;

use libc::c_int;

use crate::fd_table::{self, BufferFd, find};
use crate::ffi_boundary::{self, Errno, Result, guard};
use crate::library::{self, Connection};
use crate::memfd::LastCloseProbe;
use crate::open_file::OpenFile;
use crate::{aio, log, syscalls};

/// Interval between the background thread's checks for descriptors that libc has closed.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of descriptors per check, which limits its cost to about a millisecond.
const CHECKED_FDS_MAX: usize = 512;
/// A scan waits until one file in this many is unreferenced, or until the next check. Closing all
/// files that a child has inherited then takes linear instead of quadratic time.
const FILES_PER_SCAN: usize = 64;
/// Bounds [`close_all_abandoned`] while other threads keep closing descriptors.
const CLOSE_ALL_PASSES_MAX: usize = 4;

/// Signalled when an asynchronous close completes.
static CLOSED: Condvar = Condvar::new();
/// Set when a check has found an unreferenced file.
static SCAN_REQUESTED: AtomicBool = AtomicBool::new(false);
/// The process that last connected. A child made without the fork handlers has another id.
static OWNER_PID: AtomicU32 = AtomicU32::new(0);

/// close(2), for a descriptor that may be a buffer file.
///
/// # Errors
/// The kernel's error, and write-back errors.
pub fn close(fd: c_int) -> Result<c_int> {
    let Ok(Some(descriptor)) = find(fd) else { return syscalls::close(fd) };
    let written_back = release(&descriptor, || syscalls::close(fd))?;
    written_back.map(|()| 0)
}

/// dup2(2), for descriptors that may be buffer files.
///
/// # Errors
/// The kernel's error.
pub fn dup2(old: c_int, new: c_int) -> Result<c_int> {
    let source = find(old)?;
    if old != new
        && let Ok(Some(replaced)) = &find(new)
    {
        // If `old` is not open, the probe could take its number.
        syscalls::fcntl(old, libc::F_GETFD, 0)?;
        // Like dup2(2), do not report errors from closing the replaced file.
        if let Err(Errno(errno)) = release(replaced, || syscalls::dup2(old, new))? {
            tracing::warn!(
                errno,
                "write-back failed for a descriptor that dup2 replaced; data was lost"
            );
        }
    } else {
        syscalls::dup2(old, new)?;
    }
    if let Some(source) = source {
        fd_table::lock().add_fd(new, source.inode);
    }
    Ok(new)
}

/// Runs `system_call`, which closes `descriptor`. Then closes the file, or writes it back if a
/// duplicate may remain. The outer result is the system call's, and the inner one the file's.
fn release(
    descriptor: &BufferFd,
    system_call: impl FnOnce() -> Result<c_int>,
) -> Result<Result<()>> {
    let BufferFd { fd, file, inode, .. } = descriptor;
    let closing = file.lock_close();
    let is_shared = descriptor.has_known_duplicate();
    // Without a free descriptor for the probe, a scan decides.
    let probe = if is_shared { None } else { LastCloseProbe::new(*fd).ok() };
    system_call()?;
    let is_last = if probe.as_ref().is_some_and(LastCloseProbe::was_last) {
        fd_table::lock().remove_file(*inode)
    } else {
        if let Some(probe) = probe {
            file.keep_for_heirs(probe);
        }
        fd_table::lock().remove_fd(*fd, *inode);
        false
    };
    let scanned = is_scan_due() && scan_and_close();
    let is_last = is_last || scanned && !is_shared && fd_table::lock().remove_unreferenced(*inode);
    let result = if !is_last {
        file.fsync()
    } else if file.is_async_close() {
        close_async(file);
        Ok(())
    } else {
        file.close()
    };
    drop(closing);
    library::disconnect_unused();
    Ok(result)
}

fn is_scan_due() -> bool {
    let (unreferenced, all) = fd_table::read().counts();
    unreferenced > 0
        && (unreferenced * FILES_PER_SCAN >= all || SCAN_REQUESTED.load(Ordering::Relaxed))
}

/// Scans, and closes the unreferenced files asynchronously, except those that a call is closing.
/// Returns false if the scan failed. The files then stay open until the next one.
fn scan_and_close() -> bool {
    SCAN_REQUESTED.store(false, Ordering::Relaxed);
    // A file that becomes unreferenced during the scan may have a duplicate that the scan missed.
    let candidates = fd_table::read().unreferenced();
    if !candidates.is_empty() && fd_table::scan().is_err() {
        return false;
    }
    for (inode, file) in candidates {
        let Some(_closing) = file.try_lock_close() else { continue };
        if fd_table::lock().remove_unreferenced(inode) {
            close_async(&file);
        }
    }
    true
}

/// Closes the files that are known to have lost their descriptors, if a scan is due.
pub fn close_abandoned() {
    if is_scan_due() {
        scan_and_close();
    }
}

/// Closes all files that have lost their descriptors.
pub fn close_all_abandoned() {
    fd_table::verify_known(0, usize::MAX);
    // The scan skips a file that the background thread is writing back, so wait for that first.
    // Repeat if the next check has already begun.
    for _ in 0..CLOSE_ALL_PASSES_MAX {
        let unreferenced = fd_table::read().unreferenced();
        unreferenced.iter().for_each(|(_, file)| drop(file.lock_close()));
        if !scan_and_close() || fd_table::read().counts().0 == 0 {
            break;
        }
    }
}

fn close_async(file: &OpenFile) {
    library::state().closes += 1;
    file.close_async(|result| {
        let mut state = library::state();
        state.closes = state.closes.saturating_sub(1);
        if let Err(error) = result {
            state.close_error.get_or_insert(error);
        }
        CLOSED.notify_all();
    });
}

/// Waits for all asynchronous closes.
///
/// # Errors
/// Their first error since the last call.
pub fn wait_for_closes() -> Result<()> {
    let mut state = library::state();
    while state.closes > 0 {
        state = CLOSED.wait(state).unwrap_or_else(PoisonError::into_inner);
    }
    state.close_error.take().map_or(Ok(()), Err)
}

/// Enables the write-back and the usage report at exit, for a process that has connected.
pub fn watch_exit() {
    OWNER_PID.store(std::process::id(), Ordering::Relaxed);
}

/// Enables the periodic check, for a connection that has opened a file.
pub fn watch(connection: &Arc<Connection>) {
    let watcher = Arc::downgrade(connection);
    if fd_table::read().watcher.ptr_eq(&watcher) {
        return;
    }
    let before = std::mem::replace(&mut fd_table::lock().watcher, watcher.clone());
    if !before.ptr_eq(&watcher) {
        connection.client.call_periodically(CHECK_INTERVAL, check);
    }
}

/// Writes back the files whose known descriptors libc has closed.
fn check() {
    static NEXT_FD: AtomicI32 = AtomicI32::new(0);
    guard((), || {
        let next = fd_table::verify_known(NEXT_FD.load(Ordering::Relaxed), CHECKED_FDS_MAX);
        NEXT_FD.store(next, Ordering::Relaxed);
        library::kept_files().inspect(|kept| kept.close_unused());
        let unreferenced = fd_table::read().unreferenced();
        for (_, file) in unreferenced {
            SCAN_REQUESTED.store(true, Ordering::Relaxed);
            if let Some(_closing) = file.try_lock_close() {
                write_back(&file);
            }
        }
        Ok(())
    });
}

/// Writes a file back when no call can return the error.
fn write_back(file: &OpenFile) {
    if file.has_unsynced_writes()
        && let Err(errno) = file.fsync()
    {
        log_loss(&String::from_utf8_lossy(file.path()), errno);
    }
}

fn log_loss(name: &str, Errno(errno): Errno) {
    let cause = std::io::Error::from_raw_os_error(errno);
    log::error(&format!("write-back of {name} failed, and data was lost: {cause}"));
}

#[used]
#[unsafe(link_section = ".init_array")]
static AT_START: extern "C" fn() = run_keeper_if_requested;

extern "C" fn run_keeper_if_requested() {
    bb_hosted::keeper::run_if_requested();
}

/// A destructor runs after the program's own atexit handlers and destructors, which may still
/// write.
#[used]
#[unsafe(link_section = ".fini_array")]
static AT_EXIT: extern "C" fn() = write_back_at_exit;

/// The files stay open, because other threads may still be using them.
extern "C" fn write_back_at_exit() {
    // A signal handler that calls exit may have interrupted a call that holds locks.
    if OWNER_PID.load(Ordering::Relaxed) != std::process::id() || ffi_boundary::is_in_call() {
        return;
    }
    guard((), || {
        let files = fd_table::read().files();
        files.iter().for_each(|file| write_back(file));
        // An asynchronous close completes on the thread that runs the callbacks.
        if !aio::is_in_callback()
            && let Err(errno) = wait_for_closes()
        {
            log_loss("a closed file", errno);
        }
        if let Some(connection) = library::connected() {
            let known = fd_table::read().known_fds();
            for BufferFd { fd, file, .. } in known.into_iter().filter_map(|fd| find(fd).ok()?) {
                if file.may_have_heirs()
                    && let Ok(probe) = LastCloseProbe::new(fd)
                {
                    file.keep_for_heirs(probe);
                }
            }
            connection.kept.hand_over(&connection.config);
            connection.client.return_leases();
            connection.client.report_usage();
        }
        Ok(())
    });
}
