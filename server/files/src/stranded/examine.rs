//! Decides whether files are stranded, and updates the findings.

use std::rc::Rc;
use std::time::Duration;

use bb_bfs::{BfsError, confirmed};
use bb_partition::Partition;
use bb_partition::file::FileRecord;
use bb_proto::meta::{Attributes, BfsStamp, ByteCounts, FileOwner};
use bb_proto::{Code, Failure, Fid};
use bb_runtime::Instant;
use futures_util::stream::{self, StreamExt};

use super::findings::{Finding, Tenure};
use super::{CHECKS_IN_FLIGHT, StrandedService};
use crate::context::to_failure;
use crate::records::owners::is_new_owner;
use crate::stamp::stamp_of;

/// A file counts as unreachable after two failed checks that are this far apart. One `ESTALE` can
/// be a failed request to a BFS server. The delay is short enough for a status request to wait.
const CONFIRM_DELAY: Duration = Duration::from_millis(400);

/// A file in a partition that this node served when it selected the file.
pub(super) struct Candidate {
    pub partition: Rc<Partition>,
    pub tenure: Tenure,
    pub fid: Fid,
}

impl Candidate {
    /// Returns `None` unless this node is the partition's primary.
    pub fn new(partition: &Rc<Partition>, fid: Fid) -> Option<Self> {
        let tenure = (partition.id(), partition.tenure()?);
        Some(Self { partition: partition.clone(), tenure, fid })
    }

    /// The file's record, unless the file is being dropped or the tenure has ended.
    pub fn record(&self) -> Option<FileRecord> {
        let is_current = self.partition.tenure() == Some(self.tenure.1);
        self.partition.file(self.fid).filter(|record| is_current && !record.rare().dropping)
    }
}

/// The result of examining a file.
pub(super) enum Verdict {
    /// The file is on the BFS.
    Reachable,
    /// The file was deleted through Burstbay. Its drop needs no administrator.
    Deleted,
    /// The file is unreachable and has unsynced changes.
    Stranded(ByteCounts),
    /// The file has been unreachable for `duration`, and has no unsynced changes.
    Unchanged { bytes: ByteCounts, duration: Duration },
    /// The backing file has been empty for `duration`, and the buffer has clean data of it.
    Emptied { bytes: ByteCounts, duration: Duration },
    /// The BFS or another node did not give an answer.
    Unknown(Failure),
}

/// What one stat has found.
pub(super) enum Presence {
    Missing,
    Present,
    /// The file is empty, although its record has this stamp.
    Emptied(BfsStamp),
}

/// True if the record alone shows a change that has not reached the BFS.
pub(super) fn has_unsynced_attributes(record: &FileRecord) -> bool {
    let rare = record.rare();
    record.size != record.stamp.size || rare.truncating.is_some() || rare.conflict
}

/// True if the buffer holds anything for the file that depends on its existence.
pub(super) fn is_worth_checking(record: &FileRecord) -> bool {
    let holds = !record.runs.is_empty() || record.rare().pinned || has_unsynced_attributes(record);
    holds && !record.rare().dropping
}

impl StrandedService {
    /// Examines files on the BFS. Returns their verdicts in the same order.
    pub(super) async fn examine(&self, files: &[Candidate]) -> Vec<Verdict> {
        let mut verdicts = self.examine_once(&files.iter().collect::<Vec<_>>()).await;
        let unconfirmed: Vec<usize> =
            (0..files.len()).filter(|at| verdicts[*at].is_none()).collect();
        if !unconfirmed.is_empty() {
            self.ctx.rt.sleep(CONFIRM_DELAY).await;
            let again: Vec<&Candidate> = unconfirmed.iter().map(|at| &files[*at]).collect();
            for (at, verdict) in unconfirmed.into_iter().zip(self.examine_once(&again).await) {
                verdicts[at] = verdict;
            }
        }
        // A concurrent check had another result in between.
        let unsettled = || Verdict::Unknown(Failure::new(Code::Busy, "checks of a file disagree"));
        verdicts.into_iter().map(|verdict| verdict.unwrap_or_else(unsettled)).collect()
    }

