//! `./x sim`: runs whole clusters in deterministic simulation.

#![expect(clippy::disallowed_methods, reason = "reports the wall-clock time of a run")]

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Instant;

use bb_sim::report::Totals;
use bb_sim::run::{RunOutcome, RunSpec, run};
use bb_sim::runner::{CompletedRun, SeedBatch, run_batches};
use bb_sim::scenario::profile::Scenario;
use bb_sim::scenario::rack::{self, RackSpec};
use clap::Parser;

/// Runs simulated clusters under injected faults and checks every result against a model.
#[derive(Parser, Clone)]
struct Arguments {
    /// Number of seeds to run [default: 240]
    #[arg(long)]
    seeds: Option<u64>,
    /// The first seed; without --seeds, run only this seed and print its last operations if it
    /// fails
    #[arg(long)]
    seed: Option<u64>,
    /// Run only this scenario: calm, crash, power, net, rot, device-gone, full, bfs, names, hot,
    /// away, outage, mixed, any, nodes-calm, nodes-crash, nodes-power, nodes-net, nodes-slow,
    /// nodes-drift, nodes-rot, nodes-full, nodes-hot, nodes-mixed, nodes-any, rdma, nodes-rdma,
    /// nodes-rails, rebuild-device, rebuild-node, rebuild-return, rebuild-drain, rebuild-grow,
    /// rebuild-rot, rebuild-full, partial-link, partial-one-way, partial-lossy, partial-flapping,
    /// partial-rail, partial-large-packets, partial-isolated, partial-frozen, partial-mount,
    /// partial-all-mounts, partial-hung-write, partial-slow-log, site-grow, site-any, trees-calm,
    /// trees-holders, trees-failover, trees-none, write-back-calm, write-back-holders,
    /// write-back-failover, write-back-failures, write-back-direct, write-back-rules, procedures
    #[arg(long, value_name = "NAME")]
    scenario: Option<Scenario>,
    /// Run only the rebuild scenarios, which the seeds take in turn
    #[arg(long, conflicts_with_all = ["scenario", "mutants"])]
    rebuild: bool,
    /// Run only the partial fault and site scenarios, which have up to 16 nodes
    #[arg(long, conflicts_with_all = ["scenario", "rebuild", "rack", "mutants"])]
    large: bool,
    /// Run only the scenarios in which clients race on the names of a cached tree
    #[arg(long, conflicts_with_all = ["scenario", "rebuild", "large", "rack", "mutants"])]
    trees: bool,
    /// Run only the scenarios of write-back trees
    #[arg(long, conflicts_with_all = ["scenario", "rebuild", "large", "trees", "rack", "mutants"])]
    write_back: bool,
    /// Restart racks of ten servers under load, in one cluster (8+2) of this many [default: 110]
    #[arg(long, value_name = "SERVERS", value_parser = clap::value_parser!(u16).range(20..=1000))]
    #[arg(conflicts_with_all = ["scenario", "rebuild", "mutants", "mutant", "seeds", "operations"])]
    rack: Option<Option<u16>>,
    /// Make the racks failure domains, and require service within 30 s; needs 50 servers
    #[arg(long, requires = "rack")]
    domains: bool,
    /// Number of client operations in each run
    #[arg(long, default_value_t = 2_200)]
    operations: u64,
    /// Check that the simulator detects every mutant (injected bug), starting at its recorded seed
    #[arg(long)]
    mutants: bool,
    /// With --mutants: try only a few seeds for each mutant
    #[arg(long, requires = "mutants")]
    quick: bool,
    /// Enable this mutant; with --mutants, search for this one only
    #[arg(long, value_name = "NAME")]
    mutant: Option<String>,
    /// Print every operation and every log line
    #[arg(long, short)]
    verbose: bool,
    /// Continue after a failed run
    #[arg(long)]
    keep_going: bool,
    /// Number of worker processes [default: one per core]
    #[arg(long)]
    cores: Option<usize>,
    /// Run the seeds in this process and print one line per outcome
    #[arg(long, hide = true)]
    worker: bool,
    /// Make a worker exit at its first failure
    #[arg(long, hide = true)]
    stop: bool,
}

