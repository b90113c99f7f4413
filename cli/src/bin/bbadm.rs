//! `bbadm`: the administrator's commands.

use std::process::ExitCode;

fn main() -> ExitCode {
    bb_cli::report::main("bbadm", bb_cli::admin::bbadm)
}
