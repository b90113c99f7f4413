//! Changes of a file's attributes and extended attributes. They are idempotent and need no intent.

use bb_bfs::anchor::anchored;
use bb_bfs::{FoundFile, XattrCall};
use bb_files::fid_of;
use bb_proto::meta::{
    Attributes, Done, FileTimes, FormerCtime, FoundEntry, Namespace as Request, NamespaceReply,
    NewTime, OpSetAttributes, OpXattr,
};
use bb_proto::{Code, Failure, Kind};

use super::WriteThrough;
use super::status_changes::former_ctime;
use crate::access::is_regular;

impl WriteThrough {
    /// Resolves the path once, so that all changes apply to the same file.
    pub(super) async fn set_attributes(
        &self,
        request: &Request,
        op: &OpSetAttributes,
    ) -> Result<NamespaceReply, Failure> {
        let (bfs, caller) = (&self.ctx.bfs, &request.credentials);
        let found = self.check_found(bfs.lookup(caller, &op.path, op.no_follow).await).await?;
        self.hold_if_directory(request, &found, self.apply_attributes(request, &found, op)).await
    }

    async fn apply_attributes(
        &self,
        request: &Request,
        found: &FoundFile,
        op: &OpSetAttributes,
    ) -> Result<NamespaceReply, Failure> {
        let (bfs, caller) = (&self.ctx.bfs, &request.credentials);
        let path = anchored(&found.bfs_handle, b"");
        let before = former_ctime(found, self.ctx.shared.tick());
        if op.uid.is_some() || op.gid.is_some() {
            self.access.check_result(bfs.chown(caller, &path, op.uid, op.gid).await).await?;
        }
        if let Some(mode) = op.mode {
            if found.attributes.mode & libc::S_IFMT == libc::S_IFLNK {
                return Err(Failure::errno(libc::EOPNOTSUPP, "a symbolic link has no mode"));
            }
            self.access.check_result(bfs.chmod(caller, &path, mode).await).await?;
        }
        let old = found.attributes;
        let mode = op.mode.map(|mode| mode & 0o7777);
        let fields = [(op.uid, old.uid), (op.gid, old.gid), (mode, old.mode & 0o7777)];
        // The lookup below reveals a new value to the file's partition, but not a repeated one.
        let is_repeated = fields.iter().all(|(new, old)| new.is_none_or(|new| new == *old));
        if op.atime.is_some() || op.mtime.is_some() {
            self.set_times(request, found, [op.atime, op.mtime], before).await?;
        } else if fields.iter().any(|(new, _)| new.is_some()) && (is_repeated || before.is_some()) {
            self.report_status_change(found, before).await;
        }
        let entry = match self.lookup(request, &path, true).await {
            // The change has taken effect. A retry would apply it to the name's next file too.
            Err(failure) if failure.kind() == Code::StaleFile => {
                Box::pin(self.entry_after(request, found, op)).await?
            }
            entry => entry?,
        };
        Ok(NamespaceReply { entry: Some(Box::new(entry)), ..Default::default() })
    }

    /// Describes a file that was deleted just after `op` changed it.
    async fn entry_after(
        &self,
        request: &Request,
        found: &FoundFile,
        op: &OpSetAttributes,
    ) -> Result<FoundEntry, Failure> {
        let (old, _) = self.described_attributes(request, found, None).await?;
        let now_ns = self.ctx.rt.wall().0;
        let time = |new: Option<NewTime>, old| new.map_or(old, |new| new.ns.unwrap_or(now_ns));
        let attributes = Attributes {
            uid: op.uid.unwrap_or(old.uid),
            gid: op.gid.unwrap_or(old.gid),
            mode: op.mode.map_or(old.mode, |mode| old.mode & libc::S_IFMT | mode & 0o7777),
            atime_ns: time(op.atime, old.atime_ns),
            mtime_ns: time(op.mtime, old.mtime_ns),
            ..old
        };
        let handle = self.access.sign_handle(request, &found.bfs_handle);
        Ok(FoundEntry { attributes, handle, xattr_names: None, index: 0 })
    }

    /// Sets the access and modification times. The partition of a regular file does that itself,
    /// because it would otherwise take the new mtime for an out-of-band change.
    pub(super) async fn set_times(
        &self,
        request: &Request,
        found: &FoundFile,
        [atime, mtime]: [Option<NewTime>; 2],
        before: Option<FormerCtime>,
    ) -> Result<(), Failure> {
        let (bfs_handle, credentials) = (found.bfs_handle.clone(), request.credentials.clone());
        let message = FileTimes { bfs_handle, credentials, atime, mtime, before };
        if is_regular(&found.attributes) && mtime.is_some() {
            let fid = fid_of(&found.bfs_handle);
            return self.ctx.call_file::<_, Done>(Kind::FileTimes, fid, &message).await.map(drop);
        }
        self.ctx.set_times_on_bfs(&message).await?;
        self.report_status_change(found, before).await;
        Ok(())
    }

    pub(super) async fn xattr(
        &self,
        request: &Request,
        op: &OpXattr,
        call: XattrCall,
    ) -> Result<NamespaceReply, Failure> {
        let (bfs, caller) = (&self.ctx.bfs, &request.credentials);
        let is_change = matches!(call, XattrCall::Set { .. } | XattrCall::Remove { .. });
        let tick = self.ctx.shared.tick();
        let mut changed = None;
        if is_change {
            changed = bfs.lookup(caller, &op.path, op.no_follow).await.ok();
        }
        let bytes = self.check_path(bfs.xattr(caller, &op.path, op.no_follow, call).await).await?;
        if let Some(found) = changed {
            self.report_status_change(&found, former_ctime(&found, tick)).await;
        }
        Ok(NamespaceReply { bytes, ..Default::default() })
    }

    /// Sets an extended attribute. After a failover, `XATTR_CREATE` may find the value that the
    /// first attempt has set.
    pub(super) async fn set_xattr(
        &self,
        request: &Request,
        op: &OpXattr,
    ) -> Result<NamespaceReply, Failure> {
        let (name, value) = (op.name.clone(), op.value.clone());
        match self.xattr(request, op, XattrCall::Set { name, value, flags: op.flags }).await {
            Err(failure) if failure.errno == libc::EEXIST && request.is_retry => {
                let there =
                    self.xattr(request, op, XattrCall::Get { name: op.name.clone() }).await?;
                if there.bytes == op.value { Ok(NamespaceReply::default()) } else { Err(failure) }
            }
            result => result,
        }
    }

    /// Removes an extended attribute. After a failover, the first attempt may have removed it.
    pub(super) async fn remove_xattr(
        &self,
        request: &Request,
        op: &OpXattr,
    ) -> Result<NamespaceReply, Failure> {
        match self.xattr(request, op, XattrCall::Remove { name: op.name.clone() }).await {
            Err(failure) if failure.errno == libc::ENODATA && request.is_retry => {
                Ok(NamespaceReply::default())
            }
            result => result,
        }
    }
}
