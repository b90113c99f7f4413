//! Runs Slurm's commands , and reads their output.

use std::process::{Command, Output, Stdio};

use super::Result;
use crate::error::CommandError;
use crate::output::line;

fn output(command: &mut Command) -> Result<Output> {
    let output = command.stdin(Stdio::null()).output().map_err(CommandError::from);
    output
        .map_err(|why| why.context(format_args!("cannot run {}", command.get_program().display())))
}

fn failure(command: &Command, Output { status, stderr, .. }: &Output) -> CommandError {
    let (program, said) = (command.get_program().display(), String::from_utf8_lossy(stderr));
    format!("{program} has failed ({status}): {}", line(said.trim())).into()
}

/// Runs one of Slurm's commands, and returns its output.
pub fn text(command: &mut Command) -> Result<String> {
    let output = output(command)?;
    let text =
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned());
    text.ok_or_else(|| failure(command, &output))
}
