//! Serves a lookup that also opens its file for reading. See decision 53.

use bb_bfs::anchor::anchored;
use bb_bfs::{FoundFile, ReaderLookup};
use bb_files::blocks::blocks_with_unsynced;
use bb_files::fid_of;
use bb_proto::Failure;
use bb_proto::meta::{Namespace as Request, NamespaceReply, OpOpen};

use super::WriteThrough;
use super::recheck::FoundAt;
use crate::access::{is_regular, split_last};
use crate::duplicates::is_retryable;

impl WriteThrough {
    /// The reply has the same entry as that of a plain lookup. It has an open only if that holds off
    /// writers.
    pub(crate) async fn lookup_and_open(
        &self,
        request: &Request,
        path: &[u8],
    ) -> Result<NamespaceReply, Failure> {
        let lookup = self.ctx.bfs.lookup_for_reader(&request.credentials, path).await;
        let ReaderLookup { found, xattr_names, was_opened } = self.check_path(lookup).await?;
        let found = self.check_found(Ok(found)).await?;
        let mut reply = NamespaceReply::default();
        if is_regular(&found.attributes) && !split_last(path).1.is_empty() {
            reply = match self.open_found(request, path, &found, was_opened).await {
                // The program may want only the attributes. Its open(2) would get this error.
                Err(failure) if !is_retryable(&failure) => NamespaceReply::default(),
                opened => opened?,
            };
        }
        let entry = match reply.attributes {
            Some(attributes) => self.entry_with(request, &found, attributes, xattr_names).await,
            None => {
                let at = FoundAt { path, no_follow: true };
                self.describe(request, &found, at, xattr_names).await?
            }
        };
        Ok(NamespaceReply { entry: Some(Box::new(entry)), ..reply })
    }

    /// Returns an empty reply if the file may have a writer.
    async fn open_found(
        &self,
        request: &Request,
        path: &[u8],
        found: &FoundFile,
        was_opened: bool,
    ) -> Result<NamespaceReply, Failure> {
        let flags = libc::O_RDONLY | libc::O_NOFOLLOW;
        if !was_opened {
            let itself = anchored(&found.bfs_handle, b"");
            self.check_found(self.ctx.bfs.open(&request.credentials, &itself, flags, 0).await)
                .await?;
        }
        let op = OpOpen { path: path.to_vec(), flags, mode: 0, reopen: None };
        let mut reply = self.finish_open(request, &op, found.clone()).await?;
        let file = reply.file.as_ref().expect("the open of a regular file has a handle");
        let Some(unsynced) = file.contents.and_then(|contents| contents.held_unsynced_bytes) else {
            self.access.close_record(fid_of(&found.bfs_handle), file).await?;
            return Ok(NamespaceReply::default());
        };
        if let Some(attributes) = &mut reply.attributes {
            attributes.blocks = blocks_with_unsynced(attributes, unsynced);
        }
        Ok(reply)
    }
}
