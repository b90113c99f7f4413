//! `bbctl`: the user's commands. Links to it provide the commands of IME and Hercules.

use std::process::ExitCode;

fn main() -> ExitCode {
    bb_cli::ime::main()
        .or_else(bb_cli::adhoc::hercules::main)
        .unwrap_or_else(|| bb_cli::report::main("bbctl", bb_cli::dispatch::bbctl))
}
