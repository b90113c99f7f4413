//! A working directory inside the file system. It is kept as a token, so that it follows a rename.
//!
//! The kernel's own working directory carries it over fork and exec. If the file system is mounted,
//! that is the real directory, and the mount reports its token. Otherwise it is a *stand-in*: a
//! deleted temporary directory whose path ends with the token and the wanted path. A relative path
//! that bypasses this library then finds nothing.

use std::ffi::CString;
use std::sync::Arc;

use libc::c_int;

use crate::boundary::{Errno, Result};
use crate::file_system::{FileSystem, Target};
use crate::locate::{below_root, canonical, token_of};
use crate::process;
use crate::slot::Slot;
use crate::sys::{self, Fd, call};

/// The path of a stand-in is a temporary directory, this marker, a random number, the token in
/// hexadecimal digits, [`TOKEN_END`] and the path.
const MARKER: &str = "/.working-directory-";
const TOKEN_END: &str = "/=";
/// The bytes of a token in one component, which can have 255 digits.
const TOKEN_PART_BYTES: usize = 127;
const TEMPORARY_DIRECTORIES: [&str; 3] = ["/dev/shm", "/tmp", "/var/tmp"];
/// The kernel appends this to a link in /proc. On a mount, it can also mean a rename by another client.
pub const DELETED: &[u8] = b" (deleted)";
const OPEN_FLAGS: c_int = libc::O_PATH | libc::O_DIRECTORY | libc::O_CLOEXEC;

/// Set if it is inside the file system, or is a missing ancestor of its root.
static CURRENT: Slot<Directory> = Slot::new();

/// A directory at which relative paths start.
#[derive(Clone)]
pub struct Directory {
    /// The absolute path. With a token, it is only the last known one.
    pub path: Vec<u8>,
    pub token: Option<Vec<u8>>,
}

/// The part of `path` below the root, if a rename in the file system can move it.
fn movable(path: &[u8]) -> Option<&[u8]> {
    below_root(path)
        .filter(|_| process::file_system().is_ok_and(|buffer| !buffer.leads_to_root(path)))
}

fn position(text: &[u8], part: &str) -> Option<usize> {
    text.windows(part.len()).position(|window| window == part.as_bytes())
}

impl Directory {
    pub const fn at(path: Vec<u8>) -> Self {
        Self { path, token: None }
    }

    /// The directory that a link in /proc stands for, if it leads to a stand-in.
    fn of_stand_in(link: &[u8]) -> Option<Self> {
        let link = link.strip_suffix(DELETED)?;
        let rest = &link[position(link, MARKER)? + 1..];
        let (encoded, path) = rest.split_at(position(rest, TOKEN_END)?);
        let path = &path[TOKEN_END.len()..];
        let byte = |digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
        let parts = encoded.split(|byte| *byte == b'/').skip(1);
        let token: Vec<u8> =
            parts.flat_map(|part| part.chunks(2)).map(byte).collect::<Option<_>>()?;
        let system = process::file_system().ok()?;
        let is_valid = movable(path).is_some_and(|below| system.has_issued(&token, below));
        Some(Self { path: path.to_vec(), token: is_valid.then_some(token) })
    }

    /// The directory behind a descriptor of the kernel. `None` if `fd` is not open.
    pub fn behind(fd: c_int) -> Result<Option<Self>> {
        let name = sys::proc_path(fd);
        let Ok(link) = sys::readlink(&name) else { return Ok(None) };
        if let Some(directory) = Self::of_stand_in(&link) {
            return Ok(Some(directory));
        }
        let token = match movable(&link) {
            Some(path) => process::file_system()?.token_on_mount(&name, path)?,
            None => None,
        };
        let path = link.strip_suffix(DELETED).filter(|_| token.is_some()).unwrap_or(&link).to_vec();
        Ok(Some(Self { path, token }))
    }

    /// Opens a new stand-in.
    pub fn stand_in(&self) -> Result<Fd> {
        let mut result = Err(Errno(libc::ENOENT));
        for parent in TEMPORARY_DIRECTORIES {
            let top = format!("{parent}{MARKER}{:016x}", sys::random()?);
            let mut whole = self.encode(&top, self.token.as_deref().unwrap_or_default());
            if whole.len() + DELETED.len() >= libc::PATH_MAX as usize {
                // The next program then finds the directory by its path.
                whole = self.encode(&top, b"");
            }
            let ends =
                (top.len()..=whole.len()).filter(|end| whole.get(*end).is_none_or(|b| *b == b'/'));
            let levels =
                ends.map(|end| sys::c_string(&whole[..end])).collect::<Result<Vec<_>>>()?;
            let create = |level: &CString| {
                call!(SYS_mkdirat, libc::AT_FDCWD, level.as_ptr(), 0o700)?;
                // Regardless of the umask.
                call!(SYS_fchmodat, libc::AT_FDCWD, level.as_ptr(), 0o711).map(drop)
            };
            result = levels
                .iter()
                .try_for_each(create)
                .and_then(|()| sys::open(&sys::c_string(whole)?, OPEN_FLAGS, 0));
            for level in levels.iter().rev() {
                let _ = call!(SYS_unlinkat, libc::AT_FDCWD, level.as_ptr(), libc::AT_REMOVEDIR);
            }
            if result.is_ok() {
                break;
            }
        }
        result
    }

