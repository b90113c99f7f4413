//! `bbctl run --one-path`: shows the buffer at the path of the backing file system, in a mount
//! namespace that ends with the program. See decision 75.
//!
//! Only a process without threads may enter a user namespace. The command therefore first asks the
//! cluster for the paths, and then runs itself again with a [`Plan`].

use std::io;
use std::path::PathBuf;
use std::process::Command;

use bb_hosted::job_mount::existing::is_host_mount;
use bb_staging::session::Session;
use clap::Args;

use crate::error::CommandError;

/// The mounts to make. These options are internal.
#[derive(Args, Debug, Default)]
pub struct Plan {
    #[arg(long, hide = true)]
    pub backing_path: Option<PathBuf>,
    /// A mount of the whole buffer that this host has already.
    #[arg(long, hide = true)]
    pub host_mount: Option<PathBuf>,
}

fn failed(doing: &str) -> impl Fn(io::Error) -> CommandError {
    move |error| CommandError::from(error).context(format_args!("cannot {doing}"))
}

impl Plan {
    /// Finds the paths for the session's cluster.
    pub fn of(session: &Session) -> Result<Self, CommandError> {
        let mounts = &session.mounts;
        let Some(backing) = mounts.bfs.as_ref().filter(|path| path.parent().is_some()) else {
            let why = "the path of the backing file system is unknown; set mount_point";
            return Err(CommandError::new(libc::EINVAL, why));
        };
        let doing = format!("find the backing file system's directory {}", backing.display());
        let backing = backing.canonicalize().map_err(failed(&doing))?;
        let whole = || mounts.table.iter().filter(|mount| is_host_mount(&mount.path));
        let mount = whole().find(|mount| mount.path == backing).or_else(|| whole().next());
        Ok(Self { backing_path: Some(backing), host_mount: mount.map(|mount| mount.path.clone()) })
    }

    /// Adds the plan to a command line of `bbctl run`.
    pub fn pass_to(&self, command: &mut Command) {
        for (option, path) in
            [("--backing-path", &self.backing_path), ("--host-mount", &self.host_mount)]
        {
            if let Some(path) = path {
                command.arg(option).arg(path);
            }
        }
    }
}
