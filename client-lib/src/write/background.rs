//! Background write-back. It bounds what a killed process loses to about a second, and lets other
//! hosts follow a log.

use std::cell::Cell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_runtime::Rt;

use crate::client::Inner;
use crate::error::Result;
use crate::file::close_in_background;
use crate::file::inode::Inode;

/// The client looks for written files this long after a write. A file that is closed before then
/// costs no task and no timer.
const SCAN_DELAY: Duration = Duration::from_millis(250);
/// The interval between the write-backs of one file.
const INTERVAL: Duration = Duration::from_millis(500);

/// The state of a file's background write-back.
#[derive(Default)]
pub(crate) struct Background {
    has_task: Cell<bool>,
    /// True if a group has filled up in the current interval.
    pub has_filled_group: Cell<bool>,
    /// True while the size and mtime are in flight. A close or a change of times must not overtake
    /// them.
    pub is_sending: Cell<bool>,
}

impl Inner {
    /// Makes sure that the write that is being buffered is sent without a further call.
    pub(super) fn plan_write_back(self: &Rc<Self>, inode: &Inode) {
        if !inode.background.has_task.get() && !self.is_scan_planned.replace(true) {
            self.rt().spawn(scan(Rc::downgrade(self), self.rt().clone()));
        }
    }

    /// Waits for the sealed groups, and then raises the size to `end`.
    pub async fn send_sealed(self: &Rc<Self>, inode: &Rc<Inode>, end: u64) -> Result<()> {
        let epoch = inode.epoch.get();
        self.wait_for_sealed(inode).await?;
        // A size that included later writes would show their place as zeros.
        let end = end.min(inode.unacked_end.get());
        let opens = inode.opens.borrow().clone();
        let is_due = (end > inode.size_acknowledged.get() || inode.mtime_ns.get() != 0)
            && epoch == inode.epoch.get()
            && !opens.iter().any(|open| open.closing.get());
        if !is_due || opens.is_empty() {
            return Ok(());
        }
        inode.background.is_sending.set(true);
        let mtime_ns = inode.committed_mtime();
        let sent = self.update_size(inode, end, 0, false).await;
        if sent.is_ok() {
            inode.mtime_acknowledged(mtime_ns);
        }
        // The request names an open, and revives it if a close has overtaken the request.
        for opened in &opens {
            if !inode.opens.borrow().iter().any(|open| Rc::ptr_eq(open, opened)) {
                close_in_background(self.clone(), inode, opened).await;
            }
        }
        inode.background.is_sending.set(false);
        inode.progress.notify_all();
        sent.map(drop)
    }
}

async fn scan(client: Weak<Inner>, rt: Rt) {
    rt.sleep(SCAN_DELAY).await;
    let Some(inner) = client.upgrade() else { return };
    inner.is_scan_planned.set(false);
    for inode in inner.inodes.borrow().values().filter(|inode| inode.has_unsent_writes()) {
        if !inode.background.has_task.replace(true) {
            rt.spawn(write_back(client.clone(), inode.clone(), rt.clone()));
        }
    }
}

/// Writes a file back at intervals until it is clean. The next fsync or close reports an error.
async fn write_back(client: Weak<Inner>, inode: Rc<Inode>, rt: Rt) {
    while inode.has_unsent_writes() && !inode.opens.borrow().is_empty() {
        let (epoch, mut end) = (inode.epoch.get(), inode.unacked_end.get());
        inode.background.has_filled_group.set(false);
        rt.sleep(INTERVAL).await;
        let Some(inner) = client.upgrade() else { break };
        // A bulk writer has sealed its older data itself, and keeps its full groups.
        if !inode.background.has_filled_group.get() || epoch != inode.epoch.get() {
            inner.seal(&inode);
            end = inode.unacked_end.get();
        }
        if inner.send_sealed(&inode, end).await.is_err() {
            break;
        }
    }
    inode.background.has_task.set(false);
}
