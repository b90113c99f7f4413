//! Remembers the files whose saved contents a truncate or a rename has just removed from the BFS, so
//! that the new contents follow soon after the close. The `successors` of removed files join them.
//! A handover passes them on. After a crash, `sync-age` syncs them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bb_context::generations::Generations;
use bb_partition::Partition;
use bb_proto::Fid;
use bb_runtime::{Instant, Rt};

use super::opens::Opens;

/// Further files wait for `sync-age`.
const FILES_MAX: usize = 16_384;
/// At least this many synced successors are remembered. The removal of another one counts as that of
/// any synced file.
const SUCCESSORS_MIN: usize = 4 * FILES_MAX;
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A shell can truncate and close a file before a program opens it to write.
pub(crate) const WRITER_WAIT: Duration = Duration::from_secs(60);
/// A sync cannot detect a direct change that races with it. This delay lets a script's next command
/// come first, so that its direct change is reported as a conflict.
const SYNC_DELAY: Duration = Duration::from_secs(1);

struct Marked {
    partition: Weak<Partition>,
    expires_at: Instant,
    /// When a check first found new data and no writer.
    closed_at: Option<Instant>,
    /// The file has lost no saved contents itself.
    is_only_successor: bool,
}

/// The overwritten files of a shard that wait for their sync.
pub struct Overwritten {
    rt: Rt,
    opens: Rc<Opens>,
    files: RefCell<BTreeMap<Fid, Marked>>,
    next_check: Cell<Instant>,
    /// When the sync of each recent successor began.
    synced_successors: RefCell<Generations<Fid, Instant>>,
}

impl Overwritten {
    pub(crate) fn new(rt: Rt, opens: Rc<Opens>) -> Rc<Self> {
        Rc::new(Self {
            rt,
            opens,
            files: RefCell::default(),
            next_check: Cell::default(),
            synced_successors: RefCell::default(),
        })
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = Fid> + use<> {
        Vec::from_iter(self.files.borrow().keys().copied()).into_iter()
    }

    pub(crate) fn note_overwritten(&self, partition: &Rc<Partition>, fid: Fid) {
        self.mark(partition, fid, false);
    }

    pub(crate) fn note_successor(&self, partition: &Rc<Partition>, fid: Fid) {
        self.mark(partition, fid, true);
    }

    /// Whether the file was synced as a successor, and would not have been synced for its age yet.
    pub(crate) fn is_young_successor(&self, fid: Fid, sync_age: Duration) -> bool {
        self.synced_successors
            .borrow()
            .get(&fid)
            .is_some_and(|at| self.rt.now().since(*at) < sync_age)
    }

    fn mark(&self, partition: &Rc<Partition>, fid: Fid, is_successor: bool) {
        let mut files = self.files.borrow_mut();
        if files.len() < FILES_MAX {
            let expires_at = self.rt.now() + WRITER_WAIT;
            let partition = Rc::downgrade(partition);
            // Continuous removals must not keep postponing the sync of a successor.
            let closed_at = files.get(&fid).and_then(|marked| marked.closed_at);
            let is_only_successor =
                is_successor && files.get(&fid).is_none_or(|marked| marked.is_only_successor);
            files.insert(fid, Marked { partition, expires_at, closed_at, is_only_successor });
        }
        assert!(files.len() <= FILES_MAX, "the overwritten files are bounded");
    }

    /// Takes the overwritten files that have new data, and were closed at least a second ago.
    pub fn take_overwritten(&self) -> Vec<(Rc<Partition>, Fid)> {
        let now = self.rt.now();
        let mut closed = Vec::new();
        if now < self.next_check.get() {
            return closed;
        }
        self.next_check.set(now + CHECK_INTERVAL);
        self.files.borrow_mut().retain(|fid, marked| {
            let Some(partition) = marked.partition.upgrade().filter(|partition| partition.serves())
            else {
                return false;
            };
            if self.opens.has_writer(*fid) {
                marked.expires_at = now + WRITER_WAIT;
                marked.closed_at = None;
                return true;
            }
            let has_data = partition.state().files.get(*fid).is_some_and(|record| {
                !record.synced
                    && record.size > 0
                    && !record.runs.is_empty()
                    && !record.rare().dropping
            });
            if !has_data {
                return now < marked.expires_at;
            }
            let closed_at = *marked.closed_at.get_or_insert(now);
            let is_due = now >= closed_at + SYNC_DELAY;
            if is_due {
                closed.push((partition, *fid));
                let mut synced = self.synced_successors.borrow_mut();
                match marked.is_only_successor {
                    true => synced.insert(*fid, now, SUCCESSORS_MIN),
                    false => synced.remove(fid),
                }
            }
            !is_due
        });
        closed
    }
}
