//! mmap(2). A placeholder maps the file on the kernel's mount, or else a copy of it.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use libc::{c_int, c_void, off_t};

use crate::boundary::{Errno, Result, finish, inside, is_inside, set_errno, unsigned};
use crate::description::Description;
use crate::mapped_copy::{self, MappedCopy};
use crate::sys::{self, call};
use crate::{process, table};

type Mmap = unsafe extern "C" fn(*mut c_void, usize, c_int, c_int, c_int, off_t) -> *mut c_void;
type Munmap = unsafe extern "C" fn(usize, usize) -> c_int;

/// The address of the next `mmap`, or 0 before [`find_next_mmap`].
static NEXT: AtomicUsize = AtomicUsize::new(0);
static NEXT_MUNMAP: AtomicUsize = AtomicUsize::new(0);
/// Set once the process has mapped a file of the mount with `MAP_SHARED`.
static HAS_SHARED: AtomicBool = AtomicBool::new(false);

export! {
    fn munmap(address: usize, len: usize) -> c_int {
        let addresses = address..address.saturating_add(len);
        // Found first, because another thread may map a new copy there as soon as the range is free.
        let copies = (mapped_copy::any_shared() && !is_inside())
            .then(|| inside(|| Ok(mapped_copy::mapped_at(&addresses))));
        let status = match NEXT_MUNMAP.load(Ordering::Relaxed) {
            0 => finish(call!(SYS_munmap, address, len).map(sys::int)),
            next => std::mem::transmute::<usize, Munmap>(next)(address, len),
        };
        if let (0, Some(copies)) = (status, copies) {
            let _ = inside(|| copies.map(|copies| mapped_copy::note_unmap(copies, &addresses)));
        }
        if status == 0 && HAS_SHARED.load(Ordering::Relaxed) && !is_inside() {
            let _ = inside(|| process::file_system().map(|system| system.note_unmap(addresses)));
        }
        status
    }
    fn mmap | mmap64(
        address: *mut c_void, len: usize, protection: c_int, flags: c_int, fd: c_int, offset: off_t
    ) -> *mut c_void {
        let map = |fd: c_int, at: off_t| call!(SYS_mmap, address, len, protection, flags, fd, at);
        let next = NEXT.load(Ordering::Relaxed);
        if flags & libc::MAP_ANONYMOUS == 0 {
            table::bypass(fd, true);
        }
        let mapped = if flags & libc::MAP_ANONYMOUS == 0 && table::is_placeholder(fd) {
            inside(|| {
                let open = table::get(fd).ok_or(Errno(libc::EBADF))?;
                map_placeholder(&open, fd, offset, len, (protection, flags), map)
            })
        } else if next != 0 {
            let next = std::mem::transmute::<usize, Mmap>(next);
            return next(address, len, protection, flags, fd, offset);
        } else {
            map(fd, offset)
        };
        let mapped = mapped.inspect_err(|Errno(errno)| set_errno(*errno));
        mapped.map_or(libc::MAP_FAILED, std::ptr::with_exposed_provenance_mut)
    }
}

/// Looks up the next `mmap`. A call cannot do that itself, because dlsym(3) may allocate memory,
/// and the allocator may call `mmap`.
pub fn find_next_mmap() {
    NEXT.store(next_address!(mmap64), Ordering::Relaxed);
    NEXT_MUNMAP.store(next_address!(munmap), Ordering::Relaxed);
}

/// `map` makes the program's call with another descriptor and offset.
fn map_placeholder(
    open: &Description,
    fd: c_int,
    offset: off_t,
    len: usize,
    (protection, flags): (c_int, c_int),
    map: impl Fn(c_int, off_t) -> Result<usize>,
) -> Result<usize> {
    let (access, start) = (open.flags(fd)? & libc::O_ACCMODE, unsigned(offset)?);
    let is_shared = flags & libc::MAP_SHARED != 0;
    let writes_file = is_shared && protection & libc::PROT_WRITE != 0;
    if len == 0 || start % sys::page_bytes() as u64 != 0 {
        return Err(Errno(libc::EINVAL));
    } else if open.is_directory() {
        return Err(Errno(libc::ENODEV));
    } else if access == libc::O_WRONLY || writes_file && access != libc::O_RDWR {
        return Err(Errno(libc::EACCES));
    }
    let file = open.readable_file(fd)?;
    let mounted = if process::is_mounted() {
        if is_shared && access == libc::O_RDWR {
            crate::signals::arm()?;
        }
        HAS_SHARED.fetch_or(is_shared, Ordering::Relaxed);
        write_back_file(open).and_then(|()| file.map(fd, is_shared, &|fd| map(fd, offset)))
    } else {
        Err(Errno(libc::ENODEV))
    };
    if writes_file || mounted != Err(Errno(libc::ENODEV)) {
        return mounted;
    }
    let len = len.checked_next_multiple_of(sys::page_bytes()).ok_or(Errno(libc::ENOMEM))?;
    let (copy, memfd) = MappedCopy::new(file, fd, start, len)?;
    let (id, address) = (open.id()?, map(memfd.0, 0)?);
    if is_shared {
        copy.follow(id, address);
    }
    Ok(address)
}

/// Makes this process's writes to a file visible on the mount, through whichever descriptor.
fn write_back_file(file: &Description) -> Result<()> {
    let inode =
        |open: &Description| open.placeholder().map(|placeholder| placeholder.header().inode);
    let all = table::descriptors().filter_map(|fd| Some((fd, table::get(fd)?)));
    all.filter(|(_, open)| inode(open) == inode(file))
        .try_for_each(|(fd, open)| open.write_back(fd))
}
