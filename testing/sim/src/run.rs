//! One simulation run: builds a world from a seed, runs the clients and the nemesis, and checks the
//! result.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::Duration;

use bb_mutants::Mutant;
use bb_runtime::{Executor, Rt};

use crate::check::final_state::check_all;
use crate::check::logs;
use crate::check::replicas::ReplicaChecker;
use crate::nemesis::cluster::run_cluster_nemesis;
use crate::nemesis::limits::change_limits;
use crate::nemesis::node::run_node_nemesis;
use crate::nemesis::partial::run_partial_nemesis;
use crate::nemesis::rails::fail_rails;
use crate::nemesis::rebuild::run_rebuild_nemesis;
use crate::nemesis::site::run_site_nemesis;
use crate::scenario::directed::run_directed_test;
use crate::scenario::file_systems::FileSystemTest;
use crate::scenario::profile::{Feature, Features, Scenario};
use crate::scenario::rebalance::RebalanceTest;
use crate::scenario::rebuild::RebuildTest;
use crate::scenario::truncate_race;
use crate::scenario::{local_locks, partition_loss, procedures, trees, write_back};
use crate::workload::{ClientHost, RunContext, register_names, run_client_host};
use crate::world::{Operator, Setup, World};

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct RunSpec {
    /// The seed, which determines every random choice.
    pub seed: u64,
    /// The scenario.
    pub scenario: Scenario,
    /// The number of client operations.
    pub operations: u64,
    /// The mutant to enable, if any.
    pub mutant: Option<Mutant>,
    /// Print every operation as it happens.
    pub verbose: bool,
}

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct RunOutcome {
    /// A hash of the execution trace. Runs with equal parameters have equal hashes.
    pub trace: u64,
    /// The number of operations that the clients completed.
    pub operations: u64,
    /// How often each fault occurred.
    pub faults: BTreeMap<String, u64>,
    /// Operation counts by kind and result.
    pub outcomes: BTreeMap<String, u64>,
    /// The violations found; empty if the run passed.
    pub violations: Vec<String>,
    /// The last lines of the operation log.
    pub log: Vec<String>,
    /// The duration in virtual seconds.
    pub seconds: u64,
}

/// A run that takes longer than this in virtual time is hung.
const RUN_TIMEOUT: Duration = Duration::from_secs(4_000);
/// Parts of the errors that servers log about a corrupt commit log.
const LOG_CORRUPTION_ERRORS: [&str; 2] =
    ["commit log has lost acknowledged records", "a replica that is missing from its commit log"];
/// Part of the error that a server reports after a failed commit log write.
pub const LOG_FAILED: &str = "log has failed";
/// Part of the error that a server logs when groups have lost more than K blocks.
pub const GROUPS_LOST: &str = "more blocks than parity can reconstruct";
/// The number of operation log lines in an outcome.
const LOG_LINES: usize = 60;

/// Executes one run.
pub fn run(spec: &RunSpec) -> RunOutcome {
    #[cfg(feature = "mutants")]
    let _injection = spec.mutant.map(Mutant::inject);
    logs::clear();
    let shared: Rc<RefCell<Option<Rc<RunContext>>>> = Rc::default();
    // Leaked after a panic, because its destructors would see half-updated state.
    let executor = std::mem::ManuallyDrop::new(Executor::simulated(spec.seed));
    let rt = executor.rt();
    let run = catch_unwind(AssertUnwindSafe(|| {
        executor.block_on(async {
            if rt.timeout(RUN_TIMEOUT, simulate(&rt, spec, &shared)).await.is_err() {
                let ctx = shared.borrow().clone();
                if let Some(ctx) = ctx {
                    ctx.violation("the run hangs".to_owned());
                }
            }
        });
    }));
    let mut outcome = RunOutcome { trace: executor.trace_hash(), ..RunOutcome::default() };
    outcome.seconds = rt.now().as_nanos() / 1_000_000_000;
    let mut features = Features::default();
    if let Some(ctx) = &*shared.borrow() {
        features = ctx.world.setup.features;
        outcome.operations = ctx.completed.get();
        let faults = ctx.world.fault_counts();
        outcome.faults = faults.into_iter().map(|(k, v)| (k.to_owned(), v)).collect();
        let outcomes = ctx.outcomes.borrow();
        outcome.outcomes = outcomes.iter().map(|((a, b), v)| (format!("{a} {b}"), *v)).collect();
        outcome.violations.clone_from(&ctx.violations.borrow());
        outcome.log = ctx.last_lines(LOG_LINES);
    }
    if run.is_err() {
        outcome.violations.insert(0, format!("panic: {}", logs::last_panic()));
    } else {
        shared.borrow_mut().take();
        drop(std::mem::ManuallyDrop::into_inner(executor));
    }
    let happened = |fault| outcome.faults.get(fault).is_some_and(|count| *count > 0);
    let corrupted = happened("node: commit log corrupted");
    let unwritten = happened("disk: write errors");
    let replaced = happened("bfs: replaced by a copy");
    let explained = |line: &String| {
        (features.has(Feature::DeviceFails)
            || spec.scenario.is_rebuild()
            || spec.scenario == Scenario::Procedures
            || features.has(Feature::CorruptDevices) && spec.scenario.is_multi_node())
            && line.contains("data device")
            || corrupted && LOG_CORRUPTION_ERRORS.iter().any(|text| line.contains(text))
            || unwritten && line.contains(LOG_FAILED)
            || replaced && line.contains("backing file system replaced")
    };
    let errors = logs::errors().into_iter().filter(|line| !explained(line));
    outcome.violations.extend(errors.take(3));
    if !features.may_corrupt_blocks() {
        let damage = logs::corrupt_blocks().into_iter().take(3);
        outcome
            .violations
            .extend(damage.map(|line| format!("corrupt block without an injected fault:{line}")));
    }
    outcome
}

