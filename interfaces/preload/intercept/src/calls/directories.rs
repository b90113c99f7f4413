//! Directory streams, and the functions of the C library that are built on them.

use std::collections::VecDeque;
use std::ptr::null_mut;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use libc::{AT_FDCWD, c_int, c_long, c_void, dirent};

use super::descriptors;
use super::open::open_target;
use super::status::followed;
use crate::boundary::{Errno, Result, Text, errno, finish, inside, set_errno, store};
use crate::file_system::{DirectoryEntry, Listing};
use crate::locate::{Named, on_path};
use crate::process;
use crate::table::{self, on_placeholder};

/// glibc's `DIR` starts with a descriptor, which is never negative.
const MARK: c_int = -0x6262;
const OPEN_FLAGS: c_int = libc::O_RDONLY | libc::O_DIRECTORY | libc::O_CLOEXEC;
/// The inode number of "..". FUSE reports the same if it does not know one.
const UNKNOWN_INODE: u64 = 0xffff_ffff;
const GLOB_ALTDIRFUNC: c_int = 1 << 9;

type Filter = Option<unsafe extern "C" fn(*const dirent) -> c_int>;
type Order = Option<unsafe extern "C" fn(*const c_void, *const c_void) -> c_int>;

export! {
    fn opendir(path: Text<'_>) -> *mut Stream {
        on_path(followed(path), |_, path| next!(opendir(path)), |system, target| {
            open_target(system, target, OPEN_FLAGS, 0).map(Stream::create)
        })
    }
    fn fdopendir(fd: c_int) -> *mut Stream {
        on_placeholder(fd, || next!(fdopendir(fd)), |open| {
            open.is_directory().then(|| Stream::create(fd)).ok_or(Errno(libc::ENOTDIR))
        })
    }
    fn closedir(stream: *mut Stream) -> c_int {
        if ours(stream).is_none() {
            return next!(closedir(stream));
        }
        descriptors::close(Box::from_raw(stream).fd)
    }
    fn dirfd(stream: *mut Stream) -> c_int {
        ours(stream).map_or_else(|| next!(dirfd(stream)), |stream| stream.fd)
    }
    fn readdir | readdir64(stream: *mut Stream) -> *mut dirent {
        ours(stream).map_or_else(|| next!(readdir64(stream)), |stream| finish(stream.read()))
    }
    fn readdir_r | readdir64_r(
        stream: *mut Stream, out: *mut dirent, result: *mut *mut dirent
    ) -> c_int {
        let Some(stream) = ours(stream) else { return next!(readdir64_r(stream, out, result)) };
        let found = stream.read();
        result.write(found.ok().filter(|entry| !entry.is_null()).map_or(null_mut(), |entry| {
            // The caller's buffer may end with the name.
            out.cast::<u8>().copy_from(entry.cast(), used_bytes(&*entry));
            out
        }));
        found.map_or_else(|Errno(errno)| errno, |_| 0)
    }
    fn telldir(stream: *mut Stream) -> c_long {
        ours(stream).map_or_else(|| next!(telldir(stream)), |stream| stream.state().position)
    }
    fn seekdir(stream: *mut Stream, position: c_long) -> () {
        ours(stream).map_or_else(|| next!(seekdir(stream, position)), |ours| ours.seek(position));
    }
    fn rewinddir(stream: *mut Stream) -> () {
        ours(stream).map_or_else(|| next!(rewinddir(stream)), |ours| ours.seek(0));
    }

    fn scandir | scandir64(
        path: Text<'_>, out: *mut *mut *mut dirent, filter: Filter, order: Order
    ) -> c_int {
        scandirat(AT_FDCWD, path, out, filter, order)
    }
    fn scandirat | scandirat64(
        at: c_int, path: Text<'_>, out: *mut *mut *mut dirent, filter: Filter, order: Order
    ) -> c_int {
        // The callbacks may use files, so they run after `on_path` has returned.
        let stream = std::cell::Cell::new(null_mut());
        let pass = |at, path: Text<'_>| next!(scandirat64(at, path, out, filter, order));
        let status = on_path(Named::new(at, path, 0), pass, |system, target| {
            stream.set(Stream::create(open_target(system, target, OPEN_FLAGS, 0)?));
            Ok(0)
        });
        let Some(open) = ours(stream.get()) else { return status };
        let scanned = scan(open, out, filter, order);
        closedir(stream.get());
        finish(scanned)
    }
    fn glob | glob64(
        pattern: Text<'_>, flags: c_int, on_error: *const c_void, found: *mut Glob
    ) -> c_int {
        if found.is_null() || flags & GLOB_ALTDIRFUNC != 0 {
            return next!(glob64(pattern, flags, on_error, found));
        }
        (*found).functions = [
            closedir as *const (),
            readdir as *const (),
            opendir as *const (),
            super::status::lstat as *const (),
            super::status::stat as *const (),
        ];
        let status = next!(glob64(pattern, flags | GLOB_ALTDIRFUNC, on_error, found));
        (*found).flags &= !GLOB_ALTDIRFUNC;
        status
    }
}

/// glibc's `glob_t`. The `libc` crate hides the functions.
#[repr(C)]
pub struct Glob {
    paths: [usize; 3],
    flags: c_int,
    functions: [*const (); 5],
}

/// The `DIR` of a placeholder.
#[repr(C)]
pub struct Stream {
    mark: c_int,
    fd: c_int,
    state: Mutex<State>,
}

