//! `bbctl`: the user's commands. Links to it provide the commands of IME, Hercules and iot.

use std::process::ExitCode;

fn main() -> ExitCode {
    bb_cli::version::set(bb_version::version!());
    bb_cli::ime::main()
        .or_else(bb_cli::adhoc::hercules::main)
        .or_else(bb_cli::trace::main)
        .unwrap_or_else(|| bb_cli::report::main("bbctl", bb_cli::dispatch::bbctl))
}
