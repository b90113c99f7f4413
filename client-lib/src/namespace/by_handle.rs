//! Namespace operations on an open file, which the server finds by its BFS handle.
//!
//! An open of a setuid or setgid file grants only [`Rights::DEFERRED_WRITE`]. The client exchanges
//! that right before its first write or truncate, and the server then clears the bits.

use bb_proto::meta::{self, Attributes, NamespaceOp, OpOpen, Reopen};
use bb_proto::{Capability, Fid, Rights};

use super::ReplyDetail;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::file::File;
use crate::file::inode::{Inode, InodeOpen};

/// Identifies an open file regardless of its name, and proves the access that the open granted.
#[derive(Clone)]
pub struct FileIdentity {
    fid: Fid,
    path: Vec<u8>,
    proof: Option<Reopen>,
}

impl FileIdentity {
    /// The file's id.
    pub const fn fid(&self) -> Fid {
        self.fid
    }

    /// The name under which the file was known. It may name another file by now.
    pub fn path(&self) -> &[u8] {
        &self.path
    }

    /// Gives `path` to the identity of a file that was opened through a handle, and so has none.
    #[doc(hidden)]
    #[must_use]
    pub fn or_path(self, path: &[u8]) -> Self {
        if self.path.is_empty() { Self { path: path.to_vec(), ..self } } else { self }
    }

    /// Encodes the identity, to pass it to another process.
    pub fn to_bytes(&self) -> Vec<u8> {
        let open =
            OpOpen { path: self.path.clone(), flags: 0, mode: 0, reopen: self.proof.clone() };
        meta::encode(&open)
    }

    /// Decodes the result of [`Self::to_bytes`] for the file `fid`.
    pub fn from_bytes(fid: Fid, bytes: &[u8]) -> Option<Self> {
        let open: OpOpen = meta::decode(bytes).ok()?;
        Some(Self { fid, path: open.path, proof: open.reopen })
    }
}

impl Client {
    /// Opens a file that this or another client of the same user has open, even if it was renamed
    /// or unlinked. `flags` are those of open(2), but the call never creates or truncates.
    ///
    /// If the identity does not prove the requested access, the server opens the path instead, with
    /// the usual permission checks.
    ///
    /// # Errors
    /// [`Error`], with `ESTALE` if the file was deleted or the path names another file.
    pub async fn reopen(&self, identity: &FileIdentity, flags: i32) -> Result<File> {
        let FileIdentity { fid, path, proof } = identity;
        let flags = flags & !(libc::O_CREAT | libc::O_EXCL | libc::O_TRUNC | libc::O_TMPFILE);
        let op = OpOpen { path: path.clone(), flags, mode: 0, reopen: proof.clone() };
        let file = self.open_with(path, flags, || self.namespace_op(NamespaceOp::Open(op))).await?;
        // A file that is unlinked while open keeps a hidden link. Without any link, its handle may
        // still resolve although its buffered data has been dropped.
        if file.fid() == *fid && file.attributes.links > 0 {
            return Ok(file);
        }
        Err(Error::errno_of(libc::ESTALE, "cannot reopen: the file was deleted or replaced"))
    }
}

impl InodeOpen {
    /// True if this open must call [`File::begin_write`] before it changes the file.
    pub fn is_deferred(&self) -> bool {
        let rights = self.capability.get().rights;
        !rights.allows(Rights::WRITE) && rights.allows(Rights::DEFERRED_WRITE)
    }

    /// True if this open has not written and another has. That one sends the data, size and mtime.
    pub fn leaves_writes_to_another(&self, inode: &Inode) -> bool {
        self.is_deferred() && inode.write_capability.get().rights.allows(Rights::WRITE)
    }
}

impl File {
    pub(crate) fn proof(&self) -> Option<Reopen> {
        let capability = (&self.opened.capability.get()).into();
        Some(Reopen { capability, bfs_handle: self.inode.bfs_handle.clone()? })
    }

    /// The identity for [`Client::reopen`].
    pub fn identity(&self) -> FileIdentity {
        let path = self.inode.path.borrow().clone();
        FileIdentity { fid: self.fid(), path, proof: self.proof() }
    }

    /// Obtains the right to write, if the open deferred it.
    pub(crate) async fn begin_write(&self) -> Result<()> {
        while self.opened.is_deferred() {
            self.exchange_rights().await?;
        }
        Ok(())
    }

    /// Prepares for a change by a user other than root. If root has opened the file, this clears its
    /// setuid and setgid bits, which root's own changes would keep.
    ///
    /// # Errors
    /// [`Error`].
    #[doc(hidden)]
    pub async fn begin_unprivileged_write(&self) -> Result<()> {
        let file = self.current();
        if file.opened.capability.get().rights.allows(Rights::KEEP_SET_ID) {
            Box::pin(file.exchange_rights()).await?;
        }
        Ok(())
    }

    async fn exchange_rights(&self) -> Result<()> {
        let inner = &self.client.inner;
        let missing = |what| Error::Protocol(format!("missing {what}"));
        let op = NamespaceOp::BeginWrite(self.proof().ok_or_else(|| missing("BFS handle"))?);
        let reply = self.client.admitted_op(op, ReplyDetail::Attributes).await?;
        let granted = reply.capability.as_ref().map(Capability::from);
        let granted = granted.filter(|granted| granted.rights.allows(Rights::WRITE));
        let granted = granted.ok_or_else(|| missing("write capability"))?;
        // The reply to a reopen that is in flight would bring the earlier rights back.
        let _no_reopen = inner.files.pause_recovery().await;
        if granted.session == inner.session.id() {
            self.opened.capability.set(granted);
            self.inode.write_capability.set(granted);
            // A server at which the open was reclaimed does not know that it writes.
            self.inode.reclaimed_at.set(None);
        }
        Ok(())
    }

    /// The current attributes on the backing file system. Returns `None` if the file cannot be
    /// reached there.
    pub(crate) async fn query_attributes(&self) -> Result<Option<Attributes>> {
        let Some(proof) = self.proof() else { return Ok(None) };
        let op = NamespaceOp::Fstat(proof);
        let reply = self.client.admitted_op(op, ReplyDetail::Attributes).await?;
        Ok(reply.attributes.map(|attributes| {
            let ctime_ns = attributes.ctime_ns.max(self.inode.mtime_ns.get());
            Attributes { ctime_ns, ..attributes }
        }))
    }

    /// Queries the size. Unlike [`Self::fstat`], this does not involve the backing file system.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn size(&self) -> Result<u64> {
        let Some(file) = self.unless_cached().await? else {
            return Ok(self.local_attributes().size);
        };
        file.await_size().await?;
        file.client.inner.files.query_size(&file.inode).await?;
        Ok(file.inode.size())
    }
}
