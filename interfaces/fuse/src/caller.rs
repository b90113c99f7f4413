//! The credentials of the process that made a request.
//!
//! FUSE sends no supplementary groups. They come from /proc, which shows exactly those that the
//! process has now. For a process that is not visible there, they come from the group database.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs::File;
use std::io::Read;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bb_proto::meta::Credentials;
use bb_runtime::Instant;
use fuser::{Errno, Request};
use nix::unistd::{Gid, User, getgrouplist};
use rustix::process::{getegid, geteuid};

use crate::caches::{Thread, ThreadName, Threads};
use crate::id_map::IdMap;
use crate::job::Witness;
use crate::jobs::{Job, job_of};
use crate::mount::{lock, now};

/// How long a result of the group database is reused.
const DATABASE_TTL: Duration = Duration::from_secs(60);

/// The process that made a request.
#[derive(Clone)]
pub struct Caller {
    /// The host's ids.
    pub credentials: Credentials,
    /// The id of the thread, or 0 if it is in a pid namespace that this process cannot see.
    pub pid: u32,
    pub thread: Arc<Thread>,
    pub name: ThreadName,
    pub job: Job,
}

/// A thread's id, user and group. The attribute cache shares no entries between readers.
pub type Reader = (u32, u32, u32);

impl Caller {
    /// The lookups of `rsync` can be part of the copy of a file onto itself.
    pub fn is_rsync(&self) -> bool {
        self.name.as_bytes() == b"rsync"
    }

    pub const fn reader(&self) -> Reader {
        (self.pid, self.credentials.uid, self.credentials.gid)
    }
}

/// The user and job that a read or write is charged to.
pub struct Payer {
    pub uid: u32,
    pub job: Job,
}

/// Finds the credentials of requests.
pub struct Callers {
    /// Translates user ids.
    pub users: IdMap,
    /// Translates group ids.
    pub groups: IdMap,
    /// False if /proc is missing or belongs to another pid namespace.
    has_proc: bool,
    database: Mutex<BTreeMap<u32, (Instant, Vec<u32>)>>,
    tracks_jobs: bool,
    /// Set for the visible mount of a job.
    pub witness: OnceLock<Witness>,
}

impl Callers {
    pub fn new(tracks_jobs: bool, shows_own_ids: bool) -> Self {
        let own = std::fs::read_link("/proc/self").unwrap_or_default();
        Self {
            users: IdMap::read("/proc/self/uid_map")
                .showing(shows_own_ids.then(|| geteuid().as_raw())),
            groups: IdMap::read("/proc/self/gid_map")
                .showing(shows_own_ids.then(|| getegid().as_raw())),
            has_proc: own.to_string_lossy() == std::process::id().to_string(),
            database: Mutex::default(),
            tracks_jobs,
            witness: OnceLock::new(),
        }
    }

    /// Looks up the caller of a request. This can block, so it runs on a FUSE thread.
    pub fn of(&self, threads: &Threads, request: &Request, umask: u32) -> Result<Caller, Errno> {
        self.witness.get().map_or(Ok(()), Witness::check)?;
        let (own_uid, own_gid) = request.uid().zip(request.gid()).ok_or(Errno::EPERM)?;
        let ids = self.users.to_host(own_uid).zip(self.groups.to_host(own_gid));
        let (uid, gid) = ids.ok_or(Errno::EPERM)?;
        let pid = request.pid();
        let (thread, name) = threads.get(pid, self.is_visible(pid));
        let groups = match uid {
            // Root's permissions do not depend on groups.
            0 => Vec::new(),
            _ => thread
                .with_status(|status| groups_in_status(status, own_uid))
                .unwrap_or_else(|| self.groups_in_database(own_uid)),
        };
        let groups = groups.into_iter().filter_map(|gid| self.groups.to_host(gid)).collect();
        let job = if self.tracks_jobs { job_of(&thread, name, now()) } else { None };
        Ok(Caller { credentials: Credentials { uid, gid, groups, umask }, pid, thread, name, job })
    }

