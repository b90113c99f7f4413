//! Mappings of a file that the kernel does not know. Each maps a copy in a memfd of its own.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use libc::c_int;

use crate::boundary::{Errno, Result};
use crate::layer::File;
use crate::sys::{self, Fd, call};

/// A part of a file in a memfd, with a writable mapping that only this library uses.
pub struct MappedCopy {
    address: usize,
    len: usize,
    /// The offset in the file.
    offset: u64,
    /// The inode number of the memfd.
    inode: u64,
}

impl MappedCopy {
    /// Reads `len` bytes from `offset` on. Also returns a read-only descriptor of the memfd.
    pub fn new(file: &dyn File, fd: c_int, offset: u64, len: usize) -> Result<(Self, Fd)> {
        let memfd = sys::memfd(c"mapped-copy")?;
        call!(SYS_ftruncate, memfd.0, len).map_err(|_| Errno(libc::ENOMEM))?;
        let read_only = sys::open(&sys::proc_path(memfd.0), libc::O_RDONLY | libc::O_CLOEXEC, 0)?;
        let (inode, protection) = (sys::fstat(memfd.0)?.st_ino, libc::PROT_READ | libc::PROT_WRITE);
        let address = call!(SYS_mmap, 0, len, protection, libc::MAP_SHARED, memfd.0, 0)?;
        let mut copy = Self { address, len, offset, inode };
        copy.load(file, fd, 0..u64::MAX)?;
        Ok((copy, read_only))
    }

    /// Reads the part of `range` that this copy has. Bytes beyond the end of the file become zeros.
    fn load(&mut self, file: &dyn File, fd: c_int, range: Range<u64>) -> Result<()> {
        let index = |at: u64| {
            usize::try_from(at.saturating_sub(self.offset)).map_or(self.len, |at| at.min(self.len))
        };
        let (start, end) = (index(range.start), index(range.end));
        if start == end {
            return Ok(());
        }
        // SAFETY: the mapping has this length, and no other reference to it exists.
        let bytes = unsafe { std::slice::from_raw_parts_mut(self.address as *mut u8, self.len) };
        let filled =
            start + file.read_at(fd, &mut [&mut bytes[start..end]], self.offset + start as u64)?;
        // Whole pages are released instead of written, because a mapping may be far larger than its
        // file.
        let next_page = filled.next_multiple_of(sys::page_bytes()).min(end);
        bytes[filled..next_page].fill(0);
        if next_page < end {
            call!(SYS_madvise, self.address + next_page, end - next_page, libc::MADV_REMOVE)?;
        }
        Ok(())
    }
}

impl Drop for MappedCopy {
    fn drop(&mut self) {
        let _ = call!(SYS_munmap, self.address, self.len);
    }
}

/// The copies behind the shared mappings of a description. They must show its later writes.
#[derive(Default)]
pub struct SharedCopies {
    is_used: AtomicBool,
    copies: Mutex<Vec<MappedCopy>>,
}

impl SharedCopies {
    /// Adds a copy that the program has mapped, and drops those that it has unmapped.
    pub fn add(&self, copy: MappedCopy) {
        let mut copies = self.copies.lock().unwrap_or_else(PoisonError::into_inner);
        if !copies.is_empty()
            && let Ok(maps) = std::fs::read("/proc/thread-self/maps")
        {
            let maps = String::from_utf8_lossy(&maps);
            let theirs = maps
                .lines()
                .filter(|line| line.contains("mapped-copy") && !line.contains(" rw-s "));
            let inodes: Vec<u64> =
                theirs.filter_map(|line| line.split(' ').nth(4)?.parse().ok()).collect();
            copies.retain(|copy| inodes.contains(&copy.inode));
        }
        copies.push(copy);
        self.is_used.store(true, Ordering::Release);
    }

    /// Updates the copies after `range` has changed.
    pub fn refresh(&self, file: &dyn File, fd: c_int, range: Range<u64>) -> Result<()> {
        if !self.is_used.load(Ordering::Acquire) {
            return Ok(());
        }
        let mut copies = self.copies.lock().unwrap_or_else(PoisonError::into_inner);
        copies.iter_mut().try_for_each(|copy| copy.load(file, fd, range.clone()))
    }
}
