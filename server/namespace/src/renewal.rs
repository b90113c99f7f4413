//! Handles and proofs of opens whose signatures do not verify, as after a change of the cluster key
//! or the authentication method. See invariant 17 (client trust).
//!
//! A thief of the old key could have forged such a token, so it only names a file. It counts as far
//! as the caller's present permissions would give the same token:
//!
//! | token | condition |
//! |---|---|
//! | handle | The caller can look the file up under its current path. |
//! | proof | In addition, the file's mode permits the access, or the caller owns the file. |
//!
//! An unlinked file has no path, and the kernel of this server may not know that of another. Only
//! the owner and root then reach the file, and only while the buffer has its record.

use std::rc::Rc;

use bb_bfs::anchor::anchored;
use bb_files::context::to_failure;
use bb_files::fid_of;
use bb_partition::Partition;
use bb_proto::meta::{
    Attributes, BfsHandle, FileStat, FileState, Namespace as Request, NamespaceOp as Op,
    NamespaceReply, OpMode, OpPath, Reopen,
};
use bb_proto::{Code, Failure, Kind, Rights};

use crate::duplicates::is_retryable;
use crate::front::Namespace;

/// How a caller reaches a file.
enum Reach {
    /// By a lookup, which has found these attributes.
    Named(Attributes),
    /// The buffer has a record of the file, but no path of it is known.
    Nameless(Attributes),
    /// The caller may not search a directory of the file's path.
    Denied,
    /// The file was deleted, or nothing shows that it is below the root of the BFS.
    Unknown,
}

impl Namespace {
    /// Checks that the caller may use a handle that has no valid signature.
    ///
    /// Root's mount passes on handles from its users, so only the request's credentials count.
    pub(crate) async fn check_handle(
        &self,
        partition: &Rc<Partition>,
        request: &Request,
        file: &BfsHandle,
    ) -> Result<(), Failure> {
        match self.reach(partition, request, file).await? {
            Reach::Named(_) => Ok(()),
            Reach::Nameless(attributes) if is_owner_or_root(request, &attributes) => Ok(()),
            Reach::Denied => {
                Err(Failure::new(Code::Denied, "the handle was not issued to this user"))
            }
            // A mount's kernel then looks the name up again.
            Reach::Nameless(_) | Reach::Unknown => {
                Err(Failure::new(Code::StaleFile, "the handle is no longer valid"))
            }
        }
    }

    /// True if the request has a proof of an open that was not issued to its caller.
    pub(crate) fn has_invalid_proof(&self, request: &Request) -> bool {
        let proof = request.op.as_ref().and_then(Op::proof);
        proof.is_some_and(|proof| self.access.proven_rights(request, proof).is_none())
    }

    /// Gives the request's proof a valid capability, if the caller's permissions allow that.
    /// Otherwise the operation treats the proof as missing.
    pub(crate) async fn renew_proof(
        &self,
        partition: &Rc<Partition>,
        request: &mut Request,
    ) -> Result<(), Failure> {
        let Some(proof) = request.op.as_ref().and_then(Op::proof).cloned() else { return Ok(()) };
        let Some(rights) = self.permitted_rights(partition, request, &proof).await? else {
            return Ok(());
        };
        assert!(!rights.allows(Rights::WRITE), "only an open or an exchange grants writes");
        if Rights(proof.capability.rights).allows(Rights::WRITE) {
            // The client may hold data already, and would not begin to write again.
            request.defers_write = false;
        }
        let capability = self.access.issue(request, fid_of(&proof.bfs_handle), rights);
        if let Some(proof) = request.op.as_mut().and_then(Op::proof_mut) {
            proof.capability = capability;
        }
        Ok(())
    }