    /// Checks each file once. The verdict is `None` for an unreachable file that needs a second
    /// check.
    async fn examine_once(&self, files: &[&Candidate]) -> Vec<Option<Verdict>> {
        if files.is_empty() {
            return Vec::new();
        }
        let began = self.ctx.rt.now();
        let whole = self.check_bfs().await;
        let checks = stream::iter(files).map(|file| self.presence(file, &whole));
        let presences: Vec<Result<Presence, Failure>> =
            checks.buffered(CHECKS_IN_FLIGHT).collect().await;
        let missing = files
            .iter()
            .zip(&presences)
            .filter(|(_, found)| matches!(found, Ok(Presence::Missing)));
        let missing: Vec<Fid> = missing.map(|(file, _)| file.fid).collect();
        let removed =
            if missing.is_empty() { Ok([].into()) } else { self.being_removed(&missing).await };
        let judge = async |(file, presence): (&&Candidate, Result<Presence, Failure>)| {
            let verdict = match (presence, &removed) {
                (Ok(Presence::Present), _) => Verdict::Reachable,
                (Ok(Presence::Emptied(stamp)), _) => match self.judge_emptied(file, stamp).await {
                    Verdict::Reachable => Verdict::Reachable,
                    verdict => return Some(verdict),
                },
                (Ok(Presence::Missing), Ok(removed)) if removed.contains(&file.fid) => {
                    Verdict::Deleted
                }
                (Ok(Presence::Missing), Ok(_)) => return self.judge_unreachable(file, began).await,
                (Ok(Presence::Missing), Err(failure)) => {
                    return Some(self.keep(file, failure.clone()).await);
                }
                (Err(failure), _) => return Some(self.keep(file, failure).await),
            };
            self.findings.borrow_mut().remove(file.tenure, file.fid);
            Some(verdict)
        };
        let verdicts = stream::iter(files.iter().zip(presences)).map(judge);
        verdicts.buffered(CHECKS_IN_FLIGHT).collect().await
    }

    pub(super) async fn check_bfs(&self) -> Result<(), BfsError> {
        let _permit = self.bfs_permits.acquire(1).await;
        self.ctx.bfs.check().await
    }

    /// Checks one file. `whole` is the state of the BFS. If it was replaced, no file is reachable,
    /// even if a handle still leads to the old copy.
    pub(super) async fn presence(
        &self,
        file: &Candidate,
        whole: &Result<(), BfsError>,
    ) -> Result<Presence, Failure> {
        let Some(record) = file.record() else { return Ok(Presence::Present) };
        if record.is_unidentified() {
            return Ok(Presence::Missing);
        }
        let found = match whole {
            Ok(()) => {
                let _permit = self.bfs_permits.acquire(1).await;
                let found = self.ctx.bfs.stat(&self.files.records.bfs_handle(&record.key)).await;
                confirmed(&*self.ctx.bfs, found).await
            }
            Err(error @ BfsError::Errno(_)) => return Err(to_failure(error)),
            Err(error) => Err(error.clone()),
        };
        match found {
            Ok(found) => Ok(self.note_present(file, &record, &found)),
            Err(BfsError::Errno(libc::ESTALE) | BfsError::Replaced(_)) => Ok(Presence::Missing),
            Err(error) => Err(to_failure(&error)),
        }
    }

    /// Follows a direct chown or chmod, and recognizes an emptied file. `record` predates the stat.
    fn note_present(&self, file: &Candidate, record: &FileRecord, found: &Attributes) -> Presence {
        if is_new_owner(record, Some(FileOwner::from(found))) {
            let records = self.files.records.clone();
            let partition = file.partition.clone();
            let fid = file.fid;
            // The caller may hold the lock. After a failure, the next pass tries again.
            self.ctx.rt.spawn(async move {
                let _lock = records.lock(fid).await;
                let _ = records.refresh_owner(&partition, fid).await;
            });
        }
        match self.files.may_keep_emptied(file.fid, record, stamp_of(found)) {
            true => Presence::Emptied(record.stamp),
            false => Presence::Present,
        }
    }

