//! Enters this node's failure domain, and notices an order to stop for maintenance.

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::{AnnexChange, Command, SetDomain};
use bb_runtime::Backoff;

use super::Membership;

/// Until the cluster has its first domain, each attempt asks all nodes.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(10);

impl Membership {
    /// The command that enters the configured domain, if the annex has another.
    fn domain_command(&self) -> Option<Command> {
        let wanted = SetDomain { node: self.shared.node.0, domain: self.shared.domain.clone() };
        let differs =
            self.shared.annex().domains().name(wanted.node).unwrap_or("") != wanted.domain;
        differs.then(|| Command::annex(AnnexChange::SetDomain(wanted)))
    }

    /// Enters the domain before the node becomes active, so that no block is placed without it.
    pub(super) async fn enter_domain_early(&self) {
        if let Some(command) = self.domain_command()
            && command.version <= self.shared.map().command_version
        {
            self.propose(command).await;
        }
    }

    /// Enters the domain as soon as all nodes allow it.
    pub(super) fn enter_domain(self: &Rc<Self>) {
        let Some(command) = self.domain_command() else { return };
        let this = self.clone();
        self.rt.spawn(async move {
            let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
            let mut has_warned = false;
            while let Err(failure) = this.change_annex(&command).await {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%failure, "the node cannot enter its domain yet; will retry");
                }
                this.rt.sleep(backoff.pause()).await;
            }
        });
    }

    pub(super) fn must_stop_for_maintenance(&self) -> bool {
        let annex = self.shared.annex();
        let order = annex.domains().maintenance.get(&self.shared.node.0);
        order.is_some_and(|order| order.incarnation == self.shared.incarnation.0)
            || self.is_cluster_stopping()
    }

    /// Whether all servers must stop. The start of this process has ended any earlier order.
    pub(super) fn is_cluster_stopping(&self) -> bool {
        self.has_joined() && self.shared.annex().is_stopping
    }

    /// Waits until an administrator stops this node's domain or the whole cluster. The caller then
    /// shuts down cleanly.
    pub async fn wait_for_maintenance(&self) {
        loop {
            let changed = self.changed.notified();
            if self.must_stop_for_maintenance() {
                return;
            }
            changed.await;
        }
    }
}
