//! Carries the observations of a node that gets no lease. The link to the leader may be the broken
//! one, so each report also travels through a random peer.

use std::rc::Rc;
use std::time::Duration;

use bb_proto::observations::Report;
use bb_proto::{Failure, Kind, NodeId};
use futures_util::future::join;

use crate::env::Env;
use crate::raft::group::RaftGroup;

const REPORT_INTERVAL: Duration = Duration::from_millis(500);

impl Env {
    pub(crate) fn own_report(&self) -> Report {
        Report {
            node: self.shared.node.0,
            incarnation: self.shared.incarnation.0,
            observations: self.observations(),
            is_forwarded: false,
        }
    }

    pub(crate) fn has_broken_links(&self) -> bool {
        !self.observations().broken_links.is_empty()
    }
}

pub(super) async fn report_loop(env: Rc<Env>, group: Rc<RaftGroup>) {
    while env.lifecycle.is_running() {
        env.rt.sleep(REPORT_INTERVAL).await;
        if !env.shared.lease.is_valid(env.shared.map().epoch) || env.has_broken_links() {
            let (own_env, group) = (env.clone(), group.clone());
            env.rt.spawn(async move { send_report(&own_env, &group).await });
        }
    }
}

/// Errors are ignored, because the next report follows soon.
pub(super) async fn send_report(env: &Env, group: &RaftGroup) {
    let report = &env.own_report();
    let send =
        |to: Option<NodeId>| async move { env.call_node(to?, Kind::Report, report).await.ok() };
    join(send(group.leader()), send(env.random_peer())).await;
}

/// Lets the leader exclude this node before it rejoins over a link that has just failed.
pub(super) async fn report_before_joining(env: &Env, group: &RaftGroup) -> Result<(), Failure> {
    // A node that has moved has new links. Its peers may have moved too, so that its probes fail
    // and it cannot call the leader, even if that is itself.
    let known_address = env.shared.address_of(env.shared.node);
    let has_moved = known_address.is_some_and(|known| known != env.shared.address);
    if has_moved || !env.has_broken_links() {
        return Ok(());
    }
    group.call_leader(Kind::Report, &env.own_report()).await.map(drop)
}
