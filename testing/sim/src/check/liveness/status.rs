//! Checks that `bbadm cluster status` names the cause of each partial fault.

use std::time::Duration;

use bb_cluster::ImpairmentCause;
use bb_health::Problem;

use super::membership::Membership;
use crate::world::{Operator, PartialFault, PartialKind, World};

/// A node that lost its link to the leader is down before its peers have told the leader why.
const DIAGNOSIS_TIME: Duration = Duration::from_secs(15);

async fn problems(world: &World) -> Result<Vec<Problem>, String> {
    Ok(Operator::new(world)?.problems().await)
}

fn mentions(problems: &[Problem], node: u32, text: &str) -> bool {
    problems.iter().any(|problem| problem.to_string().contains(&format!("node {node} {text}")))
}

/// Checks the status under the faults. If `files_wait`, it must also name a node that blocks them.
pub(super) async fn check(cluster: &Membership<'_>, files_wait: bool) -> Result<(), String> {
    let annex = cluster.world.annex();
    let problems = problems(cluster.world).await?;
    let is_impaired = |machine: usize, cause: ImpairmentCause| {
        let reason = annex.impairment(cluster.nodes[&machine]).filter(|it| it.cause() == cause);
        reason.is_some_and(|it| problems.iter().any(|p| p.to_string().contains(&it.reason())))
    };
    let is_out = |machine: &usize| {
        cluster
            .out_since
            .get(machine)
            .is_some_and(|at| cluster.world.rt.now().since(*at) > DIAGNOSIS_TIME)
    };
    let is_named = |fault: &PartialFault| match fault.kind {
        PartialKind::HungMount => is_impaired(fault.machine, ImpairmentCause::BackingFs),
        PartialKind::SlowLog => is_impaired(fault.machine, ImpairmentCause::SlowLog),
        PartialKind::AllMountsHung => problems.iter().any(|it| matches!(it, Problem::Bfs { .. })),
        PartialKind::Isolated | PartialKind::Frozen | PartialKind::HungWrite => {
            mentions(&problems, cluster.nodes[&fault.machine], "is down")
        }
        // A link that costs neither a node nor service, such as an unused one, may go unnoticed.
        _ => fault.suspects().into_iter().filter(is_out).all(|machine| {
            let has_own_fault = cluster.faults.iter().any(|it| it.suspects() == [machine]);
            has_own_fault || is_impaired(machine, ImpairmentCause::Link)
        }),
    };
    if let Some(fault) = cluster.faults.iter().find(|fault| !is_named(fault)) {
        return Err(format!("the status does not name {fault:?}: {problems:?}"));
    }
    // This covers the files of the random workload too.
    for (machine, node) in &cluster.nodes {
        let may_block = |it: &PartialFault| it.machine == *machine && it.kind.prevents_fencing();
        if mentions(&problems, *node, "blocks") && !cluster.faults.iter().any(may_block) {
            return Err(format!("node {node} blocks files, although it can fence itself"));
        }
    }
    let explains_wait = |fault: &PartialFault| {
        fault.kind == PartialKind::AllMountsHung
            || mentions(&problems, cluster.nodes[&fault.machine], "blocks")
    };
    if files_wait && !cluster.faults.iter().any(explains_wait) {
        return Err(format!("the status does not name the node that blocks files: {problems:?}"));
    }
    Ok(())
}

/// Waits until the status reports no problem.
pub(super) async fn check_cleared(world: &World) -> Result<(), String> {
    let deadline = world.rt.now() + super::HEALING_TIME;
    loop {
        let problems = problems(world).await?;
        if problems.is_empty() {
            return Ok(());
        }
        if world.rt.now() >= deadline {
            return Err(format!("the status keeps reporting {problems:?}"));
        }
        world.rt.sleep(Duration::from_secs(1)).await;
    }
}