/// The default number of seeds.
const SEEDS: u64 = Scenario::CYCLE_SEEDS;
/// Seeds per mutant in the quick search. A recorded seed stays valid until a code change alters the
/// random draws, and most mutants are detected by every second seed.
#[cfg(feature = "mutants")]
const QUICK_SEEDS: u64 = 20;
/// The size of a large site.
const RACK_SERVERS: u16 = 110;
/// Runs per worker process.
const BATCH: u64 = 5;
/// One seed in this many runs twice, to check that its trace is reproducible.
const RERUN_INTERVAL: u64 = 10;
/// With at least this many runs over all scenarios, every kind of fault must have occurred.
const RUNS_FOR_ALL_FAULTS: u64 = Scenario::CYCLE_SEEDS;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    bb_sim::check::logs::install(arguments.verbose);
    let result = if arguments.worker {
        batch(&arguments, arguments.seed.unwrap_or(0), arguments.seeds.unwrap_or(1))
            .run_in_process()
    } else if let Some(servers) = arguments.rack {
        run_racks(arguments.seed.unwrap_or(0), servers.unwrap_or(RACK_SERVERS), arguments.domains)
    } else if arguments.mutants {
        find_mutants(&arguments)
    } else if let (Some(seed), None) = (arguments.seed, arguments.seeds) {
        run_one(&arguments, seed)
    } else {
        run_many(&arguments)
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("{why}");
            ExitCode::FAILURE
        }
    }
}

impl Arguments {
    /// The scenario that the options select for `seed`, if they restrict the choice.
    fn scenario_of(&self, seed: u64) -> Option<Scenario> {
        let rebuild = self.rebuild.then(|| Scenario::in_turn(Scenario::REBUILD, seed));
        let trees = self.trees.then(|| Scenario::in_turn(&Scenario::TREES, seed));
        let trees =
            trees.or(self.write_back.then(|| Scenario::in_turn(&Scenario::WRITE_BACK, seed)));
        self.scenario.or(rebuild).or(trees).or(self.large.then(|| Scenario::large_of_seed(seed)))
    }
}

fn batch(arguments: &Arguments, first: u64, count: u64) -> SeedBatch {
    SeedBatch {
        first,
        count,
        scenario: arguments.scenario_of(first),
        operations: arguments.operations,
        mutant: arguments.mutant.clone(),
        stop_at_failure: arguments.stop,
    }
}

fn cores(arguments: &Arguments) -> usize {
    let all = || std::thread::available_parallelism().map_or(1, usize::from);
    arguments.cores.unwrap_or_else(all)
}

fn print_failure(seed: u64, scenario: Scenario, outcome: &RunOutcome, mutant: Option<&str>) {
    println!("\nseed {seed}, scenario {scenario}, {} virtual seconds:", outcome.seconds);
    for line in &outcome.log {
        println!("  {line}");
    }
    for violation in &outcome.violations {
        println!("FAILED: {violation}");
    }
    let mutant = mutant.map(|name| format!(" --mutant {name}")).unwrap_or_default();
    println!("to replay: ./x sim --scenario {scenario} --seed {seed}{mutant} [--verbose]");
}

fn run_one(arguments: &Arguments, seed: u64) -> Result<(), String> {
    let mutant = arguments.mutant.as_deref().map(bb_sim::mutants::catalog::find).transpose()?;
    let scenario = arguments.scenario_of(seed).unwrap_or_else(|| Scenario::of_seed(seed));
    let (operations, verbose) = (arguments.operations, arguments.verbose);
    let began = Instant::now();
    let outcome = run(&RunSpec { seed, scenario, operations, mutant, verbose });
    let mut totals = Totals::default();
    totals.add(scenario, &outcome);
    totals.print();
    println!("trace {:016x}, {:.1} s", outcome.trace, began.elapsed().as_secs_f64());
    if outcome.violations.is_empty() {
        println!("seed {seed}, scenario {scenario}: passed");
        return Ok(());
    }
    print_failure(seed, scenario, &outcome, arguments.mutant.as_deref());
    Err("failed".to_owned())
}

