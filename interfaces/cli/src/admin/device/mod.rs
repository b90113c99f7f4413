//! `bbadm device`: prepares this machine's NVMe controllers for the user-space providers, which
//! works on sysfs and needs no cluster. `change` has the commands for a running cluster.

pub mod arguments;
mod binding;
mod change;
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

use self::arguments::{DeviceCommand, LocalCommand};
use self::configuration::Selection;
use self::host::{Host, Linux};
use crate::FAILED;
use crate::connection::ConnectionArgs;

/// Every reason why a command was refused or failed, one message each.
type Problems = Vec<String>;

/// Runs a `bbadm device` command.
pub fn run(command: &DeviceCommand, connection: &ConnectionArgs) -> ExitCode {
    match command {
        DeviceCommand::Local(command) => run_locally(command, connection.json),
        DeviceCommand::Change(command) => {
            super::observe(connection, async |rt, observer, connection| {
                change::run(rt, observer, connection, command).await
            })
        }
    }
}

fn run_locally(command: &LocalCommand, json: bool) -> ExitCode {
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
fn execute(host: &Host<'_>, command: &LocalCommand, json: bool) -> Result<String, Problems> {
    let changes = match command {
        LocalCommand::List => return Ok(report::list(host, json)),
        LocalCommand::Setup(setup) => {
            let mut selection = Selection::new(&setup.controllers)?;
            let needs_pci = setup.if_pci || (setup.if_user_space && !selection.has_fabrics);
            if needs_pci && selection.addresses.is_empty() {
                return Ok(if json { report::changes(host, &[], json) } else { String::new() });
            }
            let is_missing = |at: &_| setup.skip_missing && !inventory::is_present(host, *at);
            for address in selection.addresses.extract_if(.., is_missing) {
                crate::report::to_stderr(format_args!(
                    "bbadm: warning: there is no PCI device {address}; skipping it\n"
                ));
            }
            let page_bytes = huge_pages::read(host).map_or(1, |pool| pool.page_bytes);
            let huge_bytes = setup.huge_pages.unwrap_or_else(|| selection.huge_bytes(page_bytes));
            binding::setup(host, &selection.addresses, huge_bytes, setup.force)?
        }
        LocalCommand::Release(release) => {
            let selection = Selection::new(&release.controllers)?;
            binding::release(host, &selection.addresses, release.free_huge_pages)?
        }
    };
    Ok(report::changes(host, &changes, json))
}
