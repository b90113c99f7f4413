//! Maps the paths of this process to the client library's attribute cache.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bb_client::attribute_cache::{AttributeCache, Plan, Reuse, Stamp};
use bb_client::blocking::Client;
use bb_client::{Entry, Handle, Place};
use bb_intercept::Target;
use bb_proto::Fid;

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

/// The directories that this process has listed in one cluster.
pub struct Listed(Mutex<Cache>);

impl Default for Listed {
    fn default() -> Self {
        Self(Mutex::new(Cache::new(Reuse::Once)))
    }
}

/// False if the call is about the target of this symbolic link.
fn describes(entry: &Entry, target: &Target) -> bool {
    !target.follow || entry.attributes.mode & libc::S_IFMT != libc::S_IFLNK
}

impl Listed {
    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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

    /// The listed directory that `target` is an entry of, and its name there.
    fn find<'a>(&self, target: &'a Target) -> Option<(Arc<Directory>, &'a [u8])> {
        let slash = target.path.iter().rposition(|byte| *byte == b'/')?;
        let (parent, name) = (&target.path[..slash], &target.path[slash + 1..]);
        let directory = self.cache().directories(&()).find(|known| known.path == parent)?.clone();
        let is_same = target.anchor.as_ref().is_none_or(|anchor| {
            anchor.name == name
                && token::handle(&anchor.token).is_ok_and(|at| at.fid() == directory.fid)
        });
        is_same.then_some((directory, name))
    }

    /// The entry for a `stat`, unless that needs a request of its own.
    pub fn entry(&self, target: &Target, client: impl FnOnce() -> Option<Client>) -> Option<Entry> {
        let ((directory, name), stamp) = (self.find(target)?, now());
        let plan = self.cache().plan(&(), (&directory, name), stamp, has_changed);
        let entry = match plan {
            Plan::Cached(entry) => entry,
            Plan::Batch(names) => {
                let (client, handle) = (client()?, Handle::from_bytes(&directory.handle)?);
                let parent = Place::Path(&target.path[..=directory.path.len()]);
                if target.anchor.is_none()
                    && !client.lookup(parent).is_ok_and(|now| now.handle.fid() == directory.fid)
                {
                    self.cache().forget_directories(&(), |known| *known == directory);
                    return None;
                }
                let found = client.lookup_names_with_xattr_names(Place::Handle(&handle), &names);
                self.cache().fill(&(), &directory, names, found.ok()?, stamp)?
            }
            _ => return None,
        };
        describes(&entry, target).then_some(entry)
    }

    /// The names of the extended attributes, each followed by a NUL.
    pub fn xattr_names(&self, target: &Target) -> Option<Vec<u8>> {
        let ((directory, name), mut cache) = (self.find(target)?, self.cache());
        let entry = cache.peek(&(), (&directory, name), now(), has_changed);
        entry.filter(|entry| describes(entry, target))?.xattr_names.clone()
    }
}
