//! Reading, writing, seeking, resizing and syncing.

use libc::{c_int, c_uint, c_void, iovec, off_t};

use super::{TRANSFER_BYTES_MAX, done};
use crate::boundary::{Errno, Result, bytes, bytes_mut, check_capacity, fail, unsigned};
use crate::description::Description;
use crate::process;
use crate::table::{self, on_layered, on_placeholder};

const SYNC_FLAGS: c_int = libc::RWF_SYNC | libc::RWF_DSYNC;

export! {
    fn read | __read(fd: c_int, out: *mut c_void, len: usize) -> isize {
        on_layered(fd, || next!(read(fd, out, len)), |open| read_one(open, fd, out, len, None))
    }
    fn pread | pread64 | __pread64(fd: c_int, out: *mut c_void, len: usize, at: off_t) -> isize {
        on_layered(fd, || next!(pread64(fd, out, len, at)), |open| {
            read_one(open, fd, out, len, Some(unsigned(at)?))
        })
    }
    fn __read_chk(fd: c_int, out: *mut c_void, len: usize, capacity: usize) -> isize {
        check_capacity(len, capacity);
        read(fd, out, len)
    }
    fn __pread_chk | __pread64_chk(
        fd: c_int, out: *mut c_void, len: usize, at: off_t, capacity: usize
    ) -> isize {
        check_capacity(len, capacity);
        pread(fd, out, len, at)
    }
    fn readv(fd: c_int, vector: *const iovec, count: c_int) -> isize {
        on_layered(fd, || next!(readv(fd, vector, count)), |open| {
            read_many(open, fd, segments(vector, count, 0)?, None)
        })
    }
    fn preadv | preadv64(fd: c_int, vector: *const iovec, count: c_int, at: off_t) -> isize {
        on_layered(fd, || next!(preadv64(fd, vector, count, at)), |open| {
            read_many(open, fd, segments(vector, count, 0)?, Some(unsigned(at)?))
        })
    }
    fn preadv2 | preadv64v2(
        fd: c_int, vector: *const iovec, count: c_int, at: off_t, flags: c_int
    ) -> isize {
        on_layered(fd, || next!(preadv64v2(fd, vector, count, at, flags)), |open| {
            read_many(open, fd, segments(vector, count, flags)?, optional(at)?)
        })
    }

    fn write | __write(fd: c_int, data: *const c_void, len: usize) -> isize {
        on_layered(fd, || next!(write(fd, data, len)), |open| write_one(open, fd, data, len, None))
    }
    fn pwrite | pwrite64 | __pwrite64(
        fd: c_int, data: *const c_void, len: usize, at: off_t
    ) -> isize {
        on_layered(fd, || next!(pwrite64(fd, data, len, at)), |open| {
            write_one(open, fd, data, len, Some(unsigned(at)?))
        })
    }
    fn writev(fd: c_int, vector: *const iovec, count: c_int) -> isize {
        on_layered(fd, || next!(writev(fd, vector, count)), |open| {
            write_many(open, fd, segments(vector, count, 0)?, None, 0)
        })
    }
    fn pwritev | pwritev64(fd: c_int, vector: *const iovec, count: c_int, at: off_t) -> isize {
        on_layered(fd, || next!(pwritev64(fd, vector, count, at)), |open| {
            write_many(open, fd, segments(vector, count, 0)?, Some(unsigned(at)?), 0)
        })
    }
    fn pwritev2 | pwritev64v2(
        fd: c_int, vector: *const iovec, count: c_int, at: off_t, flags: c_int
    ) -> isize {
        on_layered(fd, || next!(pwritev64v2(fd, vector, count, at, flags)), |open| {
            write_many(open, fd, segments(vector, count, flags)?, optional(at)?, flags)
        })
    }

    fn lseek | lseek64 | __lseek(fd: c_int, distance: off_t, whence: c_int) -> off_t {
        seek(fd, distance, whence, || next!(lseek64(fd, distance, whence)))
    }
    fn ftruncate | ftruncate64(fd: c_int, size: off_t) -> c_int {
        on_layered(fd, || next!(ftruncate64(fd, size)), |open| {
            open.truncate(fd, unsigned(size)?).map(done)
        })
    }
    fn fallocate | fallocate64(fd: c_int, mode: c_int, at: off_t, len: off_t) -> c_int {
        on_layered(fd, || next!(fallocate64(fd, mode, at, len)), |open| {
            allocate(open, fd, mode, at, len)
        })
    }
    fn posix_fallocate | posix_fallocate64(fd: c_int, at: off_t, len: off_t) -> c_int {
        on_placeholder(fd, || next!(posix_fallocate64(fd, at, len)), |open| {
            allocate(open, fd, 0, at, len).or_else(|Errno(errno)| Ok(errno))
        })
    }
    // The file system decides by itself what to read ahead.
    fn readahead(fd: c_int, at: off_t, len: usize) -> isize {
        on_placeholder(fd, || next!(readahead(fd, at, len)), |_| Ok(0))
    }

    fn fsync(fd: c_int) -> c_int {
        on_layered(fd, || next!(fsync(fd)), |open| open.sync(fd).map(done))
    }
    fn fdatasync(fd: c_int) -> c_int {
        on_layered(fd, || next!(fdatasync(fd)), |open| open.sync(fd).map(done))
    }
    fn sync_file_range(fd: c_int, at: off_t, len: off_t, flags: c_uint) -> c_int {
        let waits = flags & libc::SYNC_FILE_RANGE_WAIT_AFTER != 0;
        on_placeholder(fd, || next!(sync_file_range(fd, at, len, flags)), |open| {
            if waits { open.sync(fd).map(done) } else { Ok(0) }
        })
    }
    fn syncfs(fd: c_int) -> c_int {
        if !table::is_placeholder(fd) {
            return process::settled(|| next!(syncfs(fd)));
        }
        if process::write_back_all() { 0 } else { fail(libc::EIO) }
    }
    fn sync() -> () {
        process::write_back_all();
        let (): () = next!(sync());
    }
}

