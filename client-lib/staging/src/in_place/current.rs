//! Finds the current version of a local source. A path on a backing file system lacks the data that
//! only its buffer has, so the copy reads it through the buffer, or fails.

use bb_client::{Client, Place};
use bb_proto::tree::TreeMode;

use super::Copy;
use crate::error::Error;
use crate::paths::mounts::is_buffered;
use crate::store::location::Location;

/// True for the root of a write-back tree, and for a directory in one.
async fn is_written_back(client: &Client, directory: &[u8]) -> bb_client::Result<bool> {
    match client.tree_at(directory).await {
        Ok(tree) => Ok(tree.mode() == TreeMode::WriteBack),
        Err(_) => client.is_in_tree(Place::Path(directory)).await,
    }
}

impl Copy<'_> {
    /// The location from which `source` must be read.
    pub(super) async fn current_version(&self, source: &Location) -> Result<Location, Error> {
        let Location::Local(local) = source else { return Ok(source.clone()) };
        let refusal = |why: &str| source.error("cannot copy", Error::new(libc::EXDEV, why));
        let Some(mounted) = self.resolver.local(local) else {
            // A copy has one connection.
            if local.canonicalize().is_ok_and(|real| real.ancestors().any(is_buffered)) {
                return Err(refusal(
                    "another cluster may have unsynced data of it; use its path under that \
                     cluster's mount, or `bbctl transfer`",
                ));
            }
            return Ok(source.clone());
        };
        if !mounted.is_backing {
            return Ok(source.clone());
        }
        let client = &self.session.client;
        let found = client.stat(&mounted.path).await;
        // A link or another mount leads out of the backing file system.
        if found.is_err_and(|error| matches!(error.errno(), libc::EXDEV | libc::ENOENT)) {
            return Ok(source.clone());
        }
        // Only a local walk follows links. It asks again for each entry.
        if !self.options.dereference || !local.is_dir() {
            return Ok(Location::Buffer(mounted.path));
        }
        match is_written_back(client, &mounted.path).await {
            Ok(false) => Ok(source.clone()),
            Ok(true) => {
                Err(refusal("-L would miss the new files of its write-back tree; omit that option"))
            }
            Err(error) => Err(source.error("cannot stat", error.into())),
        }
    }
}
