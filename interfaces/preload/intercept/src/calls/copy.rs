//! Copies between descriptors, which pass through a buffer in this process.

use std::sync::Arc;

use libc::{c_int, c_uint, off_t};

use super::TRANSFER_BYTES_MAX;
use crate::boundary::{Errno, Result, fail, finish, inside, unsigned};
use crate::description::Description;
use crate::sys::{self, call};
use crate::table;

const CHUNK_BYTES: usize = 1 << 20;

export! {
    fn copy_file_range(
        from: c_int, from_at: Option<&mut off_t>, to: c_int, to_at: Option<&mut off_t>, len: usize,
        flags: c_uint
    ) -> isize {
        if !involves_placeholder(from, to) {
            return next!(copy_file_range(from, from_at, to, to_at, len, flags));
        }
        finish(inside(|| {
            let (from, to) = (End::new(from, from_at), End::new(to, to_at));
            check_range(&from, &to, len, flags)?;
            copy(from, to, len)
        }))
    }
    fn sendfile | sendfile64(to: c_int, from: c_int, at: Option<&mut off_t>, len: usize) -> isize {
        if !involves_placeholder(from, to) {
            return next!(sendfile64(to, from, at, len));
        }
        finish(inside(|| copy(End::new(from, at), End::new(to, None), len)))
    }
    // Callers fall back to `read` and `write` after this error.
    fn splice(
        from: c_int, from_at: *mut off_t, to: c_int, to_at: *mut off_t, len: usize, flags: c_uint
    ) -> isize {
        if involves_placeholder(from, to) {
            return fail(libc::EINVAL);
        }
        next!(splice(from, from_at, to, to_at, len, flags))
    }
}

fn involves_placeholder(from: c_int, to: c_int) -> bool {
    table::is_placeholder_else_bypass(from) | table::is_placeholder_else_bypass(to)
}

/// The source or the target of a copy.
struct End<'a> {
    fd: c_int,
    open: Option<Arc<Description>>,
    /// The caller's offset, which replaces that of the description.
    offset: Option<&'a mut off_t>,
}

impl<'a> End<'a> {
    fn new(fd: c_int, offset: Option<&'a mut off_t>) -> Self {
        Self { fd, open: table::verified(fd).filter(|open| open.placeholder().is_some()), offset }
    }

    fn stat(&self) -> Result<libc::stat> {
        self.open.as_ref().map_or_else(|| sys::fstat(self.fd), |open| open.stat(self.fd))
    }

    fn flags(&self) -> Result<c_int> {
        let of_kernel = || sys::fcntl(self.fd, libc::F_GETFL, 0);
        self.open.as_ref().map_or_else(of_kernel, |open| open.flags(self.fd))
    }

    fn advance(&mut self, distance: usize) -> Result<()> {
        let Some(offset) = &mut self.offset else { return self.seek(distance).map(drop) };
        **offset = offset.checked_add(distance as i64).ok_or(Errno(libc::EOVERFLOW))?;
        Ok(())
    }

    /// Moves the description's offset, and returns its new value.
    fn seek(&self, distance: usize) -> Result<u64> {
        match &self.open {
            Some(open) => {
                open.seek(self.fd, distance as i64, libc::SEEK_CUR).map(i64::cast_unsigned)
            }
            None => match call!(SYS_lseek, self.fd, distance, libc::SEEK_CUR) {
                Err(Errno(libc::ESPIPE)) => Err(Errno(libc::EINVAL)),
                offset => Ok(offset? as u64),
            },
        }
    }

    fn position(&self) -> Result<u64> {
        self.offset.as_ref().map_or_else(|| self.seek(0), |offset| unsigned(**offset))
    }

    /// Reads at the offset without moving it, because the target may not take all bytes.
    fn peek(&self, out: &mut [u8]) -> Result<usize> {
        let at = self.position()?;
        match &self.open {
            Some(open) => open.read(self.fd, &mut [out], Some(at)),
            None => call!(SYS_pread64, self.fd, out.as_mut_ptr(), out.len(), at),
        }
    }

    fn write(&mut self, data: &[u8]) -> Result<usize> {
        let at = self.offset.as_ref().map(|offset| unsigned(**offset)).transpose()?;
        let len = match (&self.open, at) {
            (Some(open), _) => open.write(self.fd, &[data], at, false),
            (None, Some(at)) => call!(SYS_pwrite64, self.fd, data.as_ptr(), data.len(), at),
            (None, None) => call!(SYS_write, self.fd, data.as_ptr(), data.len()),
        }?;
        if at.is_some() {
            self.advance(len)?;
        }
        Ok(len)
    }
}

/// The checks of copy_file_range(2).
fn check_range(from: &End<'_>, to: &End<'_>, len: usize, flags: c_uint) -> Result<()> {
    let (source, target) = (from.stat()?, to.stat()?);
    let kinds = [source, target].map(|stat| stat.st_mode & libc::S_IFMT);
    if kinds.contains(&libc::S_IFDIR) {
        return Err(Errno(libc::EISDIR));
    } else if flags != 0 || kinds != [libc::S_IFREG; 2] {
        return Err(Errno(libc::EINVAL));
    } else if to.flags()? & libc::O_APPEND != 0 {
        return Err(Errno(libc::EBADF));
    }
    let start = from.position()?;
    let len = (len as u64).min(source.st_size.cast_unsigned().saturating_sub(start));
    let is_same = (source.st_dev, source.st_ino) == (target.st_dev, target.st_ino);
    if is_same && start.abs_diff(to.position()?) < len { Err(Errno(libc::EINVAL)) } else { Ok(()) }
}

/// Copies up to `len` bytes. After a part has been copied, an error only ends the copy.
fn copy(mut from: End<'_>, mut to: End<'_>, len: usize) -> Result<isize> {
    let len = len.min(TRANSFER_BYTES_MAX);
    let (mut buffer, mut copied) = (vec![0; len.min(CHUNK_BYTES)], 0);
    while copied < len {
        let chunk = &mut buffer[..CHUNK_BYTES.min(len - copied)];
        let step = from.peek(chunk).and_then(|read| {
            let written = if read == 0 { 0 } else { to.write(&chunk[..read])? };
            from.advance(written).map(|()| written)
        });
        let written = if copied == 0 { step? } else { step.unwrap_or(0) };
        copied += written;
        if written < chunk.len() {
            break;
        }
    }
    Ok(copied.cast_signed())
}
