//! Scrub: finds corrupt blocks and wrong parity before a reader needs them.
//!
//! The primary of a partition checks the groups whose home it is, because only home knows which
//! blocks must exist. It reports its findings as a member would, and the rebuild repairs them.
//!
//! | module | responsibility |
//! |---|---|
//! | `requested` | passes that an administrator starts, and their progress |
//! | `background` | the schedule of the background scrub |
//! | `walk` | visits the groups of a partition, at the permitted rate |
//! | `group` | checks one group, and reports its defects |
//!
//! Nothing here is logged or replicated. One group is in memory at a time.

mod background;
mod group;
mod requested;
#[cfg(test)]
mod tests;
mod walk;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use bb_proto::meta::{PFid, decode, encode};
use bb_proto::scrub::{FilePathReply, ScrubCounts, ScrubProgress, ScrubStatus, StartScrub};
use bb_proto::{Failure, Kind, Tick};
use bb_runtime::sync::{Notify, Semaphore};
use bb_transport::{Incoming, Response};

use crate::PartitionHost;
use crate::host::HostEnv;

/// The scrubber of the partitions of one host.
pub struct Scrubber {
    env: HostEnv,
    host: Rc<PartitionHost>,
    /// Requested passes, oldest first.
    passes: RefCell<VecDeque<requested::Pass>>,
    /// Signaled when a pass gets more work.
    requested: Notify,
    /// A shard checks one group at a time, for a requested pass or for the background scrub.
    turn: Semaphore,
    last_pass: Cell<Option<(Tick, ScrubCounts)>>,
}

impl Scrubber {
    /// Creates the scrubber. It does nothing until [`Self::spawn_tasks`] is called.
    pub fn new(env: HostEnv, host: Rc<PartitionHost>) -> Rc<Self> {
        Rc::new(Self {
            env,
            host,
            passes: RefCell::default(),
            requested: Notify::new(),
            turn: Semaphore::new(1),
            last_pass: Cell::new(None),
        })
    }

    /// Starts the tasks that run requested passes and the background scrub.
    pub fn spawn_tasks(self: &Rc<Self>) {
        self.env.rt.spawn(self.clone().run_requested());
        self.env.rt.spawn(self.clone().run_background());
    }

    /// Handles a scrub request that is not addressed to a device.
    ///
    /// # Errors
    /// `Invalid`, `Fenced`, or the error of [`Self::start`].
    pub fn handle(&self, request: &Incoming) -> Result<Response, Failure> {
        let body = match request.header.kind {
            Kind::StartScrub => {
                let start: StartScrub = decode(&request.body)?;
                self.start(start.pass, &start.partitions)?;
                encode(&self.progress(start.pass))
            }
            Kind::ScrubProgress => {
                encode(&self.progress(decode::<ScrubProgress>(&request.body)?.pass))
            }
            Kind::FilePath => {
                let fid = decode::<PFid>(&request.body)?.into();
                let record = self.host.addressed(&request.header)?.file(fid);
                let path = record.and_then(|record| record.path).map(|path| path.to_vec());
                encode(&FilePathReply { path: path.unwrap_or_default() })
            }
            kind => return Err(Failure::unhandled(kind)),
        };
        Ok(Response::body(body))
    }

    /// For `bbadm cluster status`.
    pub fn status(&self) -> ScrubStatus {
        let pending: usize = self.passes.borrow().iter().map(requested::Pass::pending).sum();
        let (tick, counts) = self.last_pass.get().unzip();
        ScrubStatus {
            pending_partitions: u32::try_from(pending).unwrap_or(u32::MAX),
            last_pass_tick: tick.map(|tick| tick.0),
            last_pass: counts.unwrap_or_default(),
        }
    }

    fn record_pass(&self, counts: ScrubCounts) {
        self.last_pass.set(Some((self.env.shared.tick(), counts)));
    }
}
