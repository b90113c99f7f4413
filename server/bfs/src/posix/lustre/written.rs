//! Detects a layout that was lost between a write and its barrier.
//!
//! A write can give its file new objects. If the MDT crashes before it commits that, and cannot replay
//! it, the data is in objects that belong to no file. Both the fsync and the barrier may then succeed.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Mutex, PoisonError};

use bb_proto::meta::BfsHandle;

use super::layout::LAYOUT;
use super::stripes;
use crate::BfsError;
use crate::posix::single_user::is_single_user;
use crate::posix::{Inner, xattrs};

/// The parts of a layout that list objects.
type Objects = BTreeSet<Vec<u8>>;

/// The objects that each file had during the writes since its last fsync, by handle.
#[derive(Default)]
pub(in crate::posix) struct WrittenObjects(Mutex<BTreeMap<Vec<u8>, Objects>>);

impl WrittenObjects {
    /// Follows a write. The client has the layout in its cache.
    pub fn note(&self, file: &BfsHandle, fd: &OwnedFd) -> Result<(), BfsError> {
        let objects = objects_of(fd)?;
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.entry(file.handle.clone()).or_default().extend(objects);
        Ok(())
    }

    /// Precedes a barrier.
    pub fn take(&self, file: &BfsHandle) -> Option<Objects> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(&file.handle)
    }
}

impl Inner {
    /// Follows that barrier. Fails with `EIO` if the file has lost one of the objects.
    pub(in crate::posix) fn check_objects(
        &self,
        file: &BfsHandle,
        written: &Objects,
    ) -> Result<(), BfsError> {
        // This asks for the size, which revalidates the layout.
        let (fd, _) = self.cached_fd(file, false)?;
        if written.is_subset(&objects_of(&fd)?) { Ok(()) } else { Err(BfsError::Errno(libc::EIO)) }
    }
}

fn objects_of(fd: &OwnedFd) -> Result<Objects, BfsError> {
    // The other name needs a check of the file's ACL, which is a request.
    let name = if is_single_user() { LAYOUT } else { c"trusted.lov" };
    let layout = match xattrs::value(fd.as_fd(), name) {
        Err(BfsError::Errno(libc::ENODATA)) => return Err(BfsError::Errno(libc::EIO)),
        // A server without privileges may be unable to read the file.
        Err(BfsError::Errno(libc::EACCES)) => return Ok(Objects::new()),
        layout => layout?,
    };
    Ok(stripes::instantiated(&layout).into_iter().map(<[u8]>::to_vec).collect())
}
