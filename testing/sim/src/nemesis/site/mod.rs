//! The site nemesis: runs a cluster of up to 16 nodes with slices, quotas and pins. A node joins,
//! and faults disturb the rebalance that follows.

mod balance;
mod tenants;

use std::rc::Rc;
use std::time::Duration;

use self::tenants::Tenants;
use super::cluster::ClusterNemesis;
use super::partial::{add_latency, hold_faults, settle};
use crate::check::redundancy::Survey;
use crate::scenario::profile::{Feature, Scenario};
use crate::workload::{ClientHost, RunContext};
use crate::world::{Operator, PartialKind};

/// Runs the events of the scenario. The caller must hold all operations back.
pub async fn run_site_nemesis(ctx: Rc<RunContext>, hosts: Vec<Rc<ClientHost>>) {
    if let Err(why) = Box::pin(run(&ctx, hosts)).await {
        ctx.violation(why);
    }
    ctx.held_back.set(0);
}

async fn run(ctx: &Rc<RunContext>, hosts: Vec<Rc<ClientHost>>) -> Result<(), String> {
    let (world, operations) = (&*ctx.world, ctx.held_back.get());
    let operator = Operator::new(world)?;
    let spare = world.machines.iter().find(|machine| !machine.has_joined.get());
    let tenants = Tenants::write(world, &operator, spare.is_some()).await?;
    add_latency(world);
    let before = Survey::take(world);
    if let Some(spare) = spare {
        ctx.log_event(|| format!("{:?} joins", spare.address));
        balance::grow(world, &operator, spare).await?;
    } else {
        settle(world).await?;
    }
    let events = Box::pin(async {
        if ctx.scenario == Scenario::SiteAny {
            let mut kinds = PartialKind::ALL.to_vec();
            kinds.retain(|kind| *kind != PartialKind::Rail || ctx.has(Feature::Rails));
            hold_faults(ctx, &kinds, operations / 4 * 3).await?;
        }
        ctx.held_back.set(0);
        let transient = Rc::new(ClusterNemesis::new(ctx, hosts));
        for _ in 0..world.draw(3) {
            world.sleep_up_to(Duration::from_secs(1)).await;
            transient.inject_fault().await;
        }
        world.machines.iter().for_each(|machine| balance::delay_devices(machine, Duration::ZERO));
        world.bfs.evict_dead_hosts();
        let working = || (ctx.remaining.get() > 0).then(|| "the clients still work".to_owned());
        world.wait_for(Duration::from_secs(1_000), working).await?;
        settle(world).await?;
        tenants.check_quota(world).await?;
        balance::check_level(world, &operator).await
    });
    balance::keeping_spread(world, &before, events).await?;
    tenants.check_files(world).await?;
    // The final checks need data to stay in its state.
    tenants::set_quota(&operator, None).await
}
