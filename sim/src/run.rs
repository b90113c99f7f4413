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
use crate::check::replicas::Watch;
use crate::nemesis::cluster::run_storm;
use crate::nemesis::node::run_chaos;
use crate::nemesis::rails::fail_rails;
use crate::scenario::directed::one_ordeal;
use crate::scenario::partition_loss;
use crate::scenario::profile::{Family, Trait, Traits};
use crate::workload::{Bench, Place, lay_out, run_place};
use crate::world::{Setup, World};

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Order {
    /// The seed, which determines every random choice.
    pub seed: u64,
    /// The scenario.
    pub family: Family,
    /// The number of client operations.
    pub operations: u64,
    /// The mutant to enable, if any.
    pub mutant: Option<Mutant>,
    /// Print every operation as it happens.
    pub verbose: bool,
}

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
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
const RUN_LIMIT: Duration = Duration::from_secs(4_000);
/// Parts of the errors that servers log about a corrupt commit log.
const DAMAGE: [&str; 2] =
    ["commit log has lost acknowledged records", "a replica that is missing from its commit log"];
/// Part of the error that a server reports after a failed commit log write.
pub const LOG_FAILED: &str = "log has failed";
/// The number of operation log lines in an outcome.
const LOG_LINES: usize = 60;

/// Executes one run.
pub fn run(order: &Order) -> Outcome {
    #[cfg(feature = "mutants")]
    let _injection = order.mutant.map(Mutant::inject);
    logs::clear();
    let shared: Rc<RefCell<Option<Rc<Bench>>>> = Rc::default();
    // Leaked after a panic, because its destructors would see half-updated state.
    let executor = std::mem::ManuallyDrop::new(Executor::simulated(order.seed));
    let rt = executor.rt();
    let run = catch_unwind(AssertUnwindSafe(|| {
        executor.block_on(async {
            if rt.timeout(RUN_LIMIT, play(&rt, order, &shared)).await.is_err() {
                let bench = shared.borrow().clone();
                if let Some(bench) = bench {
                    bench.violation("the run hangs".to_owned());
                }
            }
        });
    }));
    let mut outcome = Outcome { trace: executor.trace_hash(), ..Outcome::default() };
    outcome.seconds = rt.now().as_nanos() / 1_000_000_000;
    let mut traits = Traits::default();
    if let Some(bench) = &*shared.borrow() {
        traits = bench.world.setup.traits;
        outcome.operations = bench.ended.get();
        let faults = bench.world.fault_counts();
        outcome.faults = faults.into_iter().map(|(k, v)| (k.to_owned(), v)).collect();
        let outcomes = bench.outcomes.borrow();
        outcome.outcomes = outcomes.iter().map(|((a, b), v)| (format!("{a} {b}"), *v)).collect();
        outcome.violations.clone_from(&bench.violations.borrow());
        outcome.log = bench.last_lines(LOG_LINES);
    }
    if run.is_err() {
        outcome.violations.insert(0, format!("panic: {}", logs::last_panic()));
    } else {
        shared.borrow_mut().take();
        drop(std::mem::ManuallyDrop::into_inner(executor));
    }
    let happened = |fault| outcome.faults.get(fault).is_some_and(|count| *count > 0);
    let damaged = happened("node: commit log corrupted");
    let unwritten = happened("disk: write errors");
    let explained = |line: &String| {
        (traits.has(Trait::DeviceFails) || traits.has(Trait::Rots) && order.family.has_nodes())
            && line.contains("data device")
            || damaged && DAMAGE.iter().any(|text| line.contains(text))
            || unwritten && line.contains(LOG_FAILED)
    };
    let errors = logs::errors().into_iter().filter(|line| !explained(line));
    outcome.violations.extend(errors.take(3));
    if !traits.damage_blocks() {
        let damage = logs::damaged_blocks().into_iter().take(3);
        outcome
            .violations
            .extend(damage.map(|line| format!("corrupt block without an injected fault:{line}")));
    }
    outcome
}

async fn play(rt: &Rt, order: &Order, shared: &RefCell<Option<Rc<Bench>>>) {
    let setup = Setup::draw(rt, order.family);
    let world = World::new(rt, setup);
    let bench = Bench::new(&world, order.operations, order.verbose);
    *shared.borrow_mut() = Some(bench.clone());
    bench.note(|| format!("{:?}", world.setup));
    let may_join = match order.family {
        Family::NodesCalm => true,
        // Devices of K nodes may fail, and new groups need 1+K other nodes.
        Family::NodesAny if world.setup.has(Trait::Rots) => {
            world.setup.nodes > 2 + 2 * usize::from(world.setup.parity)
        }
        Family::NodesAny => world.setup.nodes > 3,
        _ => false,
    };
    let late = usize::from(may_join && world.one_in(2));
    if let Err(why) = world.begin(late).await {
        return bench.violation(why);
    }
    let count = 2 + usize::try_from(world.draw(3)).unwrap_or(0);
    lay_out(&bench, count);
    let places: Vec<Rc<Place>> = (0..count).map(|_| Rc::default()).collect();
    let chaos = if order.family.has_nodes() {
        rt.spawn(run_storm(bench.clone(), places.clone()))
    } else {
        rt.spawn(run_chaos(bench.clone(), places.clone()))
    };
    let rails = world.setup.has(Trait::Rails).then(|| rt.spawn(fail_rails(bench.clone())));
    let watch = Watch::default();
    for (number, place) in places.iter().enumerate() {
        drop(rt.spawn(run_place(bench.clone(), place.clone(), number)));
    }
    let mut patience = Duration::from_secs(1_000);
    let pause = Duration::from_millis(100);
    while places.iter().any(|place| !place.ended.get()) && patience > pause && !bench.has_failed() {
        rt.sleep(pause).await;
        watch.look(&bench);
        if bench.left.get() == 0 {
            patience -= pause;
        }
    }
    if bench.has_failed() {
        return;
    }
    if places.iter().any(|place| !place.ended.get()) {
        #[cfg(feature = "mutants")]
        for process in places.iter().filter_map(|place| place.process.borrow().clone()) {
            bench.note(|| format!("c{} has {}", process.actor.0, process.client.describe()));
        }
        return bench.violation("the clients do not finish".to_owned());
    }
    let _ = chaos.await;
    if let Some(rails) = rails {
        let _ = rails.await;
    }
    if !bench.has_failed() {
        check_all(&bench).await;
    }
    if !bench.has_failed() && !order.family.has_nodes() {
        one_ordeal(&bench).await;
    }
    if !bench.has_failed() && order.family == Family::NodesCalm && partition_loss::fits(&world) {
        bench.note(|| "directed test: a partition loses its state".to_owned());
        if let Err(why) = partition_loss::lose_state(&world).await {
            bench.violation(format!("after a partition lost its state: {why}"));
        }
    }
}
