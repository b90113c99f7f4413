//! Reads and writes: at the file position, at an offset, and vectored.

use libc::{c_int, c_void, iovec, off_t, size_t};

use crate::fd_table::{self, BufferFd, find};
use crate::ffi_boundary::{Errno, Result};
use crate::syscalls;

/// The kernel's limit on vector elements (`IOV_MAX`).
pub const VECTORS_MAX: usize = 1_024;

fn offset_of(offset: off_t) -> Result<u64> {
    u64::try_from(offset).map_err(|_| Errno(libc::EINVAL))
}

fn length(len: usize) -> Result<isize> {
    isize::try_from(len).map_err(|_| Errno(libc::EINVAL))
}

/// # Safety
/// As read(2): `buffer` is writable for `len` bytes.
unsafe fn bytes_mut<'a>(buffer: *mut c_void, len: size_t) -> Result<&'a mut [u8]> {
    length(len)?;
    if len == 0 {
        return Ok(&mut []);
    }
    if buffer.is_null() {
        return Err(Errno(libc::EFAULT));
    }
    // SAFETY: guaranteed by the caller. The pointer is not null and the length fits in an `isize`.
    Ok(unsafe { std::slice::from_raw_parts_mut(buffer.cast(), len) })
}

/// # Safety
/// As write(2): `buffer` holds `len` bytes.
unsafe fn bytes<'a>(buffer: *const c_void, len: size_t) -> Result<&'a [u8]> {
    length(len)?;
    if len == 0 {
        return Ok(&[]);
    }
    if buffer.is_null() {
        return Err(Errno(libc::EFAULT));
    }
    // SAFETY: as above.
    Ok(unsafe { std::slice::from_raw_parts(buffer.cast(), len) })
}

/// Checks a vector and copies it.
///
/// # Safety
/// `iov` holds `count` elements.
pub unsafe fn vectors(iov: *const iovec, count: c_int) -> Result<Vec<iovec>> {
    let count = usize::try_from(count).map_err(|_| Errno(libc::EINVAL))?;
    if count > VECTORS_MAX {
        return Err(Errno(libc::EINVAL));
    }
    if count == 0 {
        return Ok(Vec::new());
    }
    if iov.is_null() {
        return Err(Errno(libc::EFAULT));
    }
    // SAFETY: guaranteed by the caller, and not null.
    let all = unsafe { std::slice::from_raw_parts(iov, count) };
    let mut total = 0_usize;
    for one in all {
        total = total.checked_add(one.iov_len).ok_or(Errno(libc::EINVAL))?;
        if one.iov_base.is_null() && one.iov_len > 0 {
            return Err(Errno(libc::EFAULT));
        }
    }
    length(total)?;
    Ok(all.to_vec())
}

/// Updates the memfd's size after a write, and returns the write's end offset. With `O_APPEND` that
/// is the end of the file.
fn after_write(descriptor: &BufferFd, offset: u64, written: usize) -> Result<u64> {
    if written == 0 {
        return Ok(offset);
    }
    let end = descriptor.file.end_of_write(offset, written)?;
    if end > descriptor.size {
        fd_table::resize(descriptor.fd, &descriptor.file, end, true);
    }
    Ok(end)
}

fn position(fd: c_int) -> Result<u64> {
    offset_of(syscalls::lseek(fd, 0, libc::SEEK_CUR)?)
}

fn set_position(fd: c_int, offset: u64) -> Result<()> {
    let offset = off_t::try_from(offset).map_err(|_| Errno(libc::EOVERFLOW))?;
    syscalls::lseek(fd, offset, libc::SEEK_SET).map(drop)
}

/// # Safety
/// As read(2).
pub unsafe fn read(fd: c_int, buffer: *mut c_void, len: size_t) -> Result<isize> {
    let Some(descriptor) = find(fd)? else { return syscalls::read(fd, buffer, len) };
    // SAFETY: guaranteed by the caller.
    let out = unsafe { bytes_mut(buffer, len) }?;
    descriptor.file.check_access(false)?;
    let _one = descriptor.file.lock_position();
    let offset = position(fd)?;
    let done = descriptor.file.pread(out, offset)?;
    set_position(fd, offset + done as u64)?;
    length(done)
}

/// # Safety
/// As write(2).
pub unsafe fn write(fd: c_int, buffer: *const c_void, len: size_t) -> Result<isize> {
    let Some(descriptor) = find(fd)? else { return syscalls::write(fd, buffer, len) };
    // SAFETY: guaranteed by the caller.
    let data = unsafe { bytes(buffer, len) }?;
    descriptor.prepare_write()?;
    let _one = descriptor.file.lock_position();
    let offset = position(fd)?;
    let done = descriptor.file.pwrite(data, offset)?;
    let end = after_write(&descriptor, offset, done)?;
    set_position(fd, end)?;
    length(done)
}

/// # Safety
/// As pread(2).
pub unsafe fn pread(fd: c_int, buffer: *mut c_void, len: size_t, offset: off_t) -> Result<isize> {
    let Some(descriptor) = find(fd)? else { return syscalls::pread(fd, buffer, len, offset) };
    // SAFETY: guaranteed by the caller.
    let out = unsafe { bytes_mut(buffer, len) }?;
    let offset = offset_of(offset)?;
    descriptor.file.check_access(false)?;
    length(descriptor.file.pread(out, offset)?)
}

/// # Safety
/// As pwrite(2).
pub unsafe fn pwrite(
    fd: c_int,
    buffer: *const c_void,
    len: size_t,
    offset: off_t,
) -> Result<isize> {
    let Some(descriptor) = find(fd)? else { return syscalls::pwrite(fd, buffer, len, offset) };
    // SAFETY: guaranteed by the caller.
    let data = unsafe { bytes(buffer, len) }?;
    let offset = offset_of(offset)?;
    descriptor.prepare_write()?;
    let done = descriptor.file.pwrite(data, offset)?;
    after_write(&descriptor, offset, done)?;
    length(done)
}

/// # Safety
/// As preadv(2).
pub unsafe fn preadv(fd: c_int, iov: *const iovec, count: c_int, offset: off_t) -> Result<isize> {
    let Some(descriptor) = find(fd)? else { return syscalls::preadv(fd, iov, count, offset) };
    // SAFETY: guaranteed by the caller.
    let all = unsafe { vectors(iov, count) }?;
    let offset = offset_of(offset)?;
    descriptor.file.check_access(false)?;
    // SAFETY: as above; each element was checked.
    let outs = all.iter().map(|one| unsafe { bytes_mut(one.iov_base, one.iov_len) });
    let mut outs: Vec<&mut [u8]> = outs.collect::<Result<_>>()?;
    length(descriptor.file.preadv(&mut outs, offset)?)
}

/// # Safety
/// As pwritev(2).
pub unsafe fn pwritev(fd: c_int, iov: *const iovec, count: c_int, offset: off_t) -> Result<isize> {
    let Some(descriptor) = find(fd)? else { return syscalls::pwritev(fd, iov, count, offset) };
    // SAFETY: guaranteed by the caller.
    let all = unsafe { vectors(iov, count) }?;
    let offset = offset_of(offset)?;
    descriptor.prepare_write()?;
    // SAFETY: as above; each element was checked.
    let datas = all.iter().map(|one| unsafe { bytes(one.iov_base, one.iov_len) });
    let datas: Vec<&[u8]> = datas.collect::<Result<_>>()?;
    let done = descriptor.file.pwritev(&datas, offset)?;
    after_write(&descriptor, offset, done)?;
    length(done)
}
