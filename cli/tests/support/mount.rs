//! Mounts for tests.

use std::fs::Permissions;
use std::ops::Deref;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Once;

use bb_testkit::{LocalCluster, Mount};
use tempfile::TempDir;

use super::{artifact, is_root, not_run};

/// The path of `bbfs`, which is built on first use.
pub fn bbfs() -> PathBuf {
    static BUILT: Once = Once::new();
    artifact(&BUILT, "bbfs", &["--workspace", "--bin", "bbfs"])
}

/// True if this machine can mount. Otherwise the test reports that it did not run.
pub fn can_mount() -> bool {
    let can = is_root() && Path::new("/dev/fuse").exists();
    if !can {
        not_run("a mount needs root and /dev/fuse");
    }
    can
}

/// A temporary directory that every user can reach, which the target directory may not be.
pub fn public_directory() -> TempDir {
    let directory = TempDir::with_prefix("bbfs-").expect("a directory");
    std::fs::set_permissions(directory.path(), Permissions::from_mode(0o755)).expect("chmod");
    directory
}

/// A mount in a temporary directory. Declare it after its cluster, so that it is dropped first.
pub struct TestMount {
    pub mount: Mount,
    /// Has the mount point, and may take a test's other files.
    pub directory: TempDir,
}

impl TestMount {
    /// Mounts `cluster`, with `arguments` for `bbfs`.
    #[track_caller]
    pub fn new(cluster: &LocalCluster, arguments: &[&str]) -> Self {
        bbfs();
        let directory = public_directory();
        let path = directory.path().join(directory.path().file_name().expect("a name"));
        Self { mount: Mount::start(cluster, &path, arguments).expect("mounts"), directory }
    }

    /// A path in the mount.
    pub fn join(&self, name: &str) -> PathBuf {
        self.path().join(name)
    }

    /// A bash command in the mount's root, which stops at the first error.
    pub fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("bash");
        command.args(["-euo", "pipefail", "-c", script]).current_dir(self.path());
        command.env("LC_ALL", "C").env("OUTSIDE", self.directory.path());
        command
    }
}

impl Deref for TestMount {
    type Target = Mount;

    fn deref(&self) -> &Mount {
        &self.mount
    }
}

/// Runs a command, which must succeed, and returns its standard output.
#[track_caller]
pub fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let [out, errors] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{}: {out}{errors}\nfrom {command:?}", output.status);
    out.into_owned()
}
