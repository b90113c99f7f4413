//! Calls on paths.

use std::ffi::CStr;
use std::sync::Arc;

use bb_client::blocking::Client;
use bb_hosted::status::{as_stat, as_statvfs};
use bb_proto::meta::Credentials;
use libc::{c_char, c_int, dev_t, mode_t};

use crate::ffi_boundary::{Errno, Result, fail};
use crate::library::{self, Connection};
use crate::open_file::OpenFile;
use crate::paths::{LastLink, Location, MountPoints, parents};
use crate::{ancestors, closing, credentials, fd_table, learned_mount, memfd, monitor, syscalls};

/// Open flags that are ignored for buffer files. They include O_DIRECT, because there is no page
/// cache between the program and the servers.
const IGNORED_FLAGS: c_int = libc::O_DIRECT
    | libc::O_CLOEXEC
    | libc::O_NONBLOCK
    | libc::O_NOCTTY
    | libc::O_NOATIME
    | libc::O_ASYNC
    | bb_proto::abi::O_LARGEFILE;

/// # Safety
/// `path` is null or a C string.
unsafe fn locate(path: *const c_char, last_link: LastLink) -> Result<Location> {
    if path.is_null() {
        return Ok(Location::System);
    }
    // SAFETY: guaranteed by the caller, and not null.
    let path = unsafe { CStr::from_ptr(path) };
    match library::loaded_settings().settings {
        Ok(settings) => {
            let path = parents::resolve(&settings.mounts, path, client)?;
            learned_mount::mounts_for(&settings.mounts, &path, client)?.locate(&path, last_link)
        }
        // Without the settings, it is unknown whether the path belongs to the buffer.
        Err(error) if error.is_shortage() => fail(error.errno(), &error.message),
        // Paths outside the buffer work even if the settings are invalid.
        Err(error) => match MountPoints::default().resolve(path) {
            Ok(None) => Ok(Location::System),
            _ => fail(libc::EINVAL, &error.message),
        },
    }
}

/// Answers a failed lookup with `ancestor` if the path is above a learned mount point.
///
/// # Safety
/// `path` is a C string.
unsafe fn or_ancestor<R>(
    found: Result<R>,
    path: *const c_char,
    ancestor: impl FnOnce(usize) -> Result<R>,
) -> Result<R> {
    let Err(Errno(libc::ENOENT)) = found else { return found };
    let Ok(settings) = library::loaded_settings().settings else { return found };
    // SAFETY: guaranteed by the caller.
    let path = unsafe { CStr::from_ptr(path) };
    learned_mount::ancestor_depth(&settings.mounts, path, client).map_or(found, ancestor)
}

fn client() -> Result<bb_client::blocking::Client> {
    library::connection().map(|connection| connection.client.clone())
}

/// Makes one client call with the given credentials. It holds the connection until the call
/// returns, so that `finalize` on another thread cannot end the session meanwhile.
fn call_as<R>(
    identity: Credentials,
    call: impl FnOnce(&Client) -> bb_client::Result<R>,
) -> Result<R> {
    let connection = library::connection()?;
    Ok(call(&connection.client.acting_as(identity))?)
}

/// # Safety
/// `path` is null or a C string.
pub unsafe fn open(path: *const c_char, flags: c_int, mode: mode_t) -> Result<c_int> {
    let creates = flags & libc::O_CREAT != 0;
    let exclusive = creates && flags & libc::O_EXCL != 0;
    let follows = !exclusive && flags & libc::O_NOFOLLOW == 0;
    let last_link = if follows { LastLink::Follow } else { LastLink::Keep };
    // SAFETY: guaranteed by the caller.
    let path = match unsafe { locate(path, last_link) }? {
        Location::System => return syscalls::open_raw(path, flags, mode),
        Location::Ancestor(_) if exclusive => return ancestors::refuse(libc::EEXIST),
        Location::Ancestor(_) => return ancestors::refuse(libc::EISDIR),
        Location::Buffer(path) => path,
    };
    let identity = if creates { credentials::for_create()? } else { credentials::current() };
    // Allocate the descriptor first, so that the call cannot fail after creating the file.
    let descriptor = memfd::create()?;
    let connection: Arc<Connection> = library::connection()?;
    let file = OpenFile::open(connection, &path, flags & !IGNORED_FLAGS, mode & 0o7777, identity)?;
    let size = file.file()?.size_at_open();
    let fd = fd_table::attach(descriptor, file, flags, size)?;
    closing::close_abandoned();
    monitor::OPENS.add(1);
    Ok(fd)
}

