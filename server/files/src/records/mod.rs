//! Reads and changes file records, and orders the changes of one file with its lock. The other parts
//! of the service build on this one.
//!
//! | module | purpose |
//! |---|---|
//! | `regions` | counting, marking and purging the data in a file's regions |
//! | `registration` | entering a file's regions in its record |
//! | `truncate` | completing a logged truncate, invariant 7 (truncate) |
//! | `size` | the changes of the size that are ordered against appends |
//! | `unreported_size` | raising the size to the data of a writer that has died |
//! | `limits` | refusing sizes and truncates that the backing file system would not accept |
//! | `times` | setting times on the backing file system and in the record |
//! | `ctime` | hiding the changes that a sync makes to the ctime |
//! | `own_changes` | keeping clean data after a change of names or attributes |
//! | `owners` | recording the user who may recover a file's data |
//! | `payers` | the user and the directory of a file, for the QoS rules |
//! | `identify` | completing the records that an abandoned partition has restored |
//! | `quarantine` | opens and stats of the files whose records may have been lost there |

pub mod ctime;
pub mod identify;
mod limits;
mod own_changes;
pub mod owners;
mod payers;
pub mod quarantine;
pub mod regions;
mod registration;
mod size;
mod times;
mod truncate;
mod unreported_size;

use std::cell::RefCell;
use std::rc::Rc;

use bb_context::generations::Generations;
use bb_partition::file::record::{FileRecord, HandleKey, PATH_BYTES_MAX};
use bb_partition::file::{FileChange, FileMutation, FileOutcome, FileRejection};
use bb_partition::handlers::single_flight::SingleFlight;
use bb_partition::{Mutation, Partition};
use bb_proto::meta::{BfsHandle, FileState};
use bb_proto::{Code, Failure, Fid, ServiceClass, TruncateEpoch};

use crate::context::FileContext;
use crate::opens::{FileLock, FileLocks, Opens};

/// The file records of a shard's partitions.
pub struct Records {
    ctx: FileContext,
    /// Only read here: a file's state tells whether it is open.
    opens: Rc<Opens>,
    locks: FileLocks,
    /// The registrations of regions that are being logged.
    registrations: SingleFlight,
    retired_ctimes: RefCell<Generations<Fid, ctime::RetiredCtime>>,
}

impl Records {
    pub(crate) fn new(ctx: FileContext, opens: Rc<Opens>) -> Rc<Self> {
        Rc::new(Self {
            ctx,
            opens,
            locks: FileLocks::default(),
            registrations: SingleFlight::default(),
            retired_ctimes: RefCell::default(),
        })
    }

    /// Acquires a file's lock, which excludes truncates and BFS stamp checks.
    pub fn lock(&self, fid: Fid) -> impl Future<Output = FileLock> {
        self.locks.lock(fid)
    }

    /// True if any task holds a file's lock.
    pub(crate) fn is_locked(&self, fid: Fid) -> bool {
        self.locks.is_locked(fid)
    }

    /// A copy of a file's record, unless it is unidentified.
    pub(crate) fn record(&self, partition: &Partition, fid: Fid) -> Option<FileRecord> {
        partition.file(fid).filter(|record| !record.is_unidentified())
    }

    pub(crate) fn live_record(&self, partition: &Partition, fid: Fid) -> Option<FileRecord> {
        self.record(partition, fid).filter(|record| !record.rare().dropping)
    }

    /// Rebuilds the full BFS handle from a record's key.
    pub fn bfs_handle(&self, key: &HandleKey) -> BfsHandle {
        BfsHandle {
            bfs: self.ctx.bfs.uuid().to_vec(),
            handle_type: key.handle_type,
            handle: key.handle.to_vec(),
            birth_ns: key.birth_ns,
        }
    }

    /// Whether a file is in a keep. The record names an ended keep until the next sweep.
    pub fn is_kept(&self, record: &FileRecord) -> bool {
        record.rare().keeps.iter().any(|keep| !self.ctx.shared.annex().has_keep_ended(*keep))
    }

    /// Builds the `FileState` reply from a record.
    pub(crate) fn state(&self, fid: Fid, record: &FileRecord) -> FileState {
        let state = FileState {
            size: record.shown_size(),
            epoch: record.epoch.0,
            mtime_ns: record.shown_mtime_ns(),
            append_at: 0,
            known: true,
            bytes: None,
            pinned: record.rare().pinned,
            kept: self.is_kept(record),
            conflict: record.rare().conflict,
            region_log2: u32::from(record.region_log2),
            runs: record.whole_runs(),
            binding: Some(self.bfs_handle(&record.key)),
            truncating: record.rare().truncating.is_some(),
            open: self.opens.is_open(fid, self.ctx.rt.now()),
            run_ends: record.run_ends(),
            slices: Vec::new(),
            kept_ctime_ns: None,
            may_be_deleted: false,
            is_young_successor: false,
        };
        self.restrict(fid, record, state)
    }