struct State {
    /// `None` before the first entry. This reference keeps the positions valid in a forked child.
    listing: Option<Arc<Mutex<Listing>>>,
    ahead: VecDeque<DirectoryEntry>,
    /// The position of the next entry. As in glibc, the descriptor's offset lies after `ahead`.
    position: c_long,
    /// The entry that was returned last.
    entry: dirent,
}

/// # Safety
/// `stream` is null, or a `DIR` of glibc or of this library.
unsafe fn ours<'a>(stream: *mut Stream) -> Option<&'a Stream> {
    // SAFETY: both kinds start with an `int`, and the mark identifies this one.
    unsafe { (!stream.is_null() && stream.cast::<c_int>().read() == MARK).then(|| &*stream) }
}

impl Stream {
    fn create(fd: c_int) -> *mut Self {
        // SAFETY: zeros are a valid `dirent`.
        let entry = unsafe { std::mem::zeroed() };
        let position = table::verified(fd).and_then(|open| open.origin(fd, libc::SEEK_CUR).ok());
        let state =
            State { listing: None, ahead: VecDeque::new(), position: position.unwrap_or(0), entry };
        Box::into_raw(Box::new(Self { mark: MARK, fd, state: Mutex::new(state) }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The next entry, or null at the end.
    fn read(&self) -> Result<*mut dirent> {
        inside(|| {
            let state = &mut *self.state();
            if state.ahead.is_empty() {
                state.refill(self.fd)?;
            }
            let Some(next) = state.ahead.pop_front() else { return Ok(null_mut()) };
            state.position = next.next.cast_signed();
            let entry = &mut state.entry;
            let name = entry.d_name.get_mut(..=next.name.len()).ok_or(Errno(libc::ENAMETOOLONG))?;
            for (out, byte) in name.iter_mut().zip(next.name.iter().chain(&[0])) {
                *out = libc::c_char::from_ne_bytes([*byte]);
            }
            (entry.d_ino, entry.d_off, entry.d_type) = (next.inode, state.position, next.kind);
            entry.d_reclen =
                u16::try_from(used_bytes(entry).next_multiple_of(8)).unwrap_or(u16::MAX);
            Ok(std::ptr::from_mut(entry))
        })
    }

    fn seek(&self, position: c_long) {
        // seekdir(3) cannot fail. The next read reports a bad descriptor.
        let _ = inside(|| {
            let mut state = self.state();
            state.ahead.clear();
            state.position = position;
            let open = table::verified(self.fd).ok_or(Errno(libc::EBADF))?;
            open.seek(self.fd, position, libc::SEEK_SET)
        });
    }
}

impl State {
    /// Reads entries at the descriptor's offset, and advances it.
    fn refill(&mut self, fd: c_int) -> Result<()> {
        let open = table::verified(fd).ok_or(Errno(libc::EBADF))?;
        let header = open.placeholder().ok_or(Errno(libc::EBADF))?.header();
        let listing = match self.listing.take() {
            Some(listing) => listing,
            None => Arc::new(Mutex::new(process::file_system()?.list(&open.target()?)?)),
        };
        let listing = self.listing.insert(open.listing.get_or_init(|| listing).clone());
        let mut list = listing.lock().unwrap_or_else(PoisonError::into_inner);
        self.ahead = list(header.offset.load(Acquire))?.into();
        if let Some(last) = self.ahead.back() {
            header.offset.store(last.next, Release);
        }
        for entry in &mut self.ahead {
            match &entry.name[..] {
                b"." => entry.inode = header.inode,
                b".." => entry.inode = UNKNOWN_INODE,
                _ => {}
            }
        }
        Ok(())
    }
}

/// The length of an entry up to the end of its name.
fn used_bytes(entry: &dirent) -> usize {
    std::mem::offset_of!(dirent, d_name)
        + entry.d_name.iter().take_while(|byte| **byte != 0).count()
        + 1
}

/// # Safety
/// As for scandir(3).
unsafe fn scan(
    stream: &Stream,
    out: *mut *mut *mut dirent,
    filter: Filter,
    order: Order,
) -> Result<c_int> {
    let (before, mut kept) = (errno(), Vec::new());
    // SAFETY: the stream's entry stays valid until its next read, and each allocation has room for
    // the values that are stored in it.
    unsafe {
        while let Some(entry) = stream.read()?.as_ref() {
            if filter.is_none_or(|filter| filter(entry) != 0) {
                kept.push(*entry);
            }
        }
        let array = libc::calloc(kept.len().max(1), size_of::<*mut dirent>()).cast::<*mut dirent>();
        let copies: Vec<*mut dirent> =
            kept.iter().map(|_| libc::malloc(size_of::<dirent>()).cast()).collect();
        if array.is_null() || copies.contains(&null_mut()) {
            copies.into_iter().for_each(|copy| libc::free(copy.cast()));
            libc::free(array.cast());
            return Err(Errno(libc::ENOMEM));
        }
        copies.iter().zip(kept).for_each(|(copy, entry)| copy.write(entry));
        array.copy_from(copies.as_ptr(), copies.len());
        if order.is_some() {
            libc::qsort(array.cast(), copies.len(), size_of::<*mut dirent>(), order);
        }
        set_errno(before);
        store(out, array).map(|_| crate::sys::int(copies.len()))
    }
}
