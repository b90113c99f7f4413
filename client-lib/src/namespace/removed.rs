//! Finds a directory that was renamed, and tells one that was removed from one that cannot be reached.
//!
//! A request for a name fails with `ESTALE` in both cases. Programs such as `rm -rf` expect `ENOENT`
//! in the first, because a removed directory has no names.

use bb_proto::meta::NamespaceOp;
use bb_proto::write_back::OpPublish;

use super::ReplyDetail;
use super::place::{Handle, Place};
use crate::client::Client;

/// What has become of a directory in which a request has failed with `ESTALE`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub enum DirectoryFate {
    /// Neither its handle nor its path leads to a directory.
    Removed,
    /// Its handle is stale, and its path leads to another file.
    Replaced,
    /// It may still exist.
    Unknown,
}

impl Client {
    /// A recent path of a directory, without symbolic links. The caller must verify it by a lookup.
    /// The server may report none for the root, and for a directory without a name.
    ///
    /// # Errors
    /// [`crate::Error`], with `ESTALE` if the directory cannot be reached.
    #[doc(hidden)]
    pub async fn path_of_directory(&self, directory: &Handle) -> crate::Result<Option<Vec<u8>>> {
        let op = OpPublish { finds_backing: true, finds_path: true, ..OpPublish::default() };
        let op = Place::Handle(directory).wrap(None, NamespaceOp::Publish(op));
        let path = self.admitted_op(op, ReplyDetail::Attributes).await?.bytes;
        Ok(Some(path).filter(|path| !path.is_empty()))
    }

    /// Examines a directory. `path` is its last known path, unless it has lost its name. `ESTALE`
    /// alone proves nothing, because the backing file system also reports failed requests that way.
    ///
    /// # Errors
    /// [`crate::Error`] if the path cannot be looked up.
    #[doc(hidden)]
    pub async fn directory_fate(
        &self,
        directory: &Handle,
        path: Option<&[u8]>,
    ) -> crate::Result<DirectoryFate> {
        let is_gone = match self.lookup(Place::Handle(directory)).await {
            // A write-back tree keeps a removed inode for a moment.
            Ok(entry) => entry.attributes.links == 0,
            Err(error) => error.errno() == libc::ESTALE,
        };
        // The directories of a tree that has ended live on under other handles.
        if !is_gone || self.has_tree_ended(directory).await {
            return Ok(DirectoryFate::Unknown);
        }
        let Some(path) = path else { return Ok(DirectoryFate::Removed) };
        match self.lookup(Place::Path(path)).await {
            Ok(entry) if entry.handle.fid() == directory.fid() => Ok(DirectoryFate::Unknown),
            Ok(_) => Ok(DirectoryFate::Replaced),
            Err(error) if [libc::ENOENT, libc::ENOTDIR].contains(&error.errno()) => {
                Ok(DirectoryFate::Removed)
            }
            Err(error) => Err(error),
        }
    }
}
