//! `./x sim`: builds the simulator and passes it all arguments.

use crate::Outcome;
use crate::cargo::{cargo, run as start};

/// Profile `sim` (Cargo.toml): optimised, with assertions.
pub fn run(arguments: &[String]) -> Outcome {
    let mut command = cargo();
    command.args(["run", "--locked", "--quiet", "--profile=sim", "--package=bb-sim", "--bin=sim"]);
    // Mutants are compiled in only if an argument needs them.
    if arguments.iter().any(|word| word.starts_with("--mutant") || word.starts_with("--plant")) {
        command.arg("--features=mutants");
    }
    start(command.arg("--").args(arguments))
}
