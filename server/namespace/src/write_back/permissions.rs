//! The permission checks of Linux for a file system without access control lists.

use bb_bfs::set_id_bits;
use bb_partition::names::records::{Inode, Stripe};
use bb_proto::Failure;
use bb_proto::meta::Credentials;
use libc::{EACCES, EPERM, S_IFDIR, S_IFMT, S_IFREG, S_ISGID, S_ISUID, S_ISVTX, S_IXGRP};

use super::errno;

pub const READ: u32 = 4;
pub const WRITE: u32 = 2;
pub const SEARCH: u32 = 1;

/// The attributes of a file that decide permissions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rules {
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

impl From<&Inode> for Rules {
    fn from(inode: &Inode) -> Self {
        Self { mode: inode.mode, uid: inode.uid, gid: inode.gid }
    }
}

impl From<&Stripe> for Rules {
    fn from(stripe: &Stripe) -> Self {
        Self { mode: stripe.mode, uid: stripe.uid, gid: stripe.gid }
    }
}

fn is_member(caller: &Credentials, gid: u32) -> bool {
    caller.gid == gid || caller.groups.contains(&gid)
}

fn require(is_permitted: bool, refusal: i32) -> Result<(), Failure> {
    if is_permitted { Ok(()) } else { Err(errno(refusal)) }
}

impl Rules {
    const fn is_directory(self) -> bool {
        self.mode & S_IFMT == S_IFDIR
    }

    /// Checks a combination of [`READ`], [`WRITE`] and [`SEARCH`].
    pub fn check(self, caller: &Credentials, wanted: u32) -> Result<(), Failure> {
        let granted = match caller.uid {
            0 => READ | WRITE | u32::from(self.is_directory() || self.mode & 0o111 != 0),
            uid if uid == self.uid => self.mode >> 6,
            _ if is_member(caller, self.gid) => self.mode >> 3,
            _ => self.mode,
        };
        require(wanted & !granted & 7 == 0, EACCES)
    }

    pub fn check_owner(self, caller: &Credentials) -> Result<(), Failure> {
        require([0, self.uid].contains(&caller.uid), EPERM)
    }

    /// Checks the removal of a name from this directory. `owner` is that of its file.
    pub fn check_removal(self, caller: &Credentials, owner: u32) -> Result<(), Failure> {
        self.check(caller, WRITE | SEARCH)?;
        require(self.mode & S_ISVTX == 0 || [0, self.uid, owner].contains(&caller.uid), EPERM)
    }

    /// Checks a new link to this file, as `fs.protected_hardlinks` does.
    pub fn check_link(self, caller: &Credentials) -> Result<(), Failure> {
        let is_harmless = self.mode & S_IFMT == S_IFREG
            && set_id_bits(self.mode) == 0
            && self.check(caller, READ | WRITE).is_ok();
        require(!self.is_directory() && (is_harmless || self.check_owner(caller).is_ok()), EPERM)
    }

    /// Checks the use of a symbolic link in this directory, as `fs.protected_symlinks` does.
    pub fn check_follow(self, caller: &Credentials, owner: u32) -> Result<(), Failure> {
        let is_public = self.mode & (S_ISVTX | libc::S_IWOTH) == S_ISVTX | libc::S_IWOTH;
        require(!is_public || [caller.uid, self.uid].contains(&owner), EACCES)
    }

    /// The attributes of a new file in this directory. `mode` has the type.
    pub fn for_new(self, caller: &Credentials, mut mode: u32) -> Self {
        let inherits = self.mode & S_ISGID != 0;
        let gid = if inherits { self.gid } else { caller.gid };
        if mode & S_IFMT == S_IFDIR {
            mode = mode & !(S_ISUID | S_ISGID) | self.mode & S_ISGID;
        } else if mode & S_IXGRP != 0 && caller.uid != 0 && !is_member(caller, gid) {
            mode &= !S_ISGID;
        }
        let umask = if mode & S_IFMT == libc::S_IFLNK { 0 } else { caller.umask & 0o777 };
        Self { mode: mode & !umask, uid: caller.uid, gid }
    }

    /// The attributes after chmod(2).
    pub fn with_mode(self, caller: &Credentials, mut mode: u32) -> Result<Self, Failure> {
        self.check_owner(caller)?;
        if caller.uid != 0 && !is_member(caller, self.gid) {
            mode &= !S_ISGID;
        }
        Ok(Self { mode: self.mode & S_IFMT | mode & 0o7777, ..self })
    }

    /// The attributes after chown(2).
    pub fn with_owner(self, caller: &Credentials, ids: [Option<u32>; 2]) -> Result<Self, Failure> {
        let [uid, gid] = ids.map(|id| id.filter(|id| *id != u32::MAX));
        let keeps_set_gid =
            self.mode & S_IXGRP == 0 && (caller.uid == 0 || is_member(caller, self.gid));
        let cleared = match self.is_directory() {
            true => 0,
            false => self.mode & (S_ISUID | if keeps_set_gid { 0 } else { S_ISGID }),
        };
        if caller.uid != 0 && (uid.is_some() || gid.is_some() || cleared != 0) {
            self.check_owner(caller)?;
            require(uid.is_none_or(|uid| uid == self.uid), EPERM)?;
            require(gid.is_none_or(|gid| gid == self.gid || is_member(caller, gid)), EPERM)?;
        }
        let (uid, gid) = (uid.unwrap_or(self.uid), gid.unwrap_or(self.gid));
        Ok(Self { mode: self.mode & !cleared, uid, gid })
    }

    /// Checks an open of an existing file.
    pub fn check_open(self, caller: &Credentials, flags: i32) -> Result<(), Failure> {
        let wanted = match flags & libc::O_ACCMODE {
            libc::O_RDONLY if flags & libc::O_TRUNC == 0 => READ,
            libc::O_WRONLY => WRITE,
            _ => READ | WRITE,
        };
        match self.mode & S_IFMT {
            S_IFDIR => require(wanted == READ && flags & libc::O_CREAT == 0, libc::EISDIR)?,
            _ if flags & libc::O_DIRECTORY != 0 => return Err(errno(libc::ENOTDIR)),
            libc::S_IFLNK => return Err(errno(libc::ELOOP)),
            _ => {}
        }
        self.check(caller, wanted)?;
        if flags & libc::O_NOATIME != 0 {
            self.check_owner(caller)?;
        }
        require(matches!(self.mode & S_IFMT, S_IFREG | S_IFDIR), libc::ENXIO)
    }
}
