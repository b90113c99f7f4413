//! The system calls of the BFS that need more than a single rustix call.
//!
//! libc is used only for what rustix lacks: file handles, OFD locks, `sync_file_range` and
//! `faccessat2` with `AT_EMPTY_PATH`. `openat2` also goes through libc: valgrind lacks that call, so
//! `./x bench --instructions` replaces it with a preloaded library, which rustix would bypass.
//!
//! Each call that Linux 4.18 lacks has a replacement.

use std::ffi::{CStr, CString};
use std::io::IoSlice;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;

use bb_proto::meta::Attributes;
use bb_runtime::Buf;
use rustix::fs::{
    AtFlags, CWD, Mode, OFlags, ResolveFlags, StatxFlags, StatxTimestamp, Timespec, Timestamps,
    UTIME_OMIT, utimensat,
};
use rustix::io::{Errno, retry_on_intr};

use super::access::effective_access;
use super::credentials::as_server;
use super::root::io_error;
use super::stepwise;
use crate::{BfsError, Times};

/// Maximum number of symbolic links in one lookup, as in Linux.
pub(super) const LINKS_MAX: u32 = 40;

/// Maximum size of a kernel file handle (`MAX_HANDLE_SZ`).
pub(super) const HANDLE_BYTES_MAX: usize = 128;

/// Number of attempts for an open that fails with `EAGAIN` because it raced with a rename.
/// That is rare. The limit only keeps a hostile process from occupying a thread forever.
const OPEN_ATTEMPTS_MAX: u32 = 64;

thread_local! {
    // A seccomp filter belongs to a thread and may return any errno. Only the call itself reports a
    // bad descriptor.
    static HAS_OPENAT2: bool = matches!(openat2(-1, c".", &[0; 3]), Err(BfsError::Errno(libc::EBADF)));
    static HAS_FACCESSAT2: bool = faccessat2(-1, 0) == Err(BfsError::Errno(libc::EBADF));
}

/// False if paths are resolved one name at a time, because `openat2` is missing or blocked.
pub fn has_openat2() -> bool {
    HAS_OPENAT2.with(|has| *has)
}

impl From<Errno> for BfsError {
    fn from(errno: Errno) -> Self {
        Self::Errno(errno.raw_os_error())
    }
}

/// The errno of the last failed libc call.
fn last_error() -> BfsError {
    BfsError::Errno(std::io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO))
}

/// Converts a negative return value of a libc call to the errno.
pub(super) fn check(result: libc::c_int) -> Result<libc::c_int, BfsError> {
    if result < 0 { Err(last_error()) } else { Ok(result) }
}

/// The permission, setuid, setgid and sticky bits of `mode`.
pub(super) const fn permissions(mode: u32) -> Mode {
    Mode::from_bits_retain(mode & 0o7777)
}

/// Opens `path` beneath `root`. Fails with `EXDEV` at a mount point, and at a symbolic link that is
/// absolute or leaves `root`. The magic links of /proc are not followed.
pub(super) fn open_beneath(
    root: BorrowedFd<'_>,
    path: &CStr,
    flags: i32,
    mode: u32,
) -> Result<OwnedFd, BfsError> {
    open_with(root, path, flags, mode, ResolveFlags::empty())
}

/// Like [`open_beneath`], but fails with `ELOOP` on any symbolic link.
pub(super) fn open_without_links(
    root: BorrowedFd<'_>,
    path: &CStr,
    flags: i32,
    mode: u32,
) -> Result<OwnedFd, BfsError> {
    open_with(root, path, flags, mode, ResolveFlags::NO_SYMLINKS)
}

fn open_with(
    root: BorrowedFd<'_>,
    path: &CStr,
    flags: i32,
    mode: u32,
    resolve: ResolveFlags,
) -> Result<OwnedFd, BfsError> {
    let flags = OFlags::from_bits_retain(flags.cast_unsigned()) | OFlags::CLOEXEC;
    let mode = if flags.contains(OFlags::CREATE) { permissions(mode) } else { Mode::empty() };
    let resolve =
        resolve | ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV;
    // The layout of `struct open_how`.
    let how: [u64; 3] = [flags.bits().into(), mode.bits().into(), resolve.bits()];
    for _ in 0..OPEN_ATTEMPTS_MAX {
        let opened = if has_openat2() {
            openat2(root.as_raw_fd(), path, &how)
        } else {
            stepwise::open(root, path, flags, mode, !resolve.contains(ResolveFlags::NO_SYMLINKS))
        };
        if !matches!(opened, Err(BfsError::Errno(libc::EAGAIN | libc::EINTR))) {
            return opened;
        }
    }
    Err(BfsError::Errno(libc::EAGAIN))
}