/// # Safety
/// As [`open`].
pub unsafe fn access(path: *const c_char, mode: c_int) -> Result<c_int> {
    // SAFETY: guaranteed by the caller.
    match unsafe { locate(path, LastLink::Follow) }? {
        Location::System => syscalls::access(path, mode),
        Location::Ancestor(_) => ancestors::access(mode),
        Location::Buffer(inner) => {
            let bits = u32::try_from(mode).map_err(|_| Errno(libc::EINVAL))?;
            let found = call_as(credentials::current(), |client| client.access(&inner, bits));
            // SAFETY: guaranteed by the caller. A buffer path is not null.
            unsafe { or_ancestor(found.map(|()| 0), path, |_| ancestors::access(mode)) }
        }
    }
}

/// # Safety
/// As [`open`]; `out` is null or writable.
pub unsafe fn stat(path: *const c_char, out: *mut libc::stat) -> Result<c_int> {
    // SAFETY: guaranteed by the caller.
    let attributes = match unsafe { locate(path, LastLink::Follow) }? {
        Location::System => return syscalls::stat(path, out),
        Location::Ancestor(depth) => ancestors::attributes(depth),
        Location::Buffer(inner) => {
            let settings = library::settings()?;
            let found = call_as(credentials::current(), |client| {
                let found = client.stat(&inner)?;
                bb_hosted::device::learn(client, || settings.mount_point.clone());
                Ok(found)
            });
            // SAFETY: guaranteed by the caller. A buffer path is not null.
            unsafe { or_ancestor(found, path, |depth| Ok(ancestors::attributes(depth))) }?
        }
    };
    if out.is_null() {
        return Err(Errno(libc::EFAULT));
    }
    // SAFETY: guaranteed by the caller, and not null.
    unsafe { out.write(as_stat(&attributes)) };
    Ok(0)
}

/// # Safety
/// As [`open`].
pub unsafe fn unlink(path: *const c_char) -> Result<c_int> {
    // SAFETY: guaranteed by the caller.
    match unsafe { locate(path, LastLink::Keep) }? {
        Location::System => syscalls::unlink(path),
        Location::Ancestor(_) => ancestors::refuse(libc::EISDIR),
        Location::Buffer(path) => {
            call_as(credentials::current(), |client| client.unlink(&path)).map(|()| 0)
        }
    }
}

/// # Safety
/// As [`open`].
pub unsafe fn mkdir(path: *const c_char, mode: mode_t) -> Result<c_int> {
    // SAFETY: guaranteed by the caller.
    match unsafe { locate(path, LastLink::Keep) }? {
        Location::System => syscalls::mkdir(path, mode),
        Location::Ancestor(_) => ancestors::refuse(libc::EEXIST),
        Location::Buffer(path) => {
            call_as(credentials::for_create()?, |client| client.mkdir(&path, mode & 0o7777))
                .map(|()| 0)
        }
    }
}

/// # Safety
/// As [`open`].
pub unsafe fn rmdir(path: *const c_char) -> Result<c_int> {
    // SAFETY: guaranteed by the caller.
    match unsafe { locate(path, LastLink::Keep) }? {
        Location::System => syscalls::rmdir(path),
        Location::Ancestor(_) => ancestors::refuse(libc::ENOTEMPTY),
        Location::Buffer(path) => {
            call_as(credentials::current(), |client| client.rmdir(&path)).map(|()| 0)
        }
    }
}

