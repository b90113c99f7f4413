//! Rebuild and repair, as the home of a group directs it. `docs/internals/rebuild.md` describes the
//! design.
//!
//! | module | responsibility |
//! |---|---|
//! | `survey` | counts the groups by redundancy, for status and for the queue |
//! | `queue` | walks the groups in order of urgency |
//! | `throttle` | keeps the work within the node's limits |
//! | `replace` | replaces one block |
//! | `relocate` | moves one block for rebalancing |
//! | `salvage` | replaces one block with a copy from its failed member |
//! | `notify` | tells participants and former members about replacements |
//! | `expected` | lists the blocks that a member must have |
//! | `serve` | corruption reports, stub updates and risk queries |

mod expected;
mod notify;
mod queue;
mod relocate;
mod replace;
mod salvage;
mod serve;
mod survey;
mod throttle;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use bb_proto::PartitionId;
use bb_runtime::sync::Notify;

use super::PartitionHost;
pub use survey::DegradedCounts;
pub use throttle::Batch;

/// The rebuild state of a partition host. It is all in memory, and follows from the replicated
/// state after a restart or failover.
#[derive(Default)]
pub(super) struct Rebuild {
    survey: RefCell<survey::Survey>,
    /// A group has changed in a way that the last survey may have missed.
    outdated: Cell<bool>,
    survey_wanted: Notify,
    surveyed: Notify,
    progress: RefCell<queue::Progress>,
    spares: RefCell<replace::Spares>,
    notices_wanted: Notify,
    /// The (participant, home) pairs whose stubs are being updated.
    updating: RefCell<BTreeSet<(PartitionId, PartitionId)>>,
}

impl Rebuild {
    /// Requests a new survey.
    pub(super) fn mark_outdated(&self) {
        self.outdated.set(true);
        self.survey_wanted.notify_all();
    }
}

impl PartitionHost {
    /// Starts the tasks of rebuild and repair. They end when the host is dropped.
    pub fn start_rebuild(self: &Rc<Self>) {
        let rt = &self.env.rt;
        rt.spawn(survey::run(Rc::downgrade(self), rt.clone()));
        rt.spawn(queue::run(Rc::downgrade(self), rt.clone()));
        rt.spawn(notify::run(Rc::downgrade(self), rt.clone()));
    }
}
