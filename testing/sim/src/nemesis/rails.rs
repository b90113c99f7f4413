//! Rail failures. They come on top of a scenario's other faults and do not count against K, because
//! the traffic of a failed rail moves to another route.

use std::rc::Rc;
use std::time::Duration;

use bb_transport::Address;

use crate::scenario::profile::Scenario;
use crate::workload::RunContext;

/// Most outages are longer than it takes to declare a silent node down.
const OUTAGE_MAX: Duration = Duration::from_secs(15);
/// Long enough for connections to return to a healed rail, in most cases.
const INTERVAL_MAX: Duration = Duration::from_secs(6);
/// Runs without other faults are short, so the first failure comes early.
const FIRST_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// Fails one rail at a time until the operations of the run are used up: either one server's port,
/// or the switch that all servers share.
pub async fn fail_rails(ctx: Rc<RunContext>) {
    let world = &ctx.world;
    let pick = |count: usize| usize::try_from(world.draw(count as u64)).unwrap_or(0);
    let nodes_before = nodes(&ctx);
    world.sleep_up_to(FIRST_INTERVAL_MAX).await;
    while ctx.remaining.get() > 0 && !ctx.has_failed() {
        let rail = pick(world.setup.rails.len());
        let machines = if world.one_in(2) {
            &world.machines[..]
        } else {
            std::slice::from_ref(&world.machines[pick(world.machines.len())])
        };
        let ports: Vec<Address> =
            machines.iter().map(|machine| machine.rails()[rail].address.as_str().into()).collect();
        ctx.log_event(|| format!("rail {rail} fails at {ports:?}"));
        world.tally.borrow_mut().rails_failed += 1;
        ports.iter().for_each(|port| world.net.set_rail_failed(port, true));
        world.sleep_up_to(OUTAGE_MAX).await;
        ports.iter().for_each(|port| world.net.set_rail_failed(port, false));
        ctx.log_event(|| format!("rail {rail} works again"));
        world.sleep_up_to(INTERVAL_MAX).await;
        let nodes_now = nodes(&ctx);
        if ctx.scenario == Scenario::NodesRails && nodes_now != nodes_before {
            ctx.violation(format!(
                "a failed rail took a node down: {nodes_before:?} became {nodes_now:?}"
            ));
        }
    }
}

/// The id and incarnation of each active node. A node that was down returns with a new incarnation.
fn nodes(ctx: &RunContext) -> Vec<(u32, u64)> {
    let Some(map) = ctx.world.map() else { return Vec::new() };
    let active = map.nodes.iter().filter(|node| node.is_active());
    active.map(|node| (node.id, node.incarnation)).collect()
}
