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

/// If this variable is set, every [`TestMount`] behaves as on a kernel before Linux 6.6.
pub const OLD_KERNEL_VARIABLE: &str = "BB_TEST_OLD_FUSE";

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
        Self::start(cluster, arguments, std::env::var_os(OLD_KERNEL_VARIABLE).is_some())
    }

    /// Like [`Self::new`], without the FUSE capabilities of Linux 6.6 and later.
    #[track_caller]
    pub fn on_old_kernel(cluster: &LocalCluster, arguments: &[&str]) -> Self {
        Self::start(cluster, arguments, true)
    }

    #[track_caller]
    fn start(cluster: &LocalCluster, arguments: &[&str], is_old_kernel: bool) -> Self {
        bbfs();
        let directory = public_directory();
        let mut command = cluster.client_command("bbfs");
        if is_old_kernel {
            let [source, shim] =
                ["old_fuse.c", "old_fuse.so"].map(|name| directory.path().join(name));
            std::fs::write(&source, include_str!("old_fuse.c")).expect("writes");
            output_of(Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&shim).arg(source));
            command.env("LD_PRELOAD", shim);
        }
        let path = directory.path().join(directory.path().file_name().expect("a name"));
        let mount = Mount::start_with(command.args(arguments), cluster, &path).expect("mounts");
        Self { mount, directory }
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
