//! `./x sim`: builds the simulator and passes it all arguments.

use crate::Outcome;
use crate::cargo::{cargo, run as start};

/// Profile `sim` (Cargo.toml): optimised, with assertions.
pub fn run(arguments: &[String]) -> Outcome {
    let mut command = cargo();
    command.args(["run", "--locked", "--quiet", "--profile=sim", "--package=bb-sim", "--bin=sim"]);
    // Deliberate errors are compiled in only when they are asked for.
    if arguments.iter().any(|word| word == "--planted") {
        command.arg("--features=planted");
    }
    start(command.arg("--").args(arguments))
}
