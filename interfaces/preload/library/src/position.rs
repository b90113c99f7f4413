//! Converts the target of a call to the client's [`Place`], and looks it up.

use std::ffi::{CStr, CString};

use bb_client::blocking::Client;
use bb_client::{DirectoryFate, Entry, Handle, Place};
use bb_intercept::{Errno, File, KernelFile, Result, Target};
use bb_proto::meta::Attributes;

use crate::connection::errno;
use crate::mount::Mount;
use crate::{mapped, token};

/// The search for a path starts again if a rename overtakes it.
const PATH_ATTEMPTS: u32 = 32;
/// Room for a handle, which can include a path.
const HANDLE_BYTES_MAX: usize = 8_192;

pub const fn kind_of(entry: &Entry) -> u32 {
    entry.attributes.mode & libc::S_IFMT
}

/// The result of stat(2). An entry's blocks include the buffered data, and leave out holes.
pub fn stat_of(mount: &Mount, client: &Client, attributes: &Attributes) -> Result<libc::stat> {
    if !mount.is_proxy() {
        bb_hosted::device::learn(client, || mount.config.valid_settings().mount_point);
    }
    let mut stat = bb_hosted::status::as_stat(attributes);
    if mount.is_proxy() {
        stat.st_dev = mount.proxy_device(client);
    }
    stat.st_blocks = attributes.blocks.cast_signed();
    if let Some(file) = mapped::find(stat.st_ino) {
        let on_mount = KernelFile.stat(file.fd()?)?;
        // The mapping may have filled any hole.
        (stat.st_size, stat.st_blocks) = (on_mount.st_size, (on_mount.st_size + 511) / 512);
        (stat.st_mtime, stat.st_mtime_nsec) = (on_mount.st_mtime, on_mount.st_mtime_nsec);
        (stat.st_ctime, stat.st_ctime_nsec) = (on_mount.st_ctime, on_mount.st_ctime_nsec);
    }
    Ok(stat)
}

/// A directory or an open file, and its last known path, which has no trailing slash.
pub struct Base<'a> {
    pub handle: Handle,
    pub path: &'a [u8],
}

impl<'a> Base<'a> {
    /// The file at which the anchor of `target` starts.
    pub fn of(target: &'a Target) -> Result<Option<Self>> {
        let handle = target.anchor.as_ref().map(|anchor| token::handle(&anchor.token));
        Ok(handle.transpose()?.map(|handle| Self { handle, path: target.anchor_path() }))
    }

    /// The directory on the kernel's mount that `kernel_path` leads to, if it is one.
    pub fn on_mount(kernel_path: &CStr, path: &'a [u8]) -> Option<Self> {
        let (name, mut value) = (CString::new(Handle::XATTR).ok()?, vec![0_u8; HANDLE_BYTES_MAX]);
        let (file, out) = (kernel_path.as_ptr(), value.as_mut_ptr());
        // SAFETY: both names are C strings, and the buffer has this length.
        let len =
            unsafe { libc::syscall(libc::SYS_getxattr, file, name.as_ptr(), out, value.len()) };
        Some(Self { handle: Handle::from_bytes(value.get(..usize::try_from(len).ok()?)?)?, path })
    }

    /// Turns `ESTALE` into `ENOENT` if this directory was removed.
    pub fn or_removed(&self, client: &Client, error: Errno) -> Errno {
        if error != Errno(libc::ESTALE) {
            return error;
        }
        match client.directory_fate(&self.handle, Some(or_root(self.path))) {
            Ok(DirectoryFate::Removed | DirectoryFate::Replaced) => Errno(libc::ENOENT),
            _ => error,
        }
    }

