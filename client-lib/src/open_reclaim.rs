//! Open reclaim. Servers track opens only in memory (invariant 8, namespace operations). When a
//! different server process takes over a file's record, the client reports its opens again before
//! the grace period ends. This includes idle files.

use std::rc::{Rc, Weak};

use bb_proto::meta::{self, FileSize};
use bb_proto::{Code, Kind};
use bb_runtime::Rt;
use bb_transport::CallError;

use crate::client::Inner;
use crate::file::leave;
use crate::inode::{Node, Opened};
use crate::rpc::Ask;

/// Checks three times per lease, for as long as the client exists. A server's grace period is one
/// lease long.
pub(crate) async fn show_opens(client: Weak<Inner>, rt: Rt) {
    loop {
        let Some(wait) = client.upgrade().map(|inner| inner.session.lease() / 3) else { return };
        rt.sleep(wait).await;
        let Some(inner) = client.upgrade() else { return };
        let nodes: Vec<Rc<Node>> = inner.nodes.borrow().values().cloned().collect();
        if nodes.is_empty() {
            continue;
        }
        // An idle client may not refresh the map for a long time otherwise.
        inner.link.refresh_map().await;
        for node in nodes {
            let process = inner.link.process_of(inner.record_partition(node.fid));
            if process.is_some() && node.shown_to.get() != process && inner.show(&node).await {
                node.shown_to.set(process);
            }
        }
    }
}

impl Inner {
    /// Reclaims all opens of a file. Returns false if it must be retried.
    async fn show(self: &Rc<Self>, node: &Rc<Node>) -> bool {
        let opens = node.opens.borrow().clone();
        for opened in opens.iter().filter(|opened| !opened.closing.get()) {
            let ask = about(node, opened, Kind::FileSize);
            let told = self.link.ask_once(self.record_partition(node.fid), ask).await;
            if opened.closing.get() {
                // The reclaim may have arrived after the close. Send the close again, with retries,
                // or the file would stay open until the session ends. The other opens do not wait
                // for it.
                let (this, node, opened) = (self.clone(), node.clone(), opened.clone());
                self.rt().spawn(async move { leave(this, &node, &opened).await });
                continue;
            }
            match told {
                Ok(_) => {}
                // The session or the file was lost. The next call on the file handles that.
                Err(CallError::Refused(failure, _))
                    if matches!(failure.kind(), Code::NoSession | Code::StaleFile) => {}
                Err(error) => {
                    tracing::debug!(%error, "failed to reclaim an open; will retry");
                    return false;
                }
            }
        }
        true
    }
}

/// Builds a request that only identifies an open, to reclaim or close it.
pub(crate) fn about(node: &Node, opened: &Opened, kind: Kind) -> Ask {
    let body = meta::encode(&FileSize {
        capability: (&opened.capability.get()).into(),
        epoch: node.epoch.get().0,
        size: 0,
        append: 0,
        durable_name: false,
        open_id: opened.open_id.get(),
        mtime_ns: 0,
    });
    Ask::new(kind, body)
}
