//! `bbadm health`.

use bb_client::Observer;
use bb_health::Problem;
use bb_runtime::Rt;
use clap::Args;
use serde_json::json;

use super::health::{poll_settled, primaries_are_changing};
use super::{first_reply, print_result};
use crate::FAILED;
use crate::connection::Connection;

/// `health`
#[derive(Args, Debug)]
pub struct HealthArgs {
    /// Also require that this slice can hold new data itself
    #[arg(long, value_name = "NAME", value_parser = bb_client::parse_slice)]
    pub slice: Option<String>,
}

/// Prints whether the cluster accepts writes, and returns 0 only if it does.
pub(super) async fn run(
    rt: &Rt,
    observer: &Observer,
    connection: &Connection,
    what: &HealthArgs,
) -> u8 {
    let poll = async || poll_settled(rt, observer, primaries_are_changing).await;
    let Some(view) = first_reply(rt, observer, connection, poll).await else { return FAILED };
    let mut health = super::health::health(&view);
    health.add_annex(super::health::annex(observer, &view).await);
    if view.map.nodes.iter().any(|node| !node.rails.is_empty()) {
        health.connections = observer.connections(&view, super::POLL_TIMEOUT).await;
    }
    let mut causes = health.impairment_messages();
    let further = health.problems.iter().filter(|problem| is_further_cause(problem));
    causes.extend(further.map(|problem| health.explain(problem)));
    causes.extend(bb_health::rails::warning(&health).map(|warning| warning.message));
    let lines: String = causes.iter().flat_map(|cause| ["\n! ", cause.as_str()]).collect();
    if bb_health::pins::are_wanted(&health) {
        health.pinned = observer.pinned_space(&view, super::POLL_TIMEOUT).await;
    }
    let obstacles = bb_health::write_obstacles(&health, what.slice.as_deref());
    let (accepts, state) = (obstacles.is_empty(), health.state().name());
    let printed = if connection.json {
        print_result(json!({
            "accepts_writes": accepts, "state": state, "obstacles": obstacles, "causes": causes,
        }))
    } else if accepts {
        print_result(format_args!("the cluster accepts writes; its state is {state}{lines}"))
    } else {
        print_result(format_args!(
            "the cluster does not accept writes: {}{lines}",
            obstacles.join("; ")
        ))
    };
    if accepts { printed } else { FAILED }
}

/// Whether a node does not serve, or data is lost. Neither is an obstacle to writes.
const fn is_further_cause(problem: &Problem) -> bool {
    matches!(
        problem,
        Problem::NodeInactive { .. }
            | Problem::PartitionsAbandoned(_)
            | Problem::DevicesStopped(_)
            | Problem::RangesUnknown(_)
            | Problem::GroupsLost(_)
    )
}