    fn is_at(&self, client: &Client, place: Place<'_>) -> Result<bool> {
        match client.lookup(place).map_err(errno) {
            Ok(entry) => Ok(entry.handle.fid() == self.handle.fid()),
            Err(Errno(libc::ENOENT | libc::ENOTDIR | libc::ELOOP | libc::EXDEV)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The present path, without a trailing slash. That takes one request unless it has changed.
    pub fn current_path(&self, client: &Client) -> Result<Vec<u8>> {
        let is_unchanged = match self.is_at(client, Place::NoFollow(or_root(self.path))) {
            Ok(true) => return Ok(self.path.to_vec()),
            result @ (Ok(false) | Err(Errno(libc::EACCES))) => result.ok(),
            Err(error) => return Err(error),
        };
        let fail = |error| self.or_removed(client, error);
        for _ in 0..PATH_ATTEMPTS {
            let reported = match client.path_of_directory(&self.handle).map_err(errno) {
                // As in the kernel, a path needs no permission to search the ancestors.
                Err(Errno(libc::EACCES)) if is_unchanged.is_none() => {
                    return Ok(self.path.to_vec());
                }
                reported => reported.map_err(fail)?,
            };
            let path = reported.unwrap_or_default();
            match self.is_at(client, Place::NoFollow(or_root(&path))) {
                Ok(true) | Err(Errno(libc::EACCES)) => {
                    return Ok(path.strip_suffix(b"/").unwrap_or(&path).to_vec());
                }
                Ok(false) if path.is_empty() || path.ends_with(b" (deleted)") => break,
                Ok(false) => {}
                Err(error) => return Err(error),
            }
        }
        Err(fail(Errno(libc::ESTALE)))
    }

    fn lookup(&self, client: &Client, name: &[u8]) -> Result<Entry> {
        let found = client.lookup(Place::Name(&self.handle, name));
        found.map_err(|error| self.or_removed(client, errno(error)))
    }

    /// Looks up the target of the symbolic link `name`. The servers follow a link only in a whole path,
    /// so the result counts if that path still leads through this directory afterwards.
    fn follow(&self, client: &Client, name: &[u8]) -> Result<Entry> {
        let mut path = self.path.to_vec();
        for _ in 0..PATH_ATTEMPTS {
            let found = client.lookup(Place::Path(&[&path, &b"/"[..], name].concat()));
            if self.is_at(client, Place::Path(or_root(&path)))? {
                return found.map_err(errno);
            }
            path = self.current_path(client)?;
        }
        Err(Errno(libc::ESTALE))
    }

    fn lookup_and_follow(&self, client: &Client, name: &[u8]) -> Result<Entry> {
        let entry = self.lookup(client, name)?;
        if kind_of(&entry) == libc::S_IFLNK { self.follow(client, name) } else { Ok(entry) }
    }
}

pub const fn or_root(path: &[u8]) -> &[u8] {
    if path.is_empty() { b"/" } else { path }
}

/// A target whose anchor is decoded, and has at most one name left.
pub struct Position<'a> {
    target: &'a Target,
    anchor: Option<(Base<'a>, &'a [u8])>,
}

impl<'a> Position<'a> {
    /// Looks up the directories between an anchor and the last name, one request each. A whole path
    /// could lead into a directory that has taken the anchor's name. A final symbolic link after an
    /// anchor is not followed.
    pub fn of(client: &Client, target: &'a Target) -> Result<Self> {
        let (Some(anchor), Some(mut base)) = (&target.anchor, Base::of(target)?) else {
            return Ok(Self { target, anchor: None });
        };
        let mut names = anchor.rest.split(|byte| *byte == b'/');
        let last = names.next_back().unwrap_or_default();
        for name in names {
            let entry = base.lookup_and_follow(client, name)?;
            if kind_of(&entry) != libc::S_IFDIR {
                return Err(Errno(libc::ENOTDIR));
            }
            let path = target.path.get(..base.path.len() + 1 + name.len()).unwrap_or_default();
            base = Base { handle: entry.handle, path };
        }
        Ok(Self { target, anchor: Some((base, last)) })
    }

    /// Like [`Self::checked`], but follows that link if the target asks for it.
    pub fn resolved(client: &Client, target: &'a Target) -> Result<Self> {
        let position = Self::of(client, target)?;
        if !position.stops_at_link() {
            return position.check(client);
        }
        let path = target.path.strip_suffix(b"/").unwrap_or(&target.path);
        let base = Base { handle: position.lookup(client)?.handle, path };
        Ok(Self { target, anchor: Some((base, b"")) })
    }

    /// Like [`Self::of`], but fails if a trailing slash follows a file that is not a directory.
    pub fn checked(client: &Client, target: &'a Target) -> Result<Self> {
        Self::of(client, target)?.check(client)
    }

    fn check(self, client: &Client) -> Result<Self> {
        match self.needs_directory().then(|| self.lookup(client)) {
            Some(Err(error @ Errno(libc::ENOTDIR))) => Err(error),
            _ => Ok(self),
        }
    }

    /// Like [`Self::checked`], for a name that is removed or renamed. A link is no directory here.
    pub fn of_entry(client: &Client, target: &'a Target) -> Result<Self> {
        let position = Self::of(client, target)?;
        let is_file = |entry: Entry| kind_of(&entry) != libc::S_IFDIR;
        if position.needs_directory()
            && position.stops_at_link()
            && client.lookup(position.place()).is_ok_and(is_file)
        {
            return Err(Errno(libc::ENOTDIR));
        }
        if position.stops_at_link() { Ok(position) } else { position.check(client) }
    }

    /// Like [`Self::of`], for a new name that is no directory, and so cannot have a trailing slash.
    pub fn of_new_file(client: &Client, target: &'a Target) -> Result<Self> {
        let position = Self::of(client, target)?;
        match position.needs_directory().then(|| position.lookup(client)) {
            Some(Err(error @ Errno(libc::ENOENT))) => Err(error),
            Some(Ok(_)) => Err(Errno(libc::EEXIST)),
            _ => Ok(position),
        }
    }

    /// True if the path has a trailing slash.
    pub fn needs_directory(&self) -> bool {
        self.target.path.ends_with(b"/")
    }

    pub fn place(&self) -> Place<'_> {
        match &self.anchor {
            Some((base, b"")) => Place::Handle(&base.handle),
            Some((base, name)) => Place::Name(&base.handle, name),
            None if self.target.follow => Place::Path(&self.target.path),
            None => Place::NoFollow(&self.target.path),
        }
    }

    /// True if [`Self::place`] would not follow a link that has to be followed.
    pub fn stops_at_link(&self) -> bool {
        self.target.follow && matches!(self.place(), Place::Name(..))
    }

    /// Turns `ESTALE` into `ENOENT` if the path starts at a directory that was removed.
    pub fn or_removed(&self, client: &Client, error: Errno) -> Errno {
        match &self.anchor {
            Some((base, name)) if !name.is_empty() || self.needs_directory() => {
                base.or_removed(client, error)
            }
            _ => error,
        }
    }

    pub fn lookup(&self, client: &Client) -> Result<Entry> {
        let entry = match &self.anchor {
            Some((base, name)) if self.stops_at_link() => base.lookup_and_follow(client, name)?,
            _ => client
                .lookup(self.place())
                .map_err(|error| self.or_removed(client, errno(error)))?,
        };
        if self.needs_directory() && kind_of(&entry) != libc::S_IFDIR {
            return Err(Errno(libc::ENOTDIR));
        }
        Ok(entry)
    }
}

/// The entry of `target`.
pub fn lookup(client: &Client, target: &Target) -> Result<Entry> {
    Position::of(client, target)?.lookup(client)
}