async fn simulate(rt: &Rt, spec: &RunSpec, shared: &RefCell<Option<Rc<RunContext>>>) {
    let mut setup = Setup::draw(rt, spec.scenario);
    let automatic = spec.scenario.automatic_policy(spec.seed);
    setup.policy = automatic.unwrap_or(setup.policy);
    // Three shares no factor with the cycle of the scenarios.
    setup.authenticates = !spec.seed.is_multiple_of(3);
    let world = World::new(rt, setup);
    world.bfs.draw_personality(spec.seed);
    if world.machines.len() == 1 && world.bfs.draw(4) == 0 {
        // A single server must work with node-local locks.
        world.bfs.remount(0, true);
    }
    if spec.scenario.is_large() && world.bfs.draw(2) == 0 {
        world.enable_fence_command();
    }
    let ctx = RunContext::new(&world, spec.seed, spec.operations, spec.verbose);
    *shared.borrow_mut() = Some(ctx.clone());
    ctx.log_event(|| format!("{:?} {:?}", world.setup, world.bfs.personality()));
    let may_join = match spec.scenario {
        Scenario::NodesCalm | Scenario::SiteAny => true,
        // Devices of K nodes may fail, and new groups need 1+K other nodes.
        Scenario::NodesAny if world.setup.has(Feature::CorruptDevices) => {
            world.setup.nodes > 2 + 2 * usize::from(world.setup.parity)
        }
        Scenario::NodesAny => world.setup.nodes > 3,
        _ => false,
    };
    let late = match spec.scenario {
        Scenario::RebuildGrow => world.setup.nodes - 1,
        Scenario::SiteGrow => 1,
        rebuild if rebuild.is_rebuild() => 1,
        _ => usize::from(may_join && world.one_in(2)),
    };
    if spec.scenario == Scenario::Procedures {
        procedures::prepare(&world, spec.seed);
    }
    if let Err(why) = world.start_cluster(late).await {
        return ctx.violation(why);
    }
    if spec.scenario == Scenario::Procedures {
        return Box::pin(procedures::run(&ctx)).await.unwrap_or_else(|why| ctx.violation(why));
    }
    if spec.scenario == Scenario::WriteBackDirect {
        return Box::pin(write_back::direct::run(&ctx))
            .await
            .unwrap_or_else(|why| ctx.violation(why));
    }
    if matches!(spec.scenario, Scenario::WriteBackFailures | Scenario::WriteBackRules) {
        return Box::pin(write_back::run(&ctx)).await.unwrap_or_else(|why| ctx.violation(why));
    }
    if spec.scenario.is_trees() {
        return Box::pin(trees::run(&ctx)).await.unwrap_or_else(|why| ctx.violation(why));
    }
    let count = 2 + usize::try_from(world.draw(3)).unwrap_or(0);
    register_names(&ctx, count);
    let hosts: Vec<Rc<ClientHost>> = (0..count).map(|_| Rc::default()).collect();
    if spec.scenario.is_rebuild() || spec.scenario.is_large() {
        ctx.held_back.set(spec.operations);
    }
    let nemesis = if let Scenario::Partial(kind) = spec.scenario {
        rt.spawn(run_partial_nemesis(ctx.clone(), kind))
    } else if spec.scenario.is_site() {
        rt.spawn(run_site_nemesis(ctx.clone(), hosts.clone()))
    } else if spec.scenario.is_rebuild() {
        rt.spawn(run_rebuild_nemesis(ctx.clone(), hosts.clone()))
    } else if spec.scenario.is_multi_node() {
        rt.spawn(run_cluster_nemesis(ctx.clone(), hosts.clone()))
    } else {
        rt.spawn(run_node_nemesis(ctx.clone(), hosts.clone()))
    };
    let fails_rails = world.setup.has(Feature::Rails) && !spec.scenario.is_large();
    let rails = fails_rails.then(|| rt.spawn(fail_rails(ctx.clone())));
    if spec.scenario.has_limits(spec.seed) {
        rt.spawn(change_limits(ctx.clone()));
    }
    let checker = ReplicaChecker::default();
    for (number, host) in hosts.iter().enumerate() {
        drop(rt.spawn(run_client_host(ctx.clone(), host.clone(), number)));
    }
    let mut time_left = Duration::from_secs(1_000);
    let interval = Duration::from_millis(100);
    while hosts.iter().any(|host| !host.ended.get()) && time_left > interval && !ctx.has_failed() {
        rt.sleep(interval).await;
        checker.check(&ctx);
        if ctx.remaining.get() == 0 {
            time_left -= interval;
        }
    }
    if ctx.has_failed() {
        return;
    }
    if hosts.iter().any(|host| !host.ended.get()) {
        #[cfg(feature = "mutants")]
        for process in hosts.iter().filter_map(|host| host.process.borrow().clone()) {
            ctx.log_event(|| format!("c{} has {}", process.actor.0, process.client.describe()));
        }
        return ctx.violation("the clients do not finish".to_owned());
    }
    let _ = nemesis.await;
    if let Some(rails) = rails {
        let _ = rails.await;
    }
    if !ctx.has_failed() && automatic.is_some() {
        // The final checks and the directed tests need data to stay in its state.
        let stopped = async { Operator::new(&world)?.set(Setup::manual()).await };
        if let Err(why) = stopped.await {
            ctx.violation(format!("cannot switch automatic sync off: {why}"));
        }
    }
    if !ctx.has_failed() {
        check_all(&ctx).await;
    }
    if !ctx.has_failed() && spec.scenario == Scenario::NodesNet {
        ctx.log_event(|| "directed test: clients truncate and write one file at once".to_owned());
        if let Err(why) = truncate_race::run(&world).await {
            ctx.violation(format!("after concurrent truncates: {why}"));
        }
    }
    if !ctx.has_failed() {
        run_final_test(&ctx, spec).await;
    }
}

