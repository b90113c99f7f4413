//! Idempotent and read-only namespace operations. They need no intent, because running one twice is
//! harmless.

use bb_proto::meta::{
    Attributes, BfsStamp, FileCheck, FileHandle, FileSize, FileStat, FileState, FileTruncate,
    Namespace as Request, NamespaceOp, NamespaceReply, OpPath, OpTimes, OpTruncate, Reopen,
};
use bb_proto::{Capability, Code, Failure, Fid, Kind, Rights, SessionId};

use super::write_through::WriteThrough;
use crate::bfs::{BfsError, FoundFile, Times, confirmed};
use crate::files::context::{hidden_name, to_failure};
use crate::files::fid_of;

impl WriteThrough {
    /// Converts a BFS result. An errno such as `ENOENT` or `EEXIST` is trusted only if the file
    /// system is still the BFS. See invariant 11 (BFS identity).
    pub(super) async fn check_result<T>(&self, result: Result<T, BfsError>) -> Result<T, Failure> {
        confirmed(&*self.ctx.bfs, result).await.map_err(|error| to_failure(&error))
    }

    /// Like [`Self::check_result`], for a call on a single path.
    async fn check_path<T>(&self, result: Result<T, BfsError>) -> Result<T, Failure> {
        self.check_result(result).await.map_err(|failure| match failure.errno {
            libc::EXDEV => Failure::errno(
                libc::EXDEV,
                "the path leaves the backing file system through a symbolic link or a mount point",
            ),
            _ => failure,
        })
    }

    /// Like [`Self::check_path`], but also checks that the file found is on the BFS and not in
    /// the directory beneath its mount point.
    pub(super) async fn check_found(
        &self,
        result: Result<FoundFile, BfsError>,
    ) -> Result<FoundFile, Failure> {
        let found = self.check_path(result).await?;
        if found.bfs_handle.bfs == self.ctx.bfs.uuid() {
            Ok(found)
        } else {
            Err(Failure::new(
                Code::BfsUnavailable,
                "another file system is mounted in place of the backing file system",
            ))
        }
    }

    pub(super) async fn run_read_only(&self, request: &Request) -> Result<NamespaceReply, Failure> {
        let (bfs, caller) = (&self.ctx.bfs, &request.credentials);
        let mut reply = NamespaceReply::default();
        match &request.op {
            Some(NamespaceOp::Stat(op)) => reply = self.stat(request, op).await?,
            Some(NamespaceOp::Fstat(proof)) => reply.attributes = self.fstat(request, proof).await,
            Some(NamespaceOp::Readdir(op)) => {
                let scan = async |limit| {
                    let page = self
                        .check_path(bfs.readdir(caller, &op.path, &op.after, limit).await)
                        .await?;
                    // A listing carries no BFS handle, so it could come from the directory beneath
                    // the mount point.
                    bfs.check().await.map_err(|error| to_failure(&error))?;
                    Ok(page)
                };
                let page = self.listings.page(caller, op, scan).await?;
                (reply.entries, reply.last) = (page.entries, page.last);
            }
            Some(NamespaceOp::Access(op)) => {
                let result = bfs.access(caller, &op.path, op.mode).await;
                self.check_path(result).await?;
            }
            Some(NamespaceOp::Statvfs(_)) => {
                reply.space = Some(bfs.statvfs().await.map_err(|error| to_failure(&error))?);
            }
            _ => return Err(unsupported_operation()),
        }
        Ok(reply)
    }

    pub(super) async fn run_idempotent(
        &self,
        request: &Request,
    ) -> Result<NamespaceReply, Failure> {
        let (bfs, caller) = (&self.ctx.bfs, &request.credentials);
        let done = match &request.op {
            Some(NamespaceOp::Open(op)) => return self.open(request, op).await,
            Some(NamespaceOp::Truncate(op)) => return self.truncate(request, op).await,
            Some(NamespaceOp::Utimens(op)) => return self.utimens(request, op).await,
            Some(NamespaceOp::BeginWrite(proof)) => return self.begin_write(request, proof).await,
            Some(NamespaceOp::Chmod(op)) => bfs.chmod(caller, &op.path, op.mode).await,
            Some(NamespaceOp::Chown(op)) => bfs.chown(caller, &op.path, op.uid, op.gid).await,
            _ => return Err(unsupported_operation()),
        };
        self.check_path(done).await?;
        Ok(NamespaceReply::default())
    }

    /// Returns the BFS attributes, with size and mtime overridden by the file record, which
    /// includes buffered writes.
    async fn stat(&self, request: &Request, op: &OpPath) -> Result<NamespaceReply, Failure> {
        let found = self.ctx.bfs.lookup(&request.credentials, &op.path, op.no_follow).await;
        let found = self.check_found(found).await?;
        let mut attributes = self.visible_attributes(&found).await?;
        let mut file = None;
        if is_regular(&attributes) {
            let fid = fid_of(&found.bfs_handle);
            let stamp = BfsStamp { size: attributes.size, mtime_ns: attributes.mtime_ns };
            let check = FileCheck {
                fid: fid.into(),
                stamp,
                tick: request.sent_tick,
                bfs_handle: found.bfs_handle,
            };
            let state: FileState = self.ctx.call_file(Kind::FileCheck, fid, &check).await?;
            file = Some(handle_without_rights(fid, &state));
            if state.known {
                attributes.size = state.size;
            }
            if state.mtime_ns != 0 {
                attributes.mtime_ns = state.mtime_ns;
            }
        }
        Ok(NamespaceReply { attributes: Some(attributes), file, ..Default::default() })
    }

