//! `bbadm cluster auto-prestage`, which only serves the scripts of release 0.5.

use std::ffi::OsString;
use std::process::ExitCode;

use bb_cluster::{AnnexChange, Command};
use bb_staging::error::{explain_refusal, invalid};
use clap::Args;
use serde_json::json;

use crate::connection::ConnectionArgs;
use crate::{FAILED, console, report};

const REPLACED: &str = "the read cache has replaced auto-prestage, and covers all directories";

/// `auto-prestage`
#[derive(Args, Debug)]
pub struct AutoPrestageArgs {
    /// Fail, because the cache cannot be switched off for single directories
    #[arg(long, requires = "directories")]
    pub off: bool,
    /// Any directory switches the setting read-cache on
    #[arg(value_name = "DIRECTORY")]
    pub directories: Vec<OsString>,
}

/// Switches the read cache on if the command names a directory.
pub(super) fn run(what: &AutoPrestageArgs, connection: &ConnectionArgs) -> ExitCode {
    let failures = console::run("bbadm", connection, None, async |session| {
        report::hold_errors();
        if what.off {
            let advice = "switch it off with `bbadm cluster set read-cache off`";
            session.report_error(invalid(format!("{REPLACED}; {advice}")));
        } else {
            report::warning(format_args!("{REPLACED}; see `bbadm cluster get read-cache`"));
            let switch_on = Command::annex(AnnexChange::ReadCache(true));
            if !what.directories.is_empty()
                && let Err(error) = session.client.change_cluster(switch_on).await
            {
                session.report_error(explain_refusal(&error).context("cannot set read-cache"));
            }
        }
        console::print_summary(json!({ "directories": [] }));
        session.failures()
    });
    ExitCode::from(if failures == 0 { 0 } else { FAILED })
}
