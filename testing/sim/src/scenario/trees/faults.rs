//! Pauses and kills holders, fails servers, and switches the tree off and on.

use std::rc::Rc;
use std::time::Duration;

use bb_client::Client;
use bb_proto::lease::LEASE;

use super::TREE;
use crate::nemesis::cluster::ClusterNemesis;
use crate::scenario::profile::Scenario;
use crate::workload::{ClientHost, RunContext};

/// Injects one fault at a time until the operations are used up.
pub async fn inject(ctx: Rc<RunContext>, hosts: Vec<Rc<ClientHost>>) {
    let world = &ctx.world;
    let nemesis = Rc::new(ClusterNemesis::new(&ctx, hosts.clone()));
    while ctx.remaining.get() > 0
        && !matches!(ctx.scenario, Scenario::TreesCalm | Scenario::WriteBackCalm)
    {
        // Most faults block all changes for a lease, so the clients need time in between.
        world.sleep_up_to(4 * LEASE).await;
        let process = world.choose(hosts.clone(), 1)[0].process.borrow().clone();
        let Some(process) = process.filter(|_| world.one_in(2)) else {
            nemesis.inject_fault().await;
            continue;
        };
        let number = process.actor.0;
        if world.one_in(2) {
            ctx.log_event(|| format!("c{number} is paused"));
            ctx.count("holder", "paused");
            let _frozen = process.rt.freeze();
            world.sleep_up_to(2 * LEASE).await;
        } else {
            ctx.log_event(|| format!("c{number} is isolated"));
            ctx.count("holder", "isolated");
            let client = format!("client{number}").as_str().into();
            world.machines.iter().for_each(|server| world.net.partition(&client, &server.address));
            world.sleep_up_to(2 * LEASE).await;
            world.machines.iter().for_each(|server| world.net.heal(&client, &server.address));
        }
        ctx.log_event(|| format!("c{number} is back"));
    }
}

/// Refreshes, ends and restarts the tree until the operations are used up. Leaves it cached.
pub async fn switch_tree(ctx: Rc<RunContext>, admin: Client) {
    let (world, path) = (&ctx.world, TREE.as_bytes());
    let note = |what, result: Result<_, bb_client::Error>| {
        ctx.log_event(|| format!("tree {what}"));
        ctx.count("tree", what);
        if let Err(error) = result {
            ctx.violation(format!("tree {what} failed: {error}"));
        }
    };
    while ctx.remaining.get() > 0 {
        world.sleep_up_to(Duration::from_secs(40)).await;
        if world.one_in(2) {
            note("refresh", admin.refresh_tree(path).await);
        } else {
            note("off", admin.end_tree(path).await);
            world.sleep_up_to(Duration::from_secs(2)).await;
            note("cached", admin.cache_tree(path).await);
        }
    }
}
