//! Looks up users' Unix groups through NSS (`/etc/group`, LDAP and so on).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::CString;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bb_runtime::{Instant, Rt, ThreadPool};
use nix::errno::Errno;
use nix::unistd::{Gid, Group, User, getgrouplist};

use super::signer::{GroupDatabase, GroupIdFuture, GroupsFuture, UserGroups};

/// How long a result is cached. A change of a user's groups takes effect after this time.
const CACHE_TTL: Duration = Duration::from_secs(60);
/// A lookup may hang. The other threads keep serving other users.
const THREADS: usize = 4;
const QUEUE_MAX: usize = 256;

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
        let lookup = self.threads.run(move || {
            lookup_groups(uid).map_err(|error| format!("cannot look up user {uid}: {error}"))
        });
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
    let group = entry(|| Group::from_name(name));
    let group = group.map_err(|error| format!("cannot look up group {name}: {error}"))?;
    Ok(group.map(|group| group.gid.as_raw()))
}

/// Looks up a user's groups. An unknown user has none.
fn lookup_groups(uid: u32) -> io::Result<Vec<u32>> {
    let Some(user) = entry(|| User::from_uid(uid.into()))? else { return Ok(Vec::new()) };
    let groups = getgrouplist(&CString::new(user.name)?, user.gid)?;
    Ok(groups.into_iter().map(Gid::as_raw).collect())
}

/// Some NSS modules report an unknown name as an error; see getpwnam(3).
fn entry<T>(lookup: impl Fn() -> nix::Result<Option<T>>) -> io::Result<Option<T>> {
    loop {
        match lookup() {
            Err(Errno::EINTR) => {}
            Err(Errno::ENOENT | Errno::ESRCH | Errno::EPERM) => return Ok(None),
            result => return Ok(result?),
        }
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
    fn unavailable_database_differs_from_an_unknown_name() {
        assert!(matches!(entry::<User>(|| Err(Errno::ESRCH)), Ok(None)));
        assert!(entry::<User>(|| Err(Errno::EIO)).is_err());
    }

    #[test]
    fn group_names_are_resolved() {
        assert_eq!(lookup_group_id("root"), Ok(Some(0)));
        assert_eq!(lookup_group_id("no-such-group"), Ok(None));
    }
}
