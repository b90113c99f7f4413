//! Opening and creating files.
//!
//! `open(O_CREAT)` without `O_EXCL` is idempotent, so a retry is safe. However, a call that
//! completes late on a failed primary could recreate an unlinked file. The primary therefore logs
//! one *blanket create intent*, which covers all creates first sent up to a given tick, instead of
//! one intent per create. A new primary serves a retry that such an intent covers only after the
//! intent's owner is fenced. See decision 22.

use std::rc::Rc;

use bb_mutants::Mutant;
use bb_proto::meta::{Namespace as Request, NamespaceOp, NamespaceReply, OpOpen};
use bb_proto::{Code, Failure, SessionId, Tick};

use super::write_through::{WriteThrough, check_tenure};
use crate::partition::Partition;
use crate::partition::session::SessionChange;
use crate::process_id::ProcessId;

/// How far a client's tick may be ahead of this server's, which may receive each tick later.
const TICKS_AHEAD_MAX: u64 = 5;

impl WriteThrough {
    /// Handles `open(O_CREAT)` without `O_EXCL`: opens the file, creating it if it does not exist.
    pub(super) async fn open_or_create(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        tenure: Option<u64>,
        request: &Request,
    ) -> Result<NamespaceReply, Failure> {
        // This guard delays a handover of the primary role until the open has finished.
        let _work = partition.begin_unlogged_op();
        let (process, sent) = (self.ctx.process(), Tick(request.sent_tick));
        if request.is_retry && !Mutant::SettleUnproven.is_active() {
            let state = partition.state();
            let mut previous = state.sessions.creators().filter(|creator| *creator != process);
            if previous.any(|creator| state.sessions.may_create(creator, sent)) {
                return Err(Failure::new(
                    Code::Busy,
                    "waiting for the previous primary, which may still create this file, to be \
                     fenced",
                ));
            }
        }
        if !partition.state().sessions.may_create(process, sent) {
            // Try the open without `O_CREAT` first. An existing file needs no intent, so a later
            // primary does not have to wait for this process to be fenced.
            match self.run_idempotent(&without_creation(request)).await {
                Err(failure) if failure.errno == libc::ENOENT => {}
                result => return result,
            }
        }
        while !partition.state().sessions.may_create(process, sent) {
            let now = self.ctx.shared.tick();
            if sent.0 > now.0 + TICKS_AHEAD_MAX {
                return Err(Failure::new(
                    Code::Busy,
                    "the request's tick is ahead of this server's cluster clock",
                ));
            }
            let intent = SessionChange::BlanketCreate { process, upto: sent.max(now) };
            self.log(partition, SessionId(0), intent).await?;
        }
        check_tenure(partition, tenure)?;
        self.run_idempotent(request).await
    }

    /// Removes the blanket create intent of a previous primary, in the background, once that
    /// process is fenced. Until then, retries of the creates that it covers are rejected.
    pub(super) fn end_blanket_create(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        previous: ProcessId,
    ) {
        let (this, partition) = (self.clone(), partition.clone());
        let tenure = partition.tenure();
        self.ctx.rt.spawn(async move {
            while partition.tenure() == tenure {
                if this.ctx.bfs.is_fenced(previous).await == Ok(true) {
                    let end = SessionChange::BlanketCreateEnd { process: previous };
                    if this.log(&partition, SessionId(0), end).await.is_ok() {
                        return;
                    }
                }
                this.ctx.rt.sleep(super::RETRY_INTERVAL).await;
            }
        });
    }
}

/// A copy of `request` without `O_CREAT`.
fn without_creation(request: &Request) -> Request {
    let mut request = request.clone();
    if let Some(NamespaceOp::Open(open)) = &mut request.op {
        open.flags &= !libc::O_CREAT;
    }
    request
}

/// True for an open with `O_CREAT` but without `O_EXCL`.
pub(super) const fn is_nonexclusive_create(open: &OpOpen) -> bool {
    open.flags & (libc::O_CREAT | libc::O_EXCL) == libc::O_CREAT
}

/// True if the operation needs a blanket create intent.
pub(super) fn needs_blanket_intent(op: Option<&NamespaceOp>) -> bool {
    matches!(op, Some(NamespaceOp::Open(open)) if is_nonexclusive_create(open))
}