    /// The state in a file's record. Without a record, it is not known.
    pub fn state_of(&self, partition: &Partition, fid: Fid) -> FileState {
        let record = self.live_record(partition, fid);
        record.map_or_else(FileState::default, |record| self.state(fid, &record))
    }

    /// Refuses to report a size while a fence may still raise it. A client that learns of a new
    /// epoch leaves the size of its committed data to the server.
    pub(crate) fn check_not_fencing(&self, partition: &Partition, fid: Fid) -> Result<(), Failure> {
        if partition.state().files.get(fid).is_some_and(|record| record.is_fencing()) {
            return Err(Failure::new(Code::Busy, "a silent writer of the file is being fenced"));
        }
        Ok(())
    }

    /// Logs a change of a file's record and applies it.
    pub(crate) async fn change(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        change: FileChange,
    ) -> Result<FileOutcome, Failure> {
        self.change_within(partition, partition.tenure(), fid, change).await
    }

    /// Logs a change only if `tenure` is still current. Use it for state that was read from the
    /// BFS. See [`Partition::submit_within`].
    pub(crate) async fn change_within(
        &self,
        partition: &Rc<Partition>,
        tenure: Option<u64>,
        fid: Fid,
        change: FileChange,
    ) -> Result<FileOutcome, Failure> {
        let mutation = Mutation::File(FileMutation { fid, change });
        let outcome = partition.submit_within(tenure, ServiceClass::Client, mutation).await;

        match outcome?.file()? {
            FileOutcome::Rejected(rejection) => Err(rejection_to_failure(rejection)),
            outcome => Ok(outcome),
        }
    }

    /// Logs a change without waiting for it to be durable. Use it only for changes that are redone
    /// if lost.
    pub(crate) async fn change_no_wait(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        change: FileChange,
    ) -> Result<(), Failure> {
        let mutation = Mutation::File(FileMutation { fid, change });
        partition.submit_unawaited(ServiceClass::Client, mutation).await
    }

    /// Records a file's name if it has a record and the name is new.
    pub(crate) async fn set_path(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
        path: &[u8],
    ) -> Result<(), Failure> {
        let is_new = |record: FileRecord| record.path.as_deref() != Some(path);
        if !is_storable(path) || !self.record(partition, fid).is_some_and(is_new) {
            return Ok(());
        }
        self.change_no_wait(partition, fid, FileChange::SetPath { path: path.into() }).await
    }

    /// Logs that a synced file gets a writer, who may never report its writes to other partitions.
    /// The file has no other writer whose newer mtime this could replace.
    pub(crate) async fn forget_synced(
        &self,
        partition: &Rc<Partition>,
        fid: Fid,
    ) -> Result<(), Failure> {
        let synced = self.record(partition, fid).filter(FileRecord::is_synced);
        let Some(FileRecord { mtime_ns, .. }) = synced else { return Ok(()) };
        let change = FileChange::RaiseSize { epoch: TruncateEpoch(0), size: 0, mtime_ns };
        self.change(partition, fid, change).await.map(drop)
    }
}

/// Fails if this node has not been the primary throughout `tenure`. The log refuses the changes of
/// a former primary, but the BFS does not, so a handler checks this after it has waited for a lock.
pub(super) fn check_tenure(partition: &Partition, tenure: Option<u64>) -> Result<(), Failure> {
    let has_ended = tenure.is_none() || partition.tenure() != tenure;
    if has_ended && !bb_mutants::Mutant::ActAsFormerPrimary.is_active() {
        return Err(Failure::new(Code::Busy, "the partition is changing its primary"));
    }
    Ok(())
}

pub(super) fn is_storable(path: &[u8]) -> bool {
    (1..=PATH_BYTES_MAX).contains(&path.len())
}

/// The error for a file that has no record.
pub(super) fn stale() -> Failure {
    Failure::new(Code::StaleFile, "the server has no record of the file; open it again")
}

fn rejection_to_failure(rejection: FileRejection) -> Failure {
    match rejection {
        FileRejection::Unknown | FileRejection::OtherFile => stale(),
        FileRejection::Dropping => Failure::new(Code::StaleFile, "the file was deleted"),
        FileRejection::Truncating => {
            Failure::new(Code::Busy, "a truncate of the file is in progress")
        }
        FileRejection::Syncing => Failure::new(Code::Busy, "a sync of the file is in progress"),
        FileRejection::TooLarge => {
            Failure::errno(libc::EFBIG, "the maximum file size would be exceeded")
        }
        FileRejection::QueueFull => {
            Failure::new(Code::Busy, "too many operations on the file are queued")
        }
        FileRejection::Needed => Failure::new(Code::Busy, "the file record is still in use"),
    }
}