/// Runs the directed test that follows a run that has passed.
async fn run_final_test(ctx: &Rc<RunContext>, spec: &RunSpec) {
    let world = &ctx.world;
    if let Some(test) = FileSystemTest::after(spec.scenario, spec.seed) {
        ctx.log_event(|| format!("directed test: {test:?}"));
        if let Err(why) = test.run(world).await {
            ctx.violation(format!("{test:?}: {why}"));
        }
    } else if let Some(test) = RebuildTest::after(spec.scenario) {
        ctx.log_event(|| format!("directed test: {test:?}"));
        world.machines.iter().for_each(|machine| machine.take_out());
        if let Err(why) = test.run(&world.rt).await {
            ctx.violation(format!("{test:?}: {why}"));
        }
    } else if spec.scenario == Scenario::SiteGrow && spec.seed % 2 == 1 {
        ctx.log_event(|| "directed test: placement limits the rebalance".to_owned());
        world.machines.iter().for_each(|machine| machine.take_out());
        // The test removes a device.
        let test = Box::pin(RebalanceTest::Limited.run(&world.rt));
        if let Err(why) = logs::expecting("the device was removed", test).await {
            ctx.violation(why);
        }
    } else if !spec.scenario.is_multi_node() {
        run_directed_test(ctx).await;
    } else if spec.scenario == Scenario::NodesCrash {
        ctx.log_event(|| "directed test: a host loses its locks".to_owned());
        if let Err(why) = local_locks::lose_locks(world).await {
            ctx.violation(why);
        }
    } else if spec.scenario == Scenario::NodesCalm && partition_loss::is_applicable(world) {
        ctx.log_event(|| "directed test: a partition loses its state".to_owned());
        if let Err(why) = logs::expecting(GROUPS_LOST, partition_loss::lose_state(world)).await {
            ctx.violation(format!("after a partition lost its state: {why}"));
        }
    }
}
