//! Calls on descriptors that transfer no data.

use libc::{c_int, off_t};

use crate::fd_table::{self, find};
use crate::ffi_boundary::{Errno, Result};
use crate::{closing, library, syscalls};

pub fn fsync(fd: c_int) -> Result<c_int> {
    match find(fd)? {
        Some(descriptor) => {
            if library::connected().is_some() {
                // A child may have written an inherited file through another descriptor.
                descriptor.file.file()?;
            }
            descriptor.file.fsync().map(|()| 0)
        }
        None => syscalls::fsync(fd),
    }
}

pub fn ftruncate(fd: c_int, len: off_t) -> Result<c_int> {
    let Some(descriptor) = find(fd)? else { return syscalls::ftruncate(fd, len) };
    let len = u64::try_from(len).map_err(|_| Errno(libc::EINVAL))?;
    // ftruncate(2) reports a read-only descriptor as `EINVAL`.
    descriptor.file.check_access(true).map_err(|_| Errno(libc::EINVAL))?;
    descriptor.file.file()?.truncate(len)?;
    fd_table::resize(fd, &descriptor.file, len, false);
    Ok(0)
}

/// The memfd holds the file position. Seeks that depend on the file size query it first.
pub fn lseek(fd: c_int, offset: off_t, whence: c_int) -> Result<off_t> {
    let by_size = [libc::SEEK_END, libc::SEEK_DATA, libc::SEEK_HOLE].contains(&whence);
    let Some(descriptor) = find(fd)?.filter(|_| by_size) else {
        return syscalls::lseek(fd, offset, whence);
    };
    let size = descriptor.file.size()?;
    fd_table::resize(fd, &descriptor.file, size, false);
    if whence == libc::SEEK_END {
        // Do not use the memfd's size, which may be smaller than the file's.
        let end = off_t::try_from(size).ok().and_then(|size| size.checked_add(offset));
        return syscalls::lseek(fd, end.ok_or(Errno(libc::EOVERFLOW))?, libc::SEEK_SET);
    }
    // The memfd is one big hole. Report the file as a single data extent, which lseek(2) permits.
    match u64::try_from(offset) {
        Ok(at) if at < size && whence == libc::SEEK_DATA => {
            syscalls::lseek(fd, offset, libc::SEEK_SET)
        }
        Ok(at) if at < size => {
            let end = off_t::try_from(size).map_err(|_| Errno(libc::EOVERFLOW))?;
            syscalls::lseek(fd, end, libc::SEEK_SET)
        }
        _ => Err(Errno(libc::ENXIO)),
    }
}

/// `finalize`, which first closes the files whose descriptors libc has closed.
pub fn finalize() -> Result<c_int> {
    closing::close_all_abandoned();
    library::finalize().map(|()| 0)
}

/// Writes back the buffered data of all open files.
pub fn sync() -> Result<c_int> {
    closing::close_all_abandoned();
    let flushed = match library::connected() {
        Some(connection) => connection.client.flush().map_err(Errno::from),
        None => Ok(()),
    };
    flushed.map(|()| 0)
}
