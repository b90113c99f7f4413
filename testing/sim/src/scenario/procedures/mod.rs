//! An operator follows a procedure of the manual, and up to K servers are lost for good at random
//! steps. The operator then follows the manual for failures and lost data.
//!
//! Acknowledged data must survive, unless the lost servers and those that were down at its
//! acknowledgement are more than K together. No read may return other data before a loss is accepted.
//!
//! | module | responsibility |
//! |---|---|
//! | `manual` | the procedures |
//! | `losses` | loses servers |
//! | `load` | writes files, and knows which of them must survive |
//! | `recovery` | what the operator does afterwards, and the checks |

mod load;
mod losses;
mod manual;
mod recovery;

use std::rc::Rc;
use std::time::Duration;

use bb_cluster::NodeEntry;
use bb_health::HealthState;

use self::load::Load;
use self::losses::Losses;
use self::manual::Procedure;
use crate::check::logs;
use crate::run::GROUPS_LOST;
use crate::workload::RunContext;
use crate::world::{Machine, Operator, World};

/// How long the operator waits for a healthy cluster.
const HEALING_TIME: Duration = Duration::from_secs(300);
/// How long the operator waits for one once a server is lost, before looking into that.
const PATIENCE: Duration = Duration::from_secs(20);

/// The pace of a script, of a quick operator and of a slow one.
const PACES: [Duration; 3] =
    [Duration::from_millis(200), Duration::from_secs(1), Duration::from_secs(8)];

/// The operator of one run.
struct Shift<'a> {
    ctx: &'a Rc<RunContext>,
    world: &'a Rc<World>,
    operator: Operator<'a>,
    losses: Rc<Losses>,
    /// The longest time between the commands for two servers.
    pace: Duration,
}

/// Configures the servers before their first start.
pub fn prepare(world: &World, seed: u64) {
    // A simulated backfill is quick. One at a time, they take as long as those of a full buffer.
    if world.one_in(2) {
        world.backfills_per_node.set(1);
    }
    if Procedure::of_seed(seed) == Procedure::Maintenance {
        let racks = (0..world.machines.len()).map(|number| format!("rack{}", number % 3));
        world.domains.replace(racks.collect());
    }
}

/// Runs the seed's procedure in a cluster that has started.
///
/// # Errors
/// A description of the violated guarantee.
pub async fn run(ctx: &Rc<RunContext>) -> Result<(), String> {
    let world = &ctx.world;
    let procedure = Procedure::of_seed(ctx.seed);
    // Existing data keeps its geometry, so the lower of two values of K applies.
    let tolerated =
        if procedure == Procedure::ChangeGeometry { 1 } else { world.setup.tolerated_failures() };
    let pace = world.choose(PACES.to_vec(), 1)[0];
    let losses = Losses::new(ctx, tolerated, pace);
    let shift = Shift { ctx, world, operator: Operator::new(world)?, losses, pace };
    shift.wait_until_healthy().await?;
    let load = Load::start(ctx, pace).await?;
    ctx.log_event(|| format!("procedure: {procedure:?}"));
    if let Err(why) = shift.follow(procedure).await {
        if !shift.losses.has_struck() {
            return Err(format!("{procedure:?} fails without a loss: {why}"));
        }
        ctx.log_event(|| format!("the operator gives up: {why}"));
    }
    shift.losses.end();
    load.stop();
    let recovered = logs::expecting(GROUPS_LOST, shift.recover(&load)).await;
    // The run has no budget of client operations.
    ctx.completed.set(ctx.remaining.get());
    recovered.map_err(|why| format!("after {procedure:?}: {why}"))
}

impl Shift<'_> {
    /// Waits until `bbadm cluster status` would exit with 0, and the Raft group has its voters, as
    /// `bbadm cluster join` does.
    async fn wait_until_healthy(&self) -> Result<(), String> {
        let began = self.world.rt.now();
        loop {
            let mut problems = self.operator.problems().await;
            problems.retain(|problem| problem.severity() != HealthState::Healthy);
            if problems.is_empty() && self.world.health_problems().is_empty() && self.has_voters() {
                return Ok(());
            }
            let limit = if self.losses.is_unnoticed() { PATIENCE } else { HEALING_TIME };
            if self.world.rt.now().since(began) >= limit {
                let servers = self.world.health_problems();
                return Err(format!("the cluster is not healthy: {problems:?} {servers}"));
            }
            self.world.rt.sleep(Duration::from_millis(500)).await;
        }
    }

    fn has_voters(&self) -> bool {
        let leader = self.world.leader().and_then(|number| self.world.machines[number].node());
        let voters = leader.map_or(0, |node| node.membership().raft_voters().len());
        voters > 2 * self.losses.tolerated()
    }

    /// The latest node at the machine's address.
    fn node_of(&self, machine: &Machine) -> Result<NodeEntry, String> {
        let map = self.world.map().ok_or("no server runs")?;
        let node = map.nodes.iter().rfind(|node| node.address == *machine.address.0);
        node.cloned().ok_or_else(|| format!("{:?} is not in the map", machine.address))
    }
}
