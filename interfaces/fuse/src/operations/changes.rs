//! Drops the kernel's pages of a file that another host has changed. See invariant 28 (read-only
//! opens).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::FileCall;
use crate::mount::{Mount, lock};
use crate::workers::Worker;

/// A writer reports a write within 1.25 s, and a reader may lag by 3 s.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Makes sure that the worker polls the files of its following opens.
pub(super) fn follow(mount: &Arc<Mount>, worker: &Rc<Worker>) {
    if !worker.is_following.replace(true) {
        worker.rt.spawn(poll_while_open(mount.clone(), worker.clone()));
    }
}

async fn poll_while_open(mount: Arc<Mount>, worker: Rc<Worker>) {
    while worker.is_following.get() {
        worker.rt.sleep(POLL_INTERVAL).await;
        // The opens of a node share its pages, so the oldest one stands for all.
        let mut oldest = BTreeMap::new();
        for open in worker.files.borrow().values().filter(|open| open.follows_changes) {
            oldest.entry(open.node).or_insert_with(|| open.clone());
        }
        worker.is_following.set(!oldest.is_empty());
        for open in oldest.into_values().filter(|open| !open.is_polling.replace(true)) {
            let call = FileCall { mount: mount.clone(), worker: worker.clone(), open };
            worker.rt.spawn(call.poll());
        }
    }
}

impl FileCall {
    async fn poll(self) {
        match self.open.file.poll_changes().await {
            Ok(()) => self.drop_outdated_pages().await,
            // Running programs keep their pages through an outage.
            Err(error) => tracing::debug!(%error, "cannot poll a file for changes; will retry"),
        }
        self.open.is_polling.set(false);
    }

    /// Drops the kernel's attributes and pages, unless they are as new as the open's change number.
    /// A needless notification could make the kernel discard the size that another process awaits.
    pub(super) async fn drop_outdated_pages(&self) {
        let id = self.open.node;
        let number = self.open.file.change_number();
        let refresh = async {
            let known = lock(&self.mount.nodes).get(id).and_then(|node| node.change_number);
            if number.is_some() && number == known {
                return;
            }
            self.mount.expire_attributes(id);
            let has_pages =
                lock(&self.mount.nodes).get(id).is_some_and(|node| node.cached_opens > 0);
            if has_pages {
                let _ = self.mount.invalidator.pages(id, 0..u64::MAX).await;
            }
            if let Some(node) = lock(&self.mount.nodes).get(id) {
                node.change_number = number;
                node.pages_number = number.filter(|_| has_pages);
            }
        };
        self.worker.page_turns.run(id, refresh).await;
    }
}