fn run_racks(seed: u64, servers: u16, has_domains: bool) -> Result<(), String> {
    let (partitions, servers) = ((4 * u32::from(servers)).next_power_of_two(), servers.into());
    let spec = RackSpec {
        seed,
        servers,
        rack: 10,
        has_domains,
        data: 8,
        parity: 2,
        partitions,
        clients: 16,
    };
    let result = std::panic::catch_unwind(|| rack::run(&spec, &|line| println!("{line}")));
    let result = result.unwrap_or_else(|_| Err(bb_sim::check::logs::last_panic()));
    let flag = if has_domains { " --domains" } else { "" };
    result.map_err(|why| {
        format!("FAILED: {why}\nto replay: ./x sim --rack {servers} --seed {seed}{flag}")
    })
}

fn run_many(arguments: &Arguments) -> Result<(), String> {
    let (first, count) = (arguments.seed.unwrap_or(0), arguments.seeds.unwrap_or(SEEDS));
    // A batch has one scenario, or the default ones.
    let size = if arguments.rebuild || arguments.large || arguments.trees || arguments.write_back {
        1
    } else {
        BATCH
    };
    let mut batches: Vec<SeedBatch> = (0..count.div_ceil(size))
        .map(|n| batch(arguments, first + n * size, size.min(count - n * size)))
        .collect();
    let again = (0..count.div_ceil(RERUN_INTERVAL))
        .map(|n| batch(arguments, first + n * RERUN_INTERVAL, 1));
    batches.extend(again);
    let began = Instant::now();
    let mut totals = Totals::default();
    let mut traces: BTreeMap<u64, u64> = BTreeMap::new();
    let (mut failed, mut differ, mut twice) = (Vec::new(), Vec::new(), 0_u64);
    run_batches(batches, cores(arguments), |CompletedRun { seed, scenario, outcome }| {
        if let Some(other) = traces.insert(seed, outcome.trace) {
            twice += 1;
            if other != outcome.trace {
                differ.push(seed);
            }
            return true;
        }
        totals.add(scenario, &outcome);
        if !outcome.violations.is_empty() {
            print_failure(seed, scenario, &outcome, arguments.mutant.as_deref());
            failed.push((scenario, seed));
            return arguments.keep_going;
        }
        true
    })?;
    totals.print();
    println!(
        "{} runs ({twice} repeated), {} operations (at least {} per run), {:.0} s",
        totals.runs,
        totals.operations,
        totals.operations_min.unwrap_or(0),
        began.elapsed().as_secs_f64()
    );
    if !differ.is_empty() {
        return Err(format!(
            "nondeterminism: these seeds produced a different trace when repeated: {differ:?}"
        ));
    }
    if !failed.is_empty() {
        let list: Vec<String> =
            failed.iter().map(|(scenario, seed)| format!("{scenario} {seed}")).collect();
        return Err(format!(
            "{} of {} runs failed: {}",
            failed.len(),
            totals.runs,
            list.join(", ")
        ));
    }
    // A run that ends early tests little, so passing runs must complete most of their operations.
    // The margin allows for the unfinished operations of killed clients.
    let least = arguments.operations / 11 * 10;
    let fewest = totals.operations_min.unwrap_or(0);
    if fewest < least {
        return Err(format!("a run completed only {fewest} operations; expected at least {least}"));
    }
    let missing = totals.missing();
    if arguments.scenario_of(first).is_none()
        && totals.runs >= RUNS_FOR_ALL_FAULTS
        && !missing.is_empty()
    {
        return Err(format!("these faults never occurred: {}", missing.join("; ")));
    }
    Ok(())
}

#[cfg(not(feature = "mutants"))]
fn find_mutants(arguments: &Arguments) -> Result<(), String> {
    let quick = if arguments.quick { " --quick" } else { "" };
    Err(format!("--mutants{quick} needs a build with the cargo feature `mutants`"))
}

#[cfg(feature = "mutants")]
fn find_mutants(arguments: &Arguments) -> Result<(), String> {
    bb_sim::mutants::search::Search {
        first: arguments.seed,
        seeds: arguments.seeds.unwrap_or(if arguments.quick { QUICK_SEEDS } else { SEEDS }),
        only: arguments.mutant.clone(),
        scenario: arguments.scenario,
        operations: arguments.operations,
        cores: cores(arguments),
    }
    .find_all()
}