    /// Returns the attributes of a file that was found by name, without counting a hidden link.
    pub(super) async fn visible_attributes(
        &self,
        found: &FoundFile,
    ) -> Result<Attributes, Failure> {
        let mut attributes = found.attributes;
        if is_regular(&attributes) && attributes.links > 1 {
            let hidden = self.ctx.bfs.hidden_links(&hidden_name(fid_of(&found.bfs_handle))).await;
            if let Some(links) = self.check_result(hidden).await? {
                // The name may have been removed since the lookup.
                attributes.links = links.saturating_sub(1).max(1);
            }
        }
        Ok(attributes)
    }

    /// Returns the BFS attributes of an open file, without counting a hidden link. Returns `None`
    /// on any error, because an open file stays usable while the BFS is not.
    async fn fstat(&self, request: &Request, proof: &Reopen) -> Option<Attributes> {
        self.proven_rights(request, proof)?;
        let bfs = &self.ctx.bfs;
        let mut attributes = bfs.stat(&proof.bfs_handle).await.ok()?;
        let hidden = bfs.hidden_links(&hidden_name(fid_of(&proof.bfs_handle))).await.ok()?;
        attributes.links = hidden.map_or(attributes.links, |links| links.saturating_sub(1));
        Some(attributes)
    }

    pub(super) async fn file_state(&self, fid: Fid) -> Result<FileState, Failure> {
        let message = FileStat { fid: fid.into(), counts: false, truncates_after: None };
        self.ctx.call_file(Kind::FileStat, fid, &message).await
    }

    /// Truncates under the request's operation id, so that a delayed duplicate is recognized.
    pub(super) async fn truncate_file(
        &self,
        request: &Request,
        fid: Fid,
        size: u64,
    ) -> Result<FileState, Failure> {
        let message = FileTruncate {
            capability: (&Capability::server(fid)).into(),
            size,
            session: request.session,
            sequence: request.sequence,
        };
        self.ctx.call_file(Kind::FileTruncate, fid, &message).await
    }

    async fn truncate(
        &self,
        request: &Request,
        op: &OpTruncate,
    ) -> Result<NamespaceReply, Failure> {
        // Check permission first, by opening the file for writing as the caller.
        let opened = self.ctx.bfs.open(&request.credentials, &op.path, libc::O_WRONLY, 0).await;
        let mut found = self.check_found(opened).await?;
        if !is_regular(&found.attributes) {
            return Err(Failure::errno(libc::EINVAL, "not a regular file"));
        }
        self.clear_set_id(&request.credentials, &mut found).await?;
        let fid = fid_of(&found.bfs_handle);
        let handle = self.open_record(request, &found, Rights::WRITE, &[]).await?;
        let result = self.truncate_file(request, fid, op.size).await;
        let close = FileSize {
            capability: (&Capability::server(fid)).into(),
            epoch: 0,
            size: 0,
            append: 0,
            durable_name: false,
            open_id: handle.open_id,
            mtime_ns: 0,
        };
        let closed: Result<FileState, Failure> =
            self.ctx.call_file(Kind::FileClose, fid, &close).await;
        result?;
        closed?;
        Ok(NamespaceReply::default())
    }

    async fn utimens(&self, request: &Request, op: &OpTimes) -> Result<NamespaceReply, Failure> {
        let (bfs, caller) = (&self.ctx.bfs, &request.credentials);
        let times = Times { atime_ns: op.atime_ns, mtime_ns: op.mtime_ns };
        self.check_path(bfs.utimens(caller, &op.path, times).await).await?;
        let Some(mtime_ns) = op.mtime_ns else { return Ok(NamespaceReply::default()) };
        let found = self.check_found(bfs.lookup(caller, &op.path, false).await).await?;
        if is_regular(&found.attributes) {
            let fid = fid_of(&found.bfs_handle);
            let update = FileSize {
                capability: (&Capability::server(fid)).into(),
                epoch: 0,
                size: 0,
                append: 0,
                durable_name: false,
                open_id: 0,
                mtime_ns,
            };
            match self.ctx.call_file::<_, FileState>(Kind::FileSize, fid, &update).await {
                // The file has no record, so the mtime on the BFS applies.
                Err(failure) if failure.kind() == Code::StaleFile => {}
                result => drop(result?),
            }
        }
        Ok(NamespaceReply::default())
    }
}

pub(super) const fn is_regular(attributes: &Attributes) -> bool {
    attributes.mode & libc::S_IFMT == libc::S_IFREG
}

/// A `FileHandle` that identifies a file but grants no rights.
fn handle_without_rights(fid: Fid, state: &FileState) -> FileHandle {
    let (session, rights) = (SessionId(0), Rights(0));
    FileHandle {
        capability: (&Capability { session, fid, rights, signature: [0; 16] }).into(),
        region_log2: state.region_log2,
        epoch: state.epoch,
        size: state.size,
        open_id: 0,
        runs: Vec::new(),
        bfs_handle: None,
        start: None,
        size_max: None,
    }
}

fn unsupported_operation() -> Failure {
    Failure::new(Code::Unsupported, "this server does not support the namespace operation")
}
