//! Idempotent and read-only namespace operations. They need no intent, because running one twice is
//! harmless.

use bb_bfs::anchor::anchored;
use bb_bfs::{BfsError, BfsFuture, DirPage, FoundFile, XattrCall};
use bb_files::context::{hidden_name, to_failure};
use bb_files::{fid_of, needs_barrier};
use bb_proto::meta::{
    Attributes, ByteRange, Namespace as Request, NamespaceOp, NamespaceReply, NewTime, OpChown,
    OpLookupNames, OpMode, OpNextData, OpPath, OpReaddir, OpTimes, OpTruncate, Reopen,
};
use bb_proto::{Code, Failure, Rights};

use super::WriteThrough;
use super::recheck::FoundAt;
use super::status_changes::former_ctime;
use crate::access::{handle_without_rights, is_regular, unsupported_operation};

/// Sets a link count that comes from a `later` call, together with the permissions of that moment.
/// Otherwise a stat could show the effect of an unlink, but not that of the chmod before it.
pub(super) const fn with_links(earlier: Attributes, later: &Attributes, links: u32) -> Attributes {
    Attributes { links, mode: later.mode, uid: later.uid, gid: later.gid, ..earlier }
}

impl WriteThrough {
    /// Like [`Self::check_result`], for a call on a single path.
    pub(super) async fn check_path<T>(&self, result: Result<T, BfsError>) -> Result<T, Failure> {
        self.access.check_result(result).await.map_err(|failure| match failure.errno {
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

    pub(crate) async fn run_read_only(&self, request: &Request) -> Result<NamespaceReply, Failure> {
        let (bfs, caller) = (&self.ctx.bfs, &request.credentials);
        let mut reply = NamespaceReply::default();
        match &request.op {
            Some(NamespaceOp::Stat(op)) => reply = self.stat(request, op).await?,
            Some(NamespaceOp::Fstat(proof)) => {
                reply.attributes = self.fstat(request, proof).await;
                if self.access.has_path_rules()
                    && self.access.proven_rights(request, proof).is_some()
                {
                    reply.path_rule = Box::pin(self.access.rule_of_open(request, proof)).await;
                }
            }
            Some(NamespaceOp::Lookup(op)) if request.opens_ahead => {
                reply = bb_runtime::boxed(|| self.lookup_and_open(request, &op.path)).await?;
            }
            Some(NamespaceOp::Lookup(op)) => {
                reply.entry = Some(Box::new(self.lookup(request, &op.path, op.no_follow).await?));
            }
            Some(NamespaceOp::LookupNames(op)) => {
                reply.found = self.lookup_names(request, op).await?;
            }
            Some(NamespaceOp::Readdir(op)) => {
                let page = self.readdir(request, op).await?;
                (reply.entries, reply.last) = (page.entries, page.last);
            }
            Some(NamespaceOp::ReaddirPlus(op)) => {
                let page = self.readdir(request, op).await?;
                let names = page.entries.iter().map(|entry| entry.name.clone()).collect();
                let names = OpLookupNames { path: op.path.clone(), names };
                reply.found = self.lookup_names(request, &names).await?;
                (reply.entries, reply.last) = (page.entries, page.last);
            }
            Some(NamespaceOp::Readlink(op)) => {
                reply.bytes = self.check_path(bfs.readlink(caller, &op.path).await).await?;
            }
            Some(NamespaceOp::GetXattr(op)) => {
                reply = self.xattr(request, op, XattrCall::Get { name: op.name.clone() }).await?;
            }
            Some(NamespaceOp::ListXattr(op)) => {
                reply = self.xattr(request, op, XattrCall::List).await?;
            }
            Some(NamespaceOp::NextData(op)) => reply.data = self.next_data(request, op).await?,
            Some(NamespaceOp::SyncDirectory(op)) => self.sync_directory(request, op).await?,
            Some(NamespaceOp::Access(op)) => {
                let result = bfs.access(caller, &op.path, op.mode).await;
                self.check_path(result).await?;
                if self.access.has_path_rules() && op.mode == 0 {
                    reply.path_rule = Box::pin(self.access.rule_at(request, op)).await;
                }
            }
            // Outside write-back trees, every name is on the BFS.
            Some(NamespaceOp::Publish(op)) => {
                let found =
                    self.check_found(bfs.lookup(caller, &op.path, !op.finds_backing).await).await?;
                if op.finds_backing {
                    reply.bytes =
                        bfs.path_of(&found.bfs_handle).await.ok().flatten().unwrap_or_default();
                }
            }
            Some(NamespaceOp::Statvfs(_)) => {
                reply.space = Some(bfs.statvfs().await.map_err(|error| to_failure(&error))?);
            }
            _ => return Err(unsupported_operation()),
        }
        Ok(reply)
    }

    pub(super) async fn apply_idempotent(
        &self,
        request: &Request,
    ) -> Result<NamespaceReply, Failure> {
        let (bfs, caller) = (&self.ctx.bfs, &request.credentials);
        match &request.op {
            Some(NamespaceOp::Open(op)) => self.open(request, op).await,
            Some(NamespaceOp::Truncate(op)) => self.truncate(request, op).await,
            Some(NamespaceOp::Utimens(op)) => self.utimens(request, op).await,
            Some(NamespaceOp::BeginWrite(proof)) => self.access.begin_write(request, proof).await,
            Some(NamespaceOp::SetAttributes(op)) => self.set_attributes(request, op).await,
            Some(NamespaceOp::SetXattr(op)) => self.set_xattr(request, op).await,
            Some(NamespaceOp::RemoveXattr(op)) => self.remove_xattr(request, op).await,
            Some(NamespaceOp::Chmod(OpMode { path, mode, .. })) => {
                self.change_permissions(request, path, || bfs.chmod(caller, path, *mode)).await
            }
            Some(NamespaceOp::Chown(OpChown { path, uid, gid, .. })) => {
                let chown = || bfs.chown(caller, path, *uid, *gid);
                self.change_permissions(request, path, chown).await
            }
            _ => Err(unsupported_operation()),
        }
    }

    async fn change_permissions(
        &self,
        request: &Request,
        path: &[u8],
        call: impl FnOnce() -> BfsFuture<()>,
    ) -> Result<NamespaceReply, Failure> {
        let lookup = || self.ctx.bfs.lookup(&request.credentials, path, false);
        let tick = self.ctx.shared.tick();
        let earlier = lookup().await;
        self.check_path(call().await).await?;
        if let Ok(earlier) = earlier
            && let before @ Some(_) = former_ctime(&earlier, tick)
        {
            self.report_status_change(&earlier, before).await;
        }
        // The check tells the file's partition who may now recover the file's data.
        if let Ok(found) = lookup().await
            && is_regular(&found.attributes)
        {
            let _ = self.check_file(request, &found.bfs_handle, &found.attributes, false).await;
        }
        Ok(NamespaceReply::default())
    }

    /// Returns the BFS attributes, with size and mtime overridden by the file record, which
    /// includes buffered writes.
    async fn stat(&self, request: &Request, op: &OpPath) -> Result<NamespaceReply, Failure> {
        let found = self.ctx.bfs.lookup(&request.credentials, &op.path, op.no_follow).await;
        let found = self.check_found(found).await?;
        let at = Some(FoundAt { path: &op.path, no_follow: op.no_follow });
        let (attributes, state) = self.current_attributes(request, &found, at, false).await?;
        let file =
            state.map(|state| Box::new(handle_without_rights(fid_of(&found.bfs_handle), &state)));
        let backing_ctime_ns = Some(found.attributes.ctime_ns);
        Ok(NamespaceReply {
            attributes: Some(attributes),
            file,
            backing_ctime_ns,
            backing_birth_ns: found.birth_ns.unwrap_or(0),
            ..Default::default()
        })
    }

    async fn readdir(&self, request: &Request, op: &OpReaddir) -> Result<DirPage, Failure> {
        let (bfs, caller) = (&self.ctx.bfs, &request.credentials);
        let scan = async |limit| {
            let page =
                self.check_path(bfs.readdir(caller, &op.path, &op.after, limit).await).await?;
            // A listing carries no BFS handle, so it could come from the directory beneath the
            // mount point.
            bfs.check().await.map_err(|error| to_failure(&error))?;
            Ok(page)
        };
        self.listings.page(caller, op, scan).await
    }

    pub(super) async fn sync_directory(
        &self,
        request: &Request,
        op: &OpPath,
    ) -> Result<(), Failure> {
        let bfs = &*self.ctx.bfs;
        let found =
            self.check_found(bfs.lookup(&request.credentials, &op.path, false).await).await?;
        if found.attributes.mode & libc::S_IFMT != libc::S_IFDIR {
            return Err(Failure::errno(libc::ENOTDIR, ""));
        }
        let path = anchored(&found.bfs_handle, b"");
        if needs_barrier(bfs) {
            let barrier = bfs.commit_touched(vec![bb_bfs::Touched::Lineage(path)]);
            return self.access.check_result(barrier.await).await;
        }
        match self.access.check_result(bfs.fsync_removals(Some(&path)).await).await? {
            true => Ok(()),
            false => Err(to_failure(&BfsError::Errno(libc::ESTALE))),
        }
    }

    async fn next_data(
        &self,
        request: &Request,
        op: &OpNextData,
    ) -> Result<Option<ByteRange>, Failure> {
        if self.access.proven_rights(request, &op.file).is_none_or(|rights| rights == Rights(0)) {
            return Err(Failure::new(Code::Denied, "the file is not open"));
        }
        let next = || self.ctx.bfs.next_data(&op.file.bfs_handle, op.offset);
        let range = self.ctx.retry_if_stale(next).await.map_err(|error| to_failure(&error))?;
        Ok(range.map(|range| ByteRange { start: range.start, end: range.end }))
    }

    /// Returns the attributes of a file that was found by name, without counting a hidden link.
    pub(super) async fn visible_attributes(
        &self,
        found: &FoundFile,
    ) -> Result<Attributes, Failure> {
        let mut attributes = found.attributes;
        if is_regular(&attributes) && attributes.links > 1 {
            let hidden = self.ctx.bfs.hidden_file(&hidden_name(fid_of(&found.bfs_handle))).await;
            if let Some(now) = self.access.check_result(hidden).await? {
                // The name may have been removed since the lookup.
                attributes = with_links(attributes, &now, now.links.saturating_sub(1).max(1));
            } else if let Ok(now) = self.ctx.bfs.stat(&found.bfs_handle).await
                && now.links < attributes.links
            {
                // The lookup may have counted a hidden link that has just been removed.
                attributes = with_links(attributes, &now, now.links.max(1));
            }
        }
        Ok(attributes)
    }

    /// Returns the BFS attributes of an open file, without counting a hidden link. Returns `None`
    /// on any error, because an open file stays usable while the BFS is not.
    async fn fstat(&self, request: &Request, proof: &Reopen) -> Option<Attributes> {
        self.access.proven_rights(request, proof)?;
        let bfs = &self.ctx.bfs;
        let mut attributes = bfs.stat(&proof.bfs_handle).await.ok()?;
        if request.keeps_ctime {
            let reply =
                self.check_file(request, &proof.bfs_handle, &attributes, false).await.ok()?;
            self.apply_times(&mut attributes, reply.mtime_ns, reply.kept_ctime_ns);
        }
        let hidden = bfs.hidden_file(&hidden_name(fid_of(&proof.bfs_handle))).await.ok()?;
        if let Some(now) = hidden {
            attributes = with_links(attributes, &now, now.links.saturating_sub(1));
        }
        Some(attributes)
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
        self.access.clear_set_id(&request.credentials, &mut found).await?;
        let fid = fid_of(&found.bfs_handle);
        let handle = self.open_record(request, &found, Rights::WRITE, (&[], 0), true).await?;
        let result = self.access.truncate_file(request, fid, op.size).await;
        let closed = self.access.close_record(fid, &handle).await;
        result?;
        closed?;
        Ok(NamespaceReply::default())
    }

    async fn utimens(&self, request: &Request, op: &OpTimes) -> Result<NamespaceReply, Failure> {
        let found = self.ctx.bfs.lookup(&request.credentials, &op.path, false).await;
        let times = [op.atime_ns, op.mtime_ns].map(|ns| ns.map(|ns| NewTime { ns: Some(ns) }));
        let found = self.check_found(found).await?;
        let before = former_ctime(&found, self.ctx.shared.tick());
        let set = self.set_times(request, &found, times, before);
        self.hold_if_directory(request, &found, set).await?;
        Ok(NamespaceReply::default())
    }
}