    /// Like [`Self::of`], for a read or write. Returns `None` if the caller has no host id.
    pub fn payer_of(&self, threads: &Threads, request: &Request) -> Option<Payer> {
        let uid = self.users.to_host(request.uid()?)?;
        if !self.tracks_jobs {
            return Some(Payer { uid, job: None });
        }
        let (thread, name) = threads.get(request.pid(), self.is_visible(request.pid()));
        Some(Payer { uid, job: job_of(&thread, name, now()) })
    }

    /// True if /proc describes the thread that a request names.
    pub const fn is_visible(&self, pid: u32) -> bool {
        pid != 0 && self.has_proc
    }

    /// Reads a file of a thread in /proc, if the thread is visible.
    pub fn read_proc(&self, pid: u32, file: &str) -> Option<String> {
        if !self.is_visible(pid) {
            return None;
        }
        let mut bytes = vec![0; 4096];
        let mut file = File::open(format!("/proc/{pid}/{file}")).ok()?;
        // One read returns the whole text if it fits. `read_to_end` would take four system calls.
        let len = file.read(&mut bytes).ok()?;
        if len == bytes.len() {
            file.read_to_end(&mut bytes).ok()?;
        } else {
            bytes.truncate(len);
        }
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// True if a thread has exited. Unlike /proc, this call cannot hide a thread.
    pub fn is_gone(&self, pid: u32) -> bool {
        // SAFETY: the signal 0 only tests for existence.
        let has_failed = |pid| pid > 0 && unsafe { libc::kill(pid, 0) } < 0;
        self.has_proc
            && i32::try_from(pid).is_ok_and(has_failed)
            && std::io::Error::last_os_error().raw_os_error() == Some(libc::ESRCH)
    }

    fn groups_in_database(&self, uid: u32) -> Vec<u32> {
        if let Some((_, groups)) = lock(&self.database).get(&uid).filter(|(at, _)| now() < *at) {
            return groups.clone();
        }
        let groups = look_up_groups(uid).unwrap_or_default();
        let mut database = lock(&self.database);
        database.retain(|_, (expires, _)| now() < *expires);
        database.insert(uid, (now() + DATABASE_TTL, groups.clone()));
        groups
    }
}

/// The value of a line in /proc/PID/status.
pub fn status_field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim)
}

/// The groups in a status file, provided that it describes a process of the user `uid`.
fn groups_in_status(status: &[u8], uid: u32) -> Option<Vec<u32>> {
    // The kernel escapes a line break in the thread's name.
    let numbers = |label: &[u8]| -> Option<Vec<u32>> {
        let rest = &status[memchr::memmem::find(status, label)? + label.len()..];
        let line = str::from_utf8(&rest[..memchr::memchr(b'\n', rest)?]).ok()?;
        line.split_ascii_whitespace().map(|word| word.parse().ok()).collect()
    };
    numbers(b"\nUid:")?.contains(&uid).then(|| numbers(b"\nGroups:"))?
}

fn look_up_groups(uid: u32) -> Option<Vec<u32>> {
    let user = User::from_uid(uid.into()).ok()??;
    let groups = getgrouplist(&CString::new(user.name).ok()?, user.gid).ok()?;
    Some(groups.into_iter().map(Gid::as_raw).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_come_only_from_a_process_of_the_same_user() {
        let status = b"Name:\tGroups: 0\nUid:\t7\t7\t7\t7\nGroups:\t10 20 \n";
        assert_eq!(groups_in_status(status, 7), Some(vec![10, 20]));
        assert_eq!(groups_in_status(status, 8), None);
    }

    #[test]
    fn database_has_the_primary_group() {
        assert!(look_up_groups(0).unwrap().contains(&0));
        assert_eq!(look_up_groups(4_000_000_000), None);
    }
}
