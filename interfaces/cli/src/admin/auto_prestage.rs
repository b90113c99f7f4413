//! `bbadm cluster auto-prestage`.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::process::ExitCode;

use bb_client::admin::{AutoPrestage, Change};
use bb_staging::error::explain_refusal;
use bb_staging::paths::{self, Effect};
use bb_staging::session::Session;
use clap::Args;
use serde_json::json;

use crate::connection::ConnectionArgs;
use crate::error::CommandError;
use crate::output::{client_error, json_path, path};
use crate::{FAILED, console, report};

/// `auto-prestage`
#[derive(Args, Debug)]
pub struct AutoPrestageArgs {
    /// Switch auto-prestage off for the directories, instead of on
    #[arg(long, requires = "directories")]
    pub off: bool,
    /// Directories in the buffer [default: only show those with auto-prestage]
    #[arg(value_name = "DIRECTORY")]
    pub directories: Vec<OsString>,
}

/// Changes the directories, and prints those that have auto-prestage afterwards.
pub(super) fn run(what: &AutoPrestageArgs, connection: &ConnectionArgs) -> ExitCode {
    let failures = console::run("bbadm", connection, None, async |session| {
        report::hold_errors();
        let mut enabled = BTreeSet::from_iter(session.client.auto_prestage_directories());
        // A listed directory may no longer exist.
        let (listed, others): (Vec<OsString>, Vec<OsString>) =
            what.directories.iter().cloned().partition(|text| enabled.contains(text.as_bytes()));
        let mut directories = paths::existing(session, &others, Effect::Harmless).await;
        directories.extend(listed.iter().map(|text| text.as_bytes().to_vec()));
        for directory in directories {
            if let Err(error) = change(session, &mut enabled, &directory, !what.off).await {
                session.report_error(error.cannot("change auto-prestage for", &directory));
            }
        }
        if !report::is_json() {
            enabled.iter().for_each(|directory| console::print(path(directory)));
        }
        let directories: Vec<String> =
            enabled.iter().map(|directory| json_path(directory)).collect();
        console::print_summary(json!({ "directories": directories }));
        session.failures()
    });
    ExitCode::from(if failures == 0 { 0 } else { FAILED })
}

async fn change(
    session: &Session,
    enabled: &mut BTreeSet<Vec<u8>>,
    directory: &[u8],
    on: bool,
) -> Result<(), CommandError> {
    if on {
        check_directory(session, directory).await?;
    } else if !enabled.contains(directory) {
        return Err(CommandError::new(libc::ENOENT, "it is not in the list of directories"));
    }
    let change = Change::AutoPrestage(AutoPrestage { directory: directory.to_vec(), on });
    session.client.change_cluster(change).await.map_err(|error| explain_refusal(&error))?;
    if on {
        enabled.insert(directory.to_vec());
    } else {
        enabled.remove(directory);
    }
    Ok(())
}

/// Servers compare the real path of a file, so a path through a symbolic link would never match.
async fn check_directory(session: &Session, directory: &[u8]) -> Result<(), CommandError> {
    let ends = (1..=directory.len()).filter(|end| directory.get(*end).is_none_or(|c| *c == b'/'));
    for prefix in ends.map(|end| &directory[..end]) {
        let found = session.client.lstat(prefix).await;
        let found =
            found.map_err(|error| CommandError::new(error.errno(), client_error(&error)))?;
        match found.mode & libc::S_IFMT {
            libc::S_IFDIR => {}
            libc::S_IFLNK => {
                let text = format!("'{}' is a symbolic link; name its target", path(prefix));
                return Err(CommandError::new(libc::ELOOP, text));
            }
            _ => return Err(CommandError::from_errno(libc::ENOTDIR)),
        }
    }
    Ok(())
}
