//! Location hints, which tell every node where a file with a given inode number was last seen.
//!
//! A hint is a symbolic link in `.burstbay/hints/BUCKET/`. Numbers are hexadecimal.
//!
//! | name | target | meaning |
//! |---|---|---|
//! | `INODE` | `PARENT/NAME` | The file is `NAME` in the directory with inode number `PARENT`. |
//! | `INODE.retired` | the same | The buffer no longer has a record of the file. |
//! | `INODE.BIRTH.removed` | any | Burstbay removed the last name, so a search would be futile. |
//!
//! Directories have hints too, so renaming one changes a single hint. A hint may be missing or
//! wrong at any time. That costs a search, and never affects which file is opened.

use std::ffi::CString;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use rustix::fs::{AtFlags, Mode, mkdirat, readlinkat, renameat, statat, symlinkat, unlinkat};
use rustix::io::Errno;
use rustix::time::{ClockId, clock_gettime};

use super::{random, search};
use crate::BfsError;
use crate::posix::sys;

const DIRECTORY: &str = "hints";

/// Number of subdirectories. It is prime because inode numbers often share their low bits.
pub(super) const BUCKETS: u64 = 61;

/// The parent number that stands for the root of the BFS.
pub(super) const ROOT: u64 = 0;

/// A directory entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Hint {
    pub parent: u64,
    pub name: Vec<u8>,
}

impl Hint {
    fn encode(&self) -> Vec<u8> {
        [format!("{:x}/", self.parent).as_bytes(), &self.name].concat()
    }

    fn decode(target: &[u8]) -> Option<Self> {
        let (parent, name) = search::split(target);
        Some(Self { parent: number(parent)?, name: name.to_vec() })
    }
}

fn number(text: &[u8]) -> Option<u64> {
    u64::from_str_radix(std::str::from_utf8(text).ok()?, 16).ok()
}

fn bucket_path(inode: u64) -> String {
    format!("{DIRECTORY}/{:x}", inode % BUCKETS)
}

fn live_path(inode: u64) -> String {
    format!("{}/{inode:x}", bucket_path(inode))
}

fn retired_path(inode: u64) -> String {
    format!("{}.retired", live_path(inode))
}

fn removed_path(inode: u64, birth_ns: i64) -> String {
    format!("{}.{birth_ns:x}.removed", live_path(inode))
}

/// The hints in a private directory.
#[derive(Clone, Copy)]
pub(super) struct Hints<'a>(pub BorrowedFd<'a>);

impl Hints<'_> {
    fn read(self, path: &str) -> Option<Hint> {
        Hint::decode(readlinkat(self.0, path, Vec::new()).ok()?.as_bytes())
    }

    fn has_entry(self, path: &str) -> bool {
        statat(self.0, path, AtFlags::SYMLINK_NOFOLLOW).is_ok()
    }

    /// Returns a file's live or retired hint.
    pub fn get(self, inode: u64) -> Option<Hint> {
        self.live(inode).or_else(|| self.revive(inode))
    }

    pub fn live(self, inode: u64) -> Option<Hint> {
        self.read(&live_path(inode))
    }

    /// Makes a retired hint live again. A client may have opened the file on one node while another
    /// node dropped its previous record.
    pub fn revive(self, inode: u64) -> Option<Hint> {
        let hint = self.read(&retired_path(inode))?;
        // The retired hint remains if this fails.
        let _ = symlinkat(hint.encode(), self.0, live_path(inode));
        Some(hint)
    }

    /// True if a file has a live or retired hint.
    pub fn exists(self, inode: u64) -> bool {
        self.has_entry(&live_path(inode)) || self.has_entry(&retired_path(inode))
    }

    pub fn set(self, inode: u64, hint: &Hint) -> Result<(), BfsError> {
        let (path, target) = (live_path(inode), hint.encode());
        let mut created = symlinkat(&target, self.0, &path);
        if created == Err(Errno::NOENT) {
            for directory in [DIRECTORY, &bucket_path(inode)] {
                match mkdirat(self.0, directory, Mode::RWXU) {
                    Ok(()) | Err(Errno::EXIST) => {}
                    Err(errno) => return Err(errno.into()),
                }
            }
            created = symlinkat(&target, self.0, &path);
        }
        match created {
            Err(Errno::EXIST) if self.read(&path).as_ref() == Some(hint) => Ok(()),
            Err(Errno::EXIST) => {
                // A sweep removes the draft if the rename does not happen.
                let draft = format!("{path}.{:x}.new", random()?);
                symlinkat(&target, self.0, &draft)?;
                Ok(renameat(self.0, &draft, self.0, &path)?)
            }
            created => Ok(created?),
        }
    }

    pub fn retire(self, inode: u64) -> Result<(), BfsError> {
        match renameat(self.0, live_path(inode), self.0, retired_path(inode)) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Turns a file's hint, if it has one, into the note that it has lost its last name. A new file
    /// that has just got the same inode number can lose its hint this way, which costs a search.
    pub fn mark_removed(self, inode: u64, birth_ns: i64) -> Result<(), BfsError> {
        for hint in [live_path(inode), retired_path(inode)] {
            match renameat(self.0, hint, self.0, removed_path(inode, birth_ns)) {
                Err(Errno::NOENT) => {}
                renamed => return Ok(renamed?),
            }
        }
        Ok(())
    }

    pub fn is_removed(self, inode: u64, birth_ns: i64) -> bool {
        self.has_entry(&removed_path(inode, birth_ns))
    }

    /// Removes a bucket's entries that are not live and have reached the age `retention`. Returns
    /// the inode numbers of its live hints.
    pub fn sweep(self, bucket: u64, retention: Duration) -> Result<Vec<u64>, BfsError> {
        let directory = match search::open_directory(self.0, bucket_path(bucket).as_bytes()) {
            Err(BfsError::Errno(libc::ENOENT)) => return Ok(Vec::new()),
            opened => opened?,
        };
        let (mut live, mut others) = (Vec::new(), Vec::new());
        search::list(&directory, |name, _, _| match number(name) {
            Some(inode) => live.push(inode),
            None => others.extend(CString::new(name)),
        })?;
        let now = Duration::try_from(clock_gettime(ClockId::Realtime)).unwrap_or_default();
        let limit_ns = i64::try_from(now.saturating_sub(retention).as_nanos()).unwrap_or(i64::MAX);
        for name in others {
            // Other nodes sweep too, so any entry may have disappeared.
            let status = sys::cached_status(directory.as_fd(), &name);
            if status.is_ok_and(|status| status.attributes.ctime_ns <= limit_ns) {
                let _ = unlinkat(&directory, &name, AtFlags::empty());
            }
        }
        Ok(live)
    }
}

#[cfg(test)]
mod fuzz_tests {
    use super::*;

    bb_fuzz::parser!(fuzz_hints, ["1f/name"], |bytes: bytes| { Hint::decode(bytes).is_some() });
}
