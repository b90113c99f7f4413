//! The requested syncs whose data a purge must keep: those that have not ended, and those whose
//! failure no client has seen. A sync can fail before the purge that follows it in a script arrives.
//!
//! The table is in memory. A failure note in the file's record carries a failure to the next primary.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use bb_proto::{Failure, Fid};

use crate::file_jobs::FileJob;

#[derive(Default)]
pub(super) struct RequestedSyncs {
    by_file: RefCell<BTreeMap<Fid, Vec<Rc<FileJob>>>>,
    /// The size of the table after deleted files were last removed from it.
    swept_len: Cell<usize>,
}

impl RequestedSyncs {
    pub(super) fn add(&self, sync: &Rc<FileJob>) {
        let mut by_file = self.by_file.borrow_mut();
        if by_file.len() > 2 * self.swept_len.get() {
            by_file
                .retain(|fid, syncs| syncs.iter().any(|sync| sync.partition.file(*fid).is_some()));
            self.swept_len.set(by_file.len());
        }
        by_file.entry(sync.fid).or_default().push(sync.clone());
    }

    /// The syncs that overlap a new purge, from the last one that covers it.
    pub(super) fn ahead_of(&self, purge: &FileJob) -> Vec<Rc<FileJob>> {
        let is_ahead = |sync: &&Rc<FileJob>| {
            sync.tenure == purge.tenure
                && sync.range.overlaps(purge.range)
                && (!sync.has_ended() || sync.failure().is_some())
        };
        let by_file = self.by_file.borrow();
        let syncs = by_file.get(&purge.fid).map_or(&[][..], Vec::as_slice);
        let first = syncs.iter().rposition(|sync| sync.covers(purge)).unwrap_or(0);
        syncs[first..].iter().filter(is_ahead).cloned().collect()
    }

    /// True if the job's file has a failed sync in the job's tenure.
    pub(super) fn has_failure(&self, job: &FileJob) -> bool {
        let has_failed =
            |sync: &Rc<FileJob>| sync.tenure == job.tenure && sync.is_failed_sync.get();
        self.by_file.borrow().get(&job.fid).is_some_and(|syncs| syncs.iter().any(has_failed))
    }

    /// Notes the end of any sync. Its result supersedes the earlier ones that it covers.
    pub(super) fn ended(&self, sync: &FileJob, result: &Result<(), Failure>) {
        let has_failed = result.is_err();
        sync.is_failed_sync.set(has_failed);
        // A sync of an earlier tenure must not supersede a failure that this one has recovered.
        let is_current = sync.tenure == sync.partition.tenure();
        if !sync.is_requested_sync() && (has_failed || sync.bytes_done.get() == 0) {
            return;
        }
        self.remove(sync.fid, |other| {
            if std::ptr::eq(other, sync) {
                !has_failed
            } else {
                is_current && other.has_ended() && sync.covers(other)
            }
        });
    }

    /// Notes that a client has been told why `job` failed.
    pub(super) fn reported(&self, job: &FileJob) {
        let ahead = job.syncs_ahead.take();
        self.remove(job.fid, |sync| {
            sync.op == job.op || sync.has_ended() && ahead.iter().any(|other| other.op == sync.op)
        });
    }

    fn remove(&self, fid: Fid, which: impl Fn(&FileJob) -> bool) {
        let mut by_file = self.by_file.borrow_mut();
        let Some(syncs) = by_file.get_mut(&fid) else { return };
        syncs.retain(|sync| !which(sync));
        if syncs.is_empty() {
            by_file.remove(&fid);
        }
    }
}
