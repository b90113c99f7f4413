//! Idempotent and read-only namespace operations. They need no intent, because running one twice is
//! harmless.

use bb_proto::meta::{
    Attributes, BfsStamp, Done, FileHandle, FileOpen, FileSize, FileStat, FileState, FileTruncate,
    Namespace as Request, NamespaceOp, NamespaceReply, OpOpen, OpPath, OpTimes, OpTruncate, Reopen,
};
use bb_proto::{Capability, Code, Failure, Fid, Kind, Rights, SessionId};

use super::create::is_nonexclusive_create;
use super::exactly_once::is_ambiguous;
use super::write_through::WriteThrough;
use crate::authorize::signed;
use crate::bfs::{BfsError, FoundFile, Times, confirmed};
use crate::files::context::to_failure;
use crate::files::fid_of;

impl WriteThrough {
    /// Converts a BFS result. An errno such as `ENOENT` or `EEXIST` is trusted only if the file
    /// system is still the BFS. See invariant 11 (BFS identity).
    pub(super) async fn check_result<T>(&self, result: Result<T, BfsError>) -> Result<T, Failure> {
        confirmed(&*self.ctx.bfs, result).await.map_err(|error| to_failure(&error))
    }

    /// Like [`Self::check_result`], but also checks that the file found is on the BFS and not in the
    /// directory beneath its mount point.
    pub(super) async fn check_found(
        &self,
        result: Result<FoundFile, BfsError>,
    ) -> Result<FoundFile, Failure> {
        let found = self.check_result(result).await?;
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
            Some(NamespaceOp::Readdir(op)) => {
                let scan = async |limit| {
                    let page = self
                        .check_result(bfs.readdir(caller, &op.path, &op.after, limit).await)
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
                self.check_result(result).await?;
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
            Some(NamespaceOp::Chmod(op)) => bfs.chmod(caller, &op.path, op.mode).await,
            Some(NamespaceOp::Chown(op)) => bfs.chown(caller, &op.path, op.uid, op.gid).await,
            _ => return Err(unsupported_operation()),
        };
        self.check_result(done).await?;
        Ok(NamespaceReply::default())
    }

    /// Returns the BFS attributes, with size and mtime overridden by the file record, which
    /// includes buffered writes.
    async fn stat(&self, request: &Request, op: &OpPath) -> Result<NamespaceReply, Failure> {
        let found = self.ctx.bfs.lookup(&request.credentials, &op.path, op.no_follow).await;
        let found = self.check_found(found).await?;
        let mut attributes = found.attributes;
        let mut file = None;
        if is_regular(&attributes) {
            let fid = fid_of(&found.bfs_handle);
            let state = self.file_state(fid).await?;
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

    pub(super) async fn file_state(&self, fid: Fid) -> Result<FileState, Failure> {
        let message = FileStat { fid: fid.into(), counts: false, truncates_after: None };
        self.ctx.call_file(Kind::FileStat, fid, &message).await
    }

    async fn open(&self, request: &Request, op: &OpOpen) -> Result<NamespaceReply, Failure> {
        let opened = match op.reopen.as_ref().filter(|reopen| self.may_reopen(request, op, reopen))
        {
            Some(Reopen { bfs_handle, .. }) => {
                let found = self.ctx.bfs.stat(bfs_handle).await;
                found.map(|attributes| FoundFile {
                    bfs_handle: bfs_handle.clone(),
                    attributes,
                    created: false,
                })
            }
            None => {
                let open =
                    |flags| self.ctx.bfs.open(&request.credentials, &op.path, flags, op.mode);
                match open(op.flags).await {
                    // The file may or may not have been created. If it exists, open it.
                    Err(error) if is_nonexclusive_create(op) && is_ambiguous(&error) => {
                        match open(op.flags & !libc::O_CREAT).await {
                            Err(BfsError::Errno(libc::ENOENT)) => {
                                let detail = format!(
                                    "the outcome of the create is unknown after an error on the \
                                     backing file system: {error}"
                                );
                                return Err(Failure::new(Code::Busy, detail));
                            }
                            opened => opened,
                        }
                    }
                    opened => opened,
                }
            }
        };
        let found = self.check_found(opened).await?;
        self.finish_open(request, op, found).await
    }

    /// True if the caller proves, with its old capability, that it had the file open with these
    /// rights. The file is then reopened by handle. As for any open file, its current name and mode
    /// do not matter.
    fn may_reopen(&self, request: &Request, op: &OpOpen, reopen: &Reopen) -> bool {
        let had = Capability::from(&reopen.capability);
        let given =
            signed(&self.ctx.shared, Capability { signature: [0; 16], ..had }, request.owner);
        let mut wanted = rights_of(op.flags);
        if op.flags & libc::O_TRUNC != 0 {
            // As in the kernel, `O_TRUNC` requires write permission in any access mode.
            wanted.0 |= Rights::WRITE.0;
        }
        given == had && had.rights.allows(wanted) && fid_of(&reopen.bfs_handle) == had.fid
    }

    /// Completes an open after the BFS call: registers it with the file's partition, and truncates
    /// the file if `O_TRUNC` is set.
    pub(super) async fn finish_open(
        &self,
        request: &Request,
        op: &OpOpen,
        found: FoundFile,
    ) -> Result<NamespaceReply, Failure> {
        let mut attributes = found.attributes;
        if !is_regular(&attributes) {
            return Ok(NamespaceReply { attributes: Some(attributes), ..Default::default() });
        }
        let rights = rights_of(op.flags);
        let path = if rights.allows(Rights::WRITE) { &op.path[..] } else { &[] };
        let mut file = self.open_record(request, &found, rights, path).await?;
        if found.created {
            // This reply is stored for retries, and a new file has no data to include.
            file.start = None;
        } else if op.flags & libc::O_TRUNC != 0 {
            let state = self.truncate_file(request, fid_of(&found.bfs_handle), 0).await?;
            (file.size, file.epoch, file.start) = (state.size, state.epoch, None);
        }
        attributes.size = file.size;
        let (attributes, file) = (Some(attributes), Some(file));
        Ok(NamespaceReply { attributes, file, ..Default::default() })
    }

    async fn open_record(
        &self,
        request: &Request,
        found: &FoundFile,
        rights: Rights,
        path: &[u8],
    ) -> Result<FileHandle, Failure> {
        let fid = fid_of(&found.bfs_handle);
        let Attributes { size, mtime_ns, .. } = found.attributes;
        let message = FileOpen {
            fid: fid.into(),
            bfs_handle: found.bfs_handle.clone(),
            session: request.session,
            rights: rights.0,
            stamp: BfsStamp { size, mtime_ns },
            truncate: false,
            owner: request.owner,
            open_id: open_id(request.session, request.sequence),
            path: path.to_vec(),
        };
        self.ctx.call_file(Kind::FileOpen, fid, &message).await
    }

    /// Truncates under the request's operation id, so that a delayed duplicate is recognized.
    async fn truncate_file(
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
        let found = self.check_found(opened).await?;
        if !is_regular(&found.attributes) {
            return Err(Failure::errno(libc::EINVAL, "not a regular file"));
        }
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
        self.check_result(bfs.utimens(caller, &op.path, times).await).await?;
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

    pub(super) async fn notify_drop(
        &self,
        fid: Fid,
        bfs_handle: &bb_proto::meta::BfsHandle,
    ) -> Result<(), Failure> {
        let drop = bb_proto::meta::FileDrop { fid: fid.into(), bfs_handle: bfs_handle.clone() };
        self.ctx.call_file::<_, Done>(Kind::FileDrop, fid, &drop).await.map(|_| ())
    }
}

const fn is_regular(attributes: &Attributes) -> bool {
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
    }
}

const fn rights_of(flags: i32) -> Rights {
    match flags & libc::O_ACCMODE {
        libc::O_RDONLY => Rights::READ,
        libc::O_WRONLY => Rights::WRITE,
        _ => Rights(Rights::READ.0 | Rights::WRITE.0),
    }
}

/// Derives the open id from the operation id. It differs between requests and is never 0. It is the
/// same for a retry, whether by the client or towards the file's partition.
fn open_id(session: u64, sequence: u64) -> u64 {
    // The factor is odd, so the requests of one session never collide.
    (session ^ sequence.wrapping_mul(0x9E37_79B9_7F4A_7C15)).max(1)
}

fn unsupported_operation() -> Failure {
    Failure::new(Code::Unsupported, "this server does not support the namespace operation")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::*;
    use crate::files::opens::{Open, Opens};

    #[test]
    fn invariant_8_retried_open_needs_only_one_close() {
        let opens = Opens::new(bb_runtime::Instant::default());
        let (fid, later) = (Fid(7), bb_runtime::Instant::default() + Duration::from_secs(1));
        for _ in 0..2 {
            let open = Open { session: SessionId(5), rights: Rights::READ };
            assert!(opens.add(fid, open_id(5, 1), open));
        }
        assert!(opens.is_open(fid, later));
        opens.remove(fid, open_id(5, 1));
        assert!(!opens.is_open(fid, later));
    }

    #[test]
    fn open_ids_are_unique_per_request() {
        let requests = (0..30).flat_map(|session| (0..300).map(move |n| (session, n)));
        let ids: BTreeSet<u64> = requests.map(|(s, n)| open_id(s, n)).collect();
        assert_eq!(ids.len(), 30 * 300 - 1, "id 0 is reserved and maps to 1");
        assert!(!ids.contains(&0));
    }
}
