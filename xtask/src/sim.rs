//! Runs the simulator, for `./x sim` and for the step `sim` of `./x test`.

use std::sync::{Mutex, PoisonError};

use bb_testkit::{Process, tie_to_parent};
use tempfile::NamedTempFile;

use crate::Outcome;
use crate::cargo::{cargo, command, output, run as start, target_directory};
use crate::vm::{Length, at};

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

/// A simulator that runs at the lowest priority.
struct Run {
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
    if arguments.iter().any(|word| word.starts_with("--mutant") || word.starts_with("--plant")) {
        command.arg("--features=mutants");
    }
    start(command.arg("--").args(arguments))
}

/// Starts the seeds of `./x test` in the background, unless they run already. They use the build of
/// the tests, because the profile `sim` takes minutes to compile.
pub fn start_test_seeds(length: Length) -> Outcome {
    let mut runs = BACKGROUND.lock().unwrap_or_else(PoisonError::into_inner);
    if runs.is_empty() {
        *runs = test_arguments(length).into_iter().map(Run::start).collect::<Result<_, _>>()?;
    }
    Ok(())
}

/// Waits for the seeds of `./x test`. A seed also fails if it produces two different traces or does
/// too little work.
pub fn finish_test_seeds(length: Length) -> Outcome {
    start_test_seeds(length)?;
    let runs = std::mem::take(&mut *BACKGROUND.lock().unwrap_or_else(PoisonError::into_inner));
    let failures: Vec<String> = runs.into_iter().filter_map(|run| run.finish().err()).collect();
    if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
}

/// The fixed seeds, and those that differ from commit to commit. Some faults occur once in 200
/// seeds, so only the full length makes the simulator check that every fault occurred.
fn test_arguments(length: Length) -> Vec<String> {
    let (fixed, seed) = (if length == Length::Full { 240 } else { 40 }, commit_seed());
    let mut all = vec![format!("--seeds {fixed}"), format!("--rebuild --seed {seed} --seeds 7")];
    all.extend(LATER_SCENARIOS.map(|name| format!("--scenario {name} --seed {seed} --seeds 1")));
    all.extend(
        LARGE_SCENARIOS
            .map(|name| format!("--scenario {name} --seed {LARGE_SEED} --operations 400")),
    );
    let trees = if length == Length::Full { "--seeds 80" } else { "--seeds 4 --operations 1100" };
    all.extend(["trees", "write-back"].map(|kind| format!("--{kind} {trees}")));
    all.push("--write-back --seed 4 --seeds 2 --operations 600".to_owned());
    all
}

impl Run {
    fn start(arguments: String) -> Result<Self, String> {
        let target = target_directory()?;
        let log = NamedTempFile::with_prefix_in("sim-", &target).map_err(at(&target))?;
        let file = || log.as_file().try_clone().map_err(at(log.path()));
        let mut nice = command("nice");
        nice.arg("--adjustment=19").arg(target.join("debug/sim")).args(arguments.split(' '));
        nice.stdout(file()?).stderr(file()?);
        let process = Process::spawn(tie_to_parent(&mut nice), "the simulator")?;
        Ok(Self { arguments, process, log })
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
