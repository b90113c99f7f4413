//! A file system in user space, which takes over the paths under one directory.

use std::ffi::CStr;
use std::ops::Range;
use std::time::Duration;

use libc::c_int;

use crate::boundary::Result;
use crate::layer::File;

/// The rest of `path`, if it is `directory` or lies below it.
pub fn below<'a>(path: &'a [u8], directory: &[u8]) -> Option<&'a [u8]> {
    path.strip_prefix(directory).filter(|rest| rest.first().is_none_or(|byte| *byte == b'/'))
}

/// A position that does not depend on the names of its ancestors.
#[derive(Clone, Debug)]
pub struct Anchor {
    /// The [`Opened::token`] of an open file or directory.
    pub token: Vec<u8>,
    /// A relative path in that directory, without "." or ".." or a trailing slash. An empty path
    /// means the file itself.
    pub rest: Vec<u8>,
}

/// The file that a call concerns.
#[derive(Clone, Debug)]
pub struct Target {
    /// The path below the root. It starts with "/" and has no "." or ".." component. A trailing
    /// slash requires a directory. With an anchor, this is only the last known path.
    pub path: Vec<u8>,
    /// Whether a symbolic link at the end of the path is followed.
    pub follow: bool,
    /// The file, if the call named it through a descriptor or the working directory.
    pub anchor: Option<Anchor>,
}

impl Target {
    /// The open file or directory `token` itself.
    pub fn of_open(path: &[u8], token: &[u8]) -> Self {
        let anchor = Anchor { token: token.to_vec(), rest: Vec::new() };
        Self { path: path.to_vec(), follow: false, anchor: Some(anchor) }
    }

    /// The last known path of the anchor's own file, or else the whole path. It has no trailing
    /// slash, and so is empty for the root.
    pub fn anchor_path(&self) -> &[u8] {
        let path = self.path.strip_suffix(b"/").unwrap_or(&self.path);
        match self.anchor.as_ref().map_or(0, |anchor| anchor.rest.len()) {
            0 => path,
            len => &path[..path.len().saturating_sub(len + 1)],
        }
    }
}

/// The result of an open.
pub struct Opened {
    /// The file type, as in `st_mode`.
    pub kind: u32,
    /// The inode number.
    pub inode: u64,
    /// Identifies the file, in this process and in its descendants.
    pub token: Vec<u8>,
    /// The bottom of the stack. `None` for a directory, and with `O_PATH`.
    pub file: Option<Box<dyn File>>,
}

/// An entry of a directory.
#[derive(Clone, Debug)]
pub struct DirectoryEntry {
    /// The name.
    pub name: Vec<u8>,
    /// The inode number.
    pub inode: u64,
    /// The type, as in `d_type`.
    pub kind: u8,
    /// The position of the next entry, as in `d_off`.
    pub next: u64,
}

/// Returns some entries of a directory from a position on, which is 0 for the start. No entries mean
/// the end. The inode numbers of "." and ".." are ignored.
pub type Listing = Box<dyn FnMut(u64) -> Result<Vec<DirectoryEntry>> + Send>;

/// A new value of a timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewTime {
    /// The current time.
    Now,
    /// Nanoseconds since 1970.
    At(i64),
}

/// A change of attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Changes {
    /// The permissions.
    Mode(u32),
    /// The owner and the group. `u32::MAX` leaves one unchanged.
    Owner(u32, u32),
    /// The access and modification times. `None` leaves one unchanged.
    Times(Option<NewTime>, Option<NewTime>),
    /// The size.
    Size(u64),
}

/// Why a program ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The process exits.
    Exit,
    /// The process calls exec, and the next program may restore its files.
    Exec,
    /// The process is about to exit in favour of a child that inherits all its files.
    Daemon,
    /// A signal or its handler ends the process, which must not wait for long.
    Signal,
}

