//! The permission checks of Linux for a file system without access control lists.

use bb_bfs::set_id_bits;
use bb_partition::names::records::{Inode, Permissions, Stripe};
use bb_proto::Failure;
use bb_proto::meta::{Attributes, Credentials};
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

impl From<&Attributes> for Rules {
    fn from(found: &Attributes) -> Self {
        Self { mode: found.mode, uid: found.uid, gid: found.gid }
    }
}

impl From<Permissions> for Rules {
    fn from(Permissions { mode, uid, gid }: Permissions) -> Self {
        Self { mode, uid, gid }
    }
}

impl From<Rules> for Permissions {
    fn from(Rules { mode, uid, gid }: Rules) -> Self {
        Self { mode, uid, gid }
    }
}

/// True if each user who passes all of `gates` certainly passes all of `others`. A user passes a
/// directory by searching it, and a file by reading it. An owner can give itself both.
pub fn is_as_strict(gates: &[Rules], others: &[Rules]) -> bool {
    const GROUP_AND_OTHERS: u32 = 0o011;
    let admitted = |rules: &Rules| {
        if rules.is_directory() {
            rules.mode & GROUP_AND_OTHERS
        } else {
            (rules.mode >> 2) & GROUP_AND_OTHERS
        }
    };
    let implies = |gate: &Rules, other: &Rules| {
        gate.uid == other.uid
            && (gate.gid == other.gid || admitted(gate) == 0)
            && admitted(gate) & !admitted(other) == 0
    };
    others.iter().all(|other| {
        admitted(other) == GROUP_AND_OTHERS || gates.iter().any(|gate| implies(gate, other))
    })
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

/// True if a backing file may permit more than its inode.
pub(super) fn needs_restriction(inode: &Inode) -> bool {
    let Some(backing) = inode.backing.as_ref().filter(|_| inode.applied != inode.version) else {
        return false;
    };
    backing.rare().intent.is_some()
        || backing.permissions.is_none_or(|seen| {
            seen.mode & !inode.mode != 0 || seen.uid != inode.uid || seen.gid != inode.gid
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(uid: u32, gid: u32) -> Credentials {
        Credentials { uid, gid, ..Credentials::default() }
    }

    fn errno_of<T>(result: Result<T, Failure>) -> i32 {
        result.map_or_else(|failure| failure.errno, |_| 0)
    }

    #[test]
    fn rules_match_linux() {
        let file = |mode| Rules { mode: S_IFREG | mode, uid: 1, gid: 1 };
        let directory = |mode| Rules { mode: S_IFDIR | mode, uid: 1, gid: 1 };
        let [root, owner, member, other] = [user(0, 0), user(1, 1), user(2, 1), user(3, 3)];
        let table = [
            (file(0o077).check(&owner, READ), EACCES),
            (file(0o604).check(&member, READ), EACCES),
            (file(0o604).check(&other, READ), 0),
            (file(0o000).check(&root, READ | WRITE), 0),
            (file(0o666).check(&root, SEARCH), EACCES),
            (directory(0o000).check(&root, SEARCH), 0),
            (directory(0o1777).check_removal(&other, 2), EPERM),
            (directory(0o1777).check_removal(&member, 2), 0),
            (directory(0o1777).check_removal(&owner, 2), 0),
            (directory(0o766).check_removal(&other, 3), EACCES),
            (directory(0o1777).check_follow(&root, 2), EACCES),
            (directory(0o1777).check_follow(&other, 1), 0),
            (file(0o644).check_link(&other), EPERM),
            (file(0o666).check_link(&other), 0),
            (file(0o4666).check_link(&other), EPERM),
            (file(0o444).check_open(&other, libc::O_TRUNC), EACCES),
            (directory(0o777).check_open(&owner, libc::O_WRONLY), libc::EISDIR),
            (file(0o777).with_mode(&member, 0).map(drop), EPERM),
            (file(0o777).with_owner(&owner, [None, Some(3)]).map(drop), EPERM),
        ];
        for (row, (result, expected)) in table.into_iter().enumerate() {
            assert_eq!(errno_of(result), expected, "row {row}");
        }
        assert_eq!(file(0o6755).with_owner(&root, [Some(1), None]), Ok(file(0o755)));
        assert_eq!(
            directory(0o2777).for_new(&other, S_IFDIR | 0o700),
            Rules { uid: 3, ..directory(0o2700) }
        );
    }

    #[test]
    fn stricter_gate_admits_no_further_user() {
        let mut all = Vec::new();
        for mode in [0o700, 0o701, 0o710, 0o711] {
            all.extend([(1, 1), (1, 2), (2, 1)].map(|(uid, gid)| Rules {
                mode: S_IFDIR | mode,
                uid,
                gid,
            }));
        }
        for gate in &all {
            assert!(is_as_strict(&[*gate], &[*gate]));
            for other in all.iter().filter(|other| is_as_strict(&[*gate], &[**other])) {
                for caller in (0..9).map(|number| user(1 + number / 3, 1 + number % 3)) {
                    assert!(
                        gate.check(&caller, SEARCH).is_err()
                            || other.check(&caller, SEARCH).is_ok(),
                        "{gate:?} {other:?}"
                    );
                }
            }
        }
    }
}