fn openat2(root: RawFd, path: &CStr, how: &[u64; 3]) -> Result<OwnedFd, BfsError> {
    // SAFETY: `path` is a C string, and `how` has the given length.
    let fd = unsafe {
        libc::syscall(libc::SYS_openat2, root, path.as_ptr(), how.as_ptr(), size_of_val(how))
    };
    let fd = check(libc::c_int::try_from(fd).expect("a descriptor or -1"))?;
    // SAFETY: the kernel has just returned this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// A file handle as the kernel lays it out.
#[repr(C)]
struct RawHandle {
    bytes: u32,
    kind: i32,
    data: [u8; HANDLE_BYTES_MAX],
}

/// Returns the handle type and handle of `name` in the directory `fd`, or of `fd` itself if `name`
/// is empty.
pub(super) fn handle_of(fd: BorrowedFd<'_>, name: &CStr) -> Result<(i32, Vec<u8>), BfsError> {
    let (raw, _) = handle_and_mount(fd, name)?;
    let len = usize::try_from(raw.bytes).unwrap_or(usize::MAX).min(HANDLE_BYTES_MAX);
    Ok((raw.kind, raw.data[..len].to_vec()))
}

/// The id of an open file's mount, as in the mount table. `statx` has it only since Linux 5.8.
pub(super) fn mount_id(fd: BorrowedFd<'_>) -> Result<u64, BfsError> {
    if let Ok((_, mount)) = handle_and_mount(fd, c"") {
        return Ok(u64::from(mount.cast_unsigned()));
    }
    // The file system has no handles.
    let path = format!("/proc/self/fdinfo/{}", fd.as_raw_fd());
    let text = as_server(|| std::fs::read_to_string(path))?.map_err(|error| io_error(&error))?;
    let id = text.lines().find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse::<u64>().ok());
    id.ok_or(BfsError::Errno(libc::EIO))
}

fn handle_and_mount(fd: BorrowedFd<'_>, name: &CStr) -> Result<(RawHandle, i32), BfsError> {
    let mut raw = RawHandle {
        bytes: u32::try_from(HANDLE_BYTES_MAX).expect("small"),
        kind: 0,
        data: [0; HANDLE_BYTES_MAX],
    };
    let mut mount = 0;
    // SAFETY: `name` is a C string, and the handle's buffer holds `raw.bytes` bytes.
    check(unsafe {
        libc::name_to_handle_at(
            fd.as_raw_fd(),
            name.as_ptr(),
            (&raw mut raw).cast(),
            &raw mut mount,
            libc::AT_EMPTY_PATH,
        )
    })?;
    Ok((raw, mount))
}