    fn encode(&self, top: &str, token: &[u8]) -> Vec<u8> {
        let mut whole = top.as_bytes().to_vec();
        for part in token.chunks(TOKEN_PART_BYTES) {
            whole.push(b'/');
            whole.extend(part.iter().flat_map(|byte| format!("{byte:02x}").into_bytes()));
        }
        [&whole, TOKEN_END.as_bytes(), &self.path].concat()
    }
}

pub fn is_inside() -> bool {
    !CURRENT.is_empty()
}

/// Stores what a call has learned about `old`, unless another thread has changed the directory.
fn update(old: &Arc<Directory>, new: &Directory) {
    CURRENT.replace_if_same(old, Arc::new(new.clone()));
}

/// The working directory, if [`is_inside`]. One that was inherited gets its token here, so that a
/// program without relative paths needs no request.
pub fn get() -> Result<Option<Directory>> {
    let Some(known) = CURRENT.get() else { return Ok(None) };
    let Some(below) = movable(&known.path).filter(|_| known.token.is_none()) else {
        return Ok(Some(Directory::clone(&known)));
    };
    let system = process::file_system()?;
    let found = if let Some(token) = system.token_on_mount(c".", below)? {
        Directory { path: known.path.clone(), token: Some(token) }
    } else {
        // The kernel has followed the renames of a directory that the file system hides.
        let path = of_kernel().ok_or(Errno(libc::ENOENT))?.path;
        let target = |path: &[u8]| Target { path: path.to_vec(), follow: true, anchor: None };
        let token = movable(&path).map(|below| token_of(system, &target(below))).transpose()?;
        Directory { path, token }
    };
    update(&known, &found);
    Ok(Some(found))
}

/// The current absolute path of the working directory, if [`is_inside`].
pub fn path() -> Result<Vec<u8>> {
    get()?;
    let known = CURRENT.get().ok_or(Errno(libc::ENOENT))?;
    let (Some(below), Some(token)) = (below_root(&known.path), &known.token) else {
        return Ok(known.path.clone());
    };
    let current = process::file_system()?.current_path(&Target::of_open(below, token))?;
    let path = process::absolute(&current);
    if path != known.path {
        update(&known, &Directory { path: path.clone(), token: known.token.clone() });
    }
    Ok(path)
}

/// The text of /proc/self/cwd, if [`is_inside`].
pub fn link_text() -> Option<Vec<u8>> {
    let known = CURRENT.get()?;
    Some(path().unwrap_or_else(|_| [&known.path, DELETED].concat()))
}

/// The absolute path of the working directory, whether or not it is inside the file system.
pub fn current() -> Option<Vec<u8>> {
    if is_inside() { path() } else { sys::getcwd() }.ok()
}

pub fn reset_after_fork() {
    CURRENT.break_lock();
}

/// The kernel's working directory, or the one that it stands for. `None` if it was removed.
fn of_kernel() -> Option<Directory> {
    let link = || sys::readlink(c"/proc/thread-self/cwd").ok();
    sys::getcwd().ok().map(Directory::at).or_else(|| Directory::of_stand_in(&link()?))
}

/// Follows a change of the kernel's working directory.
pub fn load() {
    let directory = if let Ok(path) = sys::getcwd() {
        below_root(&path).is_some().then(|| Directory::at(path))
    } else {
        let link = sys::readlink(c"/proc/thread-self/cwd").unwrap_or_default();
        let former = link.strip_suffix(DELETED).filter(|path| movable(path).is_some());
        Directory::of_stand_in(&link).or_else(|| Some(Directory::at(former?.to_vec())))
    };
    CURRENT.replace(directory.map(Arc::new));
}

/// Checks that `target` can become the working directory, and opens the kernel's directory for it.
pub fn open(system: &dyn FileSystem, target: &Target) -> Result<(Fd, Directory)> {
    let opened = system.open(target, libc::O_PATH | libc::O_DIRECTORY, 0)?;
    let itself = Target::of_open(&target.path, &opened.token);
    system.access(&itself, libc::X_OK.cast_unsigned())?;
    let path = canonical(system, target)?;
    let directory = Directory { token: movable(&path).map(|_| opened.token), path };
    if process::is_mounted() {
        // After a rename meanwhile, the path can lead to another directory.
        let is_same = |fd: &Fd| {
            directory.token.is_none()
                || sys::fstat(fd.0).is_ok_and(|status| status.st_ino == opened.inode)
        };
        let real = sys::open(&sys::c_string(directory.path.clone())?, OPEN_FLAGS, 0);
        if let Some(fd) = real.ok().filter(is_same) {
            return Ok((fd, directory));
        }
    }
    Ok((directory.stand_in()?, directory))
}

/// chdir(2).
pub fn enter(system: &dyn FileSystem, target: &Target) -> Result<()> {
    let (fd, directory) = open(system, target)?;
    call!(SYS_fchdir, fd.0)?;
    CURRENT.replace(Some(Arc::new(directory)));
    Ok(())
}
