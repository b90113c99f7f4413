//! The queue's entries in the file records. A requested sync or prestage is listed from before it
//! is acknowledged until it ends, so that a new primary runs it again under the same id.

use std::time::Duration;

use bb_mutants::Mutant;
use bb_partition::file::FileChange;
use bb_partition::file::queued::QueuedOperation;
use bb_proto::meta::Residency as Kind;
use bb_proto::{Code, Failure};
use bb_runtime::Rt;

use crate::file_jobs::{FileJob, Force};

/// Interval between attempts to log the end of an operation.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn enqueue(job: &FileJob) -> Result<(), Failure> {
    if Mutant::ForgetQueuedOperation.is_active() {
        return Ok(());
    }
    let operation = QueuedOperation {
        op: job.op,
        range: job.range,
        is_prestage: job.residency == Kind::Prestage,
        refresh: job.refresh,
        // The discard has ended, so only an ordinary transfer is left.
        force: if job.force == Force::Backing { Force::Stop } else { job.force },
        owner: job.owner,
        payer: job.requester.borrow().as_ref().map(|requester| requester.payer),
    };
    job.change_file(FileChange::Enqueue(operation)).await
}

/// Repeats a change of the job's file until it is logged. Fails only if the job's tenure has ended.
pub(super) async fn retry(
    rt: &Rt,
    job: &FileJob,
    change: impl AsyncFn() -> Result<(), Failure>,
) -> Result<(), Failure> {
    loop {
        match change().await {
            Err(failure) if matches!(failure.kind(), Code::Busy | Code::Fenced) => {
                if job.tenure.is_none() || job.partition.tenure() != job.tenure {
                    return Err(failure);
                }
                rt.sleep(RETRY_INTERVAL).await;
            }
            // The queue of a deleted file goes with its record.
            _ => return Ok(()),
        }
    }
}
