//! Repeats a successful check of the marker without opening a file. Each sync and each removal needs
//! such a check, and on a parallel file system each open and close is a request.

use std::ffi::CString;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use rustix::fs::CWD;

use super::resolve::c_path;
use super::root::Root;
use super::{marker, sys};
use crate::{BfsError, PRIVATE_DIRECTORY};

/// The evidence of a root's last full check.
#[derive(Default)]
pub(super) struct LastCheck(Mutex<Option<Arc<Evidence>>>);

struct Evidence {
    /// The absolute paths of the root and of the marker, and where they must lead.
    places: [(CString, sys::Place); 2],
    marker: OwnedFd,
    /// A takeover rewrites the marker in place.
    contents: Vec<u8>,
}

impl LastCheck {
    /// Records that `root`, at `path`, has passed a check with these contents of its marker.
    pub fn record(&self, root: &Root, path: &Path, contents: Vec<u8>) {
        // NFS and FUSE revalidate names and data only at an open.
        if root.has_kernel_handles() && !root.identity.mount.is_nfs() {
            let evidence = Evidence::collect(root, path, contents).ok().map(Arc::new);
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = evidence;
        }
    }

    /// False if a full check is needed.
    pub fn still_holds(&self) -> bool {
        let evidence = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        evidence.is_some_and(|evidence| evidence.is_unchanged() == Ok(true))
    }
}

impl Evidence {
    fn collect(root: &Root, path: &Path, contents: Vec<u8>) -> Result<Self, BfsError> {
        let marker = root.open_private(marker::NAME, libc::O_RDONLY)?;
        let root_path = c_path(path.join(".").as_os_str().as_bytes())?;
        let marker_path =
            c_path(path.join(PRIVATE_DIRECTORY).join(marker::NAME).as_os_str().as_bytes())?;
        let places = [
            (root_path, sys::place_of(root.fd.as_fd(), c"")?),
            (marker_path, sys::place_of(marker.as_fd(), c"")?),
        ];
        Ok(Self { places, marker, contents })
    }

    fn is_unchanged(&self) -> Result<bool, BfsError> {
        for (path, place) in &self.places {
            if sys::place_of(CWD, path)? != *place {
                return Ok(false);
            }
        }
        let mut bytes = vec![0; self.contents.len() + 1];
        let len = rustix::io::pread(&self.marker, &mut bytes[..], 0)?;
        Ok(bytes[..len] == self.contents)
    }
}
