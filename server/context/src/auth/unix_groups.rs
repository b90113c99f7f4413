//! Looks up users' Unix groups through NSS (`/etc/group`, LDAP and so on).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::{CStr, CString};
use std::rc::Rc;
use std::time::Duration;

use bb_runtime::{Instant, Rt, ThreadPool};

use super::signer::{GroupDatabase, GroupIdFuture, GroupsFuture, UserGroups};

/// How long a result is cached. A change of a user's groups takes effect after this time.
const CACHE_TTL: Duration = Duration::from_secs(60);
/// A lookup may hang. The other threads keep serving other users.
const THREADS: usize = 4;
const QUEUE_MAX: usize = 256;
/// Initial and maximum size of the buffer for a database entry.
const ENTRY_BYTES: usize = 4 << 10;
const ENTRY_BYTES_MAX: usize = 1 << 20;
/// The kernel's limit on the groups of a process.
const GROUPS_MAX: usize = 65_536;

type GroupCache = Rc<RefCell<BTreeMap<u32, (Instant, Rc<UserGroups>)>>>;

/// This machine's group database, queried on a thread pool and cached.
pub struct OsGroups {
    rt: Rt,
    threads: ThreadPool,
    cache: GroupCache,
}

impl OsGroups {
    /// Creates the database with an empty cache.
    pub fn new(rt: &Rt) -> Self {
        let threads = ThreadPool::new("groups", THREADS, QUEUE_MAX);
        Self { rt: rt.clone(), threads, cache: GroupCache::default() }
    }
}

impl GroupDatabase for OsGroups {
    fn groups_of(&self, uid: u32) -> GroupsFuture {
        let now = self.rt.now();
        let fresh = |(at, _): &&(Instant, Rc<UserGroups>)| now.since(*at) < CACHE_TTL;
        if let Some((_, groups)) = self.cache.borrow().get(&uid).filter(fresh) {
            return Box::pin(std::future::ready(Ok(groups.clone())));
        }
        let lookup = self.threads.run(move || lookup_groups(uid));
        let cache = self.cache.clone();
        Box::pin(async move {
            let groups = lookup.await.map_err(|error| error.to_string())??;
            let groups = Rc::new(UserGroups { groups });
            let mut cache = cache.borrow_mut();
            cache.retain(|_, (at, _)| now.since(*at) < CACHE_TTL);
            cache.insert(uid, (now, groups.clone()));
            Ok(groups)
        })
    }

    fn id_of(&self, name: &str) -> GroupIdFuture {
        let name = name.to_owned();
        let lookup = self.threads.run(move || lookup_group_id(&name));
        Box::pin(async move { lookup.await.map_err(|error| error.to_string())? })
    }
}

/// Looks up a group's id. Returns `None` for an unknown group. This function blocks.
///
/// # Errors
/// A message, if the database is unavailable.
pub fn lookup_group_id(name: &str) -> Result<Option<u32>, String> {
    let Ok(c_name) = CString::new(name) else { return Ok(None) };
    let mut buffer = vec![0; ENTRY_BYTES];
    loop {
        let mut found = std::ptr::null_mut();
        // SAFETY: all-zero is valid for this struct of integers and pointers.
        let mut entry: libc::group = unsafe { std::mem::zeroed() };
        let (name_ptr, len) = (c_name.as_ptr(), buffer.len());
        // SAFETY: the name is NUL-terminated. The entry, the buffer of `len` bytes and the result
        // pointer are writable.
        let error = unsafe {
            libc::getgrnam_r(name_ptr, &raw mut entry, buffer.as_mut_ptr(), len, &raw mut found)
        };
        match error {
            0 => return Ok((!found.is_null()).then_some(entry.gr_gid)),
            libc::ENOENT | libc::ESRCH | libc::EPERM => return Ok(None),
            libc::EINTR => {}
            libc::ERANGE if len < ENTRY_BYTES_MAX => buffer.resize(len * 2, 0),
            error => {
                let error = std::io::Error::from_raw_os_error(error);
                return Err(format!("cannot look up group {name}: {error}"));
            }
        }
    }
}

/// Looks up a user's groups. An unknown user has none.
fn lookup_groups(uid: u32) -> Result<Vec<u32>, String> {
    let mut buffer = vec![0; ENTRY_BYTES];
    loop {
        let mut found = std::ptr::null_mut();
        // SAFETY: all-zero is valid for this struct of integers and pointers.
        let mut entry: libc::passwd = unsafe { std::mem::zeroed() };
        let len = buffer.len();
        // SAFETY: the entry, the buffer of `len` bytes and the result pointer are writable.
        let error = unsafe {
            libc::getpwuid_r(uid, &raw mut entry, buffer.as_mut_ptr(), len, &raw mut found)
        };
        match error {
            0 if found.is_null() => return Ok(Vec::new()),
            // SAFETY: the entry was found, and its name points into the buffer, which is live.
            0 => return groups_of(unsafe { CStr::from_ptr(entry.pw_name) }, entry.pw_gid),
            libc::ENOENT | libc::ESRCH | libc::EPERM => return Ok(Vec::new()),
            libc::EINTR => {}
            libc::ERANGE if len < ENTRY_BYTES_MAX => buffer.resize(len * 2, 0),
            error => {
                let error = std::io::Error::from_raw_os_error(error);
                return Err(format!("cannot look up user {uid}: {error}"));
            }
        }
    }
}

fn groups_of(name: &CStr, primary: u32) -> Result<Vec<u32>, String> {
    let mut groups = vec![0; 64];
    loop {
        let mut count = libc::c_int::try_from(groups.len()).unwrap_or(libc::c_int::MAX);
        // SAFETY: `name` is NUL-terminated, and `groups` has space for `count` entries.
        let all = unsafe {
            libc::getgrouplist(name.as_ptr(), primary, groups.as_mut_ptr(), &raw mut count)
        };
        let wanted = usize::try_from(count).unwrap_or(0);
        if all >= 0 {
            groups.truncate(wanted);
            return Ok(groups);
        }
        if groups.len() >= GROUPS_MAX {
            return Err(format!("a user is in more than {GROUPS_MAX} groups"));
        }
        groups.resize((groups.len() * 2).max(wanted).min(GROUPS_MAX), 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_has_group_0_and_an_unknown_user_has_none() {
        assert!(lookup_groups(0).expect("known").contains(&0));
        assert!(lookup_groups(4_000_000_123).expect("lookup succeeds").is_empty());
    }

    #[test]
    fn group_names_are_resolved() {
        assert_eq!(lookup_group_id("root"), Ok(Some(0)));
        assert_eq!(lookup_group_id("no-such-group"), Ok(None));
    }
}
