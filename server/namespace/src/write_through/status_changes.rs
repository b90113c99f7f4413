//! Tells a file's partition of a change of its names or attributes. The partition then keeps the
//! file's clean data despite the new ctime, and a concurrent sync does not hide that ctime.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bb_bfs::FoundFile;
use bb_files::fid_of;
use bb_proto::meta::{Done, FileRenamed, FormerCtime, Namespace as Request, NamespaceOp};
use bb_proto::{Fid, Kind, Tick};

use super::WriteThrough;
use super::replacements::REPORT_WAIT_MAX;
use crate::access::is_regular;
use crate::duplicates::OperationId;

/// An operation that a failover interrupts leaves its entry behind, so their number has a limit.
const OPERATIONS_MAX: usize = 4_096;

/// The files whose names the operations in flight change, and which outlive them.
#[derive(Default)]
pub(super) struct RelinkedFiles(RefCell<BTreeMap<OperationId, Vec<(Fid, FormerCtime)>>>);

/// The ctime of a file that has just been looked up, if the buffer may have clean data of it.
pub(super) fn former_ctime(found: &FoundFile, now: Tick) -> Option<FormerCtime> {
    let before = FormerCtime { ctime_ns: found.attributes.ctime_ns, tick: now.0 };
    (is_regular(&found.attributes) && found.attributes.size > 0).then_some(before)
}

impl RelinkedFiles {
    /// Notes the files that an operation is about to unlink, link, move or replace.
    pub fn begin(
        &self,
        op_id: OperationId,
        request: &Request,
        source: Option<&FoundFile>,
        victim: Option<&FoundFile>,
        now: Tick,
    ) {
        let has_other_name = |file: &&FoundFile| file.attributes.links > 1;
        let files = match &request.op {
            Some(NamespaceOp::Unlink(_)) => [source.filter(has_other_name), None],
            Some(NamespaceOp::Rename(op)) if op.flags & libc::RENAME_EXCHANGE != 0 => {
                [source, victim]
            }
            _ => [source, victim.filter(has_other_name)],
        };
        let entry = |file: &FoundFile| Some((fid_of(&file.bfs_handle), former_ctime(file, now)?));
        let files: Vec<_> = files.into_iter().flatten().filter_map(entry).collect();
        let mut operations = self.0.borrow_mut();
        if files.is_empty() {
            return;
        }
        if operations.len() >= OPERATIONS_MAX {
            operations.pop_first();
        }
        operations.insert(op_id, files);
    }

    /// Ends an operation, and returns its files.
    pub fn end(&self, op_id: OperationId) -> Vec<(Fid, FormerCtime)> {
        self.0.borrow_mut().remove(&op_id).unwrap_or_default()
    }
}

impl WriteThrough {
    /// Reports a change of the attributes of a file.
    pub(super) async fn report_status_change(
        &self,
        found: &FoundFile,
        before: Option<FormerCtime>,
    ) {
        if is_regular(&found.attributes) {
            self.send_status_change(fid_of(&found.bfs_handle), before).await;
        }
    }

    /// Reports the change of the names of `files`, unless their partitions are failing over.
    pub(super) async fn report_relinked(&self, files: Vec<(Fid, FormerCtime)>) {
        for (fid, before) in files {
            let sent = Box::pin(self.send_status_change(fid, Some(before)));
            let _ = self.ctx.rt.timeout(REPORT_WAIT_MAX, sent).await;
        }
    }

    /// The change has taken effect, so a failure is not the caller's.
    async fn send_status_change(&self, fid: Fid, before: Option<FormerCtime>) {
        let message = FileRenamed { fid: fid.into(), before, ..FileRenamed::default() };
        let _ = self.ctx.call_file::<_, Done>(Kind::FileRenamed, fid, &message).await;
    }
}
