//! Runs the simulator, for `./x sim` and for the seeds of `./x test`.

use std::sync::{Mutex, PoisonError};

use bb_testkit::{Process, tie_to_parent};
use tempfile::NamedTempFile;

use crate::Outcome;
use crate::cargo::{cargo, command, output, run as start, target_directory};
use crate::vm::at;

/// The scenarios of small clusters, without a rebuild, that the first 40 seeds do not reach.
const LATER_SCENARIOS: [&str; 6] =
    ["nodes-rot", "nodes-full", "nodes-hot", "nodes-mixed", "nodes-any", "nodes-rails"];
/// A sample of the scenarios that draw up to 16 nodes. All of them would take minutes.
const LARGE_SCENARIOS: [&str; 4] =
    ["partial-link", "partial-mount", "partial-hung-write", "site-any"];
/// Draws four nodes for the partial faults, and a growing site of eight nodes in two slices.
const LARGE_SEED: u64 = 4;
/// The simulator ends a hung seed by itself, so this limit is only a last resort.
const WAIT_SECONDS: u64 = 3 * 3600;

/// The seeds of the first tier. The fixed seeds of the second follow them.
const FIRST_SEEDS: u64 = 12;
const FIXED_SEEDS: u64 = 40;

/// The seeds of one tier of `./x test`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Seeds {
    /// A few fixed seeds.
    First,
    /// The remaining seeds of CI.
    Rest,
    /// The seeds of both other tiers, and many more.
    Long,
}

/// A simulator that runs at the lowest priority.
struct Run {
    seeds: Seeds,
    arguments: String,
    process: Process,
    log: NamedTempFile,
}

/// The runs that [`start_test_seeds`] began.
static BACKGROUND: Mutex<Vec<Run>> = Mutex::new(Vec::new());

/// Builds the simulator in the profile `sim`, optimised and with assertions, and passes it all
/// arguments.
pub fn run(arguments: &[String]) -> Outcome {
    let mut command = cargo();
    command.args(["run", "--locked", "--quiet", "--profile=sim", "--package=bb-sim", "--bin=sim"]);
    // Mutants are compiled in only if an argument needs them.
    if arguments.iter().any(|word| word.starts_with("--mutant")) {
        command.arg("--features=mutants");
    }
    start(command.arg("--").args(arguments))
}

/// Starts the seeds of `./x test` in the background, unless they run already. They use the build of
/// the tests, because the profile `sim` takes minutes to compile.
pub fn start_test_seeds(seeds: Seeds) -> Outcome {
    let mut runs = BACKGROUND.lock().unwrap_or_else(PoisonError::into_inner);
    if runs.iter().all(|run| run.seeds != seeds) {
        for arguments in test_arguments(seeds) {
            runs.push(Run::start(seeds, arguments)?);
        }
    }
    Ok(())
}

/// Waits for the seeds of `./x test`. A seed also fails if it produces two different traces or does
/// too little work.
pub fn finish_test_seeds(seeds: Seeds) -> Outcome {
    start_test_seeds(seeds)?;
    let mut background = BACKGROUND.lock().unwrap_or_else(PoisonError::into_inner);
    let runs: Vec<Run> = background.extract_if(.., |run| run.seeds == seeds).collect();
    let failures: Vec<String> = runs.into_iter().filter_map(|run| run.finish().err()).collect();
    if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
}

/// The fixed seeds, and those that differ from commit to commit. Some faults occur once in 200
/// seeds, so only the long tier makes the simulator check that every fault occurred.
fn test_arguments(seeds: Seeds) -> Vec<String> {
    let fixed = match seeds {
        Seeds::First => return vec![format!("--seeds {FIRST_SEEDS}")],
        Seeds::Rest => format!("--seed {FIRST_SEEDS} --seeds {}", FIXED_SEEDS - FIRST_SEEDS),
        Seeds::Long => "--seeds 240".to_owned(),
    };
    let seed = commit_seed();
    let mut all = vec![fixed, format!("--rebuild --seed {seed} --seeds 7")];
    all.extend(LATER_SCENARIOS.map(|name| format!("--scenario {name} --seed {seed} --seeds 1")));
    all.extend(
        LARGE_SCENARIOS
            .map(|name| format!("--scenario {name} --seed {LARGE_SEED} --operations 400")),
    );
    let trees = if seeds == Seeds::Long { "--seeds 80" } else { "--seeds 4 --operations 1100" };
    all.extend(["trees", "write-back"].map(|kind| format!("--{kind} {trees}")));
    let procedures = if seeds == Seeds::Long { 450 } else { 18 };
    all.push(format!("--scenario procedures --seeds {procedures}"));
    all.push("--write-back --seed 4 --seeds 2 --operations 600".to_owned());
    all
}

impl Run {
    fn start(seeds: Seeds, arguments: String) -> Result<Self, String> {
        let target = target_directory()?;
        let log = NamedTempFile::with_prefix_in("sim-", &target).map_err(at(&target))?;
        let file = || log.as_file().try_clone().map_err(at(log.path()));
        let mut nice = command("nice");
        nice.arg("--adjustment=19").arg(target.join("debug/sim")).args(arguments.split(' '));
        nice.stdout(file()?).stderr(file()?);
        let process = Process::spawn(tie_to_parent(&mut nice), "the simulator")?;
        Ok(Self { seeds, arguments, process, log })
    }

    /// Prints the summary line, or the whole output after a failure.
    fn finish(mut self) -> Outcome {
        println!("$ ./x sim {}", self.arguments);
        let status = self.process.wait(WAIT_SECONDS)?;
        let text = std::fs::read_to_string(&self.log).map_err(at(self.log.path()))?;
        if status.success() {
            println!("{}", text.lines().next_back().unwrap_or_default());
            return Ok(());
        }
        print!("{text}");
        Err(format!("`./x sim {}` failed ({status})", self.arguments))
    }
}

/// The first eight digits of the commit id, or 0 outside a Git checkout.
fn commit_seed() -> u64 {
    let id = output(command("git").args(["rev-parse", "HEAD"])).unwrap_or_default();
    id.get(..8).and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(0)
}
