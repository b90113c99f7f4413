//! Issues and verifies signed handles. See invariant 17 (client trust).

use bb_bfs::anchor::{anchored, is_name};
use bb_bfs::is_for_servers;
use bb_context::authorize::{handle_signature, is_handle_authentic};
use bb_files::fid_of;
use bb_proto::Failure;
use bb_proto::meta::{BfsHandle, Namespace as Request, NamespaceOp, SignedHandle};

use super::access::FileAccess;

/// The longest path or name in a request, in bytes.
const PATH_BYTES_MAX: usize = 4095;

impl FileAccess {
    /// Issues the handle of a file that the request's caller has looked up.
    pub(super) fn sign_handle(&self, request: &Request, bfs_handle: &BfsHandle) -> SignedHandle {
        let fid = fid_of(bfs_handle);
        SignedHandle {
            fid: fid.into(),
            bfs_handle: bfs_handle.clone(),
            signature: handle_signature(&self.ctx.shared, fid, request.owner),
            location: self.ctx.bfs.location_of(bfs_handle).unwrap_or_default(),
            is_linkable: false,
        }
    }

    /// Replaces the handles in a request with anchored paths. Every request passes here first, so
    /// that a client cannot send an anchored path itself.
    ///
    /// Returns the handles whose signatures do not verify. The caller must check or refuse them.
    pub(crate) fn anchor_paths(&self, request: &mut Request) -> Result<Vec<BfsHandle>, Failure> {
        let mut unverified = Vec::new();
        let (bases, op) = match request.op.take() {
            Some(NamespaceOp::At(at)) => ([at.base, at.to_base], at.op),
            op => ([None, None], op),
        };
        request.op = op;
        let is_read_only = request.op.as_ref().is_some_and(NamespaceOp::is_read_only);
        let paths = request.op.iter_mut().flat_map(NamespaceOp::paths_mut);
        for (path, base) in paths.zip(bases) {
            let Some(path) = path else { continue };
            if path.contains(&0) {
                return Err(Failure::errno(libc::EINVAL, "the path contains a NUL byte"));
            }
            let last_name = path.rsplit(|byte| *byte == b'/').find(|name| is_name(name));
            if last_name.is_some_and(is_for_servers) {
                return Err(Failure::errno(
                    if is_read_only { libc::ENOENT } else { libc::EACCES },
                    "",
                ));
            }
            let Some(base) = base else { continue };
            if path.len() > PATH_BYTES_MAX {
                return Err(Failure::errno(libc::ENAMETOOLONG, ""));
            }
            if !path.is_empty() && !is_name(path) {
                return Err(Failure::errno(libc::EINVAL, "a handle takes one name, not a path"));
            }
            let fid = fid_of(&base.bfs_handle);
            let was_issued_to =
                |owner| is_handle_authentic(&self.ctx.shared, fid, owner, &base.signature);
            // Root's mount also presents the handles of the user for whom it acts.
            if !was_issued_to(request.owner) && !was_issued_to(Some(request.credentials.uid)) {
                unverified.push(base.bfs_handle.clone());
            }
            if (1..=PATH_BYTES_MAX).contains(&base.location.len()) {
                self.ctx.bfs.suggest_location(&base.bfs_handle, &base.location);
            }
            *path = anchored(&base.bfs_handle, path);
        }
        Ok(unverified)
    }
}