    /// Judges a file that a check found empty while its record had `stamp`.
    async fn judge_emptied(&self, file: &Candidate, stamp: BfsStamp) -> Verdict {
        // A truncate through the buffer may have run during the stat.
        let is_unchanged =
            |record: &FileRecord| record.stamp == stamp && !has_unsynced_attributes(record);
        let Some(record) = file.record().filter(is_unchanged) else { return Verdict::Reachable };
        let bytes = match self.files.records.count(file.fid, &record).await {
            Ok(bytes) => bytes,
            Err(failure) => {
                return Verdict::Unknown(Failure::errno(libc::EIO, failure.to_string()));
            }
        };
        // With dirty data, the file is in conflict and still shows its contents.
        if bytes.dirty + bytes.pending > 0 || bytes.clean + bytes.deletable == 0 {
            return Verdict::Reachable;
        }
        let now = self.ctx.rt.now();
        let mut findings = self.findings.borrow_mut();
        let since = findings.get(file.tenure, file.fid).map_or(now, |finding| finding.since);
        findings.set(file.tenure, file.fid, Finding { since, stranded_bytes: None });
        Verdict::Emptied { bytes, duration: now.since(since) }
    }

    /// Judges a file that a check found unreachable after `began`, and that no session is deleting.
    async fn judge_unreachable(&self, file: &Candidate, began: Instant) -> Option<Verdict> {
        let now = self.ctx.rt.now();
        // A file that was unlinked while open is dropped after its last close, unless a truncate
        // that cannot complete comes first.
        let awaits_drop = |record: &FileRecord| {
            let rare = record.rare();
            let is_stuck = rare.truncating.is_some() && !rare.deleted;
            rare.hidden && (!is_stuck || self.files.opens.is_open(file.fid, now))
        };
        let Some(record) = file.record().filter(|record| !awaits_drop(record)) else {
            self.findings.borrow_mut().remove(file.tenure, file.fid);
            return Some(Verdict::Deleted);
        };
        let known = self.findings.borrow().get(file.tenure, file.fid);
        let finding = known.unwrap_or(Finding { since: now, stranded_bytes: None });
        self.findings.borrow_mut().set(file.tenure, file.fid, finding);
        let duration = began.since(finding.since);
        if duration < CONFIRM_DELAY {
            return None;
        }
        let bytes = match self.files.records.count(file.fid, &record).await {
            Ok(bytes) => bytes,
            // Not `Busy`: the regions have been retried already.
            Err(failure) => {
                return Some(Verdict::Unknown(Failure::errno(libc::EIO, failure.to_string())));
            }
        };
        let Some(record) = file.record() else { return Some(Verdict::Deleted) };
        let dirty = bytes.dirty + bytes.pending;
        let is_stranded = dirty > 0 || has_unsynced_attributes(&record);
        let mut findings = self.findings.borrow_mut();
        // A concurrent check may have reached the file during the count.
        let before = findings.get(file.tenure, file.fid)?;
        let stranded_bytes = is_stranded.then_some(dirty);
        findings.set(file.tenure, file.fid, Finding { stranded_bytes, ..before });
        Some(if is_stranded {
            Verdict::Stranded(bytes)
        } else {
            Verdict::Unchanged { bytes, duration }
        })
    }

    /// The verdict after an inconclusive check. A stranded file stays stranded, so that it can be
    /// recovered while the BFS is unavailable.
    async fn keep(&self, file: &Candidate, failure: Failure) -> Verdict {
        let known = self.findings.borrow().get(file.tenure, file.fid);
        if known.is_some_and(|finding| finding.stranded_bytes.is_some()) {
            if let Some(record) = file.record()
                && let Ok(bytes) = self.files.records.count(file.fid, &record).await
            {
                return Verdict::Stranded(bytes);
            }
        } else if failure.kind() != Code::Busy {
            // An outage of the BFS does not count as time in which the file was unreachable.
            self.findings.borrow_mut().remove(file.tenure, file.fid);
        }
        Verdict::Unknown(failure)
    }
}
