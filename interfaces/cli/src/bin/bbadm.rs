//! `bbadm`: the administrator's commands. Under the name `ime-monitor`, it runs that command.

use std::path::PathBuf;
use std::process::ExitCode;

use bb_cli::admin::ime_monitor;

fn main() -> ExitCode {
    bb_cli::version::set(bb_version::version!());
    let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    if program.ends_with(ime_monitor::NAME) {
        return bb_cli::report::main(ime_monitor::NAME, ime_monitor::main);
    }
    bb_cli::report::main("bbadm", bb_cli::admin::dispatch::bbadm)
}