/// The calls on names. Each fails with the errno of the system call that it is named after.
///
/// `EXDEV` means that a symbolic link leads out of the file system. The caller then resolves the
/// links itself and tries again.
pub trait FileSystem: Send + Sync {
    /// The absolute path at which the file system appears, without a trailing slash. It need not
    /// exist.
    fn root(&self) -> &[u8];
    /// The part below the root of a normalized absolute path that belongs to this file system. It is
    /// empty or starts with "/".
    fn claim<'a>(&self, path: &'a [u8]) -> Option<&'a [u8]> {
        below(path, self.root())
    }
    /// True if `path` is the root or one of its ancestors.
    fn leads_to_root(&self, path: &[u8]) -> bool {
        below(self.root(), path).is_some()
    }
    /// False if a path that starts outside can enter only through a symbolic link. This must not
    /// allocate.
    fn may_be_entered_by(&self, path: &[u8]) -> bool {
        let root_name = self.root().rsplit(|byte| *byte == b'/').next();
        self.hides_files() || path.split(|byte| *byte == b'/').any(|name| Some(name) == root_name)
    }
    /// True if the kernel may have other files under the paths of this file system. A call that the
    /// kernel can serve must then be checked for symbolic links too.
    fn hides_files(&self) -> bool {
        false
    }
    /// Gives the kernel the current contents of a hidden file, which it is about to load.
    ///
    /// # Errors
    /// The kernel would load an older version.
    fn expose(&self, _target: &Target) -> Result<()> {
        Ok(())
    }

    /// True if the kernel has the same file system mounted at the root.
    fn is_mounted(&self) -> bool;
    /// True if `path` has a syntax of this file system's own, such as a URL. This must not
    /// allocate.
    fn is_alias(&self, path: &[u8]) -> bool;
    /// The path below the root that an alias names.
    fn expand_alias(&self, path: &CStr) -> Result<Vec<u8>>;

    /// The current [`Target::path`] of a target, whose anchor may have been renamed.
    ///
    /// # Errors
    /// `ENOENT` if the anchor was removed.
    fn current_path(&self, target: &Target) -> Result<Vec<u8>>;
    /// The token of a directory on the kernel's mount, which `kernel_path` leads to. `path` is its last
    /// known path below the root. `None` if the kernel has another kind of file there.
    fn token_on_mount(&self, kernel_path: &CStr, path: &[u8]) -> Result<Option<Vec<u8>>>;
    /// False if a token for `path` comes from a program that had another file system there.
    fn has_issued(&self, token: &[u8], path: &[u8]) -> bool;

    /// open(2). After `EOPNOTSUPP`, the caller tries the kernel's mount.
    fn open(&self, target: &Target, flags: c_int, mode: u32) -> Result<Opened>;
    /// True if the kernel's file `file` stores the data of `target` under another inode number.
    fn is_stored_in(&self, _target: &Target, _file: &libc::stat) -> Result<bool> {
        Ok(false)
    }
    /// Recreates a file that was inherited over fork or exec. This must not block, so any error
    /// appears on first use. `path` is below the root.
    fn restore(&self, path: &[u8], inode: u64, token: &[u8], flags: c_int) -> Box<dyn File>;
    /// Starts to list an open directory.
    fn list(&self, target: &Target) -> Result<Listing>;
    /// fsync(2) on a directory.
    fn sync_directory(&self, target: &Target) -> Result<()>;

    /// stat(2).
    fn stat(&self, target: &Target) -> Result<libc::stat>;
    /// statvfs(3).
    fn statvfs(&self, target: &Target) -> Result<libc::statvfs>;
    /// access(2).
    fn access(&self, target: &Target, mode: u32) -> Result<()>;
    /// chmod(2), chown(2), utimensat(2) or truncate(2).
    fn change(&self, target: &Target, changes: Changes) -> Result<()>;

    /// mkdir(2).
    fn mkdir(&self, target: &Target, mode: u32) -> Result<()>;
    /// mknod(2).
    fn mknod(&self, target: &Target, mode: u32, device: u64) -> Result<()>;
    /// symlink(2).
    fn symlink(&self, text: &[u8], target: &Target) -> Result<()>;
    /// readlink(2).
    fn readlink(&self, target: &Target) -> Result<Vec<u8>>;
    /// link(2).
    fn link(&self, from: &Target, to: &Target) -> Result<()>;
    /// unlink(2).
    fn unlink(&self, target: &Target) -> Result<()>;
    /// rmdir(2).
    fn rmdir(&self, target: &Target) -> Result<()>;
    /// renameat2(2).
    fn rename(&self, from: &Target, to: &Target, flags: u32) -> Result<()>;

    /// getxattr(2).
    fn get_xattr(&self, target: &Target, name: &[u8]) -> Result<Vec<u8>>;
    /// setxattr(2).
    fn set_xattr(&self, target: &Target, name: &[u8], value: &[u8], flags: u32) -> Result<()>;
    /// listxattr(2).
    fn list_xattr(&self, target: &Target) -> Result<Vec<u8>>;
    /// removexattr(2).
    fn remove_xattr(&self, target: &Target, name: &[u8]) -> Result<()>;

    /// True if the file system itself uses `fd`. The program is not allowed to close it.
    fn owns_descriptor(&self, fd: c_int) -> bool;
    /// Called before another process starts, which may change files.
    fn drop_caches(&self);
    /// Called in a forked child, before any other method. Another thread of the parent may have
    /// held any lock.
    fn reset_after_fork(&self);
    /// Identifies a file.
    fn identify(&self, target: &Target) -> Result<FileId>;
    /// Called after munmap(2), once [`File::map`] has made a shared mapping.
    fn note_unmap(&self, addresses: Range<usize>);
    /// Makes the changes in shared mappings visible to other processes. Returns false after it has
    /// reported a loss.
    fn write_back_mappings(&self) -> bool;
    /// The absolute paths of the open files that this process has written. This must not block.
    fn written_files(&self) -> Vec<Vec<u8>>;
    /// Writes back all files of a dying process, while other threads may be stopped in any call of
    /// the program. Calls `note_progress` while it advances, and gives up after `patience` without
    /// progress. Returns false after it has reported a loss.
    fn save(&self, patience: Duration, note_progress: fn()) -> bool;
    /// Called after all files were written back. Calls may still follow, for example if exec fails.
    fn end(&self, ending: Ending);
    /// Reports a failed write-back that no call can return. `path` is absolute.
    fn report_loss(&self, path: &[u8], errno: i32);
}

/// Identifies a file. Unlike an inode number, it is not reused after the file's removal.
pub type FileId = u128;