/// Most seeks in a kernel file do not depend on its contents.
pub fn seek(fd: c_int, distance: off_t, whence: c_int, next: impl FnOnce() -> off_t) -> off_t {
    let is_plain = matches!(whence, libc::SEEK_SET | libc::SEEK_CUR);
    if is_plain && !process::layers().is_empty() && !table::is_placeholder(fd) {
        return next();
    }
    on_placeholder(fd, next, |open| open.seek(fd, distance, whence))
}

/// The offset argument of `preadv2` and `pwritev2`, where -1 means the description's offset.
fn optional(offset: off_t) -> Result<Option<u64>> {
    (offset != -1).then(|| unsigned(offset)).transpose()
}

/// Checks the arguments of a vectored call.
///
/// # Safety
/// `vector` is null or has `count` elements.
unsafe fn segments<'a>(vector: *const iovec, count: c_int, flags: c_int) -> Result<&'a [iovec]> {
    if flags & !(SYNC_FLAGS | libc::RWF_APPEND | libc::RWF_HIPRI) != 0 {
        return Err(Errno(libc::EOPNOTSUPP));
    }
    match count {
        0 => Ok(&[]),
        ..0 | 1_025.. => Err(Errno(libc::EINVAL)),
        _ if vector.is_null() => Err(Errno(libc::EFAULT)),
        // SAFETY: the caller's guarantee.
        _ => Ok(unsafe { std::slice::from_raw_parts(vector, count.cast_unsigned() as usize) }),
    }
}

/// # Safety
/// `out` is null or has `len` writable bytes.
unsafe fn read_one(
    open: &Description,
    fd: c_int,
    out: *mut c_void,
    len: usize,
    at: Option<u64>,
) -> Result<isize> {
    // SAFETY: the caller's guarantee.
    let out = unsafe { bytes_mut(out, len.min(TRANSFER_BYTES_MAX)) }?;
    open.read(fd, &mut [out], at).map(usize::cast_signed)
}

/// # Safety
/// The segments are writable.
unsafe fn read_many(
    open: &Description,
    fd: c_int,
    segments: &[iovec],
    at: Option<u64>,
) -> Result<isize> {
    // SAFETY: the caller's guarantee.
    let buffers = segments.iter().map(|one| unsafe { bytes_mut(one.iov_base, one.iov_len) });
    open.read(fd, &mut buffers.collect::<Result<Vec<_>>>()?, at).map(usize::cast_signed)
}

/// # Safety
/// `data` is null or has `len` readable bytes.
unsafe fn write_one(
    open: &Description,
    fd: c_int,
    data: *const c_void,
    len: usize,
    at: Option<u64>,
) -> Result<isize> {
    // SAFETY: the caller's guarantee.
    let data = unsafe { bytes(data, len.min(TRANSFER_BYTES_MAX)) }?;
    open.write(fd, &[data], at, false).map(usize::cast_signed)
}

/// # Safety
/// The segments are readable.
unsafe fn write_many(
    open: &Description,
    fd: c_int,
    segments: &[iovec],
    at: Option<u64>,
    flags: c_int,
) -> Result<isize> {
    // SAFETY: the caller's guarantee.
    let buffers = segments.iter().map(|one| unsafe { bytes(one.iov_base, one.iov_len) });
    let len =
        open.write(fd, &buffers.collect::<Result<Vec<_>>>()?, at, flags & libc::RWF_APPEND != 0)?;
    if flags & SYNC_FLAGS != 0 {
        open.sync(fd)?;
    }
    Ok(len.cast_signed())
}

fn allocate(open: &Description, fd: c_int, mode: c_int, at: off_t, len: off_t) -> Result<c_int> {
    let (at, len) = (unsigned(at)?, unsigned(len)?);
    if len == 0 {
        return Err(Errno(libc::EINVAL));
    }
    open.modify(fd, |file, _| file.allocate(fd, mode, at, len)).map(done)
}
