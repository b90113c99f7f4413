//! Quality of service on five servers with munge. See docs/admin/qos.md.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use bb_testkit::ServerSpec;

use crate::support::cluster::{server, spec};
use crate::support::mount::{TestMount, can_mount, output_of};
use crate::support::munged::Munged;
use crate::support::programs::preload_library;
use crate::support::{TestCluster, bbd, not_run};

#[test]
fn real_rules_limit_users_and_survive_a_restart() {
    if !can_mount() {
        return;
    }
    let munged = match Munged::start("qos") {
        Ok(munged) => munged,
        Err(missing) => return not_run(&missing),
    };
    let tables = munged.section("cluster.key");
    let mut spec = spec(vec![ServerSpec { tables, ..server(1, 256) }; 5]);
    spec.client_environment.push(("BB_MUNGE_SOCKET", munged.socket().display().to_string().leak()));
    spec.serve_metrics().unwrap();
    let mut cluster = TestCluster::started(spec);
    fs::set_permissions(cluster.bfs(), fs::Permissions::from_mode(0o1777)).unwrap();
    let mount =
        TestMount::new(&cluster, &["-o", &format!("munge_socket={}", munged.socket().display())]);
    let run = |cluster: &TestCluster, cases: &str| {
        let mut shell = mount.shell(&format!(r#". "$SCRIPT"; {cases}"#));
        shell.env("SCRIPT", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/real_server/qos.sh"));
        shell.env("PROGRAMS", bbd().parent().unwrap()).env("PRELOAD", preload_library());
        shell.env("CLUSTER", cluster.directory()).env("BB_SERVERS", cluster.addresses().join(","));
        shell.env("AUTHORIZATION", cluster.servers[0].authorization().unwrap());
        let output = output_of(shell.env("BB_MUNGE_SOCKET", munged.socket()));
        println!("{output}");
    };
    run(&cluster, "rights; waiting_job; killed_job; other_interfaces");
    (0..5).for_each(|index| cluster.kill(index));
    (0..5).for_each(|index| cluster.spawn(index));
    run(&cluster, "after_restart");
}
