//! The bottom of the stack for a file of the kernel.

use std::io::{IoSlice, IoSliceMut};

use libc::c_int;

use crate::boundary::Result;
use crate::layer::File;
use crate::sys::{self, call};

/// Makes each call on the program's own descriptor.
pub struct KernelFile;

impl File for KernelFile {
    fn below(&self) -> Option<&dyn File> {
        None
    }

    fn read_at(&self, fd: c_int, buffers: &mut [&mut [u8]], offset: u64) -> Result<usize> {
        let mut slices: Vec<_> = buffers.iter_mut().map(|buffer| IoSliceMut::new(buffer)).collect();
        call!(SYS_preadv, fd, slices.as_mut_ptr(), slices.len(), offset, 0)
    }

    fn write_at(&self, fd: c_int, buffers: &[&[u8]], offset: u64) -> Result<usize> {
        let slices: Vec<_> = buffers.iter().map(|buffer| IoSlice::new(buffer)).collect();
        call!(SYS_pwritev, fd, slices.as_ptr(), slices.len(), offset, 0)
    }

    fn append(&self, fd: c_int, buffers: &[&[u8]]) -> Result<(usize, u64)> {
        let slices: Vec<_> = buffers.iter().map(|buffer| IoSlice::new(buffer)).collect();
        let len = call!(SYS_pwritev2, fd, slices.as_ptr(), slices.len(), 0, 0, libc::RWF_APPEND)?;
        Ok((len, self.size(fd)?))
    }

    fn size(&self, fd: c_int) -> Result<u64> {
        Ok(sys::fstat(fd)?.st_size.cast_unsigned())
    }

    fn stat(&self, fd: c_int) -> Result<libc::stat> {
        sys::fstat(fd)
    }

    fn truncate(&self, fd: c_int, size: u64) -> Result<()> {
        call!(SYS_ftruncate, fd, size).map(drop)
    }

    fn allocate(&self, fd: c_int, mode: c_int, offset: u64, len: u64) -> Result<()> {
        call!(SYS_fallocate, fd, mode, offset, len).map(drop)
    }

    fn find_extent(&self, fd: c_int, offset: u64, is_hole: bool) -> Result<u64> {
        let whence = if is_hole { libc::SEEK_HOLE } else { libc::SEEK_DATA };
        call!(SYS_lseek, fd, offset, whence).map(|found| found as u64)
    }

    fn sync(&self, fd: c_int) -> Result<()> {
        call!(SYS_fsync, fd).map(drop)
    }
}
