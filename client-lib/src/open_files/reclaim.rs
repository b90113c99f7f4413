//! Open reclaim. Servers track opens only in memory (invariant 8, namespace operations). When a
//! different server process takes over a file's record, the client reports its opens again before
//! the grace period ends. This includes idle files.

use std::rc::{Rc, Weak};

use bb_proto::meta::{self, FileSize};
use bb_proto::{Code, Kind};
use bb_runtime::Rt;
use bb_transport::CallError;

use super::OpenFiles;
use crate::connection::rpc::Request;
use crate::file::inode::{Inode, InodeOpen};

/// Checks three times per lease, for as long as the client exists. A server's grace period is one
/// lease long.
pub(crate) async fn reclaim_opens(files: Weak<OpenFiles>, rt: Rt) {
    loop {
        let Some(wait) = files.upgrade().map(|files| files.session.lease() / 3) else { return };
        rt.sleep(wait).await;
        let Some(files) = files.upgrade() else { return };
        let inodes: Vec<Rc<Inode>> = files.inodes.borrow().values().cloned().collect();
        if inodes.is_empty() {
            continue;
        }
        // An idle client may not refresh the map for a long time otherwise.
        files.rpc.refresh_map().await;
        for inode in inodes {
            files.reclaim_if_moved(&inode).await;
        }
    }
}

impl OpenFiles {
    /// Reclaims a file's opens, unless its present primary has them.
    pub async fn reclaim_if_moved(self: &Rc<Self>, inode: &Rc<Inode>) {
        let process = self.rpc.process_of(self.rpc.record_partition(inode.fid));
        if process.is_some()
            && inode.reclaimed_at.get() != process
            && self.reclaim_inode(inode).await
        {
            inode.reclaimed_at.set(process);
        }
    }

    /// Reclaims all opens of a file. Returns false if it must be retried.
    async fn reclaim_inode(self: &Rc<Self>, inode: &Rc<Inode>) -> bool {
        let opens = inode.opens.borrow().clone();
        for opened in opens.iter().filter(|opened| !opened.closing.get()) {
            let session = opened.capability.get().session;
            let request = open_request(inode, opened, Kind::FileSize, 0);
            let result = self.rpc.call_once(self.rpc.record_partition(inode.fid), request).await;
            if opened.closing.get() {
                // The reclaim may have arrived after the close. Send the close again, with retries,
                // or the file would stay open until the session ends. The other opens do not wait
                // for it.
                let (this, inode, opened) = (self.clone(), inode.clone(), opened.clone());
                self.rpc
                    .rt()
                    .spawn(async move { this.close_in_background(&inode, &opened, 0).await });
                continue;
            }
            match result {
                Ok(_) => {}
                // An idle file must be open again before the grace period ends, too.
                Err(CallError::Refused(failure, _)) if failure.is_revoked() => {
                    if !self.recover_session(&failure.into(), session).await {
                        return false;
                    }
                }
                // The session or the file was lost. The next call on the file handles that.
                Err(CallError::Refused(failure, _))
                    if matches!(failure.kind(), Code::NoSession | Code::StaleFile) => {}
                Err(error) => {
                    tracing::debug!(%error, "failed to reclaim an open; will retry");
                    return false;
                }
            }
        }
        true
    }
}

/// Builds a request that only identifies an open, to reclaim or close it. A close also ends the
/// holder `ends_holder`, unless that is 0.
pub(super) fn open_request(
    inode: &Inode,
    opened: &InodeOpen,
    kind: Kind,
    ends_holder: u64,
) -> Request {
    let body = meta::encode(&FileSize {
        capability: (&opened.capability.get()).into(),
        epoch: inode.epoch.get().0,
        size: 0,
        append: 0,
        durable_name: false,
        open_id: opened.open_id.get(),
        mtime_ns: 0,
        ends_holder,
        // Taken, so that a repeated close does not report them twice.
        reads: if kind == Kind::FileClose { opened.reads.take() } else { None },
    });
    Request::new(kind, body)
}
