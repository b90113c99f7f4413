//! Mappings of a file that the kernel does not know. Each maps a copy in a memfd of its own.
//!
//! The copy behind a shared mapping follows the process's later changes, through any descriptor.

use std::ops::Range;
use std::sync::Arc;

use libc::c_int;

use crate::boundary::{Errno, Result};
use crate::file_system::FileId;
use crate::layer::File;
use crate::slot::Slot;
use crate::sys::{self, Fd, call};

/// The copies behind shared mappings, sorted by `file`. A forked child inherits them.
static SHARED: Slot<Vec<Arc<SharedCopy>>> = Slot::new();

/// A part of a file in a memfd, with a writable mapping that only this library uses.
pub struct MappedCopy {
    address: usize,
    len: usize,
    /// The offset in the file.
    offset: u64,
    /// The inode number of the memfd.
    inode: u64,
}

pub struct SharedCopy {
    copy: MappedCopy,
    file: FileId,
    /// The program's mapping.
    addresses: Range<usize>,
}

impl MappedCopy {
    /// Reads `len` bytes from `offset` on. Also returns a read-only descriptor of the memfd.
    pub fn new(file: &dyn File, fd: c_int, offset: u64, len: usize) -> Result<(Self, Fd)> {
        let memfd = sys::memfd(c"mapped-copy")?;
        call!(SYS_ftruncate, memfd.0, len).map_err(|_| Errno(libc::ENOMEM))?;
        let read_only = sys::open(&sys::proc_path(memfd.0), libc::O_RDONLY | libc::O_CLOEXEC, 0)?;
        let (inode, protection) = (sys::fstat(memfd.0)?.st_ino, libc::PROT_READ | libc::PROT_WRITE);
        let address = call!(SYS_mmap, 0, len, protection, libc::MAP_SHARED, memfd.0, 0)?;
        let copy = Self { address, len, offset, inode };
        // SAFETY: the mapping has this length, and no other reference to it exists.
        let bytes = unsafe { std::slice::from_raw_parts_mut(address as *mut u8, len) };
        let filled = file.read_at(fd, &mut [bytes], offset)?;
        copy.truncate(offset + filled as u64)?;
        Ok((copy, read_only))
    }

    /// Keeps the copy up to date while the program maps it at `address`.
    pub fn follow(self, file: FileId, address: usize) {
        let new = Arc::new(SharedCopy { addresses: address..address + self.len, file, copy: self });
        edit(|all| all.insert(all.partition_point(|other| other.file <= file), new));
    }

    /// The index of the copy's byte that is nearest to an offset in the file.
    fn index(&self, offset: u64) -> usize {
        usize::try_from(offset.saturating_sub(self.offset)).map_or(self.len, |at| at.min(self.len))
    }

    fn write(&self, bytes: &[u8], offset: u64) {
        let skipped = usize::try_from(self.offset.saturating_sub(offset)).unwrap_or(usize::MAX);
        let (bytes, start) = (bytes.get(skipped..).unwrap_or_default(), self.index(offset));
        let len = bytes.len().min(self.len - start);
        // SAFETY: the range is within the mapping.
        unsafe { ((self.address + start) as *mut u8).copy_from(bytes.as_ptr(), len) };
    }

    fn truncate(&self, size: u64) -> Result<()> {
        // Whole pages are released instead of written, because a mapping may be far larger than its
        // file.
        let start = self.index(size);
        let next_page = start.next_multiple_of(sys::page_bytes()).min(self.len);
        // SAFETY: the range is within the mapping.
        unsafe { ((self.address + start) as *mut u8).write_bytes(0, next_page - start) };
        let rest = self.len - next_page;
        call!(SYS_madvise, self.address + next_page, rest, libc::MADV_REMOVE).map(drop)
    }

    /// True if the program still maps a part of the copy.
    fn is_in_use(&self) -> bool {
        let Ok(maps) = std::fs::read("/proc/thread-self/maps") else { return true };
        let inode = self.inode.to_string();
        String::from_utf8_lossy(&maps)
            .lines()
            .any(|line| line.split(' ').nth(4) == Some(&inode) && !line.contains(" rw-s "))
    }
}

impl Drop for MappedCopy {
    fn drop(&mut self) {
        let _ = call!(SYS_munmap, self.address, self.len);
    }
}

fn edit(change: impl FnOnce(&mut Vec<Arc<SharedCopy>>)) {
    SHARED.update(|old| {
        let mut all = old.cloned().unwrap_or_default();
        change(&mut all);
        (!all.is_empty()).then(|| Arc::new(all))
    });
}

fn of_file(all: &[Arc<SharedCopy>], file: FileId) -> impl Iterator<Item = &MappedCopy> {
    let from_first = all[all.partition_point(|shared| shared.file < file)..].iter();
    from_first.take_while(move |shared| shared.file == file).map(|shared| &shared.copy)
}

/// True if the program has a shared mapping of a copy. This takes no lock.
pub fn any_shared() -> bool {
    !SHARED.is_empty()
}

/// Shows a write in the file's copies. A short write has a `range` that is smaller than `buffers`.
pub fn note_write(file: FileId, buffers: &[&[u8]], mut range: Range<u64>) {
    let Some(all) = SHARED.get() else { return };
    for buffer in buffers {
        let len = buffer.len().min(usize::try_from(range.end - range.start).unwrap_or(usize::MAX));
        of_file(&all, file).for_each(|copy| copy.write(&buffer[..len], range.start));
        range.start += len as u64;
    }
}

/// Shows a truncate in the file's copies.
pub fn note_truncate(file: FileId, size: u64) -> Result<()> {
    SHARED.get().map_or(Ok(()), |all| of_file(&all, file).try_for_each(|copy| copy.truncate(size)))
}

/// The copies that the program maps within `addresses`.
pub fn mapped_at(addresses: &Range<usize>) -> Vec<Arc<SharedCopy>> {
    let overlaps = |shared: &&Arc<SharedCopy>| {
        shared.addresses.start < addresses.end && addresses.start < shared.addresses.end
    };
    SHARED.get().iter().flat_map(|all| all.iter().filter(overlaps).cloned()).collect()
}

/// Frees those of the `affected` copies that the unmapping of `addresses` has left unused.
pub fn note_unmap(affected: Vec<Arc<SharedCopy>>, addresses: &Range<usize>) {
    let end = addresses.end.next_multiple_of(sys::page_bytes());
    for shared in affected {
        let is_whole = addresses.start <= shared.addresses.start && shared.addresses.end <= end;
        if is_whole || !shared.copy.is_in_use() {
            edit(|all| all.retain(|other| !Arc::ptr_eq(other, &shared)));
        }
    }
}

pub fn reset_after_fork() {
    SHARED.break_lock();
}
