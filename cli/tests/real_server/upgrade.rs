//! A rolling upgrade under load. `./x test --long` sets `BB_PREVIOUS_PROGRAMS` to the previous
//! release. Without it, the test replaces this build by itself.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use bb_testkit::{ClusterSpec, clock};

use crate::load::{check, check_backing, under_load};
use crate::settings::assert_output;
use crate::support::cluster::{server, spec};
use crate::support::{TestCluster, bbd, random};

fn install(from: &Path, to: &Path, program: &str) {
    let _ = std::fs::remove_file(to.join(program));
    std::os::unix::fs::symlink(from.join(program), to.join(program)).expect("links");
}

/// Sends a command that the previous release does not have, with this build's tool.
fn set_quota(cluster: &TestCluster) -> Output {
    let mut command = Command::new(bbd().with_file_name("bbadm"));
    command.args(["--server", cluster.address(), "quota", "set", "4242", "1TB"]);
    command.output().expect("starts")
}

#[test]
fn real_rolling_upgrade_keeps_clients_running() {
    let new = bbd().parent().expect("a directory").to_owned();
    let old = std::env::var_os("BB_PREVIOUS_PROGRAMS").map_or_else(|| new.clone(), PathBuf::from);
    let installed = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let programs = installed.path().to_owned();
    for program in ["bbd", "bbctl", "bbadm"] {
        install(&old, &programs, program);
    }
    let servers = vec![server(2, 256); 3];
    let mut cluster = TestCluster::started(ClusterSpec { programs, ..spec(servers) });
    cluster.wait_until_balanced(60).expect("the cluster forms");
    install(&new, installed.path(), "bbd");
    // The old tools and this build's library are the clients throughout.
    let model = under_load(&mut cluster, &mut random(), |cluster, _, writes| {
        for index in 0..cluster.servers.len() {
            if old != new {
                assert_output(&set_quota(cluster), 1, "all servers must first run this release");
            }
            cluster.stop(index);
            cluster.start(index);
            cluster.wait_until_full(120);
            let pid = cluster.servers[index].pid().expect("runs");
            let program = std::fs::read_link(format!("/proc/{pid}/exe")).expect("runs");
            assert_eq!(program, bbd().canonicalize().expect("exists"));
            let before = writes.count();
            clock::wait("more writes", 60, || Ok(writes.count() > before + 50)).expect("writes");
            cluster.bbctl_ok(&["sync", "-r", "/"]);
        }
    });
    assert_output(&set_quota(&cluster), 0, "");
    check(&cluster, &model);
    check_backing(&cluster, &model);
}
