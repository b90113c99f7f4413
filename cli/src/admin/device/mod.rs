//! `bbadm device`: prepares this machine's NVMe controllers for the user-space providers. It works
//! on sysfs and needs no cluster.

mod address;
pub mod arguments;
mod binding;
mod configuration;
mod contents;
#[cfg(test)]
mod fake;
mod host;
mod huge_pages;
mod inventory;
mod report;
#[cfg(test)]
mod tests;
mod usage;

use std::io::Write;
use std::process::ExitCode;

use self::arguments::DeviceCommand;
use self::configuration::Selection;
use self::host::{Host, Linux};
use crate::FAILED;

/// Every reason why a command was refused or failed, one message each.
type Problems = Vec<String>;

/// Runs a `bbadm device` command.
pub fn run(command: &DeviceCommand, json: bool) -> ExitCode {
    let host = Host::new("/".into(), &Linux);
    match execute(&host, command, json) {
        Ok(text) if std::io::stdout().write_all(text.as_bytes()).is_ok() => ExitCode::SUCCESS,
        Ok(_) => ExitCode::from(FAILED),
        Err(problems) => {
            for problem in problems {
                crate::report::error(problem);
            }
            ExitCode::from(FAILED)
        }
    }
}

/// Returns the text for standard output.
fn execute(host: &Host<'_>, command: &DeviceCommand, json: bool) -> Result<String, Problems> {
    let changes = match command {
        DeviceCommand::List => return Ok(report::list(host, json)),
        DeviceCommand::Setup(setup) => {
            let selection = Selection::new(&setup.controllers)?;
            let huge_bytes = setup.huge_pages.unwrap_or(selection.huge_bytes);
            binding::setup(host, &selection.addresses, huge_bytes, setup.force)?
        }
        DeviceCommand::Release(release) => {
            let selection = Selection::new(&release.controllers)?;
            binding::release(host, &selection.addresses, release.free_huge_pages)?
        }
    };
    Ok(report::changes(host, &changes, json))
}