    /// The rights that replace those in `proof`, or `None` if the caller may not open the file so.
    async fn permitted_rights(
        &self,
        partition: &Rc<Partition>,
        request: &Request,
        proof: &Reopen,
    ) -> Result<Option<Rights>, Failure> {
        let attributes = match self.reach(partition, request, &proof.bfs_handle).await? {
            Reach::Named(attributes) => attributes,
            // Root's mount has made its opens itself, after the lookups of its users.
            Reach::Nameless(attributes)
                if request.owner == Some(0) || is_owner_or_root(request, &attributes) =>
            {
                attributes
            }
            Reach::Nameless(_) | Reach::Denied | Reach::Unknown => return Ok(None),
        };
        let claimed = Rights(proof.capability.rights).after_exchange();
        let path = anchored(&proof.bfs_handle, b"");
        let may = async |mode: i32| {
            let access = Op::Access(OpMode { path: path.clone(), mode: mode.cast_unsigned() });
            match self.probe(partition, request, access).await {
                Ok(_) => Ok(true),
                Err(failure) if is_retryable(&failure) => Err(failure),
                // A file can be created with a mode that forbids its open. Its owner could change
                // that mode anyway.
                Err(failure) => {
                    Ok(failure.errno == libc::EACCES && request.credentials.uid == attributes.uid)
                }
            }
        };
        let mut rights = Rights(0);
        if claimed.allows(Rights::READ) {
            if !may(libc::R_OK).await? {
                return Ok(None);
            }
            rights = rights.with(Rights::READ);
        }
        if claimed.allows(Rights::WRITE) {
            if !may(libc::W_OK).await? {
                return Ok(None);
            }
            rights = rights.with(Rights::DEFERRED_WRITE).with(Rights(claimed.0 & Rights::CLAIM.0));
        }
        if claimed.allows(Rights::PIN) && may(libc::W_OK).await? {
            rights = rights.with(Rights::PIN);
        }
        Ok(Some(rights).filter(|rights| *rights != Rights(0)))
    }

    /// Looks for a file under the path of the request's open, and then under its current path.
    async fn reach(
        &self,
        partition: &Rc<Partition>,
        request: &Request,
        file: &BfsHandle,
    ) -> Result<Reach, Failure> {
        let ctx = &self.access.ctx;
        if let Some(Op::Open(open)) = &request.op
            && open.reopen.as_ref().is_some_and(|proof| proof.bfs_handle == *file)
            && !open.path.is_empty()
        {
            let opened_as = OpPath { path: open.path.clone(), no_follow: false };
            if let found @ Reach::Named(_) = self.find(partition, request, opened_as, file).await? {
                return Ok(found);
            }
        }
        let path = match self.access.check_result(ctx.bfs.path_of(file).await).await {
            Ok(path) => path,
            Err(failure) if is_retryable(&failure) => return Err(failure),
            Err(_) => return Ok(Reach::Unknown),
        };
        // The BFS reports no path for its root.
        let current = OpPath { path: path.unwrap_or_else(|| b"/".to_vec()), no_follow: true };
        match self.find(partition, request, current, file).await? {
            Reach::Unknown => {}
            reach => return Ok(reach),
        }
        let fid = fid_of(file);
        let query = FileStat { fid: fid.into(), ..FileStat::default() };
        let state: FileState = ctx.call_file(Kind::FileStat, fid, &query).await?;
        if !state.known {
            return Ok(Reach::Unknown);
        }
        ctx.bfs.stat(file).await.map(Reach::Nameless).map_err(|error| to_failure(&error))
    }

    /// Looks up `path` as the caller, and compares the result with `file`.
    async fn find(
        &self,
        partition: &Rc<Partition>,
        request: &Request,
        path: OpPath,
        file: &BfsHandle,
    ) -> Result<Reach, Failure> {
        match self.probe(partition, request, Op::Lookup(path)).await {
            Ok(NamespaceReply { entry: Some(entry), .. }) if entry.handle.bfs_handle == *file => {
                Ok(Reach::Named(entry.attributes))
            }
            Err(failure) if is_retryable(&failure) => Err(failure),
            Err(failure) if failure.errno == libc::EACCES => Ok(Reach::Denied),
            Ok(_) | Err(_) => Ok(Reach::Unknown),
        }
    }
}

const fn is_owner_or_root(request: &Request, file: &Attributes) -> bool {
    request.credentials.uid == 0 || request.credentials.uid == file.uid
}
