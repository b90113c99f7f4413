//! `bbctl`: the user's commands.

use std::process::ExitCode;

fn main() -> ExitCode {
    bb_cli::report::main("bbctl", bb_cli::bbctl)
}
