//! Calls that move data between the buffer and the backing file system, or report how much is
//! buffered.

use bb_client::admin::{Change, Policy};
use bb_client::blocking::{File, Operation};
use bb_proto::meta::{FileState, Residency};
use libc::{c_int, size_t};

use crate::fd_table::{BufferFd, find};
use crate::ffi_boundary::{Errno, Result, fail};
use crate::library;
use crate::syscalls;

/// The `config_ctl` type for the sync ratio.
pub const RATIO_SYNC: u32 = 0;
/// The `config_ctl` type for the purge ratio.
pub const RATIO_PURGE: u32 = 1;

/// Looks up a descriptor, and fails unless it is a buffer file.
fn buffer_descriptor(fd: c_int) -> Result<BufferFd> {
    match find(fd)? {
        Some(descriptor) => Ok(descriptor),
        None => {
            syscalls::fcntl(fd, libc::F_GETFD, 0)?;
            fail(libc::EINVAL, "the descriptor is not a burst buffer file")
        }
    }
}

fn start(file: &File, residency: Residency) -> Result<Operation> {
    // The whole file, without force: an out-of-band change fails the operation.
    Ok(file.start(residency, 0, 0, 0)?)
}

fn run(file: &File, residency: Residency) -> Result<()> {
    start(file, residency)?.wait(|_| ())?;
    Ok(())
}

pub fn bfs_sync(fd: c_int, blocking: bool) -> Result<c_int> {
    let file = buffer_descriptor(fd)?.file.file()?;
    if blocking {
        run(&file, Residency::Sync)?;
    } else {
        drop(start(&file, Residency::Sync)?);
    }
    Ok(0)
}

/// Unless `keep_clean` is set, first purges the clean data in the buffer, which may be stale.
pub fn prestage(fd: c_int, keep_clean: bool, blocking: bool) -> Result<c_int> {
    let file = buffer_descriptor(fd)?.file.file()?;
    let operation = if keep_clean {
        file.start_prestage_keeping(0, 0, 0)?
    } else {
        start(&file, Residency::Prestage)?
    };
    if blocking {
        operation.wait(|_| ())?;
    }
    Ok(0)
}

/// Does not wait for completion, as IME's Developer Guide specifies.
pub fn data_release(fd: c_int, clean_only: bool) -> Result<c_int> {
    let file = buffer_descriptor(fd)?.file.file()?;
    let residency = if clean_only { Residency::Purge } else { Residency::PurgeDirty };
    start(&file, residency)?;
    Ok(0)
}

pub fn sync_ctl(fd: c_int, disable: bool) -> Result<c_int> {
    let file = buffer_descriptor(fd)?.file.file()?;
    run(&file, if disable { Residency::Pin } else { Residency::Unpin })?;
    Ok(0)
}

/// # Safety
/// Each pointer is null or writable.
pub unsafe fn frag_fstat(
    fd: c_int,
    dirty: *mut size_t,
    syncing: *mut size_t,
    clean: *mut size_t,
    deletable: *mut size_t,
) -> Result<c_int> {
    let state: FileState = buffer_descriptor(fd)?.file.file()?.fragment_statistics()?;
    let bytes = state.bytes.unwrap_or_default();
    let counts = [bytes.dirty, bytes.pending, bytes.clean, bytes.deletable];
    for (out, count) in [dirty, syncing, clean, deletable].into_iter().zip(counts) {
        if !out.is_null() {
            // SAFETY: guaranteed by the caller, and not null.
            unsafe { out.write(size_t::try_from(count).unwrap_or(size_t::MAX)) };
        }
    }
    Ok(0)
}

pub fn ime_fsize(fd: c_int) -> Result<isize> {
    let size = buffer_descriptor(fd)?.file.size()?;
    isize::try_from(size).map_err(|_| Errno(libc::EOVERFLOW))
}

pub fn async_fd(fd: c_int, on: bool) -> Result<c_int> {
    buffer_descriptor(fd)?.file.set_async_close(on);
    Ok(0)
}

/// Sets a threshold of automatic sync or purge for the whole cluster.
pub fn config_ctl(ratio: c_int, kind: u32) -> Result<c_int> {
    if !(0..=100).contains(&ratio) {
        return fail(libc::EINVAL, "the ratio must be a percentage from 0 to 100");
    }
    let policy = match kind {
        RATIO_SYNC => Policy { sync_percent: Some(ratio), ..Policy::default() },
        RATIO_PURGE => Policy { purge_percent: Some(ratio), ..Policy::default() },
        _ => {
            return fail(
                libc::EINVAL,
                "unknown ratio type; use BB_RATIO_SYNC (0) or BB_RATIO_PURGE (1)",
            );
        }
    };
    library::connection()?.client.change_cluster(Change::Policy(policy))?;
    library::state().ratios[kind as usize] = Some(ratio);
    Ok(0)
}