/// Opens a file by its handle, on the file system of `mount`.
#[expect(clippy::disallowed_methods, reason = "BFS threads block and have no runtime")]
pub(super) fn open_handle(
    mount: BorrowedFd<'_>,
    kind: i32,
    handle: &[u8],
    flags: i32,
) -> Result<OwnedFd, BfsError> {
    if handle.is_empty() || handle.len() > HANDLE_BYTES_MAX {
        return Err(BfsError::Errno(libc::ESTALE));
    }
    let mut raw = RawHandle {
        bytes: u32::try_from(handle.len()).expect("small"),
        kind,
        data: [0; HANDLE_BYTES_MAX],
    };
    raw.data[..handle.len()].copy_from_slice(handle);
    let flags = flags | libc::O_CLOEXEC | libc::O_NONBLOCK | libc::O_NOCTTY;
    let mut delay = Duration::from_micros(100);
    let fd = loop {
        // SAFETY: the handle's buffer holds `raw.bytes` bytes.
        let fd =
            unsafe { libc::open_by_handle_at(mount.as_raw_fd(), (&raw mut raw).cast(), flags) };
        match check(fd) {
            // While a create reuses the inode number, ext4 reports `ENOMEM` instead of `ESTALE`.
            Err(BfsError::Errno(libc::ENOMEM)) if delay < Duration::from_secs(1) => {
                std::thread::sleep(delay);
                delay *= 2;
            }
            result => break result?,
        }
    };
    // SAFETY: the kernel has just returned this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// The fields of `statx` that are used here.
pub(super) struct FileStatus {
    pub attributes: Attributes,
    /// Birth time in nanoseconds since 1970, if the file system records it.
    pub birth_ns: Option<i64>,
    pub dev: (u32, u32),
}

impl FileStatus {
    pub(super) fn is(&self, kind: libc::mode_t) -> bool {
        self.attributes.mode & libc::S_IFMT == kind
    }
}

/// Calls `statx` on `name` in the directory `fd`, or on `fd` itself if `name` is empty. Never
/// follows a symbolic link. Bypasses the attribute cache of NFS and FUSE, which misses changes made
/// on other nodes.
pub(super) fn status(fd: BorrowedFd<'_>, name: &CStr) -> Result<FileStatus, BfsError> {
    status_with(fd, name, AtFlags::STATX_FORCE_SYNC)
}

/// Like [`status`], for callers that need only the fields that never change.
pub(super) fn cached_status(fd: BorrowedFd<'_>, name: &CStr) -> Result<FileStatus, BfsError> {
    status_with(fd, name, AtFlags::empty())
}

/// Like [`cached_status`], and never asks the file system's servers.
pub(super) fn local_status(fd: BorrowedFd<'_>) -> Result<FileStatus, BfsError> {
    status_with(fd, c"", AtFlags::STATX_DONT_SYNC)
}

/// Like [`status`], but the size and the times may be outdated. For those, Lustre would ask the
/// target of each stripe, which in turn asks the other writers.
pub(super) fn owner_status(fd: BorrowedFd<'_>) -> Result<FileStatus, BfsError> {
    let omitted = StatxFlags::SIZE | StatxFlags::BLOCKS | StatxFlags::MTIME;
    status_of_fields(fd, c"", AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS - omitted)
}

fn status_with(fd: BorrowedFd<'_>, name: &CStr, sync: AtFlags) -> Result<FileStatus, BfsError> {
    status_of_fields(fd, name, sync, StatxFlags::BASIC_STATS)
}

fn status_of_fields(
    fd: BorrowedFd<'_>,
    name: &CStr,
    sync: AtFlags,
    fields: StatxFlags,
) -> Result<FileStatus, BfsError> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::SYMLINK_NOFOLLOW | sync;
    let mask = fields | StatxFlags::BTIME;
    let raw = rustix::fs::statx(fd, name, flags, mask)?;
    let ns = |time: StatxTimestamp| {
        time.tv_sec.saturating_mul(1_000_000_000).saturating_add(i64::from(time.tv_nsec))
    };
    Ok(FileStatus {
        attributes: Attributes {
            inode: raw.stx_ino,
            mode: u32::from(raw.stx_mode),
            links: raw.stx_nlink,
            uid: raw.stx_uid,
            gid: raw.stx_gid,
            size: raw.stx_size,
            atime_ns: ns(raw.stx_atime),
            mtime_ns: ns(raw.stx_mtime),
            ctime_ns: ns(raw.stx_ctime),
            blocks: raw.stx_blocks,
            rdev: rustix::fs::makedev(raw.stx_rdev_major, raw.stx_rdev_minor),
        },
        birth_ns: (raw.stx_mask & StatxFlags::BTIME.bits() != 0).then(|| ns(raw.stx_btime)),
        dev: (raw.stx_dev_major, raw.stx_dev_minor),
    })
}

/// The current path of an open file, as the kernel reports it.
pub(super) fn path_of(fd: BorrowedFd<'_>) -> Result<Vec<u8>, BfsError> {
    use std::os::unix::ffi::OsStringExt;
    std::fs::read_link(format!("/proc/self/fd/{}", fd.as_raw_fd()))
        .map(|path| path.into_os_string().into_vec())
        .map_err(|error| BfsError::Errno(error.raw_os_error().unwrap_or(libc::EIO)))
}

/// The /proc path of an open file, for calls that reject an `O_PATH` descriptor.
pub(super) fn proc_name(fd: BorrowedFd<'_>) -> CString {
    CString::new(format!("/proc/self/fd/{}", fd.as_raw_fd())).expect("no zero byte in it")
}

/// Sets the times of an open file. Accepts an `O_PATH` descriptor.
pub(super) fn set_times(fd: BorrowedFd<'_>, times: Times) -> Result<(), BfsError> {
    let spec = |ns: Option<i64>| match ns {
        None => Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        Some(ns) => {
            Timespec { tv_sec: ns.div_euclid(1_000_000_000), tv_nsec: ns.rem_euclid(1_000_000_000) }
        }
    };
    let times =
        Timestamps { last_access: spec(times.atime_ns), last_modification: spec(times.mtime_ns) };
    set_timestamps(fd, &times)
}

