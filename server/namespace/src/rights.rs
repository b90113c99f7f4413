//! The rights that an open grants. See invariant 17 (client trust).
//!
//! # Setuid and setgid files
//!
//! An unprivileged user's first write or truncate must clear these bits. The kernel cannot do that:
//! the data reaches it only at a sync, and by then the owner may have set the bits again. A client
//! cannot be trusted to do it either. An open for writing therefore grants only
//! [`Rights::DEFERRED_WRITE`], which no data server accepts. Before its first write the client
//! exchanges it for [`Rights::WRITE`], and the exchange clears the bits. For a client that does not
//! support the exchange, the open clears them.
//!
//! Bits that are set after the open or the exchange are cleared by the next commit or change of the
//! size. See `set_id`.
//!
//! Root's open keeps the bits. Its client makes the exchange when another user writes through it.

use bb_bfs::{BfsError, FoundFile, set_id_bits};
use bb_context::authorize::signed;
use bb_files::fid_of;
use bb_proto::meta::{
    Attributes, Credentials, Namespace as Request, NamespaceReply, OpOpen, PCapability, Reopen,
};
use bb_proto::{Capability, Code, Failure, Fid, Rights, SessionId};

use super::access::FileAccess;

/// The rights that a reopen carries over. The client expects a new capability to cover the old one.
const CARRIED_OVER: Rights = Rights::PIN.with(Rights::DEFERRED_WRITE).with(Rights::CLAIM);

impl FileAccess {
    /// Returns the rights of a capability that was issued to the caller for this file.
    pub(super) fn proven_rights(&self, request: &Request, proof: &Reopen) -> Option<Rights> {
        let had = Capability::from(&proof.capability);
        let given =
            signed(&self.ctx.shared, Capability { signature: [0; 16], ..had }, request.owner);
        (given == had && fid_of(&proof.bfs_handle) == had.fid).then_some(had.rights)
    }

    /// Returns the proof in `op` and its rights, if it shows that the caller had the file open with
    /// this access. The file is then reopened by handle. As for any open file, its current name and
    /// mode do not matter.
    pub(super) fn valid_reopen<'a>(
        &self,
        request: &Request,
        op: &'a OpOpen,
    ) -> Option<(&'a Reopen, Rights)> {
        let proof = op.reopen.as_ref()?;
        let had = self.proven_rights(request, proof)?;
        let mut wanted = access_of(op.flags);
        if op.flags & libc::O_TRUNC != 0 {
            // As in the kernel, `O_TRUNC` requires write permission in any access mode.
            wanted = wanted.with(Rights::WRITE);
        }
        had.after_exchange().allows(wanted).then_some((proof, had))
    }

    /// The rights for an open's access mode. It may claim once all servers can serve that.
    pub(super) fn access_for(&self, request: &Request, op: &OpOpen) -> Rights {
        let mut access = access_of(op.flags);
        if access.allows(Rights::WRITE) && request.credentials.uid == 0 {
            access = access.with(Rights::KEEP_SET_ID).with(Rights::DEFERRED_WRITE);
        }
        let asks = if access.allows(Rights::WRITE) { request.claims } else { request.claims_reads };
        if asks && op.reopen.is_none() { access.with(Rights::CLAIM) } else { access }
    }

    /// Decides the rights for an open that the BFS has permitted. Clears the file's setuid and
    /// setgid bits if the open requires that.
    pub(super) async fn grant(
        &self,
        request: &Request,
        op: &OpOpen,
        found: &mut FoundFile,
    ) -> Result<Rights, Failure> {
        let reopen = self.valid_reopen(request, op);
        let had = reopen.filter(|(of, _)| of.bfs_handle == found.bfs_handle).map(|(_, had)| had);
        let carried_over = Rights(had.unwrap_or_default().0 & CARRIED_OVER.0);
        let mut rights = self.access_for(request, op).with(carried_over);
        let writes = rights.allows(Rights::WRITE);
        if !writes && had.is_none() && self.may_pin(request, op, &found.attributes).await? {
            rights = rights.with(Rights::PIN);
        }
        let truncates = op.flags & libc::O_TRUNC != 0 && !found.created;
        let gains_write = writes && !had.is_some_and(|had| had.allows(Rights::WRITE));
        if truncates || (gains_write && !request.defers_write) {
            self.clear_set_id(&request.credentials, found).await?;
        } else if gains_write && write_clears_bits(&request.credentials, &found.attributes) {
            rights = Rights(rights.0 & !Rights::WRITE.0).with(Rights::DEFERRED_WRITE);
        }
        Ok(rights)
    }

    /// True if the caller of a read-only open owns the file or may write it.
    async fn may_pin(
        &self,
        request: &Request,
        op: &OpOpen,
        file: &Attributes,
    ) -> Result<bool, Failure> {
        let caller = &request.credentials;
        if caller.uid == 0 || caller.uid == file.uid {
            return Ok(true);
        }
        let in_group = caller.gid == file.gid || caller.groups.contains(&file.gid);
        if file.mode & if in_group { libc::S_IWGRP } else { libc::S_IWOTH } == 0 {
            return Ok(false);
        }
        // An access control list may deny what the mode permits.
        match self.ctx.bfs.access(caller, &op.path, libc::W_OK.cast_unsigned()).await {
            Err(BfsError::Errno(_)) => Ok(false),
            result => self.check_result(result).await.map(|()| true),
        }
    }

    /// Clears the setuid and setgid bits, if a write or truncate by the caller would.
    pub(super) async fn clear_set_id(
        &self,
        caller: &Credentials,
        found: &mut FoundFile,
    ) -> Result<(), Failure> {
        if write_clears_bits(caller, &found.attributes) {
            let file = &found.bfs_handle;
            let clear = async { self.check_result(self.ctx.bfs.clear_set_id(file).await).await };
            found.attributes = Box::pin(self.ctx.change_file(file, clear)).await?;
        }
        Ok(())
    }

    /// Exchanges [`Rights::DEFERRED_WRITE`] for [`Rights::WRITE`], without [`Rights::KEEP_SET_ID`].
    pub(super) async fn begin_write(
        &self,
        request: &Request,
        proof: &Reopen,
    ) -> Result<NamespaceReply, Failure> {
        let had = self.proven_rights(request, proof);
        let Some(had) = had.filter(|had| had.0 & Rights::DEFERRED_WRITE.0 != 0) else {
            return Err(Failure::new(Code::Denied, "the file is not open for writing"));
        };
        self.check_result(self.ctx.bfs.clear_set_id(&proof.bfs_handle).await).await?;
        let rights = Rights(had.after_exchange().0 & !Rights::KEEP_SET_ID.0);
        let capability = self.issue(request, fid_of(&proof.bfs_handle), rights);
        Ok(NamespaceReply { capability: Some(capability), ..Default::default() })
    }

    /// Signs a capability for the request's session.
    pub(super) fn issue(&self, request: &Request, fid: Fid, rights: Rights) -> PCapability {
        let session = SessionId(request.session);
        let capability = Capability { session, fid, rights, signature: [0; 16] };
        (&signed(&self.ctx.shared, capability, request.owner)).into()
    }
}

const fn write_clears_bits(caller: &Credentials, file: &Attributes) -> bool {
    caller.uid != 0 && set_id_bits(file.mode) != 0
}

const fn access_of(flags: i32) -> Rights {
    match flags & libc::O_ACCMODE {
        libc::O_RDONLY => Rights::READ,
        libc::O_WRONLY => Rights::WRITE,
        _ => Rights::READ.with(Rights::WRITE),
    }
}
