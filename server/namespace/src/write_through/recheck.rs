//! Resolves a name again if its file may have been deleted during a stat or an open.
//!
//! Both first resolve the name on the BFS, and then read the file's record. If an unlink or a rename
//! drops the record in between, only the size from the BFS is left, which lacks the unsynced data.

use bb_bfs::FoundFile;
use bb_bfs::anchor::is_handle;
use bb_proto::meta::Namespace as Request;
use bb_proto::{Code, Failure};

use super::WriteThrough;

/// The lookup that has found a file.
#[derive(Clone, Copy)]
pub(super) struct FoundAt<'a> {
    pub path: &'a [u8],
    pub no_follow: bool,
}

impl WriteThrough {
    /// Succeeds if the path still names `found`, which proves that its record was not dropped.
    ///
    /// # Errors
    /// [`Code::Busy`] if the name has changed, so that the client repeats its request.
    /// [`Code::StaleFile`] if the path is only a handle.
    pub(super) async fn check_still_named(
        &self,
        request: &Request,
        FoundAt { path, no_follow }: FoundAt<'_>,
        found: &FoundFile,
    ) -> Result<(), Failure> {
        if is_handle(path) {
            return Err(Failure::new(Code::StaleFile, "the file was deleted or cannot be reached"));
        }
        let now = self.ctx.bfs.lookup(&request.credentials, path, no_follow).await;
        match self.check_found(now).await {
            Ok(now) if now.bfs_handle == found.bfs_handle => Ok(()),
            Err(failure) if failure.errno != libc::ENOENT => Err(failure),
            _ => {
                Err(Failure::new(Code::Busy, "the file was removed or replaced during its lookup"))
            }
        }
    }
}
