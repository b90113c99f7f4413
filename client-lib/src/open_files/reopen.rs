//! Repeats the opens of a file in a new session, or at a server that has lost the file's record.
//!
//! Each open presents its old capability. If the servers' key or method has changed since, they
//! check the user's permissions instead, for which they need a name of the file.

use std::rc::Rc;

use bb_proto::meta::{FileHandle, NamespaceOp, OpOpen, Reopen};
use bb_proto::{Capability, Rights, SessionId};

use super::OpenFiles;
use crate::error::{Error, Result};
use crate::file::File;
use crate::file::inode::{Inode, InodeOpen};
use crate::namespace::place::{Handle, Place};
use crate::namespace::{ReplyDetail, Tracking};

/// Which opens of a file are repeated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Opens {
    All,
    /// Those of earlier sessions.
    Outdated,
}

impl File {
    /// Names the directory in which a file that was opened by its handle has its
    /// [label](Self::set_label).
    #[doc(hidden)]
    pub fn set_directory(&self, directory: Option<Handle>) {
        self.inode.directory.set(directory);
    }
}

impl OpenFiles {
    /// Repeats opens of the file in the current session.
    pub(super) async fn reopen(self: &Rc<Self>, inode: &Rc<Inode>, which: Opens) -> Result<()> {
        let session = self.session.id();
        let opens = inode.opens.borrow().clone();
        let is_closed = |opened: &Rc<InodeOpen>| {
            !inode.opens.borrow().iter().any(|open| Rc::ptr_eq(open, opened))
        };
        let mut refusal = None;
        for opened in opens {
            let old = opened.capability.get();
            if is_closed(&opened) || which == Opens::Outdated && old.session == session {
                continue;
            }
            let sent_at = self.rpc.rt().now();
            let handle = match self.repeat_open(inode, &opened).await {
                Ok(handle) => handle,
                // On a mount, the file's other opens may belong to other users.
                Err(error) if error.errno() == libc::EACCES && !error.is_revoked() => {
                    opened.capability.set(Capability { session: SessionId(0), ..old });
                    refusal = Some(error);
                    continue;
                }
                Err(error) => return Err(error),
            };
            let capability = Capability::from(&handle.capability);
            opened.capability.set(capability);
            opened.open_id.set(handle.open_id);
            inode.apply_handle(&capability, &handle, sent_at, self.rpc.rt().now());
            if let Some(holders) = self.holders.upgrade() {
                holders.accept_claim(inode, &opened, &handle, sent_at);
            }
            if is_closed(&opened) {
                // The open was closed meanwhile under its old id, so close the new one too.
                self.clone().close_in_background(inode, &opened, 0).await;
            }
        }
        inode.maps.borrow_mut().invalidate();
        let opens = inode.opens.borrow();
        let capabilities = opens.iter().map(|open| open.capability.get());
        let strongest = capabilities
            .filter(|capability| capability.session == session)
            .max_by_key(|capability| capability.rights.after_exchange().allows(Rights::WRITE));
        let Some(strongest) = strongest else { return refusal.map_or(Ok(()), Err) };
        if inode.write_capability.get().session != session {
            // No open has written, or the writer has been closed or refused.
            inode.write_capability.set(strongest);
        }
        Ok(())
    }

    /// Repeats one open with the file's path, and if that fails, with its directory and name.
    async fn repeat_open(&self, inode: &Inode, opened: &InodeOpen) -> Result<FileHandle> {
        let path = inode.path.borrow().clone();
        let by_path = self.send_reopen(inode, opened, Place::Path(&path)).await;
        let is_not_found = by_path.as_ref().is_err_and(|error| {
            matches!(error.errno(), libc::ENOENT | libc::EINVAL | libc::EISDIR | libc::ESTALE)
        });
        let Some(name) = inode.label().filter(|_| is_not_found) else {
            return by_path;
        };
        let directory = inode.directory.take();
        inode.directory.set(directory.clone());
        let in_root = [b"/", &name[..]].concat();
        let place = match &directory {
            Some(directory) => Place::Name(directory, &name),
            None => Place::Path(&in_root),
        };
        self.send_reopen(inode, opened, place).await
    }

    async fn send_reopen(
        &self,
        inode: &Inode,
        opened: &InodeOpen,
        place: Place<'_>,
    ) -> Result<FileHandle> {
        let flags = opened.flags & !(libc::O_CREAT | libc::O_EXCL | libc::O_TRUNC);
        let reopen = inode
            .bfs_handle
            .clone()
            .map(|bfs_handle| Reopen { capability: (&opened.capability.get()).into(), bfs_handle });
        let open = OpOpen { path: place.parts().1.to_vec(), flags, mode: 0, reopen };
        let op = place.wrap(None, NamespaceOp::Open(open));
        let detail = ReplyDetail::Attributes;
        let reply =
            self.namespace.send_once(&opened.credentials, op, detail, Tracking::default()).await?;
        match reply.file {
            Some(handle) if Capability::from(&handle.capability).fid == inode.fid => Ok(*handle),
            _ => Err(Error::errno_of(
                libc::ESTALE,
                "cannot reopen: the path now names a different file",
            )),
        }
    }
}
