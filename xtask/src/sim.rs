//! Runs the simulator, for `./x sim` and for the step `sim` of `./x test`.

use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use bb_testkit::tie_to_parent;

use crate::Outcome;
use crate::cargo::{cargo, command, output, run as start, target_directory};

/// The run that [`start_test_seeds`] began. It returns the simulator's output and the outcome.
static BACKGROUND: Mutex<Option<JoinHandle<(String, Outcome)>>> = Mutex::new(None);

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

/// Runs the seeds of `./x test`, which takes about four minutes on two cores. It also fails if a
/// fault never occurred, a seed produced two different traces, or a run did too little work.
pub fn run_test_seeds() -> Outcome {
    test_commands()?.iter_mut().try_for_each(start)
}

/// Starts the seeds of `./x test` in the background. They end with this process.
#[expect(clippy::disallowed_methods, reason = "the thread only waits for child processes")]
pub fn start_test_seeds() -> Outcome {
    let mut commands = test_commands()?;
    let thread = thread::spawn(move || {
        let mut text = String::new();
        let outcome = commands.iter_mut().try_for_each(|command| {
            let ended = tie_to_parent(command).output().map_err(|error| error.to_string())?;
            text += &format!("$ {command:?}\n");
            text.extend([&ended.stdout, &ended.stderr].map(|bytes| String::from_utf8_lossy(bytes)));
            let failure = || format!("the simulator failed ({})", ended.status);
            ended.status.success().then_some(()).ok_or_else(failure)
        });
        (text, outcome)
    });
    *BACKGROUND.lock().unwrap_or_else(PoisonError::into_inner) = Some(thread);
    Ok(())
}

/// Waits for the background run and prints its output. Returns `None` if there is no such run.
pub fn finish_test_seeds() -> Option<Outcome> {
    let thread = BACKGROUND.lock().unwrap_or_else(PoisonError::into_inner).take()?;
    println!("waiting for the seeds that started with the tests");
    let panicked = |_| (String::new(), Err("the simulator's thread panicked".to_owned()));
    let (text, outcome) = thread.join().unwrap_or_else(panicked);
    print!("{text}");
    Some(outcome)
}

/// The fixed seeds, and one seed of each rebuild scenario that differs from commit to commit. They
/// use the build of the tests, because the profile `sim` takes minutes to compile.
fn test_commands() -> Result<[Command; 2], String> {
    let sim = target_directory()?.join("debug/sim");
    let rotating = format!("--rebuild --seed {} --seeds 7", commit_seed());
    println!("the seeds of this commit: ./x sim {rotating}");
    Ok(["--seeds 200", &rotating].map(|arguments| {
        let mut nice = command("nice");
        nice.arg("--adjustment=19").arg(&sim).args(arguments.split(' '));
        nice
    }))
}

/// The first eight digits of the commit id, or 0 outside a Git checkout.
fn commit_seed() -> u64 {
    let id = output(command("git").args(["rev-parse", "HEAD"])).unwrap_or_default();
    id.get(..8).and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(0)
}