/// Supports only regular files, because no other type has data for the buffer.
///
/// # Safety
/// As [`open`].
pub unsafe fn mknod(path: *const c_char, mode: mode_t, device: dev_t) -> Result<c_int> {
    // SAFETY: guaranteed by the caller.
    match unsafe { locate(path, LastLink::Keep) }? {
        Location::System => syscalls::mknod(path, mode, device),
        Location::Ancestor(_) => ancestors::refuse(libc::EEXIST),
        Location::Buffer(path) => {
            if ![0, libc::S_IFREG].contains(&(mode & libc::S_IFMT)) {
                return fail(libc::EOPNOTSUPP, "mknod supports only regular files");
            }
            // Open for reading, which is permitted whatever the mode is.
            let flags = libc::O_RDONLY | libc::O_CREAT | libc::O_EXCL;
            let create = |client: &Client| client.open(&path, flags, mode & 0o7777)?.close();
            call_as(credentials::for_create()?, create).map(|()| 0)
        }
    }
}

/// # Safety
/// As [`open`]; `out` is null or writable.
pub unsafe fn statvfs(path: *const c_char, out: *mut libc::statvfs) -> Result<c_int> {
    // SAFETY: guaranteed by the caller.
    let space = match unsafe { locate(path, LastLink::Follow) }? {
        Location::System => system_space(path)?,
        Location::Ancestor(_) => buffer_space(b"/")?,
        Location::Buffer(path) => buffer_space(&path)?,
    };
    if out.is_null() {
        return Err(Errno(libc::EFAULT));
    }
    // SAFETY: guaranteed by the caller, and not null.
    unsafe { out.write(space) };
    Ok(0)
}

/// statvfs(3), which the C library builds from statfs(2).
fn system_space(path: syscalls::RawPath) -> Result<libc::statvfs> {
    /// Marks `f_flags` as supported, and is not a mount flag.
    const ST_VALID: u64 = 0x20;
    let fs = syscalls::statfs(path)?;
    // SAFETY: zeros are a valid `statvfs`.
    let mut space: libc::statvfs = unsafe { std::mem::zeroed() };
    space.f_bsize = fs.f_bsize.cast_unsigned();
    space.f_frsize = if fs.f_frsize == 0 { fs.f_bsize } else { fs.f_frsize }.cast_unsigned();
    (space.f_blocks, space.f_bfree, space.f_bavail) = (fs.f_blocks, fs.f_bfree, fs.f_bavail);
    (space.f_files, space.f_ffree, space.f_favail) = (fs.f_files, fs.f_ffree, fs.f_ffree);
    // SAFETY: `fsid_t` consists of two ints, which the `libc` crate keeps private.
    let [low, high] = unsafe { std::mem::transmute::<libc::fsid_t, [u32; 2]>(fs.f_fsid) };
    space.f_fsid = (u64::from(high) << 32) | u64::from(low);
    space.f_flag = fs.f_flags.cast_unsigned() & !ST_VALID;
    space.f_namemax = fs.f_namelen.cast_unsigned();
    Ok(space)
}

fn buffer_space(path: &[u8]) -> Result<libc::statvfs> {
    call_as(credentials::current(), |client| client.statvfs(path)).map(|space| as_statvfs(&space))
}

/// True if the path is under the buffer's mount point. In that case, stores the path relative to
/// the mount point in `out`.
///
/// # Safety
/// As [`open`]; `out` is null or has PATH_MAX writable bytes.
pub unsafe fn below_mount(path: *const c_char, out: *mut c_char) -> Result<bool> {
    if path.is_null() || out.is_null() {
        return Err(Errno(libc::EFAULT));
    }
    // SAFETY: guaranteed by the caller, and not null.
    let path = unsafe { CStr::from_ptr(path) };
    let settings = library::settings()?;
    let path = parents::resolve(&settings.mounts, path, client)?;
    let Some(mut rest) = settings.mounts.below_mount(path.to_bytes())? else { return Ok(false) };
    if rest.is_empty() {
        rest.push(b'/');
    }
    rest.push(0);
    if rest.len() > 4_096 {
        return Err(Errno(libc::ENAMETOOLONG));
    }
    // SAFETY: guaranteed by the caller; the length was checked.
    unsafe { std::ptr::copy_nonoverlapping(rest.as_ptr(), out.cast(), rest.len()) };
    Ok(true)
}
