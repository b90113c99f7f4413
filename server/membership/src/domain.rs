//! Enters this node's slice and failure domain, and notices an order to stop for maintenance.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{AnnexChange, Change, Command, SetDomain, SetSlice};
use bb_runtime::Backoff;

use crate::Membership;

const SLICE_RETRY_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(10);

impl Membership {
    /// The change that enters this node's configured slice, if the map has another.
    fn slice_change(&self) -> Option<Change> {
        let (node, slice) = (self.env.shared.node, &self.env.shared.slice);
        let is_entered = self.env.shared.map().node(node).is_none_or(|entry| entry.slice == *slice);
        (!is_entered).then(|| Change::SetSlice(SetSlice { node: node.0, slice: slice.clone() }))
    }

    /// Enters the slice before the node becomes active, so that it gets no blocks of another slice.
    pub(super) async fn enter_slice_early(&self) {
        if let Some(change) = self.slice_change() {
            self.proposer.propose(change).await;
        }
    }

    /// Enters the slice after the join, in case the stored map was outdated.
    pub(super) fn enter_slice(self: &Rc<Self>) {
        if self.slice_change().is_none() {
            return;
        }
        let this = self.clone();
        self.env.rt.spawn(async move {
            while let Some(change) = this.slice_change() {
                this.change_map(change).await;
                this.env.rt.sleep(SLICE_RETRY_INTERVAL).await;
            }
        });
    }

    /// The command that enters the configured domain, if the annex has another.
    fn domain_command(&self) -> Option<Command> {
        let wanted =
            SetDomain { node: self.env.shared.node.0, domain: self.env.shared.domain.clone() };
        let differs =
            self.env.shared.annex().domains().name(wanted.node).unwrap_or("") != wanted.domain;
        differs.then(|| Command::annex(AnnexChange::SetDomain(wanted)))
    }

    /// Enters the domain before the node becomes active, so that no block is placed without it.
    pub(super) async fn enter_domain_early(&self) {
        if let Some(command) = self.domain_command() {
            self.proposer.propose(command).await;
        }
    }

    /// Enters the domain after the join, in case the stored annex was outdated.
    pub(super) fn enter_domain(self: &Rc<Self>) {
        let Some(command) = self.domain_command() else { return };
        let this = self.clone();
        self.env.rt.spawn(async move {
            let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
            let mut has_warned = false;
            while let Err(failure) = this.change_annex(&command).await {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%failure, "the node cannot enter its domain yet; will retry");
                }
                this.env.rt.sleep(backoff.pause()).await;
            }
        });
    }

    /// Waits until an administrator stops this node's domain or the whole cluster. The caller then
    /// shuts down cleanly.
    pub async fn wait_for_maintenance(&self) {
        self.process.wait_for(|| self.process.must_stop_for_maintenance().then_some(())).await;
    }
}
