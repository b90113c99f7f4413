//! Maps the paths of this process to the client library's attribute cache.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bb_client::attribute_cache::{AttributeCache, Plan, Reuse, Stamp};
use bb_client::blocking::Client;
use bb_client::{Entry, Handle, Place};
use bb_intercept::Target;
use bb_proto::Fid;

use crate::connection::lock;
use crate::position::Position;
use crate::token;

static CHANGES: AtomicU64 = AtomicU64::new(0);

/// Invalidates all entries. A path does not tell which files a call has changed.
pub fn note_change() {
    CHANGES.fetch_add(1, Ordering::AcqRel);
}

fn has_changed(_: Option<&Entry>, since: u64) -> bool {
    CHANGES.load(Ordering::Acquire) != since
}

fn now() -> Stamp {
    Stamp::now(CHANGES.load(Ordering::Acquire))
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Directory {
    fid: Fid,
    /// Without a trailing slash.
    path: Vec<u8>,
    handle: Vec<u8>,
}

/// All threads count as one reader.
type Cache = AttributeCache<(), Arc<Directory>>;

/// The way by which a call has reached a listed directory. Its last known path may lead elsewhere.
#[derive(PartialEq, Eq)]
struct Route {
    /// The anchor's directory, or `None` for the root.
    start: Option<Fid>,
    /// The path from there, with a trailing slash. It is empty for the start itself.
    path: Vec<u8>,
    end: Fid,
    changes: u64,
}

impl Route {
    fn new(target: &Target, name: &[u8], end: Fid) -> Option<Self> {
        let (start, path) = match &target.anchor {
            Some(anchor) => (Some(token::handle(&anchor.token).ok()?.fid()), &anchor.rest),
            None => (None, &target.path),
        };
        let path = path.strip_suffix(name)?.to_vec();
        Some(Self { start, path, end, changes: CHANGES.load(Ordering::Acquire) })
    }

    fn is_direct(&self) -> bool {
        self.path.is_empty() && self.start == Some(self.end)
    }

    /// Asks the servers whether the directory of `target` is the end of this route.
    fn is_right(&self, client: &Client, target: &Target) -> bool {
        let Ok(position) = Position::of(client, target) else { return false };
        match position.place() {
            Place::Name(directory, _) => directory.fid() == self.end,
            _ => client
                .lookup(Place::Path(&self.path))
                .is_ok_and(|entry| entry.handle.fid() == self.end),
        }
    }
}

/// The directories that this process has listed in one cluster.
pub struct Listed {
    cache: Mutex<Cache>,
    /// The latest route that was right. Each batch checks it again.
    route: Mutex<Option<Route>>,
}

impl Default for Listed {
    fn default() -> Self {
        Self { cache: Mutex::new(Cache::new(Reuse::Once)), route: Mutex::default() }
    }
}

/// False if the call is about the target of this symbolic link.
fn describes(entry: &Entry, target: &Target) -> bool {
    !target.follow || entry.attributes.mode & libc::S_IFMT != libc::S_IFLNK
}

impl Listed {
    fn cache(&self) -> MutexGuard<'_, Cache> {
        lock(&self.cache)
    }

    /// Records a page of a listing.
    pub fn add(&self, path: &[u8], handle: &Handle, names: Vec<Vec<u8>>, is_first: bool) {
        let (fid, path) = (handle.fid(), path.strip_suffix(b"/").unwrap_or(path).to_vec());
        let mut cache = self.cache();
        if is_first {
            cache.forget_directories(&(), |known| known.fid == fid || known.path == path);
        }
        cache.listed(
            (),
            Arc::new(Directory { fid, path, handle: handle.to_bytes() }),
            names,
            is_first,
        );
    }

    /// The listed directory that `target` seems to be an entry of, its name there, and the route.
    fn find<'a>(&self, target: &'a Target) -> Option<(Arc<Directory>, &'a [u8], Route)> {
        let slash = target.path.iter().rposition(|byte| *byte == b'/')?;
        let (parent, name) = (&target.path[..slash], &target.path[slash + 1..]);
        let directory = self.cache().directories(&()).find(|known| known.path == parent)?.clone();
        let route = Route::new(target, name, directory.fid).filter(|_| !name.is_empty())?;
        (route.is_direct() || !route.path.is_empty()).then_some((directory, name, route))
    }

    fn is_known(&self, route: &Route) -> bool {
        route.is_direct() || lock(&self.route).as_ref() == Some(route)
    }

    /// The entry for a `stat`, unless that needs a request of its own.
    pub fn entry(&self, target: &Target, client: impl Fn() -> Option<Client>) -> Option<Entry> {
        let ((directory, name, route), stamp) = (self.find(target)?, now());
        let check = |route: Route| {
            if route.is_direct() {
                return Some(());
            }
            if !route.is_right(&client()?, target) {
                self.cache().forget_directories(&(), |known| *known == directory);
                return None;
            }
            *lock(&self.route) = Some(route);
            Some(())
        };
        let plan = self.cache().plan(&(), (&directory, name), stamp, has_changed);
        let entry = match plan {
            Plan::Cached(entry) if self.is_known(&route) => entry,
            Plan::Cached(entry) => check(route).map(|()| entry)?,
            Plan::Batch(names) => {
                check(route)?;
                let handle = Handle::from_bytes(&directory.handle)?;
                let found = client()?.lookup_names_with_xattr_names(Place::Handle(&handle), &names);
                self.cache().fill(&(), &directory, names, found.ok()?, stamp)?
            }
            _ => return None,
        };
        describes(&entry, target).then_some(entry)
    }

    /// The names of the extended attributes, each followed by a NUL.
    pub fn xattr_names(&self, target: &Target) -> Option<Vec<u8>> {
        let (directory, name, _) = self.find(target).filter(|(.., route)| self.is_known(route))?;
        let mut cache = self.cache();
        let entry = cache.peek(&(), (&directory, name), now(), has_changed);
        entry.filter(|entry| describes(entry, target))?.xattr_names.clone()
    }
}
