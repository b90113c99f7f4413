//! Runs shell scripts as unprivileged users.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use bb_testkit::{ClusterSpec, tie_to_parent};

use crate::support::cluster::{server, single, spec};
use crate::support::mount::{bbfs, can_mount, output_of};
use crate::support::munged::munge_variable;
use crate::support::programs::{library, preload_library, translator_library};
use crate::support::{TestCluster, bbadm, bbctl, bbd};

/// Runs `commands` as root, in mount and pid namespaces that end with them. They can use the files of
/// the `directory` beside this one, which are in `$SITE/src`.
pub fn run(directory: &str, servers: usize, commands: &str) {
    if !can_mount() {
        return;
    }
    let spec = if servers == 1 { single(256) } else { spec(vec![server(1, 256); servers]) };
    // Every user can reach this directory, and unlike /tmp it is not in memory.
    let cluster = TestCluster::started(ClusterSpec { parent: "/var/tmp".into(), ..spec });
    let site = cluster.directory();
    fs::set_permissions(site, Permissions::from_mode(0o755)).expect("chmod");
    fs::set_permissions(cluster.bfs(), Permissions::from_mode(0o1777)).expect("chmod");
    install(&site.join("bin"), &[bbctl().into(), bbadm().into(), bbfs(), bbd()]);
    install(&site.join("lib"), &[preload_library(), translator_library(), library()]);
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/real_server");
    let own = fs::read_dir(tests.join("mount").join(directory)).expect("the scripts").flatten();
    let shared = ["adhoc/common.sh", "mount/scripts/users.sh"].map(|name| tests.join(name));
    install(&site.join("src"), &Vec::from_iter(own.map(|entry| entry.path()).chain(shared)));

    let mut shell = Command::new("unshare");
    shell.args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-c"]);
    shell.arg(format!("for file in src/*.sh; do source $file; done; {commands}"));
    shell.env_clear().env("PATH", format!("{}/bin:/usr/bin:/bin", site.display()));
    shell.env("BB_SERVERS", cluster.addresses().join(",")).envs(munge_variable());
    shell.env("SITE", site).env("B", cluster.bfs()).env("M", site.join("mnt"));
    shell.env("CONFIG", cluster.servers[0].config()).current_dir(site);
    output_of(tie_to_parent(&mut shell));
}

fn install(directory: &Path, files: &[PathBuf]) {
    fs::create_dir_all(directory).expect("a directory");
    for file in files {
        let copy = directory.join(file.file_name().expect("a name"));
        fs::hard_link(file, &copy).or_else(|_| fs::copy(file, copy).map(drop)).expect("installs");
    }
}
