//! Creates files without a name, for `O_TMPFILE`. See decision 73.
//!
//! The file is created under a reserved name, so that it inherits its directory's group, access
//! control list, project and layout. It then becomes an unlinked open file, which its last close
//! deletes. The operation's intent has the reserved name, and the next primary removes that.

use bb_bfs::anchor::{anchored, split};
use bb_bfs::{FoundFile, TEMPORARY_PREFIX, Touched};
use bb_files::context::hidden_name;
use bb_files::{fid_of, needs_barrier};
use bb_partition::session::{NamespaceIntent, Removal};
use bb_proto::meta::{
    Credentials, FileHandle, Namespace as Request, NamespaceOp, NamespaceReply, OpOpen, OpPath,
};
use bb_proto::{Code, Failure};

use super::WriteThrough;
use super::exactly_once::still_in_doubt;
use crate::access::{needs_directory_handle, open_id, split_last};
use crate::duplicates::is_retryable;

pub(super) fn temporary_open(request: &Request) -> Option<&OpOpen> {
    match &request.op {
        Some(NamespaceOp::Open(op)) if op.is_temporary() => Some(op),
        _ => None,
    }
}

/// For an open with `O_TMPFILE`, adds the reserved name to the path of the directory.
pub(super) fn choose_name(request: &mut Request) -> Result<(), Failure> {
    if let Some(NamespaceOp::Open(op)) = &mut request.op
        && op.is_temporary()
    {
        let Ok(Some((directory, b""))) = split(&op.path) else {
            return Err(needs_directory_handle());
        };
        let name = format!("{TEMPORARY_PREFIX}{:x}.{}", request.session, request.sequence);
        op.path = anchored(&directory, name.as_bytes());
    }
    Ok(())
}

impl WriteThrough {
    /// After a retryable failure the operation is in doubt, and its resolution removes the file.
    pub(super) async fn create_temporary(
        &self,
        intent: &NamespaceIntent,
        op: &OpOpen,
    ) -> Result<NamespaceReply, Failure> {
        let request = &intent.request;
        let flags = op.flags & libc::O_ACCMODE | libc::O_CREAT | libc::O_EXCL;
        let create = OpOpen { flags, reopen: None, ..op.clone() };
        let created = self.ctx.bfs.open(&request.credentials, &op.path, flags, op.mode).await;
        let found = self.check_created(intent, created).await?;
        let result = self.open_and_hide(request, &create, &found).await;
        if result.as_ref().is_err_and(|failure| !is_retryable(failure)) {
            self.remove_temporary(request, op).await?;
        }
        result
    }

    async fn open_and_hide(
        &self,
        request: &Request,
        op: &OpOpen,
        found: &FoundFile,
    ) -> Result<NamespaceReply, Failure> {
        let bfs = &self.ctx.bfs;
        let fid = fid_of(&found.bfs_handle);
        let mut reply = self.finish_open(request, op, found.clone()).await?;
        let hidden = bfs.link_hidden(&found.bfs_handle, &hidden_name(fid), &op.path).await;
        self.access.check_result(hidden).await?;
        // The file's partition must answer for the hidden link before the intent's name is gone.
        let removal = Removal { bfs_handle: found.bfs_handle.clone(), last_link: None };
        self.report_removal(fid, &removal, false).await?;
        let unlinked = bfs.unlink(&request.credentials, &op.path).await;
        if self.access.check_result(unlinked).await?.is_some() {
            return Err(Failure::new(Code::Busy, "a failover has closed the new file"));
        }
        self.flush_removal(&op.path).await?;
        let of_entry = reply.entry.as_mut().map(|entry| &mut entry.attributes);
        reply.attributes.iter_mut().chain(of_entry).for_each(|attributes| attributes.links = 0);
        Ok(reply)
    }

    /// Undoes a create that has not reached its end.
    pub(super) async fn remove_temporary(
        &self,
        request: &Request,
        op: &OpOpen,
    ) -> Result<(), Failure> {
        let bfs = &self.ctx.bfs;
        let found = match self.lookup_as_server(&op.path).await {
            Err(failure) if failure.kind() == Code::StaleFile => None,
            found => found?,
        };
        if let Some(found) = found {
            let fid = fid_of(&found.bfs_handle);
            let open_id = open_id(request.session, request.sequence);
            self.access.close_record(fid, &FileHandle { open_id, ..FileHandle::default() }).await?;
            bfs.remove_hidden(&hidden_name(fid)).await.map_err(|error| still_in_doubt(&error))?;
            let unlinked = bfs.unlink(&Credentials::default(), &op.path).await;
            unlinked.map_err(|error| still_in_doubt(&error))?;
        }
        self.flush_removal(&op.path).await
    }

    /// Keeps a power cut from restoring the reserved name after its intent has ended.
    async fn flush_removal(&self, path: &[u8]) -> Result<(), Failure> {
        let directory = OpPath { path: split_last(path).0.to_vec(), no_follow: false };
        match self.sync_directory(&Request::default(), &directory).await {
            Err(failure) if failure.kind() == Code::StaleFile => Ok(()),
            flushed => flushed.map_err(|failure| Failure::new(Code::Busy, failure.to_string())),
        }
    }

    /// Makes the first name of a temporary file durable. Its writer's fsync may have come earlier.
    pub(super) async fn flush_first_name(
        &self,
        path: &[u8],
        found: &FoundFile,
    ) -> Result<(), Failure> {
        let bfs = &*self.ctx.bfs;
        let (directory, name) = split_last(path);
        let file = found.bfs_handle.clone();
        let flushed = if needs_barrier(bfs) {
            bfs.commit_touched(vec![Touched::File(file), Touched::Lineage(directory.to_vec())])
                .await
        } else {
            match bfs.fsync_names(directory, vec![(name.to_vec(), file)]).await {
                Ok(are_durable) if are_durable == [true] => Ok(()),
                // The file or its directory was renamed meanwhile.
                _ => bfs.fsync_removals(None).await.map(drop),
            }
        };
        flushed.map_err(|error| still_in_doubt(&error))
    }
}