/// Like [`set_times`], with the kernel's form of the times.
pub(super) fn set_timestamps(fd: BorrowedFd<'_>, times: &Timestamps) -> Result<(), BfsError> {
    match utimensat(fd, c"", times, AtFlags::EMPTY_PATH) {
        // Linux accepts the flag only since 5.8.
        Err(Errno::INVAL) => Ok(utimensat(CWD, proc_name(fd), times, AtFlags::empty())?),
        result => Ok(result?),
    }
}

/// Checks the thread's effective credentials against an open file, as access(2) does for a path.
pub(super) fn access(fd: BorrowedFd<'_>, mode: u32) -> Result<(), BfsError> {
    if HAS_FACCESSAT2.with(|has| *has) {
        faccessat2(fd.as_raw_fd(), mode)
    } else {
        effective_access(&proc_name(fd), mode)
    }
}

fn faccessat2(fd: RawFd, mode: u32) -> Result<(), BfsError> {
    let flags = libc::AT_EMPTY_PATH | libc::AT_EACCESS;
    // SAFETY: the path is an empty C string.
    let result = unsafe { libc::syscall(libc::SYS_faccessat2, fd, c"".as_ptr(), mode, flags) };
    if result < 0 { Err(last_error()) } else { Ok(()) }
}

/// The kernel's file offsets are signed.
pub(super) const OFFSET_MAX: u64 = i64::MAX.cast_unsigned();

/// Reads from `offset` until the buffer is full or the file ends. Returns the number of bytes read.
pub(super) fn read_all(fd: BorrowedFd<'_>, offset: u64, buf: &mut [u8]) -> Result<usize, BfsError> {
    if offset > OFFSET_MAX {
        return Err(BfsError::Errno(libc::EINVAL));
    }
    let mut len = 0;
    while len < buf.len() {
        match retry_on_intr(|| rustix::io::pread(fd, &mut buf[len..], offset + len as u64))? {
            0 => break,
            more => len += more,
        }
    }
    Ok(len)
}

/// Writes all of `bufs` from `offset` on.
pub(super) fn write_all<'a>(
    fd: BorrowedFd<'_>,
    mut offset: u64,
    bufs: impl Iterator<Item = &'a Buf>,
) -> Result<(), BfsError> {
    let mut slices: Vec<IoSlice<'_>> =
        bufs.filter(|buf| !buf.is_empty()).map(|buf| IoSlice::new(buf)).collect();
    let mut rest = slices.as_mut_slice();
    while offset <= OFFSET_MAX {
        if rest.is_empty() {
            return Ok(());
        }
        // rustix passes at most `UIO_MAXIOV` slices per call.
        let written = retry_on_intr(|| rustix::io::pwritev(fd, rest, offset))?;
        if written == 0 {
            return Err(BfsError::Errno(libc::EIO));
        }
        offset += written as u64;
        IoSlice::advance_slices(&mut rest, written);
    }
    Err(BfsError::Errno(libc::EFBIG))
}

/// Starts writeback of a range, if the file system supports that. It does not wait, so a later
/// writeback error is still reported to the next fsync.
pub(super) fn start_writeback(fd: BorrowedFd<'_>, offset: u64, len: usize) -> Result<(), BfsError> {
    let (offset, len) = (offset.cast_signed(), (len as u64).cast_signed());
    // SAFETY: takes no pointers.
    let begun =
        unsafe { libc::sync_file_range(fd.as_raw_fd(), offset, len, libc::SYNC_FILE_RANGE_WRITE) };
    match check(begun) {
        Err(error @ BfsError::Errno(libc::EIO | libc::ENOSPC | libc::EDQUOT)) => Err(error),
        _ => Ok(()),
    }
}

/// Tries to take an exclusive open file description (OFD) lock. The lock is released when the
/// process exits, but not when other code in the process closes the same file. Returns false if
/// another process holds it.
pub(super) fn try_lock(fd: BorrowedFd<'_>) -> Result<bool, BfsError> {
    // SAFETY: all zeros is a valid flock; start 0 and length 0 mean the whole file.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = libc::c_short::try_from(libc::F_WRLCK).expect("small");
    lock.l_whence = libc::c_short::try_from(libc::SEEK_SET).expect("small");
    // SAFETY: fcntl reads the flock.
    match check(unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_OFD_SETLK, &raw const lock) }) {
        Ok(_) => Ok(true),
        Err(BfsError::Errno(libc::EAGAIN | libc::EACCES)) => Ok(false),
        Err(error) => Err(error),
    }
}
