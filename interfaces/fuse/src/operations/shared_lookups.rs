//! Lets the threads that walk one path share the lookups of its directories.
//!
//! A lookup never joins a request that was already sent, so its result is as current as that of a
//! request of its own.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry as Slot;
use std::time::Duration;

use bb_client::Entry;
use fuser::Errno;
use futures_channel::oneshot;

use super::{Call, errno};
use crate::caller::Caller;
use crate::nodes::Name;

/// A lookup then sends its own request. In an outage it would otherwise wait for two timeouts.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The lookups that wait for the next request.
struct Queue {
    caller: Caller,
    /// The kernel can reuse the id of a removed parent.
    parent: Option<bb_proto::Fid>,
    waiting: Vec<oneshot::Sender<Result<Entry, Errno>>>,
}

/// The names whose lookup is in flight on one worker.
#[derive(Default)]
pub struct SharedLookups(RefCell<BTreeMap<Name, Queue>>);

impl Call {
    /// Returns `None` if the lookup needs a request of its own.
    pub(super) async fn shared_lookup(&self, name: &Name) -> Option<Result<Entry, Errno>> {
        let (sender, result) = oneshot::channel();
        let parent = self.target.base_fid();
        let is_first = match self.worker.shared_lookups.0.borrow_mut().entry(name.clone()) {
            Slot::Vacant(slot) => {
                slot.insert(Queue { caller: self.caller.clone(), parent, waiting: vec![sender] });
                true
            }
            Slot::Occupied(slot) => {
                let queue = slot.into_mut();
                let is_equal = queue.parent == parent
                    && queue.caller.credentials == self.caller.credentials
                    && queue.caller.job == self.caller.job;
                if !is_equal {
                    return None;
                }
                queue.waiting.push(sender);
                false
            }
        };
        if !is_first {
            return self.worker.rt.timeout(WAIT_MAX, result).await.ok()?.ok();
        }
        // A task of its own, because a signal may end this request.
        self.worker.rt.spawn_boxed(bb_runtime::boxed(|| self.clone().serve_queue(name.clone())));
        result.await.ok()
    }

    async fn serve_queue(self, name: Name) {
        let queues = &self.worker.shared_lookups.0;
        loop {
            let take = |queue: &mut Queue| std::mem::take(&mut queue.waiting);
            let waiting = queues.borrow_mut().get_mut(&name).map(take).unwrap_or_default();
            if waiting.iter().all(oneshot::Sender::is_canceled) {
                queues.borrow_mut().remove(&name);
                return;
            }
            let result = self.client.lookup(self.target.place()).await.map_err(errno);
            for sender in waiting {
                let _ = sender.send(result.clone());
            }
        }
    }
}
