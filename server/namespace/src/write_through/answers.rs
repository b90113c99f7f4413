//! Computes the answers to queries about cached trees, with the caller's credentials.

use bb_bfs::BfsError;
use bb_bfs::anchor::anchored;
use bb_files::fid_of;
use bb_proto::lease::{Answer, file_key, listing_key};
use bb_proto::meta::{FileHandle, Namespace as Request, NamespaceOp, OpOpen, OpReaddir};
use bb_proto::{Code, Failure};

use super::WriteThrough;
use super::exactly_once::LOOKUP_ATTEMPTS;
use super::recheck::FoundAt;
use crate::access::is_regular;

impl WriteThrough {
    /// Describes the file at `path`. The answer has the file's keys, unless it may have a writer.
    pub(crate) async fn answer_lookup(
        &self,
        request: &Request,
        path: &[u8],
    ) -> Result<Answer, Failure> {
        let (bfs, caller) = (&self.ctx.bfs, &request.credentials);
        let mut found = bfs.lookup_with_xattrs(caller, path, true).await;
        // A lookup can lose a race inside the BFS, and no recall would end that answer.
        for _ in 1..LOOKUP_ATTEMPTS {
            if found == Err(BfsError::Errno(libc::ENOENT)) {
                found = bfs.lookup_with_xattrs(caller, path, true).await;
            }
        }
        let (found, listed) = self.check_path(found).await?;
        let found = self.check_found(Ok(found)).await?;
        let (file, mut answer) = (&found.bfs_handle, Answer::default());
        // Check this first. A writer that has gone by now has reported its size.
        if !is_regular(&found.attributes) || self.ctx.is_cacheable(fid_of(file)).await? {
            answer.keys.push(file_key(fid_of(file)));
        }
        match found.attributes.mode & libc::S_IFMT {
            libc::S_IFDIR => answer.keys.push(listing_key(fid_of(file))),
            libc::S_IFLNK => {
                answer.link =
                    self.check_path(bfs.readlink(caller, &anchored(file, b"")).await).await?;
            }
            _ => {}
        }
        let at = Some(FoundAt { path, no_follow: true });
        let attributes = self.described_attributes(request, &found, at).await?.0;
        answer.entry = Some(self.entry_with(request, &found, attributes, listed).await);
        Ok(answer)
    }

    /// Checks permissions as access(2) does.
    pub(crate) async fn answer_access(
        &self,
        request: &Request,
        path: &[u8],
        mode: u32,
    ) -> Result<(), Failure> {
        self.check_path(self.ctx.bfs.access(&request.credentials, path, mode).await).await
    }

    /// Reads a page of a directory.
    pub(crate) async fn answer_list(
        &self,
        request: &Request,
        op: OpReaddir,
    ) -> Result<Answer, Failure> {
        let request = Request { op: Some(NamespaceOp::Readdir(op)), ..request.clone() };
        let reply = self.run_read_only(&request).await?;
        Ok(Answer { entries: reply.entries, last: reply.last, ..Answer::default() })
    }

    /// Opens a regular file, so that this server can read it for the caller.
    pub(crate) async fn open_for_answer(
        &self,
        request: &Request,
        path: Vec<u8>,
    ) -> Result<FileHandle, Failure> {
        let op = OpOpen { path, flags: libc::O_RDONLY, mode: 0, reopen: None };
        let file = self.open(request, &op).await?.file.map(|file| *file);
        file.ok_or_else(|| Failure::new(Code::Invalid, "not a regular file"))
    }
}
