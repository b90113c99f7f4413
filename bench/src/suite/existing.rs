//! `--cluster`: a cluster that a site already runs. The benchmark only acts as its client, in a
//! directory of its own, and stops no server.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use super::system::{Kind, System};
use crate::process::output;

/// The name of the system in reports.
const EXISTING: &str = "existing";

/// The run's directory in the cluster. It is removed on drop, with all its files.
pub struct Existing {
    bbctl: PathBuf,
    path: String,
}

impl Existing {
    /// Creates a directory in `parent`, a path of the backing file system as clients see it.
    ///
    /// # Errors
    /// Fails if the cluster cannot be reached, or the directory cannot be created.
    pub fn system(programs: &Path, parent: &str) -> Result<System, String> {
        let parent = parent.trim_start_matches("ime://").trim_end_matches('/');
        #[expect(clippy::disallowed_methods, reason = "only makes a name unique")]
        let stamp = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
        let (bbctl, path) =
            (programs.join("bbctl"), format!("ime://{parent}/burstbay-bench-{stamp:x}"));
        // A failure must not remove a directory that this run has not created.
        run(&bbctl, &["mkdir", "--", &path])?;
        super::output::progress(&format!("bench: {EXISTING}: using {path}"));
        let kind = Kind::Existing(Self { bbctl, path: path.clone() });
        Ok(System { name: EXISTING.to_owned(), path, kind, loader: None })
    }
}

impl Drop for Existing {
    fn drop(&mut self) {
        if let Err(error) = run(&self.bbctl, &["rm", "--recursive", "--", &self.path]) {
            super::output::progress(&format!("bench: cannot remove {}: {error}", self.path));
        }
    }
}

fn run(bbctl: &Path, arguments: &[&str]) -> Result<(), String> {
    let mut command = Command::new(bbctl);
    command.args(["--timeout", "60"]).args(arguments).stdin(Stdio::null());
    output(command).map(drop)
}
