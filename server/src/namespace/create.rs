//! Opens that may make a file, without O_EXCL. Done twice they do no harm; done late they would bring
//! a removed file back. So what is logged is not each of them, but that this process does such things
//! (decision 22).

use std::rc::Rc;

use bb_proto::meta::{Namespace as Request, NamespaceOp, NamespaceReply, OpOpen};
use bb_proto::{Code, Failure, SessionId, Tick};

use super::write_through::{WriteThrough, still_within};
use crate::partition::Partition;
use crate::partition::session::SessionChange;
use crate::planted::{self, Planted};
use crate::process_id::ProcessId;

/// How far a client's tick may be ahead of this server's, which hears of it later.
const AHEAD_TICKS: u64 = 5;

impl WriteThrough {
    /// Opens what is there, or makes it.
    pub(super) async fn open_or_make(
        self: &Rc<Self>,
        partition: &Rc<Partition>,
        tenure: Option<u64>,
        request: &Request,
    ) -> Result<NamespaceReply, Failure> {
        // The role is not given away before this has ended.
        let _work = partition.begin_work();
        let (process, sent) = (self.parts.process(), Tick(request.sent_tick));
        if request.again && !planted::is(Planted::SettleUnproven) {
            let state = partition.state();
            let mut before = state.sessions.makers().filter(|maker| *maker != process);
            if before.any(|maker| state.sessions.may_make(maker, sent)) {
                return Err(Failure::new(Code::Busy, "the process before is not proven gone"));
            }
        }
        if !partition.state().sessions.may_make(process, sent) {
            // What is there is opened without: nobody need wait for the end of this process then.
            match self.repeatable(&without_creation(request)).await {
                Err(failure) if failure.errno == libc::ENOENT => {}
                result => return result,
            }
        }
        while !partition.state().sessions.may_make(process, sent) {
            let now = self.parts.shared.tick();
            if sent.0 > now.0 + AHEAD_TICKS {
                return Err(Failure::new(Code::Busy, "a tick that this server has not heard of"));
            }
            let standing = SessionChange::Standing { process, upto: sent.max(now) };
            self.log(partition, SessionId(0), standing).await?;
        }
        still_within(partition, tenure)?;
        self.repeatable(request).await
    }

    /// What a process before may still make must be over before its clients are served again.
    pub(super) fn end_standing(self: &Rc<Self>, partition: &Rc<Partition>, before: ProcessId) {
        let (this, partition) = (self.clone(), partition.clone());
        let tenure = partition.tenure();
        self.parts.rt.spawn(async move {
            while partition.tenure() == tenure {
                if this.parts.bfs.proven_gone(before).await == Ok(true) {
                    let end = SessionChange::StandingEnd { process: before };
                    if this.log(&partition, SessionId(0), end).await.is_ok() {
                        return;
                    }
                }
                this.parts.rt.sleep(super::RETRY).await;
            }
        });
    }
}

/// The same that only opens what is there.
fn without_creation(request: &Request) -> Request {
    let mut request = request.clone();
    if let Some(NamespaceOp::Open(open)) = &mut request.op {
        open.flags &= !libc::O_CREAT;
    }
    request
}

/// True for an open that makes a file if there is none, and does no harm if it is done twice.
pub(super) const fn may_make(open: &OpOpen) -> bool {
    open.flags & (libc::O_CREAT | libc::O_EXCL) == libc::O_CREAT
}

/// The same for an operation.
pub(super) fn is_standing(op: Option<&NamespaceOp>) -> bool {
    matches!(op, Some(NamespaceOp::Open(open)) if may_make(open))
}
